//! Converts times in cron notation or plain English into systemd's calendar notation.

use super::notation::{WEEKDAYS, is_valid_expression};

/// The equivalent in systemd's notation, if the meaning is clear.
pub(super) fn suggest_expression(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let words: Vec<&str> = text.split_whitespace().collect();
    let suggestion = match words[..] {
        [] => return None,
        [word] if word.starts_with('@') => word[1..].replace("midnight", "daily"),
        [minute, hour, day, month, weekday] if is_cron(&words) => {
            from_cron(minute, hour, day, month, weekday)?
        }
        _ => from_words(&words)?,
    };
    is_valid_expression(&suggestion).then_some(suggestion)
}

fn is_cron(words: &[&str]) -> bool {
    let fits = |byte: u8| byte.is_ascii_digit() || b"*/,-".contains(&byte);
    // Only weekdays can be names.
    words[..4].iter().all(|word| word.bytes().all(fits))
}

fn from_cron(minute: &str, hour: &str, day: &str, month: &str, weekday: &str) -> Option<String> {
    // cron runs if either field matches, systemd only if both do.
    if day != "*" && weekday != "*" {
        return None;
    }
    let weekdays = match weekday {
        "*" => String::new(),
        _ => format!("{} ", cron_weekdays(weekday)?),
    };
    Some(format!(
        "{weekdays}*-{}-{} {}:{}:00",
        cron_field(month, 1),
        cron_field(day, 1),
        cron_field(hour, 0),
        cron_field(minute, 0)
    ))
}

/// `*/5` starts at the first value of the field, `1-5` is a range.
fn cron_field(field: &str, first: u8) -> String {
    let two = |number: &str| match number.parse::<u8>() {
        Ok(number) => format!("{number:02}"),
        Err(_) => number.to_owned(),
    };
    let part = |part: &str| {
        let (range, every) = match part.split_once('/') {
            Some((range, every)) => (range, format!("/{every}")),
            None => (part, String::new()),
        };
        let range = match (range, range.split_once('-')) {
            ("*", _) if !every.is_empty() => format!("{first:02}"),
            (_, Some((from, to))) => format!("{}..{}", two(from), two(to)),
            _ => two(range),
        };
        range + &every
    };
    field.split(',').map(part).collect::<Vec<_>>().join(",")
}

fn cron_weekdays(field: &str) -> Option<String> {
    let name = |day: &str| match day.parse::<usize>() {
        // Both 0 and 7 are Sunday.
        Ok(number) if number <= 7 => Some(short(WEEKDAYS[(number + 6) % 7])),
        Ok(_) => None,
        Err(_) => weekday(day),
    };
    let part = |part: &str| match part.split_once('-') {
        Some((from, to)) => Some(format!("{}..{}", name(from)?, name(to)?)),
        None => name(part),
    };
    let parts: Option<Vec<String>> = field.split(',').map(part).collect();
    Some(parts?.join(","))
}

/// `Sunday 3am`, `every day at 14:30`, `weekdays 22:00`.
fn from_words(words: &[&str]) -> Option<String> {
    let (mut days, mut time) = (Vec::new(), None);
    let mut words = words
        .iter()
        .map(|word| word.trim_end_matches(','))
        .peekable();
    while let Some(word) = words.next() {
        match word {
            "every" | "each" | "at" | "on" | "and" | "day" | "days" | "daily" | "night"
            | "nightly" => {}
            "hour" => return Some("hourly".to_owned()),
            "week" => return Some("weekly".to_owned()),
            "month" => return Some("monthly".to_owned()),
            "weekday" | "weekdays" => days.push("Mon..Fri".to_owned()),
            "weekend" | "weekends" => days.push("Sat,Sun".to_owned()),
            "midnight" => time = Some("00:00".to_owned()),
            "noon" => time = Some("12:00".to_owned()),
            _ => match weekday(word) {
                Some(day) => days.push(day),
                None => {
                    let half = words.next_if(|next| matches!(*next, "am" | "pm"));
                    time = Some(clock_time(&format!("{word}{}", half.unwrap_or_default()))?);
                }
            },
        }
    }
    Some(match (days.is_empty(), time) {
        (true, None) => "daily".to_owned(),
        (true, Some(time)) => format!("*-*-* {time}"),
        (false, None) => days.join(","),
        (false, Some(time)) => format!("{} {time}", days.join(",")),
    })
}

fn weekday(word: &str) -> Option<String> {
    let word = word.strip_suffix('s').unwrap_or(word);
    let is = |day: &&&str| **day == word || day[..3] == *word;
    WEEKDAYS.iter().find(is).map(|day| short(day))
}

fn short(day: &str) -> String {
    let mut day = day[..3].to_owned();
    day[..1].make_ascii_uppercase();
    day
}

/// `3am`, `3:30pm`, `15h`, `15:30`.
fn clock_time(word: &str) -> Option<String> {
    let (digits, pm_offset) = if let Some(digits) = word.strip_suffix("pm") {
        (digits, Some(12))
    } else if let Some(digits) = word.strip_suffix("am") {
        (digits, Some(0))
    } else {
        (word.strip_suffix('h').unwrap_or(word), None)
    };
    let (hour, minute) = digits.split_once([':', '.']).unwrap_or((digits, "0"));
    let (hour, minute) = (hour.parse::<u8>().ok()?, minute.parse::<u8>().ok()?);
    let hour = match pm_offset {
        Some(pm_offset) if (1..=12).contains(&hour) => hour % 12 + pm_offset,
        Some(_) => return None,
        None => hour,
    };
    (hour < 24 && minute < 60).then(|| format!("{hour:02}:{minute:02}"))
}
