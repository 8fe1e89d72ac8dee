//! Real disk faults: a full disk, a failed sync, a power loss; and SIGKILL at any moment. Every acknowledged write must
//! survive, and a member that cannot continue must log the cause.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_tests::acknowledged::{WriteLedger, Writers, compact_until_failure};
use holdfast_tests::assertions::assert_contains;
use holdfast_tests::client::Client;
use holdfast_tests::file_system::FileSystem;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::lossy_file_system::LossyFileSystem;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool;
use holdfast_tests::random::{self, Choices};
use prerequisites::require;
use proto::etcdserverpb::HashRequest;
use storage::disk::simulated::PowerLoss;
use tonic::Code;

const FIXTURE: Fixture = PRODUCTION.single_member("no other member may supply a lost write");

/// The exit code after a disk failure; a service manager does not restart the member.
pub(crate) const EXIT_STORAGE: i32 = 3;
/// A member that cannot continue must exit within this time after its last response.
pub(crate) const EXIT_SECONDS_MAX: u64 = 2;
const SMALL_VALUES: u64 = 600;
const PAGE_BYTES: usize = 4096;
/// A few thousand values of this size fill a segment of the log.
const LARGE_VALUES: u64 = 40_000;
pub(crate) const NO_SPACE_MESSAGE: &str = "No space left on device";

/// [D19] The disk has no space for the database to grow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn full_database_disk_stops_member_without_data_loss() {
    let images = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = FileSystem::ext4(&images.path().join("image"), 256) else {
        return;
    };
    let dir = MemberDir::with_data_at(disk.path().join("data"));
    let database = dir.database();
    let mut fixture = LoadedMember::start(dir, &[]).await;

    // The remaining space is enough for the database to grow a few times, but not for a segment of the log.
    wait_for_next_segment(&fixture.wal).await;
    let filler = disk.fill_up_to(16 << 20);
    let last = fixture.write_until_exit("filling").await;
    assert!(last.contains(text(&database)), "{last}");
    assert_contains(&last, NO_SPACE_MESSAGE);
    fixture.start_on_full_disk().await;

    fs::remove_file(filler).expect("the filler exists");
    fixture.assert_recovers().await;
}

/// [D19] The disk has no space for the next segment of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn full_wal_disk_stops_member_without_data_loss() {
    let Some(disk) = FileSystem::in_memory(100) else {
        return;
    };
    let wal = disk.path().join("wal");
    let mut fixture = LoadedMember::start(MemberDir::new(), &["--wal-dir", text(&wal)]).await;

    let last = fixture.write_until_exit("filling").await;
    assert!(last.contains(text(&wal)), "{last}");
    assert_contains(&last, NO_SPACE_MESSAGE);
    fixture.start_on_full_disk().await;

    disk.resize(400);
    fixture.assert_recovers().await;
}

/// [D14] The underlying disk has no block for data that the file system has accepted: one sync fails, and the next one
/// would report success.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn failed_wal_sync_stops_member_without_data_loss() {
    let Some((backing, mut disk)) = failing_disk(24) else {
        return;
    };
    let wal = disk.path().join("wal");
    let mut fixture = LoadedMember::start(MemberDir::new(), &["--wal-dir", text(&wal)]).await;
    let last = fixture.write_until_exit("failing").await;
    assert!(reports_io_failure(&last, &wal), "{last}");
    repair_disk(&backing, &mut disk);
    fixture.assert_recovers().await;
}

/// [D14] Like the previous test, but a sync of the database fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn failed_database_sync_stops_member_without_data_loss() {
    let Some((backing, mut disk)) = failing_disk(16) else {
        return;
    };
    let dir = MemberDir::with_data_at(disk.path().join("data"));
    let (database, wal) = (dir.database(), dir.sibling_path("wal"));
    let mut fixture = LoadedMember::start(dir, &["--wal-dir", text(&wal)]).await;
    let last = fixture.write_until_exit("failing").await;
    assert!(reports_io_failure(&last, &database), "{last}");
    repair_disk(&backing, &mut disk);
    fixture.assert_recovers().await;
}

/// A page is damaged while the member runs: after that, no other data from the file can be trusted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_page_stops_member_and_logs_the_file() {
    const VALUE: &[u8] = b"the value that will be damaged";
    let mut member = FIXTURE.start(Product::subject()).await;
    let client = member.client();
    for number in 0..60 {
        let value = if number == 30 { VALUE } else { &[b'v'; 600] };
        client.put("k", value).await.expect("a put");
    }
    // The hash covers committed data, so after this call the value is read from the file.
    let hash = client.maintenance.clone().hash(HashRequest {}).await;
    hash.expect("an intact file");
    let path = member.dir().database();
    let content = fs::read(&path).expect("a database");
    let file = fs::File::options().write(true).open(&path).expect("a database");
    for page in (0..content.len()).step_by(PAGE_BYTES) {
        let holds_it = content[page..page + PAGE_BYTES]
            .windows(VALUE.len())
            .any(|bytes| bytes == VALUE);
        if holds_it {
            let header = [0xff; 16];
            file.write_all_at(&header, page as u64).expect("written");
        }
    }
    let refused = client.maintenance.clone().hash(HashRequest {}).await;
    assert_eq!(refused.expect_err("damaged").code(), Code::DataLoss);
    let status = member.wait_for_exit(EXIT_SECONDS_MAX);
    assert_eq!(status.code(), Some(EXIT_STORAGE));
    let log = member.log();
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains(text(&path)), "{log}");
}

/// [D2], [D10] Before a response is sent, its data must be on the disk, together with all metadata needed to find it:
/// file names, sizes, blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_acknowledged_write_survives_a_power_loss() {
    const ROUNDS: u64 = 5;
    require!("python3");
    let images = tempfile::tempdir().expect("a temporary directory");
    let Some(mut disk) = FileSystem::ext4(&images.path().join("image"), 400) else {
        return;
    };
    let seed = random::seed(2);
    let mut rng = random::generator(seed);
    let dir = MemberDir::with_data_at(disk.path().join("data"));
    // Small enough for several raft snapshots, which create new files.
    let flags = ["--snapshot-count", "300"];
    let mut fixture = LoadedMember::start(dir, &flags).await;
    for round in 0..ROUNDS {
        let writers = Writers::start(&fixture.member, &format!("{round}"), SMALL_VALUES);
        let compactor = tokio::spawn(compact_until_failure(fixture.member.client()));
        writers.wait_for(rng.u64(..800)).await;
        disk.lose_power();
        fixture.ledger.add(writers.join().await);
        compactor.await.expect("the compactor does not panic");
        let last = fixture.last_log_line();
        assert!(last.contains(text(disk.path())), "{last}");
        disk.unmount();
        disk.remount();
        fixture.member.launch();
        fixture.member.wait_until_ready().await;
        let found = fixture.member.client().all_keys().await;
        let when = format!("TEST_SEED={seed}, power loss {round}");
        fixture.ledger.check(&found, &when);
    }
    fixture.member.kill_process();
    fixture.assert_recovers().await;
}

/// [D2], [D10], [D11] A power loss on a disk that keeps a random part of the unsynced data: nothing, or some sectors and
/// some file names, in any order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_loss_of_unsynced_data() {
    const ROUNDS: u64 = 12;
    let Some(mut disk) = LossyFileSystem::new() else {
        return;
    };
    let seed = random::seed(4);
    let mut rng = random::generator(seed);
    let dir = MemberDir::with_data_at(disk.path().join("data"));
    let flags = ["--snapshot-count", "300", "--backend-batch-interval", "20ms"];
    let mut fixture = LoadedMember::start(dir, &flags).await;
    let mut unsynced_files = 0;
    for round in 0..ROUNDS {
        let writers = Writers::start(&fixture.member, &format!("{round}"), SMALL_VALUES);
        let compactor = tokio::spawn(compact_until_failure(fixture.member.client()));
        writers.wait_for(rng.u64(..800)).await;
        disk.lose_power_at_next_sync();
        fixture.ledger.add(writers.join().await);
        compactor.await.expect("the compactor does not panic");
        let last = fixture.last_log_line();
        assert!(last.contains(text(disk.path())), "{last}");
        let loss = if rng.one_in(3) {
            PowerLoss::NothingKept
        } else {
            PowerLoss::Random(rng.u64(..))
        };
        let when = format!("TEST_SEED={seed}, loss {round}: {loss:?}");
        unsynced_files += disk.crash_and_remount(loss);
        fixture.check_files();
        fixture.member.launch();
        fixture.member.wait_until_ready().await;
        let found = fixture.member.client().all_keys().await;
        fixture.ledger.check(&found, &when);
    }
    assert!(unsynced_files > 0, "there was no unsynced data at any power loss");
    fixture.member.kill_process();
    fixture.assert_recovers().await;
}

/// [D3] The member is killed during a defragmentation, a compaction and writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_kill_9_during_defrag() {
    const KILLS: u64 = 8;
    const GARBAGE: i64 = 40;
    let seed = random::seed(3);
    let mut rng = random::generator(seed);
    let mut fixture = LoadedMember::start(MemberDir::new(), &["--backend-batch-interval", "20ms"]).await;
    let mut defragmented = 0;
    for round in 0..KILLS {
        let client = fixture.member.client();
        for number in 0..GARBAGE {
            let value = vec![number as u8; 100_000];
            client.put("garbage", value).await.expect("a put");
        }
        delete(&client, "garbage", "").await;
        fixture.ledger.add_others(GARBAGE + 1);

        let writers = Writers::start(&fixture.member, &format!("{round}"), SMALL_VALUES);
        let compactor = tokio::spawn(compact_until_failure(fixture.member.client()));
        let defragmenter = tokio::spawn(defragment_until_failure(fixture.member.client()));
        writers.wait_for(rng.u64(..600)).await;
        fixture.member.kill_process();
        fixture.ledger.add(writers.join().await);
        compactor.await.expect("the compactor does not panic");
        defragmented += defragmenter.await.expect("no panic");
        fixture.check_files();

        fixture.member.launch();
        fixture.member.wait_until_ready().await;
        let found = fixture.member.client().all_keys().await;
        let when = format!("TEST_SEED={seed}, kill {round}");
        fixture.ledger.check(&found, &when);
    }
    assert!(defragmented > 0, "no defragmentation was completed");
    fixture.member.kill_process();
    fixture.assert_recovers().await;
}

/// A member that is subjected to a fault, and the writes that it acknowledged before the fault.
struct LoadedMember {
    member: Member,
    ledger: WriteLedger,
    data: PathBuf,
    wal: PathBuf,
}

impl LoadedMember {
    async fn start(dir: MemberDir, flags: &[&str]) -> LoadedMember {
        let data = dir.data();
        let wal = match flags {
            ["--wal-dir", wal] => PathBuf::from(wal),
            _ => data.join("member/wal"),
        };
        LoadedMember {
            member: FIXTURE.start_on(Product::Holdfast, dir, flags).await,
            ledger: WriteLedger::default(),
            data,
            wal,
        }
    }

    /// Writes until the member exits, and returns the last line of its log. If the member acknowledges a write after
    /// the fault, a later check finds that write missing.
    async fn write_until_exit(&mut self, round: &str) -> String {
        let writers = Writers::start(&self.member, round, LARGE_VALUES);
        self.ledger.add(writers.join().await);
        assert!(self.ledger.acknowledged() > 100, "too few writes were acknowledged");
        self.last_log_line()
    }

    /// The last log line of a member that exits because of its disk.
    fn last_log_line(&mut self) -> String {
        let ended = self.member.wait_for_exit(EXIT_SECONDS_MAX);
        let log = self.member.log();
        let last = log.lines().last().expect("the log has the cause").to_owned();
        assert_eq!(ended.code(), Some(exit_code_for(&last)), "{last}");
        assert!(!log.contains("did not finish in time"), "{log}");
        assert_contains(&last, "the member has stopped");
        last
    }

    /// While the disk is full, the member either serves its data or exits as before, without damaging anything.
    async fn start_on_full_disk(&mut self) {
        for _ in 0..2 {
            self.member.launch();
            match self.member.wait_until_ready_or_exit().await {
                Some(_) => {
                    let last = self.last_log_line();
                    assert_contains(&last, NO_SPACE_MESSAGE);
                }
                None => self.member.kill_process(),
            }
            self.check_files();
        }
    }

    /// Starts the member, checks its data, and tests that everything works again.
    async fn assert_recovers(mut self) {
        self.check_files();
        self.member.launch();
        self.member.wait_until_ready().await;
        let client = self.member.client();
        self.ledger.check(&client.all_keys().await, "after the fault");
        client.put("zz", "after").await.expect("a put");
        let revision = delete(&client, "0", "zz").await;
        client.compact(revision).await.expect("a compaction");
        client.defragment().await.expect("a defragmentation");
        let status = client.status().await;
        assert!(status.db_size < 1 << 20, "{status:?}");
        let left = client.all_keys().await.kvs;
        assert_eq!(left.len(), 1, "{left:?}");
        self.member.terminate();
        self.check_files();
    }

    fn check_files(&self) {
        let (data, wal) = (text(&self.data), text(&self.wal));
        offline_tool::run(["check", "--data-dir", data, "--wal-dir", wal]).success();
    }
}

/// Returns an ext4 file system on a disk that fails after `mebibytes` MiB, together with that backing disk.
fn failing_disk(mebibytes: u64) -> Option<(FileSystem, FileSystem)> {
    let backing = FileSystem::in_memory(mebibytes)?;
    let disk = FileSystem::ext4(&backing.path().join("image"), 512)?;
    Some((backing, disk))
}

/// Whether the log line reports a failed sync or write. Either can fail first: after a failed sync on the thread that
/// preallocates log segments, the file system is read-only, so the next write fails.
fn reports_io_failure(last: &str, path: &Path) -> bool {
    ["sync", "write"]
        .iter()
        .any(|call| last.contains(&format!("cannot {call} {}", text(path))))
}

/// Repairs the disk, after the kernel has dropped its cached content.
fn repair_disk(backing: &FileSystem, disk: &mut FileSystem) {
    disk.unmount();
    backing.resize(600);
    disk.remount();
}

/// Waits for the next segment of the log, which a separate thread creates in advance with all its space.
pub(crate) async fn wait_for_next_segment(wal: &Path) {
    const SEGMENT_BYTES: u64 = 64_000_000;
    let prepared = || {
        let entries = fs::read_dir(wal).expect("the log's directory");
        entries.flatten().any(|entry| {
            let is_next = entry.path().extension().is_some_and(|it| it == "tmp");
            let taken = entry.metadata().map(|it| it.blocks() * 512);
            is_next && taken.is_ok_and(|taken| taken >= SEGMENT_BYTES)
        })
    };
    for _ in 0..1000 {
        if prepared() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("no next segment in {}", wal.display());
}

async fn delete(client: &Client, key: &'static str, range_end: &'static str) -> i64 {
    let deleted = client.delete(key, range_end).await;
    let header = deleted.expect("a deletion").header;
    header.expect("a header").revision
}

/// Defragments until the server stops; returns the number of completed defragmentations.
async fn defragment_until_failure(client: Client) -> u32 {
    let mut ended = 0;
    while client.defragment().await.is_ok() {
        ended += 1;
    }
    ended
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are plain")
}

/// The exit code after a failure of the disk. A restart cures a full disk, unless a sync has failed.
pub(crate) fn exit_code_for(last_line: &str) -> i32 {
    if last_line.contains(NO_SPACE_MESSAGE) && !last_line.contains("cannot sync") {
        1
    } else {
        EXIT_STORAGE
    }
}
