//! Certificate policy processing (RFC 5280, section 6.1).
//!
//! Fabric asks for no particular policy. It therefore only matters whether the RFC's policy tree
//! becomes empty, and the policies that its deepest level expects are enough to decide that.

use std::collections::BTreeSet;

use super::certificate::Certificate;
use super::reader::{OBJECT_IDENTIFIER, Reader, SEQUENCE, count, implicit};

/// The object identifier of `anyPolicy`, `2.5.29.32.0`.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

/// The policy extensions of one certificate. Each number counts the certificates that may follow
/// before its rule applies.
#[derive(Default)]
pub(super) struct PolicyExtensions {
    policies: Vec<Vec<u8>>,
    /// Pairs of an issuer's policy and an equivalent policy of the subject.
    mappings: Vec<(Vec<u8>, Vec<u8>)>,
    require_explicit: Option<u32>,
    inhibit_mapping: Option<u32>,
    inhibit_any: Option<u32>,
}

impl PolicyExtensions {
    pub(super) fn read_policies(&mut self, value: &[u8]) -> Option<()> {
        let mut list = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        while !list.is_empty() {
            let policy = Reader::new(list.expect(SEQUENCE)?).expect(OBJECT_IDENTIFIER)?;
            self.policies.push(policy.to_vec());
        }
        Some(())
    }

    pub(super) fn read_mappings(&mut self, value: &[u8]) -> Option<()> {
        let mut list = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        while !list.is_empty() {
            let mut pair = Reader::new(list.expect(SEQUENCE)?);
            let mut policy = || pair.expect(OBJECT_IDENTIFIER).map(<[u8]>::to_vec);
            self.mappings.push((policy()?, policy()?));
        }
        Some(())
    }

    pub(super) fn read_constraints(&mut self, value: &[u8]) -> Option<()> {
        let mut fields = Reader::new(Reader::new(value).expect(SEQUENCE)?);
        self.require_explicit = fields.optional(implicit(0))?.and_then(count);
        self.inhibit_mapping = fields.optional(implicit(1))?.and_then(count);
        Some(())
    }

    pub(super) fn read_inhibit_any(&mut self, value: &[u8]) -> Option<()> {
        self.inhibit_any = count(Reader::new(value).integer()?);
        Some(())
    }
}

/// Returns whether a chain, leaf first, satisfies its policy constraints. The root's extensions
/// are ignored.
pub(super) fn are_valid(chain: &[Certificate]) -> bool {
    let [leaf, intermediates @ .., _root] = chain else {
        return true;
    };
    let mut expected = BTreeSet::from([ANY_POLICY]);
    let [mut until_explicit, mut until_no_mapping, mut until_no_any] = [u32::MAX; 3];
    for ca in intermediates.iter().rev() {
        let own = &ca.extensions().policies;
        let is_self_issued = ca.raw_issuer() == ca.raw_subject();
        let valid = valid_policies(expected, own, until_no_any > 0 || is_self_issued);
        expected = valid.clone();
        for (from, _) in &own.mappings {
            expected.remove(from.as_slice());
        }
        for (from, to) in own.mappings.iter().filter(|_| until_no_mapping > 0) {
            if from == ANY_POLICY || to == ANY_POLICY {
                return false;
            }
            if valid.contains(from.as_slice()) || valid.contains(ANY_POLICY) {
                expected.insert(to.as_slice());
            }
        }
        for (remaining, limit) in [
            (&mut until_explicit, own.require_explicit),
            (&mut until_no_mapping, own.inhibit_mapping),
            (&mut until_no_any, own.inhibit_any),
        ] {
            let next = remaining.saturating_sub(u32::from(!is_self_issued));
            *remaining = next.min(limit.unwrap_or(u32::MAX));
        }
    }
    let own = &leaf.extensions().policies;
    let needs_policy = until_explicit <= 1 || own.require_explicit == Some(0);
    !needs_policy || !valid_policies(expected, own, until_no_any > 0).is_empty()
}

/// Returns the policies that are valid for a certificate whose issuers expect `expected`.
fn valid_policies<'a>(
    expected: BTreeSet<&'a [u8]>,
    own: &'a PolicyExtensions,
    allows_any: bool,
) -> BTreeSet<&'a [u8]> {
    let mut valid: BTreeSet<&[u8]> = own.policies.iter().map(Vec::as_slice).collect();
    let has_any = valid.remove(ANY_POLICY);
    valid.retain(|policy| expected.contains(policy) || expected.contains(ANY_POLICY));
    if has_any && allows_any {
        valid.extend(expected);
    }
    valid
}
