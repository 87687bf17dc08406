//! A client session that fetches blocks from, and submits updates to, the orderers of one channel.
//! Each request uses a connection of its own.

use std::sync::Arc;
use std::time::Duration;

use quorate_blockstore::StoredBlock;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::mutual_tls::ClientTls;
use quorate_identity::x509::Pool;
use quorate_runtime::{Clock, Entropy, Tasks};

use crate::deliver_client::{BlockRequest, DeliverClient, DeliverContext, DeliverError};

/// Timeout for closing the session's connections.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client session with the orderers of one channel, using one signing identity.
pub struct ChannelSession {
    /// The name of the channel whose orderers the session connects to.
    pub channel: String,
    /// The client endpoints (`host:port`) of the orderers, in the order in which they are tried.
    pub orderers: Vec<String>,
    /// The identity that signs requests and configuration updates.
    pub msp: Arc<LocalMsp>,
    /// The TLS settings, or `None` for plain TCP. Fetching the channel's configuration adds the TLS
    /// CAs of its orderers to these roots.
    pub tls: Option<ClientTls>,
    /// The timeout for an orderer's response, and for each wait for a configuration update to take
    /// effect.
    pub timeout: Duration,
    /// The clock that provides request timestamps.
    pub clock: Clock,
    /// The source of randomness for nonces.
    pub entropy: Entropy,
    /// The task group that runs the connections' I/O. [`ChannelSession::close`] stops it.
    pub tasks: Tasks,
}

impl ChannelSession {
    /// Connects to an orderer. `timeout` applies to connecting and to each response.
    async fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<DeliverClient, DeliverError> {
        let context = DeliverContext {
            tls: self.tls.clone(),
            signer: self.msp.clone(),
            timeout,
            clock: self.clock.clone(),
            entropy: self.entropy.clone(),
            tasks: self.tasks.clone(),
        };
        DeliverClient::connect(address, context).await
    }

    /// Fetches one block from the orderer at `address`.
    pub(super) async fn fetch_block(
        &self,
        address: &str,
        request: BlockRequest,
        timeout: Duration,
    ) -> Result<StoredBlock, DeliverError> {
        let client = self.connect(address, timeout).await?;
        client.fetch_block(&self.channel, request).await
    }

    /// Tries the orderers in order and returns the first block obtained, with the address of its
    /// source. If all orderers fail, returns all their errors.
    pub async fn fetch_from_any(
        &self,
        request: BlockRequest,
    ) -> Result<(String, StoredBlock), Vec<DeliverError>> {
        let mut errors = Vec::new();
        for address in &self.orderers {
            match self.fetch_block(address, request, self.timeout).await {
                Ok(block) => return Ok((address.clone(), block)),
                Err(error) => errors.push(error),
            }
        }
        Err(errors)
    }

    /// Returns the public key of the TLS certificate that an orderer presents, or `None` if the
    /// session does not use TLS.
    pub(super) async fn server_key(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Option<Vec<u8>>, DeliverError> {
        let client = self.connect(address, timeout).await?;
        Ok(client.server_key().map(<[u8]>::to_vec))
    }

    /// Submits an envelope to the orderer at `address` for ordering.
    pub(super) async fn submit(
        &self,
        address: &str,
        envelope: RawEnvelope,
    ) -> Result<(), DeliverError> {
        let client = self.connect(address, self.timeout).await?;
        client.submit(envelope).await
    }

    /// Adds the TLS CAs of the channel's orderer organisations to the trusted roots, so that the
    /// session can connect to the orderers of every organisation.
    pub(super) fn trust_orderer_cas(&self, config: &ChannelConfig) {
        let Some(tls) = &self.tls else {
            return;
        };
        let mut pool = Pool::default();
        for root in tls.roots.certificates() {
            pool.add(root);
        }
        for endpoint in config.orderer_endpoints() {
            for ca in endpoint.tls_cas.iter() {
                pool.add(ca.clone());
            }
        }
        tls.roots.set(pool);
    }

    /// Closes all of the session's connections to orderers.
    pub async fn close(self) {
        self.tasks.stop(CLOSE_TIMEOUT).await;
    }
}
