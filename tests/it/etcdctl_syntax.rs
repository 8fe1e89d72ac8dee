//! The commands, flags, formats, variables and transactions of etcdctl and etcdutl, compared with the real programs.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use holdfast_tests::assertions::assert_contains;
use holdfast_tests::fixture::{Fixture, PRODUCTION};
use holdfast_tests::member::{Member, Product};
use holdfast_tests::offline_tool::{self, CommandOutput, output};
use holdfast_tests::tools::{EtcdVersion, etcd_program};
use prerequisites::require;

const FIXTURE: Fixture = PRODUCTION
    .single_member("an election would change the output")
    .plaintext("the tests set the variables themselves");

fn ours(program: &str) -> Command {
    let mut command = offline_tool::command([""; 0]);
    command.arg0(program);
    command
}

fn real(program: &str) -> Command {
    let mut command = Command::new(etcd_program(EtcdVersion::V3_7, program));
    command.env_clear();
    command
}

fn at(member: &Member, mut etcdctl: Command, line: &str) -> Command {
    etcdctl
        .env("ETCDCTL_ENDPOINTS", member.url())
        .env("ETCDCTL_COMMAND_TIMEOUT", "1m")
        .env("ETCDCTL_DIAL_TIMEOUT", "1m")
        .args(line.split(' '));
    etcdctl
}

fn with_input(mut command: Command, input: &str) -> CommandOutput {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(input.as_bytes()).expect("it fits into the pipe");
    drop(writer);
    output(command.stdin(Stdio::from(reader)))
}

/// The indented lines below the titles that end in `title`.
fn section<'a>(help: &'a str, title: &str) -> Vec<&'a str> {
    let mut is_inside = false;
    let lines = help.lines().filter(|line| {
        if !line.is_empty() && !line.starts_with(' ') {
            is_inside = line.to_lowercase().trim_end_matches(':').ends_with(title);
        }
        is_inside && line.starts_with(' ')
    });
    lines.map(str::trim).collect()
}

/// Both spellings of the flag in a line such as `-w, --write-out string   set the format`, each with a valid value.
fn spellings(line: &str) -> Vec<String> {
    let (definition, _) = line.split_once("  ").expect("a description");
    let (short, long) = definition
        .split_once(", ")
        .map_or((None, definition), |(short, long)| (Some(short), long));
    let (long, kind) = long.split_once(' ').unwrap_or((long, ""));
    let value = match (long, kind) {
        ("--help", _) => return Vec::new(),
        (_, "") => {
            return short
                .into_iter()
                .map(str::to_owned)
                .chain([format!("{long}=true")])
                .collect();
        }
        ("--write-out", _) => "fields",
        ("--consistency", _) => "s",
        ("--order", _) => "DESCEND",
        ("--sort-by", _) => "MODIFY",
        (_, "duration") => "1s",
        _ => "1",
    };
    let names = short.into_iter().chain([long]);
    names.flat_map(|name| [name.to_owned(), value.to_owned()]).collect()
}

#[test]
#[ignore = "needs etcd"]
fn every_command_and_flag_is_accepted_or_has_a_hint() {
    require!(EtcdVersion::V3_7);
    let (mut accepted, mut hinted) = (0, Vec::new());
    let options = output(real("etcdctl").arg("options")).success();
    let etcdctl_flags = section(&options, "any command");
    assert!(etcdctl_flags.len() > 15, "{options}");
    for (program, global_flags) in [("etcdctl", etcdctl_flags), ("etcdutl", Vec::new())] {
        let mut open: Vec<Vec<String>> = vec![Vec::new()];
        while let Some(names) = open.pop() {
            let help = output(real(program).args(&names).arg("--help")).success();
            let subcommands = section(&help, "commands");
            for line in &subcommands {
                let name = line.split(' ').next().expect("a name").to_owned();
                open.push([&names[..], &[name]].concat());
            }
            if !subcommands.is_empty() {
                continue;
            }
            // The flags come first, where the tools must know which of them have values. clap parses all of them
            // before it reaches `--help`.
            let flags = [&global_flags[..], &section(&help, "flags")].concat();
            let flags = flags
                .into_iter()
                .filter(|line| line.starts_with('-'))
                .flat_map(spellings);
            let result = output(ours(program).args(flags).args(&names).arg("--help"));
            let name = names.join(" ");
            if result.code == 0 {
                let is_own_help = result.stdout.contains("Usage: holdfast") && !result.stdout.contains("Tools:");
                assert!(is_own_help || name == "help" || name == "version", "{name}: {result:?}");
                accepted += 1;
                continue;
            }
            // The tools cannot know the switches of a command that they lack, so its own flags follow its name.
            let own_flags = section(&help, "flags").into_iter().flat_map(spellings);
            let hint = output(ours(program).args(&names).args(own_flags)).failure(2);
            assert!(
                hint.contains(&format!("there is no command \"{}", names[0])),
                "{name}: {result:?}"
            );
            hinted.push(format!("{program} {name}"));
        }
    }
    hinted.sort();
    let expected = [
        "etcdctl check datascale",
        "etcdctl check perf",
        "etcdctl completion",
        "etcdctl downgrade cancel",
        "etcdctl downgrade enable",
        "etcdctl downgrade validate",
        "etcdctl elect",
        "etcdctl make-mirror",
        "etcdctl options",
        "etcdutl completion",
        "etcdutl migrate",
    ];
    assert_eq!(hinted, expected);
    assert!(accepted > 40, "the commands were not found");
}

#[test]
fn unknown_command_never_starts_a_server_under_a_clients_name() {
    for (program, line, expected) in [
        (
            "etcdctl",
            "--endpoints=a:1 check perf --load=s",
            "`holdfast health --cluster`",
        ),
        ("etcdctl", "serve", "no such command"),
        ("etcdctl", "--name=a", "the command is missing"),
        ("etcdutl", "migrate --data-dir d", "`holdfast level`"),
        ("etcdutl", "defrag", "--data-dir is required"),
        ("etcd", "grpc-proxy start", "`etcd grpc-proxy`"),
        ("holdfast", "set k v", "`holdfast put`"),
        ("holdfast", "--name a b", "is not a valid flag"),
    ] {
        assert_contains(&output(ours(program).args(line.split(' '))).failure(2), expected);
    }
}

/// Runs command lines, each with its standard input, with etcdctl on one member and with the tools on another.
async fn assert_same_as_etcdctl(lines: &[(&str, &str)]) {
    let mut transcripts = Vec::new();
    for program in [real, ours] {
        let member = FIXTURE.start(Product::Holdfast).await;
        let api = member.client();
        api.grant_lease(0x1f, 600).await.expect("a lease");
        let header = api.all_keys().await.header.expect("a header");
        let mut transcript = Vec::new();
        for (line, input) in lines {
            let mut text = with_input(at(&member, program("etcdctl"), line), input).success();
            for id in [header.cluster_id, header.member_id] {
                text = text.replace(&id.to_string(), "ID").replace(&format!("{id:x}"), "HEX");
            }
            transcript.push((text, api.all_keys().await.kvs));
        }
        transcripts.push(transcript);
    }
    for (index, line) in lines.iter().enumerate() {
        assert_eq!(transcripts[1][index], transcripts[0][index], "{line:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn formats_and_odd_values_have_the_results_of_etcdctl() {
    require!(EtcdVersion::V3_7);
    assert_same_as_etcdctl(&[
        (
            "put a -w fields",
            "\"\\'\x07\x1b\x7f\n\té\u{301}\u{a0}\u{200b}😀\u{e0001}",
        ),
        ("put b 2 --lease 1f", ""),
        ("put b 3 --ignore-lease --prev-kv -w fields --hex", ""),
        ("put c 4", ""),
        ("put c --ignore-value --lease=1f --prev-kv --hex", ""),
        ("get a z -wfields", ""),
        ("get a z --hex --print-value-only", ""),
        ("get a z --limit=-1 --rev -1 --order= --sort-by= --stream", ""),
        ("get a z --min-mod-rev 3 --max-mod-rev 4 --keys-only -w json", ""),
        ("get a z --min-create-rev 3 --max-create-rev=3", ""),
        (
            "--keepalive-time=0 --keepalive-timeout 5s --max-recv-bytes 9999 get c",
            "",
        ),
        ("del b --from-key --prev-kv -w fields", ""),
        ("del a --prev-kv --hex", ""),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn transactions_have_the_results_of_etcdctl() {
    require!(EtcdVersion::V3_7);
    let quoting = r#"create("a") = "0"

put a "1 \"\x41\101\u00e9\n\xff"
put 'b c' '\n "'
put d {"json":'x'} --lease=1f
put -- e -1
put f ""

get a

"#;
    let all_kinds = "\nput a 2 --prev-kv\nget a --from-key --limit -1\ndel f g --range --prev-kv=true\nget none\n\n\n";
    assert_same_as_etcdctl(&[
        ("txn", quoting),
        ("txn -i --hex", quoting),
        ("txn -w fields", all_kinds),
        ("txn -w json --interactive=false", all_kinds),
        (
            "txn",
            "  ver(\"a\") > \"2\"\r\nm(\"a\") < \"9\"\nval(`b c`) != \"\"\n \ndel d --prefix\n\n\n",
        ),
        ("txn -w json", "value(\"a\") = \"1\"\n\nput a won\n\nput a lost\n\n"),
        ("txn", "\n\n\n"),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_transaction_sends_nothing() {
    let member = FIXTURE.start(Product::Holdfast).await;
    let txn = |input: &str| with_input(at(&member, ours("etcdctl"), "txn"), input);
    let comparisons = [
        ("put k v", "expected a comparison"),
        (r#"mod(k) = "0""#, "double quotes"),
        (r#"mod("k") >= "0""#, "operators"),
        (r#"mod("k") = "x""#, "not a number"),
        (r#"mod("k") = "0" && mod("j") = "1""#, "text follows"),
        (r#"age("k") = "0""#, "begins with value"),
    ];
    let requests = [
        ("set k v", "get, put or del"),
        ("put k", "the value is missing"),
        ("put k two words", "unexpected argument 'words'"),
        (r#"put k "open"#, "closing quotation mark is missing"),
        (r#"del "a"z"#, "expected a space"),
        (r#"put k "\d""#, "invalid escape"),
        ("put k v --endpoints=other:2379", "unexpected argument"),
        ("del k --help", "unexpected argument"),
    ];
    let mut inputs = vec![
        ("\nput k v\n\nput k cut".to_owned(), "line 4: the input ends too early"),
        ("\nput k v\n\n".to_owned(), "line 4: the input ends too early"),
        ("\nput k v\n\n\nput k dropped\n\n".to_owned(), "more text follows"),
    ];
    inputs.extend(comparisons.map(|(line, cause)| (format!("{line}\n\nput k v\n\nput k v\n\n"), cause)));
    inputs.extend(requests.map(|(line, cause)| (format!("\nput j v\n\n{line}\n\n"), cause)));
    for (input, cause) in inputs {
        let error = txn(&input).failure(2);
        assert_contains(&error, cause);
        assert_contains(&error, "nothing was sent");
    }
    let api = member.client();
    assert_eq!(api.all_keys().await.header.expect("a header").revision, 1);

    // The ID of a lease is hexadecimal, as everywhere else.
    api.grant_lease(0x10, 600).await.expect("a lease");
    api.put_with_lease("k", "v", 0x10).await.expect("a put");
    assert_eq!(txn("lease(\"k\") = \"10\"\n\n\n\n").success(), "SUCCESS\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_are_honoured_refused_or_reported() {
    let member = FIXTURE.start(Product::Holdfast).await;
    member.client().put("k", "v").await.expect("a put");
    let run = |variable: &str, line: &str| {
        let (name, value) = variable.split_once('=').expect("an assignment");
        output(at(&member, ours("etcdctl"), line).env(format!("ETCDCTL_{name}"), value))
    };
    for (variable, line, expected) in [
        ("WRITE_OUT=json", "member list", "{"),
        ("WRITE_OUT=json", "get k -w simple", "k\nv\n"),
        ("WRITE_OUT=table", "get k", "k\nv\n"),
        ("WRITE_OUT=table", "lease list --json", "{"),
        ("WRITE_OUT=fields", "endpoint health", "\"Endpoint\" : "),
        ("HEX=true", "get k", "\\x6b\n"),
        ("HEX=true", "get k --hex=false", "k\nv\n"),
        ("KEEPALIVE_TIME=20s", "get k", "k\nv\n"),
        ("DIAL_TIMEOUT=0", "get k", "k\nv\n"),
        ("API=3", "get k", "k\nv\n"),
        ("DISCOVERY_SRV=", "get k", "k\nv\n"),
    ] {
        let result = run(variable, line);
        assert!(result.stdout.starts_with(expected), "{variable} {line}: {result:?}");
        assert_eq!((result.code, result.stderr.as_str()), (0, ""), "{variable} {line}");
    }
    for (variable, line, expected) in [
        ("DISCOVERY_SRV=example.invalid", "del k", "ETCDCTL_DISCOVERY_SRV"),
        (
            "DISCOVERY_SRV=example.invalid",
            "endpoint status",
            "ETCDCTL_DISCOVERY_SRV",
        ),
        ("DISCOVERY_SRV=example.invalid", "defrag", "ETCDCTL_DISCOVERY_SRV"),
        ("API=3", "-d example.invalid member list", "--discovery-srv"),
        (
            "WRITE_OUT=protobuf",
            "del k",
            "ETCDCTL_WRITE_OUT=protobuf is not supported",
        ),
        (
            "COMMAND_TIMEOUT=5",
            "del k",
            "ETCDCTL_COMMAND_TIMEOUT=5: time: missing unit",
        ),
        ("CERT=client.crt", "del k", "both --cert and --key"),
        ("WATCH_KEY=k", "watch -- date", "ETCDCTL_WATCH_KEY"),
        ("WATCH_RANGE_END=z", "watch k", "ETCDCTL_WATCH_RANGE_END"),
    ] {
        assert_contains(&run(variable, line).failure(2), expected);
    }
    for (variable, line, expected) in [
        ("ENDPOINT=secret", "get k", "did you mean ETCDCTL_ENDPOINTS?"),
        ("CA_FILE=secret", "get k", "ETCDCTL_CA_FILE has no effect"),
        ("API=2", "get k", "version 3"),
        ("DEBUG=true", "get k", "ETCDCTL_DEBUG has no effect"),
        ("WRITE_OUT=json", "settings", "ETCDCTL_WRITE_OUT has no effect"),
    ] {
        let result = run(variable, line);
        assert_contains(&result.stderr, expected);
        assert!(result.code == 0 && !result.stderr.contains("secret"), "{result:?}");
    }
    assert_eq!(member.client().all_keys().await.count, 1);
}
