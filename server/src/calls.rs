//! The table of RPC methods, built from the service descriptors.
//!
//! All code that distinguishes methods (routing, metrics, which calls may take long) uses this table, so that a new
//! method in `rpc.proto` is known everywhere.

use std::collections::HashMap;
use std::sync::LazyLock;

use foldhash::fast::RandomState;
use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};
use proto::Rules;

/// All messages and services.
static DESCRIPTIONS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(proto::DESCRIPTORS).expect("the descriptors were built with this code")
});

static CALLS: LazyLock<HashMap<String, Call, RandomState>> = LazyLock::new(|| {
    let methods = DESCRIPTIONS.services().flat_map(|service| {
        let methods: Vec<_> = service.methods().collect();
        methods
    });
    let calls = methods.enumerate().map(|(number, method)| {
        let call = Call::of(method, number);
        (call.path.clone(), call)
    });
    calls.collect()
});

/// One method of a service.
#[derive(Debug)]
pub struct Call {
    /// Such as `/etcdserverpb.KV/Put`.
    pub path: String,
    /// The service, with its package.
    pub service: String,
    /// The method's own name.
    pub method: String,
    /// Which side streams messages.
    pub streams: Streams,
    /// A dense index, starting at 0.
    pub(crate) number: usize,
    /// The permission it requires, and its gateway paths.
    pub(crate) rules: &'static Rules,
    description: MethodDescriptor,
}

/// Which side of a call streams messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// Neither: one request, one response.
    None,
    /// The client.
    Client,
    /// The server.
    Server,
    /// Both.
    Both,
}

impl Call {
    fn of(method: MethodDescriptor, number: usize) -> Call {
        let service = method.parent_service().full_name().to_owned();
        let path = format!("/{service}/{}", method.name());
        let rules = proto::RULES.iter().find(|rules| rules.method == path);
        Call {
            rules: rules.expect("a method without rules does not compile"),
            path,
            service,
            method: method.name().to_owned(),
            streams: match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => Streams::None,
                (true, false) => Streams::Client,
                (false, true) => Streams::Server,
                (true, true) => Streams::Both,
            },
            number,
            description: method,
        }
    }

    /// Whether either side streams messages.
    pub fn is_stream(&self) -> bool {
        self.streams != Streams::None
    }

    pub(crate) fn description(&self) -> &MethodDescriptor {
        &self.description
    }
}

/// The method at this path, such as `/etcdserverpb.KV/Put`.
pub fn find(path: &str) -> Option<&'static Call> {
    CALLS.get(path)
}

/// The method at this path of the JSON gateway, such as `/v3/kv/put`.
pub(crate) fn at_gateway(path: &str) -> Option<&'static Call> {
    static PATHS: LazyLock<HashMap<&str, &Call, RandomState>> = LazyLock::new(|| {
        let paths = |call: &'static Call| call.rules.paths.iter().map(move |path| (*path, call));
        all().flat_map(paths).collect()
    });
    PATHS.get(path).copied()
}

/// Whether a service of this name exists.
pub(crate) fn has_service(name: &str) -> bool {
    DESCRIPTIONS.get_service_by_name(name).is_some()
}

/// The descriptor of a message, such as `etcdserverpb.PutRequest`.
pub(crate) fn message(name: &str) -> Option<MessageDescriptor> {
    DESCRIPTIONS.get_message_by_name(name)
}

/// All methods, in no particular order.
pub fn all() -> impl Iterator<Item = &'static Call> {
    CALLS.values()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_of_the_gateway_leads_to_one_call() {
        for call in all() {
            for path in call.rules.paths {
                let found = at_gateway(path).expect("a call");
                assert_eq!(found.path, call.path);
            }
        }
        assert!(at_gateway("/v3/kv").is_none());
    }

    #[test]
    fn calls_are_known_by_their_path() {
        let streams = |path: &str| find(path).map(|call| call.streams);
        assert_eq!(streams("/etcdserverpb.KV/Put"), Some(Streams::None));
        assert_eq!(
            streams("/etcdserverpb.KV/RangeStream"),
            Some(Streams::Server)
        );
        assert_eq!(streams("/etcdserverpb.Watch/Watch"), Some(Streams::Both));
        assert_eq!(
            streams("/v3electionpb.Election/Campaign"),
            Some(Streams::None)
        );
        assert_eq!(streams("/etcdserverpb.KV/Nonsense"), None);
        assert!(has_service("v3lockpb.Lock") && !has_service("v3lockpb.Key"));
    }
}
