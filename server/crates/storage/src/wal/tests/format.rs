//! Tests that the log is encoded byte for byte like etcd's.

use proptest::prelude::*;

use super::*;
use crate::wal::entry::{decode_conf_state, decode_entry};
use crate::wal::protobuf::COUNTER_MAX;
use crate::wal::record::Encoder;

fn bytes_of(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

#[test]
fn a_new_log_starts_with_the_bytes_that_etcd_writes() {
    let disk = new_disk();
    create(&disk, LARGE).unwrap();
    let golden = bytes_of(
        "0400000000000084 08041000 00000000
         1f00000000000081 08011096 8a92a20f 1a15 08bbe2ab898190d4c452 1082c3ffe2e59df896e501 00
         0e00000000000082 080510fa c8d9c809 1a04 08001000 0000",
    );
    let (name, bytes) = &segments_of(&disk)[0];
    assert_eq!(name, "0000000000000000-0000000000000000.wal");
    assert_eq!(bytes[..golden.len()], golden);
    assert!(bytes[golden.len()..].iter().all(|byte| *byte == 0));
    assert_eq!(bytes.len() as u64, LARGE.segment_size);
}

#[test]
fn default_segment_size_matches_etcd() {
    assert_eq!(Options::default().segment_size, 64_000_000);
}

/// Payloads are encoded as by gogo protobuf: all numbers are included, lists are not packed, empty data is omitted.
#[test]
fn encoded_payloads_include_zero_valued_fields() {
    let payload = |record: Record| {
        let mut encoder = Encoder::new(0);
        encoder.put_record(&record);
        let (data, _) = encoder.frames.split_at(encoder.frames.len());
        let start = data.windows(1).position(|byte| byte == [0x1a]).unwrap() + 2;
        data[start..start + usize::from(data[start - 1])].to_vec()
    };
    let check = |record: Record, hex: &str| assert_eq!(payload(record), bytes_of(hex));
    check(Record::Entry(entry(2, 3, "x")), "08 00 10 02 18 03 22 01 78");
    check(Record::Entry(entry(2, 300, "")), "08 00 10 02 18 ac 02");
    check(Record::State(HardState::default()), "08 00 10 00 18 00");
    let conf_state = ConfState {
        voters: vec![NodeId(1), NodeId(2)],
        learners: vec![NodeId(3)],
        voters_outgoing: vec![NodeId(4)],
        learners_next: vec![NodeId(5)],
        auto_leave: true,
    };
    let mark = SnapshotMark {
        index: Index(9),
        term: Term(4),
        conf_state: Some(conf_state),
    };
    check(
        Record::Snapshot(mark),
        "08 09 10 04 1a 0c 08 01 08 02 10 03 18 04 20 05 28 01",
    );
    let mark = SnapshotMark {
        conf_state: Some(ConfState::default()),
        ..SnapshotMark::default()
    };
    check(Record::Snapshot(mark), "08 00 10 00 1a 02 28 00");
}

/// Decoding must accept other encodings: etcd 3.7 omits zero values, lists may be packed, and later versions may add
/// fields.
#[test]
fn payloads_of_other_etcd_versions_are_decoded() {
    let decoded = decode_entry(&bytes_of("10 02 18 03 22 01 78")).unwrap();
    assert_eq!(decoded, entry(2, 3, "x"));
    let expected = ConfState {
        voters: vec![NodeId(1), NodeId(300)],
        learners: vec![NodeId(3)],
        ..ConfState::default()
    };
    for hex in [
        "0a 03 01 ac 02 12 01 03",
        "08 01 08 ac 02 10 03 28 00 f2 3f 02 78 78 f8 3f 01",
    ] {
        assert_eq!(decode_conf_state(&bytes_of(hex)).unwrap(), expected);
    }
    assert_eq!(SnapshotMark::decode(&[]).unwrap(), SnapshotMark::default());
    assert!(decode_entry(&bytes_of("08 07")).is_err());
    assert!(decode_entry(&bytes_of("22 7f 01")).is_err());
    assert!(decode_conf_state(&bytes_of("ff ff ff ff ff ff ff ff ff ff 01")).is_err());
}

fn conf_state() -> impl Strategy<Value = ConfState> {
    let list = || prop::collection::vec(any::<u64>().prop_map(NodeId), 0..4);
    (list(), list(), list(), list(), any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    )
}

fn counter() -> impl Strategy<Value = u64> {
    0..=COUNTER_MAX
}

fn record() -> impl Strategy<Value = Record> {
    let kind = prop_oneof![
        Just(EntryKind::Normal),
        Just(EntryKind::ConfChange),
        Just(EntryKind::ConfChangeV2)
    ];
    let data = prop::collection::vec(any::<u8>(), 0..1500);
    prop_oneof![
        (kind, counter(), 1..=COUNTER_MAX, data).prop_map(|(kind, term, index, data)| {
            Record::Entry(Entry {
                kind,
                term: Term(term),
                index: Index(index),
                data: data.into(),
            })
        }),
        (counter(), any::<u64>(), counter()).prop_map(|(term, vote, commit)| {
            Record::State(HardState {
                term: Term(term),
                vote: NodeId(vote),
                commit: Index(commit),
            })
        }),
        (counter(), counter(), prop::option::of(conf_state())).prop_map(|(index, term, conf_state)| {
            Record::Snapshot(SnapshotMark {
                index: Index(index),
                term: Term(term),
                conf_state,
            })
        }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn records_round_trip(records in prop::collection::vec(record(), 0..12)) {
        let disk = new_disk();
        Log::create(Arc::new(disk.clone()), dir(), METADATA, &records, LARGE).unwrap();
        let found: Vec<_> = all_records(&disk)
            .into_iter()
            .map(|located| match located.item {
                LogItem::Record { record, .. } => record,
                LogItem::Torn(reason) => panic!("{reason}"),
            })
            .collect();
        let head =
            [Record::Crc(0), Record::Metadata(METADATA), Record::Snapshot(SnapshotMark::default())];
        prop_assert_eq!(&found[..3], &head[..]);
        prop_assert_eq!(&found[3..], &records[..]);
    }
}
