//! Takes secrets from one host to another, so that the machine that runs `deploy` relays only ciphertext.
//!
//! The receiving host creates a key pair of [age](https://age-encryption.org), and the sending host encrypts for it.

use std::io::Read;
use std::path::{Path, PathBuf};

use age::secrecy::ExposeSecret;
use nix::unistd::Group;
use serde::{Deserialize, Serialize};

use crate::command::CommandError;
use crate::host::{Ownership, file_error, parent_dir, replace_file};
use crate::invocation::arguments::GlobalArguments;
use crate::output::Output;
use crate::paths;
use crate::pki::encryption;
use crate::pki::{CertDir, FileOwner, SharedAuthority};
use crate::remote::request::Request;

/// The private key of the present transfer. It is in memory, and the next transfer replaces it.
const IDENTITY_FILE: &str = "/run/provision/transfer.key";

/// Begins a transfer to this host. The response is the public key.
#[derive(Serialize, Deserialize)]
pub(crate) struct NewRecipient;

impl Request for NewRecipient {
    type Response = String;

    fn serve(self, _: &GlobalArguments, _: &Output) -> Result<String, CommandError> {
        new_recipient(Path::new(IDENTITY_FILE))
    }
}

/// The response has each key encrypted for [`ImportSecret`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ExportAuthority {
    /// `tls.dir`
    pub(crate) dir: PathBuf,
    pub(crate) recipient: String,
}

impl Request for ExportAuthority {
    type Response = SharedAuthority;

    fn serve(self, _: &GlobalArguments, _: &Output) -> Result<SharedAuthority, CommandError> {
        let authority = SharedAuthority::read(&CertDir::new(&self.dir, FileOwner::for_host()))?;
        authority.map_keys(|key| encrypt(key.as_bytes(), &self.recipient))
    }
}

/// The response is the file's content, encrypted for [`ImportSecret`].
#[derive(Serialize, Deserialize)]
pub(crate) struct ExportSecret {
    pub(crate) path: PathBuf,
    pub(crate) recipient: String,
}

impl Request for ExportSecret {
    type Response = String;

    fn serve(self, _: &GlobalArguments, _: &Output) -> Result<String, CommandError> {
        let content = std::fs::read(&self.path).map_err(file_error("read", self.path.display()))?;
        encrypt(&content, &self.recipient)
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ImportSecret {
    pub(crate) path: PathBuf,
    pub(crate) ciphertext: String,
    /// Whether the service may read the file. Otherwise only root may.
    pub(crate) is_for_service: bool,
}

impl Request for ImportSecret {
    type Response = ();

    const CHANGES_HOST: bool = true;

    fn serve(self, _: &GlobalArguments, _: &Output) -> Result<(), CommandError> {
        let content = decrypt(&self.ciphertext, Path::new(IDENTITY_FILE))?;
        if !self.is_for_service {
            return write(&self.path, &content, Ownership::current_user(0o600));
        }

        let group = Group::from_name(paths::SERVICE_ACCOUNT).map_err(CommandError::caused_by)?;
        let group =
            group.ok_or_else(|| CommandError::failed(format!("there is no group {}", paths::SERVICE_ACCOUNT)))?;
        let ids = Some((0, group.gid.as_raw()));
        write(&self.path, &content, Ownership { ids, mode: 0o640 })
    }
}

fn new_recipient(identity_file: &Path) -> Result<String, CommandError> {
    let identity = encryption::generate_identity();
    let text = identity.to_string();
    write(
        identity_file,
        text.expose_secret().as_bytes(),
        Ownership::current_user(0o600),
    )?;
    Ok(identity.to_public().to_string())
}

fn encrypt(content: &[u8], recipient: &str) -> Result<String, CommandError> {
    let ciphertext = encryption::encrypt_bytes(&[recipient.to_owned()], content);
    let ciphertext = ciphertext.map_err(|_| CommandError::failed("cannot encrypt a secret for another host"))?;
    Ok(hex::encode(ciphertext))
}

fn decrypt(ciphertext: &str, identity_file: &Path) -> Result<Vec<u8>, CommandError> {
    let identity = std::fs::read_to_string(identity_file).map_err(file_error("read", identity_file.display()))?;
    let ciphertext = hex::decode(ciphertext).map_err(CommandError::caused_by)?;
    let mut reader = encryption::decrypt(&ciphertext[..], &identity)
        .map_err(|_| CommandError::failed("cannot decrypt the secret from another host"))?;

    let mut content = Vec::new();
    reader.read_to_end(&mut content).map_err(CommandError::caused_by)?;
    Ok(content)
}

fn write(path: &Path, content: &[u8], ownership: Ownership) -> Result<(), CommandError> {
    let dir = parent_dir(path);
    std::fs::create_dir_all(dir).map_err(file_error("create", dir.display()))?;
    Ok(replace_file(path, content, ownership)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{AuthorityChange, ensure_ca};

    #[test]
    fn only_the_recipient_can_read_the_exported_authority() {
        let root = tempfile::tempdir().expect("temporary directory");
        let (dir, identity) = (root.path().join("pki"), root.path().join("identity"));
        let certificates = CertDir::new(&dir, FileOwner::private());
        let spec = crate::config::parse("", None).expect("valid");
        ensure_ca(&certificates, &spec, 1_800_000_000).expect("a CA");

        let recipient = new_recipient(&identity).expect("a key pair");
        let authority = SharedAuthority::read(&certificates).expect("readable");
        let exported = authority.clone().map_keys(|key| encrypt(key.as_bytes(), &recipient));
        let exported = exported.expect("encrypted");
        let has_key = |sent: &SharedAuthority| serde_json::json!(sent).to_string().contains("PRIVATE KEY");
        assert!(has_key(&authority) && !has_key(&exported));

        let key_of = |authority: &SharedAuthority| {
            let key = authority.changes(None).into_iter().find_map(|change| match change {
                AuthorityChange::WriteKey(_, key) => Some(key),
                _ => None,
            });
            key.expect("a key")
        };
        let received = decrypt(&key_of(&exported), &identity).expect("decrypted");
        assert_eq!(received, key_of(&authority).as_bytes());

        new_recipient(&identity).expect("another key pair");
        assert!(decrypt(&key_of(&exported), &identity).is_err());
    }
}
