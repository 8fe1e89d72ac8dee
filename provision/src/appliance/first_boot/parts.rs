//! Unpacks user data or vendor data into its parts, without I/O.
//!
//! The rules are those of cloud-init's `user_data.py` and `handlers/__init__.py`. They are wider where cloud-init would
//! ignore data: a byte order mark is removed, base64 is decoded for every data source, wrappings nest in any order, and
//! `#provision` counts under any content type.

use std::io::Read;

use base64::Engine;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use flate2::bufread::GzDecoder;
use mailparse::{MailHeaderMap, ParsedMail};
use serde_json::Value;

use super::cloud_config::yaml;

/// The limit for a file of a seed, and for the sum of all that is unpacked from it. Clouds allow at most 256 KiB, but a
/// disk or an included URL can have a script with a payload.
pub(super) const SEED_BYTES_MAX: usize = 16 << 20;
/// Terraform's base64 of gzipped MIME, with an archive in a gzipped part, has a depth of six.
const DEPTH_MAX: usize = 16;
/// Real seeds have a few parts. Each template costs a process, and each `#provision` a file.
const PARTS_MAX: usize = 100;

/// The first line of data that is a part of the configuration.
const SETTINGS_HEADER: &str = "#provision";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// cloud-init looks for `MIME-Version` in this many bytes.
const MIME_HEADER_BYTES: usize = 4096;
/// cloud-init's content types, by the start of the text. A prefix follows the longer ones that contain it.
const TYPES_BY_PREFIX: [(&str, &str); 8] = [
    ("#cloud-config-archive", "text/cloud-config-archive"),
    ("#cloud-config-jsonp", "text/cloud-config-jsonp"),
    ("#cloud-config", "text/cloud-config"),
    ("#include", "text/x-include-url"),
    ("## template: jinja", "text/jinja2"),
    ("#cloud-boothook", "text/cloud-boothook"),
    ("#part-handler", "text/part-handler"),
    ("#!", "text/x-shellscript"),
];
/// The content type of data that has none.
const PLAIN: &str = "text/plain";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) format: Format,
    pub(super) text: String,
    /// Restricts the part to one of the instances that were launched together.
    pub(super) launch_index: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Format {
    /// Begins with [`SETTINGS_HEADER`].
    Settings,
    CloudConfig,
    /// A Jinja template, which only cloud-init can render.
    Template,
    /// A list of URLs, which only cloud-init fetches.
    Include,
    /// Code that cloud-init runs.
    Script,
    /// Legible, but not in a format that the first boot reads, for this reason.
    Unsupported(String),
    /// The content is unknown, for this reason.
    Undecodable(String),
}

impl Part {
    pub(super) fn undecodable(why: impl Into<String>) -> Part {
        Part {
            format: Format::Undecodable(why.into()),
            text: String::new(),
            launch_index: None,
        }
    }
}

/// The parts in their order, without blank ones. A damaged part does not hide the others.
pub(super) fn unpack(data: &[u8]) -> Vec<Part> {
    let mut unpacker = Unpacker::default();
    unpacker.add_data(data, PLAIN, Position::default());

    let mut parts = unpacker.parts;
    if parts.len() > PARTS_MAX {
        parts.truncate(PARTS_MAX);
        parts.push(Part::undecodable(format!("there are more than {PARTS_MAX} parts")));
    }
    parts
}

/// Decompresses all members of a gzip file. Like Python, it accepts the zeros with which some platforms pad the data.
pub(super) fn gunzip(mut data: &[u8], bytes_max: usize) -> std::io::Result<Vec<u8>> {
    let mut content = Vec::new();
    while data.iter().any(|byte| *byte != 0) {
        let allowed = (bytes_max - content.len()) as u64;
        GzDecoder::new(&mut data).take(allowed + 1).read_to_end(&mut content)?;
        if content.len() > bytes_max {
            return Err(std::io::Error::other(too_large()));
        }
    }
    Ok(content)
}

pub(super) fn too_large() -> String {
    format!("it has more than {} MiB", SEED_BYTES_MAX >> 20)
}

/// Accepts line breaks and missing padding.
pub(super) fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let digits: String = text.split_ascii_whitespace().collect();
    GeneralPurpose::new(&base64::alphabet::STANDARD, config)
        .decode(digits)
        .ok()
}

/// What a part inherits from its wrappings.
#[derive(Clone, Copy, Default)]
struct Position {
    depth: usize,
    launch_index: Option<u64>,
}

impl Position {
    fn inner(self, launch_index: Option<u64>) -> Position {
        Position {
            depth: self.depth + 1,
            launch_index: launch_index.or(self.launch_index),
        }
    }
}

#[derive(Default)]
struct Unpacker {
    parts: Vec<Part>,
    decompressed_bytes: usize,
}

impl Unpacker {
    fn push(&mut self, format: Format, text: &str, position: Position) {
        self.parts.push(Part {
            format,
            text: text.to_owned(),
            launch_index: position.launch_index,
        });
    }

    fn push_undecodable(&mut self, why: impl Into<String>, position: Position) {
        self.push(Format::Undecodable(why.into()), "", position);
    }

    fn add_data(&mut self, data: &[u8], declared_type: &str, position: Position) {
        if self.parts.len() > PARTS_MAX {
            return;
        }
        if position.depth > DEPTH_MAX {
            return self.push_undecodable(format!("it has more than {DEPTH_MAX} nested wrappings"), position);
        }
        if data.starts_with(GZIP_MAGIC) {
            return self.add_gzip(data, position);
        }

        let text = decode_text(data);
        let start = text.trim_start();
        let Some(first_line) = start.lines().next() else {
            return;
        };
        if is_settings_header(first_line) {
            return self.push(Format::Settings, &text, position);
        }

        // The first line says more than a content type, which tools often fill in with a default.
        match type_by_prefix(start).unwrap_or(declared_type) {
            "text/cloud-config" => self.push(Format::CloudConfig, &text, position),
            "text/cloud-config-archive" => self.add_archive(&text, position),
            "text/cloud-config-jsonp" => {
                let why = "only cloud-init applies a JSON patch".to_owned();
                self.push(Format::Unsupported(why), &text, position);
            }
            "text/x-include-url" | "text/x-include-once-url" => self.push(Format::Include, &text, position),
            "text/jinja2" => {
                let body = start[first_line.len()..].trim_start();
                let format = if body.starts_with("#!") {
                    Format::Script
                } else {
                    Format::Template
                };
                self.push(format, start, position);
            }
            "text/cloud-boothook" | "text/part-handler" => self.push(Format::Script, &text, position),
            other if other.starts_with("text/x-shellscript") => self.push(Format::Script, &text, position),
            // The bytes, because a part may be binary.
            _ if is_mime(start) && data.starts_with(first_line.as_bytes()) => self.add_mime(data, position),
            _ if is_mime(start) => self.add_mime(start.as_bytes(), position),
            other => self.add_headerless(&text, other, position),
        }
    }

    fn add_gzip(&mut self, data: &[u8], position: Position) {
        match gunzip(data, SEED_BYTES_MAX - self.decompressed_bytes) {
            Ok(content) => {
                self.decompressed_bytes += content.len();
                self.add_data(&content, PLAIN, position.inner(None));
            }
            Err(error) => self.push_undecodable(format!("cannot decompress it: {error}"), position),
        }
    }

    fn add_headerless(&mut self, text: &str, declared_type: &str, position: Position) {
        // cloud-init stores a list in OpenStack's vendor data as JSON.
        if let Ok(items) = serde_json::from_str::<Vec<String>>(text) {
            for item in items {
                self.add_data(item.as_bytes(), PLAIN, position.inner(None));
            }
            return;
        }

        // A word or a token can be valid base64 by accident, but then it decodes to noise. It must not stop the boot,
        // whereas a damaged seed must.
        let decoded = decode_base64(text).filter(|data| data.starts_with(GZIP_MAGIC) || starts_legibly(data));
        if let Some(data) = decoded {
            return self.add_data(&data, PLAIN, position.inner(None));
        }
        if starts_like_encoded_seed(text) {
            return self.push_undecodable("its base64 is damaged", position);
        }

        // A binary part with a type of its own is meant for a part handler.
        let has_own_type = ![PLAIN, "text/x-not-multipart"].contains(&declared_type)
            && !["zip", "compress"].iter().any(|word| declared_type.contains(word));
        if is_binary(text) && !has_own_type {
            return self.push_undecodable("it is neither text nor gzip", position);
        }
        let why = format!("its first line is neither #cloud-config nor {SETTINGS_HEADER}");
        self.push(Format::Unsupported(why), text, position);
    }

    fn add_archive(&mut self, text: &str, position: Position) {
        let entries = match yaml(text) {
            Ok(Value::Array(entries)) => entries,
            Ok(Value::Null) => return,
            Ok(_) => return self.push(Format::Unsupported("the archive is no list".to_owned()), text, position),
            Err(why) => return self.push(Format::Unsupported(why), text, position),
        };
        for entry in &entries {
            let position = position.inner(entry["launch-index"].as_u64());
            if let Some(content) = entry.as_str().or(entry["content"].as_str()) {
                let declared_type = entry["type"].as_str().unwrap_or("text/cloud-config");
                self.add_data(content.as_bytes(), declared_type, position);
            } else {
                let text = entry.to_string().replace("\\n", "\n").replace('"', "\n");
                let why = "the entry of the archive has no text as its content".to_owned();
                self.push(Format::Unsupported(why), &text, position);
            }
        }
    }

    fn add_mime(&mut self, data: &[u8], position: Position) {
        // The parser reads the content once for each level, and only then can the levels be counted.
        if multipart_headers(data) > DEPTH_MAX {
            return self.push_undecodable(
                format!("it has more than {DEPTH_MAX} MIME parts with nested parts"),
                position,
            );
        }
        match mailparse::parse_mail(data) {
            Ok(message) => self.add_message(&message, position),
            Err(error) => self.push_undecodable(format!("its MIME is damaged: {error}"), position),
        }
    }

    fn add_message(&mut self, message: &ParsedMail<'_>, position: Position) {
        let launch_index = message.headers.get_first_value("Launch-Index");
        let position = position.inner(launch_index.and_then(|index| index.trim().parse().ok()));

        // Without a blank line before the content, the parser takes the content for headers.
        if !message.headers.iter().all(|header| is_header_name(&header.get_key())) {
            let why = "no blank line follows its MIME headers".to_owned();
            return self.push(Format::Unsupported(why), &decode_text(message.raw_bytes), position);
        }
        let body = match message.get_body_raw() {
            Ok(body) => body,
            Err(error) => return self.push_undecodable(format!("its MIME is damaged: {error}"), position),
        };
        if !message.ctype.mimetype.starts_with("multipart/") {
            return self.add_data(&body, &message.ctype.mimetype, position);
        }

        // The library gives a message without parts an empty body.
        let body_start = mailparse::parse_headers(message.raw_bytes).map_or(0, |(_, length)| length);
        let whole_body = decode_text(&message.raw_bytes[body_start..]);
        if message.subparts.is_empty() && !whole_body.trim().is_empty() {
            return self.push_undecodable("its MIME boundary does not occur in it", position);
        }
        for part in &message.subparts {
            self.add_message(part, position);
        }
    }
}

fn multipart_headers(data: &[u8]) -> usize {
    let text = String::from_utf8_lossy(data).to_ascii_lowercase();
    let values = text.split("content-type:").skip(1);
    values
        .filter(|value| value.trim_start().starts_with("multipart/"))
        .count()
}

pub(super) fn is_settings_header(line: &str) -> bool {
    line.trim().eq_ignore_ascii_case(SETTINGS_HEADER)
}

fn type_by_prefix(text: &str) -> Option<&'static str> {
    let mut types = TYPES_BY_PREFIX.into_iter();
    let found = types.find(|(prefix, _)| starts_with_ignoring_case(text, prefix));
    found.map(|(_, content_type)| content_type)
}

fn starts_with_ignoring_case(text: &str, prefix: &str) -> bool {
    text.get(..prefix.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}

fn is_mime(text: &str) -> bool {
    // Python also accepts the first line of a mailbox.
    let starts_with_header =
        text.starts_with("From ") || text.split_once(':').is_some_and(|(name, _)| is_header_name(name));
    let start: String = text.chars().take(MIME_HEADER_BYTES).collect();
    let is_declared =
        start.to_ascii_lowercase().contains("mime-version:") || starts_with_ignoring_case(text, "content-type:");
    starts_with_header && is_declared
}

fn is_header_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    name.starts_with("From ") || (!name.is_empty() && name.chars().all(is_allowed))
}

/// Whether the text begins like the base64 of a format that can have something for the first boot.
fn starts_like_encoded_seed(text: &str) -> bool {
    let start = text.trim_start().get(..12).and_then(decode_base64).unwrap_or_default();
    let prefixes: [&[u8]; 5] = [b"\x1f\x8b\x08", b"#provisio", b"#cloud-co", b"Content-T", b"MIME-Vers"];
    prefixes.iter().any(|prefix| start.starts_with(prefix))
}

/// UTF-8, or UTF-16 with a byte order mark, as Windows writes it. Invalid bytes become U+FFFD.
fn decode_text(data: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(data);
    text.trim_end_matches('\0').to_owned()
}

fn is_binary(text: &str) -> bool {
    text.contains(|letter: char| letter.is_ascii_control() && !letter.is_ascii_whitespace())
}

/// The rest may be binary, as in MIME.
fn starts_legibly(data: &[u8]) -> bool {
    let start: String = decode_text(data).chars().take(16).collect();
    !is_binary(&start) && !start.contains(char::REPLACEMENT_CHARACTER)
}
