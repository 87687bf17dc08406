//! Executes the host requests of flows against a simulated node's durable state.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use quorate_flow::standard::StandardApp;
use quorate_flow::{App, FlowError, FlowId, HostError, HostRequest, Reply};
use quorate_identity::{HmacKey, KeyPair, Party, PublicKey, X500Name};
use quorate_ledger::network::{NetworkParameters, NotaryInfo};
use quorate_ledger::vault::{Page, StateStatus, VaultState};
use quorate_ledger::verifier::{
    InstalledContracts, MemoryStore, Request, Rules, Source, verify_in_memory,
};
use quorate_ledger::{
    Attachment, ConsumingTx, NotarisationMessage, NotarisationPayload, NotarisationResponse,
    NotaryError, RequestDigest, SignedRefusal, SignedTransaction, StateRef, Timestamp,
    sign_transaction,
};

use crate::app::SimulatedApp;
use crate::store::Store;
use crate::transfers;

/// The parties, keys and contracts of the simulation. All runs share them, because keys are
/// expensive to generate.
pub(crate) struct Participants {
    pub(crate) keys: Vec<KeyPair>,
    pub(crate) parties: Vec<Party>,
    pub(crate) notary_key: KeyPair,
    pub(crate) notary: Party,
    parameters: NetworkParameters,
    contracts: InstalledContracts,
}

pub(crate) fn participants() -> &'static Participants {
    static PARTICIPANTS: OnceLock<Participants> = OnceLock::new();
    PARTICIPANTS.get_or_init(|| {
        let key = |n: u8| KeyPair::ed25519_from_seed(&[n; 32]);
        let party = |organisation: &str, key: &KeyPair| Party {
            name: X500Name::new(organisation, "Osaka", "JP").expect("the name is valid"),
            owning_key: key.public().clone(),
        };
        let keys: Vec<KeyPair> = (1..=3).map(key).collect();
        let names = ["PartyA", "PartyB", "PartyC"];
        let parties = names.iter().zip(&keys).map(|(n, k)| party(n, k)).collect();
        let notary_key = key(9);
        let notary = party("Notary", &notary_key);
        let listed = NotaryInfo { identity: notary.clone(), validating: false };
        let parameters = NetworkParameters::initial(vec![listed], Timestamp::EPOCH);
        let mut contracts = InstalledContracts::default();
        for app in [&SimulatedApp as &dyn App, &StandardApp] {
            contracts.add_app(app.contracts(), false);
        }
        Participants { keys, parties, notary_key, notary, parameters, contracts }
    })
}

pub(crate) fn client_tag_key() -> HmacKey {
    HmacKey::new(&[7; 32])
}

/// Returns whether a transaction lacks at most the notary's signature.
pub(crate) fn is_signed_by_parties(transaction: &SignedTransaction) -> bool {
    transaction.missing_signers().iter().all(|key| *key == participants().notary.owning_key)
}

/// The arguments of every execution of each side effect, by idempotency key.
pub(crate) type Effects = BTreeMap<String, Vec<String>>;

/// Executes a host request. Its changes are durable immediately.
pub(crate) fn handle_request(
    node: usize,
    store: &mut Store,
    effects: &mut Effects,
    now: Timestamp,
    (flow, sequence): (FlowId, u32),
    request: &HostRequest,
) -> Result<Reply, HostError> {
    let participants = participants();
    let key_of = |public_key: &PublicKey| {
        [&participants.keys[node], &participants.notary_key]
            .into_iter()
            .find(|key| key.public() == public_key)
            .ok_or_else(|| FlowError::failed("not our key"))
    };
    Ok(match request {
        HostRequest::Sign { id, by } => {
            let mut signatures = Vec::new();
            for key in by {
                signatures.push(sign_transaction(key_of(key)?, id));
            }
            Reply::Signatures(signatures)
        }
        HostRequest::SignNotarisation { request } => {
            Reply::RequestSignature(request.sign(&participants.keys[node]))
        }
        HostRequest::Notarise { requester, message, invalid: Some(reason) } => {
            let error = NotaryError::TransactionInvalid(reason.clone());
            Reply::NotaryResponse(refuse(requester, message, error))
        }
        HostRequest::Notarise { requester, message, .. } => {
            Reply::NotaryResponse(notarise(store, requester, message))
        }
        HostRequest::ChargeMember { .. } => Reply::Done,
        HostRequest::Verify {
            transaction,
            dependencies,
            attachments,
            recorded,
            signatures,
            sender,
        } => {
            let request = Request {
                transaction,
                signatures,
                source: Source::of_flow(sender.as_ref()),
                dependencies,
                verified: recorded,
                attachments,
            };
            let rules = Rules {
                parameters: &participants.parameters,
                retired: &[],
                contracts: &participants.contracts,
            };
            verify_in_memory(request, rules, store, &[participants.keys[node].public().clone()])?;
            Reply::Done
        }
        HostRequest::MissingTransactions { ids } => Reply::TxIds(
            ids.iter().filter(|id| store.final_transaction(id).is_none()).copied().collect(),
        ),
        HostRequest::Unshown { ids, .. } => Reply::TxIds(ids.clone()),
        // The transactions are small, so the size limit is ignored.
        HostRequest::Transactions { ids, .. } => Reply::Transactions(
            ids.iter().filter_map(|id| store.final_transaction(id).cloned()).collect(),
        ),
        HostRequest::Ancestors(query) => {
            transfers::ancestors(query, |id| store.final_transaction(id).cloned())
        }
        HostRequest::Staged { transfer, keys } => store.staging.read(*transfer, keys),
        HostRequest::StagingUsage { peer, transfer } => store.staging.usage(peer, *transfer),
        HostRequest::InFlight { id, .. } => Reply::Transactions(store.in_flight(*id)),
        HostRequest::MarkConsumed { states } => {
            store.note_consumed(states);
            Reply::Done
        }
        HostRequest::States { refs } => {
            let mut states = Vec::new();
            for reference in refs {
                let producer = store.final_transaction(&reference.tx);
                let state = producer.and_then(|producer| producer.wire().output(reference.index));
                states.push(state.ok_or_else(|| FlowError::unknown(reference))?);
            }
            Reply::States(states)
        }
        HostRequest::Query(_) => {
            let states: Vec<VaultState> = store
                .unconsumed()
                .map(|(state, _)| VaultState {
                    state,
                    status: StateStatus::Unconsumed,
                    recorded_at: now,
                    consumed_at: None,
                    consumed_by: None,
                    locked_by: None,
                })
                .collect();
            Reply::Page(Page {
                total: Some(states.len() as u64),
                states,
                number: 1,
                size: 200,
                next: None,
            })
        }
        HostRequest::Aggregate(_) => unreachable!("no simulated flow aggregates"),
        HostRequest::Lock(query) => Reply::States(store.lock(flow, sequence, &query.target)?),
        HostRequest::MissingAttachments { ids } => Reply::Attachments(
            ids.iter().filter(|id| !store.attachments.contains_key(*id)).copied().collect(),
        ),
        HostRequest::Attachment { id } => match store.attachments.get(id) {
            Some(attachment) => Reply::Payload(attachment.content().to_vec()),
            None => return Err(FlowError::unknown(id).into()),
        },
        HostRequest::Select(_) => panic!("the simulated application uses `lock_states`"),
        HostRequest::AvoidStates { .. } => Reply::Done,
        HostRequest::Deposit { .. } => unreachable!("the world stores deposits"),
        HostRequest::StoreAttachment { data } => {
            let attachment =
                Attachment::new(data.as_slice()).expect("the attachment is within the size limit");
            store.attachments.insert(attachment.id(), attachment);
            Reply::Done
        }
        HostRequest::SideEffect { arguments, .. } => {
            let performed = effects.entry(format!("{flow}/{sequence}")).or_default();
            performed.push(arguments.clone());
            Reply::Json(performed.len().to_string())
        }
    })
}

/// Marks the inputs of a request as spent and signs it, or rejects it. A repeated request gets the
/// same response.
pub(crate) fn notarise(
    store: &mut Store,
    requester: &Party,
    message: &NotarisationMessage,
) -> NotarisationResponse {
    let request = match message.validate(&participants().notary, requester) {
        Ok(request) => request,
        Err(error) => return refuse(requester, message, error),
    };
    let tx = message.payload.id();
    let sign =
        || NotarisationResponse::Signed(vec![sign_transaction(&participants().notary_key, &tx)]);
    if store.has_notarised(tx) {
        return sign();
    }
    if matches!(message.payload, NotarisationPayload::Cancellation { .. }) {
        store.cancelled.insert(tx);
    }
    if store.cancelled.contains(&tx) {
        return refuse(requester, message, NotaryError::Cancelled);
    }
    let consumed: BTreeMap<StateRef, ConsumingTx> = request
        .inputs()
        .iter()
        .chain(request.references())
        .filter_map(|input| Some((*input, *store.spent.get(input)?)))
        .map(|(input, tx)| {
            let as_reference = false;
            (input, ConsumingTx::new(tx, as_reference))
        })
        .collect();
    if !consumed.is_empty() {
        return refuse(requester, message, NotaryError::Conflict { tx, consumed });
    }
    for input in request.inputs() {
        store.spent.insert(*input, tx);
    }
    sign()
}

fn refuse(
    requester: &Party,
    message: &NotarisationMessage,
    error: NotaryError,
) -> NotarisationResponse {
    let request = RequestDigest::new(&requester.name, &message.encode());
    let key = participants().notary_key.clone().into();
    let mut signed = SignedRefusal::sign_batch(&key, vec![(request, error)]).expect("a local key");
    NotarisationResponse::SignedRefusal(signed.remove(0))
}
