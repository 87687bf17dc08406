//! The contract of a fungible token, and the rules that other contracts can apply to tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_identity::{Party, PublicKey};
use quorate_ledger::{Contract, ContractViolation, LedgerTransaction, contract_of};

use super::state::{Fungible, FungibleKind, IssueData, RedeemData, Token};
use crate::amount::{Amount, AmountError};
use crate::kind::Names;

type Signers = BTreeSet<PublicKey>;

/// Returns the contract, for [`App::contracts`](quorate_flow::App::contracts).
pub fn contract<K: FungibleKind>() -> Arc<dyn Contract> {
    contract_of::<Fungible<K>>(verify::<K>)
}

/// Applies the rules of [`contract`]. Call it from a contract of the same name that has further rules.
pub fn verify<K: FungibleKind>(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let Names { noun, move_command, .. } = K::NAMES;
    tx.check_state_types::<Fungible<K>>()?;
    let mut commands = Commands::<K>::parse(tx)?;
    let mut has_move = false;
    for (token, group) in Group::by_token::<K>(tx)? {
        match (commands.issues.remove(&token), commands.redemptions.remove(&token)) {
            (Some(signers), None) => group.verify_issue(&token, &signers)?,
            (None, Some((quantity, signers))) => {
                group.verify_redemption(&token, quantity, &signers)?
            }
            (None, None) => {
                group.verify_move(&token, commands.moves.as_ref())?;
                has_move = true;
            }
            (Some(_), Some(_)) => {
                return Err(ContractViolation::new(format!(
                    "{token} must not be issued and redeemed in one transaction"
                )));
            }
        }
    }
    if let Some(token) = commands.issues.keys().chain(commands.redemptions.keys()).next() {
        return Err(ContractViolation::new(format!(
            "a command names {token}, but the transaction has no such {noun}"
        )));
    }
    if !has_move && commands.moves.is_some() {
        let rule = format!("a {move_command} must cover at least one {noun} state");
        return Err(ContractViolation::new(rule));
    }
    Ok(())
}

/// Returns how many minor units of `unit` from any of `issuers` a transaction gives to `owner`, minus
/// those that it takes from it.
///
/// # Errors
/// Returns a violation if a token cannot be decoded.
pub fn net_received<K: FungibleKind>(
    tx: &LedgerTransaction,
    owner: &PublicKey,
    unit: K::Unit,
    issuers: &[&PublicKey],
) -> Result<i128, ContractViolation> {
    // At most 4,096 values of 63 bits each cannot overflow an i128.
    let sum = |states: Vec<Fungible<K>>| -> i128 {
        let owned = states.iter().filter(|it| it.owner == *owner && it.amount.unit == unit);
        let accepted = owned.filter(|it| issuers.contains(&&it.issuer.owning_key));
        accepted.map(|it| i128::from(it.amount.quantity)).sum()
    };
    Ok(sum(tx.outputs_of()?) - sum(tx.inputs_of()?))
}

/// Requires that a transaction gives `owner` at least `amount` of `issuer`'s tokens, beyond those that
/// it takes from it.
///
/// One payment satisfies any number of calls. A contract must therefore add up what its states are due,
/// or allow only one of them in a transaction. A payee that signs must also check that no other contract
/// counts the same payment, for example by allowing no other contract's states.
pub fn require_received<K: FungibleKind>(
    tx: &LedgerTransaction,
    owner: &PublicKey,
    amount: Amount<K::Unit>,
    issuer: &Party,
) -> Result<(), ContractViolation> {
    if net_received::<K>(tx, owner, amount.unit, &[&issuer.owning_key])? >= amount.quantity.into() {
        return Ok(());
    }
    let owner = owner.to_string_short();
    Err(ContractViolation::new(format!("{amount} issued by {issuer} must be paid to {owner}")))
}

/// The commands of a transaction for one kind of token, each with its signers.
struct Commands<K: FungibleKind> {
    issues: BTreeMap<Token<K>, Signers>,
    redemptions: BTreeMap<Token<K>, (i64, Signers)>,
    moves: Option<Signers>,
}

impl<K: FungibleKind> Commands<K> {
    fn parse(tx: &LedgerTransaction) -> Result<Self, ContractViolation> {
        let Names { noun, issue, move_command, redeem, .. } = K::NAMES;
        let mut found = Self { issues: BTreeMap::new(), redemptions: BTreeMap::new(), moves: None };
        for command in K::NAMES.commands(tx) {
            let signers = command.signers.iter().cloned().collect();
            let kind = command.kind.as_str();
            let is_duplicate = if kind == issue {
                let IssueData::V1 { token } = command.read()?;
                found.issues.insert(token, signers).is_some()
            } else if kind == redeem {
                let RedeemData::V1 { token, quantity } = command.read()?;
                found.redemptions.insert(token, (quantity, signers)).is_some()
            } else if kind != move_command {
                return Err(K::NAMES.unknown_command(kind));
            } else if command.data.is_empty() {
                found.moves.replace(signers).is_some()
            } else {
                return Err(ContractViolation::new(format!("a {kind} must have no data")));
            };
            if is_duplicate {
                return Err(ContractViolation::new(format!(
                    "the transaction has a second {kind} for the same {noun}"
                )));
            }
        }
        Ok(found)
    }
}

/// The owners of the inputs of one [`Token`], and its totals in minor units.
#[derive(Default)]
struct Group {
    owners: Signers,
    inputs: i64,
    outputs: i64,
}

impl Group {
    fn by_token<K: FungibleKind>(
        tx: &LedgerTransaction,
    ) -> Result<BTreeMap<Token<K>, Self>, ContractViolation> {
        let mut groups: BTreeMap<Token<K>, Self> = BTreeMap::new();
        for held in tx.inputs_of::<Fungible<K>>()? {
            let group = groups.entry(held.token()).or_default();
            group.inputs = add_state(group.inputs, &held)?;
            group.owners.insert(held.owner);
        }
        for held in tx.outputs_of::<Fungible<K>>()? {
            let group = groups.entry(held.token()).or_default();
            group.outputs = add_state(group.outputs, &held)?;
        }
        Ok(groups)
    }

    fn verify_issue<K: FungibleKind>(
        &self,
        token: &Token<K>,
        signers: &Signers,
    ) -> Result<(), ContractViolation> {
        if self.inputs != 0 {
            return Err(ContractViolation::new(format!(
                "an issue of {token} must not consume any of it"
            )));
        }
        if !signers.contains(&token.issuer.owning_key) {
            return Err(ContractViolation::new(format!(
                "the issuer must sign the issue of {token}"
            )));
        }
        Ok(())
    }

    fn verify_move<K: FungibleKind>(
        &self,
        token: &Token<K>,
        signers: Option<&Signers>,
    ) -> Result<(), ContractViolation> {
        let Names { noun, issue, move_command, redeem, .. } = K::NAMES;
        let Some(signers) = signers else {
            return Err(ContractViolation::new(format!(
                "no command covers {token}: add a {move_command}, {issue} or {redeem}"
            )));
        };
        if self.inputs != self.outputs {
            return Err(ContractViolation::new(format!(
                "a move of {token} must neither create nor destroy {noun}: the inputs total {} \
                 minor units and the outputs {}",
                self.inputs, self.outputs
            )));
        }
        self.verify_owners(token, signers)
    }

    fn verify_redemption<K: FungibleKind>(
        &self,
        token: &Token<K>,
        quantity: i64,
        signers: &Signers,
    ) -> Result<(), ContractViolation> {
        // Both totals are non-negative, so the subtraction cannot overflow.
        if quantity <= 0 || self.inputs - self.outputs != quantity {
            return Err(ContractViolation::new(format!(
                "a redemption of {quantity} minor units of {token} must be positive and equal the \
                 inputs ({}) minus the outputs ({})",
                self.inputs, self.outputs
            )));
        }
        if !signers.contains(&token.issuer.owning_key) {
            return Err(ContractViolation::new(format!(
                "the issuer must sign the redemption of {token}"
            )));
        }
        self.verify_owners(token, signers)
    }

    fn verify_owners<K: FungibleKind>(
        &self,
        token: &Token<K>,
        signers: &Signers,
    ) -> Result<(), ContractViolation> {
        match self.owners.iter().find(|owner| !signers.contains(owner)) {
            None => Ok(()),
            Some(owner) => Err(ContractViolation::new(format!(
                "every owner of consumed {token} must sign, but {} is not a signer",
                owner.to_string_short()
            ))),
        }
    }
}

/// Adds the quantity of a state to a total. The quantity must be positive, so that a negative state
/// cannot offset another state.
fn add_state<K: FungibleKind>(sum: i64, held: &Fungible<K>) -> Result<i64, ContractViolation> {
    let amount = held.amount;
    if amount.quantity <= 0 {
        let noun = K::NAMES.noun;
        return Err(ContractViolation::new(format!(
            "a {noun} state must have a positive amount, but one has {amount}"
        )));
    }
    let overflow = || AmountError::Overflow(amount.unit.to_string()).to_string();
    sum.checked_add(amount.quantity).ok_or_else(|| ContractViolation::new(overflow()))
}
