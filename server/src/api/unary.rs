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
use crate::http::{self, CallHead, FastPathService, RemoteAddress, StreamHandler, StreamSetup};
use crate::rpc::methods::RpcMethod;
use crate::rpc::response_memory::MemoryPermit;
use crate::sys::memory_budget::{BufferMemory, Owner};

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
        let owner = member.memory_owner(&credentials, head.remote);
        request.extensions_mut().insert(member.pin_login(credentials));
        if let Some(remote) = head.remote {
            request.extensions_mut().insert(RemoteAddress(remote));
        }
        let handler: Box<dyn StreamHandler> = match &head.call.service[..] {
            "etcdserverpb.Watch" => Box::new(InlineWatch::new(member, request)),
            _ => Box::new(RenewalStream::new(LeaseService::new(member), request)),
        };
        Some(StreamSetup {
            handler,
            end,
            input_memory: BufferMemory::new(self.member.request_memory.clone(), owner),
            message_bytes_max: self.member.limits().request_bytes + MESSAGE_OVERHEAD,
        })
    }

    fn unary_handler(&self) -> Box<dyn http::UnaryHandler> {
        Box::new(KvHandler::new(self.member.clone()))
    }

    fn with_batch(&self, work: &mut dyn FnMut()) {
        self.member.requests.batch(work);
    }

    fn reserve_unread(&self, owner: &Owner, bytes: usize) -> Option<MemoryPermit> {
        self.member.response_memory.acquire_for_unread(owner, bytes)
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
