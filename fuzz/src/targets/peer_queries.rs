//! The queries between members, and their replies. The first byte selects one of the cases that the
//! mutation tests also use, and the rest is the encoded query or reply.

use quorate_node_network::fuzzing::QUERY_CASES;

use crate::support::input;

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let (selector, encoded) = bytes.split_first()?;
    (QUERY_CASES.get(usize::from(*selector))?.decode)(encoded).then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let cases = (0..=u8::MAX).zip(QUERY_CASES.iter());
    cases.map(|(selector, case)| input(selector, &[&case.sample])).collect()
}
