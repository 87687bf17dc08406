//! What the database and the network map answer by themselves: all that a read-only node knows, and the larger part of
//! what an active one is asked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{ClientId, FlowId, FlowOutcome, FlowStatus};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cursor, VaultQuery, VaultUpdate};
use quorate_ledger::{
    AttachmentId, PLATFORM_VERSION, StateAndRef, Timestamp, TransactionState, TxId,
};
use quorate_rpc::{ErrorCode, RpcError, api};
use quorate_runtime::Clock;
use quorate_runtime::tasks::chain;
use quorate_storage::{AttachmentFilter, FlowRecord, Store};
use tokio::sync::watch;

use crate::agreement::Agreement;
use crate::applications::Applications;
use crate::driver::{failure_text, is_owner, origin_of};
use crate::instance::{Identification, Prepared};
use crate::network_map::{NetworkSnapshot, PARAMETERS_UPDATE_FILE, Proposal};

/// The setting that keeps draining mode over restarts and failovers.
pub(crate) const DRAINING: &str = "flowsDrainingMode";

/// Ended flows that are read at a time, and at the most, for one answer. Whoever wants more asks for those after them.
const FINISHED_PAGE: u32 = 1_000;
const MAX_FINISHED: usize = 20_000;

/// Checkpoints that one answer shows at the most.
const MAX_DUMPED: u32 = 1_000;

/// Reads, and changes nothing. Cheap to clone. Its methods are those of [`NodeOperations`](crate::rpc::NodeOperations).
#[derive(Clone)]
pub(crate) struct Reading {
    store: Store,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    agreement: Agreement,
    applications: Arc<Applications>,
    clock: Clock,
    pub(crate) identification: Arc<Identification>,
}

impl Reading {
    pub(crate) fn of(prepared: &Prepared) -> Self {
        Self {
            store: prepared.store.clone(),
            network: prepared.network.clone(),
            agreement: prepared.agreement.clone(),
            applications: Arc::clone(&prepared.applications),
            clock: prepared.clock.clone(),
            identification: Arc::clone(&prepared.identification),
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }

    fn read_state(&self, state: &TransactionState) -> Option<serde_json::Value> {
        self.applications.read_state(state)
    }

    fn state(&self, state: StateAndRef) -> api::State {
        let content = self.read_state(&state.state);
        api::State::new(state, content)
    }

    /// The flow of a client id that has ended, or runs somewhere else, if it is this user's or nobody asks whose it is.
    pub(crate) async fn of_client(
        &self,
        user: Option<&str>,
        id: &ClientId,
    ) -> Result<Option<FlowId>, RpcError> {
        let found = self.store.flow_by_client_id(id).await;
        let found = found.map_err(|e| internal(&e))?;
        let asking = user.map(origin_of);
        let found = found.filter(|record| is_owner(asking.as_ref(), &record.start.origin));
        Ok(found.map(|record| record.flow))
    }

    /// A flow as it is stored.
    pub(crate) async fn stored_flow(
        &self,
        flow: FlowId,
    ) -> Result<Option<api::FlowStatus>, RpcError> {
        let record = self.store.flow(flow).await.map_err(|e| internal(&e))?;
        Ok(record.map(of_record))
    }

    fn of_update(&self, update: VaultUpdate) -> api::VaultUpdate {
        let states = |states: Vec<StateAndRef>| states.into_iter().map(|s| self.state(s)).collect();
        api::VaultUpdate {
            cursor: update.cursor,
            tx: update.tx,
            produced: states(update.produced),
            consumed: states(update.consumed),
            recorded_at: update.recorded_at,
        }
    }

    /// Up to `limit` updates after a cursor; `None` if there are none yet.
    pub(crate) async fn vault_updates_since(
        &self,
        after: Cursor,
        limit: usize,
    ) -> Result<Option<api::VaultUpdates>, RpcError> {
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let updates = self.store.vault_updates_since(after, limit).await;
        let updates = updates.map_err(|e| internal(&e))?;
        Ok(updates
            .last()
            .map(|last| last.cursor)
            .map(|cursor| api::VaultUpdates {
                cursor,
                updates: updates.into_iter().map(|u| self.of_update(u)).collect(),
            }))
    }

    pub(crate) async fn finished_flows_with_client_ids(
        &self,
        user: Option<&str>,
        after: Option<api::ClientId>,
    ) -> Result<Vec<api::FinishedFlow>, RpcError> {
        let origin = user.map(origin_of);
        let mut last = after.as_ref().map(client_id).transpose()?;
        let mut records: Vec<FlowRecord> = Vec::new();
        loop {
            let page = self
                .store
                .finished_flows_with_client_ids(origin.as_ref(), last.as_ref(), FINISHED_PAGE)
                .await
                .map_err(|e| internal(&e))?;
            let complete = (page.len() as u32) < FINISHED_PAGE;
            records.extend(page);
            if complete || records.len() >= MAX_FINISHED {
                break;
            }
            last = records.last().and_then(|r| r.start.client_id.clone());
        }
        Ok(records
            .into_iter()
            .filter_map(|record| {
                let id = record.start.client_id.as_ref()?;
                Some(api::FinishedFlow {
                    client_id: api::ClientId::new(id.as_str()).ok()?,
                    flow_id: api::FlowId::from_bytes(*record.flow.as_bytes()),
                    class: record.start.class,
                    succeeded: record.status == FlowStatus::Completed,
                    finished_at: record.finished_at,
                })
            })
            .collect())
    }

    pub(crate) async fn dump_checkpoints(&self) -> Result<Vec<api::Checkpoint>, RpcError> {
        let stored = self.store.unfinished_flows(None, MAX_DUMPED).await;
        Ok(stored
            .map_err(|e| internal(&e))?
            .flows
            .into_iter()
            .map(|checkpoint| {
                let header: serde_json::Value =
                    serde_json::from_slice(&checkpoint.header).unwrap_or_default();
                let journal: Vec<BTreeMap<&str, String>> = checkpoint
                    .entries
                    .iter()
                    .map(|(_, bytes)| quorate_flow::describe_entry(bytes))
                    .collect();
                api::Checkpoint {
                    flow_id: api::FlowId::from_bytes(*checkpoint.flow.as_bytes()),
                    class: checkpoint.start.class,
                    content: serde_json::json!({
                        "status": checkpoint.status.name(),
                        "arguments": checkpoint.start.arguments,
                        "progress": checkpoint.progress,
                        "header": header,
                        "journal": journal,
                    }),
                }
            })
            .collect())
    }

    pub(crate) async fn registered_flows(&self) -> Result<Vec<api::RegisteredFlow>, RpcError> {
        let registry = &self.applications.registry;
        let owners = self.applications.owners.iter();
        Ok(owners
            .map(|(name, app)| api::RegisteredFlow {
                name: name.clone(),
                app: app.clone(),
                parties: registry
                    .legal_names(name)
                    .into_iter()
                    .map(str::to_owned)
                    .collect(),
            })
            .collect())
    }

    pub(crate) async fn vault_query(&self, query: VaultQuery) -> Result<api::VaultPage, RpcError> {
        let page = self.store.vault_query(&query).await.map_err(|e| {
            if e.is_transient() {
                internal(&e)
            } else {
                RpcError::new(ErrorCode::InvalidArgument, chain(&e))
            }
        })?;
        Ok(api::VaultPage {
            total: page.total,
            number: page.number,
            size: page.size,
            states: page
                .states
                .into_iter()
                .map(|row| {
                    let content = self.read_state(&row.state.state);
                    api::VaultState::new(row, content)
                })
                .collect(),
        })
    }

    pub(crate) async fn vault_cursor(&self) -> Result<Cursor, RpcError> {
        self.store.vault_cursor().await.map_err(|e| internal(&e))
    }

    pub(crate) async fn transaction(&self, id: TxId) -> Result<api::Transaction, RpcError> {
        let mut stored = self
            .store
            .transactions(&[id])
            .await
            .map_err(|e| internal(&e))?;
        let stored = stored.remove(&id).ok_or_else(|| {
            RpcError::new(
                ErrorCode::NotFound,
                format!("transaction {id} is not in this node's store"),
            )
        })?;
        Ok(api::Transaction::new(
            stored.transaction,
            stored.is_final,
            Some(stored.recorded_at),
            |state| self.read_state(state),
        ))
    }

    pub(crate) async fn attachment_exists(&self, id: AttachmentId) -> Result<bool, RpcError> {
        let missing = self.store.missing_attachments(&[id]).await;
        Ok(missing.map_err(|e| internal(&e))?.is_empty())
    }

    pub(crate) async fn query_attachments(
        &self,
        query: api::AttachmentQuery,
    ) -> Result<Vec<api::AttachmentInfo>, RpcError> {
        let filter = AttachmentFilter {
            uploader: query.uploader,
            from: query.from,
            until: query.until,
        };
        let found = self.store.attachments(&filter).await;
        let found = found.map_err(|e| internal(&e))?.into_iter();
        let infos = found.map(|record| api::AttachmentInfo {
            id: record.id,
            size: record.size,
            uploader: record.uploader,
            stored_at: record.stored_at,
        });
        Ok(infos.collect())
    }

    pub(crate) async fn open_attachment(&self, id: AttachmentId) -> Result<Vec<u8>, RpcError> {
        let stored = self.store.attachment(&id).await.map_err(|e| internal(&e))?;
        stored.map(|stored| stored.bytes).ok_or_else(|| {
            RpcError::new(
                ErrorCode::NotFound,
                format!("attachment {id} is not in this node's store"),
            )
        })
    }

    pub(crate) async fn node_info(&self) -> Result<api::NodeInfo, RpcError> {
        Ok(of_node_info(self.network.borrow().own()))
    }

    pub(crate) async fn network_map_snapshot(&self) -> Result<Vec<api::NodeInfo>, RpcError> {
        Ok(of_network(&self.network.borrow()))
    }

    pub(crate) async fn network_map_updates(
        &self,
        known: Option<SecureHash>,
        wait: Duration,
    ) -> Result<api::NetworkMap, RpcError> {
        let mut network = self.network.clone();
        let other = async {
            loop {
                let map = api::NetworkMap::new(of_network(&network.borrow_and_update()));
                if Some(map.hash) != known {
                    return map;
                }
                if network.changed().await.is_err() {
                    // Nobody looks at the files any more: it stays as it is.
                    std::future::pending::<()>().await;
                }
            }
        };
        match tokio::time::timeout(wait, other).await {
            Ok(map) => Ok(map),
            Err(_) => Ok(api::NetworkMap::new(self.network_map_snapshot().await?)),
        }
    }

    pub(crate) async fn notary_identities(&self) -> Result<Vec<Party>, RpcError> {
        let network = self.network.borrow();
        Ok(network
            .notaries()
            .iter()
            .map(|notary| notary.identity.clone())
            .collect())
    }

    /// The network parameters, and those that are proposed.
    pub(crate) async fn network_parameters(&self) -> Result<api::NetworkParameters, RpcError> {
        let terms = self.agreement.terms().await.map_err(|e| internal(&e))?;
        let network = self.network.borrow();
        // The file with the proposal may be on another machine only.
        let proposed = network.proposed_parameters().or(terms.accepted());
        let update = proposed.map(|proposal| api::ParametersUpdate {
            hash: proposal.hash(),
            parameters: proposal.parameters.clone(),
            description: proposal.update.description.clone(),
            update_deadline: proposal.update.update_deadline,
            accepted: terms.accepted() == Some(proposal),
        });
        Ok(api::NetworkParameters {
            hash: network.parameters_hash(),
            parameters: network.parameters().clone(),
            update,
        })
    }

    /// The proposal of network parameters that has this hash.
    pub(crate) fn proposed_parameters(&self, hash: SecureHash) -> Result<Arc<Proposal>, RpcError> {
        let network = self.network.borrow();
        let refused = match network.proposed_parameters() {
            Some(proposal) if proposal.hash() == hash => return Ok(Arc::clone(proposal)),
            Some(proposal) => format!("the proposed network parameters are {}", proposal.hash()),
            None if network.parameters_hash() == hash => "they are in force already".to_owned(),
            None => format!(
                "none are proposed to this node: the proposal is a file named {PARAMETERS_UPDATE_FILE} in its base directory"
            ),
        };
        Err(RpcError::new(
            ErrorCode::NotFound,
            format!("the network parameters {hash} cannot be accepted: {refused}"),
        ))
    }

    pub(crate) async fn party_from_name(&self, name: X500Name) -> Result<Option<Party>, RpcError> {
        Ok(self.network.borrow().party(&name).cloned())
    }

    pub(crate) async fn current_node_time(&self) -> Result<Timestamp, RpcError> {
        Ok(self.now())
    }

    pub(crate) async fn is_flows_draining_mode(&self) -> Result<bool, RpcError> {
        let value = self
            .store
            .setting(DRAINING)
            .await
            .map_err(|e| internal(&e))?;
        Ok(value.as_deref() == Some("true"))
    }

    /// What the database tells of the node: links to peers are unknown to it.
    pub(crate) async fn diagnostics(&self, role: api::Role) -> Result<api::Diagnostics, RpcError> {
        let id = &self.identification;
        let lease = quorate_storage::lease::current(&self.store, &id.resource);
        let lease = lease.await.map_err(|e| internal(&e))?;
        let queues = self.store.outbox_peers().await.map_err(|e| internal(&e))?;
        let queues = queues.into_iter().map(|queue| api::PeerQueue {
            queued: queue.waiting,
            connected: false,
            oldest_at: queue.oldest_at,
            last_error: None,
            peer: queue.peer,
        });
        let apps = self.applications.names.iter();
        let apps = apps.map(|(name, version)| api::AppInfo {
            name: name.clone(),
            version: version.to_string(),
        });
        Ok(api::Diagnostics {
            version: id.release.clone(),
            revision: id.revision.clone(),
            platform_version: PLATFORM_VERSION,
            legal_name: id.legal_name.clone(),
            instance: id.instance.clone(),
            role,
            lease: lease.map(|lease| api::Lease {
                resource: lease.resource.to_string(),
                holder: lease.holder.instance(),
                generation: lease.generation,
                renewed_at: lease.renewed_at,
            }),
            flows_by_state: BTreeMap::new(),
            queues: queues.collect(),
            draining: self.is_flows_draining_mode().await?,
            stops_when_drained: false,
            started_at: id.started_at,
            apps: apps.collect(),
        })
    }
}

/// A flow as it was written last.
pub(crate) fn of_record(record: FlowRecord) -> api::FlowStatus {
    let (result, error) = match record.outcome {
        Some(FlowOutcome::Completed { result }) => (serde_json::from_str(&result).ok(), None),
        Some(FlowOutcome::Failed { error }) => (None, Some(failure_text(&error))),
        Some(FlowOutcome::Killed) => (None, Some("an operator killed the flow".to_owned())),
        None => (None, None),
    };
    api::FlowStatus {
        flow_id: api::FlowId::from_bytes(*record.flow.as_bytes()),
        class: record.start.class,
        client_id: record
            .start
            .client_id
            .and_then(|id| api::ClientId::new(id.as_str()).ok()),
        state: state_of(record.status),
        progress: record.progress,
        waiting_for: None,
        started_at: record.start.started_at,
        finished_at: record.finished_at,
        result,
        error,
        owner: Some(record.owner),
    }
}

pub(crate) fn not_known(key: &api::FlowKey) -> RpcError {
    let error = RpcError::not_found(format!("{key} is not known to this node"));
    match key {
        api::FlowKey::Flow(_) => error.with_remedy(
            "if it was one of this node's, it has ended; results outlive a restart only under client ids",
        ),
        // Or it is another user's.
        api::FlowKey::Client(_) => error,
    }
}

pub(crate) fn state_of(status: FlowStatus) -> api::FlowState {
    match status {
        FlowStatus::Runnable => api::FlowState::Running,
        FlowStatus::Suspended => api::FlowState::Suspended,
        FlowStatus::Hospitalised => api::FlowState::Hospitalised,
        FlowStatus::Paused => api::FlowState::Paused,
        FlowStatus::Completed => api::FlowState::Completed,
        FlowStatus::Failed => api::FlowState::Failed,
        FlowStatus::Killed => api::FlowState::Killed,
    }
}

pub(crate) fn flow_id(id: &api::FlowId) -> Result<FlowId, RpcError> {
    id.as_str().parse().map_err(|e: quorate_flow::IdError| {
        RpcError::new(ErrorCode::InvalidArgument, e.to_string())
    })
}

pub(crate) fn client_id(id: &api::ClientId) -> Result<ClientId, RpcError> {
    ClientId::new(id.as_str()).map_err(|e| RpcError::new(ErrorCode::InvalidArgument, e.to_string()))
}

fn internal(error: &quorate_storage::Error) -> RpcError {
    let code = if error.is_transient() {
        ErrorCode::Overloaded
    } else {
        ErrorCode::Internal
    };
    RpcError::new(code, chain(error))
}

fn of_network(network: &NetworkSnapshot) -> Vec<api::NodeInfo> {
    network.nodes().map(of_node_info).collect()
}

fn of_node_info(info: &quorate_ledger::network::NodeInfo) -> api::NodeInfo {
    api::NodeInfo {
        addresses: info.addresses.iter().map(ToString::to_string).collect(),
        legal_identities: info
            .identities
            .iter()
            .map(|identity| api::Identity {
                party: identity.party().clone(),
                certificates: identity.path().to_ders(),
            })
            .collect(),
        platform_version: info.platform_version,
        serial: info.serial,
    }
}
