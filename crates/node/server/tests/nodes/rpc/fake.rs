//! An in-memory fake node: a shared fake database, and instances that listen on real ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_identity::{KeyPair, Party, PartyName, SecureHash, X500Name};
use quorate_ledger::network;
use quorate_ledger::vault::{AggregateQuery, AggregateValue, Group, StateStatus, VaultQuery};
use quorate_ledger::{
    AttachmentId, Command, ContractRef, SignedTransaction, StateAndRef, StateRef, Timestamp,
    TransactionBuilder, TransactionState, TxId,
};
use quorate_node_api as api;
use quorate_node_api::{
    Caller, KnownLogins, ListenOptions, NodeOperations, RpcOptions, RpcServer, RpcUser, Users,
    WebServer,
};
use quorate_rpc::api::*;
use quorate_rpc::methods::Operations;
use quorate_rpc::{
    AttachmentContent, Client, ErrorCode, Options, Password, RpcError, RpcResult, async_trait,
};
use quorate_runtime::{Clock, Entropy, Tasks, Traces};
use quorate_testkit::logs;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use serde_json::{Value, json};
use tokio::sync::watch;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn party(organisation: &str) -> Party {
    let seed = SecureHash::sha256(organisation.as_bytes());
    Party {
        name: format!("O={organisation}, L=Osaka, C=JP").parse().unwrap(),
        owning_key: KeyPair::ed25519_from_seed(seed.as_bytes()).public().clone(),
    }
}

pub(crate) fn state(n: u64, data: Vec<u8>) -> State {
    let state = TransactionState {
        contract: ContractRef { name: "test.Thing".into(), code: SecureHash::sha256(b"code") },
        state_type: "test.Thing.State".into(),
        data,
        participants: vec![party("PartyA").owning_key],
        notary: party("Notary"),
    };
    let reference = StateRef::new(TxId::new(SecureHash::sha256(&n.to_be_bytes())), 0);
    State::new(StateAndRef::new(state, reference), Some(json!({ "n": n })))
}

/// The only transaction that the fake node has.
pub(crate) fn transaction() -> Transaction {
    let wire = TransactionBuilder::new(party("Notary"))
        .add_output(state(1, vec![1]).to_ledger().state)
        .add_command(Command::new("test.Issue", [party("PartyA").owning_key]))
        .build([1; 32]);
    let signed = SignedTransaction::unsigned(wire.unwrap());
    Transaction::new(signed, true, Some(Timestamp::from_micros(3)), |_| None)
}

/// An entry of the network map.
pub(crate) fn entry(organisation: &str, serial: u64) -> NodeInfo {
    NodeInfo {
        addresses: vec!["party-a:10002".into()],
        legal_identities: vec![Identity {
            party: party(organisation),
            certificates: vec![vec![1, 2], vec![3]],
        }],
        platform_version: 1,
        serial,
    }
}

#[derive(Default)]
struct Tables {
    flows: BTreeMap<FlowId, FlowStatus>,
    /// The flow of each client id and user.
    by_client_id: BTreeMap<(ClientId, String), FlowId>,
    updates: Vec<VaultUpdate>,
    attachments: BTreeMap<AttachmentId, Vec<u8>>,
    /// A snapshot of the flow after each change.
    changes: Vec<FlowStatus>,
    draining: bool,
    accepted: Option<SecureHash>,
    others: Vec<NodeInfo>,
}

impl Tables {
    fn flow_by_client_id(&self, user: &str, id: &ClientId) -> Option<&FlowStatus> {
        self.flows.get(self.by_client_id.get(&(id.clone(), user.to_owned()))?)
    }

    fn running(&self) -> Vec<FlowStatus> {
        let flows = self.flows.values().filter(|flow| !flow.state.is_finished());
        flows.cloned().collect()
    }

    fn network(&self) -> Vec<NodeInfo> {
        let mut network = vec![entry("PartyA", 42)];
        network.extend_from_slice(&self.others);
        network
    }
}

/// The state shared by all instances of the fake node.
#[derive(Default)]
pub(crate) struct FakeDatabase {
    tables: Mutex<Tables>,
    changed: watch::Sender<u64>,
    pub(crate) started: AtomicUsize,
    pub(crate) shutdown_requests: AtomicUsize,
    /// The number of flow status queries received so far.
    pub(crate) status_queries: watch::Sender<usize>,
    /// The number of flow status queries that must arrive before any of them gets a response.
    pub(crate) min_status_queries: AtomicUsize,
}

impl FakeDatabase {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Tables) -> T) -> T {
        let outcome = change(&mut self.tables());
        self.changed.send_modify(|n| *n += 1);
        outcome
    }

    /// Finishes a flow with the given outcome.
    pub(crate) fn finish(&self, id: &FlowId, outcome: Result<Value, String>) {
        self.change(|tables| {
            let flow = tables.flows.get_mut(id).unwrap();
            flow.finished_at = Some(Timestamp::from_micros(2_000_000));
            match outcome {
                Ok(result) => {
                    flow.state = FlowState::Completed;
                    flow.result = Some(result);
                }
                Err(error) => {
                    flow.state = FlowState::Failed;
                    flow.error = Some(error);
                }
            }
            tables.changes.push(flow.clone());
        });
    }

    /// Removes a finished flow, as the real database does for flows without a client id.
    pub(crate) fn remove_flow(&self, id: &FlowId) {
        self.change(|tables| tables.flows.remove(id));
    }

    /// Records a transaction that produces one state.
    pub(crate) fn record(&self) {
        self.record_with_type("test.Thing.State");
    }

    /// Records a transaction that produces one state of the given type.
    pub(crate) fn record_with_type(&self, state_type: &str) {
        self.change(|tables| {
            let n = tables.updates.len() as u64 + 1;
            let mut produced = state(n, vec![1, 2, 3]);
            produced.state_type = state_type.into();
            tables.updates.push(VaultUpdate {
                cursor: VaultCursor::new(0, n),
                tx: produced.reference.tx,
                produced: vec![produced],
                consumed: vec![],
                recorded_at: Timestamp::from_micros(n as i64),
                more: false,
            });
        });
    }

    /// Replaces the other nodes in the network map.
    pub(crate) fn set_other_nodes(&self, others: Vec<NodeInfo>) {
        self.change(|tables| tables.others = others);
    }

    /// Whether a call is waiting for a change.
    pub(crate) fn has_waiter(&self) -> bool {
        self.changed.receiver_count() > 0
    }

    async fn wait<T>(
        &self,
        wait: Duration,
        mut check: impl FnMut(&Tables) -> Option<T>,
    ) -> Option<T> {
        let mut changed = self.changed.subscribe();
        let search = async {
            loop {
                changed.borrow_and_update();
                if let Some(found) = check(&self.tables()) {
                    return found;
                }
                changed.changed().await.unwrap();
            }
        };
        tokio::time::timeout(wait, search).await.ok()
    }
}

/// One instance of the node.
pub(crate) struct FakeNode {
    pub(crate) shared: Arc<FakeDatabase>,
    pub(crate) serving: AtomicBool,
    /// The first flow update cursor of this instance.
    first_cursor: u64,
}

impl FakeNode {
    async fn wait_for_flow(
        &self,
        user: &str,
        key: FlowKey,
        wait: Duration,
    ) -> RpcResult<FlowStatus> {
        let queries = &self.shared.status_queries;
        queries.send_modify(|count| *count += 1);
        let minimum = self.shared.min_status_queries.load(Ordering::SeqCst);
        let mut queries = queries.subscribe();
        let _ = queries.wait_for(|count| *count >= minimum).await;
        let find = |tables: &Tables| {
            let found = match &key {
                FlowKey::Flow(id) => tables.flows.get(id),
                FlowKey::Client(id) => tables.flow_by_client_id(user, id),
            };
            found.cloned()
        };
        let now = find(&self.shared.tables());
        let now = now.ok_or_else(|| RpcError::not_found(format!("{key} is not known")))?;
        let ended = |tables: &Tables| find(tables).filter(|flow| flow.state.is_finished());
        Ok(self.shared.wait(wait, ended).await.unwrap_or(now))
    }

    fn forget_client_id(&self, user: &str, id: ClientId) -> RpcResult<bool> {
        self.shared.change(|tables| {
            match tables.flow_by_client_id(user, &id) {
                None => return Ok(false),
                Some(flow) if !flow.state.is_finished() => {
                    return Err(RpcError::new(ErrorCode::Conflict, "the flow runs"));
                }
                Some(_) => {}
            }
            let removed = tables.by_client_id.remove(&(id.clone(), user.to_owned()));
            Ok(removed.is_some_and(|flow| tables.flows.remove(&flow).is_some()))
        })
    }

    /// Returns one flow per page, to exercise pagination.
    fn finished_flows_of(
        &self,
        user: Option<&str>,
        after: Option<ClientId>,
    ) -> RpcResult<Vec<FinishedFlow>> {
        let tables = self.shared.tables();
        let finished = tables.by_client_id.keys().filter_map(|(client_id, owner)| {
            let flow = tables.flow_by_client_id(user.unwrap_or(owner), client_id)?;
            flow.state.is_finished().then(|| FinishedFlow {
                client_id: client_id.clone(),
                user: owner.clone(),
                flow_id: flow.flow_id.clone(),
                class: flow.class.clone(),
                succeeded: flow.state == FlowState::Completed,
                finished_at: flow.finished_at,
            })
        });
        let mut later = finished.filter(|flow| Some(&flow.client_id) > after.as_ref());
        Ok(later.next().into_iter().collect())
    }
}

impl NodeOperations for FakeNode {
    fn ready(&self) -> RpcResult<()> {
        if self.serving.load(Ordering::SeqCst) {
            return Ok(());
        }
        let reason = "this instance is on standby";
        Err(RpcError::new(ErrorCode::NotReady, reason))
    }
}

/// A method that is not listed here returns `UNIMPLEMENTED`.
#[async_trait]
impl Operations<Caller> for FakeNode {
    async fn start_flow(&self, caller: &Caller, request: StartFlow) -> RpcResult<FlowHandle> {
        if request.flow == "test.Stuck" {
            std::future::pending::<()>().await;
        }
        if !request.flow.starts_with("test.") && request.flow != "quorate.CheckNotary" {
            let error = RpcError::not_found(format!("there is no flow '{}'", request.flow));
            return Err(error.with_remedy("there is: test.Hold"));
        }
        assert!(!caller.user.is_empty());
        self.shared.change(|tables| {
            if let Some(id) = &request.client_id
                && let Some(flow) = tables.flow_by_client_id(&caller.user, id)
            {
                let requested = Some(request.arguments.to_string());
                if (&flow.class, &flow.progress) != (&request.flow, &requested) {
                    return Err(RpcError::new(ErrorCode::Conflict, "the client id is taken"));
                }
                return Ok(FlowHandle {
                    flow_id: flow.flow_id.clone(),
                    client_id: request.client_id.clone(),
                    reattached: true,
                });
            }
            let n = self.shared.started.fetch_add(1, Ordering::SeqCst) as u8;
            let id = FlowId::from_bytes([n; 16]);
            if let Some(client) = &request.client_id {
                tables.by_client_id.insert((client.clone(), caller.user.to_string()), id.clone());
            }
            let flow = FlowStatus {
                flow_id: id.clone(),
                class: request.flow,
                client_id: request.client_id.clone(),
                state: FlowState::Running,
                progress: Some(request.arguments.to_string()),
                waiting_for: None,
                started_at: Timestamp::from_micros(1_000_000),
                finished_at: None,
                result: None,
                error: None,
                failure: None,
                owner: Some("machine-1".into()),
            };
            tables.flows.insert(id.clone(), flow.clone());
            tables.changes.push(flow);
            Ok(FlowHandle { flow_id: id, client_id: request.client_id, reattached: false })
        })
    }

    async fn flow_status(
        &self,
        caller: &Caller,
        id: FlowId,
        wait: WaitMillis,
    ) -> RpcResult<FlowStatus> {
        let key = FlowKey::Flow(id);
        self.wait_for_flow(&caller.user, key, wait.duration()).await
    }

    async fn flow_status_by_client_id(
        &self,
        caller: &Caller,
        id: ClientId,
        wait: WaitMillis,
    ) -> RpcResult<FlowStatus> {
        let key = FlowKey::Client(id);
        self.wait_for_flow(&caller.user, key, wait.duration()).await
    }

    async fn remove_client_id(
        &self,
        caller: &Caller,
        id: ClientId,
        expected: Option<FlowId>,
    ) -> RpcResult<bool> {
        let key = (id.clone(), caller.user.to_string());
        if expected.is_some_and(|flow| self.shared.tables().by_client_id.get(&key) != Some(&flow)) {
            return Ok(false);
        }
        self.forget_client_id(&caller.user, id)
    }

    async fn remove_client_id_as_admin(
        &self,
        _: &Caller,
        id: ClientId,
        user: Option<String>,
    ) -> RpcResult<bool> {
        let key = self.shared.tables().by_client_id.keys().find(|key| key.0 == id).cloned();
        self.forget_client_id(&user.or(key.map(|key| key.1)).unwrap_or_default(), id)
    }

    async fn finished_flows(
        &self,
        caller: &Caller,
        after: Option<ClientId>,
    ) -> RpcResult<Vec<FinishedFlow>> {
        self.finished_flows_of(Some(&caller.user), after)
    }

    async fn finished_flows_as_admin(
        &self,
        _: &Caller,
        after: Option<ClientId>,
    ) -> RpcResult<Vec<FinishedFlow>> {
        self.finished_flows_of(None, after)
    }

    async fn flows(&self, _: &Caller) -> RpcResult<Vec<FlowStatus>> {
        Ok(self.shared.tables().running())
    }

    async fn flow_updates(
        &self,
        _: &Caller,
        after: u64,
        wait: WaitMillis,
    ) -> RpcResult<FlowUpdates> {
        let updates = |cursor, all, flows| FlowUpdates { cursor, all, flows };
        let found = self.shared.wait(wait.duration(), |tables| {
            let cursor = self.first_cursor + tables.changes.len() as u64;
            let known = after.checked_sub(self.first_cursor);
            let updates_since = known.and_then(|known| tables.changes.get(known as usize..));
            let Some(updates_since) = updates_since else {
                return Some(updates(cursor, true, tables.running()));
            };
            // Report each flow once, in its latest state.
            let updates_since: BTreeMap<_, _> =
                updates_since.iter().map(|flow| (&flow.flow_id, flow)).collect();
            let flows: Vec<_> = updates_since.into_values().cloned().collect();
            (!flows.is_empty()).then(|| updates(cursor, false, flows))
        });
        let nothing = updates(after, false, Vec::new());
        Ok(found.await.unwrap_or(nothing))
    }

    async fn kill_flow(&self, _: &Caller, flow: FlowId) -> RpcResult<bool> {
        let kill = |tables: &mut Tables| match tables.flows.get_mut(&flow) {
            Some(flow) if !flow.state.is_finished() => {
                flow.state = FlowState::Killed;
                tables.changes.push(flow.clone());
                true
            }
            _ => false,
        };
        Ok(self.shared.change(kill))
    }

    async fn pause_flow(&self, _: &Caller, _: FlowId) -> RpcResult<bool> {
        Ok(false)
    }

    async fn retry_flow(&self, _: &Caller, _: FlowId) -> RpcResult<bool> {
        Ok(false)
    }

    async fn pause_all_flows(&self, _: &Caller) -> RpcResult<u64> {
        Ok(0)
    }

    async fn pause_all_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        Ok(1)
    }

    async fn retry_all_paused_flows(&self, _: &Caller) -> RpcResult<u64> {
        Ok(2)
    }

    async fn retry_all_paused_hospitalized_flows(&self, _: &Caller) -> RpcResult<u64> {
        Ok(3)
    }

    /// Returns one fixed record, followed by one record per started flow.
    async fn hospital(&self, _: &Caller) -> RpcResult<Vec<HospitalRecord>> {
        let record = |flow_id, error| HospitalRecord {
            flow_id,
            class: "test.Ill".into(),
            admitted_at: Timestamp::from_micros(5),
            attempts: 2,
            error,
            treatment: "retry".into(),
            next_attempt_at: Some(Timestamp::from_micros(6)),
        };
        let first = record(FlowId::from_bytes([9; 16]), "the database is away".into());
        let tables = self.shared.tables();
        let started = tables.flows.values().cloned();
        let started = started.map(|flow| record(flow.flow_id, flow.progress.unwrap_or_default()));
        Ok(std::iter::once(first).chain(started).collect())
    }

    /// Returns one fixed checkpoint, followed by one checkpoint per started flow.
    async fn dump_checkpoints(&self, _: &Caller) -> RpcResult<Vec<Checkpoint>> {
        let checkpoint =
            |flow_id, content| Checkpoint { flow_id, class: "test.Ill".into(), content };
        let first = checkpoint(FlowId::from_bytes([9; 16]), json!({ "journal": [1, 2] }));
        let tables = self.shared.tables();
        let started = tables.flows.values().cloned();
        let started = started.map(|flow| checkpoint(flow.flow_id, json!(flow.progress)));
        Ok(std::iter::once(first).chain(started).collect())
    }

    async fn registered_flows(&self, _: &Caller) -> RpcResult<Vec<RegisteredFlow>> {
        let flow = |name: &str| RegisteredFlow {
            name: name.into(),
            app: "test".into(),
            parties: vec!["to".into()],
            schema: Some(serde_json::json!({ "type": "object" })),
        };
        Ok(vec![flow("test.Hold"), flow("test.HoldAll")])
    }

    async fn startable_flows(&self, caller: &Caller) -> RpcResult<Vec<RegisteredFlow>> {
        self.registered_flows(caller).await
    }

    async fn vault_query(&self, _: &Caller, query: VaultQuery) -> RpcResult<VaultPage> {
        // The page size sets the size of the state, in units of 12 KiB.
        let data = vec![7; 12_288 * query.page.size as usize];
        let mut states = vec![VaultState {
            state: state(1, data),
            status: StateStatus::Consumed,
            recorded_at: Timestamp::from_micros(1),
            consumed_at: Some(Timestamp::from_micros(2)),
            consumed_by: Some(TxId::new(SecureHash::sha256(b"later"))),
            locked_by: Some(FlowId::from_bytes([3; 16])),
        }];
        let requested = format!("{:?}", query.criteria);
        if requested.contains("StateTypes") && !requested.contains("test.Thing.State") {
            states.clear();
        }
        Ok(VaultPage {
            total: Some(states.len() as u64),
            states,
            number: query.page.number,
            size: query.page.size,
            next: query.page.after,
        })
    }

    async fn vault_aggregate(&self, _: &Caller, query: AggregateQuery) -> RpcResult<Vec<Group>> {
        let fields = query.fields().map(|field| field.to_string());
        Ok(vec![Group {
            key: fields.map(AggregateValue::Text).collect(),
            values: vec![
                AggregateValue::Integer(1 << 64),
                AggregateValue::average(1, 2),
                AggregateValue::Bytes(vec![1, 2]),
                AggregateValue::Null,
            ],
        }])
    }

    async fn vault_updates(
        &self,
        _: &Caller,
        cursor: Option<VaultCursor>,
        limit: usize,
        wait: WaitMillis,
    ) -> RpcResult<VaultUpdates> {
        let latest = VaultCursor::new(0, self.shared.tables().updates.len() as u64);
        let after = cursor.unwrap_or(latest);
        let found = self.shared.wait(wait.duration(), |tables| {
            let updates_since = tables.updates.get(after.position as usize..).unwrap_or_default();
            let batch: Vec<_> = updates_since.iter().take(limit).cloned().collect();
            Some(VaultUpdates { cursor: batch.last()?.cursor, updates: batch })
        });
        let nothing = VaultUpdates { cursor: after, updates: vec![] };
        Ok(found.await.unwrap_or(nothing))
    }

    async fn transaction(&self, _: &Caller, id: TxId) -> RpcResult<Transaction> {
        let found = Some(transaction()).filter(|transaction| transaction.id == id);
        found.ok_or_else(|| RpcError::not_found(format!("transaction {id} is not here")))
    }

    async fn upload_attachment(
        &self,
        _: &Caller,
        content: AttachmentContent,
    ) -> RpcResult<AttachmentId> {
        let bytes = futures::TryStreamExt::try_concat(content.into_chunks()).await?;
        let id = attachment_id(&bytes);
        self.shared.change(|tables| tables.attachments.insert(id, bytes));
        Ok(id)
    }

    async fn attachment_exists(&self, _: &Caller, id: AttachmentId) -> RpcResult<bool> {
        Ok(self.shared.tables().attachments.contains_key(&id))
    }

    /// Reports all attachments as uploaded by one user at the same time.
    async fn query_attachments(
        &self,
        _: &Caller,
        query: AttachmentQuery,
    ) -> RpcResult<Vec<AttachmentInfo>> {
        let stored_at = Timestamp::from_micros(1_000_000);
        let is_match = query.uploader.is_none_or(|it| it == "user ops")
            && query.from.is_none_or(|from| from <= stored_at)
            && query.until.is_none_or(|until| stored_at < until);
        let tables = self.shared.tables();
        let found = tables.attachments.iter().filter(|_| is_match);
        let infos = found.map(|(id, bytes)| AttachmentInfo {
            id: *id,
            size: bytes.len() as u64,
            uploader: "user ops".into(),
            stored_at,
        });
        Ok(infos.collect())
    }

    async fn open_attachment(&self, _: &Caller, id: AttachmentId) -> RpcResult<AttachmentContent> {
        let bytes = self.shared.tables().attachments.get(&id).cloned();
        let bytes =
            bytes.ok_or_else(|| RpcError::not_found(format!("attachment {id} is not here")))?;
        Ok(AttachmentContent::new(Some(bytes.len() as u64), futures::stream::iter([Ok(bytes)])))
    }

    async fn node_info(&self, _: &Caller) -> RpcResult<NodeInfo> {
        Ok(entry("PartyA", 42))
    }

    async fn network_map_snapshot(&self, _: &Caller) -> RpcResult<Vec<NodeInfo>> {
        Ok(self.shared.tables().network())
    }

    async fn network_map_updates(
        &self,
        _: &Caller,
        known: Option<SecureHash>,
        wait: WaitMillis,
    ) -> RpcResult<NetworkMap> {
        let other = self.shared.wait(wait.duration(), |tables| {
            let map = NetworkMap::new(tables.network());
            (Some(map.hash) != known).then_some(map)
        });
        let other = other.await;
        Ok(other.unwrap_or_else(|| NetworkMap::new(self.shared.tables().network())))
    }

    async fn notary_identities(&self, _: &Caller) -> RpcResult<Vec<Party>> {
        Ok(vec![party("Notary")])
    }

    async fn network_parameters(&self, _: &Caller) -> RpcResult<NetworkParameters> {
        let parameters = |epoch| {
            let first = network::NetworkParameters::initial(Vec::new(), Timestamp::from_micros(7));
            network::NetworkParameters { epoch, ..first }
        };
        Ok(NetworkParameters {
            hash: parameters(1).hash(),
            parameters: parameters(1),
            update: Some(ParametersUpdate {
                hash: parameters(2).hash(),
                parameters: parameters(2),
                description: "larger messages".into(),
                update_deadline: Timestamp::from_micros(8_000_000),
                accepted: self.shared.tables().accepted == Some(parameters(2).hash()),
            }),
        })
    }

    async fn accept_new_network_parameters(&self, _: &Caller, hash: SecureHash) -> RpcResult<()> {
        self.shared.change(|tables| tables.accepted = Some(hash));
        Ok(())
    }

    async fn party_from_name(&self, _: &Caller, name: X500Name) -> RpcResult<Option<Party>> {
        Ok(Some(party("PartyA")).filter(|party| party.name == name))
    }

    async fn resolve_party_name(&self, _: &Caller, organisation: String) -> RpcResult<X500Name> {
        let nodes = self.shared.tables().network();
        let known = nodes.iter().flat_map(|node| &node.legal_identities).map(|it| &it.party.name);
        Ok(PartyName::Organisation(organisation).resolve(known)?)
    }

    async fn current_node_time(&self, _: &Caller) -> RpcResult<Timestamp> {
        Ok(Timestamp::from_micros(1_234_567))
    }

    async fn diagnostics(&self, _: &Caller) -> RpcResult<Diagnostics> {
        Ok(Diagnostics {
            version: "0.1.0".into(),
            revision: "abc".into(),
            platform_version: 1,
            legal_name: party("PartyA").name,
            instance: "machine-1".into(),
            role: match self.serving.load(Ordering::SeqCst) {
                true => Role::Active,
                false => Role::Standby,
            },
            lease: Some(Lease {
                resource: "node".into(),
                holder: "machine-1 /opt/node 17".into(),
                generation: 4,
                renewed_at: Timestamp::from_micros(9),
            }),
            flows_by_state: BTreeMap::from([(FlowState::Hospitalised, 1)]),
            queues: vec![PeerQueue {
                peer: party("PartyB").name,
                queued: 3,
                connected: false,
                oldest_at: Some(Timestamp::from_micros(8)),
                last_error: Some("refused".into()),
            }],
            draining: false,
            stops_when_drained: true,
            started_at: Timestamp::from_micros(7),
            apps: vec![AppInfo { name: "test".into(), version: "1".into() }],
        })
    }

    async fn set_flows_draining_mode(&self, _: &Caller, enabled: bool) -> RpcResult<()> {
        self.shared.change(|tables| tables.draining = enabled);
        Ok(())
    }

    async fn is_flows_draining_mode(&self, _: &Caller) -> RpcResult<bool> {
        Ok(self.shared.tables().draining)
    }

    async fn graceful_shutdown(&self, _: &Caller, _: bool, _: Option<u32>) -> RpcResult<()> {
        self.shared.shutdown_requests.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
}

/// Returns the RPC users of every instance.
fn users() -> Users {
    let user = |name: &str, permissions: &[&str]| RpcUser {
        username: name.into(),
        password: Password::from("secret"),
        refuses_weak_password: false,
        permissions: permissions.iter().map(ToString::to_string).collect(),
        accounts: None,
    };
    Users::new([
        user("ops", &["ALL"]),
        user("app", &["StartFlow.test.Hold", "InvokeRpc.nodeInfo"]),
        user("nobody", &[]),
        user(
            "clerk",
            &[
                "StartFlow.test.Hold",
                "StartFlow.quorate.CheckNotary",
                "InvokeRpc.resolvePartyName",
                "InvokeRpc.stateMachinesFeed",
            ],
        ),
        user("viewer", &["InvokeRpc.vaultTrack", "InvokeRpc.stateMachinesFeed"]),
    ])
    .unwrap()
}

/// An instance with its own runtime, so that it can be killed together with its connections.
pub(crate) struct Instance {
    runtime: Option<tokio::runtime::Runtime>,
    tasks: Tasks,
    pub(crate) node: Arc<FakeNode>,
    pub(crate) rpc: SocketAddr,
    pub(crate) web: SocketAddr,
}

impl Instance {
    /// Listens on a reserved port, so that no other test takes the port while the instance is down.
    pub(crate) fn start(shared: &Arc<FakeDatabase>) -> Self {
        Self::start_at(shared, &format!("127.0.0.1:{}", free_port()), None)
    }

    pub(crate) fn start_at(
        shared: &Arc<FakeDatabase>,
        address: &str,
        tls: Option<Arc<rustls::ServerConfig>>,
    ) -> Self {
        Self::with_listen_options(shared, ListenOptions::new(address, tls))
    }

    /// Starts an instance whose RPC and web listeners use the same options.
    pub(crate) fn with_listen_options(shared: &Arc<FakeDatabase>, listen: ListenOptions) -> Self {
        Self::with_oidc(shared, listen, None, Clock::system())
    }

    pub(crate) fn with_oidc(
        shared: &Arc<FakeDatabase>,
        listen: ListenOptions,
        oidc: Option<Arc<api::Oidc>>,
        clock: Clock,
    ) -> Self {
        static INSTANCE_COUNT: AtomicU64 = AtomicU64::new(1);
        logs::init();
        // The instance logs where the test's thread does, which may be a `LogCapture`.
        let subscriber = tracing::dispatcher::get_default(Clone::clone);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .on_thread_start(move || {
                std::mem::forget(tracing::dispatcher::set_default(&subscriber))
            })
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let node = Arc::new(FakeNode {
            shared: shared.clone(),
            serving: AtomicBool::new(true),
            first_cursor: INSTANCE_COUNT.fetch_add(1, Ordering::SeqCst) * 1_000_000,
        });
        let options = RpcOptions {
            users: users(),
            known_logins: KnownLogins::default(),
            oidc,
            legal_name: party("PartyA").name,
            release: "0.1.0".into(),
            traces: Traces::disabled(),
            entropy: Entropy::system(),
            clock,
        };
        let dispatcher = api::new_dispatcher(node.clone(), options);
        let tasks = Tasks::new("test");
        let owner = tasks.clone();
        let web = ListenOptions { address: "127.0.0.1:0".into(), ..listen.clone() };
        // `block_on` cannot run inside the test's runtime, so another thread opens the ports.
        let handle = runtime.handle().clone();
        let (rpc, web) = std::thread::spawn(move || {
            handle.block_on(async {
                // A killed instance may take a moment to release its port.
                let rpc = tokio::time::timeout(TIMEOUT, async {
                    loop {
                        match RpcServer::bind(&listen).await {
                            Ok(rpc) => return rpc,
                            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                        }
                    }
                })
                .await
                .unwrap();
                let web = WebServer::bind(&web).await.unwrap();
                let addresses = (rpc.address(), web.address());
                rpc.serve(&owner, dispatcher.clone());
                web.serve(&owner, dispatcher);
                addresses
            })
        })
        .join()
        .unwrap();
        Self { runtime: Some(runtime), tasks, node, rpc, web }
    }

    /// Kills the instance without closing its connections gracefully.
    pub(crate) fn kill(mut self) -> SocketAddr {
        self.runtime.take().unwrap().shutdown_background();
        self.rpc
    }

    /// Returns the number of open RPC and web connections.
    pub(crate) fn connections(&self) -> usize {
        let running = self.tasks.running();
        let connections = running.iter().filter(|task| task.contains("connection from"));
        connections.count()
    }

    /// Shuts the instance down gracefully. Returns whether all tasks finished in time.
    pub(crate) async fn stop(&self) -> bool {
        let report = self.tasks.stop(Duration::from_secs(5)).await;
        report.is_clean()
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns options for a client that reconnects quickly and keeps its connection on a heavily
/// loaded host.
pub(crate) fn options(addresses: &[SocketAddr], user: &str) -> Options {
    let addresses = addresses.iter().map(ToString::to_string);
    let mut options = Options::new(addresses, user, Password::from("secret"));
    options.call_timeout = TIMEOUT;
    options.backoff_min = Duration::from_millis(20);
    options.backoff_max = Duration::from_millis(200);
    options.connect_timeout = TIMEOUT;
    options.keep_alive_timeout = TIMEOUT;
    options
}

/// Connects a client whose calls time out quickly. The short timeout does not apply to connecting.
pub(crate) async fn client_with_short_timeout(instance: &Instance) -> Client {
    let mut options = options(&[instance.rpc], "ops");
    options.call_timeout = Duration::from_secs(1);
    let client = Client::new(options).unwrap();
    let is_connected = async || client.connected_to().is_some();
    until("the client connects", is_connected).await;
    client
}
