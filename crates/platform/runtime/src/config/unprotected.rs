//! The settings that leave credentials or data unprotected, and `acceptUnprotected`.
//!
//! The decoder of a section reports such a setting with [`Section::report_unprotected`]. It is an
//! error unless [`Section::accept_unprotected`] finds its name. The orderer reports none, because it
//! keeps Fabric's behaviour.

use std::collections::BTreeSet;

use super::{Problem, Report, Secret, Section, nearest};

const KEY: &str = "acceptUnprotected";
const MIN_PASSWORD_CHARACTERS: usize = 12;
const MIN_DIFFERENT_CHARACTERS: usize = 6;
/// The only development password that is long enough to pass the other rules.
const PUBLIC_PASSWORD: &str = "cordacadevpass";

/// What [`is_weak_password`] requires, for messages.
pub const PASSWORD_RULE: &str =
    "choose a random password of at least 12 characters, such as `openssl rand -hex 16` prints";

/// Returns whether a password is short, repetitive or publicly known.
pub fn is_weak_password(password: &str) -> bool {
    password.chars().count() < MIN_PASSWORD_CHARACTERS
        || BTreeSet::from_iter(password.chars()).len() < MIN_DIFFERENT_CHARACTERS
        || password == PUBLIC_PASSWORD
}

/// A kind of setting that the operator must accept by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unprotected {
    /// The name in `acceptUnprotected`.
    pub name: &'static str,
    condition: &'static str,
    remedy: &'static str,
}

macro_rules! table {
    ($($constant:ident = $name:literal, $condition:literal, $remedy:expr;)*) => {
        impl Unprotected {
            $(
                #[doc = concat!("The setting ", $condition, ".")]
                pub const $constant: Self =
                    Self { name: $name, condition: $condition, remedy: $remedy };
            )*
            /// Every kind.
            pub const ALL: &[Self] = &[$(Self::$constant),*];
        }
    };
}

table! {
    RPC_WITHOUT_TLS = "rpc-without-tls",
        "lets other machines log in without TLS",
        "listen on 127.0.0.1, or set rpcSettings.useSsl (see `quorate keys \
         generate rpc`)";
    CLEAR_TEXT_RPC_PASSWORD = "clear-text-rpc-password",
        "is not hashed, and other machines can log in with it",
        "replace it with the output of `quorate keys hash-password`";
    WEAK_RPC_PASSWORD = "weak-rpc-password",
        "is easy to guess, and other machines can log in with it",
        PASSWORD_RULE;
    CHEAP_RPC_PASSWORD_HASH = "cheap-rpc-password-hash",
        "is a hash with less than the minimum cost, and other machines can log in with it",
        "replace it with the output of `quorate keys hash-password`";
    OPEN_TRUSTED_PROXIES = "open-trusted-proxies",
        "lets clients in a large public network forge their addresses",
        "list only the proxies' addresses";
    WEAK_STORE_PASSWORD = "weak-store-password",
        "is easy to guess",
        "choose a random password of at least 12 characters (for an existing store, run `quorate \
         keys change-password`)";
    OPEN_OPERATIONS_PORT = "open-operations-port",
        "shows metrics and failures to any client on another machine",
        "listen on 127.0.0.1, or set operations.token";
    UNVERIFIED_DATABASE = "unverified-database",
        "does not verify the certificate of a database on another machine",
        "set sslmode=verify-full in the URL, with sslrootcert=FILE for a private CA";
    NETWORK_SERVICES_WITHOUT_TLS = "network-services-without-tls",
        "sends the traffic of the doorman or network map between machines without TLS",
        "set `ssl` in network.conf, and use https URLs in node.conf";
    BROKER_WITHOUT_TLS = "broker-without-tls",
        "sends the broker's password to another machine without TLS",
        "set trustedCertificates to a PEM file with the broker's CA";
    TELEMETRY_WITHOUT_TLS = "telemetry-without-tls",
        "sends spans with the names of users and peers to another machine without TLS",
        "send them to a collector on 127.0.0.1";
}

/// The unprotected settings of one configuration.
#[derive(Debug, Default)]
pub(super) struct Findings {
    found: Vec<(Unprotected, Problem)>,
    /// The kinds that the configuration does not reveal.
    possible: Vec<Unprotected>,
    accepted: Vec<String>,
    is_exempt: bool,
}

impl Section<'_> {
    /// Records that `key` of this section is unprotected.
    pub fn report_unprotected(&self, key: &str, kind: Unprotected) {
        let reason = kind.condition.to_owned();
        let problem = Problem { origin: self.origin(key), key: self.full_key(key), reason };
        self.report.unprotected.borrow_mut().found.push((kind, problem));
    }

    /// Returns whether the operator accepts a risk that appears only at run time.
    /// [`Section::accept_unprotected`] must have been called.
    pub fn accepts_at_run_time(&self, kind: Unprotected) -> bool {
        let mut findings = self.report.unprotected.borrow_mut();
        findings.possible.push(kind);
        findings.is_exempt || findings.accepted.iter().any(|name| name == kind.name)
    }

    /// Like [`Section::secret`], for the password of a key store or trust store. Reports a weak one
    /// as unprotected.
    pub fn store_password(&self, key: &str) -> Option<Secret> {
        let password = self.secret(key)?;
        if is_weak_password(password.expose()) {
            self.report_unprotected(key, Unprotected::WEAK_STORE_PASSWORD);
        }
        Some(password)
    }

    /// Decodes `acceptUnprotected` of the root section. `dev_mode` accepts everything silently.
    pub fn accept_unprotected(&self, dev_mode: bool) {
        let accepted = self.texts(KEY);
        let names = Vec::from_iter(Unprotected::ALL.iter().map(|kind| kind.name));
        for name in accepted.iter().filter(|name| !names.contains(&name.as_str())) {
            let remedy = match nearest(name, names.iter().copied()) {
                Some(similar) => format!("did you mean {similar}?"),
                None => format!("the names are: {}", names.join(", ")),
            };
            self.report_problem(KEY, format!("'{}' is unknown; {remedy}", name.escape_debug()));
        }
        let mut findings = self.report.unprotected.borrow_mut();
        findings.accepted = accepted;
        findings.is_exempt = dev_mode;
    }
}

impl Findings {
    /// Adds each finding to `report`: as a warning if it is accepted, and otherwise as an error.
    pub(super) fn add_to(self, report: &Report) {
        if self.is_exempt {
            return;
        }
        for name in &self.accepted {
            let mut kinds = self.found.iter().map(|(kind, _)| kind).chain(&self.possible);
            if !kinds.any(|kind| kind.name == name) {
                report.add_note(None, KEY, format!("{name} is not needed; remove it"));
            }
        }
        for (Unprotected { name, remedy, .. }, Problem { origin, key, reason }) in self.found {
            if self.accepted.iter().any(|accepted| accepted == name) {
                report.add_warning(origin, key, format!("{reason} (accepted as {name})"));
            } else {
                let reason = format!("{reason}; {remedy}, or add {name} to {KEY}");
                report.add_problem(origin, key, reason);
            }
        }
    }
}
