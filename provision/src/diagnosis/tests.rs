//! The sentence and the command for each state.

use super::*;
use crate::client::WriteRefusal;
use crate::command::shell_command;
use crate::config::ClusterId;
use crate::exit_code::Exit;

use Condition::{Empty, NoLeader, Serving, Stopped, Unreachable};

const RECOVER: &str = "Next: provision recover --cluster c.toml";

/// The hosts a, b and c, of a cluster that has been deployed.
fn cluster(conditions: [Condition; 3]) -> Situation {
    let member = |(name, condition): (&str, Condition)| match condition {
        Unreachable | Condition::Unknown(_) => Member::unobserved(name, condition, Some(shell_command!["ssh", name])),
        _ => Member::observed(
            name,
            Observation {
                condition,
                cluster: Some(ClusterId(1)),
                has_served: true,
                ..Observation::default()
            },
        ),
    };
    Situation::new(
        Some("c.toml".to_owned()),
        ["a", "b", "c"].into_iter().zip(conditions).map(member).collect(),
    )
}

fn healthy() -> Situation {
    cluster([Serving, Serving, Serving])
}

fn first_host(situation: &mut Situation) -> &mut Observation {
    situation.members[0].observation.as_mut().expect("it is observed")
}

#[track_caller]
fn check(situation: &Situation, exit: Exit, lines: &[&str]) {
    let diagnosis = situation.diagnose();
    assert_eq!((diagnosis.headline(), diagnosis.exit()), (lines.join("\n"), exit));
}

#[test]
fn every_loss_names_recover() {
    check(&healthy(), Exit::Done, &["Healthy: 3 of 3 members serving."]);
    for (conditions, summary) in [
        ([Serving, Serving, Empty], "the cluster serves, but c has no data"),
        (
            [NoLeader, Empty, Empty],
            "the quorum is lost, and usable data is left only on a",
        ),
        ([Empty, Empty, Empty], "no host that responds has usable data"),
        (
            [NoLeader, Stopped, Empty],
            "the cluster has no quorum, because the server is stopped on b",
        ),
    ] {
        check(
            &cluster(conditions),
            Exit::Unhealthy,
            &[&format!("Needs attention: {summary}."), RECOVER],
        );
    }
}

#[test]
fn two_serving_clusters_are_named_with_their_hosts() {
    let mut split = healthy();
    (split.members[0].cluster, split.members[0].revision) = (Some(ClusterId(2)), Some(1_000_000));
    let sentence =
        "Needs attention: two clusters are serving different data, the newer one on a and a former one on b and c.";
    check(&split, Exit::Unhealthy, &[sentence, RECOVER]);
}

#[test]
fn host_that_cannot_be_observed_is_not_lost() {
    let unknown =
        |hosts| format!("Needs attention: {hosts} cannot be observed, so it is unknown whether the cluster serves.");
    let throttled = cluster([Stopped, Condition::Unknown(String::new()), Empty]);
    check(&throttled, Exit::Unhealthy, &[&unknown("b"), "Next: ssh b"]);
    check(
        &cluster([Unreachable, Unreachable, Unreachable]),
        Exit::Unhealthy,
        &[&unknown("a, b and c"), "Next: ssh a"],
    );

    let mut filtered = cluster([Serving, Serving, Unreachable]);
    first_host(&mut filtered).peers.push(Peer {
        name: "c".to_owned(),
        url: String::new(),
        condition: Serving,
        cluster: Some(ClusterId(1)),
        revision: None,
    });
    let sentence = "Needs attention: c cannot be observed, although its member serves.";
    check(
        &Situation::new(filtered.file, filtered.members),
        Exit::Unhealthy,
        &[sentence, "Next: ssh c"],
    );
}

#[test]
fn every_refusal_of_writes_names_the_same_command() {
    let prefix = || "/web/".to_owned();
    for refusal in [
        WriteRefusal::NoSpace,
        WriteRefusal::Guard { prefix: prefix() },
        WriteRefusal::Budget { prefix: prefix() },
    ] {
        let mut full = healthy();
        first_host(&mut full).refusals.push(refusal.clone());
        check(
            &full,
            Exit::Unhealthy,
            &[
                &format!("Needs attention: {refusal}."),
                "Next: provision defrag --recover-space --cluster c.toml",
            ],
        );
    }
}

#[test]
fn serving_cluster_can_need_a_deployment_a_current_file_or_a_backup() {
    let mut situation = healthy();
    first_host(&mut situation).backup = Some(BackupAge::Old(0));
    let sentence = "Healthy, with warnings: 3 of 3 members serving, but there is no backup since 1970-01-01T00:00:00Z.";
    check(
        &situation,
        Exit::Done,
        &[sentence, "Next: provision backup create --cluster c.toml"],
    );

    situation.deployed.unfinished = Some("by ann".to_owned());
    let sentence = "Needs attention: 3 of 3 members serving, but the deployment by ann was interrupted, has failed, or still runs.";
    check(
        &situation,
        Exit::ChangesPending,
        &[sentence, "Next: provision deploy c.toml"],
    );

    // A colleague must not finish it with an earlier file.
    situation.deployed.undone = Some("by ann".to_owned());
    let sentence =
        "Needs attention: 3 of 3 members serving, but c.toml is outdated, and would undo the deployment by ann.";
    check(
        &situation,
        Exit::ChangesPending,
        &[sentence, "Next, to see what it lacks: provision deploy c.toml --plan"],
    );
}
