//! The rules by which a node accepts or rejects a transaction.

use std::sync::Arc;

use quorate_identity::Party;
use quorate_ledger::SignaturePolicy::{All, AllBut, AllButNotary};
use quorate_ledger::contract_policy::{Retirement, RetirementError};
use quorate_ledger::limits::{MAX_ATTACHMENT_BYTES, MAX_LOAD_BYTES, MAX_READABLE_ATTACHMENT_BYTES};
use quorate_ledger::verifier::Source::{Local, Peer, Recovery};
use quorate_ledger::verifier::StoredStatus::{Final, InFlight};
use quorate_ledger::verifier::{InstalledContracts, InvalidTransaction, Rejection, Request};
use quorate_ledger::{
    AttachmentId, Contract, ContractViolation, ResolutionError, SignaturesError, SignedTransaction,
    StateRef, Timestamp, TransactionBuilder, TransactionState, UpgradedState, VerificationError,
    contract_upgrade, notary_change,
};

use crate::host::{Call, Node, Stub, proposal};
use crate::sample::{code, coin, command, issue, party, payment, public, signed};

/// Describes the result of a verification in a form that can be compared.
fn outcome(node: &Node, request: Request<'_>) -> Result<(), String> {
    node.verify(request).map_err(|rejection| format!("{rejection:?}"))
}

/// Returns the [`outcome`] in which `tx` is rejected for `reason`.
fn rejected(tx: &SignedTransaction, reason: impl Into<InvalidTransaction>) -> Result<(), String> {
    Err(format!("{:?}", Rejection { tx: tx.id(), reason: Box::new(reason.into()) }))
}

/// Starts a transaction in which the bank issues `output`.
fn issuing(output: TransactionState) -> TransactionBuilder {
    let builder = TransactionBuilder::new(output.notary.clone());
    builder.add_output(output).add_command(command("coin.Issue", "Bank"))
}

fn signed_by_bank(builder: TransactionBuilder) -> SignedTransaction {
    signed(builder.build([7; 32]).unwrap(), &["Bank"])
}

/// Returns the state that every [`Node`] has stored.
fn stored_coin() -> StateRef {
    StateRef::new(issue(100).id(), 0)
}

#[test]
fn policy_decides_which_signatures_may_be_missing() {
    let node = Node::new();
    // The notary signs this issuance as an ordinary party.
    let by_notary = TransactionBuilder::new(party("Notary"))
        .add_output(coin(1, "Alice"))
        .add_command(command("coin.Issue", "Notary"));
    let by_notary = by_notary.build([7; 32]).unwrap();
    for (wire, signers, policy, missing) in [
        (payment(), &["Alice", "Notary"][..], All, None),
        (payment(), &["Alice"], All, Some("Notary")),
        (payment(), &["Alice"], AllButNotary, None),
        (payment(), &["Notary"], AllButNotary, Some("Alice")),
        (payment(), &[], AllBut(vec![public("Alice")]), None),
        (payment(), &[], AllBut(vec![public("Bob")]), Some("Alice")),
        (by_notary.clone(), &["Notary"], AllButNotary, None),
        (by_notary.clone(), &[], AllButNotary, Some("Notary")),
        (by_notary, &[], AllBut(Vec::new()), Some("Notary")),
    ] {
        let tx = signed(wire, signers);
        let expected = missing.map_or(Ok(()), |name| {
            rejected(&tx, SignaturesError::Missing { tx: tx.id(), missing: [public(name)].into() })
        });
        let request = Request { signatures: &policy, ..proposal(&tx) };
        assert_eq!(outcome(&node, request), expected, "{signers:?} {policy:?}");
    }
}

#[test]
fn forged_signature_is_rejected_before_anything_is_loaded() {
    let node = Node::new();
    let for_another = signed(issue(1), &["Alice"]).signatures().to_vec();
    let tx = SignedTransaction::new(payment(), for_another).unwrap();
    let reason = *node.verify(proposal(&tx)).unwrap_err().reason;
    assert!(matches!(reason, InvalidTransaction::Signatures(SignaturesError::Invalid { .. })));
    assert_eq!(node.take_calls(), []);
}

#[test]
fn size_limit_counts_attachments_and_applies_only_to_new_transactions() {
    let builder = issuing(coin(1, "Alice")).add_attachment(AttachmentId::of(b"supplied"));
    let tx = signed_by_bank(builder.add_attachment(AttachmentId::of(b"stored")));
    let size = (tx.encode().len() + "supplied".len() + "stored".len()) as u64;
    for (max, policy, source, status, is_valid) in [
        (size, AllButNotary, Peer, None, true),
        (size - 1, AllButNotary, Peer, None, false),
        (size - 1, AllButNotary, Local, None, false),
        (size - 1, All, Peer, None, true),
        // The node has stored the transaction before the limit was lowered.
        (size - 1, AllButNotary, Peer, Some(InFlight), true),
        (size - 1, AllButNotary, Local, Some(Final), true),
        (size - 1, AllButNotary, Recovery, Some(InFlight), false),
    ] {
        let mut node = Node::new();
        node.store_attachment(b"supplied", 8);
        node.store_attachment(b"stored", 6);
        node.parameters.max_transaction_size = max;
        node.statuses.extend(status.map(|status| (tx.id(), status)));
        let request = Request { signatures: &policy, source, ..proposal(&tx) };
        let too_large = rejected(&tx, InvalidTransaction::TooLarge { size, max });
        let expected = if is_valid { Ok(()) } else { too_large };
        assert_eq!(outcome(&node, request), expected, "{policy:?} {source:?} {status:?}");
    }
}

#[test]
fn unlisted_notary_is_rejected() {
    let node = Node::new();
    let impostor = Party::new(party("Notary").name, public("Mallory"));
    for notary in [party("Mallory"), impostor] {
        let output = TransactionState { notary: notary.clone(), ..coin(1, "Alice") };
        let only_in_output = TransactionBuilder::without_notary().add_output(output);
        let only_in_transaction = TransactionBuilder::new(notary.clone()).add_input(stored_coin());
        for builder in [only_in_output, only_in_transaction] {
            let tx = signed_by_bank(builder.add_command(command("coin.Issue", "Bank")));
            let expected =
                rejected(&tx, InvalidTransaction::UntrustedNotary(notary.clone().into()));
            assert_eq!(outcome(&node, proposal(&tx)), expected);
            assert_eq!(outcome(&node, Request { signatures: &All, ..proposal(&tx) }), expected);
        }
    }
}

#[test]
fn former_notary_is_valid_only_for_its_final_history() {
    let notarised = signed(payment(), &["Alice", "Notary"]);
    let proposed = signed(payment(), &["Alice"]);
    let issued = signed(issue(1), &["Bank"]);
    let notary = || Box::new(party("Notary"));
    let untrusted = |tx| rejected(tx, InvalidTransaction::UntrustedNotary(notary()));
    let uncommitted = || rejected(&notarised, InvalidTransaction::NotInFinalHistory(notary()));
    for (tx, policy, source, is_committed, expected) in [
        (&notarised, All, Local, true, Ok(())),
        (&notarised, All, Local, false, uncommitted()),
        // A peer can deliver a final transaction after the retirement.
        (&notarised, AllButNotary, Peer, true, Ok(())),
        (&notarised, AllButNotary, Peer, false, uncommitted()),
        (&notarised, AllButNotary, Local, true, untrusted(&notarised)),
        (&proposed, AllButNotary, Peer, true, untrusted(&proposed)),
        // An issuance is not notarised, so no history lists it.
        (&issued, All, Peer, false, Ok(())),
        (&issued, AllButNotary, Local, false, untrusted(&issued)),
    ] {
        let mut node = Node::new();
        node.retire_notary("Notary", "Second");
        node.committed.extend(is_committed.then(|| (party("Notary"), tx.id())));
        let request = Request { signatures: &policy, source, ..proposal(tx) };
        assert_eq!(outcome(&node, request), expected, "{policy:?} {source:?} {is_committed}");
    }
}

/// Returns a succession that claims that the stored coin has the notary `from`.
fn succession(from: &str, to: &str) -> SignedTransaction {
    let mut states = issue(100).outputs_with_refs();
    states[0].state.notary = party(from);
    let wire = notary_change::succession_builder(&states, &party(to))
        .and_then(|it| it.submitter(public("Alice")).build([7; 32]));
    signed(wire.unwrap(), &["Alice", to])
}

#[test]
fn succession_moves_states_only_from_a_retired_notary_to_its_successor() {
    let mut node = Node::new();
    let assert_not_successor = |node: &Node, to| {
        let tx = succession("Notary", to);
        let former = party("Notary").into();
        let reason = InvalidTransaction::NotSuccessor { notary: party(to).into(), former };
        assert_eq!(outcome(node, proposal(&tx)), rejected(&tx, reason));
    };
    assert_not_successor(&node, "Second");
    node.retire_notary("Notary", "Second");
    assert_not_successor(&node, "Other");
    node.verify(proposal(&succession("Notary", "Second"))).unwrap();

    // The state cannot be moved under the name of another retired notary.
    node.retire_notary("Third", "Other");
    let tx = succession("Third", "Other");
    let mismatch = VerificationError::NotaryMismatch {
        state: stored_coin(),
        found: party("Notary"),
        expected: party("Third"),
    };
    assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, mismatch));
}

#[test]
fn succession_cannot_move_a_state_that_a_predecessor_has_spent() {
    let mut node = Node::new();
    node.retire_notary("Notary", "Second");
    node.retire_notary("Second", "Third");
    let tx = succession("Notary", "Third");
    node.verify(proposal(&tx)).unwrap();
    for notary in ["Notary", "Second"] {
        node.spent = vec![(party(notary), stored_coin())];
        let reason = InvalidTransaction::SpentInFinalHistory(stored_coin(), party(notary).into());
        assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, reason));
    }
    // The succession that spent the state at the second notary stays valid.
    let earlier = succession("Notary", "Second");
    node.committed.push((party("Second"), earlier.id()));
    node.verify(Request { signatures: &All, ..proposal(&earlier) }).unwrap();
}

#[test]
fn child_of_a_forgery_is_rejected_unless_it_is_in_flight() {
    let spending = signed(payment(), &["Alice"]);
    let referring = signed_by_bank(issuing(coin(1, "Bob")).add_reference(stored_coin()));
    for tx in [spending, referring] {
        let mut node = Node::new();
        node.retire_notary("Other", "Second");
        node.verify(proposal(&tx)).unwrap();
        node.forged.push(stored_coin().tx);
        let expected = rejected(&tx, InvalidTransaction::ForgedParent(stored_coin().tx));
        assert_eq!(outcome(&node, proposal(&tx)), expected);
        node.statuses.insert(tx.id(), Final);
        assert_eq!(outcome(&node, proposal(&tx)), expected);
        node.statuses.insert(tx.id(), InFlight);
        node.verify(proposal(&tx)).unwrap();
    }
}

#[test]
fn stored_parents_and_attachments_are_loaded_only_within_their_limits() {
    let large = signed(issue(2), &["Bank"]);
    let builder = issuing(coin(1, "Bob"))
        .add_reference(stored_coin())
        .add_reference(StateRef::new(large.id(), 0))
        .add_attachment(AttachmentId::of(b"small"))
        .add_attachment(AttachmentId::of(b"large"));
    let tx = signed_by_bank(builder);
    let verify = |parent_bytes: u64, attachment_bytes: u64| {
        let mut node = Node::new();
        node.store(&large, parent_bytes - 1);
        node.store_attachment(b"small", 1);
        node.store_attachment(b"large", attachment_bytes - 1);
        // The size limit of a new transaction would reject these attachments first.
        node.statuses.insert(tx.id(), InFlight);
        (outcome(&node, proposal(&tx)), node.take_calls().into_iter().next())
    };
    let max = MAX_LOAD_BYTES;
    let total = MAX_ATTACHMENT_BYTES as u64;
    assert_eq!(verify(max, total), (Ok(()), Some(Call::Reserve(max + 1))));
    let reason = InvalidTransaction::ParentsTooLarge { largest: large.id() };
    assert_eq!(verify(max + 1, total), (rejected(&tx, reason), None));
    let reason = InvalidTransaction::AttachmentsTooLarge(total + 1);
    assert_eq!(verify(max, total + 1), (rejected(&tx, reason), None));
}

/// Rejects every transaction, and reports the size of each attachment and whether it is readable.
struct AttachmentReport;

impl Contract for AttachmentReport {
    fn name(&self) -> &str {
        "report.Report"
    }

    fn verify(&self, tx: &quorate_ledger::LedgerTransaction) -> Result<(), ContractViolation> {
        let seen = tx.attachments().iter().map(|it| (it.size(), it.content().is_ok()));
        Err(ContractViolation::new(format!("{:?}", Vec::from_iter(seen))))
    }
}

#[test]
fn contract_reads_the_attachments_that_fit_in_the_order_of_the_transaction() {
    let mut output = coin(1, "Bob");
    output.contract.name = AttachmentReport.name().to_owned();
    output.contract.code = AttachmentReport.code();
    output.state_type = "report.State".to_owned();
    let max = MAX_READABLE_ATTACHMENT_BYTES as u64;
    let mut node = Node::new();
    node.contracts.add_app(vec![Arc::new(AttachmentReport)], false);
    let mut builder = issuing(output);
    for (content, size) in [(&b"a"[..], max + 1), (b"b", max - 1), (b"cc", 2), (b"d", 1)] {
        node.store_attachment(content, size);
        builder = builder.add_attachment(AttachmentId::of(content));
    }
    let tx = signed_by_bank(builder);
    let reason =
        node.verify(Request { signatures: &All, ..proposal(&tx) }).unwrap_err().reason_text();
    // The host has misreported the size of the second.
    let expected = format!("[({}, false), (1, true), (2, false), (1, true)]", max + 1);
    assert!(reason.contains(&expected), "{reason}");
    let [b, d] = [b"b", b"d"].map(|content| Call::LoadAttachment(AttachmentId::of(content)));
    assert_eq!(node.take_calls(), [Call::Reserve(max), b, d, Call::RunBuiltIn]);
}

#[test]
fn only_data_that_the_request_lacks_is_loaded() {
    let parent = [signed(issue(2), &["Bank"])];
    let state = StateRef::new(parent[0].id(), 0);
    let id = AttachmentId::of(b"terms");
    let tx = signed_by_bank(issuing(coin(1, "Bob")).add_reference(state).add_attachment(id));

    let mut node = Node::new();
    let unknown = ResolutionError::States { tx: tx.id(), missing: vec![state] };
    assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, unknown));
    node.store(&parent[0], 300);
    let unknown = ResolutionError::Attachments { tx: tx.id(), missing: vec![id] };
    assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, unknown));
    node.store_attachment(b"terms", 5);
    node.take_calls();

    let calls = |request| {
        node.verify(request).unwrap();
        node.take_calls()
    };
    use Call::*;
    let loads = [Reserve(305), LoadTransaction(state.tx), LoadAttachment(id), RunBuiltIn];
    assert_eq!(calls(proposal(&tx)), loads);
    let request = Request { verified: &parent, ..proposal(&tx) };
    assert_eq!(calls(request), [Reserve(5), LoadAttachment(id), RunBuiltIn]);
    let request = Request { dependencies: &parent, ..proposal(&tx) };
    assert_eq!(calls(request), [Reserve(5), RunBuiltIn, LoadAttachment(id), RunBuiltIn]);
}

#[test]
fn dependencies_must_be_final_valid_and_in_order() {
    let node = Node::new();
    let pay = |input, amount, signers: &[&str]| {
        let builder = TransactionBuilder::new(party("Notary"))
            .add_input(StateRef::new(input, 0))
            .add_output(coin(amount, "Alice"))
            .add_command(command("coin.Move", "Alice"));
        signed(builder.build([7; 32]).unwrap(), signers)
    };
    let first = pay(stored_coin().tx, 100, &["Alice", "Notary"]);
    let second = pay(first.id(), 100, &["Alice", "Notary"]);
    let tx = pay(second.id(), 100, &["Alice"]);
    let verify = |dependencies: [&SignedTransaction; 2]| {
        outcome(&node, Request { dependencies: &dependencies.map(Clone::clone), ..proposal(&tx) })
    };
    assert_eq!(verify([&first, &second]), Ok(()));

    let missing = second.wire().inputs().to_vec();
    let unknown = ResolutionError::States { tx: second.id(), missing };
    assert_eq!(verify([&second, &first]), rejected(&second, unknown));

    let proposed = pay(stored_coin().tx, 100, &["Alice"]);
    let unsigned = SignaturesError::Missing { tx: first.id(), missing: [public("Notary")].into() };
    assert_eq!(verify([&proposed, &second]), rejected(&first, unsigned));

    let inflated = pay(first.id(), 101, &["Alice", "Notary"]);
    let violation = VerificationError::ContractRejected {
        contract: "coin.Coin".into(),
        tx: inflated.id(),
        source: ContractViolation::new("coins must be neither created nor destroyed"),
    };
    assert_eq!(verify([&first, &inflated]), rejected(&inflated, violation));
}

#[test]
fn retired_code_is_valid_only_in_history_and_in_accepted_proposals() {
    let tx = signed(payment(), &["Alice", "Notary"]);
    let contract = || coin(1, "Alice").contract;
    for (policy, source, status, is_valid) in [
        (AllButNotary, Local, None, false),
        (AllButNotary, Local, Some(InFlight), false),
        (AllButNotary, Peer, None, false),
        (AllButNotary, Peer, Some(Final), false),
        (AllButNotary, Peer, Some(InFlight), true),
        (AllButNotary, Recovery, None, true),
        (All, Local, None, true),
        (All, Peer, None, true),
    ] {
        let case = format!("{policy:?} {source:?} {status:?}");
        let request = Request { signatures: &policy, source, ..proposal(&tx) };
        let mut node = Node::new();
        node.statuses.extend(status.map(|status| (tx.id(), status)));
        let retired = rejected(&tx, RetirementError::Retired(contract()));
        let expected = if is_valid { Ok(()) } else { retired };

        // The node's operator and the network operator can each retire code.
        node.retired.push(Retirement::new(code()));
        assert_eq!(outcome(&node, request), expected, "{case}");
        node.parameters.contracts.retired = std::mem::take(&mut node.retired);
        assert_eq!(outcome(&node, request), expected, "{case}");

        node.parameters.contracts.retired[0].refuse_history = true;
        let refused = rejected(&tx, RetirementError::Refused(contract()));
        assert_eq!(outcome(&node, request), refused, "{case}");
    }
}

#[test]
fn output_cannot_have_the_type_of_another_application() {
    let state_type = "cash.Cash.State".to_owned();
    let output = TransactionState { state_type: state_type.clone(), ..coin(1, "Alice") };
    let tx = signed_by_bank(issuing(output));
    let reason = InvalidTransaction::ForeignType { contract: "coin.Coin".into(), state_type };
    let request = Request { signatures: &All, ..proposal(&tx) };
    assert_eq!(outcome(&Node::new(), request), rejected(&tx, reason));
}

#[test]
fn node_signs_an_upgrade_only_to_an_installed_version() {
    let version_2 = Stub("coin.Coin", || Ok(()));
    let old = issue(100).output(0).unwrap();
    let states = [(old.clone(), UpgradedState::unchanged(&old.state))];
    let now = Timestamp::from_seconds(10_000);
    let wire = contract_upgrade::builder(&states, version_2.code(), now)
        .and_then(|it| it.submitter(public("Alice")).build([7; 32]));
    let tx = signed(wire.unwrap(), &["Alice", "Notary"]);

    let mut node = Node::new();
    node.trusted = Some(version_2);
    let reason = InvalidTransaction::UpgradeNotInstalled(version_2.state().contract);
    assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, reason));
    // A trusted module is sufficient if the upgrade is final, or if this node does not sign it.
    node.verify(Request { signatures: &All, ..proposal(&tx) }).unwrap();
    node.own_key = public("Bob");
    node.verify(proposal(&tx)).unwrap();

    // The old version is not needed.
    let mut node = Node::new();
    node.contracts = InstalledContracts::default();
    node.contracts.add_app(vec![Arc::new(version_2)], false);
    node.verify(proposal(&tx)).unwrap();
    assert_eq!(node.take_calls().last(), Some(&Call::RunBuiltIn));
}

#[test]
fn trusted_module_is_used_only_for_its_own_contract() {
    let deed = Stub("deed.Deed", || Ok(()));
    let tx = signed_by_bank(issuing(deed.state()));
    let mut node = Node::new();
    node.trusted = Some(deed);
    node.verify(proposal(&tx)).unwrap();
    assert_eq!(node.take_calls().last(), Some(&Call::RunModules));
    for trusted in [None, Some(Stub("deed.Other", || Ok(())))] {
        node.trusted = trusted;
        let unknown = VerificationError::UnknownContract { name: "deed.Deed".into() };
        assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, unknown));
    }
}

#[test]
fn run_has_modules_if_any_of_its_contracts_is_in_a_package() {
    let mut node = Node::new();
    assert!(!node.contracts.has_modules());
    // Contracts run in the order of their names, so this one is not the last.
    let bond = Stub("bond.Bond", || Ok(()));
    node.contracts.add_app(vec![Arc::new(bond)], true);
    assert!(node.contracts.has_modules());
    let coins = issuing(coin(1, "Alice"));
    for (builder, expected) in
        [(coins.clone(), Call::RunBuiltIn), (coins.add_output(bond.state()), Call::RunModules)]
    {
        node.verify(proposal(&signed_by_bank(builder))).unwrap();
        assert_eq!(node.take_calls().last(), Some(&expected));
    }
}

#[test]
fn panic_of_a_contract_is_a_verdict_and_a_transient_failure_is_not() {
    let panicked = |text: &str| InvalidTransaction::ContractPanicked(text.to_owned());
    let stub = |verify| Stub("deed.Deed", verify);
    let transient = VerificationError::Transient("no memory".into());
    for (contract, reason, last_call) in [
        (stub(|| panic!("literal")), panicked("literal"), Call::RunModules),
        (stub(|| std::panic::panic_any("owned".to_owned())), panicked("owned"), Call::RunModules),
        (
            stub(|| Err(ContractViolation::transient("no memory"))),
            transient.into(),
            Call::RunFailed,
        ),
    ] {
        let mut node = Node::new();
        node.trusted = Some(contract);
        let tx = signed_by_bank(issuing(contract.state()));
        assert_eq!(outcome(&node, proposal(&tx)), rejected(&tx, reason));
        assert_eq!(node.take_calls().last(), Some(&last_call));
    }
}

#[test]
fn reason_is_withheld_only_if_a_package_has_seen_foreign_data() {
    let deed = Stub("deed.Deed", || Err(ContractViolation::new("the deed is void")));
    let parent = signed_by_bank(issuing(deed.state()));
    let own = || issuing(deed.state());
    for (builder, is_package, is_withheld) in [
        (own().add_reference(StateRef::new(parent.id(), 0)), true, false),
        // The peer already knows the outputs.
        (own().add_output(coin(1, "Alice")), true, false),
        (own().add_reference(stored_coin()), true, true),
        (own().add_reference(stored_coin()), false, false),
    ] {
        let mut node = Node::new();
        node.contracts.add_app(vec![Arc::new(deed)], is_package);
        node.store(&parent, 1);
        let text = node.verify(proposal(&signed_by_bank(builder))).unwrap_err().reason_text();
        assert_eq!(text.contains("the reason is withheld"), is_withheld, "{text}");
        assert_eq!(text.contains("the deed is void"), !is_withheld, "{text}");
    }
}
