//! The list of tests.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::str::FromStr;

use clap::ValueEnum as _;

/// Packages that are built and run together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Suite {
    /// etcd's tests of the API through `etcdctl`.
    Common,
    /// etcd's end-to-end tests of its programs.
    E2e,
    /// The storage layer of Kubernetes.
    Kubernetes,
}

impl Suite {
    /// The test packages of the suite.
    fn packages(self) -> &'static [&'static str] {
        match self {
            Suite::Common => &["common"],
            Suite::E2e => &["e2e"],
            Suite::Kubernetes => &["etcd3", "cacher", "factory"],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Test {
    pub(crate) package: String,
    /// The name, with a slash before the name of each subtest.
    pub(crate) name: String,
    /// Subtests that have a [`Test`] of their own.
    pub(crate) excluded_subtests: Vec<String>,
}

impl Test {
    /// Parses `PACKAGE NAME`.
    pub(crate) fn parse(text: &str) -> Option<Test> {
        let (package, name) = text.trim().split_once(' ')?;
        Some(Test {
            package: package.to_owned(),
            name: name.to_owned(),
            excluded_subtests: Vec::new(),
        })
    }

    /// Whether this is `other` or one of its subtests.
    pub(crate) fn is_within(&self, other: &Test) -> bool {
        let rest = self.name.strip_prefix(&other.name);
        self.package == other.package && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    fn belongs_to(&self, suites: &[Suite]) -> bool {
        suites
            .iter()
            .flat_map(|suite| suite.packages())
            .any(|package| *package == self.package)
    }
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.package, self.name)
    }
}

/// One of several parts into which the tests are dealt in turn, so that slow tests with similar names are spread out.
#[derive(Clone, Copy)]
pub(crate) struct Shard {
    /// From 1 to `count`.
    number: usize,
    count: usize,
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Shard, Self::Err> {
        match text
            .split_once('/')
            .map(|(number, count)| (number.parse(), count.parse()))
        {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => Ok(Shard { number, count }),
            _ => Err("expected a fraction such as 2/3"),
        }
    }
}

impl Shard {
    pub(crate) fn select(self, tests: Vec<Test>) -> Vec<Test> {
        tests.into_iter().skip(self.number - 1).step_by(self.count).collect()
    }
}

/// Lists all tests of these suites.
pub(crate) fn list(built: &Path, suites: &[Suite]) -> Result<Vec<Test>, String> {
    let mut tests = Vec::new();
    for package in suites.iter().flat_map(|suite| suite.packages()) {
        let program = built.join(format!("{package}.test"));
        let mut command = Command::new(&program);
        command.args(["-test.list", "^Test"]);
        command.current_dir(built.join(package));
        let output = command.output().map_err(|error| {
            let build = "`tests/tools/build-suites` builds it";
            format!("cannot run {}: {error}; {build}", program.display())
        })?;
        let listed = String::from_utf8_lossy(&output.stdout);
        let names = listed.lines().filter(|line| line.starts_with("Test"));
        tests.extend(names.filter_map(|name| Test::parse(&format!("{package} {name}"))));
    }
    Ok(tests)
}

/// The tests that a file selects. A line `PACKAGE` selects a whole package, `PACKAGE TEST` one test, and
/// `- PACKAGE TEST` excludes one; `#` starts a comment.
#[derive(Default)]
pub(crate) struct Selection {
    file: String,
    packages: BTreeSet<String>,
    tests: BTreeSet<Test>,
    excluded: BTreeSet<Test>,
}

impl Selection {
    pub(crate) fn read(file: &Path) -> Result<Selection, String> {
        let name = file.display().to_string();
        let text = fs::read_to_string(file).map_err(|error| format!("{name}: {error}"))?;
        Ok(Selection::parse(name, &text))
    }

    fn parse(file: String, text: &str) -> Selection {
        let mut selection = Selection {
            file,
            ..Selection::default()
        };
        let lines = text
            .lines()
            .map(|line| line.split('#').next())
            .map(|line| line.unwrap_or("").trim());
        for line in lines.filter(|line| !line.is_empty()) {
            let (set, text) = match line.strip_prefix("- ") {
                Some(rest) => (&mut selection.excluded, rest),
                None => (&mut selection.tests, line),
            };
            match Test::parse(text) {
                Some(test) => drop(set.insert(test)),
                None => drop(selection.packages.insert(line.to_owned())),
            }
        }
        selection
    }

    pub(crate) fn has(&self, test: &Test) -> bool {
        let is_in = |set: &BTreeSet<Test>| set.iter().any(|named| test.is_within(named));
        (self.packages.contains(&test.package) || is_in(&self.tests)) && !is_in(&self.excluded)
    }

    /// Lists what the file names but the suites do not have.
    pub(crate) fn unknown(&self, tests: &[Test], suites: &[Suite]) -> Vec<String> {
        let packages: Vec<&str> = Suite::value_variants()
            .iter()
            .flat_map(|suite| suite.packages())
            .copied()
            .collect();
        let unknown_packages = self
            .packages
            .iter()
            .filter(|package| !packages.contains(&package.as_str()))
            .map(|line| format!("{} names {line:?}, which is not a package", self.file));
        let named = self.tests.union(&self.excluded);
        let missing = missing(&self.file, named, tests, suites);
        unknown_packages.chain(missing).collect()
    }
}

/// Lists the tests that a file names but that do not exist.
pub(crate) fn missing<'a>(
    file: &str,
    named: impl Iterator<Item = &'a Test>,
    tests: &[Test],
    suites: &[Suite],
) -> Vec<String> {
    named
        .filter(|test| test.belongs_to(suites))
        .filter(|test| !tests.iter().any(|known| test.is_within(known)))
        .map(|test| format!("{test} is missing from its suite, but {file} names it"))
        .collect()
}

/// Whether a line of a test's log may show why the test failed. The servers' own log lines seldom do.
pub(crate) fn is_diagnostic(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with('{') && !line.contains(": {\"level\":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_includes_and_excludes_tests() {
        let text = "common # all\n- common TestSlow\ne2e TestA\nkitchen\n";
        let selection = Selection::parse("list".into(), text);
        let test = |text| Test::parse(text).expect("a test");
        for chosen in ["common TestX", "e2e TestA", "e2e TestA/part"] {
            assert!(selection.has(&test(chosen)), "{chosen}");
        }
        for other in ["common TestSlow", "e2e TestB", "etcd3 TestA"] {
            assert!(!selection.has(&test(other)), "{other}");
        }
        let there = [test("common TestSlow")];
        let unknown = selection.unknown(&there, &[Suite::Common, Suite::E2e]);
        assert_eq!(
            unknown,
            [
                "list names \"kitchen\", which is not a package",
                "e2e TestA is missing from its suite, but list names it"
            ]
        );
    }
}
