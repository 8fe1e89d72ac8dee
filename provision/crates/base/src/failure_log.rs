//! Collects from a command's output why the command fails, for the journal and for the record of the command.

use crate::output::StepStatus;

/// A command can fail many steps, and the first ones explain the others.
const FAILED_STEPS_MAX: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct FailureLog {
    /// The last error, with the causes.
    error: Option<String>,
    causes: Vec<String>,
    failed_steps: Vec<String>,
    last_warning: Option<String>,
}

impl FailureLog {
    pub(crate) fn set_causes(&mut self, causes: Vec<String>) {
        self.causes = causes;
    }

    pub(crate) fn add_step(&mut self, status: StepStatus, detail: &str) {
        match status {
            StepStatus::Failed if self.failed_steps.len() < FAILED_STEPS_MAX => {
                self.failed_steps.push(detail.to_owned());
            }
            StepStatus::Warning => self.last_warning = Some(detail.to_owned()),
            _ => {}
        }
    }

    /// Returns the error after the causes and the failed steps that it does not quote, because it may only refer to them.
    pub(crate) fn add_error(&mut self, text: &str) -> String {
        let unquoted = self.details().filter(|detail| !text.contains(detail));
        let error = one_line(&Vec::from_iter(unquoted.chain([text])).join("\n"));
        self.error.insert(error).clone()
    }

    pub(crate) fn has_error(&self) -> bool {
        self.error.is_some()
    }

    pub(crate) fn cause(&self) -> Option<String> {
        let details = Vec::from_iter(self.details());
        match &self.error {
            Some(error) => Some(error.clone()),
            None if details.is_empty() => self.last_warning.as_deref().map(one_line),
            None => Some(one_line(&details.join("\n"))),
        }
    }

    /// A report that has set its causes has also chosen them among its failed steps.
    fn details(&self) -> impl Iterator<Item = &str> {
        let details = if self.causes.is_empty() {
            &self.failed_steps
        } else {
            &self.causes
        };
        details.iter().map(String::as_str)
    }
}

/// The journal makes an entry of each line.
pub(crate) fn one_line(text: &str) -> String {
    let mut joined = String::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if !joined.is_empty() {
            joined += if joined.ends_with(['.', ':', ';']) {
                " "
            } else if line.starts_with(char::is_uppercase) {
                ". "
            } else {
                "; "
            };
        }
        joined += line;
    }
    joined
}
