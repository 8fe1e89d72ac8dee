//! The client: `get`, `put`, `del`, `watch`, `status` and `health`, with etcdctl's flags and output.

pub(super) mod del;
pub(super) mod get;
pub(super) mod health;
pub(super) mod output;
pub(super) mod put;
pub(super) mod responses;
pub(super) mod status;
pub(super) mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use holdfast_server::for_tools::prefix_range;

use super::CommandError;

/// The limit of standard input. By default, a member accepts requests of 1.5 MiB, and etcd warns of a limit above 10 MiB.
pub(super) const INPUT_BYTES_MAX: u64 = 64 << 20;

/// A key or a range of keys.
#[derive(clap::Args)]
pub(super) struct RangeArguments {
    /// The key, or the first key of the range.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// The end of the range, which is not included.
    #[arg(value_name = "RANGE_END")]
    range_end: Option<OsString>,
    /// All keys that begin with KEY.
    #[arg(long, conflicts_with = "range_end")]
    prefix: bool,
}

impl RangeArguments {
    /// The `key` and `range_end` of a request. `from_key` selects all keys from the first one on.
    pub(super) fn bounds(&self, from_key: bool) -> Result<(Bytes, Bytes), CommandError> {
        let key = self.name.as_bytes();
        let (key, end) = if self.prefix || (from_key && key.is_empty()) {
            prefix_range(key)
        } else if from_key {
            (key.to_vec(), vec![0])
        } else if key.is_empty() {
            return Err(CommandError::usage("the key is empty; for all keys, add --prefix"));
        } else {
            let end = self.range_end.as_deref().unwrap_or_default();
            (key.to_vec(), end.as_bytes().to_vec())
        };
        Ok((key.into(), end.into()))
    }
}
