//! The parts of the report that take longer: the plan for this host, the signing host, the bucket and the log archive.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::stored::{self, Stored, archive_age_max};
use super::{Observer, ReadErrors, Scope, drift, evidence, join};
use crate::backup::BackupError;
use crate::backup::ahead::{self, Ahead};
use crate::backup::catalog::{BackupRepository, CloneSign, HostIdentity};
use crate::command::Failure;
use crate::config::{Cluster, Spec};
use crate::diagnosis::DiskLoss;
use crate::diagnosis::evidence::Evidence;
use crate::diagnosis::observation::{Extended, InvalidConfiguration, Observed};
use crate::host::disk::backup_place::is_archived;
use crate::host::maintenance::ArchiveState;
use crate::host::{ServerBinary, maintenance, systemd};
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, prepare};
use crate::output::Output;
use crate::pki::{self, PkiInventory};
use crate::setup::observe::{store, unit_overrides};
use crate::survey::EarlierStore;
use crate::{clock, paths};

/// The timeout for the first response of the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for listing the archive; enough for a week of segments.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

/// The errors are those of the parts that have no place of their own for one.
pub(super) fn observe(
    observer: Observer<'_>,
    scope: Scope<'_>,
    server_process: Option<u32>,
) -> (Extended, Vec<String>) {
    let (Scope::Host(global) | Scope::Bucket(global)) = scope else {
        return Default::default();
    };
    let spec = observer.spec;
    let other_stores = matches!(scope, Scope::Bucket(_)).then(|| PendingRequest::start(spec, find_other_store));
    let gather_evidence = || matches!(scope, Scope::Bucket(_)).then(|| evidence::observe(observer, server_process));
    let ((compared, evidence), (bucket, archive, loss_without_members)) = join(
        || join(|| compare_with_configuration(global), gather_evidence),
        || bucket_and_archive(spec, scope),
    );

    // A bucket that has already failed is not waited for a second time.
    let has_failed = matches!(bucket, Some(Err(_)));
    let timeout = if has_failed { Duration::ZERO } else { LISTING_TIMEOUT };
    let comparison = other_stores.map(|request| request.wait(timeout));
    let evidence = evidence.map(|evidence| Evidence {
        is_in_bucket: bucket.clone().map(|bucket| bucket?.has_backup),
        other_store: comparison.clone().map(|found| Ok(found?.0)),
        clone_sign: comparison.and_then(|found| found.ok()?.1),
        ..evidence
    });

    let mut errors = ReadErrors::default();
    let inventory = errors.keep(PkiInventory::read(spec, &pki::host_name(), clock::unix_seconds()));
    let server_version =
        server_process.map(|process| ServerBinary::version_at(format!("/proc/{process}/exe").as_ref()));
    let extended = Extended {
        server_version: errors.keep(server_version.transpose()).flatten(),
        rotation: inventory.and_then(|inventory| inventory.rotation_warning()),
        bucket: bucket.map(|bucket| Ok(bucket?.url)),
        archive,
        loss_without_members,
        evidence,
        ..compared
    };
    (extended, errors.0)
}

fn find_other_store(spec: &Spec) -> Observed<(Option<Ahead>, Option<CloneSign>)> {
    let found = repository(spec).and_then(|repository| ahead::undecided_in(spec, repository));
    found.map_err(|error| error.with_advice())
}

fn compare_with_configuration(global: &GlobalArguments) -> Extended {
    // A server may also run on a host without systemd, such as a container.
    if !systemd::is_running() {
        return Extended::default();
    }
    let mut extended = Extended {
        pending_version: ServerBinary::awaiting_upgrade().map(|installed| installed.version),
        drift: Some(drift::observe(global).map_err(|error| InvalidConfiguration {
            error: error.to_string(),
            exit_code: error.exit().code(),
        })),
        ..Extended::default()
    };

    // The drift has the error.
    if let Ok(applied) = prepare(global, WhenMissing::Refuse) {
        extended.overrides = unit_overrides::find(&applied);
        extended.missing_store = store::loss(&applied).map(|loss| (loss.to_string(), loss.hints().to_vec()));
        if store::request_path(&applied).exists() && !store::exists(&applied) {
            let text = "provision bootstrap has not finished; the next start creates an empty store";
            extended.missing_store = Some((text.to_owned(), Vec::new()));
        }
    }
    extended
}

/// A request that can be abandoned, because the client of the object store retries for minutes.
pub(super) struct PendingRequest<T> {
    result: mpsc::Receiver<Observed<T>>,
    start_time: Instant,
}

impl<T: Send + 'static> PendingRequest<T> {
    fn start(spec: &Spec, request: fn(&Spec) -> Observed<T>) -> PendingRequest<T> {
        let (sender, result) = mpsc::channel();
        let spec = spec.clone();
        std::thread::spawn(move || drop(sender.send(request(&spec))));
        PendingRequest {
            result,
            start_time: clock::now(),
        }
    }

    /// `timeout` counts from the start.
    fn wait(self, timeout: Duration) -> Observed<T> {
        let result = self
            .result
            .recv_timeout(timeout.saturating_sub(self.start_time.elapsed()));
        result.unwrap_or_else(|_| Err(format!("no response within {} s", timeout.as_secs_f32())))
    }
}

/// A trial renewal at the signing host. It has no result on a host that needs no other to sign.
type TrialRenewal = PendingRequest<Option<Observed<()>>>;

pub(super) fn start_trial_renewal(spec: &Spec) -> TrialRenewal {
    PendingRequest::start(spec, |spec| {
        Ok(pki::check_signer(spec).map(|result| result.map_err(|error| error.with_advice())))
    })
}

pub(super) fn finish_trial_renewal(spec: &Spec, trial: TrialRenewal, timeout: Duration, extended: &mut Extended) {
    (extended.signer, extended.silent_signer) = match trial.wait(timeout) {
        Ok(result) => (result, None),
        Err(timeout) => (Some(Err(timeout)), pki::signer_address(spec)),
    };
}

fn bucket_and_archive(
    spec: &Spec,
    scope: Scope<'_>,
) -> (Option<Observed<Bucket>>, Option<Observed<String>>, Option<DiskLoss>) {
    let lists_bucket = matches!(scope, Scope::Bucket(_));
    let bucket = (lists_bucket && spec.backup.remote.is_some()).then(|| {
        let list = |spec: &Spec| list_bucket(spec).map_err(|error| error.with_advice());
        PendingRequest::start(spec, list).wait(BUCKET_TIMEOUT)
    });
    let has_archive = is_archived(spec, spec.backup.dir.as_path());
    if let Some(Err(_)) = &bucket {
        let problem = "changes cannot be archived, and the archive cannot be read, until the bucket works again";
        let loss = DiskLoss::unknown("the bucket cannot be used");
        return (bucket, has_archive.then(|| Err(problem.to_owned())), Some(loss));
    }

    let listed = lists_bucket.then(|| PendingRequest::start(spec, stored::list).wait(LISTING_TIMEOUT));
    let (span, loss) = listed
        .map(|listed| match listed {
            Ok(Stored { archive, loss }) => (Ok(archive), loss),
            Err(error) => (Err(error.clone()), DiskLoss::unknown(error)),
        })
        .unzip();
    let archive = if has_archive { archive_verdict(spec, span) } else { None };
    (bucket, archive, loss)
}

/// `span` is the result of the listing, if there was one.
fn archive_verdict(spec: &Spec, span: Option<Observed<Observed<String>>>) -> Option<Observed<String>> {
    let state = match maintenance::archive_state(Path::new(paths::ARCHIVE_STATE)) {
        Ok(state) => state,
        Err(error) => return Some(Err(error.with_advice())),
    };
    if let Some(problem) = state.as_ref().and_then(|state| state.problem.clone()) {
        return Some(Err(problem));
    }
    let span = match span? {
        Ok(span) if spec.backup.archive.is_default => span,
        listed => return Some(listed.and_then(|span| span)),
    };

    // A default archive may be short or paused. It fails only if its archiver has gone silent.
    let (Ok(text) | Err(text)) = &span;
    Some(match state {
        Some(ArchiveState { pause: Some(why), .. }) => Ok(format!("{text}; it pauses: {why}")),
        Some(state) if clock::unix_seconds().saturating_sub(state.unix_seconds) > archive_age_max(spec) => span,
        _ => Ok(text.clone()),
    })
}

/// An output that shows no progress.
fn quiet() -> Output {
    Output::from_process(true)
}

pub(super) fn repository(spec: &Spec) -> Result<BackupRepository<'_>, BackupError> {
    BackupRepository::open(&spec.backup, spec.backup.dir.as_path(), quiet().bar("status"))
}

#[derive(Clone)]
struct Bucket {
    url: String,
    /// Whether it has a verified backup of the member's store.
    has_backup: Observed<bool>,
}

fn list_bucket(spec: &Spec) -> Result<Bucket, BackupError> {
    let remote = repository(spec)?.remote.expect("a bucket is configured");
    let stores = remote.clusters()?;

    // The member may hang, so it is asked only if its directory does not identify the store.
    let (data, state) = (spec.data_dir.as_path(), Path::new(paths::MAINTENANCE_DIR));
    let mut host = HostIdentity::new(spec, None, data, state);
    if host.incarnation.is_none() {
        host = HostIdentity::query(spec, data, state);
    }
    let has_backup = match (host.incarnation, host.running) {
        (None, None) => Err("the member does not say which store it has".to_owned()),
        // An interrupted upload leaves a directory too.
        _ => {
            let mut own = stores.into_iter().filter(|store| host.is_member_of(*store));
            Ok(own.try_fold(false, |found, store| remote.has_verified(store).map(|has| found || has))?)
        }
    };
    Ok(Bucket {
        url: remote.display_url(),
        has_backup,
    })
}

pub(super) fn has_backup_of_lost_host(spec: &Spec) -> bool {
    spec.cluster == Cluster::Single && EarlierStore::is_listed(spec, &quiet())
}
