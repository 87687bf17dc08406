//! Runs a cluster of orderer processes with one channel, behind a fault-injecting proxy.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quorate_devtools::local_orderers::{
    ChannelSpec, ORDERER_MSP, Ports, generate_crypto, genesis_block, write_configtx,
};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::Block;
use quorate_testkit::poll::until;
use quorate_testkit::test_dir::TestDir;

use super::switch::Switch;
use crate::orderer_harness::{CHANNEL, Orderer, Program};

/// The orderers of a cluster of three.
pub(crate) const ALL: [usize; 3] = [0, 1, 2];

/// The default settings of the test channel. The Raft log is compacted often.
pub(crate) const SETTINGS: ChannelSpec = ChannelSpec {
    tick: 100,
    election_tick: 10,
    snapshot_bytes: 20_000,
    batch_timeout: 50,
    max_message_count: 10,
    absolute_max_bytes: 1 << 20,
    preferred_max_bytes: 64 << 10,
};

/// An election timeout that a loaded machine does not reach. A leader that is killed or stopped is
/// still replaced at once, but an election after a pause, a partition or a restart of all orderers
/// takes 5 to 10 seconds.
pub(crate) const STABLE_LEADER: ChannelSpec = ChannelSpec { election_tick: 50, ..SETTINGS };

/// Returns the time within which a new leader must serve.
pub(crate) fn failover_limit(settings: &ChannelSpec) -> Duration {
    Duration::from_millis(2 * settings.tick * settings.election_tick)
}

/// An orderer cluster with its crypto material and the proxy that connects the orderers.
pub(crate) struct Network {
    pub(crate) switch: Switch,
    pub(crate) orderers: Vec<Orderer>,
    pub(crate) genesis: Vec<u8>,
    pub(crate) admin: Arc<LocalMsp>,
    directory: TestDir,
}

impl Network {
    /// Creates `total` orderers. The first `members` are consenters, and are started and joined to
    /// the channel. Returns once they have a leader.
    pub(crate) async fn start(total: usize, members: usize, settings: &ChannelSpec) -> Self {
        Self::start_with(total, members, settings, |_| ()).await
    }

    /// Like [`Self::start`], but first lets `prepare` modify the crypto material directory.
    pub(crate) async fn start_with(
        total: usize,
        members: usize,
        settings: &ChannelSpec,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let mut network = Self::create(total, members, settings, prepare).await;
        for number in 0..members {
            network.spawn(number);
        }
        for orderer in &mut network.orderers[..members] {
            orderer.wait_until_listening().await;
            orderer.join(&network.genesis).await;
        }
        network.leader(&Vec::from_iter(0..members)).await;
        network
    }

    /// Like [`Self::start_with`], but starts no orderer.
    pub(crate) async fn create(
        total: usize,
        members: usize,
        settings: &ChannelSpec,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let directory = TestDir::new().unwrap();
        let root = directory.path();
        // Generate twice as many hosts, so that each orderer has a spare certificate.
        generate_crypto(root, 2 * total).unwrap();
        let crypto = root.join("crypto");
        prepare(&crypto);
        let mut switch = Switch::new();
        let mut orderers = Vec::new();
        for number in 0..total {
            let ports = Ports::reserve();
            let mut orderer = Orderer::new(number, root, &crypto, ports);
            orderer.advertised_port = switch.port(number, ports.general).await;
            orderer.set("QUORATE_ACK", "committed");
            let cluster = &mut orderer.configuration["General"]["Cluster"];
            cluster["DialTimeout"] = "3s".into();
            cluster["RPCTimeout"] = "2s".into();
            orderers.push(orderer);
        }
        let consenters = Vec::from_iter(orderers[..members].iter().map(|orderer| &**orderer));
        write_configtx(root, &consenters, settings).unwrap();
        let admin = crypto.join("ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
        Self {
            switch,
            orderers,
            genesis: genesis_block(root, CHANNEL).unwrap(),
            admin: Arc::new(LocalMsp::load(&admin, ORDERER_MSP).unwrap()),
            directory,
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the directory of an orderer's spare TLS certificate, issued by the same CA.
    pub(crate) fn next_tls(&self, number: usize) -> PathBuf {
        let spare = number + self.orderers.len();
        let orderers = "crypto/ordererOrganizations/orderer.test/orderers";
        self.path().join(format!("{orderers}/orderer{spare}.orderer.test/tls"))
    }

    /// Starts an orderer and waits until it accepts connections.
    pub(crate) async fn run(&mut self, number: usize) {
        self.spawn(number);
        self.orderers[number].wait_until_listening().await;
    }

    /// Stops an orderer gracefully and starts it again.
    pub(crate) async fn restart(&mut self, number: usize) {
        self.orderers[number].stop().await;
        self.run(number).await;
    }

    /// Stops an orderer gracefully and starts it with the TLS certificate in the directory `tls`.
    pub(crate) async fn restart_with_certificate(&mut self, number: usize, tls: &Path) {
        self.orderers[number].stop().await;
        self.orderers[number].install_certificate(tls);
        self.run(number).await;
    }

    pub(crate) async fn crash_and_restart(&mut self, number: usize) {
        self.orderers[number].kill();
        self.run(number).await;
    }

    /// Kills an orderer and deletes one of its data directories.
    pub(crate) fn kill_and_delete(&mut self, number: usize, part: &str) {
        self.orderers[number].kill();
        self.orderers[number].delete_data(part);
    }

    /// Starts an orderer and joins it to the channel with the genesis block.
    pub(crate) async fn run_and_join(&mut self, number: usize) {
        self.run(number).await;
        self.orderers[number].join(&self.genesis).await;
    }

    /// Starts an orderer and joins it with the latest configuration block of orderer `from`.
    pub(crate) async fn run_and_join_latest(&mut self, number: usize, from: usize) {
        let latest = self.latest_config(from).await.encode_to_vec();
        self.run(number).await;
        self.orderers[number].join(&latest).await;
    }

    /// Returns an orderer's latest configuration block.
    pub(crate) async fn latest_config(&self, from: usize) -> Block {
        let height = self.orderers[from].height().await;
        let client = self.orderers[from].client();
        let chain = client.fetch_chain(height, &self.admin).await.unwrap();
        let number = chain.last().unwrap().last_config().unwrap();
        chain[usize::try_from(number.0).unwrap()].block()
    }

    /// Starts the given orderers, one after the other.
    pub(crate) async fn run_all(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.run(*number).await;
        }
    }

    pub(crate) fn kill_all(&mut self, numbers: &[usize]) {
        for number in numbers {
            self.orderers[*number].kill();
        }
    }

    /// Stops all running orderers concurrently.
    pub(crate) async fn stop_all(&mut self) {
        let running = self.orderers.iter_mut().filter(|orderer| orderer.is_running());
        futures::future::join_all(running.map(Orderer::stop)).await;
    }

    pub(crate) fn spawn(&mut self, number: usize) {
        self.orderers[number].spawn();
        let process = self.orderers[number].pid().unwrap();
        self.switch.register_process(number, process);
    }

    /// Waits until one of these orderers is the leader and all that are running know it. Returns
    /// the leader's number.
    ///
    /// A restarted orderer learns of the leader only when the leader reconnects. Until then it
    /// rejects requests, although the channel has a leader.
    pub(crate) async fn leader(&self, among: &[usize]) -> usize {
        self.leader_in(CHANNEL, among).await
    }

    /// [`Self::leader`] for another channel.
    pub(crate) async fn leader_in(&self, channel: &str, among: &[usize]) -> usize {
        let description = format!("orderers {among:?} agree on the leader of {channel}");
        until(&description, async || {
            let mut leader = None;
            let mut known = Vec::new();
            for &number in among {
                let orderer = &self.orderers[number];
                if !orderer.is_running() {
                    continue;
                }
                // Only Quorate reports the leader in `/readyz`.
                if !matches!(orderer.program, Program::Other(_)) {
                    known.push(orderer.known_leader(channel).await?);
                }
                let is_leader = orderer.metric("consensus_etcdraft_is_leader", channel);
                if is_leader.await == Some(1) {
                    leader = Some(number);
                }
            }
            known.dedup();
            leader.filter(|_| known.len() <= 1)
        })
        .await
    }

    /// Waits until all the given orderers reach the greatest height that any of them has now.
    /// Returns that height.
    pub(crate) async fn wait_for_sync(&self, among: &[usize]) -> u64 {
        self.wait_for_sync_in(CHANNEL, among).await
    }

    /// [`Self::wait_for_sync`] for another channel.
    pub(crate) async fn wait_for_sync_in(&self, channel: &str, among: &[usize]) -> u64 {
        let mut heights = Vec::new();
        for number in among {
            heights.push(self.orderers[*number].height_in(channel).await);
        }
        let highest = *heights.iter().max().unwrap();
        for (number, height) in among.iter().zip(heights) {
            if height < highest {
                let orderer = &self.orderers[*number];
                orderer.wait_for_height(channel, highest).await;
            }
        }
        highest
    }
}
