//! The orderer's logging configuration, from `FABRIC_LOGGING_SPEC`, `FABRIC_LOGGING_FORMAT` and
//! `Quorate.Log.Format`.

use std::collections::BTreeMap;

use quorate_runtime::Metrics;
use quorate_runtime::telemetry::{self, FabricFormat, Layout, Level, LogSpec};

use super::value::excerpt;
use super::{ConfigNotice, LogFormat, Options, OptionsError};

/// The environment variable that sets the log levels.
pub const LOGGING_SPEC_VARIABLE: &str = "FABRIC_LOGGING_SPEC";

/// The environment variable that sets the log line format: a Fabric format string or `json`.
pub const LOGGING_FORMAT_VARIABLE: &str = "FABRIC_LOGGING_FORMAT";

/// Parses a value of `FABRIC_LOGGING_FORMAT`. Returns `None` if the format is not supported.
fn parse_layout(text: &str) -> Option<Layout> {
    match text {
        "json" => Some(Layout::Json),
        "logfmt" => None,
        _ => text.parse().ok().map(Layout::Fabric),
    }
}

/// Returns a warning if the environment selects a log format that is not supported.
pub(super) fn format_warning(environment: &BTreeMap<String, String>) -> Option<ConfigNotice> {
    let text = environment.get(LOGGING_FORMAT_VARIABLE)?;
    (!text.is_empty() && parse_layout(text).is_none()).then(|| {
        ConfigNotice::Warning(format!(
            "{LOGGING_FORMAT_VARIABLE} is ignored: `{}` is not supported; use json or a format \
             string with Fabric's verbs",
            excerpt(text)
        ))
    })
}

/// Builds the options for [`telemetry::init`]. Logs go to standard error, in Fabric's format unless
/// another is configured, and are counted in `metrics`. The default format uses colours only if
/// `colours` is `true`.
///
/// # Errors
/// Returns an error if `FABRIC_LOGGING_SPEC` has an invalid value. The message is Fabric's,
/// followed by the variable's name.
pub fn logging_options(
    options: &Options,
    environment: &BTreeMap<String, String>,
    metrics: &Metrics,
    colours: bool,
) -> Result<telemetry::Options, OptionsError> {
    let variable =
        |name: &str| environment.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let invalid_variable = |name: &str, error: &dyn std::fmt::Display| OptionsError::Conflict {
        problem: format!("{}; correct or unset {name}", excerpt(&error.to_string())),
    };
    let spec = match variable(LOGGING_SPEC_VARIABLE) {
        None => LogSpec::default(),
        Some(text) => LogSpec::fabric(text)
            .map_err(|error| invalid_variable(LOGGING_SPEC_VARIABLE, &error))?,
    };
    let layout = match variable(LOGGING_FORMAT_VARIABLE).and_then(parse_layout) {
        _ if options.quorate.log_format == LogFormat::Json => Layout::Json,
        Some(layout) => layout,
        None if colours => Layout::Fabric(FabricFormat::default()),
        None => Layout::Fabric(FabricFormat::default().without_colours()),
    };
    Ok(telemetry::Options {
        spec,
        // Only the log specification filters by level.
        console: Some(Level::Trace),
        file: None,
        audit_file: None,
        layout,
        metrics: Some(metrics.clone()),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    #[test]
    fn variables_and_config_select_levels_and_format() {
        let configure = |variables: &[(&str, &str)], options: &Options, colours: bool| {
            let environment = variables
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            logging_options(options, &environment, &Metrics::new(), colours)
        };
        let mut options = Options::default();
        let plain = configure(&[], &options, true).unwrap();
        assert_eq!(plain.spec.to_string(), "info");
        assert!(
            matches!(plain.layout, Layout::Fabric(layout) if layout == FabricFormat::default())
        );
        let without_colours = configure(&[], &options, false).unwrap();
        assert!(
            matches!(without_colours.layout, Layout::Fabric(layout) if layout != FabricFormat::default())
        );
        let spec = "orderer.consensus.etcdraft=debug:info";
        let from_variables = configure(
            &[(LOGGING_SPEC_VARIABLE, spec), (LOGGING_FORMAT_VARIABLE, "json")],
            &options,
            true,
        )
        .unwrap();
        assert_eq!(from_variables.spec.to_string(), spec);
        assert!(matches!(from_variables.layout, Layout::Json));
        let error = configure(&[(LOGGING_SPEC_VARIABLE, "a=loud")], &options, true).unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid logging specification 'a=loud': bad segment 'a=loud'; correct or unset FABRIC_LOGGING_SPEC"
        );
        assert!(configure(&[(LOGGING_FORMAT_VARIABLE, "%{pid}")], &options, true).is_ok());
        assert!(configure(&[(LOGGING_FORMAT_VARIABLE, "logfmt")], &options, true).is_ok());
        options.quorate.log_format = LogFormat::Json;
        let layout = [(LOGGING_FORMAT_VARIABLE, "%{message}")];
        let from_section = configure(&layout, &options, true).unwrap();
        assert!(matches!(from_section.layout, Layout::Json));
    }
}
