//! How an application describes a fungible state, so that the node can report balances.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::PublicKey;

/// The quantity of an asset that one state represents. See
/// [`StateType::with_holding`](crate::StateType::with_holding).
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Holding {
    /// The quantity in minor units, such as cents.
    pub quantity: i64,
    /// The number of decimal places between the minor and the major unit, such as 2.
    pub decimals: u8,
    /// The short name of the major unit, such as `USD`.
    pub unit: String,
    /// The key of the node or account that owns the state.
    pub owner: PublicKey,
    /// The key of the party that issued the asset, if it has an issuer.
    pub issuer: Option<PublicKey>,
}

impl Holding {
    /// Formats a quantity of minor units in major units, such as 1050 with 2 decimals as `10.50`.
    pub fn format_quantity(quantity: i128, decimals: u8) -> String {
        let decimals = usize::from(decimals);
        let width = usize::from(quantity < 0) + 1 + decimals;
        let mut amount = format!("{quantity:0width$}");
        if decimals > 0 {
            amount.insert(amount.len() - decimals, '.');
        }
        amount
    }
}
