//! What a host does with the history that the operator has given up.

use std::fs::File;
use std::path::Path;

use serde_json::json;

use super::rebuild::Rebuild;
use crate::backup::catalog::ahead::{self, Records};
use crate::backup::ownership::HostIdentity;
use crate::clock;
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::StoragePrefix;
use crate::host::{file_error, sync_parent};
use crate::output::StepStatus;
use crate::recovery::data::SelectedSnapshot;
use crate::recovery::request::UNSAVED_KEYS;
use crate::survey::Reading;

const PHASE: &str = "recover";

impl Rebuild<'_> {
    /// Saves the keys of the stopped member. With `may_fail`, a failure is only a warning.
    pub(crate) fn save_member(&self, may_fail: bool) -> Result<(), CommandError> {
        self.read(Reading::Member, None)
            .and_then(|data| self.keep(&data.snapshot?))
            .or_else(|error| self.refuse_unsaved(&error, "in the data that is moved aside", may_fail))
    }

    /// Likewise for the stored writes that the incarnation `serving` lacks.
    pub(crate) fn save_ahead(&self, serving: StoragePrefix, may_fail: bool) -> Result<(), CommandError> {
        self.read_ahead(Some(serving))
            .and_then(|(_, data)| self.keep(&data.snapshot?))
            .or_else(|error| self.refuse_unsaved(&error, "in the backups, until they expire", may_fail))
    }

    /// The hint is no command, because this may run for a request from another machine.
    fn refuse_unsaved(&self, error: &CommandError, place: &str, may_fail: bool) -> Result<(), CommandError> {
        if may_fail {
            self.warn(&format!("the keys that are given up stay only {place}: {error}"));
            return Ok(());
        }
        let cause = format!(
            "no history was given up, because its keys cannot be saved: {}",
            error.cause()
        );
        let consent = Consent::Discard(UNSAVED_KEYS.to_owned());
        Err(CommandError::refused(cause)
            .with_hints(error.hints().iter().cloned())
            .hint(Hint::text(format!(
                "to continue although the keys then stay only {place}, add {consent}"
            ))))
    }

    /// Moves the snapshot out of the scratch directory, under a name that no retention removes.
    fn keep(&self, selected: &SelectedSnapshot) -> Result<(), CommandError> {
        let name = format!("given-up-{}-r{}.db", clock::unix_seconds(), selected.position.revision);
        let path = self.backup_dir().join(name);
        let synced = File::open(&selected.snapshot).and_then(|file| file.sync_all());
        synced.map_err(file_error("sync", selected.snapshot.display()))?;
        std::fs::rename(&selected.snapshot, &path).map_err(file_error("rename to", path.display()))?;
        sync_parent(&path)?;
        self.output.log(
            StepStatus::Changed,
            PHASE,
            &reading_advice(&path, &self.own.name),
            json!({ "given_up": path }),
        );
        Ok(())
    }

    /// Records that the operator keeps the data of this host's member, and passes that on to the other hosts.
    pub(crate) fn discard_ahead(&self) -> Result<(), CommandError> {
        let host = HostIdentity::query(self.spec, self.member.data_dir(), self.state_dir());
        let Some(incarnation) = host.incarnation else {
            return Ok(());
        };
        let mut records = Records::read(self.backup_dir(), incarnation);
        records.keep(clock::unix_seconds())?;
        self.output
            .log(StepStatus::Changed, PHASE, "kept the serving data", json!({}));

        if let Err(error) = ahead::exchange(&mut records, &self.spec.backup, &host) {
            self.warn(&format!("the bucket gets this decision with the next backup: {error}"));
        }
        if self.had_other_members()
            && let Err(error) = ahead::publish_decision(self.spec, &records)
        {
            self.warn(&format!(
                "the other hosts were not notified, so repeat this command there: {error}"
            ));
        }
        Ok(())
    }

    pub(super) fn warn(&self, text: &str) {
        self.output.log(StepStatus::Warning, PHASE, text, json!({}));
    }
}

fn reading_advice(path: &Path, host: &str) -> String {
    let undo = shell_command![
        "holdfast",
        "undo",
        "--from-snapshot",
        path.display(),
        "--only-deleted",
        "--prefix",
        ""
    ];
    format!(
        "saved the keys that are given up. To list those that the cluster lacks, and then copy them, run on {host}: {undo}"
    )
}
