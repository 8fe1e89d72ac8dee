//! Moves the CA between its host and the operator's machine, and has it sign certificates.

use std::time::Duration;

use super::{RETRY_PAUSE, Task};
use crate::clock::Deadline;
use crate::command::{CommandError, Failure};
use crate::config::LeafRole;
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::remote::{Readers, Remote, Request, Script};
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::StepStatus;
use crate::pki::commands::issue::Signed;
use crate::pki::results::CreatedToken;
use crate::pki::{CertDir, CertificateAuthority};

/// How long the signing service may take to listen after its unit has started.
const SIGNER_TIMEOUT: Duration = Duration::from_secs(20);

impl Task<'_> {
    pub(super) fn restore_ca(&self) -> Result<(), CommandError> {
        let secrets = &self.context.secrets;
        let Some(ca) = secrets.ca().map_err(|error| failed(&error))? else {
            let text = format!("{} was removed meanwhile", secrets.ca_path().display());
            return Err(CommandError::of_hosts(Exit::Failed, text));
        };
        write_authority_file(self.host, "ca.key", &ca.key_pem())
    }

    /// Creates a token for the host's names, uses it, and revokes it.
    pub(super) fn get_certificates(&self, signer: &Host) -> Result<(), CommandError> {
        let names = &self.host.state.pki.names;
        let created: CreatedToken = signer
            .remote
            .send(Request::CreateToken { names })?
            .success()?
            .result()?;
        let request = Request::GetCertificates {
            invitation: &format!("{}@{}", created.token, signer.entry().signer_address()),
            has_new_keys: signer.state.pki.rotation.as_ref().is_some_and(|it| it.replaces_keys),
        };
        let deadline = Deadline::within(SIGNER_TIMEOUT);
        let mut joined = self.send(request);
        while joined.as_ref().is_err_and(|error| error.exit() == Exit::Failed) && !deadline.remaining().is_zero() {
            std::thread::sleep(RETRY_PAUSE);
            joined = self.send(request);
        }
        let revoked = signer.remote.send(Request::RevokeToken(&created.id));
        joined.and(revoked.map(drop))
    }
}

fn authority_path(host: &Host, name: &str) -> String {
    CertDir::for_host(&host.spec().tls)
        .authority_path(name)
        .display()
        .to_string()
}

/// Writes a file beside the CA's key, for root only.
pub(crate) fn write_authority_file(host: &Host, name: &str, text: &str) -> Result<(), CommandError> {
    for (path, mode) in [
        (host.spec().tls.dir.as_str(), "0750"),
        (&authority_path(host, ""), "0700"),
    ] {
        host.remote.run(&Script::CreateDir { path, mode })?;
    }
    host.remote.write_file(&authority_path(host, name), text, Readers::None)
}

pub(crate) fn read_authority_file(host: &Host, name: &str) -> Result<CertificateAuthority, CommandError> {
    let path = authority_path(host, name);
    let text = host.remote.run(&Script::ReadFile(&path))?;
    CertificateAuthority::read(None, &text).map_err(|why| host.remote.error(Exit::Failed, &format!("{path}: {why}")))
}

/// Copies the CA from the host that has it, unless the operator's machine has this one or wants none.
pub(crate) fn save_ca(context: &Context<'_>, host: &Host) -> Result<(), CommandError> {
    if !context.file.keep_ca_copy {
        return Ok(());
    }
    let ca = read_authority_file(host, "ca.key")?;
    let saved = context.secrets.ca().map_err(|error| failed(&error))?;
    if saved
        .as_ref()
        .is_none_or(|saved| saved.fingerprint() != ca.fingerprint())
    {
        context.secrets.save_ca(&ca).map_err(|error| failed(&error))?;
        let path = context.secrets.ca_path().display().to_string();
        let text = match saved {
            Some(_) => format!("replaced {path} with the cluster's present CA; the earlier one is kept beside it"),
            None => format!("copied the CA's key to {path}; keep it safe, because a restore needs it"),
        };
        context.show(StepStatus::Changed, host.name(), "pki", &text);
    }
    Ok(())
}

/// Runs `provision pki issue` with `flags` on the CA's host, and fetches the files of `roles`. The host keeps no key.
pub(crate) fn sign(signer: &Remote, roles: &[LeafRole], flags: &[&str]) -> Result<Signed, CommandError> {
    let program = &signer.program();
    let text = signer.run(&Script::Issue { program, roles, flags })?;
    let files: Vec<String> = text.split_terminator("\n\n").map(|it| format!("{it}\n")).collect();
    match files.split_first() {
        Some((bundle, rest)) if rest.len() == 2 * roles.len() => Ok(Signed {
            bundle: bundle.clone(),
            pairs: rest.chunks(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect(),
        }),
        _ => Err(signer.error(Exit::Failed, "the certificates are incomplete")),
    }
}

fn failed(error: &HostError) -> CommandError {
    CommandError::of_hosts(Exit::Failed, error.to_string()).with_hints(error.hints())
}
