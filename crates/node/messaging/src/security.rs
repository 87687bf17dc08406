//! The node's TLS credentials and the rules for authenticating peers.

use std::fmt;
use std::sync::Arc;

use quorate_identity::{
    Clock, NodeKeys, TlsParty, UnixTime, X500Name, peer_name, tls_client_config, tls_server_config,
};
use quorate_runtime::tasks::error_chain;
use rustls::pki_types::CertificateDer;
use rustls::{ClientConfig, ServerConfig};

type ClientConfigFor = dyn Fn(&[X500Name]) -> Arc<ClientConfig> + Send + Sync;
type ServingNamesFor = dyn Fn(&X500Name) -> Vec<X500Name> + Send + Sync;

/// The TLS configurations for peer connections, and the mapping from each party to the nodes that
/// may serve it.
///
/// The rules come from the `identity` crate: a peer must present a TLS certificate of this network,
/// and a server's certificate must have an expected legal name.
#[derive(Clone)]
pub struct Security {
    pub(crate) server: Arc<ServerConfig>,
    client: Arc<ClientConfigFor>,
    serving_names_for: Arc<ServingNamesFor>,
    /// The TLS credentials that this node presents, directly or through a firewall.
    party: TlsParty,
    clock: Clock,
    /// The settings for authenticating firewall bridges, if the node is behind a firewall.
    bridge_auth: Option<BridgeAuth>,
}

/// The TLS credentials and the expected name with which a node authenticates firewall bridges.
#[derive(Clone)]
pub(crate) struct BridgeAuth {
    pub(crate) party: TlsParty,
    /// The subject that a bridge's certificate must have. `None` accepts any certificate from the
    /// link's CA.
    pub(crate) expected: Option<X500Name>,
}

impl Security {
    /// Creates the TLS configurations from a node's keys. `clock` is used to check the validity
    /// period of certificates.
    ///
    /// By default, each party is served only by the node with its own legal name. See
    /// [`Security::with_serving_names`].
    pub fn from_node_keys(keys: &NodeKeys, clock: Clock) -> Self {
        let server = tls_server_config(keys, clock.clone());
        let party = TlsParty::from_node_keys(keys);
        let keys = keys.clone();
        Self {
            server,
            party,
            clock: clock.clone(),
            bridge_auth: None,
            client: Arc::new(move |expected| tls_client_config(&keys, expected, clock.clone())),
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
    /// bridges instead of peers. The TLS key stays on the node, which signs the firewall's
    /// handshakes on request.
    ///
    /// If `link` is given, a bridge must present a certificate that `link` trusts. Otherwise, a
    /// bridge must use a copy of the node's own TLS key.
    #[must_use]
    pub fn behind_firewall(mut self, link: Option<TlsParty>) -> Self {
        self.bridge_auth = Some(match link {
            Some(party) => BridgeAuth {
                party,
                expected: None,
            },
            None => BridgeAuth {
                expected: Some(self.party.identity().name().clone()),
                party: self.party.clone(),
            },
        });
        self
    }

    /// Returns the settings for authenticating firewall bridges, if the node is behind a firewall.
    pub(crate) fn bridge_auth(&self) -> Option<&BridgeAuth> {
        self.bridge_auth.as_ref()
    }

    /// Returns the TLS credentials that this node presents to peers.
    pub(crate) fn party(&self) -> &TlsParty {
        &self.party
    }

    /// Returns the clock that is used to validate certificates.
    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the current time for certificate validation.
    pub(crate) fn now(&self) -> UnixTime {
        (self.clock)()
    }

    /// Returns the legal names of the nodes that may receive messages for `peer`.
    pub(crate) fn serving_names(&self, peer: &X500Name) -> Vec<X500Name> {
        (self.serving_names_for)(peer)
    }

    /// Returns the legal names of the nodes that may serve `peer`, and a TLS client configuration
    /// that rejects all others.
    pub(crate) fn client_config_for(&self, peer: &X500Name) -> (Vec<X500Name>, Arc<ClientConfig>) {
        let expected = self.serving_names(peer);
        let config = (self.client)(&expected);
        (expected, config)
    }
}

/// Returns the legal name in the certificate chain that a peer presented.
pub(crate) fn peer_legal_name(
    certificates: Option<&[CertificateDer<'_>]>,
) -> Result<X500Name, String> {
    peer_name(certificates.unwrap_or_default()).map_err(|error| error_chain(&error))
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Security")
    }
}
