//! Uploads an object of any size in parts while it is being written.

use std::io::Write;

use bytes::Bytes;
use object_store::{MultipartUpload, ObjectStoreExt, PutPayload};
use sha2::{Digest, Sha256};

use super::{Store, StoreError};
use crate::host::records::state::Sha256Hex;

/// Size of a part, which is held in memory. Stores accept parts from 5 MiB and at most 10,000 of them, so the largest
/// object has 156 GiB.
const PART_BYTES: usize = 16 << 20;
const PARTS_MAX: usize = 10_000;

/// The size and hash of the uploaded object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UploadedObject {
    pub(crate) size: u64,
    pub(crate) sha256: Sha256Hex,
}

/// An upload in progress. If the upload is not finished, the store keeps none of its data.
pub(crate) struct Upload<'a> {
    store: &'a Store,
    key: &'a str,
    buffer: Vec<u8>,
    /// The multipart upload and the number of parts sent; set once more than one part is needed.
    parts: Option<(Box<dyn MultipartUpload>, usize)>,
    size: u64,
    hasher: Sha256,
    /// The cause of an error that `write` returned.
    failure: Option<StoreError>,
}

impl<'a> Upload<'a> {
    pub(super) fn new(store: &'a Store, key: &'a str) -> Upload<'a> {
        Upload {
            store,
            key,
            buffer: Vec::new(),
            parts: None,
            size: 0,
            hasher: Sha256::new(),
            failure: None,
        }
    }

    /// Sends the remaining data and completes the object.
    ///
    /// # Errors
    /// When a part could not be sent, now or earlier.
    pub(crate) fn finish(mut self) -> Result<UploadedObject, StoreError> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        if self.parts.is_some() && !self.buffer.is_empty() {
            self.send_part()?;
        }
        match &mut self.parts {
            None => {
                let content = Bytes::from(std::mem::take(&mut self.buffer));
                self.store.put(self.key, content)?;
            }
            Some((parts, _)) => match self.store.execute(self.key, parts.complete()) {
                Ok(_) => {}
                // An earlier attempt completed the upload, but its response was lost.
                Err(failure) if failure.is_absent_upload() && self.store.size(self.key)? == Some(self.size) => {}
                Err(failure) => return Err(failure),
            },
        }
        self.parts = None;
        Ok(UploadedObject {
            size: self.size,
            sha256: Sha256Hex::from_digest(&self.hasher.clone().finalize()),
        })
    }

    /// Returns the store error that made `write` fail. Callers use it when a writer that wraps this upload returns an
    /// I/O error.
    pub(crate) fn into_failure(mut self) -> Option<StoreError> {
        self.failure.take()
    }

    fn send_part(&mut self) -> Result<(), StoreError> {
        let (parts, sent) = match &mut self.parts {
            Some(parts) => parts,
            none => {
                let path = self.store.path(self.key)?;
                let started = self.store.bucket.put_multipart(&path);
                none.insert((self.store.execute(self.key, started)?, 0))
            }
        };
        if *sent == PARTS_MAX {
            return Err(self.store.unexpected_response(self.key, "the object is too large"));
        }
        *sent += 1;
        let part = PutPayload::from(std::mem::take(&mut self.buffer));
        self.store.execute(self.key, parts.put_part(part))
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, chunk: &[u8]) -> std::io::Result<usize> {
        if self.failure.is_some() {
            return Err(std::io::Error::other("the upload has failed"));
        }
        let taken = chunk.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&chunk[..taken]);
        self.hasher.update(&chunk[..taken]);
        self.size += u64::try_from(taken).expect("a piece is far below 2^64 bytes");
        if self.buffer.len() == PART_BYTES
            && let Err(error) = self.send_part()
        {
            let io_error = std::io::Error::other(error.to_string());
            self.failure = Some(error);
            return Err(io_error);
        }
        Ok(taken)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some((mut parts, _)) = self.parts.take() {
            // A failed abort is ignored, because the original error matters more and stores can be configured to remove
            // abandoned uploads.
            let _ = self.store.execute(self.key, parts.abort());
        }
    }
}
