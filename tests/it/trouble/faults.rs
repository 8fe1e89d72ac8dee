//! Injects faults into a cluster.

use std::time::Duration;

use holdfast_tests::cluster::{Cluster, Surroundings};
use holdfast_tests::dice::Dice;
use holdfast_tests::member::Product;
use holdfast_tests::network::Network;
use holdfast_tests::proxy::{Proxy, Quality};
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;

use super::{OURS, Plan};

/// The normal quality of the links between distant members.
const FAR: Quality = Quality {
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
pub(super) enum Fault {
    /// The process is killed.
    Kill,
    /// The process is stopped with SIGTERM and started again.
    Restart,
    /// The process is paused.
    Pause,
    /// The member is partitioned from all others.
    Isolate,
    /// Another member receives no packets from it.
    Cut,
    /// Its links have a long delay, little bandwidth, stalls or resets.
    Worsen,
    /// A new member with an empty directory replaces it.
    Replace,
    /// All members are restarted, one after the other.
    Roll,
    /// The other product runs on its directory for a while.
    Swap,
    /// The other product takes over the directories of all members, one after the other.
    Convert,
    /// New members of the other product, with empty directories, replace all members, one after the other.
    Succeed,
}

impl Fault {
    /// Failures of single members, without operator actions.
    pub(super) const PLAIN: [Fault; 6] = [
        Fault::Kill,
        Fault::Kill,
        Fault::Restart,
        Fault::Pause,
        Fault::Isolate,
        Fault::Cut,
    ];

    /// Whether it needs a healthy cluster, and no other fault at the same time.
    fn is_work_of_an_operator(self) -> bool {
        matches!(
            self,
            Fault::Replace | Fault::Roll | Fault::Swap | Fault::Convert | Fault::Succeed
        )
    }
}

/// Injects faults into the cluster that it owns.
pub(super) struct Site<'n> {
    cluster: Cluster,
    surroundings: Surroundings<'n>,
    network: &'n Network,
    dice: Dice,
    faults: Vec<Fault>,
    at_once: usize,
    other: Option<EtcdVersion>,
}

impl<'n> Site<'n> {
    pub(super) fn new(
        cluster: Cluster,
        surroundings: Surroundings<'n>,
        seed: u64,
        plan: &Plan<'_>,
    ) -> Site<'n> {
        let site = Site {
            cluster,
            surroundings,
            network: surroundings.network.expect("each member has its own host"),
            dice: Dice::new(seed),
            faults: plan.faults.to_vec(),
            at_once: plan.at_once,
            other: plan.other,
        };
        site.proxied(|proxy| proxy.set_all(FAR));
        site
    }

    /// Injects a random fault for a while, then waits. Returns the number of faults.
    pub(super) async fn go_wrong(&mut self) -> usize {
        let fault = self.dice.pick(&self.faults);
        self.happens(fault).await
    }

    /// Like [`FaultInjector::inject_random`], with a given fault.
    pub(super) async fn happens(&mut self, fault: Fault) -> usize {
        let victim = self.victim().await;
        let faults = match fault.is_work_of_an_operator() {
            true => {
                self.cluster.wait_until_ready().await;
                self.work(fault, victim).await;
                1
            }
            false => self.fail(fault, victim).await,
        };
        let peace = Duration::from_millis(self.dice.below(1500));
        tokio::time::sleep(peace).await;
        faults
    }

    /// Restores all links.
    pub(super) fn calm_down(self) -> Cluster {
        self.proxied(|proxy| proxy.set_all(Quality::default()));
        self.cluster
    }

    async fn victim(&mut self) -> usize {
        match self.dice.one_in(2) {
            true => self.cluster.leader_place().await,
            false => self.dice.below(self.cluster.members.len() as u64) as usize,
        }
    }

    async fn fail(&mut self, first: Fault, victim: usize) -> usize {
        let members = self.cluster.members.len();
        let plain: Vec<Fault> = self
            .faults
            .iter()
            .copied()
            .filter(|it| !it.is_work_of_an_operator())
            .collect();
        let mut failing = vec![(first, victim)];
        while failing.len() < self.at_once {
            let other = (failing[failing.len() - 1].1 + 1 + self.dice.below(2) as usize) % members;
            if failing.iter().all(|(_, victim)| *victim != other) {
                failing.push((self.dice.pick(&plain), other));
            }
        }
        for (fault, victim) in &failing {
            self.begin(*fault, *victim).await;
        }
        let a_while = Duration::from_millis(300 + self.dice.below(2500));
        tokio::time::sleep(a_while).await;
        for (fault, victim) in &failing {
            self.end(*fault, *victim);
        }
        failing.len()
    }

    async fn begin(&mut self, fault: Fault, victim: usize) {
        let members = self.cluster.members.len();
        match fault {
            Fault::Kill => self.cluster.members[victim].end_at_once(),
            Fault::Restart => {
                self.cluster.members[victim].terminate_meanwhile().await;
            }
            Fault::Pause => self.cluster.members[victim].signal(Signal::SIGSTOP),
            Fault::Isolate => {
                for other in (0..members).filter(|other| *other != victim) {
                    self.cut(victim, other);
                    self.cut(other, victim);
                }
            }
            Fault::Cut => self.cut(victim, (victim + 1) % members),
            Fault::Worsen => {
                let quality = self.bad_day();
                self.proxied(|proxy| proxy.set_around(&self.network.address(victim), quality));
            }
            _ => unreachable!("work of an operator"),
        }
    }

    fn end(&mut self, fault: Fault, victim: usize) {
        let member = &mut self.cluster.members[victim];
        match fault {
            Fault::Kill | Fault::Restart => member.launch(),
            Fault::Pause => member.signal(Signal::SIGCONT),
            Fault::Isolate | Fault::Cut => {
                self.network.mend();
                self.proxied(Proxy::mend);
            }
            Fault::Worsen => self.proxied(|proxy| proxy.set_all(FAR)),
            _ => unreachable!("work of an operator"),
        }
    }

    fn bad_day(&mut self) -> Quality {
        let mut quality = FAR;
        match self.dice.below(4) {
            0 => {
                quality.delay = Duration::from_millis(20 + self.dice.below(80));
                quality.jitter = quality.delay;
            }
            1 => quality.bytes_per_second = 20_000 + self.dice.below(100_000),
            2 => {
                quality.stall_odds = 20;
                quality.stall_max = Duration::from_millis(800);
            }
            _ => quality.reset_odds = 100,
        }
        quality
    }

    /// Executes an operator action while clients continue.
    async fn work(&mut self, fault: Fault, victim: usize) {
        match fault {
            Fault::Replace => self.cluster.replace(victim, self.surroundings).await,
            Fault::Roll => {
                for place in 0..self.cluster.members.len() {
                    self.start_again(place, self.cluster.members[place].product())
                        .await;
                }
            }
            Fault::Swap => {
                let product = self.cluster.members[victim].product();
                self.start_again(victim, self.other(product)).await;
                let a_while = Duration::from_millis(self.dice.below(2000));
                tokio::time::sleep(a_while).await;
                self.start_again(victim, product).await;
            }
            Fault::Convert => {
                for place in 0..self.cluster.members.len() {
                    let product = self.other(self.cluster.members[place].product());
                    self.start_again(place, product).await;
                }
            }
            Fault::Succeed => {
                for place in 0..self.cluster.members.len() {
                    let product = self.other(self.cluster.members[place].product());
                    self.cluster.members[place].become_product(product);
                    self.cluster.replace(place, self.surroundings).await;
                }
            }
            _ => unreachable!("a failure"),
        }
    }

    async fn start_again(&mut self, place: usize, product: Product) {
        let member = &mut self.cluster.members[place];
        member.terminate_meanwhile().await;
        member.become_product(product);
        member.launch();
        member.wait_until_ready().await;
    }

    fn other(&self, product: Product) -> Product {
        match product {
            OURS => Product::Etcd(self.other.expect("the plan names it")),
            _ => OURS,
        }
    }

    /// Drops all packets from one member to the other.
    fn cut(&self, from: usize, to: usize) {
        self.network.cut(from, to);
        let (from, to) = (self.network.address(from), self.network.address(to));
        self.proxied(|proxy| proxy.cut(&from, &to));
    }

    fn proxied(&self, change: impl FnOnce(&Proxy)) {
        if let Some(proxy) = self.surroundings.proxy {
            change(proxy);
        }
    }
}
