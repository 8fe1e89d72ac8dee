//! Tests of `holdfast snapshot export`.

use std::path::Path;

use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::run;

use super::{FIXTURE, path_str, write};

fn export(data: &Path, output: &Path, flags: &[&str]) -> String {
    let arguments = [
        "snapshot",
        "export",
        "--data-dir",
        path_str(data),
        "--output",
        path_str(output),
    ];
    run(arguments.iter().chain(flags)).success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn position_of_a_stopped_member_is_read_without_a_copy() {
    for is_killed in [false, true] {
        let member = FIXTURE.start(Product::subject()).await;
        write(&member.client(), 11).await;
        let output = member.dir().sibling_path("exported");
        let of_running = export(&member.dir().data(), &output, &["--position-only"]);
        assert!(!output.exists());

        // No copy can be made in a directory that does not exist.
        let dir = if is_killed { member.kill() } else { member.stop() };
        let before = dir.contents();
        let in_place = export(&dir.data(), &dir.sibling_path("missing/exported"), &["--position-only"]);
        assert!(before == dir.contents(), "the member's files have changed");
        assert_eq!(in_place, export(&dir.data(), &output, &[]));

        let revision = |text: &str| serde_json::from_str::<serde_json::Value>(text).expect("JSON")["revision"].clone();
        assert_eq!(revision(&of_running), revision(&in_place));
    }
}
