//! Sends this node's node info, and its acknowledgements of network parameters, to the service.
//!
//! Instances of one node differ during a rolling restart. [`Publisher::replaces`] keeps them from
//! replacing each other's node infos forever. Other addresses are published only after the operator
//! has confirmed them, so a copy of the node does not replace it (decision 0059).

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Identity, SecureHash};
use quorate_ledger::network::{NodeInfo, SignedNodeInfo, SignedParametersAck};
use quorate_runtime::http_client::{HttpError, StatusCode};
use quorate_runtime::tasks::blocking;
use tokio::sync::watch;

use super::{MapContext, MapService, MapServiceError, MapState, report};
use crate::map::{AddressConflict, NetworkSnapshot};

/// How often an unchanged node info is published again. The service drops a node that has not
/// published for the event horizon, which is at least two days.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(12 * 60 * 60);

const MAX_RESPONSE_BYTES: usize = 64 * 1024;

struct Publisher {
    context: MapContext,
    own: NodeInfo,
    /// The signed form of `own`. It is kept, so that a repeated request does not change the map.
    signed: Option<SignedNodeInfo>,
    /// Whether the service has had this instance's node info since the instance became active.
    has_published: bool,
    /// When the next heartbeat is due, on the monotonic clock.
    heartbeat_at: Duration,
    acknowledged: Option<SecureHash>,
}

/// Sends what is due after each successful poll, until the follower stops. Cancellation-safe.
pub(super) async fn run(mut service: MapService, network: watch::Receiver<Arc<NetworkSnapshot>>) {
    let own = network.borrow().own().clone();
    let mut publisher = Publisher {
        context: service.context,
        own,
        signed: None,
        has_published: false,
        heartbeat_at: Duration::ZERO,
        acknowledged: None,
    };
    let mut failures = (None, None);
    service.state.mark_changed();
    while service.state.changed().await.is_ok() {
        let state = service.state.borrow_and_update().clone();
        if state.failure.is_none() {
            let snapshot = Arc::clone(&network.borrow());
            if snapshot.own().identities != publisher.own.identities {
                publisher.own.identities.clone_from(&snapshot.own().identities);
                publisher.signed = None;
                publisher.has_published = false;
            }
            let published = publisher.publish(&state, &snapshot).await;
            report(
                &mut failures.0,
                &published,
                "cannot publish the node info; retrying with each poll",
            );
            let acknowledged = publisher.acknowledge(&state).await;
            report(
                &mut failures.1,
                &acknowledged,
                "cannot acknowledge the network parameters; retrying with each poll",
            );
        }
    }
}

impl Publisher {
    async fn publish(
        &mut self,
        state: &MapState,
        network: &NetworkSnapshot,
    ) -> Result<(), MapServiceError> {
        if network.address_conflict().is_some() {
            // A health check reports the conflict.
            return Ok(());
        }
        let name = self.context.keys.name();
        let Some(hash) = state.map.content.node_infos.get(name) else {
            return self.publish_own(state, 0).await;
        };
        let listed = state.listing.nodes.get(name);
        let Some(listed) = listed.filter(|it| it.signed.hash() == *hash) else {
            // The listed node info is invalid, or is yet to be fetched.
            return match self.has_published || state.awaits_own_info {
                true => Ok(()),
                false if !network.is_announced() => Err(MapServiceError::UnknownOwnInfo),
                false => self.publish_own(state, 0).await,
            };
        };
        let serial = listed.info.serial;
        if listed.info == (NodeInfo { serial, ..self.own.clone() }) {
            self.has_published = true;
        } else if self.replaces(&listed.info, state) {
            return self.publish_own(state, serial).await;
        }
        let now = self.context.clock.monotonic();
        if now >= self.heartbeat_at {
            self.post("publish", listed.signed.encode()).await?;
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
        }
        Ok(())
    }

    /// Returns whether this instance's node info replaces a different one. Confirmed addresses
    /// always win, and then later certificates. Any other change is published once, so the instance
    /// that became active last wins.
    fn replaces(&self, listed: &NodeInfo, state: &MapState) -> bool {
        if AddressConflict::between(&listed.addresses, &self.own.addresses).is_some() {
            return true;
        }
        let trust = self.context.trust();
        let current_root = trust.root_of(state.map.signed.signer());
        let recency = |info: &NodeInfo| {
            Vec::from_iter(info.identities.iter().map(|identity| {
                let certificates = identity.path().certificates().iter();
                let issued = certificates.map(|it| it.validity().not_before).max();
                (trust.root_of(identity.path()) == current_root, issued)
            }))
        };
        let ours = recency(&self.own);
        let theirs = recency(listed);
        let is_renewal = ours != theirs
            && listed.addresses == self.own.addresses
            && listed.platform_version == self.own.platform_version
            && listed.parties().eq(self.own.parties());
        ours > theirs || !(is_renewal || self.has_published)
    }

    /// Publishes this instance's node info with a serial above `listed_serial`.
    async fn publish_own(
        &mut self,
        state: &MapState,
        listed_serial: u64,
    ) -> Result<(), MapServiceError> {
        let kept = self.signed.clone().filter(|_| self.own.serial > listed_serial);
        let is_new = kept.is_none() || !self.has_published;
        let signed = match kept {
            Some(signed) => signed,
            None => self.sign(listed_serial).await?,
        };
        let posted = self.post("publish", signed.encode()).await;
        // After a conflict, the next attempt needs a higher serial.
        self.signed = (!is_conflict(&posted)).then_some(signed);
        posted?;
        self.has_published = true;
        self.heartbeat_at = self.context.clock.monotonic() + HEARTBEAT_INTERVAL;
        if is_new {
            tracing::info!(serial = self.own.serial, "published this node's node info");
            state.listing.poll_requests.notify_one();
        }
        Ok(())
    }

    async fn sign(&mut self, listed_serial: u64) -> Result<SignedNodeInfo, MapServiceError> {
        let millis = u64::try_from(self.context.clock.now_micros() / 1_000).unwrap_or(0);
        self.own.serial = millis.max(listed_serial.max(self.own.serial).saturating_add(1));
        self.signed = None;
        let keys = Arc::clone(&self.context.keys);
        let info = self.own.clone();
        let sign = move || {
            let identities = keys.identities().take(info.identities.len());
            let keys = Vec::from_iter(identities.map(Identity::key));
            SignedNodeInfo::sign(&info, &keys)
        };
        Ok(blocking("sign the node info", sign).await??)
    }

    /// Acknowledges the planned update if the operator has accepted it.
    async fn acknowledge(&mut self, state: &MapState) -> Result<(), MapServiceError> {
        let proposed = state.listing.proposed.as_ref().map(|it| it.hash());
        let is_due = proposed == state.accepted && proposed != self.acknowledged;
        if let Some(hash) = proposed.filter(|_| is_due) {
            // The certificate may have been renewed since the start.
            let key = self.context.keys.legal_identity().key().clone();
            let identity = Identity::new(key, self.own.identities[0].path().clone())
                .expect("a renewal keeps the legal identity key");
            let sign = move || SignedParametersAck::sign(hash, &identity);
            let signed = blocking("sign an acknowledgement", sign).await??;
            self.post("ack-parameters", signed.encode()).await?;
            self.acknowledged = proposed;
        }
        Ok(())
    }

    async fn post(&self, path: &str, body: Vec<u8>) -> Result<(), HttpError> {
        let MapContext { client, url, .. } = &self.context;
        client.post(&url.join(path), body, MAX_RESPONSE_BYTES).await.map(drop)
    }
}

fn is_conflict(result: &Result<(), HttpError>) -> bool {
    matches!(result, Err(HttpError::Status(_, status, _)) if *status == StatusCode::CONFLICT)
}
