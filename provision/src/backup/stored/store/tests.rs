//! Tests the store client against the S3 server of the backup tests.

#[expect(dead_code, reason = "the backup tests use the rest")]
#[path = "../../../../tests/backups/s3_server.rs"]
mod server;

use std::io::{Read, Write};

use super::*;
use server::S3Options;

fn open(special: S3Options) -> (server::S3Server, Store) {
    let server = server::S3Server::start(special);
    let section = server.section(std::path::Path::new("/keys"), "");
    let spec = crate::config::parse(&format!("schema = 1\n{section}"), None).expect("valid");
    let keys = format!(
        "aws_access_key_id = {}\naws_secret_access_key = {}\n",
        server::KEY,
        server::SECRET
    );
    let remote = spec.backup.remote.expect("a remote");
    (server, Store::open(&remote, Some(&keys)).expect("a store"))
}

fn put_all(store: &Store, keys: &[&str]) {
    for key in keys {
        store.put(key, Bytes::from_static(b"x")).expect("stored");
    }
}

#[test]
fn list_after_returns_only_later_keys_below_the_prefix() {
    let (server, store) = open(S3Options::default());
    put_all(&store, &["log/1", "log/2", "log/4", "logs/5", "other/6"]);
    let check = |key: &str, expected: &[&str]| {
        let objects = store.list_after("log/", key).expect("a listing");
        let keys: Vec<&str> = objects.iter().map(|object| object.key.as_str()).collect();
        assert_eq!(keys, expected, "after {key}");
    };
    check("log/0", &["log/1", "log/2", "log/4"]);
    check("log/2", &["log/4"]);
    check("log/3", &["log/4"]);
    check("log/4", &[]);
    let listings = server.requests("GET");
    let have_offset = listings.iter().filter(|it| it.contains("start-after=log"));
    assert_eq!(have_offset.count(), 4, "{listings:?}");
}

#[test]
fn only_hex_named_dirs_are_listed() {
    let (_server, store) = open(S3Options::default());
    let keys = [
        "0a/x", "0a-ff/x", "0a-/x", "-ff/x", "a-b-c/x", "a-z/x", "photos/x", "1b",
    ];
    put_all(&store, &keys);
    let mut names = store.hex_named_dirs("").expect("a listing");
    names.sort();
    assert_eq!(names, ["0a", "0a-ff"]);
}

fn breaking_after(bytes: usize) -> S3Options {
    S3Options {
        download_limit: Some(bytes),
        ..S3Options::default()
    }
}

#[test]
fn download_resumes_after_repeated_connection_breaks() {
    let (server, store) = open(breaking_after(100));
    let content: Vec<u8> = (0..=250).cycle().take(450).collect();
    store.put("a", content.clone().into()).expect("stored");
    assert_eq!(store.read_small("a").expect("resumed"), content);
    assert_eq!(server.requests("GET").len(), 5);
}

#[test]
fn download_without_progress_fails() {
    let (server, store) = open(breaking_after(0));
    put_all(&store, &["a"]);
    store.read_small("a").expect_err("no byte arrives");
    assert_eq!(server.requests("GET").len(), 4);
}

#[test]
fn download_does_not_mix_two_versions_of_an_object() {
    let (_server, store) = open(breaking_after(100));
    store.put("a", vec![1; 150].into()).expect("stored");
    let mut received = Vec::new();
    let result = store.read("a", |chunk| {
        store.put("a", vec![2; 150].into()).expect("replaced");
        received.write_all(chunk)
    });
    assert!(matches!(result, Err(StoreError::Replaced { .. })), "{result:?}");
    assert_eq!(received, [1; 100]);
}

#[test]
fn throttling_is_retried_for_longer_than_other_failures() {
    let failing = |status| {
        open(S3Options {
            first_failures: vec![status; 4],
            ..S3Options::default()
        })
    };
    let (_server, throttled) = failing(hyper::StatusCode::SERVICE_UNAVAILABLE);
    let (server, broken) = failing(hyper::StatusCode::BAD_GATEWAY);
    std::thread::scope(|scope| {
        scope.spawn(|| put_all(&throttled, &["a"]));
        let error = broken.put("a", Bytes::new()).expect_err("four failures");
        assert!(matches!(error, StoreError::Refused { status: 502, .. }), "{error}");
    });
    assert_eq!(server.requests("PUT").len(), 4);
}

#[test]
fn delete_marker_shows_that_the_bucket_keeps_versions() {
    for is_versioned in [false, true] {
        let (_server, store) = open(S3Options {
            is_versioned,
            ..S3Options::default()
        });
        put_all(&store, &["a"]);
        store.remove("a").expect("a delete");
        assert_eq!(store.keeps_versions(), is_versioned);
    }
}

#[test]
fn refused_delete_is_an_error() {
    let (server, store) = open(S3Options::default());
    put_all(&store, &["a"]);
    server.refuse_deletes(true);
    let error = store.remove("a").expect_err("refused").to_string();
    assert!(error.contains("AccessDenied"), "{error}");
    server.refuse_deletes(false);
    store.remove("a").expect("removed");
    assert_eq!(store.size("a").expect("a response"), None);
}

#[test]
fn test_s3_server_enforces_amazon_signing_and_checksum_rules() {
    let (server, store) = open(S3Options::default());
    let empty = "content-md5: 1B2M2Y8AsgTpgAmY7PhCfg==\r\n";
    for (headers, signed, expected) in [
        (empty, "host", "were not signed"),
        ("x-amz-acl: private\r\n", "host", "were not signed"),
        (empty, "content-md5;host", "BadDigest"),
        ("", "host", "Content-MD5 is required"),
    ] {
        let mut socket = std::net::TcpStream::connect(server.address).expect("it listens");
        let request = format!(
            "PUT /backups/a HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-length: 1\r\n{headers}\
             authorization: AWS4-HMAC-SHA256 Credential=x, SignedHeaders={signed}, Signature=0\r\n\r\nx"
        );
        socket.write_all(request.as_bytes()).expect("sent");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        assert!(response.contains(expected), "{expected}: {response}");
    }
    let path = Path::from("a");
    let mut upload = store.execute("a", store.bucket.put_multipart(&path)).expect("begun");
    for _ in 0..2 {
        store.execute("a", upload.put_part("x".into())).expect("a part");
    }
    let error = store.execute("a", upload.complete()).expect_err("small parts");
    assert!(error.to_string().contains("EntityTooSmall"), "{error}");
}

#[test]
fn concurrent_requests_each_get_their_own_failure() {
    let (server, store) = open(S3Options::default());
    put_all(&store, &["readable", "archived"]);
    server.archive(Some("archived"));

    let keys = [("readable", 200), ("archived", 403), ("missing", 404)].repeat(30);
    let statuses = crate::client::map_concurrently(&keys, |(key, _)| match store.read_small(key) {
        Ok(_) => Ok((*key, 200)),
        Err(StoreError::Refused { status, .. }) => Ok((*key, status)),
        Err(error) => Err(error),
    });
    assert_eq!(statuses.expect("responses"), keys);
}

#[test]
fn numbered_listing_of_several_pages_equals_the_plain_one() {
    let (server, store) = open(S3Options::default());
    put_all(&store, &["log/first", "logs/other"]);
    let first = server.objects("first").pop().expect("a file");
    for number in 0..1100 {
        std::fs::write(first.with_file_name(format!("{number:04x}-a")), "").expect("written");
    }

    let listed = store.list_numbered("log/", 4).expect("listed");
    assert!(
        server
            .requests("GET")
            .iter()
            .any(|target| target.contains("start-after"))
    );
    assert_eq!((listed.len(), listed), (1101, store.list("log/").expect("listed")));
}
