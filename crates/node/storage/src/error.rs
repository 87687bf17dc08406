//! Storage errors, and their classification by whether a retry can succeed.

use std::fmt;
use std::io::{self, ErrorKind};

use quorate_ledger::vault::QueryError;
use rusqlite::ffi;

use crate::options::UrlError;
use crate::position::SLOTS;

/// An error from the database or its driver, formatted for operators.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DbMessage(#[from] pub(crate) DriverError);

impl DbMessage {
    /// Returns the SQLSTATE code, if the error came from PostgreSQL.
    pub(crate) fn code(&self) -> Option<&str> {
        match &self.0 {
            DriverError::Postgres { code, .. } => Some(code),
            _ => None,
        }
    }
}

pub(crate) type SqlResult<T> = Result<T, DriverError>;

/// An error of either database engine, before the name of the operation is added.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    /// PostgreSQL rejected a statement or a login with this SQLSTATE code.
    #[error("{message}")]
    Postgres { code: String, message: String, constraint: Option<Box<str>> },
    /// SQLite failed with this primary result code.
    #[error("{message}{}", sqlite_remedy(*.code))]
    Sqlite { code: i32, message: String },
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The settings for TLS or for the login are unusable, or do not suit the server.
    #[error("{0}")]
    Settings(String),
    /// The server sent something that the driver does not expect.
    #[error("{0}")]
    Protocol(String),
    #[error("timed out waiting for a free connection")]
    PoolTimedOut,
    #[error("the connections to the database have been closed")]
    PoolClosed,
    /// A parameter or a result does not suit its statement.
    #[error("{0}")]
    Invalid(String),
    /// A statement has not found or changed the number of rows that it requires.
    #[error("the rows that the commit depends on have changed or are missing")]
    UnmetCondition,
    #[error("another instance's commit does not end; check the database's locks and its standby")]
    StalledCommit,
}

/// Returns the text to append to a SQLite error that indicates a problem with the database file.
fn sqlite_remedy(code: i32) -> &'static str {
    match code {
        ffi::SQLITE_PERM | ffi::SQLITE_READONLY | ffi::SQLITE_CANTOPEN => {
            "; the database file, its auxiliary files and their directory must belong to the \
             user that runs the node"
        }
        ffi::SQLITE_IOERR | ffi::SQLITE_FULL => "; check that the disk works and has free space",
        ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB => "; restore the file from a backup",
        _ => "",
    }
}

/// An error from a storage operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The database URL is invalid or unsupported.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// No connection to the PostgreSQL server could be established.
    #[error(
        "cannot connect to the database {database}; check that it is running and accepts \
         this user and the URL's TLS settings"
    )]
    Connect {
        /// The database URL, without credentials.
        database: String,
        /// The connection error that the database driver returned.
        #[source]
        source: DbMessage,
    },
    /// The SQLite database file could not be opened.
    #[error("cannot open the database {database}")]
    Open {
        /// The URL of the database file.
        database: String,
        /// The driver's error, with a remedy if one is known.
        #[source]
        source: DbMessage,
    },
    /// The database rejected or aborted an operation.
    #[error("the database failed while {operation}")]
    Database {
        /// The operation that failed, such as "reading the inbox".
        operation: &'static str,
        /// The error that the database or its driver returned.
        #[source]
        source: DbMessage,
    },
    /// This process no longer holds the lease that lets it write to the database, normally because
    /// another process took the lease over. This process must stop.
    #[error(
        "the lease '{resource}' has passed from generation {generation} to {current_holder}: \
         this process is fenced and can no longer write"
    )]
    Fenced {
        /// The name of the resource that the database lease protects.
        resource: String,
        /// The generation (fencing token) of the lease that this process held and has lost.
        generation: u64,
        /// A description of the current lease holder, as far as it is known.
        current_holder: String,
    },
    /// Too many of the slots for commit logs belong to active leases.
    #[error(
        "the instances or notary workers of this database may have {SLOTS} writers in all; lower \
         database.writers, or stop an instance and try again after a minute"
    )]
    TooManyWriters,
    /// The database has lost commits or is being recovered, so no instance may use it.
    #[error("the database is quarantined: {reason}")]
    Quarantined {
        /// The evidence of the rollback, or the recovery that is in progress.
        reason: String,
    },
    /// The notary's spent states have been sealed, so no instance may use the database.
    #[error("a retirement or migration has permanently sealed this notary's spent states")]
    NotarySealed,
    /// The spent states cannot be exported, because they can still change.
    #[error("the database has no seal; it may have failed over to a replica that lacks commits")]
    NotaryNotSealed,
    /// The tables of spent states were read in the database of a notary cluster's worker.
    #[error(
        "the database belongs to a worker of a notary cluster, whose spent states are in its \
         history; restore the notary.ordering block in node.conf"
    )]
    NotaryReplicated,
    /// The database records another identity as its owner.
    #[error("the database belongs to {database}, not to {ours}")]
    OtherOwner {
        /// The identity that the database records.
        database: String,
        /// The identity of this instance.
        ours: String,
    },
    /// The high-water mark file cannot be read or written.
    #[error(
        "cannot update the high-water mark {}, without which a rollback of the database would \
         go unnoticed; check that the disk works and has free space, and that the file and its \
         directory belong to the user that runs the node",
        .path.display()
    )]
    Mark {
        /// The path of the file.
        path: std::path::PathBuf,
        /// The error that the operating system returned.
        #[source]
        source: std::io::Error,
    },
    /// The high-water mark file has no readable content, or content in another format.
    #[error(
        "the high-water mark {} is damaged or has another format version, so a rollback of the \
         database cannot be ruled out; delete the file, and if the database may have been \
         restored or failed over, run `quorate node recover` (for a notary, `quorate notary \
         recover`) before you start the node",
        .path.display()
    )]
    MarkCorrupt {
        /// The path of the file.
        path: std::path::PathBuf,
    },
    /// A lease takeover is blocked by a process that this process cannot terminate.
    #[error("cannot take over the lease '{resource}': {reason}")]
    TakeoverBlocked {
        /// The name of the resource that the database lease protects.
        resource: String,
        /// A description of what blocks the lease takeover and how the operator can resolve it.
        reason: String,
    },
    /// The database schema is not the one that this Quorate binary requires.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// A vault query refers to an unknown schema or column, is invalid, or exceeds a limit.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A stored value cannot be decoded.
    #[error(
        "the stored {what} cannot be read: {reason}; restore the database from a backup or \
         report a bug"
    )]
    Corrupt {
        /// A description of the stored value that cannot be decoded.
        what: String,
        /// The reason why the value cannot be decoded.
        reason: String,
    },
    /// The lease's database row holds values that Quorate cannot have written.
    #[error(
        "the row of lease '{resource}' cannot be read: {reason}; it was edited by hand. Stop \
         all instances, run DELETE FROM leases WHERE resource = '{resource}', and restart \
         them. Lease generations will continue from the last one issued"
    )]
    Lease {
        /// The name of the resource that the database lease protects.
        resource: String,
        /// The reason why the lease's database row is invalid.
        reason: String,
    },
    /// A number is too large for a signed 64-bit database column.
    #[error("the number {value} exceeds the database's maximum of 2^63 - 1")]
    NumberTooLarge {
        /// The number that does not fit into a signed 64-bit database column.
        value: u64,
    },
}

/// An error in checking or migrating the database schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SchemaError {
    /// The database lacks migrations that this binary requires.
    #[error(
        "the database schema is not current, {} missing: {}; run \
         `quorate database migrate{command_args}` (or set database.runMigration = true)",
        if .pending.len() == 1 { "one migration is" } else { "migrations are" },
        .pending.join(", ")
    )]
    NotCurrent {
        /// The migrations that the database lacks, each as its component's name and a version.
        pending: Vec<String>,
        /// The command-line arguments for this database, for the command that the error suggests.
        /// See [`Options::command_args`](crate::Options::command_args).
        command_args: String,
    },
    /// The selected PostgreSQL schema does not exist or is not accessible.
    #[error(
        "the schema {name} does not exist, or the database user lacks USAGE on it; the schemas \
         include {existing}. Correct database.schema or currentSchema, which are case-sensitive, \
         or run CREATE SCHEMA and GRANT USAGE"
    )]
    Missing {
        /// The session's `search_path`.
        name: String,
        /// The names of some of the database's schemas.
        existing: String,
    },
    /// A node was given the network services' database, or the reverse.
    #[error(
        "the database holds the tables of {owner}; give each node and the network services a \
         database or schema of their own"
    )]
    Foreign {
        /// The kind of server whose tables the database holds.
        owner: &'static str,
    },
    /// The database was migrated by a newer release.
    #[error(
        "the database has version {found} of '{component}', but this binary supports \
         versions up to {known}: run the newer release"
    )]
    Newer {
        /// The schema that is too new: the node's core schema or an application's schema.
        component: String,
        /// The schema version found in the database.
        found: u64,
        /// The newest schema version that this binary supports.
        known: u64,
    },
    /// A migration applied to the database differs from this binary's migration of that version.
    #[error(
        "version {version} of '{component}' in the database was created by a different \
         migration than the one in this binary; {}",
        if .component.starts_with("app:") {
            "keep the application's earlier schema changes unchanged, and append new ones"
        } else {
            "the database comes from a development build and cannot be upgraded, so run the \
             build that created it, or start again with an empty database and a new base directory"
        }
    )]
    Changed {
        /// The schema whose migration differs: the node's core schema or an application's schema.
        component: String,
        /// The migration version whose checksum in the database differs from this binary's.
        version: u64,
    },
    /// A pending migration is incompatible with the release of a running instance.
    #[error(
        "migration {version} of the node's tables is incompatible with the release that the \
         running instance {instance} uses; stop all instances, and migrate again"
    )]
    InUse {
        /// The number of the migration.
        version: u64,
        /// The name of an instance that has renewed its lease within the last minute.
        instance: String,
    },
    /// Another schema migration is running and holds the database's migration lock.
    #[error(
        "another migration is running ({holder}): wait for it, or run \
         `quorate database migrate --take-over{command_args}` if it hangs"
    )]
    Locked {
        /// A description of the session or process that holds the migration lock.
        holder: String,
        /// The command-line arguments for this database, for the command that the error suggests.
        /// See [`Options::command_args`](crate::Options::command_args).
        command_args: String,
    },
    /// The database user lacks the privileges to change the schema.
    #[error(
        "the database user is not allowed to change the schema: {reason}; run the migration \
         as a privileged user: `quorate database migrate{command_args} \
         --db-admin-user USER --db-admin-password-file FILE`"
    )]
    NotAllowed {
        /// The database's error message.
        reason: String,
        /// The command-line arguments for this database, for the command that the error suggests.
        /// See [`Options::command_args`](crate::Options::command_args).
        command_args: String,
    },
    /// An application declares an invalid schema.
    #[error("the application schema '{schema}' is invalid: {reason}")]
    Invalid {
        /// The name of the application's schema.
        schema: String,
        /// The reason why the schema is invalid.
        reason: String,
    },
}

/// Converts a driver's error into a storage [`Error`] that names the failed operation.
pub(crate) trait ErrorContext<T> {
    fn context(self, operation: &'static str) -> Result<T, Error>;
}

impl<T> ErrorContext<T> for SqlResult<T> {
    fn context(self, operation: &'static str) -> Result<T, Error> {
        self.map_err(|error| Error::Database { operation, source: error.into() })
    }
}

/// The cause of a database error, which determines whether a retry can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorClass {
    /// The connection or the server failed. The operation may succeed on a new connection.
    Connection,
    /// The database has a temporary problem, such as a full disk or a held lock. The operation may
    /// succeed later.
    Temporary,
    /// The operation itself is invalid, so a retry would fail again.
    Operation,
}

impl DriverError {
    pub(crate) fn invalid(reason: impl fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Returns the error for a query that must return a row.
    pub(crate) fn no_row() -> Self {
        Self::invalid("the query returned no row")
    }

    /// Returns the error for a server that did not respond in time.
    pub(crate) fn response_timeout() -> Self {
        io::Error::new(ErrorKind::TimedOut, "the server does not respond").into()
    }

    pub(crate) fn class(&self) -> ErrorClass {
        match self {
            Self::Io(_)
            | Self::Settings(_)
            | Self::Protocol(_)
            | Self::PoolTimedOut
            | Self::PoolClosed => ErrorClass::Connection,
            Self::Postgres { code, .. } => match code.get(..2).unwrap_or_default() {
                // Connection exceptions, sessions terminated by the server or an administrator, and
                // session timeouts.
                "08" | "57" if code != "57014" => ErrorClass::Connection,
                _ if matches!(code.as_str(), "25P02" | "25P03" | "25P04") => ErrorClass::Connection,
                // Insufficient resources, transaction rolled back by the server, temporarily
                // unavailable, or query cancelled.
                "53" | "40" | "55" | "57" | "58" | "25" => ErrorClass::Temporary,
                _ => ErrorClass::Operation,
            },
            Self::Sqlite { code, .. } => match *code {
                ffi::SQLITE_BUSY
                | ffi::SQLITE_LOCKED
                | ffi::SQLITE_NOMEM
                | ffi::SQLITE_READONLY
                | ffi::SQLITE_IOERR
                | ffi::SQLITE_FULL
                | ffi::SQLITE_CANTOPEN
                | ffi::SQLITE_PROTOCOL => ErrorClass::Temporary,
                _ => ErrorClass::Operation,
            },
            Self::UnmetCondition | Self::StalledCommit => ErrorClass::Temporary,
            Self::Invalid(_) => ErrorClass::Operation,
        }
    }

    /// Returns whether PostgreSQL itself has reported the end of the session, which then runs no
    /// further statement. A pooler's errors have other codes, and say nothing about the server.
    pub(crate) fn is_session_terminated(&self) -> bool {
        // A shutdown or `pg_terminate_backend`, and the three session timeouts.
        let codes = ["57P01", "57P05", "25P03", "25P04"];
        matches!(self, Self::Postgres { code, .. } if codes.contains(&code.as_str()))
    }

    /// Returns whether a failure to connect may end without a change to any configuration, because
    /// the server is down, starting or overloaded.
    pub(crate) fn is_unavailable(&self) -> bool {
        match self {
            // rustls reports every TLS failure, such as an untrusted certificate, with this kind.
            Self::Io(error) => error.kind() != ErrorKind::InvalidData,
            // PgBouncer reports all errors as protocol violations, so only the text distinguishes
            // them.
            Self::Postgres { code, message, .. } if code == "08P01" => {
                let permanent = ["authentication failed", "no such", "login rejected", "SSL req"];
                !permanent.iter().any(|text| message.contains(text))
            }
            Self::Postgres { .. } | Self::Sqlite { .. } => self.class() != ErrorClass::Operation,
            Self::PoolTimedOut => true,
            _ => false,
        }
    }

    /// Returns whether the error shows that the connection is read-only. A new connection may be
    /// writable, because a connection keeps the mode that the file or server had when it was opened.
    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            // `read_only_sql_transaction`.
            Self::Postgres { code, .. } => code == "25006",
            Self::Sqlite { code, .. } => *code == ffi::SQLITE_READONLY,
            _ => false,
        }
    }
}

impl Error {
    /// Returns the error for a stored value, described by `what`, that cannot be decoded.
    pub fn corrupt(what: impl Into<String>, reason: impl fmt::Display) -> Self {
        Self::Corrupt { what: what.into(), reason: reason.to_string() }
    }

    /// Returns the driver's message for a database error, without the name of the operation.
    pub(crate) fn cause(&self) -> &dyn fmt::Display {
        match self {
            Self::Database { source, .. } => source,
            other => other,
        }
    }

    pub(crate) fn class(&self) -> ErrorClass {
        match self {
            Self::Connect { .. } | Self::Open { .. } => ErrorClass::Connection,
            Self::Database { source, .. } => source.0.class(),
            _ => ErrorClass::Operation,
        }
    }

    /// Returns whether no connection could be opened because the PostgreSQL server is down,
    /// starting or not the primary. Unlike a rejected login, this can end without an operator.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, Self::Connect { source, .. } if source.0.is_unavailable())
    }

    /// Returns whether PostgreSQL rejected the user, the credentials or the database name, or the
    /// TLS settings do not suit the server. A restart does not help, and may lock the account.
    pub fn is_login_rejected(&self) -> bool {
        let Self::Connect { source, .. } = self else {
            return false;
        };
        match (&source.0, source.code()) {
            (DriverError::Settings(_), _) | (_, Some("28000" | "28P01" | "3D000" | "42501")) => {
                true
            }
            (DriverError::Io(_), _) | (_, Some("08P01")) => !self.is_unavailable(),
            _ => false,
        }
    }

    /// Returns whether the PostgreSQL server [is unavailable](Self::is_unavailable), or an open
    /// connection broke.
    pub fn is_disconnected(&self) -> bool {
        let is_open = matches!(self, Self::Database { .. });
        self.is_unavailable() || (is_open && self.class() == ErrorClass::Connection)
    }

    /// Returns whether another connection has the lock of a SQLite database.
    pub(crate) fn is_file_locked(&self) -> bool {
        let Self::Database { source, .. } = self else {
            return false;
        };
        matches!(source.0, DriverError::Sqlite { code: ffi::SQLITE_BUSY, .. })
    }

    /// Returns whether a statement has not had the number of rows that it requires.
    pub(crate) fn is_unmet(&self) -> bool {
        matches!(self, Self::Database { source: DbMessage(DriverError::UnmetCondition), .. })
    }

    /// Returns whether a statement failed only because of the order in which concurrent commits ran.
    pub(crate) fn is_race(&self) -> bool {
        let Self::Database { source, .. } = self else {
            return false;
        };
        let DriverError::Postgres { code, constraint, .. } = &source.0 else {
            return false;
        };
        // `deadlock_detected`, or a consumer has drawn its block before the producer.
        code == "40P01" || constraint.as_deref() == Some("vault_states_order")
    }

    /// Returns whether PostgreSQL cancelled a statement with `lock_not_available`.
    pub(crate) fn is_lock_timeout(&self) -> bool {
        matches!(self, Self::Database { source, .. } if source.code() == Some("55P03"))
    }

    /// Returns whether a statement failed because a table or column does not exist, as in a
    /// database that has not been migrated.
    pub fn is_missing_table(&self) -> bool {
        let Self::Database { source, .. } = self else {
            return false;
        };
        match &source.0 {
            // `undefined_table` and `undefined_column`.
            DriverError::Postgres { code, .. } => code == "42P01" || code == "42703",
            // SQLite has only a generic code for this.
            DriverError::Sqlite { message, .. } => message.starts_with("no such "),
            _ => false,
        }
    }

    /// Returns whether the operation may succeed if retried, because the database was unreachable
    /// or busy.
    pub fn is_transient(&self) -> bool {
        self.class() != ErrorClass::Operation
    }
}
