//! Shared test support: real members, and a host on which `provision` runs.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{PutRequest, RangeRequest, StatusRequest, StatusResponse};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

/// A configuration that keeps only the newest backup.
pub(crate) const KEEP_ONE: &str = "[backup]\nretention = { hourly = 0, daily = 0, weekly = 1 }\n";
/// Time limit for each step; far more than a healthy machine needs.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The server that was built with these tests, or the one in `HOLDFAST_BIN`.
pub(crate) fn holdfast() -> PathBuf {
    let beside = || Path::new(env!("CARGO_BIN_EXE_provision")).with_file_name("holdfast");
    let program = std::env::var_os("HOLDFAST_BIN").map_or_else(beside, PathBuf::from);
    assert!(
        program.is_file(),
        "{} is missing: run `cargo build -p holdfast` first, or set HOLDFAST_BIN",
        program.display()
    );
    program
}

/// Returns a free port that no other test of this run has received. Ports are tracked because the kernel may return the
/// same port again until a member listens on it.
pub(crate) fn free_port() -> u16 {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        if GIVEN
            .lock()
            .expect("no test panics while it holds the lock")
            .insert(port)
        {
            return port;
        }
    }
}

/// Calls `poll` until it returns a value.
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "real processes take real time")]
pub(crate) fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Some(seen) = poll() {
            return seen;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A running member; killed when dropped.
pub(crate) struct Member {
    process: Child,
    command: Command,
    pub(crate) url: String,
    pub(crate) data: PathBuf,
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a cluster with its data below `dir`, and waits until all members have a leader.
pub(crate) fn cluster(dir: &Path, names: &[&str]) -> Vec<Member> {
    let ports: Vec<(u16, u16)> = names.iter().map(|_| (free_port(), free_port())).collect();
    let peers: Vec<String> = names
        .iter()
        .zip(&ports)
        .map(|(name, (_, peer))| format!("{name}=http://127.0.0.1:{peer}"))
        .collect();
    let members: Vec<Member> = names
        .iter()
        .zip(&ports)
        .map(|(name, (client, peer))| {
            let peer = format!("http://127.0.0.1:{peer}");
            let flags = [
                ("initial-cluster", peers.join(",")),
                ("initial-advertise-peer-urls", peer.clone()),
                ("listen-peer-urls", peer),
            ];
            start(&dir.join(name), name, *client, &flags)
        })
        .collect();
    for member in &members {
        member.leader();
    }
    members
}

/// Starts a single member with `keys` values of `bytes` bytes. Also returns the temporary directory that has its data.
pub(crate) fn single_member(keys: u32, bytes: usize) -> (tempfile::TempDir, Member) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let member = cluster(dir.path(), &["n1"]).remove(0);
    member.fill(keys, bytes);
    (dir, member)
}

/// Starts a member with the data directory `data`. It forms a single-member cluster unless `flags` lists other members.
pub(crate) fn start(data: &Path, name: &str, port: u16, flags: &[(&str, String)]) -> Member {
    let url = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{}", free_port());
    let alone = [
        ("listen-peer-urls", peer.clone()),
        ("initial-advertise-peer-urls", peer.clone()),
        ("initial-cluster", format!("{name}={peer}")),
    ];
    let given = |flag: &str| flags.iter().any(|(other, _)| *other == flag);
    let alone = alone.iter().filter(|(flag, _)| !given(flag));
    let flags = flags.iter().chain(alone);
    let mut command = Command::new(holdfast());
    command
        .arg(format!("--name={name}"))
        .arg(format!("--data-dir={}", data.display()))
        .arg(format!("--listen-client-urls={url}"))
        .arg(format!("--advertise-client-urls={url}"))
        .args(flags.map(|(flag, value)| format!("--{flag}={value}")))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    Member {
        process: command.spawn().expect("the server runs"),
        command,
        url,
        data: data.to_owned(),
    }
}

/// Sends a signal to a process if it is still running, and waits for the process to exit.
pub(crate) fn stop_process(process: &mut Child, signal: Signal) {
    if process.try_wait().expect("a process").is_none() {
        kill(Pid::from_raw(process.id().cast_signed()), signal).expect("a signal");
        process.wait().expect("a process");
    }
}

/// Makes one call on a new connection, with a short timeout.
pub(crate) fn call<T>(
    url: &str,
    request: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, String> {
    block_on(async {
        let response = async {
            let channel = channel(url).await.ok_or("no connection")?;
            request(channel).await.map_err(|status| status.to_string())
        };
        let response = tokio::time::timeout(Duration::from_secs(2), response).await;
        Ok(response
            .map_err(|elapsed| elapsed.to_string())??
            .into_inner())
    })
}

/// Runs a `holdfast` subcommand against a member, and returns its JSON output or its error.
pub(crate) fn tool(member: &Member, arguments: &[&str]) -> Result<Value, String> {
    let mut command = Command::new(holdfast());
    command
        .args(arguments)
        .args(["-w", "json", "--endpoints", &member.url]);
    let mut output = run_command(command.stdin(Stdio::null()));
    output
        .lines
        .pop()
        .filter(|_| output.code == 0)
        .ok_or(output.errors)
}

impl Member {
    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.process.id().cast_signed()), signal).expect("a signal");
    }

    pub(crate) fn stop(&mut self, signal: Signal) {
        stop_process(&mut self.process, signal);
    }

    /// Starts the member again after [`Member::stop`].
    pub(crate) fn restart(&mut self) {
        self.process = self.command.spawn().expect("the server runs");
    }

    pub(crate) fn kill(mut self) -> PathBuf {
        self.process.kill().expect("killed");
        self.process.wait().expect("waited");
        self.data.clone()
    }

    pub(crate) fn status(&self) -> Option<StatusResponse> {
        block_on(async {
            let mut client = MaintenanceClient::new(channel(&self.url).await?);
            let response = client.status(StatusRequest {}).await.ok()?;
            Some(response.into_inner())
        })
    }

    /// Waits until there is a leader, and returns its ID.
    pub(crate) fn leader(&self) -> u64 {
        wait_for("a leader", || {
            self.status()
                .map(|status| status.leader)
                .filter(|leader| *leader != 0)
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
        block_on(async {
            let mut client = KvClient::new(channel(&self.url).await.expect("a member"));
            let mut rng = fastrand::Rng::with_seed(1);
            for number in 0..count {
                let mut value = vec![0; bytes];
                rng.fill(&mut value);
                let request = PutRequest {
                    key: format!("key-{number}").into_bytes().into(),
                    value: value.into(),
                    ..Default::default()
                };
                client.put(request).await.expect("a put");
            }
        });
    }

    pub(crate) fn port(&self) -> u16 {
        let port = self.url.rsplit(':').next().expect("a port");
        port.parse().expect("a number")
    }

    /// Whether a revision has been compacted.
    pub(crate) fn is_compacted_at(&self, revision: i64) -> bool {
        block_on(async {
            let mut client = KvClient::new(channel(&self.url).await.expect("a member"));
            let request = RangeRequest {
                key: b"key-0".to_vec().into(),
                revision,
                ..Default::default()
            };
            let response = client.range(request).await;
            response.is_err_and(|status| status.message().contains("compacted"))
        })
    }

    /// The value of a key.
    pub(crate) fn get(&self, key: &str) -> Option<Vec<u8>> {
        let key = key.as_bytes().to_vec();
        block_on(async {
            let mut client = KvClient::new(channel(&self.url).await?);
            let request = RangeRequest {
                key: key.into(),
                ..Default::default()
            };
            let response = client.range(request).await.ok()?.into_inner();
            response.kvs.first().map(|pair| pair.value.to_vec())
        })
    }
}

async fn channel(url: &str) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(url.to_owned()).expect("an address");
    endpoint.connect().await.ok()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

/// A host with all its directories below a temporary one.
pub(crate) struct Host {
    dir: tempfile::TempDir,
    /// The fixed first part of the host's configuration file.
    base_config: String,
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) lines: Vec<Value>,
    pub(crate) errors: String,
}

impl CommandOutput {
    #[track_caller]
    pub(crate) fn expect(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, code, "{self:#?}");
        self
    }

    #[track_caller]
    pub(crate) fn expect_text(&self, part: &str) {
        assert!(self.text().contains(part), "no {part:?} in {self:#?}");
    }

    /// The last `result` field in the command's JSON output.
    pub(crate) fn result(&self) -> &Value {
        let last = self.lines.iter().rev().find_map(|line| line.get("result"));
        last.unwrap_or_else(|| panic!("no result: {self:#?}"))
    }

    /// The complete output.
    pub(crate) fn text(&self) -> String {
        let lines: Vec<String> = self.lines.iter().map(Value::to_string).collect();
        lines.join("\n") + &self.errors
    }
}

impl Host {
    /// A host that is configured for `member`, with `more` appended to the configuration.
    pub(crate) fn for_member(member: &Member, more: &str) -> Host {
        Host::named(member, "n1", more)
    }

    pub(crate) fn named(member: &Member, name: &str, more: &str) -> Host {
        Host::at(&member.url, name, more)
    }

    pub(crate) fn at(url: &str, name: &str, more: &str) -> Host {
        let dir = tempfile::tempdir().expect("temporary directory");
        for name in ["backups", "state"] {
            std::fs::create_dir(dir.path().join(name)).expect("a directory");
        }
        let base_config =
            format!("schema = 1\n[node]\nname = \"{name}\"\n[listen]\nclient = [\"{url}\"]\n");
        let host = Host { dir, base_config };
        host.configure(more);
        host
    }

    /// Replaces the part of the configuration that follows `base_config` with `more`.
    pub(crate) fn configure(&self, more: &str) {
        let text = format!("{}{more}\n", self.base_config);
        std::fs::write(self.path("provision.toml"), text).expect("configuration");
    }

    /// The restorable time spans that `backup list` reports with these arguments.
    pub(crate) fn spans(&self, arguments: &[&str]) -> Vec<RangeInclusive<u64>> {
        let listed = self.backup("list", arguments).expect(0);
        let second = |time: &Value| {
            timespec::parse(time.as_str().expect("a time"), u64::MAX).expect("a time")
        };
        let spans = listed.result()["spans"].as_array().expect("a list").iter();
        spans
            .map(|span| second(&span["from"])..=second(&span["until"]))
            .collect()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn backups(&self) -> PathBuf {
        self.path("backups")
    }

    /// Copies the backups of `other` to this host, to simulate a directory that both hosts mount.
    pub(crate) fn copy_backups_of(&self, other: &Host) {
        for name in other.names() {
            let copied = Command::new("cp")
                .args(["-r", "--"])
                .arg(other.backups().join(name))
                .arg(self.backups())
                .status();
            assert!(copied.expect("cp").success());
        }
    }

    /// Runs `provision backup SUBCOMMAND ...`.
    pub(crate) fn backup(&self, subcommand: &str, arguments: &[&str]) -> CommandOutput {
        run_command(self.backup_command(subcommand).args(arguments))
    }

    pub(crate) fn backup_command(&self, subcommand: &str) -> Command {
        let mut command = self.command(&["backup", subcommand]);
        command.args(self.path_flags());
        command
    }

    /// The flags that select this host's directories and the server's binary.
    pub(crate) fn path_flags(&self) -> [String; 3] {
        [
            format!("--dir={}", self.backups().display()),
            format!("--state-dir={}", self.path("state").display()),
            format!("--server={}", holdfast().display()),
        ]
    }

    /// `provision --json ARGUMENTS` with this host's configuration.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command
            .args(["--json", "--config"])
            .arg(self.path("provision.toml"))
            .args(arguments)
            .env_remove("JOURNAL_STREAM")
            .stdin(Stdio::null());
        command
    }

    pub(crate) fn status(&self) -> CommandOutput {
        run_command(&mut self.command(&["status"]))
    }

    /// The names of the backups.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(self.backups())
            .expect("the directory")
            .map(|entry| entry.expect("an entry").file_name())
            .map(|name| name.into_string().expect("a name"))
            .collect();
        names.sort();
        names
    }

    pub(crate) fn drill_verdict(&self) -> Value {
        let text = std::fs::read(self.path("state").join("last_drill.json")).expect("a verdict");
        serde_json::from_slice(&text).expect("JSON")
    }
}

pub(crate) fn run_command(command: &mut Command) -> CommandOutput {
    let output = command.output().expect("provision runs");
    let lines = String::from_utf8(output.stdout).expect("UTF-8");
    CommandOutput {
        code: output.status.code().expect("no signal"),
        lines: lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|_| Value::from(line)))
            .collect(),
        errors: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Flips one bit in the middle of a file.
pub(crate) fn flip_bit(path: &Path) {
    let mut bytes = std::fs::read(path).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).expect("written");
}

/// Runs `provision backup SUBCOMMAND` successfully, and returns its peak memory in bytes.
pub(crate) fn peak_memory(host: &Host, subcommand: &str) -> u64 {
    let mut command = host.backup_command(subcommand);
    let mut process = command
        .stdout(Stdio::null())
        .spawn()
        .expect("provision runs");
    let status = format!("/proc/{}/status", process.id());
    let mut peak = 0;
    let exit_status = wait_for("the end of provision", || {
        let text = std::fs::read_to_string(&status).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
        peak = peak.max(kib.unwrap_or(0) << 10);
        process.try_wait().expect("a process")
    });
    assert!(exit_status.success(), "{exit_status}");
    assert!(peak > 0, "the memory was not measured");
    peak
}
