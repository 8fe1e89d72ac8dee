//! Tests of `holdfast inspect`.

use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::run;

use super::{FIXTURE, path_str};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspecting_a_missing_page_is_a_usage_error() {
    let dir = FIXTURE.start(Product::subject()).await.stop();
    let data = dir.data();
    let inspect = |page: &str| run(["inspect", "--data-dir", path_str(&data), "page", page]);
    let error = inspect("9999").failure(2);
    let (_, last) = error.trim_end().rsplit_once("has pages 0 to ").expect(&error);
    inspect(last).success();
    let next: u64 = last.parse().expect("a number");
    inspect(&(next + 1).to_string()).failure(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspected_revision_is_that_of_the_last_write() {
    let member = FIXTURE.start(Product::subject()).await;
    for key in ["a", "b", "c"] {
        run(["put", key, "value", "--endpoints", &member.endpoint()]).success();
    }
    let dir = member.stop();
    let data = dir.data();

    assert_eq!(
        run(["inspect", "--data-dir", path_str(&data), "revision"]).success(),
        "4\n"
    );
}
