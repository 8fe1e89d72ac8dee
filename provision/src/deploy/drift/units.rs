//! Runs on a host: compares its units with its applied settings, and finds the files that change what they do.

use std::collections::BTreeSet;
use std::fs::DirEntry;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{Drift, DriftKind};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, TlsMode};
use crate::desired::state::{DesiredUnit, desired};
use crate::existing_etcd;
use crate::host::facts::unit_name;
use crate::host::records::state_file;
use crate::host::systemd::drop_in_origin::{self, Origin};
use crate::host::systemd::unit_files::{drop_in_names, drop_ins, in_load_path, split_name};
use crate::host::systemd::{UnitReport, unit_reports};
use crate::host::{HostError, Target};
use crate::pki::{self, Admission, CertDir};
use crate::{clock, paths};

pub(crate) fn find(spec: &Spec) -> Result<Vec<Drift>, CommandError> {
    let desired = desired(spec, "")?;
    let installed = Vec::from_iter(desired.files.iter().filter_map(|file| unit_name(&file.path)));
    let mut found = in_files(&Target::Live, &installed);

    if spec.tls.mode == TlsMode::ClusterCa {
        found.extend(exposed_keys(spec.tls.dir.as_path()));
    }

    let must_sign = match pki::admission(&CertDir::for_host(&spec.tls), spec, clock::unix_seconds()) {
        Ok(admission) => !matches!(admission, Admission::Closed),
        Err(error) => {
            found.push(Drift::unknown(format!(
                "it is unknown whether the host must sign certificates ({error})"
            )));
            false
        }
    };
    let names = Vec::from_iter(desired.units.iter().map(|unit| unit.name.to_owned()));
    for (unit, report) in desired.units.iter().zip(unit_reports(&names)?) {
        found.extend(in_state(unit, &report, unit.is_long_running() || must_sign));
    }
    Ok(found)
}

/// The keys in `tls.dir` that all users may read.
fn exposed_keys(dir: &Path) -> Vec<Drift> {
    let mut found = Vec::new();
    for dir in [dir, &dir.join("authority")] {
        let entries = match std::fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => entries,
            // The plan restores what is missing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return vec![Drift::unknown(format!("cannot list {} ({error})", dir.display()))],
        };
        for path in BTreeSet::from_iter(entries.iter().map(DirEntry::path)) {
            let is_key = path.extension().is_some_and(|extension| extension == "key");
            if is_key && path.metadata().is_ok_and(|file| file.mode() & 0o004 != 0) {
                let remedy = Hint::run("run there", shell_command!["chmod", "o=", path.display()]);
                let detail = format!("{} has a mode that lets all users read it", path.display());
                found.push(Drift::new(DriftKind::Edit, detail, [remedy]));
            }
        }
    }
    found
}

fn in_state(unit: &DesiredUnit, report: &UnitReport, must_run: bool) -> Option<Drift> {
    let (problem, verb): (&str, &[&str]) = if !unit.enabled {
        if !report.is_enabled && !report.is_active {
            return None;
        }
        ("is on, but the settings turn it off", &["disable", "--now"])
    } else if !report.is_enabled {
        ("is not enabled", &["enable", "--now"])
    } else if must_run && !report.is_active {
        ("is not running", &["start"])
    } else if report.sub_state == "frozen" {
        ("is frozen", &["thaw"])
    } else {
        return None;
    };
    let remedy = Hint::run("run there", shell_command!["systemctl"].args(verb).args([unit.name]));
    Some(Drift::new(
        DriftKind::Unit,
        format!("{} {problem}", unit.name),
        [remedy],
    ))
}

/// The files that mask, replace or extend the `units`, and the marker files.
fn in_files(target: &Target, units: &[&str]) -> Vec<Drift> {
    let mut found = Vec::from_iter(units.iter().flat_map(|unit| replacements(target, unit)));

    // A drop-in in `service.d` applies to all services, and is reported once.
    let (mut files, mut errors) = (BTreeSet::new(), BTreeSet::new());
    for unit in units {
        let mut names = drop_in_names(unit);
        names.push(split_name(unit).2.to_owned());
        for file in drop_ins(target, &names, |_, _| false) {
            match file {
                Ok(file) => files.insert(file),
                Err(error) => errors.insert(error.to_string()),
            };
        }
    }
    for (path, text) in &files {
        match of_drop_in(target, path, text) {
            Ok(drift) => found.extend(drift),
            Err(error) => found.push(Drift::unknown(format!("the origin of {path} is unknown ({error})"))),
        }
    }
    found.extend(errors.into_iter().map(Drift::unknown));

    if state_file::may_exist(&target.path(paths::DEFRAG_DISABLED)) {
        let detail = format!("{} turns the defragmentation off", paths::DEFRAG_DISABLED);
        let remedy = Hint::run("run there", shell_command!["rm", paths::DEFRAG_DISABLED]);
        found.push(Drift::new(DriftKind::Marker, detail, [remedy]));
    }
    found
}

/// The masks of a unit, and the files that take precedence over ours.
fn replacements(target: &Target, unit: &str) -> Vec<Drift> {
    let own = format!("{}/{unit}", paths::UNIT_DIR);
    let (mut found, mut precedes_own) = (Vec::new(), true);
    for path in in_load_path(&[unit.to_owned()], "") {
        precedes_own &= path != own;
        let file = target.path(&path);
        if file.read_link().is_ok_and(|link| link.as_os_str() == "/dev/null") {
            // A mask in place of our file has destroyed that.
            let restore = (path == own).then(|| Hint::text("then deploy the file"));
            let remedy = removal(&path).into_iter().chain(restore);
            found.push(Drift::new(DriftKind::Unit, format!("{path} masks {unit}"), remedy));
        } else if precedes_own && state_file::may_exist(&file) {
            found.push(Drift::new(
                DriftKind::Unit,
                format!("{path} replaces {unit}"),
                removal(&path),
            ));
        }
    }
    found
}

fn of_drop_in(target: &Target, path: &str, text: &str) -> Result<Option<Drift>, HostError> {
    if existing_etcd::is_own_drop_in(path, text) {
        return Ok(None);
    }
    Ok(match drop_in_origin::find(target, path, text)? {
        Origin::Intact => None,
        Origin::Edited(source) => {
            let detail = format!("the drop-in {path} of {source} was edited");
            let remedy = Hint::text(format!("restore it from {source}"));
            Some(Drift::new(DriftKind::DropIn, detail, [remedy]))
        }
        Origin::Manual => {
            let detail = format!("the drop-in {path} is from neither the image nor a package");

            // The server keeps the drop-in's effect until it starts again.
            let is_of_server = ["/holdfast.service.d/", "/service.d/"]
                .iter()
                .any(|dir| path.contains(dir));
            let restart = is_of_server.then(|| Hint::run("then", shell_command!["provision", "restart"]));
            Some(Drift::new(
                DriftKind::DropIn,
                detail,
                removal(path).into_iter().chain(restart),
            ))
        }
    })
}

fn removal(path: &str) -> [Hint; 2] {
    [
        Hint::run("run there", shell_command!["rm", path]),
        Hint::run("then", shell_command!["systemctl", "daemon-reload"]),
    ]
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const UNITS: [&str; 3] = ["holdfast.service", "holdfast-backup.service", "holdfast-backup.timer"];

    fn write(target: &Target, path: &str, text: &str) {
        let path = target.path(path);
        fs::create_dir_all(path.parent().expect("a directory")).expect("created");
        fs::write(path, text).expect("written");
    }

    fn kinds(target: &Target) -> Vec<DriftKind> {
        in_files(target, &UNITS).iter().map(|drift| drift.kind).collect()
    }

    #[test]
    fn each_file_that_changes_a_unit_is_reported_once() {
        let check = |path: &str, expected: &[DriftKind]| {
            let root = tempfile::tempdir().expect("a directory");
            let target = Target::Tree(root.path().to_owned());
            write(&target, path, "[Service]\nNice=1\n");
            assert_eq!(kinds(&target), expected, "{path}");
        };

        for dir in [
            "/etc/systemd/system",
            "/run/systemd/system",
            "/run/systemd/system.control",
            "/usr/lib/systemd/system",
        ] {
            for name in [
                "holdfast.service",
                "holdfast-backup.timer",
                "holdfast-.service",
                "service",
                "timer",
            ] {
                check(&format!("{dir}/{name}.d/own.conf"), &[DriftKind::DropIn]);
            }
            check(&format!("{dir}/ssh.service.d/own.conf"), &[]);
            check(&format!("{dir}/holdfast.service.d/own.conf.orig"), &[]);
        }
        check("/run/systemd/generator/service.d/own.conf", &[]);
        check("/etc/systemd/system.control/holdfast.service", &[DriftKind::Unit]);
        check("/etc/systemd/system/holdfast.service", &[]);
        check(paths::DEFRAG_DISABLED, &[DriftKind::Marker]);
        check(
            "/etc/systemd/system/holdfast.service.d/own.conf/unreadable",
            &[DriftKind::Unknown],
        );

        // The name of one of our own drop-ins is not enough.
        for name in ["10-adopted.conf", "40-data-move.conf", "50-program.conf"] {
            check(
                &format!("/etc/systemd/system/holdfast.service.d/{name}"),
                &[DriftKind::DropIn],
            );
        }
    }

    #[test]
    fn key_that_all_users_may_read_is_drift() {
        let root = tempfile::tempdir().expect("a directory");
        let target = Target::Tree(root.path().to_owned());
        assert_eq!(exposed_keys(root.path()), []);
        for (name, mode) in [
            ("/ca.crt", 0o644),
            ("/peer.key", 0o640),
            ("/server.key", 0o644),
            ("/authority/ca.key", 0o604),
        ] {
            write(&target, name, "");
            fs::set_permissions(target.path(name), fs::Permissions::from_mode(mode)).expect("changed");
        }
        assert_eq!(exposed_keys(root.path()).len(), 2);
    }

    #[test]
    fn drop_in_of_the_image_is_drift_only_after_an_edit() {
        let root = tempfile::tempdir().expect("a directory");
        let target = Target::Tree(root.path().to_owned());
        let path = "/etc/systemd/system/holdfast.service.d/proxy.conf";
        write(&target, path, "[Service]\nNice=1\n");
        let record = drop_in_origin::image_record(&target).expect("readable");
        write(&target, drop_in_origin::IMAGE_RECORD, &record);
        assert_eq!(kinds(&target), []);

        write(&target, path, "[Service]\nNice=2\n");
        assert_eq!(kinds(&target), [DriftKind::DropIn]);
        write(&target, drop_in_origin::IMAGE_RECORD, "{");
        assert_eq!(kinds(&target), [DriftKind::Unknown]);
    }

    #[test]
    fn image_of_release_0_5_0_has_brought_the_drop_ins_from_before_its_build() {
        let root = tempfile::tempdir().expect("a directory");
        let target = Target::Tree(root.path().to_owned());
        write(&target, "/etc/systemd/system/service.d/own.conf", "");
        write(
            &target,
            "/etc/os-release",
            "IMAGE_ID=own\nIMAGE_VERSION=99991231-000000\n",
        );
        assert_eq!(kinds(&target), []);
        write(
            &target,
            "/etc/os-release",
            "IMAGE_ID=own\nIMAGE_VERSION=20000101-000000\n",
        );
        assert_eq!(kinds(&target), [DriftKind::DropIn]);
    }

    #[test]
    fn unit_must_be_enabled_and_run_exactly_if_the_settings_say_so() {
        let check = |enabled, (is_enabled, is_active), must_run, expected: Option<&str>| {
            let report = UnitReport {
                is_enabled,
                is_active,
                ..UnitReport::default()
            };
            let drift = in_state(&DesiredUnit { name: "a", enabled }, &report, must_run);
            let remedy = drift.map(|drift| drift.remedy[0].to_string());
            assert_eq!(remedy, expected.map(|verb| format!("run there: systemctl {verb} a")));
        };
        check(true, (true, true), true, None);
        check(true, (false, true), true, Some("enable --now"));
        check(true, (true, false), true, Some("start"));
        check(true, (true, false), false, None);
        check(false, (false, false), true, None);
        check(false, (false, true), true, Some("disable --now"));
    }
}
