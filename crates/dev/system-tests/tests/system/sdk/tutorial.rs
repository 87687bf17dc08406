//! Runs the shell commands of the guide's first page.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::{TestDir, create_log};

/// `timeout` ends the shell and all nodes that it has started, whatever happened.
const TIMEOUT_SECONDS: &str = "120";

/// The page's commands, with ports that are free on this machine.
fn commands() -> String {
    let page =
        Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/tutorials/first-network.md"));
    let page = fs::read_to_string(page).unwrap();
    let blocks = page.split("```sh\n").skip(1);
    let commands: String = blocks.map(|block| block.split("```").next().unwrap()).collect();
    // Make the default port explicit, so that it is replaced with the others.
    let commands = commands.replace("quorate shell '", "quorate shell --port 10003 '");
    let mut ports = BTreeMap::new();
    let words = commands.split_inclusive(|letter: char| !letter.is_ascii_digit());
    words
        .map(|word| {
            let number = word.trim_end_matches(|letter: char| !letter.is_ascii_digit());
            if number.len() != 5 {
                return word.to_owned();
            }
            let port = ports.entry(number).or_insert_with(free_port);
            word.replace(number, &port.to_string())
        })
        .collect()
}

#[test]
fn network_guide_commands_work() {
    let dir = TestDir::new().unwrap();
    let program = Path::new(crate::binary()).parent().unwrap();
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
    let script = format!("set -eu\ntrap 'kill $(jobs -p); wait' EXIT\n{}", commands());
    let log = dir.path().join("shell.log");
    let output = create_log(&log).unwrap();
    let status = Command::new("timeout")
        .args([TIMEOUT_SECONDS, "bash", "-c", &script])
        .env("PATH", path)
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .stdout(output.try_clone().unwrap())
        .stderr(output)
        .status()
        .unwrap();
    let transcript = fs::read_to_string(log).unwrap();
    assert!(status.success(), "{status}: {transcript}");
    for seen in [
        "amount: 30.25 GBP\n",
        "\"reattached\":false",
        "\"result\":{\"amount\":\"9.75 GBP\"",
        "amount: 60.00 GBP\n",
    ] {
        assert!(transcript.contains(seen), "no {seen} in {transcript}");
    }
}
