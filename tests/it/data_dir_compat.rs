//! A data directory that holdfast and real etcd open in turn: keys, revisions and hashes must stay the same.

use bytes::Bytes;
use fastrand::Rng;
use holdfast_tests::client::Client;
use holdfast_tests::etcdctl::{etcdctl, etcdutl, snapshot_status};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::random::{self, Choices};
use holdfast_tests::requests;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use proto::mvccpb::KeyValue;
use storage::disk::real::RealDisk;
use storage::open_read_only;

const FIXTURE: Fixture = PRODUCTION.single_member("the tests work on one member's data directory");

const WRITES: usize = 400;
const ROUNDS: usize = 6;

/// With these flags, the database is committed for a compaction and then not again until shutdown, so later changes are
/// only in the log.
const RARE_COMMIT_FLAGS: [&str; 2] = ["--backend-batch-interval", "60s"];

#[derive(Clone, Copy, Debug)]
enum Shutdown {
    Stopped,
    Killed,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_opens_our_data_after_stop() {
    require!(EtcdVersion::reference());
    check_handover(Product::subject(), Product::reference(), Shutdown::Stopped).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_opens_our_data_after_kill() {
    require!(EtcdVersion::reference());
    check_handover(Product::subject(), Product::reference(), Shutdown::Killed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn opens_etcd_data_after_stop() {
    require!(EtcdVersion::reference());
    check_handover(Product::reference(), Product::subject(), Shutdown::Stopped).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn opens_etcd_data_after_kill() {
    require!(EtcdVersion::reference());
    check_handover(Product::reference(), Product::subject(), Shutdown::Killed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn opens_etcd_3_4_data_after_stop() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    check_handover(ETCD_3_4, Product::subject(), Shutdown::Stopped).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn opens_etcd_3_4_data_after_kill() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    check_handover(ETCD_3_4, Product::subject(), Shutdown::Killed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn data_dir_survives_alternating_servers() {
    require!(EtcdVersion::reference());
    let mut rng = random::generator(3);
    let mut dir = MemberDir::new();
    let mut before: Option<StoreState> = None;
    for round in 0..ROUNDS {
        let product = if round % 2 == 0 {
            Product::subject()
        } else {
            Product::reference()
        };
        // The snapshot count is low enough that a raft snapshot is taken in every second round.
        let member = FIXTURE.start_on(product, dir, &["--snapshot-count", "500"]).await;
        member.lower_for_reference_etcd().await;
        let client = member.client();
        if let Some(before) = before {
            assert_eq!(StoreState::capture(&client).await, before, "round {round}, {product:?}");
        }
        write(&client, &mut rng).await;
        before = Some(StoreState::capture(&client).await);
        dir = if rng.one_in(2) { member.kill() } else { member.stop() };
    }
}

/// One server is killed during a compaction, and the other one completes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn holdfast_and_etcd_finish_each_others_interrupted_compaction() {
    require!(EtcdVersion::reference());
    for (from, to) in [
        (Product::subject(), Product::reference()),
        (Product::reference(), Product::subject()),
    ] {
        // etcd commits after each compaction step.
        let slowly = [
            "--experimental-compaction-batch-limit=30",
            "--experimental-compaction-sleep-interval=250ms",
        ];
        let flags = [&RARE_COMMIT_FLAGS[..], &slowly].concat();
        let writer = FIXTURE.start_with(from, &flags).await;
        writer.lower_for_reference_etcd().await;
        let client = writer.client();
        write(&client, &mut random::generator(6)).await;
        let newest = client
            .put("newest", "")
            .await
            .expect("a put")
            .header
            .expect("a header")
            .revision;
        compact(&client, newest - 30, false).await;
        let before = StoreState::capture(&client).await;
        let dir = writer.kill();
        let interrupted = CompactionState::read(&dir);
        assert!(interrupted.finished < newest - 30, "{from:?}: {interrupted:?}");

        let reader = FIXTURE.start_on(to, dir, &[]).await;
        let client = reader.client();
        assert_eq!(StoreState::capture(&client).await, before, "{from:?} to {to:?}");
        compact(&client, newest, true).await;
        let pairs = client.all_keys().await.kvs.len();
        let left = CompactionState::read(&reader.stop());
        let expected = CompactionState {
            finished: newest,
            records: pairs,
        };
        assert_eq!(left, expected, "{from:?} to {to:?}");
    }
}

/// The state of compactions in a stopped member's database.
#[derive(Debug, PartialEq)]
struct CompactionState {
    /// The revision of the last completed compaction; 0 if there was none.
    finished: i64,
    records: usize,
}

impl CompactionState {
    fn read(dir: &MemberDir) -> CompactionState {
        let (database, _file) = open_read_only(&RealDisk, &dir.database()).expect("an intact file");
        let bucket = |name| database.bucket(name).expect("readable").expect("there");
        let mark = bucket("meta").get(b"finishedCompactRev").expect("readable");
        let revision = |mark: Bytes| i64::from_be_bytes(mark[..8].try_into().expect("a revision"));
        CompactionState {
            finished: mark.map_or(0, revision),
            records: bucket("key").range(&[]).expect("readable").count(),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcd_tools_read_our_database_file() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    write(&client, &mut random::generator(4)).await;
    let state = StoreState::capture(&client).await;
    let dir = member.stop();
    let status = snapshot_status(&dir.database());
    assert_eq!(status.revision, state.revision);
    assert!(status.total_keys >= state.pairs.len() as u64, "{status:?}");
}

/// [MT-25], [MT-26]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn etcdutl_restores_our_snapshot() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    member.lower_for_reference_etcd().await;
    let client = member.client();
    write(&client, &mut random::generator(5)).await;
    let state = StoreState::capture(&client).await;
    let backup = member.dir().sibling_path("backup");
    let path = backup.to_str().expect("a temporary path is text");
    etcdctl(EtcdVersion::reference(), &member.endpoint(), ["snapshot", "save", path]);
    assert_eq!(snapshot_status(&backup).revision, state.revision);

    let restored = MemberDir::new();
    let data = restored.data();
    etcdutl(["snapshot", "restore", path, "--data-dir", data.to_str().expect("text")]);
    // The restored directory belongs to a new cluster, with etcdutl's default names.
    let etcd = FIXTURE.start_on(Product::reference(), restored, &[]).await;
    assert_eq!(StoreState::capture(&etcd.client()).await, state);
}

const ETCD_3_4: Product = Product::Etcd(EtcdVersion::V3_4);

/// One server writes and exits; the other starts on a copy of its data.
async fn check_handover(from: Product, to: Product, end: Shutdown) {
    let writer = FIXTURE.start_with(from, &RARE_COMMIT_FLAGS).await;
    if to == Product::reference() {
        writer.lower_for_reference_etcd().await;
    }
    let client = writer.client();
    write(&client, &mut random::generator(1)).await;
    let before = StoreState::capture(&client).await;
    let dir = match end {
        Shutdown::Stopped => writer.stop(),
        Shutdown::Killed => writer.kill(),
    };
    // This also checks every page, as bbolt does.
    let database = snapshot_status(&dir.database());
    let is_behind = database.revision < before.revision;
    assert_eq!(is_behind, matches!(end, Shutdown::Killed), "{database:?}");
    let reader = FIXTURE.start_on(to, dir.copy(), &[]).await;
    let client = reader.client();
    assert_eq!(
        StoreState::capture(&client).await,
        before,
        "{from:?} to {to:?}, {end:?}"
    );
    // The other server can write, and reads its own writes.
    write(&client, &mut random::generator(2)).await;
    let after = StoreState::capture(&client).await;
    assert!(after.revision > before.revision);
    let again = FIXTURE.start_on(to, reader.kill(), &[]).await;
    assert_eq!(StoreState::capture(&again.client()).await, after, "{to:?} again");
}

/// The state that must stay the same when another server opens the directory.
#[derive(Debug, PartialEq)]
struct StoreState {
    revision: i64,
    pairs: Vec<KeyValue>,
    /// The hash at each revision after the compaction.
    hashes: Vec<u32>,
    compact_revision: i64,
    /// The keys at some older revisions.
    history: Vec<(i64, Vec<KeyValue>)>,
}

impl StoreState {
    async fn capture(client: &Client) -> StoreState {
        let newest = client.all_keys().await;
        let revision = newest.header.expect("a header").revision;
        let compact_revision = client.hash_kv(0).await.compact_revision;
        let mut hashes = Vec::new();
        for at in compact_revision.max(1) + 1..=revision {
            hashes.push(client.hash_kv(at).await.hash);
        }
        let mut history = Vec::new();
        for back in [1, 5, 20] {
            let zero = Bytes::from_static(b"\0");
            let at = revision - back;
            let request = RangeRequest {
                key: zero.clone(),
                range_end: zero,
                revision: at,
                ..Default::default()
            };
            let found = client.range(request).await.expect("recent history is kept");
            history.push((at, found.kvs));
        }
        StoreState {
            revision,
            pairs: newest.kvs,
            hashes,
            compact_revision,
            history,
        }
    }
}

/// Puts, deletes and transactions over a few keys, with a compaction in the middle.
async fn write(client: &Client, rng: &mut Rng) {
    let mut kv = client.kv.clone();
    for number in 0..WRITES {
        let key = Bytes::from(format!("key/{:02}", rng.u64(..60)));
        let value = Bytes::from(vec![b'a' + (number % 26) as u8; rng.usize(..2_000)]);
        let put = requests::put(key.clone(), value);
        let range_end = Bytes::from(format!("key/{:02}", rng.u64(..60)));
        let delete = requests::delete(key, range_end);
        match rng.u64(..10) {
            0 => drop(kv.delete_range(delete).await.expect("a delete")),
            1 | 2 => {
                let other = PutRequest {
                    key: "other".into(),
                    ..put.clone()
                };
                let success = [Operation::RequestPut(put), Operation::RequestPut(other)].map(requests::op);
                let txn = requests::txn(success.into());
                kv.txn(txn).await.expect("a txn");
            }
            _ => drop(kv.put(put).await.expect("a put")),
        }
        if number == WRITES / 2 {
            let revision = client.all_keys().await.header.expect("a header").revision - 30;
            compact(client, revision, true).await;
        }
    }
}

async fn compact(client: &Client, revision: i64, physical: bool) {
    let request = CompactionRequest { revision, physical };
    let compacted = client.kv.clone().compact(request).await;
    compacted.expect("a compaction");
}
