//! `quorate watchdog`: supervises a node on systems without a service manager.
//!
//! The watchdog starts the node as a child process and periodically runs the self-check through the
//! control socket. It restarts the node if it exits or fails the check. A standby is not restarted
//! merely because its database is unreachable.
//!
//! [`Supervisor`] makes the decisions, and this module performs the I/O. The watchdog has no
//! durable state, and killing it leaves the node running. Under systemd, use systemd's own watchdog
//! instead.

mod supervisor;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, FromArgMatches as _};
use quorate_node::control::SELF_CHECK_TIMEOUT;
use quorate_rpc::control::CONTROL_SOCKET;
use rustix::process::{Pid, Signal, kill_process};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep_until;

use self::supervisor::{
    Action, ChildExit, Event, MAX_RESTARTS, Outcome, Supervisor, SupervisorLimits,
};
use crate::exit::Exit;
use crate::node::{self, health::NodeHealth};
use crate::service::or_pending;
use crate::spellings::{self, Translation};

/// Added to the signal number to form the exit code for a process killed by a signal, as shells do.
const SIGNAL_EXIT_BASE: u8 = 128;

/// Run a node, check its health and restart it when it exits or fails
#[derive(Args)]
#[command(after_help = "Exit codes:\n  \
    0   an operator stopped the node or this watchdog\n  \
    69  the node exceeded --max-restarts and is no longer supervised\n  \
    75  another instance is active, and the node is configured not to wait (whenHeld = EXIT)\n  \
    78  the node is misconfigured")]
pub(crate) struct Arguments {
    /// Interval between health checks, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = parse_seconds)]
    interval: Duration,
    /// Timeout for one health check, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "12", value_parser = parse_seconds)]
    check_timeout: Duration,
    /// Number of consecutive failed health checks after which the node is restarted
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    failures: u32,
    /// Timeout for the node to start, including migrations and resuming flows, or to stop by itself,
    /// in seconds
    #[arg(long, value_name = "SECONDS", default_value = "300", value_parser = parse_seconds)]
    start_timeout: Duration,
    /// Timeout for the node to stop after SIGTERM before it is killed, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "30", value_parser = parse_seconds)]
    stop_timeout: Duration,
    /// Delay before the first restart, in seconds. It doubles with each further restart within
    /// --window
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    backoff: Duration,
    /// Maximum delay before a restart, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "60", value_parser = parse_seconds)]
    max_backoff: Duration,
    /// Maximum number of restarts within --window before the watchdog gives up. 0 means no limit,
    /// which allows for long database outages
    #[arg(long, default_value_t = 0,
          value_parser = clap::value_parser!(u32).range(..=i64::from(MAX_RESTARTS)))]
    max_restarts: u32,
    /// Length of the sliding window in which restarts are counted, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "900", value_parser = parse_seconds)]
    window: Duration,
    /// Base directory of the node, if it cannot be derived from the command
    #[arg(short, long)]
    base_directory: Option<PathBuf>,
    /// Command to run: `quorate node …`
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

fn parse_seconds(text: &str) -> Result<Duration> {
    let seconds: f64 = text.parse().context("expected a number of seconds")?;
    match Duration::try_from_secs_f64(seconds) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        _ => bail!("the duration must be more than zero seconds"),
    }
}

/// Supervises the node. `parser` is the parser of the whole `quorate` command line.
pub(crate) async fn run(arguments: Arguments, parser: clap::Command) -> Result<ExitCode> {
    let base = match &arguments.base_directory {
        Some(dir) => dir.clone(),
        None => base_directory_from_command(parser, &arguments.command)?,
    };
    if arguments.check_timeout <= SELF_CHECK_TIMEOUT {
        log(&format!(
            "the node's self-check needs up to {SELF_CHECK_TIMEOUT:?} to identify a stuck \
             component; with this --check-timeout, the cause of a failed check may not be \
             reported"
        ));
    }
    let limits = SupervisorLimits {
        interval: arguments.interval,
        failures: arguments.failures,
        start_timeout: arguments.start_timeout,
        stop_timeout: arguments.stop_timeout,
        backoff_min: arguments.backoff,
        backoff_max: arguments.max_backoff,
        max_restarts: arguments.max_restarts,
        window: arguments.window,
    };
    let outcome = supervise(limits, &base, &arguments).await?;
    Ok(ExitCode::from(match outcome {
        Outcome::Done | Outcome::Stopped(ChildExit::NotStarted) => 0,
        Outcome::Stopped(ChildExit::Code(code)) => code,
        Outcome::Stopped(ChildExit::Signal(signal)) => {
            u8::try_from(signal).map_or(SIGNAL_EXIT_BASE, |signal| SIGNAL_EXIT_BASE | signal)
        }
        Outcome::GaveUp => Exit::GaveUp.code(),
        Outcome::Misconfigured => Exit::Misconfigured.code(),
        Outcome::LeaseHeld => Exit::LeaseHeld.code(),
    }))
}

/// Extracts the node's base directory from a `quorate node` command line.
fn base_directory_from_command(parser: clap::Command, command: &[String]) -> Result<PathBuf> {
    let mut words = Vec::from_iter(command.iter().map(OsString::from));
    if let Translation::Run(translated) = spellings::translate(&parser, words.clone()) {
        words = translated;
    }
    let matches = parser.try_get_matches_from(words).context(
        "the command is not a valid quorate command; pass the node's base directory explicitly: \
         quorate watchdog --base-directory DIR -- …",
    )?;
    let node = matches
        .subcommand_matches("node")
        .context("the command does not run a node; use: quorate watchdog -- quorate node …")?;
    let node = node::Arguments::from_arg_matches(node)?;
    let base = node.run_directory().context(
        "the command is a `quorate node` subcommand and does not run a node; omit the subcommand",
    )?;
    Ok(base.to_owned())
}

/// A health check in progress.
type PendingCheck = std::pin::Pin<Box<dyn Future<Output = Event> + Send>>;

async fn check_health(base: PathBuf, timeout: Duration) -> Event {
    match NodeHealth::check(&base, timeout).await {
        NodeHealth::Failed(reason) if !base.join(CONTROL_SOCKET).exists() => {
            Event::SocketMissing(reason)
        }
        health => Event::HealthChecked(health),
    }
}

/// Feeds events to the [`Supervisor`] and performs its actions until it finishes. Cancelling this
/// future leaves the node process running.
async fn supervise(
    limits: SupervisorLimits,
    base: &Path,
    arguments: &Arguments,
) -> Result<Outcome> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stops_on_sighup = crate::service::stops_on_sighup();
    let mut hangup = signal(SignalKind::hangup())?;
    let mut supervisor = Supervisor::new(limits);
    let started_at = Instant::now();
    let mut child: Option<Child> = None;
    let mut check: Option<PendingCheck> = None;
    loop {
        let wakes_at = supervisor.next_deadline().map(|at| started_at + at);
        let event = tokio::select! {
            status = or_pending(child.as_mut().map(Child::wait)) => {
                // Discard any health check in progress, because the child has exited.
                child = None;
                check = None;
                Event::Exited(child_exit(status?))
            }
            event = or_pending(check.as_mut()) => {
                check = None;
                event
            }
            () = or_pending(wakes_at.map(|at| sleep_until(at.into()))) => Event::Timer,
            _ = terminate.recv() => Event::Stop,
            _ = interrupt.recv() => Event::Stop,
            _ = hangup.recv() => {
                if !stops_on_sighup {
                    send_signal(child.as_ref(), Signal::HUP);
                    continue;
                }
                Event::Stop
            }
        };
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for action in supervisor.handle(started_at.elapsed(), event) {
                match action {
                    Action::Start => match spawn_child(&arguments.command) {
                        Ok(started) => child = Some(started),
                        Err(error) => {
                            log(&format!("{error:#}"));
                            events.push(Event::Exited(ChildExit::NotStarted));
                        }
                    },
                    Action::Check => {
                        let timeout = arguments.check_timeout;
                        check = Some(Box::pin(check_health(base.to_owned(), timeout)));
                    }
                    Action::Terminate => send_signal(child.as_ref(), Signal::TERM),
                    Action::Kill => send_signal(child.as_ref(), Signal::KILL),
                    Action::Log(text) => log(&text),
                    Action::Finish(outcome) => return Ok(outcome),
                }
            }
        }
    }
}

fn spawn_child(command: &[String]) -> Result<Child> {
    let (program, arguments) = command.split_first().context("there is no command to run")?;
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .spawn()
        .with_context(|| format!("cannot start `{program}`"))?;
    log(&format!("started `{}` as process {}", command.join(" "), child.id().unwrap_or_default()));
    Ok(child)
}

fn child_exit(status: ExitStatus) -> ChildExit {
    match (status.code(), status.signal()) {
        (Some(code), _) => ChildExit::Code(u8::try_from(code).unwrap_or(u8::MAX)),
        (None, signal) => ChildExit::Signal(signal.unwrap_or_default()),
    }
}

fn send_signal(child: Option<&Child>, signal: Signal) {
    let pid =
        child.and_then(Child::id).and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    // The child has not been reaped, so its process id cannot have been reused.
    if let Some(pid) = pid
        && let Err(error) = kill_process(pid, signal)
    {
        log(&format!("cannot signal process {pid:?}: {error}"));
    }
}

/// Writes a timestamped line to standard error, which is shared with the supervised node process.
fn log(text: &str) {
    let now = OffsetDateTime::now_utc().format(&Rfc3339).unwrap_or_default();
    // Supervision must continue even if standard error is closed.
    let _ = writeln!(io::stderr(), "{now} quorate watchdog: {text}");
}
