//! The data of one organisation's MSP. `definition` fills it, and `validation` applies it.

use std::collections::{HashMap, HashSet};
use std::fmt;

use quorate_identity::SecureHash;
use quorate_identity::x509::{Certificate, Pool, RevocationList};

use crate::proto::common::msp_role::MspRoleType;

/// The version of Fabric's MSP validation rules. A channel's capabilities determine the version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MspVersion {
    /// Fabric's original MSP rules, which do not derive roles from organisational units (node OUs).
    V1_0,
    /// The MSP rules of channel capability `V1_1`, which distinguish clients and peers by OU.
    V1_1,
    /// The MSP rules of channel capability `V1_3`, which add combined and anonymity principals.
    V1_3,
    /// The MSP rules of channel capability `V1_4_3` or `V2_0`, which also identify admins and
    /// orderers by OU.
    V1_4_3,
    /// The MSP rules of channel capability `V3_0`, which also accept Ed25519 identities.
    V3_0,
}

/// The membership service provider (MSP) of one organisation.
pub struct Msp {
    pub(super) id: String,
    pub(super) version: MspVersion,
    /// A hash of the version and the definition. MSPs with the same one accept the same identities.
    pub(super) fingerprint: SecureHash,
    kind: MspKind,
    pub(super) roots: Pool,
    pub(super) intermediates: Pool,
    /// The DER certificates of the CAs that have subordinate CAs. Such CAs may not issue member
    /// certificates.
    pub(super) internal_nodes: HashSet<Vec<u8>>,
    pub(super) admins: Vec<Certificate>,
    pub(super) revocation_lists: Vec<RevocationList>,
    /// The OUs of which a member must have at least one, each with the identifiers of the CA chains
    /// that may certify it. If the map is empty, no OU is required.
    pub(super) units: HashMap<String, Vec<Vec<u8>>>,
    pub(super) identifier_hash: String,
    pub(super) signature_hash: String,
    pub(super) node_units: NodeOus,
    pub(super) tls_roots: Vec<Certificate>,
    pub(super) tls_intermediates: Vec<Certificate>,
}

#[derive(PartialEq, Eq)]
pub(super) enum MspKind {
    X509,
    /// An Idemix MSP. It may be part of a channel, but its members cannot authenticate, because
    /// anonymous credentials are not verified.
    Idemix,
}

impl Msp {
    pub(super) fn empty(id: String, version: MspVersion, kind: MspKind, definition: &[u8]) -> Self {
        Self {
            id,
            version,
            fingerprint: SecureHash::sha256_parts(&[&[version as u8], definition]),
            kind,
            roots: Pool::new(),
            intermediates: Pool::new(),
            internal_nodes: HashSet::new(),
            admins: Vec::new(),
            revocation_lists: Vec::new(),
            units: HashMap::new(),
            identifier_hash: String::new(),
            signature_hash: String::new(),
            node_units: NodeOus::default(),
            tls_roots: Vec::new(),
            tls_intermediates: Vec::new(),
        }
    }

    /// Returns the MSP ID, the name by which identities and policies refer to the organisation.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the version of the validation rules that this MSP uses.
    #[must_use]
    pub fn version(&self) -> MspVersion {
        self.version
    }

    /// Returns whether the MSP's members use anonymous credentials, and so cannot authenticate.
    #[must_use]
    pub fn is_idemix(&self) -> bool {
        self.kind == MspKind::Idemix
    }

    /// Returns the MSP's TLS root CA certificates.
    #[must_use]
    pub fn tls_roots(&self) -> &[Certificate] {
        &self.tls_roots
    }

    /// Returns the MSP's TLS intermediate CA certificates.
    #[must_use]
    pub fn tls_intermediates(&self) -> &[Certificate] {
        &self.tls_intermediates
    }

    /// Returns the root CA certificates for member identities.
    #[must_use]
    pub fn roots(&self) -> &[Certificate] {
        self.roots.certificates()
    }

    /// Returns the intermediate CA certificates for member identities.
    #[must_use]
    pub fn intermediates(&self) -> &[Certificate] {
        self.intermediates.certificates()
    }
}

impl fmt::Debug for Msp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Msp")
            .field("id", &self.id)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

/// The node OUs by which an MSP distinguishes clients, peers, admins and orderers.
#[derive(Default)]
pub(super) struct NodeOus {
    pub(super) enforced: bool,
    pub(super) client: Option<NodeOu>,
    pub(super) peer: Option<NodeOu>,
    pub(super) admin: Option<NodeOu>,
    pub(super) orderer: Option<NodeOu>,
}

pub(super) struct NodeOu {
    pub(super) name: String,
    /// The hash of the CA chain that must have issued a certificate for this organisational unit
    /// (OU) to count. If empty, any CA of the MSP may have issued it.
    pub(super) certifiers: Vec<u8>,
}

impl NodeOus {
    pub(super) fn all(&self) -> impl Iterator<Item = &NodeOu> {
        // If two node OUs have the same name, Fabric uses the last of client, peer, admin and
        // orderer, hence the reverse order.
        [&self.orderer, &self.admin, &self.peer, &self.client].into_iter().flatten()
    }

    pub(super) fn for_role(&self, role: MspRoleType) -> Option<&NodeOu> {
        match role {
            MspRoleType::Client => self.client.as_ref(),
            MspRoleType::Peer => self.peer.as_ref(),
            MspRoleType::Admin => self.admin.as_ref(),
            MspRoleType::Orderer => self.orderer.as_ref(),
            MspRoleType::Member => None,
        }
    }
}
