//! `holdfast get`: prints keys and their values.

use std::ffi::OsString;

use clap::{Parser, ValueEnum, value_parser};
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::output::{JsonObject, key_and_value, pair_json, print_line, print_lines};
use super::{RangeArguments, parse, unsupported};
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::{Consistency, kv_client};
use crate::{CommandError, ToolExit};

/// Print a key or a range of keys: a line for the key and one for the value, as etcdctl does. A key that does not exist
/// prints nothing.
#[derive(Parser)]
#[command(name = "holdfast get", disable_version_flag = true)]
struct Arguments {
    #[command(flatten)]
    keys: RangeArguments,
    /// All keys from KEY on, in byte order.
    #[arg(long, conflicts_with_all = ["prefix", "range_end"])]
    from_key: bool,
    /// Read the keys as they were at this revision; 0 is the newest.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(i64).range(0..))]
    rev: i64,
    /// Maximum number of keys; 0 for all.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = value_parser!(i64).range(0..))]
    limit: i64,
    /// Leave the values empty.
    #[arg(long)]
    keys_only: bool,
    /// Print the values without their keys.
    #[arg(long)]
    print_value_only: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with_all = ["keys_only", "print_value_only"])]
    count_only: bool,
    /// Whether the read needs a quorum.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    consistency: Consistency,
    /// The field to sort by.
    #[arg(long, value_enum, ignore_case = true, default_value_t = SortBy::Key, value_name = "FIELD")]
    sort_by: SortBy,
    /// The order of the results.
    #[arg(long, value_enum, ignore_case = true, default_value_t = Order::Ascend)]
    order: Order,
    #[command(flatten)]
    client: ClientArguments,
    /// Output format.
    #[arg(short, long, value_enum, default_value_t = Format::Simple, value_name = "FORM")]
    write_out: Format,
}

#[derive(Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
enum SortBy {
    Create,
    Key,
    Modify,
    Value,
    Version,
}

#[derive(Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
enum Order {
    Ascend,
    Descend,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Keys and values, unchanged.
    Simple,
    /// One JSON object, with keys and values in Base64.
    Json,
    /// One line for each field; only with --count-only.
    Fields,
}

pub(crate) fn run(arguments: &[OsString]) -> Result<(), ToolExit> {
    let arguments: Arguments = parse("get", arguments)?;
    if arguments.write_out == Format::Fields && !arguments.count_only {
        return Err(unsupported("get", "--write-out=fields without --count-only").into());
    }
    if arguments.print_value_only && arguments.write_out != Format::Simple {
        let text = "--print-value-only does not apply to JSON; remove one of the two flags";
        return Err(CommandError::usage(text).into());
    }
    let request = request(&arguments)?;
    let call = async |connection: &Connection| kv_client(connection).range(connection.request(request.clone())).await;
    let client = &arguments.client;
    let response = block_on(client.read("read the keys", &request.key, arguments.consistency, call))?;
    print(&arguments, &response)
}

fn request(arguments: &Arguments) -> Result<RangeRequest, CommandError> {
    let (key, range_end) = arguments.keys.bounds(arguments.from_key)?;
    let target = match arguments.sort_by {
        SortBy::Create => SortTarget::Create,
        SortBy::Key => SortTarget::Key,
        SortBy::Modify => SortTarget::Mod,
        SortBy::Value => SortTarget::Value,
        SortBy::Version => SortTarget::Version,
    };
    let order = match (arguments.order, target) {
        // Keys are stored in this order. Requesting it would make etcd read the whole range despite a limit.
        (Order::Ascend, SortTarget::Key) => SortOrder::None,
        (Order::Ascend, _) => SortOrder::Ascend,
        (Order::Descend, _) => SortOrder::Descend,
    };
    Ok(RangeRequest {
        key,
        range_end,
        limit: arguments.limit,
        revision: arguments.rev,
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: arguments.consistency == Consistency::Serializable,
        keys_only: arguments.keys_only,
        count_only: arguments.count_only,
        ..RangeRequest::default()
    })
}

fn print(arguments: &Arguments, response: &RangeResponse) -> Result<(), ToolExit> {
    let RangeResponse {
        header,
        kvs,
        more,
        count,
    } = response;
    match arguments.write_out {
        Format::Simple if arguments.count_only => print_line(count),
        Format::Simple if arguments.print_value_only => print_lines(kvs.iter().map(|pair| &pair.value[..])),
        Format::Simple => print_lines(kvs.iter().flat_map(key_and_value)),
        Format::Json => print_line(
            &JsonObject::response(header.as_ref())
                .list("kvs", kvs.iter().map(pair_json))
                .scalar("more", *more)
                .optional("count", (*count != 0 || arguments.count_only).then_some(count)),
        ),
        Format::Fields => {
            let header = header.unwrap_or_default();
            print_line(&format_args!(
                "\"ClusterID\" : {}\n\"MemberID\" : {}\n\"Revision\" : {}\n\"RaftTerm\" : {}\n\"More\" : {more}\n\
                 \"Count\" : {count}",
                header.cluster_id, header.member_id, header.revision, header.raft_term
            ))
        }
    }
}
