//! `holdfast put`: writes one key.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read};
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use holdfast_server::console::print_error;
use proto::etcdserverpb::PutRequest;

use super::INPUT_BYTES_MAX;
use super::responses::KvResponse;
use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::kv_client;
use crate::output_format::OutputArguments;
use crate::{CommandError, ToolExit, password};

/// Write a key.
///
/// It prints OK. Put `--` before a key or value that begins with a dash.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    assignment: Assignment,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

/// The arguments that `put` also has in a transaction.
#[derive(clap::Args)]
pub(crate) struct Assignment {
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
    /// Keep the key's value, for example to change only its lease.
    #[arg(long, conflicts_with = "value")]
    ignore_value: bool,
    /// Keep the key's lease.
    #[arg(long)]
    ignore_lease: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    let mut request = arguments.assignment.request()?;
    if arguments.assignment.lacks_value() {
        // Report wrong flags, and prompt for the password, before the value is typed. All of a pipe is the value.
        arguments.client.prepare_with(password::prompt)?;
        request.value = read_value()?.into();
    } else {
        arguments.client.prepare()?;
    }
    let key = request.key.clone();
    let call = async |connection: &Connection| kv_client(connection).put(connection.request(request)).await;
    block_on(arguments.client.write("put the key", &key, call))?.print(arguments.output)
}

impl Assignment {
    /// The request, where standard input cannot provide the value.
    pub(crate) fn request_with_value(&self) -> Result<PutRequest, CommandError> {
        if self.lacks_value() {
            return Err(CommandError::usage(
                "the value is missing; for an empty value, write \"\"",
            ));
        }
        self.request()
    }

    fn lacks_value(&self) -> bool {
        self.value.is_none() && !self.ignore_value
    }

    fn request(&self) -> Result<PutRequest, CommandError> {
        if self.name.is_empty() {
            return Err(CommandError::usage("the key is empty; a key has at least one byte"));
        }
        Ok(PutRequest {
            key: Bytes::copy_from_slice(self.name.as_bytes()),
            value: Bytes::copy_from_slice(self.value.as_deref().unwrap_or_default().as_bytes()),
            lease: self.lease.unwrap_or_default(),
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

pub(crate) fn parse_lease(text: &str) -> Result<i64, &'static str> {
    i64::from_str_radix(text, 16).map_err(|_| "expected a lease ID in hexadecimal, such as 694d8ba1c2f3e704")
}

/// Reads the value from standard input. Empty input is an error, as in etcdctl: it usually means that the command
/// before the pipe failed.
fn read_value() -> Result<Vec<u8>, CommandError> {
    if io::stdin().is_terminal() {
        print_error("Type the value, and end it with Ctrl-D:");
    }
    let mut value = Vec::new();
    match io::stdin().take(INPUT_BYTES_MAX + 1).read_to_end(&mut value) {
        Err(error) => Err(CommandError::environment(format!(
            "cannot read the value from standard input: {error}"
        ))),
        Ok(0) => Err(CommandError::usage(
            "no value in the arguments or on standard input; for an empty value, use `holdfast put KEY \"\"`",
        )),
        Ok(size) if size as u64 > INPUT_BYTES_MAX => Err(CommandError::usage(format!(
            "standard input has more than {} MiB; nothing was sent",
            INPUT_BYTES_MAX >> 20
        ))),
        Ok(_) => Ok(value),
    }
}
