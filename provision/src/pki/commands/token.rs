//! `provision token`: manages the tokens with which other hosts get certificates.

use clap::{Args, Subcommand};
use provision_base::subprocess::SubprocessError;
use serde_json::json;

use crate::clock;
use crate::command::{CommandError, Hint, shell_command};
use crate::config::{Spec, TimeSpan, TlsMode};
use crate::desired::PKI_UNIT;
use crate::exit_code::Exit;
use crate::host::systemd;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{Output, StepLine, StepStatus};
use crate::pki::results::{CreatedToken, RevokedToken, TokenCount};
use crate::pki::{self, Admission, CertDir, StoredToken, TokenPolicy, TokenStore};

/// The maximum lifetime of a token. Older tokens tend to be forgotten and never revoked.
const TTL_MAX: TimeSpan = TimeSpan::from_hours(24 * 30);

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token; it is printed once
    Create(CreateArguments),
    /// List the valid tokens
    List,
    /// Revoke a token
    Revoke(RevokeArguments),
}

#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// Names that the certificates may contain: a host name, "*.example.org", an address, a network, or * for all
    #[arg(long, value_name = "NAME", required = true)]
    allow: Vec<String>,
    /// How long the token is valid
    #[arg(long, value_name = "TIME", default_value = "24h")]
    ttl: TimeSpan,
    /// How many hosts may join with it
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    hosts: u32,
}

#[derive(Debug, Args)]
pub(crate) struct RevokeArguments {
    /// The id, as printed by provision token list
    #[arg(value_name = "ID")]
    id: String,
}

pub(crate) fn run(global: &GlobalArguments, command: &TokenCommand, output: &Output) -> Result<Exit, CommandError> {
    let spec = configuration(global, WhenMissing::Refuse)?.spec;
    if spec.tls.mode != TlsMode::ClusterCa {
        let message = "tokens need the cluster's own CA";
        return Err(CommandError::usage(message).hint(Hint::text("set tls.mode = \"cluster-ca\"")));
    }
    let dir = CertDir::for_host(&spec.tls);
    let authority = dir.authority()?;
    match command {
        TokenCommand::Create(arguments) => create(&dir, &spec, authority.fingerprint(), arguments, output),
        TokenCommand::List => list(&dir, output),
        TokenCommand::Revoke(arguments) => revoke(&dir, &arguments.id, output),
    }
}

fn create(
    dir: &CertDir,
    spec: &Spec,
    pin: String,
    arguments: &CreateArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    if arguments.ttl > TTL_MAX || arguments.ttl.as_millis() == 0 {
        let message = format!("--ttl must be greater than 0 and at most {TTL_MAX}");
        return Err(CommandError::usage(message));
    }
    let now = clock::unix_seconds();
    let expires_at = now.saturating_add(arguments.ttl.as_duration().as_secs());
    let policy = TokenPolicy {
        allowed: arguments.allow.clone(),
        hosts_max: arguments.hosts,
        expires_at,
    };
    let token = TokenStore::update(dir, |tokens| tokens.create(pin, policy, now))??;
    let serving = start_serving();
    let host = pki::names(spec, crate::config::LeafRole::Server, &pki::host_name());
    let host = host.first().map_or("HOST", String::as_str);
    output.result(CreatedToken {
        token: token.to_string(),
        id: token.id.clone(),
        ends: expires_at,
        serving: serving.is_ok(),
    });
    output.line(&format!("{token}"));
    output.line(&format!(
        "It is valid for {} until {} and is not shown again.",
        match arguments.hosts {
            1 => "one host".to_owned(),
            hosts => format!("{hosts} hosts"),
        },
        timespec::format_utc(expires_at)
    ));
    if let Err(why) = serving {
        output.progress(&format!(
            "{PKI_UNIT} could not be started ({why}). If this host is not set up yet, provision bootstrap starts it and then waits for the others; otherwise run: provision pki serve"
        ));
    }
    output.line(&format!(
        "Next, on the other host: provision pki join TOKEN@{host}:2382"
    ));
    Ok(Exit::Done)
}

/// Starts signing certificates if this host can, and anybody needs it.
pub(crate) fn start_signing(spec: &Spec, output: &Output) {
    let admission = pki::admission(&CertDir::for_host(&spec.tls), spec, clock::unix_seconds());
    if matches!(admission, Ok(Admission::Closed)) {
        return;
    }
    // A failure to start the unit does not fail this command, because the other hosts report the problem when they
    // connect.
    if let Err(why) = start_serving() {
        output.progress(&format!("{PKI_UNIT} could not be started: {why}"));
    }
}

/// Starts the unit that signs certificates, which exits by itself when it is not needed. The unit is also enabled,
/// because hosts that have joined still need it after a reboot.
fn start_serving() -> Result<(), SubprocessError> {
    let systemctl = |arguments: &[&str]| systemd::control().args(arguments).arg(PKI_UNIT);
    // Enabling a unit that is already enabled would make systemd reload all units, so check first.
    let is_enabled = systemctl(&["is-enabled", "--quiet"])
        .run_unchecked()
        .is_ok_and(|result| result.status.success());
    let start = if is_enabled {
        systemctl(&["start"])
    } else {
        systemctl(&["enable", "--now"])
    };
    start.run().map(|_| ())
}

fn list(dir: &CertDir, output: &Output) -> Result<Exit, CommandError> {
    let now = clock::unix_seconds();
    let tokens = TokenStore::read(dir)?.tokens;
    let valid: Vec<&StoredToken> = tokens.iter().filter(|token| token.is_valid(now)).collect();
    for token in &valid {
        let hosts: Vec<&str> = token.hosts.iter().map(String::as_str).collect();
        let detail = format!(
            "valid until {}, used by {} of {} hosts{}, allows {}",
            timespec::format_utc(token.ends),
            hosts.len(),
            token.hosts_max,
            if hosts.is_empty() {
                String::new()
            } else {
                format!(" ({})", hosts.join(", "))
            },
            token.allowed.join(", ")
        );
        output.step(&StepLine {
            status: StepStatus::Ok,
            phase: &token.id,
            detail: &detail,
            elapsed: None,
            facts: json!({
                "id": token.id,
                "ends": token.ends,
                "hosts": hosts,
                "hosts_max": token.hosts_max,
                "allowed": token.allowed,
            }),
        });
    }
    output.result(TokenCount { tokens: valid.len() });
    if valid.is_empty() {
        output.line("There is no valid token.");
    }
    Ok(Exit::Done)
}

fn revoke(dir: &CertDir, id: &str, output: &Output) -> Result<Exit, CommandError> {
    let removed = TokenStore::update(dir, |tokens| {
        let before = tokens.tokens.len();
        tokens.tokens.retain(|token| token.id != id);
        tokens.tokens.len() < before
    })?;
    if !removed {
        let why = format!("there is no token {id:?}");
        return Err(CommandError::failed(why).hint(Hint::run("see", shell_command!["provision", "token", "list"])));
    }
    output.result(RevokedToken { revoked: id.to_owned() });
    output.line("The token is revoked. Hosts that joined with it are not affected.");
    Ok(Exit::Done)
}
