//! Finds the configured directories whose owner or mode a plan would change, although other programs have files there.

use crate::config::{AbsolutePath, is_system_dir};
use crate::desired::DirKind;
use crate::host::{DirContent, Entry, FileAttributes};
use crate::invocation::prepare::PreparedTarget;
use crate::setup::plan::{Conflict, ConflictKind, access_matches};

#[derive(Default)]
pub(crate) struct SharedDirs {
    /// These keep their owner and mode.
    pub(crate) paths: Vec<String>,
    /// For those that this host may not begin to use.
    pub(crate) conflicts: Vec<Conflict>,
}

pub(crate) fn find(prepared: &PreparedTarget) -> SharedDirs {
    let (spec, facts) = (&prepared.configuration.spec, &prepared.facts);
    let mut shared = SharedDirs::default();
    for (kind, dir) in DirKind::configured(spec) {
        let path = dir.to_string();
        let wanted = prepared.desired.folders.iter().find(|wanted| wanted.path == path);
        let (Some(wanted), Some(&Entry::Dir { attributes })) = (wanted, facts.entries.get(&path)) else {
            continue;
        };
        if facts.has_fixed_access(&path, attributes) || access_matches(attributes, wanted.access, facts) {
            continue;
        }

        let problem = match kind.content(&facts.target.path(&path)) {
            Ok(content) if !content.is_shared() && !is_system_dir(dir) => continue,
            Ok(content) if is_usable_as_it_is(prepared, kind, dir, attributes, &content) => None,
            Ok(content) => Some(refusal(kind, dir, &content)),
            Err(error) => Some(format!(
                "it is unknown whether other programs have files in {} = \"{dir}\": {error}",
                kind.setting()
            )),
        };
        shared.conflicts.extend(problem.map(|text| Conflict {
            path: path.clone(),
            kind: ConflictKind::SharedDir(text),
        }));
        shared.paths.push(path);
    }
    shared
}

fn is_usable_as_it_is(
    prepared: &PreparedTarget,
    kind: DirKind,
    dir: &AbsolutePath,
    attributes: FileAttributes,
    content: &DirContent,
) -> bool {
    let facts = &prepared.facts;

    // The operator provides these certificates, so the service only has to enter the directory.
    let is_only_read = kind == DirKind::Certificates && !prepared.configuration.spec.tls.is_renewed();
    if is_only_read && attributes.mode & 0o001 != 0 {
        return true;
    }

    // A host that runs there keeps running. A new disk at the same path has none of its files.
    let is_in_force = match &prepared.applied {
        Some(applied) => DirKind::configured(&applied.spec).contains(&(kind, dir)),
        None => !facts.state.files.is_empty(),
    };
    let is_owner = facts.service_ids.is_some_and(|ids| ids.user == attributes.user);
    is_in_force && (is_owner || !content.own.is_empty())
}

fn refusal(kind: DirKind, dir: &AbsolutePath, content: &DirContent) -> String {
    let setting = kind.setting();
    let cause = if content.is_shared() {
        format!("has files of other programs ({})", content.foreign_names())
    } else {
        "is shared with other programs".to_owned()
    };
    let mut text = format!(
        "{setting} = \"{dir}\" {cause}, which would lose access to it. Use a separate directory, such as \"{dir}/holdfast\""
    );
    if !content.own.is_empty() {
        text.push_str(", and move the files of Holdfast there");
    }
    if content.is_shared() && !is_system_dir(dir) {
        text.push_str(". If no program needs those files, you can move them away instead");
    }
    text
}
