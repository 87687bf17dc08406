//! Checks the repository's text: vocabulary, Markdown links and the book's table of contents.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Parser, Tag, TagEnd};
use regex::Regex;

use crate::workspace_root;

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

/// Returns the path and contents of every UTF-8 file below `dir`.
pub(crate) fn text_files(dir: &Path) -> Vec<(PathBuf, String)> {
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

/// Returns the file and the anchor, if any, of each relative link on a page.
fn link_targets(page: &Path, text: &str) -> Vec<(PathBuf, Option<String>)> {
    let mut targets = Vec::new();
    for event in Parser::new(text) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
            && !dest_url.contains(':')
        {
            let mut parts = dest_url.split('#');
            let file = match parts.next().unwrap() {
                "" => page.to_owned(),
                file => page.parent().unwrap().join(file),
            };
            targets.push((file, parts.next().map(str::to_owned)));
        }
    }
    targets
}

/// Returns the anchors that mdBook and GitHub generate for the headings of a page.
pub(crate) fn anchors(text: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut heading = String::new();
    for event in Parser::new(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(words) | Event::Code(words) => heading.push_str(&words),
            Event::End(TagEnd::Heading(_)) => {
                let mut anchor = heading.to_lowercase().replace(' ', "-");
                anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
                anchors.push(anchor);
            }
            _ => {}
        }
    }
    anchors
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
    let root = workspace_root();
    let table = fs::read_to_string(root.join("scripts/terms.tsv")).unwrap();
    let patterns: Vec<&str> =
        table.lines().filter_map(|line| Some(line.split_once('\t')?.0)).collect();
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
    assert!(found.is_empty(), "use the replacements in scripts/terms.tsv:\n{}", found.join("\n"));
}

#[test]
fn relative_links_resolve() {
    let docs = workspace_root().join("docs");
    let mut broken = Vec::new();
    for (page, text) in markdown_files(&workspace_root()) {
        for (file, anchor) in link_targets(&page, &text) {
            let resolves = match &anchor {
                Some(anchor) => {
                    fs::read_to_string(&file).is_ok_and(|text| anchors(&text).contains(anchor))
                }
                None => file.exists(),
            };
            // The published book contains only `docs/`.
            if !resolves
                || (page.starts_with(&docs) && !file.canonicalize().unwrap().starts_with(&docs))
            {
                broken.push(format!("{}: {} {anchor:?}", page.display(), file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn summary_lists_every_page() {
    let docs = workspace_root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed = link_targets(&summary, &fs::read_to_string(&summary).unwrap());
    for (page, _) in markdown_files(&docs) {
        assert!(
            page == summary || listed.iter().any(|(file, _)| *file == page),
            "{} is not in SUMMARY.md",
            page.display()
        );
    }
}

/// Every Rust block in these pages must be an excerpt of code that is compiled and tested.
#[test]
fn application_guides_quote_tested_code() {
    let root = workspace_root();
    let normalise =
        |code: &str| String::from_iter(code.replace("pub(crate)", "pub").split_whitespace());
    for (page, code) in [
        ("tutorials/app-parts.md", "apps/cash/tests/flows"),
        ("tutorials/iou.md", "examples/iou"),
        ("tutorials/oracle.md", "examples/oracle"),
        ("tutorials/delivery-against-payment.md", "examples/bonds"),
        ("how-to/use-tokens.md", "apps/cash/tests/flows"),
        ("how-to/fresh-keys.md", "apps/cash/tests/flows"),
        ("how-to/app-features.md", "apps/cash/tests/flows"),
        ("how-to/test-an-app.md", "examples"),
    ] {
        let files = text_files(&root.join(code));
        let source = String::from_iter(files.iter().map(|(_, text)| normalise(text)));
        let text = fs::read_to_string(root.join("docs").join(page)).unwrap();
        assert!(text.contains("```rust\n"), "{page} has no Rust blocks");
        for rest in text.split("```rust\n").skip(1) {
            for piece in rest.split_once("```").unwrap().0.split("// …\n") {
                let is_quoted = source.contains(&normalise(piece));
                assert!(is_quoted, "{page} has code that is not in {code}:\n{piece}");
            }
        }
    }
}
