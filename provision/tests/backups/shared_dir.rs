//! Hosts that have the same `backup.dir`, and the same `cluster.token`.

use std::path::Path;

use crate::disaster::run;
use crate::file_systems::Disk;
use crate::host::{CommandOutput, Host, wait_for};
use crate::member::{Member, cluster, single_member};

const KEEP_ONE: &str = "retention = { hourly = 0, daily = 0, weekly = 1 }";

fn host_in(dir: &Path, member: &Member, name: &str, more: &str) -> Host {
    Host::named(member, name, "").with_backup_dir(dir, more)
}

fn name_of(created: CommandOutput) -> String {
    let name = &created.expect(0).result()["backup"]["name"].clone();
    name.as_str().expect("a name").to_owned()
}

#[test]
fn each_store_prunes_and_tests_only_its_own_backups() {
    let share = tempfile::tempdir().expect("temporary directory");
    let stores = [single_member(3, 10), single_member(30, 10)];
    let hosts = stores
        .each_ref()
        .map(|(_, member)| host_in(share.path(), member, "n1", KEEP_ONE));
    let [first, second, third, fourth] = [0, 0, 1, 1].map(|index| name_of(hosts[index].backup("create", &[])));

    let removed = wait_for("the time in the names", || {
        hosts[1].backup("prune", &[]).expect(0).result()["removed"]
            .get(0)
            .cloned()
    });
    assert_eq!(removed, *third);
    let mut kept = [first, second.clone(), fourth];
    kept.sort();
    assert_eq!(hosts[0].names(), kept);

    let drilled = hosts[0].backup("drill", &[]).expect(0);
    assert_eq!(drilled.result()["drill"]["backup"], *second);
    assert_eq!(drilled.result()["drill"]["keys"], 3);
}

#[test]
fn reinstalled_host_never_gets_the_keys_of_another_store() {
    let share = tempfile::tempdir().expect("temporary directory");
    let stores = [single_member(3, 10), single_member(30, 10)];
    let hosts = [0, 1].map(|index| host_in(share.path(), &stores[index].1, &format!("n{}", index + 1), ""));
    let names = [0, 1, 0, 1].map(|index| name_of(hosts[index].backup("create", &[])));
    let url = stores[0].1.url.clone();
    drop(stores);

    let [known, unknown] = ["n1", "n3"].map(|name| {
        let host = Host::at(&url, name, "").with_backup_dir(share.path(), "");
        run(&host, "restore", &host.path("data"), &["--plan"])
    });
    let chosen = known.expect(4).result()["backup"].clone();
    assert!(chosen == *names[0] || chosen == *names[2], "{chosen}");
    unknown.expect(8).expect_text("made by n2");
}

#[test]
#[ignore = "slow"]
fn members_back_up_and_drill_at_the_same_time() {
    let (data, share) = (tempfile::tempdir(), tempfile::tempdir());
    let (data, share) = (data.expect("temporary directory"), share.expect("temporary directory"));
    let members = cluster(data.path(), &[]);
    members[0].fill(5, 10);
    let hosts = [0, 1, 2].map(|index| host_in(share.path(), &members[index], &format!("n{}", index + 1), KEEP_ONE));

    std::thread::scope(|threads| {
        for host in &hosts {
            threads.spawn(|| {
                for subcommand in ["create", "create", "prune", "drill"] {
                    host.backup(subcommand, &[]).expect(0);
                }
            });
        }
    });

    // Backups of one second get the names of the next ones, and no retention removes a backup before its time.
    for host in &hosts {
        let is_pruned = || host.backup("prune", &[]).expect(0).result()["kept"] == 1;
        wait_for("the end of those seconds", || is_pruned().then_some(()));
    }
    assert_eq!(hosts[0].names().len(), 3);
}

#[test]
#[ignore = "needs root"]
fn five_hosts_share_a_disk_for_a_month() {
    prerequisites::require!(prerequisites::Need::Root);
    let disk = Disk::new("mkfs.ext4 -q -m 0");
    let data = tempfile::tempdir().expect("temporary directory");
    let (singles, members) = (
        [single_member(2, 1_000_000), single_member(3, 1_000_000)],
        cluster(data.path(), &[]),
    );
    members[0].fill(4, 1_000_000);
    let stores = [(&singles[0].1, "n1", 2), (&singles[1].1, "n1", 3)];
    let stores = stores.into_iter().chain(
        members
            .iter()
            .zip(["n1", "n2", "n3"])
            .map(|(member, name)| (member, name, 4)),
    );
    let in_share = |member, name| host_in(&disk.backups(), member, name, "retention = { daily = 7 }");
    let hosts = Vec::from_iter(stores.map(|(member, name, keys)| (member, in_share(member, name), keys)));

    for day in 1..=30 {
        let is_full = matches!(day, 10..13 | 20..23);
        if matches!(day, 10 | 20) {
            disk.fill(0);
        } else if matches!(day, 13 | 23) {
            disk.free();
        }

        // On a full disk, a job may fail.
        for (member, host, _) in &hosts {
            member.put("key-0", &day.to_string());
            for subcommand in ["create", "prune"] {
                let output = host.backup_on_day(day, subcommand);
                assert!(is_full || output.code == 0, "day {day}: {output:#?}");
            }
        }

        // A drill needs space, so the checksums have to do on those days.
        for (_, host, keys) in &hosts {
            if is_full {
                assert_eq!(host.backup_on_day(day, "verify").expect(0).result()["verified"], 1);
            } else {
                assert_eq!(
                    host.backup_on_day(day, "drill").expect(0).result()["drill"]["keys"],
                    *keys
                );
            }
        }
    }
    assert_eq!(hosts[0].1.names().len(), 5 * 7);
}
