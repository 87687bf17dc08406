//! Requests that only the instance that runs a flow can serve, such as killing the flow.
//!
//! A request is addressed to partitions, not to instances. It stays in the database until an owner
//! has responded for each of them, so it follows a partition that moves. If an owner fails between
//! acting and responding, the next owner repeats the request, which is harmless.

use std::time::Duration;

use quorate_flow::{Commitments, FlowId, FlowStatus, FlowView, Partition, PartitionSet};
use quorate_identity::X500Name;
use quorate_ledger::TxId;
use quorate_messaging::OutboundState;
use quorate_rpc::api;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{InstanceRequest, PendingRequest, Topic, UnitOfWork};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{NodeFlows, NodeFlowsError, RETRY_DELAY};
use crate::driver::OperatorAction;

/// How long a request waits for its responses. It outlasts a failover at the default intervals.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request for optional details, such as what flows wait for, waits for its responses.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of requests from this instance that await responses.
pub(super) const MAX_CONCURRENT_REQUESTS: usize = 32;

/// The maximum number of flows that one response to another instance describes.
const MAX_LISTED_FLOWS: usize = 10_000;

/// How often a request checks for a response from this instance, whose commits are not announced.
const OWN_RESPONSE_INTERVAL: Duration = Duration::from_millis(100);

/// How often a request checks whether a pause is committed.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A request to the owners of partitions. Instances of different releases exchange it as JSON, so
/// a variant must not change.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Kills a flow unless it has commitments.
    Kill(FlowId),
    ForceKill(FlowId),
    Pause(FlowId),
    /// Retries a flow that is paused or hospitalised.
    Retry(FlowId),
    PauseAll,
    PauseHospitalised,
    RetryPaused,
    RetryPausedHospitalised,
    Hospital,
    WaitingFor,
    /// Selects the transactions that flows are working on.
    ActiveTransactions(Vec<TxId>),
    PeerLinks(Vec<X500Name>),
    ReloadDraining,
}

impl Request {
    fn partitions(&self) -> PartitionSet {
        match self {
            Self::Kill(flow) | Self::ForceKill(flow) | Self::Pause(flow) | Self::Retry(flow) => {
                Partition::of_flow(*flow).into()
            }
            _ => PartitionSet::ALL,
        }
    }
}

/// The response of one owner, or the sum of all. A request fills only the fields that it needs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Reply {
    /// The number of flows that were killed, paused or retried.
    pub applied: u64,
    /// The transactions because of which a flow was not killed.
    pub commitments: Option<Commitments>,
    pub hospital: Vec<api::HospitalRecord>,
    pub waiting_for: Vec<(FlowId, String)>,
    pub transactions: Vec<TxId>,
    pub links: Vec<PeerLink>,
}

/// The state of the connection on which the node sends to a peer.
#[derive(Debug, Serialize, Deserialize)]
pub struct PeerLink {
    pub peer: X500Name,
    pub connected: bool,
    pub last_error: Option<String>,
}

impl Reply {
    fn add(&mut self, other: Self) {
        self.applied += other.applied;
        self.commitments = other.commitments.or(self.commitments.take());
        self.hospital.extend(other.hospital);
        self.waiting_for.extend(other.waiting_for);
        self.transactions.extend(other.transactions);
        // Each instance has its own connection to a peer. Keep the one that shows a problem.
        let severity = |link: &PeerLink| (link.last_error.is_some(), link.connected);
        for link in other.links {
            match self.links.iter_mut().find(|known| known.peer == link.peer) {
                Some(known) if severity(known) < severity(&link) => *known = link,
                Some(_) => {}
                None => self.links.push(link),
            }
        }
    }
}

impl NodeFlows {
    /// Executes a request on every instance that it concerns, and returns the sum of the responses.
    pub async fn ask(&self, request: Request) -> Result<Reply, NodeFlowsError> {
        let mut reply = Reply::default();
        self.gather(&request, REQUEST_TIMEOUT, &mut reply).await?;
        Ok(reply)
    }

    /// Like [`Self::ask`], but leaves out the instances that do not respond at once.
    pub async fn ask_briefly(&self, request: Request) -> Reply {
        let mut reply = Reply::default();
        let _ = self.gather(&request, BRIEF_TIMEOUT, &mut reply).await;
        reply
    }

    async fn gather(
        &self,
        request: &Request,
        limit: Duration,
        reply: &mut Reply,
    ) -> Result<(), NodeFlowsError> {
        let mut missing = request.partitions();
        if let Some((covered, own)) = self.execute_owned(request, missing).await? {
            missing = missing.difference(covered);
            reply.add(own);
        }
        if missing.is_empty() {
            return Ok(());
        }
        if !self.is_shared() {
            // The driver has stopped, so the client must ask the next active instance.
            return Err(NodeFlowsError::Stopping);
        }
        let asked = timeout(limit, self.ask_owners(request, limit, &mut missing, reply)).await;
        asked.unwrap_or(Err(NodeFlowsError::NoResponse(missing)))
    }

    /// Adds the responses to `reply` as they arrive, and removes their partitions from `missing`.
    async fn ask_owners(
        &self,
        request: &Request,
        limit: Duration,
        missing: &mut PartitionSet,
        reply: &mut Reply,
    ) -> Result<(), NodeFlowsError> {
        let _permit = self.request_permits.acquire().await;
        let store = &self.context.store;
        let writer = &self.context.writer;
        let mut foreign = writer.changes(Topic::Requests);
        let id = self.context.entropy.bytes();
        self.write(InstanceRequest::Ask {
            id,
            partitions: *missing,
            body: serde_json::to_vec(request)?,
            timeout: limit,
        })
        .await?;
        while !missing.is_empty() {
            tokio::select! {
                Ok(()) = foreign.changed() => {}
                () = sleep(OWN_RESPONSE_INTERVAL) => {}
            }
            for (covered, body) in store.responses(id).await? {
                if !covered.intersection(*missing).is_empty() {
                    reply.add(serde_json::from_slice(&body)?);
                    *missing = missing.difference(covered);
                }
            }
        }
        Ok(())
    }

    async fn write(&self, request: InstanceRequest) -> Result<(), NodeFlowsError> {
        let mut unit = UnitOfWork::new();
        unit.instance_requests.push(request);
        self.context.writer.commit(unit).await?;
        Ok(())
    }

    /// Responds to the requests for this instance's partitions, for ever.
    pub(super) async fn serve_requests(&self) {
        let mut foreign = self.context.writer.changes(Topic::Requests);
        let mut partitions = self.context.flows.partitions();
        loop {
            let pending = self.context.store.pending_requests(self.owned()).await;
            // The writer and the health check report a database outage.
            for request in pending.unwrap_or_default() {
                if let Err(error) = self.respond(request).await {
                    let error = error_chain(&error);
                    tracing::warn!(error, "cannot respond to another instance's request");
                }
            }
            // The timer covers failures, and this instance's own request for a partition that it
            // adopted in the meantime.
            tokio::select! {
                Ok(()) = foreign.changed() => {}
                Ok(()) = partitions.changed() => {}
                () = sleep(RETRY_DELAY) => {}
            }
        }
    }

    async fn respond(&self, pending: PendingRequest) -> Result<(), NodeFlowsError> {
        let request = serde_json::from_slice(&pending.body)?;
        let executed = self.execute_owned(&request, pending.partitions).await?;
        let Some((partitions, mut reply)) = executed else {
            return Ok(());
        };
        reply.hospital.truncate(MAX_LISTED_FLOWS);
        reply.waiting_for.truncate(MAX_LISTED_FLOWS);
        self.write(InstanceRequest::Respond {
            id: pending.id,
            partitions,
            body: serde_json::to_vec(&reply)?,
        })
        .await
    }

    /// Executes a request for those of the `wanted` partitions that this instance owns. Returns the
    /// partitions that the reply covers, or `None` if there are none.
    async fn execute_owned(
        &self,
        request: &Request,
        wanted: PartitionSet,
    ) -> Result<Option<(PartitionSet, Reply)>, NodeFlowsError> {
        let owned = wanted.intersection(self.owned());
        if owned.is_empty() {
            return Ok(None);
        }
        let mut reply = self.execute(request, owned).await?;
        // The driver may have missed the flows of a partition that it has released since, so the
        // next owner must respond for them.
        let kept = owned.intersection(self.owned());
        if kept.is_empty() {
            let is_done = reply.applied > 0 && wanted.len() == 1;
            return Ok(is_done.then_some((owned, reply)));
        }
        if kept != owned && !reply.hospital.is_empty() {
            return Ok(None);
        }
        reply.waiting_for.retain(|(flow, _)| kept.contains_flow(*flow));
        Ok(Some((kept, reply)))
    }

    async fn execute(
        &self,
        request: &Request,
        within: PartitionSet,
    ) -> Result<Reply, NodeFlowsError> {
        use FlowStatus::{Hospitalised, Paused};
        use OperatorAction::{Kill, Pause, Retry};
        let flows = &self.context.flows;
        let views = async || {
            let mut views = flows.views().await;
            views.retain(|view| within.contains_flow(view.flow));
            views
        };
        let select = async |filter: fn(&FlowView) -> bool| {
            let views = views().await;
            Vec::from_iter(views.iter().filter(|it| filter(it)).map(|it| it.flow))
        };
        let mut reply = Reply::default();
        let (action, targets) = match request {
            Request::ForceKill(flow) => {
                if flows.apply_action(*flow, Kill).await {
                    self.wait_until_ended(*flow).await?;
                    reply.applied = 1;
                }
                return Ok(reply);
            }
            Request::Pause(flow) => (Pause, vec![*flow]),
            Request::Retry(flow) => {
                flows.wait_until_restored().await;
                let view = flows.view(*flow).await;
                let stopped = view.filter(|view| matches!(view.status, Paused | Hospitalised));
                (Retry, Vec::from_iter(stopped.map(|view| view.flow)))
            }
            Request::PauseAll => (Pause, select(|it| it.status != Paused).await),
            Request::PauseHospitalised => (Pause, select(|it| it.status == Hospitalised).await),
            Request::RetryPaused => (Retry, select(|it| it.status == Paused).await),
            Request::RetryPausedHospitalised => {
                let filter = |it: &FlowView| it.status == Paused && it.hospital_reason.is_some();
                (Retry, select(filter).await)
            }
            Request::Kill(flow) => {
                match flows.kill_if_uncommitted(*flow).await {
                    Ok(false) => {}
                    Ok(true) => {
                        self.wait_until_ended(*flow).await?;
                        reply.applied = 1;
                    }
                    Err(commitments) => reply.commitments = Some(commitments),
                }
                return Ok(reply);
            }
            Request::Hospital => {
                let views = flows.hospital_views().await.into_iter();
                let views = views.filter(|view| within.contains_flow(view.flow));
                reply.hospital = views.filter_map(hospital_record).collect();
                return Ok(reply);
            }
            Request::WaitingFor => {
                let views = views().await.into_iter();
                let waits = views.filter_map(|view| Some((view.flow, view.waiting_for?)));
                reply.waiting_for = waits.collect();
                return Ok(reply);
            }
            Request::ActiveTransactions(transactions) => {
                let active = flows.active_transactions().await;
                reply.transactions.clone_from(transactions);
                reply.transactions.retain(|tx| active.contains(tx));
                return Ok(reply);
            }
            Request::PeerLinks(peers) => {
                reply.links = peers.iter().filter_map(|peer| self.peer_link(peer)).collect();
                return Ok(reply);
            }
            Request::ReloadDraining => {
                self.reload_draining().await?;
                return Ok(reply);
            }
        };
        let mut applied = Vec::new();
        for flow in targets {
            if flows.apply_action(flow, action).await {
                applied.push(flow);
                reply.applied += 1;
            }
        }
        // A retry has no commit of its own. If a crash loses it, the flow just stays stopped.
        if matches!(action, Pause) {
            for flow in applied {
                self.wait_until_paused(flow).await?;
            }
        }
        Ok(reply)
    }

    /// Waits until the pause of `flow` is committed, or the flow has finished. A crash before then
    /// lets the flow continue.
    async fn wait_until_paused(&self, flow: FlowId) -> Result<(), NodeFlowsError> {
        let settled = timeout(REQUEST_TIMEOUT, async {
            loop {
                let view = self.context.flows.view(flow).await?;
                if !view.is_committing {
                    return Some(view.status);
                }
                sleep(PAUSE_POLL_INTERVAL).await;
            }
        });
        match settled.await {
            Ok(Some(FlowStatus::Paused)) => Ok(()),
            Ok(None) => self.wait_until_ended(flow).await,
            _ => Err(NodeFlowsError::NoResponse(Partition::of_flow(flow).into())),
        }
    }

    /// Waits until the kill of `flow` is committed. A crash before then lets the flow continue, so
    /// an operator who repeated a payment after an earlier response would pay twice.
    async fn wait_until_ended(&self, flow: FlowId) -> Result<(), NodeFlowsError> {
        let flows = &self.context.flows;
        let removed = timeout(REQUEST_TIMEOUT, async {
            loop {
                let after = flows.changes().latest();
                if flows.view(flow).await.is_none() {
                    return;
                }
                // The driver also drops a flow without a change, for example when it stops.
                let finish = flows.changes().wait_for_possible_finish(flow, after);
                let _ = timeout(OWN_RESPONSE_INTERVAL, finish).await;
            }
        });
        if removed.await.is_ok() {
            let stored = self.context.store.flow(flow).await?;
            if stored.is_none_or(|record| record.outcome.is_some()) {
                return Ok(());
            }
        }
        Err(NodeFlowsError::NoResponse(Partition::of_flow(flow).into()))
    }

    fn peer_link(&self, peer: &X500Name) -> Option<PeerLink> {
        let status = self.context.router.peer_status(peer)?;
        Some(PeerLink {
            peer: peer.clone(),
            connected: matches!(status.outbound, OutboundState::Connected(..)),
            last_error: status.last_error,
        })
    }
}

/// Returns a flow's hospital record, or `None` if the flow is neither hospitalised nor retrying an
/// operation.
pub(crate) fn hospital_record(view: FlowView) -> Option<api::HospitalRecord> {
    let flow_id = api::FlowId::from_bytes(*view.flow.as_bytes());
    if view.status == FlowStatus::Hospitalised {
        return Some(api::HospitalRecord {
            flow_id,
            class: view.class,
            admitted_at: view.since,
            attempts: view.admissions,
            error: view.hospital_reason.unwrap_or_default(),
            treatment: "observation".to_owned(),
            next_attempt_at: None,
        });
    }
    let failure = view.transient_failure?;
    Some(api::HospitalRecord {
        flow_id,
        class: view.class,
        admitted_at: failure.since,
        attempts: failure.failures,
        error: failure.reason,
        treatment: "retry".to_owned(),
        next_attempt_at: failure.next_attempt,
    })
}
