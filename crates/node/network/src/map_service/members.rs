//! Fetches and verifies the node infos that the network map lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::limits::MAX_NETWORK_FILE_BYTES;
use quorate_ledger::network::SignedNodeInfo;
use quorate_runtime::tasks::error_chain;

use super::{MapContext, MapServiceError};
use crate::map::VerifiedNodeInfo;
use crate::map::files::is_revocation;

const MAX_CONCURRENT_DOWNLOADS: usize = 8;

type Download = (X500Name, SecureHash, Result<SignedNodeInfo, MapServiceError>);

struct Member {
    listed: SecureHash,
    /// An earlier node info stays in use until the listed one has been verified.
    node: Option<Arc<VerifiedNodeInfo>>,
    is_current: bool,
    /// The number of failed attempts to fetch the listed node info.
    failures: u64,
    /// Whether the listed node info has arrived, even if it is invalid.
    is_fetched: bool,
}

/// The members that the map lists, and the downloads of their node infos.
pub(super) struct Members {
    context: MapContext,
    members: BTreeMap<X500Name, Member>,
    /// The downloads to start, last first.
    queue: Vec<(X500Name, SecureHash)>,
    downloading: BTreeSet<SecureHash>,
    downloads: FuturesUnordered<BoxFuture<'static, Download>>,
}

impl Members {
    pub(super) fn new(context: MapContext) -> Self {
        Self {
            context,
            members: BTreeMap::new(),
            queue: Vec::new(),
            downloading: BTreeSet::new(),
            downloads: FuturesUnordered::new(),
        }
    }

    /// Replaces the list of members.
    pub(super) fn set_listed(&mut self, listed: &BTreeMap<X500Name, SecureHash>) {
        for (name, _) in self.members.extract_if(.., |name, _| !listed.contains_key(name)) {
            tracing::info!(node = %name, "the network map no longer lists a node");
        }
        for (name, hash) in listed {
            let known = self.members.get(name);
            if known.is_none_or(|member| member.listed != *hash) {
                let member = Member {
                    listed: *hash,
                    node: known.and_then(|member| member.node.clone()),
                    is_current: false,
                    failures: 0,
                    is_fetched: false,
                };
                self.members.insert(name.clone(), member);
            }
        }
    }

    pub(super) fn nodes(&self) -> BTreeMap<X500Name, Arc<VerifiedNodeInfo>> {
        let members = self.members.iter();
        members.filter_map(|(name, it)| Some((name.clone(), it.node.clone()?))).collect()
    }

    /// Returns the members that have no usable node info.
    pub(super) fn missing(&self) -> BTreeSet<X500Name> {
        let missing = self.members.iter().filter(|(_, it)| it.node.is_none());
        missing.map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether the node info `hash`, which this or an earlier map listed, would be used.
    pub(super) fn needs(&self, name: &X500Name, hash: SecureHash) -> bool {
        let member = self.members.get(name);
        member.is_some_and(|it| !it.is_current && (it.listed == hash || it.node.is_none()))
    }

    /// Verifies a node info that this or an earlier map listed, and uses it if it is needed.
    pub(super) fn add(
        &mut self,
        name: &X500Name,
        signed: SignedNodeInfo,
    ) -> Result<(), MapServiceError> {
        let hash = signed.hash();
        let is_needed = self.needs(name, hash);
        let Some(member) = self.members.get_mut(name).filter(|_| is_needed) else {
            return Ok(());
        };
        let info = signed.verify(self.context.trust(), self.context.now())?;
        let node = VerifiedNodeInfo { info, signed };
        if node.name() != name {
            return Err(MapServiceError::WrongNodeInfo);
        }
        tracing::info!(node = %name, serial = node.info.serial, "the network map lists a node");
        member.is_current = member.listed == hash;
        member.node = Some(Arc::new(node));
        Ok(())
    }

    /// Queues one download of each node info that is not held. Those that have failed most often
    /// come last, so that they cannot starve the others.
    pub(super) fn queue_downloads(&mut self) {
        let mut wanted = Vec::from_iter(&self.members);
        wanted.retain(|(_, it)| !it.is_current && !self.downloading.contains(&it.listed));
        wanted.sort_by_key(|(_, member)| member.failures);
        let wanted = wanted.into_iter().rev();
        self.queue = wanted.map(|(name, it)| (name.clone(), it.listed)).collect();
    }

    /// Returns whether a member's listed node info has yet to arrive.
    pub(super) fn awaits(&self, name: &X500Name) -> bool {
        self.members.get(name).is_some_and(|it| !it.is_current && !it.is_fetched)
    }

    pub(super) fn is_downloading(&self) -> bool {
        !self.queue.is_empty() || !self.downloads.is_empty()
    }

    /// Runs the queued downloads. Cancellation-safe: the next call continues them.
    pub(super) async fn download(&mut self) {
        loop {
            while self.downloads.len() < MAX_CONCURRENT_DOWNLOADS
                && let Some((name, hash)) = self.queue.pop()
            {
                self.downloading.insert(hash);
                let context = self.context.clone();
                self.downloads
                    .push(Box::pin(async move { (name, hash, fetch(&context, hash).await) }));
            }
            let Some((name, hash, fetched)) = self.downloads.next().await else {
                return;
            };
            self.downloading.remove(&hash);
            if let Some(member) = self.members.get_mut(&name).filter(|it| it.listed == hash) {
                member.is_fetched |= fetched.is_ok();
            }
            if let Err(error) = fetched.and_then(|signed| self.add(&name, signed))
                && let Some(member) = self.members.get_mut(&name)
            {
                member.failures += 1;
                // A revocation was logged when its CRL arrived.
                let is_logged = matches!(&error, MapServiceError::Invalid(it) if is_revocation(it));
                if member.failures == 1 && !is_logged {
                    tracing::warn!(node = %name, error = error_chain(&error),
                        "cannot use a node info of the network map; retrying with each poll");
                }
            }
        }
    }
}

async fn fetch(context: &MapContext, hash: SecureHash) -> Result<SignedNodeInfo, MapServiceError> {
    let url = context.url.join(&format!("node-info/{hash}"));
    let signed = SignedNodeInfo::decode(&context.client.get(&url, MAX_NETWORK_FILE_BYTES).await?)?;
    if signed.hash() != hash {
        return Err(MapServiceError::WrongNodeInfo);
    }
    Ok(signed)
}
