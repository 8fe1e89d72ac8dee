//! The lines of a transaction, in etcdctl's syntax. Text that etcdctl would skip is an error here.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::{Arg, CommandFactory, FromArgMatches, Parser};
use proto::etcdserverpb::Compare;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request;

use crate::command_line::without_switch_values;
use crate::go_string::unquote;
use crate::kv::{del, get, put};

const COMPARISON: &str = r#"expected a comparison such as mod("KEY") > "0", or an empty line before the requests"#;

/// A request as it is written in a transaction.
#[derive(Parser)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true,
    args_override_self = true
)]
enum Operation {
    Get(get::Query),
    Put(put::Assignment),
    Del(del::Deletion),
}

/// A valid request of a transaction.
pub(super) struct ParsedOperation {
    pub(super) request: Request,
    operation: Operation,
}

impl ParsedOperation {
    /// Gives the user time to interrupt the deletion of a range, as `del` does.
    pub(super) fn announce(&self) {
        if let Operation::Del(deletion) = &self.operation {
            deletion.announce();
        }
    }
}

/// Parses a line such as `put KEY "a value" --prev-kv`.
pub(super) fn operation(line: &[u8]) -> Result<ParsedOperation, String> {
    let words = split_words(line)?;
    let negative_values = |flag: Arg| {
        let is_option = !flag.is_positional() && flag.get_action().takes_values();
        flag.allow_negative_numbers(is_option)
    };
    let parser = Operation::command().mut_subcommands(|verb| verb.mut_args(negative_values));
    let Some(verb) = words.first().and_then(|word| parser.find_subcommand(word)) else {
        return Err("expected a request that begins with get, put or del".to_owned());
    };
    let words = without_switch_values(&verb.get_arguments().collect::<Vec<_>>(), &words);
    let matches = parser.try_get_matches_from(words);
    let operation = matches
        .and_then(|it| Operation::from_arg_matches(&it))
        .map_err(|error| {
            let text = error.to_string();
            let cause = text
                .trim_start_matches("error: ")
                .split("\n\n")
                .next()
                .unwrap_or_default();
            let cause = cause.split_whitespace().collect::<Vec<_>>().join(" ");
            format!("{cause} (put quotes around a value with spaces, and `--` before one that begins with a dash)")
        })?;
    let request = match &operation {
        Operation::Get(query) => query.request().map(Request::RequestRange),
        Operation::Put(assignment) => assignment.request_with_value().map(Request::RequestPut),
        Operation::Del(deletion) => deletion.request().map(Request::RequestDeleteRange),
    };
    let request = request.map_err(|error| error.to_string())?;
    Ok(ParsedOperation { request, operation })
}

/// Splits a line at whitespace. A word that begins with `"` is a Go string, and one that begins with `'` ends at the
/// next `'`. Quotation marks inside other words have no meaning, so that JSON needs no quoting.
fn split_words(mut rest: &[u8]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    loop {
        let (word, after) = match rest.trim_ascii_start() {
            [] => return Ok(words),
            text @ [b'"', ..] => unquote(text)?,
            [b'\'', text @ ..] => {
                let (word, after) = split_before(text, |byte| *byte == b'\'');
                (
                    word.to_vec(),
                    after.get(1..).ok_or("the closing quotation mark is missing")?,
                )
            }
            text => {
                let (word, after) = split_before(text, u8::is_ascii_whitespace);
                (word.to_vec(), after)
            }
        };
        if after.first().is_some_and(|byte| !byte.is_ascii_whitespace()) {
            return Err("expected a space after the closing quotation mark".to_owned());
        }
        words.push(OsString::from_vec(word));
        rest = after;
    }
}

fn split_before(text: &[u8], is_end: impl Fn(&u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(is_end).unwrap_or(text.len()))
}

/// Parses a line such as `mod("KEY") > "0"`.
pub(super) fn comparison(line: &[u8]) -> Result<Compare, String> {
    let (target, rest) = split_before(line, |byte| *byte == b'(');
    let (key, rest) = unquote(rest.get(1..).ok_or(COMPARISON)?.trim_ascii_start())?;
    let rest = rest.strip_prefix(b")").ok_or(COMPARISON)?.trim_ascii_start();
    let (operator, rest) = split_before(rest, |byte| !b"=!<>".contains(byte));
    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        _ => return Err("expected one of the operators =, !=, < and >".to_owned()),
    };
    let (value, rest) = unquote(rest.trim_ascii_start())?;
    if !rest.is_empty() {
        return Err("text follows the comparison; write each comparison on its own line".to_owned());
    }
    if key.is_empty() {
        return Err("the key is empty".to_owned());
    }
    let text = String::from_utf8_lossy(&value).into_owned();
    let number = || text.parse::<i64>().map_err(|_| format!("{text:?} is not a number"));
    let (target, operand) = match target {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        b"val" | b"value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        b"lease" => (CompareTarget::Lease, TargetUnion::Lease(put::parse_lease(&text)?)),
        _ => return Err("a comparison begins with value, version, create, mod or lease".to_owned()),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        ..Compare::default()
    })
}
