//! Patroni with a real PostgreSQL. It needs root, and the setup `patroni` of `tests/jobs.toml`.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::User;
use prerequisites::{Need, Prerequisite, has, skip};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::member::now;
use crate::ports::free_port;
use crate::{signals, tools};

/// What a primary logs after each renewal of its lock.
pub const RENEWED: &str = "), the leader with the lock";
/// What a replica logs in each cycle.
pub const FOLLOWING: &str = "), a secondary, and following a leader";

const POSTGRESQL: &str = "/usr/lib/postgresql/15/bin";
/// Enough for `initdb` on a busy machine.
const LOG_TIMEOUT: Duration = Duration::from_secs(180);
/// Several attempts to reach a store that is gone.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The releases of Patroni. As a prerequisite, a release includes PostgreSQL and root.
#[derive(Clone, Copy, Debug, Default)]
pub enum Release {
    /// Patroni 3.0.
    Debian12,
    /// The release that `tests/tools/install-patroni` takes from PyPI.
    #[default]
    Latest,
}

impl Release {
    fn program(self) -> PathBuf {
        match self {
            Release::Debian12 => "/usr/bin/patroni".into(),
            Release::Latest => tools::checkout().join("target/patroni/bin/patroni"),
        }
    }
}

impl Prerequisite for Release {
    fn check(self) -> bool {
        has([Need::Root, Need::File(POSTGRESQL)])
            && (self.program().is_file() || skip("Patroni", "tests/tools/install-patroni"))
    }
}

/// The files of a client for mutual TLS.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The CA of the members.
    pub ca: PathBuf,
    /// The client's certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl TlsFiles {
    /// `ca.crt`, `NAME.crt` and `NAME.key` in a directory.
    pub fn in_directory(directory: &Path, name: &str) -> TlsFiles {
        TlsFiles {
            ca: directory.join("ca.crt"),
            certificate: directory.join(format!("{name}.crt")),
            key: directory.join(format!("{name}.key")),
        }
    }
}

/// The configuration of one node. Nodes with the same scope form a cluster, and the first one becomes its primary.
#[derive(Clone, Debug, Default)]
pub struct PatroniOptions<'a> {
    /// The program.
    pub release: Release,
    /// The keys are below `/service/SCOPE/`.
    pub scope: &'a str,
    /// The name of the node.
    pub name: &'a str,
    /// `host:port` of the members.
    pub hosts: &'a [String],
    /// Without them, Patroni uses plain HTTP.
    pub tls: Option<TlsFiles>,
    /// A user and its password.
    pub login: Option<(&'a str, &'a str)>,
    /// Whether Patroni keeps to `hosts`, instead of listing the members.
    pub use_proxies: bool,
    /// Settings such as `ttl` that replace Patroni's defaults.
    pub dcs: &'a [(&'a str, u64)],
}

impl PatroniOptions<'_> {
    fn config(&self, dir: &Path, database_port: u16) -> Value {
        let mut etcd3 = json!({"hosts": self.hosts, "use_proxies": self.use_proxies});
        if let Some(tls) = &self.tls {
            etcd3["protocol"] = json!("https");
            etcd3["cacert"] = json!(tls.ca);
            etcd3["cert"] = json!(tls.certificate);
            etcd3["key"] = json!(tls.key);
        }
        if let Some((user, password)) = self.login {
            etcd3["username"] = json!(user);
            etcd3["password"] = json!(password);
        }

        let [api, database] = [free_port(), database_port].map(|port| format!("127.0.0.1:{port}"));
        let dcs: Value = self.dcs.iter().copied().collect();
        json!({
            "scope": self.scope,
            "name": self.name,
            "etcd3": etcd3,
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": dcs, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": dir.join("data"),
                "bin_dir": POSTGRESQL,
                "pgpass": dir.join("pgpass"),
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": dir, "shared_buffers": "8MB", "fsync": "off"},
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        })
    }
}

/// A running node. Dropping the value stops it with its PostgreSQL.
#[derive(Debug)]
pub struct Patroni {
    process: Child,
    dir: TempDir,
    database_port: u16,
}

impl Patroni {
    /// Starts a node without waiting for it.
    ///
    /// # Panics
    /// If the program cannot be run.
    pub fn start(options: &PatroniOptions<'_>) -> Patroni {
        let user = User::from_name("nobody")
            .expect("users are readable")
            .expect("it exists");
        let dir = tempfile::tempdir_in("/tmp").expect("a directory");
        chown(&dir, Some(user.uid.as_raw()), None).expect("root may do this");
        let database_port = free_port();
        let config = options.config(dir.path(), database_port);
        fs::write(dir.path().join("patroni.yml"), config.to_string()).expect("written");
        let log = File::create(dir.path().join("log")).expect("a log");

        // PostgreSQL refuses to run as root, but Patroni must read its program and TLS files in root's checkout.
        let process = Command::new("setpriv")
            .args([format!("--reuid={}", user.uid), format!("--regid={}", user.gid)])
            .arg("--clear-groups")
            .args(["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"])
            .arg(options.release.program())
            .arg("patroni.yml")
            .current_dir(&dir)
            .env("HOME", dir.path())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a second handle"))
            .stderr(log)
            .spawn()
            .expect("Patroni starts");
        Patroni {
            process,
            dir,
            database_port,
        }
    }

    /// The log of Patroni and its PostgreSQL.
    ///
    /// # Panics
    /// If the file cannot be read.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("a log")
    }

    /// Waits until Patroni logs `text` from now on.
    ///
    /// # Panics
    /// If it does not do so in time.
    pub async fn wait_for(&self, text: &str) {
        self.wait_for_any(&[text]).await;
    }

    /// Like [`Patroni::wait_for`], for one of several texts.
    ///
    /// # Panics
    /// If it logs none in time.
    pub async fn wait_for_any(&self, texts: &[&str]) {
        let before = self.log().len();
        let logged = async {
            loop {
                let log = self.log();
                if texts.iter().any(|text| log[before..].contains(text)) {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let in_time = tokio::time::timeout(LOG_TIMEOUT, logged).await;
        assert!(in_time.is_ok(), "Patroni does not log {texts:?}:\n{}", self.log());
    }

    /// How often PostgreSQL has been demoted.
    pub fn demotions(&self) -> usize {
        self.log().matches("Demoting self (").count()
    }

    /// Opens a session at this node's PostgreSQL that inserts a row each second.
    ///
    /// # Panics
    /// If `psql` cannot be run.
    pub fn start_writer(&self) -> SqlWriter {
        let mut process = Command::new(Path::new(POSTGRESQL).join("psql"))
            .arg(format!("postgresql://postgres@127.0.0.1:{}", self.database_port))
            .args(["--no-psqlrc", "--set=ON_ERROR_STOP=1"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .expect("psql starts");
        let script = b"CREATE TABLE IF NOT EXISTS rows (); INSERT INTO rows DEFAULT VALUES \\watch 1\n";
        let mut input = process.stdin.take().expect("a pipe");
        input.write_all(script).expect("psql reads");
        SqlWriter { process }
    }
}

/// A session of `psql`, which ends at its first failed write.
#[derive(Debug)]
pub struct SqlWriter {
    process: Child,
}

impl SqlWriter {
    /// Whether a write has failed.
    ///
    /// # Panics
    /// If the state of the process cannot be read.
    pub fn has_ended(&mut self) -> bool {
        self.process.try_wait().expect("the status of a child").is_some()
    }

    /// Waits until a write has failed.
    ///
    /// # Panics
    /// If none fails in time.
    pub async fn wait_for_end(&mut self) {
        let ended = async {
            while !self.has_ended() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(LOG_TIMEOUT, ended).await.expect("a failed write");
    }
}

impl Drop for SqlWriter {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Patroni {
    /// With SIGTERM, Patroni also stops PostgreSQL.
    fn drop(&mut self) {
        signals::send(self.process.id(), Signal::SIGTERM);
        // Patroni hangs if the signal arrives during its start.
        let deadline = now() + STOP_TIMEOUT;
        while matches!(self.process.try_wait(), Ok(None)) && now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
