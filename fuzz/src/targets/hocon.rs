//! HOCON text: parsing, substitution and typed values. `parse_str` rejects includes, so no file
//! is read.

use std::time::Duration;

use quorate_runtime::config::{OnUnknownKeys, Report, Section, expand_dotted_keys};
use quorate_runtime::hocon::{Environment, parse_str};

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let text = str::from_utf8(input).ok()?;
    let environment =
        Environment::from_iter([("HOST", "example.com"), ("EMPTY", ""), ("DB_PASSWORD", "secret")]);
    let value =
        parse_str(text, "node.conf", &environment).map_err(|error| error.to_string()).ok()?;

    // HOCON is a superset of JSON, apart from substitution inside quotes. Floating-point numbers
    // may change in the last digit, so the values are not compared.
    let json = value.to_json().to_string();
    if !json.contains("${")
        && let Err(error) = parse_str(&json, "node.json", &environment)
    {
        // Substitution can nest values deeper than the parser accepts.
        assert!(error.reason.contains("nested"), "{error}");
    }

    let value = expand_dotted_keys(value);
    let report = Report::new(OnUnknownKeys::Fail);
    let root = Section::root(&value, &report);
    let any_duration = Duration::ZERO..=Duration::MAX;
    root.duration_or("duration", "seconds", Duration::ZERO, any_duration);
    root.bytes_or("size", 0, 0..=u64::MAX);
    root.integer("integer", 0..=u64::MAX);
    root.boolean_or("flag", false);
    root.texts("list");
    root.section("section").text("text");
    root.finish();
    let _ = report.finish().map_err(|problems| problems.to_string());
    Some(())
}
