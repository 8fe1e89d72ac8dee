//! `holdfast txn`: reads a transaction from standard input, and sends it only if all of it is valid.

mod syntax;

use std::io::{self, BufRead, BufReader, IsTerminal, Read, StdinLock, Take};

use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{RequestOp, TxnRequest};

use crate::client::{ClientArguments, Connection, block_on};
use crate::failover::{ANY_KEY, kv_client};
use crate::kv::INPUT_BYTES_MAX;
use crate::kv::output::print_line;
use crate::kv::responses::KvResponse;
use crate::output_format::OutputArguments;
use crate::{CommandError, ToolExit, password};

/// By default, a member accepts 128 lines in each section.
const LINES_MAX: usize = 50_000;

const EXAMPLE: &str = r#"Example:
  printf '%s\n' 'value("lamp") = "off"' '' 'put lamp on' '' 'get lamp' '' | holdfast txn"#;

/// Run several requests atomically, depending on comparisons.
///
/// Standard input has three sections, and each ends with an empty line: the comparisons, the requests to run if all of
/// them hold, and the requests to run otherwise. A comparison is value, version, create, mod or lease of a key, then
/// =, !=, < or >, and a value. A request is a get, put or del with its flags. The output begins with SUCCESS or
/// FAILURE, and the exit code is 0 in both cases.
#[derive(clap::Args)]
#[command(after_help = EXAMPLE)]
pub(crate) struct Arguments {
    /// Print a prompt before each section.
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    client: ClientArguments,
    #[command(flatten)]
    output: OutputArguments,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(), ToolExit> {
    // Report wrong flags, and prompt for the password, before the transaction is typed. Without a terminal, the password
    // is the first line, as in etcdctl.
    arguments
        .client
        .prepare_with(|user| password::prompt(user).or_else(password::read))?;
    let mut input = Input {
        reader: BufReader::with_capacity(1 << 16, io::stdin().lock().take(INPUT_BYTES_MAX + 1)),
        line_number: 0,
        prompts: arguments.interactive,
    };
    let compare = input.section("compares:", syntax::comparison)?;
    let success = input.section("success requests (get, put, del):", syntax::operation)?;
    let failure = input.section("failure requests (get, put, del):", syntax::operation)?;
    input.require_end()?;
    for operation in success.iter().chain(&failure) {
        operation.announce();
    }
    let requests = |operations: Vec<syntax::ParsedOperation>| {
        let wrap = |request: Request| RequestOp { request: Some(request) };
        operations.into_iter().map(|it| wrap(it.request)).collect()
    };
    let request = TxnRequest {
        compare,
        success: requests(success),
        failure: requests(failure),
    };
    let call = async |connection: &Connection| kv_client(connection).txn(connection.request(request)).await;
    block_on(arguments.client.write("run the transaction", &ANY_KEY, call))?.print(arguments.output)
}

struct Input {
    reader: BufReader<Take<StdinLock<'static>>>,
    /// The number of the line that was read last.
    line_number: usize,
    prompts: bool,
}

impl Input {
    /// Parses the lines up to the next empty one. That line is required, because input that was cut off must not run.
    fn section<T>(&mut self, prompt: &str, parse: fn(&[u8]) -> Result<T, String>) -> Result<Vec<T>, ToolExit> {
        // A closed pipe must not end the tool with success before anything is sent.
        if self.prompts && print_line(&prompt).is_err() {
            return Err(CommandError::environment("cannot write the prompt; nothing was sent").into());
        }
        let mut items = Vec::new();
        loop {
            let mut line = Vec::new();
            let read = self.reader.read_until(b'\n', &mut line);
            read.map_err(|error| {
                CommandError::environment(format!("cannot read standard input: {error}; nothing was sent"))
            })?;
            self.line_number += 1;
            if self.reader.get_ref().limit() == 0 || self.line_number > LINES_MAX {
                let mebibytes = INPUT_BYTES_MAX >> 20;
                return Err(self.invalid(&format!("the input has more than {mebibytes} MiB or {LINES_MAX} lines")));
            }
            if !line.ends_with(b"\n") {
                let cause =
                    "the input ends too early; end each of the three sections with an empty line, also the last";
                return Err(self.invalid(cause));
            }
            match line.trim_ascii() {
                [] => return Ok(items),
                line => items.push(parse(line).map_err(|cause| self.invalid(&cause))?),
            }
        }
    }

    /// Refuses text after the last section: one empty line too many would otherwise drop requests silently. Only text
    /// that has already arrived counts, because the writer may keep the pipe open.
    fn require_end(&self) -> Result<(), ToolExit> {
        if io::stdin().is_terminal() || self.reader.buffer().trim_ascii().is_empty() {
            return Ok(());
        }
        Err(self.invalid("this empty line ends the third and last section, but more text follows"))
    }

    fn invalid(&self, cause: &str) -> ToolExit {
        CommandError::usage(format!("line {}: {cause}; nothing was sent", self.line_number)).into()
    }
}
