//! How an application describes a fungible state, so that the node can report balances.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::PublicKey;

/// The quantity of an asset that one state represents. See
/// [`App::read_holding`](crate::App::read_holding).
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Holding {
    /// The quantity in minor units, such as cents.
    pub quantity: i64,
    /// The number of decimal places between the minor and the major unit, such as 2.
    pub decimals: u8,
    /// The short name of the major unit, such as `USD`.
    pub unit: String,
    /// The key of the party that owns the state.
    pub owner: PublicKey,
    /// The key of the party that issued the asset, if it has an issuer.
    pub issuer: Option<PublicKey>,
}
