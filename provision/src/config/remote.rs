//! `backup.remote`: the remote copy of backups.

use std::fmt;

use schemars::JsonSchema;
use serde::Deserialize;
use url::Url;

use super::AbsolutePath;
use super::load::Validator;
use super::raw::span_of;
use super::secret::SecretSource;
use super::spanned::Spanned;

/// Maximum length of the key prefix. The prefix and the name of the backup together must fit S3's key limit of 1024
/// bytes.
const PREFIX_BYTES_MAX: usize = 512;
/// Maximum number of recipients; each adds a line to the header of a backup.
const RECIPIENTS_MAX: usize = 20;

// Every key is optional here, because a file may override one key of another file.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawRemote {
    kind: Option<RemoteKind>,
    /// The URL of the store.
    endpoint: Option<Spanned<String>>,
    /// The name of the bucket, or of the container at Azure.
    bucket: Option<Spanned<String>>,
    /// The path in the bucket below which the backups are stored.
    prefix: Option<Spanned<String>>,
    /// The region of an S3 bucket.
    region: Option<Spanned<String>>,
    credentials: Option<KeySource>,
    /// The profile in a credentials file of S3. By default the one named default.
    profile: Option<Spanned<String>>,
    /// The certificate of a private CA that the store uses.
    ca_file: Option<AbsolutePath>,
    /// Whether the bucket's name is a part of the host name, instead of the path.
    #[serde(default)]
    virtual_host: bool,
    /// The URL of an HTTP proxy.
    proxy: Option<Spanned<String>>,
    /// Public keys of age. Only the owners of their identities can read the backups. This key is required; an empty list
    /// chooses clear text.
    encrypt_to: Option<Vec<Spanned<String>>>,
    /// The key that decrypts backups, which the restore drill needs: a path, or credential:NAME.
    identity: Option<SecretSource>,
}

/// The protocol of the remote store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RemoteKind {
    /// Amazon S3 and compatible stores.
    S3,
    /// Azure's Blob Storage, whose buckets are called containers.
    Azure,
    /// Google's Cloud Storage.
    Google,
}

/// Google Cloud Storage has a single global endpoint.
const GOOGLE_ENDPOINT: &str = "https://storage.googleapis.com";

/// Where the keys of the store come from: `instance`, `credential:NAME`, or the path of a file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub(crate) enum KeySource {
    /// The instance role of this cloud machine.
    Instance,
    Secret(SecretSource),
}

const INSTANCE: &str = "instance";

impl TryFrom<String> for KeySource {
    type Error = String;

    fn try_from(text: String) -> Result<KeySource, String> {
        if text == INSTANCE {
            Ok(KeySource::Instance)
        } else {
            SecretSource::try_from(text).map(KeySource::Secret)
        }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::Instance => formatter.write_str(INSTANCE),
            KeySource::Secret(source) => source.fmt(formatter),
        }
    }
}

/// A bucket of an object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remote {
    pub(crate) kind: RemoteKind,
    /// Scheme, host and port.
    pub(crate) endpoint: Url,
    pub(crate) bucket: String,
    /// The key prefix: empty, or with a trailing `/`.
    pub(crate) prefix: String,
    pub(crate) region: String,
    /// The source of the credentials, which are in the store's standard format: an AWS credentials file, a connection
    /// string, or a service account key.
    pub(crate) credentials: KeySource,
    /// The profile to use from the credentials file. If `None`, the default profile is used.
    pub(crate) profile: Option<String>,
    /// The trusted CAs for the endpoint. If `None`, the system CA store is used.
    pub(crate) ca_file: Option<AbsolutePath>,
    /// Whether the bucket is a part of the host name: `BUCKET.HOST`.
    pub(crate) virtual_host: bool,
    /// An HTTP proxy that connects to the endpoint.
    pub(crate) proxy: Option<Url>,
    /// The age recipients for which backups are encrypted. If the list is empty, backups are stored unencrypted.
    pub(crate) encrypt_to: Vec<String>,
    /// The age identity that decrypts backups on this host.
    pub(crate) identity: Option<SecretSource>,
}

impl Remote {
    /// The credentials and the decryption key, as far as a host stores them.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &SecretSource> {
        let credentials = match &self.credentials {
            KeySource::Instance => None,
            KeySource::Secret(source) => Some(source),
        };
        credentials.into_iter().chain(&self.identity)
    }

    /// The systemd credentials for units that only write backups.
    pub(crate) fn writing_credentials(&self) -> Vec<&str> {
        match &self.credentials {
            KeySource::Instance => Vec::new(),
            KeySource::Secret(source) => source.credential().into_iter().collect(),
        }
    }

    /// The systemd credentials for units that also read backups.
    pub(crate) fn reading_credentials(&self) -> Vec<&str> {
        let identity = self.identity.as_ref().and_then(SecretSource::credential);
        let mut names = self.writing_credentials();
        names.extend(identity.filter(|name| !names.contains(name)));
        names
    }
}

pub(super) fn check_remote(table: &Spanned<RawRemote>, validator: &mut Validator<'_>) -> Option<Remote> {
    let raw = table.get_ref();
    let (Some(kind), Some(given_bucket), Some(credentials)) = (raw.kind, &raw.bucket, &raw.credentials) else {
        for (key, is_set) in [
            ("kind", raw.kind.is_some()),
            ("bucket", raw.bucket.is_some()),
            ("credentials", raw.credentials.is_some()),
        ] {
            if !is_set {
                let message = format!("backup.remote.{key} is missing; see: provision explain backup.remote");
                validator.reject(Some(table.span()), message);
            }
        }
        return None;
    };

    let endpoint = check_endpoint(raw, validator);
    if kind != RemoteKind::S3
        && let Some((key, span)) = first_s3_only_key(raw)
    {
        let message = format!("backup.remote.{key} is only for kind = \"s3\"");
        validator.reject(span, message);
    }
    let bucket = given_bucket.get_ref();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=255).contains(&bucket.len()) || !bucket.bytes().all(is_allowed) {
        let message = format!("backup.remote.bucket = {bucket:?} is not a valid bucket name");
        validator.reject(Some(given_bucket.span()), message);
    }
    let prefix = raw
        .prefix
        .as_ref()
        .map_or(String::new(), |given| check_prefix(given, validator));
    let region = raw.region.as_ref();
    let region_text = region.map_or("us-east-1", |region| region.get_ref());
    if region_text.is_empty() || !region_text.bytes().all(is_allowed) {
        let message = format!("backup.remote.region = {region_text:?} is not a valid region name");
        validator.reject(region.map(Spanned::span), message);
    }
    if let Some(profile) = raw.profile.as_ref()
        && (profile.get_ref().trim().is_empty() || profile.get_ref().contains(['[', ']', '\n']))
    {
        let message = format!(
            "backup.remote.profile = {:?} is not a valid profile name; write the text between [ and ] in the credentials",
            profile.get_ref()
        );
        validator.reject(Some(profile.span()), message);
    }
    check_recipients(raw, validator);
    let proxy = raw.proxy.as_ref().and_then(|proxy| {
        let found = Url::parse(proxy.get_ref())
            .ok()
            .filter(|url| url.scheme() == "http" && url.host_str().is_some());
        if found.is_none() {
            // The URL may have a password.
            let message =
                "backup.remote.proxy is not the address of an HTTP proxy; write \"http://HOST:PORT\"".to_owned();
            validator.reject(Some(proxy.span()), message);
        }
        found
    });
    Some(Remote {
        kind,
        endpoint: endpoint?,
        bucket: bucket.clone(),
        prefix,
        region: region_text.to_owned(),
        credentials: credentials.clone(),
        profile: raw.profile.as_ref().map(|it| it.get_ref().clone()),
        ca_file: raw.ca_file.clone(),
        virtual_host: raw.virtual_host,
        proxy,
        encrypt_to: raw
            .encrypt_to
            .iter()
            .flatten()
            .map(|recipient| recipient.get_ref().clone())
            .collect(),
        identity: raw.identity.clone(),
    })
}

/// The first configured key that applies only to S3.
fn first_s3_only_key(raw: &RawRemote) -> Option<(&'static str, Option<std::ops::Range<usize>>)> {
    let named = |key, value: &Option<Spanned<String>>| {
        let value = value.as_ref()?;
        Some((key, Some(value.span())))
    };
    named("profile", &raw.profile)
        .or_else(|| named("region", &raw.region))
        .or_else(|| raw.virtual_host.then_some(("virtual_host", None)))
}

fn check_endpoint(raw: &RawRemote, validator: &mut Validator<'_>) -> Option<Url> {
    let Some(given) = &raw.endpoint else {
        if raw.kind == Some(RemoteKind::Google) {
            return Url::parse(GOOGLE_ENDPOINT).ok();
        }
        let message = "backup.remote.endpoint is missing; write \"https://HOST\" or \"https://HOST:PORT\"";
        validator.reject(span_of(raw.bucket.as_ref()), message.to_owned());
        return None;
    };
    match endpoint(given.get_ref()) {
        Ok(endpoint) => Some(endpoint),
        Err(why) => {
            let message = format!(
                "backup.remote.endpoint = {:?} {why}; write \"https://HOST\" or \"https://HOST:PORT\"",
                given.get_ref()
            );
            validator.reject(Some(given.span()), message);
            None
        }
    }
}

fn endpoint(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("is not a URL: {error}"))?;
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none() {
        return Err("must begin with https:// or http://".to_owned());
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err("must not contain a secret; use backup.remote.credentials for that".to_owned());
    }
    if !matches!(url.path(), "" | "/") || url.query().is_some() || url.fragment().is_some() {
        return Err("must end after host and port; set the keys bucket and prefix instead".to_owned());
    }
    Ok(url)
}

fn check_prefix(given: &Spanned<String>, validator: &mut Validator<'_>) -> String {
    let text = given.get_ref().trim_end_matches('/');
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/=".contains(&byte);
    let odd = |part: &str| matches!(part, "" | "." | "..");
    if text.is_empty() {
        return String::new();
    }
    if text.len() > PREFIX_BYTES_MAX || !text.bytes().all(is_allowed) || text.split('/').any(odd) {
        let message = format!(
            "backup.remote.prefix = {text:?} must consist of names separated by '/', with letters, digits, '.', '_', '-' and '='"
        );
        validator.reject(Some(given.span()), message);
    }
    format!("{text}/")
}

/// Parses a public key: a post-quantum one, `age1pq1...`, or an X25519 one, `age1...`.
#[expect(deprecated, reason = "existing configurations name X25519 recipients")]
pub(crate) fn parse_recipient(text: &str) -> Result<Box<dyn age::Recipient>, &'static str> {
    if is_post_quantum(text) {
        Ok(Box::new(text.parse::<age::pq::Recipient>()?))
    } else {
        Ok(Box::new(text.parse::<age::x25519::Recipient>()?))
    }
}

fn is_post_quantum(recipient: &str) -> bool {
    recipient.starts_with("age1pq1")
}

fn check_recipients(raw: &RawRemote, validator: &mut Validator<'_>) {
    // A generated key would be lost with the host, so the operator has to choose.
    let Some(recipients) = &raw.encrypt_to else {
        let message = "backup.remote.encrypt_to is missing; to encrypt the copies in the bucket, write encrypt_to = [\"age1...\"] \
                       with the key from provision backup keygen; to store all keys and values in clear text, write encrypt_to = []";
        validator.reject(span_of(raw.bucket.as_ref()), message.to_owned());
        return;
    };
    for recipient in recipients {
        let text = recipient.get_ref();
        if let Err(why) = parse_recipient(text) {
            // A post-quantum key has 2,000 characters.
            let message = format!(
                "backup.remote.encrypt_to has \"{text:.70}\", which is not an age recipient ({why}); create a key pair with provision backup keygen or age-keygen, which prints \"age1...\""
            );
            validator.reject(Some(recipient.span()), message);
        } else if is_post_quantum(text) != is_post_quantum(recipients[0].get_ref()) {
            let message = "backup.remote.encrypt_to has post-quantum and traditional keys, but age encrypts a file for only one kind";
            validator.reject(Some(recipient.span()), message.to_owned());
        }
    }
    if recipients.len() > RECIPIENTS_MAX {
        let message = format!("backup.remote.encrypt_to has more than {RECIPIENTS_MAX} recipients");
        validator.reject(recipients.first().map(Spanned::span), message);
    }
}

#[cfg(test)]
mod tests {
    use crate::config::parse;

    const GOOD: &str = "[backup.remote]\nkind = \"s3\"\nendpoint = \"https://s3.example.net\"\nbucket = \"b\"\nprefix = \"a/b/\"\ncredentials = \"credential:s3\"\nencrypt_to = []\n";

    #[test]
    fn encryption_must_be_chosen() {
        let issues = parse(&GOOD.replace("encrypt_to = []\n", ""), None).expect_err("no choice");
        for choice in ["encrypt_to = [\"age1...\"]", "encrypt_to = []"] {
            assert!(issues[0].message.contains(choice), "{issues:?}");
        }
    }

    #[test]
    fn remote_settings_are_parsed() {
        let spec = parse(GOOD, None).expect("good");
        let remote = spec.backup.remote.expect("a remote");
        assert_eq!(remote.prefix, "a/b/");
        assert_eq!(remote.region, "us-east-1");
        assert_eq!(remote.writing_credentials(), ["s3"]);
        assert_eq!(parse("", None).expect("defaults").backup.remote, None);
        let with = |line: &str| format!("{GOOD}{line}\n");
        let spec = parse(&with("profile = \"backups\""), None).expect("good");
        let remote = spec.backup.remote.expect("a remote");
        assert_eq!(remote.profile.as_deref(), Some("backups"));
        assert!(parse(&with("profile = \"[backups]\""), None).is_err());
        let spec = parse(&with("proxy = \"http://proxy:3128\"\nvirtual_host = true"), None);
        let remote = spec.expect("good").backup.remote.expect("a remote");
        assert!(remote.virtual_host && remote.proxy.is_some());
        let role = GOOD.replace("credential:s3", "instance");
        let spec = parse(&role, None).expect("good");
        let remote = spec.backup.remote.expect("a remote");
        assert!(remote.writing_credentials().is_empty());
        let spec = parse(&with("identity = \"credential:age\""), None).expect("good");
        let remote = spec.backup.remote.expect("a remote");
        assert_eq!(remote.reading_credentials(), ["s3", "age"]);
    }

    #[test]
    fn google_endpoint_is_optional() {
        let text = GOOD.replace("endpoint = \"https://s3.example.net\"\n", "");
        let spec = parse(&text.replace("\"s3\"\n", "\"google\"\n"), None).expect("good");
        let remote = spec.backup.remote.expect("a remote");
        assert_eq!(remote.endpoint.as_str(), "https://storage.googleapis.com/");
    }

    #[test]
    fn invalid_remote_is_rejected_with_line() {
        let cases = [
            ("https://s3.example.net", "ftp://s3.example.net", 3),
            ("https://s3.example.net", "s3.example.net", 3),
            ("https://s3.example.net", "https://key:secret@s3.example.net", 3),
            ("https://s3.example.net", "https://s3.example.net/bucket", 3),
            ("\"b\"", "\"a/b\"", 4),
            ("\"b\"", "\"\"", 4),
            ("a/b/", "a//b", 5),
            ("a/b/", "../b", 5),
            ("a/b/", "a b", 5),
            ("credential:s3", "AKIA", 6),
            ("\"credential:s3\"", "\"credential:s3\"\nproxy = \"proxy:3128\"", 7),
        ];
        for (good, bad, line) in cases {
            let issues = parse(&GOOD.replace(good, bad), None).expect_err(bad);
            let lines: Vec<Option<usize>> = issues.iter().map(|issue| issue.line).collect();
            assert_eq!(lines, [Some(line)], "{bad}: {issues:?}");
        }
        for (good, bad, line) in [
            ("endpoint = \"https://s3.example.net\"\n", "", 3),
            ("kind = \"s3\"", "kind = \"azure\"\nprofile = \"x\"", 3),
            ("kind = \"s3\"", "kind = \"google\"\nregion = \"x\"", 3),
        ] {
            let issues = parse(&GOOD.replace(good, bad), None).expect_err(bad);
            assert_eq!(issues[0].line, Some(line), "{bad}: {issues:?}");
        }
        let wrong = GOOD.replace("[]", "[\"age1x\"]");
        let issues = parse(&wrong, None).expect_err("no recipient");
        assert!(issues[0].message.contains("age-keygen"), "{issues:?}");
    }
}
