//! The offline root CA, which certifies and revokes the keys of [`crate::signers`], and signs key
//! successions.
//!
//! Its whole state is one directory, so it needs neither a database nor a network. All functions
//! block.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::{
    Certificate, CertificateName, CertificatePath, Crl, CrlError, Csr, Identity, IssueError, Party,
    Revocation, SigningError, UnixTime, X500Name,
};
use quorate_ledger::DecodeError;
use quorate_ledger::network::{
    KeySuccessionError, KeySuccessionRequest, KeySuccessions, SignedKeySuccession,
};

use crate::ca_keys::{CaKeys, CaKeysError, SignerOptions, lock};

/// The name of the root's key store.
pub const KEY_STORE: &str = "root.json";

/// The name of the root certificate in PEM, which members need in order to register.
pub const CERTIFICATE_FILE: &str = "network-root.pem";

/// The name of the root's latest CRL, which is also the record of its revocations.
pub const CRL_FILE: &str = "root.crl";

/// The name of the list of all key successions, which the operator publishes.
pub const KEY_SUCCESSIONS_FILE: &str = "key-successions";

/// The reason why an operation of the root CA failed.
#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// The directory already has a root, which is never replaced.
    #[error("{} already has a root CA; create a new root in another directory", .0.display())]
    Exists(PathBuf),
    /// The directory has no root.
    #[error("{} has no root CA; correct --dir, or run `quorate network root create`", .0.display())]
    Missing(PathBuf),
    /// The certificate to revoke has another issuer, or is the root itself.
    #[error(
        "{0} is not a doorman or network map signer of this root; to revoke a member, run \
         `quorate network revoke`"
    )]
    NotIssued(CertificateName),
    /// The previous CRL cannot be continued.
    #[error("{} is not a CRL of this root; restore it from a backup", .0.display())]
    PreviousCrl(PathBuf, #[source] CrlError),
    /// The earlier key successions cannot be continued.
    #[error("{} is damaged; replace it with the file of that name from a node", .0.display())]
    PreviousSuccessions(PathBuf, #[source] DecodeError),
    /// An earlier key succession gives the key to this other party.
    #[error("the key in the request belongs to {0}; reject the request")]
    OtherOwner(Party),
    /// The request cannot follow the earlier key successions.
    #[error(transparent)]
    Succession(#[from] KeySuccessionError),
    /// The HSM has failed to sign a key succession.
    #[error(transparent)]
    Signing(#[from] SigningError),
    /// The root's key or files cannot be accessed.
    #[error(transparent)]
    Keys(#[from] CaKeysError),
    /// The root refused or failed to sign.
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// An open root CA. Other processes cannot open it until it is dropped.
#[derive(Debug)]
pub struct Root {
    identity: Identity,
    directory: PathBuf,
    _lock: File,
}

impl Root {
    /// Generates a key, and writes [`KEY_STORE`] and [`CERTIFICATE_FILE`].
    ///
    /// # Errors
    /// Returns an error if the directory already has a root, or if the key cannot be stored.
    pub fn create(
        options: &SignerOptions,
        name: &X500Name,
        now: UnixTime,
    ) -> Result<Self, RootError> {
        let directory = options.directory.clone();
        let lock = lock(&directory)?;
        if directory.join(KEY_STORE).exists() {
            return Err(RootError::Exists(directory));
        }
        let mut keys = CaKeys::read(options, KEY_STORE)?;
        // The time distinguishes the labels of an old and a new root in the same HSM token.
        let alias = format!("root-{}", now.0);
        let identity = Identity::create_root(name, keys.generate(&alias)?, now)?;
        keys.set_certificates(&alias, identity.path());
        // The key store comes last, so that an interrupted command can be repeated.
        write_public(&directory.join(CERTIFICATE_FILE), &identity.path().to_pem())?;
        keys.save()?;
        Ok(Self { identity, directory, _lock: lock })
    }

    /// Opens a root that [`Root::create`] wrote.
    ///
    /// # Errors
    /// Returns an error if there is none, or if its key cannot be accessed.
    pub fn open(options: &SignerOptions) -> Result<Self, RootError> {
        let missing = || RootError::Missing(options.directory.clone());
        let mut keys = CaKeys::read(options, KEY_STORE)?;
        let alias = keys.aliases().next().ok_or_else(missing)?.to_owned();
        let path = keys.certificates(&alias)?.ok_or_else(missing)?;
        Ok(Self {
            identity: keys.identity(&alias, path)?,
            directory: options.directory.clone(),
            _lock: lock(&options.directory)?,
        })
    }

    /// Returns the self-signed certificate that members trust.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        self.identity.path().leaf()
    }

    /// Certifies a doorman or a network map signer. Keeps a copy as `issued-SERIAL.pem`, so that
    /// the certificate can be revoked even if the service's machine is lost.
    ///
    /// # Errors
    /// Returns an error if the request has another role, or if signing or writing fails.
    pub fn sign(&self, request: &Csr, now: UnixTime) -> Result<CertificatePath, RootError> {
        let name = request.name();
        let key = request.public_key();
        let path = self.identity.certify(request.role(), name, key, now)?;
        let copy = format!("issued-{}.pem", path.leaf().serial());
        write_public(&self.directory.join(copy), &path.to_pem())?;
        Ok(path)
    }

    /// Replaces [`CRL_FILE`] with a CRL that has its previous entries and `certificates`.
    ///
    /// # Errors
    /// Returns an error if this root did not issue a certificate, if the previous CRL is invalid,
    /// or if signing or writing fails.
    pub fn revoke(
        &self,
        certificates: &[Certificate],
        now: UnixTime,
        next_update: UnixTime,
    ) -> Result<Crl, RootError> {
        let previous = self.previous_crl()?;
        let mut revoked = previous.as_ref().map(Crl::revocations).unwrap_or_default();
        for certificate in certificates {
            if certificate.role().is_none() || !certificate.is_issued_by(self.certificate()) {
                return Err(RootError::NotIssued(certificate.subject().clone()));
            }
            let serial = certificate.serial().clone();
            if revoked.iter().all(|entry| entry.serial != serial) {
                revoked.push(Revocation { serial, time: now });
            }
        }
        let number = previous.and_then(|crl| crl.number()).unwrap_or(0).saturating_add(1);
        let crl = Crl::issue(&self.identity, &revoked, number, now, next_update)?;
        write_public(&self.directory.join(CRL_FILE), &crl.to_pem())?;
        Ok(crl)
    }

    /// Adds a key succession for `request` to [`KEY_SUCCESSIONS_FILE`], unless that already has one.
    /// Otherwise, or without a request, signs the last one again, which a new root must do.
    ///
    /// # Errors
    /// Returns an error if the request contradicts an earlier one, or if signing or writing fails.
    pub fn replace_key(
        &self,
        request: Option<KeySuccessionRequest>,
    ) -> Result<KeySuccessions, RootError> {
        let file = self.directory.join(KEY_SUCCESSIONS_FILE);
        let earlier = match fs::read(&file).map(|bytes| KeySuccessions::decode(&bytes)) {
            Ok(Ok(earlier)) => earlier,
            Ok(Err(source)) => return Err(RootError::PreviousSuccessions(file, source)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => KeySuccessions::default(),
            Err(source) => return Err(CaKeysError::Io(file, source).into()),
        };
        let mut all = earlier.as_slice().to_vec();
        let last = match request.filter(|new| all.iter().all(|it| it.content().request() != *new)) {
            Some(request) => {
                let replaced = earlier.replacement_of(&request.party.owning_key, earlier.count());
                if let Some(other) = replaced.filter(|it| it.party != request.party) {
                    return Err(RootError::OtherOwner(other.party.clone()));
                }
                Some(earlier.next(request))
            }
            None => all.pop().map(|last| last.content().clone()),
        };
        all.extend(last.map(|it| SignedKeySuccession::sign(it, &self.identity)).transpose()?);
        let all = KeySuccessions::from_stored(all)?;
        quorate_atomic_file::replace(&file, &all.encode(), 0o644)
            .map_err(|source| CaKeysError::Io(file, source))?;
        Ok(all)
    }

    fn previous_crl(&self) -> Result<Option<Crl>, RootError> {
        let file = self.directory.join(CRL_FILE);
        match fs::read(&file) {
            Ok(text) => Crl::new(&text, vec![self.certificate().clone()])
                .map(Some)
                .map_err(|source| RootError::PreviousCrl(file, source)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(CaKeysError::Io(file, source).into()),
        }
    }
}

/// Durably creates or replaces a certificate, CSR or CRL file that all users may read.
///
/// # Errors
/// Returns an error that names the file.
pub fn write_public(file: &Path, pem: &str) -> Result<(), CaKeysError> {
    quorate_atomic_file::replace(file, pem.as_bytes(), 0o644)
        .map_err(|source| CaKeysError::Io(file.to_owned(), source))
}
