use std::fmt::Write;

use super::flag::{FlagSpec, OnReload};
use super::flags::FLAGS;
use super::version::{ETCD_VERSION, holdfast_version};

/// The column in which the explanations of all flags begin.
const EXPLANATION_COLUMN: usize = 42;

/// The flags in the output of `--help`.
pub(super) fn help() -> String {
    let mut text = String::from(
        "Every flag is also an environment variable: --data-dir is ETCD_DATA_DIR.\n\
         Setting both is an error. Times are written as 500ms, 30s, 1h30m.\n\
         On SIGHUP, the server takes the reloadable flags from its configuration file again.\n",
    );
    for section in FLAGS.chunk_by(|flag, next| flag.topic == next.topic) {
        text.push_str(&format!("\n{}:\n", section[0].topic));
        for flag in section {
            write_flag(&mut text, flag).expect("writing to a String succeeds");
        }
    }
    text
}

fn write_flag(text: &mut String, flag: &FlagSpec) -> std::fmt::Result {
    let mut head = format!("  --{}", flag.name);
    if !flag.placeholder.is_empty() {
        write!(head, "={}", flag.placeholder)?;
    }
    if head.chars().count() + 2 > EXPLANATION_COLUMN {
        writeln!(text, "{head}")?;
        head.clear();
    }
    writeln!(text, "{head:EXPLANATION_COLUMN$}{}", flag.help)?;
    if flag.on_reload == OnReload::Apply {
        writeln!(text, "{:EXPLANATION_COLUMN$}[reloadable]", "")?;
    }
    if !flag.default.is_empty() {
        writeln!(text, "{:EXPLANATION_COLUMN$}[default: {}]", "", flag.default)?;
    }
    Ok(())
}

/// The output of `--version`.
pub(super) fn version() -> String {
    format!(
        "holdfast Version: {}\n\
         etcd Version: {ETCD_VERSION}\n\
         OS/Arch: {}/{}\n",
        holdfast_version(),
        std::env::consts::OS,
        std::env::consts::ARCH,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_flag_once_and_fits_terminal() {
        let help = help();
        for flag in FLAGS {
            let line_starts = help
                .lines()
                .filter(|line| {
                    line.trim_start()
                        .strip_prefix(&format!("--{}", flag.name))
                        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['=', ' ']))
                })
                .count();
            assert_eq!(line_starts, 1, "--{}", flag.name);
        }
        for line in help.lines() {
            assert!(line.chars().count() <= 130, "{line}");
        }
    }

    #[test]
    fn version_shows_holdfast_and_etcd_versions() {
        let version = version();
        assert!(version.starts_with(&format!("holdfast Version: {}\n", holdfast_version())));
        assert!(
            version
                .lines()
                .any(|line| line == format!("etcd Version: {ETCD_VERSION}"))
        );
    }
}
