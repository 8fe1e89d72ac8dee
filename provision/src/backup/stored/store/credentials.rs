//! Parses credentials in the standard formats of each provider.
//!
//! - For S3 and compatible stores, `~/.aws/credentials`: profiles, each with `aws_access_key_id = ...`,
//!   `aws_secret_access_key = ...` and optionally `aws_session_token = ...`.
//! - For Azure, the connection string that its portal shows.

use configparser::ini::Ini;

use super::StoreError;

/// The credentials for signing S3 requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AmazonKeys {
    pub(super) id: String,
    pub(super) secret: String,
    pub(super) token: Option<String>,
}

/// The content of a connection string of Azure.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AzureKeys {
    pub(super) account: Option<String>,
    pub(super) key: AzureKey,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum AzureKey {
    /// The key of the account.
    Account(String),
    /// A shared access signature, which is limited in time and rights.
    Signature(String),
}

/// Reads `DefaultEndpointsProtocol=https;AccountName=...;AccountKey=...`, or the form with `SharedAccessSignature=...`.
/// `source` is the name of the file.
pub(super) fn parse_azure(text: &str, source: &str) -> Result<AzureKeys, StoreError> {
    let value = |name: &str| {
        let found = unquoted(text)
            .split(';')
            .filter_map(|part| part.split_once('='))
            .find(|(key, _)| key.trim().eq_ignore_ascii_case(name));
        found.map(|(_, value)| unquoted(value).to_owned())
    };
    let signature = || value("SharedAccessSignature").map(AzureKey::Signature);
    let key = value("AccountKey").map(AzureKey::Account).or_else(signature);
    Ok(AzureKeys {
        account: value("AccountName"),
        key: key.ok_or_else(|| StoreError::NoCredentials {
            place: source.to_owned(),
            needed: "a connection string with AccountKey=... or SharedAccessSignature=...",
        })?,
    })
}

/// Removes surrounding white space and a pair of quotation marks, which are never part of a key.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let inside = |mark| value.strip_prefix(mark)?.strip_suffix(mark);
    ['"', '\''].into_iter().find_map(inside).unwrap_or(value)
}

/// The profile to use if none is configured.
const DEFAULT_PROFILE: &str = "default";

/// Returns the keys of the given profile. If no profile is given, uses `[default]`, or, if `[default]` has no keys, the
/// first profile that has keys. `source` is the name of the file.
pub(super) fn parse_amazon(text: &str, profile: Option<&str>, source: &str) -> Result<AmazonKeys, StoreError> {
    // Lines before the first section belong to `[default]`.
    let mut ini = Ini::new_cs();
    ini.set_inline_comment_symbols(Some(&[]));
    let sections = ini
        .read(text.to_owned())
        .map_err(|why| StoreError::Setup(format!("{source}: {why}")))?;

    let mut profiles = Vec::new();
    for (section, lines) in &sections {
        let value = |name: &str| {
            let (_, value) = lines.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
            Some(unquoted(value.as_deref()?).to_owned()).filter(|value| !value.is_empty())
        };
        let token = value("aws_session_token");
        let keys = value("aws_access_key_id").zip(value("aws_secret_access_key"));
        // Section names in `~/.aws/config` start with `profile`.
        let name = section.strip_prefix("profile ").unwrap_or(section).trim();
        profiles.push((name, keys.map(|(id, secret)| AmazonKeys { id, secret, token })));
    }

    let named = |wanted: &str| {
        profiles
            .iter()
            .find(|(name, _)| *name == wanted)
            .map(|(_, keys)| keys.clone())
    };
    let found = match profile {
        Some(name) => named(name).ok_or_else(|| StoreError::NoProfile {
            place: source.to_owned(),
            profile: name.to_owned(),
            known: match Vec::from_iter(profiles.iter().map(|(name, _)| *name)).join(", ") {
                names if names.is_empty() => "no profiles".to_owned(),
                names => names,
            },
        })?,
        None => named(DEFAULT_PROFILE)
            .flatten()
            .or_else(|| profiles.iter().find_map(|(_, keys)| keys.clone())),
    };
    found.ok_or_else(|| StoreError::NoCredentials {
        place: match profile {
            Some(name) => format!("[{name}] of {source}"),
            None => source.to_owned(),
        },
        needed: "the lines aws_access_key_id = ... and aws_secret_access_key = ...",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: &str = "[archive]\r\naws_access_key_id = A1\r\naws_secret_access_key = s1\r\n\
        ; old\n[default]\naws_access_key_id = D1\n  # aws_access_key_id = D0\naws_secret_access_key=S/+K=\n\
        aws_session_token = t\n[profile empty]\nregion = x\n";

    fn key(text: &str, profile: Option<&str>) -> Result<String, String> {
        let found = parse_amazon(text, profile, "/k");
        found.map(|keys| keys.id).map_err(|error| error.to_string())
    }

    #[test]
    fn default_profile_is_used_unless_another_is_named() {
        assert_eq!(key(MANY, None).as_deref(), Ok("D1"));
        assert_eq!(key(MANY, Some("archive")).as_deref(), Ok("A1"));
        let keys = parse_amazon(MANY, None, "/k").expect("both keys");
        assert_eq!(keys.secret, "S/+K=");
        assert_eq!(keys.token.as_deref(), Some("t"));
        let missing = key(MANY, Some("backup")).expect_err("it is not there");
        assert!(missing.contains("archive, default, empty"), "{missing}");
        let empty = key(MANY, Some("empty")).expect_err("it has no keys");
        assert!(empty.starts_with("[empty] of /k has no credentials"), "{empty}");
    }

    #[test]
    fn first_aws_profile_is_used_when_none_is_named_default() {
        let other = MANY.replace("[default]", "[other]");
        assert_eq!(key(&other, None).as_deref(), Ok("A1"));
        let bare = "AWS_ACCESS_KEY_ID = AK\nAWS_SECRET_ACCESS_KEY = x\n";
        assert_eq!(key(bare, None).as_deref(), Ok("AK"));
        for bad in [
            "",
            "aws_access_key_id = AK",
            "aws_access_key_id =\naws_secret_access_key = x",
            // The key and the secret of different profiles do not belong together.
            "[a]\naws_access_key_id = AK\n[b]\naws_secret_access_key = x",
        ] {
            assert!(key(bad, None).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn quotation_marks_are_not_part_of_a_key() {
        let text = "aws_access_key_id = \"AK\"\naws_secret_access_key='s/+='\naws_session_token = \"\"\n";
        let expected = AmazonKeys {
            id: "AK".to_owned(),
            secret: "s/+=".to_owned(),
            token: None,
        };
        assert_eq!(parse_amazon(text, None, "/k").expect("keys"), expected);
        for text in [
            "\"AccountName=fleet;AccountKey=a==\"\n",
            "AccountName='fleet';AccountKey=\"a==\"",
        ] {
            let expected = AzureKeys {
                account: Some("fleet".to_owned()),
                key: AzureKey::Account("a==".to_owned()),
            };
            assert_eq!(parse_azure(text, "/k").expect("a key"), expected);
        }
    }

    #[test]
    fn azure_connection_string_needs_key_or_signature() {
        let text =
            "DefaultEndpointsProtocol=https;AccountName=fleet;AccountKey=a+/b==;EndpointSuffix=core.windows.net\n";
        let expected = AzureKeys {
            account: Some("fleet".to_owned()),
            key: AzureKey::Account("a+/b==".to_owned()),
        };
        assert_eq!(parse_azure(text, "/k").expect("a key"), expected);
        let text = "BlobEndpoint=https://fleet.example/;SharedAccessSignature=sv=2024&sig=x%3D";
        let expected = AzureKeys {
            account: None,
            key: AzureKey::Signature("sv=2024&sig=x%3D".to_owned()),
        };
        assert_eq!(parse_azure(text, "/k").expect("a signature"), expected);
        let error = parse_azure("AccountName=fleet", "/k").expect_err("no key");
        assert!(error.to_string().contains("AccountKey="), "{error}");
    }
}
