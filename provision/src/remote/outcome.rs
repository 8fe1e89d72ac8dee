//! Reads the JSON output of a host's command into the structs that the command has printed.
//!
//! The host may run another release. So those structs keep their keys, a new key needs a default, and unknown keys and
//! events are ignored. A missing key is an error, never a guess.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Reply;
use crate::backup::commands::list::{BackupLine, BackupList};
use crate::backup::{BackupMeta, RemoteBackupInfo};
use crate::checks::FindingEvent;
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::exit_code::Exit;
use crate::output::{ErrorEvent, StepEvent};

/// The version of the requests and their results, which a host reports with its state. Raise it once for a release that
/// adds either, and say in `deploy/earlier_releases` what the previous one lacks.
pub(crate) const PROTOCOL: u32 = 7;

/// The output of a `provision --json` command.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    host: String,
    pub(crate) exit: Exit,
    /// Why the command failed, with its advice.
    pub(crate) error: String,
    failure: Option<ErrorEvent>,
    events: Vec<Value>,
}

impl Outcome {
    pub(crate) fn new(host: &str, reply: &Reply) -> Outcome {
        let events: Vec<Value> = reply
            .stdout
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect();
        let failure = events
            .iter()
            .rev()
            .find_map(|event| ErrorEvent::deserialize(event).ok());
        Outcome {
            host: host.to_owned(),
            exit: Exit::from_code(reply.code),
            error: failure
                .as_ref()
                .map_or_else(|| failure_text(reply), |event| event.error.clone()),
            failure,
            events,
        }
    }

    /// Fails unless the command has succeeded.
    pub(crate) fn success(self) -> Result<Outcome, CommandError> {
        self.success_or(Exit::Done)
    }

    /// Fails unless the command has succeeded, or has ended with `accepted`.
    pub(crate) fn success_or(self, accepted: Exit) -> Result<Outcome, CommandError> {
        if self.exit == Exit::Done || self.exit == accepted {
            Ok(self)
        } else if self.is_unknown_request() {
            Err(self.other_version("it lacks a command").and(&self.error))
        } else if let Some(ErrorEvent {
            cause: Some(cause),
            hints,
            ..
        }) = self.failure
        {
            let hints = hints.into_iter().map(|hint| hint.on_host(&self.host));
            Err(CommandError::on_host(&self.host, self.exit, &cause).with_hints(hints))
        } else {
            Err(CommandError::on_host(&self.host, self.exit, &self.error))
        }
    }

    /// Every release prints events only once it has parsed its command line.
    fn is_unknown_request(&self) -> bool {
        self.exit == Exit::BadConfiguration && self.events.is_empty()
    }

    /// Whether the cause may be a missing configuration. The command has then changed nothing.
    pub(super) fn may_lack_config(&self) -> bool {
        match self.failure.as_ref().and_then(|event| event.kind.as_deref()) {
            Some(kind) => kind == ErrorKind::ConfigurationUnreadable.json_name(),
            None => self.exit == Exit::BadConfiguration && !self.is_unknown_request(),
        }
    }

    pub(crate) fn result<T: DeserializeOwned>(&self) -> Result<T, CommandError> {
        match self.events.iter().rev().find_map(|event| event.get("result")) {
            Some(result) => self.parse(result),
            None => Err(self.other_version("it printed no result")),
        }
    }

    pub(crate) fn steps(&self) -> Result<Vec<StepEvent>, CommandError> {
        self.events_with("phase")
    }

    pub(crate) fn steps_in<F: DeserializeOwned>(&self, phase: &str) -> Result<Vec<StepEvent<F>>, CommandError> {
        self.parse_events(|event| event.get("phase").is_some_and(|its| its == phase))
    }

    /// The events that have `key`, which must be a `T` each.
    pub(crate) fn events_with<T: DeserializeOwned>(&self, key: &str) -> Result<Vec<T>, CommandError> {
        self.parse_events(|event| event.get(key).is_some_and(|value| !value.is_null()))
    }

    /// The step of a fix also names its check, but is no finding.
    pub(crate) fn findings(&self) -> Result<Vec<FindingEvent>, CommandError> {
        self.parse_events(|event| event["check"].is_string() && event["phase"].is_null())
    }

    /// The verified backups in the output of `backup list --remote`.
    pub(crate) fn verified_backups(&self) -> Result<Vec<BackupMeta>, CommandError> {
        let lines: Vec<BackupLine<RemoteBackupInfo>> = self.parse_events(|event| event["backup"].is_object())?;
        let verified = lines
            .into_iter()
            .map(|line| line.backup)
            .filter(|backup| backup.verified);
        let lacks_meta = || self.other_version("a verified backup has no metadata");
        verified.map(|backup| backup.meta.ok_or_else(lacks_meta)).collect()
    }

    /// Whether this is the output of a `backup list` that has found nothing.
    pub(crate) fn lists_no_backup(&self) -> bool {
        self.exit == Exit::Done && self.result::<BackupList>().is_ok_and(|list| list.count == 0)
    }

    fn parse_events<T: DeserializeOwned>(&self, is_wanted: impl Fn(&Value) -> bool) -> Result<Vec<T>, CommandError> {
        self.events
            .iter()
            .filter(|event| is_wanted(event))
            .map(|event| self.parse(event))
            .collect()
    }

    fn parse<T: DeserializeOwned>(&self, value: &Value) -> Result<T, CommandError> {
        T::deserialize(value).map_err(|error| self.other_version(&error.to_string()))
    }

    fn other_version(&self, why: &str) -> CommandError {
        let text = format!("its provision is of another version ({why})");
        CommandError::on_host(&self.host, Exit::BadConfiguration, &text).hint(Hint::run(
            format!(
                "name the package of version {} in deploy.packages, and run",
                crate::version::current()
            ),
            shell_command!["provision", "deploy", "FILE"],
        ))
    }
}

/// The end of a failed command's error output.
pub(super) fn failure_text(reply: &Reply) -> String {
    const LINES_MAX: usize = 10;
    let lines: Vec<&str> = reply.stderr.lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES_MAX)..];
    format!("a command ended with exit code {}: {}", reply.code, last.join("\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checks::Verdict;
    use crate::maintenance::commands::update_os::UpdateResult;
    use crate::pki::results::CreatedToken;

    fn outcome(stdout: &str) -> Outcome {
        Outcome::new(
            "n1",
            &Reply {
                stdout: stdout.to_owned(),
                ..Reply::default()
            },
        )
    }

    /// The lines have the keys that released versions print. Add lines, but never change one.
    #[test]
    fn output_of_earlier_releases_is_read() {
        let check = outcome(r#"{"check":"gone","fix":"","numbers":null,"status":"fail","threshold":"","value":"1"}"#);
        assert_eq!(check.findings().expect("findings")[0].status, Verdict::Fail);

        let token = outcome(r#"{"result":{"ends":9,"id":"ab","serving":true,"token":"NT1.x"},"v":1}"#);
        assert_eq!(token.result::<CreatedToken>().expect("a token").id, "ab");

        let update = outcome(r#"{"result":{"rebooting":true,"updated":2},"v":1}"#);
        assert!(update.result::<UpdateResult>().expect("a result").rebooting);
    }

    /// The lines are those of release 0.2.0. Later releases only add keys.
    #[test]
    fn backup_list_of_earlier_releases_is_read() {
        let meta = crate::backup::example_meta("c1", "a");
        let line = |meta: Option<&BackupMeta>| {
            let backup = json!({
                "cluster": "c1", "directory": "c1-000000000000000a", "name": "a", "time": "2027-01-01T00:00:00Z",
                "size": 1, "verified": meta.is_some(), "meta": meta,
            });
            json!({ "backup": backup, "v": 1 })
        };
        let span = json!({ "cluster": "c1-000000000000000a", "from": "a", "until": "b" });
        let result = json!({ "result": { "archive": ["a", "b"], "count": 2, "remote": "s3://b/", "spans": [span] } });
        let listed = outcome(&format!("{}\n{}\n{result}", line(None), line(Some(&meta))));
        assert_eq!(listed.verified_backups().expect("backups"), [meta]);
        assert!(listed.result::<BackupList>().expect("a result").read_errors.is_empty());
        assert!(!listed.lists_no_backup());

        assert!(outcome(r#"{"result":{"archive":null,"count":0,"folder":"/b","spans":[]},"v":1}"#).lists_no_backup());
        assert!(
            !outcome("").lists_no_backup(),
            "without a result, the host may have backups"
        );
    }

    #[test]
    fn hints_of_a_host_are_passed_on() {
        let error_of = |stdout: &str| {
            let failed = Outcome {
                exit: Exit::Failed,
                ..outcome(stdout)
            };
            failed.success().expect_err("it has failed")
        };
        let new = error_of(r#"{"error":"full; see: df","cause":"full","hints":[{"text":"see","command":["df"]}]}"#);
        assert_eq!(new.cause().to_string(), "n1: full");
        assert_eq!(new.hints(), [Hint::run("on n1: see", shell_command!["df"])]);

        let old = error_of(r#"{"error":"full; see: df"}"#);
        assert_eq!(old.cause().to_string(), "n1: full; see: df");
        assert!(old.hints().is_empty());
    }

    #[test]
    fn errors_are_told_apart_without_their_wording() {
        let failed = |stdout: &str| {
            let reply = Reply {
                code: Exit::BadConfiguration.code().into(),
                stdout: stdout.to_owned(),
                ..Reply::default()
            };
            Outcome::new("n1", &reply)
        };
        assert!(failed(r#"{"error":"x","kind":"configuration-unreadable"}"#).may_lack_config());
        assert!(failed(r#"{"error":"x"}"#).may_lack_config());
        assert!(!failed(r#"{"error":"x","kind":"usage"}"#).may_lack_config());
        assert!(!failed("").may_lack_config());
        let error = failed("").success().expect_err("an unknown command");
        assert!(error.to_string().contains("another version"), "{error}");
    }

    #[test]
    fn unknown_key_is_ignored_and_missing_key_is_an_error() {
        let result = |stdout| outcome(stdout).result::<UpdateResult>();
        assert!(result(r#"{"result":{"rebooting":true,"updated":2,"new":1}}"#).is_ok());
        let error = result(r#"{"result":{"reboots":true,"updated":2}}"#).expect_err("a renamed key");
        assert!(
            error
                .to_string()
                .contains("another version (missing field `rebooting`)"),
            "{error}"
        );
        assert!(result("").is_err());
    }
}
