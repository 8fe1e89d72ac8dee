//! `holdfast get`: prints keys and their values.

use clap::ValueEnum;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};

use super::RangeArguments;
use super::output::{print_line, print_lines};
use super::responses::KvResponse;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::{Consistency, kv_client};
use crate::output_format::{OutputArguments, OutputFormat};
use crate::{CommandError, ToolExit};

/// Print keys and their values.
///
/// As in etcdctl, each key is on one line and its value on the next. A key that does not exist prints nothing.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    query: Query,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

/// The arguments that `get` also has in a transaction.
#[derive(clap::Args)]
pub(crate) struct Query {
    #[command(flatten)]
    keys: RangeArguments,
    /// All keys from KEY on, in byte order.
    #[arg(long, conflicts_with_all = ["prefix", "range_end"])]
    from_key: bool,
    /// Read the keys as they were at this revision; 0 or less is the newest.
    #[arg(long, value_name = "N", default_value_t = 0)]
    rev: i64,
    /// Maximum number of keys; 0 or less for all.
    #[arg(long, value_name = "N", default_value_t = 0)]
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
    /// Only keys that were created at or after this revision.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    min_create_rev: i64,
    /// Only keys that were created at or before this revision.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    max_create_rev: i64,
    /// Only keys that were last modified at or after this revision.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    min_mod_rev: i64,
    /// Only keys that were last modified at or before this revision.
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    max_mod_rev: i64,
    /// No effect; the result is the same as with etcdctl's streaming call.
    #[arg(long = "stream", hide_short_help = true)]
    _stream: bool,
}

#[derive(Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
enum SortBy {
    Create,
    #[value(alias = "")]
    Key,
    Modify,
    Value,
    Version,
}

#[derive(Clone, Copy, ValueEnum)]
#[value(rename_all = "UPPER")]
enum Order {
    #[value(alias = "")]
    Ascend,
    Descend,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    let Arguments { query, client, output } = arguments;
    let is_text = matches!(output.write_out, OutputFormat::Simple | OutputFormat::Table);
    if query.print_value_only && !is_text {
        let text = "--print-value-only does not apply to JSON or fields; remove it, or add -w simple";
        return Err(CommandError::usage(text).into());
    }
    let request = query.request()?;
    let call = async |connection: &Connection| kv_client(connection).range(connection.request(request.clone())).await;
    let response = block_on(client.read("read the keys", &request.key, query.consistency, call))?;
    if query.print_value_only {
        print_lines(response.kvs.iter().map(|pair| output.bytes(&pair.value)))
    } else if query.count_only && is_text {
        print_line(&response.count)
    } else if query.count_only && output.write_out == OutputFormat::Json && response.count == 0 {
        print_line(&response.json().always("count", 0))
    } else {
        response.print(*output)
    }
}

impl Query {
    pub(crate) fn request(&self) -> Result<RangeRequest, CommandError> {
        for (name, min, max) in [
            ("create", self.min_create_rev, self.max_create_rev),
            ("mod", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                return Err(CommandError::usage(format!(
                    "--min-{name}-rev={min} is above --max-{name}-rev={max}, so no key can match"
                )));
            }
        }
        let (key, range_end) = self.keys.bounds(self.from_key)?;
        let target = match self.sort_by {
            SortBy::Create => SortTarget::Create,
            SortBy::Key => SortTarget::Key,
            SortBy::Modify => SortTarget::Mod,
            SortBy::Value => SortTarget::Value,
            SortBy::Version => SortTarget::Version,
        };
        let order = match (self.order, target) {
            // Keys are stored in this order. Requesting it would make etcd read the whole range despite a limit.
            (Order::Ascend, SortTarget::Key) => SortOrder::None,
            (Order::Ascend, _) => SortOrder::Ascend,
            (Order::Descend, _) => SortOrder::Descend,
        };
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit.max(0),
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: self.consistency == Consistency::Serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
        })
    }
}
