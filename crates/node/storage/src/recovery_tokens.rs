//! Keeps a notary's decisions from before its recovery out of the database (decision 0066).
//!
//! Each notary's [`RecoveryToken`] is a setting. See [`UnitOfWork::recovery_tokens`] for its effect.

use quorate_flow::RecoveryToken;
use quorate_identity::X500Name;
use quorate_runtime::Entropy;

use crate::error::Error;
use crate::unit::{CommitError, UnitOfWork, recovery_token_setting};
use crate::{Store, Writer};

impl Store {
    /// Returns the current token of `notary`.
    pub async fn recovery_token(&self, notary: &X500Name) -> Result<RecoveryToken, Error> {
        let value = self.setting(&recovery_token_setting(notary)).await?;
        Ok(RecoveryToken { notary: notary.clone(), value })
    }

    /// Replaces the token of `notary`, and returns the new one. By then, each commit that requires an
    /// earlier token, on any instance, is either visible or can never succeed.
    pub async fn replace_recovery_token<E: From<Error> + From<CommitError>>(
        &self,
        writer: &Writer,
        notary: &X500Name,
    ) -> Result<RecoveryToken, E> {
        let value = Some(format!("{:016x}", u64::from_le_bytes(Entropy::system().bytes())));
        writer.commit(UnitOfWork::setting(recovery_token_setting(notary), value.clone())).await?;
        // A commit checks a token after its fence, and without a lock.
        self.wait_for_commits().await?;
        Ok(RecoveryToken { notary: notary.clone(), value })
    }
}
