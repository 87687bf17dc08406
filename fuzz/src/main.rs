//! The libFuzzer entry point. `FUZZ_TARGET` selects the target, so that only one binary is linked.
//! If `FUZZ_CORPUS` names a directory, the target's generated seeds are first written to it.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fs};

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = env::var("FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.expect("FUZZ_TARGET must be the name of a file in fuzz/src/targets, without .rs")
});

fn write_seeds() {
    let Some(corpus) = env::var_os("FUZZ_CORPUS") else {
        return;
    };
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        let path = Path::new(&corpus).join(format!("generated-{number}"));
        fs::write(path, seed).expect("FUZZ_CORPUS must be a writable directory");
    }
}

fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
