//! Tests of the trust in contract modules, their transfer, upgrades and retirement.

use std::sync::Arc;
use std::time::Duration;

use quorate_cash::{Cash, CashContract, cash};
use quorate_flow::standard::{UpgradeResult, send_transaction};
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry, SignaturePolicy};
use quorate_identity::SecureHash;
use quorate_ledger::vault::VaultQuery;
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, SignedTransaction,
    StateRef, TimeWindow, Timestamp, TransactionBuilder, TransactionState,
};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_bootstrap::{BootstrapOptions, ProposalOptions};
use quorate_node_config::{Mode, read_contract_policy};
use quorate_rpc::Client;
use quorate_rpc::api::State;
use quorate_runtime::Clock;
use quorate_test_apps::{TestApp, key};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_wasm::Package;
use quorate_wasm::package::declare_contracts;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::instances::stop_instances;
use crate::ledger_recovery::{delete_database, recover, rows};
use crate::world::*;

/// The numbers of the vendors' keys.
const CASH_VENDOR: u8 = 0;
const DEEDS_VENDOR: u8 = 7;

const UPGRADE: &str = "quorate.UpgradeContract";

fn cash_package() -> Package {
    TestApp::new("apps/cash").package()
}

fn deeds() -> TestApp {
    TestApp::new("tests/apps/deeds").signer(key(DEEDS_VENDOR))
}

/// Returns the cash flows with a contract that accepts everything, signed by the vendor of deeds.
fn imitation(genuine: &Package) -> Package {
    let wasm = wat::parse_str(
        r#"(module (import "quorate_v1" "output" (func $output (param i32 i32)))
             (memory (export "memory") 1) (data (i32.const 0) "\01")
             (func (export "quorate_v1_call") (param i32)
               (call $output (i32.const 0) (i32.const 1))))"#,
    );
    let module = declare_contracts(&wasm.unwrap(), "cash", genuine.contracts()).unwrap();
    let flows = genuine.flow_module().unwrap().to_vec();
    Package::new("cash", 1, Some(module), flows, &key(DEEDS_VENDOR)).unwrap()
}

fn code(package: &Package) -> SecureHash {
    package.contract_code().unwrap()
}

fn member(organisation: &'static str) -> NodeSpec {
    let grant = "cordapps.grants.deeds.sign = [cash]";
    node_spec(organisation).with("cordapps.replaceBuiltIn = [cash]").with(grant)
}

fn validating_notary() -> NodeSpec {
    node_spec("Notary").with("notary.validating = true")
}

fn trust(app: &str, vendor: u8) -> String {
    let signer = key(vendor).public().hash();
    format!("trusted.{app}.signers = [\"{signer}\"]\n")
}

impl TestNetwork {
    /// Copies a package to nodes that are stopped.
    pub(crate) fn copy_package(&self, package: &Package, organisations: &[&str]) {
        for organisation in organisations {
            let directory = self.directory(organisation).join("cordapps");
            std::fs::create_dir_all(&directory).unwrap();
            std::fs::write(directory.join(package.file_name()), package.encode()).unwrap();
        }
    }

    /// Overrides keys in the `cordapps` section of a node that is stopped.
    pub(crate) fn set_policy(&self, organisation: &str, policy: &str) {
        let file = self.directory(organisation).join("node.conf");
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, format!("{text}\ncordapps {{\n{policy}\n}}\n")).unwrap();
    }

    async fn set_network_policy(&self, policy: &str, proposal: Option<ProposalOptions>) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, policy).unwrap();
        let contracts = Some(read_contract_policy(file.path()).unwrap());
        self.bootstrap(BootstrapOptions { contracts, proposal, ..BootstrapOptions::default() })
            .await;
    }

    async fn fetched_modules(&self, organisation: &str) -> usize {
        rows(self, organisation, "SELECT 1 FROM contract_modules").await.len()
    }
}

fn now() -> Timestamp {
    Timestamp::from_micros(Clock::system().now_micros())
}

async fn vault(client: &Client) -> Vec<State> {
    let page = client.vault_query(VaultQuery::default()).await.unwrap();
    page.states.into_iter().map(|it| it.state).collect()
}

async fn codes(client: &Client) -> Vec<SecureHash> {
    vault(client).await.iter().map(|it| it.contract.code).collect()
}

async fn wait_for_balance(client: &Client, expected: i64) {
    until("the cash has arrived", async || balance(client).await == expected).await;
}

async fn assert_refused(payer: &Client, payee: &str, reason: &str) {
    assert_contains(&pay(payer, "1", payee).await.unwrap_err(), reason);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_trusted_module_is_fetched() {
    let package = cash_package();
    let specs = vec![member("PartyA"), member("PartyB"), member("PartyC"), validating_notary()];
    let world = TestNetwork::new(specs).await;
    world.copy_package(&package, &["PartyA"]);
    world.set_policy("PartyB", &trust("cash", CASH_VENDOR));
    world.set_policy("PartyC", &(trust("cash", DEEDS_VENDOR) + &trust("deeds", CASH_VENDOR)));
    world.set_policy("Notary", &format!("trusted.cash.codes = [\"{}\"]", code(&package)));
    let nodes = world.start_all(["PartyA", "PartyB", "PartyC", "Notary"]).await;
    let a = nodes[0].client().await;
    let b = nodes[1].client().await;
    issue(&a, "10").await;
    assert_refused(&a, "PartyC", "no signer of its package is trusted").await;
    pay(&a, "3", "PartyB").await.unwrap();
    wait_for_balance(&b, 300).await;
    assert_eq!(codes(&b).await, [code(&package)]);
    stop_all(nodes).await;
    assert_eq!(world.fetched_modules("PartyC").await, 0);
    let store = connect_store(&world.directory("Notary")).await;
    let stored = store.contract_module(&code(&package)).await.unwrap();
    assert!(stored == Some(package.encode_without_flows()));
    store.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts and recovers nodes"]
async fn fetched_module_is_durable_served_onward_and_recovered() {
    let hot_hot = member("PartyC").in_mode(Mode::HotHot);
    let specs = vec![member("PartyA"), member("PartyB"), hot_hot, node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    world.limit_messages(128 * 1024).await;
    world.copy_package(&cash_package(), &["PartyA"]);
    for organisation in ["PartyB", "PartyC"] {
        world.set_policy(organisation, &trust("cash", CASH_VENDOR));
    }
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let payer = a.client().await;
    issue(&payer, "20").await;
    // The backchain is too long for an offer, so it is verified in pages.
    for _ in 0..20 {
        pay(&payer, "20", "PartyA").await.unwrap();
    }
    pay(&payer, "20", "PartyB").await.unwrap();
    wait_for_balance(&b.client().await, 2000).await;
    b.stop().await;
    delete_database(&world, "PartyB");
    let instances: [_; 2] = world.start_instances("PartyC").await;
    let report = recover(&world, "PartyB", RecoveryOptions::default()).await;
    assert!(report.is_complete(), "{report:?}");
    a.stop().await;

    let b = world.start("PartyB").await;
    pay(&b.client().await, "10", "PartyC").await.unwrap();
    b.stop().await;
    // No running peer has the module, so both instances must find it in their database.
    for instance in &instances {
        let client = instance.client().await;
        wait_for_balance(&client, 1000).await;
        pay(&client, "10", "PartyC").await.unwrap();
    }
    world.set_policy("PartyB", &trust("cash", DEEDS_VENDOR));
    let b = world.start("PartyB").await;
    assert_refused(&b.client().await, "PartyB", "is not installed").await;
    stop_instances(instances).await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the deeds application"]
async fn two_packages_swap_atomically_and_an_issuer_approves_the_upgrade() {
    let cash = cash_package();
    let first = deeds().package();
    let second = deeds().version(2).upgrades(&first).package();
    let world =
        TestNetwork::new(vec![member("Seller"), member("Buyer"), validating_notary()]).await;
    let policy = trust("cash", CASH_VENDOR) + &trust("deeds", DEEDS_VENDOR);
    world.set_network_policy(&policy, None).await;
    for package in [&cash, &first] {
        world.copy_package(package, &["Seller", "Buyer"]);
    }
    world.copy_package(&second, &["Buyer"]);
    let [s, b, notary] = world.start_all(["Seller", "Buyer", "Notary"]).await;
    let seller = s.client().await;
    let buyer = b.client().await;
    issue(&buyer, "5").await;
    run_ok(&seller, "deeds.Sell", json!({ "buyer": name("Buyer"), "price": 500 })).await;
    assert_eq!(codes(&seller).await, [code(&cash)]);
    assert_eq!(codes(&buyer).await, [code(&first)]);
    assert_eq!(vault(&seller).await[0].reference.tx, vault(&buyer).await[0].reference.tx);

    // The seller, who issued the deed, trusts the second version but has not installed it.
    let arguments = json!({ "contract": "deeds.Deed" });
    let error = run_err(&buyer, UPGRADE, arguments.clone()).await;
    assert_contains(&error, "only to a version that its operator has installed");
    s.stop().await;
    world.copy_package(&second, &["Seller"]);
    let s = world.start("Seller").await;
    run_ok(&buyer, UPGRADE, arguments).await;
    assert_eq!(codes(&buyer).await, [code(&second)]);
    assert_eq!(vault(&buyer).await[0].content.as_ref().unwrap()["upgrades"], 1);
    stop_all([s, b, notary]).await;
    assert_eq!(world.fetched_modules("Notary").await, 3);
}

/// Offers PartyA a transaction that moves a coin to another contract, without verifying it.
#[derive(Serialize, Deserialize)]
struct Relabel {
    coin: StateRef,
    contract: String,
    code: SecureHash,
    command: String,
}

impl Flow for Relabel {
    const NAME: &'static str = "hostile.Relabel";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let input = ctx.states(vec![self.coin]).await?.remove(0).state;
        let me = ctx.me().owning_key;
        let owner = ctx.party(&name("PartyA")).await?;
        let session = ctx.session_for(&owner.name, "cash.Payment").await?;
        let cash = Cash { owner: owner.owning_key, ..input.read().unwrap() };
        let mut output = TransactionState::new(&cash, self.code, input.notary.clone());
        output.contract.name = self.contract;
        let builder = TransactionBuilder::new(input.notary)
            .add_input(self.coin)
            .add_output(output)
            .add_command(Command::new(self.command, [me.clone()]))
            .time_window(TimeWindow::around(ctx.now().await?, TIMEOUT));
        let wire = builder.build(ctx.entropy().await?).unwrap();
        let signatures = ctx.sign(&wire, vec![me]).await?;
        let transaction = SignedTransaction::new(wire, signatures).unwrap();
        send_transaction(&ctx, &session, &transaction).await
    }
}

/// Verifies a final transaction in which `contract` creates a cash state.
#[derive(Serialize, Deserialize)]
struct ForgeCash {
    contract: String,
    coin: StateRef,
}

impl Flow for ForgeCash {
    const NAME: &'static str = "hostile.ForgeCash";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let mut output = ctx.states(vec![self.coin]).await?.remove(0).state;
        output.contract = ctx.contract(&self.contract).await?;
        let me = ctx.me().owning_key;
        let builder = TransactionBuilder::new(output.notary.clone())
            .add_output(output)
            .add_command(Command::new(self.contract, [me.clone()]));
        let wire = builder.build(ctx.entropy().await?).unwrap();
        let signatures = ctx.sign(&wire, vec![me]).await?;
        let transaction = SignedTransaction::new(wire, signatures).unwrap();
        ctx.verify(&transaction, SignaturePolicy::All).await
    }
}

struct AcceptAll;

impl Contract for AcceptAll {
    fn name(&self) -> &str {
        "hostile.AcceptAll"
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"accepts everything")
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

struct HostileApp;

impl App for HostileApp {
    fn name(&self) -> &str {
        "hostile"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(AcceptAll)]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Relabel>();
        registry.flow::<ForgeCash>();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permissive_contracts_cannot_create_cash_in_a_final_transaction() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let mut apps = world.apps("PartyA");
    let directory = world.directory("PartyA");
    apps.push(Arc::new(HostileApp));
    let node = world.launch("PartyA", &directory, apps).await.unwrap();
    let node = node.wait_until_active().await.unwrap();
    let client = node.client().await;
    let coin = StateRef::new(issue(&client, "5").await, 0);
    for contract in ["quorate.Probe", AcceptAll.name()] {
        let arguments = json!({ "coin": coin, "contract": contract });
        let error = run_err(&client, ForgeCash::NAME, arguments).await;
        assert_contains(&error, "of another application");
    }
    stop_all([node, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the deeds application"]
async fn imitation_cannot_spend_create_or_pass_for_genuine_states() {
    let genuine = cash_package();
    let deeds = deeds().package();
    let fake = imitation(&genuine);
    let specs = vec![member("PartyA"), member("Mallory"), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let policy = trust("cash", CASH_VENDOR) + &trust("deeds", DEEDS_VENDOR);
    world.set_network_policy(&policy, None).await;
    // Without the grant, the sandbox would refuse a relabelled coin before the verifier does.
    world.set_policy("PartyA", "grants.cash.sign = [deeds]");
    world.copy_package(&genuine, &["PartyA"]);
    world.copy_package(&fake, &["Mallory"]);
    world.copy_package(&deeds, &["PartyA", "Mallory"]);
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let mut apps = world.apps("Mallory");
    let directory = world.directory("Mallory");
    apps.push(Arc::new(HostileApp));
    let m = world.launch("Mallory", &directory, apps).await.unwrap();
    let m = m.wait_until_active().await.unwrap();
    let victim = a.client().await;
    let mallory = m.client().await;

    let untrusted = "no signer of its package is trusted for the application 'cash'";
    let fake_coin = StateRef::new(issue(&mallory, "5").await, 0);
    assert_refused(&mallory, "PartyA", untrusted).await;
    let sale = json!({ "buyer": name("Mallory"), "price": 500 });
    assert_contains(&run_err(&victim, "deeds.Sell", sale).await, untrusted);

    issue(&victim, "5").await;
    let real_coin = StateRef::new(pay(&victim, "5", "Mallory").await.unwrap(), 0);
    wait_for_balance(&mallory, 1000).await;
    let relabel = async |coin, contract: &str, package, command: &str| {
        let contract = contract.to_owned();
        let command = command.to_owned();
        let flow = Relabel { coin, contract, code: code(package), command };
        run(&mallory, Relabel::NAME, json!(flow)).await
    };
    let name = Cash::CONTRACT;
    let upgrade = Command::CONTRACT_UPGRADE;
    for (coin, contract, package, reason) in [
        (real_coin, name, &fake, untrusted),
        (fake_coin, name, &genuine, untrusted),
        (real_coin, name, &deeds, "package does not contain it"),
        (real_coin, "deeds.Deed", &deeds, "of another application"),
    ] {
        assert_contains(&relabel(coin, contract, package, cash::MOVE).await.unwrap_err(), reason);
    }
    a.stop().await;
    assert_eq!(world.fetched_modules("PartyA").await, 0);

    // Even a node that trusts the imitation keeps its states apart from the genuine ones.
    world.set_policy("PartyA", &trust("cash", DEEDS_VENDOR));
    let a = world.start("PartyA").await;
    for (coin, package, command, reason) in [
        (real_coin, &fake, cash::MOVE, "must keep the code"),
        (fake_coin, &genuine, cash::MOVE, "must keep the code"),
        (fake_coin, &genuine, upgrade, "does not upgrade from"),
    ] {
        assert_contains(&relabel(coin, name, package, command).await.unwrap_err(), reason);
    }
    assert_eq!(codes(&a.client().await).await, [code(&deeds)]);
    relabel(real_coin, name, &genuine, cash::MOVE).await.unwrap();
    stop_all([a, m, notary]).await;
}

/// Starts PartyA and PartyB with the cash package, and a notary. PartyA has built-in coins of the
/// given amounts.
async fn start_with_old_coins(world: &TestNetwork, amounts: &[&str]) -> [ActiveNode; 3] {
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    for amount in amounts {
        issue(&client, amount).await;
    }
    a.stop().await;
    world.copy_package(&cash_package(), &["PartyA", "PartyB"]);
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    [a, b, notary]
}

async fn two_members() -> TestNetwork {
    TestNetwork::new(vec![member("PartyA"), member("PartyB"), node_spec("Notary").notary()]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a network, and restarts its members with the cash package"]
async fn payment_upgrades_coins_only_if_no_single_code_suffices() {
    let old = CashContract.code();
    let new = code(&cash_package());
    let world = two_members().await;
    let nodes = start_with_old_coins(&world, &["4", "4", "4"]).await;
    let a = nodes[0].client().await;
    let b = nodes[1].client().await;
    issue(&a, "7").await;
    pay(&a, "10", "PartyB").await.unwrap();
    wait_for_balance(&b, 1000).await;
    assert_eq!(codes(&a).await, [new, old]);
    pay(&a, "8", "PartyB").await.unwrap();
    wait_for_balance(&b, 1800).await;
    assert_eq!(codes(&b).await, [old, new]);
    assert_eq!(balance(&a).await, 100);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: upgrades hundreds of states"]
async fn upgrade_stops_at_its_limit_and_continues() {
    let world = two_members().await;
    let nodes = start_with_old_coins(&world, &["1"; 610]).await;
    let a = nodes[0].client().await;
    let upgrade = async |arguments| -> UpgradeResult {
        // The flow makes 500 transactions in sequence, on CPUs that other tests use too.
        let result = start_flow(&a, UPGRADE, arguments).await.result(TIMEOUT * 20).await;
        serde_json::from_value(result.unwrap()).unwrap()
    };
    let first = upgrade(json!({ "contract": "cash.Cash" })).await;
    assert_eq!((first.upgraded.len(), first.failed.len()), (500, 0));
    let after = first.next.unwrap();
    let size = 100;
    let rest =
        upgrade(json!({ "contract": "cash.Cash", "after": after, "statesPerTransaction": size }))
            .await;
    assert_eq!((rest.upgraded.len(), rest.upgraded[99].index, rest.next), (110, 99, None));
    assert_eq!(upgrade(json!({ "contract": "cash.Cash" })).await, UpgradeResult::default());
    assert_eq!(balance(&a).await, 61_000);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a flag day"]
async fn retirement_takes_effect_on_flag_day_and_leaves_only_the_upgrade() {
    let world = two_members().await;
    let nodes = start_with_old_coins(&world, &["10"]).await;
    let a = nodes[0].client().await;
    let b = nodes[1].client().await;
    pay(&a, "4", "PartyB").await.unwrap();
    let proposal = ProposalOptions {
        description: "Retire the built-in cash".to_owned(),
        update_deadline: now() + Duration::from_secs(4),
    };
    let policy = format!("retired = [{{ code = \"{}\" }}]", CashContract.code());
    world.set_network_policy(&policy, Some(proposal)).await;
    let parameters = async || b.network_parameters().await.unwrap();
    until("the proposal is known", async || parameters().await.update.is_some()).await;
    let hash = parameters().await.update.unwrap().hash;
    b.accept_new_network_parameters(hash).await.unwrap();
    until("it is in effect", async || parameters().await.hash == hash).await;

    // PartyA has not accepted the parameters, and ignores the retirement.
    assert_refused(&a, "PartyB", "is retired").await;
    assert_refused(&b, "PartyA", "cash of a retired contract").await;
    for (payer, payee) in [(&b, "PartyA"), (&a, "PartyB")] {
        run_ok(payer, UPGRADE, json!({ "contract": "cash.Cash" })).await;
        pay(payer, "3", payee).await.unwrap();
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts a node several times"]
async fn deadline_and_refusal_apply_to_backchains() {
    let world = two_members().await;
    let [a, mut b, notary] = start_with_old_coins(&world, &["10"]).await;
    let payer = a.client().await;
    run_ok(&payer, UPGRADE, json!({ "contract": "cash.Cash" })).await;
    let deadline = |time: Timestamp| format!("upgradeDeadline = \"{time}\"");
    for (rule, refusal) in [
        (deadline(now() - Duration::from_secs(7200)), Some("upgrades from it ended")),
        ("refuseHistory = true".to_owned(), Some("its history is refused")),
        (deadline(now()), None),
    ] {
        b.stop().await;
        world.set_policy(
            "PartyB",
            &format!("retired = [{{ code = \"{}\", {rule} }}]", CashContract.code()),
        );
        b = world.start("PartyB").await;
        match refusal {
            Some(reason) => assert_refused(&payer, "PartyB", reason).await,
            None => drop(pay(&payer, "1", "PartyB").await.unwrap()),
        }
    }
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts two nodes with two versions of the cash package"]
async fn retired_package_blocks_shared_states_until_all_participants_upgrade() {
    let first = cash_package();
    let second = TestApp::new("apps/cash").version(2).upgrades(&first).package();
    let world = two_members().await;
    let [a, b, notary] = start_with_old_coins(&world, &[]).await;
    let debt = json!({ "amount": "5", "currency": "GBP", "lender": name("PartyB") });
    let iou = run_ok(&a.client().await, "cash.IssueIOU", debt).await;
    stop_all([a, b]).await;
    world.copy_package(&second, &["PartyA", "PartyB"]);
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let borrower = a.client().await;
    let lender = b.client().await;
    run_ok(&lender, "cash.IssueAndPay", payment("5", "PartyA")).await;
    wait_for_balance(&borrower, 500).await;
    let settlement = json!({ "iou": iou["iou"], "amount": "1" });
    run_ok(&borrower, "cash.SettleIOU", settlement.clone()).await;
    borrower.retire_app("cash".to_owned(), 1, None).await.unwrap();
    a.stop().await;
    let a = world.start("PartyA").await;
    let borrower = a.client().await;
    assert_contains(&run_err(&borrower, "cash.SettleIOU", settlement.clone()).await, "is retired");
    run_ok(&borrower, UPGRADE, json!({ "contract": "cash.IOU" })).await;
    run_ok(&borrower, "cash.SettleIOU", settlement).await;
    wait_for_balance(&lender, 200).await;
    assert_eq!(codes(&lender).await, [code(&second); 3]);
    stop_all([a, b, notary]).await;
}
