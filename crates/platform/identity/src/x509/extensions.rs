//! Parses X.509 certificate extensions, such as key usages, alternative names and constraints.

use std::collections::HashSet;

use super::X509Error::{self, Malformed};
use super::reader::{
    BIT_STRING, Element, OBJECT_IDENTIFIER, OCTET_STRING, Reader, SEQUENCE, count, explicit,
    implicit,
};

/// The object identifier prefix `2.5.29` of the standard X.509 extensions. The following constants
/// give the last number of each extension's identifier.
const EXTENSION_PREFIX: &[u8] = &[0x55, 0x1d];
const SUBJECT_KEY_ID: u8 = 14;
const KEY_USAGE: u8 = 15;
const SUBJECT_ALTERNATIVE_NAME: u8 = 17;
const BASIC_CONSTRAINTS: u8 = 19;
const NAME_CONSTRAINTS: u8 = 30;
const CRL_DISTRIBUTION_POINTS: u8 = 31;
const CERTIFICATE_POLICIES: u8 = 32;
const POLICY_MAPPINGS: u8 = 33;
const AUTHORITY_KEY_ID: u8 = 35;
const POLICY_CONSTRAINTS: u8 = 36;
const EXTENDED_KEY_USAGE: u8 = 37;
const INHIBIT_ANY_POLICY: u8 = 54;
/// The object identifier of the authority information access extension, `1.3.6.1.5.5.7.1.1`.
const OID_AUTHORITY_INFO: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x01];

/// The object identifier prefix `1.3.6.1.5.5.7.3` of extended key usages. The last arc is 1 for
/// servers and 2 for clients.
const EXTENDED_USAGE_PREFIX: &[u8] = &[0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x03];
/// The object identifier of `anyExtendedKeyUsage`, `2.5.29.37.0`.
const ANY_EXTENDED_USAGE: &[u8] = &[0x55, 0x1d, 0x25, 0x00];

/// The bits of a key usage extension. No bit is set if the certificate lacks the extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyUsage(u16);

impl KeyUsage {
    /// Returns whether the key may sign data.
    #[must_use]
    pub const fn digital_signature(self) -> bool {
        self.0 & 1 != 0
    }

    /// Returns whether the key may sign certificates.
    #[must_use]
    pub const fn certificate_sign(self) -> bool {
        self.0 & 1 << 5 != 0
    }

    /// Returns whether the key usage extension is absent or has no bit set.
    #[must_use]
    pub const fn is_unspecified(self) -> bool {
        self.0 == 0
    }
}

#[derive(Default)]
pub(super) struct Extensions {
    pub(super) has_basic_constraints: bool,
    pub(super) is_ca: bool,
    pub(super) max_path: Option<u32>,
    pub(super) key_usage: KeyUsage,
    /// The extended key usages. `None` if the extension is absent, which allows any usage.
    pub(super) extended_usage: Option<ExtendedUsages>,
    pub(super) subject_key_id: Option<Vec<u8>>,
    pub(super) authority_key_id: Option<Vec<u8>>,
    pub(super) has_names: bool,
    pub(super) names: Vec<GeneralName>,
    pub(super) name_constraints: Option<NameConstraints>,
    pub(super) policies: PolicyExtensions,
    pub(super) unhandled_critical: bool,
}

#[derive(Default, Clone, Copy)]
pub(super) struct ExtendedUsages {
    pub(super) any: bool,
    pub(super) server: bool,
    pub(super) client: bool,
}

/// A subject alternative name or the base of a name constraint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum GeneralName {
    Email(String),
    Dns(String),
    Uri(String),
    Ip(Vec<u8>),
}

#[derive(Default)]
pub(super) struct NameConstraints {
    pub(super) permitted: Vec<GeneralName>,
    pub(super) excluded: Vec<GeneralName>,
}

impl Extensions {
    /// Parses a certificate's extensions from the content of their enclosing explicit tag.
    pub(super) fn read(content: &[u8]) -> Result<Self, X509Error> {
        let malformed = || Malformed("extension");
        let mut outer = Reader::new(content);
        let mut list = Reader::new(outer.expect(SEQUENCE).ok_or_else(malformed)?);
        let mut found = Self::default();
        // An unauthenticated sender can fit 100,000 extensions into one certificate.
        let mut seen = HashSet::new();
        while !list.is_empty() {
            let (oid, critical, value) = read_extension(&mut list).ok_or_else(malformed)?;
            if !seen.insert(oid) {
                return Err(Malformed("certificate: contains duplicate extensions"));
            }
            let understood = match oid.strip_prefix(EXTENSION_PREFIX) {
                Some([number]) => found.read_known_extension(*number, value)?,
                _ => oid == OID_AUTHORITY_INFO,
            };
            found.unhandled_critical |= critical && !understood;
        }
        Ok(found)
    }

    /// Parses the standard extension `2.5.29.<number>`. Returns `false` if the extension is not
    /// fully supported.
    fn read_known_extension(&mut self, number: u8, value: &[u8]) -> Result<bool, X509Error> {
        match number {
            SUBJECT_KEY_ID => {
                let id = Reader::new(value)
                    .expect(OCTET_STRING)
                    .ok_or(Malformed("subject key identifier"))?;
                self.subject_key_id = Some(id.to_vec());
            }
            AUTHORITY_KEY_ID => {
                self.authority_key_id = read_authority_key_id(value)
                    .ok_or(Malformed("authority key identifier"))?
                    .map(<[u8]>::to_vec);
            }
            KEY_USAGE => {
                self.key_usage = read_key_usage(value).ok_or(Malformed("key usage"))?;
            }
            BASIC_CONSTRAINTS => {
                (self.is_ca, self.max_path) =
                    read_basic_constraints(value).ok_or(Malformed("basic constraints"))?;
                self.has_basic_constraints = true;
            }
            EXTENDED_KEY_USAGE => {
                self.extended_usage =
                    read_extended_usage(value).ok_or(Malformed("extended key usages"))?;
            }
            SUBJECT_ALTERNATIVE_NAME => {
                self.names = Reader::new(value)
                    .expect(SEQUENCE)
                    .and_then(read_names)
                    .ok_or(Malformed("subject alternative name"))?;
                self.has_names = true;
                return Ok(!self.names.is_empty());
            }
            NAME_CONSTRAINTS => {
                let (constraints, understood) =
                    read_name_constraints(value).ok_or(Malformed("name constraints"))?;
                self.name_constraints = Some(constraints);
                return Ok(understood);
            }
            CERTIFICATE_POLICIES => {
                self.policies.read_policies(value).ok_or(Malformed("certificate policies"))?
            }
            POLICY_MAPPINGS => {
                self.policies.read_mappings(value).ok_or(Malformed("policy mappings"))?
            }
            POLICY_CONSTRAINTS => {
                self.policies.read_constraints(value).ok_or(Malformed("policy constraints"))?
            }
            INHIBIT_ANY_POLICY => {
                self.policies.read_inhibit_any(value).ok_or(Malformed("inhibit any policy"))?
            }
            CRL_DISTRIBUTION_POINTS => {}
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Reads one extension and returns its object identifier, its critical flag and its value.
pub(crate) fn read_extension<'a>(list: &mut Reader<'a>) -> Option<(&'a [u8], bool, &'a [u8])> {
    let mut fields = Reader::new(list.expect(SEQUENCE)?);
    let oid = fields.expect(OBJECT_IDENTIFIER)?;
    let critical = fields.optional_boolean()?;
    let value = fields.expect(OCTET_STRING)?;
    Some((oid, critical, value))
}

/// Reads the key identifier from an authority key identifier extension. Returns
/// `Some(None)` if the extension has only other fields.
pub(super) fn read_authority_key_id(value: &[u8]) -> Option<Option<&[u8]>> {
    Reader::new(Reader::new(value).expect(SEQUENCE)?).optional(implicit(0))
}

fn read_key_usage(value: &[u8]) -> Option<KeyUsage> {
    let (&unused, bytes) = Reader::new(value).expect(BIT_STRING)?.split_first()?;
    if unused > 7 || (bytes.is_empty() && unused > 0) {
        return None;
    }
    let mut bits = 0_u16;
    for (index, byte) in bytes.iter().take(2).enumerate() {
        bits |= u16::from(byte.reverse_bits()) << (8 * index);
    }
    Some(KeyUsage(bits))
}

fn read_basic_constraints(value: &[u8]) -> Option<(bool, Option<u32>)> {
    let mut fields = Reader::new(Reader::new(value).expect(SEQUENCE)?);
    let is_ca = fields.optional_boolean()?;
    if fields.is_empty() {
        return Some((is_ca, None));
    }
    Some((is_ca, Some(count(fields.integer()?)?)))
}

fn read_extended_usage(value: &[u8]) -> Option<Option<ExtendedUsages>> {
    let mut list = Reader::new(Reader::new(value).expect(SEQUENCE)?);
    if list.is_empty() {
        // Go treats an empty list as unrestricted.
        return Some(None);
    }
    let mut found = ExtendedUsages::default();
    while !list.is_empty() {
        let oid = list.expect(OBJECT_IDENTIFIER)?;
        match oid.strip_prefix(EXTENDED_USAGE_PREFIX) {
            Some([1]) => found.server = true,
            Some([2]) => found.client = true,
            _ => found.any |= oid == ANY_EXTENDED_USAGE,
        }
    }
    Some(Some(found))
}

/// Reads the subject alternative names, skipping unsupported kinds.
fn read_names(content: &[u8]) -> Option<Vec<GeneralName>> {
    let mut list = Reader::new(content);
    let mut names = Vec::new();
    while !list.is_empty() {
        let element = list.element()?;
        if let Some(name) = read_general_name(element)? {
            if matches!(&name, GeneralName::Ip(bytes) if bytes.len() != 4 && bytes.len() != 16) {
                return None;
            }
            names.push(name);
        }
    }
    Some(names)
}

fn read_general_name(element: Element<'_>) -> Option<Option<GeneralName>> {
    let text = || {
        std::str::from_utf8(element.content).ok().filter(|text| text.is_ascii()).map(str::to_owned)
    };
    Some(Some(match element.tag {
        tag if tag == implicit(1) => GeneralName::Email(text()?),
        tag if tag == implicit(2) => GeneralName::Dns(text()?),
        tag if tag == implicit(6) => GeneralName::Uri(text()?),
        tag if tag == implicit(7) => GeneralName::Ip(element.content.to_vec()),
        _ => return Some(None),
    }))
}

fn read_name_constraints(value: &[u8]) -> Option<(NameConstraints, bool)> {
    let mut understood = true;
    let mut subtrees = |content: Option<&[u8]>| {
        let mut names = Vec::new();
        let mut list = Reader::new(content.unwrap_or_default());
        while !list.is_empty() {
            let mut subtree = Reader::new(list.expect(SEQUENCE)?);
            match read_general_name(subtree.element()?)? {
                Some(GeneralName::Ip(bytes)) if bytes.len() != 8 && bytes.len() != 32 => {
                    return None;
                }
                Some(name) => names.push(name),
                None => understood = false,
            }
        }
        Some(names)
    };
    let mut outer = Reader::new(value);
    let mut fields = Reader::new(outer.expect(SEQUENCE)?);
    let constraints = NameConstraints {
        permitted: subtrees(fields.optional(explicit(0))?)?,
        excluded: subtrees(fields.optional(explicit(1))?)?,
    };
    (fields.is_empty() && outer.is_empty()).then_some((constraints, understood))
}

/// The policy extensions of one certificate. Each number counts the certificates that may follow
/// before its rule applies.
#[derive(Default)]
pub(super) struct PolicyExtensions {
    pub(super) policies: Vec<Vec<u8>>,
    /// Pairs of an issuer's policy and an equivalent policy of the subject.
    pub(super) mappings: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) require_explicit: Option<u32>,
    pub(super) inhibit_mapping: Option<u32>,
    pub(super) inhibit_any: Option<u32>,
}

impl PolicyExtensions {
    fn read_policies(&mut self, value: &[u8]) -> Option<()> {
        let mut list = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        while !list.is_empty() {
            let policy = Reader::new(list.expect(SEQUENCE)?).expect(OBJECT_IDENTIFIER)?;
            self.policies.push(policy.to_vec());
        }
        Some(())
    }

    fn read_mappings(&mut self, value: &[u8]) -> Option<()> {
        let mut list = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        while !list.is_empty() {
            let mut pair = Reader::new(list.expect(SEQUENCE)?);
            let mut policy = || pair.expect(OBJECT_IDENTIFIER).map(<[u8]>::to_vec);
            self.mappings.push((policy()?, policy()?));
        }
        Some(())
    }

    fn read_constraints(&mut self, value: &[u8]) -> Option<()> {
        let mut fields = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        self.require_explicit = fields.optional(implicit(0))?.and_then(count);
        self.inhibit_mapping = fields.optional(implicit(1))?.and_then(count);
        Some(())
    }

    fn read_inhibit_any(&mut self, value: &[u8]) -> Option<()> {
        self.inhibit_any = count(Reader::new(value).integer()?);
        Some(())
    }
}
