//! The keys with which the network services sign: the doorman CA and the network map signer.
//!
//! [`request`] generates a pending key for each. [`crate::root`] or an external CA certifies them,
//! and [`import`] makes them current. The former doorman keeps signing the CRL of its members until
//! [`retire`] removes it. Each step replaces one file atomically, and all functions block.
//!
//! An entry's alias is `ROLE-GENERATION`. Its state follows from the file: it is pending without
//! certificates, and otherwise current if it has the highest generation of its role.

use std::cmp::Reverse;
use std::path::PathBuf;

use quorate_identity::certificate::{CertificateError, MAX_PATH_CERTIFICATES};
use quorate_identity::{
    CertRole, Certificate, CertificatePath, Crl, CrlError, Csr, Identity, IssueError, NameError,
    PathError, TrustError, TrustStore, UnixTime, X500Name, validate_path,
};

use crate::ca_keys::{CaKeys, lock};
pub use crate::ca_keys::{CaKeysError, SignerOptions};

/// The name of the key store in the certificates directory.
pub const KEY_STORE: &str = "signers.json";

/// The maximum number of CAs above a signer. A member's path adds the doorman, a node CA and a leaf.
const MAX_CAS_ABOVE: usize = MAX_PATH_CERTIFICATES - 3;

/// The purpose of a signer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Certifies and revokes members.
    Doorman,
    /// Signs the network map and the network parameters.
    NetworkMap,
}

impl Role {
    const ALL: [Self; 2] = [Self::Doorman, Self::NetworkMap];

    /// Returns the role's name in IDs and file names.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Doorman => "doorman",
            Self::NetworkMap => "network-map",
        }
    }
}

/// The stage of a signer's life cycle, with its certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    /// The key is waiting for its certificate.
    Pending,
    /// The service signs with this key.
    Current(CertificatePath),
    /// The doorman was replaced, and signs only CRLs.
    Former(CertificatePath),
}

/// The public description of one signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignerInfo {
    /// The alias in the key store, which is also the key's label in an HSM.
    pub id: String,
    /// What the key signs.
    pub role: Role,
    /// Whether the key is in use.
    pub state: State,
    /// Whether the private key is in an HSM instead of the key store.
    pub in_hsm: bool,
    generation: i64,
}

/// The reason why the signers cannot be loaded or changed.
#[derive(Debug, thiserror::Error)]
pub enum SignersError {
    /// No certificates have been imported into this directory.
    #[error(
        "{} has no certified doorman and network map signer; run `quorate network signers \
         request`, have the root CA sign the CSRs, and run `quorate network signers import`",
        .0.display()
    )]
    Missing(PathBuf),
    /// The input has no certificate for the newest key of this role, or has several.
    #[error(
        "the files must contain exactly one certificate for the requested {} key; supply the \
         CA's replies to both CSRs of the latest `quorate network signers request`", .0.as_str()
    )]
    NoCertificate(Role),
    /// No keys are pending, and the input differs from the last import.
    #[error(
        "the signers already have other certificates; to replace them, start with `quorate \
         network signers request`"
    )]
    AlreadyCertified,
    /// The input lacks a CA certificate.
    #[error(
        "the doorman and the network map signer must lead to the same root; also supply the \
         certificates of all CAs above them"
    )]
    NoCommonRoot,
    /// The paths of members would be too long.
    #[error("more than {MAX_CAS_ABOVE} CAs are above the signers; use a lower one as the root")]
    TooDeep,
    /// Nodes would reject the certificates of this signer.
    #[error("the {} certificate is invalid", .0.as_str())]
    Path(Role, #[source] PathError),
    /// The ID to retire is unknown, or belongs to a signer that is still needed.
    #[error("{0} is not a former doorman; `quorate network signers list` shows the IDs")]
    NotFormer(String),
    /// The CRL belongs to another CA.
    #[error("the CRL was not signed by a CA above the signers with a supported algorithm")]
    ForeignCrl,
    /// The CRL would invalidate this signer's path.
    #[error(
        "the CRL revokes the current signer {0}; replace the signers first, starting with \
         `quorate network signers request`"
    )]
    RevokesCurrent(X500Name),
    /// The keys cannot be accessed.
    #[error(transparent)]
    Keys(#[from] CaKeysError),
    /// A signer's name cannot be derived from the operator's name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A CSR cannot be signed.
    #[error(transparent)]
    Issue(#[from] IssueError),
    /// The imported certificates do not form a path.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// A path does not end with a CA, or former doormen have too many roots.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The CRL is malformed or unsupported.
    #[error(transparent)]
    Crl(#[from] CrlError),
}

impl SignersError {
    /// Returns whether a retry may succeed, because the HSM is only temporarily unavailable.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Keys(CaKeysError::Hsm(error)) if error.is_transient())
    }
}

/// The certified keys of the network services, ready to sign.
#[derive(Debug, Clone)]
pub struct Signers {
    doorman: Identity,
    former_doormen: Vec<Identity>,
    network_map: Identity,
    trust: TrustStore,
}

impl Signers {
    /// Combines identities whose paths end with their roots, without validating the paths.
    ///
    /// # Errors
    /// Returns an error if those roots do not form a trust store.
    pub fn new(
        doorman: Identity,
        former_doormen: Vec<Identity>,
        network_map: Identity,
    ) -> Result<Self, SignersError> {
        let all = [&doorman, &network_map].into_iter().chain(&former_doormen);
        let roots = all.filter_map(|signer| signer.path().certificates().last());
        let trust = TrustStore::new(roots.cloned().collect())?;
        Ok(Self { doorman, former_doormen, network_map, trust })
    }

    /// Loads the current signers and the unexpired former doormen. Writes nothing.
    ///
    /// # Errors
    /// Returns an error if a key cannot be accessed, or a current signer is missing or invalid.
    pub fn load(options: &SignerOptions, now: UnixTime) -> Result<Self, SignersError> {
        Self::from_keys(&mut CaKeys::read(options, KEY_STORE)?, options, now)
    }

    fn from_keys(
        keys: &mut CaKeys<'_>,
        options: &SignerOptions,
        now: UnixTime,
    ) -> Result<Self, SignersError> {
        let mut doorman = None;
        let mut former = Vec::new();
        let mut map = None;
        for signer in entries(keys)? {
            let mut identity = |path| keys.identity(&signer.id, path);
            match (signer.role, signer.state) {
                (Role::Doorman, State::Current(path)) => doorman = Some(identity(path)?),
                (Role::NetworkMap, State::Current(path)) => map = Some(identity(path)?),
                (Role::Doorman, State::Former(path)) if now <= path.expires_at() => {
                    former.push(identity(path)?)
                }
                _ => {}
            }
        }
        let (Some(doorman), Some(map)) = (doorman, map) else {
            return Err(SignersError::Missing(options.directory.clone()));
        };
        if doorman.path().certificates().last() != map.path().certificates().last() {
            return Err(SignersError::NoCommonRoot);
        }
        let signers = Self::new(doorman, former, map)?;
        for (role, signer, expected) in [
            (Role::Doorman, &signers.doorman, CertRole::DoormanCa),
            (Role::NetworkMap, &signers.network_map, CertRole::NetworkMap),
        ] {
            validate_path(signer.path(), &signers.trust, now, expected)
                .map_err(|source| SignersError::Path(role, source))?;
        }
        Ok(signers)
    }

    /// Returns the doorman that certifies members.
    #[must_use]
    pub fn doorman(&self) -> &Identity {
        &self.doorman
    }

    /// Returns the current doorman, followed by the former ones. Each signs its own CRL.
    pub fn doormen(&self) -> impl Iterator<Item = &Identity> {
        std::iter::once(&self.doorman).chain(&self.former_doormen)
    }

    /// Returns the signer of the network map and the network parameters.
    #[must_use]
    pub fn network_map(&self) -> &Identity {
        &self.network_map
    }

    /// Returns the roots of all signers, starting with that of the current ones.
    #[must_use]
    pub fn trust(&self) -> &TrustStore {
        &self.trust
    }

    /// Parses the CRL of a root or intermediate CA, and adds that CA's certificates.
    ///
    /// # Errors
    /// Returns an error if no CA above the signers signed the CRL, or if it revokes a current
    /// signer, after which nodes would reject the service's signatures.
    pub fn read_crl(&self, der_or_pem: &[u8]) -> Result<Crl, SignersError> {
        let all = self.doormen().chain([&self.network_map]);
        let crl = all
            .map(|signer| signer.path().certificates())
            .flat_map(|path| (1..path.len()).map(|start| path[start..].to_vec()))
            .map(|issuer_path| Crl::new(der_or_pem, issuer_path))
            .find(|result| !matches!(result, Err(CrlError::BadSignature(_))))
            .ok_or(SignersError::ForeignCrl)??;
        let is_revoked = |link: &[Certificate]| {
            link[1].key_hash() == crl.issuer().key_hash() && crl.contains(link[0].serial())
        };
        for signer in [&self.doorman, &self.network_map] {
            if signer.path().certificates().windows(2).any(is_revoked) {
                return Err(SignersError::RevokesCurrent(signer.name().clone()));
            }
        }
        Ok(crl)
    }
}

/// Returns a CSR for each role, with `name` and a common name for that role. Generates and stores
/// new keys, unless they are already pending.
///
/// # Errors
/// Returns an error if a key cannot be generated, used or stored.
pub fn request(
    options: &SignerOptions,
    name: &X500Name,
    now: UnixTime,
) -> Result<Vec<(Role, Csr)>, SignersError> {
    let _lock = lock(&options.directory)?;
    let mut keys = CaKeys::read(options, KEY_STORE)?;
    let existing = entries(&keys)?;
    // Unlike a counter, the time does not repeat an HSM label after an interrupted request.
    let successors = existing.iter().map(|it| it.generation.saturating_add(1));
    let generation = successors.fold(now.0, i64::max);
    let mut requests = Vec::new();
    for (role, requested, common_name) in [
        (Role::Doorman, CertRole::DoormanCa, "Doorman CA"),
        (Role::NetworkMap, CertRole::NetworkMap, "Network Map"),
    ] {
        let name = name.with_common_name(common_name)?;
        let pending = existing.iter().find(|it| it.role == role && it.state == State::Pending);
        let key = match pending {
            Some(pending) if pending.in_hsm || options.hsm.is_none() => keys.key(&pending.id)?,
            _ => {
                // Discard a pending key in the file if an HSM has been configured since.
                if let Some(pending) = pending {
                    keys.remove(&pending.id);
                }
                keys.generate(&format!("{}-{generation}", role.as_str()))?
            }
        };
        requests.push((role, Csr::create(&name, None, requested, &key)?));
    }
    keys.save()?;
    Ok(requests)
}

/// Makes the requested keys current, and forgets the previous network map signer. Repeating an
/// import has no effect.
///
/// `certificates` contains those of both keys and of the CAs above them, in any order. The highest
/// of these CAs becomes the root.
///
/// # Errors
/// Returns an error, and changes nothing, unless [`Signers::load`] would succeed afterwards.
pub fn import(
    options: &SignerOptions,
    certificates: &[Certificate],
    now: UnixTime,
) -> Result<Signers, SignersError> {
    let _lock = lock(&options.directory)?;
    let mut keys = CaKeys::read(options, KEY_STORE)?;
    let existing = entries(&keys)?;
    for role in Role::ALL {
        let mut signers = existing.iter().filter(|signer| signer.role == role);
        let newest = signers.next().ok_or(SignersError::NoCertificate(role))?;
        let key = keys.key(&newest.id)?;
        let mut leaves = certificates.iter().filter(|it| it.public_key() == Some(key.public()));
        let leaf = leaves.next().filter(|leaf| leaves.all(|other| other == *leaf));
        let path = build_path(leaf.ok_or(SignersError::NoCertificate(role))?, certificates)?;
        if path.certificates().len() > MAX_CAS_ABOVE + 1 {
            return Err(SignersError::TooDeep);
        }
        // Members keep the path with which they were certified, so a doorman's path must not change.
        if matches!(&newest.state, State::Current(current) if *current != path) {
            return Err(SignersError::AlreadyCertified);
        }
        keys.set_certificates(&newest.id, &path);
        if role == Role::NetworkMap {
            signers.for_each(|previous| keys.remove(&previous.id));
        }
    }
    let signers = Signers::from_keys(&mut keys, options, now)?;
    keys.save()?;
    Ok(signers)
}

/// Returns `leaf`, followed by its issuers among `candidates`.
fn build_path(
    leaf: &Certificate,
    candidates: &[Certificate],
) -> Result<CertificatePath, CertificateError> {
    let path = std::iter::successors(Some(leaf), |last| {
        candidates.iter().find(|ca| ca.key_hash() != last.key_hash() && last.is_issued_by(ca))
    });
    CertificatePath::new(path.take(MAX_PATH_CERTIFICATES).cloned().collect())
}

/// Describes the doormen and then the network map signers, each newest first. Needs no HSM.
///
/// # Errors
/// Returns an error if the key store cannot be read.
pub fn list(options: &SignerOptions) -> Result<Vec<SignerInfo>, SignersError> {
    Ok(entries(&CaKeys::read(options, KEY_STORE)?)?)
}

/// Removes a former doorman, which then cannot revoke its members any more. Needs no HSM.
///
/// # Errors
/// Returns an error if `id` is not a former doorman, or the key store cannot be updated.
pub fn retire(options: &SignerOptions, id: &str) -> Result<(), SignersError> {
    let _lock = lock(&options.directory)?;
    let mut keys = CaKeys::read(options, KEY_STORE)?;
    let is_former = |it: &SignerInfo| it.id == id && matches!(it.state, State::Former(_));
    if !entries(&keys)?.iter().any(is_former) {
        return Err(SignersError::NotFormer(id.to_owned()));
    }
    keys.remove(id);
    Ok(keys.save()?)
}

fn entries(keys: &CaKeys<'_>) -> Result<Vec<SignerInfo>, CaKeysError> {
    let mut signers = Vec::new();
    for role in Role::ALL {
        let mut aliases = Vec::from_iter(keys.aliases().filter_map(|alias| {
            let generation = alias.strip_prefix(role.as_str())?.strip_prefix('-')?;
            Some((Reverse(generation.parse::<i64>().ok()?), alias))
        }));
        aliases.sort_unstable();
        let mut has_current = false;
        for (Reverse(generation), alias) in aliases {
            let state = match keys.certificates(alias)? {
                None => State::Pending,
                Some(path) if has_current => State::Former(path),
                Some(path) => State::Current(path),
            };
            has_current |= state != State::Pending;
            signers.push(SignerInfo {
                id: alias.to_owned(),
                role,
                state,
                in_hsm: keys.is_in_hsm(alias),
                generation,
            });
        }
    }
    Ok(signers)
}
