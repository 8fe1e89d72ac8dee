//! The one way in which tests start servers. By default they get the cluster that users run: three members with etcd's
//! default timeouts, mutual TLS for clients and peers, and authentication. Their clients are `root`, by certificate.
//!
//! Each deviation takes a reason. It has no effect; it is there for the reader.

use crate::cluster::{Cluster, ClusterOptions};
use crate::member::{Member, Product};
use crate::member_dir::MemberDir;

/// Three members, mutual TLS and authentication.
pub const PRODUCTION: Fixture = Fixture {
    size: 3,
    security: Security::Authenticated,
};

/// Flags for tests that provoke elections, and therefore tolerate additional ones on a loaded machine.
pub const FAST_ELECTIONS: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];

/// A kind of cluster.
#[derive(Clone, Copy, Debug)]
pub struct Fixture {
    size: usize,
    security: Security,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Security {
    Plaintext,
    MutualTls,
    /// Mutual TLS and authentication.
    Authenticated,
}

impl Fixture {
    /// Another number of members.
    #[must_use]
    pub const fn with_size(self, size: usize, _reason: &str) -> Fixture {
        Fixture { size, ..self }
    }

    /// A cluster of one member.
    #[must_use]
    pub const fn single_member(self, reason: &str) -> Fixture {
        self.with_size(1, reason)
    }

    /// Mutual TLS, but no users. The certificate of [`Member::client`] names no user either.
    #[must_use]
    pub const fn without_auth(self, _reason: &str) -> Fixture {
        Fixture {
            security: Security::MutualTls,
            ..self
        }
    }

    /// Neither TLS nor authentication.
    #[must_use]
    pub const fn plaintext(self, _reason: &str) -> Fixture {
        Fixture {
            security: Security::Plaintext,
            ..self
        }
    }

    /// Starts a new cluster, and returns a follower if it has one. The other members run as long as that value exists.
    pub async fn start(self, product: Product) -> Member {
        self.start_with(product, &[]).await
    }

    /// Like [`Fixture::start`], with additional flags.
    pub async fn start_with(self, product: Product, flags: &[&str]) -> Member {
        if self.size == 1 {
            return self.start_on(product, MemberDir::new(), flags).await;
        }
        let mut cluster = self.cluster(&vec![product; self.size], flags).await;
        let follower = (cluster.leader_index().await + 1) % self.size;
        let mut member = cluster.members.remove(follower);
        member.peers = cluster.members;
        member
    }

    /// Starts a new cluster with one member for each product, and waits until all are ready.
    pub async fn cluster(self, products: &[Product], flags: &[&str]) -> Cluster {
        self.cluster_in(products, flags, ClusterOptions::default()).await
    }

    /// Like [`Fixture::cluster`], with options.
    ///
    /// # Panics
    /// If the fixture has another size.
    pub async fn cluster_in(self, products: &[Product], flags: &[&str], options: ClusterOptions<'_>) -> Cluster {
        assert_eq!(products.len(), self.size, "use `with_size`");
        Box::pin(Cluster::start(self.security, products, flags, options)).await
    }

    /// Starts one member on a data directory, and waits until it is ready.
    pub async fn start_on(self, product: Product, dir: MemberDir, flags: &[&str]) -> Member {
        let mut member = self.spawn(product, dir, flags);
        member.wait_until_ready().await;
        member
    }

    /// Starts one member without waiting for it.
    pub fn spawn(self, product: Product, dir: MemberDir, flags: &[&str]) -> Member {
        self.spawn_in(product, dir, flags, &[])
    }

    /// Like [`Fixture::spawn`], with environment variables.
    pub fn spawn_in(self, product: Product, dir: MemberDir, flags: &[&str], environment: &[(&str, &str)]) -> Member {
        let mut member = self.prepare(product, dir, flags);
        member.add_environment(environment);
        member.launch();
        member
    }

    /// One member, which [`Member::launch`] starts. On a new directory, authentication is enabled as soon as the test
    /// waits for the member; existing data keeps its own setting.
    ///
    /// # Panics
    /// If the member would be a new cluster of its own, but the fixture has another size.
    pub fn prepare(self, product: Product, dir: MemberDir, flags: &[&str]) -> Member {
        let is_new = !dir.database().exists();
        let has_peers = flags.iter().any(|it| it.starts_with("--initial-cluster"));
        assert!(self.size == 1 || !is_new || has_peers, "use `single_member`");
        let mut member = Member::new(product, dir, self.security, flags);
        if is_new {
            member.enable_auth_when_ready();
        }
        member
    }
}

/// Starts a member without any flags, for tests of the environment file that `provision` renders.
pub fn spawn_from_environment(environment: &[(String, String)]) -> Member {
    let flags: [&str; 0] = [];
    let mut member = Member::new(Product::Holdfast, MemberDir::new(), Security::Plaintext, &flags);
    member.has_default_flags = false;
    member.add_environment(environment);
    member.launch();
    member
}

/// Runs a call of the fixture in a synchronous test.
///
/// # Panics
/// If it is called from asynchronous code.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}
