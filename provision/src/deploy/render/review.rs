//! The refusals and warnings of `deploy` and `seeds` that depend only on the cluster's file.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use crate::cluster_file::seed::SeedSettings;
use crate::cluster_file::{ClusterFile, HostEntry, overrides_bucket};
use crate::command::{CommandError, Hint};
use crate::config::{self, CheckId, ClientEntry, size_warning};
use crate::deploy::context::of_own_release;
use crate::deploy::observe::secret_files::loss_by_wrong_identity;
use crate::deploy::plan::{check_new_cluster, foreign_listeners};
use crate::desired::jobs::jobs;
use crate::desired::sizing::QUOTA_ADVISED_MAX;
use crate::host::{ServerBinary, Target, parent_dir};
use crate::remote::Package;
use crate::setup::observe::{hidden_files, sandbox, schedules, server_check};

#[derive(Default)]
pub(crate) struct Review {
    pub(crate) mistakes: Vec<CommandError>,
    pub(crate) warnings: Vec<String>,
    /// The checks for which this machine lacks a file or a program.
    pub(crate) unchecked: Vec<String>,
}

impl Review {
    pub(crate) fn of(file: &ClusterFile) -> Result<Review, CommandError> {
        let mut review = Review::default();
        review.record(check_new_cluster(file));
        for path in &file.packages {
            if review.is_present(path) {
                let package = Package::read(path).and_then(of_own_release);
                review.record(package.map_err(|error| file.origins.locate_at(&["deploy.packages"], error)));
            }
        }

        for host in &file.hosts {
            review.check_listeners(file, host);
            review.check_schedules(host);
            review.check_quota(host);
            review.check_paths(host);
            review.check_server(host)?;
            review.check_secret_files(host);
            review.check_seed(file, host);

            let notes = host.spec.notes.iter().cloned();
            for note in notes.chain(host.spec.defrag.schedule_conflict()) {
                review.warn(note);
            }
            if overrides_bucket(&host.settings) {
                review.skip("backup.remote has no kind, so the hosts' image must have a bucket".to_owned());
            }
        }

        let of_clients = file.clients.iter().flat_map(ClientEntry::warnings);
        for warning in size_warning(file.hosts.len()).into_iter().chain(of_clients) {
            review.warn(warning);
        }
        Ok(review)
    }

    fn check_listeners(&mut self, file: &ClusterFile, host: &HostEntry) {
        let other_owner = |ip: &IpAddr| {
            let owner = file.hosts.iter().find(|other| other.address == config::Host::Ip(*ip))?;
            (owner.name != host.name && !ip.is_loopback()).then_some(owner.name.as_str())
        };
        for (key, refusal) in foreign_listeners(&host.spec, other_owner) {
            self.refuse(host, key, refusal.context(&host.name));
        }
    }

    fn check_schedules(&mut self, host: &HostEntry) {
        let enabled = jobs(&host.spec).into_iter().filter(|job| job.is_enabled);
        for (section, schedule) in enabled.filter_map(|job| job.schedule) {
            if let Some(conflict) = schedules::never_fires(section, schedule) {
                let refusal = CommandError::refused(conflict.to_string());
                self.refuse(host, &format!("{section}.on_calendar"), refusal);
            }
        }
    }

    fn check_quota(&mut self, host: &HostEntry) {
        let quota = host.spec.quota;
        if quota <= QUOTA_ADVISED_MAX {
            return;
        }
        let text = format!("storage.quota = \"{quota}\" is above the supported {QUOTA_ADVISED_MAX}");
        if host.spec.required_checks.contains(&CheckId::Quota) {
            let refusal = CommandError::refused(format!("{text}, and preflight.require has that check"));
            self.refuse(host, "storage.quota", refusal.hint(Hint::text("lower it")));
        } else {
            self.warn(format!("{text}{}", host.origins.note("storage.quota")));
        }
    }

    fn check_paths(&mut self, host: &HostEntry) {
        // The drop-ins of this machine say nothing about the hosts.
        let empty = Target::Tree("/dev/null".into());
        let mut conflicts = hidden_files::conflicts(&host.spec, &empty);
        conflicts.extend(sandbox::conflicts(&host.spec, &empty));

        for conflict in conflicts {
            // A drop-in of the image may let the server write to a directory.
            if sandbox::is_hidden(Path::new(&conflict.path)) || conflict.path.contains("..") {
                let refusal = CommandError::refused(conflict.to_string());
                self.add(host.origins.locate(&["server.flags", ""], refusal));
            } else {
                self.warn(conflict.to_string());
            }
        }
    }

    /// The server in `deploy.packages` may come from a pull request, so only the one beside this program runs.
    fn check_server(&mut self, host: &HostEntry) -> Result<(), CommandError> {
        if host.spec.flags.is_empty() {
            return Ok(());
        }
        let server = ServerBinary::path_in_this_package()?;
        if self.is_present(&server)
            && let Some(why) = server_check::rejection(&host.spec, &server)?
        {
            let refusal = CommandError::refused(format!("the server rejects its settings: {why}"));
            // The server names a flag by its variable.
            let is_named = |flag: &&String| why.contains(&format!("ETCD_{}=", flag.to_uppercase().replace('-', "_")));
            let flag = host.spec.flags.keys().find(is_named);
            let key = flag.map_or("server.flags".to_owned(), |flag| format!("server.flags.{flag}"));
            self.refuse(host, &key, refusal);
        }
        Ok(())
    }

    fn check_secret_files(&mut self, host: &HostEntry) {
        for file in &host.secret_files {
            if !self.is_present(&file.from) {
                continue;
            }
            self.record(file.hash());
            if let Some(loss) = loss_by_wrong_identity(host, file) {
                self.refuse(host, "deploy.backup_identity", CommandError::refused(loss.text));
            }
        }
    }

    fn check_seed(&mut self, file: &ClusterFile, host: &HostEntry) {
        if host.seed.is_empty() {
            return;
        }
        match SeedSettings::of(host, parent_dir(&file.path)) {
            Ok(seed) => seed.missing_files.iter().for_each(|path| self.skip_missing(path)),
            Err(error) => self.add(error),
        }
    }

    /// Any other error than a missing file is for the check to report.
    fn is_present(&mut self, path: &Path) -> bool {
        let is_missing = path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_missing {
            self.skip_missing(path);
        }
        !is_missing
    }

    fn record<T>(&mut self, result: Result<T, CommandError>) {
        if let Err(error) = result {
            self.add(error);
        }
    }

    fn refuse(&mut self, host: &HostEntry, key: &str, refusal: CommandError) {
        self.add(host.origins.locate_at(&[key], refusal));
    }

    /// A shared key gives all hosts the same mistake.
    fn add(&mut self, mistake: CommandError) {
        if self
            .mistakes
            .iter()
            .all(|known| known.to_string() != mistake.to_string())
        {
            self.mistakes.push(mistake);
        }
    }

    fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }

    fn skip_missing(&mut self, path: &Path) {
        self.skip(format!("{} is not on this machine", path.display()));
    }

    fn skip(&mut self, text: String) {
        if !self.unchecked.contains(&text) {
            self.unchecked.push(text);
        }
    }
}
