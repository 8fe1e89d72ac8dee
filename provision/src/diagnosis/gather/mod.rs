//! Gathers the report of this host. That needs no quorum and no free space, and never fails: a part that cannot be read
//! has the reason instead.

mod drift;
mod evidence;
mod extended;
mod file_access;
mod host;
mod members;
mod stored;

use std::fmt::Display;
use std::path::Path;
use std::thread;
use std::time::Duration;

pub(crate) use self::members::{ObservedPeer, observe_peer};
use super::evidence::Verdict;
use super::{Condition, Observation};
use crate::checks::{DataState, data_state};
use crate::client::net::{NoResponse, Reason};
use crate::command::CommandError;
use crate::config::{Spec, Stage};
use crate::host::facts::recorded_state;
use crate::host::records::state::State;
use crate::host::{MemberDirs, RealHost, systemd};
use crate::invocation::arguments::GlobalArguments;
use crate::paths::SERVER_UNIT;

/// How much of the report to gather. Each scope includes the parts of the previous one.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The members, and this host's units, disks, certificates and backups.
    Basic,
    /// The same parts, for a decision to change the cluster: a quorum confirms the list of members, and a slow member gets
    /// more time.
    BeforeChange,
    /// Also compares the host with this configuration, and asks the archiver and the signing host.
    Host(&'a GlobalArguments),
    /// Also lists the bucket, which can take a minute, and for which a provider charges, and gathers the evidence for
    /// "Healthy", which adds entries to the log.
    Bucket(&'a GlobalArguments),
}

#[derive(Clone, Copy)]
pub(crate) struct Observer<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) dirs: MemberDirs<'a>,
}

/// The timeout of each request to another process. A login waits for the greeting, so it is short.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of a TCP connection to another host, within which a lost SYN is sent once more. A slow member accepts at
/// once all the same, because its kernel does that.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(1300);

/// How many of the server's log lines accompany a problem without a known cause.
const LOG_LINES: usize = 3;

impl<'a> Observer<'a> {
    pub(crate) fn new(spec: &'a Spec) -> Observer<'a> {
        let dirs = MemberDirs::of(spec);
        Observer { spec, dirs }
    }

    pub(crate) fn observe(self, scope: Scope<'_>) -> Observation {
        let mut observation = host::observe(self);
        let state = read_state().unwrap_or_else(|error| {
            observation.read_errors.push(error.to_string());
            State::default()
        });
        let record = state.cluster.as_ref();
        observation.cluster = record.and_then(|record| record.cluster_id);
        observation.has_served = record.map_or(state.has_had_store == Some(true), |record| {
            record.stage == Stage::Member
        });

        // The requests run in parallel, so that their timeouts do not add up.
        let server_process = observation.server().and_then(|server| server.process);
        let trial_renewal =
            matches!(scope, Scope::Host(_) | Scope::Bucket(_)).then(|| extended::start_trial_renewal(self.spec));
        let ((), (extended, errors)) = join(
            || members::observe(self.spec, record, scope, &mut observation),
            || extended::observe(self, scope, server_process),
        );
        observation.extended = extended;
        observation.read_errors.extend(errors);

        // A host that is silent may be the one that signs, and has been waited for already.
        if let Some(trial) = trial_renewal {
            let is_any_silent = observation
                .peers
                .iter()
                .any(|peer| peer.condition == Condition::Unreachable);
            let timeout = if is_any_silent { ACCEPT_TIMEOUT } else { TIMEOUT };
            extended::finish_trial_renewal(self.spec, trial, timeout, &mut observation.extended);
        }

        if let Some(Err(error)) = observation.probe.as_ref().map(|probe| probe.client.clone()) {
            host::find_obstacles_to_start(self, &mut observation);
            observation.condition = self.condition_without_response(&observation, &error);
            if observation.condition == Condition::NoLeader {
                observation.problem = Some(error.message);
            }
        }

        let evidence = observation.extended.evidence.as_ref();
        if let Some(Ok(Some(ahead))) = evidence.and_then(|evidence| evidence.other_store.as_ref()) {
            observation.ahead = Some(ahead.clone());
        }
        let is_stalled = evidence.is_some_and(|evidence| matches!(evidence.commit, Verdict::Refuted(_)));
        if is_stalled || (observation.condition == Condition::NoLeader && observation.response().is_none()) {
            observation.log_lines = systemd::last_lines(SERVER_UNIT, LOG_LINES);
        }

        if observation.condition == Condition::Serving {
            observation.settings.open_listener = members::open_listener(self.spec);
        }

        // After a reinstallation, only the bucket remembers that the host has served.
        let has_bucket = matches!(observation.extended.bucket, Some(Ok(_)));
        if has_bucket && !observation.has_served {
            observation.has_served = extended::has_backup_of_lost_host(self.spec);
        }
        observation
    }

    /// Only the parts that come from the disks, the certificates, the backups and the records in `maintenance_dir`.
    pub(crate) fn observe_files(self, maintenance_dir: &Path, now: u64) -> Observation {
        host::observe_files(self, maintenance_dir, now)
    }

    fn condition_without_response(self, observation: &Observation, error: &NoResponse) -> Condition {
        let server = observation.server();
        let is_running = server.is_some_and(|server| server.process.is_some());
        let is_ready = server.is_some_and(|server| server.sub_state == "running");

        // If this process is the one that lacks access, the member may be healthy.
        let lacks_access = match error.reason {
            Reason::Unauthorized => true,
            Reason::Certificate => is_running,
            reason => is_ready && reason.is_connect_failure() && observation.divergence.is_none(),
        };
        if lacks_access {
            return Condition::Unknown(error.message.clone());
        }
        if is_running {
            return Condition::NoLeader;
        }
        if let Some(Err(error)) = &observation.units {
            return Condition::Unknown(error.clone());
        }

        match data_state(self.dirs.data, self.dirs.wal) {
            _ if observation.obstacles.is_disk_unmounted => Condition::Stopped,
            DataState::Empty => Condition::Empty,
            DataState::Incomplete(part) => Condition::Damaged(format!("{part} is missing")),
            DataState::NotADatabase => Condition::Damaged("another file is in place of the database".to_owned()),
            // The files of such a member are intact. Only its server finds out, from the leader.
            _ if server.is_some_and(|server| server.is_rolled_back) => {
                Condition::Damaged("it has lost entries that it had acknowledged".to_owned())
            }
            DataState::Member | DataState::Unreadable => server
                .and_then(|server| server.damage.clone())
                .map_or(Condition::Stopped, Condition::Damaged),
        }
    }
}

/// Collects the errors of the parts that have no place of their own for one.
#[derive(Default)]
struct ReadErrors(Vec<String>);

impl ReadErrors {
    fn keep<T>(&mut self, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.0.push(error.to_string())).ok()
    }
}

fn read_state() -> Result<State, CommandError> {
    Ok(recorded_state(&RealHost::open(Some(Path::new("/")))?)?)
}

/// Runs two functions in parallel.
fn join<A, B: Send>(first: impl FnOnce() -> A, second: impl FnOnce() -> B + Send) -> (A, B) {
    thread::scope(|threads| {
        let second = threads.spawn(second);
        (first(), second.join().expect("gathering does not panic"))
    })
}
