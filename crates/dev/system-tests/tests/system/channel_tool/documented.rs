//! Checks that the commands and options shown in the guides exist.

use std::fs;
use std::path::Path;

use crate::channel_tool::quorate;

/// Extracts the commands from a page's code blocks, joining continuation lines.
fn commands(page: &str) -> Vec<String> {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs")).join(page);
    let text = fs::read_to_string(path).unwrap();
    let mut shell = Vec::new();
    let mut commands = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(code) = line.strip_prefix("    ") else {
            continue;
        };
        let code = code.trim_start();
        let code = code.strip_prefix("$ ").unwrap_or(code);
        if let Some((name, value)) = code.split_once("=\"") {
            shell.push((format!("${name}"), value.trim_end_matches('"').to_owned()));
            continue;
        }
        let mut command = code.to_owned();
        while let Some(prefix) = command.strip_suffix('\\') {
            command = format!("{prefix} {}", lines.next().unwrap().trim());
        }
        if command.starts_with("quorate ") {
            for (name, value) in &shell {
                command = command.replace(name, value);
            }
            commands.push(command);
        }
    }
    commands
}

/// Splits a command line into arguments, keeping quoted text together.
fn words(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (index, part) in command.split('"').enumerate() {
        if index % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

#[test]
fn documented_commands_parse() {
    let dir = tempfile::tempdir().unwrap();
    for (page, least) in [
        ("tutorials/ordering-service.md", 6),
        ("how-to/reconfigure-a-channel.md", 9),
        ("how-to/change-consenters.md", 4),
        ("how-to/orderer-certificates.md", 2),
        ("how-to/operate-an-orderer.md", 2),
        ("how-to/back-up-an-orderer.md", 3),
        ("how-to/prune-an-orderer.md", 1),
    ] {
        let commands = commands(page);
        assert!(commands.len() >= least, "{page}: {commands:?}");
        for command in commands {
            let words = words(&command);
            // Replace an ellipsis after an option with a value, and drop any other ellipsis.
            let mut words: Vec<&str> = words[1..].iter().map(String::as_str).collect();
            for at in (0..words.len()).rev() {
                if words[at] == "\u{2026}" {
                    if words[at - 1].starts_with('-') {
                        words[at] = "1";
                    } else {
                        words.remove(at);
                    }
                }
            }
            words.push("--help");
            let outcome = quorate(dir.path(), &words, &[]);
            assert!(
                outcome.code == 0 && outcome.text().contains("Usage: quorate"),
                "{page}: {command}: {}",
                outcome.err
            );
        }
    }
    // Control case: an unknown option is detected.
    let wrong = ["channel", "set", "--batch-time", "1s", "--help"];
    assert_ne!(quorate(dir.path(), &wrong, &[]).code, 0);
}
