//! Error codes for node failures, and `quorate explain`, which describes them. Operators can look
//! the codes up, and monitoring can distinguish failures by them. The explanations are compiled in
//! from the user guide, so they are available offline.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Result, bail};
use clap::Args;
use quorate_node::{FailureReason, NodeError};
use quorate_runtime::listener::BindError;

use crate::exit::Exit;

/// The user guide page that has one section per error code.
const GUIDE_PAGE: &str = include_str!("../../../../docs/reference/error-codes.md");

/// Returns the error code of a node failure and whether the failure is permanent.
pub(super) fn classify(error: &anyhow::Error) -> FailureReason {
    // An error that stops an active node is shared between several tasks, so it is wrapped in an
    // `Arc`.
    let shared = || error.downcast_ref::<Arc<NodeError>>().map(Arc::as_ref);
    match error.downcast_ref::<NodeError>().or_else(shared) {
        Some(error) => error.reason(),
        None if error.is::<BindError>() => FailureReason::transient("port"),
        None => FailureReason::transient("other"),
    }
}

/// Returns the process exit code for a failure. It shows a supervisor whether restarting can help.
pub(super) fn exit_code(reason: FailureReason) -> ExitCode {
    ExitCode::from(match reason.code {
        "lease-held" => Exit::LeaseHeld,
        _ if reason.permanent => Exit::Misconfigured,
        _ => Exit::Failed,
    })
}

/// Returns the suffix for an error message that gives the error code and the matching
/// `quorate explain` command.
pub(super) fn error_code_hint(reason: FailureReason) -> String {
    let code = reason.code;
    format!("[errorCode={code}, moreInformation: `quorate explain {code}`]")
}

#[derive(Args)]
pub(crate) struct Arguments {
    /// Error code to explain, as in `[errorCode=port]` [default: all codes]
    code: Option<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    match &arguments.code {
        None => show!("{}", GUIDE_PAGE.trim_end()),
        Some(code) => match section(code) {
            Some(text) => show!("{text}"),
            None => {
                let known: Vec<_> = sections().map(|(code, _)| code).collect();
                bail!("unknown error code '{code}'; the known codes are {}", known.join(", "));
            }
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns each node error code with its explanation, in the order of the user guide.
fn sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    GUIDE_PAGE
        .split("\n## ")
        .skip(1)
        .filter_map(|section| section.split_once('\n'))
        .map(|(code, text)| (code.trim(), text.trim()))
}

fn section(requested: &str) -> Option<&'static str> {
    sections().find_map(|(code, text)| (code == requested).then_some(text))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_storage::{CommitError, Error as StoreError};

    use super::*;

    #[test]
    fn runtime_failures_have_error_codes() {
        let fenced = || StoreError::Fenced {
            resource: "node".to_owned(),
            generation: 1,
            current_holder: "another instance".to_owned(),
        };
        let silent = Duration::from_secs(30);
        let why = "no space left".to_owned();
        for (failure, code) in [
            (NodeError::Renewal(fenced()), "lease-lost"),
            (NodeError::Commit(CommitError::Fenced(Arc::new(fenced()))), "lease-lost"),
            (NodeError::LeaseNotRenewed { elapsed: silent, reason: why }, "database"),
            (NodeError::ServiceStopped("the flow driver stopped".to_owned()), "other"),
        ] {
            let error = anyhow::Error::new(Arc::new(failure));
            assert_eq!(classify(&error), FailureReason::transient(code), "{error:#}");
        }
    }

    #[test]
    fn every_code_is_explained() {
        let this_file = include_str!("explain.rs").split("#[cfg(test)]").next();
        let source =
            [include_str!("../../../node/server/src/error.rs"), this_file.unwrap()].concat();
        let codes: Vec<_> = ["transient(\"", "permanent(\"", "code: \""]
            .iter()
            .flat_map(|before| source.split(before).skip(1))
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(codes.len() > 15);
        for code in &codes {
            assert!(section(code).is_some_and(|text| text.len() > 50), "{code}");
        }
        for (code, _) in sections() {
            assert!(codes.contains(&code), "the guide documents {code}, but no error uses it");
        }
        assert_eq!(section("nonsense"), None);
    }
}
