//! Plans executed on a real directory tree, with systemd's own tools.

use std::path::Path;

use crate::desired::{Access, desired_for};
use crate::host::facts::Facts;
use crate::host::{Entry, Host, HostError, RealHost, UnitAction};
use crate::paths::{self, SERVER_UNIT};
use crate::setup::execute::execute;
use crate::setup::plan::{Goal, Plan, PlanOptions, plan};

const PUBLIC: Access = Access::root(0o644);

/// The minimum of a Debian tree that systemd's tools need.
fn tree() -> tempfile::TempDir {
    let tree = tempfile::tempdir().expect("temporary directory");
    for dir in ["etc/systemd/system", "usr/lib/systemd/system", "usr/bin", "var/lib"] {
        std::fs::create_dir_all(tree.path().join(dir)).expect("directory");
    }
    let target = tree.path().join("usr/lib/systemd/system/multi-user.target");
    std::fs::write(target, "[Unit]\nDescription=x\n").expect("target");
    tree
}

fn apply(root: &Path, config: &str) -> Plan {
    let mut host = RealHost::open(Some(root)).expect("tree");
    let desired = desired_for(config);
    let facts = Facts::gather(&host, &desired).expect("facts");
    let plan = plan(&desired, &facts, &PlanOptions::for_test(Goal::Configured));
    if plan.conflicts.is_empty() {
        execute(&mut host, &desired, &plan, &mut |_| {}).expect("apply");
    }
    plan
}

#[test]
#[ignore = "needs systemctl and systemd-sysusers"]
fn apply_to_offline_root_dir_installs_everything_and_is_idempotent() {
    prerequisites::require!("systemctl", "systemd-sysusers");
    let tree = tree();
    assert!(!apply(tree.path(), "").is_empty());
    let read = |path: &str| std::fs::read_to_string(tree.path().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"));
    assert!(read("etc/passwd").contains("holdfast:"));
    assert!(read("etc/holdfast/holdfast.env").contains("ETCD_DATA_DIR"));
    let link = tree
        .path()
        .join("etc/systemd/system/multi-user.target.wants/holdfast.service");
    assert!(link.is_symlink());
    let host = RealHost::open(Some(tree.path())).expect("tree");
    assert!(host.unit(SERVER_UNIT).expect("unit").enabled);
    let Entry::Dir { attributes } = host.entry(paths::DATA_DIR).expect("data") else {
        panic!()
    };
    assert_eq!(attributes.mode, 0o700);
    if host.can_set_owners() {
        let ids = host.service_ids().expect("ids").expect("an account");
        assert_eq!((attributes.user, attributes.group), (ids.user, ids.group));
    }
    assert!(apply(tree.path(), "").is_empty());
    // Another configuration changes only the affected files.
    let changed = apply(tree.path(), "[storage]\nquota = \"1GiB\"\n");
    let steps: Vec<String> = changed.steps.iter().map(ToString::to_string).collect();
    assert_eq!(steps.len(), 2, "{steps:?}");
    assert!(apply(tree.path(), "[storage]\nquota = \"1GiB\"\n").is_empty());
}

#[test]
#[ignore = "needs systemctl and systemd-sysusers"]
fn apply_to_offline_root_dir_reports_edited_file_as_conflict_and_keeps_it() {
    prerequisites::require!("systemctl", "systemd-sysusers");
    let tree = tree();
    apply(tree.path(), "");
    let path = tree.path().join("etc/systemd/system/holdfast.service");
    let mut text = std::fs::read_to_string(&path).expect("unit");
    text.push_str("# mine\n");
    std::fs::write(&path, &text).expect("edit");
    assert_eq!(apply(tree.path(), "").conflicts.len(), 1);
    assert_eq!(std::fs::read_to_string(&path).expect("unit"), text);
}

#[test]
fn write_through_symlink_that_leaves_offline_root_dir_is_refused() {
    let outside = tempfile::tempdir().expect("temporary directory");
    let tree = tree();
    std::fs::remove_dir_all(tree.path().join("var/lib")).expect("remove");
    std::os::unix::fs::symlink(outside.path(), tree.path().join("var/lib")).expect("link");
    std::os::unix::fs::symlink("/no/such/place", tree.path().join("srv")).expect("link");
    let mut host = RealHost::open(Some(tree.path())).expect("tree");
    for path in ["/var/lib/x", "/var/lib/a/b", "/srv/x"] {
        let error = host.replace_file(path, b"x", PUBLIC).expect_err(path);
        assert!(matches!(error, HostError::LeavesTree { .. }), "{error}");
    }
    assert_eq!(std::fs::read_dir(outside.path()).expect("outside").count(), 0);
    // Debian's own links point inside the tree, so they are allowed.
    std::os::unix::fs::symlink("usr/lib", tree.path().join("lib")).expect("link");
    host.replace_file("/lib/x.conf", b"x", PUBLIC).expect("inside");
}

#[test]
#[ignore = "needs systemctl and systemd-sysusers"]
fn unit_can_be_disabled_in_offline_root_dir() {
    prerequisites::require!("systemctl", "systemd-sysusers");
    let tree = tree();
    apply(tree.path(), "");
    let mut host = RealHost::open(Some(tree.path())).expect("tree");
    host.act_on_unit(SERVER_UNIT, UnitAction::Disable).expect("disable");
    assert!(!host.unit(SERVER_UNIT).expect("unit").enabled);
}
