//! `provision status --cluster` on one screen: the diagnosis, a row for each member, and the symptoms.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use provision_base::text::align_columns;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::WriteRefusal;
use crate::command::{CommandError, shell_command};
use crate::config::ByteSize;
use crate::deploy::commands::all_hosts::{HostReply, exit_of, relay_events, show_heading, worst};
use crate::deploy::commands::status::{ClusterStatus, collect};
use crate::diagnosis::{Condition, Diagnosis, Finding, Member, State};
use crate::exit_code::Exit;
use crate::output::{Output, StepEvent, StepStatus};

/// How long a host may take to report. Its slowest query, the listing of the archive, gives up after a minute.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// What the table takes from the rows of a host. Earlier releases report only some of it.
#[derive(Deserialize)]
struct Facts {
    #[serde(default)]
    only_out_of_space: bool,
    role: Option<String>,
    revision: Option<i64>,
    size: Option<u64>,
    server_version: Option<String>,
    image_id: Option<String>,
    image_version: Option<String>,
}

/// With `shows_all`, it prints every row of every host.
pub(super) fn run(file: &Path, shows_all: bool, output: &Output) -> Result<Exit, CommandError> {
    let mut status = collect(file, TIME_LIMIT, output)?;
    status.situation.symptoms = symptoms(&status, file);
    let diagnosis = status.situation.diagnose();
    let exits = status.replies.iter().map(|(_, reply)| exit_of(reply));
    let exit = worst(exits.chain([diagnosis.exit()]));

    if output.is_json() {
        let hosts = relay_events(status.replies, output);
        output.result(json!({ "hosts": hosts, "diagnosis": diagnosis.json() }));
        return Ok(exit);
    }
    output.line(&render(&status, &diagnosis));
    if shows_all {
        for reply in &status.replies {
            show_heading(&reply.0, output);
            for row in rows(reply) {
                output.log(row.status, &row.phase, &row.detail, json!({}));
            }
        }
    }
    Ok(exit)
}

fn rows((_, reply): &HostReply) -> Vec<StepEvent<Facts>> {
    let lines = reply.iter().flat_map(|reply| reply.stdout.lines());
    lines.flat_map(serde_json::from_str).collect()
}

/// What the hosts of serving members have found besides the state of the cluster.
fn symptoms(status: &ClusterStatus, file: &Path) -> Vec<Finding> {
    let (mut symptoms, mut versions) = (Vec::new(), BTreeSet::new());
    for host @ (name, reply) in &status.replies {
        let is_serving = status.situation.member(name).is_some_and(Member::is_serving);
        let (Ok(text), true) = (reply, is_serving) else {
            continue;
        };
        versions.insert(rows(host).into_iter().find_map(|row| row.facts.server_version));

        // An earlier release has no diagnosis, so its exit code must do.
        let last: Value = text
            .stdout
            .lines()
            .last()
            .and_then(|line| line.parse().ok())
            .unwrap_or_default();
        let findings = Vec::<Finding>::deserialize(&last["result"]["diagnosis"]["findings"]).unwrap_or_default();
        let own = findings.into_iter().find(|finding| {
            matches!(
                finding.state,
                State::Degraded | State::ChangesPending | State::BackupFailed
            )
        });
        let details = shell_command!["provision", "status", "--cluster", file.display(), "--all"];
        symptoms.extend(match (own, exit_of(reply)) {
            (Some(own), _) => Some(
                Finding {
                    summary: format!("on {name}, {}", own.summary),
                    ..own
                }
                .when(format!("on {name}")),
            ),
            (None, Exit::Done) => None,
            (None, Exit::ChangesPending) => Some(Finding::new(
                State::ChangesPending,
                format!("{name} has pending changes"),
                details,
            )),
            // The host reports the same as the diagnosis.
            (None, _) if status.situation.diagnose().failure().is_some() => None,
            (None, _) => Some(Finding::new(
                State::Degraded,
                format!("{name} reports a problem"),
                details,
            )),
        });
    }
    if versions.len() > 1 {
        let deploy = shell_command!["provision", "deploy", file.display()];
        symptoms.push(Finding::new(
            State::MixedVersions,
            "the members run different versions",
            deploy,
        ));
    }
    symptoms
}

fn render(status: &ClusterStatus, diagnosis: &Diagnosis) -> String {
    let further = diagnosis
        .findings
        .iter()
        .skip(1)
        .map(|finding| format!("Also, {}.", finding.summary));
    let notes: Vec<String> = further.chain(problems(status)).collect();
    let mut sections = vec![diagnosis.headline(), table(status), notes.join("\n")];
    sections.extend(status.deployed.clone());
    sections.retain(|section| !section.is_empty());
    sections.join("\n\n")
}

fn table(status: &ClusterStatus) -> String {
    let is_split = status.situation.serving_clusters().len() > 1;
    let mut table = vec![["NAME", "STATE", "ROLE", "VERSION", "REVISION", "DATABASE", "IMAGE"].map(str::to_owned)];
    for member in &status.situation.members {
        let reply = status.replies.iter().find(|(name, _)| *name == member.name);
        let rows = reply.map(rows).unwrap_or_default();
        let facts = |phase: &str| rows.iter().find(|row| row.phase == phase).map(|row| &row.facts);
        let state = match member.cluster {
            Some(cluster) if is_split && member.is_serving() => format!("serves {cluster}"),
            _ => state_of(member).to_owned(),
        };
        let cells = [
            Some(member.name.clone()),
            Some(state),
            facts("member").and_then(|facts| facts.role.clone()),
            facts("version").and_then(|facts| facts.server_version.clone()),
            facts("member")
                .and_then(|facts| facts.revision)
                .map(|revision| revision.to_string()),
            facts("database")
                .and_then(|facts| facts.size)
                .map(|size| ByteSize::from_bytes(size).rounded()),
            facts("image").and_then(|facts| {
                Some(format!(
                    "{} {}",
                    facts.image_id.as_ref()?,
                    facts.image_version.as_ref()?
                ))
            }),
        ];
        table.push(cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
    }

    // Hosts that were installed from the package need no column for the image.
    if table[1..].iter().all(|[.., image]| image == "-") {
        table.iter_mut().for_each(|[.., image]| image.clear());
    }
    align_columns(&table)
}

fn state_of(member: &Member) -> &'static str {
    match (&member.condition, &member.observation) {
        (_, Some(own)) if own.divergence.is_some() => "diverged",
        (Condition::Serving, None) => "serving",
        (Condition::Serving, Some(own)) if own.refusals.contains(&WriteRefusal::NoSpace) => "out of space",
        (Condition::Serving, Some(own)) if !own.refusals.is_empty() => "refuses writes",
        (Condition::Serving, Some(own)) if own.problem.is_some() => "unhealthy",
        (Condition::Serving, Some(_)) => "healthy",
        (Condition::NoLeader, _) => "no leader",
        (Condition::Stopped, _) => "stopped",
        (Condition::Damaged(_), _) => "damaged",
        (Condition::Empty, _) => "empty",
        (Condition::Unreachable, _) => "unreachable",
        (Condition::Unknown(_), _) => "unknown",
    }
}

/// Why hosts cannot be observed, and the warnings of the others. Each text appears once, with the names of its hosts.
fn problems(status: &ClusterStatus) -> Vec<String> {
    let mut failures = Vec::new();
    let mut warnings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (host @ (name, reply), member) in status.replies.iter().zip(&status.situation.members) {
        match (reply, &member.condition) {
            // The rows of such a host would only list the consequences.
            (_, Condition::Empty | Condition::Stopped) => {}
            (_, Condition::Damaged(damage)) => failures.push(format!("{name}: {damage}")),
            (Err(error), _) => failures.push(error.to_string()),
            (Ok(reply), _) if rows(host).is_empty() => failures.push(format!("{name}: {}", reply.stderr.trim())),
            (Ok(_), _) => {
                let is_warning = |row: &StepEvent<Facts>| row.status != StepStatus::Ok && !row.facts.only_out_of_space;
                for row in rows(host).into_iter().filter(is_warning) {
                    warnings
                        .entry(format!("{}: {}", row.phase, row.detail))
                        .or_default()
                        .push(name);
                }
            }
        }
    }
    failures.extend(
        warnings
            .iter()
            .map(|(text, hosts)| format!("{}: {text}", hosts.join(", "))),
    );
    failures
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::deploy::{DeployError, Reply};
    use crate::diagnosis::{Observation, Situation};

    fn screen(hosts: Vec<(HostReply, Member)>) -> String {
        let (replies, members) = hosts.into_iter().unzip();
        let mut status = ClusterStatus {
            replies,
            situation: Situation::new(Some("c.toml".to_owned()), members),
            deployed: None,
        };
        status.situation.symptoms = symptoms(&status, Path::new("c.toml"));
        render(&status, &status.situation.diagnose())
    }

    fn host(name: &str, condition: Condition, code: i32, rows: &[Value]) -> (HostReply, Member) {
        let stdout = rows.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
        let reply = Reply {
            code,
            stdout,
            ..Reply::default()
        };
        let observation = Observation {
            condition,
            has_served: true,
            ..Observation::default()
        };
        ((name.to_owned(), Ok(reply)), Member::observed(name, observation))
    }

    fn version(number: &str) -> Value {
        json!({ "phase": "version", "status": "ok", "detail": "", "server_version": number })
    }

    fn warning(phase: &str, detail: &str) -> Value {
        json!({ "phase": phase, "status": "warn", "detail": detail })
    }

    #[test]
    fn damaged_and_reinstalled_hosts_get_one_command_instead_of_symptoms() {
        let rows = [warning("member", "no response")];
        let hosts = vec![
            host("a", Condition::Damaged("page 2".to_owned()), 6, &rows),
            host("b", Condition::Empty, 6, &rows),
        ];
        let expected = "\
Needs attention: no host that responds has usable data.
Next: provision recover --cluster c.toml

NAME  STATE    ROLE  VERSION  REVISION  DATABASE
a     damaged  -     -        -         -
b     empty    -     -        -         -

a: page 2";
        assert_eq!(screen(hosts), expected);
    }

    #[test]
    fn warning_of_several_hosts_is_shown_once() {
        let serving = |name| {
            host(
                name,
                Condition::Serving,
                6,
                &[version("0.2.0"), warning("cluster", "c is down")],
            )
        };
        let reply = ("c".to_owned(), Err(DeployError::on("c", Exit::Failed, "no route")));
        let lost = Member::unobserved("c", Condition::Unreachable, Some(shell_command!["ssh", "c"]));
        let expected = "\
Needs attention: the cluster serves, but c does not respond.
Next, once c is back or reinstalled: provision recover --cluster c.toml

NAME  STATE        ROLE  VERSION  REVISION  DATABASE
a     healthy      -     0.2.0    -         -
b     healthy      -     0.2.0    -         -
c     unreachable  -     -        -         -

c: no route
a, b: cluster: c is down";
        assert_eq!(screen(vec![serving("a"), serving("b"), (reply, lost)]), expected);
    }

    #[test]
    fn unfinished_upgrade_is_a_warning_and_an_image_has_a_column() {
        let image = json!({ "phase": "image", "status": "ok", "detail": "", "image_id": "own", "image_version": "1" });
        let hosts = vec![
            host("a", Condition::Serving, 0, &[version("0.3.0"), image]),
            host("b", Condition::Serving, 0, &[version("0.2.0")]),
        ];
        let expected = "\
Healthy, with warnings: 2 of 2 members serving, but the members run different versions.
Next: provision deploy c.toml

NAME  STATE    ROLE  VERSION  REVISION  DATABASE  IMAGE
a     healthy  -     0.3.0    -         -         own 1
b     healthy  -     0.2.0    -         -         -";
        assert_eq!(screen(hosts), expected);
    }

    #[test]
    fn failure_that_only_the_exit_code_shows_is_not_called_healthy() {
        let text = screen(vec![host("a", Condition::Serving, 6, &[warning("archive", "stalled")])]);
        assert!(text.starts_with("Needs attention: a reports a problem."), "{text}");
    }
}
