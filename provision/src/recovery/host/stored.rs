//! Fetches the data of a restore on this host, and finds what the restore undoes in the backups.

use provision_base::text::pluralize;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rebuild::Rebuild;
use super::selection::SourceArguments;
use super::survey::HostData;
use crate::command::CommandError;
use crate::config::{ClusterId, StoragePrefix};
use crate::recovery::data::SelectedSnapshot;
use crate::recovery::decision::Stored;
use crate::survey::search::listed_source;
use crate::survey::{Comparison, Found, Position, Source, SourceKind, Survey};

/// The result of `provision restore --plan`, which `provision deploy --restore` reads.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RestorePreview {
    backup: String,
    summary: String,
    revision: u64,
    /// Why the restore would be refused now.
    pub(super) obstacle: Option<String>,
    ca_fingerprint: Option<String>,
    /// The incarnation of the data, and what the restore undoes in this host's backups and archive.
    origin: Option<StoragePrefix>,
    pub(crate) undone: Vec<String>,
    /// The bytes of the snapshot.
    size: Option<u64>,
    /// The bytes that the host has for a restore.
    available: Option<u64>,
}

impl RestorePreview {
    /// A file does not say where it is from, so it counts as a backup of the cluster `present`.
    pub(crate) fn source(&self, present: Option<StoragePrefix>) -> Source {
        let unknown = StoragePrefix {
            cluster: ClusterId::default(),
            incarnation: None,
        };
        Source {
            kind: SourceKind::BackupAndArchive,
            description: self.summary.clone(),
            origin: self.origin.or(present).unwrap_or(unknown),
            position: Position::committed(0, 0, self.revision),
            is_verified: true,
            ca_fingerprint: self.ca_fingerprint.clone(),
            size: self.size,
            available: self.available,
        }
    }
}

/// `present` is the incarnation of the host's member.
pub(super) fn fetch(
    rebuild: &Rebuild<'_>,
    wanted: &SourceArguments,
    present: Option<StoragePrefix>,
) -> Result<(Stored, RestorePreview, HostData), CommandError> {
    let (reachable, mut survey) = if wanted.needs_bucket(rebuild.backup_dir()) {
        (rebuild.spec.clone(), Survey::default())
    } else {
        rebuild.without_failing_bucket()
    };
    let recovery = rebuild.open(&reachable)?;
    let selected = wanted
        .select(rebuild, &recovery, &mut survey)
        .map_err(|error| Comparison::of_host(&rebuild.own.name, survey.clone()).naming_unread(error))?;

    // The listings are enough to say how much an earlier state undoes.
    if let Some(present) = present.or(selected.origin)
        && !wanted.is_latest()
    {
        match recovery.repository.incarnation(present) {
            Ok(incarnation) => survey
                .sources
                .extend(incarnation.furthest_plan().as_ref().map(listed_source)),
            Err(error) => survey.add_failure("the list of backups", &error.into()),
        }
    }

    let mut preview = RestorePreview {
        backup: selected.description.clone(),
        summary: summary(&selected),
        revision: selected.position.revision,
        obstacle: None,
        ca_fingerprint: selected.base.as_ref().and_then(|base| base.ca_fingerprint.clone()),
        origin: selected.origin,
        undone: Vec::new(),
        size: selected.snapshot.metadata().ok().map(|file| file.len()),
        available: rebuild.space_for_restore(),
    };
    let source = Source {
        position: selected.position,
        ..preview.source(present)
    };
    let backups = Comparison::of_host(&rebuild.own.name, survey.clone());
    backups.show_unread(&source, rebuild.output);
    preview.undone = backups.later_than(&source);

    let stored = Stored {
        undone: preview.undone.clone(),
        losses: if wanted.is_latest() {
            backups.unread_losses(&source)
        } else {
            Vec::new()
        },
        found: Found {
            host: rebuild.own.name.clone(),
            source,
        },
    };
    let data = HostData {
        survey,
        snapshot: Ok(selected),
        reachable: reachable.clone(),
    };
    Ok((stored, preview, data))
}

/// What an operator needs to recognise a wrong choice.
fn summary(selected: &SelectedSnapshot) -> String {
    let mut facts = Vec::new();
    if let Some(base) = &selected.base {
        facts.extend(base.cluster_name.clone());
        facts.push(format!("backup of {}", base.time));
        facts.extend(base.doubt().map(str::to_owned));
    }
    facts.extend(selected.keys.map(|keys| pluralize(keys as usize, "key")));
    facts.push(format!("revision {}", selected.position.revision));
    format!("{} ({})", selected.description, facts.join(", "))
}
