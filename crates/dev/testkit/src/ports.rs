//! TCP ports for the servers that a test starts.
//!
//! A test chooses a port long before its server binds it, and the port is unbound again while that
//! server is down. So a port that is free now is not enough: it must be reserved against other test
//! processes. A process reserves a block of TCP ports by binding the *UDP* port with the block's
//! first number. The kernel grants that to one process at a time, whatever its user or checkout,
//! and releases it when the process dies.

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The range of test ports. It is below Linux's ephemeral range, so that no outgoing connection
/// takes the port of a stopped server, and above the ports of the recorded channels in
/// `fixtures/fabric`.
const PORTS: Range<u16> = 22_000..32_000;

/// The number of TCP ports that a test process reserves at once. Each reservation costs one file
/// descriptor.
const BLOCK_SIZE: u16 = 20;

/// The TCP port ranges that this test process has reserved, and the newest range's unused ports.
struct Reserved {
    locks: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Reserved {
    fn reserve_block(&mut self) {
        let blocks = PORTS.step_by(BLOCK_SIZE.into());
        // Starting at a different block in each process delays the reuse of ports that a finished
        // test has just closed.
        let skip = std::process::id() as usize % blocks.len();
        let (first, lock) = blocks
            .clone()
            .skip(skip)
            .chain(blocks.take(skip))
            .find_map(|first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?)))
            .expect("other test processes have not reserved every block of ports");
        self.locks.push(lock);
        self.unused = first..first + BLOCK_SIZE;
    }
}

/// Returns an unused TCP port of 127.0.0.1. No other call, in this process or another, returns it
/// until this process exits.
///
/// # Panics
/// Panics if all 10,000 ports are reserved or in use.
#[must_use]
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Like [`free_port`], but reserves `count` consecutive ports and returns the first.
///
/// # Panics
/// Also panics unless `count` is between 1 and 20.
#[must_use]
pub fn free_ports(count: u16) -> u16 {
    assert!((1..=BLOCK_SIZE).contains(&count));
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved { locks: Vec::new(), unused: 0..0 });
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        match reserved.unused.next() {
            Some(port)
                if port + count <= reserved.unused.end && (port..port + count).all(is_unused) =>
            {
                reserved.unused.start = port + count;
                return port;
            }
            Some(_) => {}
            None => reserved.reserve_block(),
        }
    }
}

/// Returns whether no process listens on `port`.
///
/// Probing with `bind` would be a race: a child that another thread forks at that moment inherits
/// the probe's socket, and holds the port until it calls `exec`.
fn is_unused(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()
}

/// A guard that reserves the fixed ports in `fixtures/fabric` (21050 and up) until it is dropped.
#[derive(Debug)]
pub struct RecordedPorts {
    _lock: UdpSocket,
}

impl RecordedPorts {
    /// Blocks until no other test on the host uses the fixture ports, and reserves them.
    ///
    /// # Panics
    /// Panics if binding the reservation socket fails for a reason other than the port being in
    /// use.
    #[must_use]
    pub fn reserve() -> Self {
        loop {
            match UdpSocket::bind((Ipv4Addr::LOCALHOST, 21_050)) {
                Ok(lock) => return Self { _lock: lock },
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn reservations_never_overlap() {
        // Two `Reserved` values start from the same block, as two processes with unlucky ids do.
        let mut holders = [(); 2].map(|()| Reserved { locks: Vec::new(), unused: 0..0 });
        let mut seen = BTreeSet::new();
        for turn in 0..6 {
            let holder = &mut holders[turn % 2];
            holder.reserve_block();
            assert!(holder.unused.clone().all(|port| seen.insert(port)));
        }
    }

    #[test]
    fn port_of_another_program_is_in_use() {
        let port = free_port();
        assert!(is_unused(port));
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        assert!(!is_unused(port));
    }
}
