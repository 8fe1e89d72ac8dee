//! The JSON gateway and the HTTP endpoints, called with curl on the server under test and on real etcd.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use holdfast_tests::curl::{CurlResponse, curl};
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::http::{self, HttpResponse};
use holdfast_tests::member::{Member, Product, subject_and};
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;
use serde_json::{Value, json};

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the gateway does not authenticate by certificate");

/// Older releases have a different gateway.
const ETCD: EtcdVersion = EtcdVersion::V3_7;

fn post(member: &Member, path: &str, body: &str) -> CurlResponse {
    curl(&["--data", body, &format!("{}{path}", member.url())])
}

/// Removes values that differ between two clusters, and the additional field `error` of releases up to 3.5.
fn comparable(mut response: Value) -> Value {
    fn clean(value: &mut Value) {
        if let Value::Object(members) = value {
            for name in ["cluster_id", "member_id", "raft_term", "error", "ID", "hash"] {
                if members.get(name).is_some_and(Value::is_string) {
                    members.remove(name);
                }
            }
            members.remove("hash");
        }
        match value {
            Value::Object(members) => members.values_mut().for_each(clean),
            Value::Array(items) => items.iter_mut().for_each(clean),
            _ => {}
        }
    }
    clean(&mut response);
    response
}

/// [HT-1], [HT-2], [HT-3], [HT-4]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd and curl"]
async fn gateway_responses_match_etcd() {
    require!(EtcdVersion::V3_7, "curl");
    let ours = FIXTURE.start(Product::subject()).await;
    let theirs = FIXTURE.start(Product::Etcd(ETCD)).await;
    let requests = [
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
        (
            "/v3/kv/put",
            r#"{"key":"Zm9v","value":"YmF6","prevKv":true,"nonsense":[1]}"#,
        ),
        ("/v3/kv/put", r#"{"key":"_-8","value":"","lease":"0"}"#),
        ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA==","limit":"1"}"#),
        (
            "/v3/kv/range",
            r#"{"key":"Zm9v","sort_order":"DESCEND","sort_target":1}"#,
        ),
        ("/v3/kv/range", r#"{"key":"Zm9v","count_only":true}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","revision":100}"#),
        ("/v3/kv/range", r#"{"key":"bm90aGluZw=="}"#),
        ("/v3/kv/range", "{}"),
        ("/v3/kv/range", ""),
        ("/v3beta/kv/range", r#"{"key":"Zm9v"}"#),
        (
            "/v3/kv/txn",
            r#"{"compare":[{"key":"Zm9v","target":"VERSION","version":"3","result":"EQUAL"}],
                "success":[{"request_put":{"key":"Zm9v","value":"eA=="}},
                           {"request_range":{"key":"Zm9v"}}],
                "failure":[{"request_delete_range":{"key":"Zm9v"}}]}"#,
        ),
        ("/v3/kv/deleterange", r#"{"key":"Zm9v","prev_kv":true}"#),
        ("/v3/kv/deleterange", r#"{"key":"Zm9v"}"#),
        ("/v3/kv/compaction", r#"{"revision":"3"}"#),
        ("/v3/kv/compaction", r#"{"revision":"3"}"#),
        ("/v3/lease/grant", r#"{"TTL":"100","ID":"77"}"#),
        ("/v3/lease/grant", r#"{"TTL":100,"ID":77}"#),
        ("/v3/lease/leases", "{}"),
        ("/v3/kv/lease/leases", "{}"),
        ("/v3/lease/timetolive", r#"{"ID":"99","keys":true}"#),
        ("/v3/lease/revoke", r#"{"ID":"77"}"#),
        ("/v3/kv/lease/revoke", r#"{"ID":"77"}"#),
        ("/v3/maintenance/alarm", "{}"),
        (
            "/v3/maintenance/alarm",
            r#"{"action":"ACTIVATE","memberID":"1","alarm":"NOSPACE"}"#,
        ),
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
        (
            "/v3/maintenance/alarm",
            r#"{"action":"DEACTIVATE","memberID":"1","alarm":"NOSPACE"}"#,
        ),
        ("/v3/auth/user/add", r#"{"name":"u","password":"p"}"#),
        ("/v3/auth/user/list", "{}"),
        ("/v3/auth/user/get", r#"{"name":"u"}"#),
        ("/v3/auth/user/get", r#"{"name":"v"}"#),
        ("/v3/auth/role/add", r#"{"name":"r"}"#),
        (
            "/v3/auth/role/grant",
            r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        ),
        ("/v3/auth/role/get", r#"{"role":"r"}"#),
        ("/v3/auth/user/grant", r#"{"user":"u","role":"r"}"#),
        ("/v3/auth/user/revoke", r#"{"name":"u","role":"r"}"#),
        ("/v3/auth/status", "{}"),
        ("/v3/auth/enable", "{}"),
        ("/v3/lock/unlock", r#"{"key":"eA=="}"#),
        ("/v3/election/leader", r#"{"name":"ZQ=="}"#),
        ("/v3/election/proclaim", "{}"),
        ("/v3/lease/grant", r#"{"TTL":"60.0","ID":"7.8e1"}"#),
        ("/v3/lease/grant", r#"{"TTL":"600e-1","ID":"78"}"#),
        ("/v3/lease/grant", r#"{"TTL":"6e1","ID":"9007199254740993.0"}"#),
        ("/v3/lease/revoke", r#"{"ID":"9007199254740993"}"#),
        ("/v3/lease/grant", r#"{"TTL":"60.5"}"#),
        ("/v3/lease/grant", r#"{"TTL":"1e30"}"#),
        (
            "/v3/kv/txn",
            r#"{"success":[{"requestRange":{"key":"AA==","range_end":"AA==","sort_order":2.0,"limit":"1e0"}}]}"#,
        ),
        ("/v3/kv/range", r#"{"key":"Zm9v","sort_order":1.5}"#),
        ("/v3/kv/range", "{"),
        ("/v3/kv/range", "[]"),
        ("/v3/kv/range", r#"{"key":1}"#),
        ("/v3/kv/range", r#"{"key":"*"}"#),
        ("/v3/kv/range", r#"{"sort_order":"SIDEWAYS"}"#),
    ];
    for (path, body) in requests {
        let [own, other] = [post(&ours, path, body), post(&theirs, path, body)];
        assert_eq!(
            own.status,
            other.status,
            "{path} {body}: {} {}",
            own.text(),
            other.text()
        );
        let [own_json, other_json] = [comparable(own.json()), comparable(other.json())];
        // The error text for invalid messages comes from the JSON parser, so it differs.
        if own_json
            .get("message")
            .is_some_and(|message| !message.to_string().contains("etcdserver"))
        {
            assert_eq!(own_json["code"], other_json["code"], "{path} {body}");
        } else {
            assert_eq!(own_json, other_json, "{path} {body}");
        }
        assert_eq!(own.header("content-type"), Some("application/json"), "{path}");
        if own.status == 200 {
            let name = "grpc-metadata-content-type";
            assert_eq!(own.header(name), other.header(name), "{path}");
        }
    }
}

/// [HT-5]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn unknown_paths_and_methods_return_json_errors() {
    require!("curl");
    let member = FIXTURE.start(Product::Holdfast).await;
    let response = post(&member, "/v3/kv/nonsense", "{}");
    assert_eq!(
        (response.status, response.text()),
        (404, r#"{"code":5,"message":"Not Found"}"#)
    );
    let response = curl(&[&format!("{}/v3/kv/range", member.url())]);
    let expected = r#"{"code":12,"message":"Method Not Allowed"}"#;
    assert_eq!((response.status, response.text()), (501, expected));
    let off = ["--enable-grpc-gateway=false"];
    let member = FIXTURE.start_with(Product::Holdfast, &off).await;
    let response = post(&member, "/v3/kv/range", "{}");
    assert_eq!((response.status, response.text()), (404, "404 page not found\n"));
}

/// A raw HTTP request whose response is read line by line.
struct StreamingResponse {
    stream: TcpStream,
    text: String,
}

impl StreamingResponse {
    fn open(member: &Member, path: &str, body: &str) -> StreamingResponse {
        let mut stream = TcpStream::connect(member.endpoint()).expect("the server listens");
        let timeout = Some(Duration::from_secs(20));
        stream.set_read_timeout(timeout).expect("a time-out");
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).expect("sent");
        stream.write_all(b"0\r\n\r\n").expect("sent");
        StreamingResponse {
            stream,
            text: String::new(),
        }
    }

    /// The next line that contains JSON.
    fn next(&mut self) -> Value {
        loop {
            while let Some((line, rest)) = self.text.split_once('\n') {
                let line = line.trim().to_owned();
                self.text = rest.to_owned();
                if line.starts_with('{') {
                    return serde_json::from_str(&line).expect("JSON");
                }
            }
            let mut bytes = [0; 4096];
            let read = self.stream.read(&mut bytes).expect("a response in time");
            assert!(read > 0, "the stream has ended: {:?}", self.text);
            self.text.push_str(std::str::from_utf8(&bytes[..read]).expect("text"));
        }
    }
}

/// [HT-6], [HT-7], [WA-12]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn streams_are_newline_delimited_json() {
    require!("curl");
    for product in subject_and(ETCD) {
        let member = FIXTURE.start(product).await;
        let create = r#"{"create_request":{"key":"Zm9v"}}"#;
        let mut watch = StreamingResponse::open(&member, "/v3/watch", create);
        let created = comparable(watch.next());
        assert_eq!(created, json!({"result":{"header":{"revision":"1"},"created":true}}));
        post(&member, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
        let event = comparable(watch.next());
        let kv = json!({
            "key":"Zm9v","create_revision":"2","mod_revision":"2","version":"1","value":"YmFy"
        });
        let expected = json!({"result":{"header":{"revision":"2"},"events":[{"kv":kv}]}});
        assert_eq!(event, expected, "{product:?}");
        post(&member, "/v3/kv/deleterange", r#"{"key":"Zm9v"}"#);
        let event = comparable(watch.next());
        let kv = json!({"key":"Zm9v","mod_revision":"3"});
        let expected = json!({"result":{"header":{"revision":"3"},"events":[{"type":"DELETE","kv":kv}]}});
        assert_eq!(event, expected, "{product:?}");

        post(&member, "/v3/lease/grant", r#"{"TTL":"100","ID":"7"}"#);
        let ids = r#"{"ID":"7"} {"ID":"7"}{"ID":7}"#;
        let mut renewals = StreamingResponse::open(&member, "/v3/lease/keepalive", ids);
        let renewed = json!({"result":{"header":{"revision":"3"},"TTL":"100"}});
        for _ in 0..3 {
            assert_eq!(comparable(renewals.next()), renewed, "{product:?}");
        }
    }
}

/// [HT-6], [HT-9], [AU-9]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn gateway_supports_token_authentication() {
    require!("curl");
    for product in subject_and(ETCD) {
        let cheap = ["--bcrypt-cost", "4"];
        let member = FIXTURE.start_with(product, &cheap).await;
        post(&member, "/v3/auth/user/add", r#"{"name":"root","password":"pw"}"#);
        post(&member, "/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
        post(&member, "/v3/auth/enable", "{}");
        let response = post(&member, "/v3/auth/authenticate", r#"{"name":"root","password":"pw"}"#);
        let token = response.json()["token"].as_str().expect("a token").to_owned();
        let url = format!("{}/v3/kv/put", member.url());
        let put = |header: &str| curl(&["--header", header, "--data", r#"{"key":"YQ=="}"#, &url]);
        assert_eq!(put("X-Nothing: 1").json()["message"], "etcdserver: user name is empty");
        assert_eq!(put(&format!("Authorization: {token}")).status, 200, "{product:?}");
        assert_eq!(put(&format!("Grpc-Metadata-Token: {token}")).status, 200, "{product:?}");
        let refused = put("Authorization: nonsense");
        assert_eq!(refused.status, 401, "{product:?}");
        let text = "etcdserver: invalid auth token";
        assert_eq!(refused.json()["message"], text, "{product:?}");
        assert_eq!(refused.header("www-authenticate"), Some(text), "{product:?}");
    }
}

/// [HT-3]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_and_version_follow_the_cluster_level() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let send = |path: &str, body: &str| http::post(&member.endpoint(), path, &[], body.as_bytes());
    send("/v3/auth/user/add", r#"{"name":"root","password":"pw"}"#);
    send("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
    send("/v3/auth/enable", "{}");
    let observe = || {
        let json = |response: HttpResponse| {
            let line = response.body.lines().find(|line| line.starts_with('{'));
            serde_json::from_str::<Value>(line.expect("a line of JSON")).expect("JSON")
        };
        (
            json(send("/v3/kv/range", r#"{"key":"YQ=="}"#)),
            json(send("/v3/maintenance/snapshot", "{}")),
            json(http::request("GET", &member.endpoint(), "/version")),
        )
    };
    let text = "etcdserver: user name is empty";
    let (unary, stream, version) = observe();
    assert_eq!(unary, json!({"code": 3, "message": text}));
    assert_eq!(stream, json!({"error": {"code": 3, "message": text}}));
    assert!(version["storage"].is_string(), "{version}");

    member
        .set_level(EtcdVersion::V3_5, &["--user=root:pw", "--command-timeout=1m"])
        .await;
    let (unary, stream, version) = observe();
    assert_eq!(unary, json!({"code": 3, "message": text, "error": text}));
    let error = json!({"code": 3, "message": text, "grpc_code": 3, "http_code": 400, "http_status": "Bad Request"});
    assert_eq!(stream, json!({"error": error}));
    assert_eq!(
        version,
        json!({"etcdserver": version["etcdserver"], "etcdcluster": "3.5.0"})
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unary_calls_are_counted_with_their_result() {
    let member = FIXTURE.start(Product::Holdfast).await;
    for body in [r#"{"key":"YQ=="}"#, r#"{"key":"Yg=="}"#, "{}"] {
        http::post(&member.endpoint(), "/v3/kv/put", &[], body.as_bytes());
    }
    let metrics = http::request("GET", &member.endpoint(), "/metrics").body;
    let handled = |code: &str| -> f64 {
        let parts = [
            "grpc_server_handled_total{",
            r#"grpc_method="Put""#,
            &format!(r#"grpc_code="{code}""#),
        ];
        let lines = metrics
            .lines()
            .filter(|line| parts.iter().all(|part| line.contains(part)));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    };
    assert_eq!(["OK", "InvalidArgument", "Canceled"].map(handled), [2.0, 1.0, 0.0]);
}

/// [HT-8]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn watch_works_over_websocket() {
    require!("curl");
    use futures_util::{SinkExt, StreamExt};
    use tokio_tungstenite::tungstenite::Message;
    for product in subject_and(ETCD) {
        let member = FIXTURE.start(product).await;
        let url = format!("ws://{}/v3/watch", member.endpoint());
        let stream = tokio::net::TcpStream::connect(member.endpoint())
            .await
            .expect("listens");
        let opened = tokio_tungstenite::client_async(url, stream).await;
        let (mut socket, _) = opened.expect("a WebSocket");
        let create = Message::text(r#"{"create_request":{"key":"Zm9v"}}"#);
        socket.send(create).await.expect("sent");
        let two_more = r#"{"create_request":{"key":"YQ=="}} {"create_request":{"key":"Yg=="}}"#;
        socket.send(Message::binary(two_more)).await.expect("sent");
        let mut next = async || {
            let message = tokio::time::timeout(Duration::from_secs(20), socket.next())
                .await
                .expect("in time")
                .expect("the socket is open")
                .expect("no error");
            comparable(serde_json::from_str(message.to_text().expect("text")).expect("JSON"))
        };
        for _ in 0..3 {
            assert_eq!(next().await["result"]["created"], true, "{product:?}");
        }
        post(&member, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
        let event = next().await;
        assert_eq!(event["result"]["events"][0]["kv"]["value"], "YmFy", "{product:?}");
    }
}

/// [HT-8] The message has more requests than all queues between the socket and the service can hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_of_a_long_websocket_message_gets_its_response() {
    use futures_util::{SinkExt, StreamExt};
    use tokio_tungstenite::tungstenite::Message;
    const RENEWALS: usize = 1000;
    let member = FIXTURE.start(Product::Holdfast).await;
    member.client().grant_lease(7, 600).await.expect("a lease");
    let url = format!("ws://{}/v3/lease/keepalive", member.endpoint());
    let stream = tokio::net::TcpStream::connect(member.endpoint()).await;
    let opened = tokio_tungstenite::client_async(url, stream.expect("listens")).await;
    let (mut socket, _) = opened.expect("a WebSocket");
    let renewals = Message::text(r#"{"ID":7}"#.repeat(RENEWALS));
    socket.send(renewals).await.expect("sent");
    for _ in 0..RENEWALS {
        let response = tokio::time::timeout(Duration::from_secs(20), socket.next()).await;
        let response = response.expect("in time").expect("a response").expect("no error");
        assert!(
            response.to_text().expect("text").contains(r#""TTL":"600""#),
            "{response}"
        );
    }
}

/// [HT-8] Unary calls work, too. (etcd's gateway never detects the end of a single request.)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn unary_call_works_over_websocket() {
    require!("curl");
    use futures_util::{SinkExt, StreamExt};
    use tokio_tungstenite::tungstenite::Message;
    let member = FIXTURE.start(Product::subject()).await;
    post(&member, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#);
    let url = format!("ws://{}/v3/kv/range", member.endpoint());
    let stream = tokio::net::TcpStream::connect(member.endpoint()).await;
    let opened = tokio_tungstenite::client_async(url, stream.expect("listens")).await;
    let (mut socket, _) = opened.expect("a WebSocket");
    let get = Message::text(r#"{"key":"Zm9v"}"#);
    socket.send(get).await.expect("sent");
    let response = tokio::time::timeout(Duration::from_secs(20), socket.next())
        .await
        .expect("in time")
        .expect("a response")
        .expect("no error");
    assert!(response.to_text().expect("text").contains("YmFy"), "{response}");
}

/// [HT-12]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_web_page_can_neither_read_nor_write() {
    use tokio_tungstenite::tungstenite::client::IntoClientRequest;
    let cluster = PRODUCTION
        .plaintext("a page has no certificate")
        .cluster(&[Product::Holdfast; 3], &[])
        .await;
    let (member, other) = (&cluster.members[0], &cluster.members[1]);
    let client = member.client();
    client.put("a", "b").await.expect("a put");
    let post = |path: &str, origin: &str| {
        let headers = [("Origin", origin), ("Content-Type", "text/plain")];
        http::post(&member.endpoint(), path, &headers, br#"{"key":"YQ=="}"#)
    };

    for origin in ["https://page.example", "http://127.0.0.1:1", "null"] {
        for path in ["/v3/kv/range", "/v3/kv/deleterange", "/v3beta/kv/deleterange"] {
            let response = post(path, origin);
            assert_eq!(response.status, 403, "{origin} {path}");
            assert!(response.body.contains("--cors") && !response.head.contains("access-control"));
        }
        assert!(!post("/metrics", origin).head.contains("access-control"));
        let peer = http::post(&member.peer_endpoint(), "/raft", &[("Origin", origin)], b"");
        assert_eq!(peer.status, 403);

        let url = format!("ws://{}/v3/kv/range", member.endpoint());
        let mut request = url.into_client_request().expect("a URL");
        request
            .headers_mut()
            .insert("origin", origin.parse().expect("a header"));
        let stream = tokio::net::TcpStream::connect(member.endpoint()).await;
        let opened = tokio_tungstenite::client_async(request, stream.expect("listens")).await;
        let error = opened.expect_err("refused").to_string();
        assert!(error.contains("403"), "{error}");
    }
    assert_eq!(client.value_of("a").await.expect("still there"), "b");

    // The status page calls its own member, and the others.
    for origin in [member.url(), other.url()] {
        let response = post("/v3/kv/range", &origin);
        assert_eq!(response.status, 200, "{origin}");
        assert!(
            response
                .head
                .contains(&format!("access-control-allow-origin: {origin}"))
        );
    }
}

/// [HT-11], [HT-12], [HT-13], [A11]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn host_whitelist_and_cors_are_enforced() {
    require!("curl");
    for product in subject_and(ETCD) {
        let flags = ["--host-whitelist", "good", "--cors", "http://friend:80"];
        let member = FIXTURE.start_with(product, &flags).await;
        let url = format!("{}/version", member.url());
        let good = ["--header", "Host: good:1234"];
        let bad = curl(&["--header", "Host: evil", &url]);
        assert_eq!(bad.status, 421, "{product:?}");
        assert!(bad.text().contains("evil"), "{product:?}: {}", bad.text());
        let rebound = ["--header", "Host: evil:2379", "--data", r#"{"key":"YQ=="}"#];
        let keys = format!("{}/v3/kv/range", member.url());
        let bad = curl(&[&rebound[..], &[&keys]].concat());
        assert_eq!(bad.status, 421, "{product:?}");
        let foreign = curl(&[
            good[0],
            good[1],
            "--header",
            "Origin: http://stranger",
            rebound[2],
            rebound[3],
            &keys,
        ]);
        let name = "access-control-allow-origin";
        assert_eq!(foreign.header(name), None, "{product:?}");
        let from = |origin: &str| {
            let origin = format!("Origin: {origin}");
            curl(&[good[0], good[1], "--header", &origin, &url])
        };
        let allowed = from("http://friend:80");
        assert_eq!(allowed.header(name), Some("http://friend:80"), "{product:?}");
        let methods = allowed.header("access-control-allow-methods");
        assert_eq!(methods, Some("post, get, options, put, delete"), "{product:?}");
        assert_eq!(from("http://stranger").header(name), None, "{product:?}");
        let options = curl(&[good[0], good[1], "--request", "OPTIONS", &url]);
        assert_eq!((options.status, options.text()), (200, ""), "{product:?}");
        let nothing = format!("{}/nothing", member.url());
        let nothing = curl(&[good[0], good[1], &nothing]);
        assert_eq!(
            (nothing.status, nothing.text()),
            (404, "404 page not found\n"),
            "{product:?}"
        );
        let put = curl(&[good[0], good[1], "--request", "PUT", &url]);
        assert_eq!((put.status, put.header("allow")), (405, Some("get")), "{product:?}");
    }
}

/// [HT-14], [HT-15], [HT-16], [HT-17] are checked endpoint by endpoint in the server's own tests, and against real etcd
/// in `service.rs`. This test covers the remaining endpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn debug_vars_reports_process_variables() {
    require!("curl");
    for product in subject_and(ETCD) {
        let member = FIXTURE.start(product).await;
        let response = curl(&[&format!("{}/debug/vars", member.url())]);
        assert_eq!(response.status, 200, "{product:?}");
        assert_eq!(response.header("content-type"), Some("application/json; charset=utf-8"));
        let vars = response.json();
        assert!(
            vars["cmdline"].is_array() && vars["memstats"].is_object(),
            "{product:?}"
        );
        assert!(vars["file_descriptor_limit"].is_number(), "{product:?}");
        assert_eq!(vars["raft.status"]["raftState"], "StateLeader", "{product:?}");
        let gone = curl(&["--request", "PUT", &format!("{}/config/local/log", member.url())]);
        assert_eq!(gone.status, 404, "{product:?}");
    }
}

/// [GR-5]: separate listeners for HTTP and gRPC.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn http_can_use_a_separate_listener() {
    require!("curl");
    for product in subject_and(ETCD) {
        let http = format!("http://127.0.0.1:{}", holdfast_tests::ports::free_port());
        let flags = ["--listen-client-http-urls", &http];
        let member = FIXTURE.start_with(product, &flags).await;
        member.client().put("a", "1").await.expect("a put");
        assert_eq!(curl(&[&format!("{http}/version")]).status, 200, "{product:?}");
        let response = curl(&["--data", r#"{"key":"YQ=="}"#, &format!("{http}/v3/kv/range")]);
        assert_eq!(response.json()["count"], "1", "{product:?}");
        let response = holdfast_tests::curl::try_curl(&[&format!("{}/version", member.url())]);
        assert!(response.is_none_or(|response| response.status != 200), "{product:?}");
    }
}

/// [HT-20]
#[tokio::test]
async fn half_closed_requests_get_their_response() {
    let [peer, metrics] = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let flags = [
        format!("--listen-peer-urls=http://{peer}"),
        format!("--listen-metrics-urls=http://{metrics}"),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let member = FIXTURE.start_with(Product::Holdfast, &flags).await;
    let client = member.endpoint();
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    let requests = [
        (&client, "GET /health HTTP/1.0\r\n\r\n", 1),
        (&client, put, 1),
        (&client, &put.repeat(2), 2),
        (&metrics, "GET /readyz HTTP/1.1\r\nHost: x\r\n\r\n", 1),
        (&peer, "GET /version HTTP/1.0\r\n\r\n", 1),
    ];
    for (endpoint, request, responses) in requests.repeat(10) {
        let mut stream = TcpStream::connect(endpoint).expect("the server listens");
        let timeout = Some(Duration::from_secs(20));
        stream.set_read_timeout(timeout).expect("a timeout");
        stream.write_all(request.as_bytes()).expect("sent");
        stream.shutdown(Shutdown::Write).expect("half-closed");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("closed in time");
        assert_eq!(text.matches(" 200 OK").count(), responses, "{request}");
    }
}

/// [HT-20]
#[tokio::test]
#[ignore = "needs curl"]
async fn blocked_requests_end_on_client_disconnect() {
    require!("curl");
    let member = FIXTURE.start(Product::Holdfast).await;
    let client = member.client();
    assert_eq!(post(&member, "/v3/lock/lock", r#"{"name":"bA=="}"#).status, 200);
    let mut watch = StreamingResponse::open(&member, "/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    watch.next();
    let lock = StreamingResponse::open(&member, "/v3/lock/lock", r#"{"name":"bA=="}"#);
    let wait_for_keys = async |count: usize| {
        while client.all_keys().await.kvs.len() != count {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    wait_for_keys(2).await;
    for mut stream in [watch.stream, lock.stream] {
        stream.shutdown(Shutdown::Write).expect("half-closed");
        stream.read_to_end(&mut Vec::new()).expect("closed in time");
    }
    wait_for_keys(1).await;
}

/// [HT-21]
#[tokio::test]
#[ignore = "needs curl"]
async fn unclean_paths_are_redirected() {
    require!("curl");
    let member = FIXTURE.start(Product::Holdfast).await;
    let check = |path: &str, expected: Option<&str>| {
        let response = curl(&["--path-as-is", &format!("{}{path}", member.url())]);
        assert_eq!(response.header("location"), expected, "{path}");
        assert_eq!(response.status == 307, expected.is_some(), "{path}");
    };
    check("//health?serializable=true", Some("/health?serializable=true"));
    check("/v3//kv/put", Some("/v3/kv/put"));
    check("/a/../.././version", Some("/version"));
    check("//livez//", Some("/livez/"));
    check("//", Some("/"));
    check("//\\host", Some("/%5chost"));
    check("/", None);
    check("/health/", None);

    let url = format!("{}//v3/kv/put", member.url());
    curl(&["--location", "--data", r#"{"key":"YQ==","value":"Yg=="}"#, &url]);
    assert_eq!(member.client().value_of("a").await, Some("b".into()));
}
