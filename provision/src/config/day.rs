//! A date in TOML notation: `2027-06-30`.

use std::fmt;

use serde::Deserialize;

/// A date, in a notation that sorts chronologically.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "toml::value::Datetime")]
pub(crate) struct Day(String);

provision_base::string_schema!(Day, "A date without quotation marks, such as 2027-06-30.");

impl Day {
    /// Whether this day has ended in UTC.
    pub(crate) fn is_over(&self, unix_seconds: u64) -> bool {
        let now = timespec::format_utc(unix_seconds);
        now.split('T').next().unwrap_or_default() > self.0.as_str()
    }
}

impl TryFrom<toml::value::Datetime> for Day {
    type Error = String;

    fn try_from(moment: toml::value::Datetime) -> Result<Day, String> {
        match (moment.date, moment.time) {
            (Some(date), None) => Ok(Day(date.to_string())),
            _ => Err(format!("{moment} is not a date; write one such as 2027-06-30")),
        }
    }
}

impl fmt::Display for Day {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn preflight_skip_lasts_through_the_end_of_its_until_date() {
        let skip = |until: &str| {
            let text = format!("[preflight]\nskip = [{{ name = \"quota\", reason = \"r\", until = {until} }}]\n");
            crate::config::parse(&text, None).map(|spec| spec.skipped_checks[0].until.clone())
        };
        let day = skip("1970-01-02").expect("a day").expect("until");
        assert!(!day.is_over(0) && !day.is_over(2 * 86_400 - 1));
        assert!(day.is_over(2 * 86_400));
        for bad in ["1970-01-02T00:00:00Z", "12:00:00", "\"1970-01-02\""] {
            assert!(skip(bad).is_err(), "{bad} was accepted");
        }
    }
}
