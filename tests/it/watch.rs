//! The rules of Watch, checked on the server under test and on real etcd.

use std::collections::BTreeSet;
use std::time::Duration;

use fastrand::Rng;
use holdfast_tests::client::Client;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::random::{self, Choices};
use holdfast_tests::requests::{self, op_delete, op_put};
use holdfast_tests::test_both_products;
use holdfast_tests::tools::EtcdVersion;
use holdfast_tests::watch_session::{WatchSession, watch};
use prerequisites::require;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::{RequestOp, WatchCreateRequest, WatchResponse};
use proto::mvccpb::event::EventType;

const FOR_MANY_WRITES: Fixture = PRODUCTION.single_member("the writes only fill the queues of one member's watchers");

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// How long a test waits to be sure that no unexpected response arrives.
const SILENCE: Duration = Duration::from_millis(300);

async fn put(client: &Client, key: &str, value: &str) -> i64 {
    let response = client.put(key.to_owned(), value.to_owned()).await;
    response.expect("a put").header.expect("a header").revision
}

async fn delete(client: &Client, key: &str, range_end: &str) -> i64 {
    let response = client.delete(key.to_owned(), range_end.to_owned()).await;
    response.expect("a delete").header.expect("a header").revision
}

async fn compact(client: &Client, revision: i64) {
    client.compact(revision).await.expect("a compaction");
}

async fn txn(client: &Client, operations: Vec<RequestOp>) -> i64 {
    let response = client.txn(requests::txn(operations)).await;
    response.expect("a txn").header.expect("a header").revision
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().expect("a header").revision
}

/// Formats each event: `PUT key=value@mod v version` or `DELETE key@mod`, then `<previous value`.
fn events(response: &WatchResponse) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    let event = |event: &proto::mvccpb::Event| {
        let kv = event.kv.as_ref().expect("a pair");
        let key = text(&kv.key);
        let what = match event.r#type() {
            EventType::Put => {
                format!("PUT {key}={}@{} v{}", text(&kv.value), kv.mod_revision, kv.version)
            }
            EventType::Delete => {
                assert_eq!((kv.create_revision, kv.version, kv.value.len()), (0, 0, 0));
                format!("DELETE {key}@{}", kv.mod_revision)
            }
        };
        match &event.prev_kv {
            Some(previous) => format!("{what} <{}@{}", text(&previous.value), previous.mod_revision),
            None => what,
        }
    };
    response.events.iter().map(event).collect()
}

/// [WA-1], [WA-2], [WA-3], [WA-8], [WA-11], [W8]
async fn watch_ids_are_unique_within_a_stream(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    let created = stream.next().await;
    assert!(created.created && !created.canceled, "{product:?}: {created:?}");
    assert_eq!((created.watch_id, revision(&created)), (0, 1), "{product:?}");
    let with_id = |watch_id| WatchCreateRequest {
        watch_id,
        ..watch("a", "", 0)
    };
    let mut ids = Vec::new();
    for watch_id in [0, 7, 0, 2, 0, 0, -3] {
        stream.create(with_id(watch_id));
        ids.push(stream.created().await.watch_id);
    }
    assert_eq!(ids, [1, 7, 2, -1, 3, 4, -3], "{product:?}");
    stream.send(None);
    stream.cancel(99);
    put(&client, "b", "1").await;
    stream.cancel(7);
    let canceled = stream.next().await;
    assert_eq!((canceled.watch_id, canceled.canceled), (7, true), "{product:?}");
    assert_eq!(revision(&canceled), 2, "{product:?}");
    assert_eq!(canceled.cancel_reason, "", "{product:?}");
    put(&client, "a", "1").await;
    let mut received = Vec::new();
    for _ in 0..6 {
        let response = stream.next().await;
        assert_eq!(events(&response), ["PUT a=1@3 v1"], "{product:?}");
        received.push(response.watch_id);
    }
    received.sort_unstable();
    assert_eq!(received, [-3, 0, 1, 2, 3, 4], "{product:?}");
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
}
test_both_products!(watch_ids_are_unique_within_a_stream);

/// [WA-4], [WA-5], [W8]
async fn invalid_watcher_is_rejected_and_stream_continues(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    stream.created().await;
    let duplicate = WatchCreateRequest {
        watch_id: 5,
        ..watch("a", "", 0)
    };
    stream.create(duplicate.clone());
    stream.created().await;
    stream.create(duplicate);
    stream.create(watch("b", "a", 0));
    stream.create(watch("b", "b", 0));
    let mut reasons = Vec::new();
    for _ in 0..3 {
        let refused = stream.created().await;
        assert!(refused.canceled, "{product:?}: {refused:?}");
        assert_eq!((refused.watch_id, revision(&refused)), (-1, 1), "{product:?}");
        reasons.push(refused.cancel_reason);
    }
    let empty = "mvcc: watcher range is empty";
    let taken = "mvcc: duplicate watch ID provided on the WatchStream";
    assert_eq!(reasons, [taken, empty, empty], "{product:?}");
    stream.create(watch("a", "", -1));
    let refused = stream.created().await;
    assert_eq!((refused.watch_id, refused.compact_revision), (-1, 0), "{product:?}");
    assert_eq!(refused.cancel_reason, COMPACTED, "{product:?}");
    stream.create(watch("b", "\0", 0));
    assert!(!stream.created().await.canceled, "{product:?}");
    put(&client, "c", "1").await;
    assert_eq!(events(&stream.next().await), ["PUT c=1@2 v1"], "{product:?}");
}
test_both_products!(invalid_watcher_is_rejected_and_stream_continues);

/// [W8] The first watcher gets the id 0, which in a create request also means "assign any id". This watcher is
/// cancelled exactly once, like any other, and its id is not reused automatically.
async fn watcher_with_id_zero_can_be_cancelled(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    assert_eq!(stream.created().await.watch_id, 0, "{product:?}");
    stream.create(watch("a", "", 0));
    assert_eq!(stream.created().await.watch_id, 1, "{product:?}");
    for _ in 0..2 {
        stream.cancel(0);
    }
    let canceled = stream.next().await;
    let received = (canceled.watch_id, canceled.canceled, canceled.created);
    assert_eq!(received, (0, true, false), "{product:?}");
    put(&client, "a", "1").await;
    let received = stream.next().await;
    assert_eq!((received.watch_id, received.canceled), (1, false), "{product:?}");
    assert_eq!(events(&received), ["PUT a=1@2 v1"], "{product:?}");
    stream.create(watch("a", "", 0));
    assert_eq!(stream.created().await.watch_id, 2, "{product:?}");
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
}
test_both_products!(watcher_with_id_zero_can_be_cancelled);

/// [W8] A negative revision always counts as compacted, even without a compaction. Cancelling the rejected watcher has
/// no effect.
async fn negative_start_revision_is_rejected(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    put(&client, "a", "1").await;
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    assert_eq!(stream.created().await.watch_id, 0, "{product:?}");
    for start in [-1, -2, i64::MIN] {
        stream.create(watch("a", "", start));
        let refused = stream.created().await;
        let received = (refused.watch_id, refused.canceled, refused.compact_revision);
        assert_eq!(received, (-1, true, 0), "{product:?}, {start}");
        assert_eq!(refused.cancel_reason, COMPACTED, "{product:?}, {start}");
        stream.cancel(-1);
    }
    put(&client, "a", "2").await;
    let received = stream.next().await;
    assert_eq!((received.watch_id, received.canceled), (0, false), "{product:?}");
    assert_eq!(events(&received), ["PUT a=2@3 v2"], "{product:?}");
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
}
test_both_products!(negative_start_revision_is_rejected);

/// [WA-1], [WA-6], [WA-16]
async fn watchers_honour_start_revision(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    for (key, value) in [("a", "1"), ("b", "1"), ("a", "2"), ("c", "1")] {
        put(&client, key, value).await;
    }
    delete(&client, "a", "").await;
    let mut stream = WatchSession::open(&client, watch("a", "", 2)).await;
    stream.created().await;
    let history = stream.next().await;
    let expected = ["PUT a=1@2 v1", "PUT a=2@4 v2", "DELETE a@6"];
    assert_eq!(events(&history), expected, "{product:?}");
    assert!(revision(&history) >= 6, "{product:?}");
    // An empty key with an open end selects all keys.
    stream.create(watch("", "\0", 5));
    stream.created().await;
    let history = stream.next().await;
    assert_eq!(events(&history), ["PUT c=1@5 v1", "DELETE a@6"], "{product:?}");
    // A future revision: earlier events are not sent.
    stream.create(watch("z", "", 8));
    let created = stream.created().await;
    assert_eq!(revision(&created), 6, "{product:?}");
    put(&client, "z", "1").await;
    put(&client, "z", "2").await;
    let mut of_future = Vec::new();
    let mut of_all = Vec::new();
    for _ in 0..3 {
        let response = stream.next().await;
        match response.watch_id {
            1 => of_all.extend(events(&response)),
            2 => of_future.extend(events(&response)),
            other => panic!("{product:?}: watcher {other}"),
        }
    }
    assert_eq!(of_future, ["PUT z=2@8 v2"], "{product:?}");
    assert_eq!(of_all, ["PUT z=1@7 v1", "PUT z=2@8 v2"], "{product:?}");
}
test_both_products!(watchers_honour_start_revision);

/// [WA-7], [WA-14], [WA-15], [WA-16]
async fn events_honour_filters_and_prev_kv(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    let filtered = |filter: FilterType| WatchCreateRequest {
        filters: vec![filter.into(), 9],
        prev_kv: true,
        ..watch("a", "c", 0)
    };
    let mut stream = WatchSession::open(&client, filtered(FilterType::Noput)).await;
    stream.created().await;
    stream.create(filtered(FilterType::Nodelete));
    stream.created().await;
    stream.create(WatchCreateRequest {
        prev_kv: true,
        ..watch("a", "c", 0)
    });
    stream.created().await;
    put(&client, "a", "1").await;
    txn(&client, vec![op_put("a", "2"), op_put("b", "1"), op_put("x", "1")]).await;
    txn(&client, vec![op_delete("a", ""), op_put("b", "2")]).await;
    delete(&client, "x", "").await;
    let mut received: [Vec<String>; 3] = Default::default();
    for _ in 0..7 {
        let response = stream.next().await;
        let of = usize::try_from(response.watch_id).expect("0, 1 or 2");
        received[of].push(format!("{}: {}", revision(&response), events(&response).join(", ")));
    }
    assert_eq!(received[0], ["4: DELETE a@4 <2@3"], "{product:?}");
    let puts = [
        "2: PUT a=1@2 v1",
        "3: PUT a=2@3 v2 <1@2, PUT b=1@3 v1",
        "4: PUT b=2@4 v2 <1@3",
    ];
    assert_eq!(received[1], puts, "{product:?}");
    let all = [
        "2: PUT a=1@2 v1",
        "3: PUT a=2@3 v2 <1@2, PUT b=1@3 v1",
        "4: DELETE a@4 <2@3, PUT b=2@4 v2 <1@3",
    ];
    assert_eq!(received[2], all, "{product:?}");
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
}
test_both_products!(events_honour_filters_and_prev_kv);

/// [WA-14], [LE-3]
async fn lease_revocation_emits_delete_events(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    client.grant_lease(7, 60).await.expect("granted");
    for key in ["b", "a"] {
        client.put_with_lease(key, "", 7).await.expect("a put");
    }
    let mut stream = WatchSession::open(&client, watch("a", "z", 0)).await;
    stream.created().await;
    client.revoke_lease(7).await.expect("revoked");
    let ended = stream.next().await;
    assert_eq!(events(&ended), ["DELETE a@4", "DELETE b@4"], "{product:?}");
}
test_both_products!(lease_revocation_emits_delete_events);

/// [WA-9], [WA-10], [WA-11], [WA-15]
async fn compacted_start_revision_cancels_watcher(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    for number in 0..6 {
        put(&client, "a", &number.to_string()).await;
    }
    compact(&client, 5).await;
    let mut stream = WatchSession::open(&client, watch("a", "", 4)).await;
    assert!(!stream.created().await.canceled, "{product:?}");
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.watch_id == 0, "{product:?}: {canceled:?}");
    assert_eq!(canceled.compact_revision, 5, "{product:?}");
    assert_eq!(
        (revision(&canceled), canceled.cancel_reason.as_str()),
        (0, ""),
        "{product:?}"
    );
    // The id stays reserved until the client cancels the watcher.
    stream.create(WatchCreateRequest {
        watch_id: 3,
        prev_kv: true,
        ..watch("a", "", 5)
    });
    stream.created().await;
    let history = stream.next().await;
    let expected = ["PUT a=3@5 v4", "PUT a=4@6 v5 <3@5", "PUT a=5@7 v6 <4@6"];
    assert_eq!(events(&history), expected, "{product:?}");
    stream.request_progress();
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
    stream.cancel(0);
    let confirmation = stream.next().await;
    assert!(confirmation.canceled && confirmation.watch_id == 0, "{product:?}");
    assert_eq!(revision(&confirmation), 7, "{product:?}");
    stream.request_progress();
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, revision(&progress)), (-1, 7), "{product:?}");
}
test_both_products!(compacted_start_revision_cancels_watcher);

/// [WA-12], [WA-17], [WA-19]
async fn progress_is_sent_only_when_all_watchers_are_synced(product: Product) {
    let member = PRODUCTION.start(product).await;
    let client = member.client();
    put(&client, "other", "1").await;
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    stream.created().await;
    for round in 0..50 {
        let at = put(&client, "a", "v").await;
        let last = put(&client, "other", "v").await;
        stream.request_progress();
        let event = stream.next().await;
        assert_eq!(revision(&event), at, "{product:?}, round {round}");
        let progress = stream.next().await;
        assert_eq!(progress.watch_id, -1, "{product:?}: {progress:?}");
        assert!(progress.events.is_empty(), "{product:?}");
        assert_eq!(revision(&progress), last, "{product:?}, round {round}");
    }
    stream.create(watch("a", "", 1000));
    stream.created().await;
    stream.request_progress();
    assert!(stream.is_silent(SILENCE).await, "{product:?}");
    stream.half_close();
    put(&client, "a", "last").await;
    assert_eq!(stream.next().await.events.len(), 1, "{product:?}");
}
test_both_products!(progress_is_sent_only_when_all_watchers_are_synced);

/// [WA-17], [WA-19] The stream is on a follower, like those of kube-apiserver on two of three members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_follows_the_revision_for_a_while_after_a_request() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    let notified = WatchCreateRequest {
        progress_notify: true,
        ..watch("a", "", 0)
    };
    let mut stream = WatchSession::open(&client, notified).await;
    stream.created().await;
    put(&client, "other", "v").await;
    assert!(stream.is_silent(SILENCE).await, "nothing was requested");

    // On a busy machine the feed can end before its first notification is due, so the request is repeated.
    let mut is_followed = false;
    while !is_followed {
        stream.request_progress();
        assert_eq!(stream.next().await.watch_id, -1);
        let written = put(&client, "a", "v").await;
        let mut response = stream.next().await;
        while response.events.is_empty() {
            assert!(revision(&response) < written, "{response:?}");
            response = stream.next().await;
        }
        while let Some(progress) = stream.next_within(SILENCE).await {
            assert_eq!((progress.watch_id, revision(&progress)), (-1, written));
            is_followed = true;
        }
    }

    // The feed has ended, and only the notification that it was waiting for is left.
    let mut notifications = 0;
    for _ in 0..3 {
        put(&client, "other", "v").await;
        notifications += usize::from(stream.next_within(SILENCE).await.is_some());
    }
    assert!(notifications < 3);
}

/// [WA-13]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_ends_when_member_stops() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("a", "", 0)).await;
    stream.created().await;
    member.stop();
    stream.try_next().await.expect_err("the member is gone");
}

/// [WA-21]
async fn large_responses_are_fragmented_on_request(product: Product) {
    let flags = ["--max-request-bytes", "100000"];
    let member = PRODUCTION.start_with(product, &flags).await;
    let client = member.client();
    let value = "v".repeat(90_000);
    for number in 0..20 {
        put(&client, &format!("a{number:02}"), &value).await;
    }
    for fragment in [true, false] {
        let request = WatchCreateRequest {
            fragment,
            ..watch("a", "b", 2)
        };
        let mut stream = WatchSession::open(&client, request).await;
        stream.created().await;
        let mut parts = Vec::new();
        let mut received = 0;
        while received < 20 {
            let response = stream.next().await;
            received += response.events.len();
            parts.push((response.events.len(), response.fragment));
        }
        if fragment {
            assert_eq!(parts, [(6, true), (6, true), (6, true), (2, false)], "{product:?}");
        } else {
            assert_eq!(parts, [(20, false)], "{product:?}");
        }
    }
}
test_both_products!(large_responses_are_fragmented_on_request);

/// [WA-18], [W7]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn idle_watchers_get_periodic_progress_notifications() {
    require!(EtcdVersion::reference());
    for (product, flag) in [
        (Product::subject(), "--watch-progress-notify-interval"),
        (Product::reference(), "--experimental-watch-progress-notify-interval"),
    ] {
        let member = PRODUCTION.start_with(product, &[flag, "1s"]).await;
        let client = member.client();
        put(&client, "other", "1").await;
        let notified = WatchCreateRequest {
            progress_notify: true,
            ..watch("a", "", 0)
        };
        let mut stream = WatchSession::open(&client, notified).await;
        stream.created().await;
        stream.create(watch("b", "", 0));
        stream.created().await;
        for _ in 0..2 {
            let progress = stream.next().await;
            assert_eq!((progress.watch_id, revision(&progress)), (0, 2), "{product:?}");
            assert!(progress.events.is_empty(), "{product:?}");
        }
    }
}

/// [WA-16], [WA-20], [WA-22]: one client does not read for a while and many others do, during writes and compactions.
/// Every watcher receives every event once and in order, or a notification of what was compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_client_gets_every_event_exactly_once() {
    const WRITES: i64 = 6000;
    const VALUE_BYTES: usize = 2000;
    let member = FOR_MANY_WRITES.start(Product::subject()).await;
    let client = member.client();
    let mut slow = WatchSession::open(&client, watch("key", "kez", 0)).await;
    slow.created().await;
    for id in 1..20 {
        slow.create(watch(&format!("key{}", id % 10), "", 0));
        slow.created().await;
    }
    let fast = {
        let client = member.client();
        let mut fast = WatchSession::open(&client, watch("key", "kez", 0)).await;
        fast.created().await;
        tokio::spawn(async move { all_events(&mut fast, WRITES).await })
    };
    let late = {
        let client = member.client();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let mut late = WatchSession::open(&client, watch("key", "kez", 2)).await;
            late.created().await;
            all_events(&mut late, WRITES).await
        })
    };
    let value = "v".repeat(VALUE_BYTES);
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..4 {
        let (client, value) = (member.client(), value.clone());
        writers.spawn(async move {
            for number in 0..WRITES / 4 {
                put(&client, &format!("key{}", (number + writer) % 10), &value).await;
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done.expect("no panic");
    }
    let expected: Vec<i64> = (2..WRITES + 2).collect();
    assert_eq!(fast.await.expect("no panic"), expected);
    assert_eq!(late.await.expect("no panic"), expected);
    // The watcher that has not read yet was served from history after its queue was full.
    let mut of_all = Vec::new();
    let mut of_one: Vec<Vec<i64>> = vec![Vec::new(); 20];
    while of_all.len() < expected.len()
        || of_one[1..].iter().map(Vec::len).sum::<usize>() < 2 * expected.len() - expected.len() / 10
    {
        let response = slow.next().await;
        for event in &response.events {
            let kv = event.kv.as_ref().expect("a pair");
            match response.watch_id {
                0 => of_all.push(kv.mod_revision),
                id => {
                    assert_eq!(kv.key, format!("key{}", id % 10));
                    of_one[usize::try_from(id).expect("small")].push(kv.mod_revision);
                }
            }
        }
    }
    assert_eq!(of_all, expected);
    for (id, received) in of_one.iter().enumerate() {
        assert!(received.is_sorted_by(|a, b| a < b), "watcher {id}: {received:?}");
        let twin = if id < 10 { id + 10 } else { id - 10 };
        assert!(id % 10 == 0 || *received == of_one[twin], "two watchers of one key");
    }
}

async fn all_events(stream: &mut WatchSession, count: i64) -> Vec<i64> {
    let mut received = Vec::new();
    while (received.len() as i64) < count {
        let response = stream.next().await;
        received.extend(
            response
                .events
                .iter()
                .map(|event| event.kv.as_ref().expect("a pair").mod_revision),
        );
    }
    received
}

/// [W1] Regardless of when it is requested or read, a progress notification arrives after all events up to its
/// revision, and none of those events follows it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn progress_never_overtakes_an_event_of_its_stream() {
    const WATCHERS: usize = 20;
    const WRITES: i64 = 4000;
    let flags = ["--watch-progress-notify-interval", "100ms"];
    let member = FOR_MANY_WRITES.start_with(Product::Holdfast, &flags).await;
    let client = member.client();
    let notified = WatchCreateRequest {
        progress_notify: true,
        ..watch("key", "kez", 0)
    };
    let mut stream = WatchSession::open(&client, notified.clone()).await;
    stream.created().await;
    for _ in 1..WATCHERS {
        stream.create(notified.clone());
        stream.created().await;
    }
    let writer = {
        let client = member.client();
        tokio::spawn(async move {
            for number in 0..WRITES {
                put(&client, &format!("key{}", number % 10), &"v".repeat(500)).await;
            }
        })
    };
    let mut received = [1; WATCHERS];
    let (mut requested, mut timed) = (0, 0);
    for number in 0.. {
        if number % 20 == 0 {
            stream.request_progress();
        }
        if number % 2000 == 100 {
            // The sleep lets many responses queue up for this client.
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
        let response = stream.next().await;
        let revision = revision(&response);
        for event in &response.events {
            let received = &mut received[usize::try_from(response.watch_id).expect("a watcher")];
            *received += 1;
            assert_eq!(event.kv.as_ref().expect("a pair").mod_revision, *received);
        }
        if response.events.is_empty() && response.watch_id == -1 {
            assert_eq!(received, [revision; WATCHERS]);
            requested += 1;
        } else if response.events.is_empty() {
            let received = received[usize::try_from(response.watch_id).expect("a watcher")];
            assert_eq!(received, revision);
            timed += 1;
        }
        if received == [WRITES + 1; WATCHERS] && timed > 0 && requested > 0 {
            break;
        }
    }
    writer.await.expect("no panic");
}

/// [W3] A watcher that falls behind a compaction receives all events up to some revision, and then the compaction
/// notice. It never receives later events with a gap before them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_watcher_is_cancelled_by_compaction_without_gaps() {
    const WRITES: usize = 12_000;
    let member = FOR_MANY_WRITES.start(Product::Holdfast).await;
    let client = member.client();
    let mut slow = WatchSession::open(&member.client(), watch("key", "kez", 0)).await;
    slow.created().await;
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let client = client.clone();
        writers.spawn(async move {
            for _ in 0..WRITES / 8 {
                put(&client, &format!("key{writer}"), &"v".repeat(4000)).await;
            }
        });
    }
    writers.join_all().await;
    let newest = WRITES as i64 + 1;
    compact(&client, newest).await;
    let mut last = 1;
    let canceled = loop {
        let response = slow.next().await;
        if response.canceled {
            break response;
        }
        for event in response.events {
            last += 1;
            assert_eq!(event.kv.expect("a pair").mod_revision, last);
        }
    };
    assert!(last < newest - 1, "the watcher was not slow");
    assert_eq!(canceled.compact_revision, newest);
}

/// [W9] Very many watchers behind a compaction: each is notified once, and then removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_watchers_are_each_notified_once() {
    const WATCHERS: i64 = 2000;
    let member = PRODUCTION.start(Product::Holdfast).await;
    let client = member.client();
    for number in 0..10 {
        put(&client, "a", &number.to_string()).await;
    }
    compact(&client, 8).await;
    let mut stream = WatchSession::open(&client, watch("a", "", 3)).await;
    for _ in 1..WATCHERS {
        stream.create(watch("a", "", 3));
    }
    let mut received = Vec::new();
    while received.len() < WATCHERS as usize {
        let response = stream.next().await;
        if response.created {
            assert!(!response.canceled);
            continue;
        }
        assert!(response.canceled, "{response:?}");
        assert_eq!(response.compact_revision, 8);
        received.push(response.watch_id);
    }
    received.sort_unstable();
    assert!(received.iter().copied().eq(0..WATCHERS), "one each");
    assert!(stream.is_silent(SILENCE).await);
    drop(stream);
    wait_until_no_watchers(&member).await;
}

/// [W11] Large responses do not delay the events on the same connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reads_do_not_starve_a_watcher_on_their_connection() {
    let member = PRODUCTION.start(Product::subject()).await;
    let client = member.client();
    client.put("large", vec![7; 1 << 20]).await.expect("a put");
    let mut stream = WatchSession::open(&client, watch("key", "", 0)).await;
    stream.created().await;
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..16 {
        let client = client.clone();
        readers.spawn(async move {
            loop {
                let request = requests::get("large");
                let found = client.range(request).await.expect("a response");
                assert_eq!(found.kvs[0].value.len(), 1 << 20);
            }
        });
    }
    let writer = member.client();
    for round in 0..20 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let at = put(&writer, "key", "v").await;
        assert_eq!(revision(&stream.next().await), at, "round {round}");
    }
    assert!(readers.try_join_next().is_none(), "the readers still run");
}

/// Waits until the metrics show no watchers.
async fn wait_until_no_watchers(member: &Member) {
    let names = [
        "etcd_debugging_mvcc_watcher_total 0",
        "etcd_debugging_mvcc_watch_stream_total 0",
        "etcd_debugging_mvcc_slow_watcher_total 0",
    ];
    for attempt in 0.. {
        let page = http::request("GET", &member.endpoint(), "/metrics").body;
        if names.iter().all(|name| page.lines().any(|line| line == *name)) {
            return;
        }
        assert!(attempt < 100, "{page}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// The gauges of watchers and their streams.
fn watch_gauges(member: &Member) -> Vec<(String, i64)> {
    let page = http::request("GET", &member.endpoint(), "/metrics").body;
    let is_gauge = |name: &str| {
        name.starts_with("etcd_debugging_mvcc_")
            && (name.ends_with("watcher_total") || name.ends_with("watch_stream_total"))
    };
    let gauges: Vec<_> = page
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(name, _)| is_gauge(name))
        .map(|(name, value)| (name.to_owned(), value.parse().expect("a whole number")))
        .collect();
    assert_eq!(gauges.len(), 3, "{gauges:?}");
    gauges
}

/// [W10] A hundred thousand watchers are created and cancelled in all orders, during writes and compactions. Each
/// cancellation is confirmed once, no watcher remains, and no gauge becomes negative or too high.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watcher_churn_leaks_nothing() {
    const STREAMS: u64 = 200;
    const CONCURRENT_STREAMS: usize = 8;
    let seed = random::seed(10);
    let mut rng = random::generator(seed);
    let member = FOR_MANY_WRITES.start(Product::Holdfast).await;
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let writer = tokio::spawn(write_and_compact(member.client(), stopped));
    let mut streams = tokio::task::JoinSet::new();
    for number in 0..STREAMS {
        let rng = rng.fork();
        streams.spawn(churn_watchers(member.client(), rng));
        while streams.len() >= CONCURRENT_STREAMS || (number + 1 == STREAMS && !streams.is_empty()) {
            let ended = streams.join_next().await.expect("some are left");
            ended.unwrap_or_else(|panic| panic!("TEST_SEED={seed}: {panic}"));
            for (name, value) in watch_gauges(&member) {
                // Dropped watchers may still be counted, but a gauge never exceeds the number of watchers that were
                // created.
                let range = 0..=STREAMS as i64 * WATCHERS_PER_STREAM;
                assert!(range.contains(&value), "TEST_SEED={seed}: {name} {value}");
            }
        }
    }
    stop.send(()).expect("the writer still runs");
    writer.await.expect("no panic");
    wait_until_no_watchers(&member).await;
    // A new watcher is now the only one, and receives its event.
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("key0", "", 0)).await;
    stream.created().await;
    let at = put(&client, "key0", "last").await;
    assert_eq!(revision(&stream.next().await), at);
}

const WATCHERS_PER_STREAM: i64 = 500;

/// Puts and compacts until it receives the stop signal.
async fn write_and_compact(client: Client, mut stopped: tokio::sync::oneshot::Receiver<()>) {
    let mut number = 0;
    while stopped.try_recv().is_err() {
        let at = put(&client, &format!("key{}", number % 5), "v").await;
        number += 1;
        if number % 100 == 0 {
            compact(&client, at - 50).await;
        }
    }
}

/// Opens a stream with many watchers, from past, current and future revisions, and ends them in one of several ways.
async fn churn_watchers(client: Client, mut rng: Rng) {
    let some = |rng: &mut Rng| {
        let key = format!("key{}", rng.u64(..5));
        let start = rng.pick(&[0, 0, 0, 1, 1 << 40]);
        watch(&key, "", start)
    };
    let mut stream = WatchSession::open(&client, some(&mut rng)).await;
    for _ in 1..WATCHERS_PER_STREAM {
        stream.create(some(&mut rng));
    }
    let mut order: Vec<i64> = (0..WATCHERS_PER_STREAM).collect();
    match rng.u64(..7) {
        // Drops the stream at once, mostly before its watchers are created.
        0 => return,
        1 => return stream.half_close(),
        // Cancels them in the order of their creation, in reverse, or at random.
        2 => {}
        3 => order.reverse(),
        _ => rng.shuffle(&mut order),
    }
    let mut received = WatchTally::default();
    if rng.one_in(2) {
        while received.created < WATCHERS_PER_STREAM {
            received.record(&stream.next().await);
        }
    }
    if rng.one_in(3) {
        order.truncate(order.len() / 2);
        order.iter().for_each(|id| stream.cancel(*id));
        return;
    }
    order.iter().for_each(|id| stream.cancel(*id));
    while received.created < WATCHERS_PER_STREAM || received.cancelled.len() < order.len() {
        received.record(&stream.next().await);
    }
}

/// The responses to the watchers of a stream.
#[derive(Default)]
struct WatchTally {
    created: i64,
    /// Compacted watchers, which the client may still cancel, [WA-10].
    compacted: BTreeSet<i64>,
    cancelled: BTreeSet<i64>,
}

impl WatchTally {
    fn record(&mut self, response: &WatchResponse) {
        let id = response.watch_id;
        self.created += i64::from(response.created);
        let ended = match response.compact_revision {
            0 => &mut self.cancelled,
            _ => &mut self.compacted,
        };
        if response.canceled {
            assert!(ended.insert(id), "twice: {response:?}");
        } else if !response.events.is_empty() {
            let is_ended = self.cancelled.contains(&id) || self.compacted.contains(&id);
            assert!(!is_ended, "a response after the cancellation: {response:?}");
        }
    }
}

/// [W10] Ten thousand watchers on one connection, on a shared key and on separate keys.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_watchers_share_a_connection() {
    const WATCHERS: i64 = 10_000;
    let member = PRODUCTION.start(Product::subject()).await;
    let client = member.client();
    let mut stream = WatchSession::open(&client, watch("shared", "", 0)).await;
    for id in 1..WATCHERS {
        match id % 2 {
            0 => stream.create(watch("shared", "", 0)),
            _ => stream.create(watch(&format!("own{id}"), "", 0)),
        }
    }
    for _ in 0..WATCHERS {
        assert!(!stream.created().await.canceled);
    }
    put(&client, "shared", "1").await;
    let mut received: Vec<i64> = Vec::new();
    while received.len() < (WATCHERS / 2) as usize {
        let response = stream.next().await;
        assert_eq!(events(&response), ["PUT shared=1@2 v1"]);
        received.push(response.watch_id);
    }
    received.sort_unstable();
    assert!(received.iter().copied().eq((0..WATCHERS).step_by(2)));
    for id in [1, 4999, 9999] {
        put(&client, &format!("own{id}"), "1").await;
        assert_eq!(stream.next().await.watch_id, id);
    }
    for id in 0..WATCHERS {
        stream.cancel(id);
    }
    for _ in 0..WATCHERS {
        assert!(stream.next().await.canceled);
    }
    put(&client, "shared", "2").await;
    assert!(stream.is_silent(SILENCE).await);
    drop(stream);
    if member.product() == Product::Holdfast {
        wait_until_no_watchers(&member).await;
    }
}
