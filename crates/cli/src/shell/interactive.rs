//! The interactive prompt, with line editing, history and completion.
//!
//! The line editor blocks, so it runs on its own thread and passes on one line at a time. The next
//! prompt appears only after the previous command's output has been written.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_rpc::Password;
use reedline::{
    ColumnarMenu, Completer, CompletionResult, DefaultPrompt, DefaultPromptSegment, Emacs,
    FileBackedHistory, KeyCode, KeyModifiers, MenuBuilder, Reedline, ReedlineEvent, ReedlineMenu,
    Signal, Span, Suggestion, default_emacs_keybindings,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::commands::COMMANDS;
use super::invoke::operations;

/// Number of lines kept in the command history.
const HISTORY_LINES: usize = 1000;
/// Interval at which the terminal is checked for a hang-up.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum length of a line that a terminal delivers, in bytes.
const MAX_LINE_BYTES: usize = 4096;
/// The byte that Ctrl-C produces when terminal signals are disabled.
const CTRL_C: u8 = 3;
/// The name under which the completion menu is registered with the line editor.
const MENU_NAME: &str = "completion";

/// Reads a password from the terminal without echoing it.
pub(super) fn prompt_password(user: &str) -> anyhow::Result<Password> {
    let stdin = std::io::stdin();
    let before = tcgetattr(&stdin)?;
    let mut hidden = before.clone();
    // Make Ctrl-C end the line instead of raising SIGINT, which would kill the process and leave
    // echo disabled.
    hidden.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    hidden.special_codes[SpecialCodeIndex::VEOL] = CTRL_C;
    tcsetattr(&stdin, OptionalActions::Flush, &hidden)?;
    let mut stderr = std::io::stderr().lock();
    let _ = write!(stderr, "Password of RPC user '{user}': ");
    let mut typed = Zeroizing::new([0_u8; MAX_LINE_BYTES]);
    let length = rustix::io::read(&stdin, &mut typed[..]);
    let _ = writeln!(stderr);
    tcsetattr(&stdin, OptionalActions::Now, &before)?;
    match typed[..length?].split_last() {
        Some((b'\n', password)) => {
            let password = std::str::from_utf8(password);
            Ok(Password::new(password.context("the password is not valid UTF-8")?))
        }
        _ => bail!("no password was entered"),
    }
}

/// The result of reading from the prompt.
pub(super) enum PromptInput {
    Line(String),
    /// The user cancelled the line with Ctrl-C. The session continues.
    Cancelled,
    Eof,
}

/// A handle to the line editor, which runs on its own thread.
pub(super) struct Prompt {
    request_tx: mpsc::Sender<()>,
    input_rx: mpsc::Receiver<std::io::Result<PromptInput>>,
}

impl Prompt {
    /// Starts the line editor. `flows` are the class names offered as completions after
    /// `flow start`.
    pub(super) fn start(
        name: &str,
        history: Option<PathBuf>,
        flows: Vec<String>,
    ) -> anyhow::Result<Self> {
        let mut editor = build_editor(flows);
        if let Some(path) = history {
            let history_file = open_private_history(&path)
                .with_context(|| format!("cannot open the history file {}", path.display()))?;
            editor = editor.with_history(Box::new(history_file));
        }
        let prompt = DefaultPrompt::new(
            DefaultPromptSegment::Basic(name.to_owned()),
            DefaultPromptSegment::Empty,
        );
        let (request_tx, mut request_rx) = mpsc::channel::<()>(1);
        let (input_tx, input_rx) = mpsc::channel(1);
        // The thread exits when the session drops the channel, or at the latest after the current
        // line.
        thread::Builder::new()
            .name("prompt".into())
            .spawn(move || {
                while request_rx.blocking_recv().is_some() {
                    let line = editor.read_line(&prompt).map(|signal| match signal {
                        Signal::Success(line) => PromptInput::Line(line),
                        Signal::CtrlC(_) => PromptInput::Cancelled,
                        _ => PromptInput::Eof,
                    });
                    // Save the history after every line, because closing the terminal may kill the
                    // process. A write error must not end the session.
                    let _ = editor.sync_history();
                    if input_tx.blocking_send(line).is_err() {
                        return;
                    }
                }
            })
            .context("cannot start the prompt thread")?;
        Ok(Self { request_tx, input_rx })
    }

    /// Shows the prompt and waits for a line.
    pub(super) async fn read(&mut self) -> std::io::Result<PromptInput> {
        if self.request_tx.send(()).await.is_err() {
            return Ok(PromptInput::Eof);
        }
        tokio::select! {
            input = self.input_rx.recv() => input.unwrap_or(Ok(PromptInput::Eof)),
            () = wait_for_hangup() => Ok(PromptInput::Eof),
        }
    }
}

/// Waits until the terminal hangs up. The line editor does not detect this and would spin polling
/// for input. SIGHUP is not reliable, because it may be ignored, as under `nohup`.
async fn wait_for_hangup() {
    let stdin = std::io::stdin();
    let mut ticks = tokio::time::interval(HANGUP_POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let mut poll_fds = [PollFd::new(&stdin, PollFlags::empty())];
        let result = poll(&mut poll_fds, Some(&Timespec::default()));
        let hangup = PollFlags::HUP | PollFlags::ERR;
        if result.is_ok() && poll_fds[0].revents().intersects(hangup) {
            return;
        }
    }
}

fn build_editor(flows: Vec<String>) -> Reedline {
    let mut keys = default_emacs_keybindings();
    keys.add_binding(
        KeyModifiers::NONE,
        KeyCode::Tab,
        ReedlineEvent::UntilFound(vec![
            ReedlineEvent::Menu(MENU_NAME.to_owned()),
            ReedlineEvent::MenuNext,
        ]),
    );
    let menu = Box::new(ColumnarMenu::default().with_name(MENU_NAME));
    Reedline::create()
        .with_completer(Box::new(ShellCompleter { flows }))
        .with_menu(ReedlineMenu::EngineCompleter(menu))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_edit_mode(Box::new(Emacs::new(keys)))
}

/// Opens the history file, creating it with owner-only permissions because command arguments may be
/// confidential.
fn open_private_history(path: &Path) -> anyhow::Result<FileBackedHistory> {
    let mut options = std::fs::OpenOptions::new();
    options.create(true).append(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)?;
    let history = FileBackedHistory::with_file(HISTORY_LINES, path.to_owned())?;
    Ok(history)
}

/// Completes command names, RPC operation names and flow classes.
struct ShellCompleter {
    flows: Vec<String>,
}

impl ShellCompleter {
    /// Given the text before the cursor, returns the offset at which the completion starts and the
    /// candidates with their descriptions.
    fn candidates(&self, before: &str) -> (usize, Vec<(String, &'static str)>) {
        for command in ["flow start ", "start "] {
            if let Some(rest) = before.strip_prefix(command)
                && !rest.contains(char::is_whitespace)
            {
                let flows = self.flows.iter().map(|flow| (flow.clone(), ""));
                return (command.len(), flows.collect());
            }
        }
        if let Some(rest) = before.strip_prefix("run ") {
            if rest.contains(char::is_whitespace) {
                return (before.len(), Vec::new());
            }
            let operations = operations().map(|(name, _, summary)| (name.to_owned(), summary));
            return ("run ".len(), operations.collect());
        }
        let commands = COMMANDS.iter().map(|(name, _, summary)| ((*name).to_owned(), *summary));
        (0, commands.collect())
    }
}

impl Completer for ShellCompleter {
    fn complete(&mut self, line: &str, position: usize) -> CompletionResult {
        let before = line.get(..position).unwrap_or(line);
        let (start, candidates) = self.candidates(before);
        let typed = before.get(start..).unwrap_or_default().to_lowercase();
        let suggestions: Vec<_> = candidates
            .into_iter()
            .filter(|(word, _)| word.to_lowercase().starts_with(&typed))
            .map(|(value, summary)| Suggestion {
                value,
                description: Some(summary.to_owned()).filter(|summary| !summary.is_empty()),
                span: Span::new(start, before.len()),
                append_whitespace: true,
                ..Suggestion::default()
            })
            .collect();
        CompletionResult::fresh(suggestions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn completions(line: &str) -> Vec<String> {
        let mut completer =
            ShellCompleter { flows: vec!["cash.Issue".into(), "cash.Payment".into()] };
        let result = completer.complete(line, line.len());
        result.suggestions().iter().map(|word| word.value.clone()).collect()
    }

    #[test]
    fn completes_commands_operations_and_flows() {
        assert_eq!(completions("flow start cash.P"), ["cash.Payment"]);
        assert_eq!(completions("run vaultQ"), ["vaultQuery", "vaultQueryBy"]);
        assert_eq!(completions("run partyF"), ["partyFromKey"]);
        assert_eq!(completions("flow ki"), ["flow kill"]);
        assert!(completions("").contains(&"bye".to_owned()));
        assert!(completions("flow start cash.Payment am").is_empty());
        assert!(completions("run vaultQuery co").is_empty());
    }
}
