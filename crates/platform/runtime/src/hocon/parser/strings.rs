//! Parses quoted and unquoted HOCON strings, and determines the type of unquoted values.

use super::{Error, Kind, Origin, Parser, RESERVED_CHARS, is_space};

impl Parser<'_> {
    pub(super) fn parse_unquoted(&mut self) -> String {
        let mut text = String::new();
        while let Some(character) = self.peek() {
            let exponent_sign = character == '+'
                && text.ends_with(['e', 'E'])
                && text.starts_with(|first: char| first.is_ascii_digit() || first == '-')
                && self.peek_at(1).is_some_and(|next| next.is_ascii_digit());
            let is_terminator = RESERVED_CHARS.contains(character)
                || is_space(character)
                || character == '\n'
                || self.is_at_comment();
            if is_terminator && !exponent_sign {
                break;
            }
            text.push(character);
            self.bump();
        }
        text
    }

    /// Parses a quoted or triple-quoted string. If `expand` is set, environment variables in a
    /// string that is not triple-quoted are expanded.
    pub(super) fn parse_quoted(&mut self, expand: bool) -> Result<String, Error> {
        let opened_at = self.current_origin();
        if self.has_text_at(1, "\"\"") {
            return self.parse_triple_quoted(&opened_at);
        }
        self.bump();
        let mut text = String::new();
        loop {
            let origin = self.current_origin();
            let Some(character) = self.peek() else {
                let reason = "the file ends inside this string; add the closing quote";
                return Err(Error::new(&opened_at, reason));
            };
            match character {
                '"' => {
                    self.bump();
                    return Ok(text);
                }
                '\n' => {
                    return Err(Error::new(
                        &opened_at,
                        "this string is not closed on its line; add the closing quote, or \
                         use triple quotes for a multi-line string",
                    ));
                }
                '\\' => {
                    self.bump();
                    text.push(self.parse_escape(&origin)?);
                }
                '$' if expand && self.peek_at(1) == Some('{') => {
                    self.expand_variable(&origin, &mut text)
                }
                _ => {
                    self.bump();
                    text.push(character);
                }
            }
        }
    }

    fn parse_triple_quoted(&mut self, opened_at: &Origin) -> Result<String, Error> {
        self.advance(3);
        let mut text = String::new();
        let mut quotes = 0;
        loop {
            match self.peek() {
                Some('"') => {
                    self.bump();
                    quotes += 1;
                    text.push('"');
                }
                // The last three quotes in a run close the string. Any earlier quotes are part of
                // it.
                _ if quotes >= 3 => {
                    text.truncate(text.len() - 3);
                    return Ok(text);
                }
                Some(character) => {
                    self.bump();
                    quotes = 0;
                    text.push(character);
                }
                None => {
                    let reason = "the file ends inside this string; add the closing triple quotes";
                    return Err(Error::new(opened_at, reason));
                }
            }
        }
    }

    fn parse_escape(&mut self, origin: &Origin) -> Result<char, Error> {
        let character = self.peek();
        self.bump();
        Ok(match character {
            Some(literal @ ('"' | '\\' | '/')) => literal,
            Some('b') => '\u{8}',
            Some('f') => '\u{c}',
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('u') => {
                let invalid_escape = || {
                    Error::new(
                        origin,
                        "`\\u` must be followed by four hexadecimal digits that encode a \
                         valid character",
                    )
                };
                let first = self.parse_hex4().ok_or_else(invalid_escape)?;
                let code = if (0xD800..0xDC00).contains(&first) {
                    // A character outside the Basic Multilingual Plane is written as a surrogate
                    // pair.
                    if !self.has_text_at(0, "\\u") {
                        return Err(invalid_escape());
                    }
                    self.advance(2);
                    let second = self
                        .parse_hex4()
                        .filter(|second| (0xDC00..0xE000).contains(second))
                        .ok_or_else(invalid_escape)?;
                    0x10000 + ((first - 0xD800) << 10) + (second - 0xDC00)
                } else {
                    first
                };
                char::from_u32(code).ok_or_else(invalid_escape)?
            }
            _ => {
                return Err(Error::new(
                    origin,
                    "unknown escape sequence; write `\\\\` for a backslash, or use one of \
                     \\\" \\/ \\b \\f \\n \\r \\t \\uXXXX",
                ));
            }
        })
    }

    fn parse_hex4(&mut self) -> Option<u32> {
        let mut code = 0;
        for _ in 0..4 {
            code = code * 16 + self.peek()?.to_digit(16)?;
            self.bump();
        }
        Some(code)
    }

    /// Expands `${NAME}` inside a quoted string. Text that is not a valid variable reference is
    /// kept unchanged.
    fn expand_variable(&mut self, origin: &Origin, text: &mut String) {
        let mut ahead = 2;
        let optional = self.peek_at(ahead) == Some('?');
        if optional {
            ahead += 1;
        }
        let mut name = String::new();
        while let Some(character) = self.peek_at(ahead)
            && (character.is_ascii_alphanumeric() || matches!(character, '_' | '.' | '-'))
        {
            name.push(character);
            ahead += 1;
        }
        if name.is_empty() || self.peek_at(ahead) != Some('}') {
            self.bump();
            text.push('$');
            return;
        }
        self.advance(ahead + 1);
        match self.environment.get(&name) {
            Some(value) => text.push_str(value),
            None if optional => {}
            None => {
                let reason = format!(
                    "the environment variable `{name}` is not set; set it, write \
                     `${{?{name}}}` if it is optional, or write `\\u0024{{{name}}}` for the \
                     literal characters"
                );
                self.shared.missing.add(origin, &name, reason);
            }
        }
    }
}

/// Classifies a standalone unquoted value as a boolean, null, number or string.
pub(super) fn classify_unquoted(text: String) -> Kind {
    match text.as_str() {
        "true" => Kind::Boolean(true),
        "false" => Kind::Boolean(false),
        "null" => Kind::Null,
        _ if is_number(&text) => Kind::Number(text),
        _ => Kind::String(text),
    }
}

/// Returns whether `text` is a JSON number. `007` is not, so it stays a string and keeps its
/// leading zeros.
fn is_number(text: &str) -> bool {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let unsigned = text.strip_prefix('-').unwrap_or(text);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    is_digits(integer)
        && (integer == "0" || !integer.starts_with('0'))
        && is_digits(fraction)
        && is_digits(exponent.strip_prefix(['+', '-']).unwrap_or(exponent))
}
