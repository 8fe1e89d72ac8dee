//! Compares two systems: files, permissions, owners, content, packages and size.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::Serialize;

use crate::artifacts::content::{Entry, EntryKind, SystemContent};
use crate::artifacts::manifest::Package;

/// The changes from the first system to the second.
#[derive(Debug, PartialEq, Serialize, JsonSchema)]
pub(crate) struct SystemDiff {
    pub(crate) files: Vec<FileChange>,
    pub(crate) packages: Vec<PackageChange>,
    /// The total size of all files in each system.
    pub(crate) bytes: [u64; 2],
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
pub(crate) struct FileChange {
    pub(crate) path: PathBuf,
    /// `added`, `removed`, or a description of the changes.
    pub(crate) what: String,
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
pub(crate) struct PackageChange {
    pub(crate) name: String,
    /// The version in each system; null where the package is not installed.
    pub(crate) versions: [Option<String>; 2],
}

impl SystemDiff {
    pub(crate) fn between(one: &SystemContent, other: &SystemContent) -> Self {
        let mut files = Vec::new();
        for (path, entry) in &one.entries {
            let what = match other.entries.get(path) {
                None => "removed".to_owned(),
                Some(now) if now == entry => continue,
                Some(now) => describe_change(entry, now),
            };
            files.push(FileChange {
                path: path.clone(),
                what,
            });
        }
        for path in other.entries.keys() {
            if !one.entries.contains_key(path) {
                files.push(FileChange {
                    path: path.clone(),
                    what: "added".to_owned(),
                });
            }
        }
        files.sort_by(|one, other| one.path.cmp(&other.path));
        Self {
            files,
            packages: package_changes(&one.packages, &other.packages),
            bytes: [one.bytes(), other.bytes()],
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.packages.is_empty()
    }

    /// Human-readable output, one line per change.
    pub(crate) fn lines(&self) -> Vec<String> {
        let version = |version: &Option<String>| version.as_deref().map_or_else(|| "none".to_owned(), str::to_owned);
        let mut lines = Vec::new();
        for PackageChange { name, versions } in &self.packages {
            let [before, after] = versions;
            lines.push(format!("package  {name}: {} -> {}", version(before), version(after)));
        }
        for FileChange { path, what } in &self.files {
            lines.push(format!("file     {}: {what}", path.display()));
        }
        let [before, after] = self.bytes;
        let (files, packages) = (self.files.len(), self.packages.len());
        lines.push(format!(
            "{files} files and {packages} packages differ; {before} -> {after} bytes in files"
        ));
        lines
    }
}

fn describe_change(before: &Entry, after: &Entry) -> String {
    let mut what = Vec::new();
    match (&before.kind, &after.kind) {
        (one, other) if one == other => {}
        (EntryKind::File { bytes: one, .. }, EntryKind::File { bytes: other, .. }) if one == other => {
            what.push("content".to_owned());
        }
        (EntryKind::File { bytes: one, .. }, EntryKind::File { bytes: other, .. }) => {
            what.push(format!("content ({one} -> {other} bytes)"));
        }
        (one, other) => what.push(format!("{} -> {}", kind_label(one), kind_label(other))),
    }
    if before.mode != after.mode {
        what.push(format!("mode {:04o} -> {:04o}", before.mode, after.mode));
    }
    if before.owner != after.owner {
        let name = |(user, group): (u32, u32)| format!("{user}:{group}");
        what.push(format!("owner {} -> {}", name(before.owner), name(after.owner)));
    }
    what.join(", ")
}

fn kind_label(kind: &EntryKind) -> String {
    match kind {
        EntryKind::Dir => "folder".to_owned(),
        EntryKind::File { .. } => "file".to_owned(),
        EntryKind::Link { to } => format!("link to {}", Path::display(to)),
        EntryKind::Other => "special file".to_owned(),
    }
}

fn package_changes(one: &[Package], other: &[Package]) -> Vec<PackageChange> {
    // The same package may be installed for two architectures, so the architecture is part of the key.
    let mut versions: BTreeMap<(&str, &str), [Option<String>; 2]> = BTreeMap::new();
    for (index, packages) in [one, other].into_iter().enumerate() {
        for package in packages {
            let key = (package.name.as_str(), package.architecture.as_str());
            versions.entry(key).or_default()[index] = Some(package.version.clone());
        }
    }
    versions
        .into_iter()
        .filter(|(_, [one, other])| one != other)
        .map(|((name, _), versions)| PackageChange {
            name: name.to_owned(),
            versions,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;
    use crate::artifacts::offline_image::make_test_image;

    /// Creates a tree with an entry of each kind.
    fn tree(root: &Path, version: &str) {
        for (path, text) in [
            ("etc/passwd", "root:x:0:0::/root:/bin/sh\n".to_owned()),
            ("etc/group", "root:x:0:\n".to_owned()),
            ("etc/same", "same".to_owned()),
            (
                "var/lib/dpkg/status",
                format!("Package: a\nStatus: install ok installed\nArchitecture: all\nVersion: {version}\n"),
            ),
        ] {
            let path = root.join(path);
            fs::create_dir_all(path.parent().expect("it has one")).expect("it can be made");
            fs::write(&path, text).expect("it can be written");
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("it is ours");
        }
        symlink("same", root.join("etc/link")).expect("it can be made");
    }

    fn changes(one: &Path, other: &Path) -> Vec<String> {
        let work = tempfile::tempdir().expect("a directory can be made");
        let content = |system: &Path| SystemContent::read(system, work.path()).expect("it can be read");
        SystemDiff::between(&content(one), &content(other)).lines()
    }

    #[test]
    fn diff_reports_exactly_the_changes() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        tree(&one, "1");
        tree(&other, "2");
        let mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("it is ours");
        };
        mode(&other.join("etc/group"), 0o600);
        fs::write(other.join("etc/passwd"), "").expect("it can be written");
        fs::write(one.join("etc/old"), "").expect("it can be written");
        fs::create_dir(other.join("new")).expect("it can be made");
        fs::remove_file(other.join("etc/link")).expect("it is there");
        symlink("elsewhere", other.join("etc/link")).expect("it can be made");
        assert_eq!(
            changes(&one, &other),
            [
                "package  a: 1 -> 2",
                "file     /etc/group: mode 0644 -> 0600",
                "file     /etc/link: link to same -> link to elsewhere",
                "file     /etc/old: removed",
                "file     /etc/passwd: content (26 -> 0 bytes)",
                "file     /new: added",
                "file     /var/lib/dpkg/status: content",
                "6 files and 1 packages differ; 109 -> 83 bytes in files",
            ]
        );
        let same = changes(&one, &one);
        assert_eq!(same, ["0 files and 0 packages differ; 109 -> 109 bytes in files"]);
    }

    /// Reading the ext4 file system returns what was written into it.
    #[test]
    #[ignore = "needs mke2fs, debugfs and other programs"]
    fn image_content_matches_its_source_tree() {
        prerequisites::require!("mke2fs", "debugfs", "sfdisk", "qemu-img");
        let dir = tempfile::tempdir().expect("a directory can be made");
        let root = dir.path().join("tree");
        tree(&root, "1");
        let large: Vec<u8> = (0..300_000_u32).map(|byte| byte.to_le_bytes()[1]).collect();
        fs::write(root.join("large"), large).expect("it can be written");
        let image = dir.path().join("image.raw");
        make_test_image(&root, &image);
        assert_eq!(
            changes(&root, &image),
            ["0 files and 0 packages differ; 300109 -> 300109 bytes in files"]
        );
        fs::write(root.join("large"), "x").expect("it can be written");
        let changed = changes(&root, &image);
        assert_eq!(changed[0], "file     /large: content (1 -> 300000 bytes)");
    }
}
