//! Clusters of real server processes, of one product or mixed.

use std::path::{Path, PathBuf};
use std::time::Duration;

use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    self as wire, AlarmRequest, HashKvRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest,
    MoveLeaderRequest, StatusRequest,
};
use tonic::{Code, Status};

use crate::client::Client;
use crate::clocks::FakeClocks;
use crate::fixture::Security;
use crate::member::{Member, NetworkHost, Product, now};
use crate::member_dir::MemberDir;
use crate::network::Network;
use crate::proxy::Proxy;
use crate::requests::with_token;

/// On a loaded machine, an election, catching up or a change may take this long.
const SETTLE_SECONDS_MAX: u64 = 120;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// With these flags, members of both products compare their data at startup and periodically.
pub const CORRUPTION_CHECKS: [&str; 3] = [
    "--scrub-interval=1s",
    "--experimental-initial-corrupt-check=true",
    "--experimental-corrupt-check-time=1s",
];

/// Flags that keep the log short, so that a lagging member soon needs a raft snapshot.
pub const SMALL_LOG: [&str; 4] = [
    "--snapshot-count",
    "50",
    "--experimental-snapshot-catchup-entries",
    "10",
];

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The members, in the order in which they were started.
    pub members: Vec<Member>,
    /// The token of a user who may call `Status`, if authentication is enabled; else empty.
    pub token: String,
    /// The flags of all members.
    flags: Vec<String>,
    security: Security,
    started: usize,
}

impl Cluster {
    pub(crate) async fn start(
        security: Security,
        products: &[Product],
        flags: &[&str],
        options: ClusterOptions<'_>,
    ) -> Cluster {
        let dirs: Vec<MemberDir> = (0..products.len()).map(|number| options.dir(number)).collect();
        let urls: Vec<PeerUrls> = dirs
            .iter()
            .enumerate()
            .map(|(number, dir)| options.peer_urls(security, dir, number))
            .collect();
        let initial: Vec<String> = urls
            .iter()
            .enumerate()
            .map(|(number, urls)| format!("{}={}", name(number), urls.advertise))
            .collect();
        let initial = initial.join(",");
        let flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        let start = |(number, (dir, &product)): (usize, (MemberDir, &Product))| {
            let own = member_flags(&name(number), &urls[number], &initial, "new", &flags);
            let mut member = Member::new(product, dir, security, &own);
            member.network_host = options.network.map(|network| NetworkHost {
                namespace: network.namespace(number),
                address: network.address(number),
            });
            member.program = options.program.map(Path::to_owned);
            member.add_environment(options.environment);
            if let Some(clocks) = options.clocks {
                member.add_environment(&clocks.environment(number));
            }
            member.launch();
            member
        };
        let members = dirs.into_iter().zip(products).enumerate();
        let mut cluster = Cluster {
            members: members.map(start).collect(),
            token: String::new(),
            flags,
            security,
            started: products.len(),
        };
        cluster.wait_until_ready().await;
        // The second round of linearizable reads also waits until each member enforces authentication.
        cluster.members[0].enable_auth_when_ready();
        cluster.wait_until_ready().await;
        cluster
    }

    /// Waits until every member serves linearizable reads.
    ///
    /// # Panics
    /// If a member is not ready in time.
    pub async fn wait_until_ready(&mut self) {
        for member in &mut self.members {
            member.wait_until_ready().await;
        }
    }

    /// Adds a learner, promotes it once it has caught up, and waits until it is ready.
    pub async fn join(&mut self, product: Product) {
        let (mut member, id) = self.join_as_learner(product).await;
        self.promote(id).await;
        member.wait_until_ready().await;
        self.members.push(member);
    }

    /// Starts one more member as a learner, without waiting for it. Returns the member and its id.
    pub async fn join_as_learner(&mut self, product: Product) -> (Member, u64) {
        let dir = MemberDir::new();
        let urls = ClusterOptions::default().peer_urls(self.security, &dir, self.members.len());
        let client = self.leader().await.client();
        let (id, own) = self.register_learner(&client, &urls).await;
        let mut member = Member::new(product, dir, self.security, &own);
        member.launch();
        (member, id)
    }

    /// Replaces a member: removes it from the cluster, stops it, and starts a learner with a new name and an empty
    /// directory in its place, which is then promoted.
    pub async fn replace(&mut self, index: usize, options: ClusterOptions<'_>) {
        let id = self.members[index].id().await;
        let others = (index + 1) % self.members.len();
        let client = self.members[others].client();
        let remove = MemberRemoveRequest { id };
        retry_delete(async || client.cluster.clone().member_remove(remove).await).await;
        self.members[index].kill_process();
        let dir = MemberDir::new();
        let urls = options.peer_urls(self.security, &dir, index);
        let (id, own) = self.register_learner(&client, &urls).await;
        self.members[index].restart_with(dir, own);
        self.promote(id).await;
        self.members[index].wait_until_ready().await;
    }

    /// Adds a learner to the cluster. Returns its id and the flags to start it with.
    async fn register_learner(&mut self, client: &Client, urls: &PeerUrls) -> (u64, Vec<String>) {
        let listed = retry(async || add_learner(client, &urls.advertise).await).await;
        let new_name = name(self.started);
        self.started += 1;
        let is_new = |member: &wire::Member| member.peer_urls[0] == urls.advertise;
        let initial = listed
            .iter()
            .map(|member| {
                let of = if is_new(member) { &new_name } else { &member.name };
                format!("{of}={}", member.peer_urls[0])
            })
            .collect::<Vec<_>>()
            .join(",");
        let id = listed.iter().find(|member| is_new(member)).expect("the new member").id;
        (id, member_flags(&new_name, urls, &initial, "existing", &self.flags))
    }

    /// Promotes a learner as soon as it has caught up. The request goes to the leader, because etcd cannot
    /// authenticate a forwarded promotion by the client's certificate.
    pub async fn promote(&self, id: u64) {
        retry(async || {
            let mut leader = self.leader().await.client().cluster;
            match leader.member_promote(MemberPromoteRequest { id }).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(status) if status.message().ends_with("can only promote a learner member") => Ok(()),
                promoted => promoted.map(drop),
            }
        })
        .await;
    }

    /// The leader.
    ///
    /// # Panics
    /// If no leader is elected in time.
    pub async fn leader(&self) -> &Member {
        let index = self.leader_index().await;
        &self.members[index]
    }

    /// The index of the leader in `members`.
    ///
    /// # Panics
    /// If there is no leader in time.
    pub async fn leader_index(&self) -> usize {
        let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
        loop {
            for (index, member) in self.members.iter().enumerate() {
                let mut maintenance = member.client().maintenance;
                let request = with_token(StatusRequest {}, &self.token);
                let status = maintenance.status(request).await;
                if let Ok(status) = status.map(tonic::Response::into_inner)
                    && status
                        .header
                        .as_ref()
                        .is_some_and(|header| header.member_id == status.leader)
                {
                    return index;
                }
            }
            assert!(now() < deadline, "there is no leader");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Transfers leadership to the member at `index`.
    ///
    /// # Panics
    /// If the transfer keeps failing.
    pub async fn make_leader(&self, index: usize) {
        let target_id = self.members[index].id().await;
        retry(async || {
            let mut leader = self.leader().await.client().maintenance;
            leader.move_leader(MoveLeaderRequest { target_id }).await
        })
        .await;
    }

    /// Waits until all members have the same history, and returns its hash.
    ///
    /// # Panics
    /// If the hashes differ, or the members do not reach the same revision in time.
    pub async fn wait_for_same_hash(&self) -> u32 {
        let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
        loop {
            let mut hashes = Vec::new();
            for member in &self.members {
                let mut maintenance = member.client().maintenance.clone();
                let response = maintenance
                    .hash_kv(HashKvRequest { revision: 0 })
                    .await
                    .expect("a hash")
                    .into_inner();
                let revision = response.header.as_ref().expect("a header").revision;
                hashes.push((revision, response.compact_revision, response.hash));
            }
            let first = hashes[0];
            if hashes.iter().all(|hash| hash.0 == first.0 && hash.1 == first.1) {
                assert!(
                    hashes.iter().all(|hash| *hash == first),
                    "the members differ: (revision, compacted, hash) {hashes:?}"
                );
                return first.2;
            }
            assert!(now() < deadline, "the members do not catch up: {hashes:?}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that the [`CORRUPTION_CHECKS`] have raised no alarm.
    pub async fn assert_no_alarm(&self) {
        let request = AlarmRequest {
            action: AlarmAction::Get.into(),
            ..AlarmRequest::default()
        };
        let mut maintenance = self.members[0].client().maintenance;
        let response = maintenance.alarm(request).await.expect("an answer");
        let alarms = response.into_inner().alarms;
        assert!(alarms.is_empty(), "{alarms:?}");
        for member in &self.members {
            for report in ["the scrub found damage", "a member that runs etcd differs"] {
                assert!(!member.log().contains(report), "{}: {report}", member.url());
            }
        }
    }

    /// A client of each member.
    pub fn clients(&self) -> Vec<Client> {
        self.members.iter().map(Member::client).collect()
    }
}

fn name(number: usize) -> String {
    format!("n{}", number + 1)
}

/// The environment of the members.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClusterOptions<'n> {
    /// Runs each member on its own host in this network, instead of on the test's host.
    pub network: Option<&'n Network>,
    /// Members of a plaintext fixture use `https` peer URLs; their flags name the certificates.
    pub https: bool,
    /// Additional environment variables.
    pub environment: &'n [(&'n str, &'n str)],
    /// The proxy that carries all traffic between members; needs `network`.
    pub proxy: Option<&'n Proxy>,
    /// The data directories of the first members.
    pub data: &'n [PathBuf],
    /// A wall clock for each member, instead of the machine's.
    pub clocks: Option<&'n FakeClocks>,
    /// An earlier release of the product, which each member runs until [`Member::set_product`].
    pub program: Option<&'n Path>,
}

/// The peer URLs of a member.
struct PeerUrls {
    listen: String,
    /// The URL for the other members.
    advertise: String,
}

impl ClusterOptions<'_> {
    fn dir(&self, number: usize) -> MemberDir {
        self.data
            .get(number)
            .cloned()
            .map_or_else(MemberDir::new, MemberDir::with_data_at)
    }

    fn peer_urls(&self, security: Security, dir: &MemberDir, host: usize) -> PeerUrls {
        let is_https = self.https || security != Security::Plaintext;
        let scheme = if is_https { "https" } else { "http" };
        let address = self.network.map(|network| network.address(host));
        let mut endpoint = dir.peer_endpoint();
        if let Some(address) = &address {
            endpoint = endpoint.replace("127.0.0.1", address);
        }
        let advertised = match (self.proxy, address) {
            (Some(proxy), Some(address)) => proxy.forward_to(&address, &endpoint),
            _ => endpoint.clone(),
        };
        PeerUrls {
            listen: format!("{scheme}://{endpoint}"),
            advertise: format!("{scheme}://{advertised}"),
        }
    }
}

fn member_flags(name: &str, urls: &PeerUrls, initial: &str, state: &str, common: &[String]) -> Vec<String> {
    let own = [
        ("--name", name),
        ("--listen-peer-urls", &urls.listen),
        ("--initial-advertise-peer-urls", &urls.advertise),
        ("--initial-cluster", initial),
        ("--initial-cluster-state", state),
    ];
    own.iter()
        .flat_map(|(flag, value)| [(*flag).to_owned(), (*value).to_owned()])
        .chain(common.iter().cloned())
        .collect()
}

/// Adds a learner at `url`, and returns all members.
async fn add_learner(client: &Client, url: &str) -> Result<Vec<wire::Member>, Status> {
    let listed = client.members().await?;
    // An earlier attempt may have succeeded, but its response was lost.
    if listed.iter().any(|member| member.peer_urls[0] == url) {
        return Ok(listed);
    }
    let request = MemberAddRequest {
        peer_urls: vec![url.to_owned()],
        is_learner: true,
    };
    let added = client.cluster.clone().member_add(request).await?;
    Ok(added.into_inner().members)
}

/// Repeats a call until it succeeds.
///
/// # Panics
/// If the call does not succeed in time.
pub async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
    loop {
        match call().await {
            Ok(response) => return response,
            Err(status) => assert!(now() < deadline, "still failing: {status}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`retry`], for calls that delete something. `NotFound` counts as success, because an earlier attempt may have
/// succeeded although its response was lost.
///
/// # Panics
/// If the call does not succeed in time.
pub async fn retry_delete<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) {
    retry(async || match call().await {
        Err(status) if status.code() == Code::NotFound => Ok(()),
        ended => ended.map(drop),
    })
    .await;
}
