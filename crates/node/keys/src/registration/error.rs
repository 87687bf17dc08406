//! The errors of a registration.

use std::path::PathBuf;

use quorate_identity::certificate::CertificateError;
use quorate_identity::keys::KeyError;
use quorate_identity::{KeyMismatch, KeyStoreError, PathError, RemoteError, X500Name};

use crate::NodeKeysError;

/// The reason why a registration cannot continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistrationError {
    /// The certificates directory or its keys cannot be used.
    #[error(transparent)]
    Keys(#[from] NodeKeysError),
    /// A key store cannot be read or written.
    #[error(transparent)]
    KeyStore(Box<KeyStoreError>),
    /// The HSM did not generate or find a key.
    #[error("cannot use a key in the HSM")]
    Hsm(#[from] RemoteError),
    /// A stored or imported private key cannot be parsed.
    #[error("a private key is not a valid Ed25519 or P-256 key")]
    Key(#[from] KeyError),
    /// A stored or imported certificate cannot be parsed.
    #[error("cannot read the certificates of a key")]
    Certificate(#[from] Box<CertificateError>),
    /// The key with this alias is in a file although an HSM is configured, or the reverse.
    #[error(
        "the key \"{0}\" is not where cryptoServiceName expects it; keys cannot move between \
         files and an HSM, so use the setting with which the key was generated"
    )]
    KeyLocation(&'static str),
    /// Another process holds the registration lock.
    #[error(
        "another registration, renewal or replacement is running for this node; wait for it, or stop it"
    )]
    Running,
    /// A registration in another mode has left this pending key store.
    #[error(
        "another kind of registration is unfinished; repeat that command with its original \
         options, or delete {} to abandon it and its new keys", .0.display()
    )]
    Unfinished(PathBuf),
    /// The operator has not confirmed the key in this pending key store of a replacement.
    #[error(
        "{} has a new node CA key, which a thief may have planted; pass the --resume option that \
         your own first run printed, or delete the file to start again", .0.display()
    )]
    UnconfirmedKey(PathBuf),
    /// There is no pending key store.
    #[error("no replacement of keys is unfinished; to start one, leave out --resume")]
    NothingToResume,
    /// A new node has no root with which to validate the reply.
    #[error("a new node needs the network's root certificate; pass it with -t FILE")]
    NoRoot,
    /// The mode needs an existing legal identity.
    #[error(
        "the node has no legal identity key; restore nodekeystore.json from a backup. A new node \
         needs an empty certificates directory, and no option that renews or replaces keys"
    )]
    NoIdentity,
    /// The trust store in this directory has none of the given roots.
    #[error(
        "{} already has keys, and its trust store does not contain this root. If the network is \
         changing its root, run `quorate keys trust`, then `quorate keys renew --node-ca`. \
         To join another network, use a new base directory", .0.display()
    )]
    OtherNetwork(PathBuf),
    /// The existing keys belong to another node or notary.
    #[error("the existing keys belong to {found}, not to {configured}; correct node.conf")]
    OtherName {
        /// The name in the stored certificate.
        found: X500Name,
        /// The name in `node.conf`.
        configured: X500Name,
    },
    /// A notary key was given to a node without a notary service.
    #[error("--notary-key requires notary.serviceLegalName in node.conf")]
    NotANotary,
    /// The given notary key would replace the existing one.
    #[error("the node already has a different notary key, which cannot change; check --notary-key")]
    OtherNotaryKey,
    /// This configuration key still selects the HSM key that is to be replaced.
    #[error(
        "a key in an HSM is never overwritten; set enterpriseConfiguration.{0} to an unused alias \
         for the new key"
    )]
    SameHsmKey(&'static str),
    /// The HSM lacks the identity key that is to be replaced, or its deposit secret.
    #[error(
        "the HSM lacks the old identity key or its deposit secret, without which the node would lose \
         its accounts and fresh keys; restore both, and delete them only after this command"
    )]
    OldSecretMissing,
    /// A reply has the wrong role or root, or violates another rule.
    #[error("the certificate chain is invalid; check the root certificate with the operator")]
    InvalidPath(#[from] Box<PathError>),
    /// A reply certifies another name.
    #[error("the certificate is for {found}, but {expected} was requested")]
    WrongName {
        /// The name in the reply.
        found: X500Name,
        /// The name in the CSR.
        expected: X500Name,
    },
    /// A reply certifies another key.
    #[error("the certificate is for another key; use the reply to this directory's latest CSR")]
    WrongKey(#[from] Box<KeyMismatch>),
    /// The request for this name has no reply yet.
    #[error("the certificate of {0} is still missing; supply it with --certificates")]
    Outstanding(X500Name),
    /// Another command has written the node key store.
    #[error("nodekeystore.json has changed during the registration; run the command again")]
    Changed,
}

impl From<KeyStoreError> for RegistrationError {
    fn from(error: KeyStoreError) -> Self {
        Self::KeyStore(Box::new(error))
    }
}
