//! Formats log lines as Fabric does.
//!
//! An example is `2026-11-20 14:12:55.392 UTC [orderer.consensus.etcdraft] run -> INFO 05b Raft
//! leader changed: 0 -> 1 channel=c node=1`. The part before the message is coloured by level.
//! Fields follow the message in logfmt. `channel` and `node` come first, because scripts expect
//! them directly after the message.
//!
//! The layout is a pattern such as [`DEFAULT_FORMAT`], with the verbs of Fabric's
//! `FABRIC_LOGGING_FORMAT`. Where Fabric prints the name of a Go function, Quorate prints the last
//! component of the module path. Times are in UTC.

use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};

use time::OffsetDateTime;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

use super::corda::EscapingWriter;
use super::filter::logger;

/// Fabric's default log format pattern.
const DEFAULT_FORMAT: &str = "%{color}%{time:2006-01-02 15:04:05.000 MST} [%{module}] \
     %{shortfunc} -> %{level:.4s} %{id:03x}%{color:reset} %{message}";

/// The Go time layout of a `%{time}` verb that specifies none.
const DEFAULT_TIME_LAYOUT: &str = "2006-01-02T15:04:05.999Z07:00";

/// The maximum length of a log format pattern, in bytes.
const MAX_FORMAT_BYTES: usize = 1024;

/// The maximum column width in a log format pattern.
const MAX_WIDTH: usize = 64;

/// The error returned for an invalid Fabric log format pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid log format: {0}")]
pub struct FormatError(String);

/// A parsed log format pattern in the notation of `FABRIC_LOGGING_FORMAT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FabricFormat {
    pieces: Vec<Piece>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Piece {
    Literal(String),
    Color { bold: bool },
    Reset,
    Id { width: usize, zero_padded: bool, hexadecimal: bool },
    Level(Column),
    Message(Column),
    Module(Column),
    Function(Column),
    Time(Vec<TimePiece>),
}

/// The alignment, width and precision of a `printf` string directive such as `-10.4s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Column {
    left_aligned: bool,
    width: usize,
    precision: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum TimePiece {
    Literal(String),
    Year,
    Month,
    Day,
    Hour,
    Minute,
    Second,
    /// The fractional seconds of a log timestamp: a dot followed by `digits` digits. If `trimmed`
    /// is set, trailing zeros are omitted.
    Fraction {
        digits: usize,
        trimmed: bool,
    },
    Zone(&'static str),
}

impl Default for FabricFormat {
    fn default() -> Self {
        DEFAULT_FORMAT.parse().expect("the default log format is valid")
    }
}

impl FabricFormat {
    /// Returns the format without ANSI colour codes, for output to a file or the system journal.
    #[must_use]
    pub fn without_colours(mut self) -> Self {
        let is_colour = |piece: &Piece| matches!(piece, Piece::Color { .. } | Piece::Reset);
        self.pieces.retain(|piece| !is_colour(piece));
        self
    }
}

impl std::str::FromStr for FabricFormat {
    type Err = FormatError;

    fn from_str(text: &str) -> Result<Self, FormatError> {
        if text.len() > MAX_FORMAT_BYTES {
            return Err(FormatError(format!(
                "the pattern is longer than {MAX_FORMAT_BYTES} bytes"
            )));
        }
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some(start) = rest.find("%{") {
            let Some(length) = rest[start..].find('}') else {
                break;
            };
            if start > 0 {
                pieces.push(Piece::Literal(rest[..start].to_owned()));
            }
            pieces.push(piece(&rest[start + 2..start + length])?);
            rest = &rest[start + length + 1..];
        }
        if !rest.is_empty() {
            pieces.push(Piece::Literal(rest.to_owned()));
        }
        Ok(Self { pieces })
    }
}

fn piece(verb: &str) -> Result<Piece, FormatError> {
    let (name, directive) = verb.split_once(':').unwrap_or((verb, ""));
    Ok(match name {
        "color" => match directive {
            "" => Piece::Color { bold: false },
            "bold" => Piece::Color { bold: true },
            "reset" => Piece::Reset,
            other => {
                return Err(FormatError(format!("invalid color option: {}", other.escape_debug())));
            }
        },
        "id" => id(directive)?,
        "level" => Piece::Level(column(directive)?),
        "message" => Piece::Message(column(directive)?),
        "module" => Piece::Module(column(directive)?),
        "shortfunc" => Piece::Function(column(directive)?),
        "time" if directive.is_empty() => Piece::Time(parse_time_layout(DEFAULT_TIME_LAYOUT)),
        "time" => Piece::Time(parse_time_layout(directive)),
        other => {
            return Err(FormatError(format!(
                "`{}` is not one of color, id, level, message, module, shortfunc, time",
                other.escape_debug()
            )));
        }
    })
}

fn id(directive: &str) -> Result<Piece, FormatError> {
    let (digits, hexadecimal) = match directive.strip_suffix('x') {
        Some(digits) => (digits, true),
        None => (directive.strip_suffix('d').unwrap_or(directive), false),
    };
    Ok(Piece::Id {
        width: width(digits, directive)?,
        zero_padded: digits.starts_with('0'),
        hexadecimal,
    })
}

fn column(directive: &str) -> Result<Column, FormatError> {
    let text = directive.strip_suffix('s').unwrap_or(directive);
    let left = text.starts_with('-');
    let text = text.strip_prefix('-').unwrap_or(text);
    let (width_text, precision) = match text.split_once('.') {
        Some((width_text, precision)) => (width_text, Some(width(precision, directive)?)),
        None => (text, None),
    };
    Ok(Column { left_aligned: left, width: width(width_text, directive)?, precision })
}

fn width(text: &str, directive: &str) -> Result<usize, FormatError> {
    if text.is_empty() {
        return Ok(0);
    }
    let width = text.parse::<usize>().ok();
    width.filter(|width| *width <= MAX_WIDTH).ok_or_else(|| {
        let directive = directive.escape_debug();
        FormatError(format!("`{directive}` is not a directive such as .4s, -10s or 03x"))
    })
}

/// Parses a Go time layout, in which `2006` stands for the year, `01` for the month, and so on.
fn parse_time_layout(layout: &str) -> Vec<TimePiece> {
    let known: [(&str, TimePiece); 10] = [
        ("2006", TimePiece::Year),
        ("01", TimePiece::Month),
        ("02", TimePiece::Day),
        ("15", TimePiece::Hour),
        ("04", TimePiece::Minute),
        ("05", TimePiece::Second),
        ("Z07:00", TimePiece::Zone("Z")),
        ("-07:00", TimePiece::Zone("+00:00")),
        ("-0700", TimePiece::Zone("+0000")),
        ("MST", TimePiece::Zone("UTC")),
    ];
    let mut pieces = Vec::new();
    let mut literal = String::new();
    let mut rest = layout;
    while let Some(first) = rest.chars().next() {
        let found = known.iter().find(|(example, _)| rest.starts_with(example));
        let found = found.map(|(example, piece)| (piece.clone(), example.len()));
        let Some((piece, length)) = found.or_else(|| parse_fraction(rest)) else {
            literal.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };
        if !literal.is_empty() {
            pieces.push(TimePiece::Literal(std::mem::take(&mut literal)));
        }
        pieces.push(piece);
        rest = &rest[length..];
    }
    if !literal.is_empty() {
        pieces.push(TimePiece::Literal(literal));
    }
    pieces
}

/// Parses fractional seconds (`.000` or `.999`) at the start of a Go time layout. Also returns
/// their length in bytes.
fn parse_fraction(layout: &str) -> Option<(TimePiece, usize)> {
    let tail = layout.strip_prefix(['.', ','])?;
    let trimmed = tail.starts_with('9');
    let digit = if trimmed { '9' } else { '0' };
    let digits = tail.len() - tail.trim_start_matches(digit).len();
    let piece = TimePiece::Fraction { digits, trimmed };
    (1..=9).contains(&digits).then_some((piece, digits + 1))
}

fn write_time(out: &mut String, pieces: &[TimePiece], now: OffsetDateTime) -> fmt::Result {
    for piece in pieces {
        match piece {
            TimePiece::Literal(text) => out.push_str(text),
            TimePiece::Year => write!(out, "{:04}", now.year())?,
            TimePiece::Month => write!(out, "{:02}", u8::from(now.month()))?,
            TimePiece::Day => write!(out, "{:02}", now.day())?,
            TimePiece::Hour => write!(out, "{:02}", now.hour())?,
            TimePiece::Minute => write!(out, "{:02}", now.minute())?,
            TimePiece::Second => write!(out, "{:02}", now.second())?,
            TimePiece::Fraction { digits, trimmed } => {
                let nanos = format!("{:09}", now.nanosecond());
                let mut rendered = nanos.get(..*digits).unwrap_or(&nanos);
                if *trimmed {
                    rendered = rendered.trim_end_matches('0');
                }
                if !rendered.is_empty() {
                    write!(out, ".{rendered}")?;
                }
            }
            TimePiece::Zone(name) => out.push_str(name),
        }
    }
    Ok(())
}

impl Column {
    fn write(self, out: &mut String, text: &str) -> fmt::Result {
        let end = self.precision.and_then(|count| text.char_indices().nth(count));
        let rendered = end.map_or(text, |(index, _)| &text[..index]);
        let width = self.width;
        if self.left_aligned {
            write!(out, "{rendered:<width$}")
        } else {
            write!(out, "{rendered:>width$}")
        }
    }
}

/// The process-wide sequence number of log lines. Gaps in the output reveal missing lines.
static LINE_COUNTER: AtomicU64 = AtomicU64::new(0);

/// Formats log events as lines in the layout of Fabric's logs.
pub(super) struct FabricFormatter(pub(super) FabricFormat);

impl<S, N> FormatEvent<S, N> for FabricFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let (level, color) = match *metadata.level() {
            Level::ERROR => ("ERROR", 31),
            Level::WARN => ("WARN", 33),
            Level::INFO => ("INFO", 34),
            Level::DEBUG => ("DEBUG", 36),
            Level::TRACE => ("TRACE", 0),
        };
        let module = metadata.module_path().unwrap_or(metadata.target());
        let function = module.rsplit("::").next().unwrap_or(module);
        let mut record = EventFields::default();
        event.record(&mut record);

        let mut line = String::with_capacity(256);
        for piece in &self.0.pieces {
            match piece {
                Piece::Literal(text) => line.push_str(text),
                Piece::Color { bold: false } => write!(line, "\x1b[{color}m")?,
                Piece::Color { bold: true } => write!(line, "\x1b[{color};1m")?,
                Piece::Reset => line.push_str("\x1b[0m"),
                Piece::Id { width, zero_padded, hexadecimal } => {
                    let number = LINE_COUNTER.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
                    match (zero_padded, hexadecimal) {
                        (true, true) => write!(line, "{number:0width$x}")?,
                        (false, true) => write!(line, "{number:width$x}")?,
                        (true, false) => write!(line, "{number:0width$}")?,
                        (false, false) => write!(line, "{number:width$}")?,
                    }
                }
                Piece::Level(column) => column.write(&mut line, level)?,
                Piece::Message(column) => {
                    column.write(&mut line, record.message.trim_end_matches("\\n"))?;
                }
                Piece::Module(column) => column.write(&mut line, &logger(metadata.target()))?,
                Piece::Function(column) => column.write(&mut line, function)?,
                Piece::Time(pieces) => {
                    write_time(&mut line, pieces, OffsetDateTime::now_utc())?;
                }
            }
        }
        out.write_str(&line)?;
        out.write_str(&record.leading_fields[0])?;
        out.write_str(&record.leading_fields[1])?;
        if let Some(scope) = context.event_scope() {
            for span in scope.from_root() {
                if let Some(fields) = span.extensions().get::<FormattedFields<N>>() {
                    out.write_str(fields)?;
                }
            }
        }
        out.write_str(&record.fields)?;
        out.write_char('\n')
    }
}

/// Formats the fields of `tracing` spans as `key=value` pairs (logfmt), like those of log events.
pub(super) struct LogfmtFields;

impl<'writer> FormatFields<'writer> for LogfmtFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut record = EventFields::default();
        fields.record(&mut record);
        writer.write_str(&record.leading_fields[0])?;
        writer.write_str(&record.leading_fields[1])?;
        writer.write_str(&record.fields)
    }

    fn add_fields(
        &self,
        current: &'writer mut FormattedFields<Self>,
        fields: &tracing::span::Record<'_>,
    ) -> fmt::Result {
        // The default implementation inserts a space, but every field already starts with one.
        self.format_fields(current.as_writer(), fields)
    }
}

/// The formatted parts of a log event: the message, the leading `channel` and `node` fields, and
/// the remaining fields.
#[derive(Default)]
struct EventFields {
    message: String,
    leading_fields: [String; 2],
    fields: String,
}

impl EventFields {
    fn record(&mut self, field: &Field, value: fmt::Arguments<'_>) {
        if field.name() == "message" {
            // Writing to a `String` cannot fail. If the value's own formatting fails, the partial
            // output is kept.
            let _ = EscapingWriter(&mut self.message).write_fmt(value);
            return;
        }
        let mut text = String::new();
        let _ = text.write_fmt(value);
        let fields = match field.name() {
            "channel" => &mut self.leading_fields[0],
            "node" => &mut self.leading_fields[1],
            _ => &mut self.fields,
        };
        let _ = write!(fields, " {}=", field.name());
        let is_plain = |c: char| c > ' ' && !matches!(c, '=' | '"' | '\u{fffd}') && !c.is_control();
        if text.chars().all(is_plain) {
            fields.push_str(&text);
        } else {
            fields.push('"');
            for character in text.chars() {
                match character {
                    '"' => fields.push_str("\\\""),
                    '\\' => fields.push_str("\\\\"),
                    other => {
                        let _ = EscapingWriter(fields).write_char(other);
                    }
                }
            }
            fields.push('"');
        }
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record(field, format_args!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record(field, format_args!("{value}"));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.record(field, format_args!("{}", crate::tasks::error_chain(value)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_layouts_match_go() {
        let now = OffsetDateTime::from_unix_timestamp_nanos(1_795_097_575_392_000_000).unwrap();
        for (layout, rendered) in [
            ("2006-01-02 15:04:05.000 MST", "2026-11-19 14:12:55.392 UTC"),
            ("2006-01-02T15:04:05.999999Z07:00", "2026-11-19T14:12:55.392Z"),
            ("15h04 Monday", "14h12 Monday"),
            ("", ""),
        ] {
            let mut text = String::new();
            write_time(&mut text, &parse_time_layout(layout), now).unwrap();
            assert_eq!(text, rendered);
        }
    }

    #[test]
    fn invalid_formats_are_rejected() {
        for good in [DEFAULT_FORMAT, "", "%{message}", "%{level:-7.3s}|%{id:5d}", "100%{", "{x}"] {
            good.parse::<FabricFormat>().unwrap();
        }
        for bad in ["%{pid}", "%{color:pink}", "%{level:.x}", "%{id:9999d}", "%{}"] {
            assert!(bad.parse::<FabricFormat>().is_err(), "{bad}");
        }
        assert!("x".repeat(2000).parse::<FabricFormat>().is_err());
    }

    #[test]
    fn columns_are_truncated_and_padded() {
        for (directive, rendered) in
            [("", "INFO"), (".2s", "IN"), ("6s", "  INFO"), ("-6.3s", "INF   ")]
        {
            let mut text = String::new();
            column(directive).unwrap().write(&mut text, "INFO").unwrap();
            assert_eq!(text, rendered, "{directive}");
        }
    }
}
