//! The node's TLS credentials and the rules for authenticating peers.

use std::sync::Arc;

use quorate_identity::{CertificatePath, Clock, NodeKeys, TlsParty, X500Name};
use rustls::{ClientConfig, ServerConfig};

use crate::broker::Broker;

type ServingNamesFor = dyn Fn(&X500Name) -> Vec<X500Name> + Send + Sync;

/// The TLS configurations for peer connections, and the mapping from each party to the nodes that
/// may serve it.
///
/// The rules come from the `identity` crate: a peer must present a TLS certificate of this network,
/// and a server's certificate must have an expected legal name.
#[derive(Clone)]
pub struct Security {
    serving_names_for: Arc<ServingNamesFor>,
    /// The TLS credentials that this node presents, directly or through a firewall.
    pub(crate) party: TlsParty,
    clock: Clock,
    /// The settings for authenticating firewall bridges, if the node is behind a firewall.
    pub(crate) bridge_auth: Option<BridgeAuth>,
    /// The external broker through which the bridges connect, if there is one.
    pub(crate) broker: Option<Broker>,
}

/// The TLS credentials and the expected name with which a node authenticates firewall bridges.
#[derive(Clone)]
pub(crate) struct BridgeAuth {
    party: TlsParty,
    /// The subject that a bridge's certificate must have. `None` accepts any certificate from the
    /// CA that the node trusts for bridges.
    pub(crate) expected: Option<X500Name>,
}

impl Security {
    /// Creates the TLS configurations from a node's keys. `clock` is used to check the validity
    /// period of certificates.
    ///
    /// By default, each party is served only by the node with its own legal name. See
    /// [`Security::with_serving_names`].
    pub fn from_node_keys(keys: &NodeKeys, clock: Clock) -> Self {
        Self::new(TlsParty::from_node_keys(keys), clock)
    }

    /// Like [`Self::from_node_keys`]. The caller can [replace](TlsParty::replace) the certificate.
    pub fn new(party: TlsParty, clock: Clock) -> Self {
        Self {
            party,
            clock,
            bridge_auth: None,
            broker: None,
            serving_names_for: Arc::new(|peer| vec![peer.clone()]),
        }
    }

    /// Allows a party to be served by nodes with other legal names, as a notary service is by its
    /// workers. `serving_names_for` returns the legal names of the nodes that may receive a party's
    /// messages. It is called before every connection attempt.
    #[must_use]
    pub fn with_serving_names(
        mut self,
        serving_names_for: impl Fn(&X500Name) -> Vec<X500Name> + Send + Sync + 'static,
    ) -> Self {
        self.serving_names_for = Arc::new(serving_names_for);
        self
    }

    /// Routes all peer connections through firewall bridges. The node's listening port then accepts
    /// bridges instead of peers. The firewall only relays the node's TLS connections with
    /// its peers.
    ///
    /// If `link` is given, a bridge must present a certificate that `link` trusts. Otherwise, a
    /// bridge must use a copy of the node's own TLS key.
    #[must_use]
    pub fn behind_firewall(mut self, link: Option<TlsParty>) -> Self {
        self.bridge_auth = Some(match link {
            Some(party) => BridgeAuth { party, expected: None },
            None => BridgeAuth {
                expected: Some(self.party.identity().name().clone()),
                party: self.party.clone(),
            },
        });
        self
    }

    /// Like [`Security::behind_firewall`], but the bridges connect through `broker`, and the node
    /// opens no port.
    #[must_use]
    pub fn behind_broker(mut self, link: Option<TlsParty>, broker: Broker) -> Self {
        self.broker = Some(broker);
        self.behind_firewall(link)
    }

    /// Returns the TLS configuration of the node's port, which accepts either peers or bridges.
    pub(crate) fn server_config(&self) -> Arc<ServerConfig> {
        let link = self.bridge_auth.as_ref().map(|link| &link.party);
        link.unwrap_or(&self.party).server_config(self.clock.clone())
    }

    /// Returns a TLS client configuration that accepts only servers with an `expected` legal name.
    pub(crate) fn client_config(&self, expected: &[X500Name]) -> Arc<ClientConfig> {
        self.party.client_config(Some(expected), self.clock.clone())
    }

    /// Returns the TLS configuration for a peer that a bridge has forwarded, or for another instance.
    pub(crate) fn peer_server_config(&self) -> Arc<ServerConfig> {
        self.party.server_config(self.clock.clone())
    }

    /// Returns whether the current CRLs still permit a path that was validated earlier.
    pub(crate) fn passes_crl_check(&self, path: &CertificatePath) -> bool {
        let now = (self.clock)();
        self.party.trust().check_revocation(path, now).is_ok()
    }

    /// Returns the legal names of the nodes that may receive messages for `peer`.
    pub(crate) fn serving_names(&self, peer: &X500Name) -> Vec<X500Name> {
        (self.serving_names_for)(peer)
    }
}
