//! The flow journal: the requests that a flow makes and the replies that it receives.
//!
//! Each entry stores the kind and a fingerprint of the request, to detect non-determinism during
//! replay, and the complete reply, to return it again.
//!
//! An entry is the Borsh encoding of the format version, the kind, the fingerprint and a
//! `StoredReply`. [`describe_entry`] shows it to operators.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::account::{Account, AccountLookup, AccountName};
use quorate_ledger::canonical::{self, base64_bytes};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{AggregateQuery, Criteria, Group, Page, VaultQuery};
use quorate_ledger::{
    AttachmentId, ContractRef, NetworkBasis, NotarisationMessage, NotarisationRequest,
    NotarisationResponse, RequestSignature, SignedTransaction, StateAndRef, StateRef, Timestamp,
    TransactionSignature, TxId,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::attachment::{AttachmentHandle, ContentId};
use crate::availability::Backoff;
use crate::commit::{Deposit, Finality, Recording, StatesToRecord};
use crate::error::FlowError;
use crate::ids::SessionId;
use crate::transfer::{AncestorQuery, StagingUsage, TransferId};
use crate::values::borsh_base64;
pub(crate) use crate::values::{LockTarget, Selection, SelectionRequest, SignaturePolicy};

/// The format version that is written into a flow's checkpoint header and each journal entry.
pub const ENTRY_VERSION: u32 = 1;

/// The arguments of [`HostRequest::Lock`].
#[derive(Debug, Clone, PartialEq)]
pub struct LockQuery {
    /// The criteria that vault states must match to be soft-locked.
    pub criteria: Criteria,
    /// The amount, number or exact set of states to lock.
    pub target: LockTarget,
    /// The maximum number of states to lock.
    pub max_states: u32,
}

/// A request from a flow for work that the node performs, such as signing or reading the store. A
/// request may be performed more than once.
#[derive(Debug, Clone, PartialEq)]
pub enum HostRequest {
    /// Signs a transaction with this node's keys. The reply is [`Reply::Signatures`].
    Sign {
        /// The ID of the transaction to sign.
        id: TxId,
        /// The keys to sign the transaction with. This node must hold all of them.
        by: Vec<PublicKey>,
    },
    /// Signs a notarisation request with this node's legal identity key. The reply is
    /// [`Reply::RequestSignature`].
    SignNotarisation {
        /// The notarisation request to sign.
        request: NotarisationRequest,
    },
    /// Validates a notarisation request and records its inputs as spent. Only a notary can do this.
    /// The reply is [`Reply::NotaryResponse`].
    Notarise {
        /// The party that requests notarisation.
        requester: Party,
        /// The notarisation request. A validating notary has already verified the transaction in
        /// it.
        message: Box<NotarisationMessage>,
        /// Why the transaction failed verification, if it did. Nothing is then recorded as spent.
        invalid: Option<String>,
    },
    /// Charges a member's rate limit at this validating notary for data that the flow is about to
    /// store. The reply is [`Reply::Done`], or an overload in [`Reply::NotaryResponse`].
    ChargeMember {
        /// The member that has sent the data.
        member: X500Name,
        /// The size of the data.
        bytes: u64,
    },
    /// Verifies the signatures, backchain and contracts of `transaction`. The `dependencies` are
    /// verified too, with all their signatures required. The reply is [`Reply::Done`].
    Verify {
        /// The transaction to verify.
        transaction: SignedTransaction,
        /// The backchain transactions that are not in the store, in topological order.
        dependencies: Vec<SignedTransaction>,
        /// The flow's drafts that the transaction and its dependencies reference.
        attachments: Vec<AttachmentHandle>,
        /// The transactions that the flow has recorded as final but not committed yet, or has
        /// verified and staged. They count as stored, so they are not verified again, and they are
        /// not part of the fingerprint.
        recorded: Vec<SignedTransaction>,
        /// The signatures that must be present on the transaction.
        signatures: SignaturePolicy,
        /// The peer that sent the transactions. The node fetches missing contract modules from it.
        /// It is not part of the fingerprint.
        sender: Option<X500Name>,
    },
    /// Finds which of the given transactions are not stored as final. The reply is
    /// [`Reply::TxIds`].
    MissingTransactions {
        /// The IDs of the transactions to look for.
        ids: Vec<TxId>,
        /// Who will learn the result.
        inquirer: Inquirer,
    },
    /// Finds the final transactions that a peer may lack: those that were not exchanged with it, and
    /// to which it is not [entitled](crate::standard::is_entitled). A host may return more, which
    /// costs a round trip. The reply is [`Reply::TxIds`].
    Unshown {
        /// The peer that has named the transactions.
        peer: X500Name,
        /// Their descendant. If it was exchanged with the peer, so was its backchain.
        offered: TxId,
        /// The IDs of the transactions.
        ids: Vec<TxId>,
    },
    /// Loads final transactions from the store in the order of `ids`, until `max_bytes` is reached.
    /// Repeated and unknown IDs are skipped. The reply is [`Reply::Transactions`].
    Transactions {
        /// The IDs of the transactions to load.
        ids: Vec<TxId>,
        /// The size limit of the reply, in bytes. The first transaction is included even if it
        /// exceeds the limit. A replay returns the recorded reply, so the limit is not part of the
        /// request's fingerprint.
        max_bytes: usize,
    },
    /// Loads final transactions and their nearest ancestors. The reply is [`Reply::Transactions`].
    Ancestors(AncestorQuery),
    /// Stores encrypted copies of transactions and their attachments with a notary. Returns
    /// [`Reply::Done`] once they are durable, [`Reply::Unavailable`] or [`Reply::Pending`].
    Deposit {
        /// The preferred notary.
        notary: Option<X500Name>,
        /// The peer whose share of the node's quota the deposits use.
        peer: Option<X500Name>,
        /// The transactions. Without any, the host only checks its earlier deposits for a rollback.
        deposits: Vec<Deposit>,
        /// The flow's drafts that they reference.
        attachments: Vec<AttachmentHandle>,
        /// The request fails if one of these notaries is closed.
        must_be_open: Vec<X500Name>,
        /// Whether the flow's step must be committed first.
        after_commit: bool,
        /// Whether the host may reply [`Reply::Pending`] at once, and deposit in the background.
        may_detach: bool,
    },
    /// Reads the staged data of a backchain transfer. The reply is [`Reply::Staged`].
    Staged {
        /// The transfer that owns the data.
        transfer: TransferId,
        /// The distinct keys to read. Unknown keys are skipped.
        keys: Vec<Vec<u8>>,
    },
    /// Measures the staged data of the transfers with a peer. The reply is
    /// [`Reply::StagingUsage`].
    StagingUsage {
        /// The other side of the transfers.
        peer: X500Name,
        /// The flow's own transfer, if it has staged anything.
        transfer: Option<TransferId>,
    },
    /// Loads stored transactions that are not final yet: a specific one, or the first batch of
    /// those recorded before a given time. The reply is [`Reply::Transactions`].
    InFlight {
        /// The ID of the transaction to load, or `None` for any that is not final yet.
        id: Option<TxId>,
        /// Only transactions that were recorded before this time are returned.
        before: Timestamp,
    },
    /// Marks vault states as consumed by transactions that this node may never receive. The reply
    /// is [`Reply::Done`].
    MarkConsumed {
        /// The consumed states, each with the ID of the transaction that consumed it.
        states: Vec<(StateRef, TxId)>,
    },
    /// Loads output states of stored transactions. All of the states must exist. The reply is
    /// [`Reply::States`].
    States {
        /// The references of the states to load.
        refs: Vec<StateRef>,
    },
    /// Looks up an account in the vault. The reply is [`Reply::Account`].
    Account(AccountLookup),
    /// Computes the account that this node has, or would have, under a name. The reply is
    /// [`Reply::Account`].
    DeriveAccount(AccountName),
    /// Creates a fresh key. The reply is [`Reply::Keys`].
    FreshKey {
        /// The node's identity key, or one of its account keys.
        owner: PublicKey,
        /// The flow's entropy for this key.
        entropy: [u8; 32],
    },
    /// Finds the owner of each key that is one of this node's fresh keys. The reply is [`Reply::Keys`].
    FreshKeyOwners(Vec<PublicKey>),
    /// Looks up the oldest link of a fresh key in the vault. The reply is [`Reply::States`].
    KeyLink(PublicKey),
    /// Queries the vault. The reply is [`Reply::Page`].
    Query(VaultQuery),
    /// Summarises vault states. The reply is [`Reply::Groups`].
    Aggregate(AggregateQuery),
    /// Soft-locks vault states until the flow finishes. The reply is [`Reply::States`] or
    /// [`FlowError::Insufficient`].
    Lock(LockQuery),
    /// Soft-locks states that cover an amount, and may wait for other flows to release them. The
    /// reply is [`Reply::Selection`].
    Select(SelectionRequest),
    /// Makes later soft lock requests of all flows select these states only if no others suffice.
    /// The reply is [`Reply::Done`].
    AvoidStates {
        /// The references of the states to avoid.
        refs: Vec<StateRef>,
    },
    /// Finds which of the given attachments are not in the store. The reply is
    /// [`Reply::Attachments`].
    MissingAttachments {
        /// The IDs of the attachments to look for.
        ids: Vec<AttachmentId>,
    },
    /// Looks up a stored attachment, which must exist. The reply is [`Reply::Attachment`].
    Attachment {
        /// The ID of the attachment.
        id: AttachmentId,
    },
    /// Reads a part of an attachment or a draft. The reply is [`Reply::Payload`].
    ReadAttachment {
        /// The ID of its content.
        content: ContentId,
        /// The bytes to read, all of which must exist.
        range: Range<u64>,
    },
    /// Hashes a draft that the flow has received. The reply is [`Reply::Attachment`].
    DigestDraft {
        /// The ID of the draft.
        content: ContentId,
        /// Its size in bytes.
        size: u64,
    },
    /// Stores an attachment. The reply is [`Reply::Done`].
    StoreAttachment {
        /// The content of the attachment.
        data: Vec<u8>,
    },
    /// Runs an application's action outside the ledger. The reply is [`Reply::Json`].
    SideEffect {
        /// The name under which the application registered the external action (side effect).
        name: String,
        /// The arguments of the application's external action (side effect), as JSON.
        arguments: String,
    },
    /// Finds the parties whose replaced keys have signed stale issuances among these transactions.
    /// Unknown IDs are skipped. The reply is [`Reply::Parties`].
    StaleSigners(Vec<TxId>),
}

impl HostRequest {
    /// Returns the name of the request type, for display and for metric labels.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Sign { .. } => "sign",
            Self::SignNotarisation { .. } => "sign-notarisation",
            Self::Notarise { .. } => "notarise",
            Self::ChargeMember { .. } => "charge-member",
            Self::Verify { .. } => "verify",
            Self::MissingTransactions { .. } => "missing",
            Self::Unshown { .. } => "unshown",
            Self::Transactions { .. } => "transactions",
            Self::Ancestors(_) => "ancestors",
            Self::Deposit { .. } => "deposit",
            Self::Staged { .. } => "staged",
            Self::StagingUsage { .. } => "staging-usage",
            Self::InFlight { .. } => "in-flight",
            Self::MarkConsumed { .. } => "mark-consumed",
            Self::States { .. } => "states",
            Self::Account(_) => "account",
            Self::DeriveAccount(_) => "derive-account",
            Self::FreshKey { .. } => "fresh-key",
            Self::FreshKeyOwners(_) => "fresh-key-owners",
            Self::KeyLink(_) => "key-link",
            Self::Query(_) => "query",
            Self::Aggregate(_) => "aggregate",
            Self::Lock(_) => "lock",
            Self::Select(_) => "select",
            Self::AvoidStates { .. } => "avoid-states",
            Self::MissingAttachments { .. } => "missing-attachments",
            Self::Attachment { .. } => "attachment",
            Self::ReadAttachment { .. } => "read-attachment",
            Self::DigestDraft { .. } => "digest-draft",
            Self::StoreAttachment { .. } => "store-attachment",
            Self::SideEffect { .. } => "side-effect",
            Self::StaleSigners(_) => "stale-signers",
        }
    }

    /// Returns true if this request to the node may read data that the flow has not committed yet,
    /// in which case the flow may have to checkpoint first. [`Self::Ancestors`] is exempt, because
    /// it carries the flow's uncommitted transactions.
    pub(crate) fn reads_store(&self) -> bool {
        !matches!(
            self,
            Self::Sign { .. }
                | Self::SignNotarisation { .. }
                | Self::ChargeMember { .. }
                | Self::DeriveAccount(_)
                | Self::FreshKey { .. }
                | Self::FreshKeyOwners(_)
                | Self::Ancestors(_)
                | Self::Deposit { .. }
        )
    }

    /// Returns true if this request to the node has an effect whose idempotency key is the flow ID
    /// and the operation's sequence number.
    ///
    /// The flow and all its earlier inputs (entropy, time and messages) must be durable first, so
    /// that a retry with the same key makes the same request. A validating notary's decision counts
    /// too, because its flow must survive to record the transaction.
    pub(crate) fn has_side_effect(&self) -> bool {
        matches!(
            self,
            Self::SideEffect { .. }
                | Self::Lock(_)
                | Self::Select(_)
                | Self::Deposit { after_commit: true, .. }
                | Self::Notarise { .. }
        )
    }

    /// Returns whether the request transfers attachments, which can have hundreds of megabytes.
    pub(crate) fn transfers_attachments(&self) -> bool {
        let has_attachments = |it: &Deposit| !it.transaction.wire().attachments().is_empty();
        matches!(self, Self::Deposit { deposits, .. } if deposits.iter().any(has_attachments))
    }
}

/// Who learns which transactions the node has. That decides on the [hidden](Recording::is_hidden) ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inquirer {
    /// The node's own code, from which nothing is hidden.
    Node,
    /// A hidden transaction counts as missing, unless it was exchanged with this peer.
    Peer(X500Name),
    /// A package, for which every hidden transaction counts as missing.
    Package,
}

/// The result of a flow operation. It is stored, so that a replay of the flow gets the same result.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The operation succeeded and has no return value.
    Done,
    /// The ID of a newly opened session.
    Session(SessionId),
    /// The bytes of a received message or of an attachment.
    Payload(#[serde(with = "base64_bytes")] Vec<u8>),
    /// The node's current time.
    Time(Timestamp),
    /// 32 unpredictable bytes that the flow requested, journalled so that a replay gets the same.
    Entropy(SecureHash),
    /// A party from the network map.
    Party(Party),
    /// The notaries of the network.
    Notaries(Vec<NotaryInfo>),
    /// The legal names of nodes or services.
    Names(Vec<X500Name>),
    /// The hash of the network parameters, if the network has any.
    Hash(Option<SecureHash>),
    /// The name and code hash of an installed contract.
    Contract(ContractRef),
    /// A signature over a notarisation request.
    RequestSignature(RequestSignature),
    /// The notary's response to a notarisation request.
    NotaryResponse(NotarisationResponse),
    /// Signatures over a transaction.
    Signatures(#[serde(with = "borsh_base64")] Vec<TransactionSignature>),
    /// The IDs of transactions that are missing from the store.
    TxIds(Vec<TxId>),
    /// Transactions loaded from the store.
    Transactions(Vec<SignedTransaction>),
    /// States that were loaded or soft-locked.
    States(#[serde(with = "borsh_base64")] Vec<StateAndRef>),
    /// The IDs of attachments that are missing from the store.
    Attachments(#[serde(with = "borsh_base64")] Vec<AttachmentId>),
    /// One page of a vault query result.
    Page(Page),
    /// The result of an application's external action (side effect), or its settings, as JSON.
    Json(String),
    /// The keys and values of staged entries.
    Staged(#[serde(with = "borsh_base64")] Vec<(Vec<u8>, Vec<u8>)>),
    /// The size of the staged data of the transfers with a peer.
    StagingUsage(StagingUsage),
    /// The operation failed with this error.
    Failed(FlowError),
    /// The states that a selection has locked, or the reason why it could not.
    Selection(Selection),
    /// The result of an aggregate vault query.
    Groups(Vec<Group>),
    /// Members of the network.
    Parties(Vec<Party>),
    /// The request cannot be served at present, for this reason. The flow may repeat it.
    Unavailable(String),
    /// The request runs in the background. The flow repeats it to get the result.
    Pending,
    /// An account, if there is one.
    Account(Option<Account>),
    /// A stored attachment or a complete draft.
    Attachment(AttachmentHandle),
    /// One key for each that was requested, if there is one.
    Keys(Vec<Option<PublicKey>>),
    /// What a new transaction states about the network.
    Basis(NetworkBasis),
}

impl Reply {
    /// Returns a description of the reply type, for error messages.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Done => "an empty reply",
            Self::Session(_) => "a session",
            Self::Payload(_) => "bytes",
            Self::Time(_) => "a time",
            Self::Entropy(_) => "entropy",
            Self::Party(_) => "a party",
            Self::Parties(_) => "parties",
            Self::Notaries(_) => "notaries",
            Self::Names(_) => "names",
            Self::Hash(_) => "a hash",
            Self::Contract(_) => "a contract",
            Self::RequestSignature(_) => "a request signature",
            Self::NotaryResponse(_) => "a notarisation response",
            Self::Signatures(_) => "signatures",
            Self::TxIds(_) => "transaction ids",
            Self::Transactions(_) => "transactions",
            Self::States(_) => "states",
            Self::Attachments(_) => "attachment ids",
            Self::Page(_) => "a page of states",
            Self::Groups(_) => "groups of states",
            Self::Json(_) => "JSON",
            Self::Staged(_) => "staged data",
            Self::StagingUsage(_) => "the usage of the staging area",
            Self::Failed(_) => "an error",
            Self::Unavailable(_) => "a temporary failure",
            Self::Pending => "a pending result",
            Self::Selection(_) => "a selection",
            Self::Account(_) => "an account",
            Self::Attachment(_) => "an attachment",
            Self::Keys(_) => "keys",
            Self::Basis(_) => "the basis of a transaction",
        }
    }
}

/// The state that lets a flow waiting for a service, such as a notary, try another of its nodes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FailoverWait {
    /// The number of earlier requests to the service's nodes that timed out.
    pub(crate) attempt: u32,
    /// Sessions with the service's nodes that were tried earlier. A late response from one of them
    /// is also accepted.
    pub(crate) earlier: Vec<SessionId>,
}

/// An operation that a flow's code asks the node to perform, such as a send, receive or sleep.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Request {
    OpenSession {
        peer: X500Name,
        flow: String,
    },
    Send {
        session: SessionId,
        payload: Vec<u8>,
    },
    Receive {
        session: SessionId,
        timeout: Option<Duration>,
        /// Present if this receive can fail over to another node of a service. It does not affect
        /// what is received, so the determinism check during replay ignores it.
        failover: Option<FailoverWait>,
    },
    Close(SessionId),
    Sleep(Duration),
    Backoff(Backoff),
    Now,
    Entropy,
    EnterSubFlow(&'static str),
    Record {
        recordings: Vec<Recording>,
        /// The flow's drafts that the recorded transactions reference.
        attachments: Vec<AttachmentHandle>,
    },
    Party(X500Name),
    PartyOfKey(PublicKey),
    /// Checks that the node accepts an issuer for the named application.
    CheckIssuer(String, Party),
    Members,
    Notaries,
    /// Looks up the nodes that act for a party.
    NodesOf(X500Name),
    /// Looks up the available workers of a notary, except this node.
    OtherWorkers(X500Name),
    /// Looks up the names of the services that this node provides.
    Services,
    Parameters,
    /// Looks up what a new transaction with these signers states about the network.
    Basis(BTreeSet<PublicKey>),
    Contract(String),
    /// Looks up the settings of the named application.
    Settings(String),
    /// Looks up the grants of the named application.
    Grants(String),
    /// Starts a sequence of operations that has one journal entry.
    Round,
    Host(HostRequest),
}

impl Request {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::OpenSession { .. } => "open-session",
            Self::Send { .. } => "send",
            Self::Receive { .. } => "receive",
            Self::Close(_) => "close",
            Self::Sleep(_) => "sleep",
            Self::Backoff(_) => "backoff",
            Self::Now => "now",
            Self::Entropy => "entropy",
            Self::EnterSubFlow(_) => "enter",
            Self::Record { .. } => "record",
            Self::Party(_) => "party",
            Self::PartyOfKey(_) => "party-of-key",
            Self::CheckIssuer(..) => "check-issuer",
            Self::Members => "members",
            Self::Notaries => "notaries",
            Self::NodesOf(_) => "nodes-of",
            Self::OtherWorkers(_) => "other-workers",
            Self::Services => "services",
            Self::Parameters => "parameters",
            Self::Basis(_) => "basis",
            Self::Contract(_) => "contract",
            Self::Settings(_) => "settings",
            Self::Grants(_) => "grants",
            Self::Round => "round",
            Self::Host(request) => request.kind(),
        }
    }

    /// Returns a hash of the request, so that a replay can detect non-determinism. It covers IDs,
    /// hashes and amounts, and nothing whose encoding may change between releases.
    pub(crate) fn tag(&self) -> u64 {
        let mut fingerprint = Fingerprint::new(self.kind());
        match self {
            Self::OpenSession { peer, flow } => fingerprint.text(peer).text(flow),
            Self::Send { session, payload } => fingerprint.bytes(session.as_bytes()).bytes(payload),
            Self::Receive { session, timeout, .. } => {
                fingerprint.bytes(session.as_bytes());
                match timeout {
                    None => fingerprint.text("for ever"),
                    Some(timeout) => fingerprint.text(timeout.as_micros()),
                }
            }
            Self::Close(session) => fingerprint.bytes(session.as_bytes()),
            Self::Sleep(duration) => fingerprint.text(duration.as_micros()),
            Self::Backoff(backoff) => fingerprint.text(backoff.requested().as_micros()),
            Self::Now
            | Self::Entropy
            | Self::Members
            | Self::Notaries
            | Self::Services
            | Self::Parameters
            | Self::Round => &mut fingerprint,
            Self::NodesOf(party) | Self::OtherWorkers(party) => fingerprint.text(party),
            Self::EnterSubFlow(flow) => fingerprint.text(flow),
            Self::Record { recordings, .. } => {
                for recording in recordings {
                    fingerprint
                        .text(recording.transaction.id())
                        .text(match recording.states {
                            StatesToRecord::None => "none",
                            StatesToRecord::OnlyRelevant => "relevant",
                            StatesToRecord::AllVisible => "all",
                        })
                        .text(match recording.finality {
                            Finality::InFlight => "in flight",
                            Finality::Final => "final",
                            Finality::Void => "void",
                        });
                }
                &mut fingerprint
            }
            Self::Party(name) => fingerprint.text(name),
            Self::CheckIssuer(app, issuer) => {
                fingerprint.text(app).text(issuer).text(&issuer.owning_key)
            }
            Self::PartyOfKey(key) => fingerprint.text(key),
            Self::Basis(signers) => fingerprint.texts(signers),
            Self::Contract(name) | Self::Settings(name) | Self::Grants(name) => {
                fingerprint.text(name)
            }
            Self::Host(request) => request.fingerprint(&mut fingerprint),
        };
        fingerprint.finish()
    }
}

impl HostRequest {
    fn fingerprint<'a>(&self, fingerprint: &'a mut Fingerprint) -> &'a mut Fingerprint {
        match self {
            Self::Sign { id, by } => fingerprint.text(id).texts(by),
            Self::SignNotarisation { request } => fingerprint.bytes(&request.encode()),
            Self::Notarise { requester, message, .. } => {
                fingerprint.text(&requester.name).bytes(&message.encode())
            }
            Self::ChargeMember { member, .. } => fingerprint.text(member),
            Self::Verify { transaction, dependencies, signatures, .. } => {
                fingerprint.text(transaction.id());
                fingerprint.texts(dependencies.iter().map(SignedTransaction::id));
                match signatures {
                    SignaturePolicy::All => fingerprint.text("all"),
                    SignaturePolicy::AllButNotary => fingerprint.text("all but notary"),
                    SignaturePolicy::AllBut(keys) => fingerprint.text("all but").texts(keys),
                }
            }
            Self::MissingTransactions { ids, .. }
            | Self::Unshown { ids, .. }
            | Self::StaleSigners(ids)
            | Self::Transactions { ids, .. } => fingerprint.texts(ids),
            Self::Ancestors(query) => fingerprint.texts(&query.ids),
            Self::Deposit { deposits, .. } => {
                fingerprint.texts(deposits.iter().map(|it| it.transaction.id()))
            }
            // These occur only in rounds, whose operations are never replayed.
            Self::Staged { .. } | Self::StagingUsage { .. } => fingerprint,
            Self::InFlight { id, before } => fingerprint.texts(id).text(before),
            Self::MarkConsumed { states } => {
                fingerprint.texts(states.iter().map(|(state, _)| state))
            }
            Self::States { refs } | Self::AvoidStates { refs } => fingerprint.texts(refs),
            Self::Account(lookup) => fingerprint.json(lookup),
            Self::DeriveAccount(name) => fingerprint.text(name),
            Self::FreshKey { owner, entropy } => fingerprint.text(owner).bytes(entropy),
            Self::FreshKeyOwners(keys) => fingerprint.texts(keys),
            Self::KeyLink(key) => fingerprint.text(key),
            Self::Query(query) => fingerprint.json(query),
            Self::Aggregate(query) => fingerprint.json(query),
            Self::Lock(query) => {
                fingerprint.json(&query.criteria).text(query.max_states);
                match &query.target {
                    LockTarget::Sum { schema, column, at_least } => {
                        fingerprint.text("sum").text(schema).text(column).text(at_least)
                    }
                    LockTarget::References(refs) => fingerprint.text("references").texts(refs),
                    LockTarget::Count(count) => fingerprint.text("count").text(count),
                }
            }
            Self::Select(request) => fingerprint
                .json(&request.alternatives)
                .text(&request.schema)
                .text(&request.column)
                .text(request.at_least)
                .text(request.max_states),
            Self::MissingAttachments { ids } => {
                for id in ids {
                    fingerprint.bytes(&canonical::encode(id));
                }
                fingerprint
            }
            Self::Attachment { id } => fingerprint.bytes(&canonical::encode(id)),
            Self::ReadAttachment { content, range } => {
                fingerprint.bytes(&content.0).text(range.start).text(range.end)
            }
            Self::DigestDraft { content, size } => fingerprint.bytes(&content.0).text(size),
            Self::StoreAttachment { data } => fingerprint.bytes(data),
            Self::SideEffect { name, arguments } => fingerprint.text(name).text(arguments),
        }
    }
}

/// Accumulates length-prefixed values and hashes them into a 64-bit fingerprint.
struct Fingerprint(Vec<u8>);

impl Fingerprint {
    fn new(kind: &str) -> Self {
        let mut fingerprint = Self(Vec::with_capacity(128));
        fingerprint.bytes(kind.as_bytes());
        fingerprint
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        self.0.extend_from_slice(bytes);
        self
    }

    fn text(&mut self, text: impl std::fmt::Display) -> &mut Self {
        self.bytes(text.to_string().as_bytes())
    }

    fn texts<T: std::fmt::Display>(&mut self, texts: impl IntoIterator<Item = T>) -> &mut Self {
        for text in texts {
            self.text(text);
        }
        self
    }

    fn json(&mut self, value: &impl Serialize) -> &mut Self {
        let bytes = serde_json::to_vec(value).expect("plain data always serialises to JSON");
        self.bytes(&bytes)
    }

    fn finish(&self) -> u64 {
        let hash = SecureHash::sha256(&self.0);
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&hash.as_bytes()[..8]);
        u64::from_be_bytes(bytes)
    }
}

/// A decoded entry of a flow's replay journal: one operation and its result.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub(crate) kind: String,
    pub(crate) tag: u64,
    pub(crate) reply: Reply,
}

/// The stored form of a [`Reply`]. Variants may only be appended.
#[derive(BorshSerialize, BorshDeserialize)]
enum StoredReply<'a> {
    /// Any other reply. JSON lets its type gain fields, but the most frequent and the largest
    /// replies would take too much space in it.
    Json(Vec<u8>),
    Done,
    Payload(Cow<'a, [u8]>),
    Transactions(Cow<'a, [SignedTransaction]>),
}

/// The reason why a part of a flow's stored checkpoint (its journal or header) cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Borsh(#[from] io::Error),
    #[error("unsupported format version {0}; this release reads version {ENTRY_VERSION}")]
    Version(u32),
    #[error(
        "the flow has API version {found}, but this release supports version {supported}; retry \
         it on an instance of the release that started it"
    )]
    ApiVersion { found: u32, supported: u32 },
    #[error("journal entry {0} is missing from the flow's checkpoint")]
    MissingEntry(usize),
    #[error("cannot decode journal entry {0}: {1}")]
    Entry(usize, #[source] Box<FormatError>),
}

/// Encodes one flow operation and its result as an entry of the replay journal.
pub(crate) fn encode_entry(kind: &str, tag: u64, reply: &Reply) -> Vec<u8> {
    let stored = match reply {
        Reply::Done => StoredReply::Done,
        Reply::Payload(bytes) => StoredReply::Payload(Cow::Borrowed(bytes.as_slice())),
        Reply::Transactions(all) => StoredReply::Transactions(Cow::Borrowed(all.as_slice())),
        other => {
            StoredReply::Json(serde_json::to_vec(other).expect("a reply always serialises to JSON"))
        }
    };
    canonical::encode(&(ENTRY_VERSION, kind, tag, stored))
}

fn decode_entry(mut bytes: &[u8]) -> Result<Entry, FormatError> {
    let version = u32::deserialize_reader(&mut bytes)?;
    if version != ENTRY_VERSION {
        return Err(FormatError::Version(version));
    }
    let (kind, tag, stored): (String, u64, StoredReply<'_>) = borsh::from_slice(bytes)?;
    let reply = match stored {
        StoredReply::Json(json) => serde_json::from_slice(&json)?,
        StoredReply::Done => Reply::Done,
        StoredReply::Payload(payload) => Reply::Payload(payload.into_owned()),
        StoredReply::Transactions(all) => Reply::Transactions(all.into_owned()),
    };
    Ok(Entry { kind, tag, reply })
}

/// Decodes a flow's journal. Returns an error if an entry is missing or unreadable.
pub(crate) fn decode_journal(entries: &[(u32, Vec<u8>)]) -> Result<VecDeque<Entry>, FormatError> {
    let decode = |(index, (number, bytes)): (usize, &(u32, Vec<u8>))| {
        if *number as usize != index {
            return Err(FormatError::MissingEntry(index));
        }
        decode_entry(bytes).map_err(|error| FormatError::Entry(index, Box::new(error)))
    };
    entries.iter().enumerate().map(decode).collect()
}

/// Decodes versioned JSON. If decoding fails, the version field is still checked, so that data from
/// a newer release is reported as a version mismatch and not as corruption.
pub(crate) fn decode_versioned<T: DeserializeOwned>(
    bytes: &[u8],
    version_of: fn(&T) -> u32,
) -> Result<T, FormatError> {
    #[derive(Deserialize)]
    struct VersionProbe {
        version: u32,
    }
    let version = match serde_json::from_slice::<T>(bytes) {
        Ok(value) if version_of(&value) == ENTRY_VERSION => return Ok(value),
        Ok(value) => version_of(&value),
        Err(error) => match serde_json::from_slice::<VersionProbe>(bytes) {
            Ok(VersionProbe { version }) if version != ENTRY_VERSION => version,
            _ => return Err(error.into()),
        },
    };
    Err(FormatError::Version(version))
}

/// Summarises an encoded journal entry for display, as its operation and a truncated reply.
pub fn describe_entry(bytes: &[u8]) -> BTreeMap<&'static str, String> {
    const MAX_REPLY_CHARS: usize = 160;
    match decode_entry(bytes) {
        Ok(entry) => {
            let reply = serde_json::to_string(&entry.reply).unwrap_or_default();
            BTreeMap::from([
                ("operation", entry.kind),
                ("reply", reply.chars().take(MAX_REPLY_CHARS).collect()),
            ])
        }
        Err(error) => BTreeMap::from([("unreadable", error.to_string())]),
    }
}
