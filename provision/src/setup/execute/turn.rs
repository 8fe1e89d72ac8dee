//! Applies a configuration that restarts this host's member, waiting for this host's turn. Restarting the members on
//! all hosts at once would take the cluster down.

use std::time::Duration;

use super::move_data_and_execute;
use crate::client::{ClusterLock, MemberAddress, MemberClient};
use crate::command::{CommandError, ErrorKind, Hint, shell_command};
use crate::config::Spec;
use crate::config::{Cluster, HttpUrl};
use crate::host::Entry;
use crate::host::maintenance::lock::wait_for_maintenance_lock;
use crate::invocation::prepare::PreparedTarget;
use crate::maintenance::rolling::{self, LiveCluster, LocalOperation, RollingError, turn};
use crate::output::Output;
use crate::paths::{self, SERVER_UNIT};
use crate::setup::plan::Plan;

/// The operation name that is recorded in the cluster's lock.
const OPERATION: &str = "apply";

/// The cluster's lock, which is held while the member is restarted.
pub(crate) struct Turn {
    endpoint: MemberAddress,
    lock: ClusterLock,
}

impl Turn {
    pub(crate) fn wait(
        spec: &Spec,
        endpoint: MemberAddress,
        limit: Duration,
        output: &Output,
    ) -> Result<Turn, CommandError> {
        let lock = turn::wait_for_turn(spec, &endpoint, limit, OPERATION, output).map_err(suggest_now_flag)?;
        Ok(Turn { endpoint, lock })
    }

    /// Hands the leadership over first, and ends when all members are healthy.
    pub(super) fn execute(
        &self,
        prepared: &mut PreparedTarget,
        plan: &Plan,
        output: &Output,
    ) -> Result<(), CommandError> {
        let Turn { endpoint, lock } = self;
        let spec = prepared.configuration.spec.clone();

        // The archiver makes a backup whenever it needs one.
        let timeout = spec.backup.timeout.as_duration();
        let _maintenance = wait_for_maintenance_lock(paths::MAINTENANCE_DIR.as_ref(), timeout, output)?;
        if let Some(applied) = &prepared.applied {
            turn::announce_peer_tls(&applied.spec, &spec, endpoint)?;
        }

        let mut work = ApplyWork {
            prepared,
            plan,
            output,
            failed: None,
        };
        let mut cluster = LiveCluster {
            absent: &[],
            spec: &spec,
            endpoint,
            new_endpoint: Some(&MemberAddress::local(&spec)),
            lock,
            output,
            work: &mut work,
        };
        let result = rolling::restart(&mut cluster, spec.rolling_pause.as_duration());
        if let Some(error) = work.failed {
            return Err(error);
        }
        if let Some(name) = result?.new_leader {
            output.progress(&format!("Leadership moved to {name} before the restart"));
        }
        Ok(())
    }
}

/// The address of the member that the plan would restart, if other members depend on it.
pub(crate) fn member_to_restart(prepared: &PreparedTarget, plan: &Plan) -> Option<MemberAddress> {
    // A member that never served, or that fails to start, is already down, so its restart need not wait for a turn.
    let spec = &prepared.configuration.spec;
    let stops_server = plan.restarts_server() || plan.moves_data();
    if !plan.conflicts.is_empty() || !stops_server || !prepared.facts.unit(SERVER_UNIT).ready {
        return None;
    }
    let alone = spec.cluster == Cluster::Single && prepared.record().is_none_or(|record| record.is_single);
    let endpoint = running_endpoint(prepared);
    let members = MemberClient::connect(&endpoint).and_then(|mut own| own.members());
    let others = members.map_or(!alone, |members| members.len() > 1);
    others.then_some(endpoint)
}

/// The client address of the running server, which may differ from the address in the new configuration.
fn running_endpoint(prepared: &PreparedTarget) -> MemberAddress {
    // The running server may need certificates that the new configuration turns off.
    let with_tls = prepared
        .applied
        .as_ref()
        .filter(|applied| applied.spec.tls.is_on() && !prepared.configuration.spec.tls.is_on());
    let spec = &with_tls.unwrap_or(&prepared.configuration).spec;
    let listens = |content: &[u8]| {
        let text = String::from_utf8_lossy(content);
        let list = text
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_LISTEN_CLIENT_URLS="))?;
        let first = list.trim_matches('"').split(',').next()?;
        first.parse::<HttpUrl>().ok()
    };
    match prepared.facts.entries.get(paths::ENVIRONMENT_FILE) {
        Some(Entry::File { content, .. }) => match listens(content) {
            Some(url) if url != spec.listen.client[0] => MemberAddress::new(spec, url.for_local_connect()),
            _ => MemberAddress::local(spec),
        },
        _ => MemberAddress::local(spec),
    }
}

fn suggest_now_flag(error: CommandError) -> CommandError {
    if error.kind() != ErrorKind::Deferred {
        return error;
    }
    error.hint(Hint::run(
        "nothing was changed; to restart this member without waiting for the others",
        shell_command!["provision", "apply", "--now"],
    ))
}

/// The operation that applies the plan, while the other members keep serving without this host's member.
struct ApplyWork<'a> {
    prepared: &'a mut PreparedTarget,
    plan: &'a Plan,
    output: &'a Output,
    failed: Option<CommandError>,
}

impl LocalOperation for ApplyWork<'_> {
    fn execute(&mut self) -> Result<(), RollingError> {
        move_data_and_execute(self.prepared, self.plan, self.output).map_err(|error| {
            let why = vec![error.to_string()];
            self.failed = Some(error);
            RollingError::Deferred(why)
        })
    }
}
