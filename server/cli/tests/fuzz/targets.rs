//! The fuzz targets: decoders that read untrusted input.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consensus::{
    AppendReader, ConfState, ConfigurationChange, Entry, EntryKind, Envelope, Frame, HardState, Index, InitialState,
    MalformedMessage, Node, NodeId, Options, SnapshotMark, Term, read_length_prefixed,
};
use holdfast::{HashCheck, check_backup};
use holdfast_server::config::Config;
use holdfast_server::gateway_frame;
use mvcc::KeyValue;
use state_machine::{Command, StateMachine};
use storage::disk::real::RealDisk;
use storage::raft_snapshot::{self, RaftSnapshotName};
use storage::{StorageError, Store, check, wal};
use tempfile::TempDir;

use crate::corpus::{self, LOG_OPTIONS, PAGE_BYTES, SETTINGS};
use crate::framing::{
    frame_backup, frame_database, frame_log, frame_snapshot, pack_dir, unframe_log, unframe_snapshot, unpack_dir,
};

/// A function that decodes an input, and returns false if the input is rejected.
type DecodeFn = dyn Fn(&[u8]) -> bool;

/// A decoder, with valid inputs to start from.
pub(crate) struct FuzzTarget {
    pub(crate) name: &'static str,
    pub(crate) corpus: Vec<Vec<u8>>,
    /// The memory that decoding may use per input byte, in bytes.
    pub(crate) memory_per_byte: usize,
    pub(crate) read: Box<DecodeFn>,
}

/// The memory limit per input byte that is enough for most decoders.
const MEMORY_PER_BYTE: usize = 16;
/// The memory limit per input byte for nested messages. It is higher because an empty submessage is two bytes on the
/// wire, but takes as much memory as a full submessage.
const MEMORY_PER_BYTE_NESTED: usize = 300;

impl FuzzTarget {
    fn new(name: &'static str, corpus: Vec<Vec<u8>>, read: impl Fn(&[u8]) -> bool + 'static) -> FuzzTarget {
        FuzzTarget {
            name,
            corpus,
            memory_per_byte: MEMORY_PER_BYTE,
            read: Box::new(read),
        }
    }

    fn with_nested_messages(self) -> FuzzTarget {
        FuzzTarget {
            memory_per_byte: MEMORY_PER_BYTE_NESTED,
            ..self
        }
    }
}

/// All targets, and the directory that their files are in.
pub(crate) fn targets() -> (Vec<FuzzTarget>, ScratchDir) {
    let scratch = ScratchDir::new();
    let mut targets = messages();
    targets.push(http2_frames());
    targets.extend(peer_messages(&scratch));
    targets.extend(texts(&scratch));
    targets.extend(raft_snapshots(&scratch));
    targets.extend(logs(&scratch));
    targets.extend(databases(&scratch));
    (targets, scratch)
}

/// A directory for the files of all targets. The directory is removed when this value is dropped.
pub(crate) struct ScratchDir(TempDir);

impl ScratchDir {
    fn new() -> ScratchDir {
        // Prefer an in-memory file system, because the fuzz tests do not need durability.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        ScratchDir(dir.expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

fn messages() -> Vec<FuzzTarget> {
    // The first name that is not UTF-8 loads the descriptors. That memory must not count against a later input.
    let role_add = Bytes::from_static(b"\x82\x4b\x03\x0a\x01\xff");
    assert!(Command::decode(&role_add).is_ok());

    vec![
        FuzzTarget::new("an entry of the log", corpus::requests(), |bytes| {
            Command::decode(&Bytes::copy_from_slice(bytes)).is_ok()
        })
        .with_nested_messages(),
        FuzzTarget::new(
            "a record of a key",
            vec![
                b"\x0a\x03foo\x10\x02\x18\x02\x20\x01\x2a\x03bar\x30\x07".to_vec(),
                b"\x0a\x03foo".to_vec(),
            ],
            |bytes| KeyValue::decode(Bytes::copy_from_slice(bytes)).is_ok(),
        ),
        FuzzTarget::new(
            "a checkpoint of the index",
            // Revision 5; `a` put at 2 and 5; `ab` put at 3 and deleted at 4; `a` has lease 7.
            vec![
                b"holdfast index 1\n\x05\x02\0\x01a\x02\x02\x02\0\x03\0\x02\x01\x01b\0\0\x03\0\x01\x01\0\x07\x01\0\0"
                    .to_vec(),
            ],
            |bytes| mvcc::Checkpoint::decode(bytes).is_some(),
        )
        .with_nested_messages(),
        FuzzTarget::new(
            "a change of the members",
            vec![corpus::conf_change().encode().to_vec()],
            |bytes| {
                let Ok(change) = ConfigurationChange::decode(&Bytes::copy_from_slice(bytes)) else {
                    return false;
                };
                let context = change.context.unwrap_or_default();
                state_machine::decode_member_change(change.kind as i32, change.node_id.0, &context).is_ok()
            },
        ),
    ]
}

/// The HTTP/2 frames of a client, after the connection preface.
fn http2_frames() -> FuzzTarget {
    let settings = [&[0, 0, 6, 4, 0, 0, 0, 0, 0][..], &[0, 4, 0, 0, 255, 255]].concat();
    // HPACK: POST, http, the path as a literal that is added to the dynamic table, and the path again by its table
    // index.
    let path = b"/etcdserverpb.KV/Put";
    let first = [&[0x83, 0x86, 0x44, path.len() as u8][..], path].concat();
    let head = |stream: u8, block: &[u8]| {
        let frame = [0, 0, block.len() as u8, 1, 4, 0, 0, 0, stream];
        [&frame[..], block].concat()
    };
    let data = |stream: u8| [&[0, 0, 5, 0, 1, 0, 0, 0, stream][..], &[0; 5]].concat();
    let calls = [
        settings,
        head(1, &first),
        data(1),
        head(3, &[0x83, 0x86, 0xbe]),
        data(3),
    ];
    let limits = transport::Limits {
        streams: 10,
        stream_window: 1 << 16,
        connection_window: 1 << 17,
        head_bytes: 1 << 14,
    };
    FuzzTarget::new("a client's HTTP/2 frames", vec![calls.concat()], move |bytes| {
        let mut connection = transport::Connection::new(limits);
        let (mut input, mut events) = (BytesMut::from(bytes), Vec::new());
        let is_good = connection.receive(&mut input, &mut events).is_ok();
        for event in events {
            if let transport::Event::Request { stream, .. } = event {
                connection.send_headers(stream, 200, std::iter::empty(), false);
                connection.send_data(stream, Bytes::from_static(&[7; 100]), true);
            }
        }
        connection.fill(1 << 16);
        is_good
    })
    .with_nested_messages()
}

fn peer_messages(scratch: &ScratchDir) -> Vec<FuzzTarget> {
    let (_, file) = corpus::snapshots(&scratch.path("s-peer")).swap_remove(0);
    let snapshot = unframe_snapshot(&file);
    let append_reader = || {
        let mut reader = AppendReader::new(NodeId(2), NodeId(1));
        move |received: &mut BytesMut| reader.read(received)
    };
    vec![
        FuzzTarget::new("a message of a member", corpus::peer_messages(&snapshot), |bytes| {
            let Ok(envelope) = Envelope::decode(Bytes::copy_from_slice(bytes)) else {
                return false;
            };
            let encoded = envelope.encode();
            let again = Envelope::decode(encoded.clone()).expect("a round trip");
            assert_eq!(again.encode(), encoded);
            step(envelope)
        })
        .with_nested_messages(),
        FuzzTarget::new("the stream for entries", corpus::append_streams(), move |bytes| {
            read_stream(bytes, append_reader)
        })
        .with_nested_messages(),
        FuzzTarget::new("the stream of messages", corpus::message_streams(&snapshot), |bytes| {
            read_stream(bytes, || read_length_prefixed)
        })
        .with_nested_messages(),
    ]
}

/// Passes a message to a member of a three-member cluster, whose log has entries 4 to 8 after a snapshot at index 3.
/// Returns whether the message is accepted.
fn step(envelope: Envelope) -> bool {
    let entry = |index| Entry {
        kind: EntryKind::Normal,
        term: Term(2),
        index: Index(index),
        data: corpus::request_at(index).into(),
    };
    let initial = InitialState {
        hard_state: HardState {
            term: Term(2),
            vote: NodeId(0),
            commit: Index(4),
        },
        snapshot: SnapshotMark {
            index: Index(3),
            term: Term(1),
            conf_state: ConfState::new(vec![NodeId(1), NodeId(2), NodeId(3)], vec![]),
        },
        entries: (4..9).map(entry).collect(),
    };
    let options = Options {
        id: NodeId(1),
        election_ticks: 10,
        heartbeat_ticks: 1,
        commit_with_entries: false,
        limits: consensus::Limits::DEFAULT,
        seed: 0,
        applied: Index(4),
    };
    let mut node = Node::new(&options, initial).expect("valid");
    let is_accepted = node.step(envelope).is_ok();
    while let Some(work) = node.next_work() {
        node.persisted(work.number);
        if let Some(snapshot) = work.snapshot {
            node.applied(snapshot.mark.index);
        }
        if let Some(last) = work.committed.last() {
            node.applied(last.index);
        }
    }
    is_accepted
}

/// Reads a stream twice: once arriving in one chunk, and once in two chunks. Both reads must yield the same frames.
fn read_stream<R>(bytes: &[u8], new_reader: impl Fn() -> R) -> bool
where
    R: FnMut(&mut BytesMut) -> Result<Option<Frame>, MalformedMessage>,
{
    // Keeps only a count and a checksum of the frames, so that the test itself uses little memory.
    let read = |chunks: [&[u8]; 2]| {
        let (mut reader, mut received) = (new_reader(), BytesMut::new());
        let (mut count, mut sum) = (0, 0);
        for chunk in chunks {
            received.extend_from_slice(chunk);
            loop {
                match reader(&mut received) {
                    Ok(Some(Frame::Heartbeat)) => sum = crc32c::crc32c_append(sum, b"lives"),
                    Ok(Some(Frame::Envelope(envelope))) => {
                        sum = crc32c::crc32c_append(sum, &envelope.encode());
                    }
                    Ok(None) => break,
                    Err(_) => return (count, sum, false),
                }
                count += 1;
            }
        }
        (count, sum, true)
    };
    let middle = bytes.len() * usize::from(bytes.last().copied().unwrap_or(0)) / 256;
    let whole = read([bytes, &[]]);
    assert_eq!(whole, read([&bytes[..middle], &bytes[middle..]]));
    whole.2
}

fn texts(scratch: &ScratchDir) -> Vec<FuzzTarget> {
    let file = scratch.path("config.yml");
    vec![
        FuzzTarget::new(
            "a request of the JSON gateway",
            vec![
                br#"{"compare":[{"key":"YQ==","target":"VERSION","version":"3"}],"success":[{"request_put":{"key":"YQ==","value":"Yg==","lease":"7"}}]}"#.to_vec(),
                br#"{"success":[{"request_txn":{"success":[{"request_range":{"key":"AA==","range_end":"AA==","limit":1}}]}}]}"#.to_vec(),
                br#"{"success":[{"requestDeleteRange":{"key":"_-8","prevKv":true}}],"failure":null}"#.to_vec(),
            ],
            |bytes| {
                let _ = gateway_frame("etcdserverpb.KV", "Txn", bytes, false);
                gateway_frame("etcdserverpb.KV", "Txn", bytes, true).is_ok()
            },
        )
        .with_nested_messages(),
        FuzzTarget::new(
            "a configuration file",
            vec![
                b"name: m\nlisten-client-urls: http://127.0.0.1:1\nadvertise-client-urls: http://127.0.0.1:1\nquota-backend-bytes: 5\n".to_vec(),
                br#"{"name": "m", "auto-compaction-retention": "1h", "max-txn-ops": 5}"#.to_vec(),
            ],
            move |bytes| {
                fs::write(&file, bytes).expect("written");
                let argument = OsString::from(format!("--config-file={}", file.display()));
                Config::from_process(&[argument], &[]).is_ok()
            },
        )
        .with_nested_messages(),
    ]
}

/// A corpus of one directory: `files`, each converted by `content`, and some files that the decoder must ignore.
fn pack_corpus(
    files: &[(String, Vec<u8>)],
    content: fn(&[u8]) -> Vec<u8>,
    unrelated: [(&str, &str); 3],
) -> Vec<Vec<u8>> {
    let files = files.iter().map(|(name, file)| (&name[..], content(file)));
    let unrelated = unrelated.map(|(name, text)| (name, text.into()));
    vec![pack_dir(files.chain(unrelated))]
}

fn raft_snapshots(scratch: &ScratchDir) -> Vec<FuzzTarget> {
    let corpus = corpus::snapshots(&scratch.path("s-snap"));
    let in_dir = |frame: fn(&[u8]) -> Vec<u8>| {
        let dir = scratch.path("f-snap");
        move |packed: &[u8]| {
            let has_dirs = unpack_dir(&dir, packed, frame);
            read_snapshots(&dir, has_dirs)
        }
    };
    let unrelated = ["db", "1-1.snap", "tmp-0000000000000001-0000000000000009.snap"];
    let pack = |content| pack_corpus(&corpus, content, unrelated.map(|name| (name, "database")));
    vec![
        FuzzTarget::new(
            "a directory of raft snapshots",
            pack(<[u8]>::to_vec),
            in_dir(<[u8]>::to_vec),
        ),
        FuzzTarget::new(
            "a directory of raft snapshots with right checksums",
            pack(unframe_snapshot),
            in_dir(frame_snapshot),
        ),
    ]
}

/// Loads snapshots as startup does, quarantines unreadable files, and loads again.
fn read_snapshots(dir: &Path, has_dirs: bool) -> bool {
    let marks: Vec<_> = (0..3)
        .flat_map(|term| (0..20).map(move |index| (term, index)))
        .map(|(term, index)| wal::SnapshotMark {
            index: wal::Index(index),
            term: wal::Term(term),
            conf_state: None,
        })
        .collect();
    let loaded = raft_snapshot::load_newest(&RealDisk, dir, &marks);
    let Some(loaded) = ignore_dir_error(loaded, has_dirs) else {
        return false;
    };
    for (path, _) in &loaded.unreadable {
        if ignore_dir_error(raft_snapshot::mark_broken(&RealDisk, path), has_dirs).is_none() {
            return false;
        }
    }
    let again = raft_snapshot::load_newest(&RealDisk, dir, &marks).expect("as before");
    assert_eq!(again.unreadable, []);
    assert_eq!(again.snapshot, loaded.snapshot);
    let Some(snapshot) = loaded.snapshot else {
        return false;
    };
    if ignore_dir_error(snapshot.save(&RealDisk, dir), has_dirs).is_none() {
        return false;
    }
    let name: RaftSnapshotName = snapshot.name();
    let saved = raft_snapshot::load(&RealDisk, dir, name).expect("a round trip");
    assert_eq!(saved, snapshot);
    true
}

/// Unwraps the result. A directory with the name of an expected file causes an I/O error, which gives `None`; no other
/// error is allowed.
fn ignore_dir_error<T>(result: Result<T, StorageError>, has_dirs: bool) -> Option<T> {
    match result {
        Err(StorageError::Io { .. }) if has_dirs => None,
        result => Some(result.expect("the disk works")),
    }
}

fn logs(scratch: &ScratchDir) -> Vec<FuzzTarget> {
    let corpus = corpus::log(&scratch.path("s-wal"));
    let segment = corpus[0].1.clone();
    let unrelated = ["0.tmp", "x.wal", "0000000000000000-0000000000000000.wal.broken"];
    let pack = |content| pack_corpus(&corpus, content, unrelated.map(|name| (name, "odd")));
    let raw = scratch.path("f-wal");
    let framed = raw.clone();
    let alone = raw.clone();
    vec![
        FuzzTarget::new("a segment of the log", vec![segment], move |bytes| {
            let _ = fs::remove_dir_all(&alone);
            fs::create_dir_all(&alone).expect("created");
            let file = alone.join("0000000000000000-0000000000000000.wal");
            fs::write(file, bytes).expect("written");
            read_log(&alone, false)
        }),
        FuzzTarget::new("a directory of the log", pack(<[u8]>::to_vec), move |packed| {
            let has_dirs = unpack_dir(&raw, packed, <[u8]>::to_vec);
            read_log(&raw, has_dirs)
        }),
        FuzzTarget::new(
            "a directory of the log with right checksums",
            pack(unframe_log),
            move |packed| {
                let mut crc = 0;
                let has_dirs = unpack_dir(&framed, packed, |records| frame_log(records, &mut crc));
                read_log(&framed, has_dirs)
            },
        ),
    ]
}

/// The largest index that the log accepts.
const LAST_INDEX: wal::Index = wal::Index(u64::MAX >> 1);

/// Reads a log as the tools and startup do, from its beginning and from its newest snapshot marker. A log that can be
/// opened must accept further entries, and return them when it is opened again.
fn read_log(dir: &Path, has_dirs: bool) -> bool {
    if let Ok(records) = wal::Records::open(&RealDisk, dir) {
        records.for_each(drop);
    }
    let marks = wal::valid_snapshots(&RealDisk, dir).unwrap_or_default();
    let newest = marks.last().map(|mark| wal::SnapshotPoint {
        index: mark.index,
        term: mark.term,
    });
    let mut is_accepted = false;
    for start in newest.into_iter().chain([wal::SnapshotPoint::default()]) {
        let seen = wal::read(&RealDisk, dir, start);
        let opened = wal::Log::open(Arc::new(RealDisk), dir, start, LOG_OPTIONS);
        let (seen, (mut log, found)) = match (seen, opened) {
            (Ok(seen), Ok(opened)) => (seen, opened),
            (Err(_), Err(_)) => continue,
            (Ok(_), Err(StorageError::Io { .. })) if has_dirs => continue,
            (seen, opened) => panic!("read {:?}, open {:?}", seen.err(), opened.err()),
        };
        is_accepted = true;
        assert_eq!(found.entries, seen.entries);
        assert_eq!(found.hard_state, seen.hard_state);
        drop(seen);
        let last = found.entries.last().map_or(start.index, |entry| entry.index);
        if last >= LAST_INDEX {
            continue;
        }
        let entry = wal::Entry {
            kind: wal::EntryKind::Normal,
            term: wal::Term(9),
            index: wal::Index(last.0 + 1),
            data: Bytes::from_static(b"further"),
        };
        let appended = log.append(std::slice::from_ref(&entry), None);
        if ignore_dir_error(appended, has_dirs).is_none() {
            continue;
        }
        log.sync().expect("synced");
        drop(log);
        let again = wal::Log::open(Arc::new(RealDisk), dir, start, LOG_OPTIONS);
        let (_, again) = again.expect("what was just written");
        assert_eq!(again.entries.split_last(), Some((&entry, &found.entries[..])));
        assert_eq!(again.hard_state, found.hard_state);
        assert_eq!(again.metadata, found.metadata);
        assert_eq!(again.repaired, None);
    }
    is_accepted
}

fn databases(scratch: &ScratchDir) -> Vec<FuzzTarget> {
    let corpus = corpus::database(&scratch.path("s-db"));
    let path = scratch.path("f-db");
    let (raw, framed) = (path.clone(), path.clone());
    let (backup, framed_backup) = (path.clone(), path);
    vec![
        FuzzTarget::new("a database", vec![corpus.clone()], move |bytes| {
            open_database(&raw, bytes)
        }),
        FuzzTarget::new("a database with right checksums", vec![corpus.clone()], move |bytes| {
            open_database(&framed, &frame_database(bytes.to_vec(), PAGE_BYTES))
        }),
        FuzzTarget::new("a backup", vec![frame_backup(corpus.clone())], move |bytes| {
            fs::write(&backup, bytes).expect("written");
            let _ = check_backup(&RealDisk, &backup, HashCheck::Skipped);
            check_backup(&RealDisk, &backup, HashCheck::Required).is_ok()
        }),
        FuzzTarget::new("a backup with right checksums", vec![corpus], move |bytes| {
            let bytes = frame_backup(frame_database(bytes.to_vec(), PAGE_BYTES));
            fs::write(&framed_backup, bytes).expect("written");
            check_backup(&RealDisk, &framed_backup, HashCheck::Required).is_ok()
        }),
    ]
}

fn open_database(path: &Path, bytes: &[u8]) -> bool {
    fs::write(path, bytes).expect("written");
    let Ok(store) = Store::open(Arc::new(RealDisk), path) else {
        return false;
    };
    let committed = store.committed().clone();
    let is_valid = check(&committed).is_ok();
    StateMachine::open(committed, SETTINGS).is_ok() && is_valid
}
