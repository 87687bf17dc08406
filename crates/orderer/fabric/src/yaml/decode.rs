//! Converts a YAML tree to a Rust type by the rules of a [`Dialect`].

use std::fs::File;
use std::io::{self, Read as _};
use std::marker::PhantomData;
use std::rc::Rc;
use std::vec::IntoIter;

use serde::de::value::StrDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::tree::{Entries, Node, Value, union};
use super::{Context, Dialect, YamlError, scalar};

type Result<T> = std::result::Result<T, YamlError>;

/// The maximum size of a string that is read from a file, as in `Rule: {File: rule.txt}`.
const MAX_INCLUDED_BYTES: u64 = 64 * 1024;
/// The maximum number of characters of a key in the path of a value.
const MAX_PATH_KEY_CHARS: usize = 256;

pub(super) fn decode<T: DeserializeOwned>(node: Node, context: &Context<'_>) -> Result<T> {
    let root = Decoder { context, node, path: String::new(), variable: None };
    root.decode(PhantomData)
}

/// One value and its origin.
struct Decoder<'a> {
    context: &'a Context<'a>,
    node: Node,
    /// The keys and indexes that lead to the value, such as `.Orderer.Addresses[0]`.
    path: String,
    /// The environment variable that replaced the file's value.
    variable: Option<String>,
}

impl Decoder<'_> {
    fn decode<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value> {
        seed.deserialize(self).map_err(|error| self.locate(error))
    }

    fn locate(&self, error: YamlError) -> YamlError {
        match &self.variable {
            Some(name) => error.at(format!("environment variable {name}")),
            None => {
                error.at(format!("line {}{}", self.node.line, self.path.replacen('.', ": ", 1)))
            }
        }
    }

    fn expected(&self, what: &str) -> YamlError {
        let found = match &self.node.value {
            Value::Null => "no value".to_owned(),
            Value::Plain(text) | Value::Text(text) => format!("{text:?}"),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
        };
        YamlError::new(format!("expected {what}, found {found}"))
    }

    fn warn(&self, text: String) {
        self.context.warn(self.node.line, text);
    }

    fn is_configtx(&self) -> bool {
        matches!(self.context.dialect, Dialect::Configtx(_))
    }

    /// Returns whether the value counts as absent.
    fn is_absent(&self) -> bool {
        matches!(self.node.value, Value::Null)
            && !matches!(self.context.dialect, Dialect::Strict | Dialect::KeepingNull)
    }

    fn child(&self, step: std::fmt::Arguments<'_>, node: Node) -> Self {
        Self {
            context: self.context,
            node,
            path: format!("{}{step}", self.path),
            variable: self.variable.clone(),
        }
    }

    /// Returns a node with the line of this value.
    fn here(&self, value: Value) -> Node {
        Node { value, ..self.node }
    }

    /// Applies the value's environment variable. Values inside lists have none.
    fn apply_environment(&mut self) {
        let Dialect::Configtx(lookup) = self.context.dialect else {
            return;
        };
        let name = format!("CONFIGTX{}", self.path.to_uppercase().replace('.', "_"));
        let get = |name: &str| {
            let text = lookup(name).filter(|text| !text.is_empty())?;
            Some((name.to_owned(), Value::Text(text.into())))
        };
        let from_file = || {
            let (name, path) = get(&format!("{name}_FILE")).filter(|_| self.is_absent())?;
            let entries = Entries::from([("File".into(), self.here(path))]);
            Some((name, Value::Map(entries.into())))
        };
        if !self.path.contains('[')
            && let Some((name, value)) = get(&name).or_else(from_file)
        {
            self.warn(format!("overridden by the environment variable {name}"));
            self.variable = Some(name);
            self.node.value = value;
        }
    }

    fn text(&self, what: &str) -> Result<&str> {
        match &self.node.value {
            Value::Plain(text) | Value::Text(text) => Ok(text),
            _ => Err(self.expected(what)),
        }
    }

    fn string(&self) -> Result<String> {
        match &self.node.value {
            // `configtxgen` parses a scalar before it knows that a string is expected.
            Value::Plain(text) if self.is_configtx() => {
                let read = match &**text {
                    "true" | "True" | "TRUE" => "1".to_owned(),
                    "false" | "False" | "FALSE" => "0".to_owned(),
                    text => scalar::integer(text)
                        .map(|number| number.to_string())
                        .or_else(|| scalar::float(text).map(|number| number.to_string()))
                        .unwrap_or_else(|| text.to_owned()),
                };
                if *read != **text {
                    self.warn(format!("{text} is read as {read}; quote it to keep it"));
                }
                Ok(read)
            }
            Value::Map(entries) if self.is_configtx() => {
                let path = entries.get("File").or_else(|| entries.get("file"));
                let Some(Value::Plain(path) | Value::Text(path)) = path.map(|node| &node.value)
                else {
                    return Err(self.expected("a single value"));
                };
                read_included(path)
                    .map_err(|error| YamlError::new(format!("cannot read {path}: {error}")))
            }
            _ => self.text("a single value").map(str::to_owned),
        }
    }

    fn boolean(&self) -> Result<bool> {
        let what = "true or false";
        let number = || self.number().ok().filter(|_| self.is_configtx());
        scalar::boolean(self.text(what)?)
            .or_else(|| Some(number()? != 0))
            .ok_or_else(|| self.expected(what))
    }

    fn number(&self) -> Result<i128> {
        let text = self.text("a number")?;
        let exact = scalar::size(text);
        let converted = || match self.context.dialect {
            Dialect::Strict => None,
            _ if text.is_empty() => Some(0),
            _ => scalar::float(text)
                .map(|number| number as i128)
                .or_else(|| scalar::boolean(text).map(i128::from)),
        };
        let number = exact
            .or_else(converted)
            .ok_or_else(|| self.expected("a number, or a size such as 10 MB"))?;
        let is_octal = matches!(text.as_bytes(), [b'0', b'0'..=b'9', ..]);
        if exact.is_none() || is_octal {
            self.warn(format!("{text:?} is read as {number}"));
        }
        Ok(number)
    }

    /// Reads a number of a fixed width. `configtxgen` lets a literal number wrap around.
    fn integer<N: Copy + Into<i128>>(&self, wrap: fn(i128) -> N) -> Result<N> {
        let number = self.number()?;
        let wrapped: i128 = wrap(number).into();
        if wrapped != number {
            let text = self.text("a number")?;
            let problem = format!("{text:?} does not fit in {} bits", 8 * size_of::<N>());
            if !self.is_configtx() || scalar::integer(text).is_none() {
                return Err(YamlError::new(problem));
            }
            self.warn(format!("{problem} and is read as {wrapped}"));
        }
        Ok(wrap(number))
    }

    fn items(&self) -> Result<Vec<Node>> {
        Ok(match &self.node.value {
            Value::Null => Vec::new(),
            Value::List(items) => items.to_vec(),
            _ if !self.is_configtx() => return Err(self.expected("a list")),
            Value::Map(entries) if entries.is_empty() => Vec::new(),
            Value::Text(text) if text.starts_with('[') && text.ends_with(']') => {
                let items = text[1..text.len() - 1].split(',');
                items.map(|item| self.here(Value::Text(item.trim().into()))).collect()
            }
            _ => vec![self.node.clone()],
        })
    }

    /// Returns the entries of a mapping. `fields` has the keys of a struct, and is empty for a map.
    fn entries(&self, fields: &[&'static str]) -> Result<Vec<(Rc<str>, Node)>> {
        let entries = match &self.node.value {
            Value::Null => Some(Entries::new()),
            Value::Map(entries) => Some(Entries::clone(entries)),
            Value::List(items) if self.is_configtx() => union(items.iter()),
            _ => None,
        };
        let mut found = Vec::new();
        for (key, node) in entries.ok_or_else(|| self.expected("a mapping"))? {
            let field = fields.iter().find(|field| field.eq_ignore_ascii_case(&key));
            match (self.context.dialect, field) {
                (Dialect::Configtx(_), Some(field)) => found.push(((*field).into(), node)),
                (Dialect::Lenient, _) if !fields.is_empty() && !fields.contains(&&*key) => {
                    let known = fields.join(", ");
                    let text = format!("the unknown key {key} is ignored; expected one of {known}");
                    self.context.warn(node.line, text);
                }
                _ => found.push((key, node)),
            }
        }
        Ok(found)
    }
}

fn read_included(path: &str) -> io::Result<String> {
    let mut file = File::open(path)?.take(MAX_INCLUDED_BYTES + 1);
    let text = io::read_to_string(&mut file)?;
    if file.limit() == 0 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(text)
}

impl<'de> Deserializer<'de> for &Decoder<'_> {
    type Error = YamlError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match &self.node.value {
            Value::Null => visitor.visit_unit(),
            Value::Plain(text) | Value::Text(text) => visitor.visit_str(text),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_bool(self.boolean()?)
    }

    fn deserialize_i32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_i32(self.integer(|number| number as i32)?)
    }

    fn deserialize_u32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u32(self.integer(|number| number as u32)?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u64(self.integer(|number| number as u64)?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_string(self.string()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.node.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(ListReader { list: self, items: self.items()?.into_iter().enumerate() })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.deserialize_struct("", &[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_map(MapReader {
            map: self,
            entries: self.entries(fields)?.into_iter(),
            value: None,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(StrDeserializer::new(&self.string()?))
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i64 u8 u16 f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple
        tuple_struct identifier
    }
}

struct ListReader<'a> {
    list: &'a Decoder<'a>,
    items: std::iter::Enumerate<IntoIter<Node>>,
}

impl<'de> SeqAccess<'de> for ListReader<'_> {
    type Error = YamlError;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        for (index, node) in &mut self.items {
            let item = self.list.child(format_args!("[{index}]"), node);
            if !item.is_absent() {
                return item.decode(seed).map(Some);
            }
            item.warn("an empty list item is ignored".to_owned());
        }
        Ok(None)
    }
}

struct MapReader<'a> {
    map: &'a Decoder<'a>,
    entries: IntoIter<(Rc<str>, Node)>,
    value: Option<Decoder<'a>>,
}

impl<'de> MapAccess<'de> for MapReader<'_> {
    type Error = YamlError;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        for (key, node) in &mut self.entries {
            let mut value = self.map.child(format_args!(".{key:.MAX_PATH_KEY_CHARS$}"), node);
            value.apply_environment();
            if !value.is_absent() {
                let value = self.value.insert(value);
                let key = seed.deserialize(StrDeserializer::new(&key));
                return key.map(Some).map_err(|error| value.locate(error));
            }
        }
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let value = self.value.take();
        value.expect("serde reads a key first").decode(seed)
    }
}
