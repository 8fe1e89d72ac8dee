//! Has the hosts fetch the data of `provision deploy --restore`, with their own `provision restore`.

use std::path::{Path, PathBuf};

use super::Cluster;
use crate::backup::BackupName;
use crate::clock;
use crate::command::guard::Consent;
use crate::command::{CommandError, Hint, rerun};
use crate::deploy::context::STAGING_DIR;
use crate::deploy::earlier_releases::Release;
use crate::deploy::observe::Host;
use crate::recovery::decision::Stored;
use crate::recovery::host::stored::RestorePreview;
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

    /// The argument of `provision restore` on a host.
    fn argument(&self) -> String {
        match self {
            Wanted::Latest => "--at=latest".to_owned(),
            Wanted::Time(second) => format!("--at=@{second}"),
            Wanted::Backup(name) => name.clone(),
            Wanted::File(_) => format!("--file={}", uploaded_snapshot()),
        }
    }
}

fn uploaded_snapshot() -> String {
    format!("{STAGING_DIR}/restored.db")
}

impl Cluster<'_> {
    /// The command line that restores `wanted` on `host`. `last` is `--plan`, or the confirmation.
    pub(super) fn restore_words(&self, host: &Host, wanted: &Wanted, last: String) -> Vec<String> {
        let mut words = vec!["restore".to_owned(), wanted.argument(), last];

        // Every release knows this spelling of `--from-cluster`.
        words.extend(self.request.from_cluster.map(|cluster| format!("--cluster={cluster}")));

        // The host need not look for signs of life from the members that this run stops.
        if Release::of(host).takes_consents() {
            words.extend(
                self.hosts
                    .iter()
                    .map(|other| format!("--allow=discard:{}", other.name())),
            );
            let discards = self
                .request
                .consents
                .iter()
                .filter(|consent| matches!(consent, Consent::Discard(_)));
            words.extend(discards.flat_map(Consent::flag));
        }
        words
    }

    pub(super) fn preview(&self, host: &Host, wanted: &Wanted) -> Result<RestorePreview, CommandError> {
        self.send_quietly(host, &self.restore_words(host, wanted, "--plan".to_owned()))?
            .result()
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
            match self.preview(host, wanted) {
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
                Err(error) if *wanted == Wanted::Latest && host.has_backups() => return Err(as_own_error(error)),
                Err(error) => {
                    failure = Some(match failure {
                        None => error,
                        Some(first) => first.and(error.cause()),
                    });
                }
            }
        }

        match failure {
            Some(error) if stored.surveys.is_empty() => Err(as_own_error(error)),
            _ => Ok(Stored {
                found: stored.newest()?,
                undone,
                losses: Vec::new(),
            }),
        }
    }
}

/// A host's refusal repeats its own command line, but the operator must add the flag to this one.
fn as_own_error(error: CommandError) -> CommandError {
    const FLAG: [&str; 2] = ["--allow", "discard:backups"];
    let gives_consent = |hint: &Hint| {
        hint.command
            .as_ref()
            .is_some_and(|command| command.words().ends_with(&FLAG.map(str::to_owned)))
    };
    let for_this_command = |hint| {
        if gives_consent(&hint) {
            rerun::hint("if you intend this", &FLAG)
        } else {
            hint
        }
    };
    super::keeping_refusal(error.map_hints(for_this_command))
}
