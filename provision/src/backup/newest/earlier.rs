//! The survey of a host that is about to create an empty store: is there data that a recovery would find?

use super::search::{listed_source, unusable_backups};
use super::{Extent, Survey};
use crate::backup::catalog::{BackupRepository, Incarnation};
use crate::config::{Backup, Spec};
use crate::output::Output;

impl Survey {
    /// Lists the backups with the cluster's name in `backup.dir` and in the bucket, and reads none.
    pub(crate) fn of_listings(spec: &Spec, output: &Output) -> Survey {
        // A bucket that fails must not hide the directory.
        let mut survey = Survey::of_backup_dir(spec, output);
        if spec.backup.remote.is_some() {
            // Backups from before release 0.1.0 have no name, and clusters may share a bucket.
            survey.add_listed(
                "the bucket",
                &spec.backup,
                |found| found.name() == Some(spec.token.as_str()),
                output,
            );
        }
        survey
    }

    pub(crate) fn of_backup_dir(spec: &Spec, output: &Output) -> Survey {
        let (mut survey, mut local) = (Survey::default(), spec.backup.clone());
        local.remote = None;
        survey.add_listed(
            spec.backup.dir.as_str(),
            &local,
            |found| found.may_be_named(spec.token.as_str()),
            output,
        );
        survey
    }

    fn add_listed(&mut self, place: &str, settings: &Backup, is_own: impl Fn(&Incarnation) -> bool, output: &Output) {
        let repository = BackupRepository::open(settings, settings.dir.as_path(), output.bar("backup"));
        match repository.and_then(|repository| repository.all_incarnations()) {
            Ok(all) => {
                for incarnation in all.iter().filter(|incarnation| is_own(incarnation)) {
                    self.sources
                        .extend(incarnation.furthest_plan().as_ref().map(listed_source));
                    self.unread.extend(unusable_backups(incarnation));
                }
            }
            Err(error) => self.add_failure(place, &error.into()),
        }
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
