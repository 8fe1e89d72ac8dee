//! The gRPC methods, and the encoding and memory of their responses.

pub(crate) mod disconnect;
pub(crate) mod methods;
pub(crate) mod prefix;
pub(crate) mod range_encoding;
pub(crate) mod response_memory;
pub mod wire;
