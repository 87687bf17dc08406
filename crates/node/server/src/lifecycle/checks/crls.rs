//! Stores CRLs in the node's database, so that they reach all instances and outlive their source,
//! and reports them as metrics and warnings.

use std::collections::BTreeMap;

use quorate_identity::{Crl, CrlPolicy, NodeKeys, PathError, TrustStore, UnixTime};
use quorate_node_network::map::revoked_certificates;
use quorate_runtime::Tasks;
use quorate_storage::{Store, UnitOfWork, Writer};

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{Warning, Warnings};

/// The prefix of the settings that hold CRLs, as PEM. The CRL's hash follows it.
const SETTING_PREFIX: &str = "crl/";

pub(crate) async fn load(store: &Store) -> Result<Vec<Crl>, NodeError> {
    let stored = store.settings(SETTING_PREFIX).await?;
    let crls = stored.iter().flat_map(|pem| {
        Crl::from_pem(pem.as_bytes())
            .inspect_err(|error| tracing::error!(%error, "cannot read a stored CRL"))
    });
    Ok(crls.collect())
}

/// Stores the CRLs of `trust` that add to `stored`, and deletes those that they supersede.
pub(crate) async fn save(
    trust: &TrustStore,
    stored: &[Crl],
    writer: &Writer,
) -> Result<(), NodeError> {
    let name = |crl: &Crl| format!("{SETTING_PREFIX}{}", crl.hash());
    let mut changes = BTreeMap::new();
    for crl in trust.crls() {
        if !stored.iter().any(|old| old.covers(&crl)) {
            let superseded = stored.iter().filter(|old| crl.covers(old));
            changes.extend(superseded.map(|old| (name(old), None)));
            changes.insert(name(&crl), Some(crl.to_pem()));
        }
    }
    if !changes.is_empty() {
        let mut unit = UnitOfWork::new();
        unit.settings.extend(changes);
        writer.commit(unit).await?;
    }
    Ok(())
}

/// Returns why the node's own certificates fail the CRL check, if they do.
pub(crate) fn own_failure(keys: &NodeKeys, now: UnixTime) -> Option<NodeError> {
    let mut own = std::iter::once(keys.tls()).chain(keys.identities());
    let error = own.find_map(|it| keys.trust().check_revocation(it.path(), now).err())?;
    Some(match error {
        PathError::Revoked { .. } => NodeError::CertificateRevoked,
        _ => NodeError::CrlUnavailable,
    })
}

/// Warns from the last quarter of the validity of the doorman's CRL. The network services renew it
/// after the first quarter.
fn overdue_warning(keys: &NodeKeys, policy: CrlPolicy, now: UnixTime) -> Option<Warning> {
    let crl = keys.trust().doorman_crl(keys.tls().path())?;
    let deadline = policy.deadline(&crl)?;
    let issued = crl.this_update();
    let expiry = crl.next_update();
    (now.0 > expiry.0 - (expiry.0 - issued.0) / 4).then(|| {
        let message = format!(
            "The newest CRL was issued at {issued}, so this node may have missed revocations. \
             Without a newer one, it refuses all peers after {deadline}."
        );
        let remedy = "Restore access to the network map, or contact the network's operator. \
            `crlSoftFailPeriod` sets how long an expired CRL is tolerated.";
        Warning::new(message, remedy)
    })
}

/// Spawns a task that updates the metrics and the warning, and logs when [`own_failure`] changes.
pub(crate) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    let revoked = prepared.metrics.gauge(
        "quorate_revoked_certificates",
        "Certificates on the CRLs that this instance holds.",
    );
    let own_revoked = prepared
        .metrics
        .gauge("quorate_own_certificate_revoked", "1 if a certificate of this node is revoked.");
    let expiry = prepared.metrics.gauge(
        "quorate_crl_expiration_timestamp",
        "Unix time at which the first CRL of this node's CAs expires, or 0 if none is held.",
    );
    let live_keys = prepared.certificates.subscribe();
    let policy = prepared.configuration.crl_policy;
    let warnings = warnings.clone();
    let clock = prepared.clock.clone();
    let interval = prepared.configuration.node_info_poll_interval;
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("CRL monitor", async move {
        let mut version = 0;
        let mut logged = None;
        loop {
            let keys = std::sync::Arc::clone(&live_keys.borrow());
            if version != keys.trust().crl_version() {
                version = keys.trust().crl_version();
                revoked.set(revoked_certificates(keys.trust()).try_into().unwrap_or(i64::MAX));
                expiry.set(first_expiry(&keys).map_or(0, |time| time.0));
            }
            let now = UnixTime(clock.now_seconds());
            warnings.set("crl-overdue", overdue_warning(&keys, policy, now));
            let failure = own_failure(&keys, now);
            own_revoked.set(matches!(failure, Some(NodeError::CertificateRevoked)).into());
            let failure = failure.map(|failure| failure.to_string());
            match &failure {
                _ if failure == logged => {}
                Some(failure) => tracing::error!("{failure}"),
                None => tracing::info!("a current CRL has arrived, so peers are accepted again"),
            }
            logged = failure;
            if shutdown.run(clock.sleep(interval)).await.is_none() {
                return;
            }
        }
    });
}

/// Considers only the node's own CAs, because the last CRL of a retired CA is never renewed.
fn first_expiry(keys: &NodeKeys) -> Option<UnixTime> {
    let crls = keys.trust().crls();
    let expiries = keys.tls().path().certificates().iter().filter_map(|ca| {
        let issued = crls.iter().filter(|crl| crl.issuer().key_hash() == ca.key_hash());
        issued.map(Crl::next_update).max()
    });
    expiries.min()
}
