//! The addresses, ports and sockets on which clients and members can reach a server, compared with etcd.

use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::curl::try_curl;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product, both_products};
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::network::Network;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::{Need, require};

use crate::tls::Certificates;

const FIXTURE: Fixture = PRODUCTION
    .single_member("a listener does not depend on other members")
    .plaintext("the tests choose their own URLs");

/// The number of attempts to reach a starting server, which can be slow on a loaded machine.
const START_TRIES_MAX: u32 = 1_200;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// On loopback, a connection succeeds immediately or never.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(5);

/// A server with only the flags of its test. Dropping the value kills it.
struct Server {
    child: Child,
    log: PathBuf,
}

/// The environment of a server.
#[derive(Clone, Copy)]
struct Host<'h> {
    /// The working directory, which contains its data.
    dir: &'h Path,
    /// The network namespace, if it is not that of the test.
    namespace: Option<&'h str>,
    /// Whether `localhost` resolves to IPv6 first, as on Debian.
    prefers_ipv6: bool,
}

impl Host<'_> {
    fn here(dir: &Path) -> Host<'_> {
        Host {
            dir,
            namespace: None,
            prefers_ipv6: false,
        }
    }

    fn command(self, program: impl AsRef<OsStr>) -> Command {
        let mut command = match self.namespace {
            None => Command::new(program),
            Some(namespace) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", namespace]).arg(program);
                command
            }
        };
        command.current_dir(self.dir);
        command
    }

    /// The output of etcdctl, if it succeeds.
    fn etcdctl(self, endpoint: &str, arguments: &[&str]) -> Option<String> {
        let mut command = self.command(etcd_program(EtcdVersion::reference(), "etcdctl"));
        command.env("ETCDCTL_API", "3").arg("--endpoints");
        let output = command
            .arg(endpoint)
            .args(arguments)
            .output()
            .expect("etcdctl can be run");
        let is_success = output.status.success();
        is_success.then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Repeats an etcdctl command until it succeeds, and returns its output.
    fn etcdctl_with_retry(self, endpoint: &str, arguments: &[&str]) -> String {
        for _ in 0..START_TRIES_MAX {
            if let Some(printed) = self.etcdctl(endpoint, arguments) {
                return printed;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        panic!("no response at {endpoint} to {arguments:?}")
    }
}

impl Server {
    fn start(product: Product, name: &str, host: Host<'_>, flags: &[(&str, &str)]) -> Server {
        let log = host.dir.join(format!("{name}.log"));
        let output = fs::File::create(&log).expect("a log can be made");
        let mut command = if host.prefers_ipv6 {
            let hosts = host.dir.join("hosts");
            fs::write(&hosts, "::1 localhost\n127.0.0.1 localhost\n").expect("written");
            let mut command = host.command("unshare");
            let mount = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
            command.args(["--mount", "sh", "-c", mount]).arg(hosts);
            command.arg(product.program());
            command
        } else {
            host.command(product.program())
        };
        command
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={name}.data"));
        for (name, value) in flags {
            command.arg(format!("--{name}={value}"));
        }
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a handle can be copied"))
            .stderr(output);
        Server {
            child: command.spawn().expect("the server can be run"),
            log,
        }
    }
}

impl Drop for Server {
    #[expect(clippy::print_stderr, reason = "the log of a server in a failed test")]
    fn drop(&mut self) {
        // The process may have exited already, so the error is ignored.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("--- {}\n{log}---", self.log.display());
        }
    }
}

fn connects(address: &str) -> bool {
    let address: SocketAddr = address.parse().expect("an address");
    TcpStream::connect_timeout(&address, CONNECT_TIME_MAX).is_ok()
}

/// Waits until one of the addresses accepts connections, and returns all that do.
fn wait_for_open_addresses(addresses: &[String]) -> Vec<String> {
    for _ in 0..START_TRIES_MAX {
        if addresses.iter().any(|address| connects(address)) {
            // The server opens its listeners one after the other, so wait briefly for the remaining ones.
            std::thread::sleep(POLL_INTERVAL);
            let open = addresses.iter().filter(|address| connects(address));
            return open.cloned().collect();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    panic!("no server listens on any of {addresses:?}")
}

#[test]
#[ignore = "needs etcd, root and IPv6"]
fn host_names_and_wildcards_bind_like_etcd() {
    require!(Need::Root, Need::Ipv6, EtcdVersion::reference());
    for host in ["localhost", "0.0.0.0", "[::]", "127.0.0.1", "[::1]"] {
        let served = [Product::subject(), Product::reference()].map(|product| {
            let ports = [free_port(), free_port(), free_port()];
            let [clients, members, metrics] = ports.map(|port| format!("http://{host}:{port}"));
            let advertised = format!("http://127.0.0.1:{}", ports[1]);
            let dir = tempfile::tempdir().expect("a directory can be made");
            let host = Host {
                prefers_ipv6: true,
                ..Host::here(dir.path())
            };
            let server = Server::start(
                product,
                "one",
                host,
                &[
                    ("listen-client-urls", &clients),
                    ("advertise-client-urls", "http://127.0.0.1:1"),
                    ("listen-peer-urls", &members),
                    ("initial-advertise-peer-urls", &advertised),
                    ("initial-cluster", &format!("one={advertised}")),
                    ("listen-metrics-urls", &metrics),
                ],
            );
            let families = ports.map(|port| {
                let addresses = ["127.0.0.1", "[::1]"].map(|ip| format!("{ip}:{port}"));
                let open = wait_for_open_addresses(&addresses);
                addresses.map(|address| open.contains(&address))
            });
            drop(server);
            families
        });
        assert_eq!(served[0], served[1], "{host}: IPv4 and IPv6 of three ports");
    }
}

/// A proxy or template may name both schemes, or the same URL twice.
#[tokio::test]
#[ignore = "needs etcd, curl and openssl"]
async fn one_port_serves_http_and_https() {
    require!(EtcdVersion::reference(), "curl", "openssl");
    let certificates = Certificates::new();
    certificates.issue("server", "ca", "server");
    let authority = certificates.path("ca.crt");
    let [certificate, key] = ["server.crt", "server.key"].map(|name| certificates.path(name));
    for product in both_products() {
        let port = free_port();
        let (plain, secure) = (format!("http://127.0.0.1:{port}"), format!("https://127.0.0.1:{port}"));
        let urls = format!("{plain},{secure},{plain}");
        let mut flags = vec![
            ("listen-client-urls", urls.as_str()),
            ("advertise-client-urls", &urls),
            ("cert-file", &certificate),
            ("key-file", &key),
        ];
        let peers = free_port();
        let [plain_peer, secure_peer] = ["http", "https"].map(|scheme| format!("{scheme}://127.0.0.1:{peers}"));
        let peer_urls = format!("{plain_peer},{secure_peer}");
        if product == Product::Holdfast {
            // etcd does not support this for peer URLs.
            flags.extend([
                ("listen-peer-urls", peer_urls.as_str()),
                ("peer-cert-file", &certificate),
                ("peer-key-file", &key),
            ]);
        } else {
            flags.push(("listen-peer-urls", &plain_peer));
        }
        flags.push(("initial-advertise-peer-urls", &plain_peer));
        let initial = format!("one={plain_peer}");
        flags.push(("initial-cluster", &initial));
        let dir = tempfile::tempdir().expect("a directory can be made");
        let host = Host::here(dir.path());
        let _server = Server::start(product, "one", host, &flags);
        host.etcdctl_with_retry(&plain, &["put", "key", "value"]);
        let read = host.etcdctl(&secure, &["--cacert", &authority, "get", "key"]);
        assert_eq!(read.as_deref(), Some("key\nvalue\n"), "{product:?}");
        let mut pages = vec![&plain, &secure];
        if product == Product::Holdfast {
            pages.extend([&plain_peer, &secure_peer]);
        }
        for url in pages {
            let page = try_curl(&["--cacert", &authority, &format!("{url}/version")]);
            assert_eq!(page.map(|page| page.status), Some(200), "{product:?}: {url}");
        }
    }
}

/// Sends one request on an open connection; returns the status line, the headers and the body.
fn http_get(stream: &mut TcpStream, path: &str) -> std::io::Result<String> {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
    let mut response = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let read = stream.read(&mut chunk)?;
        if read == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        response.extend_from_slice(&chunk[..read]);
        // The body is a JSON object, so a closing brace marks the end of the response.
        if response.ends_with(b"}") {
            return Ok(String::from_utf8_lossy(&response).into_owned());
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_http1_connection_stays_open() {
    const SILENCE: Duration = Duration::from_secs(12);
    let spawn = |product| FIXTURE.spawn(product, MemberDir::new(), &[]);
    let members: Vec<Member> = both_products().into_iter().map(spawn).collect();
    let mut connections = Vec::new();
    for mut member in members {
        member.wait_until_ready().await;
        let mut stream = TcpStream::connect(member.endpoint()).expect("a connection");
        http_get(&mut stream, "/version").expect("a response");
        // This connection starts a request but never completes it.
        let mut slow = TcpStream::connect(member.endpoint()).expect("a connection");
        slow.write_all(b"GET /version HTTP/1.1\r\nHo").expect("written");
        connections.push((member, stream, slow));
    }
    tokio::time::sleep(SILENCE).await;
    for (member, mut stream, mut slow) in connections {
        let response =
            http_get(&mut stream, "/version").unwrap_or_else(|error| panic!("{:?}: {error}", member.product()));
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        if member.product() == Product::Holdfast {
            slow.set_read_timeout(Some(CONNECT_TIME_MAX)).expect("set");
            let mut rest = Vec::new();
            slow.read_to_end(&mut rest)
                .expect("the server closes the connection of an incomplete request");
        }
    }
}

#[test]
#[ignore = "needs etcd"]
fn peers_and_clients_work_over_unix_sockets() {
    require!(EtcdVersion::reference());
    let dir = tempfile::tempdir().expect("a directory can be made");
    let host = Host::here(dir.path());
    let products = [Product::subject(), Product::reference(), Product::subject()];
    // etcd requires a number after the colon, and allows no path in peer URLs.
    let peer_url = |number: usize| format!("unix://peer:{number}");
    let initial: Vec<String> = (0..products.len())
        .map(|number| format!("m{number}={}", peer_url(number)))
        .collect();
    let initial = initial.join(",");
    let _servers: Vec<Server> = products
        .iter()
        .enumerate()
        .map(|(number, product)| {
            let client_url = format!("unix://client:{number}");
            let flags = [
                ("listen-client-urls", client_url.as_str()),
                ("advertise-client-urls", &client_url),
                ("listen-peer-urls", &peer_url(number)),
                ("initial-advertise-peer-urls", &peer_url(number)),
                ("initial-cluster", &initial),
            ];
            Server::start(*product, &format!("m{number}"), host, &flags)
        })
        .collect();
    for number in 0..products.len() {
        let (endpoint, key) = (format!("unix://client:{number}"), format!("key{number}"));
        host.etcdctl_with_retry(&endpoint, &["put", &key, "value"]);
    }
    for number in 0..products.len() {
        let read = host.etcdctl(&format!("unix://client:{number}"), &["get", "--prefix", "key"]);
        let expected = "key0\nvalue\nkey1\nvalue\nkey2\nvalue\n";
        assert_eq!(read.as_deref(), Some(expected), "member {number}");
    }
    let save = host
        .command(Product::Holdfast.program())
        .args(["snapshot", "save", "backup", "--endpoints=unix://client:0"])
        .output()
        .expect("holdfast can be run");
    assert!(save.status.success(), "{save:?}");
}

/// With a default route, a host can determine its own address.
#[test]
#[ignore = "needs etcd"]
fn wildcard_listener_advertises_the_host_address() {
    require!(EtcdVersion::reference());
    let Some(network) = Network::new(1) else {
        return;
    };
    let namespace = network.namespace(0);
    let route = Command::new("ip")
        .args(["-n", &namespace, "route", "add", "default", "via"])
        .arg(network.switch_address())
        .status();
    assert!(route.expect("ip can be run").success());
    let listed = [Product::subject(), Product::reference()].map(|product| {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let host = Host {
            dir: dir.path(),
            namespace: Some(&namespace),
            prefers_ipv6: false,
        };
        let flags = [
            ("listen-client-urls", "http://0.0.0.0:2379"),
            ("advertise-client-urls", "http://localhost:2379"),
            ("listen-peer-urls", "http://0.0.0.0:2380"),
        ];
        let _server = Server::start(product, "one", host, &flags);
        host.etcdctl_with_retry("127.0.0.1:2379", &["member", "list"])
    });
    assert_eq!(listed[0], listed[1]);
    let expected = format!("http://{}:2380", network.address(0));
    assert!(listed[0].contains(&expected), "{}", listed[0]);
}

/// Commands that set up a host's network, and the host's own address. The interface `e0` begins with 10.77.0.1/24.
const HOST_NETWORKS: [(&str, &str); 9] = [
    // A floating address is listed before the host's.
    (
        "ip -4 addr flush dev e0; ip addr add 10.77.0.9/32 dev e0; ip addr add 10.77.0.1/24 dev e0
         ip route add default via 10.77.0.254",
        "10.77.0.1",
    ),
    // Without a default route: a floating address, and a secondary one that is lower.
    (
        "ip -4 addr flush dev e0; ip addr add 10.77.0.2/32 dev e0 label e0:vip; ip addr add 10.77.0.5/24 dev e0
         ip addr add 10.77.0.3/24 dev e0",
        "10.77.0.5",
    ),
    // A routed host.
    (
        "ip -4 addr flush dev e0; ip addr add 169.254.0.2/30 dev e0; ip addr add 10.77.0.1/32 dev lo
         ip route add default via 169.254.0.1 src 10.77.0.1",
        "10.77.0.1",
    ),
    ("ipv6_only; docker_bridge", "[fd77::1]"),
    ("ipv6_only; docker_bridge; ip -6 route del default", "[fd77::1]"),
    ("ipv6_only; ip addr add 169.254.0.2/16 dev e0; ip route add default dev e0", "[fd77::1]"),
    ("ipv6_only; ip addr add fd77::9/128 dev e0 nodad", "[fd77::1]"),
    ("ipv6_only; ip addr add fd77::9/64 dev e0 nodad preferred_lft 0; ip -6 route del default", "[fd77::1]"),
    // The kernel prefers a temporary address.
    (
        "echo 2 >/proc/sys/net/ipv6/conf/e0/use_tempaddr; echo 0 >/proc/sys/net/ipv6/conf/e0/accept_dad
         ipv6_only mngtmpaddr; timeout 10 sh -c 'until ip addr show temporary -tentative | grep -q fd77; do sleep 0.1; done'",
        "[fd77::1]",
    ),
];

#[test]
#[ignore = "needs root and etcd"]
fn advertised_address_is_the_hosts_own() {
    require!(EtcdVersion::reference(), prerequisites::Need::Ipv6);
    let functions = "
        ipv6_only() { ip -4 addr flush dev e0; ip addr add fd77::1/64 dev e0 nodad $1; ip route add default via fd77::fe; }
        docker_bridge() { ip link add docker0 up type bridge; ip link add c0 up master docker0 type veth peer name c1
            ip link set c1 up; ip addr add 172.17.0.1/16 dev docker0; }";
    for (commands, address) in HOST_NETWORKS {
        let Some(network) = Network::new(1) else {
            return;
        };
        let (namespace, dir) = (
            network.namespace(0),
            tempfile::tempdir().expect("a directory can be made"),
        );
        let host = Host {
            dir: dir.path(),
            namespace: Some(&namespace),
            prefers_ipv6: false,
        };
        let setup = Command::new("ip")
            .args(["netns", "exec", &namespace, "sh", "-ec"])
            .arg(format!("{functions}\n{commands}"))
            .status();
        assert!(setup.expect("ip can be run").success(), "{commands}");

        let flags = [
            ("listen-client-urls", "http://0.0.0.0:2379"),
            ("advertise-client-urls", "http://own:2379"),
            ("advertise-address-for", "own"),
        ];
        let _server = Server::start(Product::Holdfast, "one", host, &flags);
        let listed = host.etcdctl_with_retry("127.0.0.1:2379", &["member", "list"]);
        assert!(
            listed.contains(&format!("http://{address}:2379")),
            "{commands}: {listed}"
        );
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn members_bootstrap_through_discovery() {
    require!(EtcdVersion::reference());
    let registry = FIXTURE.start(Product::reference()).await;
    let put = |key: &str, value: &str| {
        let (key, value) = (format!("/_etcd/registry/t/{key}"), value.to_owned());
        let client = registry.client();
        async move { client.put(key, value).await.expect("a put") }
    };
    put("_config/size", "3").await;
    let dir = tempfile::tempdir().expect("a directory can be made");
    let host = Host::here(dir.path());
    let start = |name: &str| {
        let [client, peer] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
        let server = Server::start(
            Product::Holdfast,
            name,
            host,
            &[
                ("listen-client-urls", &format!("http://{client}")),
                ("advertise-client-urls", &format!("http://{client}")),
                ("listen-peer-urls", &format!("http://{peer}")),
                ("initial-advertise-peer-urls", &format!("http://{peer}")),
                ("discovery-token", "t"),
                ("discovery-endpoints", &format!("127.0.0.1:1,{}", registry.url())),
            ],
        );
        (server, client)
    };
    let servers = ["a", "b", "c"].map(start);
    for (_, client) in &servers {
        let listed = host.etcdctl_with_retry(client, &["member", "list"]);
        assert_eq!(listed.lines().count(), 3, "{listed}");
    }
    let (mut late, _) = start("d");
    let status = late.child.wait().expect("an exit status");
    let log = fs::read_to_string(&late.log).expect("a log");
    assert_eq!(status.code(), Some(1), "{log}");
    assert_contains(&log, "cluster is full");
}
