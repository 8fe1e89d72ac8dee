//! The runner in a temporary checkout whose jobs are shell commands.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

const RUST_TIERS: &str = "[rust]\ntimeout_minutes = 5\nquick_limit = { wall = 9, cpu = 9 }\nquick = []\nrelease = []\n";

struct Checkout(TempDir);

/// A job that appends its name to `target/ran`, and then runs the command. It is exclusive, which fixes the order.
fn job(name: &str, tier: &str, command: &str) -> String {
    format!(
        "[[job]]\nname = '{name}'\ntier = '{tier}'\nexclusive = true\ntimeout_minutes = 5\n\
         command = 'echo {name} >>target/ran; {command}'\n"
    )
}

impl Checkout {
    fn new(jobs: &[String]) -> Checkout {
        let checkout = Checkout(tempfile::tempdir().unwrap());
        checkout.write("tests/jobs.toml", &(RUST_TIERS.to_owned() + &jobs.concat()));
        checkout.write("tests/durations.tsv", "");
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

    /// Checks the exit code and the jobs that ran, and returns the output.
    #[track_caller]
    fn check(&self, arguments: &[&str], code: i32, ran: &[&str]) -> String {
        self.write("target/ran", "");
        let output = Command::new(env!("CARGO_BIN_EXE_test-runner"))
            .args(["--artifacts=/dev/null", "--cpus=1"])
            .args(arguments)
            .current_dir(&self.0)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert_eq!(Vec::from_iter(self.read("target/ran").lines()), ran);
        text
    }
}

#[test]
fn release_resumes_after_a_failure_until_a_source_changes() {
    let checkout = Checkout::new(&[
        job("bake", "all", "cat target/base"),
        job("boot", "release", "true") + "needs = ['bake']\n",
        job("fuzz", "release", "true"),
    ]);
    let output = checkout.check(&["release"], 1, &["bake", "fuzz"]);
    assert!(output.contains("cat: target/base"), "{output}");
    assert!(output.contains("1 failed, 1 not run"), "{output}");
    checkout.write("target/base", "");
    checkout.check(&["release"], 0, &["bake", "boot"]);
    checkout.check(&["release"], 0, &[]);
    checkout.check(&["release", "boot"], 0, &["boot"]);
    checkout.write("src/main.rs", "");
    checkout.check(&["release"], 0, &["bake", "boot", "fuzz"]);
}

#[test]
fn second_tier_repeats_only_what_the_first_did_not_complete() {
    let skip = "[ -z $TEST_QUICK ] || echo etcd >>$TEST_SKIPS";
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
fn unknown_names_are_errors() {
    let unit = job("unit", "quick", "true");
    let checkout = Checkout::new(std::slice::from_ref(&unit));
    let output = checkout.check(&["quick", "unit", "typo"], 2, &[]);
    assert!(output.contains("matches \"typo\""), "{output}");
    let output = checkout.check(&["release", "unit"], 2, &[]);
    assert!(output.contains("try `make test`"), "{output}");
    let output = Checkout::new(&[unit + "needs = ['typo']"]).check(&["quick"], 2, &[]);
    assert!(output.contains("unit needs typo"), "{output}");
}

#[test]
fn update_replaces_only_the_times_of_passed_jobs() {
    let checkout = Checkout::new(&[job("good", "quick", "true"), job("bad", "quick", "false")]);
    let table = "900\t900\tgood\n800\t800\tbad\n700\t700\tremoved\n";
    checkout.write("tests/durations.tsv", table);
    checkout.check(&["quick"], 1, &["good", "bad"]);
    checkout.check(&["quick", "--update-durations"], 0, &[]);
    let table = checkout.read("tests/durations.tsv");
    assert!(table.ends_with("\tgood\n800.0\t800.0\tbad\n"), "{table}");
    assert!(!table.contains("900"), "{table}");
}
