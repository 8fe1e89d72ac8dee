//! Access to a bucket of an object store: put, read, list, remove.
//!
//! The `object_store` crate implements the protocols of S3, Azure, Google and compatible stores; `transport.rs` sends
//! its requests with the HTTP and TLS libraries that the project already uses. Large objects use multipart uploads.

mod credentials;
mod error;
mod open;
mod ranges;
mod signer;
mod stall;
#[cfg(test)]
mod tests;
mod transport;
mod upload;

pub(crate) use error::StoreError;
pub(crate) use upload::Upload;

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt};

use transport::HttpTransport;

use crate::clock::Deadline;
use crate::command::runtime;
use crate::config::Remote;

/// The number of keys in a full page of a listing, in S3 and Google Cloud Storage. Azure has more.
const PAGE_SIZE: usize = 1000;
/// Timeout for reading a small object.
const SMALL_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// Largest object that is read as a whole.
const SMALL_BYTES_MAX: usize = 4 << 20;
const HEX_DIGITS: &str = "0123456789abcdef";

/// A bucket of any kind of store.
trait Bucket: ObjectStore + PaginatedListStore {}

impl<B: ObjectStore + PaginatedListStore> Bucket for B {}

/// Access to a bucket. Several threads can use it at once.
#[derive(Debug)]
pub(crate) struct Store {
    runtime: tokio::runtime::Runtime,
    bucket: Box<dyn Bucket>,
    transport: HttpTransport,
    /// The bucket's URL, for messages.
    display_url: String,
}

/// An object, as returned by a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) key: String,
    pub(crate) size: u64,
}

impl From<ObjectMeta> for Object {
    fn from(object: ObjectMeta) -> Object {
        Object {
            key: object.location.into(),
            size: object.size,
        }
    }
}

impl Store {
    /// Reads the CA certificates and the credentials. `credentials` is the content of a credentials file; with `None`,
    /// this machine's instance role is used.
    ///
    /// # Errors
    /// When the certificates or the credentials cannot be read.
    pub(crate) fn open(remote: &Remote, credentials: Option<&str>) -> Result<Store, StoreError> {
        let runtime = runtime::current_thread().map_err(|error| StoreError::Setup(error.to_string()))?;
        let transport = HttpTransport::new(remote)?;
        Ok(Store {
            runtime,
            bucket: open::bucket(remote, credentials, &transport)?,
            transport,
            display_url: format!("{}/{}", remote.endpoint.as_str().trim_end_matches('/'), remote.bucket),
        })
    }

    /// The bucket's URL, to show to the operator.
    pub(crate) fn display_url(&self) -> &str {
        &self.display_url
    }

    /// Whether a response so far has shown that the bucket keeps the objects that are removed.
    pub(crate) fn keeps_versions(&self) -> bool {
        self.transport.keeps_versions()
    }

    /// Stores a small object.
    pub(crate) fn put(&self, key: &str, content: Bytes) -> Result<(), StoreError> {
        self.execute(key, self.bucket.put(&self.path(key)?, content.into()))?;
        Ok(())
    }

    /// Starts the upload of a large object. The caller writes the content to the returned `Upload`.
    pub(crate) fn upload<'a>(&'a self, key: &'a str) -> Upload<'a> {
        Upload::new(self, key)
    }

    /// The size of an object; `None` if it does not exist.
    pub(crate) fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        match self.runtime.block_on(self.bucket.head(&self.path(key)?)) {
            Ok(object) => Ok(Some(object.size)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.to_store_error(key, &error)),
        }
    }

    /// Reads an object in chunks; returns the number of bytes. A download that breaks is resumed for as long as each
    /// attempt makes progress.
    ///
    /// # Errors
    /// When the object does not exist or is replaced during the download, an attempt receives nothing, or `sink` fails.
    pub(crate) fn read(
        &self,
        key: &str,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<u64, StoreError> {
        let path = self.path(key)?;
        let mut response = self.execute(key, self.bucket.get(&path))?;
        let original = response.meta.clone();
        let mut received = 0;
        // This loop resumes broken downloads. `object_store` also resumes them, but it counts retries and their timeout
        // from the first request, so it gives up even if the download makes progress.
        loop {
            let start = received;
            let mut chunks = response.into_stream();
            let failure = loop {
                match self.runtime.block_on(chunks.next()) {
                    Some(Ok(chunk)) => {
                        sink(&chunk)?;
                        received += chunk.len() as u64;
                    }
                    Some(Err(error)) => break Some(self.to_store_error(key, &error)),
                    None => break None,
                }
            };
            if received == original.size {
                return Ok(received);
            }
            // A download without an ETag is not resumed, because the remaining bytes could belong to another version of
            // the object.
            if received == start || received > original.size || original.e_tag.is_none() {
                return Err(failure.unwrap_or_else(|| StoreError::Interrupted {
                    store: self.display_url.clone(),
                    key: key.to_owned(),
                    cause: format!("received {received} of {} bytes", original.size),
                }));
            }
            let rest = GetOptions {
                range: Some(GetRange::Offset(received)),
                ..GetOptions::default()
            };
            response = self.execute(key, self.bucket.get_opts(&path, rest))?;
            if (&response.meta.e_tag, response.meta.size) != (&original.e_tag, original.size) {
                return Err(StoreError::Replaced {
                    store: self.display_url.clone(),
                    key: key.to_owned(),
                });
            }
        }
    }

    /// Reads a small object.
    ///
    /// # Errors
    /// When the object does not exist or is too large, or the connection breaks.
    pub(crate) fn read_small(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        let mut content = Vec::new();
        let deadline = Deadline::within(SMALL_READ_TIMEOUT);
        self.read(key, |chunk| {
            if deadline.remaining().is_zero() {
                return Err(std::io::ErrorKind::TimedOut.into());
            }
            if content.len() + chunk.len() > SMALL_BYTES_MAX {
                return Err(std::io::Error::other("it is too large"));
            }
            content.extend_from_slice(chunk);
            Ok(())
        })?;
        Ok(content)
    }

    /// All objects below `prefix`, which is empty or ends with `/`, ordered by key.
    pub(crate) fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        let below = self.dir(prefix)?;
        self.sorted(prefix, self.bucket.list(below.as_ref()))
    }

    /// Like [`Store::list`], but faster for many objects whose names begin with a number of `digits` hexadecimal digits.
    pub(crate) fn list_numbered(&self, prefix: &str, digits: usize) -> Result<Vec<Object>, StoreError> {
        let fetch = |after: Option<&str>, page_token| {
            let options = PaginatedListOptions {
                offset: after.map(str::to_owned),
                page_token,
                ..PaginatedListOptions::default()
            };
            let page = self.execute(prefix, self.bucket.list_paginated(Some(prefix), options))?;
            Ok(ranges::Page {
                objects: page.result.objects.into_iter().map(Object::from).collect(),
                token: page.page_token.filter(|token| !token.is_empty()),
            })
        };
        ranges::list(prefix, digits, PAGE_SIZE, fetch)?.map_or_else(|| self.list(prefix), Ok)
    }

    /// The objects below `prefix` whose keys sort after `key`, ordered by key. `key` includes the prefix, and need not
    /// exist.
    pub(crate) fn list_after(&self, prefix: &str, key: &str) -> Result<Vec<Object>, StoreError> {
        let (below, offset) = (self.dir(prefix)?, self.path(key)?);
        let listing = self.bucket.list_with_offset(below.as_ref(), &offset);
        let mut objects = self.sorted(prefix, listing)?;
        // Some stores ignore the offset, so filter the result as well.
        objects.retain(|object| object.key.as_str() > key);
        Ok(objects)
    }

    fn sorted(
        &self,
        prefix: &str,
        listing: BoxStream<'_, Result<ObjectMeta, Error>>,
    ) -> Result<Vec<Object>, StoreError> {
        let mut objects: Vec<Object> = self.execute(prefix, listing.map_ok(Object::from).try_collect())?;
        objects.sort_by(|left, right| left.key.cmp(&right.key));
        Ok(objects)
    }

    /// The directories named `HEX` or `HEX-HEX` directly below `prefix`, which is empty or ends with `/`. Other
    /// applications may store objects with arbitrary names below the same prefix.
    pub(crate) fn hex_named_dirs(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let mut names = match self.runtime.block_on(self.dirs(prefix)) {
            // The library fails the whole listing on a name such as `//1.jpg`. List each hex digit as a prefix to avoid
            // such names.
            Err(Error::InvalidPath { .. }) => self.execute(prefix, async {
                let mut names = Vec::new();
                for digit in HEX_DIGITS.chars() {
                    names.extend(self.dirs(&format!("{prefix}{digit}")).await?);
                }
                Ok(names)
            })?,
            found => found.map_err(|error| self.to_store_error(prefix, &error))?,
        };
        let is_number = |text: &str| !text.is_empty() && text.chars().all(|c| HEX_DIGITS.contains(c));
        names.retain(|name| name.splitn(2, '-').all(is_number));
        Ok(names)
    }

    /// The names of the directories whose paths start with `prefix` and have no further `/`.
    async fn dirs(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
        let mut names = Vec::new();
        let mut options = PaginatedListOptions {
            delimiter: Some("/".into()),
            ..PaginatedListOptions::default()
        };
        loop {
            let page = self.bucket.list_paginated(prefix, options.clone()).await?;
            let dirs = page.result.common_prefixes;
            names.extend(dirs.iter().filter_map(Path::filename).map(str::to_owned));
            if page.page_token.is_none() {
                return Ok(names);
            }
            options.page_token = page.page_token;
        }
    }

    /// Removes an object; does nothing if it does not exist.
    pub(crate) fn remove(&self, key: &str) -> Result<(), StoreError> {
        let removed = self.runtime.block_on(self.bucket.delete(&self.path(key)?));
        match removed {
            Err(Error::NotFound { .. }) => match self.transport.last_failure() {
                Some(failure) if failure.is_absent_bucket() => Err(failure.into_store_error(&self.display_url, key)),
                _ => Ok(()),
            },
            Err(error) if let Some(status) = batch_status(&error) => Err(StoreError::Refused {
                store: self.display_url.clone(),
                key: key.to_owned(),
                status,
                code: "DeleteFailed".to_owned(),
                message: crate::client::net::root_cause(&error),
                advice: "",
            }),
            removed => removed.map_err(|error| self.to_store_error(key, &error)),
        }
    }

    fn dir(&self, prefix: &str) -> Result<Option<Path>, StoreError> {
        (!prefix.is_empty()).then(|| self.path(prefix)).transpose()
    }

    fn path(&self, key: &str) -> Result<Path, StoreError> {
        Path::parse(key).map_err(|error| self.unexpected_response(key, &error.to_string()))
    }

    fn execute<T>(&self, key: &str, request: impl Future<Output = Result<T, Error>>) -> Result<T, StoreError> {
        let response = self.runtime.block_on(request);
        response.map_err(|error| self.to_store_error(key, &error))
    }

    /// Converts an error of `object_store`. If the transport has recorded a failure, that failure is reported instead,
    /// because it is more specific.
    fn to_store_error(&self, key: &str, error: &Error) -> StoreError {
        match self.transport.last_failure() {
            Some(failure) => failure.into_store_error(&self.display_url, key),
            None => self.unexpected_response(key, &crate::client::net::root_cause(error)),
        }
    }

    fn unexpected_response(&self, key: &str, what: &str) -> StoreError {
        StoreError::UnexpectedResponse {
            store: self.display_url.clone(),
            key: key.to_owned(),
            what: what.to_owned(),
        }
    }
}

/// The status of a refused delete on Azure. It arrives inside the successful response to a batch, and the library has
/// it only in the text of a private error.
fn batch_status(error: &Error) -> Option<u16> {
    let text = error.to_string();
    text.split_once("Bulk delete request failed")?
        .1
        .rsplit_once("(code: ")?
        .1
        .strip_suffix(')')?
        .parse()
        .ok()
}
