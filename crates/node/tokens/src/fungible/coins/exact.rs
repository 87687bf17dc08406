//! Splits off the exact amount of a payment that goes into an application's transaction.
//!
//! Every output of a transaction inherits the backchain of every input. Change in a transaction with a
//! peer's inputs could therefore become too large to send, and a peer that builds the transaction could
//! also divide it at will. So the change stays behind in a transaction of its owner alone.

use std::collections::BTreeSet;

use quorate_flow::standard::finalise;
use quorate_flow::{Context, FlowError};
use quorate_identity::PublicKey;
use quorate_ledger::{StateRef, TransactionBuilder};

use super::Coins;
use crate::amount::Amount;
use crate::fungible::state::{Fungible, FungibleKind};

/// A state that passes whole to a payee: its reference, and its successor.
pub(in crate::fungible) type Transfer<K> = (StateRef, Fungible<K>);

impl<K: FungibleKind> Coins<K> {
    /// Returns locked coins that can be [assigned](Self::assign) to `payees`, whose quantities add up to
    /// `total`. It finalises a split if necessary. Returns `None` if another flow has locked a new coin first.
    pub(in crate::fungible) async fn split_off(
        mut self,
        ctx: &Context,
        total: Amount<K::Unit>,
        payees: &[(PublicKey, i64)],
    ) -> Result<Option<Self>, FlowError> {
        let needed = self.split(total)?.inputs;
        self.states.retain(|coin| needed.contains(&coin.reference));
        // Two coins for one output would shift the positions on which another payer's check relies.
        // The application signs only with the owner's key, so the coins of other fresh keys must move to it.
        if let Some(transfers) = self.assign(payees).filter(|_| self.signers(&needed).len() == 1) {
            let outputs = transfers.iter().map(|(_, it)| (&it.owner, it.token()));
            if BTreeSet::from_iter(outputs).len() == transfers.len() {
                return Ok(Some(self));
            }
        }
        ctx.progress(&format!("Splitting off {total}."));
        let parts = Vec::from_iter(payees.iter().map(|(_, due)| (self.owner.clone(), *due)));
        let builder = TransactionBuilder::new(self.notary.clone());
        let (builder, _) = self.add_payment(builder, total, &parts)?;
        let split = finalise(ctx, &self.build_and_sign(ctx, builder).await?, &[]).await?;
        // The parts precede the change.
        let mut missing = total.quantity;
        let mut exact = Vec::new();
        for state in split.wire().outputs_with_refs() {
            if missing > 0 {
                missing -= state.read::<Fungible<K>>()?.amount.quantity;
                exact.push(state.reference);
            }
        }
        Self::lock_exact(ctx, &self.owner, exact).await
    }

    /// Gives each payee the next coins, until they add up to its quantity. Returns `None` if a coin would
    /// have to be divided or would be left over.
    pub(in crate::fungible) fn assign(
        &self,
        payees: &[(PublicKey, i64)],
    ) -> Option<Vec<Transfer<K>>> {
        let mut coins = self.states.iter();
        let mut transfers = Vec::new();
        for (payee, quantity) in payees {
            let mut missing = *quantity;
            while missing > 0 {
                let coin = coins.next()?;
                let quantity = coin.held.amount.quantity;
                missing = missing.checked_sub(quantity).filter(|left| *left >= 0)?;
                transfers.push((coin.reference, coin.held.token().held_by(payee, quantity)));
            }
        }
        coins.next().is_none().then_some(transfers)
    }

    /// Adds the result of [`Self::assign`] to a transaction, with inputs and outputs in the same order.
    pub(in crate::fungible) fn add_transfers(
        &self,
        builder: TransactionBuilder,
        transfers: Vec<Transfer<K>>,
    ) -> TransactionBuilder {
        let (inputs, outputs): (Vec<_>, Vec<_>) = transfers.into_iter().unzip();
        self.add_states(builder, &inputs, outputs).merge_command(self.move_command(&inputs))
    }
}
