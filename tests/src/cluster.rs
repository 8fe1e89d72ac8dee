//! Clusters of real server processes, of one product or mixed.

use std::path::Path;
use std::time::Duration;

use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{
    self as wire, AlarmRequest, HashKvRequest, MemberAddRequest, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, StatusRequest,
};
use tonic::{Code, Status};

use crate::calls::with_token;
use crate::client::Client;
use crate::clocks::Clocks;
use crate::folder::Folder;
use crate::member::{Member, Place, Product, now};
use crate::network::Network;
use crate::proxy::Proxy;

/// On a loaded machine, an election, catching up or a change may take this long.
const SETTLE_SECONDS_MAX: u64 = 60;
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// With these flags, members of both products compare their data at startup and periodically.
pub const CORRUPTION_CHECKS: [&str; 2] = [
    "--experimental-initial-corrupt-check=true",
    "--experimental-corrupt-check-time=1s",
];

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// In the order of their start.
    pub members: Vec<Member>,
    /// The token of a user who may call `Status`, if authentication is enabled; else empty.
    pub token: String,
    /// The flags of all members.
    flags: Vec<String>,
    started: usize,
}

impl Cluster {
    /// Starts a new cluster and waits until every member is ready.
    ///
    /// # Panics
    /// If a member is not ready in time.
    pub async fn start(products: &[Product], flags: &[&str]) -> Cluster {
        Cluster::start_in(products, flags, Surroundings::default()).await
    }

    /// Starts a new cluster with the given options and waits until every member is ready.
    ///
    /// # Panics
    /// If a member is not ready in time.
    pub async fn start_in(
        products: &[Product],
        flags: &[&str],
        surroundings: Surroundings<'_>,
    ) -> Cluster {
        let folders = (0..products.len()).map(|number| surroundings.folder(number));
        let folders: Vec<Folder> = folders.collect();
        let urls: Vec<PeerUrls> = folders
            .iter()
            .enumerate()
            .map(|(number, folder)| surroundings.peer_urls(folder, number))
            .collect();
        let initial: Vec<String> = urls
            .iter()
            .enumerate()
            .map(|(number, urls)| format!("{}={}", name(number), urls.advertise))
            .collect();
        let initial = initial.join(",");
        let flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        let start = |(number, (folder, &product)): (usize, (Folder, &Product))| {
            let own = own_flags(&name(number), &urls[number], &initial, "new", &flags);
            let own: Vec<&str> = own.iter().map(String::as_str).collect();
            let place = surroundings.network.map(|network| Place {
                namespace: network.namespace(number),
                address: network.address(number),
            });
            let clocks = surroundings.clocks;
            let clock = clocks.map_or(Vec::new(), |it| it.environment(number).into());
            let clock = clock.iter().map(|(name, value)| (*name, value.as_str()));
            let environment: Vec<(&str, &str)> = surroundings
                .environment
                .iter()
                .copied()
                .chain(clock)
                .collect();
            Member::spawn_at(product, folder, &own, &environment, place)
        };
        let members = folders.into_iter().zip(products).enumerate();
        let mut cluster = Cluster {
            members: members.map(start).collect(),
            token: String::new(),
            flags,
            started: products.len(),
        };
        cluster.wait_until_ready().await;
        cluster
    }

    /// Waits until every member serves linearizable reads.
    ///
    /// # Panics
    /// If a member does not in time.
    pub async fn wait_until_ready(&mut self) {
        for member in &mut self.members {
            member.wait_until_ready().await;
        }
    }

    /// Adds a learner, promotes it once it has caught up, and waits until it is ready.
    pub async fn join(&mut self, product: Product) {
        let (mut member, id) = self.join_as_learner(product).await;
        promote(&self.leader().await.client(), id).await;
        member.wait_until_ready().await;
        self.members.push(member);
    }

    /// Starts one more member as a learner, without waiting for it. Returns the member and its id.
    pub async fn join_as_learner(&mut self, product: Product) -> (Member, u64) {
        let folder = Folder::new();
        let urls = Surroundings::default().peer_urls(&folder, self.members.len());
        let client = self.leader().await.client();
        let (id, own) = self.enlist(&client, &urls).await;
        let own: Vec<&str> = own.iter().map(String::as_str).collect();
        (Member::spawn(product, folder, &own), id)
    }

    /// Replaces a member: removes it from the cluster, stops it, and starts a learner with a new name and an empty
    /// directory in its place, which is then promoted.
    pub async fn replace(&mut self, place: usize, surroundings: Surroundings<'_>) {
        let old = self.members[place].client().status().await;
        let id = old.header.expect("a header").member_id;
        let others = (place + 1) % self.members.len();
        let client = self.members[others].client();
        let remove = MemberRemoveRequest { id };
        retry(
            async || match client.cluster.clone().member_remove(remove).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(status) if status.code() == Code::NotFound => Ok(()),
                removed => removed.map(drop),
            },
        )
        .await;
        self.members[place].end_at_once();
        let folder = Folder::new();
        let urls = surroundings.peer_urls(&folder, place);
        let (id, own) = self.enlist(&client, &urls).await;
        self.members[place].begin_anew(folder, own);
        promote(&client, id).await;
        self.members[place].wait_until_ready().await;
    }

    /// Adds a learner to the cluster. Returns its id and the flags to start it with.
    async fn enlist(&mut self, client: &Client, urls: &PeerUrls) -> (u64, Vec<String>) {
        let listed = retry(async || add_learner(client, &urls.advertise).await).await;
        let new_name = name(self.started);
        self.started += 1;
        let is_new = |member: &wire::Member| member.peer_urls[0] == urls.advertise;
        let initial = listed.iter().map(|member| {
            let of = if is_new(member) {
                &new_name
            } else {
                &member.name
            };
            format!("{of}={}", member.peer_urls[0])
        });
        let initial = initial.collect::<Vec<_>>().join(",");
        let id = listed
            .iter()
            .find(|member| is_new(member))
            .expect("the new member")
            .id;
        (
            id,
            own_flags(&new_name, urls, &initial, "existing", &self.flags),
        )
    }

    /// The leader.
    ///
    /// # Panics
    /// If there is none in time.
    pub async fn leader(&self) -> &Member {
        let place = self.leader_place().await;
        &self.members[place]
    }

    /// The index of the leader in `members`.
    ///
    /// # Panics
    /// If there is no leader in time.
    pub async fn leader_place(&self) -> usize {
        let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
        loop {
            for (place, member) in self.members.iter().enumerate() {
                let mut maintenance = member.client().maintenance;
                let asked = with_token(StatusRequest {}, &self.token);
                let status = maintenance.status(asked).await;
                if let Ok(status) = status.map(tonic::Response::into_inner)
                    && status
                        .header
                        .as_ref()
                        .is_some_and(|header| header.member_id == status.leader)
                {
                    return place;
                }
            }
            assert!(now() < deadline, "there is no leader");
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Waits until all members have the same history, and returns its hash.
    ///
    /// # Panics
    /// If the hashes differ, or the members do not reach the same revision in time.
    pub async fn same_hash(&self) -> u32 {
        let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
        loop {
            let mut hashes = Vec::new();
            for member in &self.members {
                let mut maintenance = member.client().maintenance.clone();
                let answer = maintenance.hash_kv(HashKvRequest { revision: 0 }).await;
                let answer = answer.expect("a hash").into_inner();
                let revision = answer.header.as_ref().expect("a header").revision;
                hashes.push((revision, answer.compact_revision, answer.hash));
            }
            let first = hashes[0];
            if hashes
                .iter()
                .all(|hash| hash.0 == first.0 && hash.1 == first.1)
            {
                assert!(
                    hashes.iter().all(|hash| *hash == first),
                    "the members differ: (revision, compacted, hash) {hashes:?}"
                );
                return first.2;
            }
            assert!(now() < deadline, "the members do not catch up: {hashes:?}");
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Checks that the [`CORRUPTION_CHECKS`] have raised no alarm.
    pub async fn no_alarm(&self) {
        let request = AlarmRequest {
            action: AlarmAction::Get.into(),
            ..AlarmRequest::default()
        };
        let mut maintenance = self.members[0].client().maintenance;
        let answer = maintenance.alarm(request).await.expect("an answer");
        let alarms = answer.into_inner().alarms;
        assert!(alarms.is_empty(), "{alarms:?}");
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
pub struct Surroundings<'n> {
    /// Runs each member on its own host in this network, instead of on the test's host.
    pub network: Option<&'n Network>,
    /// Members use `https` peer URLs; their flags name the certificates.
    pub https: bool,
    /// Additional environment variables.
    pub environment: &'n [(&'n str, &'n str)],
    /// The proxy that carries all traffic between members; needs `network`.
    pub proxy: Option<&'n Proxy>,
    /// The data directory of one member, by its index.
    pub data: Option<(usize, &'n Path)>,
    /// A wall clock for each member, instead of the machine's.
    pub clocks: Option<&'n Clocks>,
}

/// The peer URLs of a member.
struct PeerUrls {
    listen: String,
    /// The URL for the other members.
    advertise: String,
}

impl Surroundings<'_> {
    fn folder(&self, number: usize) -> Folder {
        match self.data {
            Some((of, data)) if of == number => Folder::with_data_at(data.to_owned()),
            _ => Folder::new(),
        }
    }

    fn peer_urls(&self, folder: &Folder, host: usize) -> PeerUrls {
        let scheme = if self.https { "https" } else { "http" };
        let address = self.network.map(|network| network.address(host));
        let mut endpoint = folder.peer_endpoint();
        if let Some(address) = &address {
            endpoint = endpoint.replace("127.0.0.1", address);
        }
        let way = match (self.proxy, address) {
            (Some(proxy), Some(address)) => proxy.way_to(&address, &endpoint),
            _ => endpoint.clone(),
        };
        PeerUrls {
            listen: format!("{scheme}://{endpoint}"),
            advertise: format!("{scheme}://{way}"),
        }
    }
}

fn own_flags(
    name: &str,
    urls: &PeerUrls,
    initial: &str,
    state: &str,
    common: &[String],
) -> Vec<String> {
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
    let mut cluster = client.cluster.clone();
    let listed = cluster.member_list(MemberListRequest { linearizable: true });
    let listed = listed.await?.into_inner().members;
    // An earlier attempt may have succeeded, but its response was lost.
    if listed.iter().any(|member| member.peer_urls[0] == url) {
        return Ok(listed);
    }
    let request = MemberAddRequest {
        peer_urls: vec![url.to_owned()],
        is_learner: true,
    };
    Ok(cluster.member_add(request).await?.into_inner().members)
}

/// Promotes a learner as soon as it has caught up.
async fn promote(client: &Client, id: u64) {
    let request = MemberPromoteRequest { id };
    retry(
        async || match client.cluster.clone().member_promote(request).await {
            // An earlier attempt succeeded, but its response was lost.
            Err(status)
                if status
                    .message()
                    .ends_with("can only promote a learner member") =>
            {
                Ok(())
            }
            promoted => promoted.map(drop),
        },
    )
    .await;
}

/// Repeats a call until it succeeds.
///
/// # Panics
/// If it does not in time.
pub async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let deadline = now() + Duration::from_secs(SETTLE_SECONDS_MAX);
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(status) => assert!(now() < deadline, "still failing: {status}"),
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Like [`retry`], for calls that delete something. `NotFound` counts as success, because an earlier attempt may have
/// succeeded although its response was lost.
///
/// # Panics
/// If the call does not succeed in time.
pub async fn retry_end<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) {
    retry(async || match call().await {
        Err(status) if status.code() == Code::NotFound => Ok(()),
        ended => ended.map(drop),
    })
    .await;
}
