//! The exit codes of all commands.

use std::error::Error;
use std::fmt;
use std::process::ExitCode;

use quorate_node::NodeError;
use quorate_runtime::tasks::error_chain;

/// The exit code of a command. Only `quorate node health` differs: it is a Nagios plugin. The codes
/// from 69 on are those of `sysexits.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Exit {
    /// The command succeeded, or what it checked is healthy.
    Success = 0,
    /// The command failed, or found a fault. Restarting a server may help.
    Failed = 1,
    /// The command line is invalid. clap exits with this code too.
    Usage = 2,
    /// The result is incomplete or pending, or it could not be checked.
    Incomplete = 3,
    /// The watchdog has exceeded its restart limit.
    GaveUp = 69,
    /// Another instance of the node is active, and this one is configured to exit instead of waiting.
    LeaseHeld = 75,
    /// The configuration is invalid. Restarting a server will not help.
    Misconfigured = 78,
}

impl Exit {
    pub(crate) const fn code(self) -> u8 {
        self as u8
    }

    /// Prints `error`, and returns the exit code as [`Self::unless_misconfigured`] does.
    pub(crate) fn report(self, error: &(dyn Error + 'static)) -> ExitCode {
        eprintln!("quorate: {}", error_chain(error));
        self.unless_misconfigured(error).into()
    }

    /// Returns [`Self::Misconfigured`] if a configuration file has caused `error`, and otherwise
    /// `self`.
    pub(crate) fn unless_misconfigured(self, error: &(dyn Error + 'static)) -> Self {
        let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
        if causes.any(is_configuration_error) { Self::Misconfigured } else { self }
    }
}

/// A mistake in the command line that the parser cannot detect.
#[derive(Debug)]
pub(crate) struct UsageError(pub(crate) &'static str);

impl fmt::Display for UsageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl Error for UsageError {}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

fn is_configuration_error(error: &(dyn Error + 'static)) -> bool {
    error.is::<quorate_node_config::ConfigurationError>()
        || error.is::<quorate_node_config::AppSettingsError>()
        || error.is::<quorate_messaging::firewall::ConfigurationError>()
        || error.is::<quorate_orderer::config::OptionsError>()
        || error.is::<quorate_runtime::config::ConfigError>()
        || matches!(error.downcast_ref::<NodeError>(), Some(NodeError::AppSettings(_)))
}

#[cfg(test)]
mod tests {
    use quorate_node_config::{LoadOptions, NodeConfiguration};

    use super::*;

    #[test]
    fn configuration_error_is_recognised_below_a_context() {
        let directory = tempfile::tempdir().unwrap();
        for text in ["myLegalName = {", "myLegalName = 1"] {
            std::fs::write(directory.path().join("node.conf"), text).unwrap();
            let loaded = NodeConfiguration::load(directory.path(), None, &LoadOptions::default());
            let error = anyhow::Error::new(loaded.unwrap_err()).context("cannot back up");
            assert_eq!(Exit::Failed.unless_misconfigured(error.as_ref()), Exit::Misconfigured);
        }
        let other = anyhow::anyhow!("the configuration is invalid");
        assert_eq!(Exit::Incomplete.unless_misconfigured(other.as_ref()), Exit::Incomplete);
    }
}
