//! Flips bits in a database file, as a faulty disk or memory would. The member may be running.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::cluster::retry;
use crate::member::Member;

const PAGE_BYTES: usize = 4096;

/// Where the bit is, relative to a text in the file.
#[derive(Debug, Clone, Copy)]
pub enum Bit {
    /// In the first byte of the text.
    InText,
    /// In the page number in the header of its page.
    PageNumber,
    /// In the number of entries in that header, so that the page loses its last records.
    EntryCount,
}

/// Flips a bit for each occurrence of `text`; some may be in free pages.
///
/// # Panics
/// If the file does not contain the text.
pub fn flip(database: &Path, text: &str, bit: Bit) {
    let bytes = fs::read(database).expect("the database");
    let file = File::options().write(true).open(database).expect("writable");
    let found: Vec<usize> = (0..bytes.len())
        .filter(|at| bytes[*at..].starts_with(text.as_bytes()))
        .collect();
    assert!(!found.is_empty(), "{} lacks {text}", database.display());
    for at in found {
        let page = at - at % PAGE_BYTES;
        let (at, byte) = match bit {
            Bit::InText => (at, bytes[at] ^ 1),
            Bit::PageNumber => (page, bytes[page] ^ 1),
            Bit::EntryCount => (page + 10, bytes[page + 10] & bytes[page + 10].wrapping_sub(1)),
        };
        file.write_all_at(&[byte], at as u64).expect("written");
    }
}

/// Changes `text` in the file of a stopped member as if etcd had owned the file then: no checksum shows the change.
pub fn flip_without_checksums(database: &Path, text: &str) {
    flip(database, text, Bit::InText);

    // With another name, the bucket of the checksums is that of some other program.
    flip(database, "Checksums", Bit::InText);
}

/// Writes a key, and makes the member lose that revision while it keeps its applied index, as etcd can in a power cut.
///
/// # Panics
/// If the member does not start again.
pub async fn lose_newest_revision(member: &mut Member) {
    let client = member.client();
    let put = retry(async || client.put("lost", "").await).await;
    let revision = put.header.expect("a header").revision;
    member.terminate_async().await;

    // The record's key is its revision, `_` and its sub-revision. It becomes a later change of the revision before.
    let key = |main: i64, sub: i64| [&main.to_be_bytes()[..], b"_", &sub.to_be_bytes()].concat();
    let database = member.dir().database();
    let mut bytes = fs::read(&database).expect("the database");
    let (old, new) = (key(revision, 0), key(revision - 1, 1));
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(&old) {
            bytes[at..at + new.len()].copy_from_slice(&new);
        }
    }
    fs::write(&database, bytes).expect("written");
    member.launch();
    member.wait_until_ready().await;
}
