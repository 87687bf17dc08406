//! Divides the limits on connections and requests among clients, so that none can exhaust them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use quorate_identity::SecureHash;
use quorate_runtime::listener::{self, Eviction, largest_share};
use quorate_runtime::tasks::lock;

/// The identity to which a limit applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Client {
    /// An IPv4 address or an IPv6 /64 prefix.
    Address(IpAddr),
    /// The hash of a validated TLS client certificate.
    Certificate(SecureHash),
    User(Arc<str>),
}

impl Client {
    pub(crate) fn at(peer: SocketAddr) -> Self {
        Self::Address(listener::client(peer.ip()))
    }

    /// Returns the prefix of an address that is usually allocated to one site. Any other client is its
    /// own network.
    pub(crate) fn network(&self) -> Self {
        const IPV4_MASK: Ipv4Addr = Ipv4Addr::new(255, 255, 255, 0);
        const IPV6_MASK: Ipv6Addr = Ipv6Addr::new(0xffff, 0xffff, 0xffff, 0, 0, 0, 0, 0);
        match self {
            Self::Address(IpAddr::V4(address)) => Self::Address((address & IPV4_MASK).into()),
            Self::Address(IpAddr::V6(address)) => Self::Address((address & IPV6_MASK).into()),
            _ => self.clone(),
        }
    }
}

/// The database stores this text.
impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => write!(f, "{address}"),
            Self::Certificate(hash) => write!(f, "certificate {hash}"),
            Self::User(name) => write!(f, "user {name}"),
        }
    }
}

/// The addresses from which a user has logged in with the same set of passwords. They share their
/// queues and connections. A thief cannot join a group unless it has stolen all of those passwords.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct AddressGroup {
    pub(crate) user: Arc<str>,
    /// A digest of the passwords' tags.
    pub(crate) passwords: SecureHash,
    /// Whether the current password is not among them.
    pub(crate) is_former: bool,
}

/// What the node knows about the client of a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TrustLevel {
    /// No user has logged in from its address.
    Unknown,
    /// Users have logged in from its address before, so it belongs to these groups.
    KnownAddress(Arc<BTreeSet<AddressGroup>>),
    /// It has a valid certificate, or is a trusted proxy that has not named its client.
    Trusted,
    /// A user has logged in on it from `source`.
    LoggedIn { source: Client, group: Option<AddressGroup> },
}

/// The client whose share of the connection limit a connection uses.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionHolder {
    pub(crate) client: Client,
    pub(crate) trust: TrustLevel,
}

impl ConnectionHolder {
    /// Returns the address or certificate from which the connection comes.
    fn source(&self) -> &Client {
        match &self.trust {
            TrustLevel::LoggedIn { source, .. } => source,
            _ => &self.client,
        }
    }

    fn group_of_login(&self) -> Option<&AddressGroup> {
        match &self.trust {
            TrustLevel::LoggedIn { group, .. } => group.as_ref(),
            _ => None,
        }
    }
}

/// Chooses the connection to evict from a full port, given each connection's holder, oldest first.
///
/// Three quarters of the port are reserved for users. Half of the remainder is reserved for unknown
/// clients, and half for known ones. Within the part that is exceeded, the choice narrows to the user,
/// the [`AddressGroup`], the network and the address with the most connections, in that order.
pub(crate) fn connection_to_evict(holders: &[ConnectionHolder]) -> Eviction {
    let mut users = Vec::new();
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for (index, holder) in holders.iter().enumerate() {
        match holder.trust {
            TrustLevel::LoggedIn { .. } => users.push(index),
            TrustLevel::KnownAddress(_) | TrustLevel::Trusted => known.push(index),
            TrustLevel::Unknown => unknown.push(index),
        }
    }
    let candidates = if known.len() + unknown.len() <= holders.len() / 4 {
        let of_user = largest_share(users, |index| &holders[*index].client);
        largest_share(of_user, |index| holders[*index].group_of_login())
    } else if known.len() > unknown.len() {
        largest_address_group(holders, known)
    } else {
        unknown
    };
    let of_network = largest_share(candidates, |index| holders[*index].source().network());
    let of_source = largest_share(of_network, |index| holders[*index].source());
    of_source.first().map_or_else(Eviction::default, |&index| {
        let client = &holders[index].client;
        let connections = holders.iter().filter(|it| it.client == *client).count();
        Eviction { index, client: client.to_string(), connections }
    })
}

/// Returns the connections among `known` that belong to the largest [`AddressGroup`] of the user with
/// the most, because one user can make many addresses known. The trusted connections count as one
/// more user.
///
/// An address that several users have used belongs to the least busy of them. Otherwise one of those
/// users could evict the others from elsewhere. The measure is the product of the user's and the group's
/// connections, because a flood can keep either of the two small, but not both.
fn largest_address_group(holders: &[ConnectionHolder], known: Vec<usize>) -> Vec<usize> {
    let mut addresses = BTreeMap::new();
    for holder in known.iter().map(|index| &holders[*index]) {
        if let TrustLevel::KnownAddress(groups) = &holder.trust {
            addresses.entry(&holder.client).or_insert((groups, 0)).1 += 1;
        }
    }
    let mut of_user = BTreeMap::<&str, usize>::new();
    let mut of_group = BTreeMap::<&AddressGroup, usize>::new();
    for (groups, count) in addresses.values() {
        for group in groups.iter() {
            *of_user.entry(&group.user).or_default() += count;
            *of_group.entry(group).or_default() += count;
        }
    }
    let smallest = BTreeMap::from_iter(addresses.iter().map(|(client, (groups, _))| {
        (*client, groups.iter().min_by_key(|group| of_user[&*group.user] * of_group[group]))
    }));
    let group = |index: &usize| {
        let holder = &holders[*index];
        *smallest.get(&holder.client).filter(|_| holder.trust != TrustLevel::Trusted)?
    };
    largest_share(largest_share(known, |index| group(index).map(|group| &group.user)), group)
}

/// A limit on concurrent requests, of which a client may use half of what the others leave free.
///
/// A client's first request is always admitted, so the total can exceed the limit by one for each
/// connected client.
pub struct Shares {
    limit: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_client: HashMap<Client, usize>,
}

/// Counts one request towards [`Shares`] until it is dropped.
pub struct Permit {
    client: Client,
    usage: Arc<Mutex<Usage>>,
}

impl Shares {
    /// Creates a limit of `limit` requests in total.
    pub fn new(limit: usize) -> Self {
        Self { limit, usage: Arc::default() }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        lock(&self.usage).total > 0
    }

    /// Admits a request, unless `user` has used up its share.
    pub fn try_acquire_for_user(&self, user: &Arc<str>) -> Option<Permit> {
        self.try_acquire(Client::User(user.clone()))
    }

    /// Admits a request, unless `client` has used up its share.
    pub(crate) fn try_acquire(&self, client: Client) -> Option<Permit> {
        let mut usage = lock(&self.usage);
        let free = self.limit.saturating_sub(usage.total);
        if usage.by_client.get(&client).is_some_and(|held| *held >= free) {
            return None;
        }
        usage.total += 1;
        *usage.by_client.entry(client.clone()).or_default() += 1;
        Some(Permit { client, usage: Arc::clone(&self.usage) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;
        if let Some((client, held @ 2..)) = usage.by_client.remove_entry(&self.client) {
            usage.by_client.insert(client, held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_requests_for_others() {
        let shares = Shares::new(8);
        let held = ["a", "b", "c", "d", "e"].map(|name| {
            Vec::from_iter(std::iter::from_fn(|| shares.try_acquire(Client::User(name.into()))))
        });
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1, 1]);
        drop(held);
        assert!(!shares.is_in_use());
        assert!(lock(&shares.usage).by_client.is_empty());
    }

    /// Returns the index of the evicted connection. `a` is user a, `1` an unknown address, `1ab` an
    /// address from which users a and b have logged in, and `*` a client with a certificate. `a@1` is
    /// user a at an address. A suffix such as `:x` names the passwords that user a has used there.
    fn evicted(holders: &str) -> usize {
        let address = |number: u8| Client::Address([10, 0, 0, number].into());
        let holders = holders.split(' ').map(|text| {
            let (text, passwords) = text.split_once(':').unwrap_or((text, ""));
            let group = |user: char| AddressGroup {
                user: user.to_string().into(),
                passwords: SecureHash::sha256(if user == 'a' { passwords.as_bytes() } else { b"" }),
                is_former: false,
            };
            let (client, trust) = match *text.as_bytes() {
                [b'*'] => (Client::Certificate(SecureHash::sha256(b"")), TrustLevel::Trusted),
                [number @ b'0'..=b'9'] => (address(number), TrustLevel::Unknown),
                [number @ b'0'..=b'9', ..] => {
                    let groups = text[1..].chars().map(group).collect();
                    (address(number), TrustLevel::KnownAddress(Arc::new(groups)))
                }
                ref bytes => {
                    let source = address(*bytes.get(2).unwrap_or(&0));
                    let group = Some(group(bytes[0].into()));
                    (Client::User(text[..1].into()), TrustLevel::LoggedIn { source, group })
                }
            };
            ConnectionHolder { client, trust }
        });
        connection_to_evict(&Vec::from_iter(holders)).index
    }

    #[test]
    fn thief_of_a_password_loses_its_own_connections() {
        assert_eq!(evicted("a@1 a@2 a@2 a@2"), 1);
        assert_eq!(evicted("a@1:xy a@1:xy a@2:y a@3:y a@4:y"), 2);
        assert_eq!(evicted("1a:xy 1a:xy 2a:y 3a:y 4a:y"), 2);
    }

    #[test]
    fn user_gains_nothing_from_many_groups() {
        assert_eq!(evicted("1b 1b 2a:x 3a:y 4a:xy"), 2);
        assert_eq!(evicted("1ab:v 2b 3a:w 4a:x 5a:y 6a:z"), 2);
    }

    #[test]
    fn thief_of_two_users_passwords_spares_an_address_that_has_used_another() {
        assert_eq!(evicted("1ab:xy 2ab:x 3ab:x 4ab:x 5a:x"), 1);
    }

    #[test]
    fn flood_from_one_network_spares_the_others() {
        for addresses in [
            ["10.0.1.1", "10.0.0.1", "10.0.0.2"],
            ["2001:db8:1::", "2001:db8:0:100::", "2001:db8:0:200::"],
        ] {
            let holders = addresses.map(|address| ConnectionHolder {
                client: Client::Address(address.parse().unwrap()),
                trust: TrustLevel::Unknown,
            });
            assert_eq!(connection_to_evict(&holders).index, 1, "{addresses:?}");
        }
    }

    #[test]
    fn largest_holder_loses_a_connection() {
        assert_eq!(evicted("1 a b b b b b b"), 2);
        assert_eq!(evicted("a a a a a 1 2 2"), 6);
        assert_eq!(evicted("a a 1 2 3 4 5 6"), 2);
    }

    #[test]
    fn flood_from_many_addresses_spares_known_clients() {
        assert_eq!(evicted("* * 1a 1a 2 3 4 5"), 4);
        assert_eq!(evicted("* 1a 1a 2b 3b 4b 5b 6"), 3);
    }

    #[test]
    fn flood_from_one_user_spares_an_address_that_is_shared_with_another() {
        assert_eq!(evicted("1ab 2a 3a 4a 5a 6a 7a 8a"), 1);
        assert_eq!(evicted("1ab 2b 3b 4b 5b 6b 7b 8b"), 1);
    }

    #[test]
    fn flood_from_a_known_address_spares_the_others() {
        assert_eq!(evicted("1 1 2a 3a 3a 3a 3a 3a"), 3);
    }
}
