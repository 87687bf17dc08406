//! Converts a key store [`Entry`] from and to PKCS#12 and PEM, the formats of other tools.
//!
//! [`read`] checks that the private key matches a certificate. It does not decide whether that
//! certificate is trusted or has the right role, which a node validates at startup.

#![cfg(not(target_family = "wasm"))]

use std::cmp::Reverse;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use aws_lc_rs::encoding::AsDer as _;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, ECDSA_P521_SHA512_ASN1_SIGNING,
    EcdsaKeyPair, RsaKeyPair,
};
use p12_keystore::error::Error as Pkcs12Error;
use p12_keystore::{KeyStoreEntry, Pkcs12Archive, Pkcs12Limits, PrivateKey, PrivateKeyChain};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls_pki_types::PrivateKeyDer;
use x509_parser::prelude::{FromDer as _, X509Certificate};
use zeroize::Zeroizing;

use crate::certificate::{MAX_CERTIFICATE_BYTES, MAX_PATH_CERTIFICATES};
use crate::key_store::{Entry, MAX_KEY_STORE_BYTES};
use crate::pem;

/// The maximum number of certificates in the files from which one entry is read.
const MAX_CERTIFICATES: usize = 64;
/// The maximum sum of the key derivation iterations in a PKCS#12 file. `p12-keystore` also limits
/// each derivation to one million.
const MAX_PKCS12_ITERATIONS: u64 = 3_000_000;
/// The first byte of a PKCS#12 file.
const DER_SEQUENCE: u8 = 0x30;

/// The reason why a PKCS#12 or PEM file cannot be read or encoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// The error concerns one of the input files.
    #[error("cannot read {}", .0.display())]
    File(PathBuf, #[source] Box<KeyFileError>),
    /// The operating system cannot read the file.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input exceeds a size limit.
    #[error(
        "the input exceeds {MAX_KEY_STORE_BYTES} bytes, {MAX_CERTIFICATES} certificates or a chain \
         length of {MAX_PATH_CERTIFICATES}; supply only one key and its certificate chain"
    )]
    TooLarge,
    /// The file has another format, such as JKS.
    #[error(
        "the file is neither PEM nor PKCS#12; convert a JKS file with `keytool -importkeystore \
         -deststoretype PKCS12`"
    )]
    UnknownFormat,
    /// The integrity check of a PKCS#12 file failed.
    #[error("the PKCS#12 password is wrong or missing, or the file is corrupt")]
    WrongPassword,
    /// Decrypting a PKCS#12 file would need too much time or memory.
    #[error(
        "the PKCS#12 key derivation is invalid, uses scrypt or has too many iterations; export \
         the file again with PBKDF2 and at most 1000000 iterations"
    )]
    TooExpensive,
    /// PKCS#12 content cannot be decoded or encoded.
    #[error("the PKCS#12 content is malformed or unsupported; use PEM instead")]
    Pkcs12(#[source] Box<Pkcs12Error>),
    /// A PEM file is truncated or damaged.
    #[error(transparent)]
    MalformedPem(#[from] pem::MalformedBlock),
    /// A PEM private key is protected by a password.
    #[error("encrypted PEM keys are not supported; convert the key with `openssl pkcs12 -export`")]
    EncryptedPem,
    /// The private key cannot be parsed or has an unsupported algorithm.
    #[error(
        "the private key is malformed or unsupported; use RSA with 2048 to 8192 bits, P-256, \
         P-384, P-521 or Ed25519"
    )]
    UnsupportedKey,
    /// The input has several private keys, or none with the requested alias.
    #[error(
        "the input does not identify exactly one entry (its aliases are {0:?}); supply a single \
         private key, or select an entry with `quorate keys import --source-alias`"
    )]
    Ambiguous(Vec<String>),
    /// The input has no certificate, or one that cannot be parsed.
    #[error("a certificate is missing or malformed; supply the X.509 certificate chain")]
    Certificate,
    /// No certificate has the public key of the private key.
    #[error("the private key does not match the certificate; supply the certificate of this key")]
    Mismatch,
}

impl From<Pkcs12Error> for KeyFileError {
    fn from(error: Pkcs12Error) -> Self {
        match error {
            Pkcs12Error::MacError(_) => Self::WrongPassword,
            Pkcs12Error::InvalidParameters => Self::TooExpensive,
            other => Self::Pkcs12(Box::new(other)),
        }
    }
}

/// Reads one entry from the combined content of PKCS#12 and PEM files.
///
/// `password` and `alias` apply to PKCS#12. With a private key, the entry gets the key's newest
/// certificate followed by its issuers. Without one, it gets the certificates in their original
/// order.
///
/// # Errors
/// Returns an error if a file cannot be decoded within the limits, or if the files do not contain
/// exactly one consistent entry.
pub fn read(files: &[PathBuf], password: &str, alias: Option<&str>) -> Result<Entry, KeyFileError> {
    let mut content = Content::default();
    for file in files {
        let added = content.add_file(file, password);
        added.map_err(|source| KeyFileError::File(file.clone(), Box::new(source)))?;
    }
    content.select(alias)
}

/// Reads a private key, which needs no certificate, from a PKCS#12 or PEM file. Returns it in
/// PKCS#8 format, or `None` if the file has no private key.
///
/// # Errors
/// Returns an error if the file cannot be decoded within the limits, or if `alias` does not select
/// exactly one key.
pub fn read_private_key(
    file: &Path,
    password: &str,
    alias: Option<&str>,
) -> Result<Option<Zeroizing<Vec<u8>>>, KeyFileError> {
    let mut content = Content::default();
    content.add_file(file, password)?;
    let mut keys = content.keys;
    let names = keys.iter().filter_map(|(name, _)| name.clone()).collect();
    keys.retain(|(name, _)| alias.is_none() || name.as_deref() == alias);
    if keys.len() > 1 || alias.is_some() && keys.is_empty() {
        return Err(KeyFileError::Ambiguous(names));
    }
    Ok(keys.pop().map(|(_, key)| key))
}

/// Private keys (PKCS#8) and certificates (DER), each with its PKCS#12 alias.
#[derive(Default)]
struct Content {
    keys: Vec<(Option<String>, Zeroizing<Vec<u8>>)>,
    certificates: Vec<(Option<String>, Vec<u8>)>,
}

impl Content {
    fn add_file(&mut self, file: &Path, password: &str) -> Result<(), KeyFileError> {
        let mut bytes = Zeroizing::new(Vec::new());
        File::open(file)?.take(MAX_KEY_STORE_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_KEY_STORE_BYTES {
            Err(KeyFileError::TooLarge)
        } else if pem::first(&bytes).is_some() {
            self.add_pem(&bytes)
        } else if bytes.first() == Some(&DER_SEQUENCE) {
            self.add_pkcs12(&bytes, password)
        } else {
            Err(KeyFileError::UnknownFormat)
        }
    }

    fn add_pem(&mut self, text: &[u8]) -> Result<(), KeyFileError> {
        pem::check(text)?;
        for block in pem::all(text) {
            if block.encrypted || block.label == "ENCRYPTED PRIVATE KEY" {
                return Err(KeyFileError::EncryptedPem);
            } else if block.label == "CERTIFICATE" {
                self.certificates.push((None, block.bytes));
            } else if block.label.ends_with("PRIVATE KEY") {
                let key = to_pkcs8(&block.label, &Zeroizing::new(block.bytes));
                self.keys.push((None, key.ok_or(KeyFileError::UnsupportedKey)?));
            }
        }
        Ok(())
    }

    fn add_pkcs12(&mut self, bytes: &[u8], password: &str) -> Result<(), KeyFileError> {
        let limits =
            Pkcs12Limits::default().max_kdf_cost(MAX_PKCS12_ITERATIONS).allow_scrypt(false);
        let archive = Pkcs12Archive::from_pkcs12_with_limits(bytes, password, &limits)?;
        for bag in archive.keys {
            let key = Zeroizing::new(bag.key.as_der().to_vec());
            self.keys.push((bag.friendly_name, key));
        }
        for bag in archive.certs {
            let der = bag.cert.as_der().to_vec();
            self.certificates.push((bag.friendly_name, der));
        }
        Ok(())
    }

    fn select(mut self, alias: Option<&str>) -> Result<Entry, KeyFileError> {
        if self.certificates.len() > MAX_CERTIFICATES {
            return Err(KeyFileError::TooLarge);
        }
        let names = self.keys.iter().map(|(name, _)| name);
        let names = names.chain(self.certificates.iter().map(|(name, _)| name));
        let names = names.flatten().cloned().collect();
        let is_selected = |name: &Option<String>| alias.is_none() || name.as_deref() == alias;
        self.keys.retain(|(name, _)| is_selected(name));
        if self.keys.is_empty() {
            self.certificates.retain(|(name, _)| is_selected(name));
        }
        if self.keys.len() > 1 || alias.is_some() && self.certificates.is_empty() {
            return Err(KeyFileError::Ambiguous(names));
        }
        let certificates = self.certificates.into_iter().map(|(_, der)| der).collect();
        assemble(self.keys.pop().map(|(_, key)| key), certificates)
    }
}

/// Converts the content of a PEM block in PKCS#1, SEC1 or PKCS#8 format.
fn to_pkcs8(label: &str, der: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let curves = [
        &ECDSA_P256_SHA256_ASN1_SIGNING,
        &ECDSA_P384_SHA384_ASN1_SIGNING,
        &ECDSA_P521_SHA512_ASN1_SIGNING,
    ];
    let pkcs8 = match label {
        "RSA PRIVATE KEY" => {
            let key = RsaKeyPair::from_der(der).ok()?;
            key.as_der().ok()?.as_ref().to_vec()
        }
        "EC PRIVATE KEY" => {
            let parse = |curve| EcdsaKeyPair::from_private_key_der(curve, der).ok();
            let key = curves.into_iter().find_map(parse)?;
            key.to_pkcs8v1().ok()?.as_ref().to_vec()
        }
        _ => der.to_vec(),
    };
    Some(Zeroizing::new(pkcs8))
}

/// Builds an entry from a PKCS#8 key and DER certificates, which are ordered as for [`read`].
///
/// # Errors
/// Returns an error if the key or a certificate is malformed, or no certificate matches the key.
pub fn assemble(
    private_key: Option<Zeroizing<Vec<u8>>>,
    certificates: Vec<Vec<u8>>,
) -> Result<Entry, KeyFileError> {
    let public = private_key.as_ref().map(|key| public_key_of(key));
    Ok(Entry { certificates: order(public.transpose()?.as_deref(), &certificates)?, private_key })
}

/// Returns `existing` with other certificates for the same key, which may be in an HSM. Only a
/// trusted certificate, which has neither a private key nor issuers, can change its key.
///
/// # Errors
/// As for [`assemble`].
pub fn with_certificates(
    existing: &Entry,
    certificates: Vec<Vec<u8>>,
) -> Result<Entry, KeyFileError> {
    match (&existing.private_key, existing.certificates.as_slice()) {
        (None, [leaf, _, ..]) => Ok(Entry {
            certificates: order(Some(parse(leaf)?.public_key().raw), &certificates)?,
            private_key: None,
        }),
        (key, _) => assemble(key.clone(), certificates),
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, KeyFileError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) if der.len() <= MAX_CERTIFICATE_BYTES => Ok(certificate),
        _ => Err(KeyFileError::Certificate),
    }
}

/// Returns the `SubjectPublicKeyInfo` of a private key.
fn public_key_of(pkcs8: &[u8]) -> Result<Vec<u8>, KeyFileError> {
    let key = any_supported_type(&PrivateKeyDer::Pkcs8(pkcs8.into()))
        .map_err(|_| KeyFileError::UnsupportedKey)?;
    let public = key.public_key().ok_or(KeyFileError::UnsupportedKey)?;
    Ok(public.to_vec())
}

/// Checks the certificates, and returns the chain of `public`, or else all of them.
fn order(public: Option<&[u8]>, certificates: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, KeyFileError> {
    let parsed = certificates.iter().map(|der| parse(der));
    let mut parsed = parsed.collect::<Result<Vec<_>, _>>()?;
    if parsed.is_empty() {
        return Err(KeyFileError::Certificate);
    }
    // After a renewal, a key has several certificates. Prefer the one that was issued last.
    parsed.sort_by_key(|c| Reverse((c.validity().not_before, c.validity().not_after)));
    let ordered = match public {
        Some(public) => chain_of(public, &parsed)?,
        None => certificates.to_vec(),
    };
    if ordered.len() > MAX_PATH_CERTIFICATES {
        return Err(KeyFileError::TooLarge);
    }
    Ok(ordered)
}

/// Returns the first certificate of a public key, followed by its issuers.
fn chain_of(
    public: &[u8],
    certificates: &[X509Certificate<'_>],
) -> Result<Vec<Vec<u8>>, KeyFileError> {
    let leaf = certificates.iter().find(|c| c.public_key().raw == public);
    let mut next = Some(leaf.ok_or(KeyFileError::Mismatch)?);
    let mut unused = Vec::from_iter(certificates);
    let mut chain = Vec::new();
    while let Some(current) = next {
        chain.push(current.as_raw().to_vec());
        unused.retain(|c| c.public_key().raw != current.public_key().raw);
        // A node's CA, identity and TLS certificates have the same subject, so the signature
        // decides. The name is the fallback for signature algorithms that cannot be verified here.
        let mut named = unused
            .iter()
            .copied()
            .filter(|c| c.subject().to_string() == current.issuer().to_string());
        let fallback = named.clone().find(|c| c.subject() != current.subject());
        next = named.find(|c| current.verify_signature(Some(c.public_key())).is_ok()).or(fallback);
    }
    Ok(chain)
}

/// Encodes the certificates of an entry, followed by its unencrypted private key.
#[must_use]
pub fn to_pem(entry: &Entry) -> Zeroizing<String> {
    let blocks = entry.certificates.iter().map(|der| pem::encode("CERTIFICATE", der));
    let mut text = Zeroizing::new(String::from_iter(blocks));
    if let Some(key) = &entry.private_key {
        text.push_str(&Zeroizing::new(pem::encode("PRIVATE KEY", key)));
    }
    text
}

/// Encodes an entry with the defaults of Java's `keytool`: AES-256, HMAC-SHA-256 and 10,000
/// iterations. Without a private key, each certificate becomes a trusted certificate.
///
/// # Errors
/// Returns an error if the entry is malformed, or PKCS#12 cannot represent the alias or password.
pub fn to_pkcs12(entry: &Entry, alias: &str, password: &str) -> Result<Vec<u8>, KeyFileError> {
    let certificates =
        entry.certificates.iter().map(|der| p12_keystore::Certificate::from_der(der));
    let certificates = certificates.collect::<Result<Vec<_>, _>>()?;
    let mut store = p12_keystore::KeyStore::new();
    if let Some(key) = &entry.private_key {
        let chain = PrivateKeyChain::new(alias, PrivateKey::from_der(key)?, certificates);
        store.add_entry(alias, KeyStoreEntry::PrivateKeyChain(chain));
    } else {
        for (index, certificate) in certificates.into_iter().enumerate() {
            let name = match index {
                0 => alias.to_owned(),
                _ => format!("{alias}-{index}"),
            };
            store.add_entry(&name, KeyStoreEntry::Certificate(certificate));
        }
    }
    Ok(store.writer(password).write()?)
}
