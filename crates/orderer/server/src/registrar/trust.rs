//! Maintains the trusted TLS CAs: those in the orderer's configuration, and those of the
//! organisations in every channel's current configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use bytes::Bytes;
use quorate_fabric::config::ChannelConfig;
use quorate_identity::mutual_tls::{MutualTlsError, Roots};
use quorate_runtime::tasks::lock;

use super::LOG;

/// The pools of trusted TLS CA certificates, kept up to date as channel configurations change.
#[derive(Debug)]
pub(crate) struct TrustStore {
    clients: CaPool,
    cluster: CaPool,
    channels: Mutex<BTreeMap<String, ChannelCas>>,
}

#[derive(Debug)]
struct CaPool {
    roots: Roots,
    /// The PEM certificates from the orderer's configuration, which are always trusted.
    fixed: Vec<Vec<u8>>,
    /// The PEM certificates from all channels, deduplicated. Most channels list the same CAs, and
    /// parsing them again for each channel would dominate the cost.
    from_channels: Mutex<BTreeSet<Bytes>>,
}

/// The TLS CA certificates of one channel's organisations, in PEM.
#[derive(Debug, PartialEq, Eq)]
struct ChannelCas {
    all: Vec<Bytes>,
    orderers: Vec<Bytes>,
}

impl TrustStore {
    /// Creates the pools from PEM certificates. `clients` are the CAs for clients of the general
    /// listener, and `cluster` the CAs for other orderers.
    ///
    /// # Errors
    /// Returns an error if one of the PEM texts contains no certificate.
    pub(crate) fn new(
        clients: Vec<Vec<u8>>,
        cluster: Vec<Vec<u8>>,
    ) -> Result<Self, MutualTlsError> {
        Ok(Self {
            clients: CaPool::new(clients)?,
            cluster: CaPool::new(cluster)?,
            channels: Mutex::default(),
        })
    }

    /// Returns the CAs that are trusted for client certificates.
    pub(crate) fn clients(&self) -> Roots {
        self.clients.roots.clone()
    }

    /// Returns the CAs that are trusted for the certificates of other orderers.
    pub(crate) fn cluster(&self) -> Roots {
        self.cluster.roots.clone()
    }

    /// Replaces the CAs of a channel with those in `config`.
    pub(crate) fn update_channel(&self, channel: &str, config: &ChannelConfig) {
        let pems = |msp_id: &str| -> Vec<Bytes> {
            let Some(msp) = config.membership().msp(msp_id) else {
                return Vec::new();
            };
            let cas = msp.tls_roots().iter().chain(msp.tls_intermediates());
            cas.map(|certificate| Bytes::from(certificate.to_pem())).collect()
        };
        let orderers = config.orderer().organisations.values();
        let orderers = orderers.flat_map(|orderer| pems(&orderer.organisation.msp_id));
        let all = config.membership().msps().flat_map(|msp| pems(msp.id()));
        let found = ChannelCas { orderers: orderers.collect(), all: all.collect() };
        let mut channels = lock(&self.channels);
        if channels.get(channel) != Some(&found) {
            channels.insert(channel.to_owned(), found);
            self.refresh(&channels);
        }
    }

    /// Stops trusting the CAs of a removed channel.
    pub(super) fn remove_channel(&self, channel: &str) {
        let mut channels = lock(&self.channels);
        if channels.remove(channel).is_some() {
            self.refresh(&channels);
        }
    }

    fn refresh(&self, channels: &BTreeMap<String, ChannelCas>) {
        let all = channels.values().flat_map(|channel| &channel.all);
        self.clients.replace(all);
        let orderers = channels.values().flat_map(|channel| &channel.orderers);
        self.cluster.replace(orderers);
    }
}

impl CaPool {
    fn new(fixed: Vec<Vec<u8>>) -> Result<Self, MutualTlsError> {
        Ok(Self {
            roots: Roots::from_pem(fixed.iter().map(Vec::as_slice))?,
            fixed,
            from_channels: Mutex::default(),
        })
    }

    fn replace<'a>(&self, from_channels: impl Iterator<Item = &'a Bytes>) {
        let from_channels: BTreeSet<Bytes> = from_channels.cloned().collect();
        let mut current = lock(&self.from_channels);
        if *current == from_channels {
            return;
        }
        *current = from_channels;
        let fixed = self.fixed.iter().map(Vec::as_slice);
        let pems = fixed.chain(current.iter().map(|pem| &pem[..]));
        if let Err(error) = self.roots.replace(pems) {
            // This is unexpected, because validating the configuration parsed the certificates.
            tracing::error!(target: LOG,
                "Cannot load the TLS CA certificates of a channel: {error}");
        }
    }
}
