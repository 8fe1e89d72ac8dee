//! `holdfast undo`, on both servers.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_tests::client::Client;
use holdfast_tests::dice::{self, Dice};
use holdfast_tests::member::{Member, Product};
use proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};

use crate::past::{PRODUCTS, delete, tool, without_times};

async fn content(client: &Client) -> BTreeMap<Bytes, Bytes> {
    let all = client.everything().await.kvs.into_iter();
    all.map(|pair| (pair.key, pair.value)).collect()
}

/// After any writes, the keys are what they were at any revision.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_brings_back_what_was_there() {
    let mut dice = Dice::new(dice::seed(20_261_221));
    for product in PRODUCTS {
        let member = Member::start(product).await;
        let client = member.client();
        let mut past = vec![(1, content(&client).await)];
        for _ in 0..6 {
            for _ in 0..150 {
                let key = format!("k/{:03}", dice.below(300));
                match dice.one_in(3) {
                    true => delete(&client, &key).await,
                    false => {
                        let value = format!("{}", dice.below(1_000));
                        client.put(key, value).await.expect("a put");
                    }
                }
            }
            let revision = client.everything().await.header.expect("a header").revision;
            past.push((revision, content(&client).await));
        }
        let last = past.last().expect("some").1.clone();
        for _ in 0..4 {
            let (revision, then) = dice.pick(&past);
            let revision = revision.to_string();
            let undo = ["undo", "k/", "--prefix", "--to-revision", &revision];
            let before = content(&client).await;
            let told = tool(&member, &undo).success();
            assert_eq!(
                content(&client).await,
                before,
                "a plan changes nothing: {told}"
            );
            let told = tool(&member, &[&undo[..], &["--yes"]].concat()).success();
            assert_eq!(
                content(&client).await,
                then,
                "{product:?} at {revision}: {told}"
            );
        }
        assert!(!last.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_tells_what_it_would_do_and_refuses_what_makes_no_sense() {
    let member = Member::start(Product::subject()).await;
    let client = member.client();
    client.put("changed", "old").await.expect("a put");
    client.put("deleted", "gone").await.expect("a put");
    client.put("changed", "new").await.expect("a put");
    delete(&client, "deleted").await;
    client.put("added", "").await.expect("a put");
    let told = tool(&member, &["undo", "", "--prefix", "--to-revision", "3"]).success();
    let expected = "delete   added  (written TIME)\n\
                    change   changed  old  (written TIME)\n\
                    restore  deleted  gone  (deleted TIME)\n\
                    nothing was changed; add --yes to do this\n";
    assert_eq!(without_times(&told), expected);
    let told = tool(&member, &["undo", "changed", "--to-revision", "6"]).success();
    assert_eq!(told, "nothing has changed between revisions 6 and 6\n");

    // The lease of a key that is brought back has ended, and nothing is left to do after that.
    let grant = LeaseGrantRequest { ttl: 1_000, id: 7 };
    client
        .lease
        .clone()
        .lease_grant(grant)
        .await
        .expect("a lease");
    let put = PutRequest {
        key: "leased".into(),
        value: "v".into(),
        lease: 7,
        ..Default::default()
    };
    client.kv.clone().put(put).await.expect("a put");
    let revoke = LeaseRevokeRequest { id: 7 };
    client
        .lease
        .clone()
        .lease_revoke(revoke)
        .await
        .expect("revoked");
    let undo = ["undo", "leased", "--to-revision", "7", "--yes"];
    let told = tool(&member, &undo).success();
    assert!(told.contains("1 of these had a lease"), "{told}");
    let told = tool(&member, &undo).success();
    assert!(told.starts_with("nothing has changed"), "{told}");
    let refusal = tool(&member, &["undo", "a", "--to-revision", "0"]).refusal(2);
    assert!(refusal.contains("the first revision is 1"), "{refusal}");
    let refusal = tool(&member, &["undo", "a", "--to-revision", "99"]).refusal(1);
    assert!(refusal.contains("future revision"), "{refusal}");
}
