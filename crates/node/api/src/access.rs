//! RPC authentication and authorisation: users, permissions, and rate limiting of failed logins.
//!
//! Permissions use Corda's syntax: `ALL`, `InvokeRpc.<operation>` and `StartFlow.<flow class>`. A
//! trailing `*` matches any suffix. Corda's newer form `InvokeRpc:<interface>#<operation>` is also
//! supported. A user may also be limited to accounts, which no permission overrides. This module does no
//! I/O and takes the current time as an argument.
//!
//! A password may be configured as an Argon2 hash. The hash is computed only until the user's first
//! successful login. Later logins, correct or not, are compared with a digest in memory.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_flow::{FlowTrace, Origin};
use quorate_identity::password_hash::{PasswordHash, PasswordHashError};
use quorate_identity::{HmacKey, SecureHash};
use quorate_ledger::contract_policy::{PLATFORM_APP, app_of};
use quorate_ledger::{AccountName, Timestamp};
use quorate_rpc::methods::{CORDA_RPC_OPS, FLOW_MANAGER_RPC_OPS};
use quorate_rpc::{ErrorCode, Method, Password, RpcError};
use quorate_runtime::config::{PASSWORD_RULE, is_weak_password};
use quorate_runtime::tasks::{blocking, lock};

use super::known_logins::KnownLogins;
use super::login_queue::{LoginQueue, WeakMap};
use super::shares::{AddressGroup, Client, ConnectionHolder, TrustLevel};

/// The limit on a user's failed logins from an address that the user has not logged in from before.
const NEW_ADDRESS_LIMIT: RateLimit = RateLimit { burst: 3, refill: Duration::from_secs(30) };
/// The limit on a user's failed logins from an address that the user has logged in from before.
///
/// The address may be a load balancer that attackers also use, so a few failures must not delay
/// the user.
const KNOWN_ADDRESS_LIMIT: RateLimit = RateLimit { burst: 100, refill: Duration::from_secs(1) };
/// The limit on failed logins from one address, across all user names. Users who have logged in
/// from that address before are exempt.
const PER_ADDRESS_LIMIT: RateLimit = RateLimit { burst: 100, refill: Duration::from_secs(1) };
/// The limit on a user's failed logins from all new addresses together, which may be forged. One
/// address cannot exhaust it.
/// Each [`AddressGroup`] with only former passwords has a separate limit of the same size.
const PER_NAME_LIMIT: RateLimit = RateLimit { burst: 100, refill: Duration::from_secs(1) };
/// The maximum number of RPC users and client addresses whose failed logins are tracked. The oldest
/// entry is evicted first.
const MAX_FAILURE_ENTRIES: usize = 4096;
/// The maximum length of a user name or password, in bytes.
pub const MAX_CREDENTIAL_BYTES: usize = 1024;
/// How long a login above a limit of its own address waits before it joins the queues. It is well
/// below the connect timeout of clients.
const THROTTLE_DELAY: Duration = Duration::from_secs(2);
/// The minimum interval between the delayed logins of one [`Queue`]. A port full of guessers
/// can hold a user in one queue for about 15 seconds. Guessing a strong password takes too long anyway.
const THROTTLE_INTERVAL: Duration = Duration::from_millis(10);
/// The minimum duration of a failed login if any password is hashed. It hides whether the user
/// exists only if the hash, including its time in the queue, takes less than this.
const FAILED_LOGIN_DURATION: Duration = Duration::from_millis(250);

const INTERNAL_RPC_OPS: &str = "net.corda.core.internal.messaging.InternalCordaRPCOps";

/// Pairs of Corda RPC interfaces where the second also contains the operations of the first,
/// because it extends the first or declared them in an earlier version.
const INTERFACE_ALIASES: [(&str, &str); 3] = [
    (CORDA_RPC_OPS, INTERNAL_RPC_OPS),
    (FLOW_MANAGER_RPC_OPS, INTERNAL_RPC_OPS),
    (FLOW_MANAGER_RPC_OPS, "net.corda.core.internal.messaging.FlowManagerRPCOps"),
];

/// An RPC user as defined in the node configuration.
#[derive(Debug, Clone)]
pub struct RpcUser {
    /// The name that the user logs in with.
    pub username: String,
    /// The password that the RPC user logs in with, or its Argon2 hash as a PHC string.
    pub password: Password,
    /// Whether a weak password fails even if it matches the hash, which another tool may have made.
    pub refuses_weak_password: bool,
    /// The user's permissions, each of the form `ALL`, `InvokeRpc.<operation>` or
    /// `StartFlow.<flow class>`.
    pub permissions: Vec<String>,
    /// The accounts to which the user is limited, or `None` if it acts for the whole node.
    pub accounts: Option<Vec<AccountName>>,
}

/// An error in the configured RPC users.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    /// A user name cannot be used with HTTP basic authentication.
    #[error(
        "'{0}' is not a valid RPC user name: a name must have 1 to {MAX_CREDENTIAL_BYTES} \
         bytes and must not contain ':' or control characters"
    )]
    InvalidName(String),
    /// A user's password is empty or too long.
    #[error("the password of RPC user '{0}' is empty or longer than {MAX_CREDENTIAL_BYTES} bytes")]
    InvalidPassword(String),
    /// A user's password starts like a hash, but cannot be used as one.
    #[error("the password hash of RPC user '{0}' {1}; use `quorate keys hash-password`")]
    InvalidHash(String, PasswordHashError),
    /// Two configured RPC users have the same name.
    #[error("RPC user '{0}' is configured twice")]
    Duplicate(String),
    /// A permission string has an invalid syntax.
    #[error(
        "'{permission}' of RPC user '{user}' is not a valid permission; use ALL, \
         InvokeRpc.<operation> or StartFlow.<flow class>"
    )]
    InvalidPermission {
        /// The user that has the invalid permission.
        user: String,
        /// The RPC permission string that has an invalid syntax.
        permission: String,
    },
}

/// The operations that a user may invoke and the flows that the user may start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    all: bool,
    /// Whether local-only methods are allowed. No configured permission sets this.
    local: bool,
    /// The RPC operations that the user may invoke, by name or by prefix (`vault*`). `start` holds
    /// the permitted flows in the same form.
    invoke: Patterns,
    start: Patterns,
    /// See [`Caller::accounts`].
    accounts: Option<BTreeSet<AccountName>>,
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

    fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.prefixes.is_empty()
    }

    fn matches(&self, name: &str) -> bool {
        self.exact.contains(name) || self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }
}

impl Permissions {
    /// Parses a list of permissions. The error is the first one with an invalid syntax.
    pub fn parse<'a>(texts: impl IntoIterator<Item = &'a String>) -> Result<Self, &'a str> {
        let mut permissions = Self::default();
        for text in texts {
            if !permissions.add(text.trim()) {
                return Err(text);
            }
        }
        Ok(permissions)
    }

    /// Limits the user to the accounts of all `lists`, if there is a list. It may be empty.
    #[must_use]
    pub(crate) fn with_accounts<'a>(
        mut self,
        lists: impl IntoIterator<Item = &'a Vec<AccountName>>,
    ) -> Self {
        for list in lists {
            self.accounts.get_or_insert_default().extend(list.iter().cloned());
        }
        self
    }

    pub fn unknown_operations(&self) -> impl Iterator<Item = String> {
        let named = self.invoke.exact.iter();
        let unmatched = self.invoke.prefixes.iter().filter(|prefix| {
            !Method::all().any(|it| it.names().any(|name| name.starts_with(prefix.as_str())))
        });
        let unknown = named.filter(|name| name.parse::<Method>().is_err()).cloned();
        unknown.chain(unmatched.map(|prefix| format!("{prefix}*")))
    }

    fn add(&mut self, permission: &str) -> bool {
        if permission.eq_ignore_ascii_case("ALL") {
            self.all = true;
            return true;
        }
        let Some(at) = permission.find(['.', ':']) else {
            return false;
        };
        let (kind, rest) = permission.split_at(at);
        let name_is = |known: &str| kind.eq_ignore_ascii_case(known);
        match rest.split_at(1) {
            (_, "") => return false,
            (".", name) if name_is("InvokeRpc") => self.invoke.add(name),
            (".", class) if name_is("StartFlow") => self.start.add(class),
            (":", name) if name_is("InvokeRpc") => match name.split_once('#') {
                Some((interface, operation)) if !interface.is_empty() && !operation.is_empty() => {
                    self.add_interface_permission(interface, operation);
                }
                _ => return false,
            },
            _ => return false,
        }
        true
    }

    /// Grants the user operations of a Corda RPC interface. `operation` is an operation name, `ALL`
    /// or `READ_ONLY`.
    fn add_interface_permission(&mut self, interface: &str, operation: &str) {
        let name_is = |known: &str| interface.eq_ignore_ascii_case(known);
        let operation_is = |group: &str| operation.eq_ignore_ascii_case(group);
        let granted = Method::all().filter(|method| {
            let home_interface = method.spec().interface;
            let is_alias =
                |&(original, other): &(&str, &str)| original == home_interface && name_is(other);
            let in_interface = name_is(home_interface) || INTERFACE_ALIASES.iter().any(is_alias);
            let in_group =
                operation_is("ALL") || method.spec().read_only && operation_is("READ_ONLY");
            in_interface
                && (in_group && !method.spec().admin_only || method.names().any(operation_is))
        });
        let mut granted: Vec<_> = granted.map(|method| method.name().to_owned()).collect();
        if granted.is_empty() {
            // The permission grants nothing. Keep its text, so that the warning about unknown
            // operations can name it.
            granted.push(format!("{interface}#{operation}"));
        }
        self.invoke.exact.extend(granted);
    }

    pub(crate) fn may_invoke(&self, method: Method) -> bool {
        if method.spec().local_only {
            return self.local;
        }
        let matches_pattern = || method.names().any(|name| self.invoke.matches(name));
        self.all
            || self.is_granted_by_name(method)
            || !method.spec().admin_only && matches_pattern()
    }

    /// Returns whether the user's permissions name the RPC operation exactly, not by a wildcard.
    fn is_granted_by_name(&self, method: Method) -> bool {
        method.names().any(|name| self.invoke.exact.contains(name))
    }

    /// Returns whether the user may start flows of this class and query their outcomes.
    ///
    /// As in Corda, a user who is granted the `startFlow` operation by name may start any flow.
    pub(crate) fn may_start(&self, flow: &str) -> bool {
        self.all || self.start.matches(flow) || self.is_granted_by_name(Method::StartFlow)
    }
}

/// The authenticated user behind an RPC call.
#[derive(Clone)]
pub struct Caller {
    /// The name of the authenticated user.
    pub user: Arc<str>,
    /// The IP address and port that the call came from, or the name of the control socket.
    pub origin: String,
    /// The interface that the call came through: gRPC, JSON over HTTP, the console or the control
    /// socket.
    pub interface: &'static str,
    /// The trace span of this RPC call and its parent span, if tracing is enabled.
    pub trace: Option<FlowTrace>,
    /// When an OIDC user's token or session expires, which ends streams and long polls.
    pub(crate) expires_at: Option<Timestamp>,
    permissions: Arc<Permissions>,
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.user, self.origin)
    }
}

impl Caller {
    /// Returns the caller on the control socket. A configured user's name cannot contain a colon,
    /// and an OIDC user's name starts with `oidc:`.
    pub fn local_operator() -> Self {
        Self {
            user: "local:operator".into(),
            origin: quorate_rpc::control::CONTROL_SOCKET.to_owned(),
            interface: super::SOCKET_INTERFACE,
            trace: None,
            expires_at: None,
            permissions: Arc::new(Permissions { all: true, local: true, ..Permissions::default() }),
        }
    }

    /// Returns the accounts to which the user is limited, or `None` if it acts for the whole node.
    pub fn accounts(&self) -> Option<&BTreeSet<AccountName>> {
        self.permissions.accounts.as_ref()
    }

    /// Returns whether the user's limit allows a flow with this origin. Any other must seem not to exist.
    pub fn may_see_flow(&self, origin: &Origin) -> bool {
        self.accounts().is_none() || matches!(origin, Origin::Rpc { user } if **user == *self.user)
    }

    /// Returns an error that names the missing permission, unless the RPC user may invoke `method`.
    pub fn require(&self, method: Method) -> Result<(), RpcError> {
        if self.accounts().is_some() && !method.spec().for_limited_users {
            return Err(self.not_for_limited_users(format_args!("call {method}")));
        }
        if self.permissions.may_invoke(method) {
            return Ok(());
        }
        Err(self.permission_denied(&method.permission()))
    }

    /// Returns an error that names the missing permission, unless the RPC user may start `flow`.
    pub fn require_start(&self, flow: &str) -> Result<(), RpcError> {
        // These create, share and list accounts, and repair the node.
        if self.accounts().is_some() && app_of(flow) == PLATFORM_APP {
            return Err(self.not_for_limited_users(format_args!("start {flow}")));
        }
        if self.permissions.may_start(flow) {
            return Ok(());
        }
        Err(self.permission_denied(&format!("StartFlow.{flow}")))
    }

    /// Returns an error if the RPC user may not call `method` with any arguments at all.
    pub(crate) fn require_for_some_arguments(&self, method: Method) -> Result<(), RpcError> {
        match method {
            Method::StartFlow if !self.permissions.start.is_empty() => Ok(()),
            Method::StartFlow => self.require_start("<flow class>"),
            Method::QueryFlows | Method::StartableFlows => {
                self.require_for_some_arguments(Method::StartFlow).or_else(|_| self.require(method))
            }
            _ => self.require(method),
        }
    }

    fn not_for_limited_users(&self, action: fmt::Arguments<'_>) -> RpcError {
        let message =
            format!("user '{}' is limited to accounts, so it may not {action}", self.user);
        RpcError::new(ErrorCode::PermissionDenied, message)
            .with_remedy("log in as a user that has no `accounts` in node.conf")
    }

    fn permission_denied(&self, permission: &str) -> RpcError {
        let message = format!("user '{}' lacks the permission {permission}", self.user);
        let remedy = format!("add \"{permission}\" to the user's permissions in node.conf");
        RpcError::new(ErrorCode::PermissionDenied, message).with_remedy(remedy)
    }
}

/// The validated RPC users of a node.
#[derive(Debug, Clone, Default)]
pub struct Users {
    users: BTreeMap<Arc<str>, UserEntry>,
}

#[derive(Debug, Clone)]
struct UserEntry {
    /// The digest of the configured text, which is the password or its hash.
    configured: SecureHash,
    hash: Option<Arc<PasswordHash>>,
    refuses_weak_password: bool,
    /// The digest of the password, once it is known. Digests have a fixed length, so they can be
    /// compared in constant time.
    password: Arc<OnceLock<SecureHash>>,
    permissions: Arc<Permissions>,
}

fn digest(password: &str) -> SecureHash {
    SecureHash::sha256_parts(&[b"quorate rpc password", password.as_bytes()])
}

fn constant_time_eq(left: &SecureHash, right: &SecureHash) -> bool {
    let pairs = left.as_bytes().iter().zip(right.as_bytes());
    let difference = pairs.fold(0, |sum, (a, b)| sum | std::hint::black_box(a ^ b));
    difference == 0
}

impl Users {
    /// Validates the configured users.
    ///
    /// A permission for an operation that this node does not have is accepted and grants nothing,
    /// because a `node.conf` may be written for another version. [`Users::unknown_operations`]
    /// lists such operations.
    pub fn new(configured: impl IntoIterator<Item = RpcUser>) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        for user in configured {
            let name = user.username;
            if name.is_empty()
                || name.len() > MAX_CREDENTIAL_BYTES
                || name.contains(|c: char| c == ':' || c.is_control())
            {
                return Err(UsersError::InvalidName(name.chars().take(64).collect()));
            }
            let password = user.password.expose();
            if password.is_empty() || password.len() > MAX_CREDENTIAL_BYTES {
                return Err(UsersError::InvalidPassword(name));
            }
            let permissions = Permissions::parse(&user.permissions).map_err(|permission| {
                UsersError::InvalidPermission {
                    user: name.clone(),
                    permission: permission.to_owned(),
                }
            })?;
            let configured = digest(password);
            let (hash, known) = if password.starts_with(PasswordHash::PREFIX) {
                let hash = PasswordHash::parse(password)
                    .map_err(|error| UsersError::InvalidHash(name.clone(), error))?;
                (Some(Arc::new(hash)), OnceLock::new())
            } else {
                (None, OnceLock::from(configured))
            };
            let entry = UserEntry {
                configured,
                hash,
                refuses_weak_password: user.refuses_weak_password,
                password: Arc::new(known),
                permissions: Arc::new(permissions.with_accounts(&user.accounts)),
            };
            if users.insert(Arc::from(name.as_str()), entry).is_some() {
                return Err(UsersError::Duplicate(name));
            }
        }
        Ok(Self { users })
    }

    /// Returns the RPC operations that users' permissions name but this node does not have, for a
    /// warning at startup.
    pub fn unknown_operations(&self) -> BTreeSet<String> {
        let entries = self.users.values();
        entries.flat_map(|entry| entry.permissions.unknown_operations()).collect()
    }

    fn has_hashes(&self) -> bool {
        self.users.values().any(|entry| entry.hash.is_some())
    }

    /// Returns a keyed hash of each user's configured password, which changes with the password.
    /// Without `key`, the hashes do not help to guess a password.
    pub fn password_tags(&self, key: &HmacKey) -> HashMap<String, Vec<u8>> {
        let tags = self.users.iter().map(|(name, entry)| {
            let tag = key.hash(&[entry.configured.as_bytes(), name.as_bytes()].concat());
            (name.to_string(), tag.as_bytes().to_vec())
        });
        tags.collect()
    }

    pub(crate) fn password_digest(&self, user: &str) -> Option<SecureHash> {
        self.users.get(user).map(|entry| entry.configured)
    }

    /// Returns whether the user's password can only be verified by computing its hash.
    fn needs_hash(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|entry| entry.password.get().is_none())
    }

    /// Caches the digest of `password` if it matches the user's hash. Blocks.
    fn cache_if_correct(&self, user: &str, password: &str) {
        if let Some(entry) = self.users.get(user)
            && let (Some(hash), None) = (&entry.hash, entry.password.get())
            && hash.verify(password)
        {
            if entry.refuses_weak_password && is_weak_password(password) {
                // The client gets the usual error, so that it cannot confirm a guess.
                tracing::error!(
                    user,
                    "refused a login, because the user's password is easy to guess; \
                     {PASSWORD_RULE}, or add weak-rpc-password to acceptUnprotected"
                );
                return;
            }
            entry.password.get_or_init(|| digest(password));
        }
    }

    fn verify_password(&self, user: &str, password: &str) -> Option<(Arc<str>, Arc<Permissions>)> {
        let given = digest(password);
        let Some((name, entry)) = self.users.get_key_value(user) else {
            // Do the same comparison for an unknown user, so that timing does not reveal which
            // names exist.
            let _ = constant_time_eq(&given, &SecureHash::sha256(user.as_bytes()));
            return None;
        };
        constant_time_eq(&given, entry.password.get()?)
            .then(|| (name.clone(), entry.permissions.clone()))
    }
}

/// Marks the requests that arrive on the control socket, whose file mode has authenticated them.
#[derive(Clone)]
pub(crate) struct LocalConnection;

/// The state of one client connection: its peer address and the user who has logged in on it.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) peer: std::net::SocketAddr,
    pub(crate) is_tls: bool,
    verified: Arc<Mutex<Option<(SecureHash, Caller)>>>,
    /// The client for which failed logins are counted. It is never a user.
    pub(crate) source: Client,
    /// The user who has logged in last, or else `source`.
    holder: Arc<Mutex<ConnectionHolder>>,
    known: KnownLogins,
    /// Held during a login. HTTP/2 would otherwise allow thousands of concurrent guesses.
    login_turn: Arc<tokio::sync::Mutex<()>>,
    /// Each login in progress holds a read lock.
    pending_logins: Arc<tokio::sync::RwLock<()>>,
}

impl Connection {
    pub(crate) fn new(peer: std::net::SocketAddr, known: KnownLogins) -> Self {
        let source = Client::at(peer);
        let holder = Arc::new(Mutex::new(anonymous_holder(source.clone(), &known)));
        Self {
            peer,
            is_tls: false,
            verified: Arc::default(),
            source,
            holder,
            known,
            login_turn: Arc::default(),
            pending_logins: Arc::default(),
        }
    }

    /// Records that the peer is a trusted proxy.
    pub(crate) fn set_trusted_proxy(&self) {
        lock(&self.holder).trust = TrustLevel::Trusted;
    }

    /// Records the client that a PROXY header or a certificate has identified.
    pub(crate) fn set_source(&mut self, source: Client) {
        self.source = source.clone();
        let holder = anonymous_holder(source, &self.known);
        *lock(&self.holder) = holder;
    }

    /// Returns the caller for verified credentials, and attributes the connection to that user.
    pub(crate) fn caller(
        &self,
        user: Arc<str>,
        permissions: Arc<Permissions>,
        interface: &'static str,
    ) -> Caller {
        let client = Client::User(user.clone());
        if self.holder().client != client {
            // Until its handshake ends, a client with a certificate has only its address.
            self.known.record(&user, &Client::at(self.peer));
            self.known.record(&user, &self.source);
            let group = self.known.group(&user, &self.source);
            let trust = TrustLevel::LoggedIn { source: self.source.clone(), group };
            *lock(&self.holder) = ConnectionHolder { client, trust };
        }
        Caller {
            user,
            origin: self.peer.to_string(),
            interface,
            trace: None,
            expires_at: None,
            permissions,
        }
    }

    /// Returns the caller that this `authorization` header has already authenticated. Tokens are
    /// not cached, because they expire.
    fn cached_caller(&self, header_hash: &SecureHash) -> Option<Caller> {
        let verified = lock(&self.verified);
        let (known, caller) = verified.as_ref()?;
        constant_time_eq(known, header_hash).then(|| caller.clone())
    }

    pub(crate) fn holder(&self) -> ConnectionHolder {
        lock(&self.holder).clone()
    }

    /// Waits for the logins that are now in progress, which may be queued behind the guesses of other
    /// clients. Cancellation-safe.
    pub(crate) async fn finish_logins(&self) {
        drop(self.pending_logins.write().await);
    }

    pub(crate) fn has_logged_in(&self) -> bool {
        matches!(self.holder().trust, TrustLevel::LoggedIn { .. })
    }
}

/// Returns the holder of a connection from `client` on which no user has logged in yet.
fn anonymous_holder(client: Client, known: &KnownLogins) -> ConnectionHolder {
    let trust = match (&client, known.groups(&client)) {
        (Client::Certificate(_), _) => TrustLevel::Trusted,
        (_, Some(groups)) => TrustLevel::KnownAddress(groups),
        (_, None) => TrustLevel::Unknown,
    };
    ConnectionHolder { client, trust }
}

/// A login whose password is not yet verified.
#[derive(Clone)]
struct Attempt {
    user: String,
    password: Password,
    source: Client,
    now: Instant,
    /// Whether the login has passed [`Authenticator::delay`], which exempts it from the rate limits.
    was_delayed: bool,
}

/// Authenticates every RPC call. Clones share their state.
#[derive(Debug, Clone)]
pub(crate) struct Authenticator {
    users: Arc<Users>,
    logins: Arc<Mutex<LoginLimiter>>,
    /// Held while a hash is computed, which limits these logins to one CPU and the memory of one hash.
    hashing: Arc<tokio::sync::Mutex<()>>,
}

impl Authenticator {
    pub(crate) fn new(users: Users, known: KnownLogins) -> Self {
        Self {
            users: Arc::new(users),
            logins: Arc::new(Mutex::new(LoginLimiter { known, ..LoginLimiter::default() })),
            hashing: Arc::default(),
        }
    }

    /// Authenticates a call from the value of its `authorization` header.
    ///
    /// Credentials that have been verified on a connection stay valid on it, and rate limiting
    /// applies only to new logins.
    ///
    /// Cancellation-safe.
    pub(crate) async fn authenticate(
        &self,
        connection: &Connection,
        authorization: Option<&[u8]>,
        interface: &'static str,
        now: Instant,
    ) -> Result<Caller, RpcError> {
        let header = authorization.ok_or_else(|| {
            RpcError::new(ErrorCode::Unauthenticated, "the call has no credentials").with_remedy(
                "send a Basic authorization header with the user name and password of an RPC \
                 user",
            )
        })?;
        let header_hash = SecureHash::sha256(header);
        if let Some(caller) = connection.cached_caller(&header_hash) {
            return Ok(caller);
        }
        let _turn = connection.login_turn.lock().await;
        if let Some(caller) = connection.cached_caller(&header_hash) {
            return Ok(caller);
        }
        let (user, password) = parse_basic_auth(header).ok_or_else(|| {
            let message = "the authorization header is not valid Basic authentication";
            RpcError::new(ErrorCode::Unauthenticated, message)
        })?;
        let caller = self.log_in(connection, &user, &password, interface, now).await?;
        *lock(&connection.verified) = Some((header_hash, caller.clone()));
        Ok(caller)
    }

    /// Verifies a password. Cancellation-safe.
    ///
    /// A login above a rate limit is delayed. Rejecting it would let any client at the user's
    /// address lock the user out. The delay precedes the verification, so a client that does not
    /// wait learns nothing.
    pub(crate) async fn log_in(
        &self,
        connection: &Connection,
        user: &str,
        password: &str,
        interface: &'static str,
        now: Instant,
    ) -> Result<Caller, RpcError> {
        let _pending = connection.pending_logins.read().await;
        let mut attempt = Attempt {
            user: user.to_owned(),
            password: Password::from(password),
            source: connection.source.clone(),
            now,
            was_delayed: false,
        };
        let mut verified = self.verify(&attempt).await;
        if verified.as_ref().is_err_and(|error| error.code == ErrorCode::TooManyAttempts) {
            self.delay(&attempt).await;
            attempt.was_delayed = true;
            verified = self.verify(&attempt).await.or(verified);
        }
        let (user, permissions) = verified?;
        Ok(connection.caller(user, permissions, interface))
    }

    /// Waits until a throttled login may be verified. A cancelled login leaves its queues.
    async fn delay(&self, attempt: &Attempt) {
        // Guessers elsewhere can exhaust a shared limit, so only the queues enforce it.
        if lock(&self.logins).exceeds_limit_of_address(attempt) {
            tokio::time::sleep(THROTTLE_DELAY).await;
        }
        let queues = lock(&self.logins).queues_for(&attempt.user, &attempt.source);
        // A login that kept its turn while it waits for the next one would multiply the delays.
        for queue in &queues {
            let _turn = queue.wait_for_turn(&attempt.source).await;
            tokio::time::sleep(THROTTLE_INTERVAL).await;
        }
    }

    async fn verify(&self, attempt: &Attempt) -> Result<(Arc<str>, Arc<Permissions>), RpcError> {
        let started = tokio::time::Instant::now();
        lock(&self.logins).check(attempt)?;
        let verified = if self.users.needs_hash(&attempt.user) {
            self.verify_hash(attempt.clone()).await
        } else {
            self.verify_digest(attempt)
        };
        if verified.is_err() && self.users.has_hashes() {
            tokio::time::sleep_until(started + FAILED_LOGIN_DURATION).await;
        }
        verified
    }

    /// The connection limits bound the queue, because each connection has one login at a time.
    async fn verify_hash(
        &self,
        attempt: Attempt,
    ) -> Result<(Arc<str>, Arc<Permissions>), RpcError> {
        let queue = lock(&self.logins).hash_queue_for(&attempt);
        let _turn = queue.wait_for_turn(&attempt.source).await;
        // Earlier logins may have exhausted the rate limit. A turn that ends here must not wait for
        // the hash of another queue, because the logins behind it would wait too.
        lock(&self.logins).check(&attempt)?;
        let hashing = Arc::clone(&self.hashing).lock_owned().await;
        lock(&self.logins).check(&attempt)?;
        let this = self.clone();
        // The task holds the lock and counts the failure, so that a client cannot avoid either
        // limit by disconnecting.
        let task = blocking("password verification", move || {
            let _hashing = hashing;
            this.users.cache_if_correct(&attempt.user, attempt.password.expose());
            this.verify_digest(&attempt)
        });
        task.await.map_err(|_| RpcError::internal("the password verification was interrupted"))?
    }

    fn verify_digest(&self, attempt: &Attempt) -> Result<(Arc<str>, Arc<Permissions>), RpcError> {
        let Attempt { user, password, source, .. } = attempt;
        let mut logins = lock(&self.logins);
        logins.check(attempt)?;
        let Some((user, permissions)) = self.users.verify_password(user, password.expose()) else {
            // Counting delayed failures would prolong the throttling far beyond an attack.
            if !attempt.was_delayed {
                logins.record_failure(user, source, attempt.now);
            }
            let message = "the user name or the password is wrong";
            return Err(RpcError::new(ErrorCode::Unauthenticated, message));
        };
        Ok((user, permissions))
    }

    /// Returns the caller for a verified login session, or `None` if the user does not exist.
    pub(crate) fn resume(&self, connection: &Connection, user: &str) -> Option<Caller> {
        let (name, entry) = self.users.users.get_key_value(user)?;
        Some(connection.caller(name.clone(), entry.permissions.clone(), super::CONSOLE_INTERFACE))
    }

    pub(crate) fn has_user(&self, user: &str) -> bool {
        self.users.users.contains_key(user)
    }

    /// Returns the configured user named in an `authorization` header, without checking the
    /// password.
    ///
    /// Returns `None` for an unknown name, which must not be logged because it may be a password
    /// typed into the wrong field.
    pub(crate) fn claimed_user(&self, authorization: &[u8]) -> Option<Arc<str>> {
        let (user, _) = parse_basic_auth(authorization)?;
        let (name, _) = self.users.users.get_key_value(user.as_str())?;
        Some(name.clone())
    }
}

/// Parses the user name and password from a Basic authorization header.
fn parse_basic_auth(header: &[u8]) -> Option<(String, zeroize::Zeroizing<String>)> {
    let text = std::str::from_utf8(header).ok()?;
    let (scheme, encoded) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || encoded.len() > 4 * MAX_CREDENTIAL_BYTES {
        return None;
    }
    let decoded = zeroize::Zeroizing::new(STANDARD.decode(encoded.trim()).ok()?);
    let (user, password) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((user.to_owned(), password.to_owned().into()))
}

/// A token bucket for failed logins. It allows `burst` failures at once, and one more after each
/// `refill` interval.
#[derive(Debug, Clone, Copy)]
struct RateLimit {
    burst: u32,
    refill: Duration,
}

/// The key under which failed logins are counted.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum RateLimitKey {
    /// A user name at a new address. The name is hashed because the client can send any text.
    User(SecureHash, Client),
    /// A user at an address from which that user has logged in.
    KnownUser(String, Client),
    Source(Client),
    /// A [`name_slot`] at any new address.
    Name(u16),
    /// A configured user at any address of a group that has used only former passwords.
    FormerPassword(AddressGroup),
}

impl RateLimitKey {
    /// Returns whether the key counts the failures of many addresses. The number of such keys is
    /// bounded.
    fn is_shared(&self) -> bool {
        matches!(self, Self::Name(_) | Self::FormerPassword(_))
    }
}

/// A queue of delayed logins, or of logins that wait for a hash.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Queue {
    Source(Client),
    NewAddresses(u16),
    KnownAddresses(AddressGroup),
    Hash(HashQueue),
}

/// Logins of which only one at a time waits for [`Authenticator::hashing`], so that the guesses in
/// one queue delay another queue by one hash.
#[derive(Debug, PartialEq, Eq, Hash)]
enum HashQueue {
    NewAddresses { was_delayed: bool },
    KnownAddresses { group: AddressGroup, was_delayed: bool },
    Certificate(SecureHash),
}

/// Maps user names to so few values that their limits need no eviction. Unknown names are treated
/// alike, so that the limits do not reveal which users exist.
fn name_slot(name: &str) -> u16 {
    let hash = SecureHash::sha256(name.as_bytes());
    u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])
}

/// Rate-limits failed logins, with a limited amount of memory.
#[derive(Debug, Default)]
struct LoginLimiter {
    /// For each key, the time at which its token bucket is full again. Each failure postpones that
    /// time by one refill interval.
    failures: HashMap<RateLimitKey, Instant>,
    /// The rate limit keys in order of their first failed login. The oldest is evicted when the
    /// table is full.
    order: VecDeque<RateLimitKey>,
    known: KnownLogins,
    /// The waiting logins own the queues, so the connection limits bound their number.
    queues: WeakMap<Queue, LoginQueue>,
}

impl LoginLimiter {
    /// Returns the keys and rate limits that apply to a login of `user` from `source`.
    fn limits_for(&self, user: &str, source: &Client) -> Vec<(RateLimitKey, RateLimit)> {
        if let Some(group) = self.known.group(user, source) {
            let key = RateLimitKey::KnownUser(user.to_owned(), source.clone());
            let mut limits = vec![(key, KNOWN_ADDRESS_LIMIT)];
            if group.is_former && matches!(source, Client::Address(_)) {
                limits.push((RateLimitKey::FormerPassword(group), PER_NAME_LIMIT));
            }
            return limits;
        }
        let any_address = RateLimitKey::Name(name_slot(user));
        let user = RateLimitKey::User(SecureHash::sha256(user.as_bytes()), source.clone());
        let any_user = RateLimitKey::Source(source.clone());
        let mut limits = vec![(user, NEW_ADDRESS_LIMIT), (any_user, PER_ADDRESS_LIMIT)];
        if matches!(source, Client::Address(_)) {
            limits.push((any_address, PER_NAME_LIMIT));
        }
        limits
    }

    /// Returns the queues that a delayed login passes in turn. The source's is first, so that one
    /// source cannot fill the user's.
    fn queues_for(&mut self, user: &str, source: &Client) -> Vec<Arc<LoginQueue>> {
        let mut keys = vec![Queue::Source(source.clone())];
        if matches!(source, Client::Address(_)) {
            keys.push(match self.known.group(user, source) {
                Some(group) => Queue::KnownAddresses(group),
                None => Queue::NewAddresses(name_slot(user)),
            });
        }
        keys.into_iter().map(|key| self.queues.get_or_default(key)).collect()
    }

    fn hash_queue_for(&mut self, attempt: &Attempt) -> Arc<LoginQueue> {
        let Attempt { user, source, was_delayed, .. } = attempt;
        let was_delayed = *was_delayed;
        self.queues.get_or_default(Queue::Hash(match (source, self.known.group(user, source)) {
            (Client::Certificate(hash), _) => HashQueue::Certificate(*hash),
            (_, Some(group)) => HashQueue::KnownAddresses { group, was_delayed },
            (_, None) => HashQueue::NewAddresses { was_delayed },
        }))
    }

    /// Returns the keys whose limits this login exceeds.
    fn exceeded_limits(&self, attempt: &Attempt) -> impl Iterator<Item = RateLimitKey> {
        let limits = self.limits_for(&attempt.user, &attempt.source).into_iter();
        limits.filter_map(|(key, limit)| {
            let remaining = self.failures.get(&key)?.saturating_duration_since(attempt.now);
            (remaining > limit.refill * (limit.burst - 1)).then_some(key)
        })
    }

    fn exceeds_limit_of_address(&self, attempt: &Attempt) -> bool {
        self.exceeded_limits(attempt).any(|key| !key.is_shared())
    }

    /// Returns an error if this login must be delayed. The client receives the error only if the
    /// password is wrong.
    fn check(&self, attempt: &Attempt) -> Result<(), RpcError> {
        if attempt.was_delayed || self.exceeded_limits(attempt).next().is_none() {
            return Ok(());
        }
        let message = "the user name or the password is wrong, after too many failed logins";
        let remedy = "correct the credentials";
        Err(RpcError::new(ErrorCode::TooManyAttempts, message).with_remedy(remedy))
    }

    fn record_failure(&mut self, user: &str, source: &Client, now: Instant) {
        for (key, limit) in self.limits_for(user, source) {
            if !key.is_shared() && !self.failures.contains_key(&key) {
                while self.order.len() >= MAX_FAILURE_ENTRIES
                    && let Some(oldest) = self.order.pop_front()
                {
                    // No other limit covers a known address. They fill only part of the table.
                    if let RateLimitKey::KnownUser(user, source) = &oldest
                        && self.known.contains(user, source)
                    {
                        self.order.push_back(oldest);
                    } else {
                        self.failures.remove(&oldest);
                    }
                }
                self.order.push_back(key.clone());
            }
            let cleared_at = self.failures.entry(key).or_insert(now);
            *cleared_at = now.max(*cleared_at) + limit.refill;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use quorate_rpc::RpcResult;

    use super::*;
    use crate::GRPC_INTERFACE;

    fn user(name: &str, permissions: &[&str]) -> RpcUser {
        RpcUser {
            username: name.into(),
            password: Password::from("pa:ss"),
            refuses_weak_password: false,
            permissions: permissions.iter().map(ToString::to_string).collect(),
            accounts: None,
        }
    }

    #[test]
    fn hash_does_not_hide_a_weak_password() {
        for (password, refuses_weak_password, logs_in) in
            [("secret", true, false), ("secret", false, true), ("3f9a1c7e5b2d", true, true)]
        {
            let hash = Password::new(PasswordHash::generate(password).unwrap().to_string());
            let app = RpcUser { password: hash, refuses_weak_password, ..user("app", &[]) };
            let users = Users::new([app]).unwrap();
            users.cache_if_correct("app", password);
            assert_eq!(users.verify_password("app", password).is_some(), logs_in);
        }
    }

    fn header(user: &str, password: &str) -> Vec<u8> {
        format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))).into_bytes()
    }

    fn authenticator_for(users: &[&str]) -> Authenticator {
        Authenticator::with_users(
            Users::new(users.iter().map(|name| user(name, &["ALL"]))).unwrap(),
        )
    }

    impl Authenticator {
        fn with_users(users: Users) -> Self {
            Self::new(users, KnownLogins::default())
        }

        fn connection_from(&self, address: &str) -> Connection {
            Connection::new(address.parse().unwrap(), lock(&self.logins).known.clone())
        }
    }

    fn authenticate(authenticator: &Authenticator, header: Option<&[u8]>) -> RpcResult<Caller> {
        let connection = authenticator.connection_from("10.0.0.1:1");
        authenticator
            .authenticate(&connection, header, GRPC_INTERFACE, Instant::now())
            .now_or_never()
            .unwrap()
    }

    fn parse_permission(permission: &str) -> Permissions {
        let mut permissions = Permissions::default();
        assert!(permissions.add(permission), "{permission}");
        permissions
    }

    #[test]
    fn permissions_cover_methods_flows_or_all() {
        let granted = ["InvokeRpc.vaultQueryBy", "StartFlow.cash.Payment", "StartFlow.iou.*"];
        let users = Users::new([user("ops", &["ALL"]), user("app", &granted)]).unwrap();
        let authenticator = Authenticator::with_users(users);
        let caller_for = |name| authenticate(&authenticator, Some(&header(name, "pa:ss"))).unwrap();
        let ops = caller_for("ops");
        assert!(Method::all().all(|method| ops.require(method).is_ok()));
        assert!(ops.require(Method::Promote).is_err());
        assert!(Caller::local_operator().require(Method::Promote).is_ok());
        ops.require_start("any.Flow").unwrap();
        let app = caller_for("app");
        app.require(Method::VaultQuery).unwrap();
        app.require_start("cash.Payment").unwrap();
        app.require_start("iou.Issue").unwrap();
        let rejected = app.require(Method::KillFlow).unwrap_err();
        assert_eq!(rejected.code, ErrorCode::PermissionDenied);
        assert!(rejected.message.contains("InvokeRpc.killFlow"), "{rejected}");
        let rejected = app.require_start("cash.PaymentX").unwrap_err();
        assert!(rejected.message.contains("StartFlow.cash.PaymentX"), "{rejected}");
    }

    #[test]
    fn interface_permissions_match_corda() {
        use Method as M;
        let all = parse_permission("InvokeRpc:net.corda.core.messaging.CordaRPCOps#ALL");
        assert!(all.may_invoke(M::Terminate) && all.may_invoke(M::VaultQuery));
        assert!(all.may_start("any.Flow"));
        assert!(!all.may_invoke(M::DumpCheckpoints) && !all.may_invoke(M::PauseAllFlows));
        let internal =
            parse_permission("InvokeRpc:net.corda.core.internal.messaging.InternalCordaRPCOps#ALL");
        assert!(internal.may_invoke(M::DumpCheckpoints) && internal.may_invoke(M::Terminate));

        let read = parse_permission("InvokeRpc:net.corda.core.messaging.CordaRPCOps#READ_ONLY");
        assert!(read.may_invoke(M::VaultQuery) && read.may_invoke(M::StateMachinesFeed));
        assert!(!read.may_invoke(M::Terminate) && !read.may_start("any.Flow"));
        // These return the outcomes of other users' finished flows.
        for method in [M::FlowStatus, M::FlowDetails, M::QueryFlows] {
            assert!(!read.may_invoke(method));
        }

        // Matching is case-insensitive and accepts aliases, but grants only that one operation.
        let single =
            parse_permission("invokerpc:net.corda.core.messaging.cordarpcops#vaultqueryby");
        let allowed: Vec<M> = M::all().filter(|method| single.may_invoke(*method)).collect();
        assert_eq!(allowed, [M::VaultQuery]);
        let flows = parse_permission("InvokeRpc:net.corda.client.rpc.proxy.FlowRPCOps#ALL");
        assert!(flows.may_invoke(M::RetryFlow) && !flows.may_invoke(M::KillFlow));
        // An operation of the same name in an unrelated interface grants nothing.
        let other = parse_permission("InvokeRpc:com.example.CustomOps#terminate");
        assert!(!M::all().any(|method| other.may_invoke(method)));

        // Corda has declared this operation in three different interfaces.
        for interface in [
            "net.corda.core.messaging.flows.FlowManagerRPCOps",
            "net.corda.core.internal.messaging.FlowManagerRPCOps",
            "net.corda.core.internal.messaging.InternalCordaRPCOps",
        ] {
            let dump = parse_permission(&format!("InvokeRpc:{interface}#dumpCheckpoints"));
            let allowed: Vec<M> = M::all().filter(|method| dump.may_invoke(*method)).collect();
            assert_eq!(allowed, [M::DumpCheckpoints], "{interface}");
        }

        // Corda's older way to allow all flows. A `*` wildcard does not have this effect.
        assert!(parse_permission("InvokeRpc.startFlow").may_start("any.Flow"));
        assert!(!parse_permission("InvokeRpc.*").may_start("any.Flow"));
    }

    #[test]
    fn wildcards_exclude_admin_operations() {
        use Method as M;
        let allowed = |permission: &str| {
            let permissions = parse_permission(permission);
            [
                M::RemoveClientId,
                M::RemoveClientIdAsAdmin,
                M::FinishedFlowsWithClientIds,
                M::FinishedFlowsWithClientIdsAsAdmin,
            ]
            .map(|method| permissions.may_invoke(method))
        };
        assert_eq!(allowed("InvokeRpc.*"), [true, false, true, false]);
        let by_prefix = allowed("InvokeRpc.removeClientIdAs*");
        assert_eq!(by_prefix, [false; 4]);
        let named = allowed("InvokeRpc.removeClientIdAsAdmin");
        assert_eq!(named, [false, true, false, false]);
        assert_eq!(allowed("ALL"), [true; 4]);

        let of_interface = |operation: &str| format!("InvokeRpc:{CORDA_RPC_OPS}#{operation}");
        assert_eq!(allowed(&of_interface("ALL")), [true, false, true, false]);
        assert_eq!(allowed(&of_interface("READ_ONLY")), [false, false, true, false]);
        for method in [M::RetireApp, M::ForceKillFlow, M::AcceptNewNetworkParameters] {
            assert!(!parse_permission("InvokeRpc.*").may_invoke(method), "{method}");
            assert!(!parse_permission(&of_interface("ALL")).may_invoke(method), "{method}");
            assert!(parse_permission(&of_interface(method.name())).may_invoke(method), "{method}");
        }
    }

    #[test]
    fn invalid_user_configuration_is_reported() {
        let rejected = |users: Vec<RpcUser>| Users::new(users).unwrap_err().to_string();
        assert!(rejected(vec![user("a:b", &[])]).contains("a:b"));
        assert!(rejected(vec![user("a", &[]), user("a", &[])]).contains("twice"));
        assert!(rejected(vec![user("a", &["StartFlow"])]).contains("'StartFlow'"));
        assert!(rejected(vec![user("a", &["InvokeRpc."])]).contains("InvokeRpc."));
        assert!(rejected(vec![user("a", &["EVERYTHING"])]).contains("ALL"));
        assert!(rejected(vec![user("a", &["InvokeRpc:nodeInfo"])]).contains("InvokeRpc:"));
        let users = Users::new([user("a", &["InvokeRpc.vaultQuery", "InvokeRpc.jdbc"])]).unwrap();
        assert_eq!(users.unknown_operations(), BTreeSet::from(["jdbc".to_owned()]));
        assert!(!format!("{users:?}").contains("pa:ss"));
    }

    /// Attempts a login on a new connection. Returns `TooManyAttempts` if it is delayed.
    fn login(
        authenticator: &Authenticator,
        address: &str,
        user: &str,
        password: &str,
        now: Instant,
    ) -> Result<(), ErrorCode> {
        let connection = authenticator.connection_from(&format!("{address}:1"));
        let header = header(user, password);
        let caller = authenticator.authenticate(&connection, Some(&header), GRPC_INTERFACE, now);
        let caller = tokio::task::unconstrained(caller).now_or_never();
        caller.ok_or(ErrorCode::TooManyAttempts)?.map(drop).map_err(|error| error.code)
    }

    #[tokio::test]
    async fn failed_logins_throttle_only_their_address() {
        let authenticator = authenticator_for(&["ops"]);
        let now = Instant::now();
        let guess = |now| login(&authenticator, "10.0.0.2", "ops", "guess", now);
        for _ in 0..NEW_ADDRESS_LIMIT.burst {
            assert_eq!(guess(now), Err(ErrorCode::Unauthenticated));
        }
        // Even the correct password is now throttled from that address.
        let correct = |address, now| login(&authenticator, address, "ops", "pa:ss", now);
        assert_eq!(correct("10.0.0.2", now), Err(ErrorCode::TooManyAttempts));
        // Other addresses are unaffected.
        correct("10.0.0.3", now).unwrap();
        // After the refill interval, one more attempt is allowed.
        let later = now + NEW_ADDRESS_LIMIT.refill;
        assert_eq!(guess(later), Err(ErrorCode::Unauthenticated));
        assert_eq!(correct("10.0.0.2", later), Err(ErrorCode::TooManyAttempts));
        correct("10.0.0.2", later + NEW_ADDRESS_LIMIT.refill).unwrap();
    }

    #[tokio::test]
    async fn known_address_tolerates_more_failures() {
        let authenticator = authenticator_for(&["ops", "app"]);
        let now = Instant::now();
        // All logins come from one address, such as that of a load balancer.
        let login = |user, password, now| login(&authenticator, "10.0.0.1", user, password, now);
        let logged_in = authenticator.connection_from("10.0.0.1:2");
        let correct = header("ops", "pa:ss");
        let call = || {
            authenticator
                .authenticate(&logged_in, Some(&correct), GRPC_INTERFACE, now)
                .now_or_never()
                .unwrap()
        };
        call().unwrap();
        for _ in 0..KNOWN_ADDRESS_LIMIT.burst {
            login("ops", "pa:ss", now).unwrap();
            let rejected = login("ops", "guess", now);
            assert_eq!(rejected, Err(ErrorCode::Unauthenticated));
        }
        // Failed logins are limited from a known address too.
        let rejected = login("ops", "pa:ss", now);
        assert_eq!(rejected, Err(ErrorCode::TooManyAttempts));
        login("ops", "pa:ss", now + KNOWN_ADDRESS_LIMIT.refill).unwrap();
        // The limit affects neither other users nor connections that have already logged in.
        login("app", "pa:ss", now).unwrap();
        call().unwrap();
    }

    #[tokio::test]
    async fn address_is_throttled_across_user_names() {
        let authenticator = authenticator_for(&["ops", "app"]);
        let now = Instant::now();
        login(&authenticator, "[2001:db8::1]", "ops", "pa:ss", now).unwrap();
        for n in 0..PER_ADDRESS_LIMIT.burst {
            let address = format!("[2001:db8::{n}]");
            let rejected = login(&authenticator, &address, &format!("user{n}"), "guess", now);
            assert_eq!(rejected, Err(ErrorCode::Unauthenticated));
        }
        let correct = |user| login(&authenticator, "[2001:db8::ffff]", user, "pa:ss", now);
        assert_eq!(correct("app"), Err(ErrorCode::TooManyAttempts));
        correct("ops").unwrap();
    }

    #[test]
    fn login_makes_the_address_known() {
        let authenticator = authenticator_for(&["ops"]);
        let trust = |address| authenticator.connection_from(address).holder().trust;
        let known = |user: &str| {
            let passwords = SecureHash::sha256(b"");
            let group = AddressGroup { user: user.into(), passwords, is_former: false };
            TrustLevel::KnownAddress(Arc::new([group].into()))
        };
        let mut certified = authenticator.connection_from("10.0.0.1:1");
        certified.set_source(Client::Certificate(SecureHash::sha256(b"certificate")));
        assert_eq!(certified.holder().trust, TrustLevel::Trusted);
        assert_eq!(trust("10.0.0.1:2"), TrustLevel::Unknown);
        authenticator.resume(&certified, "ops").unwrap();
        assert_eq!(trust("10.0.0.1:2"), known("ops"));

        let connection = authenticator.connection_from("10.0.0.2:1");
        connection.caller("oidc:alice".into(), Arc::default(), GRPC_INTERFACE);
        assert_eq!(trust("10.0.0.2:2"), known("oidc:alice"));
    }

    #[test]
    fn addresses_with_a_former_password_share_a_limit_and_queues_of_their_own() {
        let mut logins = LoginLimiter::default();
        let address = |number| Client::Address([10, 0, 0, number].into());
        (0..=200).for_each(|number| logins.known.record("ops", &address(number)));
        let certificate = Client::Certificate(SecureHash::sha256(b"certificate"));
        logins.known.record("ops", &certificate);
        logins.known.set_password_tag("ops", "new");
        logins.known.record("ops", &address(0));

        let now = Instant::now();
        (1..200).for_each(|number| logins.record_failure("ops", &address(number), now));
        let [user, thief] = [0, 200].map(|number| Attempt {
            user: "ops".into(),
            password: Password::from("guess"),
            source: address(number),
            now,
            was_delayed: false,
        });
        assert!(logins.check(&user).is_ok());
        assert!(logins.check(&thief).is_err());
        assert!(logins.check(&Attempt { source: certificate, ..thief.clone() }).is_ok());

        let [of_user, of_thief] = [user, thief].map(|attempt| {
            let mut queues = logins.queues_for("ops", &attempt.source);
            queues.push(logins.hash_queue_for(&attempt));
            queues
        });
        assert!(of_user.iter().zip(&of_thief).all(|(left, right)| !Arc::ptr_eq(left, right)));
    }

    #[test]
    fn login_state_is_limited() {
        let authenticator = authenticator_for(&["ops"]);
        let mut now = Instant::now();
        for n in 0..2 * MAX_FAILURE_ENTRIES {
            now += PER_NAME_LIMIT.refill;
            let address = format!("10.{}.{}.1", n / 256, n % 256);
            let rejected = login(&authenticator, &address, "ops", "guess", now);
            assert_eq!(rejected, Err(ErrorCode::Unauthenticated));
        }
        let logins = authenticator.logins.lock().unwrap();
        assert_eq!(logins.failures.len(), MAX_FAILURE_ENTRIES + 1);
        assert_eq!(logins.order.len(), MAX_FAILURE_ENTRIES);
    }

    fn hashed_user(hash: &str) -> Result<Authenticator, UsersError> {
        let mut user = user("ops", &["ALL"]);
        user.password = Password::new(hash);
        Users::new([user]).map(Authenticator::with_users)
    }

    /// Attempts `count` concurrent logins from one address, and returns the errors.
    async fn login_errors(
        authenticator: &Authenticator,
        password: &str,
        count: usize,
    ) -> Vec<ErrorCode> {
        let connection = authenticator.connection_from("10.0.0.1:1");
        let now = Instant::now();
        let log_in = |_| authenticator.log_in(&connection, "ops", password, GRPC_INTERFACE, now);
        let results = futures::future::join_all((0..count).map(log_in)).await;
        results.into_iter().filter_map(|result| Some(result.err()?.code)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn hash_is_computed_only_until_the_first_login() {
        let hash = PasswordHash::generate("secret").unwrap().to_string();
        let authenticator = hashed_user(&hash).unwrap();
        let rejected = [ErrorCode::Unauthenticated];
        assert_eq!(login_errors(&authenticator, &hash, 1).await, rejected);
        assert!(login_errors(&authenticator, "secret", 20).await.is_empty());
        let _hashing = authenticator.hashing.lock().await;
        assert!(login_errors(&authenticator, "secret", 1).await.is_empty());
        assert_eq!(login_errors(&authenticator, &hash, 1).await, rejected);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_guesses_of_a_hashed_password_are_limited() {
        let hash = PasswordHash::generate("secret").unwrap().to_string();
        let authenticator = hashed_user(&hash).unwrap();
        let mut errors = login_errors(&authenticator, "guess", 5).await;
        errors.retain(|code| *code != ErrorCode::TooManyAttempts);
        assert_eq!(errors, [ErrorCode::Unauthenticated; NEW_ADDRESS_LIMIT.burst as usize]);
        assert!(login_errors(&authenticator, "secret", 1).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn limited_guess_leaves_its_queue_without_waiting_for_a_hash() {
        let hash = PasswordHash::generate("secret").unwrap().to_string();
        let authenticator = hashed_user(&hash).unwrap();
        let source = authenticator.connection_from("10.0.0.1:1").source.clone();
        let now = Instant::now();
        for _ in 0..NEW_ADDRESS_LIMIT.burst {
            lock(&authenticator.logins).record_failure("ops", &source, now);
        }
        let password = Password::from("guess");
        let guess = Attempt { user: "ops".into(), password, source, now, was_delayed: false };
        let _hashing = authenticator.hashing.lock().await;
        let result = authenticator.verify_hash(guess).now_or_never().expect("it does not wait");
        assert_eq!(result.unwrap_err().code, ErrorCode::TooManyAttempts);
    }

    #[tokio::test(start_paused = true)]
    async fn known_address_does_not_wait_for_the_hashes_of_guessers() {
        let hash = Password::new(PasswordHash::generate("secret").unwrap().to_string());
        // An anonymous client guesses the user's password, or another user guesses their own.
        for guessed in ["ops", "app"] {
            let users =
                ["ops", "app"].map(|name| RpcUser { password: hash.clone(), ..user(name, &[]) });
            let authenticator = &Authenticator::with_users(Users::new(users).unwrap());
            let known_connection = |user, address: &str| {
                let connection = authenticator.connection_from(address);
                connection.known.record(user, &connection.source);
                connection
            };
            let now = Instant::now();
            let guessers = (0..5).map(async |number| {
                let guesser = known_connection("app", &format!("11.0.0.{number}:1"));
                authenticator
                    .log_in(&guesser, guessed, "x", GRPC_INTERFACE, now)
                    .await
                    .unwrap_err();
            });
            let connection = known_connection("ops", "10.0.0.1:1");
            let login = authenticator.log_in(&connection, "ops", "secret", GRPC_INTERFACE, now);
            let hashing = authenticator.hashing.try_lock().unwrap();
            let count_earlier_guesses = async {
                drop(hashing);
                // The lock is fair, so this turn follows the user's.
                let _hashing = authenticator.hashing.lock().await;
                let logins = lock(&authenticator.logins);
                logins.order.iter().filter(|key| !matches!(key, RateLimitKey::Source(_))).count()
            };
            let guessers = futures::future::join_all(guessers);
            let (_, login, earlier_guesses) = tokio::join!(guessers, login, count_earlier_guesses);
            login.unwrap();
            assert_eq!(earlier_guesses, 1, "{guessed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_guesses_on_one_connection_are_sequential() {
        let authenticator = authenticator_for(&["ops"]);
        let connection = authenticator.connection_from("10.0.0.1:1");
        let wrong = header("ops", "guess");
        let start = tokio::time::Instant::now();
        let now = start.into_std();
        let guess = |_| authenticator.authenticate(&connection, Some(&wrong), GRPC_INTERFACE, now);
        futures::future::join_all((0..NEW_ADDRESS_LIMIT.burst + 10).map(guess)).await;
        assert!(start.elapsed() >= THROTTLE_DELAY * 10);
    }

    /// Sends 500 concurrent guesses, and returns how many are answered in the first 3 s of their
    /// queues, which they join after `delay`.
    async fn answered_guesses(
        authenticator: &Authenticator,
        now: Instant,
        delay: Duration,
        user_and_address: fn(usize) -> (String, String),
    ) -> usize {
        let guesses = (0..500).map(user_and_address).map(|(user, address)| async move {
            let connection = authenticator.connection_from(&address);
            let guess = authenticator.log_in(&connection, &user, "guess", GRPC_INTERFACE, now);
            tokio::time::timeout(delay + Duration::from_secs(3), guess).await.ok()
        });
        futures::future::join_all(guesses).await.into_iter().flatten().count()
    }

    /// Returns how long a correct login of `ops` from `10.0.0.1` takes, while a guesser at each of the
    /// `addresses` keeps guessing the password of `target`.
    async fn login_time_among_guessers(
        authenticator: &Authenticator,
        target: &str,
        addresses: impl Iterator<Item = String>,
    ) -> Duration {
        let now = Instant::now();
        let log_in = async |address: &str, user, password| {
            let connection = authenticator.connection_from(address);
            authenticator.log_in(&connection, user, password, GRPC_INTERFACE, now).await
        };
        let guessers = addresses
            .map(async |address| while log_in(&address, target, "guess").await.is_err() {});
        let user = async {
            tokio::time::sleep(Duration::from_secs(15)).await;
            let start = tokio::time::Instant::now();
            let login = log_in("10.0.0.1:2", "ops", "pa:ss");
            tokio::time::timeout(Duration::from_secs(60), login).await.unwrap().unwrap();
            start.elapsed()
        };
        tokio::select! {
            _ = futures::future::join_all(guessers) => panic!("a guess was right"),
            elapsed = user => elapsed,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_guessers_do_not_lock_a_user_out() {
        let same_address = |_| "10.0.0.1:1".to_owned();
        let many_addresses = |n: usize| format!("[2001:db8:{n}::1]:1");
        for address_of in [same_address as fn(usize) -> String, many_addresses] {
            let authenticator = authenticator_for(&["ops"]);
            let addresses = (0..250).map(address_of);
            let elapsed = login_time_among_guessers(&authenticator, "ops", addresses).await;
            assert!(elapsed <= Duration::from_secs(5), "{elapsed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn guessers_in_one_network_barely_delay_a_first_login() {
        let ipv4_network = |n: usize| format!("11.0.0.{}:1", n % 256);
        let ipv6_network = |n: usize| format!("[2001:db8:0:{n}::1]:1");
        for address_of in [ipv4_network as fn(usize) -> String, ipv6_network] {
            let authenticator = authenticator_for(&["ops"]);
            let addresses = (0..1000).map(address_of);
            let elapsed = login_time_among_guessers(&authenticator, "ops", addresses).await;
            assert!(elapsed <= THROTTLE_INTERVAL * 15, "{elapsed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_login_overtakes_the_hashes_of_one_network() {
        const GUESSERS: usize = 60;
        let hash = PasswordHash::generate("secret").unwrap().to_string();
        let authenticator = &hashed_user(&hash).unwrap();
        let now = Instant::now();
        let log_in = async |address: String, password| {
            let connection = authenticator.connection_from(&address);
            authenticator.log_in(&connection, "ops", password, GRPC_INTERFACE, now).await
        };
        let guesses = (0..GUESSERS).map(|n| log_in(format!("11.0.0.{n}:1"), "guess"));
        let mut guesses = Vec::from_iter(guesses.map(Box::pin));
        // Polling each guess once puts all of them ahead of the user.
        let hashing = authenticator.hashing.lock().await;
        for guess in &mut guesses {
            assert!(tokio::task::unconstrained(guess).now_or_never().is_none());
        }
        drop(hashing);
        tokio::select! {
            _ = futures::future::join_all(guesses) => panic!("the login has not ended"),
            login = log_in("10.0.0.1:1".to_owned(), "secret") => drop(login.unwrap()),
        }
        let logins = lock(&authenticator.logins);
        let guesses = logins.order.iter().filter(|key| matches!(key, RateLimitKey::Source(_)));
        let ahead = guesses.count();
        assert!(ahead <= 12, "the login has waited for {ahead} guesses");
    }

    #[tokio::test(start_paused = true)]
    async fn delay_is_linear_in_the_number_of_guessers() {
        let authenticator = authenticator_for(&["ops"]);
        for _ in 0..NEW_ADDRESS_LIMIT.burst {
            login(&authenticator, "10.0.0.1", "ops", "guess", Instant::now()).unwrap_err();
        }
        // The guessers at the user's address share a second queue with those at other addresses.
        let addresses = (0..100).map(|n| format!("[2001:db8:{n}::1]:1"));
        let addresses = addresses.chain(vec!["10.0.0.1:1".to_owned(); 500]);
        let elapsed = login_time_among_guessers(&authenticator, "x", addresses).await;
        assert!(elapsed <= THROTTLE_DELAY + THROTTLE_INTERVAL * 600, "{elapsed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn more_connections_allow_no_more_guesses() {
        let authenticator = authenticator_for(&["ops"]);
        let now = Instant::now();
        let one_prefix = |n: usize| (format!("user{n}"), format!("[2001:db8::{n}]:1"));
        let answered = answered_guesses(&authenticator, now, THROTTLE_DELAY, one_prefix).await;
        assert!((101..=400).contains(&answered), "{answered}");
        login(&authenticator, "10.0.0.1", "ops", "pa:ss", now).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn more_addresses_allow_no_more_guesses() {
        let authenticator = authenticator_for(&["ops"]);
        let now = Instant::now();
        let correct = |address| login(&authenticator, address, "ops", "pa:ss", now);
        correct("10.0.0.1").unwrap();
        correct("10.0.0.2").unwrap();
        for _ in 0..KNOWN_ADDRESS_LIMIT.burst {
            login(&authenticator, "10.0.0.2", "ops", "guess", now).unwrap_err();
        }
        let forged = |n: usize| ("ops".to_owned(), format!("[2001:db8:{n}::1]:1"));
        let answered = answered_guesses(&authenticator, now, Duration::ZERO, forged).await;
        assert!((101..=400).contains(&answered), "{answered}");

        // Filling the table of failures resets neither limit.
        for n in 0..MAX_FAILURE_ENTRIES {
            let address = format!("[2001:db9:{n}::1]");
            login(&authenticator, &address, &format!("user{n}"), "guess", now).unwrap_err();
        }
        assert_eq!(correct("10.0.0.2"), Err(ErrorCode::TooManyAttempts));
        assert_eq!(correct("10.0.0.3"), Err(ErrorCode::TooManyAttempts));
        correct("10.0.0.1").unwrap();

        let mut connection = authenticator.connection_from("10.0.0.3:1");
        authenticator.log_in(&connection, "ops", "pa:ss", GRPC_INTERFACE, now).await.unwrap();
        connection.set_source(Client::Certificate(SecureHash::sha256(b"certificate")));
        let certified = authenticator.log_in(&connection, "ops", "pa:ss", GRPC_INTERFACE, now);
        certified.now_or_never().unwrap().unwrap();
    }

    #[test]
    fn malformed_and_expensive_hashes_are_rejected() {
        let hash = PasswordHash::generate("secret").unwrap().to_string();
        for invalid in [
            hash.rsplit_once('$').unwrap().0,
            &hash.replace("argon2id", "argon2x"),
            &hash.replace("v=19", "v=20"),
            &hash.replace("m=", "m=99"),
            &hash.replace("t=", "t=99"),
            &hash.replace("m=19456,t=2", "m=262144,t=2"),
            &hash.replace("m=19456,t=2", "m=65536,t=5"),
        ] {
            assert!(matches!(hashed_user(invalid), Err(UsersError::InvalidHash(..))), "{invalid}");
        }
        // The defaults of PHP, of RFC 9106 for little memory, and of libsodium.
        for cost in ["m=65536,t=4,p=1", "m=65536,t=3,p=4", "m=65536,t=2,p=1"] {
            hashed_user(&hash.replace("m=19456,t=2,p=1", cost)).unwrap();
        }
    }

    #[test]
    fn malformed_headers_are_rejected() {
        let authenticator = authenticator_for(&["ops"]);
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
            let rejected = authenticate(&authenticator, Some(header));
            assert_eq!(rejected.unwrap_err().code, ErrorCode::Unauthenticated);
        }
        let rejected = authenticate(&authenticator, None).unwrap_err();
        assert!(rejected.remedy.is_some());
    }
}
