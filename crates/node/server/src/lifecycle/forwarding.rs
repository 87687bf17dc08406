//! Chooses the forwarding port and key of a hot-hot instance, and describes them to the others.
//!
//! `membership` exchanges the descriptions through the leases, and messaging forwards (decision 0065).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use quorate_identity::{KeyPair, PublicKey};
use quorate_messaging::{ForwardingOptions, Handle as Messaging, OtherInstance};
use quorate_runtime::net;
use quorate_storage::Fence;
use quorate_storage::lease::Lease;
use serde::{Deserialize, Serialize};

use super::prepared::PreparedNode;
use crate::error::NodeError;

/// Addresses that are reserved for documentation, so that only a default route covers them.
const UNROUTED: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// What the other instances need to forward messages to an instance, and to accept its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Endpoint {
    addresses: Vec<String>,
    key: PublicKey,
}

impl Endpoint {
    /// Returns `None` if `messaging` has no forwarding port.
    pub(super) fn of(messaging: &Messaging, machine_name: &str) -> Option<Self> {
        let (bound, key) = messaging.forwarding_endpoint()?;
        Some(Self { addresses: published_addresses(bound, machine_name), key })
    }

    /// Describes the holder of `lease`, which has published this endpoint, to messaging.
    pub(super) fn into_instance(self, lease: &Lease) -> OtherInstance {
        OtherInstance {
            name: lease.holder.instance(),
            key: self.key,
            addresses: self.addresses.iter().filter_map(|it| it.parse().ok()).collect(),
            streams: lease.partitions.bits(),
        }
    }
}

/// Returns `None` unless the lease is shared. `p2p` is the address on which the instance listens
/// for peers.
pub(super) fn options(
    prepared: &PreparedNode,
    fence: &Fence,
    p2p: SocketAddr,
) -> Result<Option<ForwardingOptions>, NodeError> {
    if !fence.is_shared() {
        return Ok(None);
    }
    let listen = match &prepared.configuration.mutual_exclusion.forwarding_address {
        None => SocketAddr::new(p2p.ip(), 0),
        Some(address) => {
            let resolved = (address.host(), address.port()).to_socket_addrs();
            resolved.and_then(net::preferred).map_err(|source| NodeError::Address {
                key: "highAvailability.forwardingAddress",
                address: address.to_string(),
                source,
            })?
        }
    };
    Ok(Some(ForwardingOptions {
        listen,
        // The instances' keys affect the order of events, so a simulation must seed them.
        key: KeyPair::ed25519_from_seed(&prepared.entropy.bytes()),
        forwarded: prepared.metrics.counter(
            "quorate_p2p_forwarded_total",
            "Messages from peers that this instance has forwarded to the owner of their partition.",
        ),
        unforwarded: prepared.metrics.counter(
            "quorate_p2p_unforwarded_total",
            "Messages for another instance that this one has stored, because it could not forward them.",
        ),
    }))
}

/// Returns the addresses at which other instances may reach a port that is bound to `bound`. A wrong
/// one is harmless, because the instances authenticate each other.
fn published_addresses(bound: SocketAddr, machine_name: &str) -> Vec<String> {
    if !bound.ip().is_unspecified() {
        return vec![bound.to_string()];
    }
    let routed = UNROUTED.into_iter().find_map(source_address);
    let ip = routed.unwrap_or(Ipv4Addr::LOCALHOST.into());
    [ip.to_string().as_str(), machine_name].map(|host| net::join(host, bound.port())).into()
}

/// Returns the address from which this host would send to `destination`. No packet is sent.
fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match destination {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn wildcard_is_published_as_an_address_of_this_host_and_its_name() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let bound = listener.local_addr().unwrap();
        let published = published_addresses(bound, "host-a");
        let routed: SocketAddr = published[0].parse().unwrap();
        assert!(!routed.ip().is_unspecified());
        TcpStream::connect(routed).unwrap();
        assert_eq!(published[1], format!("host-a:{}", bound.port()));
        assert_eq!(published_addresses("[::1]:7".parse().unwrap(), "host-a"), ["[::1]:7"]);
    }
}
