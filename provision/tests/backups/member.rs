//! Blocking calls to the members of the cluster fixture.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use holdfast_tests::client::Client;
use holdfast_tests::cluster::{ClusterOptions, retry};
use holdfast_tests::fixture::{Fixture, PRODUCTION, block_on};
use holdfast_tests::member::{Member as Server, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::ports::free_port;
use holdfast_tests::{offline_tool, requests};
use nix::sys::signal::Signal;
use proto::etcdserverpb::{RangeRequest, StatusResponse};
use serde_json::Value;
use tempfile::TempDir;
use tonic::Status;
use tonic::transport::Channel;

use crate::host::{CommandOutput, run_command, wait_for};

const SINGLE: Fixture = PRODUCTION.single_member("the test restores on one host, or needs a large database");
/// After this time, a call to a paused member is repeated on another.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A running member; killed when dropped.
pub(crate) struct Member {
    server: Server,
    pub(crate) url: String,
    pub(crate) data: PathBuf,
}

/// Starts the members `n1`, `n2` and `n3`, with their data below `dir`.
pub(crate) fn cluster(dir: &Path, flags: &[&str]) -> Vec<Member> {
    cluster_of([Product::Holdfast; 3], dir, flags)
}

/// Like [`cluster`], with a product for each member.
pub(crate) fn cluster_of(products: [Product; 3], dir: &Path, flags: &[&str]) -> Vec<Member> {
    let options = ClusterOptions {
        data: &["n1", "n2", "n3"].map(|name| dir.join(name)),
        ..ClusterOptions::default()
    };
    let cluster = block_on(PRODUCTION.cluster_in(&products, flags, options));
    cluster.members.into_iter().map(Member::new).collect()
}

/// Starts a cluster with `keys` values of `bytes` bytes. Returns a temporary directory and a follower.
pub(crate) fn follower(keys: u32, bytes: usize) -> (TempDir, Member) {
    let member = Member::new(block_on(PRODUCTION.start(Product::Holdfast)));
    member.fill(keys, bytes);
    (tempfile::tempdir().expect("temporary directory"), member)
}

/// Like [`follower`], but for a single member, whose data is in the temporary directory.
pub(crate) fn single_member(keys: u32, bytes: usize) -> (TempDir, Member) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut member = start(&dir.path().join("n1"), "n1", free_port(), &[]);
    member.wait_until_ready();
    member.fill(keys, bytes);
    (dir, member)
}

/// Starts a member on the data directory `data`, without waiting. It is a single member unless `flags` lists others.
pub(crate) fn start(data: &Path, name: &str, port: u16, flags: &[(&str, String)]) -> Member {
    let dir = MemberDir::with_data_at(data.to_owned());
    let mut server = SINGLE.prepare(Product::Holdfast, dir, &[]);
    let alone = format!("--initial-cluster={name}={}", server.dir().peer_url());
    server.add_flags(&["--name", name, &alone]);
    for (flag, value) in flags {
        server.add_flags(&[&format!("--{flag}={value}")]);
    }
    server.set_client_port(port);
    server.launch();
    Member::new(server)
}

/// Makes one call on a new connection, with a short timeout.
pub(crate) fn call<T>(
    url: &str,
    request: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, Status>,
) -> Result<T, Status> {
    block_on(async { request(Client::with_timeout(url, CALL_TIMEOUT).channel).await }).map(tonic::Response::into_inner)
}

/// Runs a `holdfast` subcommand against a member, and returns its JSON output or its error.
pub(crate) fn tool(member: &Member, arguments: &[&str]) -> Result<Value, CommandOutput> {
    let flags = ["-w", "json", "--endpoints", &member.url];
    let mut command = offline_tool::command([arguments, &flags].concat());
    let mut output = run_command(command.stdin(Stdio::null()));
    output.lines.pop().filter(|_| output.code == 0).ok_or(output)
}

impl Member {
    fn new(server: Server) -> Member {
        Member {
            url: server.url(),
            data: server.dir().data(),
            server,
        }
    }

    fn with_client<T>(&self, calls: impl AsyncFnOnce(Client) -> T) -> T {
        block_on(async { calls(self.server.client()).await })
    }

    pub(crate) fn wait_until_ready(&mut self) {
        block_on(self.server.wait_until_ready());
    }

    pub(crate) fn log(&self) -> String {
        self.server.log()
    }

    pub(crate) fn wait_for_log(&self, text: &str) {
        block_on(self.server.wait_for_log_line(text, 0));
    }

    pub(crate) fn restart_with(&mut self, flags: &[&str]) {
        self.server.terminate();
        self.server.add_flags(flags);
        self.server.launch();
        self.wait_until_ready();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.server.signal(signal);
    }

    /// Sends the signal if the member is still running, and waits until it has exited.
    pub(crate) fn stop(&mut self, signal: Signal) {
        if self.server.exited().is_none() {
            self.signal(signal);
            wait_for("the member to exit", || self.server.exited());
        }
    }

    /// Starts the member again after [`Member::stop`].
    pub(crate) fn restart(&mut self) {
        self.server.launch();
    }

    pub(crate) fn kill(mut self) -> PathBuf {
        self.server.kill_process();
        self.data
    }

    pub(crate) fn status(&self) -> Option<StatusResponse> {
        self.with_client(async |client| client.try_status().await.ok())
    }

    /// Waits until there is a leader, and returns its ID.
    pub(crate) fn leader(&self) -> u64 {
        wait_for("a leader", || {
            self.status().map(|status| status.leader).filter(|leader| *leader != 0)
        })
    }

    pub(crate) fn id(&self) -> u64 {
        let status = self.status().expect("a status");
        status.header.expect("a header").member_id
    }

    pub(crate) fn revision(&self) -> i64 {
        let status = self.status().expect("a status");
        status.header.expect("a header").revision
    }

    /// Puts `count` keys, each with an incompressible value of `bytes` bytes.
    pub(crate) fn fill(&self, count: u32, bytes: usize) {
        self.with_client(async |client| {
            let mut rng = fastrand::Rng::with_seed(1);
            for number in 0..count {
                let mut value = vec![0; bytes];
                rng.fill(&mut value);
                client.put(format!("key-{number}"), value).await.expect("a put");
            }
        });
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        self.with_client(async |client| retry(async || client.put(key.to_owned(), value.to_owned()).await).await);
    }

    pub(crate) fn port(&self) -> u16 {
        let port = self.url.rsplit(':').next().expect("a port");
        port.parse().expect("a number")
    }

    /// Compacts all history.
    pub(crate) fn compact(&self) {
        let revision = self.revision();
        self.with_client(async |client| client.compact(revision).await)
            .expect("a compaction");
    }

    /// Whether a revision has been compacted.
    pub(crate) fn is_compacted_at(&self, revision: i64) -> bool {
        let request = RangeRequest {
            revision,
            ..requests::get("key-0")
        };
        self.with_client(async |client| client.range(request).await)
            .is_err_and(|status| status.message().contains("compacted"))
    }

    /// The value of a key.
    pub(crate) fn get(&self, key: &str) -> Option<Vec<u8>> {
        let request = requests::get(key.to_owned());
        let response = self.with_client(async |client| retry(async || client.range(request.clone()).await).await);
        response.kvs.first().map(|pair| pair.value.to_vec())
    }
}
