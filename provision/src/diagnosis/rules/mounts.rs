//! The findings about a file system that had a member's data, and is no longer mounted there.

use crate::command::guard::{Consent, Loss};
use crate::diagnosis::observation::Obstacles;
use crate::diagnosis::{Finding, Member, Remedy, Situation, State};
use crate::host::disk::data_origin::MissingFileSystem;

impl Obstacles {
    /// What a command gives up if it takes the empty directories of `host` for lost data, and a note on each file system
    /// that it then does without.
    pub(crate) fn disk_losses(&self, host: &str) -> (Vec<Loss>, Vec<String>) {
        let missing = &self.missing_file_systems;
        let mut losses = Vec::from_iter(missing.iter().filter_map(|missing| missing.loss(host)));
        let mut notes = Vec::from_iter(
            missing
                .iter()
                .map(|missing| format!("{host}: {missing}. Its data is not used")),
        );

        if let Some(error) = &self.file_system_error {
            let note = format!("{host}: it is unknown whether a disk that is not mounted has its data: {error}");
            losses.push(Loss {
                consent: Consent::Discard(format!("disks-of-{host}")),
                text: format!("{note}. To keep the data of such a disk, mount it"),
            });
            notes.push(note);
        }
        (losses, notes)
    }
}

impl Member {
    fn awaited_disk(&self) -> Option<&MissingFileSystem> {
        let missing = &self.observation.as_ref()?.obstacles.missing_file_systems;
        missing.iter().find(|missing| missing.is_expected_back())
    }

    /// Whether its data may be intact, although it cannot be seen.
    pub(super) fn awaits_disk(&self) -> bool {
        self.awaited_disk().is_some()
    }

    /// What is known about the disk of a member without data.
    pub(super) fn disk_note(&self) -> Option<String> {
        let obstacles = &self.observation.as_ref()?.obstacles;
        let unknown = |error| format!("it is unknown whether a disk that is not mounted has it: {error}");
        let missing = obstacles.missing_file_systems.first().map(ToString::to_string);
        missing.or(obstacles.file_system_error.as_ref().map(unknown))
    }
}

impl Situation {
    pub(super) fn unmounted_disks(&self) -> Vec<Finding> {
        let finding = |member: &Member| {
            let missing = member.awaited_disk()?;
            let remedy = Remedy::new(self.start_server())
                .on(&[member])
                .after(missing.action())
                .or("only if its data is gone for good", self.recovery());
            let (cause, effect) = ("the data disk is not mounted", self.effect_of_absence());
            Some(Finding::on(&member.name, State::ServerFailed, cause, &effect, remedy).detail(missing))
        };
        self.members.iter().filter_map(finding).collect()
    }
}
