//! The dependencies that holdfast.service inherits from etcd's unit, so that a boot prepares the same things for it.
//!
//! The drop-in is written once, and then belongs to the operator: etcd's files may be removed later, and no other
//! drop-in can take a dependency away.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use provision_base::subprocess::Subprocess;

use super::network_filter::{FILTER_FILE, NetworkFilter};
use super::stand_in::HEADER;
use super::{dropped, unit_files};
use crate::command::guard::{Consent, Loss};
use crate::command::{CommandError, Hint};
use crate::host::systemd::{self, property, unit_names};
use crate::host::{
    Directive, HostError, Ownership, Target, file_error, parent_dir, remove_if_present, replace_file, split_words,
    sync_parent,
};
use crate::paths::SERVER_UNIT;

pub(super) const DROP_IN_FILE: &str = "/etc/systemd/system/holdfast.service.d/10-inherited.conf";
const MOUNTS: &str = "RequiresMountsFor";
const DEPENDENCIES: [&str; 6] = ["Requires", "Requisite", "BindsTo", "Wants", "After", MOUNTS];
/// This target waits for holdfast.service and the stand-in.
const BOOT_TARGET: &str = "multi-user.target";
/// systemd orders holdfast.service after these anyway.
const IMPLICIT: [&str; 6] = [
    "-.mount",
    "basic.target",
    "sysinit.target",
    "systemd-journald.socket",
    "systemd-remount-fs.service",
    "systemd-tmpfiles-setup.service",
];

pub(super) fn is_dependency(key: &str) -> bool {
    DEPENDENCIES.contains(&key)
}

/// What the member gets of etcd's unit, and what it does not.
#[derive(Debug)]
pub(crate) struct Inheritance {
    unit: String,
    directives: Vec<Directive>,
    /// Names of units, or paths, by key.
    dependencies: BTreeMap<String, BTreeSet<String>>,
    /// The dependencies that the member does not get, each with the reason.
    omitted: Vec<String>,
    filter: NetworkFilter,
}

impl Inheritance {
    /// Reads etcd's unit, also if the stand-in hides it.
    pub(crate) fn read(unit: &str) -> Result<Inheritance, HostError> {
        let names = unit_names(&systemd::unit_property(unit, "Names")?);
        let directives = unit_files::directives(&Target::Live, unit, &names)?;
        // Only systemd knows the units that have `Before=` on etcd.
        let after = unit_names(&systemd::unit_property(unit, "After")?);
        let mut inheritance = Inheritance::new(unit, &names, directives, after);
        inheritance.omit_cycles(&read_order(inheritance.values("After"))?);
        inheritance.filter.add_slices(unit, &inheritance.directives)?;
        Ok(inheritance)
    }

    fn new(unit: &str, aliases: &[String], directives: Vec<Directive>, after: Vec<String>) -> Inheritance {
        let directives = dropped::in_effect(directives);
        let mut assignments = Vec::from_iter(after.into_iter().map(|name| ("After", name)));
        for Directive { key, value, .. } in directives.iter().filter(|directive| is_dependency(&directive.key)) {
            // A backslash is part of a unit's name, but an escape in a path.
            let words = if key == MOUNTS {
                split_words(value)
            } else {
                value.split_whitespace().map(str::to_owned).collect()
            };
            assignments.extend(words.into_iter().map(|word| (key.as_str(), word)));
        }

        let mut dependencies: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut omitted = Vec::new();
        for (key, value) in assignments {
            let is_own = value == unit || value == SERVER_UNIT || aliases.contains(&value);
            let is_implicit = IMPLICIT.contains(&value.as_str()) || value.ends_with(".slice");
            if value.contains('%') {
                omitted.push(format!("{key}={value} (unknown specifier)"));
            } else if !is_own && !is_implicit {
                dependencies.entry(key.to_owned()).or_default().insert(value);
            }
        }
        Inheritance {
            unit: unit.to_owned(),
            filter: NetworkFilter::of_unit(&directives),
            directives,
            dependencies,
            omitted,
        }
    }

    fn values(&self, key: &str) -> BTreeSet<String> {
        self.dependencies.get(key).cloned().unwrap_or_default()
    }

    /// Omits the order after units that themselves wait for the member. systemd would break the cycle at a boot by
    /// not starting one of its units. `order` has the units that each unit is ordered after.
    fn omit_cycles(&mut self, order: &BTreeMap<String, Vec<String>>) {
        let waits_for_member = |first: &str| {
            let (mut seen, mut pending) = (BTreeSet::new(), vec![first]);
            while let Some(name) = pending.pop() {
                if seen.insert(name) {
                    pending.extend(order.get(name).into_iter().flatten().map(String::as_str));
                }
            }
            [SERVER_UNIT, BOOT_TARGET, &self.unit]
                .iter()
                .any(|name| seen.contains(name))
        };
        let (cyclic, after): (BTreeSet<_>, _) = self
            .values("After")
            .into_iter()
            .partition(|name| waits_for_member(name));
        self.dependencies.insert("After".to_owned(), after);
        let describe = |name| format!("After={name} (ordering cycle)");
        self.omitted.extend(cyclic.iter().map(describe));
    }

    /// Gives a member that an earlier release has adopted the drop-ins that it lacks. Returns warnings.
    pub(super) fn install_missing(mut self) -> Result<Vec<String>, HostError> {
        let mut warnings = Vec::new();
        if !Path::new(FILTER_FILE).exists() {
            warnings.extend(self.filter.adapt_to_running_member()?);
            warnings.extend(self.check_network().err().map(|error| error.cause().to_string()));
            self.install_filter()?;
        }
        if !Inheritance::has_dependencies() {
            let adapted = self.for_running_member()?;
            adapted.install_dependencies()?;
            warnings.extend(adapted.warning());
        }
        Ok(warnings)
    }

    /// Adapts the dependencies for a member that release 0.4.0 or earlier has adopted, and that runs without them.
    fn for_running_member(mut self) -> Result<Inheritance, HostError> {
        let paths = self.dependencies.remove(MOUNTS).unwrap_or_default();
        for (name, _) in mounts_above(paths.iter().map(Path::new))? {
            for key in ["Requires", "After"] {
                self.dependencies
                    .entry(key.to_owned())
                    .or_default()
                    .insert(name.clone());
            }
        }

        let names = self.dependencies.values().flatten().cloned().collect();
        let shown = show(&names, "ActiveState")?;
        self.want_only(|name| {
            shown
                .get(name)
                .is_some_and(|unit| property(unit, "ActiveState") == "active")
        });
        Ok(self)
    }

    /// The host may have changed since the adoption. A requirement could stop the member, and a unit that is no longer
    /// in use could mount an old volume over its data.
    fn want_only(&mut self, is_active: impl Fn(&str) -> bool) {
        // The stand-in starts the wanted units already.
        let mut wanted = self.values("Wants");
        for key in ["Requires", "Requisite", "BindsTo"] {
            for name in self.dependencies.remove(key).unwrap_or_default() {
                if is_active(&name) {
                    wanted.insert(name);
                } else {
                    self.omitted.push(format!("{key}={name} (not active now)"));
                }
            }
        }
        self.dependencies.insert("Wants".to_owned(), wanted);
    }

    /// Fails if something that the member does not get probably makes the data in `dirs` available at a boot.
    pub(crate) fn check_data_at_boot(&self, dirs: &[&Path]) -> Result<(), CommandError> {
        let mounts = mounts_above(dirs.iter().copied())?;
        let mut without_unit_file = mounts
            .iter()
            .filter(|(_, shown)| property(shown, "FragmentPath").is_empty());
        let mount_point = without_unit_file.next().map(|(_, shown)| property(shown, "Where"));
        self.boot_problem(mount_point).map_or(Ok(()), |problem| {
            Err(CommandError::refused(problem).hint(Hint::text(format!(
                "let /etc/fstab attach the storage, or a unit that {} has in Requires= and After=. Remove that directive, run systemctl daemon-reload, then run this again",
                self.unit
            ))))
        })
    }

    /// Fails if etcd's unit restricts who reaches it in a way that the member cannot inherit.
    pub(crate) fn check_network(&self) -> Result<(), CommandError> {
        let Some(directive) = dropped::network_restriction(&self.directives) else {
            return Ok(());
        };
        let cause = format!(
            "other hosts could reach the store: {SERVER_UNIT} does not get {directive} of {}",
            self.unit
        );
        Err(CommandError::refused(cause).hint(Hint::text(format!(
            "replace that directive by IPAddressDeny= and IPAddressAllow=, or by a unit for the firewall that {} has in Requires= and After=. Run systemctl daemon-reload, restart etcd, then run this again",
            self.unit
        ))))
    }

    /// The commands that the member does not get, and that may be the store's only protection.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        let loss = |Directive { key, value, .. }: &Directive| Loss {
            consent: Consent::Disable(key.clone()),
            text: format!(
                "{SERVER_UNIT} does not get {key}={value} of {}. If that command sets up a firewall, other hosts could reach the store after a reboot. In that case, move the firewall to a unit that etcd has in Requires= and After=",
                self.unit
            ),
        };
        dropped::possible_firewalls(&self.directives)
            .into_iter()
            .map(loss)
            .collect()
    }

    /// `mount_point` is that of a file system of the data that systemd could not mount.
    fn boot_problem(&self, mount_point: Option<&str>) -> Option<String> {
        let lost = |directive| {
            format!(
                "after a reboot, its data may be missing: {SERVER_UNIT} would not get {directive} of {}",
                self.unit
            )
        };
        if let Some(command) = dropped::storage_command(&self.directives) {
            return Some(lost(command));
        }
        let mount_point = mount_point?;
        let directive = dropped::unknown_command(&self.directives).or_else(|| self.omitted.first().cloned())?;
        Some(format!(
            "{}, and neither /etc/fstab nor a mount unit has {mount_point}",
            lost(directive)
        ))
    }

    fn lines(&self) -> Vec<String> {
        let line = |key: &&str| {
            let quote = |path: String| format!("\"{}\"", path.replace('\\', "\\\\").replace('"', "\\\""));
            let values = self.values(key).into_iter();
            let values = Vec::from_iter(values.map(|value| if *key == MOUNTS { quote(value) } else { value }));
            (!values.is_empty()).then(|| format!("{key}={}", values.join(" ")))
        };
        DEPENDENCIES.iter().filter_map(line).collect()
    }

    /// The step for the plan, if there is anything to inherit.
    pub(crate) fn step(&self) -> Option<String> {
        let parts = [("dependencies", self.lines()), ("network filter", self.filter.lines())];
        let parts = parts.iter().filter(|(_, lines)| !lines.is_empty());
        let parts =
            Vec::from_iter(parts.map(|(what, lines)| format!("the {what} of {}: {}", self.unit, lines.join("; "))));
        (!parts.is_empty()).then(|| format!("give {SERVER_UNIT} {}", parts.join(", and ")))
    }

    /// Names the directives that have an effect, and that the member does not get.
    pub(crate) fn warning(&self) -> Option<String> {
        let lost = [self.omitted.clone(), dropped::with_effect(&self.directives)].concat();
        (!lost.is_empty()).then(|| {
            format!(
                "{SERVER_UNIT} does not get these directives of {}: {}. Put those that the member needs into {}/NAME.conf",
                self.unit,
                lost.join("; "),
                parent_dir(Path::new(DROP_IN_FILE)).display()
            )
        })
    }

    /// The drop-ins take effect at systemd's next reload.
    pub(crate) fn install(&self) -> Result<(), HostError> {
        self.install_filter()?;
        self.install_dependencies()
    }

    fn install_dependencies(&self) -> Result<(), HostError> {
        self.write(DROP_IN_FILE, "dependencies", "Unit", &self.lines())
    }

    fn install_filter(&self) -> Result<(), HostError> {
        self.write(FILTER_FILE, "network filter", "Service", &self.filter.lines())
    }

    fn write(&self, file: &str, what: &str, section: &str, lines: &[String]) -> Result<(), HostError> {
        let path = Path::new(file);
        std::fs::create_dir_all(parent_dir(path)).map_err(file_error("create the directory of", file))?;
        sync_parent(parent_dir(path))?;
        let text = format!(
            "{HEADER}# The {what} of {}. You may edit this file; provision apply leaves it alone.\n[{section}]\n{}\n",
            self.unit,
            lines.join("\n")
        );
        replace_file(path, text.as_bytes(), Ownership::current_user(0o644))
    }

    pub(super) fn has_dependencies() -> bool {
        Path::new(DROP_IN_FILE).exists()
    }

    pub(super) fn is_installed() -> bool {
        Inheritance::has_dependencies() && Path::new(FILTER_FILE).exists()
    }

    pub(crate) fn remove() -> Result<(), HostError> {
        let paths = [DROP_IN_FILE, FILTER_FILE].map(Path::new);
        if !paths.iter().any(|path| path.exists()) {
            return Ok(());
        }
        for path in paths {
            remove_if_present(path)?;
        }
        // Removal fails if the directory contains other drop-ins, so the error is ignored.
        let _ = std::fs::remove_dir(parent_dir(paths[0]));
        systemd::reload()
    }
}

/// The output of `systemctl show` for each unit.
fn show(names: &BTreeSet<String>, keys: &str) -> Result<BTreeMap<String, String>, HostError> {
    let keys = format!("--property=Id,{keys}");
    let run = |names: &[&String]| systemd::control().args(["show", &keys, "--"]).args(names).run();
    let names = Vec::from_iter(names);
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }

    // An empty line separates two units.
    let shown = run(&names)?.stdout_text();
    Ok(names
        .into_iter()
        .cloned()
        .zip(shown.split("\n\n").map(str::to_owned))
        .collect())
}

/// The units that each of `names` is ordered after, and so on. An alias leads to the name of its unit.
fn read_order(mut names: BTreeSet<String>) -> Result<BTreeMap<String, Vec<String>>, HostError> {
    let mut order: BTreeMap<String, Vec<String>> = BTreeMap::new();
    while !names.is_empty() {
        let shown = show(&names, "After")?;
        for name in names {
            let unit = shown.get(&name).map_or("", String::as_str);
            let earlier = ["Id", "After"].map(|key| unit_names(property(unit, key)));
            order.insert(name, earlier.concat());
        }
        let unread = order.values().flatten().filter(|name| !order.contains_key(*name));
        names = unread.cloned().collect();
    }
    Ok(order)
}

/// The mount units that systemd knows at or above `paths`, except for the root, with their properties.
fn mounts_above<'a>(paths: impl Iterator<Item = &'a Path>) -> Result<BTreeMap<String, String>, HostError> {
    let dirs = Vec::from_iter(paths.flat_map(Path::ancestors).filter(|dir| dir.parent().is_some()));
    if dirs.is_empty() {
        return Ok(BTreeMap::new());
    }

    let escape = Subprocess::new("systemd-escape").args(["--path", "--suffix=mount", "--"]);
    let names = escape.args(dirs).run()?.stdout_text();
    let names = names.split_whitespace().map(str::to_owned).collect();
    let mut mounts = show(&names, "LoadState,FragmentPath,Where")?;
    mounts.retain(|_, shown| property(shown, "LoadState") == "loaded");
    Ok(mounts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::parse_directives;

    /// `after` is what systemd reports for the unit.
    fn inherit(lines: &[&str], after: &str) -> Inheritance {
        let directives = parse_directives(&format!("[Unit]\n{}", lines.join("\n")));
        Inheritance::new(
            "etcd.service",
            &["etcd2.service".to_owned()],
            directives,
            unit_names(after),
        )
    }

    #[test]
    fn dependencies_are_inherited_except_for_implicit_and_own_ones() {
        let unit = [
            "Requires=a.service etcd2.service",
            "Requires=",
            "BindsTo=dev-a\\x2db.device",
            "Requisite=b.service key@%m.service",
            "Wants=c.service holdfast.service",
            "RequiresMountsFor=/srv \"/my keys\"",
            "[Service]",
            "Requires=ignored-by-systemd.service",
        ];
        let inheritance = inherit(
            &unit,
            "system.slice basic.target \"a\\\\x2db.mount\" before.service holdfast.service",
        );
        let expected = [
            "Requires=a.service",
            "Requisite=b.service",
            "BindsTo=dev-a\\x2db.device",
            "Wants=c.service",
            "After=a\\x2db.mount before.service",
            "RequiresMountsFor=\"/my keys\" \"/srv\"",
        ];
        assert_eq!(inheritance.lines(), expected);
        assert_eq!(inheritance.omitted, ["Requisite=key@%m.service (unknown specifier)"]);
    }

    #[test]
    fn order_after_a_unit_that_waits_for_the_member_is_omitted_and_named() {
        let mut inheritance = inherit(&["After=early late indirect dependent multi-user.target"], "");
        let order = [
            ("early", "early network.target"),
            ("late", "multi-user.target"),
            ("indirect", "between"),
            ("between", "holdfast.service"),
            ("dependent", "etcd.service"),
        ];
        inheritance.omit_cycles(&order.map(|(name, after)| (name.to_owned(), unit_names(after))).into());
        assert_eq!(inheritance.lines(), ["After=early"]);

        let warning = inheritance.warning().expect("four are omitted");
        assert_eq!(warning.matches("(ordering cycle)").count(), 4, "{warning}");
        assert_eq!(inheritance.boot_problem(None), None);
        assert!(inheritance.boot_problem(Some("/data")).is_some());
    }

    #[test]
    fn running_member_gets_no_requirement_and_starts_no_unused_unit() {
        let mut inheritance = inherit(
            &["Requires=active unused", "BindsTo=active-too", "After=active unused"],
            "",
        );
        inheritance.want_only(|name| name.starts_with("active"));
        assert_eq!(inheritance.lines(), ["Wants=active active-too", "After=active unused"]);
        assert_eq!(inheritance.omitted, ["Requires=unused (not active now)"]);
    }

    #[test]
    fn privileged_script_is_dropped_only_with_consent() {
        use crate::command::guard::require_flags;

        let losses = inherit(&["[Service]", "ExecStartPre=/opt/prepare"], "").losses();
        assert!(require_flags(&losses, &[]).is_err());
        assert!(require_flags(&losses, &["disable:ExecStartPre".parse().expect("a consent")]).is_ok());
    }

    #[test]
    fn script_is_refused_only_if_systemd_cannot_mount_the_data() {
        let is_refused =
            |command: &str, mount_point| inherit(&["[Service]", command], "").boot_problem(mount_point).is_some();
        assert!(is_refused("ExecStartPre=/bin/mount /data", None));
        assert!(is_refused("ExecStartPre=/opt/prepare", Some("/data")));
        assert!(!is_refused("ExecStartPre=/opt/prepare", None));
        assert!(!is_refused("ExecStartPre=/bin/chown etcd /data", Some("/data")));
    }
}
