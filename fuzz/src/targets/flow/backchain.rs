//! Both sides of a backchain transfer, against a hostile peer.
//!
//! Each part is one message of the peer. A fuzzer cannot guess hashes, so the first byte of a part
//! may select a short form, in which each further byte names a transaction of [`HISTORY`]:
//!
//! * `o`: an offer, and the ancestors that come with it;
//! * `d`: a page;
//! * `p`: a request for a page, after one byte for its length and one for the peer's limits;
//! * `a`: a request for the attachment of the history;
//! * `c`: a piece of an attachment, after one byte for the attachment's size.
//!
//! Any other part is the encoded message itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use quorate_flow::standard::{self, AncestorWalk, dependencies_of};
use quorate_flow::{
    AttachmentHandle, ContentId, Context, Envelope, FlowError, FlowOutcome, HostRequest, Owner,
    Reply, Responder, Session, SessionId, SessionMessage, SignaturePolicy, StagingUsage,
    StepCommit,
};
use quorate_identity::SecureHash;
use quorate_ledger::canonical::encode;
use quorate_ledger::{
    AttachmentId, Command, ContractRef, SignedTransaction, StateRef, TransactionBuilder,
    TransactionState, TxId,
};

use super::{NETWORK, Node};
use crate::support::name;

const LENGTH: usize = 64;
/// The transaction that [`Sender`] offers. The later ones must stay private.
const OFFERED: usize = 56;
const ATTACHMENT: &[u8] = b"terms";

/// Each transaction spends outputs of the two before it. Together they are too large for the
/// journal, so the receiver needs the staging area.
static HISTORY: LazyLock<Vec<SignedTransaction>> = LazyLock::new(|| {
    let me = &NETWORK.me;
    let notary = &NETWORK.parties[&name("Other")];
    let state = TransactionState {
        state_type: "fuzz.State".to_owned(),
        contract: ContractRef { name: "fuzz.Contract".to_owned(), code: SecureHash::ZERO },
        notary: notary.clone(),
        participants: vec![me.owning_key.clone()],
        data: vec![0; 2_000],
    };
    let mut history: Vec<SignedTransaction> = Vec::new();
    for number in 0..LENGTH {
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_output(state.clone())
            .add_output(state.clone())
            .add_command(Command::new("fuzz.Move", [me.owning_key.clone()]));
        for (index, parent) in (0..2).zip(history.iter().rev()) {
            builder = builder.add_input(StateRef::new(parent.id(), index));
        }
        if number == 5 {
            builder = builder.add_attachment(AttachmentId::of(ATTACHMENT));
        }
        history.push(SignedTransaction::unsigned(builder.build([1; 32]).unwrap()));
    }
    history
});

/// Starts the responder of `flow`, and sends it a message for each part. Returns `Some` if the
/// transfer completes.
pub(super) fn transfer(flow: &str, parts: &[&[u8]]) -> Option<()> {
    let mut node = Node::new();
    node.host = Some(Host::default());
    for (sequence, envelope) in (1..).zip(peer_messages(flow, parts)) {
        node.deliver(sequence, envelope);
    }
    let mut outcomes = node.commits.iter().filter_map(|step| step.outcome.as_ref());
    let is_complete = outcomes.any(|outcome| matches!(outcome, FlowOutcome::Completed { .. }));
    node.finish();
    is_complete.then_some(())
}

/// Returns the messages with which a peer opens a session for `flow`, and sends each part.
pub(super) fn peer_messages(flow: &str, parts: &[&[u8]]) -> impl Iterator<Item = Envelope> {
    let initiate = SessionMessage::Initiate { flow: flow.to_owned(), app_version: 1, first: None };
    let data =
        parts.iter().map(|part| SessionMessage::Data { payload: payload(part), last: false });
    (0..).zip([initiate].into_iter().chain(data)).map(|(sequence, body)| {
        let end = (SessionId::from_bytes([6; 16]), true);
        Envelope::new(name("You"), name("Me"), end, sequence, Owner::anonymous(1), body)
    })
}

/// Expands a short form. The numbers are those of the variants of `ExchangeMessage`.
fn payload(part: &[u8]) -> Vec<u8> {
    let transaction = |byte: &u8| HISTORY[usize::from(*byte) % LENGTH].clone();
    let transactions = |bytes: &[u8]| Vec::from_iter(bytes.iter().take(LENGTH).map(transaction));
    let ids = |bytes: &[u8]| Vec::from_iter(transactions(bytes).iter().map(SignedTransaction::id));
    match part {
        [b'd', rest @ ..] => encode(&(2_u8, transactions(rest))),
        [b'a'] => encode(&(3_u8, AttachmentId::of(ATTACHMENT), 0_u64, u64::MAX)),
        [b'c', size, rest @ ..] => encode(&(4_u8, u64::from(*size), 0_u64, rest)),
        [b'o', offered, rest @ ..] => encode(&(0_u8, transaction(offered), transactions(rest))),
        [b'p', length, limit, rest @ ..] => {
            let ids = BTreeSet::from_iter(ids(rest));
            let limit = u64::from(*limit);
            encode(&(1_u8, ids, u32::from(*length), limit, limit << 16))
        }
        _ => part.to_vec(),
    }
}

/// Responds to a flow's requests as a node would, but considers every transaction valid.
#[derive(Default)]
pub(super) struct Host {
    staged: BTreeMap<Vec<u8>, Vec<u8>>,
    drafts: BTreeMap<ContentId, Vec<u8>>,
    verified: BTreeSet<TxId>,
    recorded: BTreeSet<TxId>,
}

impl Host {
    /// Checks that a transaction is recorded only after its verification and after its parents.
    pub(super) fn commit(&mut self, step: &StepCommit) {
        if let Some(staged) = &step.staged {
            self.staged.extend(staged.entries.iter().cloned());
        }
        if let Some(piece) = &step.piece {
            let draft = self.drafts.entry(piece.content).or_default();
            assert_eq!(draft.len() as u64, piece.offset);
            draft.extend(&piece.bytes);
        }
        for recording in &step.recordings {
            let transaction = &recording.transaction;
            assert!(self.verified.contains(&transaction.id()));
            assert!(dependencies_of(transaction).is_subset(&self.recorded));
            self.recorded.insert(transaction.id());
        }
    }

    pub(super) fn execute(&mut self, request: HostRequest) -> Reply {
        match request {
            HostRequest::MissingTransactions { mut ids, .. } => {
                ids.retain(|id| !self.recorded.contains(id));
                Reply::TxIds(ids)
            }
            HostRequest::Unshown { ids, .. } => Reply::TxIds(ids),
            HostRequest::MissingAttachments { ids } => Reply::Attachments(ids),
            HostRequest::Attachment { .. } => {
                Reply::Attachment(AttachmentHandle::of(ContentId([0; 16]), ATTACHMENT))
            }
            HostRequest::ReadAttachment { .. } => Reply::Payload(ATTACHMENT.to_vec()),
            HostRequest::DigestDraft { content, .. } => {
                Reply::Attachment(AttachmentHandle::of(content, &self.drafts[&content]))
            }
            HostRequest::Verify { transaction, dependencies, .. } => {
                for transaction in dependencies.iter().chain([&transaction]) {
                    assert!(dependencies_of(transaction).is_subset(&self.verified));
                    self.verified.insert(transaction.id());
                }
                Reply::Done
            }
            HostRequest::Ancestors(query) => {
                let mut walk = AncestorWalk::new(&query);
                while let Some(ids) = walk.next_ids() {
                    let _ = ids.into_iter().all(|id| walk.add(ancestor(id)));
                }
                Reply::Transactions(walk.finish())
            }
            HostRequest::Staged { keys, .. } => {
                let entry = |key: Vec<u8>| self.staged.get(&key).map(|it| (key, it.clone()));
                Reply::Staged(keys.into_iter().filter_map(entry).collect())
            }
            HostRequest::Deposit { .. } => Reply::Done,
            HostRequest::StagingUsage { .. } => Reply::StagingUsage(StagingUsage::default()),
            other => panic!("a transfer made the request {}", other.kind()),
        }
    }
}

fn ancestor(id: TxId) -> SignedTransaction {
    let found = HISTORY[..OFFERED].iter().find(|it| it.id() == id);
    let found = found.expect("the sender reads only the backchain of its offer");
    found.clone()
}

pub(super) struct Sender;

impl Responder for Sender {
    const INITIATED_BY: &'static str = "fuzz.Request";

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        standard::send_transaction(&ctx, &session, &HISTORY[OFFERED]).await
    }
}

pub(super) struct Receiver;

impl Responder for Receiver {
    const INITIATED_BY: &'static str = "fuzz.Offer";

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        standard::receive_transaction(&ctx, &session, SignaturePolicy::All).await?;
        Ok(())
    }
}
