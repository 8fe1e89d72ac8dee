//! The advice for every combination of up to five faults, judged by what each command is known to need.

use std::collections::BTreeSet;

use super::*;
use crate::backup::catalog::ahead::Ahead;
use crate::backup::example_meta;
use crate::diagnosis::observation::Disk;

const TIMERS: [&str; 3] = [
    "holdfast-backup.timer",
    "holdfast-defrag.timer",
    "holdfast-repair.timer",
];

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    Stopped,
    Disabled,
    KeyDenied,
    DiskFull,
    PeerEmpty,
    PeerDown,
    NewVersion,
    LargeDatabase,
    FullOfHistory,
    CorruptPeer,
    TimersStopped,
    TimerFileMissing,
    FileOutdated,
    DeploymentUnfinished,
}
use Fault::*;

#[rustfmt::skip]
const FAULTS: [Fault; 14] = [
    NewVersion, LargeDatabase, FullOfHistory, CorruptPeer, TimersStopped, TimerFileMissing, PeerDown, KeyDenied, Disabled,
    Stopped, FileOutdated, DeploymentUnfinished, DiskFull, PeerEmpty,
];

/// Applies the faults of a host to `host`.
fn inject(host: &mut Observation, faults: &[Fault]) {
    for fault in faults {
        match fault {
            Stopped => {
                stop(host);
                host.refusals.clear();
            }
            Disabled => server_of(host).is_enabled = false,
            KeyDenied => host.obstacles.denied.push(DeniedPath {
                path: "/key".to_owned(),
                fix: AccessFix::Group,
            }),
            NewVersion => host.extended.pending_version = Some("9.0.0".to_owned()),
            LargeDatabase => response_of(host).status.size = ByteSize::from_mib(900),
            FullOfHistory => {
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
            CorruptPeer => response_of(host)
                .status
                .errors
                .push("memberID:2 alarm:CORRUPT ".to_owned()),
            TimersStopped => {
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
            TimerFileMissing => {
                host.extended.drift = Some(Ok(Drift {
                    conflicts: 1,
                    paths: vec![format!("/etc/systemd/system/{}", TIMERS[1])],
                    ..Drift::default()
                }));
            }
            DiskFull => host.disks.push(Disk {
                dir: "/data".to_owned(),
                mount_point: "/".to_owned(),
                size: ByteSize::from_mib(9000),
                available: ByteSize::from_bytes(0),
                has_free_inodes: true,
                server_growth: 0,
                prunable: 0,
                parts: Vec::new(),
            }),
            PeerEmpty | PeerDown | FileOutdated | DeploymentUnfinished => {}
        }
    }
}

fn single_host(faults: &[Fault]) -> Situation {
    let mut host = healthy_host();
    inject(&mut host, faults);
    Situation::new(None, vec![Member::observed("a", host)])
}

/// As the host a sees it, and with the file. The faults are on a, and the peer that is down is c.
fn cluster(faults: &[Fault]) -> [Situation; 2] {
    let mut hosts = Hosts::healthy();
    inject(&mut hosts.0[0], faults);
    for (fault, target) in [(Stopped, 0), (PeerDown, 2), (PeerEmpty, 2)] {
        if faults.contains(&fault) {
            stop(&mut hosts.0[target]);
            for source in (0..3).filter(|source| *source != target) {
                hosts.disconnect(source, target, Reason::Refused);
            }
        }
    }

    if faults.contains(&PeerEmpty) {
        hosts.0[2].condition = Condition::Empty;
    }

    // Two members that are down leave the third without a leader.
    if hosts
        .0
        .iter()
        .filter(|host| host.condition == Condition::Serving)
        .count()
        < 2
    {
        (hosts.0[1].condition, hosts.0[1].member) = (Condition::NoLeader, None);
        for source in [0, 2] {
            hosts.peer(source, 1).condition = Condition::NoLeader;
        }
    }

    let mut with_file = hosts.seen_with_file(3);
    let by_somebody = |fault| faults.contains(&fault).then(|| "by x".to_owned());
    with_file.deployed.undone = by_somebody(FileOutdated);
    with_file.deployed.unfinished = by_somebody(DeploymentUnfinished);
    [hosts.seen_from(0), with_file]
}

/// The name of the need of the advised command, and whether that is unmet.
fn need(command: &str, advice: &Advice, situation: &Situation, faults: &[Fault]) -> Option<(&'static str, bool)> {
    let has = |fault| faults.contains(&fault);
    let is_cluster = situation.members.len() > 1;
    let is_on_a = advice.run_on.is_empty() || advice.run_on.contains(&"a".to_owned());
    let is_c_down = has(PeerDown) || has(PeerEmpty);
    let is_corrupt = has(CorruptPeer) && !has(Stopped);
    let is_unhealthy = is_corrupt || (is_cluster && (is_c_down || has(Stopped)));

    let starts_server = ["systemctl start", "systemctl enable"]
        .iter()
        .any(|verb| command.starts_with(verb))
        && command.ends_with(" holdfast");
    Some(match command {
        _ if starts_server => ("start", is_on_a && has(Stopped) && has(KeyDenied)),
        _ if command.starts_with("provision recover") => ("recover", has(Stopped) && has(KeyDenied)),
        _ if command.starts_with("systemctl") && command.contains(TIMERS[1]) => ("timer", has(TimerFileMissing)),
        _ if command.starts_with("provision upgrade") => ("upgrade", is_unhealthy),
        _ if command.contains("defrag --now") => ("defrag", is_cluster && is_unhealthy),
        _ if command.contains("--recover-space") => ("space", is_corrupt),
        "provision replace b" => ("replace", is_c_down),
        "provision deploy c.toml" => ("deploy", has(FileOutdated)),
        _ => return None,
    })
}

#[test]
#[ignore = "slow"]
fn no_command_is_advised_while_it_would_refuse_or_without_its_loss() {
    let (mut advised, mut postponed) = (BTreeSet::new(), BTreeSet::new());
    for bits in (0..1_u32 << FAULTS.len()).filter(|bits| bits.count_ones() <= 5) {
        let chosen = FAULTS.iter().enumerate().filter(|(index, _)| bits >> index & 1 == 1);
        let faults = Vec::from_iter(chosen.map(|(_, fault)| *fault));

        for situation in cluster(&faults).into_iter().chain([single_host(&faults)]) {
            for finding in situation.diagnose().findings {
                let advice = &finding.remedy;
                let command = advice.command().to_string();
                if let Some((name, is_unmet)) = need(&command, advice, &situation, &faults) {
                    assert!(!is_unmet, "{bits:b}: {finding:?}");
                    advised.insert(name);
                }

                // A command that would work is never held back.
                for later in &advice.postponed {
                    let found = need(&later.command.to_string(), advice, &situation, &faults);
                    let (name, is_unmet) = found.expect("a known command");
                    assert!(
                        is_unmet && finding.as_further().contains(&later.reason),
                        "{bits:b}: {finding:?}"
                    );
                    postponed.insert(name);
                }

                if command.contains("--recover-space") {
                    let text = finding.as_further();
                    assert!(
                        text.contains("discards the history") && text.contains("holdfast undo"),
                        "{text}"
                    );
                    assert!(
                        text.contains("after you stop the client that rewrites keys below /web/"),
                        "{text}"
                    );
                }
            }
        }
    }

    let all = BTreeSet::from([
        "defrag", "deploy", "recover", "replace", "space", "start", "timer", "upgrade",
    ]);
    assert_eq!((&advised, &postponed), (&all, &all));
}

#[test]
fn refused_step_gives_way_to_what_comes_first() {
    let diagnosis = single_host(&[KeyDenied, DiskFull, Stopped]).diagnose();
    let advice = &diagnosis.findings[0].remedy;
    assert_eq!(
        advice.next_line(),
        "Next, after you free space on the disk of /data: chgrp holdfast /key"
    );
    let reason = "systemctl start holdfast must wait, because the server lacks the permission for /key";
    assert!(diagnosis.headline().contains(reason), "{}", diagnosis.headline());
}

#[test]
fn mask_is_removed_before_any_step_that_needs_the_unit() {
    let mut host = healthy_host();
    stop(&mut host);
    server_of(&mut host).is_masked = true;
    let situation = Situation::new(None, vec![Member::observed("a", host)]);

    let restore = Step::Repeat {
        command: shell_command!["provision", "restore"],
        is_restore: true,
    };
    for step in [
        Step::StartServer { waits: true },
        Step::EnableServer,
        Step::start_unit("holdfast.service"),
        Step::Recover(None),
        Step::Upgrade,
        Step::APPLY,
        Step::deploy("c.toml"),
        restore,
    ] {
        let advice = situation.advise(Remedy::new(step.clone()));
        assert_eq!(
            advice.next_line(),
            "Next: systemctl unmask holdfast.service",
            "{step:?}"
        );
        assert_eq!(advice.postponed[0].command, step.command());
    }
}

#[test]
fn history_is_no_loss_where_the_command_keeps_it() {
    let mut situation = single_host(&[FullOfHistory]);
    let losses = |situation: &Situation| serde_json::json!(situation.diagnose().findings[0])["losses"].clone();
    assert_eq!(losses(&situation).as_array().map(Vec::len), Some(1));

    let host = situation.members[0].observation.as_mut().expect("a report");
    host.settings.is_compaction_off = true;
    assert_eq!(losses(&situation), serde_json::json!([]));
}

#[test]
fn stopped_timers_are_one_finding_with_one_command() {
    let diagnosis = single_host(&[TimersStopped]).diagnose();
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
