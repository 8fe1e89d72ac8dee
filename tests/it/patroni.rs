//! Debian 12's Patroni, with a password and a real PostgreSQL, while Holdfast takes over from etcd 3.4.

use std::fs::{self, File};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;

use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::ports::free_ports;
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User};
use prerequisites::{Need, require};
use serde_json::{Value, json};
use tempfile::TempDir;

const FIXTURE: Fixture = PRODUCTION
    .single_member("Patroni talks to one member at a time")
    .plaintext("Patroni logs in with a password");
const POSTGRESQL: &str = "/usr/lib/postgresql/15/bin";
/// What Patroni logs after each renewal of its lock.
const RENEWED: &str = "I am (a), the leader with the lock";
/// Enough for `initdb` on a busy machine.
const LOG_TIMEOUT: Duration = Duration::from_secs(120);

struct Patroni {
    process: Child,
    dir: TempDir,
}

impl Patroni {
    fn start(member: &Member, use_proxies: bool) -> Patroni {
        // PostgreSQL refuses to run as root.
        let user = User::from_name("nobody")
            .expect("users are readable")
            .expect("it exists");
        let dir = tempfile::tempdir_in("/tmp").expect("a directory");
        chown(&dir, Some(user.uid.as_raw()), None).expect("root may do this");
        let [api, database] = free_ports().map(|port| format!("127.0.0.1:{port}"));
        let config = json!({
            "scope": "test",
            "name": "a",
            "etcd3": {"hosts": member.endpoint(), "username": "root", "password": "pw", "use_proxies": use_proxies},
            "restapi": {"listen": api, "connect_address": "a.test:8008"},
            "bootstrap": {"dcs": {"ttl": 90, "loop_wait": 1, "retry_timeout": 40}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": database,
                "data_dir": dir.path().join("data"),
                "bin_dir": POSTGRESQL,
                "pgpass": dir.path().join("pgpass"),
                "parameters": {"unix_socket_directories": dir.path()},
                "pg_hba": ["local all all trust", "host all all all trust"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        });
        fs::write(dir.path().join("patroni.yml"), config.to_string()).expect("written");
        let log = File::create(dir.path().join("log")).expect("a log");
        let process = Command::new("patroni")
            .arg("patroni.yml")
            .current_dir(&dir)
            .uid(user.uid.as_raw())
            .gid(user.gid.as_raw())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("Patroni starts");
        Patroni { process, dir }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("a log")
    }

    /// Waits until Patroni logs `text` from now on.
    async fn wait_for(&self, text: &str) {
        let before = self.log().len();
        let logged = async {
            while !self.log()[before..].contains(text) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let in_time = tokio::time::timeout(LOG_TIMEOUT, logged).await;
        assert!(in_time.is_ok(), "Patroni does not log {text:?}:\n{}", self.log());
    }
}

impl Drop for Patroni {
    /// With SIGTERM, Patroni also stops PostgreSQL.
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGTERM);
        let _ = self.process.wait();
    }
}

fn call(member: &Member, path: &str, request: &Value) {
    let response = http::post(&member.endpoint(), path, &[], request.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.body);
}

async fn etcd_with_password() -> Member {
    let member = FIXTURE.start(Product::Etcd(EtcdVersion::V3_4)).await;
    call(&member, "/v3/auth/user/add", &json!({"name": "root", "password": "pw"}));
    call(&member, "/v3/auth/user/grant", &json!({"user": "root", "role": "root"}));
    call(&member, "/v3/auth/enable", &json!({}));
    member
}

async fn replace_with_holdfast(member: &mut Member) {
    member.terminate_async().await;
    member.set_product(Product::Holdfast);
    member.launch();
    member.wait_until_ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_with_use_proxies_keeps_its_lock_through_a_migration_and_a_restart() {
    require!(EtcdVersion::V3_4, "patroni", Need::File(POSTGRESQL), Need::Root);
    let mut member = etcd_with_password().await;
    let patroni = Patroni::start(&member, true);
    patroni.wait_for(RENEWED).await;

    // Each restart invalidates Patroni's token.
    replace_with_holdfast(&mut member).await;
    for _ in 0..2 {
        patroni.wait_for(RENEWED).await;
        patroni.wait_for(RENEWED).await;
        member.restart().await;
    }
    patroni.wait_for(RENEWED).await;
    assert!(!patroni.log().contains("demot"), "{}", patroni.log());
}

/// The reason for the warning in the migration guide: as in etcd 3.7, the list of members needs a token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_without_use_proxies_cannot_list_the_members() {
    require!(EtcdVersion::V3_4, "patroni", Need::File(POSTGRESQL), Need::Root);
    let mut member = etcd_with_password().await;
    replace_with_holdfast(&mut member).await;
    let patroni = Patroni::start(&member, false);
    patroni.wait_for("etcdserver: user name is empty").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn patroni_with_a_password_starts_while_authentication_is_off() {
    require!("patroni", Need::File(POSTGRESQL), Need::Root);
    let member = FIXTURE.start(Product::Holdfast).await;
    member.set_level(EtcdVersion::V3_5, &[]).await;
    Patroni::start(&member, false).wait_for(RENEWED).await;
}
