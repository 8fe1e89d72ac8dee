//! `provision status --cluster` on one screen: a verdict, a row for each member, and what needs attention.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use provision_base::text::{align_columns, pluralize};
use serde::Deserialize;

use crate::command::{CommandError, shell_command};
use crate::config::ByteSize;
use crate::deploy::Condition;
use crate::deploy::commands::all_hosts::{self, ClusterStatus, exit_of, worst};
use crate::exit_code::Exit;
use crate::output::{Output, StepEvent, StepStatus};

/// How long a host may take to report. Its slowest query, the listing of the archive, gives up after a minute.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(120);

/// What the table takes from the rows of a host. Earlier releases report only some of it.
#[derive(Deserialize)]
struct Facts {
    healthy: Option<bool>,
    #[serde(default)]
    only_out_of_space: bool,
    role: Option<String>,
    revision: Option<i64>,
    size: Option<u64>,
    server_version: Option<String>,
    image_id: Option<String>,
    image_version: Option<String>,
}

pub(super) fn run(file: &Path, output: &Output) -> Result<Exit, CommandError> {
    let status = all_hosts::status(file, TIME_LIMIT, output)?;
    let exit = worst(status.hosts.iter().map(|((_, reply), _)| exit_of(reply)));
    output.line(&render(&status, exit, file));
    Ok(exit)
}

fn render(status: &ClusterStatus, exit: Exit, file: &Path) -> String {
    let mut table = vec![["NAME", "STATE", "ROLE", "VERSION", "REVISION", "DATABASE", "IMAGE"].map(str::to_owned)];
    let mut failures = Vec::new();
    let mut warnings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let (mut serving, mut unknown, mut full) = (0, 0, 0);
    // Those of the serving members. The provision of release 0.1.0 reports none.
    let mut versions = BTreeSet::new();
    for ((name, reply), condition) in &status.hosts {
        let lines = reply.iter().flat_map(|reply| reply.stdout.lines());
        let rows: Vec<StepEvent<Facts>> = lines.flat_map(serde_json::from_str).collect();
        // The advice names the cause, of which the host's own rows would list the symptoms.
        let is_explained = matches!(condition, Condition::Empty | Condition::Damaged(_));
        let is_warning = |row: &&StepEvent<Facts>| row.status != StepStatus::Ok && !row.facts.only_out_of_space;
        for row in rows.iter().filter(is_warning).filter(|_| !is_explained) {
            warnings
                .entry(format!("{}: {}", row.phase, row.detail))
                .or_default()
                .push(name);
        }
        let facts = |phase: &str| rows.iter().find(|row| row.phase == phase).map(|row| &row.facts);
        let member = facts("member");
        let version = facts("version").and_then(|it| it.server_version.clone());
        let state = match (reply, member.and_then(|it| it.healthy)) {
            _ if *condition == Condition::Empty => "empty",
            _ if is_explained => "damaged",
            (Err(error), _) => {
                failures.push(error.to_string());
                if *condition == Condition::Unreachable {
                    "unreachable"
                } else {
                    unknown += 1;
                    "unknown"
                }
            }
            (Ok(reply), None) => {
                // Standard output has the same error as JSON.
                let texts = [reply.stderr.trim(), reply.stdout.trim()];
                let text = texts.into_iter().find(|text| !text.is_empty());
                failures.push(format!(
                    "{name}: {}",
                    text.unwrap_or("provision status printed nothing")
                ));
                unknown += 1;
                "unknown"
            }
            (Ok(_), Some(false)) if member.is_some_and(|it| it.only_out_of_space) => {
                full += 1;
                "out of space"
            }
            (Ok(_), Some(false)) => "unhealthy",
            (Ok(_), Some(true)) => {
                serving += 1;
                versions.insert(version.clone());
                "healthy"
            }
        };
        let cells = [
            Some(name.clone()),
            Some(state.to_owned()),
            member.and_then(|it| it.role.clone()),
            version,
            member.and_then(|it| it.revision).map(|it| it.to_string()),
            facts("database")
                .and_then(|it| it.size)
                .map(|size| ByteSize::from_bytes(size).rounded()),
            facts("image").and_then(|it| Some(format!("{} {}", it.image_id.as_ref()?, it.image_version.as_ref()?))),
        ];
        table.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }
    // Hosts that were installed from the package need no column for the image.
    if table[1..].iter().all(|[.., image]| image == "-") {
        table.iter_mut().for_each(|[.., image]| image.clear());
    }
    if full > 0 {
        failures.push(format!(
            "ALARM NOSPACE: the cluster serves reads and deletions, but rejects other writes.\n\
             To see what takes the space, run: holdfast du. Then delete keys, or raise storage.quota.\n\
             To discard the history that undo needs and free its space, run: {}",
            shell_command!["provision", "defrag", "--recover-space", "--cluster", file.display()]
        ));
    }
    if versions.len() > 1 {
        failures.push(format!(
            "The members run different versions. To finish an upgrade, run: {}",
            shell_command!["provision", "deploy", file.display()]
        ));
    }
    let verdict = match exit {
        Exit::Done if warnings.is_empty() && failures.is_empty() => "Healthy",
        Exit::Done | Exit::ChangesPending => "Healthy, with warnings",
        _ => "Needs attention",
    };
    failures.extend(
        warnings
            .iter()
            .map(|(text, hosts)| format!("{}: {text}", hosts.join(", "))),
    );
    let sections = [failures, status.advice.clone(), Vec::from_iter(status.deployed.clone())];
    let sections: Vec<String> = sections
        .iter()
        .filter(|it| !it.is_empty())
        .map(|it| it.join("\n"))
        .collect();
    let mut counts = vec![format!(
        "{serving} of {} serving",
        pluralize(status.hosts.len(), "member")
    )];
    counts.extend((full > 0).then(|| format!("{full} out of space")));
    counts.extend((unknown > 0).then(|| format!("{unknown} unknown")));
    let text = format!(
        "{verdict}: {}.\n\n{}\n\n{}",
        counts.join(", "),
        align_columns(&table),
        sections.join("\n\n")
    );
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::deploy::commands::all_hosts::HostReply;
    use crate::deploy::{DeployError, Reply};

    fn screen(replies: &[HostReply], exit: Exit) -> String {
        let host = |reply: &HostReply| {
            (
                reply.clone(),
                if reply.1.is_ok() {
                    Condition::Unknown
                } else {
                    Condition::Unreachable
                },
            )
        };
        let status = ClusterStatus {
            hosts: replies.iter().map(host).collect(),
            advice: Vec::new(),
            deployed: None,
        };
        render(&status, exit, Path::new("cluster.toml"))
    }

    #[test]
    fn damaged_and_reinstalled_hosts_get_advice_instead_of_symptoms() {
        let symptom =
            json!({ "phase": "member", "status": StepStatus::Failed, "detail": "no response", "healthy": false });
        let bare = Err(DeployError::on("b", Exit::BadConfiguration, "not installed"));
        let status = ClusterStatus {
            hosts: vec![
                (
                    reply("a", &symptom.to_string(), ""),
                    Condition::Damaged("page 2".to_owned()),
                ),
                (("b".to_owned(), bare), Condition::Empty),
            ],
            advice: vec!["Restore a backup.".to_owned()],
            deployed: Some("Last deployed by ann.".to_owned()),
        };
        let expected = "\
Needs attention: 0 of 2 members serving.

NAME  STATE    ROLE  VERSION  REVISION  DATABASE
a     damaged  -     -        -         -
b     empty    -     -        -         -

Restore a backup.

Last deployed by ann.";
        assert_eq!(render(&status, Exit::Unhealthy, Path::new("cluster.toml")), expected);
    }

    fn reply(name: &str, stdout: &str, stderr: &str) -> HostReply {
        let reply = Reply {
            stdout: stdout.to_owned(),
            stderr: stderr.to_owned(),
            ..Reply::default()
        };
        (name.to_owned(), Ok(reply))
    }

    #[test]
    fn unfinished_upgrade_is_a_warning() {
        let member = json!({ "phase": "member", "status": StepStatus::Ok, "detail": "", "healthy": true });
        let version = json!({ "phase": "version", "status": StepStatus::Ok, "detail": "", "server_version": "0.2.0" });
        let (old, new) = (member.to_string(), format!("{member}\n{version}"));
        let mixed = screen(&[reply("a", &new, ""), reply("b", &old, "")], Exit::Done);
        assert!(mixed.starts_with("Healthy, with warnings: 2 of 2"), "{mixed}");
        assert!(mixed.contains("The members run different versions"), "{mixed}");
        for rows in [old, new] {
            let same = screen(&[reply("a", &rows, ""), reply("b", &rows, "")], Exit::Done);
            assert!(same.starts_with("Healthy: 2 of 2"), "{same}");
        }
    }

    #[test]
    fn full_cluster_gets_one_message_with_the_command_that_recovers_it() {
        let member = json!({
            "phase": "member", "status": StepStatus::Warning, "detail": "…", "healthy": false, "only_out_of_space": true,
        });
        let replies = ["a", "b"].map(|name| reply(name, &member.to_string(), ""));
        let expected = "\
Needs attention: 0 of 2 members serving, 2 out of space.

NAME  STATE         ROLE  VERSION  REVISION  DATABASE
a     out of space  -     -        -         -
b     out of space  -     -        -         -

ALARM NOSPACE: the cluster serves reads and deletions, but rejects other writes.
To see what takes the space, run: holdfast du. Then delete keys, or raise storage.quota.
To discard the history that undo needs and free its space, run: provision defrag --recover-space --cluster cluster.toml";
        assert_eq!(screen(&replies, Exit::Unhealthy), expected);
    }

    #[test]
    fn image_has_a_column_if_a_host_has_one() {
        let member = json!({ "phase": "member", "status": StepStatus::Ok, "detail": "", "healthy": true });
        let image = json!({
            "phase": "image", "status": StepStatus::Ok, "detail": "", "image_id": "own", "image_version": "20261229-120000",
        });
        let replies = [
            reply("a", &format!("{member}\n{image}"), ""),
            reply("b", &member.to_string(), ""),
        ];
        let expected = "\
Healthy: 2 of 2 members serving.

NAME  STATE    ROLE  VERSION  REVISION  DATABASE  IMAGE
a     healthy  -     -        -         -         own 20261229-120000
b     healthy  -     -        -         -         -";
        assert_eq!(screen(&replies, Exit::Done), expected);
    }

    #[test]
    fn host_with_a_broken_configuration_is_unknown_with_one_message() {
        let broken = reply(
            "a",
            r#"{"error":"line 45: unclosed array"}"#,
            "error: line 45: unclosed array\n",
        );
        let expected = "\
Needs attention: 0 of 1 member serving, 1 unknown.

NAME  STATE    ROLE  VERSION  REVISION  DATABASE
a     unknown  -     -        -         -

a: error: line 45: unclosed array";
        assert_eq!(screen(&[broken], Exit::BadConfiguration), expected);
    }

    #[test]
    fn warning_of_several_hosts_is_shown_once() {
        let host = |name: &str| {
            let member = json!({ "phase": "member", "status": StepStatus::Ok, "detail": "", "healthy": true });
            let version =
                json!({ "phase": "version", "status": StepStatus::Ok, "detail": "", "server_version": "0.2.0" });
            let warning = json!({ "phase": "cluster", "status": StepStatus::Warning, "detail": "c is down" });
            (
                name.to_owned(),
                Ok(Reply {
                    stdout: format!("{member}\n{version}\n{warning}"),
                    ..Reply::default()
                }),
            )
        };
        let lost = ("c".to_owned(), Err(DeployError::on("c", Exit::Failed, "no route")));
        let expected = "\
Needs attention: 2 of 3 members serving.

NAME  STATE        ROLE  VERSION  REVISION  DATABASE
a     healthy      -     0.2.0    -         -
b     healthy      -     0.2.0    -         -
c     unreachable  -     -        -         -

c: no route
a, b: cluster: c is down";
        assert_eq!(screen(&[host("a"), host("b"), lost], Exit::Unhealthy), expected);
    }
}
