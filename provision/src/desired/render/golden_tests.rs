//! Compares whole rendered trees with `provision/tests/golden`, and verifies every unit with systemd.
//!
//! Only the base case has a whole tree. The directory of another case has the files that differ from the base.
//! `provision/tests/golden-differences` lists the files that a case lacks, and those that it shares with an earlier
//! case other than the base. No expected file is therefore stored twice.
//!
//! After an intended change: `UPDATE_GOLDEN=1 cargo test -p provision golden`, then read the diff.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use holdfast_tests::tools::{EtcdVersion, etcd_program};
use provision_base::subprocess::Subprocess;

use super::quoting_tests::content;
use super::{commented_out_config, init_config};
use crate::config::{self, ClusterRecord, Profile, Spec, StartMode};
use crate::desired::{DesiredState, FileRole, desired, desired_for};
use crate::host::Target;
use crate::host::facts::{Facts, unit_name};
use crate::host::fake::FakeHost;
use crate::paths;
use crate::setup::plan::{Goal, PlanOptions, plan};

/// The case that the others are compared with. It must be the first one.
const BASE: &str = "prod";
const CASES: [&str; 5] = [BASE, "dev", "full", "tls", "tls-files"];
/// Further cases, whose sandboxes are not rated.
const CLUSTER_CASES: [&str; 12] = [
    "fleet",
    "join",
    "join-known",
    "kubeadm",
    "srv",
    "srv-tls",
    "static-five",
    "static-four",
    "static-one",
    "static-served",
    "static-six",
    "static-three",
];
/// The highest exposure score allowed for the server's unit. systemd expects the score times ten, so this requires 2.0
/// or better.
const EXPOSURE_MAX: &str = "--threshold=20";
/// The limit for a unit that runs as root, which alone costs 0.4.
const ROOT_EXPOSURE_MAX: &str = "--threshold=21";

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn render(case: &str) -> DesiredState {
    let text = std::fs::read_to_string(golden().join(case).join("config.toml")).expect("a case");
    let mut spec = config::parse(&text, None).expect("a good configuration");
    spec.start = StartMode::from_record(record(case).as_ref(), &spec);
    desired(&spec, &text).expect("rendered")
}

/// The cluster record of the host in a case.
fn record(case: &str) -> Option<ClusterRecord> {
    let bytes = std::fs::read(golden().join(case).join("record.json")).ok()?;
    Some(serde_json::from_slice(&bytes).expect("a record"))
}

fn all_cases() -> impl Iterator<Item = &'static str> {
    CASES.into_iter().chain(CLUSTER_CASES)
}

/// The rendered files of a case and its plan for a fresh host, by their paths in the case's directory.
fn outputs(case: &str) -> BTreeMap<String, String> {
    let desired = render(case);
    let facts = Facts::gather(&FakeHost::fresh(Target::Live), &desired).expect("facts");
    let steps: Vec<String> = plan(&desired, &facts, &PlanOptions::for_test(Goal::Serving))
        .steps
        .iter()
        .map(|step| format!("{:<8} {step}\n", step.phase().name(false)))
        .collect();
    desired
        .files
        .into_iter()
        .filter(|file| file.role != FileRole::Configuration)
        // The dashboard is identical to its template, so it needs no golden file.
        .filter(|file| file.path != paths::DASHBOARD_FILE)
        .map(|file| (format!("tree{}", file.path), file.content))
        .chain([("plan".to_owned(), steps.concat())])
        .collect()
}

/// The distinct outputs of all cases, by their paths below the golden directory, and the list of the other differences
/// from the base.
fn outputs_as_differences() -> (BTreeMap<String, String>, String) {
    let base = outputs(BASE);
    let mut files = BTreeMap::new();
    let mut first_case_with = BTreeMap::new();
    let mut differences = String::new();
    for case in all_cases() {
        let outputs = outputs(case);
        for path in base.keys().filter(|path| !outputs.contains_key(*path)) {
            differences += &format!("{case}/{path}: absent\n");
        }
        for (path, content) in outputs {
            let first = *first_case_with.entry((path.clone(), content.clone())).or_insert(case);
            if first == case {
                files.insert(format!("/{case}/{path}"), content);
            } else if first != BASE {
                differences += &format!("{case}/{path}: as in {first}\n");
            }
        }
    }
    (files, differences)
}

#[test]
fn rendered_trees_and_plans_match_golden() {
    let (rendered, differences) = outputs_as_differences();
    let is_output = |path: &str| path.contains("/tree/") || path.ends_with("/plan");
    golden::check_tree(&golden(), &rendered, is_output);
    golden::check_file(&golden().join("../golden-differences"), &differences);
}

#[test]
fn rendered_flags_are_those_of_the_table() {
    let mut rendered = BTreeSet::new();
    for file in all_cases()
        .flat_map(|case| render(case).files)
        .filter(|file| file.path.ends_with(".env"))
    {
        // The lines after this marker come from the `[server]` section itself.
        let lines = file.content.lines().take_while(|line| !line.contains("[server]"));
        rendered.extend(lines.filter_map(|line| config::flag_of_variable(line.split_once('=')?.0)));
    }
    let listed = config::SERVER_FLAGS
        .iter()
        .map(|flag| flag.name)
        .chain(["nospace-auto-disarm"])
        .map(str::to_owned)
        .collect();
    assert_eq!(rendered, listed);
}

/// Together with the golden cases, these have each form of value that the environment files can have.
const FURTHER_SETTINGS: [&str; 4] = [
    "clients = [{ name = 'web', write = ['/web/'], budget = '1MiB' }, { name = 'k8s', kubernetes = true }]",
    "log = { level = 'debug', format = 'json' }\nstorage.compaction = { mode = 'revision', revisions = 1 }\n\
     timing = { heartbeat = '10s', election = '50s' }\nlimits = { request = '1B', operations_per_txn = 1 }",
    "log = { level = 'warn', format = 'text' }\nstorage.compaction.mode = 'off'\nlisten.metrics = []\n\
     tls.mode = 'files'\nlisten.client = ['https://[::]:2379']\nlisten.peer = ['https://0.0.0.0:2380']",
    "log.level = 'error'\nstorage.compaction.retention = '1500ms'\ntiming = { heartbeat = '1ms', election = '5ms' }",
];

/// etcd validates its settings before it opens its data directory, which is a file here. So it needs no port.
#[test]
#[ignore = "needs etcd"]
fn etcd_accepts_the_environment_files() {
    prerequisites::require!(EtcdVersion::V3_5, EtcdVersion::V3_6, EtcdVersion::V3_7);
    let of_case = |case| std::fs::read_to_string(golden().join(case).join("config.toml")).expect("a case");
    let file = tempfile::NamedTempFile::new().expect("temporary file");

    for text in all_cases().map(of_case).chain(FURTHER_SETTINGS.map(str::to_owned)) {
        let mut spec = config::parse(&text, None).expect(&text);
        // Such a value only tests the quoting, and holdfast refuses it too.
        spec.flags.retain(|_, value| !value.contains('"'));
        let desired = desired(&spec, &text).and_then(|desired| desired.with_host_name(&spec, "db-1"));
        let desired = desired.expect("rendered");
        let files = [paths::CLUSTER_FILE, paths::ENVIRONMENT_FILE].map(|path| content(&desired, path));
        let script = format!("set -a\n{}\nETCD_DATA_DIR=$1 exec \"$0\" 2>&1", files.concat());

        for version in EtcdVersion::MIXED_CLUSTER_VERSIONS {
            let shell = Subprocess::new("sh").args(["-c", &script]);
            let etcd = shell.arg(etcd_program(version, "etcd")).arg(file.path());
            let log = etcd.run_unchecked().expect("etcd has run").text();
            assert!(
                log.contains("failed to list data directory"),
                "{version:?}\n{text}\n{log}"
            );
        }
    }
}

#[test]
fn environment_files_of_a_host_have_its_name_where_the_unit_has_a_pattern() {
    let check = |text: &str, expected: &[&str]| {
        let spec = config::parse(text, None).expect("valid");
        let desired = desired_for(text).with_host_name(&spec, "db-1").expect("rendered");
        let lines = content(&desired, paths::CLUSTER_FILE).lines();
        assert_eq!(
            Vec::from_iter(lines.filter(|line| line.starts_with("ETCD_ADVERTISE"))),
            expected
        );
    };
    let urls = r#"ETCD_ADVERTISE_CLIENT_URLS="https://db-1:2379""#;
    check("", &[]);
    check(
        FURTHER_SETTINGS[0],
        &[urls, r#"ETCD_ADVERTISE_ADDRESS_FOR="https://db-1""#],
    );
    check(FURTHER_SETTINGS[2], &[urls]);
}

#[test]
fn operator_notes_match_golden() {
    let notes: Vec<String> = all_cases()
        .map(|case| {
            let text = std::fs::read_to_string(golden().join(case).join("config.toml"));
            let spec = config::parse(&text.expect("a case"), None).expect("good");
            format!("{case}: {:?}\n", spec.notes)
        })
        .collect();
    golden::check_file(&golden().join("../golden-notes"), &notes.concat());
}

#[test]
fn test_cases_and_golden_dirs_have_the_same_names() {
    let entries = std::fs::read_dir(golden()).expect("golden trees");
    let mut dirs: Vec<String> = entries
        .map(|entry| entry.expect("entry").file_name().display().to_string())
        .collect();
    dirs.sort();
    let mut cases: Vec<String> = all_cases().map(str::to_owned).collect();
    cases.sort();
    assert_eq!(dirs, cases);
}

/// No golden case has the units of these settings.
pub(super) const BUCKET_WITHOUT_ARCHIVE: &str = "[backup]\narchive.enabled = false\n[backup.remote]\nkind = \"s3\"\n\
    bucket = \"backups\"\nendpoint = \"https://s3.example.net\"\ncredentials = \"credential:s3\"\nencrypt_to = []\n";

#[test]
fn every_template_is_rendered() {
    let templates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../templates");
    // The second case adds the files for the cluster's own CA, the third the log archive and OS updates.
    let mut rendered: Vec<String> = ["prod", "tls", "full"]
        .map(render)
        .into_iter()
        .flat_map(|desired| desired.files)
        .map(|file| file.path)
        .collect();
    rendered.extend(
        crate::desired::desired_for(BUCKET_WITHOUT_ARCHIVE)
            .files
            .into_iter()
            .map(|file| file.path),
    );
    // `provision update-os` writes this unit for a single boot.
    rendered.push(format!("{}/holdfast-reboot-unlock.service", paths::UNIT_DIR));
    // `provision pki renew-client` writes these on an application's host.
    rendered.extend(["service", "timer"].map(|kind| format!("{}/holdfast-client-renew.{kind}", paths::UNIT_DIR)));
    // `provision deploy` writes this one beside the cluster's file.
    rendered.push("/monitoring/scrape.yml".to_owned());
    rendered.sort();
    rendered.dedup();
    // A mount unit is named after its directory, so only the unit for the default directory matches the template's
    // name.
    rendered.retain(|path| !path.ends_with(".mount") || path.ends_with("/var-lib-holdfast.mount"));
    // Only the packages install the schemas.
    let mut files = golden::read_tree(&templates);
    files.retain(|path, _| !path.starts_with(provision_base::schema::INSTALLED_DIR));
    assert_eq!(Vec::from_iter(files.into_keys()), rendered);
}

#[test]
fn generated_config_equals_defaults() {
    for profile in [Profile::Dev, Profile::Prod] {
        let text = init_config(profile).expect("rendered");
        assert_eq!(config::parse(&text, None), Ok(Spec::defaults(profile)), "{text}");
        let outlined = commented_out_config(Some(profile)).expect("rendered");
        assert_eq!(config::parse(&outlined, None), Ok(Spec::defaults(profile)));
        let values = outlined.lines().filter(|line| line.contains(" = "));
        assert_eq!(values.filter(|line| !line.starts_with('#')).count(), 2);
    }
}

/// A directory with all units of a case. The units' programs are replaced with programs that exist, because systemd
/// checks for them.
fn units(case: &str) -> (tempfile::TempDir, Vec<PathBuf>) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut paths = Vec::new();
    for file in render(case).files {
        if let Some(name) = unit_name(&file.path) {
            let path = dir.path().join(name);
            let content = file
                .content
                .replace(paths::SERVER_BINARY, "/bin/true")
                .replace("/usr/bin/provision", "/bin/true");
            std::fs::write(&path, content).expect("unit");
            paths.push(path);
        }
    }
    let renewal = match case {
        "dev" | "prod" | "tls" | "fleet" => 3,
        "kubeadm" => 2,
        _ => 0,
    };
    let data_disk = if ["tls", "full", "fleet"].contains(&case) { 2 } else { 0 };
    let archive = 2 * usize::from(paths.iter().any(|path| path.ends_with(crate::desired::ARCHIVE_UNIT)));
    let os_update = 2 * usize::from(case == "full");
    let read_only_login = 2 * usize::from(case == "full");
    let expected = 18 + renewal + data_disk + archive + os_update + read_only_login;
    assert_eq!(paths.len(), expected, "server, services, timers");
    (dir, paths)
}

#[test]
#[ignore = "needs systemd-analyze"]
fn units_pass_systemd_analyze_verify() {
    prerequisites::require!(prerequisites::Need::Flag("systemd-analyze", "--recursive-errors"));
    for case in all_cases() {
        let (_dir, paths) = units(case);
        let finished = Subprocess::new("systemd-analyze")
            .args(["verify", "--man=no", "--recursive-errors=no"])
            .args(paths)
            .run_unchecked()
            .expect("systemd-analyze must be installed");
        assert_eq!(
            (finished.status.code(), finished.message().as_str()),
            (Some(0), ""),
            "{case}"
        );
    }
}

#[test]
#[ignore = "needs systemd-analyze"]
fn services_stay_within_systemd_analyze_security_exposure_limit() {
    prerequisites::require!(prerequisites::Need::Flag("systemd-analyze", "--offline"));
    for case in CASES {
        let (_dir, paths) = units(case);
        for path in paths
            .iter()
            .filter(|path| path.extension().is_some_and(|e| e == "service"))
            // Packages may change any part of the host, so their installation has no sandbox.
            .filter(|path| !path.ends_with("holdfast-os-update.service"))
            // A sandbox would change what the checks of a read-only plan see.
            .filter(|path| !path.ends_with("holdfast-plan.service"))
            // A replacement or a reload may write every file that `provision apply` does.
            .filter(|path| !path.ends_with("holdfast-repair.service") && !path.ends_with("holdfast-reload.service"))
        {
            let has_user = std::fs::read_to_string(path).expect("a unit").contains("\nUser=");
            let threshold = if has_user { EXPOSURE_MAX } else { ROOT_EXPOSURE_MAX };
            let finished = Subprocess::new("systemd-analyze")
                .args(["security", "--offline=true", threshold, "--no-pager"])
                .arg(path)
                .run_unchecked()
                .expect("systemd-analyze must be installed");
            assert_eq!(
                finished.status.code(),
                Some(0),
                "{case} {}: {}",
                path.display(),
                finished.message()
            );
        }
    }
}

/// A hardened kernel refuses new namespaces with ENOSPC, and systemd then fails the unit. Without capabilities, and with
/// the filter of system calls, these options would add little.
#[test]
fn units_need_only_mount_namespaces() {
    let options = [
        "PrivateUsers=",
        "PrivateNetwork=",
        "PrivateIPC=",
        "PrivatePIDs=",
        "ProtectHostname=",
    ];
    let templates = golden::read_tree(&golden().join("../../../templates/etc/systemd"));
    assert!(templates.contains_key("/system/holdfast.service"));
    for (path, text) in templates {
        assert_eq!(options.iter().find(|option| text.contains(**option)), None, "{path}");
    }
}

/// If the server of an image started automatically, two hosts would create two clusters.
#[test]
fn cluster_image_enables_no_unit_and_sets_no_initial_cluster() {
    let text = std::fs::read_to_string(golden().join("../../../images/cluster/image.toml")).expect("a description");
    let desired = desired_for(text.split_once("[settings]").expect("settings").1);
    assert!(desired.units.iter().all(|unit| !unit.enabled));
    let cluster_env = content(&desired, paths::CLUSTER_FILE);
    assert!(
        cluster_env.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""),
        "{cluster_env}"
    );
    assert!(!cluster_env.contains("ETCD_INITIAL_CLUSTER="), "{cluster_env}");
}

/// Checks that values that need quoting are quoted.
#[test]
fn spaces_and_percent_signs_are_quoted() {
    let desired = render("full");
    let environment = content(&desired, paths::ENVIRONMENT_FILE);
    assert!(
        environment.contains("ETCD_DATA_DIR=\"/srv/data 100%/holdfast\"\n"),
        "{environment}"
    );
    let unit = content(&desired, "/etc/systemd/system/holdfast.service");
    assert!(
        unit.contains("ReadWritePaths=\"-/srv/data 100%%/holdfast\"\n"),
        "{unit}"
    );
    assert!(
        unit.contains("ETCD_ADVERTISE_CLIENT_URLS=http://%H:12379,http://127.0.0.1:12378"),
        "{unit}"
    );
}

/// No time zone changes between 04:00 and 22:00.
#[test]
fn default_schedules_are_safe_from_summer_time() {
    let desired = crate::desired::state::desired_for("os_updates.enabled = true");
    let client_timer = include_str!("../../../../templates/etc/systemd/system/holdfast-client-renew.timer");
    let files = desired.files.iter().map(|file| file.content.as_str());
    let lines = files.chain([client_timer]).flat_map(str::lines);
    let schedules = Vec::from_iter(lines.filter_map(|line| line.strip_prefix("OnCalendar=")));

    assert!(schedules.len() >= 9, "{schedules:?}");
    for schedule in schedules {
        let time = schedule.rsplit(' ').next().expect("a word");
        assert!(time == "UTC" || ("04:00".."22:00").contains(&time), "{schedule}");
    }
}
