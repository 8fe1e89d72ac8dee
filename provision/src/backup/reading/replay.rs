//! Selects the cluster, the base backup and the log segments for a target time, and builds a snapshot of the data at that
//! time. Drills, `backup history`, `backup undo` and restores read the stored data this way.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use super::download::{DownloadError, download};
use crate::backup::catalog::ahead::Records;
use crate::backup::catalog::{BackupRepository, LocalBackups, ScratchDir, clone_check, scratch_path};
use crate::backup::ownership::{self, HostIdentity, Lineage};
use crate::backup::stored::archive::Segment;
use crate::backup::stored::numbers::to_seconds;
use crate::backup::stored::{
    BackupError, BackupMeta, BaseBackup, Incarnation, RemoteBackups, RestorePlan, UnixTime, snapshot,
};
use crate::clock::{self, Deadline};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ByteSize, Spec, StoragePrefix};
use crate::host::server::server_tool::VerifiedSnapshot;
use crate::host::{LogSources, ReplaySummary, ServerTool, file_error};
use crate::invocation::arguments::TestPaths;
use crate::output::{Output, StepStatus};

/// The phase label of the progress bars.
const PHASE: &str = "backup";
/// Timeout for reading all keys of a large database.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(600);

/// The point in time to restore.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RestoreTarget {
    /// The state at the start of this Unix time, in seconds.
    Second(u64),
    /// The state after the last archived entry.
    Latest,
}

impl RestoreTarget {
    pub(crate) fn parse(flag: &str, text: &str) -> Result<RestoreTarget, CommandError> {
        match text {
            "latest" => Ok(RestoreTarget::Latest),
            _ => Ok(RestoreTarget::Second(parse_time(flag, text)?)),
        }
    }
}

pub(crate) fn parse_time(flag: &str, text: &str) -> Result<u64, CommandError> {
    let second = timespec::parse(text, clock::unix_seconds());
    second.map_err(|what| CommandError::usage(format!("{flag} {text}: {what}")))
}

/// The operator's selection of backup and cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackupSelection<'a> {
    /// The name of the base backup.
    pub(crate) backup: Option<&'a str>,
    /// The cluster, as `backup list --remote` prints it.
    pub(crate) cluster: Option<StoragePrefix>,
    pub(crate) is_remote_only: bool,
}

impl BackupSelection<'_> {
    /// Whether the operator has said what to restore.
    pub(crate) fn is_named(&self) -> bool {
        self.cluster.is_some() || self.backup.is_some()
    }
}

/// Access to the backups and the log archives that this host can reach.
pub(crate) struct Recovery<'a> {
    pub(crate) repository: BackupRepository<'a>,
    pub(crate) host: HostIdentity,
    /// The cluster's name in this host's configuration.
    pub(crate) name: &'a str,
    data: &'a Path,
    /// Limits the temporary files. `None` in a restore, which may use the server's share of the disk.
    space: Option<LocalBackups<'a>>,
    pub(crate) tool: ServerTool,
    pub(crate) output: &'a Output,
}

/// A verified backup, and the log segments that follow it.
pub(crate) struct FetchedBackup {
    /// The scratch directory that holds the backup and the segments.
    pub(crate) scratch: ScratchDir,
    pub(crate) sources: LogSources,
}

/// A snapshot of the data at a past point in time.
pub(crate) struct RestoredSnapshot {
    /// The scratch directory that holds the snapshot.
    pub(crate) scratch: ScratchDir,
    pub(crate) snapshot: PathBuf,
    /// The base backup that the snapshot was built from.
    pub(crate) base: BackupMeta,
    pub(crate) replayed: ReplaySummary,
}

impl<'a> Recovery<'a> {
    /// Opens the backups and log archives. `directory` is the backup directory, and `data` is the member's data
    /// directory.
    pub(crate) fn open(
        spec: &'a Spec,
        directory: &'a Path,
        data: &'a Path,
        test_paths: &TestPaths,
        output: &'a Output,
    ) -> Result<Recovery<'a>, BackupError> {
        let host = HostIdentity::query(spec, data, &test_paths.state_dir);
        Ok(Recovery {
            repository: BackupRepository::open(&spec.backup, directory, output.bar(PHASE))?.seen_by(&host),
            host,
            name: spec.token.as_str(),
            data,
            space: None,
            tool: test_paths.tool(),
            output,
        })
    }

    /// Like [`Recovery::open`], for a job that leaves the server running.
    pub(crate) fn beside_server(
        spec: &'a Spec,
        dir: &'a Path,
        test_paths: &'a TestPaths,
        output: &'a Output,
    ) -> Result<Recovery<'a>, BackupError> {
        let state = &test_paths.state_dir;
        Ok(Recovery {
            space: Some(LocalBackups { spec, dir, state }),
            ..Recovery::open(spec, dir, spec.data_dir.as_path(), test_paths, output)?
        })
    }

    pub(crate) fn scratch(&self) -> PathBuf {
        scratch_path(self.repository.directory, &self.host.author)
    }

    /// Whether this host has been a member of a known cluster that stored data. False for a host that was set up but
    /// never written to.
    pub(crate) fn has_data(&self, own: &Lineage) -> bool {
        let is_written = || {
            let database = self.data.join("member/snap/db");
            let hash = self.tool.key_hash(&database, None, DATABASE_TIMEOUT);
            !hash.is_ok_and(|hash| hash.revision <= 1)
        };
        own.has_data() || self.host.incarnation.is_some() && is_written()
    }

    /// Selects the lineage to restore from: the one that the operator named, or else this host's own. If this host has
    /// no data and its own lineage fails `suffices`, the only cluster of the same name is used.
    pub(crate) fn lineage(
        &self,
        selection: BackupSelection<'_>,
        suffices: impl Fn(&Lineage) -> bool,
    ) -> Result<Lineage, CommandError> {
        let repository = &self.repository;
        let mut lineage = match (selection.cluster, selection.backup) {
            (None, None) => repository.lineage(&self.host)?,
            _ => self.named_lineage(selection)?,
        };
        if !selection.is_named() && !suffices(&lineage) && !self.has_data(&lineage) {
            let all = repository.incarnations()?;
            match &ownership::candidates(&self.host.possible_stores(&all), self.name)[..] {
                [] if lineage.newest_backup().is_some() => {}
                [] => {
                    if let others @ [_, ..] = &ownership::candidates(&all, self.name)[..] {
                        return Err(self.of_other_hosts("no backup is from this host", others));
                    }
                }
                [only] if self.host.may_take(only) => lineage = repository.lineage_of(only.id)?,
                [only] => return Err(self.of_other_hosts("another host has continued this store", &[only])),
                several => {
                    return Err(CommandError::usage(format!(
                        "{} has backups of several clusters:{}",
                        if repository.remote.is_some() {
                            "the remote"
                        } else {
                            "backup.dir"
                        },
                        ownership::describe(several.iter().copied())
                    ))
                    .hint(Hint::text("name the backup, or the cluster with --from-cluster")));
                }
            }
        }

        // The backup of a clone is restored only by its name, and only with the clone's own part of the archive.
        for incarnation in &mut lineage.incarnations {
            let mut copies = incarnation.of_copies.iter().map(|base| &base.meta);
            if let Some(named) = copies.find(|meta| Some(meta.name.as_str()) == selection.backup) {
                *incarnation = repository.incarnation_of(named)?;
            }
        }
        lineage.retain_bases(|base| {
            selection.backup.is_none_or(|name| base.meta.name == name)
                && (base.remote.is_some() || !selection.is_remote_only)
        });
        Ok(lineage)
    }

    fn named_lineage(&self, selection: BackupSelection<'_>) -> Result<Lineage, CommandError> {
        let mut ids = Vec::from_iter(self.repository.ids()?);
        if let Some(cluster) = selection.cluster {
            ids.retain(|id| *id == cluster);
        }
        if let Some(name) = selection.backup {
            let mut with_backup = Vec::new();
            for id in ids {
                let incarnation = self.repository.incarnation(id)?;
                with_backup.extend(
                    incarnation
                        .all_metas()
                        .iter()
                        .any(|meta| meta.name == name)
                        .then_some(id),
                );
            }
            ids = with_backup;
        }
        // A backup's name contains only a timestamp and a revision, so two clusters can have backups of the same name.
        // In that case, prefer the cluster in this host's own lineage.
        if ids.len() > 1 {
            let own = self.repository.lineage(&self.host)?;
            if let [only] = &Vec::from_iter(ids.iter().filter(|id| own.get(**id).is_some()))[..] {
                return Ok(self.repository.lineage_of(**only)?);
            }
        }
        let wanted = selection
            .backup
            .map(str::to_owned)
            .or(selection.cluster.map(String::from))
            .unwrap_or_default();
        match &ids[..] {
            [only] => Ok(self.repository.lineage_of(*only)?),
            [] => Err(
                CommandError::usage(format!("there is no verified backup for {wanted:?}"))
                    .hint(Hint::run("see", shell_command!["provision", "backup", "list"]))
                    .hint(Hint::run(
                        "for the bucket, see",
                        shell_command!["provision", "backup", "list", "--remote"],
                    )),
            ),
            several => Err(
                CommandError::usage(format!("several clusters have a backup {wanted}")).hint(Hint::text(format!(
                    "choose one with --from-cluster: {}",
                    Vec::from_iter(several.iter().map(ToString::to_string)).join(", ")
                ))),
            ),
        }
    }

    /// The error for a lineage without a suitable backup. It lists the other clusters that have backups.
    pub(crate) fn no_backup_error(&self, mut text: String, lineage: &Lineage) -> CommandError {
        let mut others = self.repository.incarnations().unwrap_or_default();
        others.retain(|it| lineage.get(it.id).is_none());
        if !others.is_empty() {
            text.push_str(
                ". Check cluster.token. Other clusters are restored only with --from-cluster or the name of a backup.",
            );
            text.push_str(&ownership::describe(&others));
        }
        CommandError::refused(text)
    }

    /// The error for a host whose cluster has no backup.
    pub(crate) fn no_backup_at_all(&self) -> CommandError {
        let BackupRepository { directory, remote, .. } = &self.repository;
        let location = remote
            .as_ref()
            .map_or_else(|| directory.display().to_string(), RemoteBackups::display_url);
        if self.repository.incarnations().unwrap_or_default().is_empty() {
            return BackupError::NoBackup(location).into();
        }
        self.no_backup_error(
            format!("{location} has no verified backup of this host's cluster"),
            &Lineage::default(),
        )
    }

    /// The error for a choice that only the operator can make. It lists all that can be restored.
    pub(crate) fn ambiguous(&self, why: &str) -> CommandError {
        let all = ownership::describe(&self.repository.incarnations().unwrap_or_default());
        CommandError::refused(format!("{why}, so nothing was restored:{all}"))
            .hint(Hint::text("name a backup, or a cluster with --from-cluster"))
    }

    /// The error for `stores` that have this cluster's name, but that this host takes only on request.
    fn of_other_hosts(&self, why: &str, stores: &[&Incarnation]) -> CommandError {
        let stores_text = ownership::describe(stores.iter().copied());
        CommandError::refused(format!("{why}, so nothing was restored:{stores_text}"))
            .with_hints(ownership::replacement_hints(stores))
    }

    /// Refuses the data of another host, which may have the same names as this one, or be a clone of it.
    fn check_owner(&self, store: &Incarnation) -> Result<(), CommandError> {
        if !self.host.may_take(store) {
            return Err(self.of_other_hosts("the newest backup is from another host", &[store]));
        }
        let repository = &self.repository;
        if self.host.shares_only_names_with(store)
            && clone_check::is_written(repository.settings, &repository.storage(store.id)?, self.output)?
        {
            return Err(self.of_other_hosts("another machine with this host's name still runs that store", &[store]));
        }

        let Some(incarnation) = store.id.incarnation else {
            return Ok(());
        };
        let mut records = Records::read(repository.directory, incarnation);
        // A plan may run where the records cannot be stored. They are then still in memory.
        let _ = records.fetch(repository.settings);
        match records.undecided() {
            Some(ahead) if ahead.is_of_copy && store.bases.iter().any(|base| ahead.is_backup(&base.meta)) => Err(self
                .ambiguous(&format!(
                    "a clone has stored backups beside those of its original ({ahead})"
                ))),
            _ => Ok(()),
        }
    }

    /// Refuses a backup of a cluster with another name, unless this host's member belongs to that cluster.
    fn check_name(&self, base: &BackupMeta) -> Result<(), CommandError> {
        match &base.cluster_name {
            Some(name) if name != self.name && !self.host.is_member_of(base.storage_prefix()) => {
                Err(self.ambiguous(&format!("{} is a backup of {name}, not of {}", base.name, self.name)))
            }
            _ => Ok(()),
        }
    }

    /// Refuses unless the newest data certainly begins with `base`. `has_log` says whether the archive continues it.
    pub(crate) fn check_newest(&self, lineage: &Lineage, base: &BackupMeta, has_log: bool) -> Result<(), CommandError> {
        self.check_name(base)?;
        let all = self.repository.incarnations()?;
        let Some(chosen) = all.iter().find(|it| it.id == base.storage_prefix()) else {
            return Err(self.ambiguous(&format!("{} was removed meanwhile", base.name)));
        };
        self.check_owner(chosen)?;
        let possible = self.host.possible_stores(&all);
        if let Some(rival) = ownership::rivals(&possible, self.name, lineage, chosen).last() {
            return Err(self.ambiguous(&format!(
                "both {} and {} may have the data of {}",
                chosen.id, rival.id, self.name
            )));
        }
        match chosen.better_than(base) {
            Some(other) if !has_log => {
                Err(self.ambiguous(&format!("{} may have newer data than {}", other.describe(), base.name)))
            }
            _ => Ok(()),
        }
    }

    /// Builds a snapshot of the data at a past point in time.
    pub(crate) fn restore(
        &self,
        target: RestoreTarget,
        selection: BackupSelection<'_>,
        deadline: Deadline,
    ) -> Result<RestoredSnapshot, CommandError> {
        let lineage = self.lineage(selection, |own| match target {
            RestoreTarget::Second(second) => own.restore_plan(UnixTime(second)).is_some(),
            RestoreTarget::Latest => false,
        })?;
        let plan = match target {
            RestoreTarget::Second(second) => lineage
                .restore_plan(UnixTime(second))
                .ok_or_else(|| unrestorable_reason(&lineage, UnixTime(second))),
            RestoreTarget::Latest => lineage.plan_to_end().map_err(|why| {
                let nearest = timespec::timeline::describe_nearest(&to_seconds(&lineage.spans()), u64::MAX);
                (
                    format!("the newest data cannot be restored: {why}; {nearest}"),
                    Vec::new(),
                )
            }),
        };
        let plan = plan.map_err(|(why, hints)| self.no_backup_error(why, &lineage).with_hints(hints))?;
        match target {
            _ if selection.is_named() => {}
            RestoreTarget::Second(_) => {
                self.check_name(&plan.base.meta)?;
                if let Some(store) = lineage.incarnations.last().filter(|_| self.host.is_new()) {
                    self.check_owner(store)?;
                }
            }
            RestoreTarget::Latest => self.check_newest(&lineage, &plan.base.meta, !plan.segments.is_empty())?,
        }
        if plan.segments.iter().any(|it| it.legacy_term.is_some()) {
            let text = "an earlier release wrote this part of the archive: its times are those at which one member applied the changes, which is too late if that member was down";
            self.output.log(StepStatus::Warning, PHASE, text, json!({}));
        }
        Ok(self.replay(&plan, target, deadline)?)
    }

    pub(crate) fn replay(
        &self,
        plan: &RestorePlan<'_>,
        target: RestoreTarget,
        deadline: Deadline,
    ) -> Result<RestoredSnapshot, BackupError> {
        let FetchedBackup { scratch, sources } = self.fetch(plan, deadline)?;
        let bar = self.output.bar(PHASE);
        bar.message("applying the log");
        let snapshot = scratch.path().join("snapshot.db");
        let until = match target {
            RestoreTarget::Second(second) => Some(second),
            RestoreTarget::Latest => None,
        };
        let replayed = self.tool.replay(&sources, until, &snapshot, deadline.remaining())?;
        bar.clear();
        Ok(RestoredSnapshot {
            scratch,
            snapshot,
            base: plan.base.meta.clone(),
            replayed,
        })
    }

    /// Verifies a backup, after downloading it if necessary. The returned scratch directory has space for `copies`
    /// further copies of the backup.
    pub(crate) fn fetch_backup(
        &self,
        base: &BaseBackup,
        copies: u64,
        deadline: Deadline,
    ) -> Result<(ScratchDir, PathBuf, VerifiedSnapshot), BackupError> {
        self.fetch_backup_into(self.scratch(), base, copies, deadline)
    }

    /// Like [`Recovery::fetch_backup`], with the scratch directory at `path`.
    pub(crate) fn fetch_backup_into(
        &self,
        path: PathBuf,
        base: &BaseBackup,
        copies: u64,
        deadline: Deadline,
    ) -> Result<(ScratchDir, PathBuf, VerifiedSnapshot), BackupError> {
        let BackupRepository { directory, remote, .. } = &self.repository;
        let copies = copies + 2 * u64::from(base.remote.is_some());
        let space = ByteSize::from_bytes(base.meta.size.saturating_mul(copies));
        let scratch = ScratchDir::create(path, space)?;
        self.check_share(space)?;
        let (path, verified) = if let Some((remote, backup)) = remote.as_ref().zip(base.remote.as_ref()) {
            let path = scratch.path().join("base.db");
            let verified = remote.verify(backup, &path, &self.tool, deadline)?;
            (path, verified)
        } else {
            let verified = snapshot::verify(directory, &base.meta.name, &self.tool, deadline)?;
            (directory.join(&base.meta.name).join("snapshot.db"), verified)
        };
        Ok((scratch, path, verified.content))
    }

    /// Downloads `segments`, and the `duplicates` that must agree with them, into the new directory `log`.
    pub(crate) fn fetch_log(
        &self,
        id: StoragePrefix,
        segments: &[Segment],
        duplicates: &[Segment],
        log: &Path,
    ) -> Result<(), DownloadError> {
        std::fs::create_dir(log).map_err(file_error("create", log.display()))?;

        // Skip empty segments, except at the end: only there does an empty segment extend the covered time.
        let mut needed = segments.to_vec();
        needed.retain(|segment| segment.has_entries() || Some(segment) == segments.last());
        needed.extend(duplicates);
        needed.sort_by_key(|segment| (segment.first, segment.last));

        let storage = self.repository.storage(id)?;
        let bar = self.output.bar(PHASE);
        let job_space = self.space;
        let shares = job_space.map(|space| space.shares()).transpose()?;
        let check_space = |bytes| match job_space.zip(shares) {
            Some((space, shares)) => space.require(&shares, shares.missing_to_run(bytes)),
            None => Ok(()),
        };
        let result = download(&storage, check_space, &needed, log, &bar);
        bar.clear();
        result
    }

    fn check_share(&self, size: ByteSize) -> Result<(), BackupError> {
        self.space.map_or(Ok(()), |space| space.check_temporary(size))
    }

    pub(crate) fn fetch(&self, plan: &RestorePlan<'_>, deadline: Deadline) -> Result<FetchedBackup, BackupError> {
        let (scratch, backup, _) = self.fetch_backup(plan.base, 2, deadline)?;
        let log = scratch.path().join("log");
        self.fetch_log(plan.id, &plan.segments, &plan.duplicates, &log)
            .map_err(|error| *error.cause)?;
        // The size of the segments was unknown before.
        self.check_share(ByteSize::from_bytes(plan.base.meta.size).times(2))?;
        let sources = LogSources {
            backup,
            backup_time: plan.base.meta.finished().0,
            log,
        };
        Ok(FetchedBackup { scratch, sources })
    }
}

/// Explains why `second` cannot be restored.
fn unrestorable_reason(lineage: &Lineage, second: UnixTime) -> (String, Vec<Hint>) {
    let spans = lineage.spans();
    let mut bases = lineage.incarnations.iter().flat_map(|it| &it.bases);
    let has_later_log = lineage.incarnations.iter().any(|it| it.has_log_from(second));
    let (cause, advice) = match (spans.first(), spans.last()) {
        _ if !bases.any(|base| base.meta.usable_from() <= second) => {
            ("there is no backup from before that time", Vec::new())
        }
        (Some(first), _) if second < *first.start() => ("the log archive begins later", Vec::new()),
        (_, Some(last)) if second > *last.end() && !has_later_log => (
            "the log archive ends before it",
            vec![
                Hint::text(
                    "`provision restore --at latest` restores all that is archived, and `holdfast undo` needs no archive",
                ),
                Hint::run(
                    "if a member still has later changes, start it and run",
                    shell_command!["provision", "backup", "archive", "--once"],
                ),
            ],
        ),
        (Some(_), _) => (
            "the log archive has a gap there: the archiver did not run, segments are missing or from a copy of the \
             data directory, the leader's clock was changed, or the leader ran etcd or an earlier release",
            Vec::new(),
        ),
        (None, _) => ("no log archive continues a backup; see backup.archive", Vec::new()),
    };
    let nearest = timespec::timeline::describe_nearest(&to_seconds(&spans), second.0);
    let list = Hint::run("see", shell_command!["provision", "backup", "list"]);
    (
        format!("{second} cannot be restored: {cause}; {nearest}"),
        [vec![list], advice].concat(),
    )
}
