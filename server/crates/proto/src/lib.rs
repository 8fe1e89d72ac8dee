//! The protobuf messages and services of etcd v3, and two services of our own. Each protobuf package is a module.
//!
//! Bytes fields are `bytes::Bytes`, so that keys and values are shared instead of copied. The feature `grpc` adds the
//! servers and clients of the services.

mod generated {
    #![allow(
        missing_docs,
        unreachable_pub,
        clippy::all,
        clippy::needless_pass_by_value,
        clippy::allow_attributes_without_reason,
        reason = "generated from the .proto files, which have the documentation"
    )]
    include!(concat!(env!("OUT_DIR"), "/proto.rs"));
}

/// The `google.protobuf.FileDescriptorSet` of all packages, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors"));

/// The options of a method that the server needs, from the .proto files.
#[derive(Debug)]
pub struct Rules {
    /// The gRPC method path, such as `/etcdserverpb.KV/Put`.
    pub method: &'static str,
    /// Who may call the method while authentication is enabled.
    pub access: Access,
    /// Whether learners serve the method.
    pub learner: bool,
    /// The method's paths in the JSON gateway.
    pub paths: &'static [&'static str],
}

/// Who may call a method while authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// No authentication is required.
    Anybody,
    /// Any authenticated user.
    User,
    /// Users with the role `root`.
    Root,
    /// Access depends on the request, usually on its keys.
    ByRequest,
}

include!(concat!(env!("OUT_DIR"), "/rules.rs"));

pub use generated::{authpb, etcdserverpb, grpc, holdfastpb, leasepb, membershippb, mvccpb, v3electionpb, v3lockpb};
