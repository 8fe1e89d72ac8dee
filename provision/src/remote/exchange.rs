//! Sends a request to a host, provided that its `provision` is of this release.

use std::time::Duration;

use super::read_only::Query;
use super::request::{Envelope, Failure, Outcome, Request, Settings, SettingsUse};
use super::ssh::{Call, Input};
use super::{LONG_LIMIT, Progress, Remote, lock};
use crate::clock::Deadline;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::exit_code::Exit;
use crate::host::records::commands;
use crate::host::records::deployed;
use crate::version;

/// The pause before a request is repeated that found a lock held.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

impl Remote {
    /// Fails unless the host has the `provision` of this release, or gets it with the run's package.
    pub(crate) fn require_own_release(&self) -> Result<(), CommandError> {
        let machine = self.machine();
        let Some(other) = machine.other_release() else {
            return Ok(());
        };

        let own = version::release(version::current());
        let upgrade = if version::is_too_old(other) {
            Hint::text(format!(
                "to give it release {own}, first deploy release {} with the provision of that release",
                version::OLDEST_COMPATIBLE
            ))
        } else if self.staged_package().is_some() {
            return Ok(());
        } else {
            Hint::run(
                format!("to give it release {own}, name that package in deploy.packages, and run"),
                shell_command!["provision", "deploy", deployed::file_argument()],
            )
        };
        let cause = format!("its provision is of release {other}, but this one is of release {own}");
        Err(self
            .error(Exit::RefusedForSafety, &cause)
            .hint(Hint::text(format!(
                "run this command with the provision of release {other}"
            )))
            .with_hints(version::is_older(other, own).then_some(upgrade)))
    }

    /// Sets the `provision.toml` that the run wants the host to have. The later requests carry it.
    pub(crate) fn use_settings(&self, text: String) {
        *lock(&self.settings) = Some(text);
    }

    pub(crate) fn send<R: Request>(&self, request: &R) -> Result<R::Response, CommandError> {
        self.send_until_unlocked(request, &|_| {}).result
    }

    /// In a run that changes hosts, repeats a request that a lock defers. A timer may hold one, or a host that has just died.
    pub(crate) fn send_until_unlocked<R: Request>(&self, request: &R, progress: Progress<'_>) -> Outcome<R::Response> {
        let deadline = Deadline::within(self.session.lock_timeout.unwrap_or_default());
        loop {
            let outcome = self.send_once(request, progress);
            match &outcome.result {
                Err(error) if error.exit() == Exit::Deferred && !deadline.remaining().is_zero() => {
                    progress(&error.cause().to_string());
                    std::thread::sleep(RETRY_PAUSE);
                }
                _ => return outcome,
            }
        }
    }

    pub(crate) fn send_once<R: Request>(&self, request: &R, progress: Progress<'_>) -> Outcome<R::Response> {
        let settings = match (request.settings(), lock(&self.settings).clone()) {
            (SettingsUse::ToApply, _) if self.entry.keeps_settings => Settings::Applied,
            (SettingsUse::OfFile | SettingsUse::ToApply, Some(text)) => Settings::Sent(text),
            (SettingsUse::Applied, _) => Settings::Applied,
            (SettingsUse::Edited, _) | (_, None) => Settings::Edited,
        };
        self.send_with_settings(request, settings, progress)
    }

    pub(crate) fn send_with_settings<R: Request>(
        &self,
        request: &R,
        settings: Settings,
        progress: Progress<'_>,
    ) -> Outcome<R::Response> {
        match self.exchange(request, settings, progress) {
            Ok(Outcome { steps, result }) => Outcome {
                steps,
                result: result.map_err(|failure| self.error_of(failure)),
            },
            Err(error) => Outcome {
                steps: Vec::new(),
                result: Err(error),
            },
        }
    }

    fn exchange<R: Request>(
        &self,
        request: &R,
        settings: Settings,
        progress: Progress<'_>,
    ) -> Result<Outcome<R::Response, Failure>, CommandError> {
        self.require_own_release()?;
        let envelope = Envelope {
            command_line: rerun::same_command().words().to_vec(),
            operation: commands::operation(),
            settings,
            request: serde_json::to_value(request).map_err(CommandError::caused_by)?,
        };
        let release = version::release(version::current());
        if self.is_read_only() {
            return self.ask(&Query::Request {
                release: release.to_owned(),
                name: R::NAME.to_owned(),
                envelope,
            });
        }

        let input = serde_json::to_string(&envelope).map_err(CommandError::caused_by)?;
        let words = [&self.program(), "request", release, R::NAME];
        let call = Call::program(words).with_input(Input::Text(&input));
        let reply = self.call(call, LONG_LIMIT, &mut |line, is_stderr| {
            if is_stderr {
                progress(line);
            }
        })?;
        if reply.code != 0 {
            return Err(self.failure_of(&reply));
        }

        // Builds of different commits between two releases can differ in these types.
        serde_json::from_str(reply.stdout.lines().last().unwrap_or_default()).map_err(|error| {
            self.error(
                Exit::Failed,
                &format!("cannot read the response of its provision: {error}"),
            )
            .hint(Hint::text(
                "use the same build of provision here and in deploy.packages",
            ))
        })
    }

    fn error_of(&self, failure: Failure) -> CommandError {
        let hints = failure.hints.into_iter().map(|hint| {
            if rerun::is_repeated_by(&hint) {
                hint
            } else {
                hint.on_host(self.name())
            }
        });
        self.error(failure.kind.exit(), &failure.cause).with_hints(hints)
    }
}
