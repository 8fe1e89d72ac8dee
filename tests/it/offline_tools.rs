//! The offline tools: backups, checks, defragmentation and hashes. etcd and its tools must read their output, and vice
//! versa.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::etcdctl::{etcdctl, etcdutl};
use holdfast_tests::member::{Member, Product, free_port};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{CommandOutput, command, run};
use holdfast_tests::rng::Rng;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use holdfast_tests::watch_session::{WatchSession, watch};
use proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, MemberListRequest, PutRequest,
    RangeRequest,
};
use proto::mvccpb::KeyValue;

use crate::tls::Certificates;

const ETCD_3_5: Product = Product::Etcd(EtcdVersion::V3_5);
/// The `--bump-revision` value that Kubernetes operators commonly use for a restore.
const BUMP: i64 = 1_000_000_000;

fn path_str(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}

// ---- Backups move between the products.

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_taken_under_load_restores_with_etcdutl() {
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    write(&client, 1).await;
    let (backup, revision, before) = save_under_writes(&member).await;

    let restored = MemberDir::new();
    let data = restored.data();
    etcdutl([
        "snapshot",
        "restore",
        &backup,
        "--data-dir",
        path_str(&data),
    ]);
    let etcd = Member::start_on(ETCD_3_5, restored, &[]).await;
    let found = etcd.client().all_keys().await;
    assert_eq!(found.header.expect("a header").revision, revision);
    assert_eq!(found.kvs, before);
}

/// etcd's tools leave the members of the old cluster in the database, or in its record of the voting members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_restored_by_etcd_tools_survives_restarts() {
    for (version, tool) in [
        (EtcdVersion::V3_5, "etcdutl"),
        (EtcdVersion::V3_4, "etcdctl"),
    ] {
        let member = Member::start(Product::Etcd(version)).await;
        member.client().put("before", "x").await.expect("a put");
        let backup = save(&member).await;
        let mut dir = MemberDir::new();
        let restored = std::process::Command::new(etcd_program(version, tool))
            .env("ETCDCTL_API", "3")
            .args(["snapshot", "restore", &backup, "--data-dir"])
            .arg(dir.data())
            .args(["--initial-cluster-token", "another"])
            .output()
            .expect("it runs");
        assert!(restored.status.success(), "{restored:?}");
        run(["check", "--data-dir", path_str(&dir.data())]).success();
        for start in 0..3 {
            let mut ours = Member::start_on(Product::subject(), dir, &[]).await;
            let client = ours.client();
            client
                .put(format!("start {start}"), "x")
                .await
                .expect("a put");
            assert_eq!(client.value_of("before").await, Some("x".into()));
            let list = MemberListRequest { linearizable: true };
            let listed = client.cluster.clone().member_list(list).await;
            assert_eq!(listed.expect("a list").into_inner().members.len(), 1);
            ours.terminate();
            dir = ours.into_dir();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_etcd_backup_is_served_by_both_products() {
    for version in [EtcdVersion::V3_5, EtcdVersion::V3_4] {
        backup_of_etcd(Product::Etcd(version)).await;
    }
}

async fn backup_of_etcd(etcd: Product) {
    let member = Member::start(etcd).await;
    write(&member.client(), 2).await;
    let (backup, revision, before) = save_under_writes(&member).await;

    let restored = restore(&backup, &[]);
    run(["check", "--data-dir", path_str(&restored.data())]).success();
    let mut hashes = Vec::new();
    for product in [Product::subject(), ETCD_3_5] {
        let served = Member::start_on(product, restored.copy(), &[]).await;
        let client = served.client();
        let found = client.all_keys().await;
        assert_eq!(
            found.header.expect("a header").revision,
            revision,
            "{product:?}"
        );
        assert_eq!(found.kvs, before, "{product:?}");
        let hash = client.hash_kv(0).await;
        hashes.push((hash.hash, hash.compact_revision));
        // The restored member accepts writes, and keeps them after a restart.
        client.put("after", "restoring").await.expect("a put");
        let again = Member::start_on(product, served.kill(), &[]).await;
        let found = again.client().all_keys().await;
        assert_eq!(found.header.expect("a header").revision, revision + 1);
    }
    assert_eq!(hashes[0], hashes[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_output_matches_etcdutl() {
    let member = Member::start(Product::subject()).await;
    write(&member.client(), 3).await;
    let backup = save(&member).await;
    let several = "--initial-cluster=\
        b=http://10.0.0.2:2380,a=http://10.0.0.1:2380,c=http://10.0.0.3:1,b=http://10.0.0.2:2";
    let cases: [&[&str]; 3] = [
        &[],
        &[
            several,
            "--name=b",
            "--initial-advertise-peer-urls=http://10.0.0.2:2,http://10.0.0.2:2380",
            "--initial-cluster-token=another",
        ],
        &["--bump-revision=50", "--mark-compacted"],
    ];
    for flags in cases {
        let ours = restore(&backup, flags);
        let theirs = MemberDir::new();
        let data = theirs.data();
        let restore = [
            "snapshot",
            "restore",
            &backup,
            "--data-dir",
            path_str(&data),
        ];
        etcdutl(restore.iter().chain(flags));
        for dir in [&ours, &theirs] {
            run(["check", "--data-dir", path_str(&dir.data())]).success();
        }
        let inspect = |dir: &MemberDir, what: &[&str]| {
            let data = dir.data();
            let arguments = ["inspect", "--data-dir", path_str(&data)];
            run(arguments.iter().chain(what)).success()
        };
        for bucket in ["key", "lease", "members", "members_removed", "cluster"] {
            let what = ["bucket", bucket, "--limit=10000"];
            assert_eq!(inspect(&ours, &what), inspect(&theirs, &what), "{flags:?}");
        }
        assert_eq!(
            inspect(&ours, &["log"]),
            inspect(&theirs, &["log"]),
            "{flags:?}"
        );
        // All other metadata is the same; etcd's tool leaves the voting members of the old cluster in the database.
        let meta = |dir| {
            let lines = inspect(dir, &["bucket", "meta"]);
            let lines = lines.lines().filter(|line| !line.starts_with("confState"));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(meta(&ours), meta(&theirs), "{flags:?}");
        let names = |dir: &MemberDir| -> Vec<_> {
            let data = dir.data();
            let paths = dir.contents().into_keys();
            let relative = paths.map(|path| path.strip_prefix(&data).expect("inside").to_owned());
            relative.collect()
        };
        assert_eq!(names(&ours), names(&theirs), "{flags:?}");
        let sizes = |dir: &MemberDir| {
            let segments = dir.segments();
            segments.iter().map(|path| size(path)).collect::<Vec<_>>()
        };
        assert_eq!(sizes(&ours), sizes(&theirs));
        assert_eq!(mode(&ours.data()), 0o700);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_cluster_starts_from_our_restore() {
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    write(&client, 4).await;
    let backup = save(&member).await;
    let before = client.all_keys().await;

    let names = ["a", "b", "c"];
    let urls = names.map(|_| format!("http://127.0.0.1:{}", free_port()));
    let cluster: Vec<String> = names
        .iter()
        .zip(&urls)
        .map(|(n, u)| format!("{n}={u}"))
        .collect();
    let cluster = cluster.join(",");
    let mut members: Vec<Member> = Vec::new();
    for (name, url) in names.iter().zip(&urls) {
        let dir = restore(
            &backup,
            &[
                "--name",
                name,
                "--initial-cluster",
                &cluster,
                "--initial-advertise-peer-urls",
                url,
            ],
        );
        let flags = ["--name", name, "--listen-peer-urls", url];
        let more = [
            "--initial-advertise-peer-urls",
            url,
            "--initial-cluster",
            &cluster,
        ];
        members.push(Member::spawn(ETCD_3_5, dir, &[flags, more].concat()));
    }
    for member in &mut members {
        member.wait_until_ready().await;
    }
    members[0]
        .client()
        .put("new", "cluster")
        .await
        .expect("a put");
    for member in &members {
        let found = member.client().all_keys().await;
        assert_eq!(found.count, before.count + 1);
        let request = MemberListRequest::default();
        let listed = member.client().cluster.member_list(request).await;
        let listed = listed.expect("members").into_inner().members;
        let listed: Vec<&str> = listed.iter().map(|member| &member.name[..]).collect();
        let mut sorted = listed.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, names, "{listed:?}");
    }
    let hash = members[0].client().hash_kv(0).await.hash;
    assert_eq!(members[2].client().hash_kv(0).await.hash, hash);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bumped_revision_cancels_old_watches() {
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    write(&client, 5).await;
    let backup = save(&member).await;
    let old = client.all_keys().await;
    let old_revision = old.header.expect("a header").revision;

    let bump = BUMP.to_string();
    let restored = restore(&backup, &["--mark-compacted", "--bump-revision", &bump]);
    let mut hashes = Vec::new();
    for product in [Product::subject(), ETCD_3_5] {
        let served = Member::start_on(product, restored.copy(), &[]).await;
        let client = served.client();
        let found = client.all_keys().await;
        let revision = found.header.expect("a header").revision;
        assert_eq!(revision, old_revision + BUMP, "{product:?}");
        assert_eq!(found.kvs, old.kvs, "{product:?}");
        for from in [2, old_revision, old_revision + BUMP - 1] {
            let mut watching = WatchSession::open(&client, watch("key/", "key0", from)).await;
            let mut response = watching.next().await;
            if !response.canceled {
                response = watching.next().await;
            }
            assert!(response.canceled, "{product:?} from {from}: {response:?}");
            assert_eq!(
                response.compact_revision,
                old_revision + BUMP,
                "{product:?}"
            );
        }
        let put = client.put("next", "one").await.expect("a put");
        assert_eq!(
            put.header.expect("a header").revision,
            old_revision + BUMP + 1
        );
        let hash = client.hash_kv(0).await;
        hashes.push((hash.hash, hash.compact_revision));
        let stopped = served.stop();
        let data = stopped.data();
        run(["check", "--data-dir", path_str(&data)]).success();
        let response = run(["hashkv", "--data-dir", path_str(&data)]).success();
        let (hash, compacted) = hashes[hashes.len() - 1];
        let at = old_revision + BUMP + 1;
        assert_eq!(
            response,
            format!("{hash}, {at}, {compacted}\n"),
            "{product:?}"
        );
    }
    assert_eq!(hashes[0], hashes[1]);

    for flags in [
        &["--bump-revision=5"][..],
        &["--mark-compacted"],
        &["--mark-compacted", "--bump-revision=9223372036854775807"],
        &["--mark-compacted", "--bump-revision=18446744073709551615"],
    ] {
        let dir = MemberDir::new();
        let error = try_restore(&backup, &dir.data(), flags).failure(2);
        assert!(error.contains("--bump-revision"), "{error}");
        assert!(!dir.data().exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_supports_separate_wal_dir() {
    let member = Member::start(Product::subject()).await;
    write(&member.client(), 6).await;
    let before = member.client().all_keys().await;
    let backup = save(&member).await;
    for product in [Product::subject(), ETCD_3_5] {
        let dir = MemberDir::new();
        let wal = dir.sibling_path("logs/of/this");
        let flags = ["--wal-dir", path_str(&wal)];
        try_restore(&backup, &dir.data(), &flags).success();
        let data = dir.data();
        assert!(!data.join("member/wal").exists());
        run([
            "check",
            "--data-dir",
            path_str(&data),
            "--wal-dir",
            path_str(&wal),
        ])
        .success();
        let wal = path_str(&wal).to_owned();
        let served = Member::start_on(product, dir, &["--wal-dir", &wal]).await;
        assert_eq!(
            served.client().all_keys().await.kvs,
            before.kvs,
            "{product:?}"
        );
    }
}

// ---- snapshot save

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_save_supports_tls_and_password() {
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    certificates.issue("client", "ca", "somebody");
    let (cert, key) = (
        certificates.path("server.crt"),
        certificates.path("server.key"),
    );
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
    let member = Member::spawn(Product::subject(), MemberDir::new(), &flags);
    let own = certificates.curl_tls_args("ca", Some("client"));
    let own: Vec<&str> = own.iter().map(String::as_str).collect();
    let endpoint = url.trim_start_matches("https://");
    let control =
        |arguments: &[&str]| etcdctl(EtcdVersion::V3_5, &url, own.iter().chain(arguments));
    control(&[
        "--dial-timeout=20s",
        "--command-timeout=30s",
        "put",
        "k",
        "v",
    ]);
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
    let output = run(["snapshot", "status", target]).success();
    // From 3.6 on, etcd's tool also prints the cluster version.
    let theirs = etcdutl(["snapshot", "status", target]);
    assert!(output.starts_with(theirs.trim_end()), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_backup_matches_online_backup() {
    let member = Member::start(Product::subject()).await;
    write(&member.client(), 7).await;
    let running = save(&member).await;
    let busy = member.dir().data();
    let target = member.dir().sibling_path("stopped");
    let copy = |data: &Path| {
        let target = path_str(&target).to_owned();
        run(["snapshot", "save", &target, "--data-dir", path_str(data)])
    };
    let error = copy(&busy).failure(3);
    assert!(
        error.contains("is in use by another process; stop the server"),
        "{error}"
    );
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
    assert!(
        error.contains("set --endpoints to a running one"),
        "{error}"
    );
    let error = save("127.0.0.1:1,127.0.0.1:2").failure(2);
    assert!(
        error.contains("a snapshot comes from a single member"),
        "{error}"
    );
    assert!(!target.exists());
    assert!(!dir.sibling_path("backup.part").exists());
}

// ---- snapshot status and hashkv

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_status_matches_etcdutl_in_all_formats() {
    let member = Member::start(Product::subject()).await;
    let fresh = save(&member).await;
    write(&member.client(), 8).await;
    let backup = save(&member).await;
    let etcd = Member::start(ETCD_3_5).await;
    write(&etcd.client(), 9).await;
    let theirs = save(&etcd).await;
    // Columns with even and odd widths.
    let bumped = |amount: &str| {
        let flags = ["--mark-compacted", "--bump-revision", amount];
        restore(&backup, &flags).keep_database()
    };
    let long = bumped("1000000000");
    let longer = bumped("10000000000000");
    let stopped = member.stop().keep_database();
    let files = [&fresh, &backup, &theirs, &long.1, &longer.1, &stopped.1];
    for file in files {
        for form in ["simple", "json", "table", "fields"] {
            let arguments = ["snapshot", "status", file, "--write-out", form];
            let [ours, theirs] = [run(arguments).success(), etcdutl(arguments)];
            assert_eq!(with_plain_lines(&ours), theirs, "{file} as {form}");
        }
    }
}

/// etcd draws tables with lines since 3.7, as Holdfast does, and with plain characters before.
fn with_plain_lines(text: &str) -> String {
    let plain = |letter| match letter {
        '─' => '-',
        '│' => '|',
        '┌' | '┬' | '┐' | '├' | '┼' | '┤' | '└' | '┴' | '┘' => '+',
        other => other,
    };
    text.chars().map(plain).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_hashkv_matches_online_hashkv() {
    for product in [Product::subject(), ETCD_3_5] {
        let member = Member::start(product).await;
        let client = member.client();
        write(&client, 10).await;
        let newest = client.all_keys().await.header.expect("a header").revision;
        let compacted = client.hash_kv(0).await.compact_revision;
        assert!(compacted > 0);
        let mut responses = Vec::new();
        for revision in [0, newest, newest - 1, newest - 20, compacted + 1] {
            responses.push((revision, client.hash_kv(revision).await));
        }
        let backup = save(&member).await;
        let dir = member.stop();
        let data = dir.data();
        let of_backup = run(["hashkv", &backup]).success();
        assert_eq!(
            of_backup,
            run(["hashkv", "--data-dir", path_str(&data)]).success()
        );
        run(["hashkv"]).failure(2);
        let hash = |revision: i64, form: &str| {
            let revision = revision.to_string();
            let data = path_str(&data);
            run(["hashkv", "--data-dir", data, "--rev", &revision, "-w", form])
        };
        for (revision, response) in responses {
            // etcd 3.5 does not print the revision of the hash.
            let at = if revision == 0 { newest } else { revision };
            let hash_of = response.hash;
            let printed = hash(revision, "simple").success();
            assert_eq!(
                printed,
                format!("{hash_of}, {at}, {compacted}\n"),
                "{product:?}"
            );
            let printed = hash(revision, "json").success();
            let json = format!(
                "{{\"hash\":{hash_of},\"hashRevision\":{at},\"compactRevision\":{compacted}}}\n"
            );
            assert_eq!(printed, json);
        }
        for (revision, expected) in [
            (newest + 1, "future revision"),
            (compacted - 1, "has been compacted"),
            (-1, "expected a revision"),
        ] {
            let error = hash(revision, "simple");
            let error = if revision < 0 {
                run(["hashkv", "--data-dir", path_str(&data), "--rev=-1"]).failure(2)
            } else {
                error.failure(2)
            };
            assert!(error.contains(expected), "{error}");
        }
    }
}

// ---- Damaged backups and invalid arguments

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_backup_is_rejected_without_leftovers() {
    const DAMAGED: &str = "is damaged or truncated: its SHA-256 is";
    const TRUNCATED: &str = "has no hash at its end";
    let member = Member::start(Product::subject()).await;
    write(&member.client(), 11).await;
    let backup = fs::read(save(&member).await).expect("a backup");
    let dir = member.dir();
    let path = dir.sibling_path("damaged");
    let length = backup.len();
    let check = |bytes: &[u8], expected: &str| {
        fs::write(&path, bytes).expect("a file");
        let data = dir.sibling_path("restored");
        let error = try_restore(path_str(&path), &data, &[]).failure(3);
        assert!(error.contains(path_str(&path)), "{error}");
        assert!(error.contains(expected), "{error}");
        assert!(
            error.contains("save a new backup with `holdfast snapshot save`"),
            "{error}"
        );
        let left: Vec<_> = fs::read_dir(dir.sibling_path("."))
            .expect("a directory")
            .filter_map(|entry| entry.expect("a name").file_name().into_string().ok())
            .filter(|name| name.starts_with("restored"))
            .collect();
        assert_eq!(left, Vec::<String>::new());
        if expected == DAMAGED {
            let error = run(["snapshot", "status", path_str(&path)]).failure(3);
            assert!(error.contains(expected), "{error}");
        }
    };
    for size in [
        0,
        1,
        511,
        4096,
        length / 2 / 4096 * 4096,
        length - 32,
        length - 1,
    ] {
        check(&backup[..size], TRUNCATED);
    }
    for size in [32, 544, length - 512, length - 4096] {
        check(&backup[..size], DAMAGED);
    }
    for at in [
        0,
        20,
        4096,
        length / 2,
        length - 33,
        length - 32,
        length - 1,
    ] {
        let mut flipped = backup.clone();
        flipped[at] ^= 4;
        check(&flipped, DAMAGED);
    }
    let mut longer = backup.clone();
    longer.extend_from_slice(&[0; 512]);
    check(&longer, DAMAGED);
    // A damaged file that the hash does not cover is detected by its number of pages.
    for size in [4096, length / 2 / 4096 * 4096] {
        fs::write(&path, &backup[..size]).expect("a file");
        let data = dir.sibling_path("restored");
        let error = try_restore(path_str(&path), &data, &["--skip-hash-check"]).failure(3);
        assert!(error.contains("pages, but it has"), "{error}");
        let error = run(["snapshot", "status", path_str(&path)]).failure(3);
        assert!(error.contains("pages, but it has"), "{error}");
        assert!(!data.exists());
    }
    fs::write(&path, &backup[..length - 32]).expect("a file");
    try_restore(
        path_str(&path),
        &dir.sibling_path("restored"),
        &["--skip-hash-check"],
    )
    .success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_never_overwrites_existing_data() {
    let member = Member::start(Product::subject()).await;
    write(&member.client(), 12).await;
    let backup = save(&member).await;
    let dir = member.stop();
    let contents = dir.contents();
    let error = try_restore(&backup, &dir.data(), &[]).failure(1);
    assert!(
        error.contains("is not empty: it contains member"),
        "{error}"
    );
    let wal = dir.data().join("member/wal");
    let fresh = dir.sibling_path("fresh");
    let error = try_restore(&backup, &fresh, &["--wal-dir", path_str(&wal)]).failure(1);
    assert!(error.contains("wal is not empty"), "{error}");
    assert!(!fresh.exists());
    assert_eq!(dir.contents(), contents);

    // An empty directory is accepted, because mounting creates one.
    fs::create_dir(&fresh).expect("a directory");
    try_restore(&backup, &fresh, &[]).success();

    for (flags, expected) in [
        (&["--name=x"][..], "add x=URL to --initial-cluster"),
        (
            &["--initial-cluster=default=http://a:1"],
            "missing from --initial-advertise-peer-urls",
        ),
        (&["--initial-cluster=http://a:1"], "http"),
        (&["--initial-advertise-peer-urls=a"], "URL scheme must be"),
    ] {
        let other = dir.sibling_path("other");
        let error = try_restore(&backup, &other, flags).failure(2);
        assert!(error.contains(expected), "{error}");
        assert!(!other.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn save_and_restore_are_atomic_when_killed() {
    const KILLS: u32 = 16;
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    for number in 0..12 {
        let value = vec![number; 1 << 20];
        client
            .put(format!("large/{number}"), value)
            .await
            .expect("a put");
    }
    let backup = save(&member).await;
    let dir = MemberDir::new();
    let data = dir.data();

    let restore = [
        "snapshot",
        "restore",
        &backup,
        "--data-dir",
        path_str(&data),
    ];
    let whole = measure_duration(&restore);
    fs::remove_dir_all(&data).expect("it was made");
    let mut interrupted = 0;
    for part in 0..KILLS {
        kill_after(&restore, whole * part / KILLS);
        interrupted += u32::from(dir.sibling_path("data.restoring").exists());
        if data.exists() {
            run(["check", "--data-dir", path_str(&data)]).success();
            fs::remove_dir_all(&data).expect("it can be removed");
        }
    }
    assert!(interrupted > 0, "no kill interrupted a restore");
    run(restore).success();
    assert!(!dir.sibling_path("data.restoring").exists());
    assert!(!dir.sibling_path("data.restoring.tmp").exists());
    run(["check", "--data-dir", path_str(&data)]).success();

    let target = dir.sibling_path("backup");
    let endpoint = member.endpoint();
    let save = [
        "snapshot",
        "save",
        path_str(&target),
        "--endpoints",
        &endpoint,
    ];
    let whole = measure_duration(&save);
    fs::write(&target, "the one before").expect("a file");
    let mut interrupted = 0;
    for part in 0..KILLS {
        kill_after(&save, whole * part / KILLS);
        interrupted += u32::from(dir.sibling_path("backup.part").exists());
        let found = fs::read(&target).expect("the old or the new backup");
        if found != b"the one before" {
            run(["snapshot", "status", path_str(&target)]).success();
            fs::write(&target, "the one before").expect("a file");
        }
    }
    assert!(interrupted > 0, "no kill interrupted a save");
    run(save).success();
    assert!(!dir.sibling_path("backup.part").exists());
    run(["snapshot", "status", path_str(&target)]).success();
}

// ---- check

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_accepts_data_dirs_of_all_products() {
    for product in [
        Product::subject(),
        ETCD_3_5,
        Product::Etcd(EtcdVersion::V3_4),
    ] {
        let flags = ["--snapshot-count", "100"];
        let member = Member::start_on(product, MemberDir::new(), &flags).await;
        write(&member.client(), 13).await;
        let data = member.dir().data();
        let error = run(["check", "--data-dir", path_str(&data)]).failure(3);
        assert!(
            error.contains("in use by another process; stop the server"),
            "{error}"
        );
        let dir = member.kill();
        let contents = dir.contents();
        let output = run(["check", "--data-dir", path_str(&data)]).success();
        assert!(output.contains("is sound"), "{output}");
        assert_eq!(dir.contents(), contents, "{product:?}");
        let again = Member::start_on(product, dir, &[]).await;
        let newest = again.client().all_keys().await;
        let dir = again.stop();
        let output = run(["check", "--data-dir", path_str(&dir.data())]).success();
        let expected = [
            format!("{} exist,", newest.count),
            format!("revision {},", newest.header.expect("a header").revision),
        ];
        for expected in expected {
            assert!(output.contains(&expected), "{expected} in {output}");
        }
    }
    let nothing = MemberDir::new();
    let error = run(["check", "--data-dir", path_str(&nothing.data())]).failure(1);
    assert!(error.contains("contains no member data"), "{error}");
}

/// Every corruption must be detected and reported with its file, its page or offset, and its key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_file_and_location_of_corruption() {
    let flags = ["--snapshot-count", "150"];
    let member = Member::start_on(Product::subject(), MemberDir::new(), &flags).await;
    let client = member.client();
    write(&client, 14).await;
    let grant = LeaseGrantRequest { ttl: 1_000, id: 77 };
    client
        .lease
        .clone()
        .lease_grant(grant)
        .await
        .expect("a lease");
    let put = PutRequest {
        key: "leased/needle".into(),
        value: "v".into(),
        lease: 77,
        ..Default::default()
    };
    client.kv.clone().put(put).await.expect("a put");
    let revision = client.all_keys().await.header.expect("a header").revision;
    let has_snapshot = || {
        let names = fs::read_dir(member.dir().data().join("member/snap")).expect("a directory");
        let mut names = names.map(|entry| entry.expect("a name").path());
        names.any(|path| {
            path.extension()
                .is_some_and(|extension| extension == "snap")
        })
    };
    while !has_snapshot() {
        client.put("one", "more").await.expect("a put");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let dir = member.stop();
    let data = dir.data();
    let database = dir.database();
    let contents = dir.contents();
    let check = || run(["check", "--data-dir", path_str(&data)]);
    check().success();

    // Pages: corrupts each field of the header and of an element, in every page in use.
    let mut pages = 0;
    let bytes = fs::read(&database).expect("a database");
    for (number, kind) in pages_in_use(&data, bytes.len() / 4096) {
        let page = number * 4096;
        // The position and length of a key, or the number of a child page.
        let element: &[usize] = if kind == "leaf" { &[20, 24] } else { &[29] };
        for at in [0, 8, 12].into_iter().chain(element.iter().copied()) {
            let output = with_flip(&database, page + at, 0x40, check);
            assert_eq!(output.code, 3, "{number} {kind} + {at}: {}", output.stdout);
            let error = output.failure(3);
            assert!(error.contains(path_str(&database)), "{error}");
            assert!(error.contains("page "), "{number} {kind} + {at}: {error}");
            // A wrong number of overflow pages is reported for the first page that belongs to something else.
            if at < 12 {
                let named = format!("page {number}");
                assert!(error.contains(&named), "{number} {kind} + {at}: {error}");
            }
        }
        pages += 1;
    }
    assert!(pages > 5, "only {pages} pages");
    for (at, page) in [
        (16, "page 0"),
        (4096 + 50, "page 1"),
        (3, "page 0"),
        (4096 + 8, "page 1"),
    ] {
        let error = with_flip(&database, at, 1, check).failure(3);
        assert!(
            error.contains(path_str(&database)) && error.contains(page),
            "{error}"
        );
    }
    for size in [0, 100, 4096, 3 * 4096] {
        let error = with_size(&database, size, check).failure(3);
        assert!(error.contains(path_str(&database)), "{error}");
    }

    // Records: one with a wrong revision, one with a missing lease.
    let key = b"leased/needle";
    let after_key = |bytes: &[u8], back: &[u8]| -> Vec<usize> {
        let offsets = bytes.windows(key.len()).enumerate();
        let offsets = offsets.filter(|(_, window)| window == key);
        let offsets = offsets.map(|(at, _)| at + key.len());
        let tail = |at: &usize| {
            bytes[*at..*at + 30]
                .windows(back.len())
                .position(|w| w == back)
        };
        offsets
            .filter_map(|at| Some(at + tail(&at)? + back.len() - 1))
            .collect()
    };
    let mut varint = vec![0x18];
    let mut rest = revision as u64;
    while rest >= 0x80 {
        varint.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    varint.push(rest as u8);
    for (back, expected) in [
        (&varint[..], "its mod revision is"),
        (
            &[0x30, 77],
            "it is attached to lease 4c, which does not exist",
        ),
    ] {
        let offsets = after_key(&bytes, back);
        assert!(!offsets.is_empty(), "{back:02x?}");
        let error = with_flips(&database, &offsets, 1, check).failure(3);
        let named = format!("bucket key, revision {revision}_0 of key \"leased/needle\": ");
        for expected in [path_str(&database), "page ", &named, expected] {
            assert!(error.contains(expected), "{expected} in {error}");
        }
    }

    // The log: the value of a put, and the head of a record.
    let segment = dir.segments().pop().expect("a segment");
    let log = fs::read(&segment).expect("a log");
    let value = log.windows(key.len()).position(|window| window == key);
    let value = value.expect("the log contains the put");
    for at in [value, 9, 24, 60] {
        let error = with_flip(&segment, at, 0x10, check).failure(3);
        assert!(error.contains(path_str(&segment)), "{error}");
        assert!(error.contains("offset "), "{error}");
    }
    // Synced entries are missing from the log, which the applied index in the database shows.
    let error = with_zeros(&segment, value / 512 * 512, check).failure(3);
    assert!(
        error.contains("entries are missing") || error.contains("promised"),
        "{error}"
    );
    let aside = dir.sibling_path("aside");
    fs::rename(&segment, &aside).expect("a rename");
    let error = check().failure(3);
    assert!(error.contains("there is no log segment"), "{error}");
    fs::rename(&aside, &segment).expect("a rename");

    // Raft snapshots.
    let snapshot = contents
        .keys()
        .find(|path| path.extension().is_some_and(|e| e == "snap"));
    let snapshot = snapshot.expect("there is a raft snapshot");
    for at in [1, 40, size(snapshot) as usize - 1] {
        let error = with_flip(snapshot, at, 2, check).failure(3);
        assert!(error.contains(path_str(snapshot)), "{error}");
    }

    assert_eq!(
        dir.contents(),
        contents,
        "all damage was repaired, and nothing else changed"
    );
    check().success();
}

// ---- defrag

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defrag_shrinks_database_and_keeps_content() {
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    for number in 0..200_u8 {
        let value = vec![number; 20_000];
        client
            .put(format!("gone/{number}"), value)
            .await
            .expect("a put");
    }
    let delete = DeleteRangeRequest {
        key: "gone/".into(),
        range_end: "gone0".into(),
        prev_kv: false,
    };
    client
        .kv
        .clone()
        .delete_range(delete)
        .await
        .expect("a delete");
    write(&client, 15).await;
    let before = client.all_keys().await;
    let data = member.dir().data();
    let defrag = || run(["defrag", "--data-dir", path_str(&data)]);
    let error = defrag().failure(3);
    assert!(
        error.contains("in use by another process; stop the server"),
        "{error}"
    );

    member.lower_for_etcd_3_5().await;
    let dir = member.stop();
    let database = dir.database();
    let old = size(&database);
    let hash = || run(["hashkv", "--data-dir", path_str(&data)]).success();
    let old_hash = hash();
    let ended_half_way = data.join("member/snap/db.tmp.4711");
    fs::write(ended_half_way, "the beginning").expect("written");
    let output = defrag().success();
    let new = size(&database);
    assert_eq!(
        output,
        format!(
            "{}: {old} bytes before, {new} bytes after\n",
            path_str(&database)
        )
    );
    assert!(new < 2_000_000 && old > 4_000_000, "{output}");
    assert_eq!(hash(), old_hash);
    run(["check", "--data-dir", path_str(&data)]).success();
    let names = fs::read_dir(data.join("member/snap")).expect("a directory");
    let names = names.map(|entry| entry.expect("an entry").file_name());
    let beside = names.filter(|name| !name.to_string_lossy().ends_with(".snap"));
    assert_eq!(beside.count(), 1, "nothing is left beside the database");
    for product in [ETCD_3_5, Product::subject()] {
        let served = Member::start_on(product, dir.copy(), &[]).await;
        assert_eq!(
            served.client().all_keys().await.kvs,
            before.kvs,
            "{product:?}"
        );
    }
    let nothing = MemberDir::new();
    run(["defrag", "--data-dir", path_str(&nothing.data())]).failure(1);
}

// ---- Output files and environment variables

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_save_streams_to_pipes_and_devices() {
    let member = Member::start(Product::subject()).await;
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
    assert!(
        error
            .failure(2)
            .contains("is a directory; specify a file in it")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcdctl_variables_behave_as_in_etcdctl() {
    let member = Member::start(Product::subject()).await;
    let dir = MemberDir::new();
    let backup = dir.sibling_path("backup");
    let endpoint = member.endpoint();
    // Empty variables count as unset.
    let mut save = command([
        "snapshot",
        "save",
        path_str(&backup),
        "--endpoints",
        &endpoint,
    ]);
    for variable in ["CACERT", "CERT", "KEY", "USER", "PASSWORD", "ENDPOINTS"] {
        save.env(format!("ETCDCTL_{variable}"), "");
    }
    let saved = save.output().expect("it can be run");
    assert!(saved.status.success(), "{saved:?}");

    for tool in [&["snapshot", "save"][..], &["level"], &["undo"], &["du"]] {
        let mut help = command(tool);
        help.arg("--help").env("ETCDCTL_USER", "root:opensesame");
        let help = help.env("ETCDCTL_PASSWORD", "opensesame").output();
        let help = String::from_utf8(help.expect("it can be run").stdout).expect("text");
        assert!(help.contains("ETCDCTL_USER"), "{help}");
        assert!(!help.contains("opensesame"), "{help}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspecting_a_missing_page_is_a_usage_error() {
    let dir = Member::start(Product::subject()).await.stop();
    let data = dir.data();
    let inspect = |page: &str| run(["inspect", "--data-dir", path_str(&data), "page", page]);
    let error = inspect("9999").failure(2);
    let (_, last) = error
        .trim_end()
        .rsplit_once("has pages 0 to ")
        .expect(&error);
    inspect(last).success();
    let next: u64 = last.parse().expect("a number");
    inspect(&(next + 1).to_string()).failure(2);
}

/// Restores a backup with a host name in the URL, and one with a relative log directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_accepts_host_names_and_relative_paths() {
    let member = Member::start(Product::subject()).await;
    let backup = save(&member).await;
    let dir = MemberDir::new();
    let flags = [
        "--initial-cluster=default=http://127.0.0.1:2380",
        "--initial-advertise-peer-urls=http://localhost:2380",
    ];
    try_restore(&backup, &dir.data(), &flags).success();

    let home = dir.sibling_path("home");
    fs::create_dir(&home).expect("a directory");
    let mut restore = command([
        "snapshot",
        "restore",
        &backup,
        "--data-dir=d",
        "--wal-dir=log",
    ]);
    let restored = restore.current_dir(&home).output().expect("it can be run");
    assert!(restored.status.success(), "{restored:?}");
    let (data, log) = (home.join("d"), home.join("log"));
    run([
        "check",
        "--data-dir",
        path_str(&data),
        "--wal-dir",
        path_str(&log),
    ])
    .success();
}

#[test]
fn settings_command_prints_parsed_configuration() {
    let dir = MemberDir::new();
    let file = dir.sibling_path("etcd.yml");
    std::fs::write(
        &file,
        "name: a\nclient-transport-security:\n  client-cert-auth: true\n",
    )
    .expect("a file");
    let of_file = run(["settings", "--json", "--", "--config-file", path_str(&file)]).success();
    let of_file: serde_json::Value = serde_json::from_str(&of_file).expect("JSON");
    assert_eq!(of_file["settings"]["client-cert-auth"], "true");
    let of_flags = run([
        "settings",
        "--",
        "-name=a",
        "--client-cert-auth=T",
        "--logger=zap",
    ]);
    assert_eq!(
        of_flags.success(),
        "--client-cert-auth=true\n--name=a\n# no effect: --logger\n"
    );
    assert!(
        run(["settings", "--", "--nam=a"])
            .failure(2)
            .contains("--name")
    );
}

#[test]
fn help_lists_every_tool() {
    let help = run(["--help"]).success();
    for tool in [
        "snapshot", "history", "undo", "du", "level", "check", "defrag", "hashkv", "inspect",
        "settings",
    ] {
        assert!(help.contains(&format!("\n  {tool} ")), "{tool}");
        let own = run([tool, "--help"]).success();
        assert!(own.contains(&format!("holdfast {tool}")), "{own}");
    }
}

// ---- Shared functions

/// Saves a backup next to the member's data directory.
async fn save(member: &Member) -> String {
    member.lower_for_etcd_3_5().await;
    let target = member
        .dir()
        .sibling_path(&format!("backup-{}", free_port()));
    let target = path_str(&target).to_owned();
    let command = ["snapshot", "save", &target, "--endpoints"].map(ToOwned::to_owned);
    let command = [&command[..], &[member.endpoint()]].concat();
    // Does not block the runtime, on which writers may run.
    let saved = tokio::task::spawn_blocking(|| run(command)).await;
    let output = saved.expect("no panic").success();
    assert!(
        output.starts_with(&format!("Snapshot saved at {target}\n")),
        "{output}"
    );
    assert_eq!(mode(Path::new(&target)), 0o600);
    target
}

/// Saves a backup during writes; returns it with its revision and the keys at that revision.
async fn save_under_writes(member: &Member) -> (String, i64, Vec<KeyValue>) {
    let stop = Arc::new(AtomicBool::new(false));
    let writers = (0..3).map(|writer| {
        let (client, stop) = (member.client(), stop.clone());
        tokio::spawn(async move {
            let mut puts = 0;
            while !stop.load(Ordering::Relaxed) {
                let key = format!("steady/{writer}/{puts:06}");
                client.put(key, vec![b'v'; 3_000]).await.expect("a put");
                puts += 1;
            }
            puts
        })
    });
    let writers: Vec<_> = writers.collect();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let backup = save(member).await;
    stop.store(true, Ordering::Relaxed);
    let mut puts = 0;
    for writer in writers {
        puts += writer.await.expect("a writer does not panic");
    }
    assert!(puts > 20, "too few writes during the backup");
    let output = run(["snapshot", "status", &backup, "--write-out=json"]).success();
    let output: serde_json::Value = serde_json::from_str(&output).expect("JSON");
    let revision = output["revision"].as_i64().expect("a revision");
    let zero = Bytes::from_static(b"\0");
    let request = RangeRequest {
        key: zero.clone(),
        range_end: zero,
        revision,
        ..Default::default()
    };
    let before = member
        .client()
        .range(request)
        .await
        .expect("history is kept");
    (backup, revision, before.kvs)
}

fn try_restore(backup: &str, data: &Path, flags: &[&str]) -> CommandOutput {
    let arguments = ["snapshot", "restore", backup, "--data-dir", path_str(data)];
    run(arguments.iter().chain(flags))
}

fn restore(backup: &str, flags: &[&str]) -> MemberDir {
    let dir = MemberDir::new();
    let output = try_restore(backup, &dir.data(), flags).success();
    assert!(output.starts_with("restored "), "{output}");
    dir
}

/// Puts, deletes, leases and a compaction, over a few keys.
async fn write(client: &Client, seed: u64) {
    let mut rng = Rng::new(seed);
    let mut kv = client.kv.clone();
    let grant = LeaseGrantRequest { ttl: 5_000, id: 0 };
    let lease = client
        .lease
        .clone()
        .lease_grant(grant)
        .await
        .expect("a lease");
    let lease = lease.into_inner().id;
    for number in 0..240 {
        let key = format!("key/{:02}", rng.below(40));
        if rng.one_in(8) {
            let delete = DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            };
            kv.delete_range(delete).await.expect("a delete");
        } else {
            let put = PutRequest {
                key: key.into(),
                value: vec![b'v'; rng.below(1_500) as usize].into(),
                lease: if rng.one_in(3) { lease } else { 0 },
                ..Default::default()
            };
            kv.put(put).await.expect("a put");
        }
        if number == 120 {
            let revision = client.all_keys().await.header.expect("a header").revision;
            let compaction = CompactionRequest {
                revision: revision - 20,
                physical: true,
            };
            kv.compact(compaction).await.expect("a compaction");
        }
    }
}

trait KeepDatabase {
    /// Keeps the directory, and returns the path of its database.
    fn keep_database(self) -> (MemberDir, String);
}

impl KeepDatabase for MemberDir {
    fn keep_database(self) -> (MemberDir, String) {
        let path = path_str(&self.database()).to_owned();
        (self, path)
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).expect("it is there").len()
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("it is there").mode() & 0o777
}

/// The duration of a command.
#[expect(clippy::disallowed_methods, reason = "this test measures time")]
fn measure_duration(arguments: &[&str]) -> Duration {
    let started = std::time::Instant::now();
    run(arguments).success();
    started.elapsed()
}

fn kill_after(arguments: &[&str], time: Duration) {
    let mut command = command(arguments);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("it can be run");
    std::thread::sleep(time);
    // It may have exited already.
    let _ = child.kill();
    child.wait().expect("the exit status of a child");
}

/// The numbers and types of all non-empty pages, except the meta pages.
fn pages_in_use(data: &Path, pages: usize) -> BTreeMap<usize, String> {
    let output = run(["inspect", "--data-dir", path_str(data), "database"]).success();
    let line = output.lines().find_map(|line| line.strip_prefix("pages "));
    let last: usize = line.expect("a line").trim().parse().expect("a number");
    let mut found = BTreeMap::new();
    for number in 2..last.min(pages) {
        let number_text = number.to_string();
        let output = run([
            "inspect",
            "--data-dir",
            path_str(data),
            "page",
            &number_text,
        ]);
        // Overflow pages have no header of their own.
        for kind in ["leaf", "branch"] {
            if output.stdout.contains(&format!(": {kind}, "))
                && !output.stdout.contains(", 0 elements")
            {
                found.insert(number, kind.to_owned());
            }
        }
    }
    found
}

fn with_flip(path: &Path, at: usize, bits: u8, test: impl Fn() -> CommandOutput) -> CommandOutput {
    with_flips(path, &[at], bits, test)
}

/// Runs a test on a file with flipped bits, then restores them.
fn with_flips(
    path: &Path,
    offsets: &[usize],
    bits: u8,
    test: impl Fn() -> CommandOutput,
) -> CommandOutput {
    let file = fs::File::options().read(true).write(true).open(path);
    let file = file.expect("a file");
    let flip = || {
        for at in offsets {
            let mut byte = [0];
            file.read_exact_at(&mut byte, *at as u64).expect("a byte");
            file.write_all_at(&[byte[0] ^ bits], *at as u64)
                .expect("a byte");
        }
    };
    flip();
    let output = test();
    flip();
    output
}

/// Runs a test on a truncated file, then restores it.
fn with_size(path: &Path, size: u64, test: impl Fn() -> CommandOutput) -> CommandOutput {
    let whole = fs::read(path).expect("a file");
    let file = fs::File::options().write(true).open(path).expect("a file");
    file.set_len(size).expect("a cut");
    let output = test();
    file.write_all_at(&whole, 0).expect("all of it");
    output
}

/// Runs a test on a file with zeros from `from` on, then restores it.
fn with_zeros(path: &Path, from: usize, test: impl Fn() -> CommandOutput) -> CommandOutput {
    let whole = fs::read(path).expect("a file");
    let file = fs::File::options().write(true).open(path).expect("a file");
    file.write_all_at(&vec![0; whole.len() - from], from as u64)
        .expect("zeros");
    let output = test();
    file.write_all_at(&whole, 0).expect("all of it");
    output
}

// ---- Output that cannot be written

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_write_error_fails_but_closed_pipe_does_not() {
    let member = Member::start(Product::subject()).await;
    member.client().put("key", "value").await.expect("a put");
    let dir = member.stop();
    let data = dir.data();
    let data = path_str(&data);
    let full = || {
        let opened = fs::OpenOptions::new().write(true).open("/dev/full");
        Stdio::from(opened.expect("a device that is always full"))
    };
    let closed = || {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        Stdio::from(writer)
    };
    let commands: [&[&str]; 7] = [
        &["--help"],
        &["--version"],
        &["check", "--help"],
        &["check", "--data-dir", data],
        &["hashkv", "--data-dir", data],
        &["inspect", "--data-dir", data, "keys"],
        // An error prints no result, and keeps its exit code even if the message cannot be written.
        &["check", "--no-such-flag"],
    ];
    for arguments in commands {
        let ended = |stdout: Stdio, stderr: Stdio| {
            let mut command = command(arguments);
            let ended = command.stdout(stdout).stderr(stderr).status();
            ended.expect("it runs").code()
        };
        let usual = ended(Stdio::null(), Stdio::null());
        let when_full = match usual {
            Some(0) => Some(1),
            other => other,
        };
        assert_eq!(ended(full(), Stdio::null()), when_full, "{arguments:?}");
        assert_eq!(ended(full(), full()), when_full, "{arguments:?}");
        assert_eq!(ended(closed(), Stdio::null()), usual, "{arguments:?}");
    }
    let refused = command(["--no-such-flag"]).stderr(full()).status();
    assert_eq!(refused.expect("it runs").code(), Some(2));
}
