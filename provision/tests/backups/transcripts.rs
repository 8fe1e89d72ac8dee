//! The whole output of the commands that need a running member.

use std::process::Command;

use holdfast_tests::pki;
use holdfast_tests::ports::free_port;
use holdfast_tests::tools::holdfast;

use crate::host::Host;
use crate::member::single_member;
use crate::transcript;

/// Replaces IDs, ports, times and sizes by `#`. Padding depends on their width, so it shrinks to one space.
fn mask(line: &str) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "ms", "s", "min"];
    let mut words: Vec<String> = Vec::new();
    for word in line.split_whitespace() {
        let value = word.trim_matches(['(', ')', ',', ';', ':', '.']);
        let is_id = value.len() >= 8 && value.chars().all(|letter| letter.is_ascii_hexdigit());
        let has_number = value != "n1" && value.contains(|letter: char| letter.is_ascii_digit());
        match words.last_mut() {
            Some(number) if number.ends_with('#') && UNITS.contains(&value) => {
                number.push_str(&word.replace(value, ""));
            }
            _ if is_id || has_number => words.push(word.replace(value, "#")),
            _ => words.push(word.to_owned()),
        }
    }
    words.join(" ")
}

#[test]
fn commands_for_a_member_match_their_transcript() {
    let (_dir, member) = single_member(10, 100);
    let host = Host::for_member(&member, &format!("peer = [\"https://127.0.0.1:{}\"]", free_port()));
    let data = member.data.display().to_string();
    let (url, dir) = (member.url.clone(), host.path("").display().to_string());

    // A hint repeats the command line, with these paths of the checkout.
    let (server, tls_flag) = (holdfast().display().to_string(), pki::provision_flag());

    let mut text = String::new();
    let mut run = |line: &str, flags: &[String]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_provision"));
        command
            .args([&pki::provision_flag(), "--config"])
            .arg(host.path("provision.toml"))
            .args(line.split(' '))
            .args(flags);
        text += &transcript::record(line, &mut command, |printed| {
            mask(
                &printed
                    .replace(&tls_flag, "--tls-dir=PKI")
                    .replace(&server, "SERVER")
                    .replace(&dir, "DIR/")
                    .replace(&url, "URL")
                    .replace(&data, "DATA"),
            )
        });
    };

    let paths = host.path_flags();
    let [_, state_dir, _] = paths.clone();
    run("members", &[]);
    run("backup create", &paths);
    run("backup list", &paths);
    run("defrag --plan", &[state_dir]);
    run("restart --plan", &[]);

    let offline = [&paths[..], &[format!("--data-dir={data}"), "--no-service".to_owned()]].concat();
    run("restore", &offline);
    member.kill();
    run("restore --plan", &offline);
    run("restore", &offline);

    let snapshot = host.path("backups").join(&host.names()[0]).join("snapshot.db");
    std::fs::write(&snapshot, "truncated").expect("the backup is writable");
    run("backup list", &paths);
    std::fs::write(snapshot.with_file_name("meta.json"), "{").expect("the backup is writable");
    run("backup list", &paths);
    transcript::check("member", &text);
}
