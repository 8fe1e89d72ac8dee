//! Tests of `holdfast check`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{CommandOutput, run};
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use super::{FIXTURE, path_str, size, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd 3.4"]
async fn check_accepts_data_dirs_of_all_products() {
    require!(EtcdVersion::V3_4, EtcdVersion::reference());
    for product in [
        Product::subject(),
        Product::reference(),
        Product::Etcd(EtcdVersion::V3_4),
    ] {
        let flags = ["--snapshot-count", "100"];
        let member = FIXTURE.start_with(product, &flags).await;
        write(&member.client(), 13).await;
        let data = member.dir().data();
        let error = run(["check", "--data-dir", path_str(&data)]).failure(3);
        assert_contains(&error, "in use by another process; stop the server");
        let dir = member.kill();
        let contents = dir.contents();
        let output = run(["check", "--data-dir", path_str(&data)]).success();
        assert_contains(&output, "is sound");
        assert_eq!(dir.contents(), contents, "{product:?}");
        let again = FIXTURE.start_on(product, dir, &[]).await;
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
    assert_contains(&error, "contains no member data");
}

/// Every corruption must be detected and reported with its file, its page or offset, and its key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn check_reports_file_and_location_of_corruption() {
    let flags = ["--snapshot-count", "150"];
    let member = FIXTURE.start_with(Product::subject(), &flags).await;
    let client = member.client();
    write(&client, 14).await;
    client.grant_lease(77, 1_000).await.expect("a lease");
    client.put_with_lease("leased/needle", "v", 77).await.expect("a put");
    let revision = client.all_keys().await.header.expect("a header").revision;
    let has_snapshot = || {
        fs::read_dir(member.dir().data().join("member/snap"))
            .expect("a directory")
            .map(|entry| entry.expect("a name").path())
            .any(|path| path.extension().is_some_and(|extension| extension == "snap"))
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
        assert!(error.contains(path_str(&database)) && error.contains(page), "{error}");
    }
    for size in [0, 100, 4096, 3 * 4096] {
        let error = with_size(&database, size, check).failure(3);
        assert!(error.contains(path_str(&database)), "{error}");
    }

    // Records: one with a wrong revision, one with a missing lease.
    let key = b"leased/needle";
    let after_key = |bytes: &[u8], back: &[u8]| -> Vec<usize> {
        let offsets = bytes
            .windows(key.len())
            .enumerate()
            .filter(|(_, window)| window == key)
            .map(|(at, _)| at + key.len());
        let tail = |at: &usize| bytes[*at..*at + 30].windows(back.len()).position(|w| w == back);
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
        (&[0x30, 77], "it is attached to lease 4c, which does not exist"),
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
    let value = log
        .windows(key.len())
        .position(|window| window == key)
        .expect("the log contains the put");
    for at in [value, 9, 24, 60] {
        let error = with_flip(&segment, at, 0x10, check).failure(3);
        assert!(error.contains(path_str(&segment)), "{error}");
        assert_contains(&error, "offset ");
    }
    // Synced entries are missing from the log; the applied index in the database reveals the loss.
    let error = with_zeros(&segment, value / 512 * 512, check).failure(3);
    assert!(
        error.contains("entries are missing") || error.contains("promised"),
        "{error}"
    );
    let aside = dir.sibling_path("aside");
    fs::rename(&segment, &aside).expect("a rename");
    let error = check().failure(3);
    assert_contains(&error, "there is no log segment");
    fs::rename(&aside, &segment).expect("a rename");

    // Raft snapshots.
    let snapshot = contents
        .keys()
        .find(|path| path.extension().is_some_and(|e| e == "snap"))
        .expect("there is a raft snapshot");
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

/// The numbers and types of all non-empty pages, except the meta pages.
fn pages_in_use(data: &Path, pages: usize) -> BTreeMap<usize, String> {
    let output = run(["inspect", "--data-dir", path_str(data), "database"]).success();
    let line = output.lines().find_map(|line| line.strip_prefix("pages "));
    let last: usize = line.expect("a line").trim().parse().expect("a number");
    let mut found = BTreeMap::new();
    for number in 2..last.min(pages) {
        let number_text = number.to_string();
        let output = run(["inspect", "--data-dir", path_str(data), "page", &number_text]);
        // Overflow pages have no header of their own.
        for kind in ["leaf", "branch"] {
            if output.stdout.contains(&format!(": {kind}, ")) && !output.stdout.contains(", 0 elements") {
                found.insert(number, kind.to_owned());
            }
        }
    }
    found
}

fn with_flip(path: &Path, at: usize, bits: u8, test: impl Fn() -> CommandOutput) -> CommandOutput {
    with_flips(path, &[at], bits, test)
}

/// Flips bits in a file, runs a test, and restores the file.
fn with_flips(path: &Path, offsets: &[usize], bits: u8, test: impl Fn() -> CommandOutput) -> CommandOutput {
    let file = fs::File::options().read(true).write(true).open(path).expect("a file");
    let flip = || {
        for at in offsets {
            let mut byte = [0];
            file.read_exact_at(&mut byte, *at as u64).expect("a byte");
            file.write_all_at(&[byte[0] ^ bits], *at as u64).expect("a byte");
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
