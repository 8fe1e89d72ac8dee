//! The runner in a temporary checkout whose jobs are shell commands.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

const TABLE: &str = "tests/estimates.tsv";
const RESULTS: &str = "target/test-results/test-release.jsonl";

struct Checkout(TempDir);

/// A setup that appends its name to `target/ran`, and then runs the command. It is exclusive, which fixes the order.
fn setup(name: &str, command: &str) -> String {
    format!(
        "[[setup]]\nname = '{name}'\nexclusive = true\ntimeout_minutes = 5\n\
         command = 'echo {name} >>target/ran; {command}'\n"
    )
}

/// Like [`setup`], for a test.
fn job(name: &str, tier: &str, command: &str) -> String {
    setup(name, command).replace("[[setup]]", &format!("[[job]]\ntier = '{tier}'"))
}

/// A row of the table of estimates.
fn row(name: &str, seconds: u32) -> String {
    format!("{name}\t{seconds}.0\t1.0\n")
}

impl Checkout {
    fn new(jobs: &[String]) -> Checkout {
        let checkout = Checkout(tempfile::tempdir().unwrap());
        checkout.write("tests/jobs.toml", &(jobs.concat() + "[rust]\ntimeout_minutes = 5\n"));
        checkout.write(TABLE, "");
        checkout
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap()
    }

    /// Without the variables of the run that this test is a part of.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        command.current_dir(&self.0);
        command
    }

    /// Checks the exit code and the jobs that ran, and returns the output.
    #[track_caller]
    fn check(&self, arguments: &[&str], code: i32, ran: &[&str]) -> String {
        self.write("target/ran", "");
        let mut runner = self.command(env!("CARGO_BIN_EXE_test-runner"));
        runner.arg("--cpus=1").args(arguments);
        let output = runner.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert_eq!(Vec::from_iter(self.read("target/ran").lines()), ran, "{text}");
        text
    }
}

#[test]
fn failure_blocks_only_dependent_jobs() {
    let checkout = Checkout::new(&[
        setup("bake", "cat target/base"),
        setup("unused", "true"),
        job("boot", "release", "true") + "needs = ['bake']\n",
        job("fuzz", "release", "false"),
    ]);
    let output = checkout.check(&["--tiers=release"], 1, &["bake", "fuzz"]);
    assert!(output.contains("cat: target/base"), "{output}");
    assert!(output.contains("2 failed, 1 not run"), "{output}");
    checkout.write("target/base", "");
    checkout.check(&["--tiers=release"], 1, &["bake", "boot", "fuzz"]);
}

#[test]
fn each_run_has_all_tests_of_its_tiers_and_no_others() {
    let checkout = Checkout::new(&[
        job("unit", "quick", "true"),
        job("host", "slow", "true"),
        job("boot", "release", "true"),
        job("fuzz", "extended", "true"),
    ]);
    checkout.check(&["--tiers=quick"], 0, &["unit"]);
    checkout.check(&["--tiers=slow"], 0, &["host"]);
    checkout.check(&["--tiers=quick,slow"], 0, &["unit", "host"]);
    checkout.check(&["--tiers=release"], 0, &["boot"]);
    checkout.check(&["--tiers=release"], 0, &["boot"]);
    checkout.check(&["--tiers=extended"], 0, &["fuzz"]);
}

#[test]
fn summary_names_what_a_skipped_test_lacks() {
    let checkout = Checkout::new(&[job("compare", "quick", "echo etcd >>$TEST_SKIPS")]);
    let output = checkout.check(&["--tiers=quick"], 0, &["compare"]);
    assert!(output.contains("1 without etcd"), "{output}");
}

#[test]
fn timeout_fails_a_job_even_if_it_exits_with_0() {
    let hang = "[[job]]\nname = 'hang'\ntier = 'quick'\ntimeout_minutes = 0.001\n\
                command = 'trap \"exit 0\" TERM; while :; do sleep 1; done'\n";
    let output = Checkout::new(&[hang.to_owned()]).check(&["--tiers=quick"], 1, &[]);
    assert!(output.contains("TIMEOUT"), "{output}");
}

#[test]
fn interrupted_run_fails_and_starts_no_more_jobs() {
    let checkout = Checkout::new(&[
        job("first", "quick", "kill $PPID; exec sleep 600"),
        job("second", "quick", "true"),
    ]);
    let output = checkout.check(&["--tiers=quick"], 1, &["first"]);
    assert!(output.contains("2 not run"), "{output}");
}

#[test]
fn unknown_names_are_errors() {
    let unit = job("unit", "quick", "true");
    let checkout = Checkout::new(std::slice::from_ref(&unit));
    let output = checkout.check(&["--tiers=quick", "unit", "typo"], 2, &[]);
    assert!(output.contains("matches \"typo\""), "{output}");
    let output = checkout.check(&["--tiers=release", "unit"], 2, &[]);
    assert!(output.contains("try `make test`"), "{output}");
    let output = Checkout::new(&[unit + "needs = ['typo']\n"]).check(&["--tiers=quick"], 2, &[]);
    assert!(output.contains("unit needs typo"), "{output}");
}

#[test]
fn estimates_change_only_on_request_and_only_for_a_pass() {
    let checkout = Checkout::new(&[job("good", "quick", "true"), job("bad", "quick", "false")]);
    let table = [("good", 900), ("bad", 800), ("removed", 700)].map(|(name, seconds)| row(name, seconds));
    checkout.write(TABLE, &table.concat());
    checkout.check(&["--tiers=quick"], 1, &["good", "bad"]);
    assert_eq!(checkout.read(TABLE), table.concat());
    checkout.check(&["--tiers=quick", "--update-table"], 0, &[]);
    assert!(!checkout.read(TABLE).contains(&table[0]));
    assert!(checkout.read(TABLE).contains(&table[1]));
    assert!(!checkout.read(TABLE).contains("removed"));
}

#[test]
fn estimate_of_a_setup_is_not_lowered_by_a_run_that_finds_its_work_done() {
    let checkout = Checkout::new(&[
        setup("build", "true"),
        job("host", "release", "true") + "needs = ['build']\n",
    ]);
    checkout.write(TABLE, &row("build", 900));
    checkout.check(&["--tiers=release"], 0, &["build", "host"]);
    checkout.check(&["--update-table"], 0, &[]);
    assert!(checkout.read(TABLE).contains(&row("build", 900)));
}

const DEPLOY: &str = "
[[job]]
tier = 'release'
command = 'echo $BUILD $CHAIN | tee -a target/ran; [ ! -e broken ]'
env = 'BUILD=published CHAIN=guide'
needs = ['dist']
exclusive = true
timeout_minutes = 5
variants = [{ name = 'guide' }, { name = 'adopt', env = 'CHAIN=adopt', needs = ['etcd'] }]
";

fn checkout_with_deploy() -> Checkout {
    Checkout::new(&[
        setup("dist", "true"),
        setup("etcd", "[ ! -e offline ]"),
        DEPLOY.to_owned(),
    ])
}

#[test]
fn variant_adds_its_variables_and_setups() {
    let checkout = checkout_with_deploy();
    checkout.check(&["--tiers=release", "guide"], 0, &["dist", "published guide"]);
    checkout.check(&["--tiers=release", "adopt"], 0, &["dist", "etcd", "published adopt"]);
}

#[test]
fn job_in_the_terminal_shows_its_output_and_records_no_result() {
    let checkout = checkout_with_deploy();
    let output = checkout.check(&["--job=adopt"], 0, &["dist", "etcd", "published adopt"]);
    assert_eq!(output, "published adopt\n");
    assert!(!checkout.0.path().join(RESULTS).exists());
    checkout.check(&["--job=adopt", "--no-setups"], 0, &["published adopt"]);
}

#[test]
fn variables_of_the_caller_override_those_of_a_job_only_in_the_terminal() {
    for (arguments, expected) in [
        (["--job", "adopt"], "debug adopt"),
        (["--tiers=release", "adopt"], "published adopt"),
    ] {
        let checkout = checkout_with_deploy();
        checkout.write("target/ran", "");
        let mut runner = checkout.command(env!("CARGO_BIN_EXE_test-runner"));
        runner.env("BUILD", "debug");
        assert!(runner.args(arguments).output().unwrap().status.success());
        assert_eq!(checkout.read("target/ran").lines().last(), Some(expected));
    }
}

#[test]
fn job_in_the_terminal_fails_with_its_command_or_setup() {
    let checkout = checkout_with_deploy();
    assert!(checkout.check(&["--job=typo"], 2, &[]).contains("one of: guide adopt"));
    checkout.write("broken", "");
    checkout.check(&["--job=adopt"], 1, &["dist", "etcd", "published adopt"]);
    checkout.write("offline", "");
    checkout.check(&["--job=adopt"], 2, &["dist", "etcd"]);
}

#[test]
fn only_a_job_with_guests_gets_more_weight() {
    // Without the kernel's feature or without root, the job must still run.
    let probe = ["sh", "-c", "echo -10 >/proc/self/autogroup"];
    let can_be_raised = Command::new("setsid").args(probe).output().unwrap().status.success();
    let report = "grep -so -- -10$ /proc/self/autogroup >>target/ran || true";
    let checkout = Checkout::new(&[
        job("boot", "release", report) + "guests = true\n",
        job("host", "release", report),
    ]);

    let raised: &[&str] = if can_be_raised { &["-10"] } else { &[] };
    checkout.check(&["--tiers=release"], 0, &[&["boot"], raised, &["host"]].concat());
}
