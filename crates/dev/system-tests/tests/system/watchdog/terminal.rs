//! `quorate shell` at a terminal.

use std::fs;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::thread;

use crate::binary;
use crate::watchdog::processes::{BaseDirectory, until};

/// The escape sequence that queries the cursor position, and the terminal's response.
const CURSOR_QUERY: (&[u8], &[u8]) = (b"\x1b[6n", b"\x1b[1;1R");

#[test]
fn shell_saves_history_and_exits_with_terminal() {
    let base =
        BaseDirectory::new("rpcUsers = [{ user = ops, password = secret, permissions = [ALL] }]");
    let node = base.start_node();
    let address = base.rpc_address();

    let history = base.path().join("typed");
    let id = base.path().join("shell.pid");
    // Ignore SIGHUP, as `nohup` does, so that no signal reports the closed terminal.
    let shell = format!(
        "trap '' HUP; echo $$ >{}; exec {} shell --address {address} --user ops --history-file {}",
        id.display(),
        binary(),
        history.display()
    );
    let mut terminal = Command::new("script")
        .args(["--quiet", "--echo=always", "--command", &shell, "/dev/null"])
        .env_remove("QUORATE_RPC_PASSWORD")
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("`script` of util-linux is there");
    let mut keys = terminal.stdin.take().expect("its keyboard");
    let mut screen = terminal.stdout.take().expect("its screen");
    let reader = thread::spawn(move || {
        let mut seen = Vec::new();
        let mut byte = [0];
        let mut line = Some("run currentNodeTime\r");
        while screen.read(&mut byte).is_ok_and(|count| count == 1) {
            seen.extend(byte);
            if seen.ends_with(b"Password of RPC user 'ops': ") {
                keys.write_all(b"secret\r").expect("the terminal is open");
            }
            if seen.ends_with(CURSOR_QUERY.0) {
                // The prompt has appeared.
                let typed = [CURSOR_QUERY.1, line.take().unwrap_or_default().as_bytes()].concat();
                // The test may close the terminal while the shell draws its next prompt.
                if keys.write_all(&typed).is_err() {
                    break;
                }
            }
        }
        String::from_utf8_lossy(&seen).into_owned()
    });

    until("the line is in the history", || {
        let kept = fs::read_to_string(&history).unwrap_or_default();
        kept == "run currentNodeTime\n"
    });
    terminal.kill().expect("the terminal is closed");
    terminal.wait().expect("it ends");
    let seen = reader.join().expect("the reader ends");
    assert!(seen.contains("Connected to O=Solo"), "{seen}");
    assert!(!seen.contains("secret"), "{seen}");
    let id = fs::read_to_string(id).expect("the shell's process id");
    let process = format!("/proc/{}", id.trim());
    until("the shell has ended with its terminal", || !fs::exists(&process).unwrap_or(true));
    drop(node);
}
