//! Parses X.509 certificates into the fields that Fabric's rules need.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use time::{Date, Month, PrimitiveDateTime, Time};

use super::MAX_DER_BYTES;
use super::X509Error::{self, Malformed};
use super::algorithm::SignatureAlgorithm;
use super::extensions::{Extensions, GeneralName, KeyUsage};
use super::key::PublicKey;
use super::name::{name_text, read_name};
use super::reader::{Element, Reader, SEQUENCE, explicit, implicit};
use crate::hash::SecureHash;
use crate::validity::{UnixTime, Validity};
use crate::{der, pem};

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// An X.509 certificate, parsed into the fields that MSP validation needs. Cheap to clone. Two
/// certificates are equal if their DER encodings are equal.
#[derive(Clone)]
pub struct Certificate(Arc<CertificateFields>);

struct CertificateFields {
    der: Vec<u8>,
    /// The byte range of the signed part (`tbsCertificate`) within `der`.
    signed: Range<usize>,
    algorithm: Range<usize>,
    signature: Vec<u8>,
    signature_algorithm: SignatureAlgorithm,
    version: u8,
    serial: Vec<u8>,
    issuer: Range<usize>,
    subject: Range<usize>,
    subject_text: String,
    common_name: String,
    units: Vec<String>,
    validity: Validity,
    public_key: PublicKey,
    extensions: Extensions,
}

impl Certificate {
    /// Parses the first block of a PEM text as a certificate, regardless of the block's label.
    ///
    /// # Errors
    /// Returns an error if there is no PEM block, or if the block is not a certificate.
    pub fn from_pem(text: &[u8]) -> Result<Self, X509Error> {
        let (block, _) = pem::first(text).ok_or(X509Error::NoPem)?;
        Self::from_der(&block.bytes)
    }

    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// Returns an error if the input is not exactly one certificate in strict DER.
    pub fn from_der(der: &[u8]) -> Result<Self, X509Error> {
        if der.len() > MAX_DER_BYTES {
            return Err(Malformed("certificate"));
        }
        let mut outer = Reader::new(der);
        let certificate_content = outer.expect(SEQUENCE).ok_or(Malformed("certificate"))?;
        if !outer.is_empty() {
            return Err(X509Error::TrailingData);
        }
        let mut parts = Reader::new(certificate_content);
        let (Some(signed), Some(algorithm), Some(signature)) = (
            parts.expect_element(SEQUENCE),
            parts.expect_element(SEQUENCE),
            parts.byte_aligned_bit_string(),
        ) else {
            return Err(Malformed("certificate"));
        };
        if !parts.is_empty() {
            return Err(Malformed("certificate"));
        }
        let range = |part: &[u8]| {
            let start = part.as_ptr() as usize - der.as_ptr() as usize;
            start..start + part.len()
        };

        let mut fields = Reader::new(signed.content);
        let version = read_version(&mut fields).ok_or(Malformed("version"))?;
        let serial = fields.integer().ok_or(Malformed("serial number"))?;
        let inner_algorithm =
            fields.expect_element(SEQUENCE).ok_or(Malformed("signature algorithm identifier"))?;
        // The outer algorithm identifier is not signed. If it could differ, one certificate would
        // have many encodings.
        if inner_algorithm.raw != algorithm.raw {
            return Err(Malformed(
                "certificate: inner and outer signature algorithm identifiers don't match",
            ));
        }
        let signature_algorithm = SignatureAlgorithm::read(algorithm.content)
            .ok_or(Malformed("signature algorithm identifier"))?;
        let issuer = fields.expect_element(SEQUENCE).ok_or(Malformed("issuer"))?;
        let validity =
            fields.expect(SEQUENCE).and_then(read_validity).ok_or(Malformed("validity"))?;
        let subject = fields.expect_element(SEQUENCE).ok_or(Malformed("subject"))?;
        let subject_names = read_name(subject.content).ok_or(Malformed("subject: RDNSequence"))?;
        read_name(issuer.content).ok_or(Malformed("issuer: RDNSequence"))?;
        let key = fields.expect_element(SEQUENCE).ok_or(Malformed("public key"))?;
        let public_key = PublicKey::from_spki_der(key.raw)?;
        let mut extensions = Extensions::default();
        if version > 1 {
            for tag in [implicit(1), implicit(2)] {
                fields.optional(tag).ok_or(Malformed("unique identifier"))?;
            }
        }
        if version == 3
            && let Some(content) = fields.optional(explicit(3)).ok_or(Malformed("extensions"))?
        {
            extensions = Extensions::read(content)?;
        }
        let subject_values = |short: &'static str| {
            subject_names
                .iter()
                .flatten()
                .filter(move |(kind, _)| kind == short)
                .map(|(_, value)| value.clone())
        };
        Ok(Self(Arc::new(CertificateFields {
            signed: range(signed.raw),
            algorithm: range(algorithm.raw),
            signature: signature.to_vec(),
            signature_algorithm,
            version,
            serial: serial.to_vec(),
            issuer: range(issuer.raw),
            subject: range(subject.raw),
            // As in Go, the last common name wins.
            common_name: subject_values("CN").next_back().unwrap_or_default(),
            units: subject_values("OU").collect(),
            subject_text: name_text(&subject_names),
            validity,
            public_key,
            extensions,
            der: der.to_vec(),
        })))
    }

    /// Returns the [`not_after`](Self::not_after) of a DER-encoded certificate without parsing its
    /// other fields. A result therefore does not show that the certificate is well-formed.
    #[must_use]
    pub fn peek_not_after(der: &[u8]) -> Option<UnixTime> {
        let content = Reader::new(der).expect(SEQUENCE)?;
        let mut fields = Reader::new(Reader::new(content).expect(SEQUENCE)?);
        read_version(&mut fields)?;
        // The serial number, the signature algorithm and the issuer.
        for _ in 0..3 {
            fields.element()?;
        }
        Some(read_validity(fields.expect(SEQUENCE)?)?.not_after)
    }

    /// Returns the DER encoding of the certificate.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.0.der
    }

    /// Encodes the certificate as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        pem::encode("CERTIFICATE", self.der())
    }

    /// Returns the SHA-256 hash of the certificate's DER encoding.
    #[must_use]
    pub fn fingerprint(&self) -> SecureHash {
        SecureHash::sha256(self.der())
    }

    /// Returns the DER encoding of the subject name.
    #[must_use]
    pub fn raw_subject(&self) -> &[u8] {
        &self.0.der[self.0.subject.clone()]
    }

    /// Returns the DER encoding of the issuer name.
    #[must_use]
    pub fn raw_issuer(&self) -> &[u8] {
        &self.0.der[self.0.issuer.clone()]
    }

    /// Returns the subject as text, with the most specific attribute first:
    /// `CN=User1@org1.test,OU=client,…`.
    #[must_use]
    pub fn subject(&self) -> &str {
        &self.0.subject_text
    }

    /// Returns the subject's common name, or an empty string if it has none.
    #[must_use]
    pub fn common_name(&self) -> &str {
        &self.0.common_name
    }

    /// Returns the subject's organisational units, in order.
    #[must_use]
    pub fn units(&self) -> &[String] {
        &self.0.units
    }

    /// Returns the serial number as the content bytes of its DER integer.
    #[must_use]
    pub fn serial(&self) -> &[u8] {
        &self.0.serial
    }

    /// Formats the serial number in decimal. A serial number longer than 64 bytes, which no real CA
    /// issues, is formatted in hexadecimal with a `0x` prefix, because decimal conversion takes
    /// quadratic time.
    #[must_use]
    pub fn serial_decimal(&self) -> String {
        const MAX_DECIMAL_BYTES: usize = 64;
        match self.0.serial.len() {
            ..=MAX_DECIMAL_BYTES => decimal(&self.0.serial),
            _ => format!("0x{}", self.serial_hex()),
        }
    }

    /// Formats the serial number in lower-case hexadecimal, without leading zeros.
    #[must_use]
    pub fn serial_hex(&self) -> String {
        let text = hex::encode(&self.0.serial);
        match text.trim_start_matches('0') {
            "" => "0".to_owned(),
            digits => digits.to_owned(),
        }
    }

    /// Returns the validity period of the certificate.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.0.validity
    }

    /// Returns the first second at which the certificate is valid.
    #[must_use]
    pub fn not_before(&self) -> UnixTime {
        self.0.validity.not_before
    }

    /// Returns the last second at which the certificate is valid.
    #[must_use]
    pub fn not_after(&self) -> UnixTime {
        self.0.validity.not_after
    }

    /// Returns the certified public key.
    #[must_use]
    pub fn public_key(&self) -> &PublicKey {
        &self.0.public_key
    }

    /// Returns whether this is a CA certificate.
    #[must_use]
    pub fn is_ca(&self) -> bool {
        self.0.extensions.is_ca
    }

    /// Returns the key usages that the certificate allows.
    #[must_use]
    pub fn key_usage(&self) -> KeyUsage {
        self.0.extensions.key_usage
    }

    /// Returns the subject key identifier, if the certificate has that extension.
    #[must_use]
    pub fn subject_key_id(&self) -> Option<&[u8]> {
        self.0.extensions.subject_key_id.as_deref()
    }

    /// Returns the authority key identifier, which identifies the issuer's key, if the certificate
    /// has one.
    #[must_use]
    pub fn authority_key_id(&self) -> Option<&[u8]> {
        self.0.extensions.authority_key_id.as_deref()
    }

    /// Returns whether the certificate has a subject alternative name extension.
    #[must_use]
    pub fn has_alternative_names(&self) -> bool {
        self.0.extensions.has_names
    }

    /// Returns the DNS names among the subject alternative names.
    pub fn dns_names(&self) -> impl Iterator<Item = &str> {
        let names = self.0.extensions.names.iter();
        names.filter_map(|name| match name {
            GeneralName::Dns(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns the IP addresses (4 or 16 bytes each) among the subject alternative names.
    pub fn ip_addresses(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.0.extensions.names.iter();
        names.filter_map(|name| match name {
            GeneralName::Ip(bytes) => Some(bytes.as_slice()),
            _ => None,
        })
    }

    /// Returns whether the certificate has a name constraints extension.
    #[must_use]
    pub fn has_name_constraints(&self) -> bool {
        self.0.extensions.name_constraints.is_some()
    }

    /// Returns the algorithm with which the certificate was signed.
    #[must_use]
    pub fn signature_algorithm(&self) -> SignatureAlgorithm {
        self.0.signature_algorithm
    }

    /// Returns the certificate's signature, in the encoding of its algorithm.
    #[must_use]
    pub fn signature(&self) -> &[u8] {
        &self.0.signature
    }

    /// Returns a copy of the certificate with a different signature, such as the low-S form of its
    /// ECDSA signature.
    ///
    /// # Errors
    /// Returns an error if the result cannot be parsed as a certificate.
    pub fn with_signature(&self, signature: &[u8]) -> Result<Self, X509Error> {
        let algorithm = &self.0.der[self.0.algorithm.clone()];
        let signature = der::bit_string(signature);
        Self::from_der(&der::sequence(&[self.signed(), algorithm, &signature]))
    }

    /// Checks that `parent` is a CA and that its key signed this certificate.
    ///
    /// # Errors
    /// Returns an error if `parent` may not sign certificates or the signature is invalid.
    pub fn verify_signed_by(&self, parent: &Self) -> Result<(), X509Error> {
        let extensions = &parent.0.extensions;
        let is_not_ca = if extensions.has_basic_constraints {
            !extensions.is_ca
        } else {
            parent.0.version == 3
        };
        let cannot_sign =
            !extensions.key_usage.is_unspecified() && !extensions.key_usage.certificate_sign();
        if is_not_ca || cannot_sign {
            return Err(X509Error::ConstraintSignature);
        }
        let key = parent.public_key();
        key.verify_signed(self.signature_algorithm(), self.signed(), self.signature())
    }

    fn signed(&self) -> &[u8] {
        &self.0.der[self.0.signed.clone()]
    }

    pub(super) fn extensions(&self) -> &Extensions {
        &self.0.extensions
    }
}

impl PartialEq for Certificate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.der == other.0.der
    }
}

impl Eq for Certificate {}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.subject();
        let serial = self.serial_decimal();
        write!(f, "Certificate({subject}, {serial})")
    }
}

fn read_version(fields: &mut Reader<'_>) -> Option<u8> {
    let Some(content) = fields.optional(explicit(0))? else {
        return Some(1);
    };
    let mut inner = Reader::new(content);
    match inner.integer()? {
        // DER forbids encoding the default version 1 explicitly, but Go accepts it.
        [number @ 0..=2] if inner.is_empty() => Some(number + 1),
        _ => None,
    }
}

fn read_validity(content: &[u8]) -> Option<Validity> {
    let mut times = Reader::new(content);
    let not_before = read_time(&mut times)?;
    let not_after = read_time(&mut times)?;
    Some(Validity { not_before, not_after })
}

/// Reads a time value. Like Go, but unlike RFC 5280, this accepts an offset from UTC, and a
/// `UTCTime` without seconds.
pub(super) fn read_time(from: &mut Reader<'_>) -> Option<UnixTime> {
    let Element { tag, content, .. } = from.element()?;
    let (digits, sign, zone) = match content {
        [digits @ .., b'Z'] => (digits, 0, &b"0000"[..]),
        [digits @ .., b'+', _, _, _, _] => (digits, 1, &content[digits.len() + 1..]),
        [digits @ .., b'-', _, _, _, _] => (digits, -1, &content[digits.len() + 1..]),
        _ => return None,
    };
    if !digits.iter().chain(zone).all(u8::is_ascii_digit) || (sign != 0 && zone == b"0000") {
        return None;
    }
    let number = |digits: &[u8]| {
        digits.iter().fold(0_i32, |number, digit| number * 10 + i32::from(digit - b'0'))
    };
    let (year, rest) = match (tag, digits.len()) {
        (UTC_TIME, 10 | 12) => {
            let year = number(&digits[..2]);
            let century = if year >= 50 { 1900 } else { 2000 };
            (century + year, &digits[2..])
        }
        (GENERALIZED_TIME, 14) => (number(&digits[..4]), &digits[4..]),
        _ => return None,
    };
    let part = |offset: usize| u8::try_from(rest.get(offset..offset + 2).map_or(0, number)).ok();
    let date = Date::from_calendar_date(year, Month::try_from(part(0)?).ok()?, part(2)?).ok()?;
    let time = Time::from_hms(part(4)?, part(6)?, part(8)?).ok()?;
    let utc = PrimitiveDateTime::new(date, time).assume_utc();
    let offset = sign * (number(&zone[..2]) * 3600 + number(&zone[2..]) * 60);
    Some(UnixTime(utc.unix_timestamp() - i64::from(offset)))
}

/// Formats a big-endian two's complement integer in decimal. Negative numbers, which CAs should not
/// issue, get a minus sign.
fn decimal(content: &[u8]) -> String {
    let negative = content.first().is_some_and(|byte| *byte >= 0x80);
    let mut bytes = content.to_vec();
    if negative {
        // Two's complement: invert and add one.
        let mut carry = true;
        for byte in bytes.iter_mut().rev() {
            let (sum, overflowed) = (!*byte).overflowing_add(u8::from(carry));
            *byte = sum;
            carry = overflowed;
        }
    }
    let mut digits = Vec::new();
    while bytes.iter().any(|byte| *byte != 0) {
        let mut rest = 0_u32;
        for byte in &mut bytes {
            let value = rest << 8 | u32::from(*byte);
            *byte = u8::try_from(value / 10).expect("the remainder is less than ten");
            rest = value % 10;
        }
        digits.push(char::from_digit(rest, 10).expect("the remainder is less than ten"));
    }
    if digits.is_empty() {
        digits.push('0');
    }
    if negative {
        digits.push('-');
    }
    digits.iter().rev().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serials_format_as_decimal() {
        assert_eq!(decimal(&[0]), "0");
        assert_eq!(decimal(&[0x01, 0x00]), "256");
        assert_eq!(decimal(&[0x00, 0xff, 0xff, 0xff, 0xff, 0xff]), "1099511627775");
        assert_eq!(decimal(&[0xff]), "-1");
    }

    #[test]
    fn times_are_read_as_in_go() {
        let read =
            |tag: u8, text: &str| read_time(&mut Reader::new(&der::element(tag, text.as_bytes())));
        assert_eq!(read(UTC_TIME, "700101000000Z"), Some(UnixTime(0)));
        assert_eq!(read(UTC_TIME, "491231235959Z"), read(GENERALIZED_TIME, "20491231235959Z"));
        assert_eq!(read(UTC_TIME, "7001010001Z"), Some(UnixTime(60)));
        assert_eq!(read(UTC_TIME, "700101013000+0130"), Some(UnixTime(0)));
        assert_eq!(read(UTC_TIME, "7001010000-0100"), Some(UnixTime(3600)));
        for bad in ["70010100Z", "700101000000", "701301000000Z", "700101000000+0000"] {
            assert_eq!(read(UTC_TIME, bad), None, "{bad}");
        }
    }
}
