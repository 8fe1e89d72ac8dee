//! Runs a real server for tests; it is killed when dropped.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{MemberAddress, health};
use crate::clock;
use crate::spec::{self, Spec};

/// A running member.
pub(crate) struct TestServer {
    name: String,
    child: Child,
    log: PathBuf,
}

impl TestServer {
    /// Starts the server with the given environment variables (`ETCD_X`) and its files in `dir`.
    pub(crate) fn start<N: AsRef<OsStr>>(
        name: &str,
        dir: &Path,
        environment: &[(N, String)],
    ) -> TestServer {
        TestServer::start_binary(&server_binary(), name, dir, environment)
    }

    /// Starts a healthy single member on free ports, and returns it with its host's configuration.
    pub(crate) fn start_single(dir: &Path) -> (TestServer, Spec) {
        let [client, peer] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
        let config = format!("[listen]\nclient = [\"{client}\"]\npeer = [\"{peer}\"]\n");
        let spec = spec::parse(&config, None).expect("configuration");
        let environment = [
            ("ETCD_LISTEN_CLIENT_URLS", client.clone()),
            ("ETCD_ADVERTISE_CLIENT_URLS", client),
            ("ETCD_LISTEN_PEER_URLS", peer),
        ];
        let mut server = TestServer::start("n1", dir, &environment);
        server.wait_until_healthy(&MemberAddress::local(&spec));
        (server, spec)
    }

    /// Like `start`, but runs etcd 3.5.
    pub(crate) fn start_etcd<N: AsRef<OsStr>>(
        name: &str,
        dir: &Path,
        environment: &[(N, String)],
    ) -> TestServer {
        let etcd = prerequisites::etcd_dir("3.5").join("etcd");
        TestServer::start_binary(&etcd, name, dir, environment)
    }

    fn start_binary<N: AsRef<OsStr>>(
        program: &Path,
        name: &str,
        dir: &Path,
        environment: &[(N, String)],
    ) -> TestServer {
        let log = dir.join(format!("{name}.log"));
        let file = std::fs::File::create(&log).expect("log");
        let child = Command::new(program)
            .env_clear()
            .env("ETCD_NAME", name)
            .env("ETCD_DATA_DIR", dir.join(format!("{name}.etcd")))
            .envs(environment.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("log"))
            .stderr(file)
            .spawn()
            .expect("the server starts");
        TestServer {
            name: name.to_owned(),
            child,
            log,
        }
    }

    /// Waits until the member reports that it is healthy.
    pub(crate) fn wait_until_healthy(&mut self, address: &MemberAddress) {
        let healthy = clock::wait_for(Duration::from_secs(60), || {
            let exit_status = self.child.try_wait().expect("a child");
            assert!(
                exit_status.is_none(),
                "{} ended: {}",
                self.name,
                self.log_text()
            );
            health(address)
                .ok()
                .filter(super::health::Health::is_healthy)
        });
        assert!(
            healthy.is_some(),
            "{} is not healthy: {:?}\n{}",
            self.name,
            health(address),
            self.log_text()
        );
    }

    /// Pauses the server with SIGSTOP: its connections stay open, but it does not respond.
    pub(crate) fn freeze(&self) {
        let process = i32::try_from(self.child.id()).expect("a process id");
        kill(Pid::from_raw(process), Signal::SIGSTOP).expect("it runs");
    }

    /// The log of the server.
    pub(crate) fn log_text(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Free ports on the loopback address.
pub(crate) fn free_ports<const COUNT: usize>() -> [u16; COUNT] {
    let listeners = [(); COUNT].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    listeners.map(|listener| listener.local_addr().expect("an address").port())
}

/// Converts a test's directory to the path type that the configuration uses.
pub(crate) fn path(path: &Path) -> spec::AbsolutePath {
    spec::AbsolutePath::try_from(path.display().to_string()).expect("path")
}

/// The variables in the rendered environment file. A test server started with them has the same environment as on a
/// real host.
pub(crate) fn rendered_env(spec: &Spec) -> Vec<(String, String)> {
    let desired = crate::render::desired(spec, "").expect("rendered");
    let file = desired
        .files
        .iter()
        .find(|file| file.path == crate::paths::ENVIRONMENT_FILE)
        .expect("an environment");
    let variable = |line: &str| {
        let (key, value) = line.split_once('=')?;
        Some((key.to_owned(), value.trim_matches('"').to_owned()))
    };
    let lines = file
        .content
        .lines()
        .filter(|line| line.starts_with("ETCD_"));
    lines.filter_map(variable).collect()
}

/// The server binary: `HOLDFAST_BIN`, or the one built next to this test.
fn server_binary() -> PathBuf {
    if let Some(program) = std::env::var_os("HOLDFAST_BIN") {
        return program.into();
    }
    let own = std::env::current_exe().expect("this program has a path");
    let found = own
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join("holdfast"))
        .find(|program| program.is_file());
    found.expect("the server is missing: run `cargo build -p holdfast` first, or set HOLDFAST_BIN")
}
