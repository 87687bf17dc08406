//! Executes `docs/tutorials/write-an-app.md`.

use quorate_testkit::assert_contains;

use super::Terminal;

const PAGE: &str = include_str!("../../../../../../docs/tutorials/write-an-app.md");
const SEPARATOR: &str = "END-OF-BLOCK";

#[test]
#[ignore = "full tier: compiles an application twice"]
fn new_app_is_notarised_and_upgraded_while_flows_run() {
    let terminal = Terminal::new();
    let blocks = PAGE.split("```sh\n").skip(1);
    let mut blocks = Vec::from_iter(blocks.map(|block| block.split("```").next().unwrap()));
    assert!(blocks[0].starts_with("quorate app new"));
    assert!(blocks[0].replace("\\\n", "").lines().count() <= 5);
    assert!(!blocks[0].contains([';', '&', '|']));
    let cleanup = blocks.pop().unwrap();
    blocks.extend(["quorate shell -a localhost:10007 'run vaultQuery contractStateType: promise.Promise.State'\n", cleanup]);

    let script = blocks
        .join(&format!("echo {SEPARATOR}\n"))
        .replace("localhost:10007", &terminal.rpc_address(1))
        .replace("localhost:10011", &terminal.rpc_address(2));
    let transcript = terminal.run(&script);
    let outputs = Vec::from_iter(transcript.split(SEPARATOR));
    let [first, vault, _stop_notary, _build, _start, install, old, new, last_vault, _] =
        outputs[..]
    else {
        panic!("the page has other code blocks than this test expects");
    };
    assert_contains(first, "message: Promise recorded");
    assert_contains(vault, "dinner on Friday");

    assert_contains(install, "PartyA: installed\n");
    assert_contains(install, "PartyB: installed\n");
    // The flow is unfinished after the upgrade.
    assert_contains(install, "promise.Make");
    assert_contains(old, "message: Promise recorded");
    assert_contains(new, "message: Promise notarised");
    for text in ["dinner on Friday", "lunch on Monday", "tea on Sunday"] {
        assert_eq!(last_vault.matches(text).count(), 1, "{text}");
    }
    let code = |version| {
        terminal.package(&format!("promise/dist/promise-{version}.qapp")).contract_code().unwrap()
    };
    assert_eq!(code(1), code(2));
}

#[test]
#[ignore = "full tier: compiles an application"]
fn bond_is_delivered_against_payment_while_the_regulator_is_offline() {
    const PAGE: &str = include_str!("../../../../../../docs/tutorials/delivery-against-payment.md");
    let blocks = |language: &str| {
        let start = format!("```{language}\n");
        Vec::from_iter(PAGE.split(&start).skip(1).map(|it| it.split("```").next().unwrap()))
    };
    let source = blocks("rust").join("\n");
    assert!(source.lines().count() <= 150, "{} lines", source.lines().count());
    let steps = blocks("sh");
    let terminal = Terminal::new();
    terminal.run(steps[0]);
    std::fs::write(terminal.path("bonds/src/lib.rs"), source).unwrap();
    let mut script = format!("cd bonds\n{}", steps[1..].join(&format!("echo {SEPARATOR}\n")));
    for (node, port) in (0..).zip([10003, 10007, 10011]) {
        script = script.replace(&format!("localhost:{port}"), &terminal.rpc_address(node));
    }
    let transcript = terminal.run(&script);
    let outputs = Vec::from_iter(transcript.split(SEPARATOR));
    let [.., balances, regulator, _stop] = outputs[..] else {
        panic!("the page lacks code blocks")
    };
    let totals = balances.lines().filter_map(|line| line.trim().strip_prefix("total: "));
    let totals = Vec::from_iter(totals.map(|it| it.trim_matches(['"', '\''])));
    assert_eq!(totals, ["400.00", "4"], "{balances}");
    assert_contains(regulator, "4 GILT");
}
