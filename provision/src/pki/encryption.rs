//! Encryption of backups that leave the host, in the format of [age](https://age-encryption.org).
//!
//! A host needs only the recipients' public keys to write a backup, so an intruder on the host cannot read old backups.
//! The backups can also be decrypted without provision, with `age --decrypt --identity FILE`.

use std::io::{Read, Write};

use age::stream::{StreamReader, StreamWriter};
use age::x25519::Identity;
use age::{Decryptor, Encryptor, IdentityFile};

use crate::command::{Failure, Hint, shell_command};
use crate::config::parse_recipient;

/// Generates an X25519 key pair.
#[expect(
    deprecated,
    reason = "the age of Debian 12 and 13 cannot decrypt for a post-quantum key"
)]
pub(crate) fn generate_identity() -> Identity {
    Identity::generate()
}

/// Why a backup could not be decrypted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error("backup.remote.identity is not an age identity: {0}")]
    InvalidIdentity(String),
    #[error("the backup cannot be decrypted with backup.remote.identity: {0}")]
    DecryptFailed(String),
    #[error("cannot encrypt for backup.remote.encrypt_to: {0}")]
    EncryptFailed(String),
    #[error("the backup is encrypted, and this host has no identity")]
    IdentityMissing,
}

impl Failure for EncryptionError {
    fn hints(&self) -> Vec<Hint> {
        match self {
            EncryptionError::InvalidIdentity(_) => vec![Hint::run(
                "create one with",
                shell_command!["provision", "backup", "keygen", "--out", "FILE"],
            )],
            EncryptionError::IdentityMissing => vec![
                Hint::text("set backup.remote.identity (and deploy.backup_identity in a cluster's file)"),
                Hint::run(
                    "or decrypt it on a host that has the identity",
                    shell_command!["age", "--decrypt", "--identity", "FILE"],
                ),
            ],
            _ => Vec::new(),
        }
    }
}

/// Returns a writer that encrypts its input for `recipients` and writes the ciphertext to `output`. Call `finish` on
/// the writer after the last write.
///
/// # Errors
/// When the header cannot be written.
pub(crate) fn encrypt<W: Write>(recipients: &[String], output: W) -> std::io::Result<StreamWriter<W>> {
    let recipients: Vec<_> = recipients
        .iter()
        .map(|text| parse_recipient(text))
        .collect::<Result<_, _>>()
        .map_err(std::io::Error::other)?;
    let recipients = recipients.iter().map(|one| &**one);
    Encryptor::with_recipients(recipients)
        .map_err(std::io::Error::other)?
        .wrap_output(output)
}

/// Encrypts `content` for `recipients`.
///
/// # Errors
/// When a recipient is invalid.
pub(crate) fn encrypt_bytes(recipients: &[String], content: &[u8]) -> Result<Vec<u8>, EncryptionError> {
    let sealed = encrypt(recipients, Vec::new()).and_then(|mut writer| {
        writer.write_all(content)?;
        writer.finish()
    });
    sealed.map_err(|error| EncryptionError::EncryptFailed(error.to_string()))
}

/// Decrypts `input`; `identities` is the text of an age identity file.
///
/// # Errors
/// When `identities` contains no valid identity, or none that matches.
pub(crate) fn decrypt<R: Read>(input: R, identities: &str) -> Result<StreamReader<R>, EncryptionError> {
    let no_identity = |error: &dyn std::fmt::Display| EncryptionError::InvalidIdentity(error.to_string());
    let identities = IdentityFile::from_buffer(identities.as_bytes())
        .map_err(|error| no_identity(&error))?
        .into_identities()
        .map_err(|error| no_identity(&error))?;
    let failed = |error: age::DecryptError| EncryptionError::DecryptFailed(error.to_string());
    let decryptor = Decryptor::new(input).map_err(failed)?;
    decryptor
        .decrypt(identities.iter().map(|one| &**one as &dyn age::Identity))
        .map_err(failed)
}

/// Whether one of `identities` decrypts what is encrypted for `recipients`.
pub(crate) fn can_decrypt(recipients: &[String], identities: &str) -> bool {
    encrypt_bytes(recipients, &[]).is_ok_and(|sealed| decrypt(&sealed[..], identities).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use age::secrecy::ExposeSecret;

    #[test]
    fn decryption_needs_the_identity_and_detects_corruption() {
        let pair = generate_identity();
        let other = generate_identity();
        let content = vec![7; 200_000];
        let mut writer = encrypt(&[pair.to_public().to_string()], Vec::new()).expect("a header");
        writer.write_all(&content).expect("written");
        let sealed = writer.finish().expect("ended");
        let open = |sealed: &[u8], identity: &Identity| {
            let text = identity.to_string();
            let mut reader = decrypt(sealed, text.expose_secret()).map_err(|e| e.to_string())?;
            let mut content = Vec::new();
            reader.read_to_end(&mut content).map_err(|error| error.to_string())?;
            Ok::<_, String>(content)
        };
        assert_eq!(open(&sealed, &pair), Ok(content));
        assert!(open(&sealed, &other).is_err());
        assert!(open(&sealed[..sealed.len() - 1], &pair).is_err(), "cut");
        let mut flipped = sealed.clone();
        flipped[150_000] ^= 1;
        assert!(open(&flipped, &pair).is_err(), "flipped");
        assert!(decrypt(&sealed[..], "no identity").is_err());

        let recipients = [pair.to_public().to_string()];
        assert!(can_decrypt(&recipients, pair.to_string().expose_secret()));
        assert!(!can_decrypt(&recipients, other.to_string().expose_secret()));
        assert!(!can_decrypt(&recipients, "no identity"));
    }

    #[test]
    fn post_quantum_key_is_accepted_but_not_beside_a_traditional_one() {
        let pair = age::pq::Identity::generate();
        let recipients = [
            pair.to_public().to_string(),
            generate_identity().to_public().to_string(),
        ];
        assert!(can_decrypt(&recipients[..1], pair.to_string().expose_secret()));

        let check = |recipients: &[String]| {
            let remote =
                "kind = 's3', endpoint = 'https://s3.example.net', bucket = 'backups', credentials = 'credential:s3'";
            let text = format!("backup.remote = {{ {remote}, encrypt_to = {recipients:?} }}");
            crate::config::parse(&text, None).map_err(|issues| format!("{issues:?}"))
        };
        assert!(check(&recipients[..1]).is_ok());
        assert!(check(&recipients).is_err_and(|text| text.contains("only one kind")));
        assert!(check(&[recipients[0][..1500].to_owned()]).is_err_and(|text| text.contains("not an age recipient")));
    }
}
