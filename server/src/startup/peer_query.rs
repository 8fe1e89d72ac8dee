//! Queries of a starting member: to other members over HTTP, and to DNS.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;
use tokio::runtime::Runtime;

use crate::config::identity::ClusterId;
use crate::config::{Discovery, ListenTls};
use crate::peer::{CLUSTER_ID, PeerClient};
use crate::startup::bootstrap::{ClusterQuerier, DiscoveryService, QueryError, RemoteMembers, SrvRecord};
use crate::startup::discovery_client::DiscoveryClient;
use crate::startup::v2_keys;

/// Timeout for version queries; a running member answers immediately.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to resolve a member's name, as in etcd. Retries are needed because the names of members that
/// start together may only appear in DNS during startup.
const RESOLVE_TRIES: usize = 30;
const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// Sends the queries over the network. Its methods block, so they must not be called on a runtime's thread.
pub(crate) struct NetworkQuerier {
    tls: Option<ListenTls>,
    runtime: Runtime,
}

impl NetworkQuerier {
    /// Creates a querier that uses the settings `tls` for https URLs.
    ///
    /// # Errors
    /// If the system has no resources for a runtime.
    pub(crate) fn new(tls: Option<ListenTls>) -> std::io::Result<NetworkQuerier> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(NetworkQuerier { tls, runtime })
    }

    fn get(&self, url: &str, path: &str, timeout: Duration) -> Result<PeerReply, QueryError> {
        let client = PeerClient::new(self.tls.clone(), timeout);
        let result = self.runtime.block_on(client.get(url, path, timeout));
        let failed = |reason: String| query_error(format!("{url}{path}"), reason);
        let (head, body) = result.map_err(failed)?.into_parts();
        if !head.status.is_success() {
            return Err(failed(format!("the member returned {}", head.status)));
        }
        let cluster = head.headers.get(CLUSTER_ID).and_then(|value| value.to_str().ok());
        Ok(PeerReply {
            cluster: cluster.map(str::to_owned),
            body,
        })
    }
}

impl ClusterQuerier for NetworkQuerier {
    fn discovery_service(&self, discovery: &Discovery) -> Box<dyn DiscoveryService + '_> {
        Box::new(DiscoveryClient::new(discovery.clone(), &self.runtime))
    }

    fn members(&self, url: &str, timeout: Duration) -> Result<RemoteMembers, QueryError> {
        let response = self.get(url, "/members", timeout)?;
        let failed = |reason: String| query_error(format!("{url}/members"), reason);
        let cluster = response.cluster.as_deref().unwrap_or_default();
        let cluster =
            u64::from_str_radix(cluster, 16).map_err(|_| failed(format!("invalid cluster id {cluster:?}")))?;
        let members = serde_json::from_slice(&response.body);
        Ok(RemoteMembers {
            cluster: ClusterId(cluster),
            members: members.map_err(|error| failed(error.to_string()))?,
        })
    }

    fn cluster_version(&self, url: &str) -> Result<String, QueryError> {
        #[derive(serde::Deserialize)]
        struct Versions {
            #[serde(default)]
            etcdcluster: String,
        }
        let response = self.get(url, "/version", VERSION_TIMEOUT)?;
        match serde_json::from_slice::<Versions>(&response.body) {
            Ok(versions) => Ok(versions.etcdcluster),
            Err(error) => Err(query_error(format!("{url}/version"), error)),
        }
    }

    fn downgrade_enabled(&self, url: &str) -> Result<bool, QueryError> {
        let response = self.get(url, "/downgrade/enabled", VERSION_TIMEOUT)?;
        Ok(response.body.trim_ascii() == b"true")
    }

    fn has_v2_consent(&self, url: &str, cluster: ClusterId) -> Result<bool, QueryError> {
        let response = self.get(url, v2_keys::CONSENT_ROUTE, VERSION_TIMEOUT)?;
        Ok(response.cluster == Some(format!("{:x}", cluster.0)) && response.body == "true")
    }

    fn addresses(&self, host: &str, port: u16) -> Result<Vec<SocketAddr>, QueryError> {
        let resolving = async {
            let mut tries = 0;
            loop {
                tries += 1;
                match dialer::lookup(host, port).await {
                    Ok(addresses) => return Ok(addresses),
                    Err(error) if tries == RESOLVE_TRIES => return Err(error),
                    Err(error) => {
                        tracing::warn!(host, %error, "cannot resolve the name of a member yet");
                        tokio::time::sleep(RESOLVE_PAUSE).await;
                    }
                }
            }
        };
        let resolved = self.runtime.block_on(resolving);
        resolved.map_err(|error| query_error(host, error))
    }

    fn srv(&self, name: &str) -> Result<Vec<SrvRecord>, QueryError> {
        let lookup_future = async {
            let resolver = TokioResolver::builder_tokio()?.build()?;
            // The trailing dot disables search domains.
            let lookup = resolver.srv_lookup(format!("{name}.")).await?;
            let records = lookup.answers().iter().filter_map(|record| {
                let RData::SRV(srv) = &record.data else {
                    return None;
                };
                let target = srv.target.to_utf8();
                Some(SrvRecord {
                    priority: srv.priority,
                    host: target.trim_end_matches('.').to_owned(),
                    port: srv.port,
                })
            });
            Ok::<_, hickory_resolver::net::NetError>(records.collect())
        };
        let records = self.runtime.block_on(lookup_future);
        records.map_err(|error| query_error(name, error))
    }
}

fn query_error(target: impl Display, reason: impl Display) -> QueryError {
    QueryError {
        target: target.to_string(),
        reason: reason.to_string(),
    }
}

struct PeerReply {
    /// The cluster id in the header.
    cluster: Option<String>,
    body: Bytes,
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    /// Serves one request with `response`; returns the URL, and a thread that returns the request line.
    fn serve_once(response: &'static str) -> (String, std::thread::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server_thread = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0; 1];
                stream.read_exact(&mut byte).unwrap();
                request.push(byte[0]);
            }
            stream.write_all(response.as_bytes()).unwrap();
            let request = String::from_utf8(request).unwrap();
            request.lines().next().unwrap_or_default().to_owned()
        });
        (url, server_thread)
    }

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[test]
    fn parses_etcd_member_and_version_responses() {
        let querier = NetworkQuerier::new(None).unwrap();
        let (url, server_thread) = serve_once(
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nX-Etcd-Cluster-Id: cdf818194e3a8c32\r\n\
             Connection: close\r\n\r\n\
             [{\"id\":17163953333949424206,\"peerURLs\":[\"http://127.0.0.1:2380\"],\"name\":\"n2\",\
             \"clientURLs\":[\"http://127.0.0.1:2379\"]},{\"id\":7,\"peerURLs\":[\"http://a:1\"],\
             \"isLearner\":true}]\n",
        );
        let remote = querier.members(&url, TIMEOUT).unwrap();
        assert_eq!(server_thread.join().unwrap(), "GET /members HTTP/1.1");
        assert_eq!(remote.cluster, ClusterId(0xcdf8_1819_4e3a_8c32));
        assert_eq!(remote.members[0].id.0, 17_163_953_333_949_424_206);
        assert!(remote.members[1].learner);

        let (url, _) = serve_once(
            "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n\
             {\"etcdserver\":\"3.5.30\",\"etcdcluster\":\"3.5.0\"}\n",
        );
        assert_eq!(querier.cluster_version(&url).unwrap(), "3.5.0");
        let (url, _) = serve_once("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue");
        assert!(querier.downgrade_enabled(&url).unwrap());
    }

    #[test]
    fn query_errors_include_the_url() {
        let querier = NetworkQuerier::new(None).unwrap();
        let check = |response: &'static str, expected: &str| {
            let (url, _) = serve_once(response);
            let error = querier.members(&url, TIMEOUT).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{url}/members: ")), "{error}");
            assert!(error.contains(expected), "{error}");
        };
        check("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n", "404");
        check("no HTTP\r\n\r\n", "");
        check(
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n[]",
            "invalid cluster id \"\"",
        );
        check(
            "HTTP/1.1 200 OK\r\nX-Etcd-Cluster-ID: 1\r\nContent-Length: 2\r\n\r\n{}",
            "invalid type",
        );

        // Query a server that does not answer, and a server that does not exist.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let error = querier.members(&url, Duration::from_millis(50)).unwrap_err();
        assert!(error.reason.starts_with("no answer within"), "{error}");
        drop(silent);
        querier.members(&url, TIMEOUT).unwrap_err();
        querier.members("unix://a", TIMEOUT).unwrap_err();
        let error = querier.members("https://127.0.0.1:1", TIMEOUT).unwrap_err();
        assert!(!error.reason.is_empty());
    }

    #[test]
    fn ip_addresses_resolve_without_dns() {
        let querier = NetworkQuerier::new(None).unwrap();
        let found = querier.addresses("127.0.0.1", 80).unwrap();
        assert_eq!(found, ["127.0.0.1:80".parse().unwrap()]);
        let found = querier.addresses("::1", 80).unwrap();
        assert_eq!(found, ["[::1]:80".parse().unwrap()]);
    }
}
