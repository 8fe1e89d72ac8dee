//! One table of command lines, run with the real etcdctl on one cluster and with Holdfast's on another.

use std::os::unix::process::CommandExt;
use std::process::Command;

use holdfast_tests::cluster::retry;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::{self, CommandOutput};
use holdfast_tests::pki;
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::require;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::{AlarmRequest, AlarmType};
use tonic::Status;

/// `!` marks a line that fails. `?` marks one that changes nothing, and whose output must be equal on the same cluster.
/// `SELF` is the member's ID, and `NEW` the ID of the member or lease that was created last.
const LINES: &str = "
    ? alarm list -w json
    ? alarm list -w fields --hex
    alarm list
    alarm disarm
    alarm disarm -w json
    put k v
    compaction 2 --physical -w fields
    ! compact 2
    defrag --cluster -w table
    move-leader SELF
    ! move-leader 1
    endpoint --cluster status -w fields
    endpoint health -w fields
    ? endpoint hashkv --cluster
    ? endpoint hashkv -w fields
    ? endpoint hashkv -w table
    ? -w table endpoint hashkv --rev 2 -w json
    member add new --learner --peer-urls https://127.0.0.1:1
    ? member list
    ? member list -w table
    ? member list -w fields
    ? member list -w fields --hex
    ? member -w json list --hex
    ? member list -w json --consistency s
    ? --user= --debug=false --insecure-skip-tls-verify member list
    ! member promote NEW
    member update NEW --peer-urls https://127.0.0.1:2
    member remove NEW -w json
    ! member remove NEW
    lease grant 600
    put leased v --lease NEW
    ? lease list
    ? lease list -w json
    ? lease list -w fields --hex
    lease timetolive NEW --keys -w fields
    ? lease keep-alive --once NEW -w fields
    lease timetolive NEW --keys
    lease timetolive NEW --keys -w json
    ? lease keep-alive --once NEW
    ? lease keep-alive --once NEW -w json
    lease revoke NEW
    ? lease timetolive NEW
    ? lease timetolive NEW -w json
    ? lease keep-alive NEW
    ! lease keep-alive --once NEW
    lease grant 600 -w json
    role add web
    role grant-permission web read g
    role grant-permission web READWRITE h --prefix
    role grant-permission web write --from-key x
    role grant web read k m -w fields
    role get web
    ? role get web -w json
    ? role get web -w fields
    ? role list -w fields
    role list
    user add ann:one
    user add sue --new-user-password=two -w json
    user add tom --no-password
    ! user add tom --no-password
    user grant-role ann web
    user get ann
    user get tom
    user get ann --detail
    ? user list -w json
    --user ann:one get g
    ! --user sue:two get g
    ! --user ann:one user list
    role revoke-permission web g
    role revoke-permission web h --prefix
    role revoke-permission web x --from-key
    user revoke-role ann web
    role delete web
    user del ann
    user list
    ? auth status -w json
    auth disable
    auth status
    auth enable
    ? auth status
";

struct Side {
    member: Member,
    new_id: String,
}

impl Side {
    async fn start() -> Side {
        let fixture = PRODUCTION.single_member("an election would change the output");
        let member = fixture.start_with(Product::Holdfast, &["--bcrypt-cost=4"]).await;
        let alarm = AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id: 7,
            alarm: AlarmType::Nospace.into(),
        };
        member.client().maintenance.alarm(alarm).await.expect("raised");
        Side {
            member,
            new_id: String::new(),
        }
    }

    async fn run(&mut self, mut program: Command, line: &str) -> CommandOutput {
        let line = line
            .replace("SELF", &format!("{:x}", self.member.id().await))
            .replace("NEW", &self.new_id);
        program.args([
            "--endpoints",
            &self.member.url(),
            "--command-timeout=1m",
            "--dial-timeout=1m",
        ]);
        pki::add_credentials(&mut program);
        let output = offline_tool::output(program.args(line.split(' ')));
        if let [_, id, "added" | "granted", ..] = output.stdout.split_whitespace().collect::<Vec<_>>()[..] {
            id.clone_into(&mut self.new_id);
        }
        output
    }
}

fn real() -> Command {
    Command::new(etcd_program(EtcdVersion::V3_7, "etcdctl"))
}

fn ours(name: &str) -> Command {
    let mut command = offline_tool::command([""; 0]);
    command.arg0(name).env("ETCD_DATA_DIR", "/of/the/server");
    command
}

/// The words of an output, without what differs between clusters: IDs, ports, times, and the order of members.
fn shape(output: &str) -> Vec<Vec<&str>> {
    let is_constant = |word: &&str| !word.is_empty() && !word.contains(|it: char| it.is_ascii_digit());
    output
        .lines()
        .map(|line| {
            let mut words: Vec<&str> = line.split([' ', ',', ':', '"', '=']).filter(is_constant).collect();
            if line.starts_with("ETCD_INITIAL_CLUSTER=") {
                words.sort_unstable();
            }
            words
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn command_lines_have_the_output_and_effect_of_etcdctl() {
    require!(EtcdVersion::V3_7);
    let mut reference = Side::start().await;
    let mut subject = Side::start().await;
    for row in LINES.trim().lines().map(str::trim) {
        let line = row.trim_start_matches(['!', '?', ' ']);
        let is_exact = row.starts_with('?');
        let expected = if is_exact { &mut subject } else { &mut reference }
            .run(real(), line)
            .await;
        let found = subject.run(ours("etcdctl"), line).await;
        for output in [&expected, &found] {
            assert_eq!(output.code != 0, row.starts_with('!'), "{line}: {output:?}");
        }
        if is_exact {
            assert_eq!(found.stdout, expected.stdout, "{line}");
        } else {
            assert_eq!(shape(&found.stdout), shape(&expected.stdout), "{line}");
        }
    }
}

#[test]
fn first_line_of_the_version_is_etcds() {
    for (name, word, expected) in [
        ("etcd", "--version", "etcd Version: 3."),
        ("etcdctl", "version", "etcdctl version: 3."),
        ("holdfast", "version", "holdfast Version: "),
    ] {
        let text = offline_tool::output(ours(name).arg(word)).success();
        assert!(text.starts_with(expected), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_through_a_follower() {
    let follower = PRODUCTION.start(Product::Holdfast).await;
    let id = follower.id().await;
    retry(async || {
        let output = offline_tool::run(["move-leader", &format!("{id:x}"), "--endpoints", &follower.url()]);
        let has_moved = output.code == 0 && follower.client().status().await.leader == id;
        has_moved.then_some(()).ok_or_else(|| Status::unknown(output.stderr))
    })
    .await;
}
