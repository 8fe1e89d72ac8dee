//! Names that clients have chosen cannot control the operator's terminal, and reach a pipe unchanged.

use std::fs::File;
use std::io::Read;

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::PRODUCTION;
use holdfast_tests::member::Product;
use holdfast_tests::offline_tool::{command, run};

const NAME: &str = "a\x1b[2J\nb\u{9b}";

fn on_terminal(arguments: &[&str]) -> String {
    let pty = nix::pty::openpty(None, None).expect("a terminal");
    let status = command(arguments).stdout(pty.slave).status().expect("the tool runs");
    assert!(status.success(), "{arguments:?}");

    // A process that another test has started may have inherited the terminal, so its end may never come.
    nix::fcntl::fcntl(&pty.master, nix::fcntl::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).expect("a flag");
    let mut bytes = Vec::new();
    File::from(pty.master)
        .read_to_end(&mut bytes)
        .expect_err("a terminal has no end of file");
    String::from_utf8(bytes).expect("text")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_escape_names_only_on_a_terminal() {
    let fixture = PRODUCTION
        .plaintext("only the output matters")
        .single_member("only the output matters");
    let member = fixture.start(Product::Holdfast).await;
    let endpoint = format!("--endpoints={}", member.endpoint());
    let tool = |words: &[&str]| run([words, &[&endpoint]].concat()).success().to_owned();

    let granted = tool(&["lease", "grant", "600"]);
    let lease = granted.split(' ').nth(1).expect("an ID");
    tool(&["put", NAME, "value", "--lease", lease]);
    tool(&["role", "add", NAME]);
    tool(&["role", "grant-permission", NAME, "read", NAME, "--prefix"]);
    tool(&["user", "add", NAME, "--no-password"]);
    tool(&["user", "grant-role", NAME, NAME]);

    for words in [
        &["get", "a", "--prefix", "--keys-only"][..],
        &["lease", "timetolive", lease, "--keys"],
        &["role", "list"],
        &["role", "get", NAME],
        &["user", "list"],
    ] {
        assert_contains(&tool(words), NAME);
        let shown = on_terminal(&[words, &[&endpoint]].concat());
        assert_contains(&shown, r"a\x1b[2J\nb\xc2\x9b");
        assert!(!shown.contains(['\x1b', '\u{9b}']), "{words:?}: {shown:?}");
    }
    assert_contains(
        &on_terminal(&["user", "list", "--json", &endpoint]),
        r"a\u001b[2J\nb\u009b",
    );
}
