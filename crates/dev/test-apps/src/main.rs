//! Builds the applications in the given workspace directories, and prints the packages' paths.
//!
//! `scripts/test` runs this before the tests, so that no test waits for the compiler.

#![allow(clippy::print_stdout)]

use quorate_test_apps::{TestApp, guests_dir};

fn main() {
    for directory in std::env::args().skip(1) {
        let path = TestApp::new(&directory).write_to(guests_dir().join("packages"));
        println!("{}", path.display());
    }
}
