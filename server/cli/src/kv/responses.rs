//! The responses of the key-value calls in each of etcdctl's formats.

use std::borrow::Cow;

use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse, WatchResponse};
use proto::mvccpb::KeyValue;

use super::output::{JsonObject, field, header_json, json_array, pair_json, print_line, print_lines, quoted_field};
use crate::ToolExit;
use crate::output_format::{OutputArguments, OutputFormat};

/// Each line is formatted only when it is printed.
type Lines<'a> = Box<dyn Iterator<Item = Cow<'a, [u8]>> + 'a>;

/// A response that can be printed in each format. None has a table, so that format prints the lines of `simple`.
pub(crate) trait KvResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_>;
    fn json(&self) -> JsonObject;
    fn fields(&self, output: OutputArguments) -> String;

    fn print(&self, output: OutputArguments) -> Result<(), ToolExit> {
        match output.write_out {
            OutputFormat::Simple | OutputFormat::Table => print_lines(self.simple(output)),
            OutputFormat::Json => print_line(&self.json()),
            OutputFormat::Fields => print_lines(self.fields(output).lines()),
        }
    }
}

/// A line of text, and then further lines.
fn headed<'a>(heading: &str, lines: Lines<'a>) -> Lines<'a> {
    Box::new(std::iter::once(Cow::Owned(heading.into())).chain(lines))
}

/// A line for each key and one for its value.
fn pair_lines<'a>(pairs: impl Iterator<Item = &'a KeyValue> + 'a, output: OutputArguments) -> Lines<'a> {
    Box::new(pairs.flat_map(move |pair| [output.key(&pair.key), output.bytes(&pair.value)]))
}

fn pair_fields<'a>(prefix: &str, pairs: impl IntoIterator<Item = &'a KeyValue>, output: OutputArguments) -> String {
    let name = |name| format!("{prefix}{name}");
    let fields = pairs.into_iter().flat_map(|pair| {
        [
            quoted_field(&name("Key"), &pair.key),
            field(&name("CreateRevision"), pair.create_revision),
            field(&name("ModRevision"), pair.mod_revision),
            field(&name("Version"), pair.version),
            quoted_field(&name("Value"), &pair.value),
            field(&name("Lease"), output.lease_id(pair.lease)),
        ]
    });
    fields.collect()
}

impl KvResponse for RangeResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_> {
        pair_lines(self.kvs.iter(), output)
    }

    fn json(&self) -> JsonObject {
        JsonObject::response(self.header.as_ref())
            .list("kvs", self.kvs.iter().map(pair_json))
            .scalar("more", self.more)
            .scalar("count", self.count)
    }

    fn fields(&self, output: OutputArguments) -> String {
        output.header_fields(self.header)
            + &pair_fields("", &self.kvs, output)
            + &field("More", self.more)
            + &field("Count", self.count)
    }
}

impl KvResponse for PutResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_> {
        headed("OK", pair_lines(self.prev_kv.iter(), output))
    }

    fn json(&self) -> JsonObject {
        JsonObject::response(self.header.as_ref()).optional("prev_kv", self.prev_kv.as_ref().map(pair_json))
    }

    fn fields(&self, output: OutputArguments) -> String {
        output.header_fields(self.header) + &pair_fields("Prev", &self.prev_kv, output)
    }
}

impl KvResponse for DeleteRangeResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_> {
        headed(&self.deleted.to_string(), pair_lines(self.prev_kvs.iter(), output))
    }

    fn json(&self) -> JsonObject {
        JsonObject::response(self.header.as_ref())
            .scalar("deleted", self.deleted)
            .list("prev_kvs", self.prev_kvs.iter().map(pair_json))
    }

    fn fields(&self, output: OutputArguments) -> String {
        output.header_fields(self.header)
            + &field("Deleted", self.deleted)
            + &pair_fields("Prev", &self.prev_kvs, output)
    }
}

/// The responses of a transaction's requests, each with its name in JSON.
fn parts(txn: &TxnResponse) -> Vec<(&'static str, &dyn KvResponse)> {
    fn named(response: &Response) -> (&'static str, &dyn KvResponse) {
        match response {
            Response::ResponseRange(range) => ("response_range", range),
            Response::ResponsePut(put) => ("response_put", put),
            Response::ResponseDeleteRange(delete) => ("response_delete_range", delete),
            Response::ResponseTxn(txn) => ("response_txn", txn),
        }
    }
    let responses = txn.responses.iter().filter_map(|part| part.response.as_ref());
    responses.map(named).collect()
}

impl KvResponse for TxnResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_> {
        let parts = parts(self)
            .into_iter()
            .flat_map(move |(_, part)| headed("", part.simple(output)));
        headed(if self.succeeded { "SUCCESS" } else { "FAILURE" }, Box::new(parts))
    }

    fn json(&self) -> JsonObject {
        let responses = parts(self).into_iter().map(|(name, part)| {
            JsonObject::default().always("Response", JsonObject::default().always(name, part.json()))
        });
        JsonObject::response(self.header.as_ref())
            .scalar("succeeded", self.succeeded)
            .list("responses", responses)
    }

    fn fields(&self, output: OutputArguments) -> String {
        let mut fields = output.header_fields(self.header) + &field("Succeeded", self.succeeded);
        fields.extend(parts(self).into_iter().map(|(_, part)| part.fields(output)));
        fields
    }
}

impl KvResponse for WatchResponse {
    fn simple(&self, output: OutputArguments) -> Lines<'_> {
        Box::new(self.events.iter().flat_map(move |event| {
            headed(
                event.r#type().as_str_name(),
                pair_lines(event.prev_kv.iter().chain(&event.kv), output),
            )
        }))
    }

    fn json(&self) -> JsonObject {
        let events = self.events.iter().map(|event| {
            JsonObject::default()
                .scalar("type", event.r#type)
                .optional("kv", event.kv.as_ref().map(pair_json))
                .optional("prev_kv", event.prev_kv.as_ref().map(pair_json))
        });
        JsonObject::default()
            .always("Header", header_json(&self.header.unwrap_or_default()))
            .always("Events", json_array(events))
            .always("CompactRevision", 0)
            .always("Canceled", false)
            .always("Created", false)
            .always("CancelReason", "\"\"")
    }

    fn fields(&self, output: OutputArguments) -> String {
        let mut fields = output.header_fields(self.header);
        for event in &self.events {
            fields += &field("Type", event.r#type().as_str_name());
            fields += &pair_fields("Prev", &event.prev_kv, output);
            fields += &pair_fields("", &event.kv, output);
        }
        fields
    }
}
