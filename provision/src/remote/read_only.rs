//! The operator's end of the read-only login. Such a run sends no script, only a [`Query`].
//!
//! ```text
//! provision ── ssh ──> provision request --relay ── socket ──> provision request --accept
//!                      the forced command, unprivileged        root; decides what is answered
//! ```

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::request::{Envelope, Failure};
use super::ssh::{Call, Input, SshError};
use super::{INSTALLED_PROVISION, Remote};
use crate::command::{CommandError, Hint};

/// A part of the command that a read-only run asks sshd for. By it, the forced command recognises a run that will send a query.
pub(crate) const RELAY_FLAG: &str = "--relay";

/// All that the login can ask. Its answer is one line with a `Result<_, Failure>`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    /// The output of `probe.sh`. It names the host's release, so this query and the next keep their form in all releases.
    Probe,
    /// The [`super::Reply`] of `provision status`.
    Status { is_json: bool },
    /// The text of one of a few files, if it exists.
    File(String),
    /// The paths and the texts of the image's settings.
    ImageLayers,
    /// Whether the directory of Debian's node exporter exists.
    HasNodeExporter,
    Request {
        release: String,
        name: String,
        envelope: Envelope<Value>,
    },
}

impl Remote {
    pub(crate) fn is_read_only(&self) -> bool {
        self.session.is_read_only
    }

    pub(super) fn ask<T: DeserializeOwned>(&self, query: &Query) -> Result<T, CommandError> {
        self.ask_within(query, self.session.time_limit)
            .map_err(|error| error.reason().clone().context(self.name()).with_progress_note())
    }

    pub(super) fn ask_within<T: DeserializeOwned>(&self, query: &Query, limit: Duration) -> Result<T, SshError> {
        let input = json!(query).to_string();
        let call = Call::program([INSTALLED_PROVISION, "request", RELAY_FLAG]);
        let reply = self
            .ssh
            .run(&call.with_input(Input::Text(&input)), limit, &mut |_, _| {})?;

        let answer = serde_json::from_str::<Result<T, Failure>>(reply.stdout.lines().last().unwrap_or_default());
        match answer {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(failure)) => Err(SshError::Other(
                CommandError::new(failure.kind, failure.cause).with_hints(failure.hints),
            )),
            Err(error) => Err(SshError::Other(
                CommandError::failed(format!("the read-only login gave no valid answer: {error}"))
                    .hint(Hint::text("use the build of provision that the hosts have"))
                    .hint(Hint::text("on the host, see: journalctl -u holdfast-plan")),
            )),
        }
    }
}
