//! Builds the `object_store` client for each kind of store.

use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{BackoffConfig, RetryConfig};

use super::credentials::{self, AzureKey};
use super::signer::Md5Signer;
use super::transport::HttpTransport;
use super::{Bucket, StoreError};
use crate::config::{Remote, RemoteKind};

/// The environment variable for the instance metadata endpoint, which Amazon's tools read too.
const METADATA_VARIABLE: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";

/// The retry policy. Stores regularly respond with "slow down", and expect exponential backoff with jitter. The
/// transport gives up earlier on any other failure.
fn retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(500),
            max_backoff: Duration::from_secs(10),
            base: 2.0,
        },
        max_retries: usize::MAX,
        retry_timeout: Duration::from_secs(300),
    }
}

/// Opens the bucket of `remote`, using the content of a credentials file if given, otherwise this machine's instance
/// role.
///
/// # Errors
/// When the credentials file has no keys for this kind of store.
pub(super) fn bucket(
    remote: &Remote,
    keys: Option<&str>,
    transport: &HttpTransport,
) -> Result<Box<dyn Bucket>, StoreError> {
    match remote.kind {
        RemoteKind::S3 => amazon(remote, keys, transport),
        RemoteKind::Azure => azure(remote, keys, transport),
        RemoteKind::Google => google(remote, keys, transport),
    }
}

fn setup_error(error: &object_store::Error) -> StoreError {
    StoreError::Setup(crate::client::net::root_cause(error))
}

fn amazon(remote: &Remote, keys: Option<&str>, transport: &HttpTransport) -> Result<Box<dyn Bucket>, StoreError> {
    let mut builder = AmazonS3Builder::new()
        .with_endpoint(transport.base())
        .with_virtual_hosted_style_request(remote.virtual_host)
        .with_bucket_name(&remote.bucket)
        .with_region(&remote.region)
        .with_allow_http(true)
        // Not all stores support bulk delete.
        .with_disable_bulk_delete(true)
        .with_retry(retries())
        .with_http_connector(transport.clone());
    if let Some(text) = keys {
        let source = remote.credentials.to_string();
        let keys = credentials::parse_amazon(text, remote.profile.as_deref(), &source)?;
        builder = builder.with_access_key_id(keys.id).with_secret_access_key(keys.secret);
        if let Some(token) = keys.token {
            builder = builder.with_token(token);
        }
    } else if let Ok(address) = std::env::var(METADATA_VARIABLE) {
        builder = builder.with_metadata_endpoint(address.trim_end_matches('/'));
    }
    let bucket = builder.build().map_err(|error| setup_error(&error))?;
    transport.sign_with(Md5Signer::new(&bucket, &remote.region));
    Ok(Box::new(bucket))
}

fn azure(remote: &Remote, keys: Option<&str>, transport: &HttpTransport) -> Result<Box<dyn Bucket>, StoreError> {
    let mut builder = MicrosoftAzureBuilder::new()
        .with_endpoint(transport.base().to_owned())
        .with_container_name(&remote.bucket)
        .with_allow_http(true)
        .with_retry(retries())
        .with_http_connector(transport.clone());
    // The account is the first part of the host name, unless the connection string names an account.
    let host = remote.endpoint.host_str().unwrap_or_default();
    let mut account = host.split('.').next().unwrap_or_default().to_owned();
    if let Some(text) = keys {
        let keys = credentials::parse_azure(text, &remote.credentials.to_string())?;
        account = keys.account.unwrap_or(account);
        builder = match keys.key {
            AzureKey::Account(key) => builder.with_access_key(key),
            AzureKey::Signature(text) => builder.with_config(AzureConfigKey::SasKey, text),
        };
    }
    let bucket = builder.with_account(account).build();
    Ok(Box::new(bucket.map_err(|error| setup_error(&error))?))
}

fn google(remote: &Remote, keys: Option<&str>, transport: &HttpTransport) -> Result<Box<dyn Bucket>, StoreError> {
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_base_url(transport.base())
        .with_bucket_name(&remote.bucket)
        // A batch goes through the JSON API, which reports a refusal only inside a successful response.
        .with_disable_bulk_delete(true)
        .with_retry(retries())
        .with_http_connector(transport.clone());
    if let Some(text) = keys {
        builder = builder.with_service_account_key(text);
    }
    let source = &remote.credentials;
    Ok(Box::new(builder.build().map_err(|error| {
        StoreError::Setup(format!(
            "{source} is not the JSON file of a service account's key: {}",
            crate::client::net::root_cause(&error)
        ))
    })?))
}
