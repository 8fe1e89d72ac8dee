//! Reads etcd's unit from its files. systemd cannot show them while the stand-in hides them, and does not say which of
//! a unit's properties the operator has set.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::stand_in;
use crate::host::{Directive, HostError, file_error, parse_directives, systemd};

/// The directories in which `systemctl enable` links the units that have `RequiredBy=` or `WantedBy=`.
const LINK_DIRS: [(&str, &str); 2] = [("requires", "Requires"), ("wants", "Wants")];

/// The directories of units, in the order of their precedence.
pub(super) fn search_path() -> Result<Vec<PathBuf>, HostError> {
    let shown = systemd::control().args(["show", "--property=UnitPath", "--value"]);
    let dirs = shown.run()?.stdout_text();
    Ok(dirs.split_whitespace().map(PathBuf::from).collect())
}

/// The prefix and the instance of a service's name. The instance may be empty.
fn split_name(unit: &str) -> (&str, &str) {
    let stem = unit.trim_end_matches(".service");
    stem.split_once('@').unwrap_or((stem, ""))
}

/// The unit's name, and that of its template if it has one.
pub(super) fn file_names(unit: &str) -> Vec<String> {
    match split_name(unit) {
        (_, "") => vec![unit.to_owned()],
        (prefix, _) => vec![unit.to_owned(), format!("{prefix}@.service")],
    }
}

/// Expands the common specifiers of systemd.unit(5), and leaves the others.
pub(super) fn expand_specifiers(unit: &str, text: &str) -> String {
    let (prefix, instance) = split_name(unit);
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
/// unit's `[Install]` section counts as a directive. `service.d` is left out, because it applies to holdfast too.
pub(super) fn directives(search_path: &[PathBuf], unit: &str, aliases: &[String]) -> Result<Vec<Directive>, HostError> {
    let in_search_path = |names: &[String], suffix: &str| -> Vec<PathBuf> {
        let in_dir = |dir: &PathBuf| Vec::from_iter(names.iter().map(|name| dir.join(format!("{name}{suffix}"))));
        search_path.iter().flat_map(in_dir).collect()
    };
    let (prefix, instance) = split_name(unit);
    let mut names = file_names(unit);

    // A file for the instance hides the template, in whichever directory it is.
    let mut text = None;
    for path in names.chunks(1).flat_map(|name| in_search_path(name, "")) {
        if text.is_none() {
            text = read(unit, &path)?;
        }
    }

    // `etcd-.service.d` applies to `etcd-main.service`.
    let dashes = prefix.rmatch_indices('-');
    names.extend(dashes.map(|(index, _)| format!("{}.service", &prefix[..=index])));
    names.extend(aliases.iter().filter(|alias| *alias != unit).cloned());
    let mut drop_ins = BTreeMap::new();
    for dir in in_search_path(&names, ".d") {
        for name in list(&dir)?.into_iter().filter(|name| name.ends_with(".conf")) {
            if let Some(text) = read(unit, &dir.join(&name))? {
                drop_ins.entry(name).or_insert(text);
            }
        }
    }
    let texts = text.into_iter().chain(drop_ins.into_values());
    let mut directives = Vec::from_iter(texts.flat_map(|text| parse_directives(&expand_specifiers(unit, &text))));

    for (suffix, key) in LINK_DIRS {
        let mut links = BTreeMap::new();
        for dir in in_search_path(&names, &format!(".{suffix}")) {
            for name in list(&dir)? {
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

/// `None` if the file is missing, or if an adoption has written it.
fn read(unit: &str, path: &Path) -> Result<Option<String>, HostError> {
    let text = match std::fs::read(path) {
        Ok(content) => String::from_utf8_lossy(&content).into_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(file_error("read", path.display())(error)),
    };
    Ok((!stand_in::owns(unit, path, &text)).then_some(text))
}

fn list(dir: &Path) -> Result<Vec<String>, HostError> {
    let names = std::fs::read_dir(dir).and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    match names {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(file_error("read", dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_systemd_would_without_the_stand_in() {
        let root = tempfile::tempdir().expect("temporary directory");
        let files = [
            ("control/etcd-db@a.service", stand_in::HEADER),
            ("control/etcd-db@a.service.d/20.conf", stand_in::HEADER),
            ("control/etcd-db@a.service.d/50.conf", "MemoryMax=1G"),
            ("etc/etcd-db@a.service.d/20.conf", "After=etc.service"),
            ("etc/etcd-db@a.service.d/20.conf.old", "After=old.service"),
            ("etc/etcd-.service.d/10.conf", "After=prefix.service"),
            ("etc/alias.service.d/30.conf", "After=alias.target"),
            ("etc/etcd-db@.service.requires/key@.service", ""),
            ("lib/etcd-db@.service", "Requires=volume@%i.service"),
            ("lib/etcd-db@.service.d/20.conf", "After=hidden.service"),
            ("lib/service.d/10-all.conf", "Nice=1"),
        ];
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().expect("a directory")).expect("directory");
            std::fs::write(path, text).expect("file");
        }

        let search_path = ["control", "etc", "missing", "lib"].map(|dir| root.path().join(dir));
        let found = directives(&search_path, "etcd-db@a.service", &["alias.service".to_owned()]).expect("readable");
        let found = Vec::from_iter(found.iter().map(|it| format!("{}={}", it.key, it.value)));
        let expected = [
            "Requires=volume@a.service",
            "After=prefix.service",
            "After=etc.service",
            "After=alias.target",
            "MemoryMax=1G",
            "Requires=key@a.service",
        ];
        assert_eq!(found, expected);
    }
}
