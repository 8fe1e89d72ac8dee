//! `provision greet --console`: keeps the text above the login prompt current. An image has no password, so this text
//! is all that the screen of a hypervisor can show.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD, Engine as _};
use provision_base::image_release::ImageRelease;
use provision_base::subprocess::Subprocess;
use sha2::{Digest, Sha256};

use super::greet;
use crate::command::{CommandError, shell_command};
use crate::config::{HttpUrl, Spec, TlsMode};
use crate::exit_code::Exit;
use crate::host::HostError;
use crate::host::network::addresses::network_addresses;
use crate::host::systemd::has_replaced_executable;
use crate::invocation::arguments::GlobalArguments;
use crate::invocation::prepare::{WhenMissing, configuration};
use crate::output::{sanitize, wrap_text};
use crate::setup::first_boot_state::write;
use crate::setup::{first_boot_state, summary};
use crate::{paths, pki, version};

/// The image has a link to it in `/etc/issue.d`.
const ISSUE_FILE: &str = "/run/holdfast.issue";
const ISSUE_LINK: &str = "/etc/issue.d/50-holdfast.issue";
/// In agetty's notation. systemd runs it with `--noclear`, so it would print each new text below the previous one.
const CLEAR_SCREEN: &str = r"\e[H\e[J";
const HOST_KEY: &str = "/etc/ssh/ssh_host_ed25519_key.pub";
/// The messages of the first boot and of cloud-init, which a login shows too.
const MESSAGE_DIR: &str = "/run/motd.d";
/// A text screen has 80 columns.
const WIDTH: usize = 79;
/// Until the first boot is done, a refresh only reads files. Later it also queries the member.
const FIRST_BOOT_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(10);

/// Ends when the binary is replaced, because only the new one may understand the configuration. The unit restarts it.
pub(crate) fn run(global: &GlobalArguments) -> Result<Exit, CommandError> {
    let mut shown = String::new();
    while !has_replaced_executable(std::process::id()) {
        let is_first_boot = first_boot_state::is_pending();
        let text = issue_text(&[identity(), state(global, is_first_boot)].concat());
        // Each reload prints the text again on a serial console, so it has nothing that changes with every write.
        if text != shown {
            write(ISSUE_FILE, &format!("{CLEAR_SCREEN}{}{text}", earlier_banners()), 0o644)?;
            Subprocess::new("agetty")
                .arg("--reload")
                .run()
                .map_err(HostError::from)?;
            shown = text;
        }
        std::thread::sleep(if is_first_boot { FIRST_BOOT_INTERVAL } else { INTERVAL });
    }
    Ok(Exit::Done)
}

/// The texts that agetty prints before ours, such as a legal notice. Clearing the screen erases them.
fn earlier_banners() -> String {
    let entries = fs::read_dir("/etc/issue.d").into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.extension() == Some("issue".as_ref()) && path.as_path() < Path::new(ISSUE_LINK));
    files.sort();
    files.insert(0, "/etc/issue".into());
    files.iter().flat_map(fs::read_to_string).collect()
}

fn identity() -> Vec<String> {
    let addresses: Vec<String> = network_addresses().iter().flatten().map(IpAddr::to_string).collect();
    let addresses = (!addresses.is_empty()).then(|| addresses.join(", "));
    let key = fs::read_to_string(HOST_KEY).ok();
    let rows = [
        ("Name", Some(pki::host_name())),
        ("Addresses", addresses),
        ("SSH key", key.as_deref().and_then(fingerprint)),
        ("Image", ImageRelease::of_host().map(|image| image.to_string())),
        ("Holdfast", Some(version::current().to_owned())),
    ];
    let row = |(name, value): (&str, Option<String>)| format!("{name:<10} {}", value.as_deref().unwrap_or("none"));
    rows.into_iter().map(row).chain([String::new()]).collect()
}

fn state(global: &GlobalArguments, is_first_boot: bool) -> Vec<String> {
    let mut lines = Vec::from_iter(first_boot_state::seed_outcome().map(|seed| format!("{:<10} {seed}", "Seed")));
    if !is_first_boot {
        let spec = configuration(global, WhenMissing::Refuse).ok().map(|found| found.spec);
        let urls = spec.as_ref().and_then(summary::client_urls);
        lines.extend(urls.as_ref().map(|urls| format!("{:<10} {urls}", "Clients")));
        lines.extend(greet::summary(global));
        if let (Some(spec), Some(urls)) = (spec, urls) {
            lines.extend(access(&spec, &urls, has_root_key()));
        }
    } else if !Path::new(paths::MOTD_FILE).exists() {
        lines.push("This host is being set up.".to_owned());
    }
    let entries = fs::read_dir(MESSAGE_DIR).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !name.starts_with('.') && (name.contains("holdfast") || name.contains("cloud-"))
    });
    files.sort();
    for message in files.iter().flat_map(fs::read_to_string) {
        lines.extend(message.lines().map(str::to_owned));
    }
    lines
}

/// How to use the first application from another machine. Anybody may look at the screen, so it shows no prefix of a key.
fn access(spec: &Spec, url: &str, has_root_key: bool) -> Vec<String> {
    let (Some(client), Ok(url), TlsMode::ClusterCa) = (spec.clients.first(), url.parse::<HttpUrl>(), spec.tls.mode)
    else {
        return Vec::new();
    };
    let name = &client.name;
    let source = format!("root@{}:{}/{name}", url.host(), paths::CLIENTS_DIR);
    let may_write_all = client.kubernetes || client.write.iter().any(String::is_empty);
    let example = if may_write_all { "put hello world" } else { "get KEY" };

    let introduction = if has_root_key {
        "To use the store from another machine:"
    } else {
        "Root has no SSH key. Create the host again with a seed that has one, or reboot it with the systemd credential \
         ssh.authorized_keys.root. Then:"
    };
    vec![
        String::new(),
        introduction.to_owned(),
        format!("  {}", shell_command!["scp", "-r", source, "."]),
        format!("  . {name}/client.env; holdfast {example}"),
    ]
}

fn has_root_key() -> bool {
    match fs::read(paths::ROOT_KEYS) {
        Ok(keys) => !keys.trim_ascii().is_empty(),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// The fingerprint of a public key, as `ssh` prints it.
fn fingerprint(public_key: &str) -> Option<String> {
    let key = BASE64_STANDARD.decode(public_key.split_whitespace().nth(1)?).ok()?;
    Some(format!("SHA256:{}", BASE64_STANDARD_NO_PAD.encode(Sha256::digest(key))))
}

fn issue_text(lines: &[String]) -> String {
    let fit = |line: &String| {
        let line = sanitize(line);
        if line.chars().count() <= WIDTH {
            line
        } else {
            wrap_text(&line, WIDTH).join("\n")
        }
    };
    let text = lines.iter().map(fit).collect::<Vec<_>>().join("\n");
    // agetty reads a backslash as the start of an escape.
    text.replace('\\', "\\\\") + "\n\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs ssh-keygen"]
    fn fingerprint_is_that_of_openssh() {
        prerequisites::require!("ssh-keygen");
        let dir = tempfile::tempdir().expect("a temporary directory");
        let keygen = || Subprocess::new("ssh-keygen").dir(dir.path());
        keygen()
            .args(["-t", "ed25519", "-N", "", "-f", "key"])
            .run()
            .expect("a key");
        let listed = keygen()
            .args(["-l", "-f", "key.pub"])
            .run()
            .expect("its fingerprint")
            .text();
        let public_key = fs::read_to_string(dir.path().join("key.pub")).expect("the public key");
        assert_eq!(fingerprint(&public_key).as_deref(), listed.split(' ').nth(1));
    }

    #[test]
    fn screen_shows_how_to_get_the_files_and_no_prefix() {
        let shown = |prefix: &str, url: &str, has_root_key| {
            let spec = crate::config::parse(&format!("clients = [{{ name = 'app', write = ['{prefix}'] }}]"), None);
            issue_text(&access(&spec.expect("valid"), url, has_root_key))
        };
        let commands =
            "  scp -r root@10.0.0.1:/etc/holdfast/clients/app .\n  . app/client.env; holdfast put hello world\n";
        assert!(shown("", "https://10.0.0.1:2379", true).contains(&format!("another machine:\n{commands}")));

        let text = shown("/secret/", "https://[fd00::1]:2379", false);
        assert!(text.contains("no SSH key") && !text.contains("secret"), "{text}");
        assert!(text.contains("'root@[fd00::1]:/etc/holdfast/clients/app'"), "{text}");
    }

    #[test]
    fn long_lines_are_wrapped_and_escapes_have_no_effect() {
        let text = issue_text(&["Name       a\\l\x1b[2J".to_owned(), "word ".repeat(20)]);
        assert!(text.starts_with("Name       a\\\\l"), "{text}");
        assert!(!text.contains('\x1b'), "{text}");
        assert_eq!(text.trim_end().lines().count(), 3);
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
    }
}
