//! A directory of generated files on the operator's machine. A run replaces and removes only the files that are still as
//! an earlier run has written them, which it recognises by the list in `.checksums`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path};

use provision_base::config_file::CONFIG_BYTES_MAX;
use serde_json::json;

use crate::host::records::state::Sha256Hex;
use crate::host::{HostError, Ownership, file_error, parent_dir, remove_if_present, replace_file};

const CHECKSUMS: &str = ".checksums";
/// Far more than any generated file has.
const FILE_BYTES_MAX: u64 = 16 * CONFIG_BYTES_MAX as u64;

/// The content of each file, by its path in the directory.
pub(super) type Files = BTreeMap<String, String>;

/// How a directory differs from the files that it should have.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Update {
    pub(super) to_write: Vec<String>,
    /// The files of an earlier run that are no longer generated.
    pub(super) to_remove: Vec<String>,
    /// The operator's files in the place of generated ones. They stay.
    pub(super) edited: Vec<String>,
    /// The edited files that miss a change.
    pub(super) outdated: Vec<String>,
    /// The new list, if it differs.
    checksums: Option<BTreeMap<String, Sha256Hex>>,
}

enum Entry {
    Missing,
    File(Vec<u8>),
    /// A directory or a device, or a path that leads through a link or out of the directory.
    Other,
}

impl Update {
    pub(super) fn new(dir: &Path, files: &Files) -> Result<Update, HostError> {
        let read = |name: &str| entry(dir, name).map_err(file_error("read", dir.join(name).display()));

        // Without valid checksums, as after a merge conflict, every file that differs counts as the operator's.
        let recorded: BTreeMap<String, Sha256Hex> = match read(CHECKSUMS)? {
            Entry::File(content) => serde_json::from_slice(&content).unwrap_or_default(),
            Entry::Missing | Entry::Other => BTreeMap::new(),
        };
        let is_own = |name: &str, content: &[u8]| recorded.get(name) == Some(&Sha256Hex::of(content));

        let mut update = Update::default();
        let mut checksums = BTreeMap::new();
        for (name, text) in files {
            let wanted = Sha256Hex::of(text.as_bytes());
            match read(name)? {
                Entry::File(content) if content == text.as_bytes() => {}
                Entry::File(content) if is_own(name, &content) => update.to_write.push(name.clone()),
                Entry::Missing => update.to_write.push(name.clone()),
                Entry::File(_) | Entry::Other => {
                    update.edited.push(name.clone());
                    if recorded.get(name) != Some(&wanted) {
                        update.outdated.push(name.clone());
                    }
                    checksums.extend(recorded.get(name).map(|sum| (name.clone(), sum.clone())));
                    continue;
                }
            }
            checksums.insert(name.clone(), wanted);
        }

        for name in recorded.keys().filter(|name| !files.contains_key(*name)) {
            if matches!(read(name)?, Entry::File(content) if is_own(name, &content)) {
                update.to_remove.push(name.clone());
            }
        }
        update.checksums = (checksums != recorded).then_some(checksums);
        Ok(update)
    }

    pub(super) fn apply(&self, dir: &Path, files: &Files) -> Result<(), HostError> {
        let write = |name: &str, text: &str| {
            let path = dir.join(name);
            let parent = parent_dir(&path);
            std::fs::create_dir_all(parent).map_err(file_error("create", parent.display()))?;
            replace_file(&path, text.as_bytes(), Ownership::current_user(0o644))
        };

        for name in &self.to_remove {
            remove_if_present(&dir.join(name))?;
            for parent in Path::new(name).ancestors().skip(1) {
                // The removal fails if the directory has other files.
                if parent.as_os_str().is_empty() || std::fs::remove_dir(dir.join(parent)).is_err() {
                    break;
                }
            }
        }
        for name in &self.to_write {
            write(name, &files[name])?;
        }
        match &self.checksums {
            Some(checksums) => write(CHECKSUMS, &format!("{:#}\n", json!(checksums))),
            None => Ok(()),
        }
    }
}

/// `name` may come from a list that anybody has edited.
fn entry(dir: &Path, name: &str) -> io::Result<Entry> {
    let mut path = dir.to_owned();
    let mut is_file = false;
    for part in Path::new(name).components() {
        if is_file || !matches!(part, Component::Normal(_)) {
            return Ok(Entry::Other);
        }
        path.push(part);
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() || found.is_file() => is_file = found.is_file(),
            Ok(_) => return Ok(Entry::Other),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Entry::Missing),
            Err(error) => return Err(error),
        }
    }
    if !is_file {
        return Ok(Entry::Other);
    }

    let mut content = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(Entry::File(content))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn save(dir: &Path, names: &[&str]) -> Update {
        let files = Files::from_iter(names.iter().map(|name| ((*name).to_owned(), "generated".to_owned())));
        let update = Update::new(dir, &files).expect("readable");
        update.apply(dir, &files).expect("writable");
        update
    }

    #[test]
    fn only_unedited_files_of_an_earlier_run_are_removed() {
        let top = tempfile::tempdir().expect("a directory");
        let dir = top.path();
        save(dir, &["a/etc/x", "b/etc/x", "c/etc/x"]);
        fs::write(dir.join("b/etc/x"), "edited").expect("written");
        fs::write(dir.join("c/mine"), "generated").expect("written");

        assert_eq!(save(dir, &[]).to_remove, ["a/etc/x", "c/etc/x"]);
        let left = ["a", "b/etc/x", "c/etc", "c/mine"].map(|name| dir.join(name).exists());
        assert_eq!(left, [false, true, false, true]);
    }

    #[test]
    fn neither_the_list_nor_a_link_leads_out_of_the_directory() {
        let top = tempfile::tempdir().expect("a directory");
        let (dir, outside) = (top.path().join("out"), top.path().join("outside"));
        fs::create_dir(&dir).expect("created");
        fs::write(&outside, "mine").expect("written");
        std::os::unix::fs::symlink(top.path(), dir.join("link")).expect("linked");
        let names = ["../outside", "link/outside", outside.to_str().expect("UTF-8"), ""];
        let list = BTreeMap::from(names.map(|name| (name, Sha256Hex::of(b"mine"))));
        fs::write(dir.join(CHECKSUMS), json!(list).to_string()).expect("written");

        assert_eq!(save(&dir, &["link/new"]).edited, ["link/new"]);
        assert!(outside.exists() && !top.path().join("new").exists());
    }
}
