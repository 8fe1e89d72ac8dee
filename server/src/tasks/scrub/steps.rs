//! The steps of a scrub on this member's own data. They block on the disk.

use member::DataPart;
use mvcc::{Revision, View};
use state_machine::{Auth, verify_stored_state};
use storage::without_advice;

use crate::telemetry::damaged_records::log_damaged_records;
use crate::threads::views::AppliedState;

/// The size of a step of records: a few milliseconds of work.
pub(super) const STEP_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// The next records from `first` on. The scrub ends at `end`, however fast clients write.
    Records {
        first: Revision,
        end: Revision,
    },
    Auth,
    Revision,
    /// The structure of the file.
    Pages,
}

pub(super) struct StepResult {
    /// What the other members must hash.
    pub(super) part: DataPart,
    /// This member's hash, or the damage that it has found.
    pub(super) hash: Result<u64, String>,
    pub(super) next: Option<Step>,
}

impl Step {
    pub(super) fn first(view: &View) -> Step {
        Step::Records {
            first: Revision::FIRST,
            end: view.revision(),
        }
    }

    /// With `skips_history`, only the current values are hashed, which a member has whatever it has compacted.
    pub(super) fn run(self, state: &AppliedState, skips_history: bool) -> StepResult {
        self.try_run(state, skips_history).unwrap_or_else(|damage| StepResult {
            part: newest_records(&state.view),
            hash: Err(without_advice(&damage.to_string()).to_owned()),
            next: None,
        })
    }

    fn try_run(self, state: &AppliedState, skips_history: bool) -> Result<StepResult, Box<dyn std::error::Error>> {
        let view = &state.view;
        let (part, next) = match self {
            Step::Records { first, end } => {
                let floor = if skips_history {
                    view.revision()
                } else {
                    view.history_floor()
                };
                let step = view.scrub(first..=end, floor, STEP_BYTES)?;
                let next = if step.last < end {
                    Step::Records {
                        first: step.last.next(),
                        end,
                    }
                } else {
                    Step::Auth
                };

                let checksums = view.verify_checksums(first..=step.last)?;
                log_damaged_records(&checksums);
                if let Some(damage) = checksums.problem() {
                    return Ok(StepResult {
                        part: newest_records(view),
                        hash: Err(damage),
                        next: Some(next),
                    });
                }
                return Ok(StepResult {
                    part: DataPart::Records {
                        first: first.0,
                        last: step.last.0,
                        floor: floor.0,
                    },
                    hash: Ok(step.hash.into()),
                    next: Some(next),
                });
            }
            Step::Auth => {
                verify_stored_state(view.committed())?;
                let revision = Auth::load(view.committed())?.revision();
                (DataPart::Rights { revision }, Some(Step::Revision))
            }
            Step::Revision => (
                DataPart::Revision {
                    applied: state.applied.index,
                },
                Some(Step::Pages),
            ),
            Step::Pages => {
                storage::check_tree(view.committed())?;
                view.committed().release_resident_pages();
                (newest_records(view), None)
            }
        };
        let hash = part.hash(view, state.applied.index)?;
        Ok(StepResult {
            part,
            hash: Ok(hash.expect("the part was chosen from this state")),
            next,
        })
    }
}

/// A small part that every current member has. Its hashes show whether a majority could continue without this member.
pub(super) fn newest_records(view: &View) -> DataPart {
    let revision = view.revision().0;
    DataPart::Records {
        first: revision,
        last: revision,
        floor: revision,
    }
}
