//! `snapshot restore`: backups move between the products, and damaged ones are rejected.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::etcdctl::etcdutl;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{command, run};
use holdfast_tests::ports::free_port;
use holdfast_tests::test_both_products;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use holdfast_tests::watch_session::{WatchSession, watch};
use prerequisites::{available, require};
use proto::etcdserverpb::{MemberListRequest, RangeRequest};
use proto::mvccpb::KeyValue;

use super::{FIXTURE, mode, path_str, restore, save, size, try_restore, write};

/// The `--bump-revision` value that Kubernetes operators commonly use for a restore.
const BUMP: i64 = 1_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn backup_taken_under_load_restores_with_etcdutl() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    write(&client, 1).await;
    let (backup, revision, before) = save_under_writes(&member).await;

    let restored = MemberDir::new();
    let data = restored.data();
    etcdutl(["snapshot", "restore", &backup, "--data-dir", path_str(&data)]);
    let etcd = FIXTURE.start_on(Product::reference(), restored, &[]).await;
    let found = etcd.client().all_keys().await;
    assert_eq!(found.header.expect("a header").revision, revision);
    assert_eq!(found.kvs, before);
}

/// etcd's tools leave the members of the old cluster in the database, or in its record of the voting members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn data_restored_by_etcd_tools_survives_restarts() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    for (version, tool) in [(EtcdVersion::reference(), "etcdutl"), (EtcdVersion::V3_4, "etcdctl")] {
        let member = FIXTURE.start(Product::Etcd(version)).await;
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
            let mut ours = FIXTURE.start_on(Product::subject(), dir, &[]).await;
            let client = ours.client();
            client.put(format!("start {start}"), "x").await.expect("a put");
            assert_eq!(client.value_of("before").await, Some("x".into()));
            let listed = client.members().await;
            assert_eq!(listed.expect("a list").len(), 1);
            ours.terminate();
            dir = ours.into_dir();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn restored_etcd_backup_is_served_by_both_products() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    for version in [EtcdVersion::reference(), EtcdVersion::V3_4] {
        backup_of_etcd(Product::Etcd(version)).await;
    }
}

async fn backup_of_etcd(etcd: Product) {
    let member = FIXTURE.start(etcd).await;
    write(&member.client(), 2).await;
    let (backup, revision, before) = save_under_writes(&member).await;

    let restored = restore(&backup, &[]);
    run(["check", "--data-dir", path_str(&restored.data())]).success();
    let mut hashes = Vec::new();
    for product in [Product::subject(), Product::reference()] {
        let served = FIXTURE.start_on(product, restored.copy(), &[]).await;
        let client = served.client();
        let found = client.all_keys().await;
        assert_eq!(found.header.expect("a header").revision, revision, "{product:?}");
        assert_eq!(found.kvs, before, "{product:?}");
        let hash = client.hash_kv(0).await;
        hashes.push((hash.hash, hash.compact_revision));
        // The restored member accepts writes, and keeps them after a restart.
        client.put("after", "restoring").await.expect("a put");
        let again = FIXTURE.start_on(product, served.kill(), &[]).await;
        let found = again.client().all_keys().await;
        assert_eq!(found.header.expect("a header").revision, revision + 1);
    }
    assert_eq!(hashes[0], hashes[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn restore_output_matches_etcdutl() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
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
        let restore = ["snapshot", "restore", &backup, "--data-dir", path_str(&data)];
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
        // etcd 3.7 omits a field that is zero from the same entries, so their bytes differ.
        if EtcdVersion::reference() < EtcdVersion::V3_7 {
            assert_eq!(inspect(&ours, &["log"]), inspect(&theirs, &["log"]), "{flags:?}");
        }
        // All other metadata is the same; etcd's tool leaves the old cluster's voting members and checksums in the database.
        let meta = |dir| {
            let lines = inspect(dir, &["bucket", "meta"]);
            lines
                .lines()
                .filter(|line| !line.starts_with("confState") && !line.starts_with("holdfast"))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        assert_eq!(meta(&ours), meta(&theirs), "{flags:?}");
        let names = |dir: &MemberDir| -> Vec<_> {
            let data = dir.data();
            let paths = dir.contents().into_keys();
            paths
                .map(|path| path.strip_prefix(&data).expect("inside").to_owned())
                .collect()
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
#[ignore = "needs etcd"]
async fn etcd_cluster_starts_from_our_restore() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    write(&client, 4).await;
    let backup = save(&member).await;
    let before = client.all_keys().await;

    let names = ["a", "b", "c"];
    let urls = names.map(|_| format!("http://127.0.0.1:{}", free_port()));
    let cluster: Vec<String> = names.iter().zip(&urls).map(|(n, u)| format!("{n}={u}")).collect();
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
        let more = ["--initial-advertise-peer-urls", url, "--initial-cluster", &cluster];
        members.push(FIXTURE.spawn(Product::reference(), dir, &[flags, more].concat()));
    }
    for member in &mut members {
        member.wait_until_ready().await;
    }
    members[0].client().put("new", "cluster").await.expect("a put");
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
#[ignore = "needs etcd"]
async fn restore_with_bump_revision_cancels_watches_from_earlier_revisions() {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    write(&client, 5).await;
    let backup = save(&member).await;
    let old = client.all_keys().await;
    let old_revision = old.header.expect("a header").revision;

    let bump = BUMP.to_string();
    let restored = restore(&backup, &["--mark-compacted", "--bump-revision", &bump]);
    let mut hashes = Vec::new();
    for product in available([Product::subject(), Product::reference()]) {
        let served = FIXTURE.start_on(product, restored.copy(), &[]).await;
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
            assert_eq!(response.compact_revision, old_revision + BUMP, "{product:?}");
        }
        let put = client.put("next", "one").await.expect("a put");
        assert_eq!(put.header.expect("a header").revision, old_revision + BUMP + 1);
        let hash = client.hash_kv(0).await;
        hashes.push((hash.hash, hash.compact_revision));
        let stopped = served.stop();
        let data = stopped.data();
        run(["check", "--data-dir", path_str(&data)]).success();
        let response = run(["hashkv", "--data-dir", path_str(&data)]).success();
        let (hash, compacted) = hashes[hashes.len() - 1];
        let at = old_revision + BUMP + 1;
        assert_eq!(response, format!("{hash}, {at}, {compacted}\n"), "{product:?}");
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

    for flags in [
        &["--bump-revision=5"][..],
        &["--mark-compacted"],
        &["--mark-compacted", "--bump-revision=9223372036854775807"],
        &["--mark-compacted", "--bump-revision=18446744073709551615"],
    ] {
        let dir = MemberDir::new();
        let error = try_restore(&backup, &dir.data(), flags).failure(2);
        assert_contains(&error, "--bump-revision");
        assert!(!dir.data().exists());
    }
}

async fn restore_supports_separate_wal_dir(product: Product) {
    let member = FIXTURE.start(Product::subject()).await;
    write(&member.client(), 6).await;
    let before = member.client().all_keys().await;
    let backup = save(&member).await;
    let dir = MemberDir::new();
    let wal = dir.sibling_path("logs/of/this");
    let flags = ["--wal-dir", path_str(&wal)];
    try_restore(&backup, &dir.data(), &flags).success();
    let data = dir.data();
    assert!(!data.join("member/wal").exists());
    run(["check", "--data-dir", path_str(&data), "--wal-dir", path_str(&wal)]).success();
    let wal = path_str(&wal).to_owned();
    let served = FIXTURE.start_on(product, dir, &["--wal-dir", &wal]).await;
    assert_eq!(served.client().all_keys().await.kvs, before.kvs, "{product:?}");
}
test_both_products!(restore_supports_separate_wal_dir);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_backup_is_rejected_without_leftovers() {
    const DAMAGED: &str = "is damaged or truncated: its SHA-256 is";
    const TRUNCATED: &str = "has no hash at its end";
    let member = FIXTURE.start(Product::subject()).await;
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
        assert_contains(&error, expected);
        assert_contains(&error, "save a new backup with `holdfast snapshot save`");
        let left: Vec<_> = fs::read_dir(dir.sibling_path("."))
            .expect("a directory")
            .filter_map(|entry| entry.expect("a name").file_name().into_string().ok())
            .filter(|name| name.starts_with("restored"))
            .collect();
        assert_eq!(left, Vec::<String>::new());
        if expected == DAMAGED {
            let error = run(["snapshot", "status", path_str(&path)]).failure(3);
            assert_contains(&error, expected);
        }
    };
    for size in [1, 511, 4096, length / 2 / 4096 * 4096, length - 32, length - 1] {
        check(&backup[..size], TRUNCATED);
    }
    for size in [32, 544, length - 512, length - 4096] {
        check(&backup[..size], DAMAGED);
    }
    for at in [0, 20, 4096, length / 2, length - 33, length - 32, length - 1] {
        let mut flipped = backup.clone();
        flipped[at] ^= 4;
        check(&flipped, DAMAGED);
    }
    let mut longer = backup.clone();
    longer.extend_from_slice(&[0; 512]);
    check(&longer, DAMAGED);
    // A truncated file that no hash protects is detected by its page count.
    for size in [4096, length / 2 / 4096 * 4096] {
        fs::write(&path, &backup[..size]).expect("a file");
        let data = dir.sibling_path("restored");
        let error = try_restore(path_str(&path), &data, &["--skip-hash-check"]).failure(3);
        assert_contains(&error, "pages, but it has");
        let error = run(["snapshot", "status", path_str(&path)]).failure(3);
        assert_contains(&error, "pages, but it has");
        assert!(!data.exists());
    }
    fs::write(&path, &backup[..length - 32]).expect("a file");
    try_restore(path_str(&path), &dir.sibling_path("restored"), &["--skip-hash-check"]).success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_never_overwrites_existing_data() {
    let member = FIXTURE.start(Product::subject()).await;
    write(&member.client(), 12).await;
    let backup = save(&member).await;
    let dir = member.stop();
    let contents = dir.contents();
    let error = try_restore(&backup, &dir.data(), &[]).failure(1);
    assert_contains(&error, "is not empty: it contains member");
    let wal = dir.data().join("member/wal");
    let fresh = dir.sibling_path("fresh");
    let error = try_restore(&backup, &fresh, &["--wal-dir", path_str(&wal)]).failure(1);
    assert_contains(&error, "wal is not empty");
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
        assert_contains(&error, expected);
        assert!(!other.exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn save_and_restore_are_atomic_when_killed() {
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    for number in 0..12 {
        let value = vec![number; 1 << 20];
        client.put(format!("large/{number}"), value).await.expect("a put");
    }
    let backup = save(&member).await;
    let dir = MemberDir::new();
    let data = dir.data();

    let restore = ["snapshot", "restore", &backup, "--data-dir", path_str(&data)];
    let whole = measure_duration(&restore);
    fs::remove_dir_all(&data).expect("it was made");
    kill_at_many_times(&restore, whole, &dir.sibling_path("data.restoring"), || {
        if data.exists() {
            run(["check", "--data-dir", path_str(&data)]).success();
            fs::remove_dir_all(&data).expect("it can be removed");
        }
    });
    run(restore).success();
    assert!(!dir.sibling_path("data.restoring").exists());
    assert!(!dir.sibling_path("data.restoring.tmp").exists());
    run(["check", "--data-dir", path_str(&data)]).success();

    let target = dir.sibling_path("backup");
    let endpoint = member.endpoint();
    let save = ["snapshot", "save", path_str(&target), "--endpoints", &endpoint];
    let whole = measure_duration(&save);
    fs::write(&target, "the one before").expect("a file");
    kill_at_many_times(&save, whole, &dir.sibling_path("backup.part"), || {
        let found = fs::read(&target).expect("the old or the new backup");
        if found != b"the one before" {
            run(["snapshot", "status", path_str(&target)]).success();
            fs::write(&target, "the one before").expect("a file");
        }
    });
    run(save).success();
    assert!(!dir.sibling_path("backup.part").exists());
    run(["snapshot", "status", path_str(&target)]).success();
}

/// Restores a backup with a host name in the URL, and one with a relative log directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_accepts_host_names_and_relative_paths() {
    let member = FIXTURE.start(Product::subject()).await;
    let backup = save(&member).await;
    let dir = MemberDir::new();
    let flags = [
        "--initial-cluster=default=http://127.0.0.1:2380",
        "--initial-advertise-peer-urls=http://localhost:2380",
    ];
    try_restore(&backup, &dir.data(), &flags).success();

    let home = dir.sibling_path("home");
    fs::create_dir(&home).expect("a directory");
    let mut restore = command(["snapshot", "restore", &backup, "--data-dir=d", "--wal-dir=log"]);
    let restored = restore.current_dir(&home).output().expect("it can be run");
    assert!(restored.status.success(), "{restored:?}");
    let (data, log) = (home.join("d"), home.join("log"));
    run(["check", "--data-dir", path_str(&data), "--wal-dir", path_str(&log)]).success();
}

/// Saves a backup during writes; returns it with its revision and the keys at that revision.
async fn save_under_writes(member: &Member) -> (String, i64, Vec<KeyValue>) {
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3)
        .map(|writer| {
            let (client, stop) = (member.client(), stop.clone());
            tokio::spawn(async move {
                let mut puts = 0;
                while !stop.load(Ordering::Relaxed) {
                    let key = format!("steady/{writer}/{puts:06}");
                    client.put(key, vec![b'v'; 3_000]).await.expect("a put");
                    puts += 1;
                }
            })
        })
        .collect();
    let client = member.client();
    let is_under_way = async || {
        let found = client.all_keys().await.kvs;
        match found.iter().filter(|kv| kv.key.starts_with(b"steady/")).count() {
            puts @ ..=20 => Err(tonic::Status::unknown(format!("only {puts} puts were acknowledged"))),
            _ => Ok(()),
        }
    };
    holdfast_tests::cluster::retry(is_under_way).await;
    let backup = save(member).await;
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.expect("a writer does not panic");
    }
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
    let before = member.client().range(request).await.expect("history is kept");
    (backup, revision, before.kvs)
}

/// The duration of a command.
#[expect(clippy::disallowed_methods, reason = "this test measures time")]
fn measure_duration(arguments: &[&str]) -> Duration {
    let started = std::time::Instant::now();
    run(arguments).success();
    started.elapsed()
}

/// Kills a command at several times within its usual duration, and calls `check` after each. The speed of a busy machine
/// varies, so all of those may miss. Further runs are then killed when `temporary` appears, until one leaves it behind.
fn kill_at_many_times(arguments: &[&str], duration: Duration, temporary: &Path, check: impl Fn()) {
    const TIMES: u32 = 16;
    const ATTEMPTS_MAX: u32 = 100;
    let mut was_interrupted = false;
    for attempt in 0..ATTEMPTS_MAX {
        if attempt < TIMES {
            kill_when(arguments, duration * attempt / TIMES, || true);
        } else if was_interrupted {
            return;
        } else {
            kill_when(arguments, Duration::ZERO, || temporary.exists());
        }
        was_interrupted |= temporary.exists();
        check();
    }
    panic!("no kill interrupted {arguments:?}");
}

fn kill_when(arguments: &[&str], delay: Duration, is_due: impl Fn() -> bool) {
    let mut command = command(arguments);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("it can be run");
    std::thread::sleep(delay);
    while !is_due() && child.try_wait().expect("the state of a child").is_none() {
        std::thread::sleep(Duration::from_millis(1));
    }
    // The process may have exited already, so the error is ignored.
    let _ = child.kill();
    child.wait().expect("the exit status of a child");
}
