//! Responses as etcdctl prints them.

use std::fmt::{self, Display, Write as _};
use std::io::{self, BufWriter, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use proto::etcdserverpb::ResponseHeader;
use proto::mvccpb::KeyValue;

use crate::output_format::OutputArguments;
use crate::{ToolExit, go_string};

/// Prints each item and a line break, unchanged, because keys and values need not be text.
pub(crate) fn print_lines(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<(), ToolExit> {
    let mut stdout = BufWriter::new(io::stdout().lock());
    let written = lines.into_iter().try_for_each(|line| {
        stdout.write_all(line.as_ref())?;
        stdout.write_all(b"\n")
    });
    written.and_then(|()| stdout.flush()).map_err(ToolExit::Output)
}

pub(crate) fn print_line(line: &impl Display) -> Result<(), ToolExit> {
    let mut stdout = BufWriter::new(io::stdout().lock());
    let written = writeln!(stdout, "{line}");
    written.and_then(|()| stdout.flush()).map_err(ToolExit::Output)
}

/// A JSON object as Go encodes it: the fields keep their order, and most are omitted if they have their zero value.
#[derive(Default)]
pub(crate) struct JsonObject {
    /// The text between the braces.
    fields: String,
}

impl JsonObject {
    /// An object that begins with the header of a response.
    pub(crate) fn response(header: Option<&ResponseHeader>) -> JsonObject {
        JsonObject::default().optional("header", header.map(header_json))
    }

    /// Adds a field whose value is already JSON.
    pub(crate) fn always(mut self, name: &str, json: impl Display) -> JsonObject {
        append(self.begin_field(name), json);
        self
    }

    /// Returns the text to which the value must be appended.
    fn begin_field(&mut self, name: &str) -> &mut String {
        let separator = if self.fields.is_empty() { "" } else { "," };
        self.fields.extend([separator, "\"", name, "\":"]);
        &mut self.fields
    }

    pub(crate) fn optional(self, name: &str, json: Option<impl Display>) -> JsonObject {
        match json {
            Some(json) => self.always(name, json),
            None => self,
        }
    }

    /// Adds a number or a boolean.
    pub(crate) fn scalar<T: Display + Default + PartialEq>(self, name: &str, value: T) -> JsonObject {
        self.optional(name, Some(value).filter(|value| *value != T::default()))
    }

    pub(crate) fn text(self, name: &str, text: &str) -> JsonObject {
        self.optional(name, (!text.is_empty()).then(|| serde_json::Value::from(text)))
    }

    pub(crate) fn list(mut self, name: &str, items: impl ExactSizeIterator<Item = impl Display>) -> JsonObject {
        if items.len() > 0 {
            append_array(self.begin_field(name), items);
        }
        self
    }

    pub(crate) fn texts(self, name: &str, texts: &[String]) -> JsonObject {
        self.list(name, texts.iter().map(|text| serde_json::Value::from(text.as_str())))
    }

    pub(crate) fn bytes(self, name: &str, bytes: &[u8]) -> JsonObject {
        if bytes.is_empty() {
            self
        } else {
            self.base64(name, bytes)
        }
    }

    /// Like [`JsonObject::bytes`], but an empty value is not omitted.
    pub(crate) fn base64(mut self, name: &str, bytes: &[u8]) -> JsonObject {
        // Base64 needs no escapes.
        let text = self.begin_field(name);
        text.push('"');
        BASE64_STANDARD.encode_string(bytes, text);
        text.push('"');
        self
    }

    /// Adds a field that is `null` without a value.
    pub(crate) fn nullable(self, name: &str, json: Option<impl Display>) -> JsonObject {
        match json {
            Some(json) => self.always(name, json),
            None => self.always(name, "null"),
        }
    }

    pub(crate) fn fields(&self) -> &str {
        &self.fields
    }
}

impl Display for JsonObject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{{{}}}", self.fields)
    }
}

pub(crate) fn json_array(items: impl Iterator<Item = impl Display>) -> String {
    let mut text = String::new();
    append_array(&mut text, items);
    text
}

fn append_array(text: &mut String, items: impl Iterator<Item = impl Display>) {
    text.push('[');
    for (index, item) in items.enumerate() {
        if index > 0 {
            text.push(',');
        }
        append(text, item);
    }
    text.push(']');
}

fn append(text: &mut String, value: impl Display) {
    write!(text, "{value}").expect("a string takes any text");
}

pub(crate) fn header_json(header: &ResponseHeader) -> JsonObject {
    JsonObject::default()
        .scalar("cluster_id", header.cluster_id)
        .scalar("member_id", header.member_id)
        .scalar("revision", header.revision)
        .scalar("raft_term", header.raft_term)
}

pub(crate) fn pair_json(pair: &KeyValue) -> JsonObject {
    JsonObject::default()
        .bytes("key", &pair.key)
        .scalar("create_revision", pair.create_revision)
        .scalar("mod_revision", pair.mod_revision)
        .scalar("version", pair.version)
        .bytes("value", &pair.value)
        .scalar("lease", pair.lease)
}

/// A line of the format `fields`.
pub(crate) fn field(name: &str, value: impl Display) -> String {
    format!("\"{name}\" : {value}\n")
}

pub(crate) fn quoted_field(name: &str, value: impl AsRef<[u8]>) -> String {
    field(name, go_string::quote(value.as_ref()))
}

impl OutputArguments {
    /// The lines with which a response begins in the format `fields`.
    pub(crate) fn header_fields(self, header: Option<ResponseHeader>) -> String {
        let header = header.unwrap_or_default();
        let mut text = field("ClusterID", self.id(header.cluster_id)) + &field("MemberID", self.id(header.member_id));
        text.extend((header.revision > 0).then(|| field("Revision", header.revision)));
        text + &field("RaftTerm", header.raft_term)
    }
}
