//! The fixes of `check --fix`: kernel settings in `/proc` and `/sys`, and systemd's time service. The previous values
//! are recorded before anything is written, so that all fixes can be undone.
//!
//! Some things are deliberately never changed: swap (without swap, a host that is short of memory would run out of
//! memory), file systems, firewalls, and anything that belongs to other software.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::path::{Path, PathBuf};

use provision_base::subprocess::Subprocess;
use serde::{Deserialize, Serialize};

use super::evaluate::{LOW_LATENCY_SCHEDULERS, SLOW_GOVERNORS};
use super::finding::{Finding, Verdict};
use super::measure::Measurements;
use crate::config::{CheckId, Spec};
use crate::host::clock::sync::ClockSync;
use crate::host::records::state_file;
use crate::host::{HostError, Ownership, file_error, remove_if_present, replace_file};
use crate::paths;

const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
const FILES_MAX: &str = "/proc/sys/fs/nr_open";
/// An I/O scheduler that neither delays requests nor starves readers.
const DEADLINE_SCHEDULER: &str = "mq-deadline";

/// One change to the host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fix {
    /// A value written to a kernel file, now and at every boot.
    Setting {
        check: String,
        file: String,
        from: String,
        to: String,
    },
    /// Enables systemd's time service.
    TimeService,
}

impl fmt::Display for Fix {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fix::Setting { file, from, to, .. } => {
                write!(formatter, "{file}: {to} instead of {from}, now and at every boot")
            }
            Fix::TimeService => formatter.write_str("timedatectl set-ntp true"),
        }
    }
}

impl Fix {
    /// The name of the check that requires this fix.
    pub(crate) fn check(&self) -> &str {
        match self {
            Fix::Setting { check, .. } => check,
            Fix::TimeService => CheckId::ClockSync.name(),
        }
    }
}

/// The available fixes for `findings`. Checks that the operator overrides are not fixed.
pub(crate) fn fixes(spec: &Spec, measured: &Measurements, findings: &[Finding]) -> Vec<Fix> {
    let is_bad = |id| {
        let bad = |finding: &Finding| matches!(finding.verdict, Verdict::Warn | Verdict::Fail);
        findings.iter().any(|finding| finding.id == id && bad(finding))
    };
    let setting = |id: CheckId, file: &str, from: &str, to: &str| Fix::Setting {
        check: id.name().to_owned(),
        file: file.to_owned(),
        from: from.to_owned(),
        to: to.to_owned(),
    };
    let machine = &measured.machine;
    let mut fixes = Vec::new();
    if is_bad(CheckId::DiskScheduler) {
        let storages = measured
            .wal_storage
            .iter()
            .chain(measured.data_storage.iter().flatten());
        // The log and the database may share a disk.
        let leaves: BTreeMap<_, _> = storages
            .flat_map(|storage| &storage.leaves)
            .map(|leaf| (&leaf.name, leaf))
            .collect();
        for leaf in leaves.into_values() {
            let Some(scheduler) = &leaf.scheduler else {
                continue;
            };
            let is_offered = scheduler.available.iter().any(|value| value == DEADLINE_SCHEDULER);
            if is_offered && !LOW_LATENCY_SCHEDULERS.contains(&scheduler.active.as_str()) {
                let file = format!("/sys/block/{}/queue/scheduler", leaf.name);
                fixes.push(setting(
                    CheckId::DiskScheduler,
                    &file,
                    &scheduler.active,
                    DEADLINE_SCHEDULER,
                ));
            }
        }
    }
    if is_bad(CheckId::MemoryHugePages)
        && let Some(value) = &machine.huge_pages
    {
        let id = CheckId::MemoryHugePages;
        fixes.push(setting(id, HUGE_PAGES, value, "madvise"));
    }
    if is_bad(CheckId::CpuGovernor) {
        let slow = machine
            .governors
            .iter()
            .filter(|(_, value)| SLOW_GOVERNORS.contains(&value.as_str()));
        fixes.extend(slow.map(|(file, value)| setting(CheckId::CpuGovernor, file, value, "performance")));
    }
    if is_bad(CheckId::LimitNofile)
        && let Some(kernel) = machine.nofile_max
        && kernel < spec.resources.nofile
    {
        let (from, to) = (kernel.to_string(), spec.resources.nofile.to_string());
        fixes.push(setting(CheckId::LimitNofile, FILES_MAX, &from, &to));
    }
    let can_keep_time = machine
        .time_service
        .is_some_and(|service| service.is_installed && !service.is_enabled);
    if is_bad(CheckId::ClockSync) && measured.clock == ClockSync::NotSynchronised && can_keep_time {
        fixes.push(Fix::TimeService);
    }
    fixes
}

/// Every fix that was applied on this host and can be undone.
///
/// # Errors
/// When the record of the fixes cannot be read.
pub(crate) fn recorded_fixes(root: &Path) -> Result<Vec<Fix>, HostError> {
    let path = under_root(root, paths::FIXES_STATE);
    Ok(state_file::read(&path)?.unwrap_or_default())
}

/// Applies the fixes in three steps: records the previous values, writes the file that sets the new values at every
/// boot, then sets the values in the running kernel. `root` is `/` except in tests. After an interruption, the next run
/// completes the work.
///
/// # Errors
/// When a file cannot be written.
pub(crate) fn apply_fixes(root: &Path, fixes: &[Fix]) -> Result<(), HostError> {
    let mut all = recorded_fixes(root)?;
    for fix in fixes {
        match all.iter_mut().find(|known| is_same(known, fix)) {
            // Keep the originally recorded value, so that an undo restores it.
            Some(Fix::Setting { to, .. }) => {
                if let Fix::Setting { to: wanted, .. } = fix {
                    to.clone_from(wanted);
                }
            }
            Some(Fix::TimeService) => {}
            None => all.push(fix.clone()),
        }
    }
    let record = serde_json::to_vec_pretty(&all).expect("strings always serialize");
    write(root, paths::FIXES_STATE, &record)?;
    write(root, paths::FIXES_TMPFILES, tmpfiles_config(&all).as_bytes())?;
    for fix in fixes {
        match fix {
            Fix::Setting { file, to, .. } => write_setting(root, file, to)?,
            Fix::TimeService => set_ntp("true")?,
        }
    }
    Ok(())
}

/// Undoes everything that [`apply_fixes`] did. Settings that were changed since are left alone and returned.
///
/// # Errors
/// When a file cannot be written.
pub(crate) fn undo_fixes(root: &Path) -> Result<Vec<Fix>, HostError> {
    let mut left_alone = Vec::new();
    for fix in recorded_fixes(root)? {
        match &fix {
            Fix::Setting { file, from, to, .. } => match read_setting(root, file) {
                Some(value) if value == *to => write_setting(root, file, from)?,
                Some(value) if value == *from => {}
                _ => left_alone.push(fix),
            },
            Fix::TimeService => set_ntp("false")?,
        }
    }
    for path in [paths::FIXES_TMPFILES, paths::FIXES_STATE] {
        let path = under_root(root, path);
        remove_if_present(&path)?;
    }
    Ok(left_alone)
}

fn is_same(left: &Fix, right: &Fix) -> bool {
    match (left, right) {
        (Fix::Setting { file, .. }, Fix::Setting { file: other, .. }) => file == other,
        (Fix::TimeService, Fix::TimeService) => true,
        _ => false,
    }
}

/// Lines for systemd-tmpfiles, which writes them at every boot. The paths contain neither blanks nor quotes.
fn tmpfiles_config(fixes: &[Fix]) -> String {
    let mut text = "\
# Written by provision check --fix; provision check --fix=undo restores the previous values.
"
    .to_owned();
    for fix in fixes {
        if let Fix::Setting { file, to, .. } = fix {
            text.push_str(&format!("w {file} - - - - {to}\n"));
        }
    }
    text
}

fn write_setting(root: &Path, file: &str, value: &str) -> Result<(), HostError> {
    let path = under_root(root, file);
    // Files in `/proc` and `/sys` cannot be created, so only open an existing file.
    std::fs::OpenOptions::new()
        .write(true)
        .truncate(true)
        .open(&path)
        .and_then(|mut file| file.write_all(value.as_bytes()))
        .map_err(file_error("write", path.display()))
}

/// Reads a kernel setting, which is either a single word or a list such as `always [madvise] never`.
fn read_setting(root: &Path, file: &str) -> Option<String> {
    let text = std::fs::read_to_string(under_root(root, file)).ok()?;
    let value = match text.split_once('[') {
        Some((_, rest)) => rest.split(']').next()?,
        None => text.trim(),
    };
    Some(value.to_owned())
}

fn set_ntp(value: &'static str) -> Result<(), HostError> {
    Subprocess::new("timedatectl").args(["set-ntp", value]).run()?;
    Ok(())
}

fn write(root: &Path, path: &str, content: &[u8]) -> Result<(), HostError> {
    let path = under_root(root, path);
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    }
    replace_file(&path, content, Ownership::current_user(0o644))
}

fn under_root(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::super::evaluate::evaluate;
    use super::super::evaluate::tests::healthy_host;
    use super::super::machine::TimeService;
    use super::*;
    use crate::config::Profile;
    use crate::host::disk::device::{LeafDevice, LeafKind, Scheduler};

    fn proposed_fixes(config: &str, change: impl FnOnce(&mut Measurements)) -> Vec<String> {
        let spec = crate::config::parse(config, Some(Profile::Prod)).expect("configuration");
        let mut measured = healthy_host();
        change(&mut measured);
        let findings = evaluate(&spec, &measured);
        let fixes = fixes(&spec, &measured, &findings);
        fixes.iter().map(Fix::to_string).collect()
    }

    fn with_scheduler(offered: &[&str]) -> impl FnOnce(&mut Measurements) {
        let offered = offered.iter().map(|value| (*value).to_owned()).collect();
        move |measured| {
            measured.wal_storage.as_mut().expect("storage").leaves = vec![LeafDevice {
                name: "sda".to_owned(),
                kind: LeafKind::LocalSsd,
                evidence: String::new(),
                scheduler: Some(Scheduler {
                    active: "bfq".to_owned(),
                    available: offered,
                }),
            }];
        }
    }

    #[test]
    fn passed_or_skipped_checks_get_no_fix() {
        assert_eq!(proposed_fixes("", |_| {}), [""; 0]);
        let always = |m: &mut Measurements| m.machine.huge_pages = Some("always".to_owned());
        assert_eq!(
            proposed_fixes("", always),
            ["/sys/kernel/mm/transparent_hugepage/enabled: madvise instead of always, now and at every boot"]
        );
        let skip = "[preflight]\nskip = [{ name = \"mem.thp\", reason = \"measured\" }]\n";
        assert_eq!(proposed_fixes(skip, always), [""; 0]);
    }

    #[test]
    fn scheduler_of_data_disk_is_fixed_once() {
        for is_shared_with_log in [false, true] {
            let fixes = proposed_fixes("", |measured| {
                let healthy = measured.wal_storage.clone();
                with_scheduler(&["mq-deadline", "bfq"])(measured);
                measured.data_storage = Some(measured.wal_storage.clone());
                if !is_shared_with_log {
                    measured.wal_storage = healthy;
                }
            });
            let expected = "/sys/block/sda/queue/scheduler: mq-deadline instead of bfq, now and at every boot";
            assert_eq!(fixes, [expected]);
        }
    }

    #[test]
    fn every_fixable_check_gets_a_fix() {
        let assert_one_fix = |fixes: Vec<String>, start: &str| {
            assert_eq!(fixes.len(), 1, "{fixes:?}");
            assert!(fixes[0].starts_with(start), "{fixes:?}");
        };
        assert_one_fix(
            proposed_fixes("", with_scheduler(&["none", "mq-deadline", "bfq"])),
            "/sys/block/sda/queue/scheduler: mq-deadline instead of bfq",
        );
        let no_deadline = with_scheduler(&["none", "bfq"]);
        assert_eq!(proposed_fixes("", no_deadline), [""; 0]);

        let fixes = proposed_fixes("", |m| {
            let one = |name: &str, value: &str| (format!("/sys/{name}"), value.to_owned());
            m.machine.governors = BTreeMap::from([one("a", "powersave"), one("b", "performance")]);
        });
        assert_one_fix(fixes, "/sys/a: performance instead of powersave");

        let fixes = proposed_fixes("", |m| m.machine.nofile_max = Some(65_000));
        assert_one_fix(fixes, "/proc/sys/fs/nr_open: 1048576 instead of 65000");
        let few = "[resources]\nnofile = 4000\n";
        assert_eq!(
            proposed_fixes(few, |_| {}),
            [""; 0],
            "the configuration requires no more"
        );
        let clock = |is_installed, is_enabled| {
            move |m: &mut Measurements| {
                m.clock = ClockSync::NotSynchronised;
                m.machine.time_service = Some(TimeService {
                    is_installed,
                    is_enabled,
                });
            }
        };
        assert_eq!(proposed_fixes("", clock(true, false)), ["timedatectl set-ntp true"]);
        // No fix is proposed if the time service is enabled but not synchronised yet, or if there is no service to
        // enable.
        assert_eq!(proposed_fixes("", clock(true, true)), [""; 0]);
        assert_eq!(proposed_fixes("", clock(false, false)), [""; 0]);
    }

    fn setting(file: &str, from: &str, to: &str) -> Fix {
        Fix::Setting {
            check: "mem.thp".to_owned(),
            file: file.to_owned(),
            from: from.to_owned(),
            to: to.to_owned(),
        }
    }

    #[test]
    fn undo_restores_values_and_removes_its_files() {
        let root = tempfile::tempdir().expect("temporary directory");
        let root = root.path();
        let file = |name: &str| root.join("sys").join(name);
        let read = |name: &str| std::fs::read_to_string(file(name)).expect("setting");
        std::fs::create_dir_all(root.join("sys")).expect("directory");
        for name in ["a", "b"] {
            std::fs::write(file(name), "always").expect("setting");
        }
        let both = [
            setting("/sys/a", "always", "madvise"),
            setting("/sys/b", "always", "madvise"),
        ];
        apply_fixes(root, &both).expect("applied");
        assert_eq!([read("a"), read("b")], ["madvise", "madvise"]);
        let lines = std::fs::read_to_string(root.join("etc/tmpfiles.d/60-holdfast-fixes.conf")).expect("boot lines");
        assert!(
            lines.ends_with("w /sys/a - - - - madvise\nw /sys/b - - - - madvise\n"),
            "{lines}"
        );

        // A second fix of the same setting keeps the originally recorded value for the undo.
        apply_fixes(root, &[setting("/sys/a", "madvise", "never")]).expect("applied");
        assert_eq!(read("a"), "never");
        // The operator changed the setting.
        std::fs::write(file("b"), "never").expect("setting");
        let left_alone = undo_fixes(root).expect("undone");
        assert_eq!(left_alone, [setting("/sys/b", "always", "madvise")]);
        assert_eq!([read("a"), read("b")], ["always", "never"]);
        assert_eq!(recorded_fixes(root).expect("nothing"), []);
        assert!(!root.join("etc/tmpfiles.d/60-holdfast-fixes.conf").exists());
        assert_eq!(undo_fixes(root).expect("nothing to do"), []);
    }

    #[test]
    fn unwritable_setting_is_reported_and_stays_recorded() {
        let root = tempfile::tempdir().expect("temporary directory");
        let fix = setting("/sys/missing", "always", "madvise");
        let error = apply_fixes(root.path(), std::slice::from_ref(&fix)).expect_err("no file");
        assert!(error.to_string().contains("sys/missing"), "{error}");
        assert_eq!(recorded_fixes(root.path()).expect("record"), [fix]);
    }
}
