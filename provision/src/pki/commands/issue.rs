//! `provision pki issue`: creates certificates for another host or a client.

use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};

use super::common::show_issued;
use crate::clock;
use crate::command::{CommandError, Hint, rerun, shell_command};
use crate::config::{LeafRole, Spec, TimeSpan, VALIDITY_MAX, VALIDITY_MIN, is_certificate_name};
use crate::desired::render::PEER_COMMON_NAME;
use crate::exit_code::Exit;
use crate::host::ignore_in_git;
use crate::output::Output;
use crate::pki::results::IssuedCertificates;
use crate::pki::{self, CertDir, CertificateSpec, FileOwner, PkiError, TrustedCas};

#[derive(Debug, Args)]
pub(crate) struct IssueArguments {
    /// The output directory; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Only these certificates; defaults to all four of a host
    #[arg(long, value_name = "ROLE")]
    role: Vec<LeafRole>,
    /// The client's user, which --role client requires; root has full access, and with '' the client needs a password
    #[arg(long, value_name = "NAME")]
    common_name: Option<String>,
    /// How long the certificates are valid; the default is tls.validity
    #[arg(long, value_name = "TIME")]
    validity: Option<TimeSpan>,
    /// Have a host in this file sign over ssh, and write the directory on this machine
    #[arg(long, value_name = "FILE")]
    pub(crate) cluster: Option<PathBuf>,
    /// Names and addresses under which clients and members reach the host
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

impl IssueArguments {
    fn roles(&self) -> Vec<LeafRole> {
        match self.role.as_slice() {
            [] => LeafRole::ALL.to_vec(),
            roles => roles.to_vec(),
        }
    }
}

/// New certificates, in PEM.
#[derive(Serialize, Deserialize)]
pub(crate) struct Signed {
    /// The trusted CAs.
    pub(crate) bundle: String,
    /// A certificate and its key for each request.
    pub(crate) pairs: Vec<(String, String)>,
}

pub(super) fn run(spec: &Spec, arguments: &IssueArguments, output: &Output) -> Result<Exit, CommandError> {
    issue(spec, arguments, FileOwner::current_user(), output, |requests| {
        sign(spec, requests, false)
    })
}

/// Signs with this host's CA, or with the new one of a rotation.
pub(crate) fn sign(spec: &Spec, requests: &[CertificateSpec], uses_next_ca: bool) -> Result<Signed, CommandError> {
    let own = CertDir::for_host(&spec.tls);
    let authority = own.authority_named(if uses_next_ca { "next" } else { "ca" })?;
    own.trust()?.ok_or_else(|| PkiError::NoAuthority(own.bundle_path()))?;
    let bundle = std::fs::read_to_string(own.bundle_path())
        .map_err(crate::host::file_error("read", own.bundle_path().display()))?;
    let pairs = requests
        .iter()
        .map(|request| authority.issue(request, clock::unix_seconds()))
        .collect::<Result<_, _>>()?;
    Ok(Signed { bundle, pairs })
}

/// Validates the arguments, gets the certificates from `sign`, verifies them, and writes them to `--out`.
pub(crate) fn issue(
    spec: &Spec,
    arguments: &IssueArguments,
    owner: FileOwner,
    output: &Output,
    sign: impl FnOnce(&[CertificateSpec]) -> Result<Signed, CommandError>,
) -> Result<Exit, CommandError> {
    let roles = arguments.roles();
    let requests = requests(spec, arguments, &roles)?;
    let out = CertDir::new(&arguments.out, owner);
    refuse_existing(&out, &roles)?;
    let signed = sign(&requests)?;
    let trust = TrustedCas::read(&signed.bundle).map_err(|why| PkiError::file(out.bundle_path(), why))?;
    out.create(false)?;
    for role in &roles {
        ignore_in_git(&out.key_path(*role))?;
    }
    out.write_bundle(&signed.bundle)?;
    let now = clock::unix_seconds();
    let mut made = Vec::new();
    for (request, (certificate, key)) in requests.iter().zip(&signed.pairs) {
        made.push(pki::install_certificate(
            &out,
            request,
            pki::RenewalReason::Requested,
            certificate,
            key,
            &trust,
            now,
        )?);
    }
    show_issued(&made, output);
    output.result(IssuedCertificates {
        made: made.len(),
        dir: arguments.out.clone(),
    });
    if roles.contains(&LeafRole::Client) && arguments.common_name.is_none() {
        output.line("client.crt is for the user root, who has full access.");
    }
    let destination = if roles == [LeafRole::Client] || roles == [LeafRole::Metrics] {
        "to where the client reads it".to_owned()
    } else {
        format!("to the other host's {} (root:holdfast, keys 0640)", spec.tls.dir)
    };
    output.line(&format!(
        "Next: copy {} {destination} over a secure channel, and remove it here",
        arguments.out.display()
    ));
    Ok(Exit::Done)
}

fn requests(spec: &Spec, arguments: &IssueArguments, roles: &[LeafRole]) -> Result<Vec<CertificateSpec>, CommandError> {
    let usage = |message: String| Err(CommandError::usage(message));
    if let Some(bad) = arguments.names.iter().find(|it| !is_certificate_name(it)) {
        return usage(format!("{bad:?} is neither an IP address nor a host name"));
    }
    let listens = |role: &LeafRole| matches!(role, LeafRole::Server | LeafRole::Peer);
    if arguments.names.is_empty() && roles.iter().any(listens) {
        let example = shell_command!["provision", "pki", "issue", "--out", "DIR", "node-2", "192.0.2.12"];
        return Err(
            CommandError::usage("name the host as clients and members reach it").hint(Hint::run("such as", example))
        );
    }
    // A host needs root. An application must not get it by omission, because a certificate cannot be revoked.
    if arguments.common_name.is_none() && roles.contains(&LeafRole::Client) && !roles.iter().any(listens) {
        return Err(
            CommandError::usage("--role client requires the name of the client's user")
                .hint(rerun::hint("for an application", &["--common-name", "NAME"]))
                .hint(rerun::hint("for full access", &["--common-name", "root"])),
        );
    }
    if arguments.common_name.is_some() && roles != [LeafRole::Client] {
        return usage("--common-name requires --role client and no other role".to_owned());
    }
    if arguments.common_name.as_deref() == Some(PEER_COMMON_NAME) {
        return usage(format!(
            "a certificate named {PEER_COMMON_NAME} would be accepted as a member's; choose another name"
        ));
    }
    let validity = arguments.validity.unwrap_or(spec.tls.validity);
    if !(VALIDITY_MIN..=VALIDITY_MAX).contains(&validity) {
        return usage(format!("--validity must be {VALIDITY_MIN} to {VALIDITY_MAX}"));
    }
    let request = |role: &LeafRole| {
        let mut names = if listens(role) {
            arguments.names.clone()
        } else {
            Vec::new()
        };
        if *role == LeafRole::Server {
            let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
            names.extend(local.into_iter().filter(|name| !arguments.names.contains(name)));
        }
        CertificateSpec {
            role: *role,
            common_name: arguments
                .common_name
                .clone()
                .unwrap_or_else(|| pki::common_name(*role, &names)),
            names,
            validity,
        }
    };
    Ok(roles.iter().map(request).collect())
}

/// Refuses to overwrite existing certificates, which may be in use.
fn refuse_existing(cert_dir: &CertDir, roles: &[LeafRole]) -> Result<(), CommandError> {
    let existing = |path: &PathBuf| path.exists();
    let mut paths = roles.iter().map(|role| cert_dir.certificate_path(*role));
    match paths.find(existing) {
        None => Ok(()),
        Some(path) => Err(CommandError::usage(format!("{} already exists", path.display()))
            .hint(Hint::text("choose another directory, or remove the file"))),
    }
}
