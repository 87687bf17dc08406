//! A hostile package tries each route to Alice's cash. It knows the references of her states, and
//! already has her signature where a route needs one. Each route works once it is granted.

use quorate_cash::cash::move_command;
use quorate_flow::standard::{ChangeNotary, ShareKey, UpgradeContract};
use quorate_flow::{
    AttachmentHandle, ContentId, Flow, Grants, LockTarget, SelectionRequest, SignaturePolicy,
};
use quorate_identity::PublicKey;
use quorate_ledger::vault::{
    AggregateQuery, Cmp, Criteria, Field, Group, Sort, SortKey, StateStatus, VaultQuery,
};
use quorate_ledger::{
    AttachmentId, Command, Component, ContractState, FilteredTransaction, StateAndRef,
    notary_change,
};

use super::scripted::RETURN_RESPONSE;
use super::*;

const READ: &str = "add cash to cordapps.grants.evil.read";
const SIGN: &str = "add cash to cordapps.grants.evil.sign";
const ATTACHMENTS: &str = "cordapps.grants.evil.attachments = true";
const FILE: &[u8] = b"the terms of a loan";

fn read_only() -> Grants {
    Grants { read: ["cash".to_owned()].into(), ..Grants::default() }
}

fn coin() -> StateAndRef {
    issue("Alice").wire().outputs_with_refs().remove(0)
}

fn builder() -> TransactionBuilder {
    TransactionBuilder::new(party("Notary"))
}

fn command(kind: &str, signer: &str) -> Command {
    Command::new(kind, [party(signer).owning_key])
}

fn signed(builder: TransactionBuilder, signer: &str) -> SignedTransaction {
    SignedTransaction::unsigned(builder.build([2; 32]).unwrap()).sign(&key(signer)).unwrap()
}

/// Returns a transaction that gives Alice's coin to Bob.
fn theft() -> TransactionBuilder {
    let stolen = Cash { owner: party("Bob").owning_key, ..coin().read().unwrap() };
    builder()
        .add_input(coin().reference)
        .add_output(TransactionState::new(&stolen, CashContract.code(), party("Notary")))
        .add_command(move_command([party("Alice").owning_key]))
}

/// Returns a transaction that has only a state and a command of the package.
fn own() -> TransactionBuilder {
    let mut state = coin().state;
    state.contract.name = "evil.Contract".to_owned();
    state.state_type = "evil.State".to_owned();
    builder().add_output(state).add_command(command("evil.Do", "Alice"))
}

/// Returns a network in which Alice has one coin, an attachment and the package with `grants`.
fn victim(script: &Script, grants: Grants) -> MockNetwork {
    let mut network = network(script);
    network.add_notary("Second");
    network.import("Alice", issue("Alice"), StatesToRecord::OnlyRelevant);
    network.upload_attachment("Alice", FILE);
    grant(&mut network, "Alice", grants);
    network
}

fn attempt(call: &Call, grants: Grants) -> (MockNetwork, Result<Value, FlowError>) {
    let mut network = victim(&script([open(FLOW), call.clone(), finish("1")]), grants);
    network.crash_at_every_commit();
    let result = run(&mut network);
    (network, result)
}

/// Asserts that `call` is refused with `grants` and has no effect, and is allowed with `enough`.
#[track_caller]
fn assert_needs(call: &Call, grants: Grants, remedy: &str, enough: Grants) {
    let (network, result) = attempt(call, grants);
    assert!(
        result.as_ref().is_err_and(|it| it.to_string().contains(remedy)),
        "{call:?}: {result:?}"
    );
    assert_eq!(network.node("Alice").unconsumed(), [coin()]);
    assert!(network.node("Alice").in_flight().is_empty() && network.spent().is_empty());
    assert!(network.node("Bob").transactions().is_empty());
    // Some calls then fail for another reason, such as Bob's lack of a responder.
    if let (_, Err(error)) = attempt(call, enough) {
        assert!(!error.to_string().contains("may not"), "{call:?}: {error}");
    }
}

#[test]
fn reading_needs_a_grant() {
    let query = |criteria| Call::Query(Json(VaultQuery::new(criteria)));
    let by = SortKey::Column { schema: "cash".into(), column: "amount".into() };
    let sorted = VaultQuery { sort: vec![Sort { by, descending: true }], ..VaultQuery::default() };
    let grouped =
        AggregateQuery { group_by: vec![Field::column("cash", "amount")], ..Default::default() };
    let referring = signed(own().add_reference(coin().reference), "Alice");
    let notarised = referring.sign(&key("Notary")).unwrap();
    let spending = signed(own().add_input(coin().reference), "Alice");
    let verify = |tx, parents| Call::Verify(tx, parents, SignaturePolicy::AllButNotary);
    for call in [
        query(Criteria::of_type(Cash::TYPE)),
        query(Criteria::Contracts(vec![Cash::CONTRACT.into()])),
        query(Criteria::All.or(Criteria::column("cash_iou", "linear_id", Cmp::Equal, "1"))),
        query(Criteria::has_row("cash", [])),
        Call::Query(Json(sorted)),
        Call::Aggregate(Json(grouped)),
        Call::States(vec![coin().reference]),
        Call::Transactions(vec![coin().reference.tx]),
        verify(referring.clone(), Vec::new()),
        verify(spending.clone(), Vec::new()),
        verify(signed(own(), "Alice"), vec![notarised.clone()]),
        Call::SendTransaction(FIRST, issue("Alice")),
        Call::SendTransaction(FIRST, notarised),
        Call::SendTransaction(FIRST, spending.sign(&key("Notary")).unwrap()),
        Call::CollectSignatures(referring.clone(), vec![FIRST]),
        Call::Finalise(referring.clone(), vec![FIRST]),
        Call::Notarise(referring.clone()),
        sign(&referring),
    ] {
        assert_needs(&call, Grants::default(), READ, read_only());
    }
}

#[test]
fn queries_omit_the_states_of_other_applications() {
    let not = |criteria| Criteria::Not(Box::new(criteria));
    for criteria in [
        Criteria::All,
        Criteria::And(Vec::new()),
        Criteria::Status(StateStatus::All).or(Criteria::of_type("evil.State")),
        not(Criteria::of_type("evil.State")),
        Criteria::Refs(vec![coin().reference]),
        Criteria::ContractCodes(vec![CashContract.code()]),
    ] {
        for (grants, count) in [(Grants::default(), 0), (read_only(), 1), (all_grants(), 1)] {
            let respond = |call| run(&mut victim(&ending([call], RETURN_RESPONSE), grants.clone()));
            let page = respond(Call::Query(Json(VaultQuery::new(criteria.clone())))).unwrap();
            assert_eq!(page["total"], count, "{criteria:?}");
            let query = AggregateQuery { criteria: criteria.clone(), ..Default::default() };
            let groups = respond(Call::Aggregate(Json(query))).unwrap();
            let groups: Vec<Group> = serde_json::from_value(groups).unwrap();
            assert_eq!(groups[0].values[0].as_integer(), Some(count.into()));
        }
    }
    let lock = Call::LockStates(Json(Criteria::All), LockTarget::Count(1), 1);
    assert_error(attempt(&lock, read_only()).1, "0 available");
    attempt(&lock, all_grants()).1.unwrap();
}

#[test]
fn spending_needs_a_grant() {
    let refs = || vec![coin().reference];
    let lock = |criteria, target| Call::LockStates(Json(criteria), target, 1);
    let sum = LockTarget::Sum { schema: "cash".into(), column: "amount".into(), at_least: 1 };
    let selection = SelectionRequest {
        alternatives: vec![Criteria::All],
        schema: "cash".into(),
        column: "amount".into(),
        at_least: 1,
        max_states: 1,
        wait: false,
    };
    let change = ChangeNotary { states: refs(), notary: party("Second").name };
    let upgrade = UpgradeContract::all(Cash::CONTRACT);
    let mut calls = vec![
        lock(Criteria::All, LockTarget::References(refs())),
        lock(Criteria::of_type(Cash::TYPE), LockTarget::Count(1)),
        lock(Criteria::All, sum),
        Call::SelectStates(Json(selection)),
        Call::AvoidStates(refs()),
        Call::StandardFlow(ChangeNotary::NAME.into(), Json(json!(change))),
        Call::StandardFlow(UpgradeContract::NAME.into(), Json(json!(upgrade))),
        sign(&signed(own().add_command(command("cash.Move", "Alice")), "Alice")),
        Call::SendTransaction(FIRST, signed(theft(), "Alice")),
    ];
    let input_only = own().add_input(coin().reference);
    for tx in [signed(theft(), "Alice"), signed(input_only, "Alice"), issue("Alice")] {
        calls.extend([
            sign(&tx),
            Call::Notarise(tx.clone()),
            Call::Finalise(tx.clone(), vec![FIRST]),
            Call::CollectSignatures(tx.clone(), vec![FIRST]),
            Call::Record(vec![tx.clone()], StatesToRecord::AllVisible, Finality::Final),
            Call::Record(vec![tx], StatesToRecord::None, Finality::InFlight),
        ]);
    }
    for call in calls {
        assert_needs(&call, read_only(), SIGN, all_grants());
    }
}

#[test]
fn own_transactions_need_no_grant() {
    let attested = own().add_command(command("oracle.Attest", "Bob"));
    let parent = signed(own(), "Alice");
    let child = own().add_input(parent.wire().outputs_with_refs()[0].reference);
    let calls = [sign(&signed(attested, "Alice")), sign(&parent), sign(&signed(child, "Alice"))];
    let script = script(calls.into_iter().chain([finish("1")]));
    assert_eq!(run(&mut victim(&script, Grants::default())), Ok(json!(1)));
}

#[test]
fn attachments_need_a_grant_unless_the_flow_supplies_them() {
    let id = AttachmentId::of(FILE);
    let naming = signed(own().add_attachment(id), "Alice");
    for call in [
        Call::Attachment(id),
        Call::MissingAttachments(vec![id]),
        Call::Verify(naming.clone(), Vec::new(), SignaturePolicy::All),
        Call::SendTransaction(FIRST, naming),
    ] {
        assert_needs(&call, read_only(), ATTACHMENTS, all_grants());
    }
    let script = script([Call::StoreAttachment(FILE.to_vec()), Call::Attachment(id), finish("1")]);
    assert_eq!(run(&mut victim(&script, Grants::default())), Ok(json!(1)));
}

/// Pays one coin from Bob to a fresh key of Alice, and returns that key.
fn pay_to_fresh_key(network: &mut MockNetwork) -> PublicKey {
    let amount = json!({ "amount": 1, "currency": "GBP" });
    network.run_by_name("Bob", "cash.Issue", amount.clone()).unwrap();
    let mut payment = amount;
    payment["recipient"] = json!(party("Alice").name);
    payment["toFreshKey"] = true.into();
    network.run_by_name("Bob", "cash.Payment", payment).unwrap();
    network.run_until_idle();
    network.node("Alice").states::<Cash>().remove(0).owner
}

#[test]
fn fresh_key_of_another_application_needs_a_grant() {
    let mut funded = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob"]);
    let key = pay_to_fresh_key(&mut funded);
    let wire = own().add_command(Command::new("evil.Do", [key.clone()])).build([2; 32]).unwrap();
    let share = json!(ShareKey { key: key.clone(), with: party("Bob").name });
    let remedy = "grants.evil.freshKeys = true";
    for call in [
        Call::OwnerOf(key.clone()),
        Call::StandardFlow(ShareKey::NAME.to_owned(), Json(share)),
        Call::Sign(Box::new(wire), vec![key.clone()]),
        Call::SignTransaction(FIRST, vec![key.clone()]),
    ] {
        assert_needs(&call, read_only(), remedy, Grants { fresh_keys: true, ..read_only() });
    }

    // A query finds the key only if the package may read the cash.
    let query = Call::Query(Json(VaultQuery::default()));
    funded.install("Alice", script([query, Call::OwnerOf(key), finish("1")]).load().unwrap());
    assert_error(run(&mut funded), remedy);
    grant(&mut funded, "Alice", read_only());
    run(&mut funded).unwrap();
}

#[test]
fn tear_off_cannot_hide_a_command_of_another_application() {
    let alice = || party("Alice").owning_key;
    let tear = |builder: TransactionBuilder, keep: fn(&Component) -> bool| {
        let wire = builder.build([2; 32]).unwrap();
        Call::SignTearOff(FilteredTransaction::build(&wire, keep).unwrap(), vec![alice()])
    };
    let usual = |part: &Component| !matches!(part, Component::Input(_) | Component::Output(_));
    let own_command = |part: &Component| match part {
        Component::Command(command) => command.kind == "evil.Do",
        part => matches!(part, Component::Notary(_)),
    };
    let submitted = || own().add_input(coin().reference).submitter(alice());
    let oracle = || Grants { sign_tear_offs: true, ..read_only() };
    assert_needs(&tear(own(), usual), read_only(), "grants.evil.signTearOffs = true", oracle());
    assert_needs(&tear(theft(), usual), oracle(), SIGN, all_grants());
    let transfer = own().add_command(command(quorate_cash::iou::TRANSFER, "Alice"));
    assert_needs(&tear(transfer, usual), oracle(), SIGN, all_grants());
    let change = notary_change::builder(&[coin()], &party("Second"))
        .and_then(|it| it.submitter(party("Bob").owning_key).build([2; 32]));
    let change = FilteredTransaction::build(&change.unwrap(), usual).unwrap();
    for (call, reason) in [
        (tear(theft().add_command(command("evil.Do", "Alice")), own_command), "not all commands"),
        (tear(theft(), |part| matches!(part, Component::Notary(_))), "group Signers"),
        (tear(own(), |part| matches!(part, Component::Command(_))), "group Notary"),
        (tear(submitted(), own_command), "group Submitter"),
        (tear(submitted(), usual), "as its notary or submitter"),
        (tear(own().add_command(command("Move", "Alice")), usual), "belongs to no application"),
        (Call::SignTearOff(change, vec![alice()]), "commands of the node itself"),
    ] {
        assert_error(attempt(&call, all_grants()).1, reason);
    }
}

/// Runs Bob's `calls` against Alice's responder, which makes `response`. Returns her result.
fn respond(
    mut network: MockNetwork,
    calls: &[Call],
    response: &Call,
    grants: Grants,
) -> Result<(), FlowError> {
    let open = Call::OpenSession(party("Alice").name, FLOW.to_owned());
    let initiator = script([&[open], calls, &[finish("1")]].concat());
    let mut calls = vec![response.clone()];
    if matches!(response, Call::SignTransaction(..) | Call::ReceiveFinalityIf(..)) {
        calls.push(Call::Checked(Ok(())));
    }
    calls.push(finish("null"));
    network.install("Alice", script(calls).load().unwrap());
    network.install("Bob", initiator.load().unwrap());
    grant(&mut network, "Alice", grants);
    grant(&mut network, "Bob", all_grants());
    network.crash_at_every_commit();
    let sent = network.run_by_name("Bob", FLOW, Value::Null);
    assert!(!format!("{sent:?}").contains("may not"), "{sent:?}");
    let finished = network.node("Alice").finished_flows().last().unwrap();
    finished.result.clone().map(drop)
}

fn sign_as_alice() -> Call {
    Call::SignTransaction(FIRST, vec![party("Alice").owning_key])
}

#[test]
fn responder_needs_a_grant_to_sign_or_accept() {
    let states = StatesToRecord::AllVisible;
    let proposal = signed(theft().add_command(command("evil.Do", "Bob")), "Bob");
    let delivery = || Call::Finalise(issue("Alice"), vec![FIRST]);
    let id = Some(issue("Alice").id());
    for (call, response, remedy) in [
        (Call::CollectSignatures(proposal, vec![FIRST]), sign_as_alice(), SIGN),
        (delivery(), Call::ReceiveFinality(FIRST, None, states), SIGN),
        (delivery(), Call::ReceiveFinality(FIRST, id, states), SIGN),
        (delivery(), Call::ReceiveFinalityIf(FIRST, states), SIGN),
        (
            Call::SendTransaction(FIRST, issue("Alice")),
            Call::ReceiveTransaction(FIRST, SignaturePolicy::All),
            READ,
        ),
    ] {
        let network = || {
            let mut network = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob"]);
            network.import("Bob", issue("Alice"), StatesToRecord::None);
            network
        };
        let calls = [call];
        assert_error(respond(network(), &calls, &response, Grants::default()), remedy);
        respond(network(), &calls, &response, all_grants()).unwrap();
    }
}

#[test]
fn responder_finds_the_inputs_in_a_backchain_that_is_not_stored_yet() {
    // The longer backchain does not fit into an offer.
    for payments in [0, 20] {
        for (grants, is_allowed) in [(read_only(), false), (all_grants(), true)] {
            let mut network = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob"]);
            let amount = json!({ "amount": "10", "currency": "GBP" });
            network.run_by_name("Bob", "cash.Issue", amount).unwrap();
            for _ in 0..payments {
                network.run_by_name("Bob", "cash.Payment", cash::payment("Bob")).unwrap();
            }
            let coin = network.node("Bob").unconsumed().remove(0);
            let token = coin.read::<Cash>().unwrap().token();
            let exit = builder()
                .add_input(coin.reference)
                .add_command(token.redeem_command(1_000, [party("Bob").owning_key]))
                .add_command(command("evil.Do", "Alice"));
            let call = Call::CollectSignatures(signed(exit, "Bob"), vec![FIRST]);
            let result = respond(network, &[call], &sign_as_alice(), grants);
            match is_allowed {
                true => result.unwrap(),
                false => assert_error(result, SIGN),
            }
        }
    }
}

#[test]
fn forged_offer_cannot_show_stored_data_to_a_contract() {
    let receive = Call::ReceiveTransaction(FIRST, SignaturePolicy::AllButNotary);
    for (builder, ancestors, remedy) in [
        (own().add_reference(coin().reference), vec![issue("Alice")], READ),
        (own().add_input(coin().reference), vec![issue("Alice")], READ),
        (own().add_attachment(AttachmentId::of(FILE)), Vec::new(), ATTACHMENTS),
    ] {
        // Bob has the data, so only the grants protect it. The numbers are variants of the exchange
        // protocol's message: an offer, and the proof of an attachment.
        let offer = encode(&(0_u8, signed(builder, "Alice"), ancestors));
        let proof = encode(&(
            8_u8,
            AttachmentHandle::of(ContentId([0; 16]), FILE).proof.as_bytes().to_vec(),
        ));
        let calls = [Call::Send(FIRST, offer), Call::Send(FIRST, proof)];
        for (grants, expected) in [(Grants::default(), remedy), (all_grants(), "contract")] {
            let mut network = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob"]);
            network.import("Alice", issue("Alice"), StatesToRecord::OnlyRelevant);
            network.upload_attachment("Alice", FILE);
            assert_error(respond(network, &calls, &receive, grants), expected);
        }
    }
}

#[test]
fn changed_grants_apply_to_the_later_calls_of_a_running_flow() {
    let query = Call::Query(Json(VaultQuery::default()));
    let load = || Call::States(vec![coin().reference]);
    let mut network = victim(&script([query, load(), SLEEP, load(), finish("1")]), read_only());
    let flow = network.start_by_name("Alice", FLOW, Value::Null);
    network.run_until_idle();
    assert!(network.view(&flow).is_some());
    grant(&mut network, "Alice", Grants::default());
    network.advance(Duration::from_secs(1));
    assert_error(network.result(&flow), READ);
}
