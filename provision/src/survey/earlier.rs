//! The survey of a host that is about to create an empty store: is there data that a recovery would find?

use super::search::{listed_source, unusable_backups};
use super::{Extent, Survey};
use crate::backup::BackupError;
use crate::backup::catalog::{BackupRepository, clone_check};
use crate::backup::ownership::{self, HostIdentity, candidates};
use crate::backup::stored::Incarnation;
use crate::command::{Failure, Hint};
use crate::config::{Backup, Spec};
use crate::output::Output;
use crate::paths;

/// What `backup.dir` and the bucket say about earlier stores with the cluster's name.
#[derive(Debug)]
pub(crate) enum EarlierStore {
    None,
    /// The description of the newest data that a recovery on this host would find.
    Own(String),
    /// The stores of other hosts, one of which this host may be meant to replace.
    OfOtherHosts {
        description: String,
        hints: Vec<Hint>,
    },
    Unknown {
        place: String,
        why: String,
    },
}

impl EarlierStore {
    /// A store whose log archive grows still has its host, so it does not count. To see that can take over a minute.
    pub(crate) fn find(spec: &Spec, output: &Output) -> EarlierStore {
        let host = identity(spec);
        let (repository, mut stores) = match list(spec, &spec.backup, output) {
            Ok(listed) => listed,
            Err(error) => {
                // A bucket that fails must not hide the directory.
                let (place, error) = match list(spec, &without_bucket(spec), output) {
                    Ok((_, local)) => match own_data(&host, &local) {
                        Some(description) => return EarlierStore::Own(description),
                        None => ("the bucket".to_owned(), error),
                    },
                    Err(error) => (spec.backup.dir.to_string(), error),
                };
                let why = error.with_advice();
                return EarlierStore::Unknown { place, why };
            }
        };

        // A store that this very machine has had needs no wait.
        let is_certain = |store: &&Incarnation| host.may_take(store) && !host.shares_only_names_with(store);
        if let Some(description) = own_data(&host, &Vec::from_iter(stores.iter().filter(is_certain).cloned())) {
            return EarlierStore::Own(description);
        }

        for store in stores.clone().iter().rev() {
            let is_running = || clone_check::is_written(&spec.backup, &repository.storage(store.id)?, output);
            match is_running() {
                Ok(true) => stores.retain(|other| other.id != store.id && !store.follows(other)),
                Ok(false) => {}
                Err(error) => {
                    let (place, why) = ("the log archive".to_owned(), error.with_advice());
                    return EarlierStore::Unknown { place, why };
                }
            }
        }
        if let Some(description) = own_data(&host, &stores) {
            return EarlierStore::Own(description);
        }
        let mut others = candidates(&stores, spec.token.as_str());
        others.retain(|store| store.owner().is_some());
        if others.is_empty() {
            return EarlierStore::None;
        }
        EarlierStore::OfOtherHosts {
            hints: ownership::replacement_hints(&others),
            description: ownership::describe(others),
        }
    }

    /// Whether the listings have a store that may be this host's. It does not wait.
    pub(crate) fn is_listed(spec: &Spec, repository: &BackupRepository<'_>) -> bool {
        stores_in(spec, repository).is_ok_and(|stores| own_data(&identity(spec), &stores).is_some())
    }
}

fn identity(spec: &Spec) -> HostIdentity {
    HostIdentity::new(spec, None, spec.data_dir.as_path(), paths::MAINTENANCE_DIR.as_ref())
}

fn without_bucket(spec: &Spec) -> Backup {
    Backup {
        remote: None,
        ..spec.backup.clone()
    }
}

fn list<'a>(
    spec: &Spec,
    settings: &'a Backup,
    output: &Output,
) -> Result<(BackupRepository<'a>, Vec<Incarnation>), BackupError> {
    let repository = BackupRepository::open(settings, settings.dir.as_path(), output.bar("backup"))?;
    let stores = stores_in(spec, &repository)?;
    Ok((repository, stores))
}

/// The incarnations with the cluster's name. No backup is read.
fn stores_in(spec: &Spec, repository: &BackupRepository<'_>) -> Result<Vec<Incarnation>, BackupError> {
    let mut all = repository.all_incarnations()?;

    // Backups from before release 0.1.0 have no name, and clusters may share a bucket.
    all.retain(|store| match store.name() {
        Some(name) => name == spec.token.as_str(),
        None => repository.has_local_files_of(store.id),
    });
    Ok(all)
}

fn own_data(host: &HostIdentity, stores: &[Incarnation]) -> Option<String> {
    let survey = Survey::of_stores(stores.iter().filter(|store| host.may_take(store)));
    survey.earlier_data().map(str::to_owned)
}

impl Survey {
    /// Lists the backups with the cluster's name in `backup.dir`.
    pub(crate) fn of_backup_dir(spec: &Spec, output: &Output) -> Survey {
        match list(spec, &without_bucket(spec), output) {
            Ok((_, stores)) => Survey::of_stores(&stores),
            Err(error) => {
                let mut survey = Survey::default();
                survey.add_failure(spec.backup.dir.as_str(), &error.into());
                survey
            }
        }
    }

    fn of_stores<'a>(stores: impl IntoIterator<Item = &'a Incarnation>) -> Survey {
        let mut survey = Survey::default();
        for store in stores {
            survey.sources.extend(store.furthest_plan().as_ref().map(listed_source));
            survey.unread.extend(unusable_backups(store));
        }
        survey
    }

    /// The description of the newest data that is known to exist, even if it is damaged.
    pub(crate) fn earlier_data(&self) -> Option<&str> {
        let newest = self.sources.iter().max_by_key(|source| source.position.revision);
        let damaged = self.unread.iter().rfind(|unread| unread.extent != Extent::Unknown);
        newest
            .map(|source| source.description.as_str())
            .or(damaged.map(|unread| unread.description.as_str()))
    }
}
