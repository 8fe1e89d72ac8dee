//! Copies the CA between the hosts and the operator's machine, and has it sign certificates.

use super::Task;
use crate::command::{CommandError, Failure};
use crate::config::{LeafRole, TlsMode};
use crate::deploy::context::Context;
use crate::deploy::observe::Host;
use crate::deploy::requests::{Change, ExportAuthority, ImportSecret, NewRecipient};
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::output::StepStatus;
use crate::pki::{APPLICATIONS_FILE, Applications, AuthorityChange, CertDir, CertificateAuthority, signing_files};
use crate::remote::{Readers, Script};

impl Task<'_> {
    /// The host would otherwise take the discarded CA back from the copy beside its data.
    pub(super) fn discard_certificates(&self) -> Result<(), CommandError> {
        self.send(&Change::SetCaCopyAside)?;
        self.run_script(&Script::MoveAside(self.host.spec().tls.dir.as_str()))
    }

    pub(super) fn restore_ca(&self) -> Result<(), CommandError> {
        let secrets = &self.context.secrets;
        let Some(ca) = secrets.ca().map_err(|error| failed(&error))? else {
            let text = format!("{} was removed meanwhile", secrets.ca_path().display());
            return Err(CommandError::of_hosts(Exit::Failed, text));
        };
        write_authority_file(self.host, "ca.key", &ca.key_pem())
    }

    pub(super) fn get_certificates(&self, signer: &Host) -> Result<(), CommandError> {
        let (host, own) = (self.host, &self.host.state.pki);
        create_authority_dir(host)?;

        // The revocations come first. A host that has a list gets the current one at the end of the deployment.
        if own.applications == Applications::default() && signer.state.pki.applications != Applications::default() {
            let list = signer
                .remote
                .run(&Script::ReadFile(&authority_path(signer, APPLICATIONS_FILE)))?;
            host.remote
                .write_file(&authority_path(host, APPLICATIONS_FILE), &list, Readers::None)?;
        }

        // The host has missed a replacement of the CA, whose reason may have been a leak of its keys.
        let signs_with = signer.state.pki.authority.as_ref();
        if !own.trusted.is_empty() && signs_with.is_some_and(|ca| !own.trusted.contains(ca)) {
            let dir = CertDir::for_host(&host.spec().tls);
            let keys = LeafRole::ALL.map(|role| dir.key_path(role).display().to_string());
            self.run_script(&Script::Remove(&keys))?;
        }

        copy_authority(signer, host, &Change::InitCa)?;
        if host.state.member.is_some() {
            self.run_script(&Script::StartSigner)?;
        }
        Ok(())
    }
}

/// Gives `host` the CA of `signer`, and has it `issue` its certificates. This machine cannot read the keys.
pub(crate) fn copy_authority(signer: &Host, host: &Host, issue: &Change) -> Result<(), CommandError> {
    let remote = &host.remote;
    let authority = signer.remote.send(&ExportAuthority {
        dir: signer.spec().tls.dir.as_path().to_owned(),
        recipient: remote.send(&NewRecipient)?,
    })?;

    // Any other host has had no certificates since the rotation began.
    let has_used_keys = host
        .present
        .as_ref()
        .is_some_and(|spec| spec.tls.mode == TlsMode::ClusterCa);
    for change in authority.changes(host.state.pki.rotation.as_ref()) {
        match change {
            AuthorityChange::Write(name, text) => {
                remote.write_file(&authority_path(host, name), &text, Readers::None)?;
            }
            AuthorityChange::WriteKey(name, ciphertext) => remote.send(&ImportSecret {
                path: authority_path(host, name).into(),
                ciphertext,
                is_for_service: false,
            })?,
            AuthorityChange::Remove(names) => remove_authority_files(host, &names)?,
            AuthorityChange::Trust(bundle) => {
                remote.write_file(host.spec().tls.ca_file().as_str(), &bundle, Readers::Everyone)?;
            }
            AuthorityChange::Issue { new_keys } => {
                if new_keys && has_used_keys {
                    remote.send(&Change::ReplaceKeys)?;
                }
                remote.send(issue)?;
            }
        }
    }
    Ok(())
}

/// Deletes the CA's key from a host that no longer serves, if this machine can give it back. Returns whether the key stays.
pub(crate) fn delete_saved_ca(context: &Context<'_>, host: &Host) -> Result<bool, CommandError> {
    let pki = &host.state.pki;
    if pki.authority.is_none() {
        return Ok(false);
    }

    // This machine has only one of the two keys of a rotation.
    let is_saved = pki.rotation.is_none() && context.secrets.ca()?.map(|ca| ca.fingerprint()) == pki.authority;
    if is_saved {
        host.remote.send(&Change::DeleteCaCopies)?;
        remove_authority_files(host, &signing_files())?;
        host.remote.run(&Script::SyncFileSystem(host.spec().tls.dir.as_str()))?;
    }
    Ok(!is_saved)
}

fn remove_authority_files(host: &Host, names: &[&str]) -> Result<(), CommandError> {
    let paths = Vec::from_iter(names.iter().map(|name| authority_path(host, name)));
    host.remote.run(&Script::Remove(&paths)).map(drop)
}

fn authority_path(host: &Host, name: &str) -> String {
    CertDir::for_host(&host.spec().tls)
        .authority_path(name)
        .display()
        .to_string()
}

/// Writes a file beside the CA's key, for root only.
pub(crate) fn write_authority_file(host: &Host, name: &str, text: &str) -> Result<(), CommandError> {
    create_authority_dir(host)?;
    host.remote.write_file(&authority_path(host, name), text, Readers::None)
}

fn create_authority_dir(host: &Host) -> Result<(), CommandError> {
    for (path, mode) in [
        (host.spec().tls.dir.as_str(), "0750"),
        (&authority_path(host, ""), "0700"),
    ] {
        host.remote.run(&Script::CreateDir { path, mode })?;
    }
    Ok(())
}

pub(crate) fn read_authority_file(host: &Host, name: &str) -> Result<CertificateAuthority, CommandError> {
    let path = authority_path(host, name);
    let text = host.remote.run(&Script::ReadFile(&path))?;
    CertificateAuthority::read(None, &text).map_err(|why| host.remote.error(Exit::Failed, &format!("{path}: {why}")))
}

/// Copies the CA from the host that has it, unless the operator's machine has this one or wants none.
pub(crate) fn save_ca(context: &Context<'_>, host: &Host) -> Result<(), CommandError> {
    if !context.options.keeps_credentials || !context.file.keep_ca_copy {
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

fn failed(error: &HostError) -> CommandError {
    CommandError::of_hosts(Exit::Failed, error.to_string()).with_hints(error.hints())
}
