//! `like`: merges a cluster's file with its parents, by the rule of [`config_layers`].

use std::io;
use std::path::{Component, Path, PathBuf};

use provision_base::config_layers::{self, PARENTS_MAX};
use toml::{Table, Value};

use super::origins::{Origins, key_lines};
use super::seed::is_key_text;
use super::{check_types, resolve};
use crate::config::{self, ConfigIssue, ConfigSource};
use crate::host::parent_dir;

pub(super) const LIKE: &str = "like";
/// The keys of `[deploy]` whose values are paths on the operator's machine.
const PATH_KEYS: [&str; 4] = ["packages", "ssh_config", "backup_credentials", "backup_identity"];

/// A file with its parents, as if all were written in that one file.
pub(super) struct Merged {
    pub(super) table: Table,
    pub(super) origins: Origins,
    /// The file, and then its parents, the most distant last.
    pub(super) paths: Vec<PathBuf>,
}

/// One file, whose keys are known and have values of the right types.
struct Source {
    path: PathBuf,
    text: String,
    like: Option<PathBuf>,
    /// Without `like`.
    table: Table,
}

/// Returns the content of a file, from the disk or from a commit.
pub(super) type Reader<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<u8>>;

pub(super) fn merge(path: &Path, text: &str, read: Reader<'_>) -> Result<Merged, ConfigIssue> {
    let mut sources = vec![Source::parse(path.to_owned(), text)?];
    while let Some(parent) = read_parent(&sources, read)? {
        sources.push(parent);
    }

    let mut table = Table::new();
    for source in sources.iter().rev() {
        table = config_layers::merged(table, source.table.clone());
    }
    let files = Vec::from_iter(sources.iter().map(|it| (it.path.as_path(), it.text.as_str())));
    Ok(Merged {
        origins: Origins::new(&table, &files),
        paths: sources.into_iter().map(|source| source.path).collect(),
        table,
    })
}

impl Source {
    fn parse(path: PathBuf, text: &str) -> Result<Source, ConfigIssue> {
        check_types(text).map_err(|issue| in_file(&path, issue))?;
        let mut table: Table = text
            .parse()
            .map_err(|error| in_file(&path, config::syntax_issue(text, &error)))?;
        Ok(Source {
            like: table.remove(LIKE).and_then(|like| like.as_str().map(PathBuf::from)),
            path,
            text: text.to_owned(),
            table,
        })
    }
}

fn in_file(path: &Path, issue: ConfigIssue) -> ConfigIssue {
    ConfigIssue {
        file: Some(path.display().to_string()),
        ..issue
    }
}

/// The parent of the last of `chain`, with paths that start at the directory of the first.
fn read_parent(chain: &[Source], read: Reader<'_>) -> Result<Option<Source>, ConfigIssue> {
    let child = chain.last().expect("it has the cluster's own file");
    let Some(like) = &child.like else {
        return Ok(None);
    };
    let invalid = |message: String| ConfigIssue {
        file: Some(child.path.display().to_string()),
        line: key_lines(&child.text).get(LIKE).copied(),
        message,
    };
    let path = shortened(resolve(&child.path, like));
    let unreadable = |error: io::Error| invalid(format!("like: cannot read {}: {error}", path.display()));

    let bytes = read(&path).map_err(unreadable)?;
    // The parent at an earlier commit may no longer be on the disk.
    let real_path = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path));
    let real = real_path(&path).map_err(unreadable)?;
    let is_same = |source: &Source| source.path.canonicalize().is_ok_and(|other| other == real);
    if chain.iter().any(is_same) {
        let names = chain.iter().map(|source| &source.path).chain([&path]);
        let names = Vec::from_iter(names.map(|path| path.display().to_string()));
        return Err(invalid(format!("like forms a cycle: {}", names.join(" -> "))));
    }
    if chain.len() > PARENTS_MAX {
        return Err(invalid(format!(
            "like forms a chain of more than {PARENTS_MAX} parents"
        )));
    }

    let text = config::text(&ConfigSource::File(path.display().to_string()), &bytes)
        .map_err(|mut error| in_file(&path, error.issues.remove(0)))?;
    let mut parent = Source::parse(path.clone(), text)?;

    // The hosts record these paths, so they must not depend on where the repository is checked out.
    let from = real_path(parent_dir(&path)).map_err(unreadable)?;
    let to = parent_dir(&chain[0].path).canonicalize().map_err(unreadable)?;
    let moves_with_file = chain
        .iter()
        .flat_map(|source| &source.like)
        .all(|like| is_relative(like));
    if from != to {
        for value in paths_in(&mut parent.table) {
            let absolute = join_to_real_dir(&from, Path::new(value));
            let moved = if moves_with_file {
                relative_to(&to, &absolute)
            } else {
                absolute
            };
            *value = moved.display().to_string();
        }
    }
    Ok(Some(parent))
}

fn is_relative(path: &Path) -> bool {
    path.is_relative() && !path.starts_with("~")
}

/// The values that are relative paths on the operator's machine.
fn paths_in(file: &mut Table) -> Vec<&mut String> {
    let (mut paths, mut seeds) = (Vec::new(), Vec::new());
    for (name, value) in file.iter_mut() {
        match (name.as_str(), value) {
            ("deploy", Value::Table(deploy)) => {
                let values = deploy.iter_mut().filter(|(key, _)| PATH_KEYS.contains(&key.as_str()));
                paths.extend(values.flat_map(|(_, value)| strings_in(value)));
            }
            ("hosts", Value::Array(hosts)) => seeds.extend(hosts.iter_mut().filter_map(|host| host.get_mut("seed"))),
            ("seed", seed) => seeds.push(seed),
            _ => {}
        }
    }
    let keys = seeds.into_iter().filter_map(|seed| seed.get_mut("ssh_keys"));
    paths.extend(keys.flat_map(strings_in).filter(|entry| !is_key_text(entry)));
    paths.retain(|path| is_relative(Path::new(path.as_str())));
    paths
}

fn strings_in(value: &mut Value) -> Vec<&mut String> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter_mut().flat_map(strings_in).collect(),
        _ => Vec::new(),
    }
}

/// `dir` has no symbolic links, so each `..` at the start of `path` removes its last part.
fn join_to_real_dir(dir: &Path, path: &Path) -> PathBuf {
    let mut dir = dir.to_owned();
    let mut parts = path.components().filter(|part| *part != Component::CurDir).peekable();
    while parts.next_if_eq(&Component::ParentDir).is_some() {
        dir.pop();
    }
    dir.extend(parts);
    dir
}

/// The way from `dir`, which has no symbolic links, to `path`. Both are absolute.
fn relative_to(dir: &Path, path: &Path) -> PathBuf {
    let pairs = dir.components().zip(path.components());
    let common = pairs.take_while(|(left, right)| left == right).count();
    let up = dir.components().skip(common).map(|_| Component::ParentDir);
    up.chain(path.components().skip(common)).collect()
}

/// `common.toml` for `staging/../common.toml`, unless a symbolic link makes them differ.
fn shortened(path: PathBuf) -> PathBuf {
    let mut short = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir && short.file_name().is_some() {
            short.pop();
        } else {
            short.push(part);
        }
    }
    match [&short, &path].map(|file| parent_dir(file).canonicalize()) {
        [Ok(left), Ok(right)] if left == right => short,
        _ => path,
    }
}
