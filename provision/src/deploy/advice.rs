//! Names the command that leads from the conditions of the hosts to a healthy cluster. Does no I/O.

use super::observe::HostState;
use crate::command::{Hint, shell_command};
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
pub(super) fn for_cluster(hosts: &[(&str, Condition)], file: &str) -> Vec<Hint> {
    let count = |wanted: &[Condition]| hosts.iter().filter(|(_, it)| wanted.contains(it)).count();
    let with_data = count(&[Condition::Down, Condition::Unknown]);
    if count(&[Condition::Serving]) > 0 || with_data >= quorum(hosts.len()) {
        return hosts
            .iter()
            .flat_map(|(name, condition)| for_host(name, condition, file))
            .collect();
    }
    let first = if count(&[Condition::Unreachable]) > 0 {
        "If you can, bring the unreachable hosts back. If they are lost for good"
    } else {
        "If the other data is lost for good"
    };
    vec![match with_data {
        0 => Hint::run(
            format!("No reachable host has usable data. {first}, restore a backup on reachable hosts"),
            shell_command!["provision", "deploy", file, "--restore", "latest"],
        ),
        _ => Hint::run(
            format!("Too few members are left for a quorum. {first}, run"),
            shell_command!["provision", "recover-quorum", "--cluster", file],
        ),
    }]
}

/// The next step for one host of a cluster that can have a quorum without it.
fn for_host(name: &str, condition: &Condition, file: &str) -> Vec<Hint> {
    match condition {
        Condition::Serving | Condition::Unknown => Vec::new(),
        Condition::Down => vec![Hint::run(
            format!("{name}: its member does not serve. To start it, run"),
            shell_command!["provision", "deploy", file],
        )],
        Condition::Damaged(damage) => {
            let hint = replace_damaged(name, file);
            let text = format!("{name}: its data is damaged ({damage}). {}", hint.text);
            vec![Hint { text, ..hint }]
        }
        Condition::Empty => vec![Hint::run(
            format!("{name}: it has no data. To make it a member, run"),
            shell_command!["provision", "deploy", file],
        )],
        Condition::Unreachable => vec![
            Hint::run(
                format!("{name}: to change the other hosts without it, run"),
                shell_command!["provision", "deploy", file, "--skip", name],
            ),
            Hint::run(
                format!("{name}: if it is gone for good, delete it from the file and run"),
                shell_command!["provision", "deploy", file, "--remove", name],
            ),
        ],
    }
}

pub(super) fn replace_damaged(name: &str, file: &str) -> Hint {
    Hint::run(
        "Unless the automatic repair rebuilds it first, move that data aside and copy the cluster's",
        shell_command!["provision", "deploy", file, "--replace", name],
    )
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
                advice.first().is_some_and(|hint| hint.to_string().contains(command)),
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
