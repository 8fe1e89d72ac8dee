//! `holdfast get`, `put`, `del`, `watch` and `status`, and the defaults of the tools on a provisioned host.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{CommandOutput, command, output, run};
use holdfast_tests::pki;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::{EtcdVersion, etcd_program, holdfast};
use nix::sys::signal::Signal;
use prerequisites::require;
use serde_json::Value;

use crate::configuration::Server;
use crate::tls::{Certificates, TlsMember};
use crate::undo::read_until;

/// Splits a command line at spaces; `''` is an empty argument.
fn words(line: &[u8]) -> impl Iterator<Item = &OsStr> {
    line.split(|byte| *byte == b' ')
        .map(|word| OsStr::from_bytes(if word == b"''" { b"" } else { word }))
}

fn ours(endpoints: &str, line: impl AsRef<[u8]>) -> Command {
    let mut command = command(["--endpoints", endpoints]);
    command.args(words(line.as_ref()));
    command
}

fn theirs(endpoints: &str, line: impl AsRef<[u8]>) -> Command {
    let mut command = Command::new(etcd_program(EtcdVersion::V3_7, "etcdctl"));
    pki::add_credentials(command.env_clear().args(["--endpoints", endpoints]));
    command.args(words(line.as_ref()));
    command
}

fn client(endpoints: &str, line: &str) -> CommandOutput {
    output(&mut ours(endpoints, line))
}

/// The output of a successful command, escaped without loss.
fn printed(mut command: Command) -> String {
    let output = command.output().expect("it can be run");
    assert!(output.status.success(), "{command:?}: {output:?}");
    output.stdout.escape_ascii().to_string()
}

/// A running watch.
struct Watch {
    process: Server,
    lines: Receiver<String>,
}

impl Watch {
    fn signal(&self, signal: Signal) {
        holdfast_tests::signals::send(self.process.0.id(), signal);
    }

    fn start(mut command: Command) -> Watch {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it can be run");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let (sender, lines) = channel();
        let escaped = |line: Vec<u8>| line.escape_ascii().to_string();
        thread::spawn(move || {
            stdout
                .split(b'\n')
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(escaped(line)))
        });
        let process = Server(child);
        Watch { process, lines }
    }

    /// The next lines, joined by spaces.
    fn next(&self, count: usize) -> String {
        let line = |_| self.lines.recv_timeout(Duration::from_secs(60)).expect("a line");
        (0..count).map(line).collect::<Vec<_>>().join(" ")
    }

    /// The error message of a watch that fails without further output.
    fn failure(mut self) -> String {
        let end = self.lines.recv_timeout(Duration::from_secs(60));
        assert_eq!(end, Err(std::sync::mpsc::RecvTimeoutError::Disconnected));
        let error = std::io::read_to_string(self.process.0.stderr.take().expect("piped"));
        assert_eq!(self.process.0.wait().expect("it ends").code(), Some(1));
        error.expect("text")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn output_equals_that_of_etcdctl() {
    require!(EtcdVersion::V3_7);
    let member = PRODUCTION.start(Product::Holdfast).await;
    let (at, api) = (&member.endpoint(), member.client());
    api.grant_lease(0x1f, 600).await.expect("a lease");
    let fill = async || {
        api.delete("a", "z").await.expect("a delete");
        for (key, value) in [
            (&b"a/2"[..], &b"x"[..]),
            (b"a/1", b"z\n\0"),
            (b"a/\xff", b"\xfe"),
            (b"b", b""),
            (b"a/2", b"y"),
        ] {
            api.put(key, value).await.expect("a put");
        }
    };
    // Two writes have different revisions.
    let without_revisions = |text: String| {
        let mut parts = text.split(r#"revision\":"#);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| {
            text + part.trim_start_matches(|c: char| c.is_ascii_digit())
        })
    };
    let writes: [&[u8]; 10] = [
        b"put new v",
        b"put a/\xff \xfd --prev-kv",
        b"put new v --prev-kv --lease 1f",
        b"put -- -k -v",
        b"put -- new --prev-kv=false",
        b"del none",
        b"del a/ --prefix --prev-kv",
        b"del a/1 a/3 --range --prev-kv",
        b"del a/2 --from-key",
        b"del b --prev-kv",
    ];
    for line in writes {
        for format in [&b"-w simple "[..], b"-w json "] {
            let mut results = Vec::new();
            for program in [ours, theirs] {
                fill().await;
                let text = without_revisions(printed(program(at, [format, line].concat())));
                let pairs: Vec<_> = api
                    .all_keys()
                    .await
                    .kvs
                    .into_iter()
                    .map(|pair| (pair.key, pair.value, pair.lease))
                    .collect();
                results.push((text, pairs));
            }
            assert_eq!(results[0], results[1], "{}", line.escape_ascii());
        }
    }

    fill().await;
    client(at, "put c leased --lease 1f").success();
    let reads: [&[u8]; 22] = [
        b"get a/1",
        b"get a/\xff",
        b"get none",
        b"get none -w json",
        b"get a/1 b",
        b"get a/ --prefix --keys-only",
        b"get a/ --prefix --print-value-only",
        b"get '' --prefix -w json",
        b"get '' --from-key --limit 2 -w json",
        b"get a/2 --from-key --consistency s",
        b"get a/ --prefix --rev 3",
        b"get a/ --prefix --count-only -w fields",
        b"get a/ --prefix --order DESCEND --limit 2",
        b"get a/ --prefix --sort-by CREATE",
        b"get a/ --prefix --sort-by modify --order descend",
        b"get a/ --prefix --sort-by VALUE --order ASCEND",
        b"get a/ --prefix --sort-by VERSION --order DESCEND --limit 1",
        b"get b --command-timeout 1m",
        b"get b --dial-timeout 2s",
        b"get a/ --prefix=true --keys-only=0",
        b"get a/ --prefix --prefix=false",
        b"get a/1 b --prefix=false",
    ];
    for line in reads {
        assert_eq!(
            printed(ours(at, line)),
            printed(theirs(at, line)),
            "{}",
            line.escape_ascii()
        );
    }
    assert_eq!(client(at, "get a/ --prefix --count-only").success(), "3\n");

    for (line, count) in [
        ("watch a/ --prefix --rev 2 --prev-kv", 60),
        ("watch a/1 b --rev 4 --hex", 30),
        ("watch a/ --prefix --rev 2 --prev-kv -w fields", 60),
        ("watch '' --prefix --rev 2 --prev-kv -w json", 1),
    ] {
        let [ours, theirs] = [ours, theirs].map(|program| Watch::start(program(at, line)).next(count));
        assert_eq!(ours, theirs, "{line}");
    }

    let twice = &format!("{},{at}", member.address());
    for flags in ["-w simple", "-w json", "-w table", "--cluster"] {
        // The size changes when the member commits or reclaims space.
        let is_equal = |_| {
            let expected = printed(theirs(twice, format!("endpoint status {flags}")));
            printed(ours(twice, format!("status {flags}"))) == expected
        };
        assert!(
            (0..10).any(is_equal),
            "{}",
            client(twice, &format!("status {flags}")).stdout
        );
    }

    let input = member.dir().sibling_path("value");
    let value = b"\xff\0\n".repeat(400_000);
    fs::write(&input, &value).expect("written");
    output(ours(at, "put large").stdin(File::open(&input).expect("a file"))).success();
    assert_eq!(api.value_of("large").await.expect("a value"), value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_takes_its_key_from_the_variable_and_reports_progress() {
    let member = PRODUCTION
        .single_member("the revision is known")
        .start_with(Product::Holdfast, &["--watch-progress-notify-interval=200ms"])
        .await;
    member.client().put("k", "v").await.expect("a put");
    let mut watch = ours(&member.endpoint(), "watch --rev 1 --progress-notify");
    watch.env("ETCDCTL_WATCH_KEY", "k");
    assert_eq!(Watch::start(watch).next(4), "PUT k v progress notify: 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_password_is_not_set_silently() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let at = &member.endpoint();
    let blank_line = member.dir().sibling_path("password");
    fs::write(&blank_line, "\n").expect("written");
    for (line, expected) in [
        ("user add ann --new-user-password ''", "the password is empty"),
        ("user add ann:one --new-user-password=", "the password is empty"),
        ("user add ann --interactive=false", "missing password"),
        ("user passwd ann --interactive=false", "missing password"),
    ] {
        let refused = output(ours(at, line).stdin(File::open(&blank_line).expect("a file")));
        assert_contains(&refused.failure(2), expected);
    }
    assert_contains(&client(at, "user get ann").failure(1), "user name not found");

    // etcdctl accepts this form too.
    let added = client(at, "user add ann:");
    assert_eq!(added.code, 0, "{added:?}");
    assert_contains(&added.stderr, "warning: user ann has an empty password");
    assert_eq!(client(at, "user add tom --no-password").stderr, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_next_step() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let at = &member.endpoint();
    for (line, code, expected) in [
        ("get k --prefx", 2, "--prefix"),
        ("get k --min-mod-rev 3 --max-mod-rev 2", 2, "no key can match"),
        ("get k -w protobuf", 2, "use etcdctl"),
        ("watch k -- date", 2, "use etcdctl"),
        ("watch k -- sh -c date", 2, "use etcdctl"),
        ("watch k -i", 2, "use etcdctl"),
        ("elect a", 2, "`etcdctl elect`"),
        ("put k -5", 2, "write `--`"),
        ("gte a", 2, "no such command; did you mean get?"),
        ("gett a", 2, "no such command; did you mean get?"),
        ("hstory a", 2, "did you mean history?"),
        ("get ''", 2, "add --prefix"),
        ("del a b --prefix", 2, "cannot be used with"),
        ("put k", 2, "for an empty value"),
        ("put k v --lease xyz", 2, "hexadecimal"),
        ("get k --command-timeout 5", 2, "missing unit"),
        ("get k --user root", 2, "missing password"),
        ("put k v --lease 7", 1, "requested lease not found\n"),
        ("get k --rev 99", 1, "future revision"),
    ] {
        assert_contains(&client(at, line).failure(code), expected);
    }
    let dead = &format!("127.0.0.1:{}", free_port());
    assert_contains(&client(dead, "put k v").failure(1), "nothing was written");
    assert_contains(&client(dead, "watch k").failure(1), "cannot connect");
    assert_eq!(member.client().all_keys().await.count, 0);

    // A closed pipe ends even a watch that has nothing to print.
    client(at, "put k v").success();
    for line in ["get k", "watch k --rev 1", "watch quiet"] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let ended = output(ours(at, line).stdout(writer));
        assert_eq!((ended.code, ended.stderr.as_str()), (0, ""), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_with_lost_response_is_not_repeated() {
    const VALUE: &str = "sent-only-once";
    let member = PRODUCTION
        .plaintext("the proxy reads the request")
        .start(Product::Holdfast)
        .await;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (proxy, target) = (listener.local_addr().expect("an address"), member.endpoint());
    let (sender, writes) = channel();
    // A proxy that disconnects the client before it forwards the write.
    thread::spawn(move || {
        for mut near in listener.incoming().map_while(Result::ok) {
            let mut far = TcpStream::connect(&target).expect("the member");
            let mut back = [&far, &near].map(|stream| stream.try_clone().expect("a socket"));
            thread::spawn(move || {
                let [far, near] = &mut back;
                std::io::copy(far, near)
            });
            let sender = sender.clone();
            thread::spawn(move || {
                let mut buffer = [0; 4096];
                while let Ok(size @ 1..) = near.read(&mut buffer) {
                    if String::from_utf8_lossy(&buffer[..size]).contains(VALUE) {
                        sender.send(()).expect("the test waits");
                        near.shutdown(Shutdown::Both).expect("a socket");
                    }
                    far.write_all(&buffer[..size]).expect("forwarded");
                }
            });
        }
    });
    let error = client(&format!("{proxy},{proxy}"), &format!("put k {VALUE}")).failure(1);
    assert_contains(&error, "the outcome is unknown");
    assert_eq!(writes.try_iter().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_watches_survive_failing_members() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let leader = cluster.leader_index().await;
    let [paused, other] = [(leader + 1) % 3, (leader + 2) % 3];
    let endpoints = [paused, leader, other].map(|index| cluster.members[index].endpoint());
    let all = &endpoints.join(",");
    client(&endpoints[2], "put k 1").success();
    let watch = Watch::start(ours(all, "watch k --rev 1 --command-timeout 2s"));
    assert_eq!(watch.next(3), "PUT k 1");

    cluster.members[paused].signal(Signal::SIGSTOP);
    client(all, "put k 2").success();
    assert_eq!(client(all, "get k").success(), "k\n2\n");
    let status = client(&endpoints[2], "status --cluster --command-timeout 2s");
    assert_eq!((status.code, status.stdout.lines().count()), (1, 2), "{status:?}");
    assert_contains(&status.stderr, &format!("{} did not respond", endpoints[0]));
    assert_eq!(watch.next(3), "PUT k 2");

    cluster.members[paused].signal(Signal::SIGCONT);
    cluster.members[leader].kill_process();
    client(all, "put k 3 --command-timeout 30s").success();
    assert_eq!(watch.next(3), "PUT k 3");

    // Without a quorum, only serializable reads work.
    cluster.members[paused].kill_process();
    assert_contains(
        &client(all, "put k lost --command-timeout 500ms").failure(1),
        "nothing was written",
    );
    assert_contains(&client(all, "get k --consistency s").success(), "k\n");
    cluster.members[leader].launch();
    client(all, "del k --command-timeout 30s").success();
    assert_eq!(watch.next(3), "DELETE k ");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_fails_if_it_cannot_resume_without_a_gap() {
    let mut member = PRODUCTION
        .single_member("the test deletes the data of the whole cluster")
        .start(Product::Holdfast)
        .await;
    let at = &member.endpoint();
    client(at, "put k 1").success();
    let [compacted, replaced] = [(); 2].map(|()| Watch::start(ours(at, "watch k --rev 1")));
    for watch in [&compacted, &replaced] {
        assert_eq!(watch.next(3), "PUT k 1");
        watch.signal(Signal::SIGSTOP);
    }
    member.kill_process();
    member.launch();
    member.wait_until_ready().await;
    client(at, "put k 2").success();
    client(at, "put k 3").success();
    retry(async || member.client().compact(4).await).await;
    compacted.signal(Signal::SIGCONT);
    assert_contains(&compacted.failure(), "revision 3 was compacted");

    member.kill_process();
    fs::remove_dir_all(member.dir().data()).expect("removed");
    member.launch();
    member.wait_until_ready().await;
    replaced.signal(Signal::SIGCONT);
    assert_contains(&replaced.failure(), "restored from a backup");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_fails_after_a_restore_that_has_passed_its_revision() {
    let mut member = PRODUCTION
        .single_member("the test restores the whole cluster")
        .start(Product::Holdfast)
        .await;
    let at = &member.endpoint();
    let backup = member.dir().sibling_path("backup").display().to_string();
    client(at, &format!("snapshot save {backup}")).success();
    let data = member.dir().data().display().to_string();
    let mut restore_and_put = async |values: &[&'static str]| {
        member.kill_process();
        fs::remove_dir_all(&data).expect("removed");
        run(["snapshot", "restore", &backup, "--data-dir", &data]).success();
        member.launch();
        member.wait_until_ready().await;
        for value in values {
            member.client().put("k", *value).await.expect("a put");
        }
        member.client().all_keys().await.header.expect("a header").cluster_id
    };
    let cluster_id = restore_and_put(&["lost"]).await;
    let watch = Watch::start(ours(at, "watch k --rev 1"));
    assert_eq!(watch.next(3), "PUT k lost");
    watch.signal(Signal::SIGSTOP);
    assert_eq!(restore_and_put(&["skipped", "later"]).await, cluster_id);
    watch.signal(Signal::SIGCONT);
    assert_contains(&watch.failure(), "restored from a backup");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn range_deletion_warns_first_and_can_be_interrupted() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let at = &member.endpoint();
    client(at, "put b 1").success();
    let child = ours(at, "del a --prev-kv false").stderr(Stdio::piped()).spawn();
    let mut child = Server(child.expect("it can be run"));
    let warning = BufReader::new(child.0.stderr.take().expect("piped")).lines().next();
    drop(child);
    let warning = warning.expect("a line").expect("text");
    assert_contains(&warning, r#"from "a" up to "false""#);
    assert_contains(&warning, "holdfast undo");
    assert_eq!(client(at, "del a c").stdout, "1\n");
    for line in ["del a c --range", "del a --prefix", "del a --from-key"] {
        let ended = client(at, line);
        assert_eq!((ended.code, ended.stderr.as_str()), (0, ""), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incident_tools_skip_a_paused_member() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &[]).await;
    let leader = cluster.leader_index().await;
    let [paused, other] = [(leader + 1) % 3, (leader + 2) % 3];
    let [silent, healthy] = &[paused, leader].map(|index| cluster.members[index].endpoint());
    client(healthy, "put k 1").success();
    cluster.members[paused].signal(Signal::SIGSTOP);
    let backup = cluster.members[leader].dir().sibling_path("backup");
    let save = &format!("snapshot save {}", backup.display());
    let lines = [
        "history k",
        "history k --since now",
        "du",
        "diff k --since-revision 1",
        "undo k --to-revision 1",
        "level",
    ];
    thread::scope(|scope| {
        for line in lines {
            scope.spawn(move || client(&format!("{silent},{healthy}"), line).success());
        }
    });
    for line in lines.into_iter().chain([save.as_str()]) {
        let error = client(silent, &format!("{line} --command-timeout 100ms")).failure(1);
        assert_contains(&error, &format!("{silent} did not respond within 100ms"));
    }

    // These need no quorum.
    cluster.members[other].kill_process();
    client(healthy, save).success();
    client(healthy, "history k").success();
    client(&format!("{silent},{healthy}"), "du").success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_are_not_utf8_can_be_examined_and_undone() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let at = &member.endpoint();
    printed(ours(at, b"put k\xff' old"));
    printed(ours(at, b"del k\xff'"));
    assert_contains(&printed(ours(at, b"history k\xff'")), "old");
    assert_contains(&printed(ours(at, b"diff k\xff --since-revision 2")), "deleted");
    printed(ours(at, b"du k\xff"));
    let plan = output(&mut ours(at, b"undo k\xff' --to-revision 2 --exclude k\xfe")).success();
    let (_, flags) = plan.rsplit_once("holdfast undo").expect("a command");
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().args(["-c", &format!(r#""$0" undo{flags}"#)]);
    output(shell.arg(holdfast())).success();
    assert_eq!(printed(ours(at, b"get k\xff' --print-value-only")), r"old\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd, curl and other programs"]
async fn provisioned_host_with_tls_and_authentication_needs_no_flags() {
    require!(EtcdVersion::V3_7, "curl", "openssl", "setsid");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.issue("client", "ca", "root");
    let path = |name| certificates.path(name);
    let flags = [
        format!("--cert-file={}", path("server.crt")),
        format!("--key-file={}", path("server.key")),
        format!("--trusted-ca-file={}", path("ca.crt")),
        "--client-cert-auth".to_owned(),
    ];
    let mut own = TlsMember::start(Product::Holdfast, &flags.each_ref().map(String::as_str));
    let foreign = TlsMember::start(Product::Holdfast, &flags.each_ref().map(String::as_str));
    let curl = certificates.curl_tls_args("ca", Some("client"));
    own.request_with_retry(&curl, "/health").await;
    foreign.request_with_retry(&curl, "/health").await;

    // The file that provision renders, with this test's port and directories.
    let golden = "/../provision/tests/golden/prod/tree/etc/holdfast-client.env";
    let golden = fs::read_to_string(format!("{}{golden}", env!("CARGO_MANIFEST_DIR"))).expect("a golden file");
    let file = path("client.env");
    let text = golden
        .replace("https://127.0.0.1:2379", &own.url)
        .replace("/etc/holdfast/pki/", &path(""))
        .replace("/var/lib/holdfast", own.member.dir().data().to_str().expect("text"));
    fs::write(&file, text).expect("written");
    let on_host = |line: &str| {
        let mut command = command(line.split(' '));
        command.env("HOLDFAST_CLIENT_FILE", &file);
        command
    };
    let host = |line: &str| output(&mut on_host(line));
    let setup = r#". "$0"; for line in "user add root:sesame" "user grant-role root root" "user add ann:open" \
        "role add writer" "role grant-permission writer write w" "user grant-role ann writer" "auth enable"; do
        "$1" $line || exit; done"#;
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().args(["-c", setup, &file]);
    output(shell.arg(etcd_program(EtcdVersion::V3_7, "etcdctl"))).success();

    host("put k 1").success();
    let save = format!("snapshot save {}", path("backup"));
    let named = format!("get k --endpoints {}", own.url.trim_start_matches("https://"));
    for line in ["status", "status --cluster", "history k", "du", "level", &save, &named] {
        host(line).success();
    }
    // A user takes precedence over the certificate's name, and needs no permission to read.
    host("put w 1 --user ann:open").success();
    assert_contains(&host("get k --user ann:open").failure(1), "permission denied");
    assert_contains(&host("watch k --user ann:open").failure(1), "permission denied");
    assert_contains(&host("get k --user ann:wrong").failure(1), "authentication failed");

    // The other server would accept the host's certificate, but does not get it.
    let other = format!("put k 1 --endpoints {} --cacert {}", foreign.url, path("ca.crt"));
    assert_contains(&host(&other).failure(1), "nothing was written");
    host(&format!(
        "{other} --cert {} --key {}",
        path("client.crt"),
        path("client.key")
    ))
    .success();
    output(on_host("get k").env("ETCDCTL_ENDPOINTS", &foreign.url)).failure(1);

    // A restart invalidates the token of a watch.
    let watch = Watch::start(on_host("watch k --rev 1 --user root:sesame"));
    assert_eq!(watch.next(3), "PUT k 1");
    own.member.kill_process();
    own.member.launch();
    own.request_with_retry(&curl, "/health").await;

    // The password comes from the terminal, and the value from a pipe.
    let pty = nix::pty::openpty(None, None).expect("a terminal");
    let stream = || pty.slave.try_clone().expect("a descriptor");
    let child = Command::new("setsid")
        .args(["--wait", "--ctty", "sh", "-c", r#"printf 2 | "$0" put k --user root"#])
        .arg(holdfast())
        .env("HOLDFAST_CLIENT_FILE", &file)
        .stdin(stream())
        .stdout(stream())
        .stderr(stream())
        .spawn();
    let _child = Server(child.expect("it can be run"));
    drop(pty.slave);
    let mut terminal = File::from(pty.master);
    read_until(&mut terminal, "Password of root: ");
    terminal.write_all(b"sesame\n").expect("typed");
    assert_eq!(read_until(&mut terminal, "OK"), "\r\nOK");
    assert_eq!(watch.next(3), "PUT k 2");

    assert_contains(&host("check").failure(3), "in use");
    own.member.terminate();
    for line in ["get k", "status", "history k"] {
        assert_contains(&host(line).failure(1), "`systemctl status holdfast`");
    }
    for line in ["check", "hashkv", "inspect database"] {
        host(line).success();
    }
    // It never rewrites the database of the host unless that is named.
    assert_contains(&host("defrag").failure(1), "cannot connect");
    assert_contains(&run(["check"]).failure(2), "--data-dir");
}

#[test]
fn unreadable_key_suggests_sudo() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name| dir.path().join(name);
    let set_mode = |name, mode| {
        fs::set_permissions(path(name), PermissionsExt::from_mode(mode)).expect("a mode");
    };
    fs::write(path("client.key"), "").expect("written");
    set_mode("client.key", 0);
    set_mode("", 0o755);
    let key = path("client.key");
    let endpoint = format!("https://127.0.0.1:{}", free_port());
    let mut get = command(["get", "k", "--endpoints", &endpoint]);
    if nix::unistd::geteuid().is_root() {
        // Root can read every file. The other user may not be able to enter the directory of the binary.
        get = Command::new("/proc/self/fd/0");
        get.stdin(File::open(holdfast()).expect("the binary"))
            .uid(65_534)
            .gid(65_534);
        get.env_clear().args(["get", "k", "--endpoints", &endpoint]);
    }
    let error = output(get.arg("--cert").arg(&key).arg("--key").arg(&key)).failure(2);
    assert_contains(&error, "client.key: permission denied; use sudo");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_tool_prints_json() {
    let mut member = PRODUCTION.start(Product::Holdfast).await;
    let at = member.endpoint();
    client(&at, "put k 1").success();
    let path = |name| member.dir().sibling_path(name).display().to_string();
    let [backup, log, replayed, restored] = ["backup", "archive", "replayed", "restored"].map(path);
    fs::create_dir(&log).expect("a directory");
    let empty_txn = path("txn");
    fs::write(&empty_txn, "\n\n\n").expect("written");
    let data = member.dir().data().display().to_string();
    // Each line has a JSON pointer to a value that must exist. `holdfast check` needs a stopped member.
    let lines = [
        format!("/header/revision put k 2 --endpoints {at}"),
        format!("/kvs/0/value get k --endpoints {at}"),
        format!("/Events/0/kv watch k --rev 2 --endpoints {at}"),
        format!("/succeeded txn --endpoints {at}"),
        format!("/kvs/0/lease lock l --ttl 600 --endpoints {at}"),
        format!("/0/Status/leader status --endpoints {at}"),
        format!("/0/health health --endpoints {at}"),
        format!("/changes/0 history k --endpoints {at}"),
        format!("/changes/0 diff k --since-revision 2 --endpoints {at}"),
        format!(" undo k --to-revision 2 --endpoints {at}"),
        format!(" du --endpoints {at}"),
        format!("/members/0/ID member list --endpoints {at}"),
        format!("/header alarm list --endpoints {at}"),
        format!("/header compact 1 --endpoints {at}"),
        format!("/leases lease list --endpoints {at}"),
        format!("/header user list --endpoints {at}"),
        format!("/header role list --endpoints {at}"),
        format!("/header auth status --endpoints {at}"),
        format!("/0/HashKV endpoint hashkv --endpoints {at}"),
        format!("/took defrag --command-timeout=1m --endpoints {at}"),
        format!(
            " move-leader {:x} --endpoints {at}",
            member.client().status().await.leader
        ),
        format!("/level level --endpoints {at}"),
        format!("/file snapshot save {backup} --endpoints {at}"),
        format!("/deleted del k --endpoints {at}"),
        format!("/hash snapshot status {backup}"),
        format!("/revision snapshot restore {backup} --data-dir {restored}"),
        format!("/revision snapshot replay {backup} --log {log} --until latest --output {replayed}"),
        format!("/changes snapshot history {backup} k --log {log}"),
        "/settings settings".to_owned(),
        format!("/database/revision check --data-dir {data}"),
        format!("/bytes_after defrag --data-dir {data}"),
        format!("/hash hashkv --data-dir {data}"),
        format!("/buckets/0/name inspect --data-dir {data} database"),
        format!("/revision inspect --data-dir {data} revision"),
        format!("/lines/0 inspect --data-dir {data} page 0"),
        format!("/pairs/0/key inspect --data-dir {data} bucket key"),
        format!("/records/0/type inspect --data-dir {data} log"),
        format!("/snapshots inspect --data-dir {data} snapshots"),
    ];
    let help = run(["--help"]).success();
    let mut untested: Vec<_> = help
        .lines()
        .skip_while(|line| *line != "Tools:")
        .skip(1)
        .map_while(|line| line.split_whitespace().next())
        .collect();
    assert!(untested.len() > 10, "{help}");
    for line in &lines {
        let (pointer, line) = line.split_once(' ').expect("a pointer");
        let tool = line.split(' ').next().expect("a tool");
        untested.retain(|name| *name != tool);
        if tool == "check" {
            member.terminate();
        }
        let mut command = command(line.split(' ').chain(["--json"]));
        command.stdin(File::open(&empty_txn).expect("a file"));
        let text = if tool == "watch" || tool == "lock" {
            Watch::start(command).next(1).replace(r#"\""#, "\"")
        } else {
            output(&mut command).success()
        };
        let json: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{line}: {text}"));
        assert!(json.pointer(pointer).is_some(), "{line}: {text}");
    }
    assert_eq!(untested, [""; 0]);
}

#[test]
fn endless_standard_input_is_refused() {
    for line in ["put key", "txn"] {
        let mut command = ours(&format!("127.0.0.1:{}", free_port()), line);
        let result = command
            .stdin(File::open("/dev/zero").expect("opened"))
            .output()
            .expect("it runs");
        assert_contains(&String::from_utf8_lossy(&result.stderr), "more than 64 MiB");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_fails_if_any_endpoint_is_down_or_has_an_alarm() {
    let member = PRODUCTION
        .start_with(Product::Holdfast, &["--quota-backend-bytes=1048576"])
        .await;
    let url = member.url();
    let healthy = printed(ours(&url, "endpoint health"));
    assert_contains(&healthy, &format!("{url} is healthy"));
    assert_contains(&printed(ours(&url, "health --cluster -w table")), "true");
    let both = format!("{url},127.0.0.1:{}", free_port());
    let result = ours(&both, "health --json").output().expect("it runs");
    let rows: Value = serde_json::from_slice(&result.stdout).expect("JSON");
    assert_eq!([&rows[0]["health"], &rows[1]["health"]], [true, false]);
    assert_eq!(result.status.code(), Some(1));

    let writer = member.client();
    while writer.put("key", vec![b'v'; 500_000]).await.is_ok() {}
    let result = ours(&url, "health").output().expect("it runs");
    assert_contains(&String::from_utf8_lossy(&result.stderr), "NOSPACE");
    assert_eq!(result.status.code(), Some(1));
}
