//! The content of a notarisation, as the requester and as a worker of a validating notary.

use std::time::Duration;

use quorate_flow::standard::{MAX_DEPENDENCY_BYTES, VALIDATING_NOTARISE};
use quorate_flow::{
    Audience, Finality, HostRequest, NetworkView, Reply, SessionMessage, StatesToRecord,
};
use quorate_identity::SecureHash;
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::{
    AttachmentId, NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError,
    SignedTransaction, StateRef, TransactionState, TxId, canonical,
};
use quorate_testkit::assert_contains;

use crate::harness::{data, file, key, name, party, transaction};
use crate::node::{
    Call, IN_FLIGHT, Node, acceptance, issuance, notarised, output, payment, signature, signed,
    state, wrong_signature,
};

const DELIVER_PIECE: u8 = 4;
const DELIVER_PROOF: u8 = 8;
const FILE: &[u8] = b"file";
const KEPT: (Finality, StatesToRecord) = (Finality::Final, StatesToRecord::None);

fn own_payment() -> SignedTransaction {
    signed(payment("Me", &["Me"]), &["Me"])
}

/// Returns a node that has sent a request to one of two workers.
fn requester(validating: bool) -> Node {
    let node = Node::new().with_network(|it| {
        it.notaries[0].validating = validating;
        it.providers.insert(name("Notary"), vec![name("You"), name("Other")]);
    });
    node.call(Call::Notarise, &own_payment(), &[])
}

#[test]
fn transaction_without_a_known_notary_is_not_kept() {
    let node = Node::new().with_network(|it| it.notaries[0].identity = party("Other"));
    let node = node.call(Call::Notarise, &own_payment(), &[]);
    assert_contains(&node.error(), "not in the network parameters");
    assert_eq!(node.recorded(), []);
}

#[test]
fn response_needs_a_valid_signature_of_the_notary() {
    let tx = own_payment();
    for signatures in [
        vec![signature("You", &tx)],
        vec![wrong_signature("Notary")],
        vec![signature("Notary", &tx), wrong_signature("You")],
    ] {
        let mut node = requester(false);
        node.notary_responds(NotarisationResponse::Signed(signatures));
        assert_eq!(node.commitments().in_doubt, [tx.id()]);
        assert_eq!(node.recorded(), [IN_FLIGHT]);
    }
}

#[test]
fn validating_notary_gets_the_transaction_and_the_salts_of_its_references() {
    let tx = signed(payment("Me", &["Me"]).add_reference(state(1)), &["Me"]);
    let mut node = Node::new()
        .with_network(|it| it.notaries[0].validating = true)
        .with_host(|request| match request {
            HostRequest::Transactions { ids, .. } => {
                assert_eq!(*ids, [transaction().id()]);
                Some(Reply::Transactions(vec![transaction()]))
            }
            _ => None,
        })
        .call(Call::Notarise, &tx, &[]);
    let reference_salts = vec![*transaction().wire().privacy_salt()];
    let expected = NotarisationPayload::Full { tx: tx.clone(), reference_salts };
    assert_eq!(node.notary_requests()[0].1.payload, expected);
    node.receive("Notary", acceptance());
    node.notary_signs(&tx);
    assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
}

#[test]
fn failover_keeps_eight_earlier_sessions_open_unless_the_notary_validates() {
    for (validating, kept) in [(false, 8), (true, 0)] {
        let mut node = requester(validating);
        for timeouts in 1..=10_usize {
            node.wait();
            let closed = node.outgoing().filter(|it| it.body == SessionMessage::End).count();
            assert_eq!(closed, timeouts.saturating_sub(kept));
        }
    }
}

#[test]
fn request_goes_from_a_draining_worker_to_the_next() {
    let mut node = requester(false);
    let (draining, _) = node.notary_requests().remove(0);
    node.receive(&draining, SessionMessage::Draining);
    assert!(node.wait() < Duration::from_secs(1));
    assert_ne!(node.notary_requests()[1].0, draining);
}

/// Makes "Me" and "You" the workers of a validating notary.
fn as_worker(network: &mut NetworkView) {
    network.notaries[0].validating = true;
    network.services.push(party("Notary"));
    network.providers.insert(name("Notary"), vec![name("Me"), name("You")]);
}

fn worker() -> Node {
    Node::new().with_network(as_worker)
}

/// Lets "Other" request the notarisation of `tx`.
fn submit(mut node: Node, tx: &SignedTransaction, reference_salts: Vec<[u8; 32]>) -> Node {
    let payload = NotarisationPayload::Full { tx: tx.clone(), reference_salts };
    let first = Some(NotarisationMessage::new(payload, &key("Other")).encode());
    let flow = VALIDATING_NOTARISE.to_owned();
    node.receive("Other", SessionMessage::Initiate { flow, app_version: 1, first });
    node
}

fn response(node: &Node) -> Option<NotarisationResponse> {
    NotarisationResponse::decode(node.sent("Other").last()?).ok()
}

fn overloaded() -> NotarisationResponse {
    NotarisationResponse::Refused(NotaryError::Overloaded { retry_after_millis: 1000 })
}

/// Returns, for each call of the notary service, whether the flow has found the transaction valid.
fn verdicts(node: &Node) -> Vec<bool> {
    let verdicts = node.requests.iter().filter_map(|request| match request {
        HostRequest::Notarise { invalid, .. } => Some(invalid.is_none()),
        _ => None,
    });
    verdicts.collect()
}

#[test]
fn worker_serves_only_its_own_validating_notary() {
    let tx = signed(payment("Other", &["Other"]), &["Other"]);
    let edits: [fn(&mut NetworkView); 3] = [
        |it| it.services.clear(),
        |it| it.notaries[0].validating = false,
        |it| it.notaries[0] = NotaryInfo { identity: party("You"), validating: true },
    ];
    for edit in edits {
        let node = Node::new().with_network(|it| {
            as_worker(it);
            edit(it);
        });
        let node = submit(node, &tx, Vec::new());
        assert_contains(&node.error(), "is not the validating notary");
        assert_eq!(node.requests, []);
    }
}

#[test]
fn worker_copies_and_keeps_a_transaction_for_its_other_parties() {
    for (owner, signers, is_copied) in [
        ("Other", &["Other"][..], false),
        ("Other", &["Other", "NonMember"], true),
        ("NonMember", &["Other"], true),
    ] {
        let tx = signed(payment(owner, signers), signers);
        let mut node = submit(worker(), &tx, Vec::new());
        assert_eq!(!node.sent("You").is_empty(), is_copied);
        if is_copied {
            node.receive("You", acceptance());
        }
        let signatures = vec![signature("Notary", &tx)];
        assert_eq!(response(&node), Some(NotarisationResponse::Signed(signatures)));
        assert_eq!(verdicts(&node), [true]);
        assert_eq!(node.recorded(), [KEPT]);
        let mut records = node.harness.steps.iter().flat_map(|step| &step.distributions);
        let may_recover = records.any(|it| it.peer == Audience::Owner(party(owner).owning_key));
        assert_eq!(may_recover, owner != "Other");
    }
}

#[test]
fn invalid_transaction_is_neither_copied_nor_kept() {
    let node = submit(worker(), &signed(payment("NonMember", &["Other"]), &[]), Vec::new());
    assert_eq!(verdicts(&node), [false]);
    assert_eq!(node.sent("You").len(), 0);
    assert_eq!(node.recorded(), []);
}

/// Submits a transaction with an attachment, and delivers the attachment or, if the worker has it,
/// its proof. The host reports an overload for the requests that `is_overloaded` selects.
fn submit_attachment(
    by: &[&str],
    is_stored: bool,
    is_overloaded: fn(&HostRequest) -> bool,
) -> Node {
    let tx = signed(payment("Other", &["Other"]).add_attachment(AttachmentId::of(FILE)), by);
    let node = worker().with_host(move |request| match request {
        HostRequest::MissingAttachments { .. } if is_stored => Some(Reply::Attachments(Vec::new())),
        HostRequest::Attachment { .. } | HostRequest::DigestDraft { .. } => {
            Some(Reply::Attachment(file()))
        }
        HostRequest::StagingUsage { .. } => {
            Some(Reply::StagingUsage(quorate_flow::StagingUsage::default()))
        }
        other => is_overloaded(other).then(|| Reply::NotaryResponse(overloaded())),
    });
    let mut node = submit(node, &tx, Vec::new());
    let message = match is_stored {
        true => canonical::encode(&(DELIVER_PROOF, file().proof.as_bytes().to_vec())),
        false => canonical::encode(&(DELIVER_PIECE, file().size, 0_u64, FILE)),
    };
    node.receive("Other", data(message));
    node
}

#[test]
fn member_is_charged_for_fetched_bytes_before_the_commit() {
    let is_charge = |it: &HostRequest| matches!(it, HostRequest::ChargeMember { .. });
    let fetched = submit_attachment(&["Other"], false, is_charge);
    let charge = HostRequest::ChargeMember { member: name("Other"), bytes: FILE.len() as u64 };
    assert_eq!(fetched.requests.last(), Some(&charge));
    assert_eq!(response(&fetched), Some(overloaded()));
    assert_eq!(fetched.recorded(), []);

    assert_eq!(submit_attachment(&["Other"], true, is_charge).recorded(), [KEPT]);
}

#[test]
fn overloaded_worker_retries_only_if_it_has_charged_for_attachments() {
    let is_commit = |it: &HostRequest| matches!(it, HostRequest::Notarise { .. });
    for (by, is_stored) in [(&["Other"][..], true), (&[], false)] {
        assert_eq!(response(&submit_attachment(by, is_stored, is_commit)), Some(overloaded()));
    }
    let mut node = submit_attachment(&["Other"], false, is_commit);
    let delays = Vec::from_iter((0..30).map(|_| node.wait().as_millis()));
    assert_eq!(delays[..6], [1000, 1000, 1000, 1000, 1000, 1250]);
    assert_eq!(delays[29], 60_000);
    assert_eq!(response(&node), None);
    let mut node = node.with_host(|_| None);
    node.wait();
    assert_eq!(node.recorded(), [KEPT]);
}

/// Submits a transaction that references one transaction for each of `salts`. The host returns
/// `stored` for each of them. Returns the positions of those that the salts have not shown.
fn unshown_references(stored: Option<SignedTransaction>, salts: Vec<[u8; 32]>) -> Vec<usize> {
    let ids = (0..salts.len()).map(|n| TxId::new(SecureHash::sha256(&n.to_le_bytes())));
    let mut ids = Vec::from_iter(ids);
    ids.sort();
    let draft = issuance("Other", &["Other"]);
    let draft = ids.iter().fold(draft, |draft, id| draft.add_reference(StateRef::new(*id, 0)));
    let node = worker().with_host(move |request| {
        let is_load = matches!(request, HostRequest::Transactions { .. });
        is_load.then(|| Reply::Transactions(Vec::from_iter(stored.clone())))
    });
    let node = submit(node, &signed(draft, &["Other"]), salts);
    assert_eq!(verdicts(&node), [true]);
    let is_unshown = |id| {
        let mut requests = node.requests.iter();
        requests.any(|it| matches!(it, HostRequest::Unshown { ids, .. } if ids.contains(id)))
    };
    (0..ids.len()).filter(|at| is_unshown(&ids[*at])).collect()
}

#[test]
fn salts_show_references_until_the_first_wrong_one() {
    let right = *transaction().wire().privacy_salt();
    assert_eq!(unshown_references(Some(transaction()), vec![right; 2]).len(), 0);
    assert_eq!(unshown_references(Some(transaction()), vec![right, [1; 32], right]), [1, 2]);
    assert_eq!(unshown_references(None, vec![right]), [0]);
}

#[test]
fn salts_show_references_up_to_the_size_limit() {
    const FITTING: usize = 128;
    let padded = |bytes| {
        let padding = TransactionState { data: vec![0; bytes], ..output("Me", "Notary") };
        signed(issuance("Me", &["Me"]).add_output(padding), &[])
    };
    let stored = padded(MAX_DEPENDENCY_BYTES / FITTING - padded(0).encoded_len());
    assert_eq!(stored.encoded_len() * FITTING, MAX_DEPENDENCY_BYTES);
    let salts = vec![*stored.wire().privacy_salt(); FITTING + 1];
    assert_eq!(unshown_references(Some(stored), salts), [FITTING]);
}
