//! The commands that report the state of a cluster of three.

use std::net::TcpListener;

use crate::host::{Host, run_command, wait_for};
use crate::member::cluster;

#[test]
fn status_fails_while_another_member_is_down() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    // The leader is never stopped, so that this host's member remains healthy.
    members.sort_by_cached_key(|member| member.id() != member.leader());
    let host = Host::for_member(&members[0], "");
    let healthy = wait_for("a healthy cluster", || {
        Some(host.status()).filter(|output| output.result()["cluster_healthy"] == true)
    });
    // On a machine with systemd, the missing units determine the exit code, so the code is only checked without
    // systemd.
    if healthy.result()["units"].is_null() {
        healthy.expect(0);
    }

    members.pop().expect("a follower").kill();
    let output = host.status().expect(6);
    assert_eq!(output.result()["healthy"], true, "{output:#?}");
    assert_eq!(output.result()["cluster_healthy"], false, "{output:#?}");
    output.expect_text("no response from n");
}

#[test]
#[ignore = "slow"]
fn commands_agree_about_a_member_whose_first_url_does_not_respond() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut members = cluster(dir.path(), &[]);
    // The cluster sorts the URLs of a member, and http comes before https.
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let urls = format!("http://{},{}", silent.local_addr().expect("an address"), members[2].url);
    members[2].restart_with(&["--advertise-client-urls", &urls]);
    let host = Host::for_member(&members[0], "");
    let run = |arguments: &[&str]| run_command(&mut host.command(arguments));
    // The restart may have caused an election.
    let wait_for_exit = |arguments: &[&str], code: i32| {
        wait_for(arguments[0], || {
            Some(run(arguments)).filter(|output| output.code == code)
        })
    };

    let listed = wait_for_exit(&["members"], 0);
    assert_eq!(listed.result()["healthy_voters"], 3);
    assert!(
        listed.lines.iter().any(|line| line["client_urls"][1] == members[2].url),
        "{listed:#?}"
    );
    wait_for_exit(&["restart", "--plan"], 0);
    wait_for("a healthy cluster", || {
        (host.status().result()["cluster_healthy"] == true).then_some(())
    });

    drop(silent);
    members.pop().expect("n3").kill();
    wait_for_exit(&["restart", "--plan"], 5).expect_text("n3 is unavailable");
    run(&["members"]).expect(6);
    assert_eq!(host.status().result()["cluster_healthy"], false);
}
