//! Generates the manual pages and completion scripts from the definition of the command line.

use clap_complete::Shell;
use clap_mangen::Man;

const PROGRAM: &str = "provision";

/// The shells for which Debian has completion directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum CompletionShell {
    Bash,
    Zsh,
    Fish,
}

/// The completion script for one shell.
pub(crate) fn completion_text(program: &clap::Command, shell: CompletionShell) -> String {
    let shell = match shell {
        CompletionShell::Bash => Shell::Bash,
        CompletionShell::Zsh => Shell::Zsh,
        CompletionShell::Fish => Shell::Fish,
    };
    let mut bytes = Vec::new();
    clap_complete::generate(shell, &mut program.clone(), PROGRAM, &mut bytes);
    String::from_utf8(bytes).expect("our own texts are UTF-8")
}

/// All manual pages with their file names; the main page comes first.
pub(crate) fn pages(program: &clap::Command) -> Vec<(String, String)> {
    let mut program = program.clone().disable_help_subcommand(true);
    // `build` propagates the global options to every subcommand.
    program.build();
    let mut pages = Vec::new();
    add_pages(&program, PROGRAM, &mut pages);
    pages
}

fn add_pages(command: &clap::Command, name: &str, pages: &mut Vec<(String, String)>) {
    let mut bytes = Vec::new();
    let man = Man::new(command.clone())
        .section("8")
        .manual("System administration")
        .source(format!("{PROGRAM} {}", env!("CARGO_PKG_VERSION")));
    man.render(&mut bytes).expect("writing to a vector does not fail");
    let text = String::from_utf8(bytes).expect("our own texts are UTF-8");
    pages.push((format!("{name}.8"), text));
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        add_pages(inner, &format!("{name}-{}", inner.get_name()), pages);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;

    #[test]
    fn clap_definition_is_valid() {
        definition().debug_assert();
    }

    #[test]
    fn every_command_has_a_man_page() {
        let pages = pages(&definition());
        let names: Vec<&str> = pages.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names[0], "provision.8");
        for name in ["provision-bootstrap.8", "provision-backup.8", "provision-image-build.8"] {
            assert!(names.contains(&name), "{name} is not among {names:?}");
        }
        for (name, text) in &pages {
            let title = format!(".TH {} 8", name.trim_end_matches(".8"));
            let found = text.lines().any(|line| line.starts_with(&title));
            assert!(found, "{name} does not begin with {title}");
            assert!(text.contains("\\-\\-json"), "{name} lacks the options of all commands");
        }
    }

    #[test]
    fn completions_include_commands_and_flags() {
        for shell in [CompletionShell::Bash, CompletionShell::Zsh, CompletionShell::Fish] {
            let text = completion_text(&definition(), shell);
            for word in ["bootstrap", "overwrite-drift", "explain"] {
                assert!(text.contains(word), "{shell:?} does not know {word}");
            }
        }
    }
}
