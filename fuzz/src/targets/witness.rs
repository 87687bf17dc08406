//! The witness that a peer returns to a node. Only the unchanged sample may be authentic.

use std::sync::LazyLock;

use quorate_node_network::fuzzing;

use crate::support::key;

static SAMPLE: LazyLock<Vec<u8>> = LazyLock::new(|| fuzzing::sample_witness(&key(1), key(2)));

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let is_authentic = fuzzing::is_authentic_witness(input, key(1).public());
    assert_eq!(is_authentic, input == *SAMPLE);
    is_authentic.then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![SAMPLE.clone()]
}
