//! Shared code for tests of whole servers: the binaries, running members, clients, and etcd's tools.
//!
//! `cargo build -p holdfast` and `tests/tools/install-etcd` must have run; if something is missing, the error names the
//! command. With `TEST_SUBJECT=etcd-3.5`, real etcd replaces holdfast, which shows whether a failure is in the server
//! or in the test.

pub mod acknowledged;
pub mod calls;
pub mod client;
pub mod clocks;
pub mod cluster;
pub mod curl;
pub mod dice;
pub mod door;
pub mod etcdctl;
pub mod file_system;
pub mod folder;
pub mod history;
pub mod http;
pub mod linearizable;
pub mod losing_disk;
pub mod losing_file_system;
pub mod markdown;
pub mod member;
pub mod network;
pub mod noncanonical;
pub mod offline_tool;
pub mod proxy;
pub mod raft_door;
pub mod raw_grpc;
pub mod tools;
pub mod watching;
