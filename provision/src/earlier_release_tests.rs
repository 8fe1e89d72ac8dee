//! Reads the settings, records and certificates that `tests/formats/freeze` has stored for each release. Each file needs a
//! reader. `tests/backups/formats.rs` opens the data and restores the backups.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::Value;

use crate::backup::catalog::recorded_incarnations;
use crate::backup::stored::Author;
use crate::backup::{UnixTime, last_drill};
use crate::checks::{baseline, newest_report};
use crate::cluster_file::ClusterFile;
use crate::cluster_file::history::{self, History};
use crate::config::{LeafRole, Spec, TlsMode};
use crate::deploy::SecretsDir;
use crate::host::RealHost;
use crate::host::clock::doubt::{CLOCK_RECORD, ClockRecord};
use crate::host::disk::data_origin::Location;
use crate::host::facts::recorded_state;
use crate::host::maintenance::last_run::archive_state;
use crate::host::maintenance::runs::last_runs;
use crate::host::records::commands::CommandRecord;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::invocation::arguments::{ConfigVersion, GlobalArguments};
use crate::invocation::prepare::{Configuration, WhenMissing, configuration};
use crate::paths;
use crate::pki::{
    ApplicationDir, ApplicationsRecord, CaCopy, CertDir, FileOwner, LeafCertificate, TokenStore, verify_key_pair,
};
use crate::survey::Ancestor;

/// Calls `check` with a directory that has the files of one release, for each release.
fn for_each_release(check: impl Fn(&Path)) {
    let fixtures = files_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats"));
    let mut count = 0;
    for reports in fixtures.iter().filter(|path| path.extension() == Some("tsv".as_ref())) {
        eprintln!("{}", reports.display());
        let dir = tempfile::tempdir().expect("temporary directory");
        let file = std::fs::File::open(reports.with_extension("tar.gz")).expect("an archive");
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(file));
        archive.unpack(dir.path()).expect("unpacked");
        check(dir.path());
        count += 1;
    }
    assert!(count >= 5, "releases are missing");
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let entry = entry.expect("an entry");
        if entry.file_type().expect("a type").is_dir() {
            files.extend(files_below(&entry.path()));
        } else {
            files.push(entry.path());
        }
    }
    files
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).expect("a text file")
}

struct FrozenHost(PathBuf);

impl FrozenHost {
    /// `None` for the host `default` of a release before 0.6.0.
    fn of(release: &Path, name: &str) -> Option<FrozenHost> {
        let dir = release.join(name);
        (name != "default" || dir.exists()).then_some(FrozenHost(dir))
    }

    fn path(&self, on_host: &str) -> PathBuf {
        self.0.join(on_host.trim_start_matches('/'))
    }

    /// The settings with which its jobs run after an upgrade.
    fn in_force(&self) -> Configuration {
        let global = GlobalArguments {
            root: Some(self.0.clone()),
            ..GlobalArguments::for_this_host(ConfigVersion::Applied)
        };
        configuration(&global, WhenMissing::Refuse).expect("valid settings")
    }

    fn pki(&self) -> CertDir {
        CertDir::new(&self.path(paths::PKI_DIR), FileOwner::current_user())
    }

    /// Checks the certificate at a time at which the host was running.
    fn verify(&self, leaf: &LeafCertificate, role: LeafRole, bundle: &Path) {
        let drill = last_drill(&self.path(paths::DRILL_VERDICT)).expect("a verdict");
        let trust = self.pki().trust().expect("readable").expect("a CA");
        let verified = leaf.verify(role, &trust, drill.expect("a drill").unix_seconds);
        verified.expect("a certificate of this CA");
        assert_eq!(text(bundle), text(&self.pki().bundle_path()));
    }
}

/// Asserts that `read` has every value of the JSON file, so that no key is ignored or replaced by a default.
#[track_caller]
fn assert_complete<T: Serialize, E: Debug>(file: &Path, read: Result<T, E>) {
    fn contains(read: &Value, stored: &Value) -> bool {
        match stored {
            Value::Object(keys) => keys.iter().all(|(key, value)| contains(&read[key], value)),
            Value::Array(items) => items.iter().enumerate().all(|(at, item)| contains(&read[at], item)),
            _ => read == stored,
        }
    }
    let read = serde_json::to_value(read.expect("a readable record")).expect("JSON");
    let stored: Value = serde_json::from_str(&text(file)).expect("JSON");
    assert!(contains(&read, &stored), "{}: {read} of {stored}", file.display());
}

/// `name` is relative to `/var/lib/provision`.
fn read_record(host: &FrozenHost, spec: &Spec, name: &str, file: &Path) {
    let dir = host.path(paths::MAINTENANCE_DIR);
    match name {
        "state.json" => assert_complete(file, recorded_state(&RealHost::open(Some(&host.0)).expect("a tree"))),
        "commands.json" => assert_complete(file, state_file::read::<Vec<CommandRecord>>(file)),
        // Only 0.6.0 has compared the unit with it.
        "last-start.json" => {}
        "deployments.json" => assert_complete(file, state_file::read::<History>(&host.path(history::PATH))),
        "maintenance/ancestor.json" => assert_complete(file, state_file::read::<Ancestor>(file)),
        "maintenance/archive.json" => assert_complete(file, archive_state(&host.path(paths::ARCHIVE_STATE))),
        "maintenance/archive-end.json" => assert_complete(file, state_file::read::<UnixTime>(file)),
        "maintenance/backup-runs.json" => assert_complete(file, last_runs(&host.path(paths::BACKUP_RUNS))),
        "maintenance/clock.json" => assert_complete(file, state_file::read::<ClockRecord>(&dir.join(CLOCK_RECORD))),
        "maintenance/defrag-runs.json" => assert_complete(file, last_runs(&host.path(paths::DEFRAG_RUNS))),
        "maintenance/file-systems.json" => assert_complete(file, state_file::read::<Vec<Location>>(file)),
        "maintenance/host-id" => assert_ne!(Author::of_host(spec, &dir).id, Author::of_host(spec, &host.0).id),
        "maintenance/incarnations.json" => assert_complete(file, recorded_incarnations(&dir)),
        "maintenance/last_drill.json" => assert_complete(file, last_drill(&host.path(paths::DRILL_VERDICT))),
        "maintenance/lock" => assert_eq!(text(file), ""),
        "maintenance/machine.json" => {
            // The test runs on another machine, so the recorded one is the origin of a move.
            let machine = Author::of_host(spec, &dir).machine.expect("a readable record");
            assert!(text(file).contains(&machine.moves.last().expect("a move").from));
        }
        "preflight/baseline.json" => assert!(baseline(file).expect("a baseline").sync.is_some()),
        _ if name.starts_with("preflight/0") => {
            let report = newest_report(&host.path(paths::PREFLIGHT_DIR)).expect("readable");
            assert!(!report.expect("a report").findings.is_empty());
        }
        _ => panic!("no reader for {}", file.display()),
    }
}

/// `name` is relative to `/etc/holdfast/pki`.
fn read_pki_file(host: &FrozenHost, spec: &Spec, name: &str, file: &Path) {
    let pki = host.pki();
    match name {
        "ca.crt" | "authority/ca.crt" | "authority/ca.key" => {
            let trust = pki.trust().expect("readable").expect("a CA");
            assert_eq!(trust.fingerprints(), [pki.authority().expect("a CA").fingerprint()]);
        }
        "authority/applications.json" => assert_complete(file, ApplicationsRecord::read(&pki)),
        "authority/tokens.json" => assert_complete(file, TokenStore::read(&pki)),
        "authority/lock" => assert_eq!(text(file), ""),
        "clock.json" => assert_complete(file, state_file::read::<ClockRecord>(&pki.path().join(CLOCK_RECORD))),
        _ => {
            let has_file = |role: &&LeafRole| pki.certificate_path(**role) == file || pki.key_path(**role) == file;
            let role = spec.tls.roles().iter().find(has_file);
            let role = *role.unwrap_or_else(|| panic!("no reader for {}", file.display()));
            let leaf = pki.leaf(role).expect("readable").expect("a certificate");
            host.verify(&leaf, role, &pki.bundle_path());
            assert!(pki.pair_matches(role), "{}", file.display());
        }
    }
}

/// `file` is in the directory of an application, which `host` has signed for.
fn read_application_file(host: &FrozenHost, file: &Path) {
    let application = ApplicationDir::open(file.parent().expect("a directory")).expect("readable");
    match file.file_name().and_then(|name| name.to_str()).expect("UTF-8") {
        "ca.crt" | "client.crt" | "client.key" => {
            let leaf = application.leaf().expect("a pair");
            host.verify(&leaf, LeafRole::Client, &file.with_file_name("ca.crt"));
        }
        "holdfast-client.json" => assert_complete(file, Ok::<_, ()>(application.settings)),
        // These are for other programs.
        ".gitignore" | "client.env" => {}
        _ => panic!("no reader for {}", file.display()),
    }
}

/// Whether another test reads the file, or `provision` never does.
fn is_read_elsewhere(on_host: &str) -> bool {
    let is_link_to_unit = on_host.contains(".target.wants/");
    let is_from_package = ["/90-holdfast.preset", "/conf.d/holdfast.conf"].map(|end| on_host.ends_with(end));
    let is_for_restore = [paths::DATA_DIR, paths::BACKUP_DIR, "/etc/credstore"].map(|dir| on_host.starts_with(dir));
    is_link_to_unit || is_from_package.contains(&true) || is_for_restore.contains(&true)
}

#[test]
fn every_file_of_a_frozen_host_is_read() {
    for_each_release(|release| {
        for name in ["open", "tls", "deployed", "default"] {
            let Some(host) = FrozenHost::of(release, name) else {
                continue;
            };
            let spec = host.in_force().spec;
            let state = recorded_state(&RealHost::open(Some(&host.0)).expect("a tree")).expect("a state");
            for file in files_below(&host.0) {
                let on_host = format!("/{}", file.strip_prefix(&host.0).expect("below").display());
                if let Some(name) = on_host.strip_prefix("/var/lib/provision/") {
                    read_record(&host, &spec, name, &file);
                } else if let Some(name) = on_host.strip_prefix("/etc/holdfast/pki/") {
                    read_pki_file(&host, &spec, name, &file);
                } else if on_host.starts_with(paths::CLIENTS_DIR) {
                    read_application_file(&host, &file);
                } else if file.ends_with(paths::CA_COPY_NAME) {
                    assert_complete(&file, state_file::read::<CaCopy>(&file));
                } else if !is_read_elsewhere(&on_host) {
                    let is_ours = state.wrote(&on_host, &Sha256Hex::of(text(&file).as_bytes()));
                    assert!(is_ours, "{} has no reader, or counts as edited", file.display());
                }
            }
        }
    });
}

#[test]
fn settings_of_a_frozen_host_keep_their_meaning() {
    let variables = |text: &str| -> BTreeMap<String, String> {
        let assignments = text.lines().filter(|line| line.starts_with("ETCD"));
        let pairs = assignments.filter_map(|line| line.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    };
    for_each_release(|release| {
        for (name, mode, recipients) in [
            ("open", TlsMode::Off, Some(0)),
            ("tls", TlsMode::ClusterCa, None),
            ("deployed", TlsMode::ClusterCa, Some(1)),
            ("default", TlsMode::ClusterCa, None),
        ] {
            let Some(host) = FrozenHost::of(release, name) else {
                continue;
            };
            let mut in_force = host.in_force();
            let spec = &in_force.spec;
            let remote = spec.backup.remote.as_ref();
            assert_eq!(spec.tls.mode, mode, "{name}");
            assert_eq!(remote.map(|remote| remote.encrypt_to.len()), recipients, "{name}");
            match name {
                "open" | "tls" => assert!(!spec.requires_users(), "{name} locks clients out"),
                "default" => assert!(spec.requires_users(), "{name} admits strangers"),
                _ => {}
            }

            // The server and the tools get the values that they had.
            let tree = RealHost::open(Some(&host.0)).expect("a tree");
            let files = in_force.desired(&tree).expect("rendered").files;
            for path in [paths::ENVIRONMENT_FILE, paths::CLUSTER_FILE, paths::CLIENT_FILE] {
                let rendered = files.iter().find(|file| file.path == path).expect("rendered");
                let today = variables(&rendered.content);
                let earlier = text(&host.path(path)).replace("LOG_FORMAT=\"text\"", "LOG_FORMAT=\"console\"");
                for (variable, value) in variables(&earlier) {
                    assert_eq!(today.get(&variable), Some(&value), "{name}: {variable} in {path}");
                }
            }

            // Only root can read the state, and most jobs do not run as root.
            let for_root = host.in_force().spec;
            std::fs::write(host.path(paths::STATE_FILE), "unreadable").expect("written");
            assert_eq!(host.in_force().spec, for_root, "{name}");
        }
    });
}

#[test]
fn every_file_of_a_frozen_operator_is_read() {
    for_each_release(|release| {
        let (host, dir) = (FrozenHost(release.join("deployed")), release.join("operator"));
        let cluster = ClusterFile::read(&dir.join("cluster.toml")).expect("a valid file");
        let secrets = SecretsDir::beside(&cluster.path);
        let state = recorded_state(&RealHost::open(Some(&host.0)).expect("a tree")).expect("a state");

        for file in files_below(&dir) {
            let name = file.strip_prefix(&dir).expect("below").to_str().expect("UTF-8");
            match name.trim_start_matches("cluster.secrets/") {
                "cluster.toml" => {
                    let history = state_file::read::<History>(&host.path(history::PATH)).expect("readable");
                    let deployed = history.expect("a history");
                    assert_eq!(deployed.last_finished().expect("a deployment").entries, cluster.entries);
                }
                "backup.key" | "s3.keys" => {
                    assert!(cluster.hosts[0].secret_files.iter().any(|secret| secret.from == file));
                }
                "ca.key" => assert_eq!(
                    secrets.ca().expect("readable").expect("a CA").fingerprint(),
                    host.pki().authority().expect("a CA").fingerprint()
                ),
                "cluster-id" => assert_eq!(
                    Some(secrets.cluster_id().expect("readable").expect("an ID")),
                    state.cluster.as_ref().expect("a cluster").cluster_id
                ),
                "client/ca.crt" | "client/client.crt" | "client/client.key" => {
                    let [certificate, key] = ["client.crt", "client.key"].map(|name| text(&file.with_file_name(name)));
                    verify_key_pair(&certificate, &key).expect("a pair");
                    let leaf = LeafCertificate::read(&certificate).expect("a certificate");
                    host.verify(&leaf, LeafRole::Client, &file.with_file_name("ca.crt"));
                }
                name if name.starts_with("clients/web/") => read_application_file(&host, &file),
                // These are for other programs.
                ".gitignore" | "client/client.env" => {}
                _ => panic!("no reader for {}", file.display()),
            }
        }
    });
}
