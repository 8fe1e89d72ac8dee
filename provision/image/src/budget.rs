//! Limits on an image's file size and boot time.

use std::time::Duration;

use jiff::SignedDuration;
use serde::Deserialize;

use super::accelerator::Accelerator;
use super::description::parse_size;
use super::fault::ImageError;

/// `[budget]` in `image.toml`; an omitted value means no limit.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct TypedBudget {
    file: Option<String>,
    boot: TypedBoot,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TypedBoot {
    kvm: Option<String>,
    tcg: Option<String>,
}

/// The validated budget.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Budget {
    /// The maximum size of the qcow2 file.
    pub(super) file_bytes: Option<u64>,
    boot_by_kvm: Option<Duration>,
    boot_by_tcg: Option<Duration>,
}

/// How long a boot took.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BootTime {
    /// Wall-clock time.
    pub(super) elapsed: Duration,
    /// CPU time of all threads of the guest.
    pub(super) worked: Duration,
}

/// Parses `90s` or `1m30s`.
fn duration(text: &str) -> Result<Duration, String> {
    let span = text
        .parse::<SignedDuration>()
        .map_err(|error| error.to_string());
    let span = span.and_then(|span| Duration::try_from(span).map_err(|error| error.to_string()));
    span.map_err(|error| format!("{text:?} is not a duration such as \"90s\": {error}"))
}

impl Budget {
    pub(super) fn checked(typed: &TypedBudget) -> Result<Self, String> {
        Ok(Self {
            file_bytes: typed.file.as_deref().map(parse_size).transpose()?,
            boot_by_kvm: typed.boot.kvm.as_deref().map(duration).transpose()?,
            boot_by_tcg: typed.boot.tcg.as_deref().map(duration).transpose()?,
        })
    }

    /// Checks a file size against the budget.
    pub(super) fn allows_file(&self, image: &str, bytes: u64) -> Result<String, ImageError> {
        let Some(most) = self.file_bytes else {
            return Ok("no budget".to_owned());
        };
        let said = format!("{} of {}", mebibytes(bytes), mebibytes(most));
        if bytes <= most {
            return Ok(said);
        }
        Err(over(image, "its file", &said))
    }

    /// Checks a boot time against the budget: wall-clock time under KVM, but CPU time under emulation, where wall-clock
    /// time depends on the host's other load.
    pub(super) fn allows_boot(
        &self,
        image: &str,
        accelerator: Accelerator,
        took: BootTime,
    ) -> Result<String, ImageError> {
        let (most, took, of) = match accelerator {
            Accelerator::Kvm => (self.boot_by_kvm, took.elapsed, "by the clock"),
            Accelerator::Tcg => (self.boot_by_tcg, took.worked, "of processor time"),
        };
        let Some(most) = most else {
            return Ok("no budget".to_owned());
        };
        let said = format!(
            "{:.1} s of {:.1} s {of}",
            took.as_secs_f64(),
            most.as_secs_f64()
        );
        if took <= most {
            return Ok(said);
        }
        Err(over(image, "its boot", &said))
    }
}

fn over(image: &str, what: &str, said: &str) -> ImageError {
    ImageError::OverBudget {
        image: image.to_owned(),
        what: what.to_owned(),
        said: said.to_owned(),
    }
}

fn mebibytes(bytes: u64) -> String {
    let kibibytes = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
    format!("{:.1} MiB", f64::from(kibibytes) / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(text: &str) -> Budget {
        let typed: TypedBudget = toml::from_str(text).expect("it is right");
        Budget::checked(&typed).expect("it is right")
    }

    #[test]
    fn a_file_may_have_its_budget_and_not_a_byte_more() {
        let budget = budget("file = '2MiB'");
        let said = budget.allows_file("x", 2 << 20).expect("it is within");
        assert_eq!(said, "2.0 MiB of 2.0 MiB");
        let error = budget
            .allows_file("x", (2 << 20) + 1)
            .expect_err("it is over");
        assert!(
            error.to_string().starts_with("x: its file is over budget"),
            "{error}"
        );
    }

    #[test]
    fn an_emulated_boot_is_judged_by_its_work_and_a_real_one_by_the_clock() {
        let budget = budget("boot = { kvm = '10s', tcg = '1m' }");
        let took = |elapsed, worked| BootTime {
            elapsed: Duration::from_secs(elapsed),
            worked: Duration::from_secs(worked),
        };
        let allows = |accelerator, took| budget.allows_boot("x", accelerator, took).is_ok();
        assert!(allows(Accelerator::Kvm, took(10, 99)));
        assert!(!allows(Accelerator::Kvm, took(11, 1)));
        assert!(allows(Accelerator::Tcg, took(999, 60)));
        assert!(!allows(Accelerator::Tcg, took(1, 61)));
    }

    #[test]
    fn no_budget_is_no_limit_and_a_misspelt_one_is_an_error() {
        let free = Budget::default();
        assert!(free.allows_file("x", u64::MAX).is_ok());
        for text in [
            "files = '1MiB'",
            "boot = { kvm = '1' }",
            "boot = { kvm = '-1s' }",
            "boot = { xen = '1s' }",
            "file = '1MB'",
        ] {
            let typed = toml::from_str::<TypedBudget>(text);
            let checked = typed.map(|typed| Budget::checked(&typed));
            assert!(!matches!(checked, Ok(Ok(_))), "{text}");
        }
    }
}
