//! The runner in a temporary checkout whose jobs are shell commands.

use std::fs;
use std::process::Command;

use jiff::{Timestamp, ToSpan};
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

/// A line of the results, from other sources.
fn result(name: &str, outcome: &str, finished: u32) -> String {
    let record = serde_json::json!({
        "name": name, "outcome": outcome, "sources": "other", "finished": finished, "wall": 1, "cpu": 1, "missing": [],
    });
    format!("{record}\n")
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
        runner.args(["--artifacts=/dev/null", "--cpus=1"]).args(arguments);
        let output = runner.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert_eq!(Vec::from_iter(self.read("target/ran").lines()), ran, "{text}");
        text
    }
}

#[test]
fn slice_runs_failed_then_new_then_oldest_jobs_if_they_fit() {
    let names = ["recent", "old", "too-long", "new", "failed"];
    let checkout = Checkout::new(&names.map(|name| job(name, "release", "true")));
    let results = [
        result("recent", "passed", 9),
        result("old", "passed", 2),
        result("too-long", "passed", 1),
        result("failed", "failed", 20),
    ];
    checkout.write(RESULTS, &results.concat());
    checkout.write(TABLE, &row("too-long", 601));
    let output = checkout.check(&["release", "--minutes=10"], 0, &["failed", "new", "old", "recent"]);
    assert!(output.contains("11 min  too-long"), "{output}");
    checkout.check(&["release"], 0, &["too-long"]);
}

#[test]
fn interrupted_slice_is_continued_after_an_edit() {
    let checkout = Checkout::new(&[
        setup("build", "touch target/built"),
        job("first", "release", "rm target/built") + "needs = ['build']\n",
        job("second", "release", "[ -e edited ] || { kill $PPID; exec sleep 600; }"),
        job("third", "release", "rm target/built") + "needs = ['build']\n",
    ]);
    checkout.check(&["release"], 1, &["build", "first", "second"]);
    checkout.write("edited", "");
    let output = checkout.check(&["release", "--list"], 0, &[]);
    assert_eq!(output, "second\nthird\nfirst\n");
    checkout.check(&["release", "second", "third"], 0, &["second", "build", "third"]);
}

#[test]
fn release_result_lasts_until_the_product_or_the_tests_change() {
    let checkout = Checkout::new(&[job("fuzz", "release", "true")]);
    checkout.check(&["release"], 0, &["fuzz"]);
    for document in ["README.md", "docs/chart.svg", TABLE] {
        checkout.write(document, "# edited");
        checkout.check(&["release"], 0, &[]);
    }
    for tested in ["server/main.rs", "tests/script", "docs/runbook.md"] {
        checkout.write(tested, "edited");
        checkout.check(&["release"], 0, &["fuzz"]);
    }
    checkout.check(&["release", "fuzz"], 0, &["fuzz"]);
}

#[test]
fn edit_of_a_script_or_an_entry_voids_only_the_results_that_depend_on_it() {
    let checkout = Checkout::new(&[
        setup("build", "true old"),
        job("host", "release", "true provision/tests/hosts/bootstrap"),
        job("image", "release", "true") + "needs = ['build']\n",
    ]);
    checkout.write("provision/tests/hosts/bootstrap", "");
    checkout.check(&["release", "host"], 0, &["host"]);
    checkout.check(&["release"], 0, &["build", "image"]);

    checkout.write("provision/tests/hosts/functions.bash", "edited");
    checkout.check(&["release"], 0, &["host"]);

    let jobs = checkout.read("tests/jobs.toml");
    checkout.write("tests/jobs.toml", &jobs.replace("true old", "true new"));
    checkout.check(&["release"], 0, &["build", "image"]);

    checkout.write("provision/tests/lib/container.bash", "edited");
    checkout.check(&["release", "image"], 0, &["build", "image"]);
    checkout.check(&["release"], 0, &["host"]);
}

#[test]
fn slice_without_a_test_fails() {
    let checkout = Checkout::new(&[job("new", "release", "true")]);
    let output = checkout.check(&["release", "--minutes=4"], 2, &[]);
    assert!(output.contains("raise MINUTES"), "{output}");
    let since = format!("--since={}", Timestamp::now() - 56.minutes());
    checkout.check(&["release", "--minutes=60", &since], 2, &[]);
}

#[test]
fn setup_counts_with_its_longest_time_until_it_has_run_on_these_sources() {
    let checkout = Checkout::new(&[
        setup("build", "true"),
        job("host", "release", "true") + "needs = ['build']\n",
    ]);
    checkout.write(TABLE, &(row("build", 900) + &row("host", 60)));
    checkout.check(&["release", "--minutes=10"], 2, &[]);
    checkout.check(&["release", "build"], 0, &["build"]);
    checkout.check(&["release", "--minutes=10"], 0, &["build", "host"]);
    checkout.check(&["--update-table"], 0, &[]);
    assert!(checkout.read(TABLE).contains(&row("build", 900)));
    checkout.write("src/main.rs", "");
    checkout.check(&["release", "--minutes=10"], 2, &[]);
}

#[test]
fn failure_blocks_only_dependent_jobs() {
    let checkout = Checkout::new(&[
        setup("bake", "cat target/base"),
        setup("unused", "true"),
        job("boot", "release", "true") + "needs = ['bake']\n",
        job("fuzz", "release", "false"),
    ]);
    let output = checkout.check(&["release"], 1, &["bake", "fuzz"]);
    assert!(output.contains("cat: target/base"), "{output}");
    assert!(output.contains("2 failed, 1 not run"), "{output}");
    checkout.write("target/base", "");
    checkout.check(&["release"], 1, &["fuzz", "bake", "boot"]);
}

#[test]
fn second_tier_repeats_only_what_the_first_did_not_complete() {
    let skip = "echo etcd >>$TEST_SKIPS";
    let checkout = Checkout::new(&[
        job("unit", "quick", "true"),
        job("compare", "quick", skip),
        job("host", "all", "true"),
        job("fuzz", "release", "true"),
    ]);
    checkout.check(&["all"], 0, &["unit", "compare", "host"]);
    let output = checkout.check(&["quick"], 0, &["unit", "compare"]);
    assert!(output.contains("1 without etcd"), "{output}");
    checkout.check(&["quick"], 0, &["unit", "compare"]);
    checkout.check(&["all"], 0, &["compare", "host"]);
    checkout.check(&["release", "--all-tiers", "unit", "fuzz"], 0, &["unit", "fuzz"]);
}

#[test]
fn timeout_fails_a_job_even_if_it_exits_with_0() {
    let hang = "[[job]]\nname = 'hang'\ntier = 'quick'\ntimeout_minutes = 0.001\n\
                command = 'trap \"exit 0\" TERM; while :; do sleep 1; done'\n";
    let output = Checkout::new(&[hang.to_owned()]).check(&["quick"], 1, &[]);
    assert!(output.contains("TIMEOUT"), "{output}");
}

#[test]
fn interrupted_run_fails_and_starts_no_more_jobs() {
    let checkout = Checkout::new(&[
        job("first", "quick", "kill $PPID; exec sleep 600"),
        job("second", "quick", "true"),
    ]);
    let output = checkout.check(&["quick"], 1, &["first"]);
    assert!(output.contains("2 not run"), "{output}");
}

#[test]
fn unknown_names_and_long_timeouts_are_errors() {
    let unit = job("unit", "quick", "true");
    let checkout = Checkout::new(std::slice::from_ref(&unit));
    let output = checkout.check(&["quick", "unit", "typo"], 2, &[]);
    assert!(output.contains("matches \"typo\""), "{output}");
    let output = checkout.check(&["release", "unit"], 2, &[]);
    assert!(output.contains("try `make test`"), "{output}");
    let output = Checkout::new(&[unit.replace("= 5", "= 41")]).check(&["quick"], 2, &[]);
    assert!(output.contains("more than 40 minutes"), "{output}");
    let output = Checkout::new(&[unit + "needs = ['typo']\n"]).check(&["quick"], 2, &[]);
    assert!(output.contains("unit needs typo"), "{output}");
}

#[test]
fn estimates_change_only_on_request_and_only_for_a_pass() {
    let checkout = Checkout::new(&[job("good", "quick", "true"), job("bad", "quick", "false")]);
    let table = [("good", 900), ("bad", 800), ("removed", 700)].map(|(name, seconds)| row(name, seconds));
    checkout.write(TABLE, &table.concat());
    checkout.check(&["quick"], 1, &["good", "bad"]);
    assert_eq!(checkout.read(TABLE), table.concat());
    checkout.check(&["quick", "--update-table"], 0, &[]);
    assert!(!checkout.read(TABLE).contains(&table[0]));
    assert!(checkout.read(TABLE).contains(&table[1]));
    assert!(!checkout.read(TABLE).contains("removed"));
}

#[test]
fn time_of_a_warm_run_is_not_taken_for_a_cold_one() {
    let table = row("build", 0) + &row("host", 60);
    for (of_setup, of_job, expected) in [
        ("", "", " 6 min  host"),
        ("cold_minutes = 3\n", "", " 4 min  host"),
        ("cold_minutes = 3\n", "cold_minutes = 2\n", " 5 min  host"),
    ] {
        let checkout = Checkout::new(&[
            setup("build", "true") + of_setup,
            job("host", "release", "true") + "needs = ['build']\n" + of_job,
        ]);
        checkout.write(TABLE, &table);
        let output = checkout.check(&["release", "--minutes=3"], 2, &[]);
        assert!(output.contains(expected), "{output}");
    }
}

const DEPLOY: &str = "
[[job]]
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
    checkout.check(&["release", "guide"], 0, &["dist", "published guide"]);
    checkout.check(&["release", "adopt"], 0, &["dist", "etcd", "published adopt"]);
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
        (["release", "adopt"], "published adopt"),
    ] {
        let checkout = checkout_with_deploy();
        checkout.write("target/ran", "");
        let mut runner = checkout.command(env!("CARGO_BIN_EXE_test-runner"));
        runner.env("BUILD", "debug").arg("--artifacts=/dev/null");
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
