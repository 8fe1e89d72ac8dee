//! Every form of the status has the same verdict.

use serde_json::json;

use super::{HostStatus, cluster};
use crate::client::WriteRefusal;
use crate::config::{self, ByteSize};
use crate::diagnosis::observation::{
    Backups, Budget, Certificate, Disk, FillingPrefix, InvalidConfiguration, Renewal, Validity,
};
use crate::diagnosis::tests::{NOW, healthy_host, response_of, server_of, stop};
use crate::diagnosis::{Member, Observation, Situation};
use crate::exit_code::Exit;
use crate::output::StepStatus;
use crate::status::commands::greet;

fn status_of(observation: Observation) -> HostStatus {
    HostStatus::new(
        &config::parse("node.name = \"a\"", None).expect("a configuration"),
        observation,
    )
}

/// The report travels as JSON, as it does over SSH.
fn with_file(observation: &Observation) -> Situation {
    let received: Observation = serde_json::from_value(json!(observation)).expect("a report");
    assert_eq!(received, *observation);
    Situation::new(Some("c.toml".to_owned()), vec![Member::observed("a", received)])
}

#[track_caller]
fn check(exit: Exit, cause: &str, fault: impl FnOnce(&mut Observation)) {
    let mut observation = healthy_host();
    fault(&mut observation);
    let (situation, status) = (with_file(&observation), status_of(observation));
    assert_eq!((status.diagnosis.exit(), situation.diagnose().exit()), (exit, exit));
    assert_eq!(status.watch_json()["well"], exit != Exit::Unhealthy);

    let screen = status.watch_screen(&|_, text| text.to_owned());
    assert!(screen.iter().all(|line| line.chars().count() <= 80), "{screen:#?}");
    let greeting = greet::diagnosed(&status);
    for form in [
        status.diagnosis.sentence(),
        status.watch_line(),
        screen.join(" "),
        cluster::render(&situation, &situation.diagnose()),
        format!("{} {:?}", greeting.state, greeting.hints),
    ] {
        assert!(form.contains(&format!("{cause} on a")), "{form}");
    }
}

fn certificate(seconds_left: i64) -> Certificate {
    Certificate {
        role: "server".to_owned(),
        path: "/server.crt".to_owned(),
        validity: Ok(Validity {
            not_before: 0,
            not_after: NOW.cast_signed() + seconds_left,
        }),
        problem: None,
        is_essential: true,
        renewal: Renewal::ThisHost,
    }
}

fn disk(available_mib: u64) -> Disk {
    Disk {
        dir: "/data".to_owned(),
        size: ByteSize::from_gib(8),
        available: ByteSize::from_mib(available_mib),
        has_free_inodes: true,
        mount_point: "/".to_owned(),
        server_growth: 3 << 30,
        prunable: 0,
        parts: Vec::new(),
    }
}

#[test]
fn healthy_host_has_no_warning_in_any_form() {
    let status = status_of(Observation {
        certificates: vec![certificate(90_000)],
        disks: vec![disk(3000)],
        ..healthy_host()
    });
    assert!(status.rows().iter().all(|row| row.status == StepStatus::Ok));
    let expected = "\
2027-01-15T08:00:00Z
Healthy: 1 of 1 member serving.

member          role       version  database     free   quota  latency  behind
a               leader     3.7.0    100.0 MiB    40 %    10 %   1.5 ms       0

alarms          none
holdfast.service: active, enabled
tls             /server.crt is valid until 2027-01-16T09:00:00Z
backup          disabled in the configuration";
    assert_eq!(status.watch_screen(&|_, text| text.to_owned()).join("\n"), expected);
}

#[test]
fn every_form_names_a_failure() {
    let fails = |cause, fault: fn(&mut Observation)| check(Exit::Unhealthy, cause, fault);
    fails("the server is stopped", stop);
    fails("the server has failed", |host| {
        stop(host);
        server_of(host).failure = Some("a long reason\n".repeat(20));
    });
    fails("the disk is full", |host| host.disks.push(disk(0)));
    fails("the disk is full", |host| {
        host.disks.push(Disk {
            has_free_inodes: false,
            ..disk(900)
        });
    });
    fails("a certificate is not valid", |host| {
        host.certificates.push(certificate(-1));
    });
    fails("refuses writes below /a/", |host| {
        host.refusals.push(WriteRefusal::Budget {
            prefix: "/a/".to_owned(),
        });
    });
    fails("CORRUPT is raised", |host| {
        response_of(host)
            .status
            .errors
            .push("memberID:1 alarm:CORRUPT ".to_owned());
    });
    fails("the scrub has found damage", |host| {
        response_of(host).conditions.damage = Some("a key".to_owned());
    });
    fails("n3 runs etcd, and has other data", |host| {
        response_of(host).conditions.differing_members = vec![("n3".to_owned(), "another hash".to_owned())];
    });
    fails("cannot complete a read", |host| {
        response_of(host).read_error = Some("timed out".to_owned());
    });
    fails("holdfast.service is disabled", |host| {
        server_of(host).is_enabled = false;
    });
    fails("systemd does not respond", |host| {
        host.units = Some(Err("no bus".to_owned()));
    });
    fails("the bucket cannot be used", |host| {
        host.extended.bucket = Some(Err("denied".to_owned()));
    });
    fails("the log archive is not current", |host| {
        host.extended.archive = Some(Err("stalled".to_owned()));
    });
}

#[test]
fn every_form_names_a_warning() {
    let warns = |cause, fault: fn(&mut Observation)| check(Exit::Done, cause, fault);
    warns("the disk is nearly full", |host| host.disks.push(disk(2000)));
    warns("a certificate expires soon", |host| {
        host.certificates.push(certificate(3600));
    });
    warns("would fail", |host| {
        host.extended.signer = Some(Err("refused".to_owned()));
    });
    warns("the disk is slow", |host| response_of(host).slow_disk_bytes = Some(1));
    warns("nears its quota", |host| {
        response_of(host).status.size = ByteSize::from_mib(751);
    });
    warns("fills the store", |host| {
        response_of(host).conditions.filling.push(FillingPrefix::default());
    });
    warns("a budget is nearly full", |host| {
        response_of(host).conditions.budgets.push(Budget {
            prefix: "/a/".to_owned(),
            bytes: 91,
            limit: 100,
        });
    });
    warns("the last restore drill has failed", |host| {
        host.backups = Some(Backups {
            with_wrong_owner: Vec::new(),
            unreadable: Vec::new(),
            count: 0,
            newest: Ok(None),
            has_last_run_failed: false,
            displacement: None,
            set_aside: Vec::new(),
            failed_drill: Some((NOW, "hash".to_owned())),
        });
    });
    check(Exit::BadConfiguration, "the edited configuration is invalid", |host| {
        host.extended.drift = Some(Err(InvalidConfiguration {
            error: "a typo".to_owned(),
            exit_code: 3,
        }));
    });
}
