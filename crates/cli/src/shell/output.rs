//! Formats the results of shell commands as JSON, YAML or plain text.

use comfy_table::{Table, presets};
use serde_json::Value;

use super::error::CommandError;

/// The destination of a shell command's output.
pub(super) trait Sink: Send {
    /// Writes a line or block of text.
    fn line(&mut self, text: &str) -> Result<(), CommandError>;

    /// Writes one item of a stream. Returns `false` to stop the stream.
    fn item(&mut self, value: Value) -> Result<bool, CommandError>;
}

/// Maximum width of a table column, in characters.
const MAX_COLUMN_CHARS: usize = 48;

/// The output format for the results of shell commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Indented JSON.
    Json,
    /// YAML.
    #[default]
    Yaml,
    /// Tables and plain text.
    Text,
}

impl OutputFormat {
    /// Returns the format's name as used by the `output-format` command.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Yaml => "yaml",
            Self::Text => "text",
        }
    }

    /// Formats `value`, without a trailing newline.
    pub(crate) fn render(self, value: &Value) -> String {
        match (self, value) {
            (Self::Json, _) => serde_json::to_string_pretty(value).unwrap_or_default(),
            (Self::Yaml, _) => format_yaml(value),
            (Self::Text, Value::String(text)) => {
                text.lines().map(printable).collect::<Vec<_>>().join("\n")
            }
            (Self::Text, _) => format_table(value).unwrap_or_else(|| format_yaml(value)),
        }
    }
}

/// Replaces control characters, so that text from other parties cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Writes control characters other than line feeds as `\uXXXX`. Valid JSON keeps its meaning.
pub(crate) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && character != '\n' {
            escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn format_yaml(value: &Value) -> String {
    // Without block scalars, each string stays on one line, with its control characters escaped.
    let options = serde_saphyr::ser_options! {
        compact_list_indent: false,
        prefer_block_scalars: false,
    };
    let text = serde_saphyr::to_string_with_options(value, options).unwrap_or_default();
    text.trim_end().to_owned()
}

/// Formats a table cell. Returns `None` for a value that has nested values.
fn format_cell(value: &Value) -> Option<String> {
    let text = match value {
        Value::Array(items) if !items.is_empty() => return None,
        Value::Object(fields) if !fields.is_empty() => return None,
        Value::String(text) => printable(text),
        plain => plain.to_string(),
    };
    Some(match text.char_indices().nth(MAX_COLUMN_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    })
}

/// Formats a list of flat objects as a table. Returns `None` for any other value.
fn format_table(value: &Value) -> Option<String> {
    let rows = value.as_array()?;
    let mut columns = Vec::new();
    for row in rows {
        for name in row.as_object()?.keys() {
            if !columns.contains(&name) {
                columns.push(name);
            }
        }
    }
    if columns.is_empty() {
        return None;
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|name| printable(name)));
    for row in rows {
        let cell = |name: &&String| row.get(name).map_or(Some(String::new()), format_cell);
        table.add_row(columns.iter().map(cell).collect::<Option<Vec<_>>>()?);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    Some(table.trim_fmt())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn yaml_indents_and_quotes_ambiguous_strings() {
        let value = json!({
            "empty": [],
            "list": [{ "a": 1, "b": { "c": "d" } }, [1, [2]]],
            "name": "O=PartyA, L=Osaka, C=JP",
            "odd": ["yes", "12", "", "a: b", "- x", "two\nlines", null, 1.5],
        });
        let expected = r#"empty: []
list:
  - a: 1
    b:
      c: d
  - - 1
    - - 2
name: O=PartyA, L=Osaka, C=JP
odd:
  - "yes"
  - "12"
  - ""
  - "a: b"
  - "- x"
  - "two\nlines"
  - null
  - 1.5"#;
        assert_eq!(OutputFormat::Yaml.render(&value), expected);
        assert_eq!(OutputFormat::Yaml.render(&json!("x")), "x");
    }

    #[test]
    fn text_shows_flat_lists_as_tables() {
        let value = json!([{ "a": 1, "b": "x" }, { "a": 100, "c": true }]);
        assert_eq!(OutputFormat::Text.render(&value), "a    b  c\n1    x\n100     true");
        assert_eq!(OutputFormat::Text.render(&json!("yes")), "yes");
        assert_eq!(OutputFormat::Text.render(&json!({ "a": "b" })), "a: b");
        assert_eq!(OutputFormat::Text.render(&json!([])), "[]");
    }

    #[test]
    fn control_characters_never_reach_the_terminal() {
        let hostile = "a\u{1b}[2J\u{9b}2J\r\u{7}\u{7f}b";
        let object = json!({ hostile: hostile, "long": format!("{hostile}\n").repeat(50) });
        for value in [json!(hostile), json!([object]), object] {
            let json = escape_controls(&OutputFormat::Json.render(&value));
            assert_eq!(serde_json::from_str::<Value>(&json).unwrap(), value);
            let [yaml, text] =
                [OutputFormat::Yaml, OutputFormat::Text].map(|format| format.render(&value));
            for text in [json, yaml, text] {
                assert!(text.contains("2J"), "{text:?}");
                assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
            }
        }
    }
}
