//! The parts of the report that take longer: the plan for this host, the signing host, the bucket and the log archive.

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::{Observer, ReadErrors, Scope, TIMEOUT, drift, evidence, join};
use crate::backup::ahead::{self, Ahead};
use crate::backup::catalog::{BackupRepository, HostIdentity};
use crate::backup::newest::Survey;
use crate::backup::{self, BackupError};
use crate::client::{MemberAddress, MemberClient};
use crate::command::Failure;
use crate::config::{Cluster, Spec};
use crate::diagnosis::evidence::Evidence;
use crate::diagnosis::observation::{Extended, InvalidConfiguration, Observed};
use crate::host::arguments::GlobalArguments;
use crate::host::prepare::{WhenMissing, prepare};
use crate::host::render::ARCHIVE_UNIT;
use crate::host::{ServerBinary, maintenance, systemd, unit_state};
use crate::output::Output;
use crate::pki::{self, PkiInventory};
use crate::setup::observe::{store, unit_overrides};
use crate::{clock, paths};

/// The timeout for the first response of the bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for listing the archive; enough for a week of segments.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum age of a current archive. The archive of an idle cluster is updated once a minute, and a takeover by
/// another host takes two minutes.
const ARCHIVE_AGE_MAX: Duration = Duration::from_secs(180);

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
    let ((compared, evidence), (bucket, archive)) = join(
        || join(|| compare_with_configuration(global), gather_evidence),
        || bucket_and_archive(spec, scope),
    );

    // A bucket that has already failed is not waited for a second time.
    let has_failed = matches!(bucket, Some(Err(_)));
    let timeout = if has_failed { Duration::ZERO } else { LISTING_TIMEOUT };
    let evidence = evidence.map(|evidence| Evidence {
        is_in_bucket: bucket.clone().map(|bucket| bucket?.has_backup),
        other_store: other_stores.map(|request| request.wait(timeout)),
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
        evidence,
        ..compared
    };
    (extended, errors.0)
}

fn find_other_store(spec: &Spec) -> Observed<Option<Ahead>> {
    let found = repository(spec).and_then(|repository| ahead::undecided_in(spec, &repository));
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

fn bucket_and_archive(spec: &Spec, scope: Scope<'_>) -> (Option<Observed<Bucket>>, Option<Observed<String>>) {
    let lists_bucket = matches!(scope, Scope::Bucket(_));
    let bucket = (lists_bucket && spec.backup.remote.is_some()).then(|| {
        let list = |spec: &Spec| list_bucket(spec).map_err(|error| error.with_advice());
        PendingRequest::start(spec, list).wait(BUCKET_TIMEOUT)
    });
    if !spec.backup.archive.enabled {
        return (bucket, None);
    }

    let problem = match maintenance::archive_state(Path::new(paths::ARCHIVE_STATE)) {
        _ if matches!(bucket, Some(Err(_))) => {
            Some("changes cannot be archived, and the archive cannot be read, until the bucket works again".to_owned())
        }
        Ok(state) => state.and_then(|state| state.problem),
        Err(error) => Some(error.with_advice()),
    };
    let archive = match problem {
        Some(problem) => Some(Err(problem)),
        None => lists_bucket.then(|| PendingRequest::start(spec, restorable_span).wait(LISTING_TIMEOUT)),
    };
    (bucket, archive)
}

/// An output that shows no progress.
fn quiet() -> Output {
    Output::from_process(true)
}

fn repository(spec: &Spec) -> Result<BackupRepository<'_>, BackupError> {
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

fn restorable_span(spec: &Spec) -> Observed<String> {
    let member = MemberClient::connect_for_probe(&MemberAddress::local(spec), TIMEOUT);
    let position = member.and_then(|mut member| member.position()).ok();
    let host = HostIdentity::new(
        spec,
        position.as_ref(),
        spec.data_dir.as_path(),
        Path::new(paths::MAINTENANCE_DIR),
    );
    let lineage = repository(spec).and_then(|repository| repository.lineage(&host));
    let lineage = lineage.map_err(|error| error.with_advice())?;

    let current = lineage.incarnations.last().filter(|last| last.replaced_at.is_none());
    let Some(span) = current.and_then(|current| current.spans().pop()) else {
        // The archiver of a new or recovered cluster first makes a backup.
        let age = host
            .incarnation
            .map(|id| clock::unix_seconds().saturating_sub(backup::catalog::start_of(id).0));
        let is_new = age.is_some_and(|age| age < ARCHIVE_AGE_MAX.as_secs());
        if is_new && unit_state(ARCHIVE_UNIT).as_deref() == Some("active") {
            return Ok("the cluster is new, and its archive is just beginning".to_owned());
        }
        return Err("no point in time of this member's incarnation of the cluster can be restored".to_owned());
    };

    let (from, until) = (span.start().to_string(), span.end().to_string());
    let now = position.map_or_else(clock::unix_seconds, |position| position.now);
    let age_max = ARCHIVE_AGE_MAX + spec.backup.archive.interval.as_duration();
    if now.saturating_sub(span.end().0) > age_max.as_secs() {
        Err(format!("nothing after {until} can be restored"))
    } else {
        Ok(format!("any second from {from} to {until} can be restored"))
    }
}

pub(super) fn has_backup_of_lost_host(spec: &Spec) -> bool {
    spec.cluster == Cluster::Single && Survey::of_listings(spec, &quiet()).earlier_data().is_some()
}
