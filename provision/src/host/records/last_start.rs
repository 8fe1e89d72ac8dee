//! The settings of the server's unit and the owner of its data at the last successful start, and how they differ now.
//!
//! The settings come from the unit's file and its drop-ins, not from `systemctl show`. So the record has no property that
//! changes at run time or with the version of systemd, and an edit shows before `systemctl daemon-reload`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::state::{Sha256Hex, State};
use super::state_file;
use crate::host::systemd::unit_files::{drop_ins, in_load_path, read_text};
use crate::host::systemd::{self, LoadedUnit, drop_in_origin};
use crate::host::{HostError, Ownership, Target, file_error, parse_directives, replace_file};
use crate::paths::SERVER_UNIT;

const PATH: &str = "/var/lib/provision/last-start.json";

/// The directives outside `[Install]` that have no effect on a start.
const DESCRIPTIVE: [&str; 2] = ["Description", "Documentation"];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    /// systemd's `InvocationID`.
    invocation: String,
    /// In the order in which systemd applies them.
    files: Vec<UnitFile>,
    data_owner: Option<u32>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct UnitFile {
    path: String,
    /// Whether it is as `provision` has written it. The plan judges such a file.
    is_own: bool,
    /// The directives, each with the hash of its value, which may be a secret.
    settings: Vec<(String, Sha256Hex)>,
}

/// The unit and the data, compared with the last successful start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct SinceLastStart {
    /// False until the first start with a release that records it. No change is known then.
    pub(crate) is_recorded: bool,
    pub(crate) changes: Vec<Change>,
    /// The drop-ins that come neither from `provision` nor from the distribution, each with its directives.
    pub(crate) drop_ins: Vec<(String, Vec<String>)>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Change {
    /// The name of a directive, "every directive" or "the owner".
    pub(crate) property: String,
    /// The file that sets the directive or did so, or the directory of the data.
    pub(crate) path: String,
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} of {}", self.property, self.path)
    }
}

/// Records the start of the running server, unless it has not finished, or is recorded already.
pub(crate) fn record(state: &State, data_dir: &Path) -> Result<(), HostError> {
    let previous = match state_file::read::<Record>(Path::new(PATH)) {
        Err(HostError::DamagedState { .. }) => None,
        previous => previous?,
    };
    let Some(record) = later_start(
        previous.as_ref(),
        unit_files(&Target::Live, state)?,
        data_owner(data_dir)?,
    )?
    else {
        return Ok(());
    };
    let content = serde_json::to_vec(&record).expect("strings serialize");
    replace_file(Path::new(PATH), &content, Ownership::current_user(0o600))
}

pub(crate) fn compare(state: &State, data_dir: &Path) -> Result<SinceLastStart, HostError> {
    let files = unit_files(&Target::Live, state)?;
    let drop_ins = operator_drop_ins(&files);
    let Some(record) = state_file::read::<Record>(Path::new(PATH))? else {
        return Ok(SinceLastStart {
            drop_ins,
            ..SinceLastStart::default()
        });
    };

    let owner = data_owner(data_dir)?;
    let changes_since = |record: &Record| {
        let mut changes = changes(&record.files, &files);
        if record.data_owner.zip(owner).is_some_and(|(then, now)| then != now) {
            changes.push(Change {
                property: "the owner".to_owned(),
                path: data_dir.join("member").display().to_string(),
            });
        }
        changes
    };

    // A start has no record if the disk was full, or if the recording unit was still running for the previous one.
    let mut changes = changes_since(&record);
    if !changes.is_empty()
        && let Some(later) = later_start(Some(&record), files.clone(), owner)?
    {
        changes = changes_since(&later);
    }
    Ok(SinceLastStart {
        is_recorded: true,
        changes,
        drop_ins,
    })
}

/// The record for the running server. `None` if it has not finished its start, or if that is the one of `previous`.
fn later_start(
    previous: Option<&Record>,
    files: Vec<UnitFile>,
    data_owner: Option<u32>,
) -> Result<Option<Record>, HostError> {
    let is_later = |loaded: &LoadedUnit| previous.is_none_or(|previous| previous.invocation != loaded.invocation);
    let Some(loaded) = systemd::loaded_unit(SERVER_UNIT)?.filter(is_later) else {
        return Ok(None);
    };
    let is_modified = |path: &str| time_since_change(path).is_some_and(|age| age < loaded.age);
    Ok(Some(Record {
        files: in_force(files, &loaded, previous, is_modified),
        data_owner,
        invocation: loaded.invocation,
    }))
}

/// The versions of `files` with which the server has started. A first record takes a modified file as it is, because it may
/// be made long after the start, and generators write their unchanged drop-ins again at each reload.
fn in_force(
    files: Vec<UnitFile>,
    loaded: &LoadedUnit,
    previous: Option<&Record>,
    is_modified: impl Fn(&str) -> bool,
) -> Vec<UnitFile> {
    let version = |file: UnitFile| {
        // /lib may be a link to /usr/lib.
        let has_same_name = |path: &String| Path::new(path).file_name() == Path::new(&file.path).file_name();
        if file.is_drop_in() && !loaded.drop_ins.iter().any(has_same_name) {
            return None;
        }
        match previous {
            Some(previous) if !file.is_own && is_modified(&file.path) => {
                previous.files.iter().find(|old| old.path == file.path).cloned()
            }
            _ => Some(file),
        }
    };
    files.into_iter().filter_map(version).collect()
}

/// Unlike the time of modification, that of the inode's change is not copied with a file.
fn time_since_change(path: &str) -> Option<Duration> {
    let metadata = std::fs::metadata(path).ok()?;
    let since_epoch = Duration::new(
        metadata.ctime().try_into().ok()?,
        metadata.ctime_nsec().try_into().ok()?,
    );
    (SystemTime::UNIX_EPOCH + since_epoch).elapsed().ok()
}

fn data_owner(data_dir: &Path) -> Result<Option<u32>, HostError> {
    let member = data_dir.join("member");
    match member.metadata() {
        Ok(metadata) => Ok(Some(metadata.uid())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("examine", member.display())(error)),
    }
}

/// The server's unit file and its drop-ins, with those for all services.
fn unit_files(target: &Target, state: &State) -> Result<Vec<UnitFile>, HostError> {
    let mut texts = Vec::new();
    for path in in_load_path(&[SERVER_UNIT.to_owned()], "") {
        if let Some(text) = read_text(target, &path)? {
            // A unit file below /usr is that of our package.
            texts.extend((!is_from_distribution(&path)).then_some((path, text)));
            break;
        }
    }
    for drop_in in drop_ins(target, &[SERVER_UNIT, "service"].map(str::to_owned), |_, _| false) {
        texts.push(drop_in?);
    }

    let parse = |(path, text): (String, String)| {
        let mut directives = parse_directives(&text);
        directives.retain(|directive| directive.section != "Install" && !DESCRIPTIVE.contains(&directive.key.as_str()));

        // Text with a blank or a quote before the equals sign is no directive, and may be a part of a secret.
        directives.retain(|directive| directive.key.chars().all(|letter| letter.is_ascii_alphanumeric()));
        let settings = directives
            .into_iter()
            .map(|directive| (directive.key, Sha256Hex::of(directive.value.as_bytes())));
        UnitFile {
            is_own: state.wrote(&path, &Sha256Hex::of(text.as_bytes())) || drop_in_origin::is_own(&path, &text),
            settings: settings.collect(),
            path,
        }
    };
    Ok(texts.into_iter().map(parse).collect())
}

fn is_from_distribution(path: &str) -> bool {
    ["/usr/lib/", "/lib/", drop_in_origin::GENERATED]
        .iter()
        .any(|dir| path.starts_with(dir))
}

impl UnitFile {
    fn is_drop_in(&self) -> bool {
        !self.path.ends_with(SERVER_UNIT)
    }
}

fn operator_drop_ins(files: &[UnitFile]) -> Vec<(String, Vec<String>)> {
    let is_operators = |file: &&UnitFile| {
        file.is_drop_in() && !file.is_own && !is_from_distribution(&file.path) && !file.settings.is_empty()
    };
    let describe = |file: &UnitFile| {
        let names = BTreeSet::from_iter(file.settings.iter().map(|(name, _)| name.clone()));
        (file.path.clone(), Vec::from_iter(names))
    };
    files.iter().filter(is_operators).map(describe).collect()
}

/// The directives whose sequence of values differs, apart from the files that `provision` has since written or removed.
fn changes(then: &[UnitFile], now: &[UnitFile]) -> Vec<Change> {
    if let Some(unit) = then.iter().find(|file| !file.is_drop_in())
        && now.iter().all(|file| file.is_drop_in() || file.settings.is_empty())
    {
        return vec![Change {
            property: "every directive".to_owned(),
            path: unit.path.clone(),
        }];
    }

    let is_relevant = |file: &&UnitFile| match now.iter().find(|current| current.path == file.path) {
        Some(current) => !current.is_own,
        None => !file.is_own,
    };
    let mut directives: BTreeMap<&str, [Vec<(&Sha256Hex, &str)>; 2]> = BTreeMap::new();
    for (side, files) in [then, now].into_iter().enumerate() {
        for file in files.iter().filter(is_relevant) {
            for (name, value) in &file.settings {
                directives.entry(name).or_default()[side].push((value, &file.path));
            }
        }
    }

    let mut changes = Vec::new();
    for (name, [old, new]) in directives {
        if old
            .iter()
            .map(|(value, _)| value)
            .eq(new.iter().map(|(value, _)| value))
        {
            continue;
        }
        let added = new.iter().find(|setting| !old.contains(setting));
        let removed = old.iter().find(|setting| !new.contains(setting));
        changes.extend(added.or(removed).or(new.last()).map(|(_, path)| Change {
            property: name.to_owned(),
            path: (*path).to_owned(),
        }));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = "/etc/systemd/system/holdfast.service";
    const TUNING: &str = "/etc/systemd/system/holdfast.service.d/tuning.conf";

    /// The files of a tree with these lines in `[Service]`. `provision` has written those that contain "# own".
    fn read(files: &[(&str, &str)]) -> Vec<UnitFile> {
        let root = tempfile::tempdir().expect("temporary directory");
        let (target, mut state) = (Target::Tree(root.path().to_owned()), State::default());
        for (path, lines) in files {
            let (file, text) = (target.path(path), format!("[Service]\n{lines}\n"));
            std::fs::create_dir_all(file.parent().expect("a directory")).expect("directories");
            std::fs::write(file, &text).expect("a file");
            if text.contains("# own") {
                state.files.insert((*path).to_owned(), Sha256Hex::of(text.as_bytes()));
            }
        }
        unit_files(&target, &state).expect("readable files")
    }

    fn changed(then: &[UnitFile], now: &[(&str, &str)]) -> Vec<String> {
        changes(then, &read(now)).iter().map(Change::to_string).collect()
    }

    #[test]
    fn directive_that_is_added_edited_or_removed_anywhere_is_named() {
        for path in [
            TUNING,
            "/etc/systemd/system/service.d/baseline.conf",
            "/usr/lib/systemd/system/service.d/baseline.conf",
            "/run/systemd/system/holdfast.service.d/now.conf",
            "/etc/systemd/system.control/holdfast.service.d/50-LimitAS.conf",
        ] {
            let own = (UNIT, "# own\nNice=1");
            let versions = [
                vec![own],
                vec![own, (path, "LimitAS=4G")],
                vec![own, (path, "LimitAS=8G")],
            ];
            for then in &versions {
                for now in &versions {
                    let expected = Vec::from_iter((then != now).then(|| format!("LimitAS of {path}")));
                    assert_eq!(changed(&read(then), now), expected);
                }
            }
        }
    }

    #[test]
    fn unit_file_counts_only_if_edited_by_hand() {
        let then = read(&[(UNIT, "# own\nNice=1\nUser=a"), (TUNING, "# own\nNice=3")]);
        assert_eq!(changed(&then, &[(UNIT, "# own\nNice=2\nUser=b")]), [""; 0]);
        assert_eq!(changed(&then, &[(UNIT, "Nice=2\nUser=a")]), [format!("Nice of {UNIT}")]);
        assert_eq!(changed(&then, &[]), [format!("every directive of {UNIT}")]);
    }

    #[test]
    fn comments_descriptions_and_names_of_files_are_no_change() {
        let then = read(&[(TUNING, "Nice=1")]);
        let text = "# why\nNice = 1\n[Unit]\nDescription=x\n[Install]\nWantedBy=a.target";
        assert_eq!(
            changed(&then, &[("/run/systemd/system/service.d/b.conf", text)]),
            [""; 0]
        );
    }

    #[test]
    fn values_are_neither_recorded_nor_reported() {
        let files = read(&[(TUNING, "Environment=PASSWORD=hunter2\n\"hunter2 KEY=x\"")]);
        let shown = (&files, changes(&[], &files), operator_drop_ins(&files));
        let text = serde_json::to_string(&shown).expect("JSON");
        assert!(text.contains("Environment") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn file_that_systemd_has_not_loaded_stays_a_change_after_a_start() {
        let previous = Record {
            invocation: String::new(),
            files: read(&[(TUNING, "Nice=1")]),
            data_owner: None,
        };
        let now = [(TUNING, "Nice=2")];
        let count = |is_loaded: bool, previous, is_modified| {
            let loaded = LoadedUnit {
                drop_ins: Vec::from_iter(is_loaded.then(|| TUNING.to_owned())),
                ..LoadedUnit::default()
            };
            changed(&in_force(read(&now), &loaded, previous, |_| is_modified), &now).len()
        };
        assert_eq!(count(true, Some(&previous), false), 0);
        assert_eq!(count(true, Some(&previous), true), 1);
        assert_eq!(count(false, Some(&previous), false), 1);
        assert_eq!(count(true, None, true), 0, "the first record");
    }
}
