//! The calls that accompany the updates: compactions, lists of all pods, and backups.

use std::ops::Range;
use std::time::{Duration, Instant};

use holdfast_tests::client::Client;
use holdfast_tests::requests;
use proto::etcdserverpb::{RangeRequest, SnapshotRequest};
use tokio::task::JoinSet;
use tonic::Status;

use super::PODS;
use crate::connection::ServerAddress;

/// Of this many windows, one has a list and one has a backup.
const CYCLE_WINDOWS: usize = 6;
const LIST_WINDOW: usize = 2;
const BACKUP_WINDOW: usize = 4;
/// The page size of kubectl and of informers.
const PAGE_KEYS: i64 = 500;
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn client(address: &ServerAddress) -> Client {
    let (url, tls) = match address {
        ServerAddress::Plain(endpoint) => (format!("http://{endpoint}"), None),
        ServerAddress::Encrypted(endpoint, tls) => (format!("https://{endpoint}"), Some(tls.clone())),
    };
    Client::with_tls(&url, CALL_TIMEOUT, tls)
}

pub(super) async fn revision(client: &Client) -> Result<i64, Status> {
    let response = client.range(requests::get("/")).await?;
    Ok(response.header.expect("a header").revision)
}

/// Makes the calls of each window at its start. Returns how many have failed.
///
/// # Panics
/// If a list or a backup is incomplete.
pub(super) async fn run(clients: Vec<Client>, pods: u64, period: Range<Instant>, window: Duration) -> usize {
    let starts = (0..).map(|number| period.start + window * number);
    let mut calls = JoinSet::new();
    let (mut previous, mut failed) = (None, 0);
    for (number, start) in starts.take_while(|start| period.contains(start)).enumerate() {
        tokio::time::sleep_until(start.into()).await;
        let client = clients[number % clients.len()].clone();
        let Ok(current) = revision(&client).await else {
            failed += 1;
            continue;
        };
        // The API server compacts at the revision that it saw one interval ago.
        if let Some(previous) = previous.replace(current) {
            let client = client.clone();
            calls.spawn(async move { client.compact(previous).await.map(drop) });
        }
        match number % CYCLE_WINDOWS {
            LIST_WINDOW => drop(calls.spawn(list_pods(client, current, pods))),
            BACKUP_WINDOW => drop(calls.spawn(back_up(client, pods))),
            _ => {}
        }
    }
    failed + calls.join_all().await.iter().filter(|call| call.is_err()).count()
}

async fn list_pods(client: Client, revision: i64, pods: u64) -> Result<(), Status> {
    let mut request = RangeRequest {
        limit: PAGE_KEYS,
        revision,
        ..requests::range(PODS.prefix, PODS.prefix.trim_end_matches('/').to_owned() + "0")
    };
    let mut listed = 0;
    loop {
        let page = client.range(request.clone()).await?;
        listed += page.kvs.len() as u64;
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            assert_eq!(listed, pods, "the list is complete");
            return Ok(());
        };
        request.key = [&last.key[..], b"\0"].concat().into();
    }
}

/// Receives a whole snapshot, and discards it.
async fn back_up(mut client: Client, pods: u64) -> Result<(), Status> {
    let mut stream = client.maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
    let mut received = 0;
    while let Some(chunk) = stream.message().await? {
        received += chunk.blob.len();
    }
    assert!(received > pods as usize * PODS.value_bytes, "the backup is complete");
    Ok(())
}
