//! Responses as etcdctl prints them.

use std::fmt::{self, Display};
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
    print_lines([line.to_string()])
}

/// A JSON object as Go encodes it: the fields keep their order, and most are omitted if they have their zero value.
#[derive(Default)]
pub(crate) struct JsonObject(Vec<String>);

impl JsonObject {
    /// An object that begins with the header of a response.
    pub(crate) fn response(header: Option<&ResponseHeader>) -> JsonObject {
        JsonObject::default().optional("header", header.map(header_json))
    }

    /// Adds a field whose value is already JSON.
    pub(crate) fn always(mut self, name: &str, json: impl Display) -> JsonObject {
        self.0.push(format!("\"{name}\":{json}"));
        self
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

    pub(crate) fn list(self, name: &str, items: impl ExactSizeIterator<Item = impl Display>) -> JsonObject {
        self.optional(name, (items.len() > 0).then(|| json_array(items)))
    }

    pub(crate) fn texts(self, name: &str, texts: &[String]) -> JsonObject {
        self.list(name, texts.iter().map(|text| serde_json::Value::from(text.as_str())))
    }

    pub(crate) fn bytes(self, name: &str, bytes: &[u8]) -> JsonObject {
        self.text(name, &BASE64_STANDARD.encode(bytes))
    }
}

impl Display for JsonObject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{{{}}}", self.0.join(","))
    }
}

pub(crate) fn json_array(items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    format!("[{}]", items.join(","))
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
