//! The public keys of OpenSSH.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use schemars::JsonSchema;
use serde::Deserialize;

/// One line of the form `TYPE BASE64 [COMMENT]`, without options.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) struct SshPublicKey(String);

/// It never quotes the text, which may be a private key.
#[derive(Debug, thiserror::Error)]
#[error(
    "this is not an OpenSSH public key; write the line from a file that ends in .pub: \"ssh-ed25519 AAAA... comment\""
)]
pub(crate) struct NotPublicKey;

impl TryFrom<String> for SshPublicKey {
    type Error = NotPublicKey;

    /// The data is a sequence of strings that starts with the type (RFC 4253, section 6.6), so a key that was cut off fails.
    fn try_from(text: String) -> Result<SshPublicKey, NotPublicKey> {
        let line = text.trim().replace('\t', " ");
        let mut words = line.split(' ').filter(|word| !word.is_empty());
        let (Some(kind), Some(Ok(data))) = (words.next(), words.next().map(|word| BASE64_STANDARD.decode(word))) else {
            return Err(NotPublicKey);
        };

        let (mut fields, mut rest) = (Vec::new(), data.as_slice());
        while let Some((length, tail)) = rest.split_first_chunk::<4>()
            && let Some((field, tail)) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)
        {
            fields.push(field);
            rest = tail;
        }
        let is_whole = rest.is_empty() && fields.len() > 1 && fields[0] == kind.as_bytes();
        if is_whole && !line.contains(char::is_control) {
            Ok(SshPublicKey(line))
        } else {
            Err(NotPublicKey)
        }
    }
}

impl fmt::Display for SshPublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

    #[test]
    fn key_must_be_whole_and_without_options() {
        for good in [KEY.to_owned(), format!("{KEY} ci@example.org\r\n")] {
            assert_eq!(
                SshPublicKey::try_from(good.clone()).expect("valid").to_string(),
                good.trim()
            );
        }

        for bad in [
            format!("{KEY}\n{KEY}"),
            format!("command=\"sh\" {KEY}"),
            KEY[..KEY.len() - 4].to_owned(),
            "~/.ssh/id_ed25519.pub".to_owned(),
            "-----BEGIN OPENSSH PRIVATE KEY-----\nb3BlbnNzaA".to_owned(),
        ] {
            assert!(SshPublicKey::try_from(bad.clone()).is_err(), "{bad}");
        }
    }
}
