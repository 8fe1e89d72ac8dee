//! Why a request to the store failed.

use crate::command::{Failure, Hint};

#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("{place} has no credentials for backup.remote; it needs {needed}")]
    NoCredentials { place: String, needed: &'static str },
    #[error("{place} has no profile {profile:?}, which is set in backup.remote.profile; it has: {known}")]
    NoProfile {
        place: String,
        profile: String,
        known: String,
    },
    #[error("backup.remote cannot be used: {0}")]
    Setup(String),
    #[error("no response from {store}: {cause}")]
    Unreachable { store: String, cause: String },
    #[error("{server} has no credentials for backup.remote: {cause}")]
    NoKeys { server: String, cause: String },
    #[error("the connection to {store} broke during the transfer of {key}: {cause}")]
    Interrupted { store: String, key: String, cause: String },
    #[error("{key} was replaced in {store} during its download")]
    Replaced { store: String, key: String },
    #[error("{store} rejected {key}: {message} ({code}, {status})")]
    Refused {
        store: String,
        key: String,
        status: u16,
        code: String,
        message: String,
        advice: &'static str,
    },
    #[error("unexpected response from {store} for {key}: {what}")]
    UnexpectedResponse { store: String, key: String, what: String },
    #[error("{0}")]
    Sink(#[from] std::io::Error),
}

impl Failure for StoreError {
    fn hints(&self) -> Vec<Hint> {
        match self {
            StoreError::Unreachable { .. } => vec![Hint::text("check backup.remote.endpoint and the network")],
            StoreError::NoKeys { .. } => vec![Hint::text(
                "give this machine a role that may use the bucket, or name a file with keys in \
                 backup.remote.credentials",
            )],
            StoreError::Interrupted { .. } | StoreError::Replaced { .. } => vec![Hint::text("run the command again")],
            StoreError::UnexpectedResponse { .. } => {
                vec![Hint::text("check that backup.remote.endpoint is a store of this kind")]
            }
            StoreError::Refused { advice, .. } if !advice.is_empty() => vec![Hint::text(*advice)],
            _ => Vec::new(),
        }
    }
}

impl StoreError {
    /// Whether the bucket has reached its quota, or its store has no space. These are the responses of MinIO and Ceph.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, StoreError::Refused { status, code, .. } if *status == 507 || code.ends_with("QuotaExceeded"))
    }

    /// Whether a multipart upload no longer exists.
    pub(super) fn is_absent_upload(&self) -> bool {
        matches!(self, StoreError::Refused { code, .. } if code == "NoSuchUpload")
    }
}

/// Why a single request failed.
#[derive(Clone, Debug)]
pub(super) enum RequestFailure {
    Unreachable {
        cause: String,
    },
    Interrupted {
        cause: String,
    },
    Refused {
        status: u16,
        code: String,
        message: String,
    },
    /// The credential service failed.
    NoKeys {
        server: String,
        cause: String,
    },
}

impl RequestFailure {
    /// The error to report for a request for `key` to `store`.
    pub(super) fn into_store_error(self, store: &str, key: &str) -> StoreError {
        let (store, key) = (store.to_owned(), key.to_owned());
        match self {
            RequestFailure::Unreachable { cause } => StoreError::Unreachable { store, cause },
            RequestFailure::Interrupted { cause } => StoreError::Interrupted { store, key, cause },
            RequestFailure::NoKeys { server, cause } => StoreError::NoKeys { server, cause },
            RequestFailure::Refused { status, code, message } => StoreError::Refused {
                advice: advice_for(status, &code, &message),
                store,
                key,
                status,
                code,
                message,
            },
        }
    }

    /// Whether the store asks for fewer requests.
    pub(super) fn is_throttling(&self) -> bool {
        matches!(self, RequestFailure::Refused { status, code, .. }
            if [429, 503].contains(status) || ["SlowDown", "Throttling", "ServerBusy"].contains(&&**code))
    }

    pub(super) fn is_absent_bucket(&self) -> bool {
        matches!(self, RequestFailure::Refused { code, .. } if ABSENT_BUCKET.contains(&&**code))
    }
}

/// The error codes for a missing bucket: Amazon's and Google's, then Azure's.
const ABSENT_BUCKET: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];

/// Codes of transient errors, which stores also send with status 400, or with 200 after a long wait.
const TRANSIENT_CODES: [&str; 8] = [
    "RequestTimeout",
    "InternalError",
    "SlowDown",
    "ServiceUnavailable",
    "OperationAborted",
    "Throttling",
    "ServerBusy",
    "OperationTimedOut",
];

/// Whether the same request may succeed a moment later.
pub(super) fn is_transient(code: &str) -> bool {
    TRANSIENT_CODES.contains(&code)
}

/// Whether the response body is an error document. A store may send an error document with any HTTP status.
pub(super) fn is_error(body: &str) -> bool {
    let body = body.trim_start();
    let document = match body.strip_prefix("<?xml") {
        Some(rest) => rest.split_once("?>").map_or("", |(_, rest)| rest),
        None => body,
    };
    document.trim_start().starts_with("<Error>")
}

/// Parses code and message of an error response in XML; HEAD responses have neither.
pub(super) fn parse_error_body(body: &str) -> (String, String) {
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        let (text, _) = rest.split_once(&format!("</{name}>"))?;
        // The text is shown on terminals and in the journal, so remove control characters and limit its length.
        Some(text.chars().filter(|c| !c.is_control()).take(300).collect())
    };
    (
        element("Code").unwrap_or_else(|| "no code".to_owned()),
        element("Message").unwrap_or_else(|| "no reason given".to_owned()),
    )
}

/// The advice for the operator that is appended to the error message.
pub(super) fn advice_for(status: u16, code: &str, message: &str) -> &'static str {
    match (status, code) {
        // A signature is valid for only a few minutes, so an expired signature indicates a wrong clock.
        (403, _) if message.contains("expired") => "set this host's clock",
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AuthenticationFailed") => {
            "check backup.remote.credentials and backup.remote.region"
        }
        (_, "RequestTimeTooSkewed" | "RequestExpired") => "set this host's clock",
        (_, "NoSuchBucket" | "ContainerNotFound") => "create the bucket, or correct backup.remote.bucket",
        (_, "SlowDown" | "ServiceUnavailable" | "ServerBusy") => "run the command again later",
        (_, "PermanentRedirect" | "AuthorizationHeaderMalformed") | (301 | 307, _) => {
            "the bucket is in another region: correct backup.remote.region and endpoint"
        }
        (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
            "the object is in an archive tier: retrieve it with the store's own tools, and exclude the prefix from the \
             bucket's lifecycle rule"
        }
        (403, _) => "the key needs permission to put, get, list and delete objects with the prefix",
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_body_is_parsed_without_control_characters() {
        let body = "<?xml?><Error><Code>NoSuchBucket</Code><Message>not\x1b[31m there</Message></Error>";
        assert_eq!(
            parse_error_body(body),
            ("NoSuchBucket".to_owned(), "not[31m there".to_owned())
        );
        assert!(is_error(body) && is_error(" <Error><Code>SlowDown</Code></Error>"));
        assert!(!is_error("<Result><Error></Error></Result>") && !is_error(""));
        assert_eq!(parse_error_body("<html>").0, "no code");
        assert!(advice_for(404, "NoSuchBucket", "").contains("bucket"));
        assert_eq!(advice_for(404, "NoSuchKey", ""), "");
    }
}
