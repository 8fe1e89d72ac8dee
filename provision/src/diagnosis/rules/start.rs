//! What keeps a server from starting, whether or not a start has failed.

use nix::errno::Errno;
use provision_base::text::list_words;

use super::server::has_failed_with;
use crate::diagnosis::evidence::{AccessFix, DeniedPath};
use crate::diagnosis::{Condition, Finding, Look, Member, Observation, Remedy, Situation, State, Step};
use crate::host::systemd::server_unit::ServerUnitFiles;
use crate::paths::{SERVER_UNIT, UNIT_DIR};

/// With one of these in a drop-in, the access of the service's account says nothing about that of the server.
const ACCESS_DIRECTIVES: [&str; 5] = [
    "User",
    "Group",
    "SupplementaryGroups",
    "DynamicUser",
    "AmbientCapabilities",
];

/// A certain reason why the next start fails.
pub(super) struct StartObstacle {
    pub(super) cause: String,
    pub(super) detail: String,
    pub(super) remedy: Remedy,
}

impl StartObstacle {
    fn new(cause: impl Into<String>, detail: impl Into<String>, remedy: Remedy) -> StartObstacle {
        StartObstacle {
            cause: cause.into(),
            detail: detail.into(),
            remedy,
        }
    }

    pub(super) fn finding(self, member: &Member, state: State, effect: &str) -> Finding {
        Finding::on(&member.name, state, &self.cause, effect, self.remedy.on(&[member])).detail(self.detail)
    }
}

impl Situation {
    /// `None` if nothing is known. Of a server that runs, only the mask is judged here.
    pub(super) fn start_obstacle(&self, member: &Member) -> Option<StartObstacle> {
        let observation = member.observation.as_ref()?;
        let (server, obstacles) = (observation.server()?, &observation.obstacles);
        let start = Remedy::new(self.start_server());

        if server.is_masked {
            let remedy = unmask(vec![SERVER_UNIT.to_owned()]);
            return Some(StartObstacle::new(format!("{SERVER_UNIT} is masked"), "", remedy));
        }
        if server.sub_state == "running" {
            return None;
        }
        if let Some(port) = &obstacles.taken_port {
            // An enabled service would take the port again at the next boot.
            let remedy = match &obstacles.competing_service {
                Some(unit) => Remedy::new(Step::disable_unit(unit)).note("unless you still need that service"),
                None => start.after("stop that process"),
            };
            return Some(StartObstacle::new("a port of the server is in use", port, remedy));
        }
        if let Some(address) = obstacles.missing_listen_address {
            let remedy = start.after_edit("give the host that address, or correct its listen settings");
            let detail = format!("the host lacks the address {address}");
            return Some(StartObstacle::new("the server cannot listen", detail, remedy));
        }

        // The rest concerns data that the next start would use.
        if !matches!(member.condition, Condition::Stopped | Condition::NoLeader) {
            return None;
        }
        if obstacles.is_disk_unmounted {
            let remedy = start
                .after("check that the disk is attached")
                .or("if the disk was replaced", self.recovery());
            return Some(StartObstacle::new("the data disk is not mounted", "", remedy));
        }
        let (cause, remedy) = lack_of_access(observation)?;
        let failure = server.failure.clone().unwrap_or_default();
        Some(StartObstacle::new(cause, failure, remedy))
    }

    /// Why a serving member would not return after a restart.
    pub(super) fn cannot_start(&self, member: &Member, observation: &Observation) -> Option<Finding> {
        let denied_files = || {
            let denied = observation.extended.evidence.as_ref()?.denied.as_ref()?;
            let denied = denied.as_ref().ok()?;
            let (paths, remedy) = access_remedy(observation, denied)?;
            Some(StartObstacle::new(describe_denial(denied, "a file"), paths, remedy))
        };
        let obstacle = self.start_obstacle(member).or_else(denied_files)?;
        let effect = "it would not return after a restart or a reboot";
        Some(obstacle.finding(member, State::CannotStart, effect))
    }
}

/// The mask has replaced the unit's file, so the advice that follows writes that again.
pub(super) fn unmask(units: Vec<String>) -> Remedy {
    Remedy::new(Step::UnmaskUnits(units)).hint("then run provision status again, for the steps that restore the unit")
}

/// Without its own file, the server would start with the package's unit, and need a further restart.
pub(super) fn restore_unit_file(observation: &Observation) -> Option<Remedy> {
    let (drift, path) = (observation.drift()?, format!("{UNIT_DIR}/{SERVER_UNIT}"));
    (unit_files(observation)?.is_altered && drift.paths.contains(&path)).then(|| drift.cure())?
}

/// The cause and the remedy, if the server may not use its files.
fn lack_of_access(observation: &Observation) -> Option<(String, Remedy)> {
    let (server, obstacles) = (observation.server()?, &observation.obstacles);
    let is_relevant = if server.failure.is_some() {
        server.errno.is_none() || has_failed_with(observation, &[Errno::EACCES, Errno::EPERM])
    } else {
        // Without a failure, only the kernel's refusal counts: a file of another owner may do no harm.
        let mut directives = drop_ins(observation).iter().flat_map(|(_, directives)| directives);
        let has_other_access = directives.any(|name| ACCESS_DIRECTIVES.contains(&name.as_str()));
        !server.is_active && !obstacles.denied.is_empty() && !has_other_access
    };
    if !is_relevant {
        return None;
    }

    if !obstacles.dirs_with_wrong_owner.is_empty() {
        // With the slash, chown follows a directory that is a link, but no link inside it.
        let is_dir = |path: &str| !path.ends_with(".wal") && !path.ends_with(".tmp") && !path.ends_with(".json");
        let with_slash = |path: &String| if is_dir(path) { format!("{path}/") } else { path.clone() };
        let chown = Step::OwnTrees(obstacles.dirs_with_wrong_owner.iter().map(with_slash).collect());
        return Some(("the server's files have the wrong owner".to_owned(), Remedy::new(chown)));
    }
    let (paths, remedy) = access_remedy(observation, &obstacles.denied)?;
    Some((describe_denial(&obstacles.denied, &paths), remedy))
}

/// Only an obstacle that a command can remove is certain to be a permission.
fn describe_denial(denied: &[DeniedPath], paths: &str) -> String {
    match denied.first().map(|first| first.fix) {
        Some(AccessFix::Operator) => format!("the server cannot find or may not use {paths}"),
        Some(AccessFix::Mount) => format!("the server has {paths} on a read-only file system"),
        _ => format!("the server lacks the permission for {paths}"),
    }
}

/// The paths that need the same fix as the first one, in words, and that fix.
fn access_remedy(observation: &Observation, denied: &[DeniedPath]) -> Option<(String, Remedy)> {
    let fix = denied.first()?.fix;
    let paths = Vec::from_iter(denied.iter().filter(|other| other.fix == fix).map(|other| &other.path));
    let words = list_words(&paths);

    // What provision has written, it can write again.
    if let Some(drift) = observation.drift()
        && paths.iter().any(|path| drift.paths.contains(path))
        && let Some(cure) = drift.cure()
    {
        return Some((words, cure));
    }

    let check_again = Remedy::look(Look::Status(None));
    let remedy = match fix {
        AccessFix::Operator => check_again.after(format!("make {words} available to the server's user")),
        AccessFix::Mount => check_again.after("check the disk, and mount it writable"),
        _ => Remedy::new(Step::GrantAccess(fix, paths.into_iter().cloned().collect())),
    };
    Some((words, remedy))
}

fn unit_files(observation: &Observation) -> Option<&ServerUnitFiles> {
    observation.unit_files.as_ref()?.as_ref().ok()
}

/// The operator's drop-ins, each with its directives.
fn drop_ins(observation: &Observation) -> &[(String, Vec<String>)] {
    unit_files(observation).map_or(&[], |files| &files.drop_ins)
}

/// What a person must do about a cause that is only likely, if the operator has changed the unit.
pub(super) fn or_undo_suspects(action: &str, observation: &Observation) -> String {
    if has_suspects(observation) {
        format!("{action}, or else undo those settings and restart the server")
    } else {
        action.to_owned()
    }
}

pub(super) fn has_suspects(observation: &Observation) -> bool {
    !drop_ins(observation).is_empty()
}

/// The detail of a failure whose cause is unknown: `symptom`, and the operator's drop-ins.
pub(super) fn with_suspects(symptom: impl std::fmt::Display, observation: &Observation) -> String {
    let mut clauses = vec![symptom.to_string()];
    for (path, directives) in drop_ins(observation) {
        clauses.push(format!("the drop-in {path} sets {}", list_words(directives)));
    }
    clauses.retain(|clause| !clause.is_empty());
    clauses.join("; ")
}
