//! Parses the arguments of shell commands, such as
//! `amount: 100, to: "O=PartyB, L=Osaka, C=JP", tags: [a, b]`.
//!
//! This is the notation of Corda's shell: YAML flow style without the outer braces. JSON is also
//! accepted. Quotes are needed only where a string would be ambiguous. An unquoted value extends to
//! the comma before the next `key:`, so legal names can be typed without quotes.

use std::fmt;

use serde_json::{Map, Number, Value};

use super::output::escape_controls;

/// Maximum length of the argument text, in bytes.
const MAX_BYTES: usize = 1024 * 1024;
/// Maximum nesting depth of lists and objects.
const MAX_DEPTH: usize = 32;

/// A syntax error in the arguments of a shell command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ParseError {
    /// The byte offset of the error in the argument text.
    pub(crate) at: usize,
    pub(crate) message: String,
    /// The text around the error, with a caret under the error position.
    excerpt: String,
}

impl ParseError {
    fn new(text: &str, at: usize, message: impl Into<String>) -> Self {
        /// Number of characters shown on each side of the error position.
        const CONTEXT_CHARS: usize = 30;
        let printable = |c: char| if c.is_control() { ' ' } else { c };
        let before = text[..at].chars().rev().take(CONTEXT_CHARS);
        let before: Vec<char> = before.map(printable).collect();
        let after = text[at..].chars().take(CONTEXT_CHARS).map(printable);
        let line: String = before.iter().rev().copied().chain(after).collect();
        let excerpt = format!("  {line}\n  {}^", " ".repeat(before.len()));
        Self { at, message: message.into(), excerpt }
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n{}", self.message, self.excerpt)
    }
}

impl std::error::Error for ParseError {}

/// Parses a comma-separated list of `key: value` pairs, or one JSON object.
pub(crate) fn parse(text: &str) -> Result<Map<String, Value>, ParseError> {
    if text.len() > MAX_BYTES {
        let message = format!("the arguments are longer than {MAX_BYTES} bytes");
        return Err(ParseError::new(text, 0, message));
    }
    let mut parser = Parser { text, at: 0 };
    parser.skip_space();
    let fields = if parser.peek() == Some('{') {
        let start = parser.at;
        parser.at += 1;
        parser.fields(Some((start, '}')), MAX_DEPTH)?
    } else {
        parser.fields(None, MAX_DEPTH)?
    };
    parser.skip_space();
    match parser.peek() {
        None => Ok(fields),
        Some(c) => Err(parser.error(format!("unexpected '{c}' after the end of the arguments"))),
    }
}

struct Parser<'a> {
    text: &'a str,
    at: usize,
}

/// The offset of the enclosing opening bracket and the character that closes it, or `None` at the
/// top level.
type OpenBracket = Option<(usize, char)>;

impl Parser<'_> {
    fn rest(&self) -> &str {
        &self.text[self.at..]
    }

    fn peek(&self) -> Option<char> {
        self.rest().chars().next()
    }

    fn skip_space(&mut self) {
        self.at = self.text.len() - self.rest().trim_start().len();
    }

    fn error(&self, message: impl Into<String>) -> ParseError {
        ParseError::new(self.text, self.at, message)
    }

    fn error_at(&self, at: usize, message: impl Into<String>) -> ParseError {
        ParseError::new(self.text, at, message)
    }

    /// Parses fields up to and including the closing bracket, or up to the end of the text at the
    /// top level.
    fn fields(
        &mut self,
        open: OpenBracket,
        depth: usize,
    ) -> Result<Map<String, Value>, ParseError> {
        let mut fields = Map::new();
        let mut closed = self.consume_close(open)?;
        while !closed {
            self.skip_space();
            let start = self.at;
            let key = self.key()?;
            self.skip_space();
            if self.peek() != Some(':') {
                return Err(self.error(format!("expected ':' after the name '{key}'")));
            }
            self.at += 1;
            let value = self.value(open, true, depth)?;
            if fields.contains_key(&key) {
                return Err(self.error_at(start, format!("'{key}' is given twice")));
            }
            fields.insert(key, value);
            closed = self.consume_separator(open)?;
        }
        Ok(fields)
    }

    fn items(&mut self, open: OpenBracket, depth: usize) -> Result<Vec<Value>, ParseError> {
        let mut items = Vec::new();
        let mut closed = self.consume_close(open)?;
        while !closed {
            items.push(self.value(open, false, depth)?);
            closed = self.consume_separator(open)?;
        }
        Ok(items)
    }

    /// Consumes the closing bracket if it comes next. Returns whether the current list or object
    /// has ended.
    fn consume_close(&mut self, open: OpenBracket) -> Result<bool, ParseError> {
        self.skip_space();
        match (open, self.peek()) {
            (None, None) => Ok(true),
            (Some((start, close)), None) => {
                Err(self.error_at(start, format!("this bracket has no matching '{close}'")))
            }
            (Some((_, close)), Some(c)) if c == close => {
                self.at += 1;
                Ok(true)
            }
            _ => Ok(false),
        }
    }

    /// Consumes the comma or closing bracket after an item. Returns whether that item was the last
    /// one.
    fn consume_separator(&mut self, open: OpenBracket) -> Result<bool, ParseError> {
        if self.consume_close(open)? {
            return Ok(true);
        }
        if let Some(c) = self.peek().filter(|&c| c != ',') {
            return Err(self.error(format!("expected ',' before '{c}'")));
        }
        self.at += 1;
        // A trailing comma is allowed.
        self.consume_close(open)
    }

    fn key(&mut self) -> Result<String, ParseError> {
        if let Some(quote @ ('"' | '\'')) = self.peek() {
            return self.quoted(quote);
        }
        let length = name_length(self.rest());
        if length == 0 {
            return Err(match self.peek() {
                None => self.error("expected a name and ':'"),
                Some(c) => self.error(format!("expected a name and ':', found '{c}'")),
            });
        }
        let key = self.rest()[..length].to_owned();
        self.at += length;
        Ok(key)
    }

    fn value(
        &mut self,
        open: OpenBracket,
        in_object: bool,
        depth: usize,
    ) -> Result<Value, ParseError> {
        self.skip_space();
        let start = self.at;
        let Some(depth) = depth.checked_sub(1) else {
            return Err(
                self.error(format!("the arguments are nested more than {MAX_DEPTH} levels deep"))
            );
        };
        match self.peek() {
            Some('{') => {
                self.at += 1;
                Ok(Value::Object(self.fields(Some((start, '}')), depth)?))
            }
            Some('[') => {
                self.at += 1;
                Ok(Value::Array(self.items(Some((start, ']')), depth)?))
            }
            Some(quote @ ('"' | '\'')) => Ok(Value::String(self.quoted(quote)?)),
            _ => self.unquoted(open, in_object),
        }
    }

    /// Parses a quoted string. Double-quoted strings use JSON escapes. In single-quoted strings, a
    /// quote is escaped by doubling it.
    fn quoted(&mut self, quote: char) -> Result<String, ParseError> {
        let start = self.at;
        let body = start + 1;
        let bytes = self.text.as_bytes();
        let mut at = body;
        loop {
            match bytes.get(at) {
                None => return Err(self.error_at(start, "this string has no closing quote")),
                Some(b'\\') if quote == '"' => at += 2,
                Some(&byte) if char::from(byte) == quote => {
                    if quote == '\'' && bytes.get(at + 1) == Some(&b'\'') {
                        at += 2;
                        continue;
                    }
                    break;
                }
                Some(_) => at += 1,
            }
        }
        self.at = at + 1;
        if quote == '\'' {
            return Ok(self.text[body..at].replace("''", "'"));
        }
        // Unlike JSON, allow literal control characters by escaping them before parsing.
        let json = escape_controls(&self.text[start..=at]).replace('\n', "\\n");
        serde_json::from_str(&json)
            .map_err(|_| self.error_at(start, "this string contains an invalid JSON escape"))
    }

    /// Parses an unquoted value as a number, `true`, `false` or `null`, or otherwise as a string.
    fn unquoted(&mut self, open: OpenBracket, in_object: bool) -> Result<Value, ParseError> {
        let start = self.at;
        let close = open.map(|(_, close)| close);
        let mut end = self.text.len();
        let mut characters = self.rest().char_indices();
        while let Some((offset, c)) = characters.next() {
            let at = start + offset;
            // A legal name may contain a quoted value, as in `O="Example, Inc."`.
            if c == '"' && self.text[..at].ends_with('=') && skip_quoted(&mut characters) {
                continue;
            }
            let ends = match c {
                ',' => !in_object || self.starts_field(at + 1),
                c => Some(c) == close,
            };
            if ends {
                end = at;
                break;
            }
            match c {
                '{' | '[' | '"' => {
                    let message = format!(
                        "unexpected '{c}' in an unquoted string: put quotes around the whole string"
                    );
                    return Err(self.error_at(at, message));
                }
                ':' if in_object && self.text[at + 1..].starts_with([' ', '\t', '\n']) => {
                    return Err(self.error_at(
                        at,
                        "unexpected ':' in a value: put ',' before the next name, or quotes \
                         around the string",
                    ));
                }
                _ => {}
            }
        }
        let text = self.text[start..end].trim_end();
        if text.is_empty() {
            return Err(self.error("expected a value"));
        }
        self.at = start + text.len();
        match text {
            "true" => return Ok(Value::Bool(true)),
            "false" => return Ok(Value::Bool(false)),
            "null" => return Ok(Value::Null),
            _ => {}
        }
        if !starts_like_number(text) {
            return Ok(Value::String(text.to_owned()));
        }
        match serde_json::from_str::<Number>(text) {
            Ok(_) if quorate_rpc::wire::is_rounded(text) => {
                Err(self.error_at(start, "this number would be rounded; put it in quotes"))
            }
            Ok(number) => Ok(Value::Number(number)),
            Err(_) => Ok(Value::String(text.to_owned())),
        }
    }

    /// Returns whether `key:` or the end of the object follows offset `at`. Only then does a comma
    /// end an unquoted value.
    fn starts_field(&self, at: usize) -> bool {
        let rest = self.text[at..].trim_start();
        if rest.is_empty() || rest.starts_with(['"', '\'', '}', ',']) {
            return true;
        }
        let length = name_length(rest);
        length > 0 && rest[length..].trim_start().starts_with(':')
    }
}

/// Advances past the next double quote that is not escaped. Returns whether there is one.
fn skip_quoted(characters: &mut std::str::CharIndices<'_>) -> bool {
    while let Some((_, c)) = characters.next() {
        if c == '"' {
            return true;
        }
        if c == '\\' {
            characters.next();
        }
    }
    false
}

fn starts_like_number(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    digits.starts_with(|c: char| c.is_ascii_digit())
}

/// Returns the length in bytes of the field name at the start of `text`, or 0 if there is none.
fn name_length(text: &str) -> usize {
    if !text.starts_with(|c: char| c.is_alphabetic() || c == '_') {
        return 0;
    }
    text.find(|c: char| !(c.is_alphanumeric() || matches!(c, '_' | '-' | '.' | '$')))
        .unwrap_or(text.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn read(text: &str) -> Value {
        Value::Object(parse(text).unwrap_or_else(|error| panic!("{text}: {error}")))
    }

    #[test]
    fn printed_legal_name_needs_no_further_quotes() {
        let name = r#"O="Miller's \"Best\", note: Inc.", L=Oslo, C=NO"#;
        assert_eq!(parse(&format!("to: {name}, amount: 1")).unwrap()["to"], name);
        assert!(parse("to: O=\"Unclosed, amount: 1").is_err());
    }

    #[test]
    fn parses_typical_input() {
        for (text, expected) in [
            ("", json!({})),
            ("   ", json!({})),
            ("amount: 100", json!({ "amount": 100 })),
            ("a: 1, b: two words, c: true,", json!({ "a": 1, "b": "two words", "c": true })),
            (
                "to: O=PartyB, L=Osaka, C=JP, amount: 5",
                json!({ "to": "O=PartyB, L=Osaka, C=JP", "amount": 5 }),
            ),
            ("to: \"O=PartyB, L=Osaka, C=JP\"", json!({ "to": "O=PartyB, L=Osaka, C=JP" })),
            ("say: 'it''s, {so}'", json!({ "say": "it's, {so}" })),
            (
                "at: 2026-01-31T09:30:00+01:00, url: http://host:1/x",
                json!({ "at": "2026-01-31T09:30:00+01:00", "url": "http://host:1/x" }),
            ),
            (
                "a: [1, two, {b: c, d: e, f}, []]",
                json!({ "a": [1, "two", { "b": "c", "d": "e, f" }, []] }),
            ),
            ("{\"a\": {\"b\": [null, -1.5e3]}}", json!({ "a": { "b": [null, -1500.0] } })),
            (
                "amount: $100.00, id: 007, n: 18446744073709551615",
                json!({ "amount": "$100.00", "id": "007", "n": u64::MAX }),
            ),
            ("a.b-c$D: x", json!({ "a.b-c$D": "x" })),
            (
                "name: Übermaß, 'odd key': \"tab\\tnew\nline\"",
                json!({ "name": "Übermaß", "odd key": "tab\tnew\nline" }),
            ),
            ("to: O=Bank, Inc, L=X", json!({ "to": "O=Bank, Inc, L=X" })),
        ] {
            assert_eq!(read(text), expected, "{text}");
        }
    }

    #[test]
    fn errors_report_their_position() {
        for (text, at, message) in [
            ("amount", 6, "expected ':'"),
            ("amount: ", 8, "expected a value"),
            ("amount: 5 to: x", 12, "put ','"),
            ("a: 1, a: 2", 6, "given twice"),
            ("a: {b: 1", 3, "no matching '}'"),
            ("a: [1, 2", 3, "no matching ']'"),
            ("a: [1 2}", 3, "no matching ']'"),
            ("a: \"x", 3, "no closing quote"),
            ("a: \"\\q\"", 3, "escape"),
            ("a: x\"y\"", 4, "in an unquoted string"),
            ("a: 99999999999999999999", 3, "would be rounded"),
            ("a: 1.000000000000000001", 3, "would be rounded"),
            (": 1", 0, "expected a name"),
            ("a: 1, ,", 6, "expected a name"),
            ("{a: 1} b", 7, "after the end"),
            ("a: {b: 1} c: 2", 10, "expected ','"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.message.contains(message), "{text}: {error}");
            assert_eq!(error.at, at, "{text}: {error}");
        }
        let error = parse(&format!("ä: {}", "[".repeat(100))).unwrap_err();
        assert!(error.message.contains("deep"));
        assert_eq!(
            parse("a: [1], b 2").unwrap_err().to_string(),
            "expected ':' after the name 'b'\n  a: [1], b 2\n            ^"
        );
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            any::<u64>().prop_map(Value::from),
            ".*".prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 24, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::btree_map(".*", inner, 0..4)
                    .prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn json_round_trips(value in any_json()) {
            prop_assert_eq!(&read(&format!("a: {value}"))["a"], &value);
            let pretty = serde_json::to_string_pretty(&json!({ "a": value })).unwrap();
            prop_assert_eq!(&read(&pretty)["a"], &value);
        }

        #[test]
        fn parser_never_panics_and_offsets_are_valid(
            text in "[a-z:,'\"{}\\[\\] \\\\0-9ü\n-]{0,40}|.*",
        ) {
            if let Err(error) = parse(&text) {
                prop_assert!(text.is_char_boundary(error.at));
                prop_assert!(!error.to_string().is_empty());
            }
        }

        #[test]
        fn plain_words_need_no_quotes(
            words in prop::collection::vec("[A-Z][a-z]{0,5}(=[A-Z][a-z]{0,5})?", 1..6),
            n in any::<i32>(),
        ) {
            let text = words.join(", ");
            let read = read(&format!("to: {text}, n: {n}"));
            prop_assert_eq!(read, json!({ "to": text, "n": n }));
        }
    }
}
