//! Reduces a selection to coins of one version of the contract, as a transaction requires.
//!
//! An upgrade cannot be undone, and a recipient may not know the new version yet. Coins are
//! therefore upgraded only if no single version covers the amount.

use std::collections::BTreeSet;

use quorate_flow::standard::UpgradeContract;
use quorate_flow::{Context, FlowError};
use quorate_identity::SecureHash;
use quorate_ledger::contract_upgrade;

use super::{CoinFilter, Coins};
use crate::amount::Amount;
use crate::fungible::state::FungibleKind;

impl<K: FungibleKind> Coins<K> {
    /// Replaces the selection, which covers `amount`, with one whose coins all have the same code.
    /// It performs no flow operation if they already do.
    pub(super) async fn unify_codes(
        &mut self,
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
    ) -> Result<(), FlowError> {
        let mut codes = self.codes();
        if codes.len() <= 1 {
            return Ok(());
        }
        let installed = ctx.contract(K::NAMES.contract).await?.code;
        codes.remove(&installed);
        for code in codes.into_iter().chain([installed]) {
            if self.restrict_to(ctx, code, amount, filter).await? {
                return Ok(());
            }
        }
        let old = self.needed(amount).filter(|coin| coin.code != installed);
        let upgrade = UpgradeContract {
            states: Some(old.map(|coin| coin.reference).collect()),
            // The payment joins their backchains anyway.
            states_per_transaction: Some(contract_upgrade::MAX_STATES as u32),
            ..UpgradeContract::all(K::NAMES.contract)
        };
        let noun = K::NAMES.noun;
        ctx.progress(&format!("Upgrading {noun} to the installed contract."));
        let reason = match ctx.sub_flow(upgrade).await {
            Ok(result) => {
                let upgraded = Self::lock_exact(ctx, &self.owner, result.upgraded).await?;
                self.states.extend(upgraded.into_iter().flat_map(|it| it.states));
                if self.restrict_to(ctx, installed, amount, filter).await? {
                    return Ok(());
                }
                let reason = result.failed.into_keys().next();
                reason.unwrap_or_else(|| format!("another flow took the upgraded {noun}"))
            }
            Err(FlowError::Internal(reason)) => reason,
            Err(error) => return Err(error),
        };
        Err(FlowError::internal(format!(
            "cannot select {amount} of {noun}: no single version of the {noun} contract has that much \
             ({reason}); install the latest version, or pay in smaller parts"
        )))
    }

    /// Keeps only the coins with `code`, and locks more of them to cover `amount`. Returns false,
    /// and changes nothing, if the vault has too few.
    async fn restrict_to(
        &mut self,
        ctx: &Context,
        code: SecureHash,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
    ) -> Result<bool, FlowError> {
        let held = self.states.iter().filter(|coin| coin.code == code);
        let held = held.map(|coin| coin.held.amount.quantity);
        let missing = held.fold(amount.quantity, i64::saturating_sub);
        if missing > 0 {
            let filter = CoinFilter { code: Some(code), ..filter };
            let missing = Amount::new(missing, amount.unit);
            let notaries = std::slice::from_ref(&self.notary);
            match Self::try_select(ctx, missing, filter, notaries, false).await? {
                Ok(more) => self.states.extend(more.states),
                Err(_) => return Ok(false),
            }
        }
        self.states.retain(|coin| coin.code == code);
        Ok(true)
    }

    fn codes(&self) -> BTreeSet<SecureHash> {
        self.states.iter().map(|coin| coin.code).collect()
    }
}
