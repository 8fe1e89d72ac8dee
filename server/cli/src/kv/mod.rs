//! The client: `get`, `put`, `del`, `watch`, `status` and `health`, with etcdctl's flags and output for the common
//! cases.

pub(super) mod del;
pub(super) mod get;
pub(super) mod health;
pub(super) mod output;
pub(super) mod put;
pub(super) mod status;
pub(super) mod watch;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::Parser;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use holdfast_server::for_tools::prefix_range;

use super::{CommandError, ToolExit};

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

/// Parses the arguments of a verb. An error about a flag or format that only etcdctl may have points there.
fn parse<A: Parser>(verb: &str, arguments: &[OsString]) -> Result<A, ToolExit> {
    super::parse(&format!("holdfast {verb}"), arguments).map_err(|exit| {
        let ToolExit::Arguments(error) = &exit else {
            return exit;
        };
        let context = |kind| error.get(kind).map(ContextValue::to_string).unwrap_or_default();
        let argument = context(ContextKind::InvalidArg);
        let what = match error.kind() {
            ErrorKind::UnknownArgument if is_long_flag(&argument) => argument,
            ErrorKind::UnknownArgument if argument.starts_with('-') => {
                let text = format!(
                    "{argument} is not a flag; write `--` after the flags and before a key or value that begins with a \
                     dash, or see `holdfast {verb} --help`"
                );
                return CommandError::usage(text).into();
            }
            ErrorKind::InvalidValue if argument.starts_with("--write-out") => {
                format!("--write-out={}", context(ContextKind::InvalidValue))
            }
            _ => return exit,
        };
        unsupported(verb, &what).into()
    })
}

fn is_long_flag(word: &str) -> bool {
    word.strip_prefix("--")
        .is_some_and(|name| name.starts_with(char::is_alphabetic))
}

fn unsupported(verb: &str, what: &str) -> CommandError {
    CommandError::usage(format!(
        "{what} is not supported; see `holdfast {verb} --help`, or use etcdctl, which works with Holdfast unchanged"
    ))
}
