//! The findings about a host from an image that is still setting itself up.

use crate::diagnosis::observation::FirstBoot;
use crate::diagnosis::{Condition, Finding, Look, Remedy, Situation, State, Step};
use crate::paths;

impl Situation {
    /// The state of the first boot, if the command runs on such a host and its server has not started. Any other advice
    /// would interfere with that boot, or bypass its seed. A cluster's file gives a host all that a seed would.
    pub(super) fn first_boot(&self) -> Option<Finding> {
        let (member, observation) = self.observed().next().filter(|_| self.file.is_none())?;
        if !matches!(member.condition, Condition::Empty | Condition::Stopped) {
            return None;
        }
        let finding = |cause, remedy| Finding::on(&member.name, State::NotSetUp, cause, "it serves no clients", remedy);

        Some(match observation.first_boot.as_ref()? {
            FirstBoot::Running => {
                let log = Look::Journal("provision-first-boot");
                finding(
                    "the first boot is still running",
                    Remedy::look(log).note("if that lasts"),
                )
            }
            FirstBoot::SeedRefused(reason) => {
                let instead = format!(
                    "if you cannot change the seed, write its settings to {}, and run",
                    paths::CONFIG_FILE
                );
                let remedy = Remedy::new(Step::Reboot)
                    .after("correct the seed, and give it a new instance-id")
                    .or(instead, Step::Bootstrap);
                finding("the first boot has refused the seed", remedy).detail(reason)
            }
        })
    }
}
