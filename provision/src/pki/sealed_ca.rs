//! The copy of the CA for an encrypted bucket. Root encrypts it, so the account that makes the backups only passes
//! ciphertext on.

use std::io::Read;

use serde::{Deserialize, Serialize};

use super::{CaCopy, CertDir, PkiError, encryption, newest_ca};
use crate::command::CommandError;
use crate::config::Spec;
use crate::host::records::state::Sha256Hex;
use crate::host::records::state_file;
use crate::host::remove_if_present;

/// In `tls.dir`.
const FILE: &str = "sealed-ca.json";

#[derive(Serialize, Deserialize)]
pub(crate) struct SealedCa {
    /// The fingerprint of the newest trusted CA.
    ca: String,
    recipients: Vec<String>,
    /// Of the clear text. The ciphertext differs each time, so it cannot show a change.
    sha256: Sha256Hex,
    /// A [`CaCopy`] in the format of age, as hexadecimal digits.
    ciphertext: String,
}

fn recipients(spec: &Spec) -> &[String] {
    spec.backup.remote.as_ref().map_or(&[], |remote| &remote.encrypt_to)
}

impl SealedCa {
    pub(super) fn update(dir: &CertDir, spec: &Spec, copy: &CaCopy) -> Result<(), PkiError> {
        let recipients = recipients(spec);
        if recipients.is_empty() {
            return SealedCa::remove(dir);
        }

        // A file that cannot be read is replaced.
        let (content, present) = (copy.to_json(), state_file::read::<SealedCa>(&dir.path().join(FILE)));
        let sha256 = Sha256Hex::of(&content);
        if matches!(present, Ok(Some(present)) if present.sha256 == sha256 && present.recipients == recipients) {
            return Ok(());
        }
        let sealed = SealedCa {
            ca: copy.trusted()?.swap_remove(0),
            recipients: recipients.to_vec(),
            sha256,
            ciphertext: hex::encode(encryption::encrypt_bytes(recipients, &content).map_err(PkiError::refused)?),
        };
        dir.write_record(FILE, &serde_json::to_vec_pretty(&sealed).expect("it can be serialized"))
    }

    pub(super) fn remove(dir: &CertDir) -> Result<(), PkiError> {
        Ok(remove_if_present(&dir.path().join(FILE))?)
    }

    /// The ciphertext for a new backup. `None` unless it has the host's present CA, for the present recipients.
    pub(crate) fn for_backup(spec: &Spec) -> Result<Option<Vec<u8>>, PkiError> {
        let Some(ca) = newest_ca(spec) else { return Ok(None) };
        let path = CertDir::for_host(&spec.tls).path().join(FILE);
        match state_file::read::<SealedCa>(&path)? {
            Some(sealed) if sealed.ca == ca && sealed.recipients == recipients(spec) => {
                let ciphertext = hex::decode(sealed.ciphertext);
                ciphertext.map(Some).map_err(|error| PkiError::file(path, error))
            }
            _ => Ok(None),
        }
    }

    /// `identities` is the text of an age identity file.
    pub(crate) fn open(ciphertext: &[u8], identities: &str) -> Result<CaCopy, CommandError> {
        let mut content = Vec::new();
        let mut reader = encryption::decrypt(ciphertext, identities)?;
        reader.read_to_end(&mut content).map_err(CommandError::caused_by)?;
        CaCopy::from_json(&content).ok_or_else(|| CommandError::failed("it is damaged"))
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::super::{FileOwner, renewal};
    use super::*;
    use crate::config::parse;

    #[test]
    fn backup_gets_only_ciphertext_of_the_present_ca_for_the_present_recipients() {
        let root = tempfile::tempdir().expect("temporary directory");
        let spec_for = |recipients: &str| {
            let bucket = "kind = 's3', endpoint = 'https://s3.test', bucket = 'backups', credentials = 'instance'";
            let text = format!("backup.remote = {{ {bucket}, encrypt_to = [{recipients}] }}");
            let mut spec = parse(&text, None).expect("valid");
            spec.tls.dir = root.path().display().to_string().try_into().expect("a path");
            spec
        };
        let identities = [(); 2].map(|()| encryption::generate_identity());
        let [spec, other] = [0, 1].map(|index| spec_for(&format!("'{}'", identities[index].to_public())));
        let dir = CertDir::new(root.path(), FileOwner::private());
        let ca = renewal::init(&dir, "test", 1_800_000_000).expect("a CA");
        let copy = CaCopy::of(&dir, "").expect("readable");

        SealedCa::update(&dir, &spec, &copy).expect("sealed");
        let ciphertext = SealedCa::for_backup(&spec).expect("readable").expect("current");
        let stored = std::fs::read_to_string(root.path().join(FILE)).expect("readable");
        let key = ca.key_pem();
        let secret = key.lines().nth(1).expect("a line of the key");
        assert!(!stored.contains(secret) && !String::from_utf8_lossy(&ciphertext).contains(secret));
        assert!(SealedCa::open(&ciphertext, identities[0].to_string().expose_secret()).expect("opened") == copy);
        assert!(SealedCa::open(&ciphertext, identities[1].to_string().expose_secret()).is_err());

        // A second run changes nothing.
        SealedCa::update(&dir, &spec, &copy).expect("sealed");
        assert_eq!(SealedCa::for_backup(&spec).expect("readable"), Some(ciphertext));

        assert_eq!(SealedCa::for_backup(&other).expect("readable"), None);
        renewal::init(&dir, "test", 1_800_000_000).expect("another CA");
        assert_eq!(SealedCa::for_backup(&spec).expect("readable"), None);

        SealedCa::update(&dir, &spec_for(""), &copy).expect("removed");
        assert!(!root.path().join(FILE).exists());
    }
}
