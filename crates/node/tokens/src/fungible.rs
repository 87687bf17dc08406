//! Fungible tokens: quantities of a unit, which can be split and merged.
//!
//! A token is a claim against its issuer. Tokens with the same unit, issuer and issuance reference are
//! interchangeable, and form one [`Token`]. The contract verifies each of those separately, and each
//! must be covered by exactly one command:
//!
//! | Command | Inputs and outputs | Required signers |
//! |---|---|---|
//! | Issue | no inputs, at least one output | the issuer |
//! | Move | inputs = outputs | the owners of the inputs |
//! | Redeem | inputs − outputs = the redeemed quantity | the owners of the inputs and the issuer |
//!
//! An issue and a redemption name their [`Token`]. A single move covers all others.
//!
//! To pay in an application's own transaction, start with [`Payment`]. Its contract can then call
//! [`require_received`].

mod balance;
mod coins;
mod contract;
mod flows;
mod payment;
mod state;

pub use balance::{UnitBalance, balances};
pub use contract::{contract, net_received, require_received, verify};
pub use flows::{
    Balance, Issue, Move, ReceiveMove, ReceiveUnderFreshKey, Redeem, Spent, issue, redeem,
    register_flows,
};
pub use payment::{Paid, Payment, SentPayment, add_redemption, check_issuers, check_recovered};
pub use state::{
    AMOUNT, Fungible, FungibleKind, ISSUER_KEY, IssuanceReference, IssueData, MAX_REFERENCE_BYTES,
    OWNER_KEY, RedeemData, ReferenceError, Token, move_command, state_type,
};
