//! Behaviour of etcd and etcdctl that scripts rely on.

use std::fs::{self, File};
use std::process::Command;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::{FAST_ELECTIONS, PRODUCTION};
use holdfast_tests::member::Product;
use holdfast_tests::member_dir::MemberDir;
use holdfast_tests::offline_tool::{command, output, run};
use holdfast_tests::tools::{EtcdVersion, etcd_program, holdfast};
use prerequisites::require;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn passwords_are_read_from_standard_input_in_the_order_of_etcdctl() {
    require!(EtcdVersion::V3_7);
    let fixture = PRODUCTION.plaintext("only the password must identify the user");
    let member = fixture.start_with(Product::Holdfast, &["--bcrypt-cost=4"]).await;
    let (endpoint, input) = (member.endpoint(), member.dir().sibling_path("input"));
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        output(command(["--endpoints", &endpoint]).args(line.split(' '))).success();
    }

    for (text, line, succeeds) in [
        ("secret", "--user=root put key value", true),
        ("secret\r\n", "--user=root user list", true),
        (" secret \n", "--user=root user list", true),
        ("wrong\n", "--user=root user list", false),
        ("secret\nvalue\n", "--user=root put key", false),
        ("secret\n\nput a b\n\n\n", "--user=root txn", true),
        ("one\ntwo\n", "--user=root:secret user add NAME", false),
        ("one\none\nsecret\n", "--user=root user add NAME", true),
        ("one\n", "--user=NAME user get NAME", true),
        (
            "two\nsecret\n",
            "--user=root user passwd NAME --interactive=false",
            true,
        ),
        ("two\n", "--user=NAME user get NAME", true),
    ] {
        fs::write(&input, text).expect("written");
        for (mut tool, name) in [
            (Command::new(etcd_program(EtcdVersion::V3_7, "etcdctl")), "theirs"),
            (Command::new(holdfast()), "ours"),
        ] {
            // etcdctl runs stty.
            tool.env_clear()
                .env("PATH", "/usr/bin:/bin")
                .args(["--endpoints", &endpoint])
                .args(line.replace("NAME", name).split(' '));
            let result = output(tool.stdin(File::open(&input).expect("a file")));
            assert_eq!(result.code == 0, succeeds, "{name}: {line}: {result:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_at_the_peer_port_is_told_the_client_url() {
    let member = PRODUCTION.start(Product::Holdfast).await;
    for words in [["member", "list"], ["watch", "key"]] {
        let endpoint = member.peer_endpoint();
        let error = run(words.into_iter().chain(["--endpoints", &endpoint])).failure(1);
        assert_contains(&error, "this is the peer port");
        assert_contains(&error, &member.address());
    }
    member
        .wait_for_log_line("refused a gRPC client at the peer port", 0)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_tells_bitnamis_script_whether_the_member_is_in_its_cluster() {
    let mut cluster = PRODUCTION.cluster(&[Product::Holdfast; 3], &FAST_ELECTIONS).await;
    let [first, second, third] = &mut cluster.members[..] else {
        unreachable!("there are three members");
    };
    first
        .wait_for_log_line("established TCP streaming connection with remote peer", 0)
        .await;

    // A member with another ID listens at the URL of the second.
    second.kill_process();
    third.kill_process();
    second.add_flags(&[&format!("--data-dir={}", third.dir().data().display())]);
    second.launch();
    second
        .wait_for_log_line("ignored streaming request; ID mismatch", 0)
        .await;

    first.kill_process();
    fs::remove_dir_all(first.dir().data()).expect("a data directory");
    first.add_flags(&["--initial-cluster-token=another", "--log-format=json"]);
    first.launch();
    first.wait_for_log_line(r#""error":"cluster ID mismatch""#, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_password_in_the_environment_requires_authentication() {
    let fixture = PRODUCTION
        .single_member("it has no effect on other members")
        .without_auth("the variables ask for it");
    for name in ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"] {
        let mut member = fixture.spawn_in(Product::Holdfast, MemberDir::new(), &[], &[(name, "hunter2")]);
        let status = member.wait_until_ready_or_exit().await.expect("an exit");
        assert_eq!(status.code(), Some(2));
        assert_contains(&member.log(), &format!("{name} is set, but authentication is off"));
        assert!(!member.log().contains("hunter2"));

        member.add_environment(&[("BITNAMI_APP_NAME", "etcd")]);
        member.launch();
        member.wait_until_ready().await;
    }

    let mut member = PRODUCTION.single_member("as above").start(Product::Holdfast).await;
    member.add_environment(&[("ETCD_ROOT_PASSWORD", "hunter2")]);
    member.restart().await;
}

#[tokio::test]
async fn health_of_a_cluster_fails_for_an_endpoint_of_another_cluster() {
    let fixture = holdfast_tests::fixture::PRODUCTION
        .single_member("two clusters are needed")
        .plaintext("they have no common CA");
    let other = fixture.start(Product::Holdfast).await;
    let member = fixture
        .start_with(
            Product::Holdfast,
            &[&format!("--advertise-client-urls={}", other.url())],
        )
        .await;

    // The first list leads to the other cluster. The second is in order, but the endpoints disagree.
    for endpoints in [member.url(), format!("{},{}", other.url(), member.url())] {
        let output = holdfast_tests::offline_tool::run(["health", "--cluster", "--endpoints", &endpoints]);
        assert_eq!(output.code, 1);
        assert!(output.stderr.contains("belongs to the cluster"), "{}", output.stderr);
    }

    // Testcontainers for Node waits for this field.
    member.wait_for_log_line(r#""status":"SERVING""#, 0).await;
}
