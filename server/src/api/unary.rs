//! The fast path: calls that are handled on their connection's thread, without a task of their own. These are KV calls,
//! watches and lease renewals.

use std::sync::Arc;

use tonic::Request;

use super::kv::inline::KvHandler;
use super::lease::LeaseService;
use super::renewals::RenewalStream;
use super::watch::InlineWatch;
use super::{Api, admit, stream_end};
use crate::handle::credentials::{CallMetadata, Credentials};
use crate::handle::local_member::{LocalMember, MESSAGE_OVERHEAD};
use crate::http::{self, CallHead, FastPathService, StreamHandler, StreamSetup};
use crate::rpc::methods::RpcMethod;
use crate::rpc::response_memory::MemoryPermit;

impl FastPathService for Api {
    fn accepts(&self, call: &'static RpcMethod) -> bool {
        match &call.service[..] {
            "etcdserverpb.KV" => {
                matches!(&call.method[..], "Range" | "Put" | "DeleteRange" | "Txn")
            }
            "etcdserverpb.Lease" => call.method == "LeaseKeepAlive",
            "etcdserverpb.Watch" => true,
            _ => false,
        }
    }

    fn open_stream(&self, head: &CallHead<'_>) -> Option<StreamSetup> {
        let (metadata, credentials) = admit_inline(&self.member, head)?;
        let end = stream_end::for_call(&self.member, head.call, metadata.requires_leader(), &credentials);
        let member = self.member.clone();
        let mut request = Request::new(());
        request.extensions_mut().insert(member.pin_login(credentials));
        let handler: Box<dyn StreamHandler> = match &head.call.service[..] {
            "etcdserverpb.Watch" => Box::new(InlineWatch::new(member, request)),
            _ => Box::new(RenewalStream::new(LeaseService::new(member), request)),
        };
        Some(StreamSetup {
            handler,
            end,
            message_bytes_max: self.member.limits().request_bytes + MESSAGE_OVERHEAD,
        })
    }

    fn unary_handler(&self) -> Box<dyn http::UnaryHandler> {
        Box::new(KvHandler::new(self.member.clone()))
    }

    fn with_batch(&self, work: &mut dyn FnMut()) {
        self.member.requests.batch(work);
    }

    fn try_reserve(&self, bytes: u64) -> Option<MemoryPermit> {
        self.member.response_memory.try_acquire(bytes).ok()?
    }
}

/// Admits a call to the fast path. If this returns `None`, the call falls back to a separate task, which rejects the
/// call, decompresses it, or waits until this member knows a leader or the call's token.
pub(super) fn admit_inline<'h>(member: &LocalMember, head: &CallHead<'h>) -> Option<(CallMetadata<'h>, Credentials)> {
    let fields = head.fields.iter();
    let metadata = CallMetadata::parse(fields.map(|field| (&field.name[..], &field.value[..])));
    admit(&metadata).ok()?;
    let credentials = metadata.credentials(head.client);
    let lacks_leader = metadata.requires_leader() && member.leader() == 0;
    let is_inline =
        !lacks_leader && !metadata.is_gzip() && !member.is_learner() && !member.is_token_ahead(&credentials);
    is_inline.then_some((metadata, credentials))
}

impl Api {
    /// The fast-path handler for connections.
    pub(crate) fn unary(&self) -> Arc<dyn FastPathService> {
        Arc::new(self.clone())
    }
}
