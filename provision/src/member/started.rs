//! Runs a real server for tests; it is killed when dropped.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Address, health};
use crate::clock;
use crate::spec::{self, Spec};

/// A running member.
pub(crate) struct Started {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Started {
    /// Starts the server with the given environment variables (`ETCD_X`) and its files in `folder`.
    pub(crate) fn start<N: AsRef<OsStr>>(
        name: &str,
        folder: &Path,
        environment: &[(N, String)],
    ) -> Started {
        Started::start_program(&program(), name, folder, environment)
    }

    /// The same with etcd 3.5.
    pub(crate) fn start_etcd<N: AsRef<OsStr>>(
        name: &str,
        folder: &Path,
        environment: &[(N, String)],
    ) -> Started {
        Started::start_program(&etcd(), name, folder, environment)
    }

    fn start_program<N: AsRef<OsStr>>(
        program: &Path,
        name: &str,
        folder: &Path,
        environment: &[(N, String)],
    ) -> Started {
        let log = folder.join(format!("{name}.log"));
        let file = std::fs::File::create(&log).expect("log");
        let child = Command::new(program)
            .env_clear()
            .env("ETCD_NAME", name)
            .env("ETCD_DATA_DIR", folder.join(format!("{name}.etcd")))
            .envs(environment.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("log"))
            .stderr(file)
            .spawn()
            .expect("the server starts");
        Started {
            name: name.to_owned(),
            child,
            log,
        }
    }

    /// Waits until the member reports that it is healthy.
    pub(crate) fn wait(&mut self, address: &Address) {
        let healthy = clock::wait_for(Duration::from_secs(60), || {
            let ended = self.child.try_wait().expect("a child");
            assert!(ended.is_none(), "{} ended: {}", self.name, self.said());
            health(address)
                .ok()
                .filter(super::health::Health::is_healthy)
        });
        assert!(
            healthy.is_some(),
            "{} is not healthy: {:?}\n{}",
            self.name,
            health(address),
            self.said()
        );
    }

    /// Pauses the server with SIGSTOP: its connections stay open, but it does not respond.
    pub(crate) fn freeze(&self) {
        let process = i32::try_from(self.child.id()).expect("a process id");
        kill(Pid::from_raw(process), Signal::SIGSTOP).expect("it runs");
    }

    /// The log of the server.
    pub(crate) fn said(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Started {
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

/// A folder of a test, in the form that the configuration uses.
pub(crate) fn path(path: &Path) -> spec::AbsolutePath {
    spec::AbsolutePath::try_from(path.display().to_string()).expect("path")
}

/// The variables in the rendered environment file, so that the server gets the same ones as on a host.
pub(crate) fn variables(spec: &Spec) -> Vec<(String, String)> {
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
fn program() -> PathBuf {
    if let Some(program) = std::env::var_os("HOLDFAST_BIN") {
        return program.into();
    }
    let own = std::env::current_exe().expect("this program has a path");
    let found = own
        .ancestors()
        .skip(1)
        .take(2)
        .map(|folder| folder.join("holdfast"))
        .find(|program| program.is_file());
    found.expect("the server is missing: run `cargo build -p holdfast` first, or set HOLDFAST_BIN")
}

/// etcd 3.5, as installed by `tests/tools/install-etcd`.
fn etcd() -> PathBuf {
    let tools = std::env::var_os("ETCD_TOOLS_DIR").map_or_else(
        || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/etcd"),
        PathBuf::from,
    );
    let program = tools.join("3.5/etcd");
    assert!(
        program.is_file(),
        "{} is missing: run `tests/tools/install-etcd 3.5` first",
        program.display()
    );
    program
}
