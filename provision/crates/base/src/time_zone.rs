//! The time zones of schedules. systemd refuses a timer whose zone is not in [`ZONE_DIR`].

/// The time zone database of a host.
pub const ZONE_DIR: &str = "/usr/share/zoneinfo";
const LEGACY_NAMES: &str = include_str!("legacy_time_zones.txt");

/// The zone at the end of a calendar expression of systemd.time(7), unless it is UTC, which needs no database.
pub fn of_schedule(expression: &str) -> Option<&str> {
    // A first word that begins with a letter is a weekday or a keyword.
    let (_, last) = expression.trim().rsplit_once(' ')?;
    let is_zone = last.starts_with(|first: char| first.is_ascii_alphabetic()) && !last.eq_ignore_ascii_case("UTC");
    is_zone.then_some(last)
}

/// Each legacy name, with the current name of the same zone.
pub fn legacy_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    let entries = LEGACY_NAMES.lines().filter(|line| !line.starts_with('#'));
    entries.filter_map(|line| line.split_once(' '))
}

/// The current name of `zone`, if that is a legacy name such as `US/Eastern`.
pub fn replacement(zone: &str) -> Option<&'static str> {
    legacy_names().find_map(|(legacy, current)| (legacy == zone).then_some(current))
}
