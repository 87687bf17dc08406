//! Supervision of node processes: `quorate watchdog`, `quorate node health`, systemd and operator
//! commands.
//!
//! The tests wait for conditions and can run concurrently with other tests. The output of every
//! process that they start with `Process` is saved as a log.

mod commands;
mod health;
mod notary;
mod processes;
mod systemd;
mod terminal;

use std::time::Duration;

use processes::{BaseDirectory, Process, assert_contains, until};
use rustix::process::Signal;

/// Watchdog arguments with short intervals.
const FAST_WATCHDOG_ARGS: [&str; 9] = [
    "--interval=0.2",
    "--check-timeout=11",
    "--failures=2",
    "--start-timeout=60",
    "--stop-timeout=20",
    "--backoff=0.05",
    "--max-backoff=0.2",
    "--max-restarts=4",
    "--window=600",
];

fn watchdog(base: &BaseDirectory, changed: &[&str]) -> Process {
    let mut arguments = vec!["watchdog"];
    for option in FAST_WATCHDOG_ARGS {
        let same_name = |other: &&str| other.split('=').next() == option.split('=').next();
        arguments.push(changed.iter().copied().find(same_name).unwrap_or(option));
    }
    arguments.extend(["--", crate::binary(), "node"]);
    base.spawn(&arguments, &[])
}

/// Starts a watchdog of a shell script.
fn watch_script(option: &str, script: &str) -> Process {
    let mut arguments = vec!["watchdog", "--base-directory=/nowhere", "--backoff=0.01"];
    arguments.extend([option, "--", "sh", "-c", script]);
    Process::start(&arguments, &[])
}

/// Returns the ids of the processes that the watchdog logged as started.
fn child_pids(watchdog: &Process) -> Vec<i32> {
    let output = watchdog.output();
    let ids = output.lines().filter_map(|line| line.rsplit_once(" as process "));
    // The child writes to the same file, possibly before the watchdog has ended its line.
    ids.filter_map(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next())
        .map(|id| id.parse().expect("a process id"))
        .collect()
}

/// Waits until the watchdog's `nth` child is healthy, and returns its process id.
fn wait_until_healthy(watchdog: &Process, base: &BaseDirectory, nth: usize) -> i32 {
    until(&format!("child {nth} is healthy"), || {
        let output = watchdog.output();
        assert!(!output.contains("GIVING UP"), "{output}");
        output.matches("the node is healthy").count() >= nth
    });
    assert_eq!(base.health().0, 0);
    *child_pids(watchdog).last().expect("a child was started")
}

#[test]
fn killed_node_is_restarted_and_sigterm_is_forwarded() {
    let base = BaseDirectory::new("");
    let mut watchdog = watchdog(&base, &[]);
    let first = wait_until_healthy(&watchdog, &base, 1);
    processes::send_signal(first, Signal::KILL);
    let second = wait_until_healthy(&watchdog, &base, 2);
    assert_ne!(first, second);
    let output = watchdog.stop();
    assert!(!processes::is_running(second));
    assert!(output.contains("on signal 9"), "{output}");
}

#[test]
fn sighup_reopens_the_log_and_the_audit_log_at_any_level() {
    let base = BaseDirectory::new("logging.level = fatal");
    let mut watchdog = watchdog(&base, &[]);
    let child = wait_until_healthy(&watchdog, &base, 1);
    std::fs::rename(base.path().join("logs"), base.path().join("rotated")).unwrap();
    watchdog.signal(Signal::HUP);
    until("both files are reopened", || {
        let logs = quorate_devtools::local_network::read_logs(base.path());
        logs.matches("received SIGHUP").count() == 2
    });
    assert_eq!(child_pids(&watchdog), [child]);
    watchdog.stop();
}

#[test]
fn hung_node_is_killed_and_restarted() {
    let base = BaseDirectory::new("");
    let mut watchdog = watchdog(&base, &["--check-timeout=3", "--stop-timeout=1"]);
    let first = wait_until_healthy(&watchdog, &base, 1);
    processes::send_signal(first, Signal::STOP);
    let second = wait_until_healthy(&watchdog, &base, 2);
    assert!(!processes::is_running(first));
    let expected = [
        "check 1 of 2 failed: the node did not respond within 3s",
        "the node is unhealthy; stopping it: the node did not respond within 3s",
        "the node did not exit within 1s; killing it",
    ];
    assert_contains(&watchdog.output(), &expected);
    watchdog.signal(Signal::INT);
    watchdog.expect_exit(0);
    assert!(!processes::is_running(second));
}

#[test]
fn node_stopped_by_operator_is_not_restarted() {
    let base = BaseDirectory::new("");
    let mut watchdog = watchdog(&base, &[]);
    let child = wait_until_healthy(&watchdog, &base, 1);
    processes::send_signal(child, Signal::TERM);
    watchdog.expect_exit(0);
    assert_eq!(child_pids(&watchdog), [child]);
}

#[test]
fn node_that_stops_slowly_is_not_restarted() {
    let base = BaseDirectory::new("");
    // The child outlives the node's control socket by many checks.
    let script = r#"trap 'kill $!' TERM; "$0" node -b "$1" & echo $! >"$1/pid"; wait; sleep 3"#;
    let directory = base.path().to_str().unwrap();
    let command = ["-b", directory, "--", "sh", "-c", script, crate::binary(), directory];
    let arguments = [&["watchdog"], &FAST_WATCHDOG_ARGS[..], &command].concat();
    let mut watchdog = Process::start(&arguments, &[]);
    let child = wait_until_healthy(&watchdog, &base, 1);
    let node = std::fs::read_to_string(base.path().join("pid")).unwrap();
    processes::send_signal(node.trim().parse().unwrap(), Signal::TERM);
    watchdog.expect_exit(0);
    assert_eq!(child_pids(&watchdog), [child]);
}

#[test]
fn watchdog_gives_up_after_max_restarts() {
    let mut watchdog = watch_script("--max-restarts=3", "exit 5");
    let output = watchdog.expect_exit(69);
    assert_eq!(child_pids(&watchdog).len(), 4);
    assert!(output.contains("GIVING UP"), "{output}");
}

#[test]
fn transient_failures_are_retried_indefinitely() {
    let watchdog = watch_script("--max-backoff=0.01", "exit 1");
    until("it was started more than twenty times", || {
        let output = watchdog.output();
        assert!(!output.contains("GIVING UP"), "{output}");
        output.matches(" as process ").count() > 20
    });
}

#[test]
fn misconfiguration_stops_restarts() {
    let base = BaseDirectory::new("p2pAdress = nonsense");
    let mut watchdog = watchdog(&base, &[]);
    let output = watchdog.expect_exit(78);
    assert_eq!(child_pids(&watchdog).len(), 3);
    assert!(output.contains("did you mean `p2pAddress`?"), "{output}");
    assert!(output.contains("because it is misconfigured"), "{output}");

    let arguments = ["watchdog", "--backoff=0.01", "-b", "/", "--"];
    Process::start(&[&arguments[..], &["/no/such/program"]].concat(), &[]).expect_exit(78);
}

#[test]
fn non_node_command_is_rejected() {
    for (command, reason) in [
        ("quorate node status", "omit the subcommand"),
        ("quorate demo", "does not run a node"),
        ("sh run-it", "pass the node's base directory explicitly"),
    ] {
        let mut arguments = vec!["watchdog", "--"];
        arguments.extend(command.split(' '));
        assert_contains(&Process::start(&arguments, &[]).expect_exit(1), &[reason]);
    }
}

#[test]
fn standby_is_healthy_and_when_held_exit_stops_watchdog() {
    let hot = BaseDirectory::new(&exclusion("hot", "WAIT"));
    let mut active = watchdog(&hot, &[]);
    wait_until_healthy(&active, &hot, 1);

    let cold = hot.second_instance(&exclusion("cold", "WAIT"));
    let mut standby = watchdog(&cold, &[]);
    let standby_process = wait_until_healthy(&standby, &cold, 1);
    let (code, line) = cold.health();
    assert_eq!((code, line.contains("standby")), (0, true), "{line}");

    let third = hot.second_instance(&exclusion("third", "EXIT"));
    let mut rejected = watchdog(&third, &[]);
    rejected.expect_exit(75);
    assert_eq!(child_pids(&rejected).len(), 1);

    active.stop();
    until("the standby serves", || cold.health().1.contains("OK - Solo: active"));
    // The role has changed, the process has not.
    assert_eq!(child_pids(&standby), [standby_process]);
    standby.stop();
}

fn exclusion(machine: &str, when_held: &str) -> String {
    format!(
        "enterpriseConfiguration.mutualExclusionConfiguration {{ on = true, \
         machineName = {machine}, updateInterval = 500, waitInterval = 60000, \
         whenHeld = {when_held} }}"
    )
}

/// Timeout for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(90);
