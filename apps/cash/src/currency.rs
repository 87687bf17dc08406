//! The unit of cash.

use std::fmt;
use std::io::{Error as IoError, ErrorKind, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_tokens::Unit;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The ISO 4217 currencies that do not have two decimal places, with their number of decimal
/// places.
///
/// States store minor units, so a change to this table would change the value of existing cash.
/// XPF therefore keeps two decimal places, although ISO 4217 gives it none.
const NON_DEFAULT_DIGITS: [(&str, u8); 25] = [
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
const DEFAULT_DIGITS: u8 = 2;

/// Maximum number of characters of an invalid code that an error repeats.
const MAX_SHOWN_CHARS: usize = 40;

/// An amount of one currency.
pub type Amount = quorate_tokens::Amount<Currency>;

/// The text is not three upper-case letters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a currency: write its ISO 4217 code, three letters such as GBP")]
pub struct CurrencyError(String);

/// A currency code of three upper-case letters. Any such code is valid on the ledger, but flows
/// create states only with the codes of ISO 4217 and those in the node's configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", example = &"GBP")]
pub struct Currency([u8; 3]);

impl Unit for Currency {
    /// Unknown currencies have two decimal places.
    fn decimals(self) -> u8 {
        NON_DEFAULT_DIGITS
            .iter()
            .find(|(code, _)| *code == self.as_str())
            .map_or(DEFAULT_DIGITS, |(_, digits)| *digits)
    }
}

impl Currency {
    /// Returns the currency code, such as `GBP`.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("a currency code contains only ASCII letters")
    }

    fn from_bytes(bytes: [u8; 3]) -> Option<Self> {
        bytes.iter().all(u8::is_ascii_uppercase).then_some(Self(bytes))
    }
}

impl FromStr for Currency {
    type Err = CurrencyError;

    fn from_str(text: &str) -> Result<Self, CurrencyError> {
        let bytes = text.as_bytes().try_into().ok();
        bytes
            .and_then(Self::from_bytes)
            .ok_or_else(|| CurrencyError(text.chars().take(MAX_SHOWN_CHARS).collect()))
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

impl Serialize for Currency {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Currency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quorate_tokens::Decimal;

    fn minor(json: &str, currency: &str) -> Result<i64, Box<dyn std::error::Error>> {
        let decimal: Decimal = serde_json::from_str(json)?;
        Ok(decimal.to_amount(currency.parse::<Currency>()?)?.quantity)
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
            ("1000000000000000.01", "GBP", "in quotes"),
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
