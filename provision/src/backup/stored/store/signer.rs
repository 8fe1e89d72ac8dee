//! Adds a signed `Content-MD5` header to requests for S3.
//!
//! Buckets with Object Lock require a checksum of each upload. `object_store` can send only `x-amz-checksum-*`, which
//! some S3-compatible stores reject, while all of them accept `Content-MD5`. Amazon rejects that header unless the
//! signature covers it, so the request is signed again.

use std::sync::{Arc, Weak};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_body_util::BodyExt;
use hyper::{Method, header};
use md5::{Digest, Md5};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest};

/// Signs with the credentials of a bucket.
#[derive(Debug)]
pub(super) struct Md5Signer {
    /// The reference is weak to avoid a cycle: the provider of an instance role's credentials owns the transport, which
    /// owns this signer.
    credentials: Weak<dyn CredentialProvider<Credential = AwsCredential>>,
    region: String,
}

impl Md5Signer {
    pub(super) fn new(bucket: &AmazonS3, region: &str) -> Md5Signer {
        Md5Signer {
            credentials: Arc::downgrade(bucket.credentials()),
            region: region.to_owned(),
        }
    }

    /// Adds the `Content-MD5` header to a signed upload, and returns other requests unchanged.
    ///
    /// # Errors
    /// When the credentials have expired and cannot be renewed.
    pub(super) async fn with_content_md5(&self, request: HttpRequest) -> Result<HttpRequest, HttpError> {
        let is_upload = (request.method() == Method::PUT || !request.body().is_empty())
            && request.headers().contains_key(header::AUTHORIZATION);
        let Some(provider) = self.credentials.upgrade().filter(|_| is_upload) else {
            return Ok(request);
        };
        let failed = |error| HttpError::new(HttpErrorKind::Unknown, error);
        let credential = provider.get_credential().await.map_err(failed)?;
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let digest = BASE64_STANDARD
            .encode(Md5::digest(&body))
            .parse()
            .expect("base64 is ASCII");
        head.headers.insert("content-md5", digest);
        let mut request = HttpRequest::from_parts(head, body.into());
        AwsAuthorizer::new(&credential, "s3", &self.region)
            .try_authorize(&mut request, None)
            .map_err(failed)?;
        Ok(request)
    }
}
