//! Output formats for results, the same four as in etcdutl.

use std::borrow::Cow;

use clap::ValueEnum;
use holdfast_server::console;
use holdfast_server::for_tools::format_size;

use crate::keys::display;

/// The output flags of the commands that etcdctl has too.
#[derive(Clone, Copy, clap::Args)]
pub(super) struct OutputArguments {
    /// Output format. A command that has no table or no fields prints simple instead.
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Simple, value_name = "FORM")]
    pub(super) write_out: OutputFormat,
    /// Print in hexadecimal: keys and values with -w simple, IDs with -w fields, and the IDs of members with -w json.
    #[arg(long, env = "ETCDCTL_HEX")]
    pub(super) hex: bool,
}

impl OutputArguments {
    /// A key in the format `simple`.
    pub(super) fn key(self, key: &[u8]) -> Cow<'_, [u8]> {
        if console::is_terminal() && !self.hex {
            return Cow::Owned(display::key(key).into_bytes());
        }
        self.bytes(key)
    }

    /// A value in the format `simple`.
    pub(super) fn bytes(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        if !self.hex {
            return Cow::Borrowed(bytes);
        }
        let digit = |number: u8| b"0123456789abcdef"[usize::from(number)];
        let escapes = bytes
            .iter()
            .map(|byte| [b'\\', b'x', digit(byte >> 4), digit(byte & 15)]);
        Cow::Owned(Vec::from_iter(escapes).into_flattened())
    }

    /// The ID of a member or a cluster in the format `fields`.
    pub(super) fn id(self, id: u64) -> String {
        if self.hex { format!("{id:x}") } else { id.to_string() }
    }

    /// The ID of a lease in the format `fields`.
    pub(super) fn lease_id(self, id: i64) -> String {
        if self.hex { format!("{id:016x}") } else { id.to_string() }
    }
}

/// An output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum OutputFormat {
    /// Lines of text.
    Simple,
    /// JSON, with keys and values in Base64.
    Json,
    /// A table.
    Table,
    /// One line for each value.
    Fields,
}

/// An output format of results that are not one row of values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum TextOrJson {
    /// Human-readable text. The formats table and fields print it too.
    #[value(aliases = ["table", "fields"])]
    Simple,
    /// One JSON object.
    Json,
}

/// A result both as text and as JSON.
#[derive(Debug)]
pub(super) struct Report {
    /// The text, with a final line break.
    pub(super) text: String,
    pub(super) json: serde_json::Value,
}

impl Report {
    pub(super) fn format(self, as_json: bool) -> String {
        if as_json { format!("{}\n", self.json) } else { self.text }
    }
}

/// A value with its name in each format.
pub(super) struct Column {
    /// The title in the table.
    pub(super) title: &'static str,
    /// The key in the JSON object.
    pub(super) json: &'static str,
    /// The field name in the `fields` format.
    pub(super) field: &'static str,
    pub(super) value: ColumnValue,
}

/// The value of a column.
pub(super) enum ColumnValue {
    /// A number, printed identically in every format.
    Number(i64),
    /// A hash: hexadecimal in the `simple` and `table` formats, decimal otherwise.
    Hash(u32),
    /// A size in bytes: rounded in the `simple` and `table` formats.
    Bytes(u64),
    /// A string.
    Text(String),
}

impl ColumnValue {
    fn human_readable(&self) -> String {
        match self {
            ColumnValue::Number(number) => number.to_string(),
            ColumnValue::Hash(hash) => format!("{hash:x}"),
            ColumnValue::Bytes(bytes) => format_size(*bytes),
            ColumnValue::Text(text) => text.clone(),
        }
    }

    fn exact(&self) -> String {
        match self {
            ColumnValue::Number(number) => number.to_string(),
            ColumnValue::Hash(hash) => hash.to_string(),
            ColumnValue::Bytes(bytes) => bytes.to_string(),
            ColumnValue::Text(text) => text.clone(),
        }
    }

    fn json(&self) -> String {
        match self {
            ColumnValue::Text(text) => serde_json::Value::from(text.as_str()).to_string(),
            number => number.exact(),
        }
    }
}

/// Formats the columns, with a final line break.
pub(super) fn format_columns(format: OutputFormat, columns: &[Column]) -> String {
    match format {
        OutputFormat::Simple => {
            let values: Vec<String> = columns.iter().map(|c| c.value.human_readable()).collect();
            format!("{}\n", values.join(", "))
        }
        OutputFormat::Json => {
            let member = |c: &Column| format!("\"{}\":{}", c.json, c.value.json());
            let members: Vec<String> = columns.iter().map(member).collect();
            format!("{{{}}}\n", members.join(","))
        }
        OutputFormat::Table => {
            let titles: Vec<&str> = columns.iter().map(|c| c.title).collect();
            table(&titles, &[columns.iter().map(|c| c.value.human_readable()).collect()])
        }
        OutputFormat::Fields => columns
            .iter()
            .map(|c| format!("\"{}\" : {}\n", c.field, c.value.exact()))
            .collect(),
    }
}

/// Formats a table as etcd's tools do; `comfy-table` centres a title one column further right. Each row has a value for
/// each title.
pub(super) fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let width = |(index, title): (usize, &&str)| {
        rows.iter()
            .map(|row| row[index].chars().count())
            .fold(title.chars().count(), usize::max)
    };
    let widths: Vec<usize> = titles.iter().enumerate().map(width).collect();
    let rule = |left: &str, middle: &str, right: &str| {
        let bars: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", bars.join(middle))
    };
    let row = |texts: Vec<String>| format!("│ {} │\n", texts.join(" │ "));
    let titles = titles
        .iter()
        .zip(&widths)
        .map(|(title, width)| format!("{:^width$}", title.to_uppercase()));
    let rows = rows.iter().map(|values| {
        let values = values.iter().zip(&widths);
        row(values.map(|(value, width)| format!("{value:>width$}")).collect())
    });
    [
        rule("┌", "┬", "┐"),
        row(titles.collect()),
        rule("├", "┼", "┤"),
        rows.collect(),
        rule("└", "┴", "┘"),
    ]
    .concat()
}

/// A number with its noun: "1 key", "2 keys".
pub(super) fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A size in binary units with one decimal place, as `provision` shows it.
pub(super) fn binary_size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_render_in_every_format() {
        let columns = [
            Column {
                title: "hash",
                json: "hash",
                field: "Hash",
                value: ColumnValue::Hash(0x5738_7de7),
            },
            Column {
                title: "version",
                json: "version",
                field: "Version",
                value: ColumnValue::Text("3.6.0".to_owned()),
            },
        ];
        let check = |format, expected: &str| {
            assert_eq!(format_columns(format, &columns), expected, "{format:?}");
        };
        check(OutputFormat::Simple, "57387de7, 3.6.0\n");
        check(OutputFormat::Json, "{\"hash\":1463320039,\"version\":\"3.6.0\"}\n");
        check(OutputFormat::Fields, "\"Hash\" : 1463320039\n\"Version\" : 3.6.0\n");
        check(
            OutputFormat::Table,
            "┌──────────┬─────────┐\n\
             │   HASH   │ VERSION │\n\
             ├──────────┼─────────┤\n\
             │ 57387de7 │   3.6.0 │\n\
             └──────────┴─────────┘\n",
        );
    }
}
