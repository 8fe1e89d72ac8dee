//! Finds what a cluster has although its file does not say so. A deployment leaves much of that alone.

mod cluster;
pub(super) mod units;

use std::fmt;

use provision_base::hint::with_hints;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::context::Context;
use super::observe::Host;
use super::requests::FindDrift;
use crate::client::parallel_map;
use crate::command::{CommandError, Hint, ShellCommand, shell_command};

/// One difference between a cluster and its file. It never has the content of a file, which may be a secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ClusterDrift")]
pub(crate) struct Drift {
    /// Null for a refusal, and for a step that the read-only login cannot check.
    pub(crate) host: Option<String>,
    kind: DriftKind,
    detail: String,
    /// How to remove the difference, in this order.
    remedy: Vec<Hint>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum DriftKind {
    /// A unit is disabled, stopped, masked or replaced, or it runs although the settings turn it off.
    Unit,
    /// A drop-in changes a unit.
    DropIn,
    /// A marker file turns a job off.
    Marker,
    /// A file or a setting was edited on the host.
    Edit,
    /// A user or a role is not in the file, or authentication is off.
    Access,
    /// Something could not be read, so it may differ.
    Unknown,
    /// A deployment would take this step.
    Pending,
    /// A deployment would fail before its first change.
    Refusal,
}

impl Drift {
    fn new(kind: DriftKind, detail: String, remedy: impl IntoIterator<Item = Hint>) -> Drift {
        Drift {
            host: None,
            kind,
            detail,
            remedy: remedy.into_iter().collect(),
        }
    }

    fn unknown(detail: String) -> Drift {
        Drift::new(DriftKind::Unknown, detail, [Hint::text("correct that, and plan again")])
    }

    pub(super) fn pending(host: Option<String>, step: &str, file: &str) -> Drift {
        let deploy = Hint::run("run", shell_command!["provision", "deploy", file]);
        Drift {
            host,
            ..Drift::new(DriftKind::Pending, step.to_owned(), [deploy])
        }
    }

    pub(super) fn refusal(error: &CommandError) -> Drift {
        let detail = format!("a deployment would fail: {}", error.cause());

        // A hint that repeats this command with a further flag would only plan again.
        let as_deployment = |hint: &Hint| {
            let command = hint.command.as_ref().map(|command| {
                let mut words = command.words().to_vec();
                if words.iter().any(|word| word == "--strict") {
                    words.retain(|word| !["--plan", "--dry-run", "--strict", "--read-only"].contains(&word.as_str()));
                }
                ShellCommand::from_words(words)
            });
            Hint {
                command,
                ..hint.clone()
            }
        };
        Drift::new(DriftKind::Refusal, detail, error.hints().iter().map(as_deployment))
    }

    fn on(self, host: &str) -> Drift {
        Drift {
            host: Some(host.to_owned()),
            ..self
        }
    }
}

/// With its remedy.
impl fmt::Display for Drift {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&with_hints(&self.detail, &self.remedy))
    }
}

/// All drift but the steps of the plan.
pub(super) fn find(context: &Context<'_>, hosts: &[Host]) -> Vec<Drift> {
    // On the other hosts, everything is still pending.
    let members = Vec::from_iter(hosts.iter().filter(|host| host.state.has_data && !host.runs_etcd()));
    let file = context.file_argument();
    let of_members = parallel_map(members, |host| {
        let mut found = host.remote.send(&FindDrift).unwrap_or_else(|error| {
            vec![Drift::unknown(format!(
                "its units cannot be compared ({})",
                error.cause()
            ))]
        });
        found.extend(cluster::edits(host, &file));
        Vec::from_iter(found.into_iter().map(|drift| drift.on(host.name())))
    });

    // A new host of a read-only run is a pending step instead.
    let skipped = context
        .options
        .skip
        .iter()
        .filter(|name| !context.new_hosts.contains(name));
    let skipped = skipped.map(|name| {
        let detail = "it is skipped, so its state is unknown".to_owned();
        Drift::new(DriftKind::Unknown, detail, [Hint::text("plan without --skip")]).on(name)
    });
    let access = cluster::access(hosts, &file);
    of_members.into_iter().flatten().chain(skipped).chain(access).collect()
}
