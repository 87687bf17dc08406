//! Starts floats and bridges with their configuration and key stores.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_identity::{TlsParty, link_keys};
use quorate_messaging::HostAndPort;
use quorate_messaging::firewall::{
    Configuration, Firewall, FirewallContext, FirewallHandle, LoadOptions,
};
use quorate_runtime::telemetry::{FileOptions, RollingFile};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_testkit::poll::until;
use serde_json::Value;

use crate::support::{NOW, Party, free_address, name};

const PASSWORD: &str = "link-password";

/// The DMZ of one organisation: the keys and files for its floats and bridges.
pub(crate) struct Dmz {
    directory: tempfile::TempDir,
    node: TlsParty,
    /// The link keys of floats and bridges, by the name of their key store.
    links: BTreeMap<&'static str, TlsParty>,
}

/// A running float, bridge, or combined firewall.
pub(crate) struct FirewallProcess {
    configuration: Configuration,
    audit: PathBuf,
    tasks: Tasks,
    pub(crate) handle: FirewallHandle,
    /// The address on which a float listens for bridges.
    pub(crate) tunnel: SocketAddr,
}

impl Dmz {
    pub(crate) fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let names = [name("Ledger"), name("Bridge")];
        let mut inner = link_keys::generate(&name("Artemis"), &names, NOW).unwrap();
        let names = [name("Float"), name("Bridge"), name("Outsider")];
        let outer = link_keys::generate(&name("Tunnel"), &names, NOW).unwrap();
        let mut links: BTreeMap<_, _> =
            ["float", "bridge", "outsider"].into_iter().zip(outer).collect();
        links.insert("artemis", inner.swap_remove(1));
        Self { directory, node: inner.swap_remove(0), links }
    }

    /// Returns the TLS identity with which nodes authenticate their link to the bridges.
    pub(crate) fn node_link(&self) -> TlsParty {
        self.node.clone()
    }

    /// Returns the only key that an attacker finds on a float.
    pub(crate) fn float_link(&self) -> &TlsParty {
        &self.links["float"]
    }

    fn link(&self, store_name: &str) -> String {
        let path = self.directory.path();
        // Saved on first use, because each key store costs a key derivation.
        if !path.join(format!("{store_name}.json")).exists() {
            save(path, store_name, &self.links[store_name]);
        }
        format!(
            "{{ sslKeystore = \"{0}/{store_name}.json\", keyStorePassword = {PASSWORD}, \
             trustStoreFile = \"{0}/{store_name}-trust.json\", trustStorePassword = {PASSWORD} }}",
            path.display()
        )
    }

    pub(crate) async fn float(&self, extra_config: &str) -> FirewallProcess {
        let peers = free_address();
        let bridges = free_address();
        let text = format!(
            "firewallMode = FloatOuter\ninboundConfig {{ listeningAddress = \"{peers}\" }}\n\
             floatOuterConfig {{ floatAddress = \"{bridges}\", \
             expectedCertificateSubject = \"{}\", tunnelSSLConfiguration {} }}\n{extra_config}\n",
            name("Bridge"),
            self.link("float"),
        );
        FirewallProcess::start(&text, self.directory.path()).await
    }

    pub(crate) async fn bridge(
        &self,
        nodes: &[&Party],
        floats: &[&FirewallProcess],
        extra_config: &str,
    ) -> FirewallProcess {
        let nodes: Vec<HostAndPort> = nodes.iter().map(|node| node.address.into()).collect();
        self.bridge_as("bridge", &nodes, floats, extra_config).await
    }

    /// Starts a bridge with the named key store, which may belong to an unauthorised party.
    pub(crate) async fn bridge_as(
        &self,
        store_name: &str,
        nodes: &[HostAndPort],
        floats: &[&FirewallProcess],
        extra_config: &str,
    ) -> FirewallProcess {
        let quoted = |address: String| format!("\"{address}\"");
        let floats: Vec<_> = floats.iter().map(|float| quoted(float.tunnel.to_string())).collect();
        let others: Vec<_> = nodes[1..].iter().map(|node| quoted(node.to_string())).collect();
        let text = format!(
            "firewallMode = BridgeInner\noutboundConfig {{ artemisBrokerAddress = \"{}\", \
             alternateArtemisBrokerAddresses = [ {} ], artemisSSLConfiguration {} }}\n\
             bridgeInnerConfig {{ floatAddresses = [ {} ], expectedCertificateSubject = \"{}\", \
             tunnelSSLConfiguration {} }}\n\
             artemisReconnectionIntervalMin = 100, artemisReconnectionIntervalMax = 400\n\
             {extra_config}\n",
            nodes[0],
            others.join(", "),
            self.link("artemis"),
            floats.join(", "),
            name("Float"),
            self.link(store_name),
        );
        FirewallProcess::start(&text, self.directory.path()).await
    }

    /// Starts a combined bridge and float that has a copy of the node's TLS key.
    pub(crate) async fn sender_receiver(
        &self,
        node: &Party,
        extra_config: &str,
    ) -> FirewallProcess {
        let path = self.directory.path().join("certificates");
        node.keys.save(&path, PASSWORD, PASSWORD).unwrap();
        let text = format!(
            "firewallMode = SenderReceiver\n\
             keyStorePassword = {PASSWORD}, trustStorePassword = {PASSWORD}\n\
             inboundConfig {{ listeningAddress = \"{}\" }}\n\
             outboundConfig {{ artemisBrokerAddress = \"{}\" }}\n{extra_config}\n",
            free_address(),
            node.address,
        );
        FirewallProcess::start(&text, self.directory.path()).await
    }
}

fn save(directory: &Path, name: &str, party: &TlsParty) {
    link_keys::save(
        party,
        (&directory.join(format!("{name}.json")), PASSWORD),
        (&directory.join(format!("{name}-trust.json")), PASSWORD),
    )
    .unwrap();
}

impl FirewallProcess {
    async fn start(text: &str, base: &Path) -> Self {
        let configuration =
            Configuration::parse(text, "firewall.conf", base, &LoadOptions::default())
                .unwrap_or_else(|error| panic!("{error}"));
        let audit = base.join(format!("audit-{}.log", free_address().port()));
        let (tasks, handle) = run(&configuration, &audit).await;
        let tunnel = handle.tunnel_address().unwrap_or(([0, 0, 0, 0], 0).into());
        Self { configuration, audit, tasks, handle, tunnel }
    }

    /// Stops the firewall abruptly, as a crash would.
    pub(crate) async fn kill(&mut self) {
        self.tasks.stop(Duration::ZERO).await;
    }

    /// Restarts the firewall with the same configuration.
    pub(crate) async fn restart(&mut self) {
        (self.tasks, self.handle) = run(&self.configuration, &self.audit).await;
    }

    /// Waits until the firewall listens for peers, and returns the address.
    pub(crate) async fn listening(&self) -> SocketAddr {
        until("the float listens", async || self.handle.status().listening.is_some()).await;
        self.handle.status().listening.unwrap()
    }

    pub(crate) fn audit_records(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.audit).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for a matching line in the audit log, and returns it.
    pub(crate) async fn wait_for_audit(&self, direction: &str, event: &str, needle: &str) -> Value {
        let find = || {
            self.audit_records().into_iter().find(|line| {
                line["direction"] == direction
                    && line["event"] == event
                    && line.to_string().contains(needle)
            })
        };
        let description = format!("{event} {direction} {needle} is in the audit log");
        until(&description, async || find()).await
    }
}

async fn run(configuration: &Configuration, audit: &Path) -> (Tasks, FirewallHandle) {
    let tasks = Tasks::new("");
    let (clock, _) = Clock::manual(NOW.0 * 1_000_000);
    let context = FirewallContext {
        clock,
        entropy: Entropy::system(),
        metrics: Metrics::new(),
        audit_log: Some(RollingFile::open(&FileOptions::new(audit)).unwrap()),
    };
    let firewall =
        Firewall::prepare(configuration, context).await.unwrap_or_else(|error| panic!("{error:?}"));
    let handle = firewall.start(&tasks);
    (tasks, handle)
}
