//! Real server processes: starts them, waits until they are ready, stops and kills them.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::{SysconfVar, sysconf};
use prerequisites::{Prerequisite, available};

use crate::client::{CALL_TIMEOUT, Client};
use crate::clocks::FakeClocks;
use crate::fixture::Security;
use crate::member_dir::MemberDir;
use crate::offline_tool;
use crate::pki::{self, Identity};
use crate::ports::free_port;
use crate::tools::{self, EtcdVersion};

/// On a loaded machine, a server may take this long to start; normally it takes well below a second.
const START_SECONDS_MAX: u64 = 60;
/// The time limit for a shutdown. While other members are failing, a leader first tries to transfer its leadership, and
/// connections do not close by themselves.
const STOP_SECONDS_MAX: u64 = 30;
/// The time limit for an expected log line to appear, even on a loaded machine.
const LOG_SECONDS_MAX: u64 = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Lines of a server's log that are printed when a test fails.
const LOG_LINES_SHOWN: usize = 60;

/// The server program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    /// The server under test.
    Holdfast,
    /// Real etcd, for comparison.
    Etcd(EtcdVersion),
}

impl Product {
    /// The server under test: holdfast, unless `TEST_SUBJECT` names another.
    ///
    /// # Panics
    /// If the variable has an unknown value.
    pub fn subject() -> Product {
        match std::env::var("TEST_SUBJECT").as_deref() {
            Err(_) | Ok("holdfast") => Product::Holdfast,
            Ok("etcd-3.4") => Product::Etcd(EtcdVersion::V3_4),
            Ok("etcd-3.5") => Product::Etcd(EtcdVersion::V3_5),
            Ok("etcd-3.6") => Product::Etcd(EtcdVersion::V3_6),
            Ok("etcd-3.7") => Product::Etcd(EtcdVersion::V3_7),
            Ok(other) => panic!("TEST_SUBJECT is holdfast or etcd-3.4 to etcd-3.7, not {other:?}"),
        }
    }

    /// The etcd that tests compare with; see [`EtcdVersion::reference`].
    pub fn reference() -> Product {
        Product::Etcd(EtcdVersion::reference())
    }

    /// The path of the program.
    ///
    /// # Panics
    /// If the program is missing.
    pub fn program(self) -> PathBuf {
        match self {
            Product::Holdfast => tools::holdfast(),
            Product::Etcd(version) => tools::etcd_program(version, "etcd"),
        }
    }
}

impl Prerequisite for Product {
    fn check(self) -> bool {
        match self {
            Product::Holdfast => true,
            Product::Etcd(version) => version.check(),
        }
    }
}

/// The server under test and, if it is installed, the reference release of etcd, for tests that both must pass.
pub fn both_products() -> Vec<Product> {
    subject_and(EtcdVersion::reference())
}

/// Like [`both_products`], with another release of etcd.
pub fn subject_and(release: EtcdVersion) -> Vec<Product> {
    available([Product::subject(), Product::Etcd(release)])
}

/// Makes two tests of `async fn NAME(product: Product)`: the quick `NAME::holdfast`, and `NAME::etcd`, which shows that
/// etcd does the same. A second argument selects another release than the reference.
#[macro_export]
macro_rules! test_both_products {
    ($name:ident) => {
        $crate::test_both_products!($name, EtcdVersion::reference());
    };
    ($name:ident, $release:expr) => {
        mod $name {
            use $crate::member::Product;
            use $crate::tools::EtcdVersion;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn holdfast() {
                super::$name(Product::subject()).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs etcd"]
            async fn etcd() {
                prerequisites::require!($release);
                super::$name(Product::Etcd($release)).await;
            }
        }
    };
}

/// A running server with its own data directory. Dropping the value kills it; in a failing test this also prints its
/// log.
#[derive(Debug)]
pub struct Member {
    product: Product,
    /// Replaces the product's program.
    pub(crate) program: Option<PathBuf>,
    child: Option<Child>,
    dir: Option<MemberDir>,
    client_port: u16,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    /// The limit of open files, instead of the test's own.
    files_max: Option<usize>,
    /// A file that replaces `/proc/meminfo`.
    meminfo: Option<PathBuf>,
    log: PathBuf,
    security: Security,
    /// Whether the next wait for readiness enables authentication.
    is_auth_pending: bool,
    pub(crate) has_default_flags: bool,
    pub(crate) network_host: Option<NetworkHost>,
    /// The other members, if the test uses only this one.
    pub(crate) peers: Vec<Member>,
}

/// A host in a [`crate::network::Network`].
#[derive(Clone, Debug)]
pub struct NetworkHost {
    /// Its network namespace.
    pub namespace: String,
    /// Its address.
    pub address: String,
}

impl Member {
    pub(crate) fn new(product: Product, dir: MemberDir, security: Security, flags: &[impl ToString]) -> Member {
        Member {
            product,
            program: None,
            child: None,
            log: dir.sibling_path("log"),
            dir: Some(dir),
            client_port: free_port(),
            flags: flags.iter().map(ToString::to_string).collect(),
            environment: Vec::new(),
            files_max: None,
            meminfo: None,
            security,
            is_auth_pending: false,
            has_default_flags: true,
            network_host: None,
            peers: Vec::new(),
        }
    }

    /// Sets variables for the next [`Member::launch`]. The last value of a variable wins.
    pub fn add_environment(&mut self, variables: &[(impl ToString, impl ToString)]) {
        for (name, value) in variables {
            self.environment.push((name.to_string(), value.to_string()));
        }
    }

    /// From its next start on, the member derives its limits from this much memory. It needs root.
    ///
    /// # Panics
    /// If a file cannot be written.
    pub fn limit_memory(&mut self, bytes: u64) {
        let meminfo = self.dir().sibling_path("meminfo");
        fs::write(&meminfo, format!("MemTotal: {} kB\n", bytes >> 10)).expect("written");
        self.meminfo = Some(meminfo);
    }

    /// A client of another member of the cluster.
    pub fn peer_client(&self) -> Client {
        self.peers[0].client()
    }

    /// Has no effect in a fixture without authentication.
    pub(crate) fn enable_auth_when_ready(&mut self) {
        self.is_auth_pending = self.security == Security::Authenticated;
    }

    /// Starts the member, or restarts it after it has stopped, without waiting until it is ready.
    ///
    /// # Panics
    /// If the program cannot be run.
    pub fn launch(&mut self) {
        let output = File::options()
            .create(true)
            .append(true)
            .open(&self.log)
            .expect("a log file can be made");
        let errors = output.try_clone().expect("a file handle can be copied");
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        self.child = Some(command.spawn().expect("the server's program can be run"));
    }

    /// The command line. Environment variables that a server would read are removed.
    fn command(&self) -> Command {
        let mut words: Vec<OsString> = Vec::new();
        if let Some(network_host) = &self.network_host {
            words.extend(["ip", "netns", "exec", &network_host.namespace].map(OsString::from));
        }
        if let Some(files_max) = self.files_max {
            words.extend(["prlimit", &format!("--nofile={files_max}")].map(OsString::from));
        }
        if let Some(meminfo) = &self.meminfo {
            let script = r#"mount --bind "$0" /proc/meminfo && exec "$@""#;
            words.extend(["unshare", "--mount", "sh", "-c", script].map(OsString::from));
            words.push(meminfo.into());
        }
        words.push(self.program.clone().unwrap_or_else(|| self.product.program()).into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        for (name, _) in std::env::vars_os() {
            let read = ["ETCD_", "NOTIFY_SOCKET", "JOURNAL_STREAM", "LISTEN_"];
            if read.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        if self.has_default_flags {
            command.args(self.default_flags());
        }
        let flags = self.flags.iter().filter_map(|flag| match self.product {
            Product::Etcd(_) if flag.starts_with("--scrub-interval=") => None,
            Product::Etcd(version) => Some(version.translate_flag(flag)),
            Product::Holdfast => Some(flag.clone()),
        });
        command.args(flags).envs(self.environment.iter().map(|(n, v)| (n, v)));
        command
    }

    /// The flags of a single member. A later flag overrides an earlier one.
    fn default_flags(&self) -> Vec<String> {
        let peer_url = self.dir().peer_url();
        let mut flags = vec![
            "--name=one".to_owned(),
            format!("--data-dir={}", self.dir().data().display()),
            format!("--listen-client-urls={}", self.url()),
            format!("--advertise-client-urls={}", self.url()),
            format!("--listen-peer-urls=http://127.0.0.1:{}", free_port()),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster=one={peer_url}"),
            "--initial-cluster-token=test".to_owned(),
            "--initial-cluster-state=new".to_owned(),
        ];
        if self.security != Security::Plaintext {
            flags.extend(pki::server_flags());
        }
        if self.product == Product::Etcd(EtcdVersion::V3_4) {
            flags.push("--logger=zap".to_owned());
        }
        flags
    }

    /// Waits until the member serves linearizable reads.
    ///
    /// # Panics
    /// If the member exits or is not ready in time.
    pub async fn wait_until_ready(&mut self) {
        if let Some(status) = self.wait_until_ready_or_exit().await {
            panic!("{:?} exited with {status} before it was ready", self.product);
        }
    }

    /// Waits until the member serves linearizable reads or exits. Returns the exit status if the member exited.
    ///
    /// # Panics
    /// If neither happens in time.
    pub async fn wait_until_ready_or_exit(&mut self) -> Option<ExitStatus> {
        let deadline = deadline(START_SECONDS_MAX);
        let client = self.client();
        loop {
            if let Some(status) = self.exited() {
                return Some(status);
            }
            if client.is_serving().await && (!self.is_auth_pending || Box::pin(client.enable_auth()).await.is_ok()) {
                self.is_auth_pending = false;
                return None;
            }
            assert!(now() < deadline, "{:?} was not ready in time", self.product);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The URL for clients.
    pub fn url(&self) -> String {
        match self.security {
            Security::Plaintext => format!("http://{}", self.address()),
            _ => format!("https://{}", self.address()),
        }
    }

    /// The value for `--endpoints`: the URL with TLS, and otherwise `host:port`.
    pub fn endpoint(&self) -> String {
        self.url().replace("http://", "")
    }

    /// Like [`Member::endpoint`], for the peer port of a [`crate::cluster::Cluster`]'s member.
    pub fn peer_endpoint(&self) -> String {
        self.endpoint().replace(&self.address(), &self.dir().peer_endpoint())
    }

    /// `host:port` for clients.
    pub fn address(&self) -> String {
        let network_host = self.network_host.as_ref();
        let host = network_host.map_or("127.0.0.1", |network_host| &network_host.address);
        format!("{host}:{}", self.client_port)
    }

    /// A client with its own connection.
    pub fn client(&self) -> Client {
        let identity = match self.security {
            Security::Authenticated => Identity::Root,
            _ => Identity::Anonymous,
        };
        Client::with_identity(&self.url(), CALL_TIMEOUT, identity)
    }

    /// The member's id, from its status.
    pub async fn id(&self) -> u64 {
        let status = self.client().status().await;
        status.header.expect("a header").member_id
    }

    /// Lowers the cluster version of a new holdfast cluster, so that the reference release can open its data.
    ///
    /// # Panics
    /// If the member does not respond.
    pub async fn lower_for_reference_etcd(&self) {
        self.set_level(EtcdVersion::reference(), &[]).await;
    }

    /// Sets the cluster version of a holdfast cluster to that of an etcd release, which can then open the data;
    /// `auth_flags` authenticate the client.
    ///
    /// # Panics
    /// If the member does not respond.
    pub async fn set_level(&self, release: EtcdVersion, auth_flags: &[&str]) {
        if self.product == Product::Holdfast {
            let endpoint = self.endpoint();
            let level = ["level", release.name(), "--endpoints", &endpoint];
            let level: Vec<String> = [&level, auth_flags]
                .concat()
                .into_iter()
                .map(ToOwned::to_owned)
                .collect();
            // The members may reach each other through a proxy that runs on this runtime, which must not be blocked.
            let set = tokio::task::spawn_blocking(|| offline_tool::run(level)).await;
            set.expect("no panic").success();
        }
    }

    /// The flags that the member was started with, followed by `more`.
    pub fn flags_with(&self, more: &[&str]) -> Vec<String> {
        let more = more.iter().map(ToString::to_string);
        self.flags.iter().cloned().chain(more).collect()
    }

    /// The server program.
    pub fn product(&self) -> Product {
        self.product
    }

    /// The member's data directory.
    pub fn dir(&self) -> &MemberDir {
        self.dir.as_ref().expect("a member has its directory until it is taken")
    }

    /// The content of the member's log.
    ///
    /// # Panics
    /// If the file cannot be read.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).expect("there is a log")).into_owned()
    }

    /// Waits for the first line that contains `text` after the first `from` bytes of the member's log. Waiting is
    /// necessary because a member may write a line after the response that the line describes.
    ///
    /// # Panics
    /// If no such line appears in time.
    pub async fn wait_for_log_line(&self, text: &str, from: usize) -> String {
        let deadline = deadline(LOG_SECONDS_MAX);
        loop {
            let log = self.log();
            let mut lines = log[from..].split_inclusive('\n');
            if let Some(line) = lines.find(|line| line.ends_with('\n') && line.contains(text)) {
                return line.to_owned();
            }
            let late = now() >= deadline;
            assert!(!late, "{:?} has not logged {text:?}: {log}", self.product);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The id of the member's process.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the server runs").id()
    }

    /// The CPU time that the member has used so far.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn cpu_time(&self) -> Duration {
        cpu_time(self.pid())
    }

    /// The member's resident memory in bytes, including mapped files.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn resident_bytes(&self) -> u64 {
        self.memory_bytes("VmRSS:")
    }

    /// The member's resident memory in bytes without mapped files: its heap and stacks.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn anonymous_bytes(&self) -> u64 {
        self.memory_bytes("RssAnon:")
    }

    fn memory_bytes(&self, field: &str) -> u64 {
        let status =
            fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("a running process has a status");
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let kibibytes: u64 = line
            .and_then(|line| line.trim().strip_suffix(" kB"))
            .and_then(|number| number.parse().ok())
            .expect("a running process holds memory");
        kibibytes << 10
    }

    /// Stops the member as systemd would, and returns its data directory.
    ///
    /// # Panics
    /// If the member does not exit in time, or exits with an error.
    pub fn stop(mut self) -> MemberDir {
        let status = self.terminate();
        // etcd exits by re-raising the signal.
        let by_signal = matches!(self.product, Product::Etcd(_));
        assert!(
            status.success() || by_signal,
            "{:?} stopped with {status}",
            self.product
        );
        self.take_dir()
    }

    /// The data directory of a server that has exited.
    pub fn into_dir(self) -> MemberDir {
        self.take_dir()
    }

    /// Sends SIGTERM and waits until the member exits.
    ///
    /// # Panics
    /// If the member does not exit in time.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit(STOP_SECONDS_MAX)
    }

    /// Like [`Member::terminate`], but for a cluster with faults. The wait does not block other tasks on this thread.
    ///
    /// # Panics
    /// If the member does not exit in time.
    pub async fn terminate_async(&mut self) -> ExitStatus {
        self.signal(Signal::SIGTERM);
        let deadline = deadline(STOP_SECONDS_MAX);
        loop {
            if let Some(status) = self.exited() {
                return status;
            }
            assert!(now() < deadline, "{:?} does not exit", self.product);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the process exits by itself.
    ///
    /// # Panics
    /// If it does not exit in time.
    pub fn wait_for_exit(&mut self, seconds_max: u64) -> ExitStatus {
        let deadline = deadline(seconds_max);
        loop {
            if let Some(status) = self.exited() {
                return status;
            }
            let late = now() >= deadline;
            assert!(!late, "{:?} did not exit within {seconds_max} s", self.product);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills the member with SIGKILL and returns its data directory.
    pub fn kill(mut self) -> MemberDir {
        self.kill_process();
        self.take_dir()
    }

    /// Kills the member's process with SIGKILL. [`Member::launch`] can start the member again.
    pub fn kill_process(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may have exited already, so the error is ignored.
            let _ = child.kill();
            let _ = child.wait();
            FakeClocks::clean_up(child.id());
        }
    }

    /// Restarts the member, after SIGKILL if it still runs, and waits until it is ready.
    pub async fn restart(&mut self) {
        self.kill_process();
        self.launch();
        self.wait_until_ready().await;
    }

    /// Restarts the member with another data directory and other flags, on the same host and address, without waiting
    /// until it is ready. The new process appends to the same log.
    ///
    /// # Panics
    /// If the program cannot be run.
    pub fn restart_with(&mut self, dir: MemberDir, flags: Vec<String>) {
        self.kill_process();
        let log = dir.sibling_path("log");
        fs::copy(&self.log, &log).expect("a log can be copied");
        self.log = log;
        self.dir = Some(dir);
        self.flags = flags;
        self.launch();
    }

    /// Adds flags for the next [`Member::launch`].
    pub fn add_flags(&mut self, more: &[&str]) {
        self.flags = self.flags_with(more);
    }

    /// Limits the open files of the next [`Member::launch`].
    pub fn limit_files(&mut self, files_max: usize) {
        self.files_max = Some(files_max);
    }

    /// Selects the client port for the next [`Member::launch`].
    pub fn set_client_port(&mut self, port: u16) {
        self.client_port = port;
    }

    /// Selects the program for the next [`Member::launch`].
    pub fn set_product(&mut self, product: Product) {
        self.product = product;
        self.program = None;
    }

    /// Sends a signal.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn signal(&self, signal: Signal) {
        crate::signals::send(self.pid(), signal);
    }

    /// The exit status, if the member has exited.
    ///
    /// # Panics
    /// If it was killed, or has not been launched.
    pub fn exited(&mut self) -> Option<ExitStatus> {
        let child = self.child.as_mut().expect("the server was started");
        child.try_wait().expect("the exit status of a child")
    }

    fn take_dir(mut self) -> MemberDir {
        self.kill_process();
        self.dir.take().expect("taken only once")
    }
}

impl Drop for Member {
    #[expect(clippy::print_stderr, reason = "the log of a server in a failed test")]
    fn drop(&mut self) {
        self.kill_process();
        if std::thread::panicking() && self.dir.is_some() {
            let log = fs::read(&self.log).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            let lines: Vec<&str> = log.lines().collect();
            let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("--- end of the log of {:?}\n{}\n---", self.product, shown.join("\n"));
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "deadlines of tests")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

fn deadline(seconds: u64) -> Instant {
    now() + Duration::from_secs(seconds)
}

/// The CPU time that a process has used.
///
/// # Panics
/// If the process is not running.
#[must_use]
pub fn cpu_time(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a running process has statistics");
    // The process name in parentheses may contain spaces; user and system time are the 12th and 13th fields after
    // it.
    let fields: Vec<&str> = stat[stat.rfind(')').expect("name") + 2..].split(' ').collect();
    let ticks: u64 = fields[11..13]
        .iter()
        .filter_map(|field| field.parse::<u64>().ok())
        .sum();
    let per_second = sysconf(SysconfVar::CLK_TCK).ok().flatten().expect("clock ticks") as u64;
    Duration::from_nanos(ticks * (1_000_000_000 / per_second))
}
