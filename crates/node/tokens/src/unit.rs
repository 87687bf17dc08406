//! The units in which fungible tokens are counted.

use std::fmt::{self, Display};
use std::io::{self, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::Value;

const MAX_SYMBOL_BYTES: usize = 24;

/// What a fungible token is a quantity of, such as a currency or a company's shares. Its text form
/// must have no spaces, and differ from that of every other value.
pub trait Unit: Value + Copy + Ord + Display + FromStr<Err: Display> {
    /// Returns the number of decimal places between the minor and the major unit, at most 18. States
    /// store minor units, so it must never change.
    fn decimals(self) -> u8;
}

/// A short code such as a ticker or an ISIN, whose amounts have `DECIMALS` decimal places. It has 1 to
/// 24 upper-case ASCII letters, digits, dots and hyphens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String", rename = "Symbol", example = &"ACME")]
pub struct Symbol<const DECIMALS: u8 = 0>([u8; MAX_SYMBOL_BYTES]);

/// The text is not a [`Symbol`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a symbol must have 1 to {MAX_SYMBOL_BYTES} upper-case letters, digits, dots or hyphens")]
pub struct SymbolError;

impl<const DECIMALS: u8> Unit for Symbol<DECIMALS> {
    fn decimals(self) -> u8 {
        const { assert!(DECIMALS <= 18, "a quantity has at most 18 digits") };
        DECIMALS
    }
}

impl<const DECIMALS: u8> FromStr for Symbol<DECIMALS> {
    type Err = SymbolError;

    fn from_str(text: &str) -> Result<Self, SymbolError> {
        let is_allowed = |byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'-');
        if !(1..=MAX_SYMBOL_BYTES).contains(&text.len()) || !text.bytes().all(is_allowed) {
            return Err(SymbolError);
        }
        let mut padded = [0; MAX_SYMBOL_BYTES];
        padded[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(padded))
    }
}

impl<const DECIMALS: u8> TryFrom<String> for Symbol<DECIMALS> {
    type Error = SymbolError;

    fn try_from(text: String) -> Result<Self, SymbolError> {
        text.parse()
    }
}

impl<const DECIMALS: u8> From<Symbol<DECIMALS>> for String {
    fn from(symbol: Symbol<DECIMALS>) -> Self {
        symbol.0.into_iter().take_while(|byte| *byte != 0).map(char::from).collect()
    }
}

impl<const DECIMALS: u8> Display for Symbol<DECIMALS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}

impl<const DECIMALS: u8> fmt::Debug for Symbol<DECIMALS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl<const DECIMALS: u8> BorshSerialize for Symbol<DECIMALS> {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(&String::from(*self), writer)
    }
}

impl<const DECIMALS: u8> BorshDeserialize for Symbol<DECIMALS> {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        String::deserialize_reader(reader)?.parse().map_err(io::Error::other)
    }
}
