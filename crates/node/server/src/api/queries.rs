//! The RPC queries that need only the database and the network map. They are all that a read-only
//! node offers, and most of what an active node offers.

mod audit;
mod failure;
mod flows;
mod ledger;
mod limited_reads;
mod state_reader;
mod updates;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt};
use quorate_flow::{
    AccountScope, ClientId, FlowId, FlowOutcome, FlowStart, FlowStatus, Origin, PartitionSet,
    ScopedClientId, describe_entry, pieces,
};
use quorate_identity::{HmacKey, Party, PartyName, PublicKey, SecureHash, X500Name};
use quorate_ledger::vault::{AggregateQuery, Cursor, Group, Page, VaultQuery, VaultUpdate};
use quorate_ledger::{Account, AttachmentId, PLATFORM_VERSION, StateAndRef, Timestamp, TxId};
use quorate_node_api::{Caller, check_cursor, store_error};
use quorate_node_flow_runner::applications::{Applications, LiveApplications};
use quorate_node_flow_runner::driver::{failure_message, rpc_origin};
use quorate_node_flow_runner::node_flows::is_draining;
use quorate_node_network::agreement::{AgreementFollower, accepted_hash};
use quorate_node_network::map::{NetworkSnapshot, PARAMETERS_UPDATE_FILE, ParametersProposal};
use quorate_rpc::methods::Operations;
use quorate_rpc::{AttachmentContent, ErrorCode, Method, RpcError, RpcResult, api, async_trait};
use quorate_runtime::Clock;
use quorate_runtime::tasks::blocking;
use quorate_storage::{AttachmentFilter, CoveredStore, FlowRecord, RpcAuditFilter};
use tokio::sync::watch;

use self::limited_reads::LimitedReads;
use self::state_reader::StateReader;
use crate::short_names::known_names;

/// The number of finished flows read per query. One response holds at most [`MAX_FINISHED_FLOWS`],
/// and the client pages through the rest.
const FINISHED_PAGE_SIZE: u32 = 1_000;
const MAX_FINISHED_FLOWS: usize = 20_000;

/// The maximum number of flow checkpoints in one `dumpCheckpoints` response.
const MAX_DUMPED_CHECKPOINTS: u32 = 1_000;

/// Identifies this node process in status reports and diagnostics.
#[derive(Debug, Clone)]
pub(crate) struct InstanceInfo {
    pub(crate) resource: String,
    pub(crate) instance: String,
    pub(crate) release: String,
    pub(crate) revision: String,
    pub(crate) legal_name: X500Name,
    pub(crate) started_at: Timestamp,
}

/// Implements the RPC methods that active and read-only instances share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Queries {
    pub(crate) store: CoveredStore,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) agreement: AgreementFollower,
    pub(crate) applications: LiveApplications,
    pub(crate) clock: Clock,
    /// The node's identity key, and the secret from which the IDs of its accounts are derived.
    pub(crate) identity: PublicKey,
    pub(crate) account_secret: HmacKey,
    pub(crate) fresh_keys: quorate_identity::FreshKeys,
    pub(crate) limited_reads: Arc<LimitedReads>,
    pub(crate) instance_info: Arc<InstanceInfo>,
    /// The methods that work in every role. A command's process has none.
    pub(crate) instance_operations: Option<Arc<dyn Operations<Caller>>>,
}

impl Queries {
    fn applications(&self) -> Arc<Applications> {
        Arc::clone(&self.applications.borrow())
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }

    /// Returns the keys of the accounts to which `caller` is limited. They need not exist yet.
    pub(crate) fn scope_of(&self, caller: &Caller) -> Option<AccountScope> {
        let names = caller.accounts()?.iter().cloned();
        Some(
            names.map(|it| Account::derive(&self.identity, &self.account_secret, it).key).collect(),
        )
    }

    /// Runs `read`, which calls applications. With packages it runs on a blocking thread, because
    /// their calls for one response can take seconds, and the executor also renews the lease.
    async fn with_apps<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> RpcResult<T> {
        if self.applications().packages().next().is_none() {
            return Ok(read(self));
        }
        let node = self.clone();
        let result = blocking("query applications", move || read(&node)).await;
        result.map_err(|failure| RpcError::internal(failure.to_string()))
    }

    /// Looks up the flow with this client id in the database. The flow may have finished or be
    /// running on another instance.
    pub(crate) async fn find_by_client_id(
        &self,
        id: &ScopedClientId,
    ) -> RpcResult<Option<FlowRecord>> {
        self.store.flow_by_client_id(id).await.map_err(store_error)
    }

    /// Returns the status of a flow as stored in the database, unless it is hidden from `caller`.
    pub(crate) async fn stored_flow(
        &self,
        caller: &Caller,
        flow: FlowId,
    ) -> RpcResult<Option<api::FlowStatus>> {
        let record = self.store.flow(flow).await.map_err(store_error)?;
        Ok(record.filter(|it| caller.may_see_flow(&it.start.origin)).map(status_from_record))
    }

    fn to_api_update(
        reader: &StateReader<'_>,
        update: VaultUpdate,
        cursor_at: impl Fn(Cursor) -> api::VaultCursor,
    ) -> api::VaultUpdate {
        let states =
            |states: Vec<StateAndRef>| states.into_iter().map(|s| reader.to_api_state(s)).collect();
        api::VaultUpdate {
            cursor: cursor_at(update.cursor),
            tx: update.tx,
            produced: states(update.produced),
            consumed: states(update.consumed),
            recorded_at: update.recorded_at,
            more: update.more,
        }
    }

    /// Returns up to `limit` vault updates after the cursor `after`, or `None` if there are none. It
    /// then advances `after` past the updates that are hidden from `caller`.
    pub(crate) async fn vault_updates_since(
        &self,
        caller: &Caller,
        after: &mut api::VaultCursor,
        limit: usize,
    ) -> RpcResult<Option<api::VaultUpdates>> {
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let scope = self.scope_of(caller);
        let scope = scope
            .as_ref()
            .map(|accounts| updates::Scope { accounts, fresh_keys: &self.fresh_keys });
        let start = Cursor(after.position);
        // A client that has received nothing yet can start with any revision.
        let expected_revision = match after.position {
            0 => self.store.vault_feed_revision().await.map_err(store_error)?.after(start),
            _ => after.revision,
        };
        let batch = updates::read(&self.store, start, limit, scope.as_ref());
        let batch = self.limited_reads.run(caller, batch).await.map_err(store_error)?;
        // Read the incarnation last, because a read-only node keeps running through a restore.
        let incarnation = self.incarnation().await?;
        check_cursor(*after, incarnation)?;
        let revision = self.store.vault_feed_revision().await.map_err(store_error)?;
        if revision.after(start) != expected_revision {
            let message = format!("updates after cursor {after} were archived or imported");
            return Err(RpcError::new(ErrorCode::StaleCursor, message).with_remedy(
                "discard what you derived from the updates; then track from now and query the vault \
                 again, or track from cursor 0 once the archive job has finished",
            ));
        }
        let cursor_at = move |at: Cursor| {
            api::VaultCursor::new(incarnation, at.0).with_revision(revision.after(at))
        };
        let end = cursor_at(batch.end);
        if batch.is_exhausted {
            if end.position > after.position {
                *after = end;
            }
            return Ok(None);
        }
        let count = batch.updates.len();
        let read = move |node: &Self| {
            let applications = node.applications();
            let reader = StateReader::new(&applications);
            let updates = batch.updates.into_iter().take_while(|_| !reader.should_end_page());
            updates.map(|it| Self::to_api_update(&reader, it, cursor_at)).collect()
        };
        let updates: Vec<_> = self.with_apps(read).await?;
        let cursor = match updates.len() == count {
            true => end,
            false => updates.last().map_or(*after, |last| last.cursor),
        };
        Ok(Some(api::VaultUpdates { cursor, updates }))
    }

    /// Lists the finished flows that have a client id, for `user` or, if `None`, for all users.
    async fn finished_flows_of(
        &self,
        user: Option<&str>,
        after: Option<api::ClientId>,
    ) -> RpcResult<Vec<api::FinishedFlow>> {
        let origin = user.map(rpc_origin);
        let mut last = after.as_ref().map(client_id).transpose()?;
        let mut records: Vec<FlowRecord> = Vec::new();
        loop {
            let page = self
                .store
                .finished_flows_with_client_ids(origin.as_ref(), last.as_ref(), FINISHED_PAGE_SIZE)
                .await
                .map_err(store_error)?;
            let complete = (page.len() as u32) < FINISHED_PAGE_SIZE;
            records.extend(page);
            if complete || records.len() >= MAX_FINISHED_FLOWS {
                break;
            }
            last = records.last().and_then(|r| r.start.client_id.clone());
        }
        let finished = records.into_iter().filter_map(|record| {
            Some(api::FinishedFlow {
                client_id: to_api_client_id(record.start.client_id.as_ref()?)?,
                user: rpc_user(&record.start)?.to_owned(),
                flow_id: to_api_flow_id(record.flow),
                class: record.start.class,
                succeeded: record.status == FlowStatus::Completed,
                finished_at: record.finished_at,
            })
        });
        Ok(finished.collect())
    }

    /// Returns `cursor` if it is given, and otherwise the cursor of the latest vault update.
    pub(crate) async fn cursor_or_latest(
        &self,
        cursor: Option<api::VaultCursor>,
    ) -> RpcResult<api::VaultCursor> {
        if let Some(cursor) = cursor {
            return Ok(cursor);
        }
        let incarnation = self.incarnation().await?;
        let latest = self.store.vault_cursor().await.map_err(store_error)?;
        Ok(api::VaultCursor::new(incarnation, latest.0))
    }

    /// Rejects a cursor that is ahead of the vault, because its client would miss updates. Not for
    /// a read-only node, whose replica may lag behind the node that issued the cursor.
    pub(crate) async fn check_issued(&self, cursor: api::VaultCursor) -> RpcResult<()> {
        let latest = self.store.vault_cursor_limit().await.map_err(store_error)?;
        if cursor.position <= latest.0 {
            return Ok(());
        }
        check_cursor(cursor, self.incarnation().await?)?;
        let message = format!("cursor {cursor} is after this node's latest vault update");
        let error = RpcError::new(ErrorCode::StaleCursor, message);
        Err(error.with_remedy("use a cursor that this node has returned, or track from cursor 0"))
    }

    async fn incarnation(&self) -> RpcResult<u64> {
        self.store.incarnation().await.map_err(store_error)
    }

    /// Returns the current network parameters proposal if its hash is `hash`, and a `NOT_FOUND`
    /// error otherwise.
    pub(crate) fn proposed_parameters(
        &self,
        hash: SecureHash,
    ) -> RpcResult<Arc<ParametersProposal>> {
        let network = self.network.borrow();
        let reason = match network.proposed_parameters() {
            Some(proposal) if proposal.hash() == hash => {
                let required = proposal.parameters.minimum_platform_version;
                if required <= quorate_ledger::PLATFORM_VERSION {
                    return Ok(Arc::clone(proposal));
                }
                format!("they require platform version {required}; upgrade this node first")
            }
            Some(proposal) => {
                format!("the proposed network parameters have the hash {}", proposal.hash())
            }
            None if network.parameters_hash() == hash => "they are already in effect".to_owned(),
            None if network.has_service() => "the network map has no proposal".to_owned(),
            None => format!(
                "this node has no proposal; a proposal is a file named \
                 {PARAMETERS_UPDATE_FILE} in its base directory"
            ),
        };
        let message = format!("cannot accept the network parameters {hash}: {reason}");
        Err(RpcError::not_found(message))
    }

    async fn is_draining(&self) -> RpcResult<bool> {
        is_draining(&self.store).await.map_err(store_error)
    }

    /// Returns the outbound queues, without the status of their connections.
    pub(crate) async fn stored_queues(&self) -> RpcResult<Vec<api::PeerQueue>> {
        let queues = self.store.outbox_peers().await.map_err(store_error)?;
        let queues = queues.into_iter().map(|queue| api::PeerQueue {
            queued: queue.waiting,
            connected: false,
            oldest_at: queue.oldest_at,
            last_error: None,
            peer: queue.peer,
        });
        Ok(queues.collect())
    }

    /// Returns the node diagnostics that can be read from the database. These do not include the
    /// status of peer connections.
    pub(crate) async fn stored_diagnostics(&self, role: api::Role) -> RpcResult<api::Diagnostics> {
        let id = &self.instance_info;
        let leases = quorate_storage::lease::all(&self.store, &id.resource);
        let leases = leases.await.map_err(store_error)?.into_iter();
        // In hot-hot, the newest lease may belong to another instance, even one that has stopped.
        let lease = leases.filter(|it| it.generation > 0).max_by_key(|it| {
            let is_own = !it.released && it.holder.instance() == id.instance;
            (is_own, !it.released, it.generation)
        });
        let applications = self.applications();
        let apps = applications.names.iter();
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
            queues: self.stored_queues().await?,
            draining: self.is_draining().await?,
            stops_when_drained: false,
            started_at: id.started_at,
            apps: apps.collect(),
        })
    }
}

#[async_trait]
impl Operations<Caller> for Queries {
    fn fallback(&self, method: Method) -> RpcResult<&dyn Operations<Caller>> {
        self.instance_operations.as_deref().ok_or_else(|| {
            let message = format!("{method} needs a running node");
            RpcError::new(ErrorCode::Unimplemented, message)
        })
    }

    async fn finished_flows(
        &self,
        caller: &Caller,
        after: Option<api::ClientId>,
    ) -> RpcResult<Vec<api::FinishedFlow>> {
        self.finished_flows_of(Some(&caller.user), after).await
    }

    async fn finished_flows_as_admin(
        &self,
        _: &Caller,
        after: Option<api::ClientId>,
    ) -> RpcResult<Vec<api::FinishedFlow>> {
        self.finished_flows_of(None, after).await
    }

    async fn dump_checkpoints(&self, _: &Caller) -> RpcResult<Vec<api::Checkpoint>> {
        let stored = self.store.unfinished_flows(PartitionSet::ALL, None, MAX_DUMPED_CHECKPOINTS);
        let stored = stored.await.map_err(store_error)?;
        let checkpoints = stored.flows.into_iter().map(|checkpoint| {
            let header: serde_json::Value =
                serde_json::from_slice(&checkpoint.header).unwrap_or_default();
            let entries = checkpoint.entries.iter();
            let journal: Vec<_> = entries.map(|(_, bytes)| describe_entry(bytes)).collect();
            api::Checkpoint {
                flow_id: to_api_flow_id(checkpoint.flow),
                class: checkpoint.start.class,
                content: serde_json::json!({
                    "status": checkpoint.status.name(),
                    "arguments": checkpoint.start.arguments,
                    "progress": checkpoint.progress,
                    "header": header,
                    "journal": journal,
                }),
            }
        });
        Ok(checkpoints.collect())
    }

    async fn registered_flows(&self, _: &Caller) -> RpcResult<Vec<api::RegisteredFlow>> {
        self.with_apps(|node| {
            let applications = node.applications();
            let registry = &applications.registry;
            let flows = applications.owners.iter().map(|(name, app)| {
                let parties = registry.legal_names(name).into_iter();
                api::RegisteredFlow {
                    name: name.clone(),
                    app: app.clone(),
                    parties: parties.collect(),
                    schema: registry.arguments_schema(name),
                }
            });
            flows.collect()
        })
        .await
    }

    async fn startable_flows(&self, caller: &Caller) -> RpcResult<Vec<api::RegisteredFlow>> {
        let mut flows = self.registered_flows(caller).await?;
        flows.retain(|flow| caller.require_start(&flow.name).is_ok());
        Ok(flows)
    }

    async fn query_flows(
        &self,
        caller: &Caller,
        query: api::FlowQuery,
    ) -> RpcResult<api::FlowPage> {
        flows::search(&self.store, caller, query).await
    }

    async fn flow_details(&self, caller: &Caller, id: api::FlowId) -> RpcResult<api::FlowDetails> {
        let flow = self.store.listed_flow(flow_id(&id)?).await;
        let flow =
            flow.map_err(store_error)?.filter(|it| caller.may_see_flow(&it.record.start.origin));
        let flow = flow.ok_or_else(|| flow_not_found(&api::FlowKey::Flow(id)))?;
        Ok(flows::details(flow, caller))
    }

    async fn audit_log(
        &self,
        _: &Caller,
        user: Option<String>,
        action: Option<String>,
        include_queries: bool,
        after: Option<String>,
    ) -> RpcResult<api::AuditPage> {
        let filter = RpcAuditFilter { username: user, action, ..RpcAuditFilter::default() };
        audit::page(&self.store, filter, include_queries, after.as_deref()).await
    }

    async fn vault_query(
        &self,
        caller: &Caller,
        mut query: VaultQuery,
    ) -> RpcResult<api::VaultPage> {
        if let Some(scope) = self.scope_of(caller) {
            scope.narrow(&mut query.criteria);
        }
        let mut max_states = usize::MAX;
        loop {
            let page = self.store.vault_query_up_to(&query, max_states);
            let page = self.limited_reads.run(caller, page).await;
            let Page { states, total, number, size, next } = page.map_err(query_error)?;
            let found = states.len();
            let read = |node: &Self| {
                let applications = node.applications();
                let reader = StateReader::new(&applications);
                let rows = states.into_iter().take_while(|_| !reader.should_end_page());
                Vec::from_iter(rows.map(|row| {
                    let content = reader.content(&row.state.state);
                    api::VaultState::new(row, content)
                }))
            };
            let states = self.with_apps(read).await?;
            if states.len() == found {
                return Ok(api::VaultPage { states, total, number, size, next });
            }
            // The JSON is too large. Only the store can make the cursor of a shorter page.
            max_states = states.len();
        }
    }

    async fn vault_aggregate(
        &self,
        caller: &Caller,
        mut query: AggregateQuery,
    ) -> RpcResult<Vec<Group>> {
        if let Some(scope) = self.scope_of(caller) {
            scope.narrow(&mut query.criteria);
        }
        let groups = self.store.vault_aggregate(&query);
        self.limited_reads.run(caller, groups).await.map_err(query_error)
    }

    async fn transaction(&self, _: &Caller, id: TxId) -> RpcResult<api::Transaction> {
        let mut stored = self.store.transactions(&[id]).await.map_err(store_error)?;
        let stored = stored.remove(&id).ok_or_else(|| {
            RpcError::not_found(format!("transaction {id} is not in this node's database"))
        })?;
        self.with_apps(move |node| {
            let applications = node.applications();
            let reader = StateReader::new(&applications);
            api::Transaction::new(
                stored.transaction,
                stored.is_final,
                Some(stored.recorded_at),
                |state| reader.content(state),
            )
        })
        .await
    }

    async fn scheduled_flows(&self, _: &Caller) -> RpcResult<Vec<api::ScheduledFlow>> {
        flows::scheduled(&self.store).await.map_err(store_error)
    }

    async fn vault_balances(
        &self,
        caller: &Caller,
        accounts: Vec<PublicKey>,
    ) -> RpcResult<api::Balances> {
        let balances = ledger::balances(self, accounts, self.scope_of(caller));
        self.limited_reads.run(caller, balances).await
    }

    async fn transaction_details(
        &self,
        _: &Caller,
        id: TxId,
        offset: u32,
    ) -> RpcResult<api::TransactionDetails> {
        ledger::details(self, id, offset).await
    }

    async fn backchain(&self, _: &Caller, id: TxId) -> RpcResult<Vec<api::TransactionSummary>> {
        ledger::backchain(self, id).await
    }

    async fn recent_transactions(&self, _: &Caller) -> RpcResult<Vec<api::TransactionSummary>> {
        ledger::recent(self).await
    }

    async fn attachment_exists(&self, _: &Caller, id: AttachmentId) -> RpcResult<bool> {
        let missing = self.store.missing_attachments(&[id]).await;
        Ok(missing.map_err(store_error)?.is_empty())
    }

    async fn query_attachments(
        &self,
        _: &Caller,
        query: api::AttachmentQuery,
    ) -> RpcResult<Vec<api::AttachmentInfo>> {
        let filter =
            AttachmentFilter { uploader: query.uploader, from: query.from, until: query.until };
        let found = self.store.attachments(&filter).await;
        let found = found.map_err(store_error)?.into_iter();
        let infos = found.map(|record| api::AttachmentInfo {
            id: record.id,
            size: record.size,
            uploader: record.uploader,
            stored_at: record.stored_at,
        });
        Ok(infos.collect())
    }

    async fn open_attachment(&self, _: &Caller, id: AttachmentId) -> RpcResult<AttachmentContent> {
        let stored = self.store.attachment(&id).await.map_err(store_error)?;
        let handle = stored.map(|stored| stored.handle).ok_or_else(|| {
            RpcError::not_found(format!("attachment {id} is not in this node's database"))
        })?;
        let store = self.store.clone();
        let chunks = stream::iter(pieces(handle.size)).then(move |range| {
            let store = store.clone();
            async move { store.read_attachment(handle.content, range).await.map_err(store_error) }
        });
        Ok(AttachmentContent::new(Some(handle.size), chunks))
    }

    async fn node_info(&self, _: &Caller) -> RpcResult<api::NodeInfo> {
        Ok(to_api_node_info(self.network.borrow().own()))
    }

    async fn network_map_snapshot(&self, _: &Caller) -> RpcResult<Vec<api::NodeInfo>> {
        Ok(to_api_node_infos(&self.network.borrow()))
    }

    async fn network_map_updates(
        &self,
        _: &Caller,
        known: Option<SecureHash>,
        wait: api::WaitMillis,
    ) -> RpcResult<api::NetworkMap> {
        let mut network = self.network.clone();
        let next_map = async {
            loop {
                let map = api::NetworkMap::new(to_api_node_infos(&network.borrow_and_update()));
                if Some(map.hash) != known {
                    return map;
                }
                if network.changed().await.is_err() {
                    // The network map has stopped polling, so it will never change again.
                    std::future::pending::<()>().await;
                }
            }
        };
        let changed = tokio::time::timeout(wait.duration(), next_map).await;
        let current = || api::NetworkMap::new(to_api_node_infos(&self.network.borrow()));
        Ok(changed.unwrap_or_else(|_| current()))
    }

    async fn notary_identities(&self, _: &Caller) -> RpcResult<Vec<Party>> {
        let network = self.network.borrow();
        let notaries = network.notaries().iter();
        Ok(notaries.map(|notary| notary.identity.clone()).collect())
    }

    async fn network_parameters(&self, _: &Caller) -> RpcResult<api::NetworkParameters> {
        let agreement_state = self.agreement.load_state().await.map_err(store_error)?;
        let accepted_hash = accepted_hash(&self.store).await.map_err(store_error)?;
        let network = self.network.borrow();
        // Fall back to the accepted proposal, because the proposal file may exist only on another
        // instance.
        let proposed = network.proposed_parameters().or(agreement_state.accepted());
        let update = proposed.map(|proposal| api::ParametersUpdate {
            hash: proposal.hash(),
            parameters: proposal.parameters.clone(),
            description: proposal.update.description.clone(),
            update_deadline: proposal.update.update_deadline,
            accepted: agreement_state.accepted() == Some(proposal)
                || accepted_hash == Some(proposal.hash()),
        });
        Ok(api::NetworkParameters {
            hash: network.parameters_hash(),
            parameters: network.parameters().clone(),
            update,
        })
    }

    async fn party_from_name(&self, _: &Caller, name: X500Name) -> RpcResult<Option<Party>> {
        Ok(self.network.borrow().party(&name).cloned())
    }

    async fn resolve_party_name(&self, _: &Caller, organisation: String) -> RpcResult<X500Name> {
        let known = known_names(&self.store, &self.network).await.map_err(store_error)?;
        Ok(PartyName::Organisation(organisation).resolve(&known)?)
    }

    async fn peer_queues(&self, _: &Caller) -> RpcResult<Vec<api::PeerQueue>> {
        self.stored_queues().await
    }

    async fn current_node_time(&self, _: &Caller) -> RpcResult<Timestamp> {
        Ok(self.now())
    }

    async fn is_flows_draining_mode(&self, _: &Caller) -> RpcResult<bool> {
        self.is_draining().await
    }
}

pub(crate) fn status_from_record(record: FlowRecord) -> api::FlowStatus {
    let failure = record.outcome.as_ref().and_then(failure::of_outcome);
    let (result, error) = match record.outcome {
        Some(FlowOutcome::Completed { result }) => (Some(stored_json(&result)), None),
        Some(FlowOutcome::Failed { error }) => (None, Some(failure_message(&error))),
        Some(FlowOutcome::Killed) => (None, Some("an operator killed the flow".to_owned())),
        Some(FlowOutcome::Unknown(unknown)) => (None, Some(unknown.to_string())),
        None => (None, None),
    };
    api::FlowStatus {
        flow_id: to_api_flow_id(record.flow),
        class: record.start.class,
        client_id: record.start.client_id.as_ref().and_then(to_api_client_id),
        state: to_api_flow_state(record.status),
        progress: record.progress,
        waiting_for: None,
        started_at: record.start.started_at,
        finished_at: record.finished_at,
        result,
        error,
        failure,
        owner: Some(record.owner),
    }
}

/// Parses a flow's arguments or result. What the history has truncated becomes a string.
fn stored_json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|_| format!("{text}…").into())
}

pub(crate) fn flow_not_found(key: &api::FlowKey) -> RpcError {
    let error = RpcError::not_found(format!("{key} is not known to this node"));
    match key {
        api::FlowKey::Flow(_) => error.with_remedy(
            "if the flow ran on this node, it has finished; only the results of flows with a \
             client id survive a restart",
        ),
        // The client id may also belong to another user.
        api::FlowKey::Client(_) => error,
    }
}

pub(crate) fn to_api_flow_id(flow: FlowId) -> api::FlowId {
    api::FlowId::from_bytes(*flow.as_bytes())
}

pub(crate) fn to_api_client_id(id: &ClientId) -> Option<api::ClientId> {
    api::ClientId::new(id.as_str()).ok()
}

pub(crate) fn to_api_flow_state(status: FlowStatus) -> api::FlowState {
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

pub(crate) fn flow_id(id: &api::FlowId) -> RpcResult<FlowId> {
    id.as_str().parse().map_err(|e: quorate_flow::IdError| RpcError::invalid(e.to_string()))
}

pub(crate) fn client_id(id: &api::ClientId) -> RpcResult<ClientId> {
    ClientId::new(id.as_str()).map_err(|e| RpcError::invalid(e.to_string()))
}

pub(crate) fn scoped_client_id(user: &str, id: &api::ClientId) -> RpcResult<ScopedClientId> {
    Ok(ScopedClientId { user: user.to_owned(), id: client_id(id)? })
}

/// Returns the RPC user who has started a flow.
pub(crate) fn rpc_user(start: &FlowStart) -> Option<&str> {
    match &start.origin {
        Origin::Rpc { user } => Some(user),
        _ => None,
    }
}

fn query_error(error: quorate_storage::Error) -> RpcError {
    match error {
        quorate_storage::Error::Query(error) => RpcError::invalid(error.to_string()),
        error => store_error(error),
    }
}

fn to_api_node_infos(network: &NetworkSnapshot) -> Vec<api::NodeInfo> {
    network.nodes().map(to_api_node_info).collect()
}

fn to_api_node_info(info: &quorate_ledger::network::NodeInfo) -> api::NodeInfo {
    let identities = info.identities.iter().map(|identity| api::Identity {
        party: identity.party().clone(),
        certificates: identity.path().to_ders(),
    });
    api::NodeInfo {
        addresses: info.addresses.iter().map(ToString::to_string).collect(),
        legal_identities: identities.collect(),
        platform_version: info.platform_version,
        serial: info.serial,
    }
}
