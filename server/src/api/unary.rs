//! The fast path: calls that are handled on their connection's thread, without a task of their own. These are KV calls,
//! watches and lease renewals.

use std::pin::Pin;
use std::sync::Arc;

use tonic::{Request, Status};

use super::desk::Desk;
use super::lease::Lease;
use super::renewals::Renewals;
use super::until_no_leader::lost_for_long;
use super::watch::Watching;
use super::{Api, admit};
use crate::calls::Call;
use crate::credentials::{Credentials, Metadata};
use crate::http::{self, CallHead, Conversing, Dialogue, Unary};
use crate::requests::NoAnswer;
use crate::response_memory::MemoryPermit;
use crate::this_member::{MESSAGE_OVERHEAD, Member};

impl Unary for Api {
    fn takes(&self, call: &'static Call) -> bool {
        match &call.service[..] {
            "etcdserverpb.KV" => {
                matches!(&call.method[..], "Range" | "Put" | "DeleteRange" | "Txn")
            }
            "etcdserverpb.Lease" => call.method == "LeaseKeepAlive",
            "etcdserverpb.Watch" => true,
            _ => false,
        }
    }

    fn converse(&self, head: &CallHead<'_>) -> Option<Conversing> {
        let (metadata, credentials) = admit_inline(&self.member, head)?;
        let end = metadata.requires_leader().then(|| {
            let leaders = self.member.consensus.leaders();
            let lost = lost_for_long(leaders, self.member.limits().election_timeout);
            let end: Pin<Box<dyn Future<Output = Status> + Send>> = Box::pin(async move {
                lost.await;
                NoAnswer::NoLeader.into()
            });
            end
        });
        let member = self.member.clone();
        let mut request = Request::new(());
        request
            .extensions_mut()
            .insert(member.keep_login(credentials));
        let dialogue: Box<dyn Dialogue> = match &head.call.service[..] {
            "etcdserverpb.Watch" => Box::new(Watching::new(member, request)),
            _ => Box::new(Renewals::new(Lease::new(member), request)),
        };
        Some(Conversing {
            dialogue,
            end,
            message_bytes_max: self.member.limits().request_bytes + MESSAGE_OVERHEAD,
        })
    }

    fn desk(&self) -> Box<dyn http::Desk> {
        Box::new(Desk::new(self.member.clone()))
    }

    fn together(&self, work: &mut dyn FnMut()) {
        self.member.requests.together(work);
    }

    fn try_reserve(&self, bytes: u64) -> Option<MemoryPermit> {
        self.member.response_memory.try_take(bytes).ok()?
    }
}

/// Admits a call to the fast path. `None` falls back to a separate task, which rejects the call, decompresses it, or
/// waits for its token.
pub(super) fn admit_inline<'h>(
    member: &Member,
    head: &CallHead<'h>,
) -> Option<(Metadata<'h>, Credentials)> {
    let fields = head.fields.iter();
    let metadata = Metadata::parse(fields.map(|field| (&field.name[..], &field.value[..])));
    admit(member, &metadata).ok()?;
    let credentials = metadata.credentials(head.client);
    let is_inline = !metadata.is_gzip() && !member.is_learner() && !member.is_behind(&credentials);
    is_inline.then_some((metadata, credentials))
}

impl Api {
    /// The fast-path handler for connections.
    pub fn unary(&self) -> Arc<dyn Unary> {
        Arc::new(self.clone())
    }
}
