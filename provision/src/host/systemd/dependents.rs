//! The units that depend on the unit of a server. systemd stops them with it, but does not start them again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::desired::state::RETRY_START_UNIT;
use crate::host::systemd;
use crate::host::systemd::{property, unit_property};
use crate::host::{HostError, file_error, parent_dir, remove_if_present};
use crate::output::print_stderr;
use crate::paths::SERVER_UNIT;

/// The dependencies through which a stop reaches a unit, or an inactive unit keeps it from starting.
const REQUIREMENTS: [&str; 4] = ["Requires", "Requisite", "BindsTo", "PartOf"];
const UNIT_TYPES: &str = "--type=service,socket,target,timer,path,mount";
/// systemd shows a template only through an instance.
const ANY_INSTANCE: &str = "@holdfast-any-instance.";

/// The running units that the last stop of the server has taken down. A reboot starts them anyway, and empties `/run`.
const STOPPED_FILE: &str = "/run/provision/stopped-dependents";

/// The units that depend on a unit, directly or through others; the direct ones come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dependents(Vec<Dependent>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Dependent {
    name: String,
    is_running: bool,
    refuses_start: bool,
}

/// The output of `systemctl show` for every unit of the host, also for those that are not loaded.
pub(crate) struct UnitGraph(String);

impl UnitGraph {
    pub(crate) fn read() -> Result<UnitGraph, HostError> {
        let mut names = BTreeSet::new();
        for list in ["list-units", "list-unit-files"] {
            let arguments = [list, "--all", "--plain", "--full", "--no-legend", UNIT_TYPES];
            let listed = systemd::control().args(arguments).run()?.stdout_text();
            let first_words = listed.lines().filter_map(|line| line.split_whitespace().next());
            names.extend(first_words.map(|name| name.replace("@.", ANY_INSTANCE)));
        }
        let keys = format!(
            "--property=Id,ActiveState,SubState,Type,RefuseManualStart,After,{}",
            REQUIREMENTS.join(",")
        );
        let shown = systemd::control().args(["show", &keys, "--"]).args(names);
        Ok(UnitGraph(shown.run()?.stdout_text()))
    }

    /// The units that need `unit`.
    pub(crate) fn requiring(&self, unit: &str) -> Dependents {
        self.closure(unit, |_| false)
    }

    /// The dependents of an etcd. They include the services that are only ordered after it, because at a boot these
    /// must wait for its replacement.
    pub(crate) fn dependents_of(&self, unit: &str) -> Dependents {
        self.closure(unit, |shown| {
            property(shown, "Id").ends_with(".service") && lists(shown, "After", unit)
        })
    }

    fn closure(&self, unit: &str, also: impl Fn(&str) -> bool) -> Dependents {
        // An empty line separates two units. An alias shows its unit once more.
        let mut rest: BTreeMap<&str, &str> = self.0.split("\n\n").map(|it| (property(it, "Id"), it)).collect();
        rest.remove(unit);
        // It is meant to stop with the server, and to stay stopped.
        rest.remove(RETRY_START_UNIT);
        let mut found = Vec::new();
        let mut level = vec![unit];
        while !level.is_empty() {
            let requires = |shown: &str, name: &str| REQUIREMENTS.iter().any(|key| lists(shown, key, name));
            let mut next = Vec::new();
            rest.retain(|name, shown| {
                let depends = also(shown) || level.iter().any(|other| requires(shown, other));
                if depends {
                    next.push(*name);
                    found.push(Dependent::parse(shown));
                }
                !depends
            });
            level = next;
        }
        Dependents(found)
    }
}

/// Whether the property `key` lists `unit`. systemctl quotes names that contain a backslash.
fn lists(shown: &str, key: &str, unit: &str) -> bool {
    let mut words = property(shown, key).split(' ');
    words.any(|word| word == unit || (word.starts_with('"') && word.trim_matches('"').replace("\\\\", "\\") == unit))
}

impl Dependent {
    fn parse(shown: &str) -> Dependent {
        let value = |key| property(shown, key);
        Dependent {
            name: value("Id").replace(ANY_INSTANCE, "@."),
            // A job that is under way ends by itself, and must not be repeated. A unit in a crash loop does not run.
            is_running: match value("ActiveState") {
                "activating" => value("Type") != "oneshot" && !value("SubState").starts_with("auto-restart"),
                state => is_up(state),
            },
            refuses_start: value("RefuseManualStart") == "yes",
        }
    }

    fn is_stopped(&self) -> bool {
        self.is_running && !unit_property(&self.name, "ActiveState").is_ok_and(|state| is_up(&state))
    }
}

fn is_up(state: &str) -> bool {
    matches!(state, "active" | "reloading")
}

impl Dependents {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Why a failure could leave one of the units stopped.
    pub(crate) fn problem(&self) -> Option<String> {
        let refusing = self.0.iter().filter(|it| it.is_running && it.refuses_start);
        let names: Vec<&str> = refusing.map(|it| it.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "these units depend on etcd, and could not be started again if they stop: {}. Set RefuseManualStart=no for them (systemctl edit UNIT), then run this again",
                names.join(", ")
            )
        })
    }

    /// The running units that have stopped since they were listed.
    pub(crate) fn stopped(&self) -> Vec<&str> {
        let stopped = self.0.iter().filter(|it| it.is_stopped());
        stopped.map(|it| it.name.as_str()).collect()
    }

    /// Starts the units that have stopped, and returns their names. [`Dependents::stopped`] shows the failures.
    pub(crate) fn start_stopped(&self) -> Vec<&str> {
        let stopped = self.stopped();
        // A unit with `Requisite=` starts only after the unit that it names, which may be later in the list.
        for name in stopped
            .iter()
            .copied()
            .chain(std::iter::once_with(|| self.stopped()).flatten())
        {
            for verb in ["reset-failed", "start"] {
                let _ = systemd::control().args([verb, "--", name]).run();
            }
        }
        stopped
    }
}

impl std::fmt::Display for Dependents {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let describe = |it: &Dependent| format!("{}{}", it.name, if it.is_running { "" } else { " (not running)" });
        formatter.write_str(&self.0.iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}

/// Records the running units that need the server, before it is stopped. Another process may start it again.
pub(super) fn record_before_stop() -> Result<(), HostError> {
    // Reading all units takes a second, and most hosts have no such unit.
    let properties = "--property=RequiredBy,RequisiteOf,BoundBy,ConsistsOf";
    let direct = systemd::control()
        .args(["show", "--value", properties, SERVER_UNIT])
        .run()?;
    if direct.text().split_whitespace().all(|name| name == RETRY_START_UNIT) {
        return Ok(());
    }

    // If the server is down already, an interrupted command may have stopped further units.
    let is_server_up = is_up(&unit_property(SERVER_UNIT, "ActiveState")?);
    let mut names = if is_server_up { BTreeSet::new() } else { recorded() };
    let Dependents(dependents) = UnitGraph::read()?.requiring(SERVER_UNIT);
    names.extend(
        dependents
            .into_iter()
            .filter(|unit| unit.is_running)
            .map(|unit| unit.name),
    );

    let path = Path::new(STOPPED_FILE);
    std::fs::create_dir_all(parent_dir(path))
        .and_then(|()| std::fs::write(path, Vec::from_iter(names).join("\n")))
        .map_err(file_error("write", STOPPED_FILE))
}

/// Starts the recorded units, once the start of the server is queued. systemd orders them after it.
pub(super) fn start_recorded() -> Result<(), HostError> {
    let names = recorded();
    if names.is_empty() {
        return Ok(());
    }
    // A unit that refuses to start must not fail the start of the server.
    if let Err(error) = systemd::control().args(["start", "--no-block", "--"]).args(names).run() {
        print_stderr(&format!(
            "warning: a unit that has stopped with the server did not start again: {error}"
        ));
    }
    remove_if_present(Path::new(STOPPED_FILE))
}

fn recorded() -> BTreeSet<String> {
    let text = std::fs::read_to_string(STOPPED_FILE).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(units: &[&str]) -> UnitGraph {
        let shown: Vec<String> = units
            .iter()
            .map(|unit| format!("Id={}", unit.replace(';', "\n")))
            .collect();
        UnitGraph(shown.join("\n\n"))
    }

    #[test]
    fn every_kind_of_dependency_is_followed_transitively() {
        let graph = graph(&[
            "etcd.service;Requires=d.service",
            "a.service;ActiveState=active;BindsTo=x.service d.service",
            "b.service;ActiveState=activating;Type=oneshot;Requisite=etcd.service",
            "c@holdfast-any-instance.service;PartOf=etcd.service",
            "d.service;ActiveState=activating;Requires=etcd.service",
            "d.service;ActiveState=activating;Requires=etcd.service",
            "e.service;ActiveState=active;After=etcd.service",
            "multi-user.target;ActiveState=active;After=etcd.service",
            "other.service;ActiveState=active;After=d.service;Requires=my-etcd.service",
        ]);
        let direct = "b.service (not running), c@.service (not running), d.service";
        assert_eq!(
            graph.requiring("etcd.service").to_string(),
            format!("{direct}, a.service")
        );
        let all = graph.dependents_of("etcd.service");
        assert_eq!(all.to_string(), format!("{direct}, e.service, a.service"));
        assert_eq!(all.problem(), None);
    }

    #[test]
    fn running_unit_that_refuses_a_manual_start_is_a_problem() {
        let graph = graph(&[
            "a\\x2d.service;ActiveState=active;Requires=etcd.service",
            "b.service;ActiveState=active;RefuseManualStart=yes;Requires=\"a\\\\x2d.service\"",
            "c.service;ActiveState=inactive;RefuseManualStart=yes;Requires=etcd.service",
        ]);
        let problem = graph.requiring("etcd.service").problem().expect("b.service");
        assert!(problem.contains(": b.service. Set"), "{problem}");
    }
}
