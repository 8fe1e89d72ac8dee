//! `provision defrag --recover-space` against each limit that refuses writes.

use holdfast_tests::client::Client;
use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::block_on;
use holdfast_tests::member::Product;
use holdfast_tests::quota::wait_for_guard;
use holdfast_tests::tools::EtcdVersion;
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tonic::Code;

use crate::host::{CommandOutput, Host, run_command, wait_for};
use crate::member::{Member, cluster_of};

const QUOTA: &str = "--quota-backend-bytes=16777216";
/// Fills whole pages, so that 256 values fill the quota.
const VALUE_BYTES: usize = 65_300;
const DEFERRED: i32 = 5;
const STILL_REFUSED: i32 = 6;

struct Store {
    /// The first one serves the test's requests.
    members: Vec<Member>,
    host: Host,
    _dir: TempDir,
}

impl Store {
    /// The command runs on a follower's host, unless the members run etcd.
    fn start(product: Product, flags: &[&str]) -> Store {
        let dir = tempfile::tempdir().expect("temporary directory");
        let flags = [&[QUOTA, "--election-timeout=3000"], flags].concat();
        let mut members = cluster_of([product; 3], dir.path(), &flags);
        let leader = members[0].leader();
        members.sort_by_key(|member| (member.id() == leader) == (product == Product::Holdfast));
        let host = Host::for_member(&members[0], "[storage]\nquota = \"16MiB\"");
        Store {
            members,
            host,
            _dir: dir,
        }
    }

    fn client(&self) -> Client {
        Client::new(&self.members[0].url)
    }

    fn accepts(&self, key: &str) -> bool {
        block_on(retry(async || {
            match self.client().put(key.to_owned(), vec![7; VALUE_BYTES]).await {
                Err(status) if status.code() == Code::ResourceExhausted => Ok(false),
                result => result.map(|_| true),
            }
        }))
    }

    fn put_many(&self, prefix: &str, count: usize) {
        assert!((0..count).all(|number| self.accepts(&format!("{prefix}{number}"))));
    }

    fn fill(&self, key: impl Fn(usize) -> String) {
        assert!(
            (0..1000).any(|number| !self.accepts(&key(number))),
            "no put was refused"
        );
    }

    /// Fills the store until the guard refuses `key`. Another client then takes some more space, so that the refusal
    /// does not depend on a few pages.
    fn run_away(&self, key: impl Fn(usize) -> String) {
        for number in 0.. {
            if !self.accepts(&key(number)) {
                break;
            }
            block_on(async { wait_for_guard(&self.client()).await });
        }
        self.put_many("/other/", 2);
    }

    fn delete(&self, prefix: &str) {
        block_on(retry(async || {
            self.client().delete(prefix.to_owned(), format!("{prefix}~")).await
        }));
    }

    fn recover(&self, flags: &[&str]) -> CommandOutput {
        wait_for("a run that is not deferred", || {
            let mut command = self.host.command(&["defrag", "--recover-space", "--state-dir"]);
            let output = run_command(command.arg(self.host.path("state")).args(flags));
            (output.code != DEFERRED).then_some(output)
        })
    }

    fn has_history(&self) -> bool {
        !self.members[0].is_compacted_at(1)
    }

    /// The current keys under `/ci/` fill the store, so only their deletion helps.
    fn check_recovery_needs_deletion(&self) {
        let refused = self.recover(&[]).expect(STILL_REFUSED);
        refused.expect_text("/ci/ (");
        refused.expect_text(r#"storage.quota = \"32MiB\""#);
        assert!(self.has_history());

        self.delete("/ci/");
        self.recover(&["--plan"]).expect(0).expect_text("discard history");
        assert!(self.has_history());
        self.recover(&[]).expect(0).expect_text("discarding history");
        assert!(self.accepts("/ci/again"));
        assert_eq!(self.recover(&[]).expect(0).result()["decision"], "skip");
    }
}

#[test]
#[ignore = "slow"]
fn nospace_costs_the_history_only_where_that_helps() {
    let store = Store::start(Product::Holdfast, &[]);
    store.fill(|number| format!("/ci/{number}"));
    store.check_recovery_needs_deletion();
}

#[test]
#[ignore = "needs etcd"]
fn nospace_of_etcd_costs_the_history_only_where_that_helps() {
    prerequisites::require!(EtcdVersion::reference());
    let store = Store::start(Product::reference(), &[]);
    store.put_many("/app/", 150);
    // etcd counts free pages against the quota, so a defragmentation alone may end the first alarms.
    let is_full = (0..10).any(|round| {
        store.fill(|number| format!("/ci/{round}-{number}"));
        store.recover(&[]).code == STILL_REFUSED
    });
    assert!(is_full);
    store.check_recovery_needs_deletion();
}

#[test]
#[ignore = "slow"]
fn guard_accepts_writes_right_after_the_runaway_is_deleted() {
    let store = Store::start(Product::Holdfast, &["--quota-guard"]);
    store.put_many("/app/", 250);
    store.run_away(|number| format!("/ci/{number}"));
    store.check_recovery_needs_deletion();
}

#[test]
#[ignore = "slow"]
fn history_of_a_hot_key_is_discarded_unless_compaction_is_off() {
    let store = Store::start(Product::Holdfast, &["--quota-guard"]);
    store.run_away(|_| "/loop/status".to_owned());
    store.host.configure("[storage]\ncompaction = { mode = \"off\" }");
    store.recover(&[]).expect(STILL_REFUSED).expect_text("holdfast compact");
    assert!(store.has_history());

    store.host.configure("");
    store.recover(&[]).expect(0);
    assert!(store.accepts("/loop/status"));
}

#[test]
#[ignore = "slow"]
fn nospace_ends_while_the_member_that_raised_it_is_down() {
    let mut store = Store::start(Product::Holdfast, &[]);
    store.members.swap(0, 1);
    store.fill(|_| "/loop/status".to_owned());
    store.members.swap(0, 1);
    store.members[1].stop(Signal::SIGKILL);

    store
        .recover(&[])
        .expect(0)
        .expect_text("it frees its space when it returns");
    assert!(store.accepts("/loop/status"));
}

#[test]
fn full_budget_is_named_with_a_sufficient_value() {
    let mut store = Store::start(Product::Holdfast, &["--prefix-budgets=/ci/=153600"]);
    store.fill(|number| format!("/ci/{number}"));
    let refused = store.recover(&[]).expect(STILL_REFUSED);
    refused.expect_text(r#"storage.budgets.\"/ci/\" = \"300KiB\""#);
    refused.expect_text("systemctl reload holdfast");

    store.members[0].restart_with(&["--prefix-budgets=/ci/=307200"]);
    store.recover(&[]).expect(0);
    assert!(store.accepts("/ci/again") && store.has_history());
}
