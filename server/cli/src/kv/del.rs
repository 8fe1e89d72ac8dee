//! `holdfast del`: deletes keys.

use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use holdfast_server::console::print_error;
use proto::etcdserverpb::DeleteRangeRequest;

use super::RangeArguments;
use super::responses::KvResponse;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::kv_client;
use crate::keys::display;
use crate::output_format::OutputArguments;
use crate::{CommandError, ToolExit};

/// The time to interrupt the deletion of a range that may be unintended, as in etcdctl.
const RANGE_DELAY: Duration = Duration::from_secs(2);

/// Delete a key or a range of keys.
///
/// It prints their number. `holdfast undo` brings them back.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    deletion: Deletion,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

/// The arguments that `del` also has in a transaction.
#[derive(clap::Args)]
pub(crate) struct Deletion {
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
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    let request = arguments.deletion.request()?;
    // Prompt for the password first, so that the delay directly follows the warning.
    arguments.client.prepare()?;
    arguments.deletion.announce();
    let key = request.key.clone();
    let call = async |connection: &Connection| kv_client(connection).delete_range(connection.request(request)).await;
    block_on(arguments.client.write("delete the keys", &key, call))?.print(arguments.output)
}

impl Deletion {
    pub(crate) fn request(&self) -> Result<DeleteRangeRequest, CommandError> {
        let (key, range_end) = self.keys.bounds(self.from_key)?;
        Ok(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.prev_kv,
        })
    }

    /// Warns and waits if the user may have meant two keys instead of a range.
    pub(crate) fn announce(&self) {
        let Some(end) = self
            .keys
            .range_end
            .as_ref()
            .filter(|end| !end.is_empty() && !self.range)
        else {
            return;
        };
        print_error(&format!(
            "warning: all keys from \"{}\" up to \"{}\" will be deleted in {RANGE_DELAY:?}; press Ctrl-C to cancel, or \
             add --range to avoid the delay; `holdfast undo` brings deleted keys back",
            display::key(self.keys.name.as_bytes()),
            display::key(end.as_bytes())
        ));
        std::thread::sleep(RANGE_DELAY);
    }
}
