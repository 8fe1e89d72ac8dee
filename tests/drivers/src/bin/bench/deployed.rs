//! Loads on what `provision deploy` sets up: three members with mutual TLS, first without authentication and then with
//! it.

use std::time::Duration;

use holdfast_tests::cluster::{Cluster, ClusterOptions};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::requests;
use proto::authpb::Permission;
use proto::authpb::permission::Type;
use proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use tokio::task::JoinSet;

use self::Target::{All, Follower, Followers, Leader};
use crate::calls::Call;
use crate::connection::ServerAddress;
use crate::measurement::{self, Measurement};
use crate::prefixes::{self, WatchLayout};
use crate::tls::{Certificates, USER};
use crate::{CONNECTIONS_MAX, Options, PLAINTEXT, chart, products, verify_writes};

/// The members that callers connect to.
#[derive(Clone, Copy)]
enum Target {
    Leader,
    Follower,
    Followers,
    All,
}

#[derive(Clone, Copy)]
enum Work {
    Calls(Call),
    WatchedPuts,
}

/// A name, the calls in flight, and where they go.
type Load = (&'static str, usize, Target, Work);

const PUT: Work = Work::Calls(Call::Put { bytes: 256 });
const PUT_1_KIB: Work = Work::Calls(Call::Put { bytes: 1024 });
const GET: Work = Work::Calls(Call::Get);

/// The loads of the chart, which also run with authentication.
const MAIN_LOADS: [Load; 8] = [
    ("put, 64 in flight", 64, All, PUT),
    ("update (get, txn), 64", 64, All, Work::Calls(Call::Update)),
    ("linearizable get, 64", 64, All, GET),
    ("80 % gets, 20 % puts, 64", 64, All, Work::Calls(Call::Mixed)),
    ("puts to 200 watched prefixes, 64", 64, All, Work::WatchedPuts),
    ("renewal of a lease, 64", 64, All, Work::Calls(Call::Renew)),
    ("put, one client", 1, Follower, PUT),
    ("linearizable get, one client", 1, Follower, GET),
];

const OTHER_LOADS: [Load; 6] = [
    ("put, four clients", 4, Followers, PUT),
    ("put 1 KiB, 512", 512, All, PUT_1_KIB),
    ("put 1 KiB, 1000", 1000, All, PUT_1_KIB),
    ("get, leader, 64", 64, Leader, GET),
    ("get, followers, 64", 64, Followers, GET),
    ("serializable get, 64", 64, All, Work::Calls(Call::SerializableGet)),
];

const PLAIN_TITLE: &str = "3 members";
const AUTH_TITLE: &str = "3 members, authenticated";
const MEMORY_NAME: &str = "3 members: memory at an equal rate";
/// In each interval, a member gets a put of 1 KiB and four gets: 600 puts and 2,400 gets a second in all.
const STEADY_INTERVAL: Duration = Duration::from_millis(5);
const STEADY_INTERVALS: usize = 6_000;

/// Three members.
pub(crate) struct Deployment {
    pub(crate) cluster: Cluster,
    /// The listener of each member to which the loads go.
    pub(crate) addresses: Vec<ServerAddress>,
}

/// Measures both products, in alternation.
pub(crate) async fn run(options: &Options) {
    let selected = |title: &str, loads: &[Load]| -> Vec<Load> {
        let is_selected = |load: &&Load| format!("{title}: {}", load.0).contains(&options.only);
        loads.iter().filter(is_selected).copied().collect()
    };
    let plain = selected(PLAIN_TITLE, &[&MAIN_LOADS[..], &OTHER_LOADS].concat());
    let authenticated = selected(AUTH_TITLE, &MAIN_LOADS);
    let has_memory = MEMORY_NAME.contains(&options.only);
    if plain.is_empty() && authenticated.is_empty() && !has_memory {
        return;
    }
    let certificates = Certificates::generate();
    let mut both = Vec::new();
    for product in products() {
        both.push(Deployment::start_prepared(product, &certificates).await);
    }
    if has_memory {
        compare_memory(&both).await;
    }
    let mut ratios = compare(PLAIN_TITLE, &plain, &both, options).await;
    for deployment in &mut both {
        deployment.enable_authentication().await;
    }
    let with_authentication = compare(AUTH_TITLE, &authenticated, &both, options).await;
    if let Some(path) = &options.chart {
        ratios.retain(|(name, _)| MAIN_LOADS.iter().any(|load| load.0 == *name));
        let chart = chart::render(&ratios, &with_authentication);
        std::fs::write(path, chart).expect("the chart can be written");
    }
}

/// Runs each load once, without measuring it.
pub(crate) async fn run_pgo_training(seconds: u64) {
    let certificates = Certificates::generate();
    let mut deployment = Deployment::start_prepared(Product::subject(), &certificates).await;
    deployment.enable_authentication().await;
    for load in MAIN_LOADS.into_iter().chain(OTHER_LOADS) {
        deployment.measure(load, seconds, &mut Measurement::default()).await;
    }
    deployment.stop();
}

/// Prints a table, and returns the ratio of CPU times for each load.
async fn compare(title: &str, loads: &[Load], both: &[Deployment], options: &Options) -> Vec<(&'static str, f64)> {
    if !loads.is_empty() {
        measurement::print_header(title);
    }
    let mut ratios = Vec::new();
    for load in loads {
        let mut measured = [Measurement::default(), Measurement::default()];
        for round in 0..options.rounds {
            for turn in 0..both.len() {
                let which = (turn + round) % both.len();
                both[which].measure(*load, options.seconds, &mut measured[which]).await;
            }
        }
        ratios.push((load.0, measurement::print_load(load.0, &mut measured)));
    }
    ratios
}

/// Sends both clusters the same requests at the same time, so that they hold the same data.
#[expect(clippy::print_stdout, reason = "a program that reports figures")]
async fn compare_memory(both: &[Deployment]) {
    let clients: Vec<_> = both
        .iter()
        .flat_map(|it| &it.cluster.members)
        .map(Member::client)
        .collect();
    let (mut ticks, mut calls) = (tokio::time::interval(STEADY_INTERVAL), JoinSet::new());
    for number in 0..STEADY_INTERVALS {
        ticks.tick().await;
        for client in clients.clone() {
            calls.spawn(async move {
                let key = format!("steady/{}", number % 1000);
                client.put(key.clone(), vec![b'v'; 1024]).await.expect("a put");
                for _ in 0..4 {
                    client.range(requests::get(key.clone())).await.expect("a get");
                }
            });
        }
    }
    calls.join_all().await;
    println!("\n| a member after 30 s of 600 puts and 2,400 gets a second | Holdfast | etcd 3.7 |\n|---|--:|--:|");
    for (name, bytes) in [
        ("heap", Member::anonymous_bytes as fn(&Member) -> u64),
        ("resident, with mapped files", Member::resident_bytes),
    ] {
        let largest = |it: &Deployment| it.cluster.members.iter().map(bytes).max().unwrap_or(0) >> 20;
        println!("| {name} | {} MiB | {} MiB |", largest(&both[0]), largest(&both[1]));
    }
}

impl Deployment {
    const FLAGS: [&str; 3] = [
        "--quota-backend-bytes=8589934592",
        "--log-level=warn",
        "--auth-token-ttl=86400",
    ];

    /// Starts the members with mutual TLS.
    pub(crate) async fn start(product: Product, certificates: &Certificates) -> Deployment {
        let peer_flags = certificates.flags("peer-");
        let flags = [&Self::FLAGS[..], &peer_flags.each_ref().map(String::as_str)].concat();
        let options = ClusterOptions {
            https: true,
            ..ClusterOptions::default()
        };
        let mut cluster = PLAINTEXT.cluster_in(&[product; 3], &flags, options).await;
        let mut addresses = Vec::new();
        for member in &mut cluster.members {
            addresses.push(certificates.add_listener(member));
            member.wait_until_ready().await;
        }
        Deployment { cluster, addresses }
    }

    pub(crate) async fn start_without_tls(product: Product) -> Deployment {
        let options = ClusterOptions::default();
        let cluster = PLAINTEXT.cluster_in(&[product; 3], &Self::FLAGS, options).await;
        let addresses = cluster.members.iter().map(Member::endpoint).map(ServerAddress::Plain);
        Deployment {
            addresses: addresses.collect(),
            cluster,
        }
    }

    /// Stops the members cleanly. An instrumented server writes its PGO profile only then.
    pub(crate) fn stop(self) {
        for member in self.cluster.members {
            member.stop();
        }
    }

    /// Also writes the keys that the loads read.
    async fn start_prepared(product: Product, certificates: &Certificates) -> Deployment {
        let deployment = Deployment::start(product, certificates).await;
        Call::prepare(&deployment.cluster.leader().await.client()).await;
        deployment
    }

    /// The loads then run as a user whom the certificate names, and whose role permits a range of keys.
    async fn enable_authentication(&mut self) {
        let mut auth = self.cluster.leader().await.client().auth;
        for name in ["root", USER] {
            let user = AuthUserAddRequest {
                name: name.into(),
                password: name.into(),
                ..Default::default()
            };
            auth.user_add(user).await.expect("a user");
            auth.role_add(AuthRoleAddRequest { name: name.into() })
                .await
                .expect("a role");
            let grant = AuthUserGrantRoleRequest {
                user: name.into(),
                role: name.into(),
            };
            auth.user_grant_role(grant).await.expect("granted");
        }
        let perm = Some(Permission {
            perm_type: Type::Readwrite.into(),
            key: "a".into(),
            range_end: "z".into(),
        });
        let grant = AuthRoleGrantPermissionRequest {
            name: USER.into(),
            perm,
        };
        auth.role_grant_permission(grant).await.expect("granted");
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let login = AuthenticateRequest {
            name: "root".into(),
            password: "root".into(),
        };
        self.cluster.token = auth.authenticate(login).await.expect("a token").into_inner().token;
    }

    async fn measure(&self, (_, in_flight, target, work): Load, seconds: u64, measured: &mut Measurement) {
        let members = &self.cluster.members;
        let leader = self.cluster.leader_index().await;
        let follower = (leader + 1) % members.len();
        let targets = self.addresses.iter().enumerate().filter(|(index, _)| match target {
            Leader => *index == leader,
            Follower => *index == follower,
            Followers => *index != leader,
            All => true,
        });
        let per_member = (in_flight / targets.clone().count()).min(CONNECTIONS_MAX);
        let connections = |(_, address): (_, &ServerAddress)| vec![address.clone(); per_member];
        let addresses: Vec<_> = targets.flat_map(connections).collect();
        let mut written = Vec::new();
        let load = async |end| match work {
            Work::Calls(call) => call.repeat(&addresses, in_flight, end, &mut written),
            Work::WatchedPuts => prefixes::run(&addresses, in_flight, WatchLayout::ONE_PREFIX_EACH, end),
        };
        measured.add(members, seconds, load).await;
        verify_writes::check(&members[follower].client(), &self.cluster.token, written).await;
    }
}
