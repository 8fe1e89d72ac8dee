//! The rules of KV, each checked on the server under test and on real etcd: the responses must be the same, and
//! expected errors must have etcd's text.

use bytes::Bytes;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::requests::{self, op_delete, op_put, op_range};
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use prost::Message;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as Operation;
use proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::differential::{Request, ServerPair};

const EMPTY_KEY: &str = "etcdserver: key is not provided";
const KEY_NOT_FOUND: &str = "etcdserver: key not found";
const VALUE_PROVIDED: &str = "etcdserver: value is provided";
const LEASE_PROVIDED: &str = "etcdserver: lease is provided";
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";
const DUPLICATE_KEY: &str = "etcdserver: duplicate key given in txn request";
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
const TOO_LARGE: &str = "etcdserver: request is too large";

/// A request, and its expected error, if any.
type Step = (Request, Option<&'static str>);

/// The rule's label, a description, and the steps; `base` is the revision before the first step.
type Case = (&'static str, &'static str, fn(base: i64) -> Vec<Step>);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn kv_responses_match_etcd() {
    require!(EtcdVersion::reference());
    let mut pair = ServerPair::start().await;
    let mut found = Vec::new();
    for (label, what, steps) in CASES {
        let base = pair.revision().await;
        for (number, (request, error)) in steps(base).into_iter().enumerate() {
            let wrong = match pair.send_to_both(&request).await {
                Err(difference) => Some(difference),
                Ok(response) if response.error_message() == error => None,
                Ok(response) => Some(format!("{request:?}: {response:?} instead of {error:?}")),
            };
            if let Some(wrong) = wrong {
                found.push(format!("{label}, step {number}: {what}\n{wrong}"));
                break;
            }
        }
        pair.resync().await;
    }
    let count = found.len();
    assert!(
        found.is_empty(),
        "{count} of {} cases differ:\n\n{}",
        CASES.len(),
        found.join("\n\n")
    );
}

/// In etcd, the check before the transaction finds the key, but the put runs after the deletion and does not find it,
/// so the process exits. etcd then exits again at every start, because the request is in the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn txn_ignore_value_after_delete_fails_without_crash() {
    let mut member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    client.put("a", "1").await.expect("a put");
    let keep = Operation::RequestPut(PutRequest {
        key: "a".into(),
        ignore_value: true,
        ..Default::default()
    });
    let keep = || requests::op(keep.clone());
    let nested_delete = || op_txn_of(vec![op_delete("a", "")]);
    let nested_keep = || op_txn_of(vec![keep()]);
    for success in [
        // The check for duplicates does not treat either form as a deletion of the key.
        vec![op_delete("a", "\0"), keep()],
        vec![op_put("b", "2"), op_delete("a", "\0"), nested_keep()],
    ] {
        let txn = requests::txn(success);
        let error = client.txn(txn).await.expect_err("the value was deleted");
        assert_eq!(error.message(), KEY_NOT_FOUND);
    }
    // In the opposite order, the key still exists when the put keeps its value.
    let success = vec![nested_keep(), nested_delete()];
    let txn = requests::txn(success);
    client.txn(txn).await.expect("the key exists when its value is kept");
    client.put("a", "3").await.expect("the member is running");
    let before = client.all_keys().await.kvs;
    member.restart().await;
    assert_eq!(member.client().all_keys().await.kvs, before);
}

/// etcd 3.5 loses a key that one transaction deleted and put again, and exits when the key is read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_deleted_and_put_in_one_txn_survives_compaction() {
    let mut member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    client.put("a", "1").await.expect("a put");
    let success = vec![op_delete("a", "\0"), op_put("a", "2"), op_put("b", "3")];
    let txn = requests::txn(success);
    let response = client.txn(txn).await.expect("a txn");
    let revision = response.header.expect("a header").revision;
    client.put("b", "4").await.expect("a put");
    client.compact(revision).await.expect("a compaction");
    let before = client.all_keys().await.kvs;
    let values: Vec<&[u8]> = before.iter().map(|pair| &pair.value[..]).collect();
    assert_eq!(values, [b"2", b"4"]);
    let hash = client.hash_kv(0).await.hash;
    assert!(member.terminate().success());
    member.restart().await;
    assert_eq!(member.client().all_keys().await.kvs, before);
    assert_eq!(member.client().hash_kv(0).await.hash, hash);
}

/// KV-37 and KV-41. This needs its own pair of servers: etcd caches the hash of a compaction at revision 0, and then
/// returns it for every hash request at revision 0, which should mean the newest revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn negative_revisions_return_compacted_error_on_a_fresh_store() {
    require!(EtcdVersion::reference());
    let mut pair = ServerPair::start().await;
    let txn_at = |revision| {
        let read = RangeRequest {
            key: "a".into(),
            revision,
            ..Default::default()
        };
        txn_of(vec![requests::op(Operation::RequestRange(read))])
    };
    let steps = [
        ok(put("a", "1")),
        ok(txn_at(-1)),
        fails(txn_at(-2), COMPACTED),
        fails(txn_at(i64::MIN), COMPACTED),
        fails(compact(-1), COMPACTED),
        fails(compact(i64::MIN), COMPACTED),
        ok(compact(0)),
        fails(compact(0), COMPACTED),
        fails(compact(-1), COMPACTED),
        ok(range("\0", "\0")),
    ];
    for (request, error) in steps {
        let response = pair
            .send_to_both(&request)
            .await
            .unwrap_or_else(|difference| panic!("{difference}"));
        assert_eq!(response.error_message(), error, "{request:?}");
    }
}

/// KV-8. etcd 3.5 accepts any number as a sort order; 3.6 and later reject unknown ones, as holdfast does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_sort_order_or_target_is_rejected() {
    let member = PRODUCTION.start(Product::subject()).await;
    let refuses = member.product() == Product::Holdfast;
    for (sort_order, sort_target) in [(3, 0), (-1, 0), (0, 5), (1, -1), (7, 7)] {
        let key = Bytes::from_static(b"a");
        let request = RangeRequest {
            key,
            sort_order,
            sort_target,
            ..Default::default()
        };
        let error = member.client().range(request).await.err();
        let message = error.map(|status| status.message().to_owned());
        let expected = refuses.then(|| "etcdserver: invalid sort option".to_owned());
        assert_eq!(message, expected, "order {sort_order}, target {sort_target}");
    }
}

const CASES: &[Case] = &[
    ("KV-1", "an empty range_end selects the single key", |_| {
        vec![ok(put("a", "1")), ok(put("a1", "2")), ok(get("a")), ok(get("missing"))]
    }),
    (
        "KV-1",
        "range_end is exclusive, prefixes work, and a zero byte selects all later keys",
        |_| {
            vec![
                ok(put("a", "1")),
                ok(put("b", "2")),
                ok(put("b1", "3")),
                ok(put("c", "4")),
                ok(put("\u{ff}", "5")),
                ok(range("a", "c")),
                ok(range("b", "c")),
                ok(range("b", "\0")),
                ok(range("\0", "\0")),
                ok(range("c", "\u{100}")),
            ]
        },
    ),
    ("KV-1", "a range_end at or below the key selects nothing", |_| {
        vec![
            ok(put("b", "1")),
            ok(range("b", "b")),
            ok(range("b", "a")),
            ok(delete("b", "a")),
        ]
    }),
    ("KV-1", "keys are bytes, including zero and 0xff", |_| {
        let odd: [&'static [u8]; 6] = [b"\0", b"\0\0", b"\xff", b"\xff\xff", b"a\0", b"a\xff"];
        let mut steps: Vec<Step> = odd.iter().map(|key| ok(put(*key, "x"))).collect();
        steps.extend([
            ok(range("\0", "\0")),
            ok(range(&b"\xff"[..], "\0")),
            ok(range("a", "b")),
            ok(range("a\0", &b"a\xff"[..])),
        ]);
        steps
    }),
    ("KV-2", "only a change of a key creates a revision", |_| {
        vec![
            ok(put("a", "1")),
            ok(delete("missing", "")),
            ok(txn_of(vec![])),
            ok(txn_of(vec![op_delete("missing", "")])),
            ok(txn_of(vec![op_put("a", "2"), op_put("b", "3")])),
            ok(range("\0", "\0")),
        ]
    }),
    ("KV-3", "version and create revision start again after a delete", |_| {
        vec![
            ok(put("a", "1")),
            ok(put("a", "1")),
            ok(get("a")),
            ok(delete("a", "")),
            ok(get("a")),
            ok(put("a", "2")),
            ok(get("a")),
        ]
    }),
    ("KV-7", "headers inside a txn contain only a revision", |_| {
        vec![
            ok(put("a", "1")),
            ok(txn_of(vec![
                op_range("a", ""),
                op_delete("missing", ""),
                op_put("b", "2"),
                op_range("b", ""),
                op_delete("missing", ""),
                op_txn_of(vec![op_put("c", "3")]),
            ])),
        ]
    }),
    ("KV-8", "an empty key is rejected", |_| {
        vec![
            fails(get(""), EMPTY_KEY),
            fails(range("", "\0"), EMPTY_KEY),
            fails(delete("", ""), EMPTY_KEY),
        ]
    }),
    ("KV-9", "older revisions can be read, future ones not", |base| {
        vec![
            ok(put("a", "1")),
            ok(put("a", "2")),
            ok(put("b", "3")),
            ok(delete("a", "")),
            ok(at(range("\0", "\0"), base)),
            ok(at(range("\0", "\0"), base + 1)),
            ok(at(range("\0", "\0"), base + 2)),
            ok(at(range("\0", "\0"), base + 3)),
            ok(at(range("\0", "\0"), base + 4)),
            fails(at(range("\0", "\0"), base + 5), FUTURE_REVISION),
            fails(at(get("missing"), i64::MAX), FUTURE_REVISION),
            ok(at(get("b"), 0)),
            ok(at(get("b"), -1)),
            ok(at(get("b"), i64::MIN)),
        ]
    }),
    (
        "KV-10",
        "a serializable read sees what a linearizable one sees when no write is in flight",
        |_| {
            vec![
                ok(put("a", "1")),
                ok(with(get("a"), |range| range.serializable = true)),
                ok(with(range("\0", "\0"), |range| range.serializable = true)),
            ]
        },
    ),
    (
        "KV-11",
        "count covers the whole range, and count_only returns nothing else",
        |base| {
            let mut steps: Vec<Step> = KEYS.iter().map(|key| ok(put(*key, "x"))).collect();
            steps.extend([
                ok(with(range("a", "z"), |range| range.limit = 2)),
                ok(with(range("a", "z"), |range| range.count_only = true)),
                ok(with(range("a", "z"), |range| {
                    range.count_only = true;
                    range.limit = 2;
                    range.min_mod_revision = i64::MAX;
                    range.keys_only = true;
                })),
                ok(with(at(range("a", "z"), base + 2), |range| {
                    range.count_only = true;
                })),
                ok(with(range("z", "zz"), |range| range.count_only = true)),
                ok(with(get("a"), |range| range.count_only = true)),
            ]);
            steps
        },
    ),
    ("KV-12", "more is true if the limit cut off the result", |_| {
        let mut steps: Vec<Step> = KEYS.iter().map(|key| ok(put(*key, "x"))).collect();
        for limit in [-1, 0, 1, 3, 4, 5, 6, i64::MAX] {
            steps.push(ok(with(range("a", "z"), |range| range.limit = limit)));
        }
        steps
    }),
    ("KV-13", "filters apply before sort and limit, not to count", |base| {
        let mut steps: Vec<Step> = KEYS.iter().map(|key| ok(put(*key, "x"))).collect();
        steps.push(ok(put("b", "y")));
        steps.extend([
            ok(with(range("a", "z"), |range| range.min_mod_revision = 4)),
            ok(with(at(range("a", "z"), base + 6), |range| {
                range.max_create_revision = 1;
            })),
        ]);
        for offset in [0, 1, 3, 6, 9] {
            let revision = base + offset;
            steps.extend([
                ok(with(range("a", "z"), |range| {
                    range.min_mod_revision = revision;
                })),
                ok(with(range("a", "z"), |range| {
                    range.max_mod_revision = revision;
                })),
                ok(with(range("a", "z"), |range| {
                    range.min_create_revision = revision;
                })),
                ok(with(range("a", "z"), |range| {
                    range.max_create_revision = revision;
                    range.limit = 2;
                })),
            ]);
        }
        steps
    }),
    ("KV-14", "every order with every target", |_| sort_steps(0)),
    ("KV-15", "a limit without an order sorts only the first keys", |_| {
        sort_steps(3)
    }),
    (
        "KV-16",
        "keys_only removes the values, even after sorting by them",
        |_| {
            let mut steps: Vec<Step> = KEYS.iter().map(|key| ok(put(*key, *key))).collect();
            steps.push(ok(with(range("a", "z"), |range| range.keys_only = true)));
            steps.push(ok(with(range("a", "z"), |range| {
                range.keys_only = true;
                range.sort_target = SortTarget::Value.into();
                range.sort_order = SortOrder::Descend.into();
            })));
            steps
        },
    ),
    (
        "KV-16",
        "keys_only does not affect the other ranges of its transaction",
        |_| {
            let grant = LeaseGrantRequest { id: 16, ttl: 3_600 };
            let keys_only = |sort_target: SortTarget| {
                requests::op(Operation::RequestRange(RangeRequest {
                    keys_only: true,
                    sort_target: sort_target.into(),
                    ..requests::range("a", "z")
                }))
            };
            vec![
                ok(Request::Call(
                    "etcdserverpb.Lease/LeaseGrant",
                    grant.encode_to_vec().into(),
                )),
                ok(put_with("a", "", |put| put.lease = 16)),
                ok(txn_of(vec![
                    op_range("a", "z"),
                    keys_only(SortTarget::Value),
                    op_txn_of(vec![keys_only(SortTarget::Key)]),
                ])),
            ]
        },
    ),
    ("KV-22", "contradictory puts are rejected before any lookup", |_| {
        vec![
            fails(put("", "x"), EMPTY_KEY),
            fails(put_with("a", "x", |put| put.ignore_value = true), VALUE_PROVIDED),
            fails(
                put_with("a", "", |put| {
                    put.ignore_lease = true;
                    put.lease = 5;
                }),
                LEASE_PROVIDED,
            ),
            fails(put_with("", "x", |put| put.ignore_value = true), EMPTY_KEY),
        ]
    }),
    (
        "KV-23",
        "a value or lease to keep must exist, and so must a new lease",
        |_| {
            vec![
                fails(put_with("a", "", |put| put.ignore_value = true), KEY_NOT_FOUND),
                fails(put_with("a", "", |put| put.ignore_lease = true), KEY_NOT_FOUND),
                fails(put_with("a", "x", |put| put.lease = 12345), LEASE_NOT_FOUND),
                fails(put_with("a", "x", |put| put.lease = -1), LEASE_NOT_FOUND),
                ok(range("\0", "\0")),
            ]
        },
    ),
    (
        "KV-24",
        "a put that keeps value or lease still creates a revision",
        |_| {
            vec![
                ok(put("a", "old")),
                ok(put_with("a", "", |put| put.ignore_value = true)),
                ok(get("a")),
                ok(put_with("a", "new", |put| put.ignore_lease = true)),
                ok(get("a")),
            ]
        },
    ),
    ("KV-25", "prev_kv is the pair before the put", |_| {
        vec![
            ok(put_with("a", "1", |put| put.prev_kv = true)),
            ok(put_with("a", "2", |put| put.prev_kv = true)),
            ok(put_with("a", "", |put| put.prev_kv = true)),
            ok(delete("a", "")),
            ok(put_with("a", "3", |put| put.prev_kv = true)),
        ]
    }),
    (
        "KV-26",
        "deleted is the number of keys; without any, there is no new revision",
        |_| {
            let mut steps: Vec<Step> = KEYS.iter().map(|key| ok(put(*key, "x"))).collect();
            steps.extend([
                ok(delete("b", "d")),
                ok(delete("b", "d")),
                ok(delete("a", "")),
                ok(delete("\0", "\0")),
                ok(range("\0", "\0")),
            ]);
            steps
        },
    ),
    ("KV-27", "prev_kvs contains the deleted pairs in key order", |_| {
        let mut steps: Vec<Step> = KEYS.iter().rev().map(|key| ok(put(*key, "x"))).collect();
        steps.extend([ok(delete_with_previous("b", "e")), ok(delete_with_previous("\0", "\0"))]);
        steps
    }),
    (
        "KV-29",
        "each list of a txn is limited, and nested ones to the rest",
        |_| {
            let puts = |count: usize| (0..count).map(|n| op_put(format!("k{n:03}"), "x")).collect();
            let compares = |count: usize| vec![version_is("a", 0); count];
            vec![
                ok(txn_of(puts(128))),
                fails(txn_of(puts(129)), TOO_MANY_OPERATIONS),
                fails(txn(vec![], vec![], puts(129)), TOO_MANY_OPERATIONS),
                ok(txn(compares(128), vec![], vec![])),
                fails(txn(compares(129), vec![], vec![]), TOO_MANY_OPERATIONS),
                ok(txn_of(vec![op_txn_of(puts(127))])),
                fails(txn_of(vec![op_txn_of(puts(128))]), TOO_MANY_OPERATIONS),
            ]
        },
    ),
    ("KV-30", "a compare needs a key", |_| {
        vec![
            fails(txn(vec![version_is("", 0)], vec![], vec![]), EMPTY_KEY),
            fails(txn_of(vec![op_txn(vec![version_is("", 0)], vec![], vec![])]), EMPTY_KEY),
        ]
    }),
    (
        "KV-31",
        "operations of both branches are validated like separate requests",
        |_| {
            let contradictory = Operation::RequestPut(PutRequest {
                key: "a".into(),
                value: "x".into(),
                ignore_value: true,
                ..Default::default()
            });
            let contradictory = requests::op(contradictory);
            let empty = RequestOp { request: None };
            vec![
                fails(txn_of(vec![op_range("", "")]), EMPTY_KEY),
                fails(txn_of(vec![op_put("", "")]), EMPTY_KEY),
                fails(txn_of(vec![op_delete("", "")]), EMPTY_KEY),
                fails(txn(vec![], vec![], vec![op_put("", "")]), EMPTY_KEY),
                fails(txn_of(vec![contradictory.clone()]), VALUE_PROVIDED),
                fails(txn(vec![], vec![], vec![contradictory]), VALUE_PROVIDED),
                fails(txn_of(vec![empty.clone()]), KEY_NOT_FOUND),
                fails(txn_of(vec![op_txn_of(vec![empty])]), KEY_NOT_FOUND),
            ]
        },
    ),
    (
        "KV-32",
        "a key is put at most once on a path, and not if it is also deleted",
        |_| {
            let put_a = || op_put("a", "x");
            let nested = |success, failure| op_txn(vec![], success, failure);
            vec![
                fails(txn_of(vec![put_a(), put_a()]), DUPLICATE_KEY),
                fails(txn(vec![], vec![], vec![put_a(), put_a()]), DUPLICATE_KEY),
                ok(txn(vec![], vec![put_a()], vec![put_a()])),
                fails(txn_of(vec![put_a(), op_delete("a", "")]), DUPLICATE_KEY),
                fails(txn_of(vec![op_delete("a", "b"), put_a()]), DUPLICATE_KEY),
                ok(txn_of(vec![op_delete("b", "c"), put_a()])),
                ok(txn_of(vec![op_delete("a", "b"), op_delete("a", "")])),
                fails(txn_of(vec![put_a(), nested(vec![put_a()], vec![])]), DUPLICATE_KEY),
                fails(txn_of(vec![nested(vec![], vec![put_a()]), put_a()]), DUPLICATE_KEY),
                ok(txn_of(vec![nested(vec![put_a()], vec![put_a()])])),
                fails(
                    txn_of(vec![nested(vec![put_a()], vec![]), nested(vec![], vec![put_a()])]),
                    DUPLICATE_KEY,
                ),
                fails(
                    txn_of(vec![op_delete("a", ""), nested(vec![put_a()], vec![])]),
                    DUPLICATE_KEY,
                ),
                ok(txn_of(vec![
                    nested(vec![put_a()], vec![]),
                    nested(vec![op_delete("a", "")], vec![]),
                ])),
                fails(
                    txn_of(vec![
                        nested(vec![op_delete("a", "")], vec![]),
                        nested(vec![put_a()], vec![]),
                    ]),
                    DUPLICATE_KEY,
                ),
                ok(txn_of(vec![put_a(), op_delete("a", "\0")])),
                ok(range("\0", "\0")),
                ok(txn_of(vec![put_a(), op_delete("a", "Z")])),
                ok(range("\0", "\0")),
            ]
        },
    ),
    (
        "KV-33",
        "all compares must hold, and only the executed branch has responses",
        |_| {
            vec![
                ok(put("a", "1")),
                ok(txn(
                    vec![version_is("a", 1), version_is("b", 0)],
                    vec![op_put("b", "then"), op_range("a", "")],
                    vec![op_put("b", "else")],
                )),
                ok(txn(
                    vec![version_is("a", 1), version_is("b", 0)],
                    vec![op_put("c", "then")],
                    vec![op_delete("a", "c"), op_range("\0", "\0"), op_put("d", "else")],
                )),
                ok(range("\0", "\0")),
            ]
        },
    ),
    (
        "KV-34",
        "all compares, including nested ones, see the state before the txn",
        |_| {
            vec![
                ok(txn(
                    vec![version_is("a", 0)],
                    vec![
                        op_put("a", "1"),
                        op_txn(vec![version_is("a", 0)], vec![op_put("b", "2")], vec![]),
                    ],
                    vec![],
                )),
                ok(range("\0", "\0")),
            ]
        },
    ),
    ("KV-35", "a compare over a range must hold for every key in it", |_| {
        let over = |target, union, result| {
            let mut compare = compare("k", target, union, result);
            compare.range_end = "l".into();
            ok(txn(vec![compare], vec![op_range("k1", "")], vec![]))
        };
        use {CompareResult as R, CompareTarget as T, TargetUnion as U};
        let all = || {
            vec![
                over(T::Value, U::Value("x".into()), R::Equal),
                over(T::Value, U::Value("y".into()), R::NotEqual),
                over(T::Version, U::Version(0), R::Equal),
                over(T::Version, U::Version(0), R::Greater),
                over(T::Create, U::CreateRevision(0), R::Equal),
                over(T::Mod, U::ModRevision(1), R::Less),
                over(T::Lease, U::Lease(0), R::Equal),
            ]
        };
        let mut steps = all();
        steps.push(ok(put("k1", "x")));
        steps.extend(all());
        steps.push(ok(put("k2", "y")));
        steps.extend(all());
        steps
    }),
    (
        "KV-36",
        "an operand of another type counts as zero, and an unknown relation holds",
        |_| {
            use {CompareResult as R, CompareTarget as T, TargetUnion as U};
            let step = |compare: Compare| ok(txn(vec![compare], vec![op_range("a", "")], vec![]));
            let mut steps = vec![ok(put("a", "1"))];
            for result in [R::Equal, R::Greater, R::Less, R::NotEqual] {
                for target in [T::Version, T::Create, T::Mod, T::Value, T::Lease] {
                    for union in [
                        U::Version(1),
                        U::CreateRevision(1),
                        U::ModRevision(1),
                        U::Value("1".into()),
                        U::Lease(1),
                    ] {
                        steps.push(step(compare("a", target, union, result)));
                    }
                }
            }
            let mut none = version_is("a", 0);
            none.target_union = None;
            steps.push(step(none.clone()));
            none.target = T::Value.into();
            steps.push(step(none));
            for odd in [4, -1, 99] {
                let mut relation = version_is("a", 77);
                relation.result = odd;
                steps.push(step(relation));
                let mut target = version_is("a", 77);
                target.target = odd + 1;
                steps.push(step(target));
            }
            steps
        },
    ),
    ("KV-37", "a failed txn changes nothing", |base| {
        let lease = Operation::RequestPut(PutRequest {
            key: "c".into(),
            lease: 77,
            ..Default::default()
        });
        let keep = Operation::RequestPut(PutRequest {
            key: "c".into(),
            ignore_value: true,
            ..Default::default()
        });
        let future = Operation::RequestRange(RangeRequest {
            key: "a".into(),
            revision: base + 100,
            ..Default::default()
        });
        let then = |operation| {
            let last = requests::op(operation);
            txn_of(vec![op_put("a", "1"), op_put("b", "2"), last])
        };
        vec![
            fails(then(lease), LEASE_NOT_FOUND),
            fails(then(keep), KEY_NOT_FOUND),
            fails(then(future), FUTURE_REVISION),
            ok(range("\0", "\0")),
        ]
    }),
    ("KV-38", "operations see the earlier changes of their txn", |_| {
        let put = |key: &'static str, value: &'static str| {
            requests::op(Operation::RequestPut(PutRequest {
                key: key.into(),
                value: value.into(),
                prev_kv: true,
                ..Default::default()
            }))
        };
        let delete = requests::op(Operation::RequestDeleteRange(DeleteRangeRequest {
            key: "b".into(),
            range_end: "\0".into(),
            prev_kv: true,
        }));
        vec![
            ok(txn_of(vec![
                op_range("a", "\0"),
                put("b", "1"),
                op_range("a", "\0"),
                delete,
                op_range("a", "\0"),
                put("c", "2"),
                op_range("a", "\0"),
            ])),
            ok(range("\0", "\0")),
        ]
    }),
    ("KV-39, KV-40", "a txn of ranges creates no revision", |_| {
        vec![
            ok(put("a", "1")),
            ok(txn(
                vec![version_is("a", 1)],
                vec![op_range("a", "")],
                vec![op_range("b", "")],
            )),
            ok(txn(
                vec![version_is("a", 2)],
                vec![op_range("a", "")],
                vec![op_range("b", "")],
            )),
            ok(txn(vec![version_is("a", 1)], vec![], vec![])),
            ok(txn(vec![version_is("a", 2)], vec![], vec![])),
            ok(txn_of(vec![op_txn_of(vec![op_range("a", "")])])),
        ]
    }),
    (
        "KV-41",
        "a compaction at an old or future revision is rejected",
        |base| {
            vec![
                ok(put("a", "1")),
                ok(put("a", "2")),
                ok(put("a", "3")),
                fails(compact(base + 4), FUTURE_REVISION),
                ok(compact(base + 2)),
                fails(compact(base + 2), COMPACTED),
                fails(compact(base + 1), COMPACTED),
                fails(compact(0), COMPACTED),
                fails(compact(-1), COMPACTED),
                fails(at(get("a"), base + 1), COMPACTED),
                ok(at(get("a"), base + 2)),
                ok(at(get("a"), base + 3)),
                fails(
                    txn_of(vec![
                        op_put("b", "1"),
                        requests::op(Operation::RequestRange(RangeRequest {
                            key: "a".into(),
                            revision: base + 1,
                            ..Default::default()
                        })),
                    ]),
                    COMPACTED,
                ),
                ok(range("\0", "\0")),
            ]
        },
    ),
    (
        "KV-42",
        "a physical compaction waits, and hashes agree before and after",
        |base| {
            let physical = |revision| {
                Request::Compact(CompactionRequest {
                    revision,
                    physical: true,
                })
            };
            vec![
                ok(put("a", "1")),
                ok(put("b", "1")),
                ok(put("a", "2")),
                ok(delete("b", "")),
                ok(put("c", "3")),
                ok(Request::HashKv(0)),
                ok(Request::HashKv(base + 3)),
                ok(physical(base + 4)),
                ok(Request::HashKv(0)),
                fails(physical(base + 4), COMPACTED),
                fails(Request::HashKv(base + 3), COMPACTED),
                fails(Request::HashKv(base + 99), FUTURE_REVISION),
                ok(range("\0", "\0")),
                ok(put("b", "4")),
                ok(Request::HashKv(0)),
            ]
        },
    ),
    (
        "KV-43",
        "a tombstone exactly at the compacted revision can still be read as absence",
        |base| {
            vec![
                ok(put("a", "1")),
                ok(put("b", "1")),
                ok(delete("a", "")),
                ok(Request::Compact(CompactionRequest {
                    revision: base + 3,
                    physical: true,
                })),
                ok(at(range("\0", "\0"), base + 3)),
                ok(put("a", "2")),
                ok(at(range("\0", "\0"), base + 3)),
                ok(range("\0", "\0")),
                ok(Request::HashKv(0)),
                ok(Request::Compact(CompactionRequest {
                    revision: base + 4,
                    physical: true,
                })),
                ok(Request::HashKv(0)),
            ]
        },
    ),
    ("KV-45", "a request larger than the limit is rejected", |_| {
        vec![
            ok(put("a", "x".repeat(1_572_000))),
            fails(put("a", "y".repeat(1_572_864)), TOO_LARGE),
            ok(with(get("a"), |range| range.keys_only = true)),
        ]
    }),
];

const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// Pairs whose order differs for every target, then ranges with every order and target.
fn sort_steps(limit: i64) -> Vec<Step> {
    let mut steps = vec![
        ok(put("c", "1")),
        ok(put("a", "5")),
        ok(put("e", "2")),
        ok(put("b", "4")),
        ok(put("d", "3")),
        ok(put("e", "7")),
        ok(put("c", "9")),
        ok(put("c", "6")),
    ];
    for order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
        for target in 0..=SortTarget::Value as i32 {
            let with_sort = |key_range: Request| {
                with(key_range, |range| {
                    range.sort_order = order.into();
                    range.sort_target = target;
                    range.limit = limit;
                })
            };
            steps.push(ok(with_sort(range("a", "z"))));
            steps.push(ok(with(with_sort(range("a", "z")), |range| {
                range.min_create_revision = 2;
            })));
        }
    }
    steps
}

fn ok(request: Request) -> Step {
    (request, None)
}

fn fails(request: Request, error: &'static str) -> Step {
    (request, Some(error))
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Request {
    put_with(key, value, |_| {})
}

fn put_with(key: impl Into<Bytes>, value: impl Into<Bytes>, change: impl FnOnce(&mut PutRequest)) -> Request {
    let mut put = requests::put(key, value);
    change(&mut put);
    Request::Put(put)
}

fn get(key: impl Into<Bytes>) -> Request {
    range(key, "")
}

fn range(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Request {
    Request::Range(requests::range(key, range_end))
}

fn with(request: Request, change: impl FnOnce(&mut RangeRequest)) -> Request {
    let Request::Range(mut range) = request else {
        panic!("only ranges have options");
    };
    change(&mut range);
    Request::Range(range)
}

fn at(request: Request, revision: i64) -> Request {
    with(request, |range| range.revision = revision)
}

fn delete(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Request {
    Request::DeleteRange(requests::delete(key, range_end))
}

fn delete_with_previous(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Request {
    let (key, range_end) = (key.into(), range_end.into());
    Request::DeleteRange(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: true,
    })
}

fn compact(revision: i64) -> Request {
    Request::Compact(CompactionRequest {
        revision,
        physical: false,
    })
}

fn txn(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> Request {
    Request::Txn(TxnRequest {
        compare,
        success,
        failure,
    })
}

/// A transaction without compares.
fn txn_of(success: Vec<RequestOp>) -> Request {
    txn(vec![], success, vec![])
}

/// A nested transaction without compares.
fn op_txn_of(success: Vec<RequestOp>) -> RequestOp {
    op_txn(vec![], success, vec![])
}

fn op_txn(compare: Vec<Compare>, success: Vec<RequestOp>, failure: Vec<RequestOp>) -> RequestOp {
    let txn = TxnRequest {
        compare,
        success,
        failure,
    };
    requests::op(Operation::RequestTxn(txn))
}

fn compare(key: impl Into<Bytes>, target: CompareTarget, union: TargetUnion, result: CompareResult) -> Compare {
    Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        range_end: Bytes::new(),
    }
}

fn version_is(key: impl Into<Bytes>, version: i64) -> Compare {
    let union = TargetUnion::Version(version);
    compare(key, CompareTarget::Version, union, CompareResult::Equal)
}

/// [KV-1] etcd 3.7.4 took an empty `range_end` that was on the wire for "all later keys", after it had authorised only one.
async fn encoded_empty_range_end_selects_one_key(product: Product) {
    #[derive(prost::Message)]
    struct Delete {
        #[prost(string, tag = "1")]
        key: String,
        #[prost(string, optional, tag = "2")]
        range_end: Option<String>,
    }
    const DATA_FRAME: u8 = 0;

    let fixture = PRODUCTION
        .single_member("the decoder is the subject")
        .plaintext("the request is written to a socket");
    let member = fixture.start(product).await;
    for key in ["a", "b"] {
        member.client().put(key, "").await.expect("a put");
    }

    let mut connection = holdfast_tests::raw_grpc::RawGrpc::connect(&member.endpoint(), 65_535);
    let stream = connection.call(
        "KV/DeleteRange",
        &Delete {
            key: "a".to_owned(),
            range_end: Some(String::new()),
        },
    );
    connection.wait_for(DATA_FRAME, stream);
    assert_eq!(member.client().all_keys().await.count, 1, "{product:?}");
}
test_both_products!(encoded_empty_range_end_selects_one_key);
