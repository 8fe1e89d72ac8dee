//! Tests of `holdfast snapshot save`.

use std::fs;
use std::path::Path;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::etcdctl::{etcdctl, etcdutl};
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{command, run};
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use super::{FIXTURE, mode, path_str, save, status_like_etcdutl, write};
use crate::tls::Certificates;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and openssl"]
async fn snapshot_save_supports_tls_and_password() {
    require!(EtcdVersion::reference(), "openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.issue("client", "ca", "somebody");
    let (cert, key) = (certificates.path("server.crt"), certificates.path("server.key"));
    let ca = certificates.path("ca.crt");
    let url = format!("https://127.0.0.1:{}", free_port());
    let flags = [
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
        "--cert-file",
        &cert,
        "--key-file",
        &key,
        "--client-cert-auth",
        "--trusted-ca-file",
        &ca,
    ];
    let member = FIXTURE.spawn(Product::subject(), MemberDir::new(), &flags);
    let own = certificates.curl_tls_args("ca", Some("client"));
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let endpoint = url.trim_start_matches("https://");
    let control = |arguments: &[&str]| etcdctl(EtcdVersion::reference(), &url, own.iter().chain(arguments));
    control(&["--dial-timeout=20s", "--command-timeout=30s", "put", "k", "v"]);
    control(&["user", "add", "root:secret"]);
    control(&["user", "grant-role", "root", "root"]);
    control(&["auth", "enable"]);

    let target = member.dir().sibling_path("backup");
    let target = path_str(&target);
    let save = |flags: &[&str]| {
        let arguments = ["snapshot", "save", target, "--endpoints", endpoint];
        run(arguments.iter().chain(flags))
    };
    let with = |more: &[&'static str]| [&own[..], more].concat();
    for (flags, expected) in [
        // The certificate names an unknown user.
        (with(&[]), "user name not found"),
        (with(&["--user=root:wrong"]), "authentication failed"),
        (vec![own[0], own[1]], "failed to"),
        (Vec::new(), "if it serves https, use https://HOST:PORT"),
    ] {
        let error = save(&flags).failure(1);
        // Without a certificate, either the handshake or the first call fails.
        let lost = expected == "failed to" && error.contains("cannot connect to a member");
        assert!(lost || error.contains(expected), "{flags:?}: {error}");
        assert!(!Path::new(target).exists());
    }
    save(&with(&["--user=root"])).failure(2);
    save(&with(&["--user", "root:secret"])).success();
    save(&with(&["--user=root", "--password=secret"])).success();
    let output = status_like_etcdutl(&["snapshot", "status", target]);
    // From 3.6 on, etcd's tool also prints the cluster version.
    let theirs = etcdutl(["snapshot", "status", target]);
    assert!(output.starts_with(theirs.trim_end()), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn offline_backup_matches_online_backup() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    write(&member.client(), 7).await;
    let running = save(&member).await;
    let busy = member.dir().data();
    let target = member.dir().sibling_path("stopped");
    let copy = |data: &Path| {
        let target = path_str(&target).to_owned();
        run(["snapshot", "save", &target, "--data-dir", path_str(data)])
    };
    let error = copy(&busy).failure(3);
    assert_contains(&error, "is in use by another process; stop the server");
    assert!(!target.exists());
    let dir = member.stop();
    copy(&dir.data()).success();
    let status = |path: &str| run(["snapshot", "status", path]).success();
    assert_eq!(status(path_str(&target)), status(&running));
    assert_eq!(mode(&target), 0o600);
    etcdutl([
        "snapshot",
        "restore",
        path_str(&target),
        "--data-dir",
        path_str(&dir.sibling_path("theirs")),
    ]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_save_rejects_bad_endpoints() {
    let dir = MemberDir::new();
    let target = dir.sibling_path("backup");
    let save = |endpoints: &str| {
        let target = path_str(&target).to_owned();
        run(["snapshot", "save", &target, "--endpoints", endpoints])
    };
    let nobody = format!("127.0.0.1:{}", free_port());
    let error = save(&nobody).failure(1);
    assert_contains(&error, "set --endpoints to a running one");
    let error = save("127.0.0.1:1,127.0.0.1:2").failure(2);
    assert_contains(&error, "a snapshot comes from a single member");
    assert_contains(&error, "ETCDCTL_ENDPOINTS");
    assert!(!target.exists());
    assert!(!dir.sibling_path("backup.part").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_save_streams_to_pipes_and_devices() {
    let member = FIXTURE.start(Product::subject()).await;
    write(&member.client(), 20).await;
    let endpoint = member.endpoint();
    let save = |target: &str| command(["snapshot", "save", target, "--endpoints", &endpoint]);
    let dir = MemberDir::new();
    let backup = dir.sibling_path("received");
    let assert_valid = || run(["snapshot", "status", path_str(&backup)]).success();

    // Nothing else is printed to this file.
    let printed = save("/dev/stdout").output().expect("it can be run");
    assert!(printed.status.success(), "{printed:?}");
    fs::write(&backup, printed.stdout).expect("a file");
    assert_valid();
    let file = fs::File::create(&backup).expect("a file");
    let ended = save("/dev/stdout").stdout(file).status();
    assert!(ended.expect("it can be run").success());
    assert_valid();

    let pipe = dir.sibling_path("pipe");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    let mut writer = save(path_str(&pipe)).spawn().expect("it can be run");
    fs::write(&backup, fs::read(&pipe).expect("what was written")).expect("a file");
    assert!(writer.wait().expect("the exit status of a child").success());
    assert_valid();
    assert!(!dir.sibling_path("pipe.part").exists());

    let ended = save("/dev/null").status().expect("it can be run");
    assert!(ended.success());
    let ended = save("/dev/full").output().expect("it can be run");
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    for device in ["/dev/null", "/dev/full"] {
        assert!(!fs::metadata(device).expect("a device").is_file());
    }
    let error = run([
        "snapshot",
        "save",
        path_str(&dir.sibling_path("")),
        "--endpoints",
        &endpoint,
    ]);
    assert!(error.failure(2).contains("is a directory; specify a file in it"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_out_selects_json() {
    let member = FIXTURE.start(Product::subject()).await;
    let (target, endpoint) = (member.dir().sibling_path("backup"), member.endpoint());
    let save = |format| {
        run([
            "snapshot",
            "save",
            path_str(&target),
            "--endpoints",
            &endpoint,
            "-w",
            format,
        ])
        .success()
    };
    let printed: serde_json::Value = serde_json::from_str(&save("json")).expect("JSON");
    assert_eq!(printed["file"], path_str(&target));
    assert_contains(&save("table"), "Snapshot saved at");
}
