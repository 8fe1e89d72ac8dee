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
static DESCRIPTOR_POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the descriptors were built with this code"));

static METHODS: LazyLock<HashMap<String, RpcMethod, RandomState>> = LazyLock::new(|| {
    DESCRIPTOR_POOL
        .services()
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .enumerate()
        .map(|(number, method)| {
            let call = RpcMethod::from_descriptor(method, number);
            (call.path.clone(), call)
        })
        .collect()
});

/// One method of a service.
#[derive(Debug)]
pub(crate) struct RpcMethod {
    /// The gRPC path, such as `/etcdserverpb.KV/Put`.
    pub path: String,
    /// The service, with its package.
    pub service: String,
    /// The method's own name.
    pub method: String,
    /// Which side streams messages.
    pub streaming: StreamingMode,
    /// The index of the method. Methods are numbered from 0 without gaps.
    pub(crate) number: usize,
    /// The permission that the method requires, and the method's gateway paths.
    pub(crate) rules: &'static Rules,
    descriptor: MethodDescriptor,
}

/// Which side of a call streams messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamingMode {
    /// Neither: one request, one response.
    None,
    /// The client.
    Client,
    /// The server.
    Server,
    /// Both.
    Both,
}

impl RpcMethod {
    fn from_descriptor(method: MethodDescriptor, number: usize) -> RpcMethod {
        let service = method.parent_service().full_name().to_owned();
        let path = format!("/{service}/{}", method.name());
        let rules = proto::RULES.iter().find(|rules| rules.method == path);
        RpcMethod {
            rules: rules.expect("a method without rules does not compile"),
            path,
            service,
            method: method.name().to_owned(),
            streaming: match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => StreamingMode::None,
                (true, false) => StreamingMode::Client,
                (false, true) => StreamingMode::Server,
                (true, true) => StreamingMode::Both,
            },
            number,
            descriptor: method,
        }
    }

    /// Whether either side streams messages.
    pub(crate) fn is_stream(&self) -> bool {
        self.streaming != StreamingMode::None
    }

    pub(crate) fn descriptor(&self) -> &MethodDescriptor {
        &self.descriptor
    }
}

/// The method at this path, such as `/etcdserverpb.KV/Put`.
pub(crate) fn find(path: &str) -> Option<&'static RpcMethod> {
    METHODS.get(path)
}

/// The method at this path of the JSON gateway, such as `/v3/kv/put`.
pub(crate) fn find_by_gateway_path(path: &str) -> Option<&'static RpcMethod> {
    static PATHS: LazyLock<HashMap<&str, &RpcMethod, RandomState>> = LazyLock::new(|| {
        let paths = |call: &'static RpcMethod| call.rules.paths.iter().map(move |path| (*path, call));
        all().flat_map(paths).collect()
    });
    PATHS.get(path).copied()
}

/// Whether a service of this name exists.
pub(crate) fn has_service(name: &str) -> bool {
    DESCRIPTOR_POOL.get_service_by_name(name).is_some()
}

/// The descriptor of a message, such as `etcdserverpb.PutRequest`.
pub(crate) fn message(name: &str) -> Option<MessageDescriptor> {
    DESCRIPTOR_POOL.get_message_by_name(name)
}

/// All methods, in no particular order.
pub(crate) fn all() -> impl Iterator<Item = &'static RpcMethod> {
    METHODS.values()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gateway_path_maps_to_one_method() {
        for call in all() {
            for path in call.rules.paths {
                let found = find_by_gateway_path(path).expect("a call");
                assert_eq!(found.path, call.path);
            }
        }
        assert!(find_by_gateway_path("/v3/kv").is_none());
    }

    #[test]
    fn methods_are_found_by_grpc_path() {
        let streams = |path: &str| find(path).map(|call| call.streaming);
        for (path, mode) in [
            ("/etcdserverpb.KV/Put", StreamingMode::None),
            ("/etcdserverpb.KV/RangeStream", StreamingMode::Server),
            ("/etcdserverpb.Watch/Watch", StreamingMode::Both),
            ("/v3electionpb.Election/Campaign", StreamingMode::None),
        ] {
            assert_eq!(streams(path), Some(mode), "{path}");
        }
        assert_eq!(streams("/etcdserverpb.KV/Nonsense"), None);
        assert!(has_service("v3lockpb.Lock") && !has_service("v3lockpb.Key"));
    }
}
