//! Checks the claims about test tiers: the table of guarantees in CONTRIBUTING.md, the reasons of
//! ignored tests, and the test names in nextest's configuration.

use std::fs;

use regex::Regex;

use crate::documentation::text_files;
use crate::workspace_root;

/// The start of the path of every test that starts `quorate` processes.
const SYSTEM_TESTS: &str = "crates::dev::system-tests::";
const TABLE_HEADER: &str = "| guarantee | default-tier tests |\n|---|---|\n";
const FULL_TIER: &str = "full tier: ";

/// A test function in the sources.
struct Test {
    /// The directories, the file and the function, joined with `::`. Inline modules are left out.
    path: String,
    /// The reason, if the test is ignored.
    reason: Option<String>,
}

/// Reads the tests from the sources, so that the checks need not compile them.
fn all_tests() -> Vec<Test> {
    let root = workspace_root();
    let function = r"(?m)((?:^ *(?:#\[|//).*\n)+) *(?:pub )?(?:async )?fn (\$?[[:word:]]+)";
    let function = Regex::new(function).unwrap();
    let test_attribute = Regex::new(r"(?m)^ *#\[([[:word:]]+::)?test(?-u:\b)").unwrap();
    let ignore_attribute = Regex::new(r#"(?m)^ *#\[ignore(?-u:\b)(?: = "(.*)"\])?"#).unwrap();
    let table_row = Regex::new(r"(?m)^    ([[:word:]]+):$").unwrap();

    let mut tests = Vec::new();
    for (file, text) in text_files(&root) {
        let file = file.strip_prefix(&root).unwrap().display().to_string();
        let Some(stem) = file.strip_suffix(".rs") else {
            continue;
        };
        let module = stem.trim_end_matches("/mod").trim_end_matches("/main").replace('/', "::");
        let mut ignored = 0;
        for captures in function.captures_iter(&text) {
            let reason = ignore_attribute
                .captures(&captures[1])
                .map(|ignore| ignore.get(1).map_or("", |reason| reason.as_str()).to_owned());
            ignored += usize::from(reason.is_some());
            if reason.is_some() || test_attribute.is_match(&captures[1]) {
                tests.push(Test { path: format!("{module}::{}", &captures[2]), reason });
            }
        }
        // The rows of a `table!` become tests that are ignored like the macro's function `$name`.
        if let Some((_, rows)) = text.split_once("\ntable! {\n") {
            let template = tests.iter().find(|test| test.path == format!("{module}::$name"));
            let reason = template.and_then(|test| test.reason.clone());
            let paths = table_row.captures_iter(rows).map(|row| format!("{module}::{}", &row[1]));
            tests.extend(paths.map(|path| Test { path, reason: reason.clone() }));
        }
        let attributes = ignore_attribute.find_iter(&text).count();
        assert_eq!(ignored, attributes, "{file}: put `#[ignore]` on the line before its function");
    }
    tests
}

/// Returns the pieces of `text` that are between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns why `name` is not a default-tier test whose path starts with `prefix`, if it is not.
fn check_reference(tests: &[Test], prefix: &str, name: &str) -> Option<String> {
    let suffix = format!("::{name}");
    let is_named = |test: &&Test| test.path.starts_with(prefix) && test.path.ends_with(&suffix);
    let named = Vec::from_iter(tests.iter().filter(is_named));
    if named.is_empty() {
        Some(format!("no test matches {prefix}*{suffix}"))
    } else {
        let ignored = named.iter().find(|test| test.reason.is_some());
        ignored.map(|test| format!("{} is ignored", test.path))
    }
}

#[test]
fn every_guarantee_has_process_tests_in_the_default_tier() {
    let tests = all_tests();
    let page = fs::read_to_string(workspace_root().join("CONTRIBUTING.md")).unwrap();
    let (_, table) = page.split_once(TABLE_HEADER).expect("CONTRIBUTING.md has the table");
    let rows = Vec::from_iter(table.lines().take_while(|line| line.starts_with('|')));
    assert!(!rows.is_empty(), "the table of guarantees has no rows");

    let mut faults = Vec::new();
    for row in rows {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let guarantee = cells[1];
        let names = Vec::from_iter(quoted(cells[2]));
        if names.is_empty() {
            faults.push(format!("{guarantee}: the row names no test"));
        }
        let wrong = names.iter().filter_map(|name| check_reference(&tests, SYSTEM_TESTS, name));
        faults.extend(wrong.map(|fault| format!("{guarantee}: {fault}")));
    }
    assert!(faults.is_empty(), "in the table in CONTRIBUTING.md:\n{}", faults.join("\n"));
}

#[test]
fn ignore_reasons_refer_only_to_default_tier_tests() {
    let tests = all_tests();
    let coverage_claim =
        r"(?-u:\b)(variants?|cover[[:word:]]*|tests?|default tier|same|also|like)(?-u:\b)";
    let coverage_claim = Regex::new(coverage_claim).unwrap();
    let identifier = Regex::new("[a-z]+(_|::)[a-z]").unwrap();

    let mut faults = Vec::new();
    for test in &tests {
        let Some(reason) = test.reason.as_ref().and_then(|it| it.strip_prefix(FULL_TIER)) else {
            continue;
        };
        let mut report = |fault: &str| faults.push(format!("{}: {fault}", test.path));
        let prose = String::from_iter(reason.split('`').step_by(2));
        if identifier.is_match(&prose) {
            report("put the name of a test in backticks");
        }
        if coverage_claim.is_match(&prose) && quoted(reason).next().is_none() {
            report("name the default-tier test that the reason refers to, in backticks");
        }
        for fault in quoted(reason).filter_map(|name| check_reference(&tests, "", name)) {
            report(&fault);
        }
    }
    assert!(faults.is_empty(), "wrong reasons in `#[ignore]`:\n{}", faults.join("\n"));
}

/// The full tier selects ignored tests by name, so the name and the reason must agree.
#[test]
fn ignored_tests_are_in_the_full_tier_unless_they_check_nothing() {
    let outside_tiers = Regex::new(r"::(replay_seed|measure_[[:word:]]+|child_process)$").unwrap();
    for Test { path, reason } in all_tests() {
        let is_full_tier = reason.as_ref().is_some_and(|reason| reason.starts_with(FULL_TIER));
        if outside_tiers.is_match(&path) {
            assert!(!is_full_tier, "{path}: the full tier skips tests with this name");
        } else {
            assert!(reason.is_none() || is_full_tier, "{path}: start the reason with {FULL_TIER}");
        }
    }
}

/// nextest accepts a filter that matches nothing, so a renamed test would silently lose its timeout
/// or its group.
#[test]
fn nextest_filters_name_existing_tests() {
    let tests = all_tests();
    let settings = fs::read_to_string(workspace_root().join(".config/nextest.toml")).unwrap();
    let filter = Regex::new(r"test\(/(.*?)/\)").unwrap();
    let name = Regex::new(r"[[:word:]]{2,}(::[[:word:]]+)*").unwrap();
    for captures in filter.captures_iter(&settings) {
        for name in name.find_iter(&captures[1]).map(|name| name.as_str()) {
            let exists = tests.iter().any(|test| test.path.contains(name));
            assert!(exists, "no test matches `{name}` in .config/nextest.toml");
        }
    }
}
