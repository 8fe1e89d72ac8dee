//! `holdfast del`: deletes keys.

use std::ffi::OsString;
use std::time::Duration;

use clap::Parser;
use holdfast_server::console::print_error;
use proto::etcdserverpb::DeleteRangeRequest;

use super::output::{JsonObject, key_and_value, pair_json, print_line, print_lines};
use super::{RangeArguments, parse};
use crate::ToolExit;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::kv_client;
use crate::keys::display;
use crate::output_format::TextOrJson;

/// The time to interrupt the deletion of a range that may be unintended, as in etcdctl.
const RANGE_DELAY: Duration = Duration::from_secs(2);

/// Delete a key or a range of keys, and print their number. `holdfast undo` brings them back.
#[derive(Parser)]
#[command(name = "holdfast del", disable_version_flag = true)]
struct Arguments {
    #[command(flatten)]
    keys: RangeArguments,
    /// All keys from KEY on, in byte order.
    #[arg(long, conflicts_with_all = ["prefix", "range_end"])]
    from_key: bool,
    /// Also print the deleted keys and their values.
    #[arg(long)]
    prev_kv: bool,
    /// Delete a range at once, without the warning and the delay of 2 seconds.
    #[arg(long)]
    range: bool,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = TextOrJson::Simple, value_name = "FORM")]
    write_out: TextOrJson,
}

pub(crate) fn run(arguments: &[OsString]) -> Result<(), ToolExit> {
    let arguments: Arguments = parse("del", arguments)?;
    let (key, range_end) = arguments.keys.bounds(arguments.from_key)?;
    if arguments.keys.range_end.is_some() && !range_end.is_empty() && !arguments.range {
        // Prompt for the password first, so that the delay directly follows the warning.
        arguments.client.prepare()?;
        print_error(&format!(
            "warning: all keys from \"{}\" up to \"{}\" will be deleted in {RANGE_DELAY:?}; press Ctrl-C to cancel, or \
             add --range to avoid the delay; `holdfast undo` brings deleted keys back",
            display::key(&key),
            display::key(&range_end)
        ));
        std::thread::sleep(RANGE_DELAY);
    }
    let request = DeleteRangeRequest {
        key: key.clone(),
        range_end,
        prev_kv: arguments.prev_kv,
    };
    let call = async |connection: &Connection| kv_client(connection).delete_range(connection.request(request)).await;
    let response = block_on(arguments.client.write("delete the keys", &key, call))?;
    let previous = response.prev_kvs.iter();
    match arguments.write_out {
        TextOrJson::Simple => {
            let count = response.deleted.to_string();
            print_lines([count.as_bytes()].into_iter().chain(previous.flat_map(key_and_value)))
        }
        TextOrJson::Json => print_line(
            &JsonObject::response(response.header.as_ref())
                .scalar("deleted", response.deleted)
                .list("prev_kvs", previous.map(pair_json)),
        ),
    }
}
