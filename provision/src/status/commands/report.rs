//! `provision report`: collects diagnostics into one file.

use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use provision_base::subprocess::Subprocess;

use crate::command::CommandError;
use crate::config::ByteSize;
use crate::desired::space::FileSystem;
use crate::exit_code::Exit;
use crate::host::{Target, file_error, server_drop_ins, systemd, unreadable_drop_ins};
use crate::invocation::arguments::{ClusterArgument, GlobalArguments};
use crate::output::{Output, sanitize};
use crate::remote::SHORT_LIMIT;
use crate::remote::public;
use crate::status::results::{PrintedReport, SavedReport};
use crate::{clock, paths};

/// Timeout for collecting each section.
const SECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for the report of a large cluster.
const SPACE_MIN: ByteSize = ByteSize::from_mib(8);
/// A file system in memory, to which every user may write.
const MEMORY_DIR: &str = "/dev/shm";

#[derive(Debug, Args)]
pub(crate) struct ReportArguments {
    /// The new file, or - for stdout; defaults to holdfast-report-HOST-TIME.txt in this directory
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Skip the checks of this host, which test its disk for ten seconds
    #[arg(long)]
    no_checks: bool,
    /// Lines of the server's log
    #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
    lines: u32,
    #[command(flatten)]
    all_hosts: ClusterArgument,
}

struct ReportSection {
    title: &'static str,
    source: SectionSource,
}

enum SectionSource {
    /// A subcommand of `provision`.
    Subcommand(&'static [&'static str]),
    Program(Subprocess),
    File(&'static str),
    /// The paths of the server's drop-ins. Any text in them may be a secret.
    DropIns,
}

pub(crate) fn run(
    global: &GlobalArguments,
    arguments: &ReportArguments,
    output: &Output,
) -> Result<Exit, CommandError> {
    let host = nix::unistd::gethostname()
        .map(|name| name.to_string_lossy().into_owned())
        .map_err(|error| file_error("read", "the host name")(error.into()))?;
    let cluster = arguments.all_hosts.cluster.as_deref().and_then(Path::file_stem);
    let host = cluster.map_or(host, |name| name.display().to_string());
    let time = timespec::format_utc(clock::unix_seconds());
    let out = match &arguments.out {
        Some(out) => out.clone(),
        None => format!("holdfast-report-{host}-{}.txt", time.replace(':', "")).into(),
    };
    // A report is needed most when the disk is full.
    let is_full = |here: FileSystem| here.available < SPACE_MIN || !here.has_free_inodes;
    let out = if arguments.out.is_none() && FileSystem::of(Path::new(".")).is_ok_and(is_full) {
        output.progress(&format!(
            "The disk of this directory is full, so the report goes to {MEMORY_DIR}"
        ));
        Path::new(MEMORY_DIR).join(out)
    } else {
        out
    };

    let is_printed = out == Path::new("-");
    // Create the file before collecting anything, so that an unwritable directory is reported at once.
    let file = if is_printed {
        None
    } else {
        let mut options = OpenOptions::new();
        let options = options.write(true).create_new(true).mode(0o600);
        let file = options.open(&out);
        Some(file.map_err(file_error("create", out.display()))?)
    };

    let text = match &arguments.all_hosts.cluster {
        Some(cluster) => cluster_report(cluster, arguments, output),
        None => host_report(global, &format!("{host}, {time}"), arguments, output),
    };
    let text = text.inspect_err(|_| {
        if file.is_some() {
            // The file is empty.
            let _ = std::fs::remove_file(&out);
        }
    })?;
    if let Some(mut file) = file {
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
            .map_err(file_error("write", out.display()))?;
        output.line(&format!("{} is ready to be read and sent", out.display()));
        output.result(SavedReport {
            report: out,
            bytes: text.len(),
        });
    } else if output.is_json() {
        output.result(PrintedReport { report: text });
    } else {
        output.raw(&text);
    }
    Ok(Exit::Done)
}

fn host_report(
    global: &GlobalArguments,
    host_and_time: &str,
    arguments: &ReportArguments,
    output: &Output,
) -> Result<String, CommandError> {
    let own_binary = std::env::current_exe().map_err(file_error("find", "this program"))?;
    let mut contents = String::new();
    let mut body = String::new();
    for section in sections(arguments) {
        output.progress(&format!("Report: {}", section.title));
        let (text, failure) = section.source.collect(&own_binary, global);
        let failure = failure.map(|failure| format!(": {failure}"));
        // Writing to a String cannot fail.
        let _ = writeln!(contents, "  {}{}", section.title, failure.unwrap_or_default());
        let _ = writeln!(body, "\n=== {}\n{}", section.title, text.trim_end());
    }
    let text = format!(
        "Holdfast on {host_and_time}, provision {}\n\
         Contains no passwords and no private keys. Logs and settings name hosts, addresses and some keys of the store.\n\n\
         {contents}{body}",
        crate::version::current()
    );
    let lines = text.lines().map(|line| redact_secrets(&sanitize(line)) + "\n");
    Ok(lines.collect())
}

/// The reports of all hosts, or why a host has none.
fn cluster_report(cluster: &Path, arguments: &ReportArguments, output: &Output) -> Result<String, CommandError> {
    let lines = format!("--lines={}", arguments.lines);
    let mut line = vec!["report", "--out=-", &lines];
    line.extend(arguments.no_checks.then_some("--no-checks"));
    output.progress("Collecting the report of each host");
    let mut text = String::new();
    for (name, reply) in public::collect(cluster, &line, SHORT_LIMIT, output)? {
        let report = match reply {
            Ok(reply) if reply.code == 0 => Ok(reply.stdout),
            Ok(reply) => Err(format!("{name}: {}", reply.stderr.trim_end())),
            Err(error) => Err(error.to_string()),
        };
        let report = report.unwrap_or_else(|why| {
            output.progress(&format!("No report from {why}"));
            format!("No report from {why}\n")
        });
        text += &format!("##### {name}\n{}\n", sanitize(&report));
    }
    Ok(text)
}

/// The sections of the report, most informative first.
fn sections(arguments: &ReportArguments) -> Vec<ReportSection> {
    let own = |title, command| ReportSection {
        title,
        source: SectionSource::Subcommand(command),
    };
    let program = |title, program: &str, arguments: &[&str]| ReportSection {
        title,
        source: SectionSource::Program(Subprocess::new(program).args(arguments)),
    };
    let file = |title, path| ReportSection {
        title,
        source: SectionSource::File(path),
    };
    let lines = arguments.lines.to_string();
    let journal = ["--no-pager", "--output=short-iso", "--lines"];
    let log = |title, lines: &str, of: &[&str]| program(title, "journalctl", &[&journal[..], &[lines], of].concat());
    let systemctl = |title, arguments: &[&str]| ReportSection {
        title,
        source: SectionSource::Program(systemd::control().args(arguments)),
    };
    let mut sections = vec![
        own("status", &["status"]),
        own("members", &["members"]),
        own("checks of this host", &["check"]),
        own("pending changes", &["plan"]),
        own("backups", &["backup", "list"]),
        own("settings and where they come from", &["render", "--show-origin"]),
        program("version of the server", paths::SERVER_BINARY, &["--version"]),
        systemctl("units", &["--all", "list-units", "holdfast*", "provision*"]),
        systemctl("timers", &["--all", "list-timers", "holdfast*"]),
        file("unit of the server", "/etc/systemd/system/holdfast.service"),
        ReportSection {
            title: "drop-ins of that unit, without their content",
            source: SectionSource::DropIns,
        },
        log("log of the server", &lines, &["--unit=holdfast.service"]),
        log(
            "logs of maintenance",
            "300",
            &["--unit=holdfast-*", "--unit=provision-*"],
        ),
        log("warnings of the kernel", "100", &["--dmesg", "--priority=warning"]),
        program("space on the disks", "df", &["--human-readable"]),
        program("disks", "lsblk", &[]),
        program("clock", "timedatectl", &[]),
        program("addresses", "ip", &["-brief", "address"]),
        file("memory", "/proc/meminfo"),
        file("load", "/proc/loadavg"),
        file("waiting for the disk", "/proc/pressure/io"),
        file("waiting for memory", "/proc/pressure/memory"),
        file("operating system", "/etc/os-release"),
        file("kernel", "/proc/version"),
    ];
    if arguments.no_checks {
        sections.retain(|section| !matches!(section.source, SectionSource::Subcommand(["check"])));
    }
    sections
}

impl SectionSource {
    /// Returns the output, and a short description of any failure. A failing source does not abort the report, which is
    /// needed most when things fail.
    fn collect(self, own_binary: &Path, global: &GlobalArguments) -> (String, Option<String>) {
        let child = match self {
            SectionSource::File(path) => {
                return match std::fs::read_to_string(path) {
                    Ok(text) => (text, None),
                    Err(error) => (format!("{path}: {error}"), Some("not readable".to_owned())),
                };
            }
            SectionSource::DropIns => return describe_drop_ins(),
            SectionSource::Program(child) => child,
            SectionSource::Subcommand(command) => Subprocess::new(own_binary.to_string_lossy().into_owned())
                .without_variables("JOURNAL_STREAM")
                .args(command)
                .args(global.flags()),
        };
        match child.timeout(SECTION_TIMEOUT).run_unchecked() {
            Ok(result) => {
                let failure = match result.status.code() {
                    Some(0) => None,
                    Some(code) => Some(format!("exit code {code}")),
                    None => Some("ended by a signal".to_owned()),
                };
                let stdout = result.stdout_text();
                let streams = [stdout.trim_end(), result.stderr.trim_end()]
                    .into_iter()
                    .filter(|text| !text.is_empty());
                (streams.collect::<Vec<_>>().join("\n"), failure)
            }
            Err(error) => (error.to_string(), Some("not available".to_owned())),
        }
    }
}

fn describe_drop_ins() -> (String, Option<String>) {
    let settings = server_drop_ins(&Target::Live).into_iter();
    let mut lines = Vec::from_iter(settings.map(|setting| setting.file));
    lines.dedup();

    let errors = unreadable_drop_ins(&Target::Live, paths::SERVER_UNIT);
    lines.extend(errors.iter().map(ToString::to_string));
    (
        lines.join("\n"),
        (!errors.is_empty()).then(|| "not readable".to_owned()),
    )
}

/// Redacts anything that looks like a password. The provisioner writes no passwords, but logs and URLs may have them.
fn redact_secrets(line: &str) -> String {
    const HIDDEN: &str = "[hidden]";
    // ASCII lowercasing preserves byte offsets, so positions in the lowercase copy are valid in `line`.
    let lowercase = line.to_ascii_lowercase();

    // systemd quotes a line that it cannot parse, after its place (FILE.conf:LINE:) or after these words.
    let place = lowercase.match_indices(".conf:").find_map(|(at, ending)| {
        let after_number = line[at + ending.len()..].strip_prefix(|c: char| c.is_ascii_digit())?;
        Some(line.len() - after_number.trim_start_matches(|c: char| c.is_ascii_digit()).len())
    });
    if let Some(end) = place.or_else(|| lowercase.find("invalid environment assignment")) {
        return format!("{} {HIDDEN}", line[..end].trim_end());
    }

    let names = [
        "password",
        "passwd",
        "secret",
        "private key",
        "discovery-user",
        "discovery_user",
    ];
    let signs = names
        .into_iter()
        .flat_map(|name| lowercase.match_indices(name))
        .filter_map(|(at, name)| {
            let after_name =
                line[at + name.len()..].trim_start_matches(|c: char| c.is_alphanumeric() || "_-\"'".contains(c));
            let rest = after_name.trim_start();
            rest.starts_with(['=', ':']).then(|| line.len() - rest.len())
        });
    if let Some(sign) = signs.min() {
        return format!("{}{HIDDEN}", &line[..=sign]);
    }
    let mut shown = String::new();
    let mut rest = line;
    while let Some(at) = rest.find("://") {
        let (before, address) = rest.split_at(at + 3);
        shown.push_str(before);
        let is_end = |c: char| c == '/' || c.is_whitespace();
        let host = address.find(is_end).unwrap_or(address.len());
        rest = match address[..host].rfind('@') {
            None => address,
            Some(user) => {
                shown.push_str(HIDDEN);
                &address[user..]
            }
        };
    }
    shown + rest
}

#[cfg(test)]
mod tests {
    use super::redact_secrets;

    #[test]
    fn passwords_are_redacted_in_settings_and_urls() {
        assert_eq!(
            redact_secrets(r#"flags = { discovery-user = "a:b", discovery-password = "c" }"#),
            "flags = { discovery-user =[hidden]"
        );
        let cases = [
            (
                "systemd[1]: /etc/a.d/b.conf:12: Unknown key 'abc'",
                "systemd[1]: /etc/a.d/b.conf:12 [hidden]",
            ),
            (
                "systemd[1]: Ignoring invalid environment assignment 'export A=b'",
                "systemd[1]: Ignoring [hidden]",
            ),
            (
                "Environment=STORE_SECRET_KEY=abc",
                "Environment=STORE_SECRET_KEY=[hidden]",
            ),
            ("  \"password\": \"abc\"", "  \"password\":[hidden]"),
            (
                "http_proxy=http://u:p@proxy:3128/ and https://a.b/c",
                "http_proxy=http://[hidden]@proxy:3128/ and https://a.b/c",
            ),
        ];
        for (line, expected) in cases {
            assert_eq!(redact_secrets(line), expected);
        }
        for harmless in [
            "reads the secret from its credential",
            "/etc/a.d/b.conf: LimitAS",
            "listens on http://10.0.0.1:2379",
        ] {
            assert_eq!(redact_secrets(harmless), harmless);
        }
    }
}
