//! Tests of `holdfast snapshot status`.

use holdfast_tests::etcdctl::etcdutl;
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::run;
use holdfast_tests::tools::EtcdVersion;
use prerequisites::require;

use super::{ETCD_3_5, FIXTURE, path_str, restore, save, write};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_status_matches_etcdutl_in_all_formats() {
    require!(EtcdVersion::V3_5);
    let member = FIXTURE.start(Product::subject()).await;
    let fresh = save(&member).await;
    write(&member.client(), 8).await;
    let backup = save(&member).await;
    let etcd = FIXTURE.start(ETCD_3_5).await;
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
    let files = [&fresh, &backup, &theirs, &long.1, &longer.1, &stopped.1];
    for file in files {
        for form in ["simple", "json", "table", "fields"] {
            let arguments = ["snapshot", "status", file, "--write-out", form];
            let [ours, theirs] = [run(arguments).success(), etcdutl(arguments)];
            assert_eq!(with_plain_lines(&ours), theirs, "{file} as {form}");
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
