//! Limits on an image's file size and boot time.

use std::time::Duration;

use jiff::SignedDuration;
use provision_base::size::ByteSize;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::support::accelerator::Accelerator;
use crate::support::error::ImageError;

/// `[budget]` in `image.toml`; an omitted value means no limit.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RawBudget {
    /// The size limit of the qcow2 file, such as "300MiB".
    file: Option<String>,
    /// The time limits of a boot.
    boot: RawBootBudget,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
struct RawBootBudget {
    /// With hardware virtualisation.
    kvm: Option<String>,
    /// With emulation.
    tcg: Option<String>,
}

/// The validated budget.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Budget {
    /// The maximum size of the qcow2 file.
    pub(crate) file_bytes: Option<u64>,
    boot_by_kvm: Option<Duration>,
    boot_by_tcg: Option<Duration>,
}

/// How long a boot took.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct BootTime {
    /// Wall-clock time.
    pub(crate) elapsed: Duration,
    /// CPU time of all threads of the guest.
    pub(crate) cpu_time: Duration,
}

/// Parses `90s` or `1m30s`.
fn duration(text: &str) -> Result<Duration, String> {
    let span = text.parse::<SignedDuration>().map_err(|error| error.to_string());
    span.and_then(|span| Duration::try_from(span).map_err(|error| error.to_string()))
        .map_err(|error| format!("{text:?} is not a duration such as \"90s\": {error}"))
}

impl Budget {
    pub(crate) fn from_raw(raw: &RawBudget) -> Result<Self, String> {
        Ok(Self {
            file_bytes: raw.file.as_deref().map(str::parse).transpose()?.map(ByteSize::bytes),
            boot_by_kvm: raw.boot.kvm.as_deref().map(duration).transpose()?,
            boot_by_tcg: raw.boot.tcg.as_deref().map(duration).transpose()?,
        })
    }

    /// Checks a file size against the budget.
    pub(crate) fn check_file_size(&self, image: &str, bytes: u64) -> Result<String, ImageError> {
        let Some(limit) = self.file_bytes else {
            return Ok("no budget".to_owned());
        };
        let usage = [bytes, limit]
            .map(|size| ByteSize::from_bytes(size).rounded())
            .join(" of ");
        if bytes <= limit {
            return Ok(usage);
        }
        Err(over_budget(image, "its file", &usage))
    }

    /// Checks a boot time against the budget: wall-clock time under KVM, but CPU time under emulation, where wall-clock
    /// time depends on the host's other load.
    pub(crate) fn check_boot_time(
        &self,
        image: &str,
        accelerator: Accelerator,
        took: BootTime,
    ) -> Result<String, ImageError> {
        let (limit, took, of) = match accelerator {
            Accelerator::Kvm => (self.boot_by_kvm, took.elapsed, "of wall-clock time"),
            Accelerator::Tcg => (self.boot_by_tcg, took.cpu_time, "of CPU time"),
        };
        let Some(limit) = limit else {
            return Ok("no budget".to_owned());
        };
        let usage = format!("{:.1} s of {:.1} s {of}", took.as_secs_f64(), limit.as_secs_f64());
        if took <= limit {
            return Ok(usage);
        }
        Err(over_budget(image, "its boot", &usage))
    }
}

fn over_budget(image: &str, what: &str, usage: &str) -> ImageError {
    ImageError::OverBudget {
        image: image.to_owned(),
        what: what.to_owned(),
        usage: usage.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget(text: &str) -> Budget {
        let raw: RawBudget = toml::from_str(text).expect("it is right");
        Budget::from_raw(&raw).expect("it is right")
    }

    #[test]
    fn image_file_at_size_limit_passes_and_one_byte_more_fails() {
        let budget = budget("file = '2MiB'");
        let usage = budget.check_file_size("x", 2 << 20).expect("it is within");
        assert_eq!(usage, "2.0 MiB of 2.0 MiB");
        let error = budget.check_file_size("x", (2 << 20) + 1).expect_err("it is over");
        assert!(error.to_string().starts_with("x: its file is over budget"), "{error}");
    }

    #[test]
    fn boot_limit_uses_cpu_time_only_under_emulation() {
        let budget = budget("boot = { kvm = '10s', tcg = '1m' }");
        let took = |elapsed, cpu_time| BootTime {
            elapsed: Duration::from_secs(elapsed),
            cpu_time: Duration::from_secs(cpu_time),
        };
        let allows = |accelerator, took| budget.check_boot_time("x", accelerator, took).is_ok();
        assert!(allows(Accelerator::Kvm, took(10, 99)));
        assert!(!allows(Accelerator::Kvm, took(11, 1)));
        assert!(allows(Accelerator::Tcg, took(999, 60)));
        assert!(!allows(Accelerator::Tcg, took(1, 61)));
    }

    #[test]
    fn missing_budget_is_unlimited_and_invalid_one_fails() {
        let free = Budget::default();
        assert!(free.check_file_size("x", u64::MAX).is_ok());
        for text in [
            "files = '1MiB'",
            "boot = { kvm = '1' }",
            "boot = { kvm = '-1s' }",
            "boot = { xen = '1s' }",
            "file = '1MB'",
        ] {
            let raw = toml::from_str::<RawBudget>(text);
            let checked = raw.map(|raw| Budget::from_raw(&raw));
            assert!(!matches!(checked, Ok(Ok(_))), "{text}");
        }
    }
}
