//! Replays every seed. A seed that its decoder no longer accepts would leave the fuzzer stuck at the
//! first check, so this test fails when a format changes and its seeds do not.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, panic};

use quorate_fuzz::{TARGETS, Target, scratch_directory};

/// The start of the name of a seed that the decoder must reject.
const INVALID: &str = "invalid-";

/// Returns the names in a directory of this package. A missing directory is empty.
fn list(directory: &str) -> BTreeSet<String> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(directory));
    let entries = entries.into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Returns the name and content of each seed.
fn seeds(target: &Target) -> Vec<(String, Vec<u8>)> {
    let directory = format!("seeds/{}", target.name);
    let committed = list(&directory).into_iter().map(|name| {
        let content = fs::read(format!("{}/{directory}/{name}", env!("CARGO_MANIFEST_DIR")));
        (name, content.unwrap())
    });
    let generated = (target.seeds)().into_iter().enumerate();
    committed.chain(generated.map(|(number, seed)| (format!("generated-{number}"), seed))).collect()
}

/// Returns a line for each problem with the target's seeds.
fn replay(target: &Target) -> Vec<String> {
    let Ok(seeds) = panic::catch_unwind(|| seeds(target)) else {
        return vec![format!("{}: cannot generate the seeds", target.name)];
    };
    let mut problems = Vec::new();
    if seeds.iter().all(|(name, _)| name.starts_with(INVALID)) {
        problems.push(format!("{}: there is no valid seed", target.name));
    }
    for (name, seed) in seeds {
        let result = panic::catch_unwind(|| (target.run)(&seed));
        let problem = match (result, name.starts_with(INVALID)) {
            (Err(_), _) => "the target panicked",
            (Ok(None), false) => "the decoder rejected it; update it to the current format",
            (Ok(Some(())), true) => "the decoder accepted it",
            _ => continue,
        };
        problems.push(format!("{}/{name}: {problem}", target.name));
    }
    problems
}

#[test]
fn decoders_accept_exactly_the_valid_seeds() {
    let problems = Vec::from_iter(TARGETS.iter().flat_map(replay));
    fs::remove_dir_all(scratch_directory()).unwrap();
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

/// `scripts/fuzz` takes the names of the targets from the files.
#[test]
fn files_match_the_list_of_targets() {
    let names = BTreeSet::from_iter(TARGETS.iter().map(|target| target.name));
    let files = list("src/targets");
    let modules = files.iter().filter_map(|file| file.strip_suffix(".rs"));
    assert_eq!(BTreeSet::from_iter(modules), names);
    for directory in list("seeds") {
        assert!(names.contains(directory.as_str()), "seeds/{directory} has no target");
    }
    for name in names {
        let row = format!("| `{name}` |");
        assert!(include_str!("../README.md").contains(&row), "add {name} to README.md");
    }
}
