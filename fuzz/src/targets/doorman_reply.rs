//! The ZIP archive in which a doorman returns a certificate chain. The entries have a checksum, and
//! the `certificates` target covers their content.

use quorate_node_network::services::{unzip_chain, zip_chain};

use crate::support::{CA, MEMBER};

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let path = unzip_chain(input).map_err(|error| error.to_string()).ok()?;
    assert_eq!(unzip_chain(&zip_chain(&path)).unwrap(), path);
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    [CA.doorman().path(), MEMBER.path()].map(zip_chain).into()
}
