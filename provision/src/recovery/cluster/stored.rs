//! Has the hosts fetch the data of `provision deploy --restore`, with their own `provision restore`.

use std::path::{Path, PathBuf};

use super::requests::{PreviewRestore, Restore};
use super::{Cluster, keeping_refusal};
use crate::backup::BackupName;
use crate::clock;
use crate::command::CommandError;
use crate::command::guard::Consent;
use crate::recovery::decision::Stored;
use crate::recovery::host::selection::SourceArguments;
use crate::remote::STAGING_DIR;
use crate::survey::{Comparison, Survey};

/// What `--restore` names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    Latest,
    /// A Unix time, resolved once so that the restore does what its preview has shown.
    Time(u64),
    Backup(String),
    File(PathBuf),
}

impl Wanted {
    pub(crate) fn parse(text: &str) -> Result<Wanted, CommandError> {
        if text == "latest" {
            Ok(Wanted::Latest)
        } else if Path::new(text).is_file() {
            Ok(Wanted::File(text.into()))
        } else if BackupName::parse(text).is_some() {
            Ok(Wanted::Backup(text.to_owned()))
        } else {
            timespec::parse(text, clock::unix_seconds())
                .map(Wanted::Time)
                .map_err(|why| {
                    CommandError::usage(format!("--restore {text}: there is no such file, and as a time: {why}"))
                })
        }
    }
}

fn uploaded_snapshot() -> String {
    format!("{STAGING_DIR}/restored.db")
}

impl Cluster<'_> {
    pub(super) fn restore_of(&self, wanted: &Wanted) -> Restore {
        let mut source = SourceArguments {
            cluster: self.request.from_cluster,
            ..SourceArguments::default()
        };
        match wanted {
            Wanted::Latest => source.at = Some("latest".to_owned()),
            Wanted::Time(second) => source.at = Some(format!("@{second}")),
            Wanted::Backup(name) => source.name = Some(name.clone()),
            Wanted::File(_) => source.file = Some(uploaded_snapshot().into()),
        }

        // The host need not look for signs of life from the members that this run stops.
        let stopped = self.hosts.iter().map(|host| Consent::Discard(host.name().to_owned()));
        let given = self
            .request
            .consents
            .iter()
            .filter(|it| matches!(it, Consent::Discard(_)));
        let consents = stopped.chain(given.cloned()).collect();
        Restore {
            source,
            consents,
            users: self.users.clone(),
        }
    }

    /// Each host may have backups of its own, but those that never were members see the same.
    pub(super) fn fetch(&self, wanted: &Wanted, members: &Comparison) -> Result<Stored, CommandError> {
        let (first, others) = self.hosts.split_first().expect("a run has hosts");
        let mut asked = vec![first];
        if let Wanted::File(path) = wanted {
            first.remote.upload(path, &uploaded_snapshot())?;
        } else {
            asked.extend(others.iter().filter(|host| host.state.record.is_some()));
        }

        let table = self.context.output.progress_table("restore");
        let present = members.sources().next().map(|(_, member)| member.origin);
        let (mut stored, mut undone) = (Comparison::default(), Vec::new());
        let mut failure: Option<CommandError> = None;
        for host in asked {
            let row = table.row(host.name());
            row.show("fetching and verifying the data");
            match host.remote.send(&PreviewRestore(self.restore_of(wanted))) {
                Ok(preview) => {
                    let sources = vec![preview.source(present)];
                    stored.surveys.push((
                        host.name().to_owned(),
                        Survey {
                            sources,
                            ..Survey::default()
                        },
                    ));
                    undone.extend(preview.undone);

                    // Only the latest data needs a comparison. Otherwise the first host that has the data will do.
                    if *wanted != Wanted::Latest {
                        break;
                    }
                }
                // A host that has backups and cannot decide may have the newest ones.
                Err(error) if *wanted == Wanted::Latest && host.has_backups() => return Err(keeping_refusal(error)),
                Err(error) => {
                    failure = Some(match failure {
                        None => error,
                        Some(first) => first.and(error.cause()),
                    });
                }
            }
        }

        match failure {
            Some(error) if stored.surveys.is_empty() => Err(keeping_refusal(error)),
            _ => Ok(Stored {
                found: stored.newest()?,
                undone,
                losses: Vec::new(),
            }),
        }
    }
}
