//! The table in `docs/testing.md` that says which change calls for which job.

use std::path::Path;
use std::process::Command;

const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The jobs of a tier that these filters select, without the Rust tests.
fn select(tier: &str, filters: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_test-runner"))
        .args(["--tiers", tier, "--list"])
        .args(filters)
        .current_dir(CHECKOUT)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn some_change_calls_for_each_job() {
    let page = std::fs::read_to_string(Path::new(CHECKOUT).join("docs/testing.md")).unwrap();
    let table = page.lines().skip_while(|line| !line.starts_with("| a change in"));
    let rows: Vec<&str> = table.skip(2).take_while(|line| line.starts_with('|')).collect();

    for (tier, column) in [("release", 2), ("extended", 3)] {
        let cells = rows.iter().map(|row| row.split('|').nth(column).unwrap());
        let filters: Vec<&str> = cells
            .flat_map(|cell| cell.split([' ', '`']))
            .filter(|filter| !filter.is_empty() && !filter.ends_with("::"))
            .collect();

        assert!(!filters.is_empty(), "the table was not found");
        assert_eq!(select(tier, &filters), select(tier, &[]), "{tier}");
    }
}
