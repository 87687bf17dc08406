//! Reads the published state, and commits changes together with the map and CRLs that follow from
//! them. Which changes are allowed is decided by the callers.
//!
//! Every signed map enters a history in the same transaction. A map that the high-water mark or a
//! node's receipt names, and that the history lacks, proves a rollback and quarantines the database.

mod mark;
mod state;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use quorate_identity::{
    CertRole, Certificate, CertificatePath, Crl, Party, PublicKey, Revocation, SecureHash,
    TrustStore, UnixTime,
};
use quorate_ledger::network::{
    KeySuccessions, MapId, MapReceipt, NetworkMapContent, SignedNetworkMap,
    SignedNetworkParameters, SignedParametersUpdate,
};
use quorate_ledger::{Timestamp, canonical};
use quorate_runtime::Clock;
use quorate_runtime::tasks::{blocking, lock};
use quorate_storage::network::{Filter, NetworkStore, Node, Session, Status};

use self::mark::Mark;
pub(crate) use self::state::{FirstUse, Parameters};
use self::state::{State, key_hash};
use crate::config::{Configuration, SIGNATURES_PER_VALIDITY};
use crate::error::Error;
use crate::signers::Signers;

/// The shortest time without a publication after which a node leaves the map. Nodes republish only
/// twice a day.
const MIN_EVENT_HORIZON: Duration = Duration::from_hours(48);

/// Limits the size of the map. One former member is enough to mark a recovery as incomplete.
const MAX_FORMER_MEMBERS: usize = 1_000;

/// How long a map stays in the history, in milliseconds, which are also the unit of serials.
const HISTORY_MILLIS: u64 = 30 * DAY_MILLIS;
const DAY_MILLIS: u64 = 24 * 60 * 60 * 1_000;

/// A process's access to the network's database and signing keys.
///
/// Pass it to the functions of [`doorman`](crate::doorman), [`members`](crate::members) and
/// [`parameters`](crate::parameters). Each of them is one transaction and is cancellation-safe.
#[derive(Debug)]
pub struct Registry {
    configuration: Configuration,
    signers: Signers,
    store: NetworkStore,
    clock: Clock,
    cache: Mutex<Option<Arc<Published>>>,
    mark: Mark,
}

/// One committed version of the map, the parameters and the CRLs.
#[derive(Debug)]
pub(crate) struct Published {
    hash: Option<SecureHash>,
    state: State,
    map_id: Option<MapId>,
    /// The encoded signed map and its content.
    pub(crate) map: Option<(Bytes, NetworkMapContent)>,
    /// The roots and CRLs against which members are verified.
    pub(crate) trust: TrustStore,
}

impl Published {
    pub(crate) fn check_not_quarantined(&self) -> Result<(), Error> {
        self.state.lost_serial.map_or(Ok(()), |serial| Err(Error::Quarantined(serial)))
    }

    pub(crate) fn parameters(&self) -> Option<&Parameters> {
        self.state.parameters.as_ref()
    }

    pub(crate) fn key_successions(&self) -> Result<KeySuccessions, Error> {
        KeySuccessions::from_stored(self.state.key_successions.clone()).map_err(Error::invalid)
    }

    /// Returns the newest CRL of the CA `issuer`.
    pub(crate) fn crl_of(&self, issuer: &Certificate) -> Option<&Crl> {
        let crls = self.state.crls.iter();
        let own = crls.filter(|crl| crl.issuer().key_hash() == issuer.key_hash());
        own.max_by_key(|crl| crl.next_update())
    }

    /// Returns the earliest expiry among the newest CRLs of all CAs, except retired doormen.
    pub(crate) fn crl_expiry(&self) -> Option<UnixTime> {
        let issuers = self.state.crls.iter().map(Crl::issuer);
        let active = issuers.filter(|issuer| !is_retired(&self.state, issuer));
        active.filter_map(|it| self.crl_of(it)).map(Crl::next_update).min()
    }

    /// Returns whether the issuer of `path` is a doorman that still signs CRLs.
    pub(crate) fn can_revoke(&self, path: &CertificatePath) -> bool {
        issuer_key(path).is_some_and(|key| self.state.signers.signs_crls(&key))
    }

    /// Fails if there is a map that nodes would refuse, for example because it has expired.
    pub(crate) fn verify_map(&self, now: Timestamp) -> Result<(), Error> {
        if let Some((map, _)) = &self.map {
            SignedNetworkMap::decode(map)?.verify(&self.trust, now.into())?;
        }
        Ok(())
    }

    pub(crate) fn lists(&self, node: &Node) -> bool {
        let map = self.map.as_ref();
        map.is_some_and(|(_, map)| map.node_infos.get(&node.name) == Some(&node.hash))
    }
}

fn issuer_key(path: &CertificatePath) -> Option<SecureHash> {
    path.certificates().get(1).map(Certificate::key_hash)
}

fn is_retired(state: &State, ca: &Certificate) -> bool {
    ca.role() == Some(CertRole::DoormanCa) && !state.signers.signs_crls(&ca.key_hash())
}

impl Registry {
    /// Loads the signing keys and opens the database.
    ///
    /// # Errors
    /// Fails if either is unavailable, or if a migration is pending and `runMigration` is not set.
    pub async fn open(configuration: &Configuration, clock: Clock) -> Result<Self, Error> {
        let options = configuration.signer_options()?;
        let now = UnixTime(clock.now_seconds());
        let signers = blocking("load signers", move || Signers::load(&options, now)).await??;
        Self::with_signers(configuration, signers, clock).await
    }

    /// Like [`open`](Self::open), with signing keys that are already loaded.
    pub async fn with_signers(
        configuration: &Configuration,
        signers: Signers,
        clock: Clock,
    ) -> Result<Self, Error> {
        let database = &configuration.database;
        let store = NetworkStore::connect(database.store_options()).await?;
        if !store.is_current().await? {
            if !database.run_migration {
                return Err(Error::Invalid(format!(
                    "the database schema is not current; run `quorate network migrate{}`, or set \
                     database.runMigration = true",
                    database.command_args
                )));
            }
            store.migrate().await?;
        }
        Ok(Self {
            configuration: configuration.clone(),
            signers,
            store,
            clock,
            cache: Mutex::default(),
            mark: Mark::new(configuration.high_water_mark.clone()),
        })
    }

    /// Deletes expired requests, drops silent nodes from the map, and re-signs what is due.
    pub async fn refresh(&self) -> Result<(), Error> {
        let mut change = self.change().await?;
        let oldest = change.now - self.configuration.limits.request_expiry;
        change.session.expire_requests(oldest).await?;
        change.commit().await
    }

    /// Publishes a CRL, in DER or PEM, of a CA above the signers. Returns whether it is new.
    ///
    /// # Errors
    /// Refuses a CRL of another CA, and one that revokes a current signer.
    pub async fn import_crl(&self, file: &[u8]) -> Result<bool, Error> {
        let crl = self.signers.read_crl(file)?;
        let mut change = self.repair().await?;
        let trust = change.state.trust(&self.signers, change.now.into());
        trust.add_crl(&crl, change.now.into()).map_err(Error::invalid)?;
        if change.state.crls.iter().any(|known| known.covers(&crl)) {
            return Ok(false);
        }
        // Revocations are permanent, so an older CRL stays if the new one omits an entry.
        change.state.crls.retain(|known| !crl.covers(known));
        change.state.crls.push(crl);
        change.renew_signatures();
        change.commit().await?;
        Ok(true)
    }

    /// Accepts the loss of all earlier maps, lifts any quarantine, and signs a new map and CRLs.
    pub async fn resume(&self) -> Result<(), Error> {
        let mut change = self.repair().await?;
        let lost = change.state.lost_serial.take();
        change.state.void_serial = change.next_serial(lost);
        change.renew_signatures();
        change.commit().await
    }

    /// Quarantines the database if it lacks the map that `receipt` proves.
    pub(crate) async fn check_receipt(&self, receipt: &MapReceipt) -> Result<(), Error> {
        let published = self.published().await?;
        let now = self.now();
        let map = receipt.verify(&published.trust, now.into()).map_err(Error::forbidden)?;
        // Another network can have the same root CA.
        if !published.state.signers.contains(receipt.signer()) {
            return Err(Error::Forbidden("this service has not signed that map".into()));
        }
        // `resume` continues above the lost serial, so a stolen key could exhaust the serials.
        if map.serial > millis(now) + DAY_MILLIS {
            return Err(Error::Invalid("that map's serial is ahead of the clock".into()));
        }
        self.verify(Some(map)).await.map(drop)
    }

    /// Closes the database connections.
    pub async fn close(&self) {
        self.store.close().await;
    }

    pub(crate) fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// Returns the signing keys that this process has loaded.
    pub fn signers(&self) -> &Signers {
        &self.signers
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }

    /// Runs `work` on a thread that may wait for an HSM.
    pub(crate) async fn sign<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Signers) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let signers = self.signers.clone();
        blocking("sign", move || work(&signers)).await?
    }

    /// Fails if this process may no longer change the published state.
    pub(crate) fn check_signers(&self, published: &Published) -> Result<(), Error> {
        published.state.signers.check(&self.signers, self.now().into())
    }

    pub(crate) async fn read(&self) -> Result<Session, Error> {
        Ok(self.store.read().await?)
    }

    /// Starts a transaction that affects neither the map nor the CRLs.
    pub(crate) async fn write(&self) -> Result<Session, Error> {
        Ok(self.store.write().await?)
    }

    /// Returns the newest committed state. Unless it has changed, this costs one small query.
    pub(crate) async fn published(&self) -> Result<Arc<Published>, Error> {
        let published = self.published_in(&mut self.read().await?).await?;
        match published.map_id.is_some() && published.map_id == self.mark.seen() {
            true => Ok(published),
            false => self.verify(None).await,
        }
    }

    /// Like [`Self::published`], but fails while the database is quarantined.
    pub(crate) async fn served(&self) -> Result<Arc<Published>, Error> {
        let published = self.published().await?;
        published.check_not_quarantined()?;
        Ok(published)
    }

    /// Returns the newest state after comparing it with the high-water mark and `reported`. It takes
    /// the write lock only to set the quarantine.
    async fn verify(&self, reported: Option<MapId>) -> Result<Arc<Published>, Error> {
        let (published, lost) = self.inspect(&mut self.read().await?, reported).await?;
        if lost.is_some() {
            return Ok(self.write_verified(reported).await?.1);
        }
        self.advance_mark(&published.state, published.map_id).await?;
        Ok(published)
    }

    /// Starts a write transaction, after committing the quarantine that the evidence requires.
    async fn write_verified(
        &self,
        reported: Option<MapId>,
    ) -> Result<(Session, Arc<Published>), Error> {
        loop {
            let mut session = self.write().await?;
            let (published, lost) = self.inspect(&mut session, reported).await?;
            let Some(serial) = lost else {
                return Ok((session, published));
            };
            // Another network's database must not be written to.
            self.check_signers(&published)?;
            let state = State { lost_serial: lost, ..published.state.clone() };
            session.put_state(state.encode()).await?;
            session.commit().await?;
            tracing::error!("{}", Error::Quarantined(serial));
        }
    }

    /// Returns the newest state, and the highest serial of a lost map that it does not record yet.
    async fn inspect(
        &self,
        session: &mut Session,
        reported: Option<MapId>,
    ) -> Result<(Arc<Published>, Option<u64>), Error> {
        let evidence = [self.mark.seen(), self.mark.stored().await?, reported];
        let published = self.published_in(session).await?;
        let known = published.state.void_serial.max(published.state.lost_serial.unwrap_or(0));
        let mut lost = None;
        for map in evidence.into_iter().flatten() {
            if map.serial > known && Some(map) != published.map_id && !session.has_map(map).await? {
                lost = lost.max(Some(map.serial));
            }
        }
        Ok((published, lost))
    }

    /// A quarantined database leaves the mark alone, so that its latest copy can still replace it.
    async fn advance_mark(&self, state: &State, map: Option<MapId>) -> Result<(), Error> {
        match map.filter(|_| state.lost_serial.is_none()) {
            Some(map) => self.mark.advance(map).await,
            None => Ok(()),
        }
    }

    async fn published_in(&self, session: &mut Session) -> Result<Arc<Published>, Error> {
        let hash = session.state_hash().await?;
        let cached = lock(&self.cache).clone();
        if let Some(cached) = cached.filter(|cached| cached.hash == hash) {
            return Ok(cached);
        }
        let bytes = session.state().await?;
        let state = bytes.as_deref().map(State::decode).transpose()?;
        let state = state.unwrap_or_default();
        let signed = state.map.as_deref().map(SignedNetworkMap::decode).transpose()?;
        let map = match &signed {
            Some(signed) => Some((signed.encode().into(), signed.unverified()?)),
            None => None,
        };
        let published = Arc::new(Published {
            hash: bytes.as_deref().map(SecureHash::sha256),
            trust: state.clone().trust(&self.signers, self.now().into()),
            map_id: signed.as_ref().map(SignedNetworkMap::id),
            state,
            map,
        });
        *lock(&self.cache) = Some(published.clone());
        Ok(published)
    }

    /// Starts a transaction that may affect the map or the CRLs.
    pub(crate) async fn change(&self) -> Result<Change<'_>, Error> {
        let change = self.repair().await?;
        change.before.check_not_quarantined()?;
        Ok(change)
    }

    /// Like [`Self::change`], but also works during a quarantine, so that the operator can repeat a
    /// lost change before any map is served.
    pub(crate) async fn repair(&self) -> Result<Change<'_>, Error> {
        let (session, before) = self.write_verified(None).await?;
        self.check_signers(&before)?;
        let mut change = Change {
            registry: self,
            state: before.state.clone(),
            now: self.now(),
            session,
            before,
        };
        if change.state.signers.adopt(&self.signers) {
            // `signers import` has no database, so it cannot check the published CRLs.
            let trust = &change.before.trust;
            let now = change.now.into();
            for signer in [self.signers.doorman(), self.signers.network_map()] {
                if let Err(error) = trust.check_revocation(signer.path(), now) {
                    return Err(Error::Invalid(format!(
                        "{error}; replace the signers, starting with `quorate network signers \
                         request`"
                    )));
                }
            }
            change.renew_signatures();
            if let Some(parameters) = change.state.parameters.take() {
                let signed = self.sign(|signers| sign_again(parameters, signers));
                change.set_parameters(signed.await?).await?;
            }
        }
        Ok(change)
    }
}

fn millis(time: Timestamp) -> u64 {
    u64::try_from(time.as_micros() / 1_000).unwrap_or(0)
}

/// Signs the same parameters with the current map signer. Their hashes do not change.
fn sign_again(mut parameters: Parameters, signers: &Signers) -> Result<Parameters, Error> {
    let signer = signers.network_map();
    parameters.current = SignedNetworkParameters::sign(&parameters.current.unverified()?, signer)?;
    if let Some(signed) = &mut parameters.update {
        let mut update = signed.unverified()?;
        update.parameters =
            SignedNetworkParameters::sign(&update.parameters.unverified()?, signer)?;
        *signed = SignedParametersUpdate::sign(&update, signer)?;
    }
    Ok(parameters)
}

/// An open write transaction. Dropping it discards the changes.
pub(crate) struct Change<'a> {
    registry: &'a Registry,
    state: State,
    pub(crate) session: Session,
    /// The published state at the start. No other process can change it meanwhile.
    pub(crate) before: Arc<Published>,
    pub(crate) now: Timestamp,
}

impl Change<'_> {
    pub(crate) fn parameters(&self) -> Option<&Parameters> {
        self.state.parameters.as_ref()
    }

    pub(crate) async fn set_parameters(&mut self, parameters: Parameters) -> Result<(), Error> {
        self.session.put_parameters(&parameters.current).await?;
        if let Some(update) = &parameters.update {
            let proposed = update.unverified()?.parameters;
            self.session.put_parameters(&proposed).await?;
        }
        self.state.parameters = Some(parameters);
        self.state.map_due = None;
        Ok(())
    }

    pub(crate) fn set_key_successions(&mut self, all: &KeySuccessions) {
        self.state.key_successions = all.as_slice().to_vec();
        self.renew_signatures();
    }

    pub(crate) fn first_use(&self, node_ca: &PublicKey) -> Option<&FirstUse> {
        self.state.first_uses.iter().find(|it| it.node_ca == *node_ca)
    }

    /// Returns the first member that has published `owning_key` as its own.
    pub(crate) fn first_owner(&self, owning_key: &PublicKey) -> Option<&Party> {
        self.state.first_uses.iter().map(|it| &it.party).find(|it| it.owning_key == *owning_key)
    }

    /// Records `used`, unless its node CA has been used before.
    pub(crate) fn record_use(&mut self, used: FirstUse) {
        if self.first_use(&used.node_ca).is_none() {
            self.state.first_uses.push(used);
        }
    }

    /// Makes the commit sign new CRLs and a new map, and check all node infos against the CRLs.
    pub(crate) fn renew_signatures(&mut self) {
        self.state.crls_due = None;
    }

    /// Makes the commit sign a new map, whose loss would reveal the loss of this change.
    pub(crate) fn renew_map(&mut self) {
        self.state.map_due = None;
    }

    /// Signs what has changed or is due, and commits.
    pub(crate) async fn commit(mut self) -> Result<(), Error> {
        let has_new_crls = self.state.crls_due <= Some(self.now);
        if has_new_crls {
            self.sign_crls().await?;
            self.delete_untrusted_nodes().await?;
            self.state.map_due = None;
        }
        let map = self.sign_map().await?;
        let has_new_uses = self.state.first_uses.len() > self.before.state.first_uses.len();
        if map.is_some() || has_new_crls || has_new_uses {
            self.session.put_state(self.state.encode()).await?;
        }
        self.session.commit().await?;
        self.registry.advance_mark(&self.state, map.or(self.before.map_id)).await
    }

    /// Returns a serial above `previous`. It follows the clock, so that it is also above the serials
    /// that were lost when a backup was restored.
    fn next_serial(&self, previous: Option<u64>) -> u64 {
        millis(self.now).max(previous.unwrap_or(0).max(self.state.void_serial).saturating_add(1))
    }

    async fn sign_crls(&mut self) -> Result<(), Error> {
        let registry = self.registry;
        let now = UnixTime::from(self.now);
        let validity = registry.configuration.crl_validity;
        let next_update = UnixTime::from(self.now + validity);
        let revoked = self.session.requests(Filter::Revoked).await?;
        // A retired doorman's last CRL stays if it has entries, for members that join later.
        let mut crls = std::mem::take(&mut self.state.crls);
        crls.retain(|crl| !is_retired(&self.state, crl.issuer()) || !crl.revocations().is_empty());
        let doormen = Vec::from_iter(self.state.signers.doormen(&registry.signers).cloned());
        for doorman in doormen {
            let key = key_hash(&doorman);
            let mut entries = Vec::new();
            for request in &revoked {
                if let Status::Revoked(path) = &request.status
                    && issuer_key(path) == Some(key)
                {
                    let serial = path.leaf().serial().clone();
                    let time = request.changed_at.into();
                    entries.push(Revocation { serial, time });
                }
            }
            entries.sort_by(|left, right| left.serial.cmp(&right.serial));
            entries.dedup_by(|left, right| left.serial == right.serial);
            let previous = self.before.crl_of(doorman.path().leaf());
            let number = self.next_serial(previous.and_then(Crl::number));
            let crl = registry
                .sign(move |_| Ok(Crl::issue(&doorman, &entries, number, now, next_update)?));
            crls.retain(|crl| crl.issuer().key_hash() != key);
            crls.push(crl.await?);
        }
        self.state.crls = crls;
        self.state.crls_due = Some(self.now + validity / SIGNATURES_PER_VALIDITY);
        Ok(())
    }

    async fn delete_untrusted_nodes(&mut self) -> Result<(), Error> {
        let now = UnixTime::from(self.now);
        let trust = self.state.trust(&self.registry.signers, now);
        let is_trusted = |path: &CertificatePath| trust.check_revocation(path, now).is_ok();
        let successions = KeySuccessions::from_stored(self.state.key_successions.clone());
        let successions = successions.map_err(Error::invalid)?;
        for node in self.session.nodes().await? {
            let Some((_, signed)) = self.session.node(&node.name).await? else {
                continue;
            };
            let info = signed.unverified()?;
            if !info.identities.iter().all(|it| is_trusted(it.path())) || !successions.admits(&info)
            {
                self.session.delete_node(&node.name).await?;
            }
        }
        Ok(())
    }

    /// Signs a new map if its members have changed or a signature is due, and returns its id.
    async fn sign_map(&mut self) -> Result<Option<MapId>, Error> {
        let Some(Parameters { current, update, .. }) = self.state.parameters.clone() else {
            return Ok(None);
        };
        let now = self.now;
        let configuration = &self.registry.configuration;
        let previous = self.before.map.as_ref().map(|(_, map)| map);
        if previous.is_some_and(|map| map.expires_at < now) {
            self.state.grace_until = Some(now + MIN_EVENT_HORIZON);
        }
        let horizon = current.unverified()?.event_horizon().max(MIN_EVENT_HORIZON);
        let mut node_infos = BTreeMap::new();
        for node in self.session.nodes().await? {
            let has_grace = Some(now) < self.state.grace_until && self.before.lists(&node);
            if now <= node.expires_at && (has_grace || now.since(node.published_at) <= horizon) {
                node_infos.insert(node.name, node.hash);
            }
        }
        let is_unchanged = previous.is_some_and(|map| map.node_infos == node_infos);
        if is_unchanged && Some(now) < self.state.map_due {
            return Ok(None);
        }
        let known =
            previous.iter().flat_map(|map| map.node_infos.keys().chain(&map.former_members));
        let former = known.filter(|name| !node_infos.contains_key(name));
        let content = NetworkMapContent {
            former_members: former.take(MAX_FORMER_MEMBERS).cloned().collect(),
            serial: self.next_serial(previous.map(|map| map.serial)),
            expires_at: now + configuration.map_validity,
            poll_interval_millis: configuration.polling_interval.as_millis() as u32,
            node_infos,
            parameters: current,
            update,
            crls: self.state.crls.iter().map(canonical::encode).collect(),
            key_successions: self.state.key_successions.clone(),
        };
        let map = self
            .registry
            .sign(move |signers| Ok(SignedNetworkMap::sign(&content, signers.network_map())?));
        let map = map.await?;
        let id = map.id();
        // Count from the previous map, so that the evidence outlasts a long outage.
        let expired = previous.map_or(0, |map| map.serial.saturating_sub(HISTORY_MILLIS));
        self.state.void_serial = self.state.void_serial.max(expired);
        self.session.put_map(id, expired).await?;
        self.state.map = Some(map.encode());
        self.state.map_due = Some(now + configuration.map_validity / SIGNATURES_PER_VALIDITY);
        Ok(Some(id))
    }
}
