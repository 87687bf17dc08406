//! The messages between node instances and firewall bridges, which pass through an untrusted broker.
//! After the selector `m`, each part is one message.

use quorate_messaging::fuzzing;

use crate::support::{block_on, input, parts};

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let messages = parts(bytes.strip_prefix(b"m")?);
    block_on(fuzzing::broker_messages(&messages)).then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![input(b'm', &fuzzing::broker_samples())]
}
