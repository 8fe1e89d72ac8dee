//! Turns errors of the TOML parser and of the value types into messages that name the value and the correct notation.

use super::nearest;

/// The maximum number of characters that an error message quotes from a line.
const LINE_CHARACTERS_MAX: usize = 120;

/// The message for an error in `line`. An unknown key may also be a misspelling of one of `more_keys`.
pub(super) fn explain_error(message: &str, line: &str, more_keys: &[&str]) -> String {
    let line = line.trim();

    // The message reaches journals, and the read-only login.
    let (key, value) = line.split_once(['=', ':']).unwrap_or((line, ""));
    let has_login = value.contains("://") && value.contains('@') && !value.contains("ssh://");
    if has_login
        || ["password", "discovery-user", "PRIVATE KEY"]
            .iter()
            .any(|word| line.contains(word))
    {
        let key = key.split_whitespace().next().unwrap_or_default();
        return format!(
            "this line, which begins with {key}, is not valid; it is not shown, because it may have a secret"
        );
    }

    let known = unknown_word(message, more_keys)
        .or_else(|| wrong_type(message, line))
        .or_else(|| missing_field(message));
    known.unwrap_or_else(|| {
        let shown: String = line.chars().take(LINE_CHARACTERS_MAX).collect();
        match suggest_line(line) {
            Some(suggestion) => format!("{shown} is not TOML; write: {suggestion}"),
            // Error messages from our own types already contain the value, so the line is not quoted again.
            None if message.contains('"') || shown.is_empty() => message.to_owned(),
            None => format!("{message}, in: {shown}"),
        }
    })
}

/// Rewrites serde's message "unknown field `x`, expected one of `a`, `b`". The list may also read "expected `a`" or
/// "expected `a` or `b`". For a value, the message starts with "unknown variant".
fn unknown_word(message: &str, more_keys: &[&str]) -> Option<String> {
    let (rest, what) = match message.strip_prefix("unknown field ") {
        Some(rest) => (rest, "key"),
        None => (message.strip_prefix("unknown variant ")?, "value"),
    };
    let mut quoted = rest.split('`').skip(1).step_by(2);
    let unknown = quoted.next()?;
    let known: Vec<&str> = more_keys.iter().copied().chain(quoted).collect();
    let hint = match nearest(&unknown.to_ascii_lowercase(), known.iter().copied()) {
        Some(word) => format!("did you mean {word:?}?"),
        None => format!("known here: {}", known.join(", ")),
    };
    Some(format!("unknown {what} {unknown:?}; {hint}"))
}

/// Rewrites serde's messages of the form "invalid type: integer `5`, expected a string".
fn wrong_type(message: &str, line: &str) -> Option<String> {
    let rest = message.strip_prefix("invalid type: ")?;
    let (found, expected) = rest.rsplit_once(", expected ")?;
    let found = match found.split_once(' ') {
        Some(("string", text)) => format!("the text {text}"),
        Some(("integer", number)) => format!("the number {}", number.trim_matches('`')),
        Some(("boolean", word)) => word.trim_matches('`').to_owned(),
        Some(("floating", number)) => {
            let number = number.trim_start_matches("point ");
            format!("the number {}", number.trim_matches('`'))
        }
        _ => match found {
            "sequence" => "a list".to_owned(),
            "map" => "a table".to_owned(),
            other => other.to_owned(),
        },
    };
    let expected = match expected {
        "a string" => "text in \"quotes\"",
        "a boolean" => "true or false, without quotes",
        "u64" | "u32" | "u16" | "i64" | "i32" => "a whole number, without quotes",
        "f64" | "f32" => "a number, without quotes",
        "a sequence" => "a list: [\"...\", \"...\"]",
        other if other.starts_with("struct Raw") => "a table: { key = value, ... }",
        other => other,
    };
    let key = line.split_once('=').map(|(key, _)| key.trim());
    let key = key.filter(|key| !key.is_empty() && !key.contains(['"', '{', '[']));
    let key = key.map(|key| format!("{key} needs ")).unwrap_or_default();
    Some(match key.as_str() {
        "" => format!("found {found}, expected {expected}"),
        key => format!("{key}{expected}; it has {found}"),
    })
}

/// Rewrites serde's messages of the form "missing field `name`".
fn missing_field(message: &str) -> Option<String> {
    let key = message.strip_prefix("missing field ")?.trim_matches('`');
    Some(format!("the key {key:?} is missing here"))
}

/// Suggests a corrected version of an invalid TOML line, if the intention is clear.
fn suggest_line(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=').or_else(|| line.split_once(':'))?;
    let (key, value) = (key.trim(), value.trim());
    let list = value.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    let value = match list {
        Some(list) if !list.contains(['{', '[']) => {
            let items: Vec<String> = list
                .split(',')
                .filter(|item| !item.trim().is_empty())
                .map(|item| to_toml_value(item.trim()))
                .collect();
            format!("[{}]", items.join(", "))
        }
        Some(_) => return None,
        None if value.is_empty() || value.starts_with(['{', '[']) => return None,
        None => to_toml_value(value),
    };
    let suggestion = format!("{key} = {value}");
    let is_good = toml::from_str::<toml::Table>(&suggestion).is_ok();
    (is_good && suggestion.replace(' ', "") != line.replace(' ', "")).then_some(suggestion)
}

/// Converts a value to TOML notation if it has no quotes, or has quotes that TOML does not recognise.
fn to_toml_value(value: &str) -> String {
    let is_quote = |c: char| "\"'`“”„‟‘’‚«»".contains(c);
    let bare = value.trim_end_matches([';', ',']).trim_matches(is_quote);
    match bare.to_ascii_lowercase().as_str() {
        "yes" | "on" | "true" => "true".to_owned(),
        "no" | "off" | "false" => "false".to_owned(),
        _ if bare.parse::<i64>().is_ok() && !value.starts_with(is_quote) => bare.to_owned(),
        _ => toml::Value::from(bare).to_string(),
    }
}
