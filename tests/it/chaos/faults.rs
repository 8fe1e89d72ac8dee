//! Injects faults into a cluster.

use std::time::Duration;

use fastrand::Rng;
use holdfast_tests::cluster::{Cluster, ClusterOptions};
use holdfast_tests::member::Product;
use holdfast_tests::network::Network;
use holdfast_tests::proxy::{LinkQuality, Proxy};
use holdfast_tests::random::{self, Choices};
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;

use super::{ChaosPlan, HOLDFAST};

/// The normal quality of the links between distant members.
const WAN_QUALITY: LinkQuality = LinkQuality {
    delay: Duration::from_millis(2),
    jitter: Duration::from_millis(3),
    bytes_per_second: 0,
    stall_odds: 2000,
    stall_max: Duration::from_millis(200),
    reset_odds: 0,
    is_cut: false,
};

/// A member failure or an operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InjectedFault {
    /// The process is killed.
    Kill,
    /// The process is stopped with SIGTERM and started again.
    Restart,
    /// The process is paused.
    Pause,
    /// The member is partitioned from all others.
    Isolate,
    /// Another member receives no packets from the affected member.
    OneWayPartition,
    /// The member's links have a long delay, little bandwidth, stalls or resets.
    DegradeLinks,
    /// The member is replaced by a new member with an empty directory.
    Replace,
    /// All members are restarted, one after the other.
    RollingRestart,
    /// The other product runs on the member's data directory for a while.
    SwapProduct,
    /// The other product takes over the directories of all members, one after the other.
    ConvertAll,
    /// New members of the other product, with empty directories, replace all members, one after the other.
    ReplaceAll,
}

impl InjectedFault {
    /// Failures of single members, without operator actions.
    pub(super) const MEMBER_FAILURES: [InjectedFault; 6] = [
        InjectedFault::Kill,
        InjectedFault::Kill,
        InjectedFault::Restart,
        InjectedFault::Pause,
        InjectedFault::Isolate,
        InjectedFault::OneWayPartition,
    ];

    /// Whether this fault is an operator action, which needs a healthy cluster and no other fault at the same time.
    fn is_operator_action(self) -> bool {
        matches!(
            self,
            InjectedFault::Replace
                | InjectedFault::RollingRestart
                | InjectedFault::SwapProduct
                | InjectedFault::ConvertAll
                | InjectedFault::ReplaceAll
        )
    }
}

/// Injects faults into the cluster that it owns.
pub(super) struct FaultInjector<'n> {
    cluster: Cluster,
    options: ClusterOptions<'n>,
    network: &'n Network,
    rng: Rng,
    faults: Vec<InjectedFault>,
    concurrent_faults: usize,
    other: Option<EtcdVersion>,
}

impl<'n> FaultInjector<'n> {
    pub(super) fn new(
        cluster: Cluster,
        options: ClusterOptions<'n>,
        seed: u64,
        plan: &ChaosPlan<'_>,
    ) -> FaultInjector<'n> {
        let injector = FaultInjector {
            cluster,
            options,
            network: options.network.expect("each member has its own host"),
            rng: random::generator(seed),
            faults: plan.faults.to_vec(),
            concurrent_faults: plan.concurrent_faults,
            other: plan.other,
        };
        injector.with_proxy(|proxy| proxy.set_all(WAN_QUALITY));
        injector
    }

    /// Injects a random fault for a while, then waits. Returns the number of faults.
    pub(super) async fn inject_random(&mut self) -> usize {
        let fault = self.rng.pick(&self.faults);
        self.inject(fault).await
    }

    /// Like [`FaultInjector::inject_random`], with a given fault.
    pub(super) async fn inject(&mut self, fault: InjectedFault) -> usize {
        let victim = self.pick_victim().await;
        let faults = if fault.is_operator_action() {
            self.cluster.wait_until_ready().await;
            self.run_operator_action(fault, victim).await;
            1
        } else {
            self.run_failures(fault, victim).await
        };
        let quiet_period = Duration::from_millis(self.rng.u64(..1500));
        tokio::time::sleep(quiet_period).await;
        faults
    }

    /// Restores all links and returns the cluster.
    pub(super) fn finish(self) -> Cluster {
        self.with_proxy(|proxy| proxy.set_all(LinkQuality::default()));
        self.cluster
    }

    async fn pick_victim(&mut self) -> usize {
        if self.rng.one_in(2) {
            self.cluster.leader_index().await
        } else {
            self.rng.usize(..self.cluster.members.len())
        }
    }

    async fn run_failures(&mut self, first: InjectedFault, victim: usize) -> usize {
        let members = self.cluster.members.len();
        let plain: Vec<InjectedFault> = self
            .faults
            .iter()
            .copied()
            .filter(|it| !it.is_operator_action())
            .collect();
        let mut failing = vec![(first, victim)];
        while failing.len() < self.concurrent_faults {
            let other = (failing[failing.len() - 1].1 + 1 + self.rng.usize(..2)) % members;
            if failing.iter().all(|(_, victim)| *victim != other) {
                failing.push((self.rng.pick(&plain), other));
            }
        }
        for (fault, victim) in &failing {
            self.start_fault(*fault, *victim).await;
        }
        let duration = Duration::from_millis(self.rng.u64(300..2800));
        tokio::time::sleep(duration).await;
        for (fault, victim) in &failing {
            self.end_fault(*fault, *victim);
        }
        failing.len()
    }

    async fn start_fault(&mut self, fault: InjectedFault, victim: usize) {
        let members = self.cluster.members.len();
        match fault {
            InjectedFault::Kill => self.cluster.members[victim].kill_process(),
            InjectedFault::Restart => {
                self.cluster.members[victim].terminate_async().await;
            }
            InjectedFault::Pause => self.cluster.members[victim].signal(Signal::SIGSTOP),
            InjectedFault::Isolate => {
                for other in (0..members).filter(|other| *other != victim) {
                    self.cut(victim, other);
                    self.cut(other, victim);
                }
            }
            InjectedFault::OneWayPartition => self.cut(victim, (victim + 1) % members),
            InjectedFault::DegradeLinks => {
                let quality = self.degraded_quality();
                self.with_proxy(|proxy| proxy.set_for_host(&self.network.address(victim), quality));
            }
            _ => unreachable!("work of an operator"),
        }
    }

    fn end_fault(&mut self, fault: InjectedFault, victim: usize) {
        let member = &mut self.cluster.members[victim];
        match fault {
            InjectedFault::Kill | InjectedFault::Restart => member.launch(),
            InjectedFault::Pause => member.signal(Signal::SIGCONT),
            InjectedFault::Isolate | InjectedFault::OneWayPartition => {
                self.network.heal();
                self.with_proxy(Proxy::heal);
            }
            InjectedFault::DegradeLinks => self.with_proxy(|proxy| proxy.set_all(WAN_QUALITY)),
            _ => unreachable!("work of an operator"),
        }
    }

    fn degraded_quality(&mut self) -> LinkQuality {
        let mut quality = WAN_QUALITY;
        match self.rng.u64(..4) {
            0 => {
                quality.delay = Duration::from_millis(self.rng.u64(20..100));
                quality.jitter = quality.delay;
            }
            1 => quality.bytes_per_second = self.rng.u64(20_000..120_000),
            2 => {
                quality.stall_odds = 20;
                quality.stall_max = Duration::from_millis(800);
            }
            _ => quality.reset_odds = 100,
        }
        quality
    }

    /// Executes an operator action while clients continue.
    async fn run_operator_action(&mut self, fault: InjectedFault, victim: usize) {
        match fault {
            InjectedFault::Replace => self.cluster.replace(victim, self.options).await,
            InjectedFault::RollingRestart => {
                for index in 0..self.cluster.members.len() {
                    self.restart_as(index, self.cluster.members[index].product()).await;
                }
            }
            InjectedFault::SwapProduct => {
                let product = self.cluster.members[victim].product();
                self.restart_as(victim, self.other(product)).await;
                let duration = Duration::from_millis(self.rng.u64(..2000));
                tokio::time::sleep(duration).await;
                self.restart_as(victim, product).await;
            }
            InjectedFault::ConvertAll => {
                for index in 0..self.cluster.members.len() {
                    let product = self.other(self.cluster.members[index].product());
                    self.restart_as(index, product).await;
                }
            }
            InjectedFault::ReplaceAll => {
                for index in 0..self.cluster.members.len() {
                    let product = self.other(self.cluster.members[index].product());
                    self.cluster.members[index].set_product(product);
                    self.cluster.replace(index, self.options).await;
                }
            }
            _ => unreachable!("a failure"),
        }
    }

    async fn restart_as(&mut self, index: usize, product: Product) {
        let member = &mut self.cluster.members[index];
        member.terminate_async().await;
        member.set_product(product);
        member.launch();
        member.wait_until_ready().await;
    }

    fn other(&self, product: Product) -> Product {
        match product {
            HOLDFAST => Product::Etcd(self.other.expect("the plan names it")),
            _ => HOLDFAST,
        }
    }

    /// Drops all packets from one member to the other.
    fn cut(&self, from: usize, to: usize) {
        self.network.cut(from, to);
        let (from, to) = (self.network.address(from), self.network.address(to));
        self.with_proxy(|proxy| proxy.cut(&from, &to));
    }

    fn with_proxy(&self, change: impl FnOnce(&Proxy)) {
        if let Some(proxy) = self.options.proxy {
            change(proxy);
        }
    }
}
