//! Finds the etcd that runs on this host, derives a configuration from it, and checks that a takeover can succeed.

use super::common::{major_minor, server_tool};
use super::login::{self, JSON_CLIENT_WARNING, Login};
use crate::client::{MemberAddress, MemberClient, health};
use crate::command::{CommandError, ErrorKind, Hint};
use crate::config::{CLIENT_HTTP_URLS, Spec};
use crate::setup::adopt::{
    Dependents, Derived, FileToCopy, RunningEtcd, Settings, effective_settings, tmpfiles_problem,
};
use crate::setup::server_check;

/// The etcd to take over, and the configuration derived from it.
pub(super) struct DiscoveredEtcd {
    pub(super) etcd: RunningEtcd,
    pub(super) dependents: Dependents,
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

const REFUSAL: &str = "this etcd cannot be taken over";

pub(super) fn discover() -> Result<DiscoveredEtcd, CommandError> {
    let refused = |error: CommandError| error.with_kind(ErrorKind::Usage).context(REFUSAL);
    let etcd = only_etcd()?;
    let dependents = check_surroundings(&etcd)?;
    let server = server_tool();
    let (effective, unread) = effective_settings(&server, &etcd.process, &etcd.program()).map_err(refused)?;
    let ignored = effective.ignored.clone();
    let settings = Settings::new(effective, &etcd.process.folder);
    let urls = settings.local_client_urls().map_err(refused)?;
    let mut login = login::log_in(&urls, &settings.logins().map_err(refused)?)?;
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
    let endpoint = MemberAddress::with_files(&spec, spec.local_client(), login.tls.as_ref());
    check_reachable(&spec, &endpoint, login.status.member_id).map_err(refused)?;

    let mut warnings = changes;
    if !unread.is_empty() {
        warnings.push(format!(
            "this etcd ignores these settings, so they are not carried over: {}",
            unread.join(", ")
        ));
    }
    if may_break_json_clients(&mut login) {
        warnings.push(format!("authentication is enabled, and {JSON_CLIENT_WARNING}"));
    }
    Ok(DiscoveredEtcd {
        spec,
        ignored,
        log_files: settings.log_files(),
        certificates: login.tls.iter().flat_map(|tls| settings.files_to_copy(tls)).collect(),
        etcd,
        dependents,
        version: login.status.version,
        endpoint,
        text,
        warnings,
    })
}

fn only_etcd() -> Result<RunningEtcd, CommandError> {
    let mut all = RunningEtcd::all()?;
    match (all.pop(), all.len()) {
        (Some(etcd), 0) => Ok(etcd),
        (None, _) => Err(CommandError::usage("no etcd runs on this host").hint(Hint::text(
            "start it first, as its flags and members are read from the running process",
        ))),
        (Some(_), more) => Err(
            CommandError::usage(format!("{} etcd processes run on this host", more + 1))
                .hint(Hint::text("stop all but the one to take over")),
        ),
    }
}

/// Returns the units that depend on etcd, or refuses a takeover that could leave other programs stopped.
pub(super) fn check_surroundings(etcd: &RunningEtcd) -> Result<Dependents, CommandError> {
    let dependents = etcd.supervisor.dependents()?;
    match etcd.unit_problem()?.or_else(|| dependents.problem()) {
        Some(why) => Err(CommandError::refused(why).context(REFUSAL)),
        None => Ok(dependents),
    }
}

/// Makes the requests to etcd with which provision will check holdfast, at the same addresses and with the same
/// certificates.
fn check_reachable(spec: &Spec, endpoint: &MemberAddress, member: u64) -> Result<(), CommandError> {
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
    /// What happens to the units that depend on etcd, if there are any.
    pub(super) fn dependents_step(&self) -> Option<String> {
        let unit = &self.etcd.supervisor;
        (!self.dependents.is_empty()).then(|| {
            format!(
                "keep {unit} active as an empty unit, so that the units that depend on it keep running and can start: {}",
                self.dependents
            )
        })
    }
}
