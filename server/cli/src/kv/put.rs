//! `holdfast put`: writes one key.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::Parser;
use holdfast_server::console::print_error;
use proto::etcdserverpb::PutRequest;

use super::output::{JsonObject, key_and_value, pair_json, print_line, print_lines};
use super::parse;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::kv_client;
use crate::output_format::TextOrJson;
use crate::{CommandError, ToolExit};

/// No server accepts a larger request: `--max-request-bytes` is below 2 GiB.
const VALUE_BYTES_MAX: u64 = 2 << 30;

/// Write a key, and print OK. Put `--` before a key or value that begins with a dash.
#[derive(Parser)]
#[command(name = "holdfast put", disable_version_flag = true)]
struct Arguments {
    /// The key.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// The value. Without it, standard input is the value, including a final line break.
    #[arg(value_name = "VALUE")]
    value: Option<OsString>,
    /// The lease to attach the key to, in hexadecimal as `etcdctl lease grant` prints it.
    #[arg(long, value_name = "ID", value_parser = parse_lease)]
    lease: Option<i64>,
    /// Also print the key and its previous value.
    #[arg(long)]
    prev_kv: bool,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(crate) fn run(arguments: &[OsString]) -> Result<(), ToolExit> {
    let arguments: Arguments = parse("put", arguments)?;
    let key = Bytes::from(arguments.name.into_vec());
    if key.is_empty() {
        return Err(CommandError::usage("the key is empty; a key has at least one byte").into());
    }
    // Report wrong flags, and prompt for the password, before the value is typed.
    arguments.client.prepare()?;
    let value = arguments.value.map_or_else(read_value, |value| Ok(value.into_vec()))?;
    let request = PutRequest {
        key: key.clone(),
        value: value.into(),
        lease: arguments.lease.unwrap_or_default(),
        prev_kv: arguments.prev_kv,
        ..PutRequest::default()
    };
    let call = async |connection: &Connection| kv_client(connection).put(connection.request(request)).await;
    let response = block_on(arguments.client.write("put the key", &key, call))?;
    let previous = response.prev_kv.as_ref();
    match arguments.write_out {
        TextOrJson::Simple => {
            let previous = previous.into_iter().flat_map(key_and_value);
            print_lines([&b"OK"[..]].into_iter().chain(previous))
        }
        TextOrJson::Json => {
            let json = JsonObject::response(response.header.as_ref());
            print_line(&json.optional("prev_kv", previous.map(pair_json)))
        }
    }
}

fn parse_lease(text: &str) -> Result<i64, &'static str> {
    i64::from_str_radix(text, 16).map_err(|_| "expected a lease ID in hexadecimal, such as 694d8ba1c2f3e704")
}

/// Reads the value from standard input. Empty input is an error, as in etcdctl: it usually means that the command
/// before the pipe failed.
fn read_value() -> Result<Vec<u8>, CommandError> {
    if io::stdin().is_terminal() {
        print_error("Type the value, and end it with Ctrl-D:");
    }
    let mut value = Vec::new();
    match io::stdin().take(VALUE_BYTES_MAX).read_to_end(&mut value) {
        Err(error) => Err(CommandError::environment(format!(
            "cannot read the value from standard input: {error}"
        ))),
        Ok(0) => Err(CommandError::usage(
            "no value in the arguments or on standard input; for an empty value, use `holdfast put KEY \"\"`",
        )),
        Ok(size) if size as u64 == VALUE_BYTES_MAX => Err(CommandError::usage(
            "standard input has 2 GiB or more, which no member accepts",
        )),
        Ok(_) => Ok(value),
    }
}
