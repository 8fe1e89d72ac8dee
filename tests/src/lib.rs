//! Shared code for tests of whole servers: the binaries, running members, clients, and etcd's tools.
//!
//! These helpers panic if a program is missing, so a test first declares its needs with [`prerequisites::require!`].
//! With `TEST_SUBJECT=etcd-3.5`, real etcd replaces holdfast, which shows whether a failure is in the server or in the
//! test.

pub mod acknowledged;
pub mod assertions;
pub mod client;
pub mod clocks;
pub mod cluster;
pub mod curl;
pub mod damage;
pub mod dynamic_client;
pub mod etcdctl;
pub mod file_system;
pub mod fixture;
pub mod history;
pub mod http;
pub mod linearizable;
pub mod lossy_file_system;
pub mod markdown;
pub mod member;
pub mod member_dir;
pub mod network;
pub mod noncanonical;
pub mod offline_tool;
pub mod patroni;
pub mod pki;
pub mod ports;
pub mod proxy;
pub mod quota;
pub mod raft_proposal;
pub mod random;
pub mod raw_grpc;
pub mod requests;
pub mod signals;
pub mod tools;
pub mod watch_session;
