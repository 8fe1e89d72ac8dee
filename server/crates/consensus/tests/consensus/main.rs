//! Tests of the crate's public interface: members with a simulated log on disk, alone and in a cluster.

mod bootstrap;
mod cluster;
mod member;
mod members;
mod message_counts;
mod multi_node;
mod pipeline;
mod replication;
mod restart;
mod rollbacks;
