//! The parts of the report that come from this host's files, its kernel and systemd.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::User;

use super::{Observer, ReadErrors};
use crate::backup::{BackupError, LastDrill, LocalBackups, prunable_bytes};
use crate::client::contact::own_peer;
use crate::command::Failure;
use crate::config::{AbsolutePath, ByteSize, ClientEntry, Cluster, Compaction, Spec, TlsMode, shared_ca_risk};
use crate::desired::PKI_UNIT;
use crate::desired::space::{DiskUsage, FileSystem};
use crate::desired::state::{PENDING_PATH, READ_ONLY_SOCKET_UNIT, desired_units};
use crate::diagnosis::BackupAge;
use crate::diagnosis::evidence::DeniedPath;
use crate::diagnosis::observation::{
    Backup, Backups, Certificate, Disk, ETCD_VERSION_PREFIX, FirstBoot, Local, MonitoredFile, Observed, Obstacles,
    Renewal, Settings, Unit, Validity,
};
use crate::host::disk::data_origin;
use crate::host::disk::measure::existing_ancestor;
use crate::host::maintenance::{LastDefrag, RunHistory};
use crate::host::network::addresses::missing_address;
use crate::host::records::deployed;
use crate::host::server::etcd_drop_in;
use crate::host::systemd::UnitReport;
use crate::host::systemd::drop_in_origin::adds_condition;
use crate::host::systemd::unit_files::read_text;
use crate::host::{
    HostError, MemberDirs, ServerBinary, Target, can_format_data_disk, has_data, is_data_disk_unmounted, maintenance,
    systemd,
};
use crate::pki::expiry::first_to_expire;
use crate::pki::{ApplicationDir, CaCopy, CertDir, CertificateStatus, ProblemKind, recorded_clock_jump};
use crate::setup::first_boot_state;
use crate::{backup, checks, paths, pki};

/// With less free space, a job cannot even write its small files.
const JOB_SPACE_MIN: ByteSize = ByteSize::from_mib(1);

/// The parts that come from the disks, the certificates, the backups and the records of the jobs.
pub(crate) struct Files {
    pub(crate) disks: Vec<Disk>,
    pub(crate) certificates: Vec<Certificate>,
    pub(crate) backup: Option<BackupAge>,
    pub(crate) backups: Option<Backups>,
    pub(crate) last_defrag: Option<Observed<LastDefrag>>,
    pub(crate) local: Local,
    pub(super) errors: ReadErrors,
}

pub(super) fn files(observer: Observer<'_>, maintenance_dir: &Path, now: u64) -> Files {
    let Observer { spec, dirs } = observer;
    let mut errors = ReadErrors::default();
    let record = |path| maintenance::relocate(maintenance_dir, path);

    let backup_runs = maintenance::last_runs(&record(paths::BACKUP_RUNS));
    let last_drill = backup::last_drill(&record(paths::DRILL_VERDICT));
    let (backups, backup_age) = spec
        .backup
        .enabled
        .then(|| {
            let local = LocalBackups {
                state: maintenance_dir,
                ..LocalBackups::configured(spec)
            };
            let runs = errors.keep(backup_runs.as_ref()).and_then(Option::as_ref);
            let drill = errors.keep(last_drill.as_ref()).and_then(Option::as_ref);
            backups(spec, &local, runs, drill, now, &mut errors)
        })
        .unzip();

    let monitored_file = |(role, path): (&String, &AbsolutePath)| MonitoredFile {
        role: role.clone(),
        path: path.to_string(),
        first_to_expire: first_to_expire(path.as_path()).map_err(|error| error.to_string()),
    };
    let monitored_files: Vec<_> = spec.alerts.certificates.iter().map(monitored_file).collect();
    Files {
        disks: [dirs.data]
            .into_iter()
            .chain(dirs.wal)
            .filter_map(|dir| disk(spec, dir, &mut errors))
            .collect(),
        certificates: certificates(spec, &monitored_files, now),
        backup: backup_age.flatten(),
        backups,
        last_defrag: observed(maintenance::last_defrag(&record(paths::DEFRAG_HISTORY))),
        errors,
        local: Local {
            monitored_files,
            backup_runs: observed(backup_runs),
            last_drill: observed(last_drill),
            ..Local::default()
        },
    }
}

fn observed<T>(record: Result<Option<T>, impl Failure>) -> Option<Observed<T>> {
    record.map_err(|error| error.with_advice()).transpose()
}

pub(super) fn settings(observer: Observer<'_>, open_listener: Option<String>) -> Settings {
    let Observer { spec, dirs } = observer;
    let names = spec.cluster.listed().iter().map(|member| member.name.to_string());
    Settings {
        data_dir: dirs.data.display().to_string(),
        quota_bytes: spec.quota.bytes(),
        database_warning: spec.alerts.database_warning,
        is_compaction_off: matches!(spec.compaction, Compaction::Off),
        certificate_warning: spec.alerts.certificate_warning.as_duration(),
        members: names.collect(),
        shared_ca: shared_ca_risk(&spec.tls, &spec.flags),
        open_listener,
        cluster_file: deployed::cluster_file(),
    }
}

pub(super) fn clock_jump(spec: &Spec, now: u64) -> Option<i64> {
    if !spec.tls.is_renewed() {
        return None;
    }
    recorded_clock_jump(&CertDir::for_host(&spec.tls), now)
}

pub(super) fn taken_port(spec: &Spec, server: &UnitReport) -> Option<String> {
    // In a sandbox, the server's own sockets would look like those of another process.
    let is_not_listening = match server.process {
        Some(_) => server.status_text.starts_with("cannot listen"),
        None => server.is_enabled || server.failure.is_some(),
    };
    is_not_listening.then(|| checks::taken_port(spec))?
}

/// The version of the server in this process. That of an etcd begins with [`ETCD_VERSION_PREFIX`].
pub(super) fn server_version(process: u32) -> Result<String, HostError> {
    let program = format!("/proc/{process}/exe");
    let version = ServerBinary::version_at(program.as_ref())?;
    Ok(if etcd_drop_in::exists() {
        format!("{ETCD_VERSION_PREFIX}{version}")
    } else {
        version
    })
}

pub(super) fn first_boot() -> Option<FirstBoot> {
    if first_boot_state::is_running() {
        return Some(FirstBoot::Running);
    }
    first_boot_state::seed_refusal().map(FirstBoot::SeedRefused)
}

/// Why the last start of a timer's service has not done its work.
fn job_failure(job: &UnitReport) -> Option<String> {
    if !job.was_skipped {
        return job.failure.clone();
    }

    // Our own conditions are meant to skip a job. A drop-in that cannot be read may have one of the operator's.
    let may_have_condition = |path: &&String| match read_text(&Target::Live, path) {
        Ok(text) => adds_condition(path, &text.unwrap_or_default()),
        Err(_) => true,
    };
    let drop_in = job.drop_ins.iter().find(may_have_condition);
    let skip = drop_in.map(|path| format!("systemd has skipped it for a condition in {path}"));
    skip.or_else(|| job.failure.clone())
}

pub(super) fn units(spec: &Spec) -> Observed<Vec<Unit>> {
    let mut desired = desired_units(spec);
    desired.retain(|unit| ![PENDING_PATH, READ_ONLY_SOCKET_UNIT].contains(&unit.name));
    let job_of = |name: &str| Some(format!("{}.service", name.strip_suffix(".timer")?));
    let mut names: Vec<String> = desired.iter().map(|unit| unit.name.to_owned()).collect();
    names.extend(desired.iter().filter_map(|unit| job_of(unit.name)));
    let reports = systemd::unit_reports(&names).map_err(|error| error.to_string())?;

    let units = desired.iter().zip(&reports).map(|(unit, state)| {
        let job = job_of(unit.name).and_then(|job| reports.iter().find(|report| report.name == job));
        Unit {
            is_wanted: unit.enabled,
            state: state.clone(),
            job_failure: job.and_then(job_failure),
            masked_job: job.filter(|job| job.is_masked).map(|job| job.name.clone()),
        }
    });

    // The signer exits when it is not needed.
    let is_idle_signer =
        |Unit { state, .. }: &Unit| state.name == PKI_UNIT && !state.is_active && state.failure.is_none();
    Ok(units.filter(|unit| !is_idle_signer(unit)).collect())
}

fn disk(spec: &Spec, dir: &Path, errors: &mut ReadErrors) -> Option<Disk> {
    let usage = errors.keep(DiskUsage::measure(spec, dir))?;
    let (shares, file_system) = (usage.divide(spec), usage.file_system);

    // A plan examines every segment once more, so it is made only if the jobs may have some of the server's space.
    let stored: u64 = [usage.backups, usage.archive]
        .into_iter()
        .flatten()
        .map(ByteSize::bytes)
        .sum();
    let is_short = stored > 0 && shares.missing(shares.server_growth().bytes().max(shares.headroom())) > 0;
    let prunable = is_short
        .then(|| errors.keep(prunable_bytes(LocalBackups::configured(spec))))
        .flatten();

    let own = [
        ("the database", usage.database),
        ("the log", usage.log),
        ("backups", usage.backups),
        ("the log archive", usage.archive),
    ];
    let mut parts = usage.set_aside;
    parts.extend(
        own.into_iter()
            .filter_map(|(name, size)| Some((name.to_owned(), size?))),
    );
    let known: u64 = parts.iter().map(|(_, size)| size.bytes()).sum();
    parts.push((
        "other files".to_owned(),
        ByteSize::from_bytes(file_system.used.bytes().saturating_sub(known)),
    ));
    parts.sort_by_key(|(_, size)| Reverse(*size));

    Some(Disk {
        dir: dir.display().to_string(),
        mount_point: mount_point(dir).display().to_string(),
        size: file_system.size,
        available: file_system.available,
        has_free_inodes: file_system.has_free_inodes,
        server_growth: shares.server_growth().bytes(),
        prunable: prunable.unwrap_or(0),
        parts,
    })
}

/// The full file systems on which the jobs keep their records, the certificates and the backups.
pub(super) fn full_mounts(spec: &Spec, errors: &mut ReadErrors) -> Vec<String> {
    let mut dirs = vec![Path::new(paths::PROVISION_DIR)];
    dirs.extend(spec.tls.is_renewed().then_some(spec.tls.dir.as_path()));
    dirs.extend(spec.backup.enabled.then_some(spec.backup.dir.as_path()));
    dirs.retain(|dir| {
        let found = errors.keep(FileSystem::of(dir));
        found.is_some_and(|found| found.available < JOB_SPACE_MIN || !found.has_free_inodes)
    });
    let mounts: BTreeSet<String> = dirs.iter().map(|dir| mount_point(dir).display().to_string()).collect();
    mounts.into_iter().collect()
}

fn mount_point(dir: &Path) -> PathBuf {
    let dir = existing_ancestor(dir).canonicalize().unwrap_or_default();
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let top = dir.ancestors().take_while(|above| device(above) == device(&dir)).last();
    top.unwrap_or(&dir).to_owned()
}

/// Completes the obstacles to a start with those that are found at every time.
pub(super) fn obstacles(spec: &Spec, taken_port: Option<String>, to_start: Obstacles) -> Obstacles {
    let listen_urls = [&spec.listen.client, &spec.listen.peer, &spec.listen.metrics];
    let taken_port = taken_port.or(to_start.taken_port);
    Obstacles {
        competing_service: taken_port.as_ref().and_then(|_| checks::competing_service(spec)),
        taken_port,
        missing_listen_address: listen_urls.into_iter().flatten().find_map(missing_address),
        missing_peer_address: own_peer(spec).and_then(|url| missing_address(&url.parse().ok()?)),
        ..to_start
    }
}

/// These checks start processes and list files, which is worthwhile only if the server does not respond.
pub(super) fn obstacles_to_start(observer: Observer<'_>, process: Option<u32>, denied: Vec<DeniedPath>) -> Obstacles {
    let Observer { spec, dirs } = observer;
    let process_status = process.and_then(|process| std::fs::read_to_string(format!("/proc/{process}/status")).ok());
    let process_field = |name: &str| {
        let mut lines = process_status.as_deref()?.lines();
        lines.find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
    };

    // Nobody can mount a disk that was erased.
    let has_inactive_mount = has_inactive_mount(dirs);
    let awaits_mount = matches!(has_inactive_mount, Ok(true)) && !can_format_data_disk(spec);
    let (missing_file_systems, file_system_error) =
        match data_origin::find_missing(spec, dirs, Path::new(paths::MAINTENANCE_DIR)) {
            Ok(missing) if dirs.data.join("member").is_dir() => (missing, None),
            Ok(missing) => (missing, has_inactive_mount.err().map(|error| error.to_string())),
            Err(error) => (Vec::new(), Some(error.to_string())),
        };

    let is_in_tls_dir = |path: &String| Path::new(path).parent() == Some(spec.tls.dir.as_path());
    let denied_paths = denied.iter().map(|denied| denied.path.clone());
    Obstacles {
        taken_port: process.is_none().then(|| checks::taken_port(spec)).flatten(),
        dirs_with_wrong_owner: dirs_with_wrong_owner(dirs),
        unreadable_files: denied_paths.filter(is_in_tls_dir).collect(),
        denied,
        is_suspended: process_field("State:") == Some("T"),
        debugger: process_field("TracerPid:")
            .filter(|_| process_field("State:") == Some("t"))
            .and_then(|tracer| tracer.parse().ok()),
        is_disk_unmounted: (is_data_disk_unmounted(spec) && has_data(spec)) || awaits_mount,
        missing_file_systems,
        file_system_error,
        ..Obstacles::default()
    }
}

fn dirs_with_wrong_owner(dirs: MemberDirs<'_>) -> Vec<String> {
    let Ok(Some(user)) = User::from_name(paths::SERVICE_ACCOUNT) else {
        return Vec::new();
    };

    // The advice changes the owner of all that is below these paths.
    let own = dirs.with_kinds().flat_map(|(kind, dir)| match kind.content(dir) {
        Ok(content) if content.is_shared() => content.own,
        Ok(_) => vec![dir.to_owned()],
        Err(_) => Vec::new(),
    });
    let wrong = own.filter(|path| has_other_owner(path, user.uid.as_raw()));
    wrong.map(|path| path.display().to_string()).collect()
}

/// Whether `/etc/fstab` or a unit has a file system for these directories that is not mounted.
fn has_inactive_mount(dirs: MemberDirs<'_>) -> Result<bool, HostError> {
    let ancestors = [dirs.data].into_iter().chain(dirs.wal).flat_map(Path::ancestors);
    // Distributions ship a unit for /tmp that may be unused.
    let paths: Vec<String> = ancestors
        .filter(|path| *path != Path::new("/tmp"))
        .map(|path| path.display().to_string())
        .collect();
    let is_inactive = |mount: &UnitReport| !mount.is_missing && mount.sub_state != "mounted";
    Ok(systemd::is_running() && systemd::unit_reports(&paths)?.iter().any(is_inactive))
}

/// Looks only at the server's own files: root owns others, such as `lost+found`.
fn has_other_owner(dir: &Path, owner: u32) -> bool {
    let entries = |dir: &Path| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let mut paths = vec![dir.to_owned(), dir.join("member")];
    paths.extend(entries(dir).filter(|path| path.extension() == Some("wal".as_ref())));
    for name in ["member", "member/snap", "member/wal", "snap", "wal"] {
        paths.extend(entries(&dir.join(name)));
    }
    paths
        .iter()
        .flat_map(|path| path.metadata())
        .any(|metadata| metadata.uid() != owner)
}

fn certificates(spec: &Spec, monitored_files: &[MonitoredFile], now: u64) -> Vec<Certificate> {
    let mut certificates = Vec::new();
    if spec.tls.is_on() {
        let dir = CertDir::for_host(&spec.tls);
        let statuses = pki::certificate_statuses(&dir, spec, &pki::host_name(), now);
        certificates.extend(statuses.iter().map(|status| own_certificate(spec, &dir, status)));
    }

    // The operator can have further files monitored.
    for MonitoredFile {
        role,
        path,
        first_to_expire,
    } in monitored_files
    {
        if certificates
            .iter()
            .any(|own| own.role == *role && own.path == path.as_str())
        {
            continue;
        }
        let same_file = certificates.iter().find(|own| own.path == path.as_str());
        certificates.push(Certificate {
            role: role.clone(),
            path: path.clone(),
            validity: first_to_expire.clone().map(|first| Validity {
                not_before: first.not_before,
                not_after: first.not_after,
            }),
            problem: None,
            is_essential: false,
            renewal: same_file.map_or(Renewal::Operator, |own| own.renewal),
        });
    }
    certificates
}

/// The plan reports those that cannot be read.
pub(super) fn application_certificates(spec: &Spec) -> Vec<Validity> {
    let read = |client: &ClientEntry| {
        let leaf = ApplicationDir::open(&Path::new(paths::CLIENTS_DIR).join(&client.name))
            .ok()?
            .leaf()
            .ok()?;
        Some(Validity {
            not_before: leaf.not_before,
            not_after: leaf.not_after,
        })
    };
    spec.clients.iter().filter_map(read).collect()
}

fn own_certificate(spec: &Spec, dir: &CertDir, status: &CertificateStatus) -> Certificate {
    let problem = |kinds: &[ProblemKind]| {
        let problem = status.problems.iter().find(|problem| kinds.contains(&problem.kind));
        problem.map(|problem| problem.why.clone())
    };
    let validity = match (&status.leaf, problem(&[ProblemKind::Missing, ProblemKind::File])) {
        (Some(leaf), None) => Ok(Validity {
            not_before: leaf.not_before,
            not_after: leaf.not_after,
        }),
        (_, why) => Err(why.unwrap_or_default()),
    };
    let has_copy = || spec.cluster == Cluster::Single && matches!(CaCopy::to_take(dir, spec), Ok(Some(_)));
    let renewal = match (spec.tls.mode, status.role) {
        (TlsMode::ClusterCa, "ca") if validity.is_ok() => Renewal::Rotation,
        (TlsMode::ClusterCa, _) if !dir.has_authority() && !has_copy() => Renewal::Signer,
        (TlsMode::ClusterCa, _) if spec.cluster != Cluster::Single && !dir.has_usable_authority() => Renewal::Signer,
        (TlsMode::ClusterCa, "ca") if !status.path.exists() => Renewal::ThisHost,
        (_, role) if role != "ca" && spec.tls.is_renewed() => Renewal::ThisHost,
        _ => Renewal::Operator,
    };
    Certificate {
        role: status.role.to_owned(),
        path: status.path.display().to_string(),
        // A bundle may keep an expired CA beside the current one.
        is_essential: status.role != "metrics" && (status.role != "ca" || validity.is_err()),
        validity,
        problem: problem(&[ProblemKind::KeyExposed, ProblemKind::Chain, ProblemKind::Name]),
        renewal,
    }
}

/// Nothing says whose they are, so each host that may read the directory names them.
fn unreadable_backups(local: &LocalBackups<'_>, errors: &mut ReadErrors) -> Vec<(String, String)> {
    let all = errors.keep(backup::list(local.dir)).unwrap_or_default();
    all.into_iter()
        .filter(|backup| !backup.is_denied)
        .filter_map(|backup| Some((local.dir.join(backup.name).display().to_string(), backup.unreadable?)))
        .collect()
}

fn backups(
    spec: &Spec,
    local: &LocalBackups<'_>,
    runs: Option<&RunHistory>,
    drill: Option<&LastDrill>,
    now: u64,
    errors: &mut ReadErrors,
) -> (Backups, Option<BackupAge>) {
    let mut listed = local.relied_on();
    if let Some(newest) = listed.as_mut().ok().and_then(|listed| listed.last_mut())
        && let Some(meta) = newest.verified_meta()
    {
        match backup::verify_if_modified(&spec.backup.dir.as_path().join(&newest.name), meta) {
            Err(BackupError::Damaged { .. }) => newest.verified = false,
            result => drop(errors.keep(result)),
        }
    }

    let age = listed.as_ref().ok().map(|listed| {
        let age_max = spec.alerts.backup_warning.as_duration().as_secs();
        match listed.iter().rfind(|backup| backup.verified) {
            None => BackupAge::Missing,
            Some(newest) if now.saturating_sub(newest.unix_seconds()) > age_max => {
                BackupAge::Old(newest.unix_seconds())
            }
            Some(_) => BackupAge::Recent,
        }
    });

    let failed_drill = drill.filter(|drill| spec.drill.enabled && !drill.passed);
    let set_aside =
        errors.keep(DiskUsage::without_backups(spec, spec.backup.dir.as_path()).map(|usage| usage.set_aside));
    let is_listed = listed.is_ok();
    let backups = Backups {
        with_wrong_owner: super::file_access::backups_with_wrong_owner(local.dir).unwrap_or_default(),
        set_aside: set_aside.into_iter().flatten().map(|(path, _)| path).collect(),
        unreadable: if is_listed {
            unreadable_backups(local, errors)
        } else {
            Vec::new()
        },
        count: listed.as_ref().map_or(0, Vec::len),
        newest: listed.map_err(|error| error.with_advice()).map(|listed| {
            listed.last().map(|newest| Backup {
                unix_seconds: newest.unix_seconds(),
                size: ByteSize::from_bytes(newest.size),
                revision: newest.revision,
                is_verified: newest.verified,
            })
        }),
        has_last_run_failed: runs.and_then(|runs| runs.result).is_some_and(|code| code != 0),
        displacement: is_listed.then(|| errors.keep(local.displacement())).flatten().flatten(),
        failed_drill: failed_drill.map(|drill| (drill.unix_seconds, drill.why.clone())),
    };
    (backups, age)
}
