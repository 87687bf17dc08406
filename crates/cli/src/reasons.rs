//! Why a node does not run: codes that people can look up and monitoring can tell apart, with what `quorate explain` says
//! of each. The explanations are the guide's, built in: there may be no other help where a node stands.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Result, bail};
use clap::Args;
use quorate_node::{NodeError, Reason};
use quorate_runtime::http;

use crate::watchdog::{HELD, MISCONFIGURED};

/// The guide's page with a section for every code.
const PAGE: &str = include_str!("../../../docs/reference/error-codes.md");

/// The exit code of an error that may have gone when the node is started again.
const FAILED: u8 = 1;

/// What is known of a failure beside its words.
pub(crate) fn reason(error: &anyhow::Error) -> Reason {
    // What has ended a node that served is shared by all who heard of it.
    let shared = || error.downcast_ref::<Arc<NodeError>>().map(Arc::as_ref);
    match error.downcast_ref::<NodeError>().or_else(shared) {
        Some(error) => error.reason(),
        None if error.is::<http::BindError>() => Reason::passing("port"),
        None => Reason::passing("other"),
    }
}

/// How the process ends: whoever looks after it must know whether starting it again can help.
pub(crate) fn exit_code(reason: Reason) -> ExitCode {
    ExitCode::from(match reason.code {
        "lease-held" => HELD,
        _ if reason.lasting => MISCONFIGURED,
        _ => FAILED,
    })
}

/// What stands behind an error, for who wants to know more.
pub(crate) fn more(reason: Reason) -> String {
    let code = reason.code;
    format!("[errorCode={code}, moreInformation: `quorate explain {code}`]")
}

#[derive(Args)]
pub(crate) struct Arguments {
    /// The code, as in `[errorCode=port]`; all of them if left out
    code: Option<String>,
}

pub(crate) fn run(arguments: &Arguments) -> Result<ExitCode> {
    match &arguments.code {
        None => show!("{}", PAGE.trim_end()),
        Some(code) => match section(code) {
            Some(text) => show!("{text}"),
            None => {
                let known: Vec<_> = sections().map(|(code, _)| code).collect();
                bail!(
                    "there is no error code '{code}'; there are {}",
                    known.join(", ")
                );
            }
        },
    }
    Ok(ExitCode::SUCCESS)
}

/// Codes with their explanations, in the order of the page.
fn sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGE.split("\n## ")
        .skip(1)
        .filter_map(|section| section.split_once('\n'))
        .map(|(code, text)| (code.trim(), text.trim()))
}

fn section(wanted: &str) -> Option<&'static str> {
    sections().find_map(|(code, text)| (code == wanted).then_some(text))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_storage::{CommitError, Error as StoreError};

    use super::*;

    #[test]
    fn the_end_of_a_node_that_served_has_a_code() {
        let fenced = || StoreError::Fenced {
            resource: "node".to_owned(),
            generation: 1,
            now_held_by: "another one".to_owned(),
        };
        let silent = Duration::from_secs(30);
        let why = "no space left".to_owned();
        for (failure, code) in [
            (NodeError::Renewal(fenced()), "lease-lost"),
            (
                NodeError::Commit(CommitError::Fenced(Arc::new(fenced()))),
                "lease-lost",
            ),
            (NodeError::StoodStill(silent), "lease-lost"),
            (NodeError::NotRenewed { silent, why }, "database"),
            (NodeError::Part("flows have ended".to_owned()), "other"),
        ] {
            let error = anyhow::Error::new(Arc::new(failure));
            assert_eq!(reason(&error), Reason::passing(code), "{error:#}");
        }
    }

    #[test]
    fn every_code_is_explained() {
        let here = include_str!("reasons.rs").split("#[cfg(test)]").next();
        let source = [include_str!("../../node/server/src/reason.rs"), here.unwrap()].concat();
        let codes: Vec<_> = ["passing(\"", "lasting(\"", "code: \""]
            .iter()
            .flat_map(|before| source.split(before).skip(1))
            .filter_map(|rest| rest.split('"').next())
            .collect();
        assert!(codes.len() > 15);
        for code in &codes {
            assert!(section(code).is_some_and(|text| text.len() > 50), "{code}");
        }
        for (code, _) in sections() {
            assert!(codes.contains(&code), "nothing ends with {code}");
        }
        assert_eq!(section("nonsense"), None);
    }
}
