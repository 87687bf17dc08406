//! Identities and authentication: legal names, keys, certificates and TLS configurations.
//!
//! This crate encapsulates cryptography and ASN.1. It has no async runtime, no sockets and no
//! clock. The current time is an argument, or a [`Clock`] where a library needs a callback. Its
//! only I/O is reading and writing keys and certificates ([`key_store`], [`key_file`]).
//!
//! Start with [`X500Name`] and [`Party`], the most widely used types. [`validate_path`]
//! decides whether a name is trusted, and [`NodeKeys`] holds all keys of one node.

pub mod ca;
pub mod certificate;
pub mod crl;
pub mod csr;
mod der;
mod handshake;
pub mod hash;
mod identity;
mod issuing;
pub mod key_file;
pub mod key_store;
pub mod keys;
pub mod link_keys;
pub mod mutual_tls;
pub mod name;
pub mod node_keys;
pub mod obfuscation;
pub mod party;
pub mod password_hash;
pub mod path;
pub mod pem;
pub mod rpc_tls;
mod sealing;
pub mod signing;
pub mod tls;
pub mod trust;
mod validity;
pub mod x509;

pub use ca::{CertificateAuthority, IssueError};
pub use certificate::{
    CertRole, Certificate, CertificateName, CertificatePath, SerialNumber, UnixTime,
};
pub use crl::{Crl, CrlError, Revocation};
pub use csr::{Csr, CsrError};
pub use hash::{HmacKey, SecureHash};
pub use identity::{Identity, KeyMismatch};
pub use key_store::{KeyStore, KeyStoreError};
pub use keys::{KeyPair, PublicKey, Signature, SignatureError, SignatureScheme};
pub use name::{NameError, X500Name};
pub use node_keys::NodeKeys;
pub use party::Party;
pub use path::PathError;
pub use sealing::{SealingKey, SealingKeyError, SealingKeyId};
pub use signing::{RemoteError, RemoteSigner, SigningError, SigningKey};
pub use tls::{
    Clock, PeerError, TlsParty, peer_name, server_name, tls_client_config, tls_server_config,
};
pub use trust::{TrustError, TrustStore, validate_path};
