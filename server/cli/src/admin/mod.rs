//! The commands of runbooks, with etcdctl's syntax and output: members, alarms, maintenance, users, roles and leases.

pub(super) mod alarm;
pub(super) mod auth;
pub(super) mod lease;
pub(super) mod maintenance;
pub(super) mod member;
pub(super) mod role;
pub(super) mod user;

use std::fmt::Display;

use proto::etcdserverpb::ResponseHeader;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::CommandError;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::{is_from_learner, is_rejection};
use crate::kv::output::JsonObject;
use crate::output_format::{OutputArguments, OutputFormat};

/// The flags of all these commands.
#[derive(clap::Args)]
pub(crate) struct CommonArguments {
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    pub(crate) output: OutputArguments,
}

/// A connection on which each request is sent once, because a repeated change could undo a later one.
struct Session<'a> {
    arguments: &'a CommonArguments,
    connection: Connection,
}

impl CommonArguments {
    /// Accepts a member without a quorum or with an alarm, because these commands are needed then.
    async fn connect(&self) -> Result<Session<'_>, CommandError> {
        let connection = self.client.connect_responding(&self.client.endpoints()).await?;
        Ok(Session {
            arguments: self,
            connection,
        })
    }

    /// Runs a command on one member, and returns its output.
    fn run(
        &self,
        command: impl AsyncFnOnce(&Session<'_>) -> Result<String, CommandError>,
    ) -> Result<String, CommandError> {
        block_on(async { command(&self.connect().await?).await })
    }
}

impl Session<'_> {
    fn channel(&self) -> Channel {
        self.connection.channel.clone()
    }

    fn request<T>(&self, message: T) -> Request<T> {
        self.connection.request(message)
    }

    async fn read<T>(
        &self,
        action: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CommandError> {
        self.respond(call)
            .await?
            .map_err(|status| self.connection.call_error(action, &status))
    }

    async fn change<T>(
        &self,
        action: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, CommandError> {
        let error = match self.respond(call).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) if had_no_effect(&status) => return Err(self.connection.call_error(action, &status)),
            Ok(Err(status)) => self.connection.call_error(action, &status),
            Err(timed_out) => timed_out,
        };
        Err(error.with_advice("check the outcome before you repeat it"))
    }

    /// The member's response, or an error after the timeout.
    async fn respond<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Result<T, Status>, CommandError> {
        let client = &self.arguments.client;
        let response = timeout(client.command_timeout, call)
            .await
            .map_err(|_| CommandError::environment(client.timed_out(&self.connection.endpoint)))?;
        Ok(response.map(Response::into_inner))
    }

    fn output(&self) -> OutputArguments {
        self.arguments.output
    }

    /// The output of a command that has no format `fields`, in JSON or else as text.
    fn report(&self, lines: impl IntoIterator<Item = impl Display>, json: &JsonObject) -> String {
        if self.output().write_out == OutputFormat::Json {
            format!("{json}\n")
        } else {
            lines.into_iter().map(|line| format!("{line}\n")).collect()
        }
    }

    /// The output in the chosen format. In the format `fields`, the lines of `fields` follow those of the header.
    fn report_with_fields(
        &self,
        lines: impl IntoIterator<Item = impl Display>,
        json: &JsonObject,
        header: Option<ResponseHeader>,
        fields: &str,
    ) -> String {
        if self.output().write_out == OutputFormat::Fields {
            self.output().header_fields(header) + fields
        } else {
            self.report(lines, json)
        }
    }

    /// The output for a response that has only a header.
    fn confirm(&self, text: &str, header: Option<ResponseHeader>) -> String {
        self.report_with_fields([text], &JsonObject::response(header.as_ref()), header, "")
    }

    /// Like [`Session::confirm`], for the commands of which etcdctl prints no fields.
    fn confirm_without_fields(&self, text: &str, header: Option<ResponseHeader>) -> String {
        self.report([text], &JsonObject::response(header.as_ref()))
    }
}

/// Whether a change was refused before it was proposed. Besides the rejections, these are the refusals that may end
/// later or on another member.
fn had_no_effect(status: &Status) -> bool {
    let lacks_members = ["etcdserver: unhealthy cluster", "not enough started members"]
        .iter()
        .any(|text| status.message().contains(text));
    is_rejection(status) || is_from_learner(status) || lacks_members
}

fn parse_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| "expected a hexadecimal ID".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_change_has_a_known_outcome() {
        for status in [
            Status::unavailable("etcdserver: unhealthy cluster"),
            Status::unknown("etcdserver: re-configuration failed due to not enough started members"),
            Status::failed_precondition("etcdserver: rpc not supported for learner"),
        ] {
            assert!(had_no_effect(&status), "{status}");
        }
        assert!(!had_no_effect(&Status::unavailable("etcdserver: request timed out")));
    }
}
