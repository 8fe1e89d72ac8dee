//! An in-memory host for tests, which can simulate a power failure before any change.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::server::running_settings::RunningSettings;
use super::{Entry, FileAttributes, Host, HostError, IssueCertificates, ServiceIds, Target, UnitAction, UnitFacts};
use crate::client::MemberAddress;
use crate::desired::{Access, Account};

const SERVICE: ServiceIds = ServiceIds { user: 990, group: 991 };

/// An in-memory host or directory tree.
#[derive(Clone, Debug)]
pub(crate) struct FakeHost {
    target: Target,
    pub(crate) entries: BTreeMap<String, Entry>,
    has_accounts: bool,
    pub(crate) enabled: BTreeSet<String>,
    pub(crate) active: BTreeSet<String>,
    /// Running units whose executable was replaced.
    pub(crate) outdated: BTreeSet<String>,
    /// Unit files that changed since systemd loaded them.
    stale: BTreeSet<String>,
    /// All changes, in order.
    pub(crate) calls: Vec<String>,
    /// The number of changes before the power failure.
    changes_until_power_cut: Cell<Option<usize>>,
    /// Makes the call that starts with this prefix fail.
    pub(crate) failing_call: Option<String>,
}

impl FakeHost {
    /// Reports the environment file as being in force, like a server that can reload its quota.
    pub(crate) fn report_settings(&mut self) {
        let Entry::File { content, attributes } = self.entries[crate::paths::ENVIRONMENT_FILE].clone() else {
            panic!("the environment file is no file");
        };
        let settings = RunningSettings {
            reloadable: ["ETCD_QUOTA_BACKEND_BYTES".to_owned()].into(),
            environment: String::from_utf8(content).expect("text"),
            ..RunningSettings::default()
        };
        let content = serde_json::to_vec(&settings).expect("JSON");
        self.entries.insert(
            crate::paths::RUNNING_SETTINGS.to_owned(),
            Entry::File { content, attributes },
        );
    }

    /// Creates a newly installed Debian system, either as a live host or as a directory tree.
    pub(crate) fn fresh(target: Target) -> FakeHost {
        let attributes = FileAttributes {
            user: 0,
            group: 0,
            mode: 0o755,
        };
        let dirs = [
            "/etc",
            "/etc/systemd",
            "/etc/systemd/system",
            "/etc/sysctl.d",
            "/usr",
            "/usr/lib",
            "/usr/lib/sysusers.d",
            "/usr/lib/tmpfiles.d",
            "/usr/lib/systemd",
            "/usr/share",
            "/var",
            "/var/lib",
            "/var/backups",
        ];
        FakeHost {
            target,
            entries: dirs.map(|path| (path.to_owned(), Entry::Dir { attributes })).into(),
            has_accounts: false,
            enabled: BTreeSet::new(),
            active: BTreeSet::new(),
            outdated: BTreeSet::new(),
            stale: BTreeSet::new(),
            calls: Vec::new(),
            changes_until_power_cut: Cell::new(None),
            failing_call: None,
        }
    }

    /// Simulates a power failure after this many changes.
    pub(crate) fn cut_power_after(&mut self, changes: usize) {
        self.changes_until_power_cut.set(Some(changes));
    }

    /// Boots after a power failure: only enabled units run.
    pub(crate) fn boot(&mut self) {
        self.changes_until_power_cut.set(None);
        self.active = self.enabled.clone();
        self.stale.clear();
        self.calls.clear();
    }

    /// Everything that survives a reboot.
    pub(crate) fn durable(&self) -> (&BTreeMap<String, Entry>, &BTreeSet<String>) {
        (&self.entries, &self.enabled)
    }

    fn record_call(&mut self, call: String) -> Result<(), HostError> {
        match self.changes_until_power_cut.get() {
            Some(0) => return Err(HostError::PowerOff),
            Some(left) => self.changes_until_power_cut.set(Some(left - 1)),
            None => {}
        }
        let failing = self.failing_call.as_deref();
        if failing.is_some_and(|prefix| call.starts_with(prefix)) {
            return Err(HostError::UnitsRejected(format!("{call} is broken")));
        }
        self.calls.push(call);
        Ok(())
    }

    fn attributes(&self, access: Access) -> FileAttributes {
        let needs = [access.owner, access.group].contains(&Account::Service);
        assert!(
            !needs || self.has_accounts,
            "the service account is used before it exists"
        );
        let id = |account, service| match account {
            Account::Root => 0,
            Account::Service => service,
        };
        FileAttributes {
            user: id(access.owner, SERVICE.user),
            group: id(access.group, SERVICE.group),
            mode: access.mode,
        }
    }

    fn assert_parent(&self, path: &str) {
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        let exists = matches!(self.entries.get(parent), Some(Entry::Dir { .. }));
        assert!(
            exists || parent.is_empty(),
            "the parent directory of {path} does not exist"
        );
    }
}

impl Host for FakeHost {
    fn target(&self) -> &Target {
        &self.target
    }

    fn entry(&self, path: &str) -> Result<Entry, HostError> {
        Ok(self.entries.get(path).cloned().unwrap_or(Entry::Missing))
    }

    fn service_ids(&self) -> Result<Option<ServiceIds>, HostError> {
        Ok(self.has_accounts.then_some(SERVICE))
    }

    fn unit(&self, name: &str) -> Result<UnitFacts, HostError> {
        Ok(UnitFacts {
            enabled: self.enabled.contains(name),
            has_lost_file: false,
            active: self.active.contains(name),
            ready: self.active.contains(name),
            needs_reload: self.target == Target::Live && self.stale.contains(name),
            is_outdated: self.outdated.contains(name),
        })
    }

    fn can_set_owners(&self) -> bool {
        true
    }

    fn replace_file(&mut self, path: &str, content: &[u8], access: Access) -> Result<(), HostError> {
        self.record_call(format!("write {path}"))?;
        self.assert_parent(path);
        let attributes = self.attributes(access);
        if let Some(name) = crate::host::facts::unit_name(path) {
            self.stale.insert(name.to_owned());
        }
        self.entries.insert(
            path.to_owned(),
            Entry::File {
                content: content.to_vec(),
                attributes,
            },
        );
        Ok(())
    }

    fn make_certificates(&mut self, dir: &str, _: IssueCertificates<'_>) -> Result<(), HostError> {
        assert_eq!(self.target, Target::Live, "a tree may become many hosts");
        assert!(self.has_accounts, "the service's group reads the keys");
        self.assert_parent(dir);
        self.record_call("certificates".to_owned())
    }

    fn remove_file(&mut self, path: &str) -> Result<(), HostError> {
        self.record_call(format!("remove {path}"))?;
        assert!(
            matches!(self.entries.remove(path), Some(Entry::File { .. })),
            "{path} is not a file"
        );
        Ok(())
    }

    fn make_dir(&mut self, path: &str, access: Access) -> Result<(), HostError> {
        self.record_call(format!("make {path}"))?;
        self.assert_parent(path);
        let attributes = self.attributes(access);
        self.entries.insert(path.to_owned(), Entry::Dir { attributes });
        Ok(())
    }

    fn remove_empty_dir(&mut self, path: &str) -> Result<(), HostError> {
        self.record_call(format!("remove-folder {path}"))?;
        let below = format!("{path}/");
        if !self.entries.keys().any(|other| other.starts_with(&below)) {
            self.entries.remove(path);
        }
        Ok(())
    }

    fn set_access(&mut self, path: &str, access: Access) -> Result<(), HostError> {
        let attributes = self.attributes(access);
        self.restore_attributes(path, attributes)
    }

    fn restore_attributes(&mut self, path: &str, wanted: FileAttributes) -> Result<(), HostError> {
        self.record_call(format!("access {path}"))?;
        match self.entries.get_mut(path) {
            Some(Entry::File { attributes, .. } | Entry::Dir { attributes }) => {
                *attributes = wanted;
            }
            other => panic!("{path} is {other:?}"),
        }
        Ok(())
    }

    fn create_accounts(&mut self, sysusers_file: &str) -> Result<(), HostError> {
        self.record_call("create-accounts".to_owned())?;
        assert!(
            self.entries.contains_key(sysusers_file),
            "{sysusers_file} must exist first"
        );
        self.has_accounts = true;
        Ok(())
    }

    fn verify_units(&mut self, units: &[(String, String)]) -> Result<(), HostError> {
        self.record_call(format!("verify {}", units.len()))
    }

    fn reload_manager(&mut self) -> Result<(), HostError> {
        assert_eq!(self.target, Target::Live, "a tree has no manager");
        self.record_call("reload".to_owned())?;
        self.stale.clear();
        Ok(())
    }

    fn act_on_unit(&mut self, name: &str, action: UnitAction) -> Result<(), HostError> {
        self.record_call(format!("{} {name}", action.verb()))?;
        match action {
            UnitAction::Enable => {
                let path = format!("{}/{name}", crate::paths::UNIT_DIR);
                assert!(self.entries.contains_key(&path), "{name} is enabled before it exists");
                self.enabled.insert(name.to_owned());
                self.stale.insert(name.to_owned());
            }
            UnitAction::Disable => {
                self.enabled.remove(name);
                self.stale.insert(name.to_owned());
            }
            UnitAction::Start | UnitAction::Restart => {
                assert_eq!(self.target, Target::Live, "nothing is started in a tree");
                assert!(
                    self.stale.is_empty(),
                    "{name} starts before systemd has loaded the unit"
                );
                self.active.insert(name.to_owned());
                self.outdated.remove(name);
            }
            UnitAction::Stop => {
                self.active.remove(name);
            }
        }
        Ok(())
    }

    fn reset_timer(&mut self, name: &str) -> Result<(), HostError> {
        self.record_call(format!("reset {name}"))
    }

    fn reload_server(&mut self) -> Result<(), HostError> {
        self.record_call("hangup".to_owned())?;
        self.report_settings();
        Ok(())
    }

    fn set_kernel_settings(&mut self, sysctl_file: &str) -> Result<(), HostError> {
        assert_eq!(self.target, Target::Live, "a tree has no kernel");
        self.record_call(format!("sysctl {sysctl_file}"))
    }

    fn wait_until_serving(&mut self, _client: &MemberAddress, _limit: Duration) -> Result<(), HostError> {
        self.record_call("wait".to_owned())?;
        assert!(
            self.active.contains(crate::paths::SERVER_UNIT),
            "the server was not started"
        );
        Ok(())
    }
}
