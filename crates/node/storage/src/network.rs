//! The database of the network services: certificate requests, node infos and the signed map.
//!
//! There are no leases. Write transactions all lock the same row, so each sees all earlier commits
//! and no concurrent one. The rules for what may be written are in `quorate-network-services`.
//!
//! Start reading at [`NetworkStore`].

use std::fmt::Display;
use std::time::Duration;

use quorate_identity::{CertRole, CertificatePath, PublicKey, SecureHash, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{MapId, SignedNetworkParameters, SignedNodeInfo};
use tokio::time::Instant;

use crate::database::DiscardGuard;
use crate::error::{Error, ErrorContext, SchemaError};
use crate::sql::{Connection, Row, Value, int, values};
use crate::{Options, Store, migrate};

/// How long a migration waits for that of another instance, and how often it retries.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request for a certificate, and the operator's decision.
#[derive(Debug, Clone)]
pub struct Request {
    /// The random id with which the applicant polls for the decision.
    pub id: String,
    /// The subject of the requested certificate.
    pub name: X500Name,
    /// The role of the requested certificate.
    pub role: CertRole,
    /// The key to certify.
    pub key: PublicKey,
    /// The applicant's contact address, which is not verified.
    pub email: Option<String>,
    /// Where the request came from, normally an IP address.
    pub client: String,
    /// The operator's decision, if any.
    pub status: Status,
    /// When the request got its status.
    pub changed_at: Timestamp,
}

/// The status of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    /// The operator has not decided yet.
    Pending,
    /// The request was rejected for this reason.
    Rejected(String),
    /// This certificate was issued.
    Approved(CertificatePath),
    /// This certificate was issued and later revoked.
    Revoked(CertificatePath),
}

impl Status {
    /// Returns the status as one word in lower case, as it is stored.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Rejected(_) => "rejected",
            Self::Approved(_) => "approved",
            Self::Revoked(_) => "revoked",
        }
    }
}

/// Selects certificate requests.
#[derive(Debug, Clone, Copy)]
pub enum Filter<'a> {
    /// Every request.
    All,
    /// The requests whose certificates are revoked.
    Revoked,
    /// The request with this id.
    Id(&'a str),
    /// The requests for this name.
    Name(&'a X500Name),
    /// The requests for this key.
    Key(&'a PublicKey),
    /// The approved requests for this name.
    Approved(&'a X500Name),
}

/// What is known about a member's newest node info without decoding it.
#[derive(Debug, Clone)]
pub struct Node {
    /// The member's legal name.
    pub name: X500Name,
    /// The hash of the node info.
    pub hash: SecureHash,
    /// When the node info was last published.
    pub published_at: Timestamp,
    /// When the first of its certificates expires.
    pub expires_at: Timestamp,
    /// The hash of the last proposed parameters that the member has acknowledged.
    pub accepted_parameters: Option<SecureHash>,
}

/// A handle to the network services' database. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct NetworkStore(Store);

impl NetworkStore {
    /// Opens the database, which may be empty.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        Store::connect(options, Vec::new()).await.map(Self)
    }

    /// Returns whether no migration is pending. Fails for the database of a node or a newer release.
    pub async fn is_current(&self) -> Result<bool, Error> {
        let mut connection = self.0.database().control().await?;
        let script = migrate::network::pending_script(&mut connection).await?;
        Ok(script.is_empty())
    }

    /// Applies the pending migrations. Several instances may call this at the same time.
    pub async fn migrate(&self) -> Result<(), Error> {
        let deadline = Instant::now() + MIGRATION_TIMEOUT;
        loop {
            match migrate::network::execute(&self.0).await {
                Err(Error::Schema(SchemaError::Locked { .. })) if Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(MIGRATION_POLL_INTERVAL).await;
        }
    }

    /// Returns a session for reads, which does not wait for writers and has no snapshot.
    pub async fn read(&self) -> Result<Session, Error> {
        Ok(Session { guard: DiscardGuard(Some(self.0.reader().await?)), in_transaction: false })
    }

    /// Starts a write transaction, once no other is open. Dropping the session rolls it back.
    pub async fn write(&self) -> Result<Session, Error> {
        let database = self.0.database();
        let operation = "waiting for the write lock";
        let mut session =
            Session { guard: DiscardGuard(Some(database.control().await?)), in_transaction: true };
        let begun = database.queued(session.connection().begin()).await;
        begun.context(operation)?;
        let sql = "UPDATE network_state SET hash = hash";
        session.execute(operation, sql, values![]).await?;
        Ok(session)
    }

    /// Closes the connections once they are idle.
    pub async fn close(&self) {
        self.0.close().await;
    }
}

/// A database connection. Only a session from [`NetworkStore::write`] may change data.
pub struct Session {
    guard: DiscardGuard,
    in_transaction: bool,
}

impl Drop for Session {
    fn drop(&mut self) {
        if !self.in_transaction {
            // Return the connection to its pool.
            self.guard.0.take();
        }
    }
}

impl Session {
    /// Commits the write transaction durably.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.connection().commit().await.context("committing")?;
        self.in_transaction = false;
        Ok(())
    }

    /// Returns the SHA-256 hash of what [`state`](Self::state) would return.
    pub async fn state_hash(&mut self) -> Result<Option<SecureHash>, Error> {
        let sql = "SELECT hash FROM network_state WHERE hash IS NOT NULL";
        let row = self.first("reading the network map", sql, values![]).await?;
        row.map(|row| hash(row.bytes(0)?)).transpose()
    }

    /// Returns the bytes last passed to [`put_state`](Self::put_state).
    pub async fn state(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT content FROM network_state WHERE hash IS NOT NULL";
        let row = self.first("reading the network map", sql, values![]).await?;
        row.map(|row| row.bytes(0)).transpose()
    }

    /// Replaces the encoded map and CRLs.
    pub async fn put_state(&mut self, content: Vec<u8>) -> Result<(), Error> {
        let sql = "UPDATE network_state SET hash = $1, content = $2";
        let parameters = values![SecureHash::sha256(&content).as_bytes(), content];
        self.execute("storing the network map", sql, parameters).await
    }

    /// Returns whether the history of signed maps contains `map`.
    pub async fn has_map(&mut self, map: MapId) -> Result<bool, Error> {
        let sql = "SELECT serial FROM network_map_history WHERE serial = $1 AND hash = $2";
        let parameters = values![int(map.serial)?, map.hash.as_bytes()];
        Ok(self.first("reading the map history", sql, parameters).await?.is_some())
    }

    /// Adds `map` to the history, and deletes the maps with serials up to `expired`.
    pub async fn put_map(&mut self, map: MapId, expired: u64) -> Result<(), Error> {
        let operation = "storing the map history";
        let sql = "DELETE FROM network_map_history WHERE serial <= $1";
        self.execute(operation, sql, values![int(expired)?]).await?;
        let sql = "INSERT INTO network_map_history (serial, hash) VALUES ($1, $2)";
        self.execute(operation, sql, values![int(map.serial)?, map.hash.as_bytes()]).await
    }

    /// Returns the selected requests, in the order in which they got their status.
    pub async fn requests(&mut self, filter: Filter<'_>) -> Result<Vec<Request>, Error> {
        let (condition, parameters) = match filter {
            Filter::All => ("TRUE", values![]),
            Filter::Revoked => ("status = 'revoked'", values![]),
            Filter::Id(id) => ("id = $1", values![id]),
            Filter::Name(name) => ("name = $1", values![name]),
            Filter::Key(key) => ("public_key = $1", values![key.to_spki_der()]),
            Filter::Approved(name) => ("name = $1 AND status = 'approved'", values![name]),
        };
        let sql = format!(
            "SELECT id, name, role, public_key, email, client, status, changed_at, reason, path
             FROM network_requests WHERE {condition} ORDER BY changed_at, id"
        );
        let operation = "reading certificate requests";
        let rows = self.connection().fetch_dynamic(operation, sql, parameters);
        rows.await?.iter().map(request).collect()
    }

    /// Counts the pending requests of one client, or of all.
    pub async fn count_pending(&mut self, client: Option<&str>) -> Result<u64, Error> {
        let sql = "SELECT COUNT(*) FROM network_requests
                   WHERE status = 'pending' AND ($1 IS NULL OR client = $1)";
        let client = values![client.map(str::to_owned)];
        let row = self.first("counting requests", sql, client).await?;
        row.map_or(Ok(0), |row| row.count(0))
    }

    /// Adds a request, or changes the status of the one with the same id.
    pub async fn put_request(&mut self, request: &Request) -> Result<(), Error> {
        let (reason, path) = match &request.status {
            Status::Pending => (None, None),
            Status::Rejected(reason) => (Some(reason.clone()), None),
            Status::Approved(path) | Status::Revoked(path) => (None, Some(path)),
        };
        let sql = "INSERT INTO network_requests
                       (id, name, role, public_key, email, client, status, changed_at, reason, path)
                   VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)
                   ON CONFLICT (id) DO UPDATE
                   SET status = $7, changed_at = $8, reason = $9, path = $10";
        let parameters = values![
            request.id.as_str(),
            &request.name,
            u32::from(request.role.number()),
            request.key.to_spki_der(),
            request.email.clone(),
            request.client.as_str(),
            request.status.as_str(),
            request.changed_at.as_micros(),
            reason,
            path.map(|path| borsh::to_vec(path).expect("writing to memory does not fail")),
        ];
        self.execute("storing a request", sql, parameters).await
    }

    /// Deletes the pending and rejected requests that got their status before `time`.
    pub async fn expire_requests(&mut self, time: Timestamp) -> Result<(), Error> {
        let sql = "DELETE FROM network_requests
                   WHERE status IN ('pending', 'rejected') AND changed_at < $1";
        self.execute("expiring requests", sql, values![time.as_micros()]).await
    }

    /// Returns all members that have published a node info, sorted by name.
    pub async fn nodes(&mut self) -> Result<Vec<Node>, Error> {
        let sql = "SELECT name, hash, published_at, expires_at, accepted_parameters
                   FROM network_nodes ORDER BY name";
        let rows = self.connection().fetch("listing nodes", sql, values![]);
        rows.await?.iter().map(node).collect()
    }

    /// Returns the newest node info of the member `name`.
    pub async fn node(&mut self, name: &X500Name) -> Result<Option<(Node, SignedNodeInfo)>, Error> {
        let sql = "SELECT name, hash, published_at, expires_at, accepted_parameters, signed
                   FROM network_nodes WHERE name = $1";
        let Some(row) = self.first("reading a node info", sql, values![name]).await? else {
            return Ok(None);
        };
        let signed = SignedNodeInfo::decode(&row.bytes(5)?).map_err(corrupt)?;
        Ok(Some((node(&row)?, signed)))
    }

    /// Returns the encoded [`SignedNodeInfo`] with this hash, unless a newer one has replaced it.
    pub async fn node_info(&mut self, hash: &SecureHash) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT signed FROM network_nodes WHERE hash = $1";
        let row = self.first("reading a node info", sql, values![hash.as_bytes()]);
        row.await?.map(|row| row.bytes(0)).transpose()
    }

    /// Adds or replaces a member's node info.
    pub async fn put_node(&mut self, node: &Node, signed: &SignedNodeInfo) -> Result<(), Error> {
        let sql = "INSERT INTO network_nodes
                       (name, hash, published_at, expires_at, accepted_parameters, signed)
                   VALUES ($1, $2, $3, $4, $5, $6)
                   ON CONFLICT (name) DO UPDATE SET hash = $2, published_at = $3, expires_at = $4,
                       accepted_parameters = $5, signed = $6";
        let parameters = values![
            &node.name,
            node.hash.as_bytes(),
            node.published_at.as_micros(),
            node.expires_at.as_micros(),
            node.accepted_parameters.map(|it| it.as_bytes().to_vec()),
            signed.encode(),
        ];
        self.execute("storing a node info", sql, parameters).await
    }

    /// Deletes a member's node info, if it has one.
    pub async fn delete_node(&mut self, name: &X500Name) -> Result<(), Error> {
        let sql = "DELETE FROM network_nodes WHERE name = $1";
        self.execute("deleting a node info", sql, values![name]).await
    }

    /// Returns the encoded [`SignedNetworkParameters`] with this hash.
    pub async fn parameters(&mut self, hash: &SecureHash) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT signed FROM network_parameter_history WHERE hash = $1";
        let row = self.first("reading parameters", sql, values![hash.as_bytes()]);
        row.await?.map(|row| row.bytes(0)).transpose()
    }

    /// Adds network parameters to the history, or replaces their signature.
    pub async fn put_parameters(&mut self, signed: &SignedNetworkParameters) -> Result<(), Error> {
        let sql = "INSERT INTO network_parameter_history (hash, signed) VALUES ($1, $2)
                   ON CONFLICT (hash) DO UPDATE SET signed = $2";
        let parameters = values![signed.hash().as_bytes(), signed.encode()];
        self.execute("storing parameters", sql, parameters).await
    }

    /// Returns the index or page of a retired notary's history that has this hash.
    pub async fn history_part(&mut self, hash: &SecureHash) -> Result<Option<Vec<u8>>, Error> {
        let sql = "SELECT content FROM network_notary_histories WHERE hash = $1";
        let row = self.first("reading a notary history", sql, values![hash.as_bytes()]);
        row.await?.map(|row| row.bytes(0)).transpose()
    }

    /// Stores an index or page of a retired notary's history under its hash.
    pub async fn put_history_part(&mut self, content: Vec<u8>) -> Result<(), Error> {
        let sql = "INSERT INTO network_notary_histories (hash, content) VALUES ($1, $2)
                   ON CONFLICT (hash) DO NOTHING";
        let hash = SecureHash::sha256(&content);
        let parameters = values![hash.as_bytes(), content];
        self.execute("storing a notary history", sql, parameters).await
    }

    fn connection(&mut self) -> &mut Connection {
        self.guard.0.as_mut().expect("only drop takes the connection")
    }

    async fn first(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        parameters: Vec<Value>,
    ) -> Result<Option<Row>, Error> {
        self.connection().fetch_one(operation, sql, parameters).await
    }

    async fn execute(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        parameters: Vec<Value>,
    ) -> Result<(), Error> {
        assert!(self.in_transaction, "{operation} needs the write lock");
        let executed = self.connection().execute(operation, sql, parameters);
        executed.await.map(drop)
    }
}

fn corrupt(reason: impl Display) -> Error {
    Error::corrupt("certificate request or node info", reason)
}

fn hash(bytes: Vec<u8>) -> Result<SecureHash, Error> {
    borsh::from_slice(&bytes).map(SecureHash::from_bytes).map_err(corrupt)
}

fn request(row: &Row) -> Result<Request, Error> {
    let path = || borsh::from_slice::<CertificatePath>(&row.bytes(9)?).map_err(corrupt);
    let role = u8::try_from(row.int(2)?).map_err(corrupt)?;
    Ok(Request {
        id: row.text(0)?,
        name: row.text(1)?.parse().map_err(corrupt)?,
        role: CertRole::from_number(role).ok_or_else(|| corrupt("unknown role"))?,
        key: PublicKey::from_spki_der(&row.bytes(3)?).map_err(corrupt)?,
        email: row.opt_text(4)?,
        client: row.text(5)?,
        status: match row.text(6)?.as_str() {
            "pending" => Status::Pending,
            "rejected" => Status::Rejected(row.text(8)?),
            "approved" => Status::Approved(path()?),
            "revoked" => Status::Revoked(path()?),
            _ => return Err(corrupt("unknown status")),
        },
        changed_at: row.timestamp(7)?,
    })
}

fn node(row: &Row) -> Result<Node, Error> {
    Ok(Node {
        name: row.text(0)?.parse().map_err(corrupt)?,
        hash: hash(row.bytes(1)?)?,
        published_at: row.timestamp(2)?,
        expires_at: row.timestamp(3)?,
        accepted_parameters: row.opt_bytes(4)?.map(hash).transpose()?,
    })
}
