//! Who may ask for what: users, their permissions, and what slows down those who guess passwords.
//!
//! Permissions are written as Corda's: `ALL`, `InvokeRpc.<operation>`, `StartFlow.<flow class>`;
//! a trailing `*` stands for any ending. Corda's newer form names the interface, too:
//! `InvokeRpc:<interface>#<operation>`. Pure: the time is an argument.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_flow::FlowTrace;
use quorate_identity::SecureHash;
use quorate_rpc::{ErrorCode, Method, Password, RpcError};

/// Failed logins of a user from an address from which that user has not logged in before.
///
/// Those of a user are not counted together wherever they come from: whoever knows a name could keep its owner from logging in.
/// The price is that a guesser with many addresses may use all of them.
const STRANGER: Allowance = Allowance {
    failures: 3,
    refill: Duration::from_secs(30),
};
/// Failed logins of a user from an address from which that user has logged in before. It may be a load balancer's, which
/// he shares with guessers: a few failures must not lock him out.
const ACQUAINTANCE: Allowance = Allowance {
    failures: 100,
    refill: Duration::from_secs(1),
};
/// Failed logins from one address, whatever names are tried, without those of users who have logged in from it before.
const ADDRESS: Allowance = Allowance {
    failures: 100,
    refill: Duration::from_secs(1),
};
/// Users and addresses with failures that are remembered; the oldest give way.
const MAX_REMEMBERED: usize = 4096;
/// Users at addresses from which they have logged in that are remembered; the latest stay.
const MAX_KNOWN: usize = 1024;
/// Longest user name and password, in bytes.
const MAX_CREDENTIAL_BYTES: usize = 1024;

/// The interfaces of Corda's that have operations which this node has, too.
const CORDA_RPC_OPS: &str = "net.corda.core.messaging.CordaRPCOps";
const INTERNAL_RPC_OPS: &str = "net.corda.core.internal.messaging.InternalCordaRPCOps";
const FLOW_MANAGER_RPC_OPS: &str = "net.corda.core.messaging.flows.FlowManagerRPCOps";
const FLOW_RPC_OPS: &str = "net.corda.client.rpc.proxy.FlowRPCOps";
const FLOW_STATUS_RPC_OPS: &str = "net.corda.client.rpc.proxy.NodeFlowStatusRpcOps";

/// Interfaces whose operations are in another one, too: it extends them, or had them before.
const ALSO_IN: [(&str, &str); 3] = [
    (CORDA_RPC_OPS, INTERNAL_RPC_OPS),
    (FLOW_MANAGER_RPC_OPS, INTERNAL_RPC_OPS),
    (
        FLOW_MANAGER_RPC_OPS,
        "net.corda.core.internal.messaging.FlowManagerRPCOps",
    ),
];

/// The interface in which Corda has an operation, or would have it, and whether the operation changes nothing.
fn interface_of(method: Method) -> (&'static str, bool) {
    use Method as M;
    match method {
        M::StartFlow
        | M::RemoveClientId
        | M::RemoveClientIdAsAdmin
        | M::KillFlow
        | M::UploadAttachment
        | M::AcceptNewNetworkParameters
        | M::SetFlowsDrainingModeEnabled
        | M::Terminate => (CORDA_RPC_OPS, false),
        M::ReattachFlowWithClientId
        | M::FinishedFlowsWithClientIds
        | M::FinishedFlowsWithClientIdsAsAdmin
        | M::StateMachinesSnapshot
        | M::StateMachinesFeed
        | M::RegisteredFlows
        | M::VaultQuery
        | M::VaultTrack
        | M::Transaction
        | M::AttachmentExists
        | M::QueryAttachments
        | M::OpenAttachment
        | M::NodeInfo
        | M::NetworkMapSnapshot
        | M::NetworkMapFeed
        | M::NotaryIdentities
        | M::NetworkParameters
        | M::WellKnownPartyFromX500Name
        | M::CurrentNodeTime
        | M::NodeDiagnosticInfo
        | M::IsFlowsDrainingModeEnabled => (CORDA_RPC_OPS, true),
        M::DumpCheckpoints => (FLOW_MANAGER_RPC_OPS, true),
        M::PauseFlow
        | M::RetryFlow
        | M::PauseAllFlows
        | M::PauseAllHospitalizedFlows
        | M::RetryAllPausedFlows
        | M::RetryAllPausedHospitalizedFlows => (FLOW_RPC_OPS, false),
        M::FlowStatus | M::HospitalSnapshot => (FLOW_STATUS_RPC_OPS, true),
    }
}

/// Whether an operation does not ask whose a client id is. No `*` stands for it.
fn is_for_administrators(method: Method) -> bool {
    matches!(
        method,
        Method::RemoveClientIdAsAdmin | Method::FinishedFlowsWithClientIdsAsAdmin
    )
}

/// Every name that an operation has.
fn names(method: Method) -> impl Iterator<Item = &'static str> {
    std::iter::once(method.name()).chain(method.aliases().iter().copied())
}

/// A user as configured.
#[derive(Debug, Clone)]
pub struct RpcUser {
    /// The name.
    pub username: String,
    /// The password.
    pub password: Password,
    /// `ALL`, `InvokeRpc.x`, `StartFlow.y`.
    pub permissions: Vec<String>,
}

/// The configured users cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    /// Basic authorization cannot carry the name.
    #[error(
        "'{0}' cannot be the name of an RPC user: a name is not empty, not longer than \
         {MAX_CREDENTIAL_BYTES} bytes, and has neither ':' nor control characters"
    )]
    Name(String),
    /// An empty password, or one too long to be sent.
    #[error("the password of RPC user '{0}' is empty or longer than {MAX_CREDENTIAL_BYTES} bytes")]
    Password(String),
    /// The same name twice.
    #[error("RPC user '{0}' is configured twice")]
    Twice(String),
    /// Not a permission.
    #[error(
        "'{permission}' of RPC user '{user}' is not a permission: write ALL, \
         InvokeRpc.<operation> or StartFlow.<flow class>"
    )]
    Permission {
        /// Whose.
        user: String,
        /// What was written.
        permission: String,
    },
}

/// What a user may do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Permissions {
    all: bool,
    /// Operations by name or prefix (`vault*`), and flows likewise.
    invoke: Patterns,
    start: Patterns,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Patterns {
    exact: BTreeSet<String>,
    prefixes: Vec<String>,
}

impl Patterns {
    fn add(&mut self, pattern: &str) {
        match pattern.strip_suffix('*') {
            Some(prefix) => self.prefixes.push(prefix.to_owned()),
            None => {
                self.exact.insert(pattern.to_owned());
            }
        }
    }

    fn cover(&self, name: &str) -> bool {
        self.exact.contains(name) || self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }
}

impl Permissions {
    fn add(&mut self, permission: &str) -> bool {
        if permission.eq_ignore_ascii_case("ALL") {
            self.all = true;
            return true;
        }
        let Some(at) = permission.find(['.', ':']) else {
            return false;
        };
        let (kind, rest) = permission.split_at(at);
        let is = |known: &str| kind.eq_ignore_ascii_case(known);
        match rest.split_at(1) {
            (_, "") => return false,
            (".", name) if is("InvokeRpc") => self.invoke.add(name),
            (".", class) if is("StartFlow") => self.start.add(class),
            (":", name) if is("InvokeRpc") => match name.split_once('#') {
                Some((interface, what)) if !interface.is_empty() && !what.is_empty() => {
                    self.add_of(interface, what);
                }
                _ => return false,
            },
            _ => return false,
        }
        true
    }

    /// One operation of an interface, or `ALL`, or those that change nothing: `READ_ONLY`.
    fn add_of(&mut self, interface: &str, what: &str) {
        let is = |known: &str| interface.eq_ignore_ascii_case(known);
        let are = |group: &str| what.eq_ignore_ascii_case(group);
        let meant = Method::all().filter(|method| {
            let (place, reads) = interface_of(*method);
            let also = |&(its, other): &(&str, &str)| its == place && is(other);
            let has_it = is(place) || ALSO_IN.iter().any(also);
            has_it && (are("ALL") || reads && are("READ_ONLY") || names(*method).any(are))
        });
        let mut meant: Vec<_> = meant.map(|method| method.name().to_owned()).collect();
        if meant.is_empty() {
            // It allows nothing, and is told of as what it is.
            meant.push(format!("{interface}#{what}"));
        }
        self.invoke.exact.extend(meant);
    }

    /// Whether the operation is allowed.
    pub(super) fn may_invoke(&self, method: Method) -> bool {
        let covers = || names(method).any(|name| self.invoke.cover(name));
        self.all || self.is_named(method) || !is_for_administrators(method) && covers()
    }

    /// Whether the operation is allowed by a name of its own.
    fn is_named(&self, method: Method) -> bool {
        names(method).any(|name| self.invoke.exact.contains(name))
    }

    /// Whether flows of this class may be started, and their outcomes asked for. Who may use the operation that starts
    /// flows, and has it by its name, may start all of them, as with Corda.
    pub(super) fn may_start(&self, flow: &str) -> bool {
        self.all || self.start.cover(flow) || self.is_named(Method::StartFlow)
    }
}

/// Who makes a call.
#[derive(Clone)]
pub struct Caller {
    /// The user.
    pub user: Arc<str>,
    /// From where: an IP address and port.
    pub origin: String,
    /// By which interface.
    pub interface: &'static str,
    /// The span of this call, if it is traced, and what caused it.
    pub trace: Option<FlowTrace>,
    permissions: Arc<Permissions>,
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.user, self.origin)
    }
}

impl Caller {
    /// Refuses an operation that the user may not use, naming the missing permission.
    pub fn require(&self, method: Method) -> Result<(), RpcError> {
        if self.permissions.may_invoke(method) {
            return Ok(());
        }
        Err(self.lacks(&method.permission()))
    }

    /// Refuses the start of a flow that the user may not start.
    pub fn require_start(&self, flow: &str) -> Result<(), RpcError> {
        if self.permissions.may_start(flow) {
            return Ok(());
        }
        Err(self.lacks(&format!("StartFlow.{flow}")))
    }

    /// Whether the user may ask for this operation about any flow.
    pub fn may_invoke(&self, method: Method) -> bool {
        self.permissions.may_invoke(method)
    }

    fn lacks(&self, permission: &str) -> RpcError {
        RpcError::new(
            ErrorCode::PermissionDenied,
            format!("user '{}' lacks the permission {permission}", self.user),
        )
        .with_remedy(format!(
            "add \"{permission}\" to the user's permissions in node.conf"
        ))
    }
}

/// The users of a node.
#[derive(Debug, Clone, Default)]
pub struct Users {
    users: BTreeMap<Arc<str>, Entry>,
}

#[derive(Debug, Clone)]
struct Entry {
    /// Comparing digests takes the same time wherever two passwords differ.
    password: SecureHash,
    permissions: Arc<Permissions>,
}

fn digest(password: &str) -> SecureHash {
    SecureHash::of_parts(&[b"quorate rpc password", password.as_bytes()])
}

fn same(left: &SecureHash, right: &SecureHash) -> bool {
    let pairs = left.as_bytes().iter().zip(right.as_bytes());
    let difference = pairs.fold(0, |sum, (a, b)| sum | std::hint::black_box(a ^ b));
    difference == 0
}

impl Users {
    /// Checks the configured users.
    ///
    /// A permission for an operation that this node does not have is kept and does nothing: a
    /// node.conf may name operations of another version. [`Users::unknown_operations`] tells them.
    pub fn new(configured: impl IntoIterator<Item = RpcUser>) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        for user in configured {
            let name = user.username;
            if name.is_empty()
                || name.len() > MAX_CREDENTIAL_BYTES
                || name.contains(|c: char| c == ':' || c.is_control())
            {
                return Err(UsersError::Name(name.chars().take(64).collect()));
            }
            let password = user.password.reveal();
            if password.is_empty() || password.len() > MAX_CREDENTIAL_BYTES {
                return Err(UsersError::Password(name));
            }
            let mut permissions = Permissions::default();
            for permission in &user.permissions {
                if !permissions.add(permission.trim()) {
                    let permission = permission.clone();
                    return Err(UsersError::Permission {
                        user: name,
                        permission,
                    });
                }
            }
            let entry = Entry {
                password: digest(password),
                permissions: Arc::new(permissions),
            };
            if users.insert(Arc::from(name.as_str()), entry).is_some() {
                return Err(UsersError::Twice(name));
            }
        }
        Ok(Self { users })
    }

    /// Operations named in permissions that this node does not have, for a warning at start.
    pub fn unknown_operations(&self) -> BTreeSet<String> {
        let named = self
            .users
            .values()
            .flat_map(|entry| &entry.permissions.invoke.exact);
        named
            .filter(|name| name.parse::<Method>().is_err())
            .cloned()
            .collect()
    }

    fn check(&self, user: &str, password: &str) -> Option<(Arc<str>, Arc<Permissions>)> {
        let given = digest(password);
        let Some((name, entry)) = self.users.get_key_value(user) else {
            // An unknown user costs the same comparison as a known one.
            let _ = same(&given, &SecureHash::of(user.as_bytes()));
            return None;
        };
        same(&given, &entry.password).then(|| (name.clone(), entry.permissions.clone()))
    }
}

/// What is known about one connection: where it comes from, and who has logged in on it.
#[derive(Clone)]
pub(super) struct Connection {
    peer: std::net::SocketAddr,
    verified: Arc<Mutex<Option<(SecureHash, Caller)>>>,
}

impl Connection {
    /// A connection on which nobody has logged in.
    pub(super) fn new(peer: std::net::SocketAddr) -> Self {
        Self {
            peer,
            verified: Arc::default(),
        }
    }

    /// Where it comes from.
    pub(super) fn peer(&self) -> std::net::SocketAddr {
        self.peer
    }

    /// Whether somebody has logged in on it.
    pub(super) fn has_logged_in(&self) -> bool {
        let verified = self.verified.lock();
        verified.unwrap_or_else(PoisonError::into_inner).is_some()
    }
}

/// The check that every call passes.
#[derive(Debug)]
pub(super) struct Gatekeeper {
    users: Users,
    logins: Mutex<Logins>,
}

impl Gatekeeper {
    /// A check against these users.
    pub(super) fn new(users: Users) -> Self {
        Self {
            users,
            logins: Mutex::default(),
        }
    }

    /// Who calls, by the value of the `authorization` header.
    ///
    /// What has been proved on a connection stays proved on it, whatever others do meanwhile:
    /// the waiting times are for new proofs only. They do not depend on whether the password
    /// offered is right, so nothing can be learnt by guessing during one.
    ///
    /// New proofs are checked one at a time. Each costs a hash of a short text, so they need no queue.
    pub(super) fn identify(
        &self,
        connection: &Connection,
        authorization: Option<&[u8]>,
        interface: &'static str,
        now: Instant,
    ) -> Result<Caller, RpcError> {
        let header = authorization.ok_or_else(|| {
            RpcError::new(
                ErrorCode::Unauthenticated,
                "the call carries no credentials",
            )
            .with_remedy(
                "send an authorization header: Basic, user name and password of an RPC user",
            )
        })?;
        let mut verified = connection
            .verified
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let proof = SecureHash::of(header);
        if let Some((known, caller)) = &*verified
            && same(known, &proof)
        {
            return Ok(caller.clone());
        }
        let (user, password) = basic(header).ok_or_else(|| {
            RpcError::new(
                ErrorCode::Unauthenticated,
                "the authorization header is not basic authorization",
            )
        })?;
        let address = connection.peer.ip();
        let mut logins = self.logins.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = logins.wait(&user, address, now);
        if !wait.is_zero() {
            let seconds = wait.as_secs() + 1;
            return Err(RpcError::new(
                ErrorCode::TooManyAttempts,
                "there were too many failed logins from this address",
            )
            .with_remedy(format!("try again in {seconds} s, or from another address")));
        }
        match self.users.check(&user, &password) {
            Some((user, permissions)) => {
                logins.succeeded(&user, address);
                let caller = Caller {
                    user,
                    origin: connection.peer.to_string(),
                    interface,
                    trace: None,
                    permissions,
                };
                *verified = Some((proof, caller.clone()));
                Ok(caller)
            }
            None => {
                logins.failed(&user, address, now);
                Err(RpcError::new(
                    ErrorCode::Unauthenticated,
                    "the user name or the password is wrong",
                ))
            }
        }
    }

    /// The user whose name stands in an `authorization` header, right or wrong as the password may be; `None` for a name
    /// that nobody has, which may well be a password in the wrong field.
    pub(super) fn named(&self, authorization: &[u8]) -> Option<Arc<str>> {
        let (user, _) = basic(authorization)?;
        let (name, _) = self.users.users.get_key_value(user.as_str())?;
        Some(name.clone())
    }
}

/// User name and password of a basic authorization header.
fn basic(header: &[u8]) -> Option<(String, zeroize::Zeroizing<String>)> {
    let text = std::str::from_utf8(header).ok()?;
    let (scheme, encoded) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || encoded.len() > 4 * MAX_CREDENTIAL_BYTES {
        return None;
    }
    let decoded = zeroize::Zeroizing::new(STANDARD.decode(encoded.trim()).ok()?);
    let (user, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((
        user.to_owned(),
        zeroize::Zeroizing::new(password.to_owned()),
    ))
}

/// How many logins may fail at once, and after which time one more may.
#[derive(Debug, Clone, Copy)]
struct Allowance {
    failures: u32,
    refill: Duration,
}

/// Whose failures are counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Suspect {
    /// A user at an address, by the hash of the name: it may be any text.
    User(SecureHash, IpAddr),
    Address(IpAddr),
}

impl Suspect {
    fn user(name: &str, address: IpAddr) -> Self {
        Self::User(SecureHash::of(name.as_bytes()), subnet(address))
    }
}

/// What is remembered of logins, bounded.
#[derive(Debug, Default)]
struct Logins {
    /// When all failures are forgotten: each puts it off by the time in which one more is allowed.
    failures: HashMap<Suspect, Instant>,
    /// In the order of first failure; the first gives way when there are too many.
    order: VecDeque<Suspect>,
    /// Users at addresses from which they have logged in, the latest last.
    known: VecDeque<Suspect>,
}

impl Logins {
    /// Whose failures hold up a login, and count if it fails.
    fn suspects(&self, user: &str, address: IpAddr) -> Vec<(Suspect, Allowance)> {
        let user = Suspect::user(user, address);
        if self.known.contains(&user) {
            return vec![(user, ACQUAINTANCE)];
        }
        let address = Suspect::Address(subnet(address));
        vec![(user, STRANGER), (address, ADDRESS)]
    }

    /// How long a login has to wait.
    fn wait(&self, user: &str, address: IpAddr, now: Instant) -> Duration {
        let suspects = self.suspects(user, address).into_iter();
        let waits = suspects.filter_map(|(suspect, allowance)| {
            let left = self.failures.get(&suspect)?.saturating_duration_since(now);
            Some(left.saturating_sub(allowance.refill * (allowance.failures - 1)))
        });
        waits.max().unwrap_or_default()
    }

    fn failed(&mut self, user: &str, address: IpAddr, now: Instant) {
        for (suspect, allowance) in self.suspects(user, address) {
            if !self.failures.contains_key(&suspect) {
                if self.failures.len() >= MAX_REMEMBERED
                    && let Some(oldest) = self.order.pop_front()
                {
                    self.failures.remove(&oldest);
                }
                self.order.push_back(suspect);
            }
            let forgotten = self.failures.entry(suspect).or_insert(now);
            *forgotten = now.max(*forgotten) + allowance.refill;
        }
    }

    fn succeeded(&mut self, user: &str, address: IpAddr) {
        let user = Suspect::user(user, address);
        self.known.retain(|known| *known != user);
        if self.known.len() >= MAX_KNOWN {
            self.known.pop_front();
        }
        self.known.push_back(user);
    }
}

/// Whoever has an IPv6 address has a whole /64 of them.
fn subnet(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => {
            let prefix = u128::from(address) & (u128::MAX << 64);
            IpAddr::V6(prefix.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str, permissions: &[&str]) -> RpcUser {
        RpcUser {
            username: name.into(),
            password: Password::from("pa:ss"),
            permissions: permissions.iter().map(ToString::to_string).collect(),
        }
    }

    fn header(user: &str, password: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))).into_bytes()
    }

    trait ByGrpc {
        fn identify_by_grpc(
            &self,
            connection: &Connection,
            authorization: Option<&[u8]>,
            now: Instant,
        ) -> Result<Caller, RpcError>;
    }

    impl ByGrpc for Gatekeeper {
        fn identify_by_grpc(
            &self,
            connection: &Connection,
            authorization: Option<&[u8]>,
            now: Instant,
        ) -> Result<Caller, RpcError> {
            self.identify(connection, authorization, crate::rpc::GRPC_INTERFACE, now)
        }
    }

    fn from(address: &str) -> Connection {
        Connection::new(address.parse().unwrap())
    }

    #[test]
    fn permissions_are_by_method_by_flow_or_all() {
        let users = Users::new([
            user("ops", &["ALL"]),
            user(
                "app",
                &[
                    "InvokeRpc.vaultQueryBy",
                    "StartFlow.cash.Payment",
                    "StartFlow.iou.*",
                ],
            ),
        ])
        .unwrap();
        let gate = Gatekeeper::new(users);
        let who = |name| {
            let header = header(name, "pa:ss");
            gate.identify_by_grpc(&from("10.0.0.1:1"), Some(&header), Instant::now())
                .unwrap()
        };
        let ops = who("ops");
        assert!(Method::all().all(|method| ops.require(method).is_ok()));
        ops.require_start("any.Flow").unwrap();
        let app = who("app");
        app.require(Method::VaultQuery).unwrap();
        app.require_start("cash.Payment").unwrap();
        app.require_start("iou.Issue").unwrap();
        let refused = app.require(Method::KillFlow).unwrap_err();
        assert_eq!(refused.code, ErrorCode::PermissionDenied);
        assert!(refused.message.contains("InvokeRpc.killFlow"), "{refused}");
        let refused = app.require_start("cash.PaymentX").unwrap_err();
        assert!(
            refused.message.contains("StartFlow.cash.PaymentX"),
            "{refused}"
        );
    }

    #[test]
    fn cordas_newer_permissions_allow_what_they_do_there() {
        use Method as M;
        let may = |permission: &str| {
            let mut permissions = Permissions::default();
            assert!(permissions.add(permission), "{permission}");
            permissions
        };
        let all = may("InvokeRpc:net.corda.core.messaging.CordaRPCOps#ALL");
        assert!(all.may_invoke(M::Terminate) && all.may_invoke(M::VaultQuery));
        assert!(all.may_start("any.Flow"));
        assert!(!all.may_invoke(M::DumpCheckpoints) && !all.may_invoke(M::PauseAllFlows));
        let internal = may("InvokeRpc:net.corda.core.internal.messaging.InternalCordaRPCOps#ALL");
        assert!(internal.may_invoke(M::DumpCheckpoints) && internal.may_invoke(M::Terminate));

        let read = may("InvokeRpc:net.corda.core.messaging.CordaRPCOps#READ_ONLY");
        assert!(read.may_invoke(M::VaultQuery) && read.may_invoke(M::StateMachinesFeed));
        assert!(!read.may_invoke(M::Terminate) && !read.may_start("any.Flow"));

        // In any case, by any of its names, and nothing else.
        let one = may("invokerpc:net.corda.core.messaging.cordarpcops#vaultqueryby");
        let allowed: Vec<M> = M::all().filter(|method| one.may_invoke(*method)).collect();
        assert_eq!(allowed, [M::VaultQuery]);
        let flows = may("InvokeRpc:net.corda.client.rpc.proxy.FlowRPCOps#ALL");
        assert!(flows.may_invoke(M::RetryFlow) && !flows.may_invoke(M::KillFlow));
        // Somebody else's interface may have an operation of the same name.
        let other = may("InvokeRpc:com.example.CustomOps#terminate");
        assert!(!M::all().any(|method| other.may_invoke(method)));

        // Corda has had this one in three places.
        for interface in [
            "net.corda.core.messaging.flows.FlowManagerRPCOps",
            "net.corda.core.internal.messaging.FlowManagerRPCOps",
            "net.corda.core.internal.messaging.InternalCordaRPCOps",
        ] {
            let dump = may(&format!("InvokeRpc:{interface}#dumpCheckpoints"));
            let allowed: Vec<M> = M::all().filter(|method| dump.may_invoke(*method)).collect();
            assert_eq!(allowed, [M::DumpCheckpoints], "{interface}");
        }

        // Corda's older way to allow all flows. A `*` leaves them out.
        assert!(may("InvokeRpc.startFlow").may_start("any.Flow"));
        assert!(!may("InvokeRpc.*").may_start("any.Flow"));
    }

    #[test]
    fn what_reaches_over_the_client_ids_of_others_has_to_be_named() {
        use Method as M;
        let allowed = |permission: &str| {
            let mut permissions = Permissions::default();
            assert!(permissions.add(permission), "{permission}");
            [
                M::RemoveClientId,
                M::RemoveClientIdAsAdmin,
                M::FinishedFlowsWithClientIds,
                M::FinishedFlowsWithClientIdsAsAdmin,
            ]
            .map(|method| permissions.may_invoke(method))
        };
        assert_eq!(allowed("InvokeRpc.*"), [true, false, true, false]);
        let begins_like_it = allowed("InvokeRpc.removeClientIdAs*");
        assert_eq!(begins_like_it, [false; 4]);
        let named = allowed("InvokeRpc.removeClientIdAsAdmin");
        assert_eq!(named, [false, true, false, false]);
        assert_eq!(allowed("ALL"), [true; 4]);
    }

    #[test]
    fn configured_nonsense_is_named() {
        let refused = |users: Vec<RpcUser>| Users::new(users).unwrap_err().to_string();
        assert!(refused(vec![user("a:b", &[])]).contains("a:b"));
        assert!(refused(vec![user("a", &[]), user("a", &[])]).contains("twice"));
        assert!(refused(vec![user("a", &["StartFlow"])]).contains("'StartFlow'"));
        assert!(refused(vec![user("a", &["InvokeRpc."])]).contains("InvokeRpc."));
        assert!(refused(vec![user("a", &["EVERYTHING"])]).contains("ALL"));
        assert!(refused(vec![user("a", &["InvokeRpc:nodeInfo"])]).contains("InvokeRpc:"));
        let users = Users::new([user("a", &["InvokeRpc.vaultQuery", "InvokeRpc.jdbc"])]).unwrap();
        assert_eq!(
            users.unknown_operations(),
            BTreeSet::from(["jdbc".to_owned()])
        );
        assert!(!format!("{users:?}").contains("pa:ss"));
    }

    /// Logs in on a new connection.
    fn login(
        gate: &Gatekeeper,
        address: &str,
        user: &str,
        password: &str,
        now: Instant,
    ) -> Result<(), ErrorCode> {
        let connection = from(&format!("{address}:1"));
        let caller = gate.identify_by_grpc(&connection, Some(&header(user, password)), now);
        caller.map(drop).map_err(|error| error.code)
    }

    #[test]
    fn who_guesses_has_to_wait_and_the_owner_elsewhere_has_not() {
        let gate = Gatekeeper::new(Users::new([user("ops", &["ALL"])]).unwrap());
        let now = Instant::now();
        let guess = |now| login(&gate, "10.0.0.2", "ops", "guess", now);
        for _ in 0..STRANGER.failures {
            assert_eq!(guess(now), Err(ErrorCode::Unauthenticated));
        }
        // Now even the right password has to wait there …
        let right = |address, now| login(&gate, address, "ops", "pa:ss", now);
        assert_eq!(right("10.0.0.2", now), Err(ErrorCode::TooManyAttempts));
        // … and nowhere else.
        right("10.0.0.3", now).unwrap();
        // After the wait there is one more attempt.
        let later = now + STRANGER.refill;
        assert_eq!(guess(later), Err(ErrorCode::Unauthenticated));
        assert_eq!(right("10.0.0.2", later), Err(ErrorCode::TooManyAttempts));
        right("10.0.0.2", later + STRANGER.refill).unwrap();
    }

    #[test]
    fn who_has_logged_in_from_an_address_is_not_locked_out_by_a_few_failures_there() {
        let users = [user("ops", &["ALL"]), user("app", &["ALL"])];
        let gate = Gatekeeper::new(Users::new(users).unwrap());
        let now = Instant::now();
        // That of a load balancer, say.
        let login = |user, password, now| login(&gate, "10.0.0.1", user, password, now);
        let settled = from("10.0.0.1:2");
        let right = header("ops", "pa:ss");
        gate.identify_by_grpc(&settled, Some(&right), now).unwrap();
        for _ in 0..ACQUAINTANCE.failures {
            login("ops", "pa:ss", now).unwrap();
            let refused = login("ops", "guess", now);
            assert_eq!(refused, Err(ErrorCode::Unauthenticated));
        }
        // Guessing has its limit there, too …
        let refused = login("ops", "pa:ss", now);
        assert_eq!(refused, Err(ErrorCode::TooManyAttempts));
        login("ops", "pa:ss", now + ACQUAINTANCE.refill).unwrap();
        // … which is no concern of other users, nor of connections that have logged in.
        login("app", "pa:ss", now).unwrap();
        gate.identify_by_grpc(&settled, Some(&right), now).unwrap();
    }

    #[test]
    fn strangers_at_an_address_are_slowed_down_whatever_names_they_try() {
        let users = [user("ops", &["ALL"]), user("app", &["ALL"])];
        let gate = Gatekeeper::new(Users::new(users).unwrap());
        let now = Instant::now();
        login(&gate, "[2001:db8::1]", "ops", "pa:ss", now).unwrap();
        for n in 0..ADDRESS.failures {
            let address = format!("[2001:db8::{n}]");
            let refused = login(&gate, &address, &format!("user{n}"), "guess", now);
            assert_eq!(refused, Err(ErrorCode::Unauthenticated));
        }
        let right = |user| login(&gate, "[2001:db8::ffff]", user, "pa:ss", now);
        assert_eq!(right("app"), Err(ErrorCode::TooManyAttempts));
        right("ops").unwrap();
    }

    #[test]
    fn what_is_remembered_of_logins_is_bounded() {
        let gate = Gatekeeper::new(Users::new([user("ops", &["ALL"])]).unwrap());
        let now = Instant::now();
        for n in 0..2 * MAX_REMEMBERED {
            let address = format!("10.{}.{}.1", n / 256, n % 256);
            let refused = login(&gate, &address, "ops", "guess", now);
            assert_eq!(refused, Err(ErrorCode::Unauthenticated));
        }
        for n in 0..2 * MAX_KNOWN {
            let address = format!("11.{}.{}.1", n / 256, n % 256);
            login(&gate, &address, "ops", "pa:ss", now).unwrap();
        }
        let logins = gate.logins.lock().unwrap();
        assert_eq!(logins.failures.len(), MAX_REMEMBERED);
        assert_eq!(logins.order.len(), MAX_REMEMBERED);
        assert_eq!(logins.known.len(), MAX_KNOWN);
    }

    #[test]
    fn headers_of_nonsense_are_refused() {
        let gate = Gatekeeper::new(Users::new([user("ops", &["ALL"])]).unwrap());
        let long = format!("Basic {}", "A".repeat(100_000));
        for header in [
            &b""[..],
            b"Basic",
            b"Basic ",
            b"Bearer abc",
            b"Basic !!!",
            b"Basic b3Bz",
            b"\xff\xfe",
            long.as_bytes(),
        ] {
            let refused = gate.identify_by_grpc(&from("10.0.0.1:1"), Some(header), Instant::now());
            assert_eq!(refused.unwrap_err().code, ErrorCode::Unauthenticated);
        }
        let refused = gate
            .identify_by_grpc(&from("10.0.0.1:1"), None, Instant::now())
            .unwrap_err();
        assert!(refused.remedy.is_some());
    }
}
