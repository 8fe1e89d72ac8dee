//! Finds the etcd that runs on this host, derives a configuration from it, and checks that a takeover can succeed.

use super::common::{major_minor, server_tool};
use super::login::{self, JSON_CLIENT_WARNING, Login};
use super::selection::{Candidates, Wanted, describe};
use crate::client::{MemberAddress, MemberClient, health};
use crate::command::guard::Loss;
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::{CLIENT_HTTP_URLS, MemberId, Spec};
use crate::existing_etcd::defrag_timers::DefragTimers;
use crate::existing_etcd::{
    Dependents, Derived, EtcdServer, FileToCopy, Inheritance, RunningEtcd, Settings, Supervisor, effective_settings,
    tmpfiles_problem,
};
use crate::host::MemberDirs;
use crate::setup::observe::server_check;

/// The etcd to take over, and the configuration derived from it.
pub(super) struct DiscoveredEtcd {
    pub(super) etcd: RunningEtcd,
    pub(super) dependents: Dependents,
    pub(super) inheritance: Option<Inheritance>,
    pub(super) defrag_timers: DefragTimers,
    pub(super) version: String,
    pub(super) endpoint: MemberAddress,
    pub(super) text: String,
    pub(super) spec: Spec,
    pub(super) certificates: Vec<FileToCopy>,
    /// The etcd settings that are not carried over to the configuration.
    pub(super) ignored: Vec<String>,
    /// The files that etcd logs to.
    pub(super) log_files: Vec<String>,
    /// What will be different for the operator or for clients.
    pub(super) warnings: Vec<String>,
}

const V2_DEPRECATION: &str = "v2-deprecation";
/// The log after a raft snapshot can have gigabytes.
const LOG_READ_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);
const REFUSAL: &str = "this etcd cannot be taken over";

/// Most installers leave no trace on a host, so every plan says this.
const INSTALLER_WARNING: &str = "if a tool installed this etcd, remove this host from it: the member will not get the tool's settings and certificates, and restarts whenever the tool changes the owner of the data";

/// Returns `None` if no etcd is the wanted one. `v2_deprecation` replaces etcd's value of that flag.
pub(super) fn discover(
    candidates: &Candidates,
    wanted: Wanted<'_>,
    v2_deprecation: Option<&String>,
) -> Result<Option<DiscoveredEtcd>, CommandError> {
    let Some(selected) = candidates.select(wanted)? else {
        return Ok(None);
    };
    let refused = |error: CommandError| error.with_kind(ErrorKind::Usage).context(REFUSAL);
    let etcd = RunningEtcd::read(selected)?;
    let dependents = check_surroundings(&etcd)?;
    let server = server_tool();
    let (mut effective, unread) = effective_settings(&server, &etcd.process, &etcd.program()).map_err(refused)?;
    effective
        .settings
        .extend(v2_deprecation.map(|stage| (V2_DEPRECATION.to_owned(), stage.clone())));
    let ignored = effective.ignored.clone();
    let settings = Settings::new(effective, &etcd.process.folder);
    settings.refuse_one_start().map_err(|error| error.context(REFUSAL))?;
    if !selected.runs_on(&settings.data_dir()) {
        let cause = format!(
            "it runs on {selected}, but its settings name {}",
            settings.data_dir().display()
        );
        return Err(refused(
            CommandError::usage(cause).hint(Hint::text("if its settings have changed since its start, restart it")),
        ));
    }

    let (url, advertised) = settings.local_client().map_err(refused)?;
    let mut login = login::log_in(&url, &advertised, &settings.logins().map_err(refused)?)?;
    let Derived { text, spec, changes } = settings
        .configuration(login.status.member_id, &login.members, login.status.size)
        .map_err(refused)?;

    if let Some(why) = server_check::rejection(&spec, server.program())? {
        return Err(refused(CommandError::usage(format!(
            "holdfast would not start with its settings: {why}"
        ))));
    }
    if let Some(why) = settings.peer_problem().filter(|_| login.members.len() > 1) {
        return Err(refused(CommandError::usage(why)));
    }
    if let Some(why) = tmpfiles_problem(&spec)? {
        return Err(CommandError::refused(why).context(REFUSAL));
    }
    let others = Vec::from_iter(candidates.servers.iter().filter(|other| other.pid != selected.pid));
    check_directories(&spec, &others).map_err(|error| error.context(REFUSAL))?;
    let inheritance = etcd.supervisor.inheritance()?;
    if let Some(inheritance) = &inheritance {
        let dirs = std::iter::once(&spec.data_dir).chain(&spec.wal_dir);
        inheritance
            .check_data_at_boot(&Vec::from_iter(dirs.map(|dir| dir.as_path())))
            .and_then(|()| inheritance.check_network())
            .map_err(|error| error.context(REFUSAL))?;
    }
    let endpoint = MemberAddress::with_files(&spec, spec.local_client(), login.tls.as_ref());
    check_reachable(&spec, &endpoint, login.status.member_id).map_err(refused)?;

    let mut warnings = changes;
    warnings.extend(check_v2_keys(&spec)?);
    if ignored
        .iter()
        .any(|name| name.to_lowercase().replace('_', "-").contains("enable-v2"))
    {
        warnings.push("holdfast has no v2 API, so any client of that API will get the status 404".to_owned());
    }
    if !unread.is_empty() {
        warnings.push(format!(
            "this etcd ignores these settings, so they are not carried over: {}",
            unread.join(", ")
        ));
    }
    if may_break_json_clients(&mut login) {
        warnings.push(format!("authentication is enabled, and {JSON_CLIENT_WARNING}"));
    }
    let listed = login.members.iter().flat_map(|member| &member.client_urls);
    let client_urls = Vec::from_iter(listed.flat_map(|url| url.parse()).chain([url]));
    let defrag_timers = DefragTimers::find(!others.is_empty(), &client_urls)?;
    warnings.extend(defrag_timers.warnings());
    if !others.is_empty() {
        warnings.push(format!("other etcd servers are left alone: {}", describe(others)));
    }
    warnings.extend(inheritance.as_ref().and_then(Inheritance::warning));
    warnings.push(INSTALLER_WARNING.to_owned());
    Ok(Some(DiscoveredEtcd {
        spec,
        ignored,
        log_files: settings.log_files(),
        certificates: login.tls.iter().flat_map(|tls| settings.files_to_copy(tls)).collect(),
        etcd,
        dependents,
        inheritance,
        defrag_timers,
        version: login.status.version,
        endpoint,
        text,
        warnings,
    }))
}

/// Refuses to drop keys of the v2 API without consent. With it, returns a warning.
fn check_v2_keys(spec: &Spec) -> Result<Option<String>, CommandError> {
    let wal_dir = spec.wal_dir.as_ref().map(|dir| dir.as_path());
    let names = server_tool().v2_keys(spec.data_dir.as_path(), wal_dir, LOG_READ_TIMEOUT)?;
    if names.is_empty() {
        return Ok(None);
    }

    let loss = format!("holdfast would drop these keys of the v2 API, and no backup or way back returns them: {names}");
    if spec
        .flags
        .get(V2_DEPRECATION)
        .is_some_and(|stage| ["write-only-drop-data", "gone"].contains(&stage.as_str()))
    {
        return Ok(Some(loss));
    }
    Err(CommandError::refused(loss).context(REFUSAL).with_hints([
        Hint::text("move their clients to the v3 API, and delete the keys with etcd"),
        Hint::run(
            "to drop them",
            crate::command::shell_command!["provision", "adopt", "--v2-deprecation=write-only-drop-data"],
        ),
    ]))
}

/// Returns the units that depend on etcd, or refuses a takeover that could leave other programs stopped, or whose
/// rollback would do harm.
pub(super) fn check_surroundings(etcd: &RunningEtcd) -> Result<Dependents, CommandError> {
    etcd.supervisor
        .check_next_start()
        .map_err(|error| error.context(REFUSAL))?;
    let dependents = etcd.supervisor.dependents()?;
    match etcd.unit_problem()?.or_else(|| dependents.problem()) {
        Some(why) => Err(CommandError::refused(why).context(REFUSAL)),
        None => Ok(dependents),
    }
}

/// Refuses directories that cannot be given to the member as a whole.
fn check_directories(spec: &Spec, others: &[&EtcdServer]) -> Result<(), CommandError> {
    if let Some(other) = others.iter().find(|other| other.shares_directory_with(spec)) {
        let cause = format!("the etcd on {other} is inside its directory, and would lose access to its data");
        return Err(
            CommandError::refused(cause).hint(Hint::text("move the data of that etcd to a directory of its own"))
        );
    }

    // If the link were only resolved, a restore that replaces it would succeed without effect.
    for dir in std::iter::once(&spec.data_dir).chain(&spec.wal_dir) {
        if let Ok(target) = std::fs::read_link(dir.as_path()) {
            let cause = format!("{dir} is a symbolic link to {}", target.display());
            return Err(CommandError::refused(cause).hint(Hint::text(
                "name the real directory in etcd's settings, and restart etcd",
            )));
        }
    }

    // That includes the data of a stopped etcd.
    for (kind, dir) in MemberDirs::of(spec).with_kinds() {
        let content = kind.content(dir)?;
        if content.is_shared() {
            let (dir, names) = (dir.display(), content.foreign_names());
            let cause =
                format!("{dir} has other files too ({names}), and only the user holdfast would have access to it");
            return Err(CommandError::refused(cause).hint(Hint::text(format!(
                "move them away, or give etcd a separate directory, such as {dir}/holdfast"
            ))));
        }
    }
    Ok(())
}

/// Makes the requests to etcd with which provision will check holdfast, at the same addresses and with the same
/// certificates.
fn check_reachable(spec: &Spec, endpoint: &MemberAddress, member: MemberId) -> Result<(), CommandError> {
    let failed = |address: &MemberAddress, why: String, flag: &str| {
        CommandError::usage(format!(
            "provision could not check the new member at {address} with {}: {why}",
            login::describe(address.tls.as_ref())
        ))
        .hint(Hint::text(format!(
            "put a URL first in --{flag} that this host can reach and, with TLS, that --cert-file is valid for"
        )))
    };
    let is_advertised = endpoint.url != spec.listen.client[0].for_local_connect();
    let flag = if is_advertised {
        "advertise-client-urls"
    } else {
        "listen-client-urls"
    };
    match MemberClient::status_at(endpoint) {
        Ok(status) if status.member_id == member => {}
        Ok(_) => return Err(failed(endpoint, "another member responds".to_owned(), flag)),
        Err(error) => return Err(failed(endpoint, error.to_string(), flag)),
    }
    let has_http_listeners = spec.flags.contains_key(CLIENT_HTTP_URLS);
    let flag = if has_http_listeners { CLIENT_HTTP_URLS } else { flag };
    let http = endpoint.http.as_deref().unwrap_or(endpoint);
    health(endpoint)
        .map(drop)
        .map_err(|error| failed(http, error.to_string(), flag))
}

fn may_break_json_clients(login: &mut Login) -> bool {
    major_minor(&login.status.version) < Some((3, 6)) && login.client.has_authentication() != Some(false)
}

impl DiscoveredEtcd {
    pub(super) fn losses(&self) -> Vec<Loss> {
        self.inheritance.iter().flat_map(Inheritance::losses).collect()
    }

    pub(super) fn inheritance_step(&self) -> Option<String> {
        self.inheritance.as_ref()?.step()
    }

    /// What happens to etcd's unit, if it has one.
    pub(super) fn stand_in_step(&self) -> Option<String> {
        let Supervisor::Unit(unit) = &self.etcd.supervisor else {
            return None;
        };
        let mut step = format!("keep {unit} active as an empty unit that refuses to stop or restart");
        if !self.dependents.is_empty() {
            step += &format!(
                "; the units that depend on it keep running and can start: {}",
                self.dependents
            );
        }
        Some(step)
    }
}
