//! Gathers the report of this host. That needs no quorum and no free space, and never fails: a part that cannot be read
//! has the reason instead.
//!
//! Each part is a function that returns its value. [`Observer::observe`] runs them, and builds the report from the values.

mod attempts;
mod commands;
mod drift;
mod evidence;
mod file_access;
mod host;
mod members;
mod part;
mod stored;

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use provision_base::image_release::ImageRelease;

pub(crate) use self::members::{ObservedPeer, observe_peer};
use self::part::Part;
use super::evidence::{Evidence, Verdict};
use super::observation::{Extended, Local, Observed, Obstacles, Unit};
use super::{Condition, DiskLoss, Observation, Peer};
use crate::backup::catalog::Listings;
use crate::checks::{self, DataState, data_state};
use crate::client::net::{NoResponse, Reason};
use crate::command::{CommandError, Failure};
use crate::config::{Spec, Stage};
use crate::host::Target;
use crate::host::facts::recorded_state;
use crate::host::os_update::kernel_fallback;
use crate::host::records::state::State;
use crate::host::systemd::UnitReport;
use crate::host::systemd::server_unit::ServerUnitFiles;
use crate::host::{MemberDirs, RealHost, systemd};
use crate::invocation::prepare::Configurations;
use crate::membership::repair::LastRepair;
use crate::paths::{MAINTENANCE_DIR, SERVER_UNIT};
use crate::pki::{self, LostCa, PkiInventory};
use crate::{backup, clock};

/// How much of the report to gather. Each scope includes the parts of the previous one.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The members, and this host's units, disks, certificates and backups.
    Basic,
    /// The same parts, for a decision to change the cluster: a quorum confirms the list of members, and a slow member gets
    /// more time.
    BeforeChange,
    /// Also compares the host with its configuration, and asks the archiver and the signing host.
    Host(&'a Configurations),
    /// Also lists the bucket, which can take a minute, and for which a provider charges, and gathers the evidence for
    /// "Healthy", which adds entries to the log.
    Bucket(&'a Configurations),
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

/// The timeout for the first response of the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for listing the archive; enough for a week of segments.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

/// How many of the server's log lines accompany a problem without a known cause.
const LOG_LINES: usize = 3;

impl<'a> Observer<'a> {
    pub(crate) fn new(spec: &'a Spec) -> Observer<'a> {
        let dirs = MemberDirs::of(spec);
        Observer { spec, dirs }
    }

    pub(crate) fn observe(self, scope: Scope<'_>) -> Observation {
        let (spec, now, has_systemd) = (self.spec, clock::unix_seconds(), systemd::is_running());
        let configurations = match scope {
            Scope::Basic | Scope::BeforeChange => None,
            Scope::Host(configurations) | Scope::Bucket(configurations) => Some(configurations),
        };
        let (is_extended, is_full) = (configurations.is_some(), matches!(scope, Scope::Bucket(_)));
        let tests_start = is_full && has_systemd;

        // The host's files and units come first: they say whom to ask, and a backup may be found damaged.
        let files = self.observe_files(Path::new(MAINTENANCE_DIR), now);
        let mut errors = files.errors;
        let units = has_systemd.then(|| host::units(spec));
        let server = server_among(units.as_ref());
        let process = server.and_then(|server| server.process);
        let taken_port = server.and_then(|server| host::taken_port(spec, server));
        let (first_boot, divergence) = (host::first_boot(), checks::divergence(self.dirs.data));
        let full_mounts = host::full_mounts(spec, &mut errors);
        let last_repair = errors.keep(LastRepair::read()).flatten();
        errors.keep(backup::catalog::recorded_incarnations(Path::new(MAINTENANCE_DIR)));
        // The command that is about to change the cluster may be the one that closes a record.
        let commands = (!matches!(scope, Scope::BeforeChange)).then(|| commands::read(&mut errors));
        let state = errors.keep(read_state()).unwrap_or_default();
        let unit_files =
            has_systemd.then(|| ServerUnitFiles::read(&Target::Live, &state).map_err(|error| error.to_string()));
        let stage = state.cluster.as_ref().map(|record| record.stage);
        let has_served = stage.map_or(state.has_had_store == Some(true), |stage| stage == Stage::Member);
        let deployed_users = is_full.then(|| errors.keep(evidence::deployed_users())?).flatten();

        // The requests run in parallel, so that their timeouts do not add up.
        let (record, port) = (state.cluster, taken_port.clone());
        let is_before_change = matches!(scope, Scope::BeforeChange);
        let members = Part::start(spec, move |spec| {
            members::observe(spec, record.as_ref(), port.as_ref(), is_before_change)
        });
        let comparison = match configurations.cloned() {
            Some(configurations) if has_systemd => Some(Part::start(spec, move |_| drift::compare(&configurations))),
            _ => None,
        };
        let signer = is_extended.then(|| Part::start(spec, |spec| Ok(trial_renewal(spec))));
        let list_bucket = |spec: &Spec| stored::list_bucket(spec).map_err(|error| error.with_advice());
        let bucket = (is_full && spec.backup.remote.is_some()).then(|| Part::start(spec, list_bucket));
        let listings = Listings::default();
        let (for_spans, for_other_store) = (listings.clone(), listings.clone());
        let listed = is_full.then(|| Part::start(spec, move |spec| stored::list(spec, &for_spans)));
        let other_store =
            is_full.then(|| Part::start(spec, move |spec| stored::find_other_store(spec, &for_other_store)));
        let proposal = is_full.then(|| Part::start(spec, move |spec| evidence::ask_member(spec, deployed_users)));
        let operation = is_full.then(|| Part::start(spec, move |spec| evidence::operation(spec, process)));
        let crashes = tests_start.then(|| Part::start(spec, |_| evidence::crashes()));

        // Meanwhile, this thread reads the remaining files.
        let find_denied = || file_access::denied_paths(self, process).map_err(|error| error.to_string());
        let denied = tests_start.then(find_denied);
        let (rotation, server_version) = if is_extended {
            let inventory = errors.keep(PkiInventory::read(spec, &pki::host_name(), now));
            let version = process.map(host::server_version);
            let rotation = inventory.and_then(|inventory| inventory.rotation_warning());
            (rotation, errors.keep(version.transpose()).flatten())
        } else {
            (None, None)
        };

        // A bucket that has already failed is not waited for a second time.
        let bucket = bucket.map(|part| part.wait_up_to(BUCKET_TIMEOUT));
        let has_bucket_failed = matches!(bucket, Some(Err(_)));
        let (listed, limit) = if has_bucket_failed {
            (Some(Err("the bucket cannot be used".to_owned())), Duration::ZERO)
        } else {
            (listed.map(|part| part.wait_up_to(LISTING_TIMEOUT)), LISTING_TIMEOUT)
        };
        let archive = is_extended.then(|| stored::archive_verdict(spec, has_bucket_failed, listed.as_ref()));
        let archive = archive.unwrap_or_default();
        let (members, comparison) = (members.wait(), comparison.map(Part::wait).unwrap_or_default());
        errors.0.extend(members.errors.0);
        let evidence = proposal.zip(other_store).map(|(proposal, other_store)| {
            let ((commit, commit_time, access), other_store) = (proposal.wait(), other_store.wait_up_to(limit));
            Evidence {
                commit,
                commit_time,
                crashes: crashes.map(Part::wait),
                denied: denied.clone(),
                access,
                operation: operation.and_then(Part::wait),
                is_in_bucket: bucket.clone().map(|bucket| bucket?.has_backup),
                other_store: Some(other_store.clone().map(|(ahead, _)| ahead)),
                clone_sign: other_store.ok().and_then(|(_, sign)| sign),
            }
        });

        // A host that is silent may be the one that signs, and has been waited for already.
        let is_silent = |peer: &Peer| peer.condition == Condition::Unreachable;
        let is_any_silent = members.peers.iter().any(is_silent);
        let limit = if is_any_silent { ACCEPT_TIMEOUT } else { TIMEOUT };
        let (signer, silent_signer) = match signer.map(|part| part.wait_up_to(limit)) {
            Some(Ok(result)) => (result, None),
            Some(Err(timeout)) => (Some(Err(timeout)), pki::signer_address(spec)),
            None => (None, None),
        };

        // The rest depends on the response of the host's own member.
        let (condition, to_start) = match &members.probe.client {
            Ok(response) => (members::condition_of(&response.status), Obstacles::default()),
            Err(error) => {
                let denied = errors.keep(denied.unwrap_or_else(find_denied)).unwrap_or_default();
                let found = host::obstacles_to_start(self, process, denied);
                let condition = self.condition_without_response(error, units.as_ref(), &found, divergence.is_some());
                (condition, found)
            }
        };
        let (problem, refusals) = match (&members.probe.client, &condition) {
            (Ok(own), Condition::Serving) => (members::problem(own), own.conditions.refusals.clone()),
            (Err(error), Condition::NoLeader) => (Some(error.message.clone()), Vec::new()),
            _ => (None, Vec::new()),
        };
        let is_stalled = matches!(evidence.as_ref().map(|found| &found.commit), Some(Verdict::Refuted(_)));
        let hangs = condition == Condition::NoLeader && members.probe.client.is_err();
        let log_lines = (is_stalled || hangs).then(|| systemd::last_lines(SERVER_UNIT, LOG_LINES));
        let open_listener = (condition == Condition::Serving).then(|| members::open_listener(spec));
        let stored_ahead = evidence.as_ref().and_then(|found| found.other_store.clone()?.ok()?);

        Observation {
            condition,
            // After a reinstallation, only the bucket remembers that the host has served.
            has_served: has_served
                || (matches!(bucket, Some(Ok(_))) && stored::has_backup_of_lost_host(spec, &listings)),
            cluster: members.cluster,
            member: members.member,
            voters: members.voters,
            peers: members.peers,
            refusals,
            divergence,
            problem,
            backup: files.backup,
            lost_ca: LostCa::find(spec, backup::recorded_ca),
            unix_seconds: now,
            clock_jump: host::clock_jump(spec, now),
            application_certificates: host::application_certificates(spec),
            settings: host::settings(self, open_listener.flatten()),
            probe: Some(members.probe),
            units,
            obstacles: host::obstacles(spec, taken_port, to_start),
            unit_files,
            disks: files.disks,
            full_mounts,
            certificates: files.certificates,
            backups: files.backups,
            last_defrag: files.last_defrag,
            last_repair,
            commands: commands.unwrap_or_default(),
            image: ImageRelease::of_host(),
            kernel_problem: kernel_fallback::problem(),
            first_boot,
            configuration_error: None,
            read_errors: errors.0,
            log_lines: log_lines.unwrap_or_default(),
            extended: Extended {
                server_version,
                signer,
                silent_signer,
                rotation,
                bucket: bucket.map(|bucket| Ok(bucket?.url)),
                archive: archive.state,
                archive_pause: archive.pause,
                restorable_since: archive.restorable_since,
                has_one_disk: matches!(&listed, Some(Ok(stored)) if stored.has_one_disk),
                ca_to_keep: listed.as_ref().and_then(|listed| stored::ca_to_keep(spec, listed)),
                loss_without_members: listed.map(|listed| listed.map_or_else(DiskLoss::unknown, |stored| stored.loss)),
                evidence,
                ..comparison
            },
            ahead: stored_ahead.or(members.ahead),
            local: Local {
                members: members.confirmed,
                ..files.local
            },
        }
    }

    /// Only the parts that come from the disks, the certificates, the backups and the records in `maintenance_dir`.
    pub(crate) fn observe_files(self, maintenance_dir: &Path, now: u64) -> host::Files {
        host::files(self, maintenance_dir, now)
    }

    fn condition_without_response(
        self,
        error: &NoResponse,
        units: Option<&Observed<Vec<Unit>>>,
        obstacles: &Obstacles,
        has_diverged: bool,
    ) -> Condition {
        let server = server_among(units);
        let is_running = server.is_some_and(|server| server.process.is_some());
        let is_ready = server.is_some_and(|server| server.sub_state == "running");

        // If this process is the one that lacks access, the member may be healthy.
        let lacks_access = match error.reason {
            Reason::Unauthorized => true,
            Reason::Certificate => is_running,
            reason => is_ready && reason.is_connect_failure() && !has_diverged,
        };
        if lacks_access {
            return Condition::Unknown(error.message.clone());
        }
        if is_running {
            return Condition::NoLeader;
        }
        if let Some(Err(error)) = units {
            return Condition::Unknown(error.clone());
        }

        match data_state(self.dirs.data, self.dirs.wal) {
            _ if obstacles.is_disk_unmounted => Condition::Stopped,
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

fn server_among(units: Option<&Observed<Vec<Unit>>>) -> Option<&UnitReport> {
    let mut reports = units?.iter().flatten().map(|unit| &unit.state);
    reports.find(|report| report.name == SERVER_UNIT)
}

/// Whether the signing host would renew the certificates. `None` on a host that needs no other to sign.
fn trial_renewal(spec: &Spec) -> Option<Observed<()>> {
    pki::check_signer(spec).map(|result| result.map_err(|error| error.with_advice()))
}
