//! The tests that are expected to fail.

use std::fs;
use std::path::Path;

use crate::catalog::{Suite, Test, missing};

/// The content of `tests/suites/expected-failures`: `PACKAGE TEST: REASON` on each line; `#` starts a comment.
pub(crate) struct ExpectedFailures {
    file: String,
    tests: Vec<ExpectedFailure>,
}

/// A test that is expected to fail.
pub(crate) struct ExpectedFailure {
    test: Test,
    pub(crate) reason: String,
    /// Whether the test fails only with certain timing. In the file, a `?` after the test's name marks this.
    pub(crate) may_pass: bool,
}

impl ExpectedFailure {
    fn parse(line: &str) -> Option<ExpectedFailure> {
        let (test, reason) = line.split_once(": ")?;
        let certain = test.strip_suffix('?');
        Some(ExpectedFailure {
            test: Test::parse(certain.unwrap_or(test))?,
            reason: reason.to_owned(),
            may_pass: certain.is_some(),
        })
    }
}

impl ExpectedFailures {
    pub(crate) fn read(file: &Path) -> Result<ExpectedFailures, String> {
        let name = file.display().to_string();
        let text = fs::read_to_string(file).map_err(|error| format!("{name}: {error}"))?;
        ExpectedFailures::parse(name, &text)
    }

    fn parse(file: String, text: &str) -> Result<ExpectedFailures, String> {
        let tests = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(|line| {
                ExpectedFailure::parse(line)
                    .ok_or_else(|| format!("{file}: {line:?} is not of the form PACKAGE TEST: REASON"))
            })
            .collect::<Result<_, _>>()?;
        Ok(ExpectedFailures { file, tests })
    }

    /// The entry for this test, if it is expected to fail.
    pub(crate) fn find(&self, test: &Test) -> Option<&ExpectedFailure> {
        self.tests
            .iter()
            .find(|listed| listed.test.package == test.package && listed.test.name == test.name)
    }

    /// Lists the tests that the file names but no suite has.
    pub(crate) fn unknown(&self, all: &[Test], suites: &[Suite]) -> Vec<String> {
        missing(&self.file, self.tests.iter().map(|listed| &listed.test), all, suites)
    }

    /// Splits each listed subtest off into a separate run, so that the rest of its parent test must still pass.
    pub(crate) fn split(&self, all: Vec<Test>) -> Vec<Test> {
        let mut split = Vec::new();
        for mut test in all {
            let parts: Vec<Test> = self
                .tests
                .iter()
                .map(|listed| &listed.test)
                .filter(|part| part.is_within(&test) && part.name != test.name)
                .cloned()
                .collect();
            test.excluded_subtests = parts.iter().map(|part| part.name.clone()).collect();
            split.push(test);
            split.extend(parts);
        }
        split
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test(text: &str) -> Test {
        Test::parse(text).expect("a test")
    }

    #[test]
    fn subtest_listed_as_expected_failure_runs_separately_from_its_parent() {
        let text = "# why\ne2e TestA/b: no such thing: here\n\ne2e TestB?: never\n";
        let expected = ExpectedFailures::parse("list".into(), text).expect("a list");
        let all = vec![test("e2e TestA"), test("e2e TestAb"), test("e2e TestB")];
        assert!(expected.unknown(&all, &[Suite::E2e]).is_empty());
        let split = expected.split(all);
        let names: Vec<String> = split.iter().map(Test::to_string).collect();
        assert_eq!(names, ["e2e TestA", "e2e TestA/b", "e2e TestAb", "e2e TestB"]);
        assert_eq!(split[0].excluded_subtests, ["TestA/b"]);
        let of = |test| expected.find(test).map(|listed| (&*listed.reason, listed.may_pass));
        assert_eq!(of(&split[0]), None);
        assert_eq!(of(&split[1]), Some(("no such thing: here", false)));
        assert_eq!(of(&split[3]), Some(("never", true)));
    }

    #[test]
    fn unknown_test_name_is_reported() {
        let expected = ExpectedFailures::parse("list".into(), "e2e TestGone: x\n").expect("a list");
        let all = [test("e2e TestThere")];
        let unknown = expected.unknown(&all, &[Suite::E2e]);
        assert_eq!(unknown, ["e2e TestGone is missing from its suite, but list names it"]);
        assert!(expected.unknown(&all, &[Suite::Common]).is_empty());
    }

    #[test]
    fn a_line_without_a_reason_is_refused() {
        let refused = ExpectedFailures::parse("list".into(), "e2e TestA\n").err();
        assert_eq!(
            refused.as_deref(),
            Some("list: \"e2e TestA\" is not of the form PACKAGE TEST: REASON")
        );
    }
}
