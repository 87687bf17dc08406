//! Identities and authentication: legal names, keys, certificates and TLS configurations.
//!
//! This crate encapsulates cryptography and ASN.1. It has no async runtime, no sockets and no
//! clock. The current time is an argument, or a [`Clock`] where a library needs a callback. Its
//! only I/O is reading and writing keys and certificates ([`key_store`], [`key_file`]).
//!
//! Start with [`X500Name`] and [`Party`], the most widely used types. [`validate_path`]
//! decides whether a name is trusted, and [`NodeKeys`] holds all keys of one node.
//!
//! A WebAssembly application gets only hashes, public keys, signatures, names and parties. Their
//! cryptography then runs in the node, through `quorate-guest`.
//!
//! Cryptography belongs here, with four exceptions. `fabric` computes Fabric's hashes,
//! `orderer-admin` generates and inspects certificates, `runtime` draws random numbers, and
//! `node-api` verifies OIDC tokens.

#![warn(missing_docs)]

mod account;
pub mod ca;
pub mod certificate;
pub mod crl;
pub mod csr;
mod deposit_key;
mod der;
mod fresh_keys;
mod handshake;
pub mod hash;
mod identity;
mod issuing;
pub mod key_file;
mod key_handle;
pub mod key_store;
pub mod keys;
pub mod link_keys;
pub mod mutual_tls;
pub mod name;
pub mod node_keys;
pub mod obfuscation;
pub mod party;
#[cfg(not(target_family = "wasm"))]
mod party_name;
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

pub use account::AccountId;
pub use hash::SecureHash;
pub use keys::{PublicKey, Signature, SignatureError, SignatureScheme};
pub use name::{NameError, X500Name};
pub use party::Party;
#[cfg(not(target_family = "wasm"))]
pub use {
    ca::{CertificateAuthority, IssueError},
    certificate::{
        CertRole, Certificate, CertificateName, CertificatePath, SerialNumber, UnixTime,
    },
    crl::{Crl, CrlError, Revocation},
    csr::{Csr, CsrError},
    deposit_key::DepositKey,
    fresh_keys::{FreshKeys, LinkSecret},
    hash::HmacKey,
    identity::{Identity, KeyMismatch},
    key_store::{KeyStore, KeyStoreError},
    keys::KeyPair,
    node_keys::NodeKeys,
    party_name::{PartyName, ResolveError},
    path::PathError,
    sealing::{SealingKey, SealingKeyError, SealingKeyId},
    signing::{RemoteError, RemoteSigner, SigningError, SigningKey},
    tls::{
        Clock, PeerError, TlsParty, peer_name, server_name, tls_client_config, tls_server_config,
    },
    trust::{CrlPolicy, TrustError, TrustStore, validate_path},
};
