//! Go's string literals, which etcdctl prints with `-w fields` and reads in transactions.

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory as _};

/// The bytes that have a letter as their escape sequence.
const ESCAPES: [(u8, u8); 9] = [
    (0x07, b'a'),
    (0x08, b'b'),
    (0x0c, b'f'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
    (0x0b, b'v'),
    (b'\\', b'\\'),
    (b'"', b'"'),
];

/// Quotes bytes as Go's `%q` does.
pub(crate) fn quote(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let code = u32::from(letter);
            match ESCAPES.iter().find(|(byte, _)| u32::from(*byte) == code) {
                Some((_, escape)) => text.extend(['\\', char::from(*escape)]),
                None if is_printable(letter) => text.push(letter),
                None if code < 0x80 => text += &format!("\\x{code:02x}"),
                None if code < 0x1_0000 => text += &format!("\\u{code:04x}"),
                None => text += &format!("\\U{code:08x}"),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text + "\""
}

fn is_printable(letter: char) -> bool {
    if letter.is_ascii() {
        return !letter.is_ascii_control();
    }
    !matches!(
        letter.general_category_group(),
        GeneralCategoryGroup::Separator | GeneralCategoryGroup::Other
    )
}

/// Reads the literal in double quotes or backquotes with which `text` begins. Returns its bytes and the rest.
pub(crate) fn unquote(text: &[u8]) -> Result<(Vec<u8>, &[u8]), &'static str> {
    let [delimiter @ (b'"' | b'`'), after @ ..] = text else {
        return Err("expected a string in double quotes");
    };
    let (mut bytes, mut rest) = (Vec::new(), after);
    loop {
        rest = match rest {
            [] => return Err("the closing quotation mark is missing"),
            [byte, after @ ..] if byte == delimiter => return Ok((bytes, after)),
            [b'\\', after @ ..] if *delimiter == b'"' => {
                unescape(after, &mut bytes).ok_or("invalid escape sequence; write \\\\ for a backslash")?
            }
            [byte, after @ ..] => {
                bytes.push(*byte);
                after
            }
        };
    }
}

/// Appends the value of the escape sequence that follows a backslash, and returns the text after it.
fn unescape<'a>(text: &'a [u8], bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (first, after) = text.split_first()?;
    let (digits, count, radix) = match first {
        b'0'..=b'7' => (text, 3, 8),
        b'x' => (after, 2, 16),
        b'u' => (after, 4, 16),
        b'U' => (after, 8, 16),
        _ => {
            bytes.push(ESCAPES.iter().find(|(_, escape)| escape == first)?.0);
            return Some(after);
        }
    };
    let (digits, rest) = digits.split_at_checked(count)?;
    let add_digit = |code: u32, digit: &u8| Some(code * radix + char::from(*digit).to_digit(radix)?);
    let code = digits.iter().try_fold(0, add_digit)?;
    if matches!(first, b'u' | b'U') {
        bytes.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        bytes.push(u8::try_from(code).ok()?);
    }
    Some(rest)
}
