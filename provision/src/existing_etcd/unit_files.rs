//! Reads etcd's unit from its files. systemd cannot show them while the stand-in hides them, and does not say which of
//! a unit's properties the operator has set.

use std::collections::BTreeMap;
use std::path::Path;

use super::stand_in;
use crate::host::records::state_file;
use crate::host::systemd::unit_files::{drop_in_names, drop_ins, file_names, in_load_path, read_text, split_name};
use crate::host::{Directive, HostError, Target, parse_directives};

/// The directories in which `systemctl enable` links the units that have `RequiredBy=` or `WantedBy=`.
const LINK_DIRS: [(&str, &str); 2] = [("requires", "Requires"), ("wants", "Wants")];

/// Expands the common specifiers of systemd.unit(5), and leaves the others.
pub(super) fn expand_specifiers(unit: &str, text: &str) -> String {
    let (prefix, instance, _) = split_name(unit);
    let host = crate::pki::host_name();
    let specifiers = [
        ("%n", unit),
        ("%N", unit.trim_end_matches(".service")),
        ("%p", prefix),
        ("%i", instance),
        ("%I", &instance.replace('-', "/").replace("\\x2d", "-")),
        ("%H", &host),
        ("%E", "/etc"),
        ("%S", "/var/lib"),
        ("%t", "/run"),
    ];
    let expand = |text: String, (specifier, value): &(&str, &str)| text.replace(specifier, value);
    specifiers.iter().fold(text.to_owned(), expand)
}

/// The directives of `unit` in the order in which systemd would apply them without the stand-in. A link from another
/// unit's `[Install]` section counts as a directive.
pub(super) fn directives(target: &Target, unit: &str, aliases: &[String]) -> Result<Vec<Directive>, HostError> {
    let is_stand_in = |path: &str, text: &str| stand_in::owns(unit, Path::new(path), text);

    // A file for the instance hides the template, in whichever directory it is.
    let mut texts = Vec::new();
    for path in file_names(unit).chunks(1).flat_map(|name| in_load_path(name, "")) {
        if texts.is_empty() {
            texts.extend(read_text(target, &path)?.filter(|text| !is_stand_in(&path, text)));
        }
    }

    let mut names = drop_in_names(unit);
    names.extend(aliases.iter().filter(|alias| *alias != unit).cloned());
    for file in drop_ins(target, &names, is_stand_in) {
        let (_, text) = file?;
        texts.push(text);
    }
    let mut directives = Vec::from_iter(
        texts
            .iter()
            .flat_map(|text| parse_directives(&expand_specifiers(unit, text))),
    );

    let (prefix, instance, _) = split_name(unit);
    for (suffix, key) in LINK_DIRS {
        let mut links = BTreeMap::new();
        for dir in in_load_path(&names, &format!(".{suffix}")) {
            let dir = target.path(&dir);
            for name in state_file::list(&dir)?.unwrap_or_default() {
                let is_masked = std::fs::read_link(dir.join(&name)).is_ok_and(|to| to == Path::new("/dev/null"));
                links.entry(name).or_insert(is_masked);
            }
        }
        for (name, _) in links.into_iter().filter(|(_, is_masked)| !is_masked) {
            let instance = if instance.is_empty() { prefix } else { instance };
            directives.push(Directive {
                section: "Unit".to_owned(),
                key: key.to_owned(),
                value: name.replace("@.", &format!("@{instance}.")),
            });
        }
    }
    Ok(directives)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_systemd_would_without_the_stand_in() {
        let root = tempfile::tempdir().expect("temporary directory");
        let files = [
            ("etc/systemd/system.control/etcd-db@a.service", stand_in::HEADER),
            (
                "etc/systemd/system.control/etcd-db@a.service.d/20.conf",
                stand_in::HEADER,
            ),
            ("etc/systemd/system.control/etcd-db@a.service.d/50.conf", "MemoryMax=1G"),
            ("etc/systemd/system/etcd-db@a.service.d/20.conf", "After=etc.service"),
            (
                "etc/systemd/system/etcd-db@a.service.d/20.conf.old",
                "After=old.service",
            ),
            ("etc/systemd/system/etcd-.service.d/10.conf", "After=prefix.service"),
            ("etc/systemd/system/alias.service.d/30.conf", "After=alias.target"),
            ("etc/systemd/system/etcd-db@.service.requires/key@.service", ""),
            ("etc/systemd/system/etcd-db@.service.wants/plain.service", ""),
            ("usr/lib/systemd/system/etcd-db@.service", "Requires=volume@%i.service"),
            (
                "usr/lib/systemd/system/etcd-db@.service.d/20.conf",
                "After=hidden.service",
            ),
            ("usr/lib/systemd/system/service.d/10-all.conf", "Nice=1"),
        ];
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().expect("a directory")).expect("directory");
            std::fs::write(path, text).expect("file");
        }

        let target = Target::Tree(root.path().to_owned());
        let found = directives(&target, "etcd-db@a.service", &["alias.service".to_owned()]).expect("readable");
        let found = Vec::from_iter(found.iter().map(|it| format!("{}={}", it.key, it.value)));
        let expected = [
            "Requires=volume@a.service",
            "After=prefix.service",
            "After=etc.service",
            "After=alias.target",
            "MemoryMax=1G",
            "Requires=key@a.service",
            "Wants=plain.service",
        ];
        assert_eq!(found, expected);
    }
}
