//! The failure of a shell command, and its exit code.

use std::fmt;

use quorate_rpc::ClientError;

use crate::exit::Exit;

/// The reason why a shell command failed. Each variant maps to an exit code.
#[derive(Debug)]
pub(super) enum CommandError {
    /// The shell command or its arguments are invalid.
    Usage(String),
    /// The shell command was valid but failed.
    Failed(String),
    /// The shell command may or may not have taken effect, as when the node did not respond.
    Incomplete(String),
    /// Standard output was closed, for example by `head`.
    OutputClosed,
}

impl CommandError {
    pub(super) fn usage(problem: impl fmt::Display) -> Self {
        Self::Usage(problem.to_string())
    }

    pub(super) fn exit_code(&self) -> u8 {
        let exit = match self {
            Self::Failed(_) => Exit::Failed,
            Self::Usage(_) => Exit::Usage,
            Self::Incomplete(_) => Exit::Incomplete,
            Self::OutputClosed => Exit::Success,
        };
        exit.code()
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(text) | Self::Failed(text) | Self::Incomplete(text) => f.write_str(text),
            Self::OutputClosed => Ok(()),
        }
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let mut text = error.to_string();
        let mut cause = std::error::Error::source(&error);
        while let Some(error) = cause {
            text.push_str(&format!(": {error}"));
            cause = error.source();
        }
        if let ClientError::FlowFailed { failure: Some(failure), .. } = &error
            && let Some(code) = &failure.code
        {
            let retryable = if failure.retryable { ", retryable" } else { "" };
            text.push_str(&format!(" [code={code}{retryable}]"));
        }
        if error.is_outcome_unknown() { Self::Incomplete(text) } else { Self::Failed(text) }
    }
}
