//! Names the command that leads from the conditions of the hosts to a healthy cluster. Does no I/O.

use super::observe::HostState;
use crate::config::quorum;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Its member is part of a quorum.
    Serving,
    /// It has data, but its member is stopped or has no leader.
    Down,
    /// Its server has stopped with this message.
    Damaged(String),
    /// It has no data, as after a reinstallation.
    Empty,
    Unreachable,
    /// It responds, but its state is not known.
    Unknown,
}

impl Condition {
    pub(super) fn of(state: &HostState) -> Condition {
        match &state.damage {
            _ if state.member.is_some() => Condition::Serving,
            _ if !state.has_data => Condition::Empty,
            Some(damage) => Condition::Damaged(damage.clone()),
            None => Condition::Down,
        }
    }
}

/// The next steps for all hosts of the cluster's file at the path `file`.
pub(super) fn for_cluster(hosts: &[(&str, Condition)], file: &str) -> Vec<String> {
    let count = |wanted: &[Condition]| hosts.iter().filter(|(_, it)| wanted.contains(it)).count();
    let with_data = count(&[Condition::Down, Condition::Unknown]);
    if count(&[Condition::Serving]) > 0 || with_data >= quorum(hosts.len()) {
        let advise =
            |(name, condition): &(&str, Condition)| Some(format!("{name}: {}", for_host(name, condition, file)?));
        return hosts.iter().filter_map(advise).collect();
    }
    let first = if count(&[Condition::Unreachable]) > 0 {
        "If you can, bring the unreachable hosts back. If they are lost for good"
    } else {
        "If the other data is lost for good"
    };
    vec![match with_data {
        0 => format!(
            "No reachable host has usable data. {first}, restore a backup on reachable hosts: provision deploy {file} \
             --restore latest"
        ),
        _ => format!("Too few members are left for a quorum. {first}, run: provision recover-quorum --cluster {file}"),
    }]
}

/// The next step for one host of a cluster that can have a quorum without it.
pub(super) fn for_host(name: &str, condition: &Condition, file: &str) -> Option<String> {
    match condition {
        Condition::Serving | Condition::Unknown => None,
        Condition::Down => Some(format!(
            "its member does not serve. To start it, run: provision deploy {file}"
        )),
        Condition::Damaged(damage) => Some(format!(
            "its data is damaged ({damage}). Unless the automatic repair rebuilds it first, move that data aside and \
             copy the cluster's: provision deploy {file} --replace {name}"
        )),
        Condition::Empty => Some(format!(
            "it has no data. To make it a member, run: provision deploy {file}"
        )),
        Condition::Unreachable => Some(format!(
            "to change the other hosts without it, run: provision deploy {file} --skip {name}. If it is gone for good, \
             delete it from the file and add --remove {name} instead"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Condition::{Down, Empty, Serving, Unknown, Unreachable};

    #[test]
    fn advice_depends_on_the_quorum() {
        let check = |conditions: [Condition; 3], command: &str| {
            let hosts = Vec::from_iter(["a", "b", "c"].into_iter().zip(conditions));
            let advice = for_cluster(&hosts, "c.toml");
            assert!(
                !advice.is_empty() && advice.iter().all(|line| line.contains(command)),
                "{advice:?}"
            );
        };
        let damaged = || Condition::Damaged("page 2".to_owned());
        check([Serving, Serving, damaged()], "deploy c.toml --replace c");
        check(
            [Serving, Serving, Empty],
            "c: it has no data. To make it a member, run: provision deploy c.toml",
        );
        check([Serving, Serving, Unreachable], "--skip c");
        check([Unknown, Unknown, Unreachable], "--skip c");
        check([Down, Down, Down], "To start it");
        check([Down, Unreachable, Unreachable], "recover-quorum --cluster c.toml");
        check([Unknown, Unreachable, Unreachable], "recover-quorum --cluster c.toml");
        check([Down, damaged(), Empty], "recover-quorum --cluster c.toml");
        check([Empty, damaged(), Empty], "--restore latest");
    }
}
