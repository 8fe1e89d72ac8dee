//! Finds settings that are meant for one start in the files that etcd's next start would read.
//!
//! No process has read these files yet, and they may be units, environment files, YAML or wrapper scripts. So they are
//! searched as text, and so is each text file that they name. A false alarm costs the removal of one line; a miss costs
//! the cluster its other members.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use super::unit_files;
use crate::command::{CommandError, Hint};
use crate::host::HostError;
use crate::host::systemd;
use crate::host::systemd::unit_files::{file_names, in_load_path};

/// etcd ignores its other settings for a first start, such as `--initial-cluster-state`, once it has data.
pub(super) const ONE_START_FLAG: &str = "force-new-cluster";
/// Enough for a unit that runs a script, which sources a file, which names etcd's configuration file.
const DEPTH_MAX: usize = 3;
/// Larger files are binaries or data.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// These have no settings, and etcd's log repeats those of earlier starts.
const SKIPPED_DIRS: [&str; 4] = ["/dev", "/proc", "/sys", "/var/log"];

/// A text with settings, and where the operator finds it.
pub(super) struct Source {
    pub(super) name: String,
    pub(super) text: String,
}

impl Source {
    /// `None` for anything but a small text file.
    pub(super) fn file(path: &Path) -> Option<Source> {
        let metadata = std::fs::metadata(path).ok()?;
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return None;
        }
        let content = std::fs::read(path).ok().filter(|content| !content.contains(&0))?;
        Some(Source {
            name: path.display().to_string(),
            text: String::from_utf8_lossy(&content).into_owned(),
        })
    }

    fn lines(&self) -> impl Iterator<Item = &str> {
        self.text
            .lines()
            .map(str::trim)
            .filter(|line| !line.starts_with(['#', ';']))
    }
}

pub(super) fn refusal(place: &str) -> CommandError {
    CommandError::refused(format!(
        "--{ONE_START_FLAG} (ETCD_FORCE_NEW_CLUSTER) is set in {place}. It is meant for one start: each start of etcd with it removes all other members"
    ))
    .hint(Hint::text("remove the setting, restart etcd if it runs with it, then run this again"))
}

/// The files of a unit and systemd's own environment. systemd cannot show these files while the stand-in hides them.
pub(super) fn unit_sources(unit: &str) -> Result<Vec<Source>, HostError> {
    let mut files = Vec::new();
    for path in in_load_path(&file_names(unit), "") {
        files.push(PathBuf::from(&path));
        files.extend(expand(Path::new(&format!("{path}.d/*.conf"))));
    }

    let mut sources: Vec<Source> = files.iter().filter_map(|path| Source::file(path)).collect();
    for source in &mut sources {
        source.text = unit_files::expand_specifiers(unit, &source.text);
    }
    sources.push(Source {
        name: "systemd's environment (systemctl show-environment)".to_owned(),
        text: systemd::control().arg("show-environment").run()?.stdout_text(),
    });
    Ok(sources)
}

/// The name of the first source that turns the setting on. Relative paths start at `dir`, or at a `WorkingDirectory=`.
pub(super) fn find(sources: Vec<Source>, dir: &Path) -> Option<String> {
    let lines = sources.iter().flat_map(Source::lines);
    let mut dirs: Vec<PathBuf> = lines
        .filter_map(|line| line.strip_prefix("WorkingDirectory="))
        .map(|path| path.trim_start_matches('-').into())
        .collect();
    dirs.push(dir.to_owned());

    let mut seen = BTreeSet::new();
    let mut queue: VecDeque<_> = sources.into_iter().map(|source| (source, 0)).collect();
    while let Some((source, depth)) = queue.pop_front() {
        if source.lines().any(turns_on) {
            return Some(source.name);
        }
        if depth == DEPTH_MAX {
            continue;
        }

        let words = source
            .lines()
            .flat_map(|line| line.split([' ', '\t', '=', '"', '\'', ',', ';', '(', ')', '\\']));
        // systemd has these prefixes for commands and optional files.
        let words = words.map(|word| word.trim_start_matches(['-', '+', '@', '!', ':']));
        for path in words.flat_map(|word| dirs.iter().flat_map(move |dir| expand(&dir.join(word)))) {
            let is_skipped =
                SKIPPED_DIRS.iter().any(|dir| path.starts_with(dir)) || path.extension() == Some("log".as_ref());
            if !is_skipped && seen.insert(path.clone()) {
                queue.extend(Source::file(&path).map(|named| (named, depth + 1)));
            }
        }
    }
    None
}

/// Expands one `*` in the file's name.
fn expand(pattern: &Path) -> Vec<PathBuf> {
    let parts = pattern.file_name().and_then(|name| name.to_str()?.split_once('*'));
    let (Some(dir), Some((start, end))) = (pattern.parent(), parts) else {
        return vec![pattern.to_owned()];
    };
    let matches = |name: &str| name.starts_with(start) && name.ends_with(end);
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_str().is_some_and(matches))
        .map(|entry| entry.path())
        .collect()
}

/// Whether the line has the flag, the variable or the key, with any value that is not plainly false.
fn turns_on(line: &str) -> bool {
    let code = line.split(" #").next().unwrap_or_default();
    let code = code.to_lowercase().replace('_', "-").replace(['"', '\''], "");
    code.split(ONE_START_FLAG).skip(1).any(|rest| {
        let Some(value) = rest.trim_start().strip_prefix(['=', ':']) else {
            // A flag without a value is on. A longer name is another flag.
            return !rest.starts_with('-');
        };
        let value = value.trim_start().split([' ', '\t', ',', ';', '}', ']', '\\']).next();
        !matches!(value, Some("" | "0" | "f" | "false" | "no" | "off"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_in(text: &str) -> Option<String> {
        let source = Source {
            name: "unit".to_owned(),
            text: text.to_owned(),
        };
        find(vec![source], Path::new("/"))
    }

    #[test]
    fn setting_is_found_in_every_notation_unless_it_is_off() {
        for on in [
            "ETCD_FORCE_NEW_CLUSTER=true",
            "Environment=\"ETCD_FORCE_NEW_CLUSTER=1\" A=false",
            "ExecStart=etcd -force-new-cluster --name=a",
            "    - --force-new-cluster",
            "force-new-cluster: yes",
            "{\"force-new-cluster\": true}",
            "etcd --force-new-cluster=$FORCE",
        ] {
            assert!(find_in(on).is_some(), "{on}");
        }
        for off in [
            "# ETCD_FORCE_NEW_CLUSTER=true",
            "ETCD_FORCE_NEW_CLUSTER=\"false\"",
            "ETCD_FORCE_NEW_CLUSTER=",
            "etcd --force-new-cluster=0 \\",
            "force-new-cluster: False # force-new-cluster is dangerous",
            "{\"force-new-cluster\":false}",
            "ETCD_INITIAL_CLUSTER_STATE=new",
        ] {
            assert_eq!(find_in(off), None, "{off}");
        }
    }

    #[test]
    fn named_files_are_searched_but_logs_are_not() {
        let temporary = tempfile::tempdir_in("/tmp").expect("temporary directory");
        let dir = temporary.path().display();
        let write = |name: &str, text: &str| std::fs::write(temporary.path().join(name), text).expect("file");
        write("start", &format!(". {dir}/*.env; exec etcd >> {dir}/etcd.log"));
        write("a.env", "ETCD_CONFIG_FILE=etcd.yml");
        write("etcd.log", "{\"force-new-cluster\":true}");
        let unit = format!("WorkingDirectory={dir}\nExecStart=-{dir}/start");
        assert_eq!(find_in(&unit), None);

        write("etcd.yml", "force-new-cluster: true");
        assert_eq!(find_in(&unit), Some(format!("{dir}/etcd.yml")));
    }
}
