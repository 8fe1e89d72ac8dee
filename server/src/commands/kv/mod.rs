//! The client: `get`, `put`, `del`, `watch` and `status`, with etcdctl's flags and output for the common cases.

pub(super) mod del;
mod failover;
pub(super) mod get;
mod output;
pub(super) mod put;
pub(super) mod status;
pub(super) mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::client::ClientArguments;
use super::{CommandError, ToolExit};
use crate::config::duration;
use crate::rpc::prefix::prefix_range;

/// The members, and how long to wait for them.
#[derive(clap::Args)]
struct ClusterArguments {
    #[command(flatten)]
    client: ClientArguments,
    /// Time to wait for a response, such as 500ms or 1m.
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    command_timeout: Duration,
}

/// A key or a range of keys.
#[derive(clap::Args)]
struct RangeArguments {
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
    fn bounds(&self, from_key: bool) -> Result<(Bytes, Bytes), CommandError> {
        let key = self.name.as_bytes();
        let (key, end) = if self.prefix || (from_key && key.is_empty()) {
            prefix_range(key)
        } else if from_key {
            (key.to_vec(), vec![0])
        } else if key.is_empty() {
            return Err(CommandError::usage(
                "the key is empty; for all keys, add --prefix",
            ));
        } else {
            let end = self.range_end.as_deref().unwrap_or_default();
            (key.to_vec(), end.as_bytes().to_vec())
        };
        Ok((key.into(), end.into()))
    }
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text)?;
    if timeout.is_zero() {
        return Err("expected more than zero, such as 5s".to_owned());
    }
    Ok(timeout)
}

/// Parses the arguments of a verb. An error about a flag or format that only etcdctl may have points there.
fn parse<A: Parser>(verb: &str, arguments: &[OsString]) -> Result<A, ToolExit> {
    super::parse(&format!("holdfast {verb}"), arguments).map_err(|exit| {
        let ToolExit::Arguments(error) = &exit else {
            return exit;
        };
        let context = |kind| {
            error
                .get(kind)
                .map(ContextValue::to_string)
                .unwrap_or_default()
        };
        let argument = context(ContextKind::InvalidArg);
        let what = match error.kind() {
            ErrorKind::UnknownArgument if argument.starts_with('-') => argument,
            ErrorKind::InvalidValue if argument.starts_with("--write-out") => {
                format!("--write-out={}", context(ContextKind::InvalidValue))
            }
            _ => return exit,
        };
        unsupported(verb, &what).into()
    })
}

fn unsupported(verb: &str, what: &str) -> CommandError {
    CommandError::usage(format!(
        "{what} is not supported; see `holdfast {verb} --help`, or use etcdctl, which works with Holdfast unchanged"
    ))
}
