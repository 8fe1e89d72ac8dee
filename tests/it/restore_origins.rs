//! Members that began from different data say so, and do not call each other damaged.

use std::fs;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::cluster::{Cluster, retry};
use holdfast_tests::damage::{Bit, flip};
use holdfast_tests::etcdctl::etcdutl;
use holdfast_tests::fixture::{FAST_ELECTIONS, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::run;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

const DIFFERENT: &str = "the members began from different data";
const URGENT_SCRUB: &str = "urgent scrub to confirm the restored data";

/// Three stopped members without data, and a backup with one key.
async fn lost_cluster() -> (Cluster, String) {
    let fixture = PRODUCTION.without_auth("empty members have no users");
    let mut cluster = fixture.cluster(&[Product::Holdfast; 3], &FAST_ELECTIONS).await;
    let first = &cluster.members[0];
    retry(async || first.client().put("key", "from-the-backup").await).await;
    let backup = first.dir().sibling_path("backup").display().to_string();
    run(["snapshot", "save", &backup, "--endpoints", &first.endpoint()]).success();
    for member in &mut cluster.members {
        erase(member);
        member.add_flags(&["--scrub-interval=200ms"]);
    }
    (cluster, backup)
}

fn erase(member: &mut Member) {
    member.kill_process();
    fs::remove_dir_all(member.dir().data()).expect("a data directory");
}

fn restore_command(member: &Member, backup: &str, more: &[&str]) -> Vec<String> {
    let (data, flags) = (member.dir().data().display().to_string(), member.flags_with(&[]));
    let mut words = vec!["snapshot", "restore", backup, "--data-dir", &data];
    words.push("--initial-cluster-token=test");
    for name in ["--name", "--initial-cluster", "--initial-advertise-peer-urls"] {
        let position = flags
            .iter()
            .position(|flag| flag == name)
            .expect("a flag of all members");
        words.extend([name, &flags[position + 1]]);
    }
    words.iter().chain(more).map(ToString::to_string).collect()
}

async fn start(members: &mut [Member]) {
    members.iter_mut().for_each(Member::launch);
    for member in members {
        member.wait_until_ready().await;
    }
}

/// Starts the first member, and waits until it and the second one have refused each other.
async fn assert_first_is_refused(members: &mut [Member]) {
    let offsets = [members[0].log().len(), members[1].log().len()];
    members[0].launch();
    for (member, offset) in members.iter().zip(offsets) {
        let line = member.wait_for_log_line(DIFFERENT, offset).await;
        assert_contains(&line, "restore all of them from one file");
    }
    assert_eq!(members[0].exited(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_waits_until_the_empty_ones_are_restored_too() {
    let (mut cluster, backup) = lost_cluster().await;
    let members = &mut cluster.members;
    run(restore_command(&members[0], &backup, &[])).success();
    start(&mut members[1..]).await;
    retry(async || members[1].client().put("key", "of-the-empty-members").await).await;
    members[1].restart().await;
    assert_first_is_refused(members).await;

    for member in &mut members[1..] {
        erase(member);
        run(restore_command(member, &backup, &[])).success();
    }
    start(&mut members[1..]).await;
    members[0].wait_until_ready().await;
    assert_eq!(
        members[0].client().value_of("key").await,
        Some("from-the-backup".into())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn another_bump_or_value_is_another_origin_but_another_tool_is_not() {
    require!(EtcdVersion::reference());
    let (mut cluster, backup) = lost_cluster().await;
    let members = &mut cluster.members;
    let bump = ["--bump-revision=100", "--mark-compacted"];
    run(restore_command(&members[0], &backup, &[])).success();
    run(restore_command(&members[1], &backup, &bump)).success();
    etcdutl(restore_command(&members[2], &backup, &bump));
    start(&mut members[1..]).await;
    assert_first_is_refused(members).await;

    erase(&mut members[0]);
    run(restore_command(&members[0], &backup, &bump)).success();
    flip(&members[0].dir().database(), "from-the-backup", Bit::InText);
    assert_first_is_refused(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_of_unknown_origin_do_not_make_a_restored_one_damaged() {
    let (mut cluster, backup) = lost_cluster().await;
    let members = &mut cluster.members;
    start(&mut members[1..]).await;
    retry(async || members[1].client().put("key", "of-the-empty-members").await).await;
    for member in &mut members[1..] {
        member.kill_process();
        fs::remove_file(member.dir().data().join("member/origin")).expect("an origin");
    }

    run(restore_command(&members[0], &backup, &[])).success();
    members.iter_mut().for_each(Member::launch);
    assert_eq!(members[0].wait_for_exit(60).code(), Some(3));
    assert_contains(&members[0].log(), "may have begun from different data");
    assert!(!members[0].log().contains("this member is damaged"));
    assert!(!members[0].dir().data().join("member/damaged").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restore_is_confirmed_urgently_and_a_later_difference_is_damage() {
    let (mut cluster, backup) = lost_cluster().await;
    let members = &mut cluster.members;
    for member in members.iter() {
        run(restore_command(member, &backup, &[])).success();
    }
    let offset = members[0].log().len();
    start(members).await;
    members[0].wait_for_log_line("found no damage", offset).await;
    assert_contains(&members[0].log(), URGENT_SCRUB);

    members[0].kill_process();
    let offset = members[0].log().len();
    flip(&members[0].dir().database(), "from-the-backup", Bit::InText);
    members[0].launch();
    assert_eq!(members[0].wait_for_exit(60).code(), Some(3));
    assert_contains(&members[0].log(), "this member is damaged");
    assert!(!members[0].log()[offset..].contains(URGENT_SCRUB));
}
