//! Builds a tree from YAML events, resolving aliases, merge keys and duplicate keys.

use std::collections::BTreeMap;
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_saphyr::granit_parser::{
    ErrorKind, Event, Parser, ScalarStyle, StrInput, StructureStyle, Tag,
};

use super::{Context, Dialect, YamlError};

/// The maximum nesting depth, with aliases expanded.
const MAX_DEPTH: usize = 64;
/// The maximum size of a document with aliases expanded: its text plus [`NODE_BYTES`] per value.
const MAX_EXPANDED_BYTES: usize = 64 << 20;
const NODE_BYTES: usize = 32;
/// The maximum number of places at which white space is added. Each costs one pass over the text.
const MAX_REPAIRS: usize = 100;

pub(super) type Entries = BTreeMap<Rc<str>, Node>;

/// A value and the line of its key, or its own line if it has no key. Cheap to clone.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Clone)]
pub(super) enum Value {
    Null,
    /// An unquoted scalar, which may be a number or a boolean.
    Plain(Rc<str>),
    Text(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<Entries>),
}

/// Reads the first document. An empty text is null.
pub(super) fn read(text: &str, context: &Context<'_>) -> Result<Node, YamlError> {
    let text = repair_spacing(text.trim_start_matches('\u{feff}'));
    let mut builder = Builder {
        events: Parser::new_from_str(&text),
        context,
        anchors: BTreeMap::new(),
        expanded_bytes: 0,
    };
    let root = builder.node(0)?;
    if let Ok(Some(next)) = builder.node(0)
        && !matches!(next.value, Value::Null)
    {
        builder.tolerate(next.line, "a second document starts", "it is ignored")?;
    }
    Ok(root.unwrap_or(Node { line: 1, value: Value::Null }))
}

/// Adds white space that the YAML standard requires but Go's parsers do not. Line numbers and
/// values stay the same.
fn repair_spacing(text: &str) -> String {
    let mut text = text.to_owned();
    for _ in 0..MAX_REPAIRS {
        let Some((offset, count)) = missing_spaces(&text) else {
            break;
        };
        text.insert_str(offset, &" ".repeat(count));
    }
    text
}

/// Returns the offset and number of the first missing spaces: before a comment, or at the start of
/// a line that continues a collection in brackets.
fn missing_spaces(text: &str) -> Option<(usize, usize)> {
    const INDENT: usize = 32;
    let mut open = Vec::new();
    let error = Parser::new_from_str(text).find_map(|event| {
        match &event {
            Ok((Event::SequenceStart { style, .. } | Event::MappingStart { style, .. }, _)) => {
                open.push(*style)
            }
            Ok((Event::SequenceEnd { .. } | Event::MappingEnd { .. }, _)) => {
                open.pop();
            }
            _ => {}
        }
        event.err()
    })?;
    let before = text.get(..error.marker().byte_offset()?)?;
    let indent = (before.trim_end_matches([' ', '\t']).len(), INDENT);
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some((before.len(), 1)),
        ErrorKind::TabInBlockIndentation if open.contains(&StructureStyle::Flow) => Some(indent),
        _ => None,
    }
}

fn error(line: usize, problem: impl std::fmt::Display) -> YamlError {
    YamlError::new(problem).at(format!("line {line}"))
}

struct Builder<'a> {
    events: Parser<'a, StrInput<'a>>,
    context: &'a Context<'a>,
    anchors: BTreeMap<usize, Value>,
    expanded_bytes: usize,
}

impl Builder<'_> {
    /// Reads one value. Returns `None` at the end of a collection or of the text.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, YamlError> {
        while let Some(event) = self.events.next() {
            let (event, span) = event.map_err(|error| {
                let line = error.marker().line();
                let column = error.marker().col() + 1;
                YamlError::new(format!("invalid YAML: {}", error.info()))
                    .at(format!("line {line}, column {column}"))
            })?;
            let line = span.start.line();
            let anchor = event.anchor_id();
            let value = match event {
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                Event::Scalar { value: text, style, tag, .. } => {
                    self.count(text.len(), depth, line)?;
                    scalar(&text, style, tag.as_deref())
                        .ok_or_else(|| error(line, "a !!binary value must be text in base64"))?
                }
                Event::SequenceStart { .. } => {
                    self.count(0, depth, line)?;
                    let items = std::iter::from_fn(|| self.node(depth + 1).transpose());
                    Value::List(items.collect::<Result<_, _>>()?)
                }
                Event::MappingStart { .. } => {
                    self.count(0, depth, line)?;
                    Value::Map(Rc::new(self.entries(depth + 1)?))
                }
                Event::Alias { anchor_id: id, .. } => {
                    let value = self.anchors.get(&id).cloned();
                    let value = value.ok_or_else(|| error(line, "an anchor contains itself"))?;
                    self.count_alias(&value, depth, line)?;
                    value
                }
                _ => continue,
            };
            self.anchors.extend(anchor.map(|id| (id, value.clone())));
            return Ok(Some(Node { line, value }));
        }
        Ok(None)
    }

    fn entries(&mut self, depth: usize) -> Result<Entries, YamlError> {
        let mut own = Entries::new();
        let mut merged = Entries::new();
        while let Some(Node { line, value: key }) = self.node(depth)? {
            let value = self.node(depth)?.map_or(Value::Null, |node| node.value);
            match key {
                Value::Plain(key) if &*key == "<<" => {
                    let entries = merge_source(&value)
                        .ok_or_else(|| error(line, "<< needs a mapping or a list of mappings"))?;
                    for key in entries.keys().filter(|key| own.contains_key(*key)) {
                        let text = format!(
                            "{key} is set before << and keeps that value, but Fabric 2.5 would \
                             use the merged value; put << first"
                        );
                        self.context.warn(line, text);
                    }
                    merged.extend(entries);
                }
                Value::Plain(key) | Value::Text(key) => {
                    if let Some(first) = own.insert(key.clone(), Node { line, value }) {
                        let problem = format!("{key} is already set in line {}", first.line);
                        self.tolerate(line, &problem, "the last value is used")?;
                    }
                }
                _ => return Err(error(line, "a key must be a name")),
            }
        }
        merged.extend(own);
        Ok(merged)
    }

    /// Reports a problem that is an error only in the strict dialect.
    fn tolerate(&self, line: usize, problem: &str, effect: &str) -> Result<(), YamlError> {
        if matches!(self.context.dialect, Dialect::Strict) {
            return Err(error(line, format!("{problem}; remove one of them")));
        }
        self.context.warn(line, format!("{problem}; {effect}"));
        Ok(())
    }

    /// Counts one value against the limits.
    fn count(&mut self, bytes: usize, depth: usize, line: usize) -> Result<(), YamlError> {
        self.expanded_bytes += NODE_BYTES + bytes;
        if depth > MAX_DEPTH {
            return Err(error(
                line,
                format!("values are nested more than {MAX_DEPTH} levels deep"),
            ));
        }
        if self.expanded_bytes > MAX_EXPANDED_BYTES {
            let limit = MAX_EXPANDED_BYTES >> 20;
            return Err(error(
                line,
                format!("the file exceeds {limit} MiB with its aliases expanded"),
            ));
        }
        Ok(())
    }

    fn count_alias(&mut self, value: &Value, depth: usize, line: usize) -> Result<(), YamlError> {
        match value {
            Value::Null => {}
            Value::Plain(text) | Value::Text(text) => self.expanded_bytes += text.len(),
            Value::List(items) => {
                for item in items.iter() {
                    self.count_alias(&item.value, depth + 1, line)?;
                }
            }
            Value::Map(entries) => {
                for (key, entry) in entries.iter() {
                    self.expanded_bytes += key.len();
                    self.count_alias(&entry.value, depth + 1, line)?;
                }
            }
        }
        self.count(0, depth, line)
    }
}

/// Classifies a scalar by its tag or its quoting. Returns `None` for invalid `!!binary` text.
fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Option<Value> {
    let kind = tag.and_then(|tag| tag.suffix_in_namespace("tag:yaml.org,2002:"));
    let is_plain = match kind.as_deref() {
        Some("binary") => {
            let bytes = BASE64_STANDARD.decode(text.replace('\n', "")).ok()?;
            return Some(Value::Text(String::from_utf8(bytes).ok()?.into()));
        }
        Some("int" | "float" | "bool" | "null" | "merge") => true,
        _ => tag.is_none() && matches!(style, ScalarStyle::Plain { .. }),
    };
    Some(match text {
        _ if !is_plain => Value::Text(text.into()),
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        _ => Value::Plain(text.into()),
    })
}

/// Returns the entries that a merge key adds. In a list, earlier mappings win.
fn merge_source(value: &Value) -> Option<Entries> {
    match value {
        Value::Map(entries) => Some(Entries::clone(entries)),
        Value::List(items) => union(items.iter().rev()),
        _ => None,
    }
}

/// Combines mappings, of which later ones win. Returns `None` if an item is not a mapping.
pub(super) fn union<'a>(items: impl Iterator<Item = &'a Node>) -> Option<Entries> {
    let mut all = Entries::new();
    for item in items {
        let Value::Map(entries) = &item.value else {
            return None;
        };
        all.extend(Entries::clone(entries));
    }
    Some(all)
}
