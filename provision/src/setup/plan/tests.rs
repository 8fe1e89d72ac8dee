//! Tests plans on an in-memory host: which steps they contain, that they converge, and that they leave foreign files
//! alone.

use std::collections::BTreeSet;

use super::{ConflictKind, Goal, Plan, PlanOptions, Step, plan};
use crate::command::Failure;
use crate::desired::state::{CERT_RENEW_TIMER, CHECK_TIMER, PENDING_PATH};
use crate::desired::{ARCHIVE_UNIT, BACKUP_TIMER, DEFRAG_TIMER, DRILL_TIMER, PKI_UNIT, REPAIR_TIMER, desired_for};
use crate::host::facts::Facts;
use crate::host::fake::FakeHost;
use crate::host::{Entry, FileAttributes, Host, Target};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::execute::{ApplyError, execute};
use crate::{config, pki};

const DEFAULT_CONFIG: &str = "";
const CHANGED_CONFIG: &str = "[storage]\nquota = \"4GiB\"\n[defrag]\non_calendar = \"Mon 01:00\"\n";

pub(super) fn plan_for(host: &FakeHost, config: &str, goal: Goal) -> Plan {
    let desired = desired_for(config);
    let facts = Facts::gather(host, &desired).expect("facts");
    plan(&desired, &facts, &PlanOptions::for_test(goal))
}

pub(super) fn apply(host: &mut FakeHost, config: &str, goal: Goal) -> Result<Plan, ApplyError> {
    let plan = plan_for(host, config, goal);
    execute(host, &desired_for(config), &plan, &mut |_| {})?;
    Ok(plan)
}

/// A host that was bootstrapped with `config`.
pub(super) fn serving(config: &str) -> FakeHost {
    let mut host = FakeHost::fresh(Target::Live);
    apply(&mut host, config, Goal::Serving).expect("bootstrap");
    host.calls.clear();
    host
}

fn tree() -> FakeHost {
    FakeHost::fresh(Target::Tree("/tree".into()))
}

fn root_owned(mode: u32) -> FileAttributes {
    FileAttributes {
        user: 0,
        group: 0,
        mode,
    }
}

/// Creates a file that belongs to root.
pub(super) fn create(host: &mut FakeHost, path: &str, content: &[u8], mode: u32) {
    let file = Entry::File {
        content: content.to_vec(),
        attributes: root_owned(mode),
    };
    host.entries.insert(path.to_owned(), file);
}

fn edit(host: &mut FakeHost, path: &str, text: &str) {
    let entry = host.entries.get_mut(path).expect("a file to edit");
    let Entry::File { content, .. } = entry else {
        panic!("{path} is no file")
    };
    *content = text.as_bytes().to_vec();
}

/// The active units of a host with the default configuration.
const UNITS: [&str; 10] = [
    SERVER_UNIT,
    PKI_UNIT,
    CERT_RENEW_TIMER,
    DEFRAG_TIMER,
    BACKUP_TIMER,
    DRILL_TIMER,
    CHECK_TIMER,
    REPAIR_TIMER,
    ARCHIVE_UNIT,
    PENDING_PATH,
];

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// The signer runs only while it is needed, so a final step starts it after an interruption.
fn long_running(units: &BTreeSet<String>) -> BTreeSet<String> {
    units - &set(&[PKI_UNIT])
}

#[test]
fn bootstrap_starts_server_and_timers() {
    let host = serving(DEFAULT_CONFIG);
    let units = set(&UNITS);
    assert_eq!(host.enabled, units);
    assert_eq!(host.active, long_running(&units));
}

#[test]
fn executed_steps_match_plan() {
    let mut host = FakeHost::fresh(Target::Live);
    let announced = plan_for(&host, DEFAULT_CONFIG, Goal::Serving);
    let mut executed = Vec::new();
    let desired = desired_for(DEFAULT_CONFIG);
    execute(&mut host, &desired, &announced, &mut |step| {
        executed.push(step.step.clone());
    })
    .expect("bootstrap");
    assert_eq!(executed, announced.steps);
    let written: BTreeSet<&str> = host
        .calls
        .iter()
        .filter_map(|call| call.strip_prefix("write "))
        .filter(|path| *path != paths::STATE_FILE)
        .collect();
    let planned: BTreeSet<&str> = announced
        .steps
        .iter()
        .filter_map(|step| match step {
            Step::WriteFile { file, .. } => Some(file.path.as_str()),
            _ => None,
        })
        .collect();
    assert_eq!(written, planned);
}

#[test]
fn steps_are_ordered_by_phase() {
    let host = FakeHost::fresh(Target::Live);
    let plan = plan_for(&host, DEFAULT_CONFIG, Goal::Serving);
    let phases: Vec<_> = plan.steps.iter().map(Step::phase).collect();
    assert!(phases.is_sorted(), "{phases:?}");
}

#[test]
fn certificates_are_issued_after_dirs_and_before_start() {
    let config = "[tls]\nmode = \"cluster-ca\"\n";
    let spec = config::parse(config, None).expect("good");
    let nowhere = pki::CertDir::new(std::path::Path::new("/missing"), pki::FileOwner::current_user());
    let certificates = pki::missing_certificates(&spec, &nowhere, "n1", 0);
    for (target, expected) in [(Target::Live, 1), (Target::Tree("/tree".into()), 0)] {
        let mut host = FakeHost::fresh(target);
        let desired = desired_for(config);
        let facts = Facts::gather(&host, &desired).expect("facts");
        let goal = Goal::Configured;
        let options = PlanOptions {
            certificates: certificates.clone(),
            ..PlanOptions::for_test(if expected == 1 { Goal::Serving } else { goal })
        };
        let plan = plan(&desired, &facts, &options);
        let phases: Vec<_> = plan.steps.iter().map(Step::phase).collect();
        assert!(phases.is_sorted(), "{phases:?}");
        execute(&mut host, &desired, &plan, &mut |_| {}).expect("bootstrap");
        let made = host.calls.iter().filter(|call| *call == "certificates");
        assert_eq!(made.count(), expected);
    }
}

#[test]
fn config_drop_ins_only_get_owner_and_mode_fixed() {
    let mut host = serving(DEFAULT_CONFIG);
    let path = format!("{}/60-credential.toml", paths::CONFIG_LAYERS);
    // The files have the modes that result from root's umask.
    let content = b"[node]\n".to_vec();
    create(&mut host, &path, &content, 0o640);
    let dir = Entry::Dir {
        attributes: root_owned(0o700),
    };
    host.entries.insert(paths::CONFIG_LAYERS.to_owned(), dir);
    let desired = desired_for(DEFAULT_CONFIG).with_drop_ins(std::slice::from_ref(&path));
    let make = |host: &FakeHost| {
        let facts = Facts::gather(host, &desired).expect("facts");
        plan(&desired, &facts, &PlanOptions::for_test(Goal::Configured))
    };
    let first = make(&host);
    assert_eq!(first.steps.len(), 2, "{:?}", first.steps);
    execute(&mut host, &desired, &first, &mut |_| {}).expect("applied");
    let ids = host.service_ids().expect("ids").expect("an account");
    let readable = FileAttributes {
        user: 0,
        group: ids.group,
        mode: 0o640,
    };
    let expected = Entry::File {
        content,
        attributes: readable,
    };
    assert_eq!(host.entries[&path], expected);
    assert!(make(&host).is_empty());
    // After the drop-in is deleted, the plan neither restores nor removes anything.
    host.entries.remove(&path);
    assert!(plan_for(&host, DEFAULT_CONFIG, Goal::Configured).is_empty());
}

#[test]
fn apply_enables_pki_unit_and_neither_starts_nor_stops_it() {
    let config = "[tls]\nmode = \"cluster-ca\"\n";
    let mut host = serving(config);
    assert!(host.enabled.contains(PKI_UNIT) && !host.active.contains(PKI_UNIT));
    assert!(plan_for(&host, config, Goal::Serving).is_empty());
    host.active.insert(PKI_UNIT.to_owned());
    assert!(plan_for(&host, config, Goal::Serving).is_empty());
}

#[test]
fn outdated_services_are_restarted_except_the_server() {
    let config = "[tls]\nmode = \"cluster-ca\"\n[backup.archive]\nenabled = true\n";
    let mut host = serving(config);
    host.active.insert(PKI_UNIT.to_owned());
    host.outdated = [SERVER_UNIT, ARCHIVE_UNIT, PKI_UNIT].map(str::to_owned).into();
    let plan = apply(&mut host, config, Goal::Configured).expect("applied");
    let steps: Vec<String> = plan.steps.iter().map(ToString::to_string).collect();
    assert_eq!(steps, [ARCHIVE_UNIT, PKI_UNIT].map(|unit| format!("restart {unit}")));
    assert!(plan_for(&host, config, Goal::Configured).is_empty());
}

#[test]
fn second_run_changes_nothing() {
    for goal in [Goal::Configured, Goal::Serving] {
        let mut host = serving(DEFAULT_CONFIG);
        let plan = apply(&mut host, DEFAULT_CONFIG, goal).expect("second run");
        assert_eq!(plan.steps, []);
        assert_eq!(host.calls, Vec::<String>::new());
    }
    let mut host = tree();
    apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("first");
    host.calls.clear();
    let plan = apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("second");
    assert!(plan.is_empty());
    assert_eq!(host.calls, Vec::<String>::new());
}

#[test]
fn offline_tree_enables_units_without_starting_them() {
    let mut host = tree();
    apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("apply");
    assert_eq!(host.enabled, set(&UNITS));
    assert_eq!(host.active, set(&[]));
}

#[test]
fn host_booted_from_offline_tree_needs_no_changes() {
    let mut host = tree();
    apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("apply");
    let mut booted = FakeHost::fresh(Target::Live);
    apply(&mut booted, DEFAULT_CONFIG, Goal::Configured).expect("the accounts");
    booted.entries = host.entries.clone();
    booted.enabled = host.enabled.clone();
    booted.boot();
    assert_eq!(plan_for(&booted, DEFAULT_CONFIG, Goal::Serving).steps, []);
}

#[test]
fn apply_restarts_only_running_server_with_changed_inputs() {
    let mut host = FakeHost::fresh(Target::Live);
    apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("apply");
    assert_eq!(host.active, set(&[]));

    let calls_for = |config| {
        let mut host = serving(DEFAULT_CONFIG);
        apply(&mut host, config, Goal::Configured).expect("apply");
        host.calls
    };
    let [server, timer] = [SERVER_UNIT, DEFRAG_TIMER].map(|unit| format!("restart {unit}"));
    let calls = calls_for(CHANGED_CONFIG);
    assert!(calls.contains(&server), "{calls:?}");

    let calls = calls_for("[defrag]\non_calendar = \"Mon 01:00\"\n");
    assert!(!calls.contains(&server), "{calls:?}");
    assert!(calls.contains(&timer), "{calls:?}");
}

#[test]
fn changing_data_dir_without_moving_data_conflicts() {
    let mut host = serving(DEFAULT_CONFIG);
    let dir = host.entries["/var/lib/holdfast"].clone();
    let elsewhere = "[node]\ndata_dir = \"/srv/kv\"\n";
    let conflicts = |host: &FakeHost| plan_for(host, elsewhere, Goal::Configured).conflicts;
    assert_eq!(conflicts(&host), [], "nothing is left behind");
    let member = |dir: &str| format!("{dir}/member");
    host.entries.insert(member("/var/lib/holdfast"), dir.clone());
    let left = conflicts(&host).remove(0).to_string();
    assert!(left.contains("data is in /var/lib/holdfast"), "{left}");
    assert_eq!(plan_for(&host, DEFAULT_CONFIG, Goal::Configured).conflicts, []);
    // The operator has copied the data.
    host.entries.insert(member("/srv/kv"), dir);
    assert_eq!(conflicts(&host), []);
}

#[test]
fn disabled_timer_is_stopped() {
    let mut host = serving(DEFAULT_CONFIG);
    apply(&mut host, "[backup]\nenabled = false\n", Goal::Configured).expect("apply");
    assert_eq!(
        host.enabled,
        &set(&UNITS) - &set(&[BACKUP_TIMER, DRILL_TIMER, ARCHIVE_UNIT])
    );
    assert_eq!(host.active, long_running(&host.enabled));
}

#[test]
fn edited_file_is_a_conflict_unless_overwrite_drift_is_set_which_backs_it_up() {
    let mut host = serving(DEFAULT_CONFIG);
    edit(&mut host, paths::ENVIRONMENT_FILE, "ETCD_NAME=mine\n");
    let plan = plan_for(&host, DEFAULT_CONFIG, Goal::Configured);
    let kinds: Vec<_> = plan.conflicts.iter().map(|conflict| &conflict.kind).collect();
    assert_eq!(kinds, [&ConflictKind::Drifted]);

    let desired = desired_for(DEFAULT_CONFIG);
    let facts = Facts::gather(&host, &desired).expect("facts");
    let overwrite = PlanOptions {
        overwrite_drift: true,
        ..PlanOptions::for_test(Goal::Configured)
    };
    let plan = super::plan(&desired, &facts, &overwrite);
    execute(&mut host, &desired, &plan, &mut |_| {}).expect("overwrite");
    let kept: Vec<&Entry> = host
        .entries
        .iter()
        .filter(|(path, _)| path.starts_with("/etc/holdfast/holdfast.env.orig-"))
        .map(|(_, entry)| entry)
        .collect();
    assert!(matches!(kept[..], [Entry::File { content, .. }] if content == b"ETCD_NAME=mine\n"));
    assert!(plan_for(&host, DEFAULT_CONFIG, Goal::Configured).is_empty());
}

#[test]
fn unmanaged_file_and_masked_unit_are_conflicts() {
    let mut host = FakeHost::fresh(Target::Live);
    create(&mut host, paths::SYSCTL_FILE, b"theirs", 0o644);
    let masked = Entry::Other {
        kind: "a symbolic link to /dev/null".to_owned(),
    };
    host.entries
        .insert(format!("{}/{DEFRAG_TIMER}", paths::UNIT_DIR), masked);
    let plan = plan_for(&host, DEFAULT_CONFIG, Goal::Serving);
    let texts: Vec<String> = plan.conflicts.iter().map(ToString::to_string).collect();
    assert_eq!(texts.len(), 2, "{texts:?}");
    assert!(texts[0].contains("was not written by provision"), "{texts:?}");
    assert!(texts[1].contains("/dev/null"), "{texts:?}");
}

#[test]
fn apply_fixes_mode_and_restores_removed_file() {
    let mut host = serving(DEFAULT_CONFIG);
    let Some(Entry::File { attributes, .. }) = host.entries.get_mut(paths::ENVIRONMENT_FILE) else {
        panic!("the environment file exists")
    };
    attributes.mode = 0o666;
    host.entries.remove(paths::SYSCTL_FILE);
    let plan = apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("apply");
    assert_eq!(plan.conflicts, []);
    let Some(Entry::File { attributes, .. }) = host.entries.get(paths::ENVIRONMENT_FILE) else {
        panic!("the environment file exists")
    };
    assert_eq!(attributes.mode, 0o640);
    assert!(host.entries.contains_key(paths::SYSCTL_FILE));
}

#[test]
fn obsolete_unit_is_removed_unless_edited() {
    let mut host = serving(DEFAULT_CONFIG);
    let old = format!("{}/holdfast-old.timer", paths::UNIT_DIR);
    write_legacy_file(&mut host, &old, b"old");
    host.enabled.insert("holdfast-old.timer".to_owned());
    host.active.insert("holdfast-old.timer".to_owned());
    let mut edited = host.clone();
    apply(&mut host, DEFAULT_CONFIG, Goal::Configured).expect("apply");
    assert_eq!(
        host.calls
            .iter()
            .filter(|call| call.contains("holdfast-old"))
            .collect::<Vec<_>>(),
        [
            "stop holdfast-old.timer",
            "disable holdfast-old.timer",
            &format!("remove {old}")
        ]
    );
    assert!(plan_for(&host, DEFAULT_CONFIG, Goal::Configured).is_empty());

    edit(&mut edited, &old, "mine");
    let plan = plan_for(&edited, DEFAULT_CONFIG, Goal::Configured);
    assert_eq!(plan.conflicts.len(), 1);
}

/// Writes a file and its entry in the state, as an earlier version would have done.
fn write_legacy_file(host: &mut FakeHost, path: &str, content: &[u8]) {
    let mut state = crate::host::facts::recorded_state(host).expect("state");
    let hash = crate::host::records::state::Sha256Hex::of(content);
    state.files.insert(path.to_owned(), hash);
    edit(
        host,
        paths::STATE_FILE,
        &String::from_utf8(state.to_bytes()).expect("JSON"),
    );
    create(host, path, content, 0o644);
}

#[test]
fn next_run_recovers_from_power_cut_at_any_step() {
    for (from, to) in [(None, DEFAULT_CONFIG), (Some(DEFAULT_CONFIG), CHANGED_CONFIG)] {
        let start = || from.map_or_else(|| FakeHost::fresh(Target::Live), serving);
        let mut uninterrupted = start();
        apply(&mut uninterrupted, to, Goal::Serving).expect("uninterrupted run");
        let changes = uninterrupted.calls.len();
        assert!(changes > 5, "{changes} changes are too few");
        for cut in 0..changes {
            let mut host = start();
            host.cut_power_after(cut);
            apply(&mut host, to, Goal::Serving).expect_err("the power was cut");
            host.boot();
            let plan = apply(&mut host, to, Goal::Serving)
                .unwrap_or_else(|error| panic!("after {cut} of {changes} changes: {error}"));
            assert_eq!(plan.conflicts, [], "after {cut} changes");
            assert_eq!(host.durable(), uninterrupted.durable(), "after {cut} changes");
            assert_eq!(
                long_running(&host.active),
                long_running(&uninterrupted.active),
                "after {cut} changes"
            );
            assert!(plan_for(&host, to, Goal::Serving).is_empty(), "after {cut} changes");
        }
    }
}

#[test]
fn next_run_with_new_config_recovers_from_power_cut() {
    let mut uninterrupted = serving(DEFAULT_CONFIG);
    apply(&mut uninterrupted, CHANGED_CONFIG, Goal::Serving).expect("uninterrupted run");
    let mut first = FakeHost::fresh(Target::Live);
    let plan = plan_for(&first, DEFAULT_CONFIG, Goal::Serving);
    execute(&mut first, &desired_for(DEFAULT_CONFIG), &plan, &mut |_| {}).expect("uninterrupted run");
    for cut in 0..first.calls.len() {
        let mut host = FakeHost::fresh(Target::Live);
        host.cut_power_after(cut);
        apply(&mut host, DEFAULT_CONFIG, Goal::Serving).expect_err("the power was cut");
        host.boot();
        let plan = apply(&mut host, CHANGED_CONFIG, Goal::Serving).expect("next run");
        assert_eq!(plan.conflicts, [], "after {cut} changes");
        assert_eq!(host.durable(), uninterrupted.durable(), "after {cut} changes");
    }
}

#[test]
fn failure_before_start_rolls_back() {
    let unit = format!("write {}/holdfast-backup.timer", paths::UNIT_DIR);
    let enable = format!("enable {SERVER_UNIT}");
    for broken in [
        "verify",
        "create-accounts",
        "write /etc/holdfast/holdfast.env",
        "sysctl",
        &unit,
        "reload",
        &enable,
    ] {
        let mut host = FakeHost::fresh(Target::Live);
        let before = host.clone();
        host.failing_call = Some(broken.to_owned());
        let error = apply(&mut host, DEFAULT_CONFIG, Goal::Serving).expect_err(broken);
        // The rollback needs a reload too, so a failing reload leaves the run partly done.
        let is_expected = match broken {
            "reload" => matches!(error, ApplyError::PartlyDone(_)),
            _ => matches!(error, ApplyError::RolledBack { .. }),
        };
        assert!(is_expected, "{broken}: {error}");
        assert_eq!(host.durable(), before.durable(), "{broken}");
    }
}

#[test]
fn failure_before_restart_restores_old_files() {
    let mut host = serving(DEFAULT_CONFIG);
    let before = host.clone();
    host.failing_call = Some(format!("write {}/{DEFRAG_TIMER}", paths::UNIT_DIR));
    let error = apply(&mut host, CHANGED_CONFIG, Goal::Configured).expect_err("broken");
    assert!(matches!(error, ApplyError::RolledBack { .. }), "{error}");
    assert_eq!(host.durable(), before.durable());
    assert_eq!(host.active, before.active);
    host.failing_call = None;
    assert!(plan_for(&host, DEFAULT_CONFIG, Goal::Configured).is_empty());
}

#[test]
fn failed_start_keeps_files_and_explains_how_to_resume() {
    for broken in ["start holdfast.service", "wait"] {
        let mut host = FakeHost::fresh(Target::Live);
        host.failing_call = Some(broken.to_owned());
        let error = apply(&mut host, DEFAULT_CONFIG, Goal::Serving).expect_err(broken);
        let text = error.with_advice();
        assert!(matches!(error, ApplyError::PartlyDone(_)), "{text}");
        assert!(
            text.contains("Not done:") && text.contains("provision bootstrap"),
            "{text}"
        );
        host.failing_call = None;
        apply(&mut host, DEFAULT_CONFIG, Goal::Serving).expect("resumed run");
        assert_eq!(long_running(&host.active), long_running(&set(&UNITS)), "{broken}");
        let facts = host.service_ids().expect("ids");
        assert!(facts.is_some());
    }
}
