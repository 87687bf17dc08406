//! The stored format of a flow's header, the part of its checkpoint that each commit replaces. The
//! other part is the append-only [journal](crate::journal).

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::{Timestamp, TxId};
use serde::{Deserialize, Serialize};

use crate::commit::{FlowOutcome, RecoveryToken, StepCommit};
use crate::ids::{ClientTag, SessionId};
use crate::in_doubt::{Commitments, Stage, UnknownOutcome};
use crate::journal::{ENTRY_VERSION, FormatError, decode_versioned};
use crate::trace::FlowTrace;
use crate::values::AccountScope;

/// The API version with which this release starts flows. See
/// [`Context::api_version`](crate::Context::api_version).
pub const API_VERSION: u32 = 1;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FlowHeader {
    version: u32,
    /// The party on whose behalf the flow runs.
    pub(crate) me: Party,
    pub(crate) sessions: BTreeMap<SessionId, SessionState>,
    pub(crate) next_session: u32,
    /// The sequence number and deadline of the operation on which the flow is suspended.
    pub(crate) deadline: Option<(u32, Timestamp)>,
    pub(crate) hospital_record: Option<HospitalRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) trace: Option<FlowTrace>,
    /// The transactions that the flow signs or finalises. They are kept here and not only in the
    /// journal, so that they are known without running the flow.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) transactions: BTreeMap<TxId, Stage>,
    /// The tag of this flow's client ID, which is sent with the first message of each session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) client_tag: Option<ClientTag>,
    /// The [`API_VERSION`] of the release that started the flow.
    pub(crate) api_version: u32,
    /// The hash of the package whose code runs the flow, or `None` for a built-in application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) package: Option<SecureHash>,
    /// The accounts to which the flow's RPC user was limited when it started the flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<AccountScope>,
}

/// Returns the hash of the package that runs a flow, given the header of its checkpoint. Returns
/// `None` if the flow belongs to a built-in application or the header is unreadable.
pub fn pinned_package(header: &[u8]) -> Option<SecureHash> {
    FlowHeader::decode(header).ok()?.package
}

impl FlowHeader {
    pub(crate) fn new(me: Party, trace: Option<FlowTrace>) -> Self {
        Self {
            version: ENTRY_VERSION,
            me,
            sessions: BTreeMap::new(),
            next_session: 0,
            deadline: None,
            hospital_record: None,
            trace,
            transactions: BTreeMap::new(),
            client_tag: None,
            api_version: API_VERSION,
            package: None,
            scope: None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a flow header always serialises to JSON")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        decode_versioned(bytes, |header: &Self| header.version)
    }

    /// Fails if this release lacks the code with which the flow was started, for example because
    /// a later release started it during a rolling upgrade.
    pub(crate) fn check_api_version(&self) -> Result<(), FormatError> {
        match self.api_version {
            API_VERSION => Ok(()),
            found => Err(FormatError::ApiVersion { found, supported: API_VERSION }),
        }
    }

    pub(crate) fn commitments(&self) -> Commitments {
        Commitments::from_stages(&self.transactions)
    }

    /// Returns true if reporting the flow's error as a failure could contradict the ledger. A merge
    /// of coins before a rejected payment does not. An issuance to this node does only if the flow
    /// `is_scheduled`, because the node repeats such a flow after every failure.
    pub(crate) fn contradicts_failure(&self, is_scheduled: bool) -> bool {
        self.transactions.values().any(|stage| match stage {
            Stage::InDoubt | Stage::Final => true,
            Stage::IssuedAlone => is_scheduled,
            Stage::Proposed | Stage::FinalAlone => false,
        })
    }

    /// Returns the peers of all sessions, open or closed.
    pub(crate) fn parties(&self) -> BTreeSet<X500Name> {
        self.sessions.values().map(|it| it.peer.clone()).collect()
    }

    /// Describes what a suspended flow waits for, as far as that is known without its journal.
    pub(crate) fn describe_wait(&self) -> String {
        let is_open = |session: &SessionState| !session.closed && !session.peer_ended;
        match self.deadline {
            None => "a message".to_owned(),
            Some((_, at)) if self.sessions.values().any(is_open) => {
                format!("a message or a timer at {at}")
            }
            Some((_, at)) => format!("a timer at {at}"),
        }
    }

    /// Returns the session that started this flow, if the flow is a responder.
    pub(crate) fn accepted(&self) -> Option<SessionId> {
        let mut sessions = self.sessions.iter();
        sessions.find_map(|(id, session)| (!session.initiator).then_some(*id))
    }

    /// Returns the sessions that the flow has initiated.
    pub(crate) fn initiated(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.sessions.iter();
        sessions.filter_map(|(id, session)| session.initiator.then_some(*id))
    }
}

/// The state of this flow's end of a session with another flow.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SessionState {
    pub(crate) peer: X500Name,
    /// The name of the initiating flow, which selects the peer's responder.
    pub(crate) flow: String,
    pub(crate) initiator: bool,
    /// True once the initiator has sent its first message, or once the responder owes no
    /// confirmation.
    pub(crate) opened: bool,
    pub(crate) sent: u64,
    pub(crate) received: u64,
    pub(crate) peer_ended: bool,
    pub(crate) closed: bool,
    /// The client tag with which the peer opened the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) peer_client_tag: Option<ClientTag>,
    /// Set while the flow expects a notary's decision in this session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovery_token: Option<RecoveryToken>,
}

impl SessionState {
    pub(crate) fn new(peer: X500Name, flow: String, initiator: bool) -> Self {
        Self {
            peer,
            flow,
            initiator,
            opened: false,
            sent: 0,
            received: 0,
            peer_ended: false,
            closed: false,
            peer_client_tag: None,
            recovery_token: None,
        }
    }
}

/// Records why and when a flow was admitted to the flow hospital.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct HospitalRecord {
    pub(crate) reason: String,
    pub(crate) since: Timestamp,
    pub(crate) visits: u32,
}

impl StepCommit {
    /// Returns the transactions that this step leaves undecided by ending its flow without a
    /// result. The node cancels them.
    pub fn abandoned(&self) -> Vec<TxId> {
        if matches!(self.outcome, None | Some(FlowOutcome::Completed { .. })) {
            return Vec::new();
        }
        let stages =
            FlowHeader::decode(&self.checkpoint).into_iter().flat_map(|it| it.transactions);
        stages.filter(|(_, stage)| *stage < Stage::Final).map(|(id, _)| id).collect()
    }
}

impl FlowOutcome {
    /// Returns the outcome of a flow that is ended for `reason` at an unknown point of its work. It
    /// names the transactions in the encoded header of the flow's checkpoint, if that is readable.
    pub fn unknown(reason: impl Into<String>, header: &[u8]) -> Self {
        let header = FlowHeader::decode(header);
        Self::Unknown(UnknownOutcome {
            reason: reason.into(),
            transactions: header.map(|it| it.commitments()).unwrap_or_default(),
        })
    }
}
