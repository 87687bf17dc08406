//! Creates a cluster's channel, at most once.
//!
//! A majority of orderers that join from the genesis block starts a chain. If the channel already
//! has blocks, that is a fork. Any one *founder*, an orderer in the genesis block, may be the last
//! that has those blocks, so all must respond. A marker file covers the loss of all of them.

use std::path::Path;

use futures::future::{join_all, try_join_all};
use quorate_orderer_admin::admin_client::{AdminClient, AdminError};

use super::files::{read, write_public};
use super::{CHANNEL, GENESIS_FILE, GenerateError, Result};

/// The file in the admin directory that shows that the channel was created.
const MARKER_FILE: &str = "channel-created";
/// The file that shows that one founder has joined, and that a majority may have followed.
const STARTED_FILE: &str = "channel-started";

pub(super) struct Founder<'a> {
    pub(super) address: &'a str,
    pub(super) client: AdminClient,
}

impl Founder<'_> {
    /// Returns whether the orderer lacks the channel. It may have the genesis block from an
    /// interrupted attempt, but nothing else.
    async fn must_join(&self) -> Result<bool> {
        match self.client.info(CHANNEL).await {
            Err(AdminError::Rejected { status: 404, .. }) => Ok(true),
            Ok(channel) if channel.height == 1 && channel.status == "active" => Ok(false),
            Ok(_) => Err(GenerateError::ChannelExists(format!("{} has it", self.address))),
            Err(error) => Err(GenerateError::founder(self.address)(error)),
        }
    }

    async fn join(&self, genesis: &[u8]) -> Result<()> {
        self.client.join(genesis).await.map(drop).map_err(GenerateError::founder(self.address))
    }
}

pub(super) async fn create(admin: &Path, founders: &[Founder<'_>]) -> Result<()> {
    let marker = admin.join(MARKER_FILE);
    if marker.try_exists().map_err(GenerateError::read(&marker))? {
        return Err(GenerateError::ChannelExists(format!("{} exists", marker.display())));
    }
    let mark = |file: &Path| {
        write_public(file, b"Creating the channel again would allow double spends.\n")
    };
    let genesis = read(&admin.join(GENESIS_FILE))?;
    let must_join = try_join_all(founders.iter().map(Founder::must_join)).await;
    if matches!(must_join, Err(GenerateError::ChannelExists(_))) {
        mark(&marker)?;
    }
    let mut joins = Vec::new();
    for (founder, must_join) in founders.iter().zip(must_join?) {
        if must_join {
            joins.push(founder.join(&genesis));
        }
    }
    let started = admin.join(STARTED_FILE);
    let has_started = started.try_exists().map_err(GenerateError::read(&started))?;
    if joins.len() == founders.len() {
        if has_started {
            let reason = format!("{} exists, but no orderer has the channel", started.display());
            return Err(GenerateError::ChannelExists(reason));
        }
        // One founder of several cannot order. Its ledger later shows that a repetition is safe.
        if let Some(first) = joins.pop() {
            first.await?;
        }
    }
    if !has_started {
        mark(&started)?;
    }
    join_all(joins).await.into_iter().collect::<Result<()>>()?;
    mark(&marker)
}
