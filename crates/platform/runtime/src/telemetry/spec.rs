//! Parses logging specifications in Fabric's notation, `[logger[,logger…]=]level[:…]`.
//!
//! There are two parsers. [`LogSpec::from_str`] is lenient: it also accepts `trace`, `off` and
//! spaces. [`LogSpec::fabric`] reproduces Fabric's behaviour exactly, including its error messages.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use tracing::level_filters::LevelFilter;

use super::filter::LevelFilterLayer;

/// The maximum length of a logging specification, in bytes.
const MAX_SPEC_BYTES: usize = 8 * 1024;

/// The minimum severity of the lines to log. Fabric's `PANIC`, `DPANIC` and `FATAL` are parsed as
/// `ERROR`, and `WARNING` as `WARN`. Corda's `TRACE` and `OFF` are also accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Disables logging.
    Off,
    /// The log level for failures that need an operator's attention.
    Error,
    /// The log level for unexpected conditions that may indicate a problem.
    Warn,
    /// The log level for normal events of interest to operators.
    Info,
    /// The log level for diagnostic details that developers need.
    Debug,
    /// The most verbose level, which logs everything.
    Trace,
}

impl FromStr for Level {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        Ok(match text.trim().to_ascii_lowercase().as_str() {
            "off" => Level::Off,
            "error" | "fatal" | "panic" | "dpanic" => Level::Error,
            "warn" | "warning" => Level::Warn,
            "info" => Level::Info,
            "debug" => Level::Debug,
            "trace" => Level::Trace,
            _ => {
                return Err(SpecError::new(format!(
                    "`{}` is not a log level; use error, warn, info, debug, trace or off",
                    text.trim().escape_debug()
                )));
            }
        })
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Off => "off",
            Level::Error => "error",
            Level::Warn => "warn",
            Level::Info => "info",
            Level::Debug => "debug",
            Level::Trace => "trace",
        })
    }
}

impl From<Level> for LevelFilter {
    fn from(level: Level) -> Self {
        match level {
            Level::Off => LevelFilter::OFF,
            Level::Error => LevelFilter::ERROR,
            Level::Warn => LevelFilter::WARN,
            Level::Info => LevelFilter::INFO,
            Level::Debug => LevelFilter::DEBUG,
            Level::Trace => LevelFilter::TRACE,
        }
    }
}

/// The error returned for an invalid logging specification. The message names the invalid part and
/// the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SpecError(String);

impl SpecError {
    fn new(reason: impl fmt::Display) -> Self {
        Self(format!("invalid logging specification: {reason}"))
    }
}

/// A logging specification: levels for individual loggers, and a default level for all others. The
/// default is `info`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSpec {
    default: Level,
    loggers: BTreeMap<String, Level>,
    /// Log levels that apply only to the named logger, and not to loggers below it in the dotted
    /// hierarchy.
    exact: BTreeMap<String, Level>,
    /// Fabric's canonical text of the logging specification. If set, `Display` prints it instead of
    /// formatting the other fields.
    canonical: Option<String>,
}

impl Default for LogSpec {
    fn default() -> Self {
        Self::level(Level::Info)
    }
}

impl LogSpec {
    /// Creates a logging specification with the same level for all loggers.
    pub fn level(level: Level) -> Self {
        Self { default: level, loggers: BTreeMap::new(), exact: BTreeMap::new(), canonical: None }
    }

    /// Parses a logging specification exactly as Fabric does, with Fabric's level names, logger
    /// name rules, error messages and canonical form.
    ///
    /// A trailing dot selects only the named logger and not its descendants. `payload` logs
    /// everything. `dpanic`, `panic` and `fatal` log errors, because Quorate has no higher
    /// severity.
    ///
    /// # Errors
    /// Returns an error if the text is too long, or contains an invalid level or logger name.
    pub fn fabric(text: &str) -> Result<Self, SpecError> {
        let bad =
            |detail: String| SpecError(format!("invalid logging specification '{text}': {detail}"));
        check_length(text)?;
        let mut spec = LogSpec::default();
        let mut default = "info";
        let mut level_names: BTreeMap<&str, &str> = BTreeMap::new();
        for segment in text.split(':') {
            let bad_segment = || bad(format!("bad segment '{segment}'"));
            let (loggers, level) = match segment.split_once('=') {
                None if segment.is_empty() => {
                    default = "info";
                    spec.default = Level::Info;
                    continue;
                }
                None => {
                    (spec.default, default) = fabric_level(segment).ok_or_else(bad_segment)?;
                    continue;
                }
                Some((_, level)) if level.contains('=') => return Err(bad_segment()),
                Some((loggers, level)) => (loggers, level),
            };
            if loggers.is_empty() {
                return Err(bad(format!("no logger specified in segment '{segment}'")));
            }
            let (level, name) = fabric_level(level).ok_or_else(bad_segment)?;
            for logger in loggers.split(',') {
                let bare = logger.strip_suffix('.').unwrap_or(logger);
                let is_valid = |part: &str| {
                    !part.is_empty()
                        && part
                            .chars()
                            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '#' | '-'))
                };
                if !bare.split('.').all(is_valid) {
                    return Err(bad(format!("bad logger name '{logger}'")));
                }
                level_names.insert(logger, name);
                let levels =
                    if bare.len() == logger.len() { &mut spec.loggers } else { &mut spec.exact };
                levels.insert(bare.to_owned(), level);
            }
        }
        let mut fields: Vec<String> =
            level_names.iter().map(|(logger, level)| format!("{logger}={level}")).collect();
        fields.sort();
        fields.push(default.to_owned());
        spec.canonical = Some(fields.join(":"));
        Ok(spec)
    }

    pub(super) fn levels(&self) -> LevelFilterLayer {
        let filters = |levels: &BTreeMap<String, Level>| {
            levels
                .iter()
                .map(|(logger, level)| {
                    // A crate name is accepted in place of its logger name.
                    (super::filter::logger(logger).into_owned(), LevelFilter::from(*level))
                })
                .collect()
        };
        LevelFilterLayer {
            default: LevelFilter::from(self.default),
            loggers: filters(&self.loggers),
            exact: filters(&self.exact),
            seen_components: Arc::default(),
        }
    }
}

fn check_length(text: &str) -> Result<(), SpecError> {
    if text.len() > MAX_SPEC_BYTES {
        let reason = format!("the specification is longer than {MAX_SPEC_BYTES} bytes");
        return Err(SpecError::new(reason));
    }
    Ok(())
}

/// Parses a Fabric level name, which must be all upper case or all lower case. Returns the level
/// and its canonical name.
fn fabric_level(text: &str) -> Option<(Level, &'static str)> {
    let lowercase = text.to_ascii_lowercase();
    if text != lowercase && text != text.to_ascii_uppercase() {
        return None;
    }
    Some(match lowercase.as_str() {
        "payload" => (Level::Trace, "payload"),
        "debug" => (Level::Debug, "debug"),
        "info" | "notice" => (Level::Info, "info"),
        "warn" | "warning" => (Level::Warn, "warn"),
        "error" | "critical" => (Level::Error, "error"),
        "dpanic" => (Level::Error, "dpanic"),
        "panic" => (Level::Error, "panic"),
        "fatal" => (Level::Error, "fatal"),
        _ => return None,
    })
}

impl FromStr for LogSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        check_length(text)?;
        let mut spec = LogSpec::default();
        for segment in text.split(':') {
            let segment = segment.trim();
            let Some((loggers, level)) = segment.split_once('=') else {
                if !segment.is_empty() {
                    spec.default = segment.parse()?;
                }
                continue;
            };
            let level: Level = level.parse()?;
            for logger in loggers.split(',').map(str::trim) {
                let logger = logger.trim_end_matches('.');
                let is_allowed =
                    |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/' | '#');
                if logger.is_empty() || !logger.chars().all(is_allowed) {
                    return Err(SpecError::new(format!(
                        "`{}` in `{}` is not a valid logger name; a valid specification is \
                         `messaging,node.network=debug:info`",
                        logger.escape_debug(),
                        segment.escape_debug()
                    )));
                }
                spec.loggers.insert(logger.to_owned(), level);
            }
        }
        Ok(spec)
    }
}

impl fmt::Display for LogSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(canonical) = &self.canonical {
            return f.write_str(canonical);
        }
        for (logger, level) in &self.loggers {
            write!(f, "{logger}={level}:")?;
        }
        write!(f, "{}", self.default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lenient_parser_produces_canonical_form() {
        for (input, canonical) in [
            ("", "info"),
            ("DEBUG", "debug"),
            ("a=debug:info", "a=debug:info"),
            ("info:b,a.c=warning", "a.c=warn:b=warn:info"),
            ("a=debug:a=error", "a=error:info"),
            ("debug:fatal", "error"),
            ("a.=debug", "a=debug:info"),
        ] {
            let spec: LogSpec = input.parse().unwrap();
            assert_eq!(spec.to_string(), canonical, "{input}");
        }
        for bad in ["loud", "a=", "=debug", "a=b=c", "a,,b=info", "a b=info", "a=debug\n:info:x"] {
            assert!(bad.parse::<LogSpec>().is_err(), "{bad}");
        }
    }

    #[test]
    fn fabric_parser_matches_fabric() {
        for (input, canonical) in [
            ("", "info"),
            ("INFO", "info"),
            ("debug:", "info"),
            ("a,b=debug:c.=error:fatal", "a=debug:b=debug:c.=error:fatal"),
            ("orderer.consensus.etcdraft=debug:info", "orderer.consensus.etcdraft=debug:info"),
            ("WARNING:a-b#1.c_d=notice", "a-b#1.c_d=info:warn"),
        ] {
            let spec = LogSpec::fabric(input).unwrap();
            assert_eq!(spec.to_string(), canonical, "{input}");
        }
        for (input, reason) in [
            ("a=nosuchlevel", "bad segment 'a=nosuchlevel'"),
            ("a=b=c", "bad segment 'a=b=c'"),
            ("=debug", "no logger specified in segment '=debug'"),
            ("logger/.*=debug:warn", "bad logger name 'logger/.*'"),
            ("Info", "bad segment 'Info'"),
            ("trace", "bad segment 'trace'"),
            (".a=info", "bad logger name '.a'"),
            ("a,,b=info", "bad logger name ''"),
        ] {
            assert_eq!(
                LogSpec::fabric(input).unwrap_err().to_string(),
                format!("invalid logging specification '{input}': {reason}")
            );
        }
    }

    proptest! {
        #[test]
        fn fabric_canonical_form_is_stable(text in "[a-z.,=: ]{0,40}|\\PC{0,40}") {
            if let Ok(spec) = LogSpec::fabric(&text) {
                let canonical = spec.to_string();
                prop_assert_eq!(LogSpec::fabric(&canonical).unwrap().to_string(), canonical);
            }
        }

        #[test]
        fn any_text_is_read_or_refused(text in "[a-z.,=: ]{0,40}|\\PC{0,40}") {
            if let Ok(spec) = text.parse::<LogSpec>() {
                prop_assert_eq!(spec.to_string().parse::<LogSpec>().unwrap(), spec);
            }
        }
    }
}
