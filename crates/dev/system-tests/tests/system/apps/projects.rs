//! `quorate app new` and `build`.

use std::fs;

use quorate_flow::App as _;
use quorate_testkit::assert_contains;

use super::Terminal;

#[test]
fn new_project_resolves_to_the_pinned_dependencies() {
    let terminal = Terminal::new();
    terminal.run("quorate app new loans; cd loans; cargo tree --target wasm32-unknown-unknown -e normal; cargo fmt --check");
    assert_contains(&terminal.read("loans/src/flows.rs"), "\"loans.Make\"");
    let lock = terminal.read("loans/Cargo.lock");
    assert!(!lock.contains("rusqlite"));
    for line in lock.lines().filter(|line| line.starts_with("checksum")) {
        assert!(include_str!("../../../../../../Cargo.lock").contains(line), "{line}");
    }
    terminal.fails_with("quorate app new loans", "exists");
    terminal.fails_with("quorate app new my-loans", "lower-case letters and digits");
}

#[test]
fn update_gives_an_old_project_the_sdk_of_a_new_one() {
    let terminal = Terminal::new();
    terminal.run(
        r#"quorate app new new/loans; quorate app new new/loans/vendor/bonds
        echo 'other = "=0.0.1"' >> new/loans/Cargo.toml
        cp -r new old; cd old/loans
        sed -i '/^quorate-/s/"=.*"/"=0.0.1"/' Cargo.toml vendor/bonds/Cargo.toml
        touch sdk/crates/node/flow/src/obsolete.rs; rm sdk/LICENSE
        quorate app update
        diff -r . ../../new/loans"#,
    );
    terminal.fails_with("mkdir sdk; quorate app update", "is not a project");
    assert!(terminal.path("sdk").exists());
}

#[test]
fn build_explains_missing_prerequisites() {
    let terminal = Terminal::new();
    terminal.fails_with("quorate app build", "has no Cargo.toml");
    terminal.run("quorate app new loans; mkdir bin; ln -s $(command -v quorate) bin/");
    terminal.fails_with("PATH=$PWD/bin quorate app build loans", "install Rust");
    // The real compiler with an empty system root has no targets.
    terminal.run(r#"printf '#!/bin/sh\nexec %s --sysroot /none "$@"' $(command -v rustc) > bin/rustc; chmod +x bin/rustc"#);
    terminal.fails_with(
        "PATH=$PWD/bin quorate app build loans",
        "rustup target add wasm32-unknown-unknown",
    );
}

#[test]
#[ignore = "full tier: compiles the SDK natively"]
fn tests_of_new_project_pass() {
    let terminal = Terminal::new();
    let test = "CARGO_PROFILE_DEV_DEBUG=false cargo test";
    let output = terminal.run(&format!("quorate app new tested; cd tested; {test}"));
    assert_contains(&output, "2 passed");
    assert!(!output.contains("warning"));

    let packaged = terminal.run(&format!(
        r#"cd tested; quorate app build
        sed -i 's|Arc::new(Application)|quorate_app_test::load_package("dist/tested-1.qapp")|' src/tests.rs
        grep load_package src/tests.rs
        {test}"#
    ));
    assert_contains(&packaged, "2 passed");
    assert!(!packaged.contains("SystemTime"), "{packaged}");
}

#[test]
#[ignore = "full tier: compiles an application and all its dependencies twice"]
fn app_that_depends_on_another_builds_reproducibly() {
    let terminal = Terminal::new();
    terminal.run(
        r#"quorate app new outer
        quorate app new outer/vendor/inner
        cd outer
        cargo add --path vendor/inner
        sed -i 's/MAKE: &str = .*/MAKE: \&str = <inner_app::contract::Promise as ContractState>::TYPE;/' src/contract.rs
        quorate app build
        cd ..
        mkdir -p other/home
        cp -r outer other/copy
        rm -r other/copy/dist
        cargo_home=${CARGO_HOME:-~/.cargo}
        ln -s "$cargo_home"/{registry,config.toml} other/home/
        unset CARGO_TARGET_DIR
        CARGO_HOME=$PWD/other/home RUSTFLAGS=-Copt-level=1 quorate app build other/copy
        cmp outer/dist/outer-1.qapp other/copy/dist/outer-1.qapp"#,
    );
    let package = terminal.package("outer/dist/outer-1.qapp");
    assert_eq!(package.contracts().len(), 1);
    let module = String::from_utf8_lossy(package.contract_module().unwrap());
    assert!(module.contains("inner.Promise.State"));
    assert!(!module.contains("Promise recorded"), "peers would receive flow code");
}

#[test]
#[ignore = "full tier: compiles an application several times"]
fn build_lists_the_versions_that_it_upgrades() {
    let terminal = Terminal::new();
    terminal.run("quorate app new cash; cd cash; sed -i 's/cash.Promise/cash.Cash/' src/contract.rs; quorate app build --upgrades cash");
    let first = terminal.package("cash/dist/cash-1.qapp");
    let built_in = quorate_cash::CashApp.contracts();
    let built_in = built_in.iter().find(|it| it.name() == "cash.Cash").unwrap().code();
    assert!(first.contracts()[0].predecessors.contains(&built_in));

    let source = terminal.read("cash/src/lib.rs").replace("u32 = 1", "u32 = 2");
    let upgrade = "quorate app build cash --upgrades cash/dist/cash-1.qapp";
    terminal.fails_with(upgrade, "increase `App::version`");
    fs::write(terminal.path("cash/src/lib.rs"), source).unwrap();
    assert_contains(&terminal.run("quorate app build cash"), "cannot upgrade the states");
    assert!(!terminal.run(upgrade).contains("warning"));
    let second = terminal.package("cash/dist/cash-2.qapp");
    for code in [built_in, first.contract_code().unwrap()] {
        assert!(second.contracts()[0].predecessors.contains(&code));
    }
    assert!(first.signers().eq(second.signers()));
}

#[test]
#[ignore = "full tier: compiles an application several times"]
fn build_reports_floats_in_a_contract_and_the_clock_in_a_flow() {
    let terminal = Terminal::new();
    let (succeeded, output) = terminal.try_run(
        r#"quorate app new rates; cd rates
        sed -i 's/let states = .*/& ContractViolation::require(states as f64 * 1.05 < 9.5, "no")?;/' src/contract.rs
        quorate app build"#,
    );
    assert!(!succeeded);
    assert_contains(&output, "must not use floating-point numbers");
    assert_contains(
        &output,
        "PromiseContract as quorate_ledger::ledger_transaction::Contract>::verify",
    );

    let output = terminal.run(
        r#"cd rates
        sed -i 's/states as f64 . 1.05 < 9.5/states < 9/' src/contract.rs
        sed -i 's/text: self.text/text: format!("{:?}", std::time::SystemTime::now())/' src/flows.rs
        quorate app build"#,
    );
    assert_contains(&output, "use `ctx.now()`");
}
