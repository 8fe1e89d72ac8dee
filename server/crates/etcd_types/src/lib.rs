//! The parts of etcd's formats on which the server and `provision` must agree: the IDs of clusters and members, and the
//! meta page of a bbolt file.

mod ids;
pub mod meta;
pub mod page;

pub use ids::{ClusterId, MemberId, as_number};
