//! Kills a loaded server repeatedly with SIGKILL: every acknowledged write must survive with its revision, and no write
//! may survive partially.

use std::time::Duration;

use holdfast_tests::acknowledged::{WriteLedger, Writers, compact_until_failure};
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::random::{self, Choices};

const FIXTURE: Fixture = PRODUCTION.single_member("no other member may supply a lost write");

const KILLS: u64 = 25;
/// The maximum number of acknowledged writes before a kill; the actual number is random.
const WRITES_BEFORE_KILL_MAX: u64 = 600;
const VALUE_BYTES_MAX: u64 = 600;

/// [D2]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_acknowledged_write_survives_kill_9() {
    let seed = random::seed(9);
    let mut rng = random::generator(seed);
    // Small enough for several raft snapshots during the run.
    let flags = ["--snapshot-count", "700", "--backend-batch-interval", "30ms"];
    let mut member = FIXTURE.start_with(Product::subject(), &flags).await;
    let mut ledger = WriteLedger::default();
    for round in 0..KILLS {
        let writers = Writers::start(&member, &format!("{round:02}"), VALUE_BYTES_MAX);
        let compactor = tokio::spawn(compact_until_failure(member.client()));
        writers.wait_for(rng.u64(..WRITES_BEFORE_KILL_MAX)).await;
        member.kill_process();
        ledger.add(writers.join().await);
        compactor.await.expect("the compactor does not panic");
        member.launch();
        if rng.one_in(4) {
            // Recovery itself is interrupted, after a random time.
            std::thread::sleep(Duration::from_millis(rng.u64(..60)));
            member.kill_process();
            member.launch();
        }
        member.wait_until_ready().await;
        let found = member.client().all_keys().await;
        ledger.check(&found, &format!("TEST_SEED={seed}, kill {round}"));
    }
    assert!(
        ledger.acknowledged() as u64 > KILLS * 50,
        "too few writes were acknowledged"
    );
    member.stop();
}

/// A leader may send a snapshot database that the member no longer needs when it arrives. Each such file is as large as
/// the member's own database.
#[tokio::test]
async fn stale_snapshot_databases_are_removed_at_runtime() {
    let member = FIXTURE.start_with(Product::Holdfast, &["--snapshot-count", "20"]).await;
    let dir = member.dir().data().join("member/snap");
    let [stale, future] = ["0000000000000003.snap.db", "00000000000fffff.snap.db"].map(|name| dir.join(name));
    for path in [&stale, &future] {
        std::fs::write(path, "a database").expect("written");
    }
    let client = member.client();
    let is_gone = async || {
        client.put("k", "v").await?;
        if stale.exists() {
            Err(tonic::Status::unknown("still there"))
        } else {
            Ok(())
        }
    };
    retry(is_gone).await;
    assert!(future.exists());
}
