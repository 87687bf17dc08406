//! Argon2 password hashes in the PHC string format, such as `$argon2id$v=19$m=19456,t=2,p=1$…$…`.
//!
//! Hashing and verification block for tens of milliseconds, or a few hundred at the highest cost.
//! The caller limits their concurrency.

#![cfg(not(target_family = "wasm"))]

use std::fmt;

use argon2::{Algorithm, Argon2, Params, PasswordHasher as _, PasswordVerifier as _, Version};

/// The highest accepted product of memory, in KiB, and iterations, which determines how long a
/// verification takes. A client without credentials can cause verifications, and the first logins of
/// all users wait for them. The limit admits 64 MiB with four iterations, which is PHP's default.
const MAX_COST: u64 = 64 * 1024 * 4;
const MAX_LANES: u32 = 16;

/// The memory, and its product with the iterations, in the cheapest setting that OWASP recommends.
const MIN_MEMORY_KIB: u32 = 7 * 1024;
const MIN_COST: u64 = MIN_MEMORY_KIB as u64 * 5;

/// The reason why a password hash is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PasswordHashError {
    /// The text is not a complete Argon2 hash.
    #[error("is not a complete Argon2 hash in the PHC string format")]
    Malformed,
    /// Verification would need too much memory or time.
    #[error(
        "exceeds the cost limits: m times t must be at most {MAX_COST}, and p must be at most {MAX_LANES}"
    )]
    TooExpensive,
}

/// A salted password hash of limited cost. `Display` writes the PHC string, and `Debug` hides it.
#[derive(Clone)]
pub struct PasswordHash(argon2::PasswordHash);

impl PasswordHash {
    /// The start of every Argon2 PHC string.
    pub const PREFIX: &str = "$argon2";

    /// Hashes a password with argon2id, a random salt and the cost that OWASP recommends. Returns
    /// `None` if the password is longer than Argon2 allows or the random generator fails.
    #[must_use]
    pub fn generate(password: &str) -> Option<Self> {
        Argon2::default().hash_password(password.as_bytes()).ok().map(Self)
    }

    /// Parses a PHC string.
    ///
    /// # Errors
    /// Returns an error if the hash is malformed or too expensive to verify.
    pub fn parse(text: &str) -> Result<Self, PasswordHashError> {
        let hash = argon2::PasswordHash::new(text).map_err(|_| PasswordHashError::Malformed)?;
        let params = Params::try_from(&hash).map_err(|_| PasswordHashError::Malformed)?;
        if hash.hash.is_none()
            || Algorithm::try_from(hash.algorithm.as_str()).is_err()
            || hash.version.is_some_and(|version| Version::try_from(version).is_err())
        {
            return Err(PasswordHashError::Malformed);
        }
        if cost(&params) > MAX_COST || params.p_cost() > MAX_LANES {
            return Err(PasswordHashError::TooExpensive);
        }
        Ok(Self(hash))
    }

    /// Returns whether guesses cost less than OWASP recommends.
    #[must_use]
    pub fn is_cheap(&self) -> bool {
        let is_costly =
            |params: Params| params.m_cost() >= MIN_MEMORY_KIB && cost(&params) >= MIN_COST;
        !Params::try_from(&self.0).is_ok_and(is_costly)
    }

    /// Returns whether this is a hash of `password`.
    #[must_use]
    pub fn verify(&self, password: &str) -> bool {
        Argon2::default().verify_password(password.as_bytes(), &self.0).is_ok()
    }
}

fn cost(params: &Params) -> u64 {
    u64::from(params.m_cost()) * u64::from(params.t_cost())
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordHash").finish_non_exhaustive()
    }
}
