//! All that a restore or a recovery does differently on a host of an earlier release. An outage is no time for an upgrade.
//!
//! | release | what it lacks | consequence |
//! |---|---|---|
//! | 0.4.0 | `recovery-step --no-wait`, and sizes in its survey | It watches the archive by its own clock, reads no database without its log, and it is unknown whether its data fits. |
//! | 0.3.0 | the steps for signs of life and for two histories | Also, it refuses if a member has a leader or an unknown state. It does not watch the archive, and saves no keys. |
//! | 0.1.0, 0.2.0 | `recovery-step`, and `restore --allow` | Also, it cannot combine its member with the archive, and does not record the units that stop with the member. |

use super::Cluster;
use super::stored::Wanted;
use crate::backup::newest::{Position, Reading, Source, SourceKind, Survey, UnreadKind};
use crate::command::{CommandError, Hint};
use crate::config::StoragePrefix;
use crate::deploy::observe::Host;
use crate::recovery::protocol::RecoveryStep;
use crate::recovery::protocol::SurvivorState;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    UpTo0_2_0,
    V0_3_0,
    V0_4_0,
    Current,
}

impl Release {
    pub(super) fn of(host: &Host) -> Release {
        match host.state.protocol {
            ..4 => Release::UpTo0_2_0,
            4 => Release::V0_3_0,
            5 => Release::V0_4_0,
            _ => Release::Current,
        }
    }

    pub(super) fn takes_consents(self) -> bool {
        self != Release::UpTo0_2_0
    }

    pub(super) fn has(self, step: RecoveryStep) -> bool {
        use RecoveryStep::{Check, ReadAll, ReadMember, Rebuild, Stop};
        match self {
            Release::UpTo0_2_0 => false,
            Release::V0_3_0 => matches!(step, ReadMember | ReadAll | Check | Stop | Rebuild),
            Release::V0_4_0 | Release::Current => true,
        }
    }
}

impl Cluster<'_> {
    pub(super) fn survey_earlier_release(&self, host: &Host, reading: Reading) -> Result<Survey, CommandError> {
        if Release::of(host) == Release::V0_3_0 {
            return self.survey(host, Reading::Member);
        }

        let origin = StoragePrefix {
            cluster: host.state.cluster_id().unwrap_or_default(),
            incarnation: None,
        };
        let member_at = |revision| Source::member(origin, Position::committed(0, 0, revision));

        let mut survey = Survey::default();
        if let Some(damage) = &host.state.damage {
            survey = Survey::unread_member(UnreadKind::DamagedMember, damage.clone());
        } else if let Some(member) = &host.state.member {
            survey.sources.push(member_at(member.revision.unwrap_or(0)));
        } else if host.state.has_data {
            let look = ["recover-quorum", "--look"].map(str::to_owned);
            let state: SurvivorState = self.send_quietly(host, &look)?.result()?;
            survey.sources.push(member_at(state.revision));
        }

        let may_have_backups = || host.spec().backup.remote.is_some() || host.has_backups();
        if reading == Reading::Everything && may_have_backups() {
            match self.preview(host, &Wanted::Latest) {
                Ok(preview) => survey
                    .sources
                    .push(preview.source(self.request.from_cluster.or(Some(origin)))),
                Err(error) => survey.add_failure("its newest backup", &CommandError::failed(error.to_string())),
            }
        }
        Ok(survey)
    }

    /// Release 0.3.0 cannot leave out the members that the run is `stopping`. Every release checks again in its rebuild.
    pub(super) fn probe_from_earlier_release(&self, host: &Host, stopping: &[String]) -> Result<(), CommandError> {
        if Release::of(host).has(RecoveryStep::Check) && stopping.is_empty() {
            self.send(host, &RecoveryStep::Check.words(None))?;
        }
        Ok(())
    }

    /// An earlier release has one command for its member's data, and another for the backups.
    pub(super) fn rebuild_words_of_earlier_release(&self, host: &Host, source: &Source) -> Vec<String> {
        if source.kind == SourceKind::Member {
            vec!["recover-quorum".to_owned(), self.confirmation()]
        } else {
            self.restore_words(host, &Wanted::Latest, self.confirmation())
        }
    }
}

/// `recover-quorum` of release 0.3.0 takes the newest data, which may be that of the other history.
pub(super) fn require_rebuild_from_member(host: &Host) -> Result<(), CommandError> {
    if Release::of(host) != Release::V0_3_0 {
        return Ok(());
    }
    let cause = format!(
        "{} runs release 0.3.0, which cannot continue with its member alone",
        host.name()
    );
    Err(CommandError::refused(cause).hint(Hint::text(
        "install the package of this release there, and run this again",
    )))
}
