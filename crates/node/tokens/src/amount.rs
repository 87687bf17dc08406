//! Exact amounts, without floating point, silent rounding or overflow.
//!
//! The ledger counts minor units ([`Amount`]), while users enter major units ([`Decimal`]). The
//! [`Unit`] determines the number of decimal places between the two.

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::{FlowError, Holding};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::unit::Unit;

/// Maximum length of a decimal string, in characters. It is longer than any value that an
/// [`Amount`] can hold.
const MAX_DECIMAL_CHARS: usize = 40;

/// Maximum number of significant digits in a JSON number. An `f64` preserves this many decimal
/// digits exactly.
const MAX_FLOAT_DIGITS: usize = 15;

/// An error from parsing or calculating an amount.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AmountError {
    /// The unit is invalid, for this reason.
    #[error("{0}")]
    Unit(String),
    /// The text is not a positive decimal number.
    #[error("{0:?} is not an amount: write a positive number such as 100.50, without a sign")]
    Decimal(String),
    /// A JSON number has so many digits that floating-point conversion may have changed it.
    #[error(
        "{0} has more digits than a JSON number can represent exactly: write the amount in \
         quotes"
    )]
    Inexact(String),
    /// The amount has more decimal places than its unit allows.
    #[error("invalid amount {decimal} {unit}: {unit} has {digits} decimals")]
    TooManyDecimals {
        /// The amount as it was entered.
        decimal: String,
        /// The unit of the amount.
        unit: String,
        /// The number of decimal places of the unit.
        digits: u8,
    },
    /// The amount in minor units of this unit does not fit in a signed 64-bit integer.
    #[error("the amount in {0} is larger than the ledger can represent")]
    Overflow(String),
    /// The operands of an addition or subtraction have these different units.
    #[error("cannot combine amounts in {0} and {1}")]
    UnitMismatch(String, String),
}

/// The text shows only amounts that the flow was given, so peers may receive it.
impl From<AmountError> for FlowError {
    fn from(error: AmountError) -> Self {
        Self::failed(error.to_string())
    }
}

/// An amount of one unit, in minor units such as pence, cents or yen.
///
/// Zero and negative quantities are allowed, so that a contract can inspect and reject them. The
/// text and JSON form is major units followed by the unit, such as `100.50 GBP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize, JsonSchema)]
#[schemars(with = "String", bound = "", rename = "Amount")]
pub struct Amount<U> {
    /// The number of minor units.
    pub quantity: i64,
    /// The unit of the amount.
    pub unit: U,
}

impl<U: Unit> Amount<U> {
    /// Creates an amount of `quantity` minor units of `unit`.
    pub const fn new(quantity: i64, unit: U) -> Self {
        Self { quantity, unit }
    }

    /// Adds two amounts.
    ///
    /// # Errors
    /// Returns an error if the units differ or the result overflows.
    pub fn checked_add(self, other: Self) -> Result<Self, AmountError> {
        self.combine(other, i64::checked_add)
    }

    /// Subtracts `other` from this amount.
    ///
    /// # Errors
    /// Returns an error if the units differ or the result overflows.
    pub fn checked_sub(self, other: Self) -> Result<Self, AmountError> {
        self.combine(other, i64::checked_sub)
    }

    fn combine(
        self,
        other: Self,
        operation: fn(i64, i64) -> Option<i64>,
    ) -> Result<Self, AmountError> {
        if self.unit != other.unit {
            return Err(AmountError::UnitMismatch(self.unit.to_string(), other.unit.to_string()));
        }
        let quantity = operation(self.quantity, other.quantity);
        let quantity = quantity.ok_or_else(|| AmountError::Overflow(self.unit.to_string()))?;
        Ok(Self::new(quantity, self.unit))
    }
}

impl<U: Unit> fmt::Display for Amount<U> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", Decimal::from(*self), self.unit)
    }
}

impl<U: Unit> FromStr for Amount<U> {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let Some((decimal, unit)) = text.split_once(' ') else {
            return Err(AmountError::Unit(
                "an amount needs a unit, as in \"100.50 GBP\"".to_owned(),
            ));
        };
        let (sign, decimal) = match decimal.strip_prefix('-') {
            Some(rest) => (-1, rest),
            None => (1, decimal),
        };
        let unit = unit.parse::<U>().map_err(|error| AmountError::Unit(error.to_string()))?;
        Ok(Self::new(sign * minor_units(decimal, unit)?, unit))
    }
}

impl<U: Unit> Serialize for Amount<U> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de, U: Unit> Deserialize<'de> for Amount<U> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer).map_err(|error| {
            serde::de::Error::custom(format!("an amount is a text such as \"300 GBP\": {error}"))
        })?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// A positive amount in major units without a unit, as a user enters it, such as `100.50`.
///
/// In JSON it is a number or a string. A floating-point number with more than 15 significant digits
/// is rejected, because it may have been rounded in transit. The node's API rejects one that would be
/// rounded to fewer digits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(extend("type" = ["string", "number"]), example = &"100.50")]
pub struct Decimal(String);

impl Decimal {
    /// Converts the decimal into minor units of `unit`.
    ///
    /// # Errors
    /// Returns an error if the decimal has more decimal places than the unit, or is too large.
    pub fn to_amount<U: Unit>(&self, unit: U) -> Result<Amount<U>, AmountError> {
        Ok(Amount::new(minor_units(&self.0, unit)?, unit))
    }
}

impl FromStr for Decimal {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let invalid = || AmountError::Decimal(text.chars().take(MAX_DECIMAL_CHARS).collect());
        let positive = text.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
        if text.len() > MAX_DECIMAL_CHARS || !positive {
            return Err(invalid());
        }
        split_decimal(text).ok_or_else(invalid)?;
        Ok(Self(text.to_owned()))
    }
}

/// Converts a positive amount into major units and drops the unit.
impl<U: Unit> From<Amount<U>> for Decimal {
    fn from(amount: Amount<U>) -> Self {
        Self(Holding::format_quantity(amount.quantity.into(), amount.unit.decimals()))
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Splits a decimal into its integer and fractional digits. Returns `None` if either part is empty
/// or contains a non-digit.
fn split_decimal(text: &str) -> Option<(&str, &str)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    (digits(whole) && digits(fraction)).then_some((whole, fraction))
}

fn minor_units(decimal: &str, unit: impl Unit) -> Result<i64, AmountError> {
    let (whole, fraction) = split_decimal(decimal)
        .ok_or_else(|| AmountError::Decimal(decimal.chars().take(MAX_DECIMAL_CHARS).collect()))?;
    let fraction = fraction.trim_end_matches('0');
    let digits = unit.decimals();
    if fraction.len() > usize::from(digits) {
        return Err(AmountError::TooManyDecimals {
            decimal: decimal.to_owned(),
            unit: unit.to_string(),
            digits,
        });
    }
    // The string contains only digits, so a parse error means overflow.
    let minor = format!("{whole}{fraction:0<width$}", width = usize::from(digits));
    minor.parse().map_err(|_| AmountError::Overflow(unit.to_string()))
}

impl<'de> Deserialize<'de> for Decimal {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NumberOrText;

        impl serde::de::Visitor<'_> for NumberOrText {
            type Value = Decimal;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a positive number such as 100.50")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Decimal, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<Decimal, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Decimal, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Decimal, E> {
                // This yields the shortest text that round-trips, which is what the client wrote.
                let text = number.to_string();
                let decimal = self.visit_str(&text)?;
                // Zeros before the point count, because rounding may have removed a fraction after them.
                let digits = text.trim_start_matches(['0', '.']).bytes();
                if digits.filter(u8::is_ascii_digit).count() > MAX_FLOAT_DIGITS {
                    return Err(E::custom(AmountError::Inexact(text)));
                }
                Ok(decimal)
            }
        }

        deserializer.deserialize_any(NumberOrText)
    }
}
