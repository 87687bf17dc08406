//! An immutable view of the network at one point in time.
//!
//! A [`NetworkSnapshot`] is built from the selected node infos and the network parameters. It
//! determines which identities each node may act for. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{BackchainLimits, FlowTimeout, NetworkView};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::network::{
    KeySuccessions, NetworkHostAndPort, NetworkParameters, NodeInfo, NotaryInfo, SignedNodeInfo,
};
use quorate_messaging::{HostAndPort, MAX_ADDRESSES_PER_PEER};
use tokio::sync::watch;

use super::announced::AddressConflict;
use super::directory::VerifiedNodeInfo;
use super::parameters::KnownParameters;
use super::verified::ParametersProposal;
use crate::notary_history::NotaryHistories;

/// The members of the network, their addresses, and the identities that each node may act for.
#[derive(Debug)]
pub struct NetworkSnapshot {
    own: X500Name,
    /// All nodes by legal name, including this node.
    nodes: BTreeMap<X500Name, Arc<VerifiedNodeInfo>>,
    /// All addressable parties by name, including services.
    parties: BTreeMap<X500Name, Party>,
    /// Maps each service identity's name, such as a notary's, to the legal names of the nodes that
    /// provide the service.
    providers: BTreeMap<X500Name, Vec<X500Name>>,
    known: KnownParameters,
    revoked: Vec<X500Name>,
    key_successions: KeySuccessions,
    /// The addresses at which the network knows this node, if any node info of it is known.
    announced: Option<Vec<NetworkHostAndPort>>,
}

impl NetworkSnapshot {
    /// Builds a snapshot from this node's own node info and the verified node infos of the other
    /// nodes. Also returns warnings about inconsistent entries that were left out.
    pub(super) fn build(
        own: VerifiedNodeInfo,
        mut nodes: BTreeMap<X500Name, Arc<VerifiedNodeInfo>>,
        known: KnownParameters,
        revoked: &BTreeSet<X500Name>,
    ) -> (Self, Vec<String>) {
        let own_name = own.name().clone();
        nodes.insert(own_name.clone(), Arc::new(own));
        let mut parties: BTreeMap<_, _> = nodes
            .iter()
            .map(|(name, node)| (name.clone(), node.info.identities[0].party()))
            .collect();
        let mut notices = Vec::new();

        // Collect the nodes that claim each service, with their keys. A node info is signed with
        // the service key, so the node does hold that key. One name may still be claimed with two
        // keys, and only one of them is the real service.
        let mut claims: BTreeMap<X500Name, Vec<(Party, &NodeInfo)>> = BTreeMap::new();
        for info in nodes.values().map(|node| &node.info) {
            for service in info.parties().skip(1) {
                if parties.contains_key(&service.name) {
                    notices.push(format!(
                        "{} offers a service under the legal name of the node {}; the \
                         service is ignored",
                        info.identities[0].name(),
                        service.name
                    ));
                } else {
                    let claim = (service, info);
                    claims.entry(claim.0.name.clone()).or_default().push(claim);
                }
            }
        }
        let mut providers = BTreeMap::new();
        for (service, claims) in claims {
            let key = match known.current.notary(&service) {
                Some(notary) => notary.identity.owning_key.clone(),
                None => {
                    let newest = claims
                        .iter()
                        .max_by_key(|(party, info)| (info.serial, party.clone()))
                        .expect("every listed service has at least one claim");
                    newest.0.owning_key.clone()
                }
            };
            let mut provided_by = Vec::new();
            for (party, info) in claims {
                let node = info.identities[0].name();
                if party.owning_key == key {
                    provided_by.push(node.clone());
                } else {
                    notices.push(format!(
                        "{node} offers the service {service} with the key {}, but the \
                         service's key is {}, so this provider is ignored; all providers of a \
                         service need copies of the same key",
                        party.owning_key.to_string_short(),
                        key.to_string_short()
                    ));
                }
            }
            if !provided_by.is_empty() {
                parties.insert(service.clone(), Party::new(service.clone(), key));
                providers.insert(service, provided_by);
            }
        }
        for notary in &known.current.notaries {
            match parties.get(&notary.identity.name) {
                Some(party) if *party == notary.identity => {}
                Some(party) => notices.push(format!(
                    "the network parameters list the notary {} with the key {}, but the node \
                     infos give the key {}, so no node can sign as that notary; bootstrap the \
                     network again, or restore the notary's keys",
                    notary.identity,
                    notary.identity.owning_key.to_string_short(),
                    party.owning_key.to_string_short()
                )),
                None if known.listing.as_ref().is_some_and(|it| !it.missing.is_empty()) => {}
                None if known.listing.is_some() => notices.push(format!(
                    "the network map service lists no node that provides the notary {}",
                    notary.identity
                )),
                None if revoked.contains(&notary.identity.name) => {}
                None => notices.push(format!(
                    "no node info gives an address for the notary {}; copy the nodeInfo file \
                     of a node that provides it into {}",
                    notary.identity,
                    super::ADDITIONAL_NODE_INFOS_DIRECTORY
                )),
            }
        }
        let revoked = revoked.iter().filter(|name| !parties.contains_key(*name));
        let snapshot = Self {
            revoked: revoked.cloned().collect(),
            own: own_name,
            nodes,
            parties,
            providers,
            known,
            key_successions: KeySuccessions::default(),
            announced: None,
        };
        (snapshot, notices)
    }

    pub(super) fn with_announced(self, addresses: Option<&[NetworkHostAndPort]>) -> Self {
        Self { announced: addresses.map(<[_]>::to_vec), ..self }
    }

    pub(super) fn with_key_successions(self, key_successions: KeySuccessions) -> Self {
        Self { key_successions, ..self }
    }

    /// Returns the key successions that this instance knows. A later snapshot never has fewer.
    #[must_use]
    pub fn key_successions(&self) -> &KeySuccessions {
        &self.key_successions
    }

    /// Returns whether a file or the service has a valid node info of this node.
    pub(crate) fn is_announced(&self) -> bool {
        self.announced.is_some()
    }

    /// Returns whether the service lists this node, but no node info shows at which addresses.
    #[must_use]
    pub fn has_unknown_addresses(&self) -> bool {
        let mut listings = self.known.listing.iter();
        !self.is_announced() && listings.any(|it| it.missing.contains(&self.own))
    }

    /// Returns the difference if the network knows this node at other than its configured addresses.
    #[must_use]
    pub fn address_conflict(&self) -> Option<AddressConflict> {
        AddressConflict::between(self.announced.as_deref()?, &self.own().addresses)
    }

    /// Returns this node's own node info.
    #[must_use]
    pub fn own(&self) -> &NodeInfo {
        let own = self.nodes.get(&self.own);
        &own.expect("every snapshot contains this node's own node info").info
    }

    /// Returns the node infos of all nodes, including this one, sorted by legal name.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values().map(|node| &node.info)
    }

    /// Returns the legal names of all members, including those whose node infos the network map
    /// service has not delivered. A recovery must not skip them silently.
    pub fn member_names(&self) -> BTreeSet<&X500Name> {
        let missing = self.known.listing.iter().flat_map(|it| it.missing.iter());
        self.nodes.keys().chain(missing).collect()
    }

    /// Returns every name that a user may mean by a short name. It includes the members and notaries
    /// that are absent, revoked or dropped. A name may occur several times.
    pub fn known_names(&self) -> impl Iterator<Item = &X500Name> {
        let listing = self.known.listing.iter();
        let absent = listing.flat_map(|it| it.missing.iter().chain(it.former.iter()));
        let notaries = self.notaries().iter().map(|it| &it.identity.name);
        let former_notaries = self.known.current.former_notaries.iter().map(|it| &it.identity.name);
        self.parties
            .keys()
            .chain(absent)
            .chain(&self.revoked)
            .chain(notaries)
            .chain(former_notaries)
    }

    /// Returns whether a network map service determines the members and the parameters.
    pub fn has_service(&self) -> bool {
        self.known.listing.is_some()
    }

    /// Returns the node's copy of the former notaries' final histories.
    pub fn notary_histories(&self) -> &NotaryHistories {
        &self.known.histories
    }

    /// Requests an additional poll of the network map service, if there is one.
    pub(crate) fn request_poll(&self) {
        if let Some(listing) = &self.known.listing {
            listing.poll_requests.notify_one();
        }
    }

    /// Returns the node info of the node with this legal name.
    #[must_use]
    pub fn node(&self, legal_name: &X500Name) -> Option<&NodeInfo> {
        self.nodes.get(legal_name).map(|node| &node.info)
    }

    /// Returns the signed node info of the node with this legal name.
    #[must_use]
    pub fn signed_node(&self, legal_name: &X500Name) -> Option<&SignedNodeInfo> {
        self.nodes.get(legal_name).map(|node| &node.signed)
    }

    /// Returns all addressable parties: nodes and services, including this node.
    pub fn parties(&self) -> impl Iterator<Item = &Party> {
        self.parties.values()
    }

    /// Returns the parties that have left the network map because their certificates are revoked.
    #[must_use]
    pub fn revoked(&self) -> &[X500Name] {
        &self.revoked
    }

    /// Returns the node or service identity with this name.
    #[must_use]
    pub fn party(&self, name: &X500Name) -> Option<&Party> {
        self.parties.get(name)
    }

    /// Returns a party's addresses in the order in which to try them, or an empty list if none is
    /// known.
    ///
    /// For a service, the list has the first address of every provider except this node, then the
    /// second address of every provider, and so on. Different nodes start with different providers,
    /// which spreads the load.
    #[must_use]
    pub fn addresses(&self, party: &X500Name) -> Vec<HostAndPort> {
        let mut nodes: Vec<_> = self
            .serving_nodes(party)
            .iter()
            .filter(|node| **node != self.own)
            .filter_map(|node| self.nodes.get(node))
            .map(|node| node.info.addresses.as_slice())
            .collect();
        if !nodes.is_empty() {
            let start = usize::from(SecureHash::sha256(self.own.as_str().as_bytes()).as_bytes()[0]);
            let count = nodes.len();
            nodes.rotate_left(start % count);
        }
        let longest = nodes.iter().map(|addresses| addresses.len()).max();
        let mut seen = BTreeSet::new();
        (0..longest.unwrap_or(0))
            .flat_map(|rank| nodes.iter().filter_map(move |node| node.get(rank)))
            .filter(|address| seen.insert((*address).clone()))
            .take(MAX_ADDRESSES_PER_PEER)
            .map(|address| HostAndPort { host: address.host().to_owned(), port: address.port() })
            .collect()
    }

    /// Returns the legal names of the nodes that may receive messages for `party`. The peer's TLS
    /// certificate must match one of them.
    ///
    /// For a service, these are its providers. For any other party, it is the party itself.
    #[must_use]
    pub fn serving_nodes(&self, party: &X500Name) -> Vec<X500Name> {
        match self.providers.get(party) {
            Some(nodes) => nodes.clone(),
            None => vec![party.clone()],
        }
    }

    /// Returns whether the node with the legal name `node` may act for `identity`.
    #[must_use]
    pub fn can_act_for(&self, node: &X500Name, identity: &X500Name) -> bool {
        match self.providers.get(identity) {
            Some(nodes) => nodes.contains(node),
            None => node == identity,
        }
    }

    /// Returns the notaries listed in the current network parameters.
    #[must_use]
    pub fn notaries(&self) -> &[NotaryInfo] {
        &self.known.current.notaries
    }

    /// Returns true if `party` is a current, former or proposed notary. The proposal is already in
    /// effect for the other members if this node has missed its flag day.
    #[must_use]
    pub fn is_known_notary(&self, party: &Party) -> bool {
        self.parameters().is_or_was_notary(party)
            || self.proposed_parameters().is_some_and(|it| it.parameters.is_or_was_notary(party))
    }

    /// Returns the current network parameters.
    #[must_use]
    pub fn parameters(&self) -> &NetworkParameters {
        &self.known.current
    }

    /// Returns the hash by which transactions refer to the current network parameters.
    #[must_use]
    pub fn parameters_hash(&self) -> SecureHash {
        self.known.hash
    }

    /// Returns the proposed network parameters of a later epoch, whether or not the operator has
    /// accepted them.
    #[must_use]
    pub fn proposed_parameters(&self) -> Option<&Arc<ParametersProposal>> {
        self.known.proposed.as_ref()
    }

    /// Builds the view of the network that flows see. `contracts` maps each installed contract to
    /// its code hash, and `flow_timeout` comes from the node configuration. The view has no
    /// application settings, and the default backchain limits.
    #[must_use]
    pub fn network_view(
        &self,
        contracts: BTreeMap<String, SecureHash>,
        flow_timeout: FlowTimeout,
    ) -> NetworkView {
        let own = self.own();
        let services = own.parties().skip(1);
        NetworkView {
            me: own.identities[0].party(),
            services: services
                .filter(|service| self.party(&service.name) == Some(service))
                .collect(),
            parties: self.parties.clone(),
            revoked: self.revoked.clone(),
            providers: self.providers.clone(),
            flow_timeout,
            backchain_limits: BackchainLimits::default(),
            notaries: self.known.current.notaries.clone(),
            parameters: Some(self.known.hash),
            key_successions: self.key_successions().clone(),
            max_message_size: usize::try_from(self.known.current.max_message_size)
                .unwrap_or(usize::MAX),
            max_transaction_size: self.known.current.max_transaction_size,
            contracts,
            app_settings: BTreeMap::new(),
            grants: BTreeMap::new(),
            dev_mode: false,
        }
    }
}

/// How long a request waits for an additional poll to find an unknown member.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the network map service, if there is one and one of `names` is unknown, and waits briefly
/// for all of them to appear. They may have joined since the last poll. Cancellation-safe.
pub async fn look_up(network: &watch::Receiver<Arc<NetworkSnapshot>>, names: &[X500Name]) {
    let has_all = |it: &Arc<NetworkSnapshot>| names.iter().all(|name| it.node(name).is_some());
    let snapshot = Arc::clone(&network.borrow());
    if snapshot.has_service() && !has_all(&snapshot) {
        snapshot.request_poll();
        let _ = tokio::time::timeout(LOOKUP_TIMEOUT, network.clone().wait_for(has_all)).await;
    }
}
