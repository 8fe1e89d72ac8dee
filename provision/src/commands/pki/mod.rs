//! `provision pki`: the cluster's own certificates.

pub(crate) mod token;

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use super::CommandError;
use super::shared::cluster_lock;
use super::shared::prepare::{WhenMissing, configuration, lock_host};
use crate::clock;
use crate::commands::shared::arguments::GlobalArguments;
use crate::exit_code::Exit;
use crate::host::file_error;
use crate::member::{MemberAddress, MemberClient};
use crate::output::{Output, StepLine, StepStatus};
use crate::paths;
use crate::pki::{
    self, Admission, CertDir, CertificateSpec, CertificateStatus, ConnectionOutcome, FileOwner,
    IssuedCertificate, JoinTarget, KeyPolicy, PkiError, RotationProgress,
};
use crate::spec::{LeafRole, Spec, TimeSpan, TlsMode, is_certificate_name};

/// The name of the log lines in the journal.
const PHASE: &str = "pki";
/// How often to check the other members during a rotation.
const ROTATION_POLL: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the cluster's CA on this host, and this host's certificates
    Init,
    /// Create certificates for another host or a client, in a directory to copy there
    Issue(IssueArguments),
    /// Show every certificate: names, days left, who renews it. Exit code 1 if one needs attention
    Status,
    /// Renew the certificates that are due; the timer does this every day
    Renew(RenewArguments),
    /// Sign certificates for hosts that join with a token or have joined; exits when there are none
    Serve(ServeArguments),
    /// Get this host's certificates from the host that signs: TOKEN@HOST:PORT
    Join(JoinArguments),
    /// Replace the cluster's CA without downtime; run again to resume
    RotateCa(RotateArguments),
    /// Complete an interrupted renewal; the server's unit runs this before each start
    #[command(hide = true)]
    FinishRenewal,
}

#[derive(Debug, Args)]
pub(crate) struct IssueArguments {
    /// The output directory; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Only these certificates; defaults to all four of a host
    #[arg(long, value_name = "ROLE")]
    role: Vec<LeafRole>,
    /// The client's user name, if authentication is enabled (with --role client)
    #[arg(long, value_name = "NAME")]
    common_name: Option<String>,
    /// Names and addresses under which clients and members reach the host
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RenewArguments {
    /// Renew all of them, even if not due
    #[arg(long)]
    all: bool,
    /// Renew all of them with new keys, in case the old keys were exposed. A client that is reading its certificate
    /// and key at this moment has to read them again
    #[arg(long)]
    new_keys: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    /// The address to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "[::]:2382")]
    listen: SocketAddr,
}

#[derive(Debug, Args)]
pub(crate) struct JoinArguments {
    /// The token that provision token create printed, and the address where provision pki serve listens
    // Parsed later: clap prints invalid values in its errors, and this one is a secret.
    #[arg(value_name = "TOKEN@HOST:PORT")]
    invitation: String,
}

#[derive(Debug, Args)]
pub(crate) struct RotateArguments {
    /// How long to wait for the other members at each step
    #[arg(long, value_name = "TIME", default_value = "1m")]
    wait: TimeSpan,
}

pub(crate) fn run(
    global: &GlobalArguments,
    command: &PkiCommand,
    output: &Output,
) -> Result<Exit, CommandError> {
    if global.root.is_some() {
        let message =
            "certificates belong to a single host and cannot be created in a directory tree"
                .to_owned();
        return Err(CommandError::Usage(message));
    }
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    require_tls(&spec, command)?;
    match command {
        PkiCommand::Init => init(global, &spec, output),
        PkiCommand::Issue(arguments) => issue(&spec, arguments, output),
        PkiCommand::Status => Ok(status(&spec, output)),
        PkiCommand::Renew(arguments) => renew(global, &spec, arguments, output),
        PkiCommand::Serve(arguments) => serve(&spec, arguments, output),
        PkiCommand::Join(arguments) => join(global, &spec, arguments, output),
        PkiCommand::RotateCa(arguments) => rotate(global, &spec, arguments, output),
        PkiCommand::FinishRenewal => finish_renewal(&spec, output),
    }
}

fn require_tls(spec: &Spec, command: &PkiCommand) -> Result<(), CommandError> {
    let message = match (spec.tls.mode, command) {
        (TlsMode::ClusterCa, _) | (TlsMode::Files, PkiCommand::Status) => return Ok(()),
        (TlsMode::Files, PkiCommand::Renew(_) | PkiCommand::FinishRenewal)
            if spec.tls.is_renewed() =>
        {
            return Ok(());
        }
        (TlsMode::Off, _) => {
            "[tls] is off; set tls.mode = \"cluster-ca\" in the configuration, and https:// addresses in [listen]"
        }
        (TlsMode::Files, _) => {
            "tls.mode is \"files\": the certificates are created and renewed elsewhere; with tls.mode = \"cluster-ca\" provision does this"
        }
    };
    Err(CommandError::Usage(message.to_owned()))
}

/// The server does not start with a certificate and a key of different renewals.
fn finish_renewal(spec: &Spec, output: &Output) -> Result<Exit, CommandError> {
    let cert_dir = CertDir::for_host(&spec.tls);
    for role in spec.tls.roles() {
        if cert_dir.recover_pair(*role)? {
            let text = format!("the interrupted renewal of {role}.crt is complete now");
            output.log(
                StepStatus::Changed,
                PHASE,
                &text,
                json!({ "role": role.to_string() }),
            );
        }
    }
    Ok(Exit::Done)
}

fn init(global: &GlobalArguments, spec: &Spec, output: &Output) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    let cert_dir = CertDir::for_host(&spec.tls);
    let is_new_ca = !cert_dir.has_authority();
    let now = clock::unix_seconds();
    pki::ensure_ca(&cert_dir, spec, now)?;
    let made = pki::issue_missing(&cert_dir, spec, &pki::host_name(), now)?;
    let authority = cert_dir.authority()?;
    show_issued(&made, output);
    output.result(json!({
        "founded": is_new_ca,
        "made": made.len(),
        "fingerprint": authority.fingerprint(),
        "dir": cert_dir.path(),
    }));
    let key = cert_dir.authority_path("ca.key");
    output.line(&if is_new_ca {
format!(
            "The CA key is {}; anyone who can read it can join the cluster. Keep an encrypted copy with the backups.",
            key.display()
        )
} else {
format!("The CA already exists: {}", key.display())
});
    output.line(if is_first_boot_pending() {
        "This host continues by itself. For other hosts: provision token create"
    } else {
        "Next: provision bootstrap, and for other hosts: provision token create"
    });
    Ok(Exit::Done)
}

/// Whether this host runs the first boot of an image, which retries until the host is a member.
fn is_first_boot_pending() -> bool {
    Path::new(paths::FIRST_BOOT_UNIT).exists() && !Path::new(paths::FIRST_BOOT_DONE).exists()
}

fn issue(spec: &Spec, arguments: &IssueArguments, output: &Output) -> Result<Exit, CommandError> {
    let roles = match arguments.role.as_slice() {
        [] => LeafRole::ALL.to_vec(),
        roles => roles.to_vec(),
    };
    let requests = requests(spec, arguments, &roles)?;
    let own = CertDir::for_host(&spec.tls);
    let authority = own.authority()?;
    let trust = own
        .trust()?
        .ok_or_else(|| PkiError::NoAuthority(own.bundle_path()))?;
    let bundle = std::fs::read_to_string(own.bundle_path())
        .map_err(crate::host::file_error("read", own.bundle_path().display()))?;
    let out = CertDir::new(&arguments.out, FileOwner::current_user());
    refuse_existing(&out, &roles)?;
    out.create(false)?;
    out.write_bundle(&bundle)?;
    let now = clock::unix_seconds();
    let mut made = Vec::new();
    for request in &requests {
        let (certificate, key) = authority.issue(request, now)?;
        made.push(pki::install_certificate(
            &out,
            request,
            pki::RenewalReason::Requested,
            &certificate,
            &key,
            &trust,
            now,
        )?);
    }
    show_issued(&made, output);
    output.result(json!({ "made": made.len(), "dir": arguments.out }));
    let destination = if roles == [LeafRole::Client] {
        "to where the client reads it".to_owned()
    } else {
        format!(
            "to the other host's {} (root:holdfast, keys 0640)",
            spec.tls.dir
        )
    };
    output.line(&format!(
        "Next: copy {} {destination} over a secure channel, and remove it here",
        arguments.out.display()
    ));
    Ok(Exit::Done)
}

fn requests(
    spec: &Spec,
    arguments: &IssueArguments,
    roles: &[LeafRole],
) -> Result<Vec<CertificateSpec>, CommandError> {
    let usage = |message: String| Err(CommandError::Usage(message));
    if let Some(bad) = arguments
        .names
        .iter()
        .find(|name| !is_certificate_name(name))
    {
        return usage(format!("{bad:?} is neither an IP address nor a host name"));
    }
    let listens = |role: &LeafRole| matches!(role, LeafRole::Server | LeafRole::Peer);
    if arguments.names.is_empty() && roles.iter().any(listens) {
        return usage(
            "name the host as clients and members reach it, such as: provision pki issue --out DIR node-2 192.0.2.12"
                .to_owned(),
        );
    }
    if arguments.common_name.is_some() && roles != [LeafRole::Client] {
        return usage("--common-name requires --role client and no other role".to_owned());
    }
    let request = |role: &LeafRole| {
        let mut names = if listens(role) {
            arguments.names.clone()
        } else {
            Vec::new()
        };
        if *role == LeafRole::Server {
            let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
            names.extend(
                local
                    .into_iter()
                    .filter(|name| !arguments.names.contains(name)),
            );
        }
        CertificateSpec {
            role: *role,
            common_name: arguments
                .common_name
                .clone()
                .unwrap_or_else(|| pki::common_name(*role, &names)),
            names,
            validity: spec.tls.validity,
        }
    };
    Ok(roles.iter().map(request).collect())
}

/// Existing certificates may be in use.
fn refuse_existing(cert_dir: &CertDir, roles: &[LeafRole]) -> Result<(), CommandError> {
    let existing = |path: &PathBuf| path.exists();
    let mut paths = roles.iter().map(|role| cert_dir.certificate_path(*role));
    match paths.find(existing) {
        None => Ok(()),
        Some(path) => Err(CommandError::Usage(format!(
            "{} already exists; choose another directory, or remove the file",
            path.display()
        ))),
    }
}

fn renew(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &RenewArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    let cert_dir = CertDir::for_host(&spec.tls);
    if let Some(dir) = &spec.tls.kubeadm_dir {
        return renew_kubeadm(dir.as_path(), &cert_dir, spec, arguments, output);
    }
    let (host, now) = (pki::host_name(), clock::unix_seconds());
    let made = match (arguments.new_keys, arguments.all) {
        (true, _) => pki::renew_all(&cert_dir, spec, &host, now, KeyPolicy::Regenerate)?,
        (false, true) => pki::renew_all(&cert_dir, spec, &host, now, KeyPolicy::Reuse)?,
        (false, false) => pki::renew(&cert_dir, spec, &host, now)?,
    };
    show_issued(&made, output);
    output.result(json!({ "made": made.len() }));
    if made.is_empty() {
        output.line("No certificate is due.");
    } else {
        output.line("The server reloads the new files by itself.");
    }
    Ok(Exit::Done)
}

fn renew_kubeadm(
    dir: &Path,
    cert_dir: &CertDir,
    spec: &Spec,
    arguments: &RenewArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.new_keys {
        return Err(CommandError::Usage(format!(
            "--new-keys does not replace kubeadm's keys; replace the keys and certificates in {}, then run: provision pki renew",
            dir.display()
        )));
    }
    let now = clock::unix_seconds();
    let renewal = pki::kubeadm::renew(dir, cert_dir, &spec.tls, arguments.all, now);
    for (path, change) in &renewal.changed {
        let text = format!("{} {change}", path.display());
        output.log(StepStatus::Changed, PHASE, &text, json!({ "file": path }));
    }
    if !renewal.errors.is_empty() {
        let mut errors: Vec<String> = renewal.errors.iter().map(ToString::to_string).collect();
        errors.sort();
        errors.dedup();
        return Err(PkiError::Refused(errors.join("\n")).into());
    }
    output.result(json!({ "made": renewal.changed.len() }));
    output.line(if renewal.changed.is_empty() {
        "No certificate is due."
    } else {
        "The server and the Kubernetes API server reload the new files automatically."
    });
    Ok(Exit::Done)
}

fn serve(spec: &Spec, arguments: &ServeArguments, output: &Output) -> Result<Exit, CommandError> {
    let cert_dir = CertDir::for_host(&spec.tls);
    let listen = arguments.listen;
    if pki::admission(&cert_dir, clock::unix_seconds())? == Admission::Closed {
        output.line(
            "No token is valid and no host has joined, so there is nothing to serve. Next: provision token create",
        );
        output.result(json!({ "served": false }));
        return Ok(Exit::Done);
    }
    let listener = TcpListener::bind(listen).map_err(file_error("listen on", listen))?;
    output.progress(&format!("Signing certificates for other hosts on {listen}"));
    let report = |ConnectionOutcome {
                      from,
                      result: ended,
                  }: &ConnectionOutcome| {
        let facts = json!({ "from": from });
        match ended {
            Ok(what) => output.log(
                StepStatus::Changed,
                PHASE,
                &format!("{what} ({from})"),
                facts,
            ),
            Err(why) => output.log(StepStatus::Warning, PHASE, &format!("{from}: {why}"), facts),
        }
    };
    pki::serve(&cert_dir, spec, &listener, || false, report)?;
    output.line("No token is valid any more.");
    output.result(json!({ "served": true }));
    Ok(Exit::Done)
}

fn join(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &JoinArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let invitation: JoinTarget = arguments.invitation.parse().map_err(CommandError::Usage)?;
    let _lock = lock_host(global)?;
    let cert_dir = CertDir::for_host(&spec.tls);
    let now = clock::unix_seconds();
    let made = pki::join(&cert_dir, spec, &pki::host_name(), &invitation, now)?;
    show_issued(&made, output);
    output.result(json!({ "made": made.len(), "dir": cert_dir.path() }));
    output.line(if is_first_boot_pending() {
        "This host has its certificates and continues by itself."
    } else {
        "This host has its certificates. Next: provision bootstrap"
    });
    Ok(Exit::Done)
}

fn rotate(
    global: &GlobalArguments,
    spec: &Spec,
    arguments: &RotateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let _lock = lock_host(global)?;
    // Before the cluster exists, no lock is needed.
    let endpoint = MemberAddress::local(spec);
    let _cluster = match MemberClient::connect(&endpoint) {
        Ok(_) => cluster_lock::acquire(spec, &endpoint, "rotate-ca")?,
        Err(_) => None,
    };
    let cert_dir = CertDir::for_host(&spec.tls);
    let host = pki::host_name();
    let mut deadline = clock::now() + arguments.wait.as_duration();
    let bar = output.bar(PHASE);
    loop {
        match pki::advance_rotation(&cert_dir, spec, &host, clock::unix_seconds())? {
            RotationProgress::Reached(phase) => {
                bar.clear();
                let facts = json!({ "reached": phase });
                output.log(StepStatus::Changed, PHASE, &phase.to_string(), facts);
                deadline = clock::now() + arguments.wait.as_duration();
            }
            RotationProgress::Done => {
                bar.clear();
                output.result(json!({ "rotated": true }));
                output.line("The members now trust only the new CA.");
                output.line("Clients that have a copy of ca.crt need the new one from this host.");
                return Ok(Exit::Done);
            }
            RotationProgress::Waiting {
                phase,
                pending: who,
            } if clock::now() >= deadline => {
                bar.clear();
                for one in &who {
                    let facts = json!({ "waiting_for": one });
                    output.log(
                        StepStatus::Pending,
                        PHASE,
                        &format!("waiting for {one}"),
                        facts,
                    );
                }
                output.result(json!({ "rotated": false, "phase": phase, "waiting": who.len() }));
                output.line("They take this step at their next renewal. Next: provision pki renew on each of them (or wait for the timers), then here again: provision pki rotate-ca");
                return Ok(Exit::PartlyDone);
            }
            RotationProgress::Waiting { pending: who, .. } => {
                bar.message(&format!("waiting for {}", who.join(", ")));
                std::thread::sleep(ROTATION_POLL);
            }
        }
    }
}

fn show_issued(made: &[IssuedCertificate], output: &Output) {
    for made in made {
        let until = timespec::format_utc(u64::try_from(made.not_after).unwrap_or(0));
        let text = format!("{} is valid until {until} ({})", made.role, made.why);
        let facts = json!({ "role": made.role.name(), "not_after": made.not_after });
        output.log(StepStatus::Changed, PHASE, &text, facts);
    }
}

fn status(spec: &Spec, output: &Output) -> Exit {
    let cert_dir = CertDir::for_host(&spec.tls);
    let rows = pki::certificate_statuses(&cert_dir, spec, &pki::host_name(), clock::unix_seconds());
    for row in &rows {
        show_row(row, output);
    }
    let urgent = rows.iter().filter(|row| row.is_urgent()).count();
    output.result(json!({ "certificates": rows.len(), "urgent": urgent }));
    match urgent {
        0 => Exit::Done,
        _ => {
            let next = match spec.tls.mode {
                TlsMode::ClusterCa if pki::can_renew(&cert_dir) => "provision pki renew",
                TlsMode::ClusterCa => {
                    "provision pki init; or if another host signs: provision pki join TOKEN@HOST:2382, with the token that provision token create printed there"
                }
                _ if spec.tls.is_renewed() => "provision pki renew",
                _ => "install new files; the server reloads them by itself",
            };
            output.line(&format!(
                "{urgent} of {} need attention. Next: {next}",
                rows.len()
            ));
            Exit::Failed
        }
    }
}

fn show_row(row: &CertificateStatus, output: &Output) {
    let (common_name, names) = match &row.leaf {
        Some(leaf) => (leaf.common_name.as_str(), leaf.names.join(" ")),
        None => ("-", String::new()),
    };
    let left = row
        .days_left
        .map_or("-".to_owned(), |days| format!("{days} days left"));
    let mut detail = format!(
        "{:<28} {common_name:<16} {left:<15} renewed by {}",
        file_name(&row.path),
        row.renewal
    );
    if !names.is_empty() {
        detail.push_str(&format!("; for {names}"));
    }
    if let Some(problem) = row.problem() {
        detail = format!("{}: {problem}", row.path.display());
    }
    let status = match (row.problem().is_some(), row.is_urgent()) {
        (true, _) => StepStatus::Failed,
        (false, true) => StepStatus::Warning,
        (false, false) => StepStatus::Ok,
    };
    output.step(&StepLine {
        status,
        phase: row.role,
        detail: &detail,
        elapsed: None,
        facts: json!({
            "file": row.path,
            "common_name": row.leaf.as_ref().map(|leaf| &leaf.common_name),
            "names": row.leaf.as_ref().map(|leaf| &leaf.names),
            "not_after": row.leaf.as_ref().map(|leaf| leaf.not_after),
            "days_left": row.days_left,
            "renewed_by": row.renewal,
            "trouble": row.problem(),
        }),
    });
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}
