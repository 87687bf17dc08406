//! Parses HOCON's `include` directive, which splits a configuration over several files.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use super::super::{Error, MAX_INCLUDE_DEPTH, MAX_INCLUDES, Origin, ReadFileError, read_text};
use super::{Parser, Slot};

impl Parser<'_> {
    /// Parses an `include` directive and merges the included file into `slot`. Returns `false` if
    /// the next token is not such a directive.
    pub(super) fn parse_include(&mut self, slot: &mut Slot) -> Result<bool, Error> {
        const KEYWORD: &str = "include";
        if !self.has_text_at(0, KEYWORD) {
            return Ok(false);
        }
        let mut ahead = KEYWORD.len();
        while self.peek_at(ahead).is_some_and(char::is_whitespace) {
            ahead += 1;
        }
        // `include = 1` and `includes = 1` are ordinary keys.
        let argument_prefixes = ["\"", "file(", "required(", "url(", "classpath(", "package("];
        let is_followed_by = |start: &str| self.has_text_at(ahead, start);
        let is_longer_word = ahead == KEYWORD.len() && !is_followed_by("\"");
        if is_longer_word || !argument_prefixes.iter().any(|start| is_followed_by(start)) {
            return Ok(false);
        }
        let origin = self.current_origin();
        self.advance(ahead);
        let mut required = false;
        let mut open_parentheses = 0;
        while self.peek() != Some('"') {
            let qualifier = self.parse_include_qualifier();
            match qualifier.as_str() {
                "required(" if open_parentheses == 0 => required = true,
                "file(" => {}
                _ => {
                    return Err(Error::new(
                        &origin,
                        "only files can be included: write include \"file\", \
                         include file(\"file\") or include required(file(\"file\"))",
                    ));
                }
            }
            open_parentheses += 1;
            self.skip_trivia();
        }
        let name = self.parse_quoted(true)?;
        for _ in 0..open_parentheses {
            self.skip_trivia();
            if self.peek() != Some(')') {
                return Err(self.error("a `)` is missing after the included file's name"));
            }
            self.bump();
        }
        if let Some(included_slot) = self.load_include(&origin, &name, required)? {
            slot.merge(included_slot);
        }
        Ok(true)
    }

    fn parse_include_qualifier(&mut self) -> String {
        let mut text = String::new();
        while let Some(character) = self.peek()
            && (character.is_ascii_alphabetic() || character == '(')
        {
            self.bump();
            text.push(character);
            if character == '(' {
                break;
            }
        }
        text
    }

    fn load_include(
        &mut self,
        origin: &Origin,
        name: &str,
        required: bool,
    ) -> Result<Option<Slot>, Error> {
        let Some(dir) = &self.dir else {
            let reason = "`include` is not allowed here, because this text is not a file";
            return Err(Error::new(origin, reason));
        };
        if self.include_depth >= MAX_INCLUDE_DEPTH {
            return Err(Error::new(
                origin,
                format!(
                    "includes are nested more than {MAX_INCLUDE_DEPTH} deep; does a file \
                     include itself?"
                ),
            ));
        }
        if self.shared.includes >= MAX_INCLUDES {
            let reason = format!("more than {MAX_INCLUDES} files are included");
            return Err(Error::new(origin, reason));
        }
        self.shared.includes += 1;
        // As in other HOCON implementations, the file extension may be omitted.
        let mut candidates = vec![dir.join(name)];
        if Path::new(name).extension().is_none() {
            candidates
                .extend(["conf", "json"].map(|extension| dir.join(name).with_extension(extension)));
        }
        for path in candidates {
            let text = match read_text(&path) {
                Ok(text) => text,
                Err(ReadFileError::Io(error)) if error.kind() == std::io::ErrorKind::NotFound => {
                    continue;
                }
                Err(read_error) => {
                    return Err(read_error
                        .into_error(origin, &format!("the included file {}", path.display())));
                }
            };
            let source = Arc::from(path.to_string_lossy());
            let mut nested_parser = Parser {
                include_depth: self.include_depth + 1,
                base: Rc::from(self.path.as_slice()),
                path: self.path.clone(),
                shared: std::mem::take(&mut self.shared),
                dir: path.parent().map(Path::to_owned),
                ..Parser::new(&text, source, None, self.environment)
            };
            let slot = nested_parser.parse_document()?;
            self.shared = nested_parser.shared;
            self.shared.included_files.push(path);
            return Ok(Some(slot));
        }
        if required {
            let path = dir.join(name);
            let reason = format!("the required file {} does not exist", path.display());
            return Err(Error::new(origin, reason));
        }
        Ok(None)
    }
}
