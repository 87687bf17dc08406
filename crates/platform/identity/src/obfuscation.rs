//! Obfuscates secrets in configuration files.
//!
//! As with Corda's configuration obfuscator, the operator marks a secret inside a string as
//! `<encrypt{secret}>`. [`ObfuscationKey::obfuscate`] replaces each marker with
//! `<{nonce:ciphertext}>`, and [`ObfuscationKey::reveal`] recovers the secret, given the same seed
//! and passphrase. This keeps passwords out of backups and listings. It does not protect against an
//! attacker who can also read the node's passphrase.

#![cfg(not(target_family = "wasm"))]

use argon2::Params;
use aws_lc_rs::aead::{Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

use crate::hash::SecureHash;
use crate::key_store::derive_key;

/// The marker that starts a plain-text secret that is to be encrypted in a configuration file.
pub const SECRET_MARKER: &str = "<encrypt{";
const OBFUSCATED_START: &str = "<{";
const MARKER_END: &str = "}>";

/// The maximum length of a secret, in bytes.
pub const MAX_SECRET_BYTES: usize = 16 * 1024;

// The same argon2id cost as for key stores: under 100 ms per derivation, but expensive to
// brute-force.
const KDF_MEMORY_KIB: u32 = 12 * 1024;
const KDF_ITERATIONS: u32 = 3;

/// A fixed label mixed into the key's salt and the encryption of obfuscated configuration values,
/// so that they cannot be confused with data encrypted for another purpose.
const PURPOSE: &[u8] = b"quorate configuration obfuscation 1";

/// The reason why a value cannot be obfuscated or revealed. The error messages never contain the
/// secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ObfuscationError {
    /// An `<encrypt{...}>` marker in the configuration file is not closed on the same line.
    #[error("line {line}: `{SECRET_MARKER}` has no closing `{MARKER_END}` on the same line")]
    Unterminated {
        /// The line of the configuration file that has the `<encrypt{...}>` marker, starting at 1.
        line: usize,
    },
    /// A secret to be encrypted in the configuration file is longer than [`MAX_SECRET_BYTES`].
    #[error("line {line}: the secret is longer than {MAX_SECRET_BYTES} bytes")]
    TooLong {
        /// The line of the configuration file that has the `<encrypt{...}>` marker, starting at 1.
        line: usize,
    },
    /// An obfuscated configuration value does not have the form `<{nonce:ciphertext}>`.
    #[error("the obfuscated value `<{{…}}>` is malformed; obfuscate the value again")]
    Malformed,
    /// An obfuscated configuration value cannot be decrypted, because the seed or the passphrase is
    /// wrong or the value is corrupt.
    #[error(
        "cannot decrypt the obfuscated value: the seed or passphrase is wrong, or the value \
         is corrupt"
    )]
    WrongKey,
}

/// The encryption key for obfuscated configuration values, derived from a seed and a passphrase.
pub struct ObfuscationKey(RandomizedNonceKey);

impl std::fmt::Debug for ObfuscationKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ObfuscationKey")
    }
}

impl ObfuscationKey {
    /// Derives the key for obfuscated configuration values from `passphrase`, salted using `seed`.
    #[must_use]
    pub fn derive(seed: &str, passphrase: &str) -> Self {
        let salt = SecureHash::sha256_parts(&[PURPOSE, seed.as_bytes()]);
        let params = Params::new(KDF_MEMORY_KIB, KDF_ITERATIONS, 1, None)
            .expect("the argon2 parameters are valid constants");
        let key = derive_key(params, passphrase, salt.as_bytes());
        Self(key.expect("the salt and key lengths are valid for argon2 and AES-256"))
    }

    /// Encrypts every secret marked as `<encrypt{secret}>` in the text of a configuration file.
    /// Returns the new text and the number of secrets. All other text, including comments and
    /// layout, is unchanged.
    ///
    /// # Errors
    /// Returns an error if a marker is not closed or a secret is too long.
    pub fn obfuscate(&self, text: &str) -> Result<(String, usize), ObfuscationError> {
        let mut out = String::with_capacity(text.len());
        let mut count = 0;
        for (index, line) in text.split_inclusive('\n').enumerate() {
            let number = index + 1;
            let mut rest = line;
            while let Some((before, marked)) = rest.split_once(SECRET_MARKER) {
                let (secret, after) = marked
                    .split_once(MARKER_END)
                    .ok_or(ObfuscationError::Unterminated { line: number })?;
                if secret.len() > MAX_SECRET_BYTES {
                    return Err(ObfuscationError::TooLong { line: number });
                }
                out.push_str(before);
                out.push_str(&self.encrypt(secret));
                count += 1;
                rest = after;
            }
            out.push_str(rest);
        }
        Ok((out, count))
    }

    fn encrypt(&self, secret: &str) -> String {
        let mut bytes = Zeroizing::new(secret.as_bytes().to_vec());
        let nonce = self
            .0
            .seal_in_place_append_tag(Aad::from(PURPOSE), &mut *bytes)
            .expect("AES-GCM encryption of a short input does not fail");
        format!(
            "{OBFUSCATED_START}{}:{}{MARKER_END}",
            BASE64.encode(nonce.as_ref()),
            BASE64.encode(&*bytes)
        )
    }

    /// Returns a configuration string with all obfuscated secrets in it decrypted.
    ///
    /// # Errors
    /// Returns an error if an obfuscated secret is malformed or cannot be decrypted with this key.
    pub fn reveal(&self, value: &str) -> Result<Zeroizing<String>, ObfuscationError> {
        let mut out = Zeroizing::new(String::new());
        let mut rest = value;
        while let Some((before, marked)) = rest.split_once(OBFUSCATED_START) {
            let (obfuscated, after) =
                marked.split_once(MARKER_END).ok_or(ObfuscationError::Malformed)?;
            out.push_str(before);
            out.push_str(&self.decrypt(obfuscated)?);
            rest = after;
        }
        out.push_str(rest);
        Ok(out)
    }

    fn decrypt(&self, obfuscated: &str) -> Result<Zeroizing<String>, ObfuscationError> {
        let malformed = |_| ObfuscationError::Malformed;
        let (nonce, sealed) = obfuscated.split_once(':').ok_or(ObfuscationError::Malformed)?;
        let nonce = BASE64.decode(nonce).map_err(malformed)?;
        let nonce: [u8; NONCE_LEN] = nonce.try_into().map_err(|_| ObfuscationError::Malformed)?;
        let mut sealed = Zeroizing::new(BASE64.decode(sealed).map_err(malformed)?);
        let opened = self
            .0
            .open_in_place(Nonce::from(&nonce), Aad::from(PURPOSE), &mut sealed)
            .map_err(|_| ObfuscationError::WrongKey)?;
        let text = std::str::from_utf8(opened).map_err(|_| ObfuscationError::WrongKey)?;
        Ok(Zeroizing::new(text.to_owned()))
    }
}

/// Returns whether a configuration string contains an encrypted secret, `<{nonce:ciphertext}>`.
#[must_use]
pub fn is_obfuscated(value: &str) -> bool {
    value.split_once(OBFUSCATED_START).is_some_and(|(_, rest)| rest.contains(MARKER_END))
}

/// Returns whether a configuration string contains a still unencrypted `<encrypt{secret}>` marker.
#[must_use]
pub fn is_marked(value: &str) -> bool {
    value.contains(SECRET_MARKER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_secrets_round_trip() {
        let key = ObfuscationKey::derive("seed", "passphrase");
        let text =
            "// a comment\na = \"x;<encrypt{p{a}s$s}>\" # <{\nb = \"<encrypt{}>-<encrypt{ü}>\"";
        let (obfuscated, count) = key.obfuscate(text).expect("the markers are well formed");
        assert_eq!(count, 3);
        assert!(!obfuscated.contains("p{a}s$s") && !is_marked(&obfuscated), "{obfuscated}");
        assert!(obfuscated.starts_with("// a comment\na = \"x;<{"), "{obfuscated}");
        let lines: Vec<_> = obfuscated.lines().collect();
        let value = |line: usize| lines[line].split('"').nth(1).unwrap();
        assert_eq!(key.reveal(value(1)).unwrap().as_str(), "x;p{a}s$s");
        assert_eq!(key.reveal(value(2)).unwrap().as_str(), "-ü");

        // The same secret encrypts differently each time, and a different passphrase or seed cannot
        // decrypt it.
        assert_ne!(key.obfuscate(text).unwrap().0, obfuscated);
        for other in [("seed", "Passphrase"), ("Seed", "passphrase")] {
            let other = ObfuscationKey::derive(other.0, other.1);
            assert_eq!(other.reveal(value(1)), Err(ObfuscationError::WrongKey));
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let key = ObfuscationKey::derive("", "");
        assert_eq!(
            key.obfuscate("a = 1\nb = \"<encrypt{x}\"\n}>"),
            Err(ObfuscationError::Unterminated { line: 2 })
        );
        for malformed in ["<{}>", "<{a:b}>", "<{AAAA:AAAA}>", "<{x}>", "<{:}>"] {
            let revealed = key.reveal(malformed);
            assert_eq!(revealed, Err(ObfuscationError::Malformed), "{malformed}");
        }
        let empty_ciphertext = format!("<{{{}:}}>", BASE64.encode([0; NONCE_LEN]));
        let revealed = key.reveal(&empty_ciphertext);
        assert_eq!(revealed, Err(ObfuscationError::WrongKey));
    }
}
