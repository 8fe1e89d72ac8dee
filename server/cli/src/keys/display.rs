//! Formats keys and values for one line of a terminal.

use std::fmt::Write as _;

use holdfast_server::console;

use super::kubernetes;

/// How much of a value is shown: characters for a text value, bytes for a binary value.
const TEXT_CHARS_MAX: usize = 120;
const BINARY_BYTES_MAX: usize = 24;
/// The bytes that are shown before the first difference of two long values.
const CONTEXT_BYTES: usize = 20;

/// Formats a key or a name without shortening it. Different keys never look the same.
pub(crate) fn key(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += &escaped(&chunk.valid().replace('\\', r"\\"));
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

/// A name or a key in the output that etcdctl has too: like [`key`] on a terminal, and otherwise unchanged.
pub(crate) fn name(name: impl AsRef<[u8]>) -> String {
    if console::is_terminal() {
        key(name.as_ref())
    } else {
        String::from_utf8_lossy(name.as_ref()).into_owned()
    }
}

/// A value, shortened if it is long.
pub(crate) fn value(bytes: &[u8]) -> String {
    format_value_from(bytes, 0)
}

/// Formats two versions of a value. Long text values are shown from shortly before their first difference.
pub(super) fn versions(old: &[u8], new: &[u8]) -> (String, String) {
    let common = old.iter().zip(new).take_while(|(old, new)| old == new);
    let start = match common.count() {
        common if common + CONTEXT_BYTES > TEXT_CHARS_MAX => common - CONTEXT_BYTES,
        _ => 0,
    };
    (format_value_from(old, start), format_value_from(new, start))
}

fn format_value_from(bytes: &[u8], start: usize) -> String {
    let size = bytes.len();
    if let Some(object) = kubernetes::describe(bytes) {
        return format!("{} ({size} bytes)", escaped(&object));
    }
    let (shown, is_whole) = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => {
            let rest = &text[text.floor_char_boundary(start)..];
            let part: String = rest.chars().take(TEXT_CHARS_MAX).collect();
            let before = if start > 0 { "..." } else { "" };
            let shown = format!("{before}{}", escaped(&part));
            (shown, part.len() == rest.len())
        }
        _ => {
            let part = &bytes[..size.min(BINARY_BYTES_MAX)];
            (part.escape_ascii().to_string(), part.len() == size)
        }
    };
    if is_whole {
        shown
    } else {
        format!("{shown}... ({size} bytes)")
    }
}

/// Escapes control characters, including those that reverse the direction of text.
fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        if letter.is_control() || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            // Writing to a String cannot fail.
            let _ = write!(escaped, "{}", letter.to_string().as_bytes().escape_ascii());
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_keys_are_untruncated_and_unambiguous() {
        let long = "/größe".repeat(100);
        assert_eq!(key(long.as_bytes()), long);
        assert_eq!(key(b"a\nb\xff\x1b"), r"a\nb\xff\x1b");
        assert_eq!(key(br"a\nb"), r"a\\nb");
    }

    #[test]
    fn displayed_values_are_truncated_and_readable() {
        assert_eq!(value(b"a\nb\xff"), r"a\nb\xff");
        let expected = format!("{}... (300 bytes)", "ö\"".repeat(60));
        assert_eq!(value("ö\"".repeat(100).as_bytes()), expected);
        let pod = b"k8s\0\x0a\x05\x12\x03Pod\x12\x10\x0a\x0e\x0a\x03web\x1a\x07default";
        assert_eq!(value(pod), "Pod default/web (29 bytes)");
    }

    #[test]
    fn long_old_and_new_values_are_shown_from_just_before_their_first_difference() {
        let [old, new] = ["old", "new"].map(|end| "x".repeat(500) + end);
        let expected = |end| format!("...{}{end}", "x".repeat(20));
        let shown = versions(old.as_bytes(), new.as_bytes());
        assert_eq!(shown, (expected("old"), expected("new")));
    }
}
