//! Parses credentials in the standard formats of each provider.
//!
//! - For S3 and compatible stores, `~/.aws/credentials`: profiles, each with `aws_access_key_id = ...`,
//!   `aws_secret_access_key = ...` and optionally `aws_session_token = ...`.
//! - For Azure, the connection string that its portal shows.

use super::StoreError;

/// The credentials for signing S3 requests.
#[derive(Debug, PartialEq, Eq)]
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

/// A section of the file.
#[derive(Debug)]
struct Profile<'a> {
    /// The profile's name; empty for the lines before the first section.
    name: &'a str,
    lines: Vec<(&'a str, &'a str)>,
}

/// Returns the keys of the given profile. If no profile is given, uses `[default]`, or, if `[default]` has no keys, the
/// first profile that has keys. `source` is the name of the file.
pub(super) fn parse_amazon(text: &str, profile: Option<&str>, source: &str) -> Result<AmazonKeys, StoreError> {
    let profiles = profiles(text);
    let named = |name: &str| profiles.iter().find(|it| it.name == name);
    let found = match profile {
        Some(name) => {
            let profile = named(name).ok_or_else(|| StoreError::NoProfile {
                place: source.to_owned(),
                profile: name.to_owned(),
                known: profile_names(&profiles),
            })?;
            profile.credentials()
        }
        None => named(DEFAULT_PROFILE)
            .and_then(Profile::credentials)
            .or_else(|| profiles.iter().find_map(Profile::credentials)),
    };
    found.ok_or_else(|| StoreError::NoCredentials {
        place: match profile {
            Some(name) => format!("[{name}] of {source}"),
            None => source.to_owned(),
        },
        needed: "the lines aws_access_key_id = ... and aws_secret_access_key = ...",
    })
}

fn profile_names(profiles: &[Profile<'_>]) -> String {
    let names: Vec<&str> = profiles
        .iter()
        .map(|profile| profile.name)
        .filter(|name| !name.is_empty())
        .collect();
    if names.is_empty() {
        "no profiles".to_owned()
    } else {
        names.join(", ")
    }
}

fn profiles(text: &str) -> Vec<Profile<'_>> {
    let mut profiles = vec![Profile {
        name: "",
        lines: Vec::new(),
    }];
    for line in text.lines().map(str::trim) {
        if line.starts_with(['#', ';']) {
            continue;
        }
        let name = line.strip_prefix('[').and_then(|it| it.split_once(']'));
        if let Some((name, _)) = name {
            let name = name.trim();
            profiles.push(Profile {
                // Section names in `~/.aws/config` start with `profile`, so that prefix is removed.
                name: name.strip_prefix("profile ").unwrap_or(name).trim(),
                lines: Vec::new(),
            });
        } else if let (Some((key, value)), Some(last)) = (line.split_once('='), profiles.last_mut()) {
            last.lines.push((key.trim(), unquoted(value)));
        }
    }
    profiles
}

impl Profile<'_> {
    fn credentials(&self) -> Option<AmazonKeys> {
        let value = |name: &str| {
            let found = self
                .lines
                .iter()
                .find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_empty());
            found.map(|(_, value)| (*value).to_owned())
        };
        Some(AmazonKeys {
            id: value("aws_access_key_id")?,
            secret: value("aws_secret_access_key")?,
            token: value("aws_session_token"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANY: &str = "[archive]\r\naws_access_key_id = A1\r\naws_secret_access_key = s1\r\n\
        ; old\n[default]\naws_access_key_id = D1\n# aws_access_key_id = D0\naws_secret_access_key=S/+K=\n\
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
