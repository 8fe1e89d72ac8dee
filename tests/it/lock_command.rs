//! `holdfast lock`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{command, output};
use holdfast_tests::signals;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use nix::sys::signal::Signal;
use prerequisites::require;
use proto::etcdserverpb::AuthenticateRequest;
use tempfile::NamedTempFile;
use tonic::Status;

use crate::configuration::Server;

const FIXTURE: Fixture = PRODUCTION
    .single_member("these tests are about the tool's process")
    .plaintext("the test of failures has TLS and users");
const LOCK: &str = "lock job --ttl 600";

fn tool(endpoints: &str, line: &str) -> Command {
    let mut command = command(["--endpoints", endpoints, "--command-timeout=1m"]);
    command.args(line.split(' '));
    command
}

/// A running `lock`.
struct Contender {
    process: Server,
    stdout: BufReader<ChildStdout>,
    /// The command of [`Contender::with_command`] runs as long as this file exists.
    gate: NamedTempFile,
}

impl Contender {
    fn start(mut lock: Command) -> Contender {
        let gate = NamedTempFile::new().expect("a file");
        lock.env("GATE", gate.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = lock.spawn().expect("it can be run");
        Contender {
            stdout: BufReader::new(child.stdout.take().expect("piped")),
            process: Server(child),
            gate,
        }
    }

    /// The command prints the key, and exits with 7 on SIGTERM and otherwise with 0.
    fn with_command(mut lock: Command) -> Contender {
        let script = r#"trap 'exit 7' TERM; echo "$ETCD_LOCK_KEY"; while [ -e "$GATE" ]; do sleep 0.1; done"#;
        lock.args(["--", "/bin/sh", "-c", script]);
        Contender::start(lock)
    }

    /// Waits until the lock is acquired.
    fn key(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("text");
        assert!(line.starts_with("job/"), "{:?}", self.exit());
        line.trim().to_owned()
    }

    fn signal(&self, signal: Signal) {
        signals::send(self.process.0.id(), signal);
    }

    fn end_command(&self) {
        fs::remove_file(self.gate.path()).expect("removed");
    }

    /// Waits for the exit code and the error output.
    fn exit(&mut self) -> (i32, String) {
        let errors = std::io::read_to_string(self.process.0.stderr.take().expect("piped"));
        let status = self.process.0.wait().expect("it ends");
        (status.code().expect("no signal ended it"), errors.expect("text"))
    }
}

async fn wait_for_contenders(api: &Client, count: i64) {
    retry(async || {
        let found = api.all_keys().await.count;
        (found == count)
            .then_some(())
            .ok_or_else(|| Status::unknown(format!("{found} keys")))
    })
    .await;
}

fn lease_of(key: &str) -> i64 {
    i64::from_str_radix(key.trim_start_matches("job/"), 16).expect("a lease in the key")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_gets_the_lock_and_passes_on_its_exit_code() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let (at, api) = (&member.url(), member.client());
    let run = |script: &str| {
        output(
            tool(at, LOCK)
                .env("ETCD_LOCK_REV", "outer")
                .args(["--", "sh", "-c", script]),
        )
    };
    assert_eq!(run("echo $ETCD_LOCK_REV ${ETCD_LOCK_KEY%/*}").success(), "2 job\n");
    assert_eq!(run("exit 42").failure(42), "");
    assert_eq!(run("kill -KILL $$").code, 137);
    let literal = output(&mut tool(at, "lock job --ttl 600 -- echo --json --hex=false"));
    assert_eq!(literal.success(), "--json --hex=false\n");
    assert_contains(&output(tool(at, LOCK).arg("/no/such/program")).failure(1), "cannot run");
    assert_contains(&output(&mut tool(at, "lock job ls -l")).failure(2), "write `--`");
    assert_contains(&output(tool(at, "lock").arg("")).failure(2), "is empty");

    let mut holder = Contender::with_command(tool(at, LOCK));
    holder.key();
    let mut waiter = Contender::with_command(tool(at, LOCK));
    wait_for_contenders(&api, 2).await;
    waiter.signal(Signal::SIGINT);
    let (code, errors) = waiter.exit();
    assert_eq!(code, 1);
    assert_contains(&errors, "not acquired: interrupted by SIGINT");
    holder.signal(Signal::SIGTERM);
    assert_eq!(holder.exit(), (7, String::new()));
    assert_eq!(api.all_keys().await.count, 0);
    assert_eq!(output(&mut tool(at, "lease list")).success(), "found 0 leases\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn lock_is_shared_with_etcdctl_in_the_order_of_arrival() {
    require!(EtcdVersion::V3_7);
    let member = FIXTURE.start(Product::Holdfast).await;
    let (at, api) = (&member.url(), member.client());
    let mut queue = Vec::new();
    for count in 1..=4 {
        let mut lock = tool(at, LOCK);
        if count % 2 == 0 {
            lock = Command::new(etcd_program(EtcdVersion::V3_7, "etcdctl"));
            lock.env_clear()
                .args(["--endpoints", at, "--dial-timeout=1m"])
                .args(LOCK.split(' '));
        }
        queue.push(Contender::start(lock));
        wait_for_contenders(&api, count).await;
    }
    let mut last = tool(at, LOCK);
    last.args(["--", "sh", "-c", "echo job/$ETCD_LOCK_REV"]);
    let mut last = Contender::start(last);
    wait_for_contenders(&api, 5).await;
    for contender in &mut queue {
        let key = contender.key();
        let oldest = api
            .all_keys()
            .await
            .kvs
            .into_iter()
            .min_by_key(|pair| pair.create_revision);
        assert_eq!(oldest.expect("a key").key, key);
        contender.signal(Signal::SIGINT);
        assert_eq!(contender.exit().0, 0);
    }
    // The revision shows that the command started after five keys were created and four were deleted.
    assert_eq!(last.key(), "job/10");
    assert_eq!(last.exit(), (0, String::new()));
}

/// The error output ends only when every process that has inherited it has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn children_of_the_command_do_not_outlast_the_lock() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let start = || {
        let work = r#"(while [ -e "$GATE" ]; do sleep 0.1; done)"#;
        let script = format!(r#"( {work} &); {work} & echo "$ETCD_LOCK_KEY"; wait"#);
        let mut lock = tool(&member.url(), LOCK);
        lock.args(["--", "/bin/sh", "-c", &script]);
        Contender::start(lock)
    };

    let mut holder = start();
    member.client().delete(holder.key(), "").await.expect("a delete");
    assert_eq!(holder.exit().0, 1);

    let mut holder = start();
    holder.key();
    holder.signal(Signal::SIGTERM);
    assert_eq!(holder.exit().0, 128 + Signal::SIGTERM as i32);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_lock_is_a_failure() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let (at, api) = (&member.url(), member.client());
    let assert_fails = |contender: &mut Contender, expected: &str| {
        let (code, errors) = contender.exit();
        assert_eq!(code, 1, "{errors}");
        assert_contains(&errors, expected);
    };

    let mut holder = Contender::with_command(tool(at, LOCK));
    api.delete(holder.key(), "").await.expect("a delete");
    assert_fails(&mut holder, "the command was terminated");

    let mut holder = Contender::start(tool(at, LOCK));
    api.revoke_lease(lease_of(&holder.key())).await.expect("revoked");
    assert_fails(&mut holder, "the lock was lost");

    // The command succeeds before the tool can notice the loss, and a key of the same name exists again.
    let mut holder = Contender::with_command(tool(at, LOCK));
    let key = holder.key();
    holder.signal(Signal::SIGSTOP);
    api.delete(key.clone(), "").await.expect("a delete");
    api.put_with_lease(key.clone(), "", lease_of(&key))
        .await
        .expect("a put");
    holder.end_command();
    holder.signal(Signal::SIGCONT);
    assert_fails(&mut holder, "another holder may have run");

    // A waiter whose key was deleted must not run its command when the queue is empty.
    let mut holder = Contender::start(tool(at, LOCK));
    holder.key();
    let mut waiter = Contender::with_command(tool(at, LOCK));
    wait_for_contenders(&api, 2).await;
    api.delete("job/", "job0").await.expect("a delete");
    assert_fails(&mut waiter, "the lock was not acquired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn command_is_terminated_when_the_lease_cannot_be_renewed() {
    let mut member = FIXTURE.start(Product::Holdfast).await;
    let mut holder = Contender::with_command(tool(&member.url(), "lock job --ttl 8 --command-timeout 5s"));
    holder.key();
    member.kill_process();
    let (code, errors) = holder.exit();
    assert_eq!(code, 1, "{errors}");
    assert_contains(&errors, "was not renewed within 8s");
    assert_contains(&errors, "the command was terminated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn lock_survives_an_expired_token_and_the_loss_of_the_leader() {
    let secret = NamedTempFile::new().expect("a file");
    fs::write(secret.path(), "a secret of thirty-two characters").expect("written");
    let tokens = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={},ttl=4s",
        secret.path().display()
    );
    let mut cluster = PRODUCTION
        .cluster(&[Product::Holdfast; 3], &[&tokens, "--bcrypt-cost=4"])
        .await;
    let leader = cluster.leader_index().await;
    let urls = [0, 1, 2].map(|offset| cluster.members[(leader + offset) % 3].url());
    let (all, survivor) = (&urls.join(","), &urls[1]);
    let api = cluster.members[(leader + 1) % 3].client();
    for line in [
        "user add ann:open",
        "role add jobs",
        "role grant-permission jobs readwrite job/ --prefix",
        "user grant-role ann jobs",
    ] {
        output(&mut tool(all, line)).success();
    }
    let contend = || Contender::with_command(tool(all, "lock job --ttl 30 --user ann:open"));
    let mut holder = contend();
    let key = holder.key();
    let mut waiter = contend();
    wait_for_contenders(&api, 2).await;

    // When a later token has expired, so have those of the contenders.
    let login = AuthenticateRequest {
        name: "ann".to_owned(),
        password: "open".to_owned(),
    };
    let token = api
        .auth
        .clone()
        .authenticate(login)
        .await
        .expect("a token")
        .into_inner()
        .token;
    retry(async || {
        let read = output(&mut tool(survivor, &format!("get job/ --auth-jwt-token {token}")));
        let has_expired = read.stderr.contains("invalid auth token");
        has_expired.then_some(()).ok_or_else(|| Status::unknown(read.stderr))
    })
    .await;
    let wait_for_renewal = async || {
        let mut lowest = 0;
        retry(async || {
            let line = format!("lease timetolive {:x} --json", lease_of(&key));
            let result = output(&mut tool(survivor, &line));
            let json: serde_json::Value = serde_json::from_str(&result.stdout).unwrap_or_default();
            let left = json["ttl"].as_i64().ok_or_else(|| Status::unknown(result.stderr))?;
            let before = std::mem::replace(&mut lowest, left);
            (before > 0 && left > before)
                .then_some(())
                .ok_or_else(|| Status::unknown(format!("{left} s left")))
        })
        .await;
    };
    wait_for_renewal().await;
    cluster.members[leader].kill_process();
    retry(async || api.delete("other", "").await).await;
    wait_for_renewal().await;

    holder.end_command();
    assert_eq!(holder.exit(), (0, String::new()));
    waiter.key();
    waiter.end_command();
    assert_eq!(waiter.exit(), (0, String::new()));
}
