//! X.500 legal names, validated by Corda's rules.
//!
//! A legal name identifies a party in certificates, in the network map and in every message, so two
//! strict rules apply. First, each name has exactly one spelling (attribute order, spaces and
//! Unicode form), so names can be compared as bytes. Second, no value may contain `=`, so a value
//! cannot be mistaken for further attributes or for another party's full name.
//!
//! Start with [`X500Name`]. [`crate::path`] decides whether a certificate may use a name.

#[cfg(not(target_family = "wasm"))]
mod distinguished;
mod text;

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::hash::SecureHash;

/// The maximum length of a legal name's text form, in bytes. Longer input is rejected before it is
/// parsed.
pub const MAX_NAME_BYTES: usize = 1024;

/// The minimum number of letters in an organisation name, which rules out names such as `/` or `X`.
const MIN_ORGANISATION_LETTERS: usize = 2;

/// The maximum number of characters of rejected input that an error message quotes.
const EXCERPT_CHARS: usize = 40;

/// Ends each value in [`NameParts::values`]. No value may contain this character.
const VALUE_END: char = '\n';

/// An attribute of an X.500 legal name. The variants are in the order of the canonical text form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Attribute {
    /// The common name, `CN` (optional).
    CommonName,
    /// The organisation unit, `OU` (optional).
    OrganisationUnit,
    /// The organisation, `O` (required).
    Organisation,
    /// The locality, `L` (required), normally the nearest city.
    Locality,
    /// The state or province, `ST` (optional).
    State,
    /// The country, `C` (required): an ISO 3166-1 alpha-2 code, or `ZZ` for an unspecified country.
    Country,
}

impl Attribute {
    const ALL: [Self; 6] = [
        Self::CommonName,
        Self::OrganisationUnit,
        Self::Organisation,
        Self::Locality,
        Self::State,
        Self::Country,
    ];

    /// Returns the attribute's keyword in the text form, such as `O`.
    #[must_use]
    pub const fn keyword(self) -> &'static str {
        match self {
            Self::CommonName => "CN",
            Self::OrganisationUnit => "OU",
            Self::Organisation => "O",
            Self::Locality => "L",
            Self::State => "ST",
            Self::Country => "C",
        }
    }

    /// Returns the maximum length of the attribute's value, in characters.
    #[must_use]
    pub const fn max_chars(self) -> usize {
        match self {
            Self::Organisation => 128,
            Self::Country => 2,
            Self::CommonName | Self::OrganisationUnit | Self::Locality | Self::State => 64,
        }
    }

    const fn is_required(self) -> bool {
        matches!(self, Self::Organisation | Self::Locality | Self::Country)
    }
}

impl fmt::Display for Attribute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.keyword())
    }
}

/// The reason why a legal name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The text of the X.500 legal name is longer than [`MAX_NAME_BYTES`].
    #[error("the legal name has {length} bytes, which exceeds the limit of {MAX_NAME_BYTES} bytes")]
    TextTooLong {
        /// The length of the rejected legal name's text, in bytes.
        length: usize,
    },
    /// A comma-separated part of the X.500 name is not of the form `keyword=value`.
    #[error(
        "\"{part}\" in the legal name is not of the form attribute=value; write for example \
         \"O=PartyA, L=London, C=GB\", and put a backslash before a comma inside a value"
    )]
    Malformed {
        /// The malformed part of the name, truncated and escaped.
        part: String,
    },
    /// The X.500 name has an attribute other than `CN`, `OU`, `O`, `L`, `ST` and `C`.
    #[error("the legal name has the attribute {keyword}; only CN, OU, O, L, ST and C are allowed")]
    UnknownAttribute {
        /// The keyword or object identifier of the attribute, truncated and escaped.
        keyword: String,
    },
    /// An attribute occurs more than once in the X.500 legal name.
    #[error("the legal name has the attribute {0} more than once; keep only one")]
    DuplicateAttribute(Attribute),
    /// A required attribute (`O`, `L` or `C`) is missing from the X.500 legal name.
    #[error("the legal name lacks the attribute {0}; O, L and C are required")]
    MissingAttribute(Attribute),
    /// An attribute of the X.500 legal name has an empty value.
    #[error("the attribute {0} of the legal name is empty; give it a value or leave it out")]
    Empty(Attribute),
    /// The value of an attribute of the X.500 legal name exceeds its length limit.
    #[error("the attribute {attribute} of the legal name has {length} characters; at most {} \
         are allowed", .attribute.max_chars())]
    TooLong {
        /// The attribute whose value is too long.
        attribute: Attribute,
        /// The length of the X.500 attribute's rejected value, in characters.
        length: usize,
    },
    /// The value of an attribute of the X.500 legal name contains a character that is not allowed.
    #[error(
        "the attribute {attribute} of the legal name contains the character {character:?} \
         (U+{:04X}); use Latin, Chinese, Japanese or Korean letters in their composed form, \
         digits, spaces and simple punctuation",
        u32::from(*.character)
    )]
    ForbiddenCharacter {
        /// The attribute of the X.500 legal name that contains a forbidden character.
        attribute: Attribute,
        /// The first forbidden character in the value.
        character: char,
    },
    /// The value of an X.500 name attribute has leading, trailing or consecutive spaces.
    #[error(
        "the attribute {0} of the legal name has leading, trailing or consecutive spaces; \
         remove them"
    )]
    Spaces(Attribute),
    /// The organisation name has fewer than two letters.
    #[error(
        "the organisation of the legal name must have at least {MIN_ORGANISATION_LETTERS} letters"
    )]
    TooFewLetters,
    /// A value in the text of the X.500 legal name has a misplaced quote or an invalid escape.
    #[error(
        "the attribute {0} of the legal name has a misplaced quote or backslash; quote the whole \
         value, and write \\\" for a quote and \\\\ for a backslash"
    )]
    Quoting(Attribute),
    /// The country is not an ISO 3166-1 alpha-2 code.
    #[error(
        "\"{code}\" in the legal name is not an ISO 3166-1 country code (two capital \
         letters, such as GB)"
    )]
    UnknownCountry {
        /// The invalid country code, truncated and escaped.
        code: String,
    },
    /// The bytes are not a DER-encoded distinguished name with single-valued text attributes.
    #[error("the data is not a DER-encoded distinguished name with one text value per attribute")]
    MalformedDer,
}

/// A legal name: an organisation, a locality and a country, and optionally a common name, an
/// organisation unit and a state.
///
/// Names are printed, compared and hashed in their canonical form:
/// `CN=…, OU=…, O=PartyA, L=Osaka, ST=…, C=JP`. The parser accepts attributes in any
/// order, keywords in any letter case, and spaces around both keywords and values.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
#[schemars(with = "String", rename = "Name")]
pub struct X500Name(Arc<NameParts>);

#[derive(PartialEq, Eq, PartialOrd, Ord, Hash)]
struct NameParts {
    /// The canonical text. It comes first, because it determines the order of names.
    text: String,
    /// The unescaped value of each of [`Attribute::ALL`], which is empty for an absent attribute.
    values: String,
}

impl X500Name {
    /// Creates a legal name from the three required attributes. The values are not trimmed.
    ///
    /// # Errors
    /// Returns an error if a value is invalid for its attribute.
    pub fn new(organisation: &str, locality: &str, country: &str) -> Result<Self, NameError> {
        let mut builder = NameBuilder::default();
        builder.set(Attribute::Organisation, organisation)?;
        builder.set(Attribute::Locality, locality)?;
        builder.set(Attribute::Country, country)?;
        builder.build()
    }

    /// Returns a copy of this name with the common name (`CN`) set to `value`.
    ///
    /// # Errors
    /// Returns an error if the value is invalid.
    pub fn with_common_name(&self, value: &str) -> Result<Self, NameError> {
        self.with(Attribute::CommonName, value)
    }

    /// Returns a copy of this name with the organisation unit (`OU`) set to `value`.
    ///
    /// # Errors
    /// Returns an error if the value is invalid.
    pub fn with_organisation_unit(&self, value: &str) -> Result<Self, NameError> {
        self.with(Attribute::OrganisationUnit, value)
    }

    /// Returns a copy of this name with the state (`ST`) set to `value`.
    ///
    /// # Errors
    /// Returns an error if the value is invalid.
    pub fn with_state(&self, value: &str) -> Result<Self, NameError> {
        self.with(Attribute::State, value)
    }

    /// Returns the common name (`CN`), if present.
    #[must_use]
    pub fn common_name(&self) -> Option<&str> {
        self.get(Attribute::CommonName)
    }

    /// Returns the organisation unit (`OU`), if present.
    #[must_use]
    pub fn organisation_unit(&self) -> Option<&str> {
        self.get(Attribute::OrganisationUnit)
    }

    /// Returns the organisation (`O`).
    #[must_use]
    pub fn organisation(&self) -> &str {
        self.get(Attribute::Organisation).expect("every name has an organisation")
    }

    /// Returns the locality (`L`).
    #[must_use]
    pub fn locality(&self) -> &str {
        self.get(Attribute::Locality).expect("every name has a locality")
    }

    /// Returns the state or province (`ST`), if present.
    #[must_use]
    pub fn state(&self) -> Option<&str> {
        self.get(Attribute::State)
    }

    /// Returns the country code (`C`).
    #[must_use]
    pub fn country(&self) -> &str {
        self.get(Attribute::Country).expect("every name has a country")
    }

    /// Returns the value of an attribute, if the name has it.
    #[must_use]
    pub fn get(&self, attribute: Attribute) -> Option<&str> {
        self.attributes().find_map(|(candidate, value)| (candidate == attribute).then_some(value))
    }

    /// Returns the name's attributes and their values, in canonical order.
    pub fn attributes(&self) -> impl Iterator<Item = (Attribute, &str)> {
        let all = Attribute::ALL.into_iter().zip(self.0.values.split(VALUE_END));
        all.filter(|(_, value)| !value.is_empty())
    }

    /// Returns the name's attributes in encoded order, the reverse of the text order (RFC 1779).
    pub(crate) fn attributes_in_der_order(&self) -> Vec<(Attribute, &str)> {
        let mut attributes: Vec<_> = self.attributes().collect();
        attributes.reverse();
        attributes
    }

    /// Returns the unescaped values of `CN`, `OU`, `O`, `L`, `ST` and `C` as six lines. An absent
    /// attribute has an empty line. This format is part of the WebAssembly ABI.
    #[must_use]
    pub fn value_lines(&self) -> &str {
        &self.0.values
    }

    /// Returns the canonical text of the name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Returns the host name that a client sends as TLS server name indication (SNI) to reach the
    /// party with this name.
    ///
    /// A legal name is not a valid host name, and sending it would reveal the peer to
    /// eavesdroppers. As in Corda, the host name is the first 32 lower-case hexadecimal digits of
    /// the SHA-256 hash of the canonical text, followed by `.corda.net`.
    #[must_use]
    pub fn sni_hash(&self) -> String {
        let hash = SecureHash::sha256(self.as_str().as_bytes());
        format!("{}.corda.net", hex::encode(&hash.as_bytes()[..16]))
    }

    /// Returns whether this name is in the name constraint subtree rooted at `base` (RFC 5280,
    /// 4.2.1.10). This is the case if, in the order of [`X500Name::to_der`], the name starts with
    /// all attributes of `base`.
    #[must_use]
    pub fn is_within(&self, base: &Self) -> bool {
        let prefix = base.attributes_in_der_order();
        self.attributes_in_der_order().starts_with(&prefix)
    }

    /// Lets the node parse a canonical name, which is much faster than parsing it in the sandbox.
    #[cfg(target_family = "wasm")]
    fn parse_on_host(text: &[u8]) -> Option<Self> {
        let (text, values) = quorate_guest::parse_name(text)?;
        let text = text.to_owned();
        Some(Self(Arc::new(NameParts { text, values })))
    }

    fn with(&self, attribute: Attribute, value: &str) -> Result<Self, NameError> {
        let mut builder = NameBuilder::default();
        for (kept, value) in self.attributes().filter(|(kept, _)| *kept != attribute) {
            builder.set(kept, value)?;
        }
        builder.set(attribute, value)?;
        builder.build()
    }
}

/// Collects the attribute values of a legal name. Each value is validated when it is set, and
/// completeness is checked at the end.
#[derive(Default)]
struct NameBuilder<'a>([Option<Cow<'a, str>>; Attribute::ALL.len()]);

impl<'a> NameBuilder<'a> {
    fn set(
        &mut self,
        attribute: Attribute,
        value: impl Into<Cow<'a, str>>,
    ) -> Result<(), NameError> {
        let value = value.into();
        let slot = &mut self.0[attribute as usize];
        if slot.is_some() {
            return Err(NameError::DuplicateAttribute(attribute));
        }
        check_value(attribute, &value)?;
        *slot = Some(value);
        Ok(())
    }

    fn build(self) -> Result<X500Name, NameError> {
        let mut text = String::new();
        let mut values = String::new();
        for (attribute, value) in Attribute::ALL.into_iter().zip(self.0) {
            values.push_str(value.as_deref().unwrap_or_default());
            values.push(VALUE_END);
            let Some(value) = value else {
                if attribute.is_required() {
                    return Err(NameError::MissingAttribute(attribute));
                }
                continue;
            };
            if !text.is_empty() {
                text.push_str(", ");
            }
            text.push_str(attribute.keyword());
            text.push('=');
            text::write_value(&mut text, &value);
        }
        // Long values of three-byte characters can exceed the limit, and such a name could not be
        // parsed again.
        if text.len() > MAX_NAME_BYTES {
            return Err(NameError::TextTooLong { length: text.len() });
        }
        Ok(X500Name(Arc::new(NameParts { text, values })))
    }
}

fn check_value(attribute: Attribute, value: &str) -> Result<(), NameError> {
    if value.is_empty() {
        return Err(NameError::Empty(attribute));
    }
    if attribute == Attribute::Country {
        return match COUNTRIES.binary_search(&value) {
            Ok(_) => Ok(()),
            Err(_) => Err(NameError::UnknownCountry { code: excerpt(value) }),
        };
    }
    let length = value.chars().count();
    if length > attribute.max_chars() {
        return Err(NameError::TooLong { attribute, length });
    }
    let is_forbidden = |&(index, c): &(usize, char)| !is_allowed_char(index, c);
    if let Some((_, character)) = value.chars().enumerate().find(is_forbidden) {
        return Err(NameError::ForbiddenCharacter { attribute, character });
    }
    if value.starts_with(' ') || value.ends_with(' ') || value.contains("  ") {
        return Err(NameError::Spaces(attribute));
    }
    let letters = value.chars().filter(|c| c.is_alphabetic());
    if attribute == Attribute::Organisation && letters.count() < MIN_ORGANISATION_LETTERS {
        return Err(NameError::TooFewLetters);
    }
    Ok(())
}

/// Returns whether a character is allowed at `index` in an attribute's value. The list excludes
/// invisible characters, right-to-left scripts and scripts that resemble Latin. Every allowed
/// character is its own NFKC form, so a name has one spelling without a normalisation table.
fn is_allowed_char(index: usize, character: char) -> bool {
    match character {
        '=' => false,
        // A leading `#` starts a hexadecimal value in RFC 2253.
        '#' => index > 0,
        ' '..='~' => true,
        // Latin-1 and Latin Extended-A, except for symbols and compatibility characters.
        '\u{00d7}' | '\u{00f7}' => false,
        '\u{0132}' | '\u{0133}' | '\u{013f}' | '\u{0140}' | '\u{0149}' | '\u{017f}' => false,
        '\u{00c0}'..='\u{017f}' => true,
        // The schwa, used in Azerbaijani.
        'Ə' | 'ə' => true,
        // Latin Extended-B (Romanian and others): only letters with diacritics, because the rest
        // resemble symbols or other letters.
        'Ơ' | 'ơ' | 'Ư' | 'ư' | 'Ǵ' | 'ǵ' | 'Ȟ' | 'ȟ' => true,
        '\u{01cd}'..='\u{01dc}' | '\u{01de}'..='\u{01e3}' | '\u{01e6}'..='\u{01f0}' => true,
        '\u{01f8}'..='\u{021b}' | '\u{0226}'..='\u{0233}' => true,
        // Latin Extended Additional (Vietnamese, Welsh and others), with the same restriction.
        '\u{1e00}'..='\u{1e99}' | '\u{1ea0}'..='\u{1ef9}' => true,
        // Hiragana, katakana and the ideographic iteration mark.
        '\u{3041}'..='\u{3096}' | '\u{30a1}'..='\u{30fe}' | '\u{3005}' => true,
        // CJK Unified Ideographs and Hangul syllables.
        '\u{4e00}'..='\u{9fff}' | '\u{ac00}'..='\u{d7a3}' => true,
        _ => false,
    }
}

/// Truncates rejected input and escapes its control characters, so that an error message can quote
/// it safely.
fn excerpt(text: &str) -> String {
    let mut truncated: String = text.chars().take(EXCERPT_CHARS).collect();
    if truncated.len() < text.len() {
        truncated.push('…');
    }
    truncated.escape_debug().to_string()
}

impl FromStr for X500Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_NAME_BYTES {
            return Err(NameError::TextTooLong { length: text.len() });
        }
        #[cfg(target_family = "wasm")]
        if let Some(name) = Self::parse_on_host(text.as_bytes()) {
            return Ok(name);
        }
        let mut builder = NameBuilder::default();
        for part in text::split_attributes(text) {
            let (keyword, value) = part
                .split_once('=')
                .ok_or_else(|| NameError::Malformed { part: excerpt(part.trim()) })?;
            let keyword = match keyword.trim() {
                // Java accepts this alias, which Windows tools print.
                "S" | "s" => "ST",
                other => other,
            };
            let attribute = Attribute::ALL
                .into_iter()
                .find(|attribute| attribute.keyword().eq_ignore_ascii_case(keyword))
                .ok_or_else(|| NameError::UnknownAttribute { keyword: excerpt(keyword) })?;
            // Only plain spaces are trimmed, so that a tab or a line break is reported as an error.
            let value = text::read_value(value.trim_matches(' '));
            builder.set(attribute, value.ok_or(NameError::Quoting(attribute))?)?;
        }
        builder.build()
    }
}

impl fmt::Display for X500Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for X500Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl Serialize for X500Name {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for X500Name {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <String as Deserialize>::deserialize(deserializer)?
            .parse()
            .map_err(serde::de::Error::custom)
    }
}

impl BorshSerialize for X500Name {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        BorshSerialize::serialize(self.as_str(), writer)
    }
}

impl BorshDeserialize for X500Name {
    /// Decodes a legal name from borsh. Accepts only its canonical text, because data that is
    /// signed or hashed must have a single encoding.
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let invalid = |error: NameError| io::Error::new(io::ErrorKind::InvalidData, error);
        let length = u32::deserialize_reader(reader)? as usize;
        if length > MAX_NAME_BYTES {
            return Err(invalid(NameError::TextTooLong { length }));
        }
        let mut bytes = vec![0; length];
        reader.read_exact(&mut bytes)?;
        #[cfg(target_family = "wasm")]
        if let Some(name) = Self::parse_on_host(&bytes) {
            return Ok(name);
        }
        let text = String::from_utf8(bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let name: Self = text.parse().map_err(invalid)?;
        if name.as_str() != text {
            let reason = "the legal name is not in its canonical form";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        Ok(name)
    }
}

/// The officially assigned ISO 3166-1 alpha-2 codes, sorted, plus `ZZ`, which Corda also accepts
/// for an unspecified country.
const COUNTRIES: [&str; 250] = [
    "AD", "AE", "AF", "AG", "AI", "AL", "AM", "AO", "AQ", "AR", "AS", "AT", "AU", "AW", "AX", "AZ",
    "BA", "BB", "BD", "BE", "BF", "BG", "BH", "BI", "BJ", "BL", "BM", "BN", "BO", "BQ", "BR", "BS",
    "BT", "BV", "BW", "BY", "BZ", "CA", "CC", "CD", "CF", "CG", "CH", "CI", "CK", "CL", "CM", "CN",
    "CO", "CR", "CU", "CV", "CW", "CX", "CY", "CZ", "DE", "DJ", "DK", "DM", "DO", "DZ", "EC", "EE",
    "EG", "EH", "ER", "ES", "ET", "FI", "FJ", "FK", "FM", "FO", "FR", "GA", "GB", "GD", "GE", "GF",
    "GG", "GH", "GI", "GL", "GM", "GN", "GP", "GQ", "GR", "GS", "GT", "GU", "GW", "GY", "HK", "HM",
    "HN", "HR", "HT", "HU", "ID", "IE", "IL", "IM", "IN", "IO", "IQ", "IR", "IS", "IT", "JE", "JM",
    "JO", "JP", "KE", "KG", "KH", "KI", "KM", "KN", "KP", "KR", "KW", "KY", "KZ", "LA", "LB", "LC",
    "LI", "LK", "LR", "LS", "LT", "LU", "LV", "LY", "MA", "MC", "MD", "ME", "MF", "MG", "MH", "MK",
    "ML", "MM", "MN", "MO", "MP", "MQ", "MR", "MS", "MT", "MU", "MV", "MW", "MX", "MY", "MZ", "NA",
    "NC", "NE", "NF", "NG", "NI", "NL", "NO", "NP", "NR", "NU", "NZ", "OM", "PA", "PE", "PF", "PG",
    "PH", "PK", "PL", "PM", "PN", "PR", "PS", "PT", "PW", "PY", "QA", "RE", "RO", "RS", "RU", "RW",
    "SA", "SB", "SC", "SD", "SE", "SG", "SH", "SI", "SJ", "SK", "SL", "SM", "SN", "SO", "SR", "SS",
    "ST", "SV", "SX", "SY", "SZ", "TC", "TD", "TF", "TG", "TH", "TJ", "TK", "TL", "TM", "TN", "TO",
    "TR", "TT", "TV", "TW", "TZ", "UA", "UG", "UM", "US", "UY", "UZ", "VA", "VC", "VE", "VG", "VI",
    "VN", "VU", "WF", "WS", "YE", "YT", "ZA", "ZM", "ZW", "ZZ",
];
