//! Finds configured files that a command in a terminal can read, but its unit cannot.
//!
//! A file for the bucket is a conflict, because every test by hand would pass and every scheduled backup would fail. The
//! others cause a warning.

use std::path::Path;

use nix::unistd::User;
use serde_json::json;

use super::sandbox::{is_hidden, is_replaced};
use crate::config::{AbsolutePath, KeySource, SecretSource, Spec};
use crate::desired::ARCHIVE_UNIT;
use crate::host::{Target, service_can_access, unit_drop_ins};
use crate::invocation::prepare::PreparedTarget;
use crate::output::{Output, StepStatus};
use crate::paths;
use crate::setup::plan::{Conflict, ConflictKind};

const BACKUP_UNIT: &str = "holdfast-backup.service";
const DRILL_UNIT: &str = "holdfast-backup-drill.service";
const METRICS_UNIT: &str = "holdfast-metrics.service";
const CERT_RENEW_UNIT: &str = "holdfast-cert-renew.service";

/// A configured path, and the enabled units that read it.
#[derive(Debug)]
struct ConfiguredFile<'a> {
    key: String,
    path: &'a Path,
    units: Vec<&'static str>,
}

impl ConfiguredFile<'_> {
    fn is_for_bucket(&self) -> bool {
        self.key.starts_with("backup.remote.")
    }
}

/// The files for the bucket that a unit cannot read. A missing one may still be copied to the host.
pub(crate) fn conflicts(spec: &Spec, target: &Target) -> Vec<Conflict> {
    let mut conflicts = Vec::new();
    for mut file in configured_files(spec).into_iter().filter(ConfiguredFile::is_for_bucket) {
        file.units.retain(|unit| !is_replaced(&unit_drop_ins(target, unit)));
        let ConfiguredFile { key, path, units } = file;
        let problem = if units.is_empty() {
            continue;
        } else if is_hidden(path) {
            format!(
                "which the sandbox of {} hides; move it, for example to /etc/holdfast",
                units.join(", ")
            )
        } else if *target == Target::Live && path.exists() && is_denied(path) {
            "which the user holdfast may not read; give it the group holdfast and the mode 0640".to_owned()
        } else {
            continue;
        };
        let path = path.display().to_string();
        let kind = ConflictKind::OutsideSandbox(format!("{key} names {path}, {problem}"));
        conflicts.push(Conflict { path, kind });
    }
    conflicts
}

/// Before the account exists, no file can have its group.
fn is_denied(path: &Path) -> bool {
    let has_account = User::from_name(paths::SERVICE_ACCOUNT).is_ok_and(|user| user.is_some());
    has_account && service_can_access("-r", path) == Some(false)
}

/// Prints one warning for each other hidden file.
pub(crate) fn warn(prepared: &PreparedTarget, output: &Output) {
    let files = hidden_files(&prepared.configuration.spec, &prepared.facts.target);
    for ConfiguredFile { key, path, units } in files.into_iter().filter(|file| !file.is_for_bucket()) {
        let text = format!(
            "{key} names {}, which the sandbox of {} hides; move it, for example to /etc/holdfast",
            path.display(),
            units.join(", ")
        );
        let facts = json!({ "key": key, "path": path, "units": units });
        output.log(StepStatus::Warning, "sandbox", &text, facts);
    }
}

fn hidden_files<'a>(spec: &'a Spec, target: &Target) -> Vec<ConfiguredFile<'a>> {
    let mut files = configured_files(spec);
    files.retain_mut(|file| {
        if !is_hidden(file.path) {
            return false;
        }
        file.units.retain(|unit| !is_replaced(&unit_drop_ins(target, unit)));
        !file.units.is_empty()
    });
    files
}

fn configured_files<'a>(spec: &'a Spec) -> Vec<ConfiguredFile<'a>> {
    let mut files = Vec::new();
    let mut add = |key: &str, path: Option<&'a AbsolutePath>, units: &[(&'static str, bool)]| {
        let enabled = units.iter().filter(|(_, is_enabled)| *is_enabled);
        files.extend(path.map(|path| ConfiguredFile {
            key: key.to_owned(),
            path: path.as_path(),
            units: enabled.map(|(unit, _)| *unit).collect(),
        }));
    };
    if let Some(remote) = &spec.backup.remote {
        let drill = (DRILL_UNIT, spec.drill.enabled);
        let all = [
            (BACKUP_UNIT, spec.backup.enabled),
            (ARCHIVE_UNIT, spec.backup.archive.enabled),
            drill,
        ];
        if let KeySource::Secret(source) = &remote.credentials {
            add("backup.remote.credentials", source.file(), &all);
        }
        add("backup.remote.ca_file", remote.ca_file.as_ref(), &all);
        let identity = remote.identity.as_ref().and_then(SecretSource::file);
        add("backup.remote.identity", identity, &[drill]);
    }
    let metrics = [(METRICS_UNIT, spec.alerts.textfile_dir.is_some())];
    for (role, path) in &spec.alerts.certificates {
        add(&format!("alerts.certificates.{role}"), Some(path), &metrics);
    }
    let renewal = [(CERT_RENEW_UNIT, spec.tls.is_renewed())];
    add("tls.kubeadm_dir", spec.tls.kubeadm_dir.as_ref(), &renewal);
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `drop_in` belongs to the drill's unit.
    #[track_caller]
    fn check(configuration: &str, drop_in: &str, expected: &[(&str, &[&str])]) {
        let root = tempfile::tempdir().expect("temporary directory");
        let dir = root.path().join(format!("etc/systemd/system/{DRILL_UNIT}.d"));
        std::fs::create_dir_all(&dir).expect("directory");
        std::fs::write(dir.join("own.conf"), drop_in).expect("file");
        let spec = crate::config::parse(configuration, None).expect("valid");
        let found = hidden_files(&spec, &Target::Tree(root.path().to_owned()));
        let found: Vec<_> = found.iter().map(|it| (it.key.as_str(), &it.units[..])).collect();
        assert_eq!(found, expected);
        let for_bucket = expected.iter().filter(|(key, _)| key.starts_with("backup.remote."));
        assert_eq!(
            conflicts(&spec, &Target::Tree(root.path().to_owned())).len(),
            for_bucket.count()
        );
    }

    fn bucket(keys: &str) -> String {
        format!(
            "[backup.remote]\nkind = 's3'\nendpoint = 'https://s3.example.net'\nbucket = 'b'\nencrypt_to = []\n{keys}\n"
        )
    }

    #[test]
    fn bucket_files_in_a_home_directory_are_reported() {
        let in_home = bucket("credentials = '/root/.aws/credentials'");
        let key = "backup.remote.credentials";
        check(&in_home, "", &[(key, &[BACKUP_UNIT, ARCHIVE_UNIT, DRILL_UNIT])]);
        check(
            &in_home,
            "ProtectHome=read-only",
            &[(key, &[BACKUP_UNIT, ARCHIVE_UNIT])],
        );
        check(&bucket("credentials = '/etc/holdfast/s3'"), "", &[]);
        check(
            &bucket("credentials = 'credential:s3'\nca_file = '/tmp/ca'\nidentity = '/home/ann/key'"),
            "",
            &[
                ("backup.remote.ca_file", &[BACKUP_UNIT, ARCHIVE_UNIT, DRILL_UNIT]),
                ("backup.remote.identity", &[DRILL_UNIT]),
            ],
        );
    }

    #[test]
    fn only_files_of_enabled_units_are_reported() {
        let watched = "[alerts]\ncertificates = { app = '/home/app/tls.crt' }\n";
        check(watched, "", &[]);
        let exported = format!("{watched}textfile_dir = '/var/lib/node-exporter'\n");
        check(&exported, "", &[("alerts.certificates.app", &[METRICS_UNIT])]);
    }
}
