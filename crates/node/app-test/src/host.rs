//! Answers the requests of flows, as `host` in `quorate-node-flow-runner` does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::standard::{
    CONTRACT_UPGRADE, KEY_SUCCESSIONS, NODE_INFOS, NodeInfoRequest, UpgradeRequest,
};
use quorate_flow::{
    App, AttachmentHandle, FlowError, FlowId, HostError, HostRequest, LockQuery, LockTarget, Reply,
    Selection,
};
use quorate_identity::PublicKey;
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::network::{KeySuccessions, NetworkParameters};
use quorate_ledger::verifier::{Request, Source, verify_in_memory};
use quorate_ledger::{Account, SignedTransaction, StateRef, Timestamp, TxId, try_sign_transaction};
use serde_json::{Value, json};

use crate::contracts::Contracts;
use crate::keys::Keys;
use crate::staging::ancestors;
use crate::store::Store;
use crate::vault::Demand;

/// Replacements for side effects, by name. Each receives the idempotency key and the arguments.
pub(crate) type Stubs = BTreeMap<String, Box<dyn FnMut(&str, Value) -> Result<Value, HostError>>>;

/// The parts of a node that serve one request.
pub(crate) struct Host<'a> {
    /// The requesting flow and the number of its operation.
    pub(crate) operation: (FlowId, u32),
    pub(crate) now: Timestamp,
    pub(crate) keys: &'a Keys,
    pub(crate) key_successions: &'a KeySuccessions,
    pub(crate) parameters: &'a NetworkParameters,
    pub(crate) apps: &'a [Arc<dyn App>],
    pub(crate) contracts: &'a Contracts,
    pub(crate) store: &'a mut Store,
    pub(crate) avoided: &'a mut BTreeSet<StateRef>,
    pub(crate) stubs: &'a mut Stubs,
}

impl Host<'_> {
    pub(crate) fn perform(self, request: HostRequest) -> Result<Reply, HostError> {
        let store = &mut *self.store;
        Ok(match request {
            HostRequest::Sign { id, by } => {
                let sign = |key: &PublicKey| {
                    let signer = self.keys.signer(key, self.key_successions)?;
                    try_sign_transaction(&signer, &id).map_err(internal)
                };
                Reply::Signatures(by.iter().map(sign).collect::<Result<_, _>>()?)
            }
            HostRequest::SignNotarisation { request } => {
                let signer = self.keys.signer(self.keys.owning_key(), self.key_successions)?;
                Reply::RequestSignature(request.try_sign(&signer).map_err(internal)?)
            }
            HostRequest::Notarise { .. } | HostRequest::ChargeMember { .. } => {
                return Err(internal("this node is not a notary"));
            }
            HostRequest::Verify {
                transaction,
                dependencies,
                attachments,
                recorded,
                signatures,
                sender,
            } => {
                let request = Request {
                    transaction: &transaction,
                    signatures: &signatures,
                    source: Source::of_flow(sender.as_ref()),
                    dependencies: &dependencies,
                    verified: &recorded,
                };
                let rules = self.contracts.rules(self.parameters, self.key_successions);
                verify_in_memory(
                    request,
                    rules,
                    &store.with_drafts(&attachments),
                    &[self.keys.owning_key().clone()],
                )?;
                Reply::Done
            }
            // The kit hides no transactions, which changes only what peers send again.
            HostRequest::MissingTransactions { mut ids, .. } => {
                ids.retain(|id| !store.transactions.contains_key(id));
                Reply::TxIds(ids)
            }
            // The kit keeps no distribution records, so a sender shows every stored parent.
            HostRequest::Unshown { ids, .. } => Reply::TxIds(ids),
            HostRequest::Transactions { ids, max_bytes } => {
                Reply::Transactions(self.transactions(&ids, max_bytes))
            }
            HostRequest::StaleSigners(ids) => {
                let parents = ids.iter().filter_map(|id| store.transactions.get(id));
                let parents = parents.map(|parent| parent.wire().as_ref());
                Reply::Parties(self.key_successions.all_stale_signers(parents))
            }
            HostRequest::Ancestors(query) => {
                ancestors(&query, |id| store.transactions.get(id).cloned())
            }
            HostRequest::Staged { transfer, keys } => store.staging.read(transfer, &keys),
            HostRequest::StagingUsage { peer, transfer } => store.staging.usage(&peer, transfer),
            HostRequest::InFlight { id, before } => {
                // The clock stands still between steps, so an equal time counts as earlier.
                let all = store.in_flight.values();
                let found = all.filter(|(it, at)| id.map_or(*at <= before, |id| id == it.id()));
                Reply::Transactions(found.map(|(it, _)| it.clone()).collect())
            }
            HostRequest::MarkConsumed { states } => {
                for (state, by) in states {
                    store.vault.consume(&state, by, self.now);
                }
                Reply::Done
            }
            HostRequest::States { refs } => {
                let load = |state: &StateRef| {
                    let producer = store.transactions.get(&state.tx);
                    let output = producer.and_then(|it| it.wire().output(state.index));
                    output.ok_or_else(|| FlowError::unknown(format_args!("state {state}")))
                };
                Reply::States(refs.iter().map(load).collect::<Result<_, _>>()?)
            }
            HostRequest::Account(lookup) => {
                let page = store.vault.query(&lookup.query()).map_err(internal)?;
                Reply::Account(page.states.first().and_then(|it| it.state.read().ok()))
            }
            HostRequest::DeriveAccount(name) => {
                let secret = self.keys.first_secret().account_id_key();
                Reply::Account(Some(Account::derive(self.keys.owning_key(), &secret, name)))
            }
            HostRequest::FreshKey { owner, entropy } => {
                Reply::Keys(vec![self.keys.fresh_keys().create(&owner, &entropy)])
            }
            HostRequest::FreshKeyOwners(keys) => {
                let own = self.keys.fresh_keys();
                Reply::Keys(keys.iter().map(|key| own.owner_of(key)).collect())
            }
            HostRequest::KeyLink(key) => {
                let page = store.vault.query(&KeyLink::query(&key)).map_err(internal)?;
                Reply::States(page.states.into_iter().map(|it| it.state).collect())
            }
            HostRequest::Query(query) => Reply::Page(store.vault.query(&query).map_err(internal)?),
            HostRequest::Aggregate(query) => {
                Reply::Groups(store.vault.aggregate(&query).map_err(internal)?)
            }
            HostRequest::Lock(query) => self.lock(query)?,
            HostRequest::Select(request) => {
                let demand = Demand {
                    operation: self.operation,
                    alternatives: &request.alternatives,
                    target: LockTarget::Sum {
                        schema: request.schema,
                        column: request.column,
                        at_least: request.at_least,
                    },
                    max_states: request.max_states,
                    avoided: self.avoided,
                };
                Reply::Selection(store.vault.select(&demand).map_err(internal)?)
            }
            // The kit's databases are never rolled back.
            HostRequest::Deposit { .. } => Reply::Done,
            HostRequest::AvoidStates { refs } => {
                self.avoided.extend(refs);
                Reply::Done
            }
            HostRequest::MissingAttachments { mut ids } => {
                ids.retain(|id| !store.attachments.contains_key(id));
                Reply::Attachments(ids)
            }
            HostRequest::Attachment { id } => match store.attachments.get(&id) {
                Some(handle) => Reply::Attachment(*handle),
                None => return Err(FlowError::unknown(format_args!("attachment {id}")).into()),
            },
            HostRequest::ReadAttachment { content, range } => {
                let range = range.start as usize..range.end as usize;
                Reply::Payload(store.contents[&content][range].to_vec())
            }
            HostRequest::DigestDraft { content, .. } => {
                Reply::Attachment(AttachmentHandle::of(content, &store.contents[&content]))
            }
            HostRequest::StoreAttachment { data } => {
                store.store_attachment(data);
                Reply::Done
            }
            HostRequest::SideEffect { name, arguments } => {
                let arguments = serde_json::from_str(&arguments).map_err(internal)?;
                Reply::Json(self.side_effect(&name, arguments)?.to_string())
            }
        })
    }

    fn transactions(&self, ids: &[TxId], max_bytes: usize) -> Vec<SignedTransaction> {
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        let mut bytes = 0;
        let distinct = ids.iter().filter(|id| seen.insert(**id));
        for transaction in distinct.filter_map(|id| self.store.transactions.get(id)) {
            bytes += transaction.encoded_len();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(transaction.clone());
        }
        found
    }

    fn lock(self, query: LockQuery) -> Result<Reply, HostError> {
        let demand = Demand {
            operation: self.operation,
            alternatives: &[query.criteria],
            target: query.target,
            max_states: query.max_states,
            avoided: self.avoided,
        };
        match self.store.vault.select(&demand).map_err(internal)? {
            Selection::Locked(selected) => Ok(Reply::States(selected.states)),
            Selection::Insufficient(shortages) => {
                let wanted = demand.amount();
                let available = shortages[0].available;
                Err(FlowError::Insufficient { wanted, available }.into())
            }
        }
    }

    fn side_effect(self, name: &str, arguments: Value) -> Result<Value, HostError> {
        let key = format!("{}/{}", self.operation.0, self.operation.1);
        if let Some(stub) = self.stubs.get_mut(name) {
            return stub(&key, arguments);
        }
        if name == CONTRACT_UPGRADE {
            let request: UpgradeRequest = serde_json::from_value(arguments).map_err(internal)?;
            return request.perform(self.contracts.installed.registry());
        }
        if name == KEY_SUCCESSIONS {
            // All mock nodes learn of a key succession at once.
            return Ok(Value::Null);
        }
        if name == NODE_INFOS {
            // Mock nodes have no node infos to offer, and already know each other.
            return match serde_json::from_value(arguments).map_err(internal)? {
                NodeInfoRequest::Of(_) => Ok(json!({})),
                _ => Ok(json!([])),
            };
        }
        let mut effects = self.apps.iter().rev().flat_map(|app| app.side_effects());
        match effects.find(|(known, _)| *known == name) {
            Some((_, effect)) => futures::executor::block_on(effect.perform(key, arguments)),
            None => Err(FlowError::unknown(format_args!(
                "side effect '{name}' (call stub_http or stub_side_effect to provide it)"
            ))
            .into()),
        }
    }
}

pub(crate) fn internal(error: impl ToString) -> HostError {
    FlowError::internal(error.to_string()).into()
}
