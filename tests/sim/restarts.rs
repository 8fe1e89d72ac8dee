//! Every data directory that a member leaves behind starts again: twice, and without a quorum.

use std::sync::Arc;

use storage::disk::simulated::PowerLoss;

use crate::host::Host;
use crate::scenario::{MILLISECOND, Micros, Scenario};
use crate::world::{Failure, World};

/// Long enough to apply the log, commit the database, save a raft snapshot and purge the log.
const RUN_TIME: Micros = 300 * MILLISECOND;

impl World {
    /// Schedules the check for a copy of the disk of a host that has just stopped. The run itself is not affected.
    pub(crate) fn check_restarts(&mut self, id: u64) {
        if self.hosts[&id].is_removed {
            return;
        }
        // These settings remove old files as early as possible. Operators do change them between two starts.
        let scenario = Arc::new(Scenario {
            snapshot_count: 1,
            files_kept: 1,
            ..Scenario::clone(&self.scenario)
        });
        let mut alone = World::new(&scenario, false);
        let mut host = Host::new(id, self.hosts[&id].joins, &scenario, &mut alone.rng);
        host.disk = self.hosts[&id].disk.crash(PowerLoss::AllKept);
        alone.hosts = [(id, host)].into();
        alone.model = self.model.clone();
        self.after(0, move |_| {
            alone
                .start_twice(id)
                .map_err(|error| format!("in a restart without a quorum: {error}").into())
        });
    }

    fn start_twice(&mut self, id: u64) -> Result<(), Failure> {
        self.start(id)?;
        self.run_until(RUN_TIME)?;
        self.host(id).kill();
        self.start(id)
    }
}
