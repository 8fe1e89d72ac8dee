//! Tests of `holdfast snapshot status`.

use holdfast_tests::etcdctl::etcdutl;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use super::{FIXTURE, path_str, restore, save, status_like_etcdutl, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn snapshot_status_matches_etcdutl_in_all_formats() {
    require!(EtcdVersion::reference());
    let member = FIXTURE.start(Product::subject()).await;
    let fresh = save(&member).await;
    write(&member.client(), 8).await;
    let backup = save(&member).await;
    let etcd = FIXTURE.start(Product::reference()).await;
    write(&etcd.client(), 9).await;
    let theirs = save(&etcd).await;
    // Bumped revisions change the width of a column, so that the table layout is tested with both even and odd widths.
    let bumped = |amount: &str| {
        let flags = ["--mark-compacted", "--bump-revision", amount];
        restore(&backup, &flags).keep_database()
    };
    let long = bumped("1000000000");
    let longer = bumped("10000000000000");
    let stopped = member.stop().keep_database();
    let mut files = vec![&fresh, &backup, &theirs, &stopped.1];
    // etcdutl 3.7 counts the record of a bump as a key, and Holdfast does not.
    if EtcdVersion::reference() < EtcdVersion::V3_7 {
        files.extend([&long.1, &longer.1]);
    }
    for file in files {
        for form in ["simple", "json", "table", "fields"] {
            let arguments = ["snapshot", "status", file, "--write-out", form];
            let [ours, theirs] = [status_like_etcdutl(&arguments), etcdutl(arguments)];
            assert_eq!(with_plain_lines(&ours), with_plain_lines(&theirs), "{file} as {form}");
        }
    }
}

/// Since 3.7, etcd draws tables with box-drawing characters, as Holdfast does. This converts them to the plain
/// characters of earlier releases.
fn with_plain_lines(text: &str) -> String {
    let plain = |letter| match letter {
        '─' => '-',
        '│' => '|',
        '┌' | '┬' | '┐' | '├' | '┼' | '┤' | '└' | '┴' | '┘' => '+',
        other => other,
    };
    text.chars().map(plain).collect()
}

trait KeepDatabase {
    /// Keeps the directory, and returns the path of its database.
    fn keep_database(self) -> (MemberDir, String);
}

impl KeepDatabase for MemberDir {
    fn keep_database(self) -> (MemberDir, String) {
        let path = path_str(&self.database()).to_owned();
        (self, path)
    }
}
