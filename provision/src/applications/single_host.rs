//! The applications in the `provision.toml` of a single host, which signs and keeps their files itself.

use std::fs::DirBuilder;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use provision_base::text::list_words;
use serde_json::json;

use super::files::{ApplicationFiles, copy_advice};
use super::{WantedClients, compare_access, read_access, recorded_on_host, users};
use crate::client::access::AccessState;
use crate::clock;
use crate::command::guard::{self, Consent, Loss};
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{ClientEntry, Cluster, Spec, TlsMode};
use crate::host::file_error;
use crate::host::network::addresses::missing_address;
use crate::output::{Output, StepStatus};
use crate::paths::CLIENTS_DIR;
use crate::pki::commands::token::start_signing;
use crate::pki::{self, ApplicationDir, Applications, CertDir, CertificateSpec, own_endpoints};

pub(crate) const PHASE: &str = "clients";

/// How the host differs from its `[[clients]]`.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// In words.
    pub(crate) changes: Vec<String>,
    pub(crate) losses: Vec<Loss>,
}

impl Difference {
    /// Whatever the applications may lack.
    pub(crate) fn additions() -> Difference {
        Difference {
            changes: vec!["give the applications their users and files, unless they have them".to_owned()],
            losses: Vec::new(),
        }
    }
}

/// Whether the host has ever had applications. The users of any other host belong to the operator, or to a cluster's file.
pub(crate) fn manages_users(running: &Spec, spec: &Spec) -> bool {
    let has_clients = Path::new(CLIENTS_DIR).exists() || !running.clients.is_empty() || !spec.clients.is_empty();
    spec.cluster == Cluster::Single && has_clients
}

fn wanted(spec: &Spec, state: &AccessState) -> Result<WantedClients, CommandError> {
    let recorded = recorded_on_host(spec)?;
    Ok(WantedClients::new(
        &spec.clients,
        spec,
        own_endpoints(spec),
        state,
        &recorded,
    ))
}

/// `running` has the settings with which the member runs now.
pub(crate) fn compare(running: &Spec, spec: &Spec) -> Result<Difference, CommandError> {
    let may_lock_out = running.requires_users() && !spec.names_users_by_certificate();
    if !manages_users(running, spec) && !may_lock_out {
        return Ok(Difference::default());
    }

    let access = read_access(running);
    let is_enabled = access.as_ref().map_or(true, |(state, _)| state.is_enabled);
    if is_enabled && running.names_users_by_certificate() && !spec.names_users_by_certificate() {
        return Err(lockout());
    }
    if !manages_users(running, spec) {
        return Ok(Difference::default());
    }

    let Ok((state, connecting)) = access else {
        return Ok(Difference {
            losses: compare_settings(running, spec).losses,
            ..Difference::additions()
        });
    };

    let wanted = wanted(spec, &state)?;
    let (changes, losses) = compare_access(&state, &wanted.access, &connecting)?;
    let mut changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
    if spec.tls.mode == TlsMode::ClusterCa && !has_current_files(spec, &wanted).unwrap_or(false) {
        changes.push(format!("update the files in {CLIENTS_DIR}"));
    }
    Ok(Difference { changes, losses })
}

/// Like [`compare`], without asking the member. The host's copy of a certificate is not reported for its age, because
/// the timer renews it.
pub(crate) fn compare_settings(running: &Spec, spec: &Spec) -> Difference {
    let users = |spec: &Spec| Vec::from_iter(spec.clients.iter().map(ClientEntry::user));
    let now = clock::unix_seconds().cast_signed();
    let has_files = |client: &ClientEntry| {
        // A certificate from the future was issued under a wrong clock.
        let dir = ApplicationDir::open(&Path::new(CLIENTS_DIR).join(&client.name));
        dir.is_ok_and(|dir| dir.leaf().is_ok_and(|leaf| leaf.not_before <= now))
    };
    let is_signer = spec.tls.mode == TlsMode::ClusterCa && CertDir::for_host(&spec.tls).has_authority();
    let lacks_files = is_signer && !spec.clients.iter().all(has_files);

    let mut difference = Difference::default();
    if spec.cluster == Cluster::Single && (running.clients != spec.clients || lacks_files) {
        difference = Difference::additions();
        difference.losses = super::revocations(&[], &users::state_with(users(running).into_iter()), &users(spec));
    }
    difference
}

/// The applications that still have their files on this host, and that `spec` lacks. An entry that cannot be read is left
/// to [`execute`], which compares with the store.
pub(crate) fn unlisted_applications(spec: &Spec) -> Vec<Loss> {
    let entries = std::fs::read_dir(CLIENTS_DIR).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter(|entry| ApplicationDir::open(&entry.path()).is_ok())
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| spec.cluster == Cluster::Single && spec.clients.iter().all(|client| client.name != *name))
        .collect();
    names.sort();

    let loss = |name: String| Loss {
        text: format!("the application {name} would lose all access. Check that the file is up to date"),
        consent: Consent::Revoke(name),
    };
    names.into_iter().map(loss).collect()
}

/// Compares again, because the member may have been down during the plan. Applied settings need no `consents`: they had
/// them, and a restore must not undo their revocations.
pub(crate) fn execute(spec: &Spec, consents: Option<&[Consent]>, output: &Output) -> Result<(), CommandError> {
    let (state, connecting) = read_access(spec)?;
    let wanted = wanted(spec, &state)?;
    if let Some(consents) = consents {
        guard::require_flags(&compare_access(&state, &wanted.access, &connecting)?.1, consents)?;
    }

    // See `manages_users`.
    let mut private_dir = DirBuilder::new();
    private_dir.recursive(true).mode(0o700);
    private_dir
        .create(CLIENTS_DIR)
        .map_err(file_error("create", CLIENTS_DIR))?;
    wanted.execute(spec, output)?;
    if spec.tls.mode != TlsMode::ClusterCa {
        return Ok(());
    }

    // The server's certificate may be older than the address in the endpoints.
    let (dir, now) = (CertDir::for_host(&spec.tls), clock::unix_seconds());
    pki::renew(&dir, spec, &pki::host_name(), now)?;
    start_signing(spec, output);

    let issue = |requests: Vec<CertificateSpec>| {
        let (authority, reading) = (dir.authority()?, pki::read_clock(&dir, &spec.tls, now));
        requests
            .iter()
            .map(|request| Ok(authority.issue(request, reading)?))
            .collect()
    };
    let files = files(spec, &wanted)?;
    let outdated = files.outdated();
    files.update(issue, |line| output.log(StepStatus::Changed, PHASE, line, json!({})))?;
    if let Some(advice) = copy_advice(&outdated, &files.parent) {
        output.line(&advice);
    }
    Ok(())
}

/// How the applications get their files.
pub(crate) fn advice(spec: &Spec) -> Option<String> {
    let dirs: Vec<String> = spec
        .clients
        .iter()
        .map(|client| format!("{CLIENTS_DIR}/{}", client.name))
        .collect();
    (spec.tls.mode == TlsMode::ClusterCa && !dirs.is_empty()).then(|| {
        format!(
            "Applications have their files in {}. To connect one, copy its directory to its host.",
            list_words(&dirs)
        )
    })
}

fn lockout() -> CommandError {
    CommandError::refused(super::LOCKOUT)
        .hint(Hint::text(
            "to keep them, set tls.mode = \"cluster-ca\", and https URLs in [listen]",
        ))
        .hint(Hint::run(
            "to do without authentication, first run",
            shell_command!["holdfast", "auth", "disable"],
        ))
}

/// The address that the applications were given, if the host has another one by now.
pub(crate) fn lost_address(spec: &Spec) -> Result<Option<IpAddr>, CommandError> {
    if spec.clients.is_empty() || spec.tls.mode != TlsMode::ClusterCa {
        return Ok(None);
    }

    // A configured endpoint may be that of a NAT gateway, which the host never has.
    let given = Applications::read(&CertDir::for_host(&spec.tls))?.endpoints;
    let current = own_endpoints(spec);
    let mut outdated = given.iter().filter(|url| !current.contains(url));
    Ok(outdated.find_map(|url| missing_address(&url.parse().ok()?)))
}

fn files<'a>(spec: &'a Spec, wanted: &'a WantedClients) -> Result<ApplicationFiles<'a>, CommandError> {
    let dir = CertDir::for_host(&spec.tls);
    let bundle = dir.bundle_path();
    Ok(ApplicationFiles {
        parent: CLIENTS_DIR.into(),
        clients: &spec.clients,
        revoked: &wanted.access.revoked,
        tls: &spec.tls,
        endpoints: own_endpoints(spec),
        bundle: std::fs::read_to_string(&bundle).map_err(file_error("read", bundle.display()))?,
        ca: dir.authority()?.fingerprint(),
        is_clock_in_doubt: pki::read_clock(&dir, &spec.tls, clock::unix_seconds()).jump().is_some(),
    })
}

fn has_current_files(spec: &Spec, wanted: &WantedClients) -> Result<bool, CommandError> {
    let files = files(spec, wanted)?;
    let is_current = |client: &ClientEntry| {
        files.dir(client).is_ok_and(|dir| {
            !files.is_due(client, &dir)
                && ApplicationDir::open(dir.path()).is_ok_and(|present| present.settings == dir.settings)
        })
    };
    let may_renew = Applications::read(&CertDir::for_host(&spec.tls))? == wanted.applications;
    Ok(may_renew && spec.clients.iter().all(is_current) && files.surplus().is_empty())
}
