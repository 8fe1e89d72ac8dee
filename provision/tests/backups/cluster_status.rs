//! `provision status` with a cluster of three.

use crate::ground::{Host, cluster, wait_for};

#[test]
fn status_fails_while_another_member_is_down() {
    let folder = tempfile::tempdir().expect("temporary folder");
    let mut members = cluster(folder.path(), &["n1", "n2", "n3"]);
    // The leader stays, so that this host's member remains healthy.
    members.sort_by_cached_key(|member| member.id() != member.leader());
    let host = Host::of(&members[0], "");
    let status = || host.run(&["status".to_owned()]);
    let healthy = wait_for("a healthy cluster", || {
        Some(status()).filter(|ran| ran.result()["cluster_healthy"] == true)
    });
    // With systemd, the missing units determine the exit code.
    if healthy.result()["units"].is_null() {
        healthy.expect(0);
    }

    members.pop().expect("a follower").kill();
    let ran = status().expect(6);
    assert_eq!(ran.result()["healthy"], true, "{ran:#?}");
    assert_eq!(ran.result()["cluster_healthy"], false, "{ran:#?}");
    assert!(ran.text().contains("no response from n"), "{ran:#?}");
}
