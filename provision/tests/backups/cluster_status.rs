//! `provision status` with a cluster of three.

use crate::host::{Host, wait_for};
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
