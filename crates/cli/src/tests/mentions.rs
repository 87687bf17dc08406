//! Checks that the documents, deployment files and messages name only existing commands and options.

use std::fs;
use std::path::Path;

use clap::Command;

use super::{parser, repository};
use crate::spellings::{self, Translation, has_long, value_follows};

const CHECKED: [&str; 7] =
    ["docs", "README.md", "SECURITY.md", "deploy", "crates", "apps", "examples"];

/// Decision records are history, and the two source files contain wrong commands on purpose.
const SKIPPED: [&str; 5] = ["decisions", "target", "node_modules", "spellings.rs", "mentions.rs"];

const MAY_USE_FOREIGN_SPELLINGS: [&str; 2] = ["coming-from-corda.md", "migrate-from-fabric.md"];

/// Joins continued lines and the lines of comments.
fn unwrap_lines(text: &str, is_rust: bool) -> String {
    let mut joined = String::new();
    for line in text.lines().map(str::trim) {
        let comment = line.strip_prefix("//").filter(|_| is_rust);
        let line = comment.map_or(line, |it| it.trim_start_matches(['/', '!', ' ']));
        match line.strip_suffix('\\') {
            Some(start) => joined.push_str(start),
            None => joined.extend([line, "\n"]),
        }
    }
    joined
}

/// Returns the text after `quorate` of each command in `text`.
fn commands<'a>(parser: &Command, text: &'a str, is_rust: bool) -> Vec<&'a str> {
    let mut found = Vec::new();
    for (start, name) in text.match_indices("quorate") {
        let before = &text[..start];
        let Some(after) = text[start + name.len()..].strip_prefix([' ', '\n']) else { continue };
        if before.ends_with('`') {
            found.extend(after.split('`').next());
            continue;
        }
        // Elsewhere, the word may also be the name of a user, a package or a directory.
        let is_word = before.ends_with([' ', '\n', '"', '(', '>']) || before.ends_with("bin/");
        let is_command = match is_rust {
            true => before.ends_with(": ") || before.ends_with("<code>"),
            false => is_word && text[start + name.len()..].starts_with(' '),
        };
        let line = after.split(['\n', '`', '<', '\\']).next().unwrap_or_default();
        let first = line.split(' ').next().unwrap_or_default();
        let follows_prompt = before.ends_with("\n$ ");
        if is_command && (follows_prompt || parser.find_subcommand(first).is_some()) {
            found.push(line);
        }
    }
    found
}

/// Returns the first word that is not a subcommand or a long option, although it must be one.
fn unknown_word<'a>(mut command: &Command, line: &'a str) -> Option<&'a str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let mut words = line.split_whitespace().map(|word| word.trim_start_matches('['));
    while let Some(word) = words.next() {
        let is_companion = command.is_disable_help_flag_set();
        if is_companion || ["--", "|", "||", "&&", "#"].contains(&word) {
            break;
        }
        let bare = word.trim_end_matches(['.', ',', ';', ':', ')', ']', '"', '\'']);
        if let Some(option) = word.strip_prefix("--") {
            let long = option.split(|c| !is_name(c)).next().unwrap_or_default();
            if !command.get_arguments().any(|it| has_long(it, long)) {
                return Some(word);
            }
        }
        if word.starts_with('-') {
            if value_follows(command, word) {
                words.next();
            }
        } else if let Some(subcommand) = command.find_subcommand(bare) {
            command = subcommand;
        } else if command.has_subcommands() {
            // Anything else is a placeholder.
            let is_literal = bare.chars().all(|c| c.is_ascii_lowercase() || c == '-');
            return (is_literal && !bare.is_empty()).then_some(word);
        } else if command.get_name() == "shell" {
            break;
        }
        if word.ends_with([';', ')']) {
            break;
        }
    }
    None
}

fn check(parser: &Command, path: &Path, problems: &mut Vec<String>) {
    let name = path.file_name().unwrap().to_str().unwrap();
    if SKIPPED.contains(&name) {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            check(parser, &entry.unwrap().path(), problems);
        }
        return;
    }
    // Binary files mention no commands.
    let Ok(text) = fs::read_to_string(path) else { return };
    let is_rust = path.extension().is_some_and(|it| it == "rs");
    if !text.contains("quorate") {
        return;
    }
    for line in commands(parser, &unwrap_lines(&text, is_rust), is_rust) {
        let Some(word) = unknown_word(parser, line) else { continue };
        let words =
            Vec::from_iter(["quorate"].into_iter().chain(line.split_whitespace()).map(Into::into));
        let is_foreign = spellings::translate(parser, words.clone()) != Translation::Run(words);
        if !(is_foreign && MAY_USE_FOREIGN_SPELLINGS.contains(&name)) {
            let file = path.strip_prefix(repository()).unwrap().display();
            problems.push(format!("{file}: unknown `{word}` in `quorate {line}`"));
        }
    }
}

#[test]
fn mentioned_commands_and_options_exist() {
    let parser = parser();
    let mut problems = Vec::new();
    for path in CHECKED {
        check(&parser, &repository().join(path), &mut problems);
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn wrong_mentions_are_found() {
    let parser = parser();
    for (text, is_rust, expected) in [
        ("run `quorate node \\\n    initial-registration`", true, Some("initial-registration")),
        ("/// `quorate keys\n/// renew --identity`", true, Some("--identity")),
        ("\n    quorate node -b A recover \\\n --fetch", false, Some("--fetch")),
        ("\n$ quorate crypto generate", false, Some("crypto")),
        ("\nquorate node -b A status --json | jq --raw-output", false, None),
        ("chown quorate files", false, None),
    ] {
        let text = unwrap_lines(text, is_rust);
        let found = commands(&parser, &text, is_rust);
        assert_eq!(found.iter().find_map(|line| unknown_word(&parser, line)), expected, "{text}");
    }
}
