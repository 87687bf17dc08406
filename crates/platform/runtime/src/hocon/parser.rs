//! Parses HOCON keys, values, objects and lists into unresolved assignments. Submodules parse
//! strings and `include` directives.

mod include;
mod strings;

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use super::resolve::{Assignment, Expression, Piece, Slot, Substitution};
use super::{Environment, Error, Kind, MAX_DEPTH, MissingVariables, Origin, Value};
use strings::classify_unquoted;

/// Characters that end an unquoted string, in addition to whitespace and `//`.
const RESERVED_CHARS: &str = "$\"{}[]:=,+#`^?!@*&\\";

/// The placeholder path component for an array element, which has no key.
const ARRAY_ELEMENT: &str = "\0";

/// Parser state that is shared between a configuration file and the files it includes.
#[derive(Default)]
struct SharedState {
    /// The counter that numbers HOCON assignments in reading order, across all included files.
    /// Holds the number used last.
    sequence: u64,
    includes: usize,
    included_files: Vec<PathBuf>,
    missing: MissingVariables,
}

pub(super) struct Parser<'a> {
    characters: Vec<char>,
    position: usize,
    line: u32,
    column: u32,
    source: Arc<str>,
    dir: Option<PathBuf>,
    environment: &'a Environment,
    /// The path of the HOCON object that contains the `include` directive for the file being
    /// parsed. Substitutions in the file are looked up relative to this path first.
    base: Rc<[String]>,
    /// The key path of the HOCON value being parsed.
    path: Vec<String>,
    include_depth: usize,
    shared: SharedState,
}

/// The token that ends the HOCON object being parsed.
#[derive(Clone, Copy, PartialEq)]
enum ObjectEnd {
    Brace,
    EndOfFile,
}

impl<'a> Parser<'a> {
    pub(super) fn new(
        text: &str,
        source: Arc<str>,
        dir: Option<PathBuf>,
        environment: &'a Environment,
    ) -> Self {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        Self {
            characters: text.chars().collect(),
            position: 0,
            line: 1,
            column: 1,
            source,
            dir,
            environment,
            base: Rc::from([]),
            path: Vec::new(),
            include_depth: 0,
            shared: SharedState::default(),
        }
    }

    /// Parses the whole input as one object. Also returns the undefined environment variables used
    /// in quoted strings, and the paths of the included files.
    pub(super) fn parse_root(mut self) -> Result<(Slot, MissingVariables, Vec<PathBuf>), Error> {
        let slot = self.parse_document()?;
        Ok((slot, self.shared.missing, self.shared.included_files))
    }

    fn parse_document(&mut self) -> Result<Slot, Error> {
        self.skip_trivia();
        match self.peek() {
            Some('{') => {
                let slot = self.parse_object()?;
                self.skip_trivia();
                match self.peek() {
                    None => Ok(slot),
                    Some(found) => Err(self.error(format!(
                        "unexpected {} after the closing `}}` of the root object; remove it, \
                         or remove an extra `}}` above",
                        describe_char(found)
                    ))),
                }
            }
            Some('[') => Err(self.error("the configuration root must be an object, not a list")),
            _ => self.parse_members(ObjectEnd::EndOfFile, &self.current_origin()),
        }
    }

    fn parse_object(&mut self) -> Result<Slot, Error> {
        let opened_at = self.current_origin();
        self.bump();
        self.parse_members(ObjectEnd::Brace, &opened_at)
    }

    fn parse_members(&mut self, end: ObjectEnd, opened_at: &Origin) -> Result<Slot, Error> {
        self.check_depth(opened_at)?;
        let mut slot = Slot::new(Rc::from(self.path.as_slice()), opened_at.clone());
        slot.mark_object(self.next_sequence());
        let mut comma_allowed = false;
        loop {
            self.skip_trivia();
            match self.peek() {
                None if end == ObjectEnd::EndOfFile => return Ok(slot),
                None => {
                    return Err(self.error(format!(
                        "the file ends inside the object that was opened with `{{` in line {}; add \
                         the missing `}}`, or restore the rest of the file",
                        opened_at.line
                    )));
                }
                Some('}') if end == ObjectEnd::Brace => {
                    self.bump();
                    return Ok(slot);
                }
                Some('}') => return Err(self.error("unexpected `}` without a matching `{`")),
                Some(',') if comma_allowed => {
                    self.bump();
                    comma_allowed = false;
                    continue;
                }
                Some(',') => return Err(self.error("unexpected comma without a preceding value")),
                Some(_) => {}
            }
            let is_include = self.parse_include(&mut slot)?;
            let ended_with_brace = !is_include && self.parse_member(&mut slot)?;
            self.expect_member_end(ended_with_brace)?;
            comma_allowed = true;
        }
    }

    /// Checks that an object member is followed by a comma, a newline or the end of the object.
    /// After a `}`, the next key may follow directly.
    fn expect_member_end(&mut self, ended_with_brace: bool) -> Result<(), Error> {
        self.skip_space();
        match self.peek() {
            None | Some(',' | '\n' | '}' | '#') => Ok(()),
            Some(_) if ended_with_brace || self.is_at_comment() => Ok(()),
            Some(found) => Err(self.error(format!(
                "unexpected {}; put the value in double quotes, or start a new line",
                describe_char(found)
            ))),
        }
    }

    /// Parses one HOCON object member, such as `key = value`. Returns whether the value ended with
    /// `}`.
    fn parse_member(&mut self, slot: &mut Slot) -> Result<bool, Error> {
        let origin = self.current_origin();
        let keys = self.parse_key()?;
        let key = || keys.join(".").escape_debug().to_string();
        let mut append = false;
        self.skip_trivia_before(&[":", "=", "+=", "{"]);
        match self.peek() {
            Some(':' | '=') => self.bump(),
            Some('+') if self.peek_at(1) == Some('=') => {
                append = true;
                self.advance(2);
            }
            Some('{') => {}
            None => {
                let key = key();
                let reason =
                    format!("the file ends after the key `{key}`; restore the rest of the file");
                return Err(Error::new(&origin, reason));
            }
            Some(found) => {
                let key = key();
                let found = describe_char(found);
                let reason =
                    format!("the key `{key}` is followed by {found} instead of `=` and a value");
                return Err(Error::new(&origin, reason));
            }
        }
        self.skip_trivia();
        let parent_depth = self.path.len();
        self.path.extend(keys.iter().cloned());
        self.check_depth(&origin)?;
        let value = self.parse_value()?;
        self.path.truncate(parent_depth);
        let Some((value, ended_with_brace)) = value else {
            let reason = format!("the key `{}` has no value", key());
            return Err(Error::new(&origin, reason));
        };
        let assignment = Assignment { sequence: self.next_sequence(), append, origin, value };
        slot.assign(&keys, assignment);
        Ok(ended_with_brace)
    }

    /// Parses a dotted key, up to the separator before its value.
    fn parse_key(&mut self) -> Result<Vec<String>, Error> {
        self.parse_dotted_path("a key", |parser| match parser.peek() {
            None | Some(':' | '=' | '{' | '\n' | '#') => true,
            Some('+') => parser.peek_at(1) == Some('='),
            _ => parser.is_at_comment(),
        })
    }

    /// Parses a HOCON key path: names separated by dots. Quoted parts are taken literally.
    /// Whitespace inside a name is kept, and whitespace around it is dropped.
    fn parse_dotted_path(
        &mut self,
        description: &str,
        is_at_end: impl Fn(&Self) -> bool,
    ) -> Result<Vec<String>, Error> {
        let start = self.current_origin();
        let invalid = |problem: &str| Error::new(&start, format!("{description} {problem}"));
        let mut names = Vec::new();
        let mut name: Option<String> = None;
        let mut whitespace = String::new();
        while !is_at_end(self) {
            match self.peek() {
                None => break,
                Some('"') => {
                    let text = self.parse_quoted(false)?;
                    let name = name.get_or_insert_default();
                    name.push_str(&std::mem::take(&mut whitespace));
                    name.push_str(&text);
                }
                Some('.') => {
                    self.bump();
                    whitespace.clear();
                    let name = name.take();
                    names.push(name.ok_or_else(|| invalid("has a dot without a name before it"))?);
                }
                Some(blank) if is_space(blank) => {
                    self.bump();
                    if name.is_some() {
                        whitespace.push(blank);
                    }
                }
                Some(found) if RESERVED_CHARS.contains(found) || found == '\n' => {
                    return Err(self.error(format!(
                        "{} is not allowed in {description}; put the name in double quotes, \
                         or remove the character",
                        describe_char(found)
                    )));
                }
                Some('/') if self.is_at_comment() => {
                    return Err(invalid("is interrupted by a comment"));
                }
                Some(character) => {
                    self.bump();
                    let name = name.get_or_insert_default();
                    name.push_str(&std::mem::take(&mut whitespace));
                    name.push(character);
                }
            }
        }
        match name {
            Some(name) => names.push(name),
            None if names.is_empty() => return Err(invalid("is expected here")),
            None => return Err(invalid("ends with a dot")),
        }
        if names.len() > MAX_DEPTH {
            return Err(invalid(&format!("has more than {MAX_DEPTH} parts")));
        }
        Ok(names)
    }

    /// Parses a HOCON value, which may be a concatenation of several pieces on one line. Returns
    /// the value and whether it ended with an object's `}`, or `None` if there is no value.
    fn parse_value(&mut self) -> Result<Option<(Expression, bool)>, Error> {
        let origin = self.current_origin();
        let mut pieces: Vec<Piece> = Vec::new();
        let mut whitespace = String::new();
        let mut unquoted = false;
        let mut ended_with_brace = false;
        while let Some(character) = self.peek() {
            if is_space(character) {
                self.bump();
                whitespace.push(character);
                continue;
            }
            if matches!(character, '\n' | ',' | '}' | ']' | '#') || self.is_at_comment() {
                break;
            }
            // A string cannot be concatenated to an object, so text after `}` must be the next key.
            if ended_with_brace && !matches!(character, '{' | '[' | '$') {
                break;
            }
            let piece_origin = self.current_origin();
            let string = |text| Expression::Literal(Value::new(&piece_origin, Kind::String(text)));
            ended_with_brace = false;
            unquoted = false;
            let piece = match character {
                '"' => string(self.parse_quoted(true)?),
                '{' => {
                    ended_with_brace = true;
                    Expression::Object(Box::new(self.parse_object()?))
                }
                '[' => self.parse_array()?,
                '$' if self.peek_at(1) == Some('{') => self.parse_substitution()?,
                _ if RESERVED_CHARS.contains(character) => {
                    return Err(self.error(format!(
                        "{} is not allowed in an unquoted value; put the value in double \
                         quotes",
                        describe_char(character)
                    )));
                }
                _ => {
                    unquoted = true;
                    string(self.parse_unquoted())
                }
            };
            if !pieces.is_empty() {
                pieces.push(Piece::Whitespace(std::mem::take(&mut whitespace)));
            }
            whitespace.clear();
            pieces.push(Piece::Value(piece));
        }
        if pieces.len() > 1 {
            let value = Expression::Concatenation(pieces, origin);
            return Ok(Some((value, ended_with_brace)));
        }
        let Some(Piece::Value(mut value)) = pieces.pop() else {
            return Ok(None);
        };
        if unquoted
            && let Expression::Literal(literal) = &mut value
            && let Kind::String(text) = &mut literal.kind
        {
            literal.kind = classify_unquoted(std::mem::take(text));
        }
        Ok(Some((value, ended_with_brace)))
    }

    fn parse_array(&mut self) -> Result<Expression, Error> {
        let opened_at = self.current_origin();
        self.bump();
        self.path.push(ARRAY_ELEMENT.to_owned());
        self.check_depth(&opened_at)?;
        let mut items = Vec::new();
        let mut comma_allowed = false;
        loop {
            self.skip_trivia();
            match self.peek() {
                None => {
                    return Err(self.error(format!(
                        "the file ends inside the list that was opened with `[` in line {}; add \
                         the missing `]`, or restore the rest of the file",
                        opened_at.line
                    )));
                }
                Some(']') => {
                    self.bump();
                    self.path.pop();
                    return Ok(Expression::Array(items, opened_at));
                }
                Some(',') if comma_allowed => {
                    self.bump();
                    comma_allowed = false;
                    continue;
                }
                Some(',') => return Err(self.error("unexpected comma without a preceding value")),
                Some('}') => {
                    return Err(self.error(format!(
                        "unexpected `}}` inside the list that was opened with `[` in line \
                         {}; close the list first",
                        opened_at.line
                    )));
                }
                Some(_) => {}
            }
            match self.parse_value()? {
                Some((item, _)) => items.push(item),
                None => return Err(self.error("a value is expected here")),
            }
            self.skip_space();
            match self.peek() {
                None | Some(',' | '\n' | ']' | '#') => {}
                _ if self.is_at_comment() => {}
                Some(found) => {
                    return Err(self.error(format!(
                        "unexpected {}; separate list elements with commas or newlines",
                        describe_char(found)
                    )));
                }
            }
            comma_allowed = true;
        }
    }

    /// Parses `${path}` or `${?path}`.
    fn parse_substitution(&mut self) -> Result<Expression, Error> {
        let origin = self.current_origin();
        self.advance(2);
        let optional = self.peek() == Some('?');
        if optional {
            self.bump();
        }
        let path = self.parse_dotted_path("a substitution", |parser| parser.peek() == Some('}'))?;
        if self.peek() != Some('}') {
            let reason = "the file ends inside a substitution `${…}`";
            return Err(Error::new(&origin, reason));
        }
        self.bump();
        let key_path: Rc<[String]> = Rc::from(self.path.as_slice());
        // Values inside an array or a concatenated object have no assignment of their own, so use
        // the current sequence number.
        let sequence = self.shared.sequence;
        Ok(Expression::Substitution(Substitution {
            path,
            base: self.base.clone(),
            key_path,
            sequence,
            optional,
            origin,
        }))
    }

    fn check_depth(&self, origin: &Origin) -> Result<(), Error> {
        if self.path.len() > MAX_DEPTH {
            let reason = format!("values are nested more than {MAX_DEPTH} deep");
            return Err(Error::new(origin, reason));
        }
        Ok(())
    }

    fn next_sequence(&mut self) -> u64 {
        self.shared.sequence += 1;
        self.shared.sequence
    }

    fn current_origin(&self) -> Origin {
        Origin { source: self.source.clone(), line: self.line, column: self.column }
    }

    fn error(&self, reason: impl Into<String>) -> Error {
        Error::new(&self.current_origin(), reason)
    }

    fn peek(&self) -> Option<char> {
        self.peek_at(0)
    }

    fn peek_at(&self, ahead: usize) -> Option<char> {
        self.characters.get(self.position + ahead).copied()
    }

    fn bump(&mut self) {
        if let Some(character) = self.peek() {
            self.position += 1;
            if character == '\n' {
                self.line += 1;
                self.column = 1;
            } else {
                self.column += 1;
            }
        }
    }

    fn advance(&mut self, count: usize) {
        (0..count).for_each(|_| self.bump());
    }

    /// Returns whether the input continues with `text` after `ahead` characters.
    fn has_text_at(&self, ahead: usize, text: &str) -> bool {
        let mut expected = text.chars().zip(ahead..);
        expected.all(|(character, index)| self.peek_at(index) == Some(character))
    }

    fn is_at_comment(&self) -> bool {
        self.has_text_at(0, "//")
    }

    fn skip_space(&mut self) {
        while self.peek().is_some_and(is_space) {
            self.bump();
        }
    }

    /// Skips whitespace, newlines and comments.
    fn skip_trivia(&mut self) {
        loop {
            match self.peek() {
                Some('#') => self.skip_line(),
                Some('/') if self.is_at_comment() => self.skip_line(),
                Some(character) if is_space(character) || character == '\n' => self.bump(),
                _ => return,
            }
        }
    }

    /// Skips whitespace, newlines and comments only if one of `tokens` follows them.
    fn skip_trivia_before(&mut self, tokens: &[&str]) {
        let start = (self.position, self.line, self.column);
        self.skip_trivia();
        if !tokens.iter().any(|token| self.has_text_at(0, token)) {
            (self.position, self.line, self.column) = start;
        }
    }

    fn skip_line(&mut self) {
        while self.peek().is_some_and(|character| character != '\n') {
            self.bump();
        }
    }
}

/// Returns whether `character` is whitespace other than a newline, which is a separator in HOCON.
fn is_space(character: char) -> bool {
    character != '\n' && (character.is_whitespace() || character == '\u{feff}')
}

fn describe_char(character: char) -> String {
    if character == '\n' {
        "the end of the line".to_owned()
    } else {
        format!("`{}`", character.escape_debug())
    }
}
