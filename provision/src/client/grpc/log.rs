//! Streams a member's Raft log to the archiver.

use std::time::Duration;

use proto::holdfastpb::past_client::PastClient;
use proto::holdfastpb::{PastLogRequest, PastLogResponse, PastPositionRequest, PastRevisionRequest};
use tonic::{Code, Streaming};

use super::{MemberClient, MemberError, status_error};
use crate::config::{ClusterId, StoragePrefix};

const CALL: &str = "Past.Log";

/// A stream of log entries, delivered as they are committed.
pub(crate) struct LogStream<'c> {
    client: &'c MemberClient,
    messages: Streaming<PastLogResponse>,
}

/// Identifies a member's log, and how far the member has applied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogPosition {
    pub(crate) cluster_id: ClusterId,
    /// The cluster's incarnation; `None` if the member or the leader runs etcd or an earlier release.
    pub(crate) incarnation: Option<u64>,
    pub(crate) applied_index: u64,
    pub(crate) revision: i64,
    /// The current Unix time on the clock that timestamps the entries.
    pub(crate) now: u64,
}

impl LogPosition {
    /// The storage prefix, which names the directories of this log's backups and archive.
    pub(crate) fn storage_prefix(&self) -> StoragePrefix {
        StoragePrefix {
            cluster: self.cluster_id,
            incarnation: self.incarnation,
        }
    }
}

impl MemberClient {
    /// The store's revision at the start of the Unix time `second`. `None` if no member knows it.
    pub(crate) fn revision_at(&mut self, second: u64) -> Result<Option<u64>, MemberError> {
        let mut past = PastClient::new(self.channel.clone());
        let request = past.revision(PastRevisionRequest {
            second: second.cast_signed(),
        });
        let found = self.call("Past.Revision", self.read_timeout, request)?;
        Ok((found.revision > 0 && !found.is_lower_bound).then_some(found.revision.cast_unsigned()))
    }

    /// Requests the position of the member's log.
    pub(crate) fn position(&mut self) -> Result<LogPosition, MemberError> {
        let mut past = PastClient::new(self.channel.clone());
        let request = past.position(PastPositionRequest {});
        match self.call("Past.Position", self.read_timeout, request) {
            Ok(position) => {
                let header = position.header.unwrap_or_default();
                Ok(LogPosition {
                    cluster_id: ClusterId(header.cluster_id),
                    incarnation: Some(position.incarnation).filter(|it| *it != 0),
                    applied_index: position.applied_index,
                    revision: header.revision,
                    now: position.now,
                })
            }
            // An etcd learner returns `Unavailable` instead of `Unimplemented` for every call that it does not serve,
            // so the error message is checked too.
            Err(MemberError::Refused { code, message, .. })
                if code == Code::Unimplemented || message.contains("for learner") =>
            {
                let status = self.status()?;
                Ok(LogPosition {
                    cluster_id: status.cluster_id,
                    incarnation: None,
                    applied_index: status.applied_index,
                    revision: status.revision,
                    now: crate::clock::unix_seconds(),
                })
            }
            Err(error) => Err(error),
        }
    }

    /// Streams the log entries after `index`. `checksum` is the checksum of the entry at `index`, or 0 if unknown.
    ///
    /// # Errors
    /// When the member no longer has the next entry, or is not a Holdfast server.
    pub(crate) fn log(&mut self, index: u64, checksum: u32) -> Result<LogStream<'_>, MemberError> {
        let mut past = PastClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let request = PastLogRequest {
            after_index: index,
            after_term: 0,
            after_checksum: checksum,
        };
        let messages = self.call(CALL, self.read_timeout, past.log(request))?;
        Ok(LogStream { client: self, messages })
    }
}

impl LogStream<'_> {
    /// The next message, which may have no entries.
    ///
    /// # Errors
    /// When no message arrives within `timeout`, or the member ends the stream.
    pub(crate) fn next(&mut self, timeout: Duration) -> Result<PastLogResponse, MemberError> {
        let url = &self.client.url;
        let next = self.messages.message();
        match self.client.block_on(CALL, timeout, next)? {
            Ok(Some(message)) => Ok(message),
            Ok(None) => Err(MemberError::Implausible {
                url: url.clone(),
                what: "the end of its log stream".to_owned(),
            }),
            Err(status) => Err(status_error(CALL, url, &status)),
        }
    }
}

impl MemberError {
    /// Whether the error means that the member lacks the entries after the requested index, either because it has
    /// discarded them or because it never had them.
    pub(crate) fn lacks_entries(&self) -> bool {
        matches!(self, MemberError::Refused { code, .. } if *code == Code::OutOfRange)
    }

    /// Whether the error means that the member's log is not a continuation of the caller's last entry.
    pub(crate) fn is_other_log(&self) -> bool {
        // etcd's own refusals, such as that of a learner, have the same code, but say nothing about the log.
        let is_contradicted = matches!(
            self,
            MemberError::Refused { code: Code::FailedPrecondition, message, .. } if !message.starts_with("etcdserver:")
        );
        is_contradicted || self.lacks_entries()
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn refusal_of_a_learner_does_not_contradict_the_archive() {
        for (message, is_other_log) in [
            ("etcdserver: rpc not supported for learner", false),
            ("the log has a different entry at index 18", true),
        ] {
            let error = status_error(CALL, "https://db-1:2379", &Status::failed_precondition(message));
            assert_eq!(error.is_other_log(), is_other_log, "{message}");
        }
    }
}
