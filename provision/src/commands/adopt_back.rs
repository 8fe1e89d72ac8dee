//! `provision adopt --back`: returns this host's member to the etcd that it was taken over from, with today's data.
//!
//! In a cluster, one member at a time, when it is this host's turn. If etcd does not become healthy, holdfast continues.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use super::adopt::{failed, reason, server_tool};
use super::confirm::{PlannedStep, is_answered_yes, planned, show_steps};
use super::kubeadm::{self, Recorded};
use super::prepare::{WhenMissing, configuration, lock_host, prepare};
use super::way_back::WayBack;
use super::{CommandError, apply, backup, plan, restart};
use crate::commands::arguments::Global;
use crate::exit_code::Exit;
use crate::host::{Host, HostError, Keeper, RunningEtcd, file_error, sync_parent};
use crate::member::{Address, Client, runs_holdfast};
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::plan::Goal;
use crate::rolling::{self, RealFleet, RollingError, Work};
use crate::spec::Spec;

const PHASE: &str = "adopt";
/// The members report their versions within seconds.
const LEVEL_LIMIT: Duration = Duration::from_secs(90);

/// Older releases exit on an entry that lowers the level.
const OLDEST_TO_RETURN_TO: (u64, u64) = (3, 5);

pub(super) struct Options {
    /// Only print the steps.
    pub(super) plan: bool,
    /// Do not ask for confirmation.
    pub(super) yes: bool,
    /// How long to wait for this host's turn.
    pub(super) wait: Duration,
}

pub(super) fn run(
    global: &Global,
    options: &Options,
    output: &Output,
) -> Result<Exit, CommandError> {
    let unfinished = WayBack::unfinished()?;
    let is_unfinished = unfinished.is_some();
    let Some(way_back) = unfinished.map_or_else(WayBack::of_member, |it| Ok(Some(it)))? else {
        return Err(CommandError::Usage(format!(
            "no etcd was taken over on this host ({} is missing). To run one on the data of holdfast, see \"holdfast level\", stop holdfast.service, then start etcd with the same settings on the same data directory",
            paths::ADOPTED_FILE
        )));
    };
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    let door = Address::local(&spec);
    let lower = match is_unfinished {
        // The members may be unable to respond.
        true => None,
        false => level_to_lower(&way_back, &door)?,
    };
    let steps = steps(&way_back, lower.as_deref());
    show_steps(&steps, output);
    if options.plan {
        return Ok(planned(Exit::ChangesPending, output));
    }
    let question = format!("This replaces holdfast with {}.", way_back.keeper);
    if !options.yes && !is_answered_yes(&question)? {
        output.line("Nothing was changed.");
        return Ok(Exit::Done);
    }
    if is_unfinished {
        let _host = lock_host(global)?;
        way_back.go(global)?;
        return finish(&way_back, &spec, output);
    }
    let lock = restart::turn(&spec, &door, options.wait, PHASE, output)?;
    backup::first(global, &door, paths::SERVER_BINARY.as_ref(), output)?;
    let _host = lock_host(global)?;
    if let Some(level) = lower {
        set_level(&door, &level)?;
    }
    let mut work = GiveBack {
        global,
        way_back: &way_back,
        output,
    };
    let mut fleet = RealFleet {
        spec: &spec,
        door: &door,
        new_door: None,
        lock: &lock,
        output,
        work: &mut work,
    };
    rolling::on_trial(&mut fleet, spec.defrag.settle.as_duration())?;
    finish(&way_back, &spec, output)
}

fn steps(way_back: &WayBack, lower: Option<&str>) -> Vec<PlannedStep> {
    let lower = lower.map(|level| format!("lower the level of the cluster to {level}"));
    let before = ["wait for this host's turn, and make a backup".to_owned()];
    let after = [
        "stop and disable holdfast.service and its timers".to_owned(),
        format!("give the data back, and start {}", way_back.keeper),
        "start holdfast again if etcd does not become healthy".to_owned(),
        format!("move {} to {}", paths::CONFIG_FILE, aside().display()),
    ];
    let record = (way_back.keeper == Keeper::StaticPod).then(|| {
        "restore the local etcd in kubeadm's configuration, if this is the last host".to_owned()
    });
    let all = before.into_iter().chain(lower).chain(after).chain(record);
    all.map(|step| (PHASE, step)).collect()
}

/// The level that the returning etcd needs, if the cluster's is higher.
fn level_to_lower(way_back: &WayBack, door: &Address) -> Result<Option<String>, CommandError> {
    let Some((major, minor)) = way_back.version.as_deref().and_then(numbers) else {
        return Ok(None);
    };
    let level = server_tool().level(door, None, LEVEL_LIMIT);
    let level = level.map_err(|error| CommandError::Usage(reason(error)))?;
    let is_higher = numbers(&level) > Some((major, minor));
    if is_higher && (major, minor) < OLDEST_TO_RETURN_TO {
        return Err(CommandError::Usage(format!(
            "etcd {major}.{minor} cannot open the data any more: the cluster is at level {level} and cannot go below 3.5"
        )));
    }
    Ok(is_higher.then(|| format!("{major}.{minor}")))
}

fn set_level(door: &Address, level: &str) -> Result<(), CommandError> {
    let set = server_tool().level(door, Some(level), LEVEL_LIMIT);
    set.map(drop).map_err(|error| {
        CommandError::Usage(format!(
            "etcd {level} cannot open the data yet: {}",
            reason(error)
        ))
    })
}

/// Major and minor number of a version.
fn numbers(version: &str) -> Option<(u64, u64)> {
    let mut parts = version.split('.');
    let mut next = || parts.next()?.parse().ok();
    Some((next()?, next()?))
}

fn finish(way_back: &WayBack, spec: &Spec, output: &Output) -> Result<Exit, CommandError> {
    let status = Client::connect(&Address::local(spec))?.status()?;
    // Without the configuration, no later command starts holdfast next to etcd.
    let (from, to) = (paths::CONFIG_FILE, aside());
    std::fs::rename(from, &to).map_err(file_error("move", from))?;
    sync_parent(&to)?;
    if way_back.keeper == Keeper::StaticPod {
        restore_kubeadm_record(spec, output);
    }
    let member = format!("{:x}", status.member_id);
    output.result(json!({ "changed": true, "member_id": member, "version": status.version }));
    output.line(&format!(
        "Member {member} runs etcd {} again ({}). To return to holdfast: provision adopt",
        status.version, way_back.keeper
    ));
    Ok(Exit::Done)
}

/// kubeadm upgrades etcd and renews its certificates only if its record has a local etcd, which needs a static pod on
/// every host.
fn restore_kubeadm_record(spec: &Spec, output: &Output) {
    let recorded = match holdfast_member(spec) {
        Ok(Some(name)) => {
            let text = format!(
                "kubeadm's configuration keeps its external etcd until the last host has returned: {name} still runs holdfast. Until then, nothing renews this host's certificates for etcd"
            );
            return output.log(StepStatus::Pending, PHASE, &text, json!({}));
        }
        Ok(None) => kubeadm::restore(),
        Err(why) => Recorded::Not(why),
    };
    let (status, text) = match recorded {
        Recorded::Changed => (
            StepStatus::Changed,
            "kubeadm's configuration has its local etcd again, so kubeadm upgrades it and renews its certificates. See when they expire: kubeadm certs check-expiration".to_owned(),
        ),
        Recorded::Unchanged => return,
        Recorded::Not(why) => (
            StepStatus::Warning,
            format!(
                "kubeadm's configuration was not restored ({why}), so kubeadm neither upgrades etcd nor renews its certificates. Once all hosts run etcd, run kubectl --namespace=kube-system edit configmap kubeadm-config, and replace the section etcd by that of the ConfigMap {}, or by:\netcd:\n  local:\n    dataDir: {}",
                kubeadm::SAVED, spec.data_dir
            ),
        ),
    };
    output.log(status, PHASE, &text, json!({}));
}

/// The name of a member that runs holdfast; `None` only if all members respond as etcd.
fn holdfast_member(spec: &Spec) -> Result<Option<String>, String> {
    let members = Client::connect(&Address::local(spec)).and_then(|mut client| client.members());
    let mut unreachable = None;
    for member in members.map_err(|error| error.to_string())? {
        let mut urls = member.client_urls.iter().filter_map(|url| url.parse().ok());
        match urls.find_map(|url| runs_holdfast(&Address::of(spec, url))) {
            Some(true) => return Ok(Some(member.name)),
            Some(false) => {}
            None => unreachable = Some(format!("member {} does not respond", member.name)),
        }
    }
    unreachable.map_or(Ok(None), Err)
}

/// The path that the configuration is moved to.
fn aside() -> PathBuf {
    PathBuf::from(format!("{}.before-etcd", paths::CONFIG_FILE))
}

struct GiveBack<'a> {
    global: &'a Global,
    way_back: &'a WayBack,
    output: &'a Output,
}

impl GiveBack<'_> {
    fn give(&self) -> Result<(), CommandError> {
        self.way_back.write()?;
        self.way_back.go(self.global)
    }

    /// Stops etcd, and starts holdfast on the data again.
    fn resume(&self) -> Result<(), CommandError> {
        self.way_back.write()?;
        let running = RunningEtcd::all()?.pop().map(|etcd| etcd.number);
        self.way_back.keeper.retire(running)?;
        let mut prepared = prepare(self.global, WhenMissing::Refuse)?;
        let ids = prepared.host.service_ids()?;
        let ids = ids.ok_or(HostError::NoServiceAccount(paths::SERVICE_ACCOUNT))?;
        for folder in &self.way_back.folders {
            folder.give((ids.user, ids.group))?;
        }
        let plan = plan::make(&prepared, Goal::Serving, false);
        apply::carry(&mut prepared, &plan, self.output)?;
        Ok(WayBack::finished()?)
    }
}

impl Work for GiveBack<'_> {
    fn carry(&mut self) -> Result<(), RollingError> {
        self.give().map_err(|error| failed(&error))
    }

    fn take_back(&mut self) -> Result<(), RollingError> {
        self.resume().map_err(|error| failed(&error))
    }
}

#[cfg(test)]
mod tests {
    use super::{Address, holdfast_member, numbers};
    use crate::member::started::{Started, free_ports};

    #[test]
    fn last_host_has_not_returned_while_a_member_runs_holdfast_or_is_down() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let urls = free_ports::<6>().map(|port| format!("http://127.0.0.1:{port}"));
        let initial = [0, 1, 2].map(|at| format!("n{at}={}", urls[3 + at]));
        let spec = |at: usize| {
            let text = format!("schema = 1\n[listen]\nclient = [\"{}\"]\n", urls[at]);
            crate::spec::parse(&text, None).expect("valid")
        };
        let mut members = Vec::from([0, 1, 2].map(|at| {
            let environment = [
                ("ETCD_LISTEN_CLIENT_URLS", urls[at].clone()),
                ("ETCD_ADVERTISE_CLIENT_URLS", urls[at].clone()),
                ("ETCD_LISTEN_PEER_URLS", urls[3 + at].clone()),
                ("ETCD_INITIAL_ADVERTISE_PEER_URLS", urls[3 + at].clone()),
                ("ETCD_INITIAL_CLUSTER", initial.join(",")),
            ];
            let start = if at == 2 {
                Started::start
            } else {
                Started::start_etcd
            };
            start(&format!("n{at}"), directory.path(), &environment)
        }));
        for (at, member) in members.iter_mut().enumerate() {
            member.wait(&Address::local(&spec(at)));
        }
        assert_eq!(holdfast_member(&spec(0)), Ok(Some("n2".to_owned())));
        drop(members.pop());
        members[0].wait(&Address::local(&spec(0)));
        let unknown = Err("member n2 does not respond".to_owned());
        assert_eq!(holdfast_member(&spec(0)), unknown);
    }

    #[test]
    fn versions_are_compared_by_their_first_two_numbers() {
        assert_eq!(numbers("3.5.30"), Some((3, 5)));
        assert!(numbers("3.10") > numbers("3.7.4"));
        assert_eq!(numbers(""), None);
        assert_eq!(numbers("3"), None);
    }
}
