//! Exact monetary amounts, without floating point, silent rounding or overflow.
//!
//! The ledger counts minor units ([`Amount`]), while users enter major units ([`Decimal`]). The
//! [`Currency`] determines the number of decimal places between the two.

use std::fmt;
use std::io::{Error as IoError, ErrorKind, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The ISO 4217 currencies that do not have two decimal places, with their number of decimal
/// places.
///
/// States store minor units, so a change to this table would change the value of existing cash.
/// XPF therefore keeps two decimal places, although ISO 4217 gives it none.
const NON_DEFAULT_DIGITS: [(&str, u32); 25] = [
    ("BHD", 3),
    ("BIF", 0),
    ("CLF", 4),
    ("CLP", 0),
    ("DJF", 0),
    ("GNF", 0),
    ("IQD", 3),
    ("ISK", 0),
    ("JOD", 3),
    ("JPY", 0),
    ("KMF", 0),
    ("KRW", 0),
    ("KWD", 3),
    ("LYD", 3),
    ("OMR", 3),
    ("PYG", 0),
    ("RWF", 0),
    ("TND", 3),
    ("UGX", 0),
    ("UYI", 0),
    ("UYW", 4),
    ("VND", 0),
    ("VUV", 0),
    ("XAF", 0),
    ("XOF", 0),
];

/// The number of decimal places of a currency that is not listed in [`NON_DEFAULT_DIGITS`].
const DEFAULT_DIGITS: u32 = 2;

/// Maximum length of a decimal string, in characters. It is longer than any value that an
/// [`Amount`] can hold.
const MAX_DECIMAL_CHARS: usize = 40;

/// Maximum number of significant digits in a JSON number. An `f64` preserves this many decimal
/// digits exactly.
const MAX_FLOAT_DIGITS: usize = 15;

/// An error from parsing or calculating a monetary amount.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AmountError {
    /// The currency code is not three upper-case letters.
    #[error("{0:?} is not a currency: write its ISO 4217 code, three letters such as GBP")]
    Currency(String),
    /// The text is not a positive decimal number.
    #[error("{0:?} is not an amount: write a positive number such as 100.50, without a sign")]
    Decimal(String),
    /// A JSON number has so many digits that floating-point conversion may have changed it.
    #[error(
        "{0} has more digits than a JSON number can represent exactly: write the amount in \
         quotes"
    )]
    Inexact(String),
    /// The amount has more decimal places than its currency allows.
    #[error("invalid amount {decimal} {currency}: {currency} has {digits} decimals")]
    TooManyDecimals {
        /// The amount as it was entered.
        decimal: String,
        /// The currency of the amount.
        currency: Currency,
        /// The number of decimal places of the currency.
        digits: u32,
    },
    /// The amount in minor units does not fit in a signed 64-bit integer.
    #[error("the amount in {0} is larger than the ledger can represent")]
    Overflow(Currency),
    /// The operands of an addition or subtraction have different currencies.
    #[error("cannot combine amounts in {left} and {right}")]
    CurrencyMismatch {
        /// The currency of the left operand.
        left: Currency,
        /// The currency of the right operand.
        right: Currency,
    },
}

/// A currency code of three upper-case letters. Any such code is valid on the ledger, but flows
/// create states only with the codes of ISO 4217 and those in the node's configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", example = &"GBP")]
pub struct Currency([u8; 3]);

impl Currency {
    /// Returns the number of decimal places of the currency. Unknown currencies have two.
    pub fn digits(self) -> u32 {
        NON_DEFAULT_DIGITS
            .iter()
            .find(|(code, _)| *code == self.as_str())
            .map_or(DEFAULT_DIGITS, |(_, digits)| *digits)
    }

    /// Formats a number of minor units as major units, such as `100.50`.
    pub(crate) fn major_units(self, quantity: i128) -> String {
        let digits = self.digits() as usize;
        let unit = 10_u128.pow(self.digits());
        let minor = quantity.unsigned_abs();
        let sign = if quantity < 0 { "-" } else { "" };
        match digits {
            0 => format!("{sign}{minor}"),
            _ => format!("{sign}{}.{:0digits$}", minor / unit, minor % unit),
        }
    }

    /// Returns the currency code, such as `GBP`.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("a currency code contains only ASCII letters")
    }

    fn from_bytes(bytes: [u8; 3]) -> Option<Self> {
        bytes.iter().all(u8::is_ascii_uppercase).then_some(Self(bytes))
    }
}

impl FromStr for Currency {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let bytes = text.as_bytes().try_into().ok();
        bytes
            .and_then(Self::from_bytes)
            .ok_or_else(|| AmountError::Currency(text.chars().take(MAX_DECIMAL_CHARS).collect()))
    }
}

impl fmt::Display for Currency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Currency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl BorshSerialize for Currency {
    fn serialize<W: Write>(&self, writer: &mut W) -> std::io::Result<()> {
        writer.write_all(&self.0)
    }
}

impl BorshDeserialize for Currency {
    fn deserialize_reader<R: Read>(reader: &mut R) -> std::io::Result<Self> {
        let bytes = <[u8; 3]>::deserialize_reader(reader)?;
        Self::from_bytes(bytes)
            .ok_or_else(|| IoError::new(ErrorKind::InvalidData, "not a currency code"))
    }
}

/// An amount of one currency, in minor units such as pence, cents or yen.
///
/// Zero and negative quantities are allowed, so that a contract can inspect and reject them. The
/// text and JSON form is major units followed by the currency code, such as `100.50 GBP`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Amount {
    /// The number of minor units.
    pub quantity: i64,
    /// The currency of the amount.
    pub currency: Currency,
}

impl Amount {
    /// Creates an amount of `quantity` minor units of `currency`.
    pub const fn new(quantity: i64, currency: Currency) -> Self {
        Self { quantity, currency }
    }

    /// Adds two amounts.
    ///
    /// # Errors
    /// Returns an error if the currencies differ or the result overflows.
    pub fn checked_add(self, other: Self) -> Result<Self, AmountError> {
        self.combine(other, i64::checked_add)
    }

    /// Subtracts `other` from this amount.
    ///
    /// # Errors
    /// Returns an error if the currencies differ or the result overflows.
    pub fn checked_sub(self, other: Self) -> Result<Self, AmountError> {
        self.combine(other, i64::checked_sub)
    }

    fn combine(
        self,
        other: Self,
        operation: fn(i64, i64) -> Option<i64>,
    ) -> Result<Self, AmountError> {
        if self.currency != other.currency {
            return Err(AmountError::CurrencyMismatch {
                left: self.currency,
                right: other.currency,
            });
        }
        let quantity = operation(self.quantity, other.quantity);
        let quantity = quantity.ok_or(AmountError::Overflow(self.currency))?;
        Ok(Self::new(quantity, self.currency))
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.currency.major_units(self.quantity.into());
        write!(f, "{number} {}", self.currency)
    }
}

impl FromStr for Amount {
    type Err = AmountError;

    fn from_str(text: &str) -> Result<Self, AmountError> {
        let (decimal, currency) = text
            .split_once(' ')
            .ok_or_else(|| AmountError::Decimal(text.chars().take(MAX_DECIMAL_CHARS).collect()))?;
        let (sign, decimal) = match decimal.strip_prefix('-') {
            Some(rest) => (-1, rest),
            None => (1, decimal),
        };
        let quantity = minor_units(decimal, currency.parse()?)?;
        Ok(Self::new(sign * quantity, currency.parse()?))
    }
}

/// A positive amount in major units without a currency, as a user enters it, such as `100.50`.
///
/// In JSON it is a number or a string. A floating-point number with more than 15 significant digits
/// is rejected, because it may have been rounded in transit.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(extend("type" = ["string", "number"]), example = &"100.50")]
pub struct Decimal(String);

impl Decimal {
    /// Converts the decimal into minor units of `currency`.
    ///
    /// # Errors
    /// Returns an error if the decimal has more decimal places than the currency, or is too large.
    pub fn to_amount(&self, currency: Currency) -> Result<Amount, AmountError> {
        Ok(Amount::new(minor_units(&self.0, currency)?, currency))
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

/// Converts a positive amount into major units and drops the currency.
impl From<Amount> for Decimal {
    fn from(amount: Amount) -> Self {
        let text = amount.to_string();
        Self(text.split(' ').next().unwrap_or_default().to_owned())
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

fn minor_units(decimal: &str, currency: Currency) -> Result<i64, AmountError> {
    let (whole, fraction) = split_decimal(decimal)
        .ok_or_else(|| AmountError::Decimal(decimal.chars().take(MAX_DECIMAL_CHARS).collect()))?;
    let fraction = fraction.trim_end_matches('0');
    let digits = currency.digits();
    if fraction.len() > digits as usize {
        return Err(AmountError::TooManyDecimals { decimal: decimal.to_owned(), currency, digits });
    }
    // The string contains only digits, so a parse error means overflow.
    let minor = format!("{whole}{fraction:0<width$}", width = digits as usize);
    minor.parse().map_err(|_| AmountError::Overflow(currency))
}

macro_rules! serde_as_text {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
    )*};
}

serde_as_text!(Amount, Currency, Decimal);

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl<'de> Deserialize<'de> for Currency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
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
                let digits = text.trim_matches(|c: char| c == '0' || c == '.').bytes();
                if digits.filter(u8::is_ascii_digit).count() > MAX_FLOAT_DIGITS {
                    return Err(E::custom(AmountError::Inexact(text)));
                }
                self.visit_str(&text)
            }
        }

        deserializer.deserialize_any(NumberOrText)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn minor(json: &str, currency: &str) -> Result<i64, Box<dyn std::error::Error>> {
        let decimal: Decimal = serde_json::from_str(json)?;
        Ok(decimal.to_amount(currency.parse()?)?.quantity)
    }

    #[test]
    fn amounts_parse_exactly_or_are_rejected() {
        let valid = [
            ("100.50", "GBP", 10_050),
            ("100.5", "GBP", 10_050),
            ("\"100.50\"", "GBP", 10_050),
            ("\"0.01\"", "GBP", 1),
            ("100", "GBP", 10_000),
            ("1.10", "GBP", 110),
            ("8.20", "GBP", 820),
            ("100", "JPY", 100),
            ("100.0", "JPY", 100),
            ("1.234", "KWD", 1_234),
            ("7", "XYZ", 700),
            ("7", "XPF", 700),
            ("\"007\"", "GBP", 700),
            ("9007199254740993", "JPY", 9_007_199_254_740_993),
            ("\"92233720368547758.07\"", "GBP", i64::MAX),
        ];
        for (json, currency, expected) in valid {
            let quantity = minor(json, currency).unwrap();
            assert_eq!(quantity, expected, "{json} {currency}");
        }
        let invalid = [
            ("0", "GBP", "positive"),
            ("0.00", "GBP", "positive"),
            ("-1", "GBP", "without a sign"),
            ("-1.5", "GBP", "without a sign"),
            ("\"\"", "GBP", "positive"),
            ("\".5\"", "GBP", "positive"),
            ("\"5.\"", "GBP", "positive"),
            ("\"1e3\"", "GBP", "positive"),
            ("\"1,000\"", "GBP", "positive"),
            ("\"+1\"", "GBP", "positive"),
            ("\"١\"", "GBP", "positive"),
            ("true", "GBP", "positive number"),
            ("100.505", "GBP", "GBP has 2 decimals"),
            ("1.5", "JPY", "JPY has 0 decimals"),
            ("1234567890123.4567", "CLF", "in quotes"),
            ("\"92233720368547758.08\"", "GBP", "larger than"),
            ("1e300", "GBP", "positive"),
            ("1", "gbp", "three letters"),
            ("1", "GB", "three letters"),
            ("1", "POUNDS", "three letters"),
            ("1", "£££", "three letters"),
        ];
        for (json, currency, reason) in invalid {
            let error = minor(json, currency).expect_err(json).to_string();
            assert!(error.contains(reason), "{json} {currency}: {error}");
        }
    }

    #[test]
    fn amounts_display_currency_decimals() {
        for (quantity, currency, text) in [
            (10_050, "GBP", "100.50 GBP"),
            (5, "GBP", "0.05 GBP"),
            (-5, "GBP", "-0.05 GBP"),
            (1_500, "JPY", "1500 JPY"),
            (1_500, "KWD", "1.500 KWD"),
        ] {
            let amount = Amount::new(quantity, currency.parse().unwrap());
            assert_eq!(amount.to_string(), text);
            assert_eq!(text.parse(), Ok(amount));
        }
    }

    #[test]
    fn arithmetic_rejects_overflow_and_mixed_currencies() {
        let gbp = |quantity| Amount::new(quantity, "GBP".parse().unwrap());
        let usd = Amount::new(1, "USD".parse().unwrap());
        assert_eq!(gbp(1).checked_add(gbp(2)), Ok(gbp(3)));
        assert!(gbp(i64::MAX).checked_add(gbp(1)).is_err());
        assert!(gbp(i64::MIN).checked_sub(gbp(1)).is_err());
        assert!(gbp(1).checked_add(usd).is_err());
    }

    proptest! {
        #[test]
        fn amount_text_round_trips(
            quantity in (i64::MIN + 1)..=i64::MAX,
            code in "GBP|JPY|KWD|CLF|XYZ",
        ) {
            let amount = Amount::new(quantity, code.parse().unwrap());
            prop_assert_eq!(amount.to_string().parse(), Ok(amount));
        }

        #[test]
        fn parsing_never_panics(text in ".{0,60}") {
            let _ = text.parse::<Amount>();
            let _ = text.parse::<Decimal>();
            let _ = text.parse::<Currency>();
            let _ = serde_json::from_str::<Decimal>(&text);
        }
    }
}
