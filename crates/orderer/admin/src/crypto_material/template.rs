//! Expands the subset of Go's templates that is useful in a host name: variables, strings,
//! `printf`, pipelines, comments and white space trimming.

#[derive(Debug, thiserror::Error)]
pub(super) enum TemplateError {
    #[error("'{{{{' has no matching '}}}}'")]
    Unclosed,
    #[error("unknown variable {0:?}; expected one of .{1}")]
    UnknownVariable(String, String),
    #[error("only variables, strings and printf with %s, %d, %v or a form like %02d are supported")]
    Unsupported,
}
use TemplateError::{Unclosed, UnknownVariable, Unsupported};

/// Expands `pattern` with the `known` pairs of variable name and value.
pub(super) fn expand(pattern: &str, known: &[(&str, &str)]) -> Result<String, TemplateError> {
    let mut out = String::new();
    let mut rest = pattern;
    while let Some((mut before, after)) = rest.split_once("{{") {
        let mut action;
        (action, rest) = after.split_once("}}").ok_or(Unclosed)?;
        if let Some(inner) = action.strip_prefix("- ") {
            before = before.trim_end();
            action = inner;
        }
        if let Some(inner) = action.strip_suffix(" -") {
            action = inner;
            rest = rest.trim_start();
        }
        out.push_str(before);
        if !action.starts_with("/*") {
            let mut value = None;
            for command in action.split('|') {
                value = Some(evaluate(command, value, known)?);
            }
            out.extend(value);
        }
    }
    Ok(out + rest)
}

/// Evaluates one command of a pipeline. `piped` is the result of the previous command.
fn evaluate(
    command: &str,
    piped: Option<String>,
    known: &[(&str, &str)],
) -> Result<String, TemplateError> {
    let operand = |word: &str| {
        if let Some(name) = word.trim_start_matches('$').strip_prefix('.') {
            let found = known.iter().find(|(known, _)| *known == name);
            return found.map(|(_, value)| (*value).to_owned()).ok_or_else(|| {
                let names: Vec<_> = known.iter().map(|(name, _)| *name).collect();
                UnknownVariable(word.to_owned(), names.join(", ."))
            });
        }
        let text = word.strip_prefix(['"', '`']).and_then(|text| text.strip_suffix(['"', '`']));
        text.map(str::to_owned).ok_or(Unsupported)
    };
    match command.split_whitespace().collect::<Vec<_>>().as_slice() {
        [word] if piped.is_none() => operand(word),
        ["printf", format, words @ ..] => {
            let arguments = words.iter().copied().map(operand).chain(piped.map(Ok));
            printf(&operand(format)?, arguments.collect::<Result<_, _>>()?).ok_or(Unsupported)
        }
        _ => Err(Unsupported),
    }
}

fn printf(format: &str, arguments: Vec<String>) -> Option<String> {
    let mut parts = format.split('%');
    let mut out = parts.next()?.to_owned();
    for argument in arguments {
        let (flags, text) = parts.next()?.split_once(['s', 'd', 'v'])?;
        let width = match flags.as_bytes() {
            [] => 0,
            [b'0', digit @ b'1'..=b'9'] => usize::from(digit - b'0'),
            _ => return None,
        };
        out.push_str(&format!("{argument:0>width$}{text}"));
    }
    parts.next().is_none().then_some(out)
}
