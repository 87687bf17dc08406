//! Certificate policy processing (RFC 5280, section 6.1).
//!
//! Fabric asks for no particular policy. It therefore only matters whether the RFC's policy tree
//! becomes empty, and the policies that its deepest level expects are enough to decide that.

use std::collections::BTreeSet;

use super::certificate::Certificate;
use super::extensions::PolicyExtensions;

/// The object identifier of `anyPolicy`, `2.5.29.32.0`.
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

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
