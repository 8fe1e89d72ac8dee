//! The losses and the explanations that advice names.

use super::*;
use crate::backup::catalog::ahead::Ahead;
use crate::backup::example_meta;

const TIMERS: [&str; 3] = [
    "holdfast-backup.timer",
    "holdfast-defrag.timer",
    "holdfast-repair.timer",
];

fn single_host(fault: impl FnOnce(&mut Observation)) -> Situation {
    let mut host = healthy_host();
    fault(&mut host);
    Situation::new(None, vec![Member::observed("a", host)])
}

fn fill_with_history(host: &mut Observation) {
    let prefix = "/web/".to_owned();
    host.refusals.push(WriteRefusal::Guard { prefix: prefix.clone() });
    response_of(host).conditions.filling.push(FillingPrefix {
        prefix,
        is_history: true,
        is_refused: true,
        bytes_per_hour: 1 << 30,
        ..FillingPrefix::default()
    });
}

fn stop_timers(host: &mut Observation) {
    let units = host.units.iter_mut().flatten().next().expect("units");
    units.extend(TIMERS.map(|name| Unit {
        is_wanted: true,
        state: UnitReport {
            name: name.to_owned(),
            is_enabled: true,
            ..UnitReport::default()
        },
        ..Unit::default()
    }));
}

#[test]
fn recovery_of_space_names_the_writer_and_the_loss() {
    let headline = single_host(fill_with_history).diagnose().headline();
    for words in [
        "after you stop the client that rewrites keys below /web/",
        "--recover-space",
        "loss: ",
        "discards the history",
    ] {
        assert!(headline.contains(words), "{headline}");
    }
}

#[test]
fn history_is_no_loss_where_the_command_keeps_it() {
    let mut situation = single_host(fill_with_history);
    let losses = |situation: &Situation| serde_json::json!(situation.diagnose().findings[0])["losses"].clone();
    assert_eq!(losses(&situation).as_array().map(Vec::len), Some(1));

    let host = situation.members[0].observation.as_mut().expect("a report");
    host.settings.is_compaction_off = true;
    assert_eq!(losses(&situation), serde_json::json!([]));
}

#[test]
fn stopped_timers_are_one_finding_with_one_command() {
    let diagnosis = single_host(stop_timers).diagnose();
    let commands = Vec::from_iter(diagnosis.findings.iter().map(|finding| finding.remedy.next_line()));
    assert_eq!(commands, [format!("Next: systemctl start {}", TIMERS.join(" "))]);
}

#[test]
fn ambiguous_evidence_gets_both_explanations() {
    let mut rolled_back = healthy_host();
    let meta = example_meta("c", "holdfast-19700101T001640Z-r10");
    rolled_back.ahead = Some(Ahead::of_backup(&meta, meta.storage_prefix(), NOW));
    let rolled_back = Situation::new(None, vec![Member::observed("a", rolled_back)]);

    let mut hosts = Hosts::healthy();
    let host = &mut hosts.0[0];
    (host.condition, host.member) = (Condition::NoLeader, None);
    host.obstacles.missing_peer_address = Some([10, 0, 0, 1].into());
    host.probe.as_mut().expect("a probe").peer_error = Some(Reason::Refused.with("refused"));

    for (situation, other) in [(rolled_back, "rolled back"), (hosts.seen_from(0), "taken")] {
        let diagnosis = situation.diagnose();
        let sentence = diagnosis.sentence();
        assert!(sentence.contains("clone") && sentence.contains(other), "{sentence}");

        let json = serde_json::json!(diagnosis.findings[0]);
        let explanations = json["explanations"].as_array().expect("a list");
        assert_eq!(explanations.len(), 2);
        for explanation in explanations {
            let line = format!("\n  if {}", explanation.as_str().expect("a clause"));
            assert!(diagnosis.headline().contains(&line), "{}", diagnosis.headline());
        }
    }
}
