//! The time from the start of a member with many keys to its first linearizable read, and its heap after that read.
//! Both products open the same data directory.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_tests::member::{Member, Product};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::requests;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::housekeeping::FLAGS;
use crate::{SINGLE, bulk, products};

/// The median of this many starts is reported. etcd's starts are long enough to vary little.
const OWN_STARTS: usize = 3;
/// Puts between a start and a crash. With large values, that is more than half of the most that a start reads.
const PUTS_BEFORE_CRASH: u64 = 20_000;
const START_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cache {
    Cold,
    Warm,
}

#[expect(clippy::print_stdout, reason = "a program that reports figures")]
pub(crate) async fn run(keys: u64, value_bytes: usize) {
    let [ours, etcd] = products();
    let mut member = SINGLE.start_on(ours, MemberDir::new(), &FLAGS).await;
    bulk::fill(&member, keys, keys, value_bytes).await;
    let gigabytes = member.client().status().await.db_size as f64 / 1e9;
    let mut own = Vec::new();
    for (after, is_crash) in [("a clean stop", false), ("a crash", true)] {
        for cache in [Cache::Warm, Cache::Cold] {
            let mut times = Vec::new();
            for _ in 0..OWN_STARTS {
                if is_crash {
                    bulk::fill(&member, PUTS_BEFORE_CRASH, keys, value_bytes).await;
                    member.kill_process();
                } else {
                    member.terminate_async().await;
                }
                times.push(start(&mut member, ours, cache).await);
            }
            times.sort_by(f64::total_cmp);
            own.push((after, cache, times[OWN_STARTS / 2]));
        }
    }
    let own_heap = heap_mebibytes(&member).await;
    // etcd starts in the same way after a crash.
    member.terminate_async().await;
    let warm = start(&mut member, etcd, Cache::Warm).await;
    member.terminate_async().await;
    let cold = start(&mut member, etcd, Cache::Cold).await;
    let etcd_heap = heap_mebibytes(&member).await;
    member.terminate_async().await;
    own.push((
        "etcd has used the directory",
        Cache::Cold,
        start(&mut member, ours, Cache::Cold).await,
    ));

    println!(
        "\n| {keys} keys, {gigabytes:.1} GB: start to first read | Holdfast | etcd 3.7 | better |\n|---|--:|--:|--:|"
    );
    for (after, cache, seconds) in own {
        let (name, theirs) = match cache {
            Cache::Cold => ("cold", cold),
            Cache::Warm => ("warm", warm),
        };
        println!(
            "| after {after}, {name} cache | {seconds:.2} s | {theirs:.1} s | **{:.1}x** |",
            theirs / seconds
        );
    }
    println!(
        "| heap after a start | {own_heap} MiB | {etcd_heap} MiB | **{:.1}x** |",
        etcd_heap as f64 / own_heap as f64
    );
}

/// The heap after the allocator has had time to return the buffers of the start.
async fn heap_mebibytes(member: &Member) -> u64 {
    tokio::time::sleep(Duration::from_secs(3)).await;
    member.anonymous_bytes() >> 20
}

/// Returns the seconds until a key was read.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
async fn start(member: &mut Member, product: Product, cache: Cache) -> f64 {
    prepare_cache(&member.dir().data(), cache);
    member.set_product(product);
    let started = Instant::now();
    member.launch();
    loop {
        if let Ok(response) = member.client().range(requests::get(bulk::key(0))).await {
            assert_eq!(response.count, 1, "the key exists");
            return started.elapsed().as_secs_f64();
        }
        assert!(started.elapsed() < START_TIMEOUT, "{product:?} does not start");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Reads all files below `path` into the page cache, or evicts them.
fn prepare_cache(path: &Path, cache: Cache) {
    if let Ok(entries) = std::fs::read_dir(path) {
        return entries.for_each(|entry| prepare_cache(&entry.expect("an entry").path(), cache));
    }
    let mut file = File::open(path).expect("a file");
    file.sync_all().expect("a healthy disk");
    match cache {
        Cache::Cold => {
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).expect("advice");
        }
        Cache::Warm => {
            std::io::copy(&mut file, &mut std::io::sink()).expect("a healthy disk");
        }
    }
}
