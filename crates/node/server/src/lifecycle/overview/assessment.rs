//! Derives a node's health and warnings from the rest of its overview. It does no I/O.

use std::collections::BTreeSet;

use quorate_flow::PartitionSet;
use quorate_identity::mutual_tls::Credentials;
use quorate_identity::{Identity, UnixTime};
use quorate_ledger::Timestamp;
use quorate_node_config::Mode;
use quorate_node_keys::EXPIRY_WARNING_DAYS;
use quorate_node_network::map_service::{MapService, MapStatus};
use quorate_rpc::api::{
    DatabaseOverview, NodeHealth, NodeOverview, NodeWarning, NotaryWorker, Reachability, is_running,
};

use crate::lifecycle::databases::quarantine::{Database, remedy_for};
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::rpc_tls;

const RENEW: &str = "Run `quorate keys renew` on one instance. Without the network \
    services, also distribute the new node info.";
const REQUEST_FROM_CA: &str = "Request new certificates for the same keys from the network's CA. With \
    the network services, the node asks for them by itself, and the network's operator must approve that.";
const REPLACE_RPC: &str = "Get a new RPC certificate, make the clients trust it, and then replace the \
    files of `rpcSettings.ssl`. The instance reloads them, with the password that it has.";
const REPLACE_LINK: &str = "Generate new keys for the link, and install them on the node and its bridges. They reload them.";

/// A certificate path that this instance has loaded.
#[derive(Clone, Copy)]
struct Certificate {
    purpose: &'static str,
    expires: UnixTime,
    remedy: &'static str,
}

/// The sources of an instance's assessment.
#[derive(Clone)]
pub(super) struct Assessor {
    keys: tokio::sync::watch::Receiver<std::sync::Arc<quorate_identity::NodeKeys>>,
    link: Option<quorate_identity::TlsParty>,
    rpc_certificate: Option<Credentials>,
    /// How to end the quarantine of the node's database, and of the notary workers' shared one.
    quarantine_remedies: [&'static str; 2],
    map_service: Option<MapService>,
}

impl Assessor {
    pub(super) fn new(prepared: &PreparedNode) -> Self {
        let databases = [Database::Own, Database::SharedNotary];
        Self {
            keys: prepared.certificates.subscribe(),
            link: prepared.bridge_link.as_ref().map(|link| link.party.clone()),
            rpc_certificate: prepared.rpc_tls.as_ref().map(|tls| tls.credentials.clone()),
            quarantine_remedies: databases.map(|it| prepared.quarantine_remedy(it)),
            map_service: prepared.map_service.clone(),
        }
    }

    /// Exports the expiry time of each certificate, now and after each reload of the key stores.
    pub(super) fn export_expiry_times(
        &self,
        metrics: quorate_runtime::Metrics,
        tasks: &quorate_runtime::Tasks,
    ) {
        let mut this = self.clone();
        let mut exported = BTreeSet::<&str>::new();
        let mut export = move |this: &Self| {
            let current = Vec::from_iter(this.certificates());
            // The others now expire with their CA, which comes first.
            for purpose in &exported {
                metrics.set_certificate_expiry(purpose, current[0].expires.0);
            }
            for Certificate { purpose, expires, .. } in current {
                metrics.set_certificate_expiry(purpose, expires.0);
                exported.insert(purpose);
            }
        };
        export(&this);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("certificate expiry", async move {
            while let Some(Ok(())) = shutdown.run(this.keys.changed()).await {
                export(&this);
            }
        });
    }

    fn certificates(&self) -> impl Iterator<Item = Certificate> {
        let keys = std::sync::Arc::clone(&self.keys.borrow());
        let expiry = |identity: &Identity| identity.path().expires_at();
        let ca = expiry(keys.node_ca()).min(keys.root().validity().not_after);
        // A renewal does not help a certificate that expires with its CA.
        let renewable = |identity: &Identity| Some(expiry(identity)).filter(|it| *it < ca);
        let rpc = self.rpc_certificate.as_ref().and_then(Credentials::expires_at);
        let certificates = [
            ("CA", Some(ca), REQUEST_FROM_CA),
            ("legal identity", renewable(keys.legal_identity()), RENEW),
            ("P2P TLS", renewable(keys.tls()), RENEW),
            ("notary service", keys.notary_service().map(expiry), REQUEST_FROM_CA),
            ("firewall link", self.link.as_ref().map(|it| expiry(&it.identity())), REPLACE_LINK),
            (rpc_tls::PURPOSE, rpc, REPLACE_RPC),
        ];
        certificates.into_iter().filter_map(|(purpose, expires, remedy)| {
            expires.map(|expires| Certificate { purpose, expires, remedy })
        })
    }

    /// Sets the health, summary and warnings. `failure` is from this instance's readiness report.
    pub(super) fn assess(
        &self,
        overview: &mut NodeOverview,
        failure: Option<String>,
        is_draining: bool,
        now: Timestamp,
    ) {
        let outage = outage(overview, failure.is_some());
        let mut problems = match outage {
            Some(_) => Vec::new(),
            None => instance_problems(overview, failure.is_some()),
        };
        problems.extend(payment_problems(overview, is_draining));
        (overview.health, overview.summary) = match outage {
            Some(reason) => (NodeHealth::Unavailable, reason.to_owned()),
            None => (NodeHealth::Healthy, healthy_summary(overview)),
        };
        for problem in problems {
            add_problem(overview, &problem);
        }
        let databases = overview.databases.iter().zip(self.quarantine_remedies);
        let databases = databases.filter_map(|(it, remedy)| database_warning(it, remedy));
        let mut warnings = Vec::from_iter(databases);
        // A database's warning already gives the cause of the failure.
        if let Some(failure) = failure.filter(|_| !warnings.iter().any(|it| it.critical)) {
            let message = format!("This instance cannot serve: {failure}.");
            let remedy = "Run `quorate explain` with the error code, and check the instance's log.";
            warnings.push(warning("instance-failure", true, message, remedy));
        }
        warnings.extend(self.certificates().filter_map(|it| expiry_warning(&it, now)));
        warnings.extend(release_warning(overview));
        if let Some(status) = self.map_service.as_ref().map(MapService::status) {
            if status.unaccepted.is_some() {
                add_problem(overview, "The node uses outdated network parameters.");
            }
            warnings.extend(map_warnings(&status, now));
        }
        warnings.sort_by_key(|warning| !warning.critical);
        overview.warnings = warnings;
    }
}

fn warning(code: &str, critical: bool, message: String, remedy: &str) -> NodeWarning {
    NodeWarning { code: code.to_owned(), critical, message, remedy: remedy.to_owned() }
}

fn database_warning(
    database: &DatabaseOverview,
    usual_remedy: &'static str,
) -> Option<NodeWarning> {
    let url = &database.url;
    if let Some(reason) = &database.quarantine {
        let message = format!("The database {url} is quarantined: {reason}.");
        let remedy = format!("To end the quarantine: {}.", remedy_for(reason, usual_remedy));
        Some(warning("quarantine", true, message, &remedy))
    } else if let Some(failure) = &database.failure {
        let message = format!("This instance cannot read {url}: {failure}.");
        let remedy = "Check the database server and the network path to it, or promote a \
            synchronous replica. The instance reconnects automatically.";
        Some(warning("database-unavailable", true, message, remedy))
    } else if !database.synchronous && (database.replicas > 0 || database.slots > 0) {
        let message = format!(
            "Commits to {url} do not wait for a replica. A database failover can lose them, and \
             the node then needs a recovery."
        );
        let remedy =
            "Set `synchronous_standby_names` in PostgreSQL, or `synchronous_mode` in Patroni.";
        Some(warning("asynchronous-replication", false, message, remedy))
    } else {
        None
    }
}

fn expiry_warning(certificate: &Certificate, now: Timestamp) -> Option<NodeWarning> {
    let Certificate { purpose, expires, remedy } = certificate;
    let days = expires.0.saturating_sub(now.as_seconds()).div_euclid(UnixTime::DAY);
    let when = match days {
        EXPIRY_WARNING_DAYS.. => return None,
        ..0 => "expired".to_owned(),
        0 | 1 => "expires in less than two days,".to_owned(),
        _ => format!("expires in {days} days,"),
    };
    let message = format!("The {purpose} certificate {when} at {expires}.");
    Some(warning("certificate-expiry", days < 0, message, remedy))
}

fn map_warnings(status: &MapStatus, now: Timestamp) -> Vec<NodeWarning> {
    let mut warnings = Vec::new();
    if let Some(failure) = &status.failure {
        let message = format!("This instance cannot update the network map: {failure}.");
        let remedy = "Check `networkServices`, and contact the network's operator. The node keeps \
            working, but receives no new members or revocations.";
        warnings.push(warning("network-map", now > status.expires_at, message, remedy));
    } else if !status.is_listed {
        let message = "The network map does not list this node at its addresses.".to_owned();
        let remedy = "Run `quorate node health` on the active instance, and search its log for \
            `cannot publish the node info`.";
        warnings.push(warning("not-listed", true, message, remedy));
    }
    if let Some(hash) = status.unaccepted {
        let message = format!("The network has switched to the parameters {hash}.");
        let remedy = "Review them with `networkParameters`, and accept them with \
            `acceptNewNetworkParameters`.";
        warnings.push(warning("outdated-parameters", true, message, remedy));
    }
    warnings
}

fn release_warning(overview: &NodeOverview) -> Option<NodeWarning> {
    let running = overview.instances.iter().filter(|it| is_running(&it.role));
    let releases: BTreeSet<_> = running.filter_map(|it| it.release.as_deref()).collect();
    (releases.len() > 1).then(|| {
        let releases = Vec::from_iter(releases).join(" and ");
        let message = format!("The instances run the releases {releases}.");
        let remedy = "Finish the rolling upgrade: restart the remaining instances with the new \
            release, one at a time. `quorate node status` lists them.";
        warning("mixed-releases", false, message, remedy)
    })
}

fn count(overview: &NodeOverview, role: &str) -> usize {
    overview.instances.iter().filter(|it| it.role == role).count()
}

/// Returns why the node is unavailable, if it is.
fn outage(overview: &NodeOverview, has_failed: bool) -> Option<&'static str> {
    let databases = || overview.databases.iter();
    let mut active = overview.instances.iter().filter(|it| it.role == "active");
    if databases().any(|it| it.quarantine.is_some()) || count(overview, "quarantined") > 0 {
        Some("A database is quarantined. The node does no work until it is recovered.")
    } else if databases().any(|it| it.failure.is_some()) {
        Some("This instance cannot reach a database.")
    } else if count(overview, "active") == 0 {
        Some("No instance is active.")
    } else if has_failed && active.all(|it| it.instance == overview.instance) {
        Some("The active instance cannot serve.")
    } else {
        None
    }
}

/// Adds a sentence to the health line. The node is then degraded at best.
pub(super) fn add_problem(overview: &mut NodeOverview, problem: &str) {
    if overview.health == NodeHealth::Healthy {
        overview.health = NodeHealth::Degraded;
        overview.summary.clear();
    } else {
        overview.summary.push(' ');
    }
    overview.summary.push_str(problem);
}

/// Returns what is wrong with the instances of a node that is available.
fn instance_problems(overview: &NodeOverview, has_failed: bool) -> Vec<String> {
    let mut problems = Vec::new();
    if has_failed {
        problems.push("This instance cannot serve, but another one is active.".to_owned());
    }
    let served: usize = overview.instances.iter().map(|it| it.partitions.len()).sum();
    let all = PartitionSet::ALL.len();
    let running = count(overview, "active") + count(overview, "standby");
    // An operator drains an instance before removing it.
    let is_one_down = overview.instances.iter().any(|it| it.role == "down" && !it.drained);
    if served < all {
        problems.push(format!("Only {served} of {all} partitions have an active owner."));
    } else if is_one_down {
        problems.push(roles(overview));
    } else if overview.mode != "single" && running < 2 {
        problems.push("No other instance is ready to take over.".to_owned());
    }
    problems
}

/// Returns what else holds up payments.
fn payment_problems(overview: &NodeOverview, is_draining: bool) -> Vec<String> {
    let mut problems = Vec::new();
    let is_lost = |worker: &NotaryWorker| {
        matches!(worker.reachability, Reachability::Down | Reachability::NotSigning)
    };
    for notary in &overview.notaries {
        if notary.workers.iter().all(is_lost) {
            problems.push(format!("The notary {} is unavailable.", notary.name.organisation()));
        } else if notary.kind.is_some() {
            for worker in notary.workers.iter().filter(|it| is_lost(it)) {
                problems.push(format!("The notary worker {} is unavailable.", worker.name));
            }
        }
    }
    if is_draining {
        problems.push("Draining mode is on, so no new flow starts.".to_owned());
    }
    for peer in overview.peers.iter().filter(|peer| peer.stalled) {
        problems.push(format!("Messages to {} are not being delivered.", peer.name.organisation()));
    }
    problems
}

/// Describes a node without a known fault. A notary that has not been probed may still be down.
fn healthy_summary(overview: &NodeOverview) -> String {
    let is_up = |worker: &NotaryWorker| worker.reachability == Reachability::Up;
    let mut notaries = overview.notaries.iter();
    match notaries.all(|it| it.workers.iter().any(is_up)) {
        true => roles(overview),
        false => roles(overview) + " This instance has not checked every notary.",
    }
}

/// Describes the instances of a node whose partitions are all served.
fn roles(overview: &NodeOverview) -> String {
    let all = PartitionSet::ALL.len();
    let mut text = match count(overview, "active") {
        1 if overview.mode != Mode::HotHot.name() => "1 instance is active".to_owned(),
        1 => format!("1 active instance serves all {all} partitions"),
        active => format!("{active} active instances serve all {all} partitions"),
    };
    for (role, state) in [("standby", "on standby"), ("down", "down")] {
        match count(overview, role) {
            0 => {}
            1 => text += &format!("; 1 instance is {state}"),
            number => text += &format!("; {number} instances are {state}"),
        }
    }
    text + "."
}
