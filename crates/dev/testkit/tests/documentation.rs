//! Checks the repository's text: vocabulary, Markdown links and the book's table of contents.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Parser, Tag};
use regex::Regex;

/// Build output, third-party code, and recorded data that cannot be reworded.
const SKIPPED: [&str; 9] = [
    ".git",
    "target",
    "node_modules",
    "fixtures",
    "golden",
    "corpus",
    "Cargo.lock",
    "package-lock.json",
    "terms.tsv",
];

fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    root.canonicalize().unwrap()
}

/// Returns the path and contents of every UTF-8 file below `dir`.
fn text_files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if SKIPPED.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            files.extend(text_files(&entry.path()));
        } else if let Ok(text) = fs::read_to_string(entry.path()) {
            files.push((entry.path(), text));
        }
    }
    files
}

fn markdown_files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut files = text_files(dir);
    files.retain(|(path, _)| path.extension().is_some_and(|extension| extension == "md"));
    files
}

/// Returns the files that the relative links of a page refer to. Anchors are dropped.
fn link_targets(page: &Path, text: &str) -> Vec<PathBuf> {
    let mut targets = Vec::new();
    for event in Parser::new(text) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event {
            let file = dest_url.split('#').next().unwrap();
            if !file.is_empty() && !file.contains(':') {
                targets.push(page.parent().unwrap().join(file));
            }
        }
    }
    targets
}

/// Lowercases `text` and separates the words of camel-case identifiers.
fn split_words(text: &str) -> String {
    let mut words = String::with_capacity(text.len());
    let mut after_lowercase = false;
    for character in text.chars() {
        if after_lowercase && character.is_ascii_uppercase() {
            words.push(' ');
        }
        after_lowercase = character.is_ascii_lowercase();
        words.push(character.to_ascii_lowercase());
    }
    words
}

#[test]
fn files_use_standard_terms() {
    let root = root();
    let table = fs::read_to_string(root.join("scripts/terms.tsv")).unwrap();
    let patterns: Vec<&str> = table
        .lines()
        .filter_map(|line| Some(line.split_once('\t')?.0))
        .collect();
    let listed = Regex::new(&format!("(?:^|[^a-z])({})(?:$|[^a-z])", patterns.join("|"))).unwrap();

    let mut found = Vec::new();
    for (path, text) in text_files(&root) {
        let name = path.strip_prefix(&root).unwrap().display().to_string();
        // Line 0 is the file's name.
        for (number, line) in split_words(&format!("{name}\n{text}")).lines().enumerate() {
            if let Some(captures) = listed.captures(line)
                && !line.contains("terms: allow")
            {
                found.push(format!("{name}:{number}: {}", &captures[1]));
            }
        }
    }
    assert!(
        found.is_empty(),
        "use the replacements in scripts/terms.tsv:\n{}",
        found.join("\n")
    );
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for (page, text) in markdown_files(&root()) {
        for target in link_targets(&page, &text) {
            if !target.exists() {
                broken.push(format!("{}: {}", page.display(), target.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn summary_lists_every_page() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed = link_targets(&summary, &fs::read_to_string(&summary).unwrap());
    for (page, _) in markdown_files(&docs) {
        assert!(
            page == summary || listed.contains(&page),
            "{} is not in SUMMARY.md",
            page.display()
        );
    }
}
