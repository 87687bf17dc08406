//! Several orderers with a system channel: channel creation during crashes, and an orderer that
//! joins late, is removed while it is down, and is added again.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{
    Block, Config, ConfigEnvelope, ConfigGroup, HeaderType, OrdererAddresses,
};
use quorate_fabric::proto::etcdraft::{ConfigMetadata, Consenter};
use quorate_fabric::{BlockNumber, block};
use quorate_orderer_admin::grpc::SeekTarget;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::tier;
use tokio::time::sleep;

use crate::orderer::single::seek;
use crate::orderer::support::{
    Delivery, GrpcConnection, HttpClient, Node, bytes, orderer_admin, random_delays,
};
use crate::orderer::system::fetch;
use crate::orderer_harness::client::{
    creation_update, edit_consensus, edit_raft, envelope, orderer_group, signed_update,
    transaction_in, update,
};
use crate::orderer_harness::fixture;

const SYSTEM: &str = "syschannel";
/// Smaller than a channel creation block.
const SNAPSHOT_BYTES: u32 = 10_000;
/// More than the Raft log entries retained behind a snapshot plus those between two snapshots.
const KEPT_ENTRIES: usize = 15;

fn org1_admin() -> LocalMsp {
    let dir = fixture("crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp");
    LocalMsp::load(&dir, "Org1MSP").unwrap()
}

/// Returns the genesis configuration of the recorded system channel.
pub(crate) fn genesis_config() -> Config {
    let block = Block::decode(bytes("genesis/syschannel.block")).unwrap();
    let envelope = RawEnvelope::decode(block.data.unwrap().data[0].clone()).unwrap();
    let data = EnvelopeParts::parse(&envelope).unwrap().data;
    ConfigEnvelope::decode(data).unwrap().config.unwrap()
}

/// A system channel's first block.
pub(crate) fn genesis_block(config: Config) -> Bytes {
    let data = ConfigEnvelope { config: Some(config), last_update: None }.encode_to_vec();
    let message = envelope(SYSTEM, HeaderType::Config, data, &orderer_admin());
    let block = block::new_block(BlockNumber::ZERO, &[], vec![message.encoded().clone()]);
    block.encode_to_vec().into()
}

fn set_consenters(config: &mut Config, consenters: &[Consenter]) {
    edit_raft(config, |metadata| {
        metadata.consenters = consenters.to_vec();
        // So that logs are compacted, and orderers that were away catch up by snapshot.
        metadata.options.as_mut().unwrap().snapshot_interval_size = SNAPSHOT_BYTES;
    });
}

fn set_endpoints(config: &mut Config, ports: impl IntoIterator<Item = u16>) {
    let addresses = ports.into_iter().map(|port| format!("127.0.0.1:{port}"));
    let addresses = OrdererAddresses { addresses: addresses.collect() };
    let organisation = orderer_group(config).groups.get_mut("OrdererOrg").unwrap();
    organisation.values.get_mut("Endpoints").unwrap().value = addresses.encode_to_vec();
}

/// Orderers, some of which run.
struct Network {
    orderers: Vec<Node>,
    consenters: Vec<Consenter>,
}

impl Network {
    /// Creates `total` orderers and bootstraps a network from the first `members`.
    async fn start(total: usize, members: usize) -> Self {
        Self::start_some(total, members, members).await
    }

    /// Like [`Self::start`], but starts only the first `running` orderers.
    async fn start_some(total: usize, members: usize, running: usize) -> Self {
        let mut orderers: Vec<Node> = (0..total).map(Node::on_free_ports).collect();
        let consenters = Vec::from_iter(orderers.iter().map(|node| node.as_consenter()));
        let mut config = genesis_config();
        set_consenters(&mut config, &consenters[..members]);
        let ports = orderers[..members].iter().map(|node| node.ports.general);
        set_endpoints(&mut config, ports);
        let genesis = genesis_block(config);
        for orderer in &mut orderers[..members] {
            orderer.bootstrap(&genesis);
        }
        for orderer in &mut orderers[..running] {
            orderer.run().await;
        }
        let network = Self { orderers, consenters };
        for number in 0..running {
            network.wait_until_serving(number, SYSTEM).await;
        }
        network
    }

    async fn line(&self, number: usize) -> GrpcConnection {
        self.orderers[number].connect().await
    }

    /// Waits until an orderer is a consenter of a channel and knows its leader.
    async fn wait_until_serving(&self, number: usize, channel: &str) {
        let orderer = &self.orderers[number];
        orderer.wait_for_status(channel, "consenter", "active").await;
        until(&format!("{channel} has a leader"), async || {
            let log = orderer.log();
            let last = log.lines().rev().find(|line| {
                line.contains("Raft leader changed: ")
                    && line.contains(&format!(" channel={channel} "))
            })?;
            (!last.contains("-> 0 ")).then_some(())
        })
        .await;
    }

    /// Submits a message, retrying across leader changes until it is accepted.
    async fn submit(&self, through: usize, envelope: &Bytes) {
        let mut last = None;
        until("the message is ordered", async || {
            let port = self.orderers[through].ports.general;
            let line = GrpcConnection::open(port, None).await.ok()?;
            let (status, info) = line.submit(envelope.clone()).await;
            if status != 200 && last.as_ref() != Some(&info) {
                eprintln!("orderer{through}: {status} {info}");
                last = Some(info);
            }
            (status == 200).then_some(())
        })
        .await;
    }

    async fn transaction(&self, through: usize, channel: &str) {
        let signer = if channel == SYSTEM { orderer_admin() } else { org1_admin() };
        let words = transaction_in(channel, "words", &signer);
        self.submit(through, words.encoded()).await;
    }

    /// Waits until an orderer serves a channel, then submits a transaction through it.
    async fn assert_orders(&self, number: usize, channel: &str) {
        self.wait_until_serving(number, channel).await;
        self.transaction(number, channel).await;
    }

    async fn config(&self, from: usize, channel: &str) -> (ChannelConfig, StoredBlock) {
        let line = self.line(from).await;
        let height = self.orderers[from].height_in(channel).await;
        let newest = fetch(&line, channel, height - 1).await;
        let block = fetch(&line, channel, newest.last_config().unwrap().0).await;
        (ChannelConfig::from_block(&block.block()).unwrap(), block)
    }

    /// Changes a channel's consenters, one at a time, and waits for the block on some orderers.
    async fn change_consenters(
        &self,
        through: usize,
        channel: &str,
        consenters: &[usize],
        on: &[usize],
    ) {
        let named: Vec<Consenter> =
            consenters.iter().map(|number| self.consenters[*number].clone()).collect();
        let edit = |config: &mut Config| set_consenters(config, &named);
        self.update(through, channel, edit, on).await;
    }

    /// Changes a channel's configuration, and waits for the block on some orderers.
    async fn update(
        &self,
        through: usize,
        channel: &str,
        edit: impl FnOnce(&mut Config),
        on: &[usize],
    ) {
        let (current, _) = self.config(through, channel).await;
        let mut desired = current.proto().clone();
        edit(&mut desired);
        let envelope = update(channel, &current, &desired, &orderer_admin());
        self.submit(through, envelope.encoded()).await;
        let goal = current.sequence() + 1;
        for number in on {
            until("the update is in effect", async || {
                let (now, _) = self.config(*number, channel).await;
                now.sequence() >= goal
            })
            .await;
        }
    }

    /// Waits until the given orderers reach the same height, compares their blocks and returns the
    /// height.
    async fn assert_same_chains(&self, channel: &str, among: &[usize]) -> u64 {
        let mut highest = 0;
        for number in among {
            highest = highest.max(self.orderers[*number].height_in(channel).await);
        }
        let mut first: Option<Vec<StoredBlock>> = None;
        for number in among {
            self.orderers[*number].wait_for_height(channel, highest).await;
            let chain = self.chain(*number, channel, highest).await;
            let Some(first) = &first else {
                first = Some(chain);
                continue;
            };
            for (one, other) in first.iter().zip(&chain) {
                let one = one.block();
                let other = other.block();
                assert_eq!(one.header, other.header, "{channel} on orderer{number}");
                assert_eq!(one.data, other.data, "{channel} on orderer{number}");
                assert_eq!(
                    block::consenter_metadata(&one).unwrap(),
                    block::consenter_metadata(&other).unwrap()
                );
            }
        }
        highest
    }

    async fn chain(&self, number: usize, channel: &str, height: u64) -> Vec<StoredBlock> {
        let newest = SeekTarget::Number(BlockNumber(height - 1));
        let request = seek(channel, SeekTarget::Oldest, newest, 0);
        let line = self.line(number).await;
        let (chain, status) = line.deliver_with_retry(request).await;
        assert_eq!(status, 200, "{channel} of orderer{number}");
        chain
    }

    /// Checks that an orderer tracks `channel` as inactive at `height`, and rejects requests for
    /// it.
    async fn assert_inactive(&self, number: usize, channel: &str, height: u64) {
        let orderer = &self.orderers[number];
        until(&format!("orderer{number} is inactive"), async || {
            let info = orderer.participation().info(channel).await.ok()?;
            let state = (&*info.consensus_relation, &*info.status, info.height);
            (state == ("config-tracker", "inactive", height)).then_some(())
        })
        .await;
        let line = self.line(number).await;
        let words = transaction_in(channel, "words", &org1_admin());
        let response = line.submit(words.encoded().clone()).await;
        assert_eq!(response, (503, format!("channel {channel} is not serviced by me")));
        // Validation errors take precedence.
        let forged = RawEnvelope::new(words.payload(), b"forged");
        assert_eq!(line.submit(forged.encoded().clone()).await.0, 403);
        let mut call = line.deliver().await;
        call.send(seek(channel, SeekTarget::Newest, SeekTarget::Newest, 0));
        assert!(matches!(call.delivery().await, Ok(Delivery::Status(503))));
    }
}

/// Returns a signed channel creation request like configtxgen's, optionally with its own consenter
/// set.
fn creation(channel: &str, consenters: Option<&[Consenter]>) -> Bytes {
    creation_with(channel, consenters, |_| ())
}

fn creation_with(
    channel: &str,
    consenters: Option<&[Consenter]>,
    edit: impl FnOnce(&mut ConfigMetadata),
) -> Bytes {
    let mut update = creation_update(channel);
    if let Some(consenters) = consenters {
        let mut config = genesis_config();
        set_consenters(&mut config, consenters);
        edit_raft(&mut config, edit);
        let mut written = orderer_group(&mut config).values["ConsensusType"].clone();
        written.version = 1;
        let read = update.read_set.get_or_insert_default();
        read.groups.insert("Orderer".to_owned(), ConfigGroup::default());
        let write = update.write_set.get_or_insert_default();
        let group = ConfigGroup {
            values: BTreeMap::from([("ConsensusType".to_owned(), written)]),
            ..ConfigGroup::default()
        };
        write.groups.insert("Orderer".to_owned(), group);
    }
    let signed = signed_update(&update, &[&org1_admin(), &orderer_admin()]);
    signed.encoded().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts several orderers"]
async fn channels_are_created_by_all_orderers_while_some_are_killed() {
    let mut network = Network::start(3, 3).await;
    let all = [0, 1, 2];

    // Submit through the orderer that will not serve the second channel.
    let some = network.consenters[..2].to_vec();
    network.submit(2, &creation("alpha", None)).await;
    network.submit(2, &creation("beta", Some(&some))).await;
    for number in all {
        network.assert_orders(number, "alpha").await;
    }
    for number in [0, 1] {
        network.assert_orders(number, "beta").await;
    }
    network.assert_inactive(2, "beta", 1).await;

    // A channel's consenters must be consenters of the system channel.
    let non_member = [Node::on_free_ports(4).as_consenter()];
    let line = network.line(0).await;
    let (status, info) = line.submit(creation("gamma", Some(&non_member))).await;
    assert_eq!(status, 400, "{info}");
    assert!(
        info.contains("new channel has consenter that is not part of system consenter set"),
        "{info}"
    );

    let invalid_ticks = creation_with("gamma", Some(&some), |metadata| {
        metadata.options.as_mut().unwrap().heartbeat_tick = 10;
    });
    let (status, info) = network.line(0).await.submit(invalid_ticks).await;
    let words =
        "invalid new config metadata: ElectionTick (10) must be greater than HeartbeatTick (10)";
    assert!(status == 400 && info.contains(words), "{status} {info}");
    network.orderers[0].wait_for_log(words).await;

    // Three concurrent requests for the same channel go to different orderers. Exactly one
    // succeeds.
    let height = network.orderers[0].height_in(SYSTEM).await;
    let ask = async |number: usize| {
        let line = network.line(number).await;
        line.submit_with_retry(creation("delta", None)).await
    };
    let responses = tokio::join!(ask(0), ask(1), ask(2));
    let responses = [responses.0, responses.1, responses.2];
    let created = responses.iter().filter(|(status, _)| *status == 200).count();
    let rejected = responses.iter().filter(|(status, info)| {
        *status == 400 && info.contains("error applying config update to existing channel 'delta'")
    });
    assert_eq!((created, rejected.count()), (1, 2), "{responses:?}");
    assert_eq!(network.assert_same_chains(SYSTEM, &all).await, height + 1);

    // One orderer after the other dies in the midst of a creation.
    let creations = tier::scale(3, 6);
    for (round, delay) in random_delays(creations, 40).enumerate() {
        let name = format!("round{round}");
        let dies = round % 3;
        let asks = (round + 1) % 3;
        let request = creation(&name, None);
        let line = network.line(asks).await;
        let mut call = line.broadcast().await;
        call.send(request.clone());
        sleep(delay).await;
        network.orderers[dies].kill();
        let (status, info) = call.response().await.unwrap_or_default();
        println!(
            "{name}: orderer{dies} was killed after {delay:?}; the response was {status} \
             {info}"
        );
        let others: Vec<usize> = all.into_iter().filter(|number| *number != dies).collect();
        if status != 200 {
            // The outcome is unknown, so retry. If the channel exists, the request fails as an
            // invalid update.
            until("the channel exists", async || {
                let port = network.orderers[asks].ports.general;
                let line = GrpcConnection::open(port, None).await.ok()?;
                let (status, info) = line.submit(request.clone()).await;
                let exists = status == 200
                    || info.contains("error applying config update to existing channel");
                exists.then_some(())
            })
            .await;
        }
        for number in others {
            network.wait_until_serving(number, &name).await;
        }
        network.transaction(asks, &name).await;
        network.orderers[dies].run().await;
        network.assert_orders(dies, &name).await;
    }

    // All channels survive a crash of all orderers.
    for number in all {
        network.orderers[number].kill();
    }
    for number in all {
        network.orderers[number].run().await;
    }
    let names = (0..creations).map(|round| format!("round{round}"));
    for channel in names.chain(["alpha".to_owned(), SYSTEM.to_owned()]) {
        for number in all {
            network.wait_until_serving(number, &channel).await;
        }
        network.assert_same_chains(&channel, &all).await;
    }
    network.wait_until_serving(0, "beta").await;
    network.assert_same_chains("beta", &[0, 1]).await;
    network.assert_inactive(2, "beta", 1).await;
    // The genesis block plus exactly one block per channel.
    let height = network.orderers[0].height_in(SYSTEM).await;
    assert_eq!(height, 4 + creations as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: runs many orderers with several channels"]
async fn late_orderer_replicates_its_channels() {
    let mut network = Network::start(4, 3).await;
    let three = [0, 1, 2];
    let all = [0, 1, 2, 3];
    for channel in ["alpha", "beta"] {
        network.submit(0, &creation(channel, None)).await;
        for number in three {
            network.wait_until_serving(number, channel).await;
        }
        network.transaction(1, channel).await;
    }
    for channel in [SYSTEM, "alpha"] {
        network.change_consenters(0, channel, &all, &three).await;
    }
    // Changes after the new orderer's bootstrap block.
    let (_, block) = network.config(0, SYSTEM).await;
    network.submit(0, &creation("gamma", None)).await;
    network.transaction(2, "alpha").await;

    network.orderers[3].bootstrap(block.encoded());
    network.orderers[3].run().await;
    let late = &network.orderers[3];
    let skipped = "I do not belong to channel beta or am forbidden pulling it (not in the \
                   channel), skipping chain retrieval";
    late.wait_for_log(skipped).await;
    network.wait_until_serving(3, "alpha").await;
    network.wait_until_serving(3, SYSTEM).await;
    network.transaction(3, "alpha").await;
    // This channel inherited the new consenter from the system channel before that orderer started.
    network.assert_orders(3, "gamma").await;
    network.assert_inactive(3, "beta", 1).await;
    for channel in [SYSTEM, "alpha", "gamma"] {
        network.assert_same_chains(channel, &[0, 1, 2, 3]).await;
    }

    // The orderer detects by itself that it was added.
    late.wait_for_log("Found 1 inactive chains: [beta]").await;
    network.change_consenters(0, "beta", &all, &three).await;
    network.assert_orders(3, "beta").await;
    network.assert_same_chains("beta", &[0, 1, 2, 3]).await;
    assert!(!late.log().contains(" ERRO "), "{}", late.log());

    // An orderer that is removed while down detects its eviction and keeps its blocks.
    network.orderers[3].kill();
    network.change_consenters(0, "beta", &three, &three).await;
    network.orderers[3].run().await;
    let late = &network.orderers[3];
    late.wait_for_log("Detected our own eviction from the channel in block").await;
    late.wait_for_log("Periodic check is stopping. channel=beta").await;
    late.wait_for_log("Pulled all blocks up to eviction block. channel=beta").await;
    for number in three {
        let other = &network.orderers[number];
        other.wait_for_log("certificate extracted from TLS connection isn't authorized").await;
    }
    let height = network.orderers[0].height_in("beta").await;
    network.assert_inactive(3, "beta", height).await;
    network.transaction(0, "beta").await;
    network.orderers[3].kill();
    network.orderers[3].run().await;
    let late = &network.orderers[3];
    late.wait_for_log("Found 1 inactive chains").await;
    late.wait_for_log("I do not belong to channel beta or am forbidden pulling it").await;
    network.assert_inactive(3, "beta", height).await;

    network.change_consenters(0, "beta", &all, &three).await;
    network.assert_orders(3, "beta").await;
    network.assert_same_chains("beta", &[0, 1, 2, 3]).await;
}

#[tokio::test]
async fn onboarding_orderer_is_alive_but_not_ready() {
    // Bootstrap from a later block of a system channel whose orderers are unreachable.
    let mut config = genesis_config();
    set_endpoints(&mut config, [free_port()]);
    let mut block = Block::decode(genesis_block(config)).unwrap();
    block.header.as_mut().unwrap().number = 1;
    let mut orderer = Node::on_free_ports(0);
    orderer.bootstrap(&block.encode_to_vec());
    orderer.spawn();
    orderer.wait_for_log("Will now replicate chains").await;

    let client = HttpClient::plain(orderer.ports.operations);
    for (page, status, words) in [
        ("/healthz", 200, r#""status":"OK""#),
        ("/readyz", 503, r#""status":"starting""#),
        ("/healthz/detailed", 200, r#""status":"Starting""#),
    ] {
        let response = client.get(page).await;
        assert_eq!(response.status, status, "{page}: {}", response.body);
        assert!(response.body.contains(words), "{page}: {}", response.body);
    }
    assert!(!orderer.log().contains("Beginning to serve requests"));
}

/// The names in the list of channels: the system channel's, and the others'.
async fn listed(orderer: &Node) -> (Option<String>, Vec<String>) {
    let list = orderer.participation().list().await.unwrap();
    let others = list.channels.into_iter().flatten();
    let others = others.map(|channel| channel.name).collect();
    (list.system_channel.map(|channel| channel.name), others)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: runs many orderers with several channels"]
async fn catch_up_and_system_channel_removal() {
    let mut network = Network::start(4, 3).await;
    let two = [0, 1];
    let three = [0, 1, 2];
    let all = [0, 1, 2, 3];
    network.orderers[2].kill();
    network.wait_until_serving(0, SYSTEM).await;
    let channels = ["alpha", "beta", "gamma"];
    for channel in channels {
        network.submit(0, &creation(channel, None)).await;
        for number in two {
            network.wait_until_serving(number, channel).await;
        }
        network.transaction(1, channel).await;
    }
    // Compact the creations out of the Raft log, so that the stopped orderer must fetch their
    // blocks.
    for _ in 0..=KEPT_ENTRIES {
        let height = network.orderers[0].height_in(SYSTEM).await;
        network.transaction(1, SYSTEM).await;
        network.orderers[0].wait_for_height(SYSTEM, height + 1).await;
    }
    network.orderers[2].run().await;
    for channel in channels {
        network.assert_orders(2, channel).await;
        network.assert_same_chains(channel, &three).await;
    }
    network.assert_same_chains(SYSTEM, &three).await;
    network.orderers[2].wait_for_log("Catching up with snapshot taken at block [").await;

    // The fourth orderer joins through the participation API and is killed while it replicates.
    for channel in [SYSTEM, "alpha"] {
        network.change_consenters(0, channel, &all, &three).await;
    }
    let (_, block) = network.config(1, SYSTEM).await;
    network.orderers[3].run().await;
    let response = network.orderers[3].admin().join(block.encoded()).await;
    assert_eq!(response.status, 201, "{}", response.body);
    let inactive = r#""consensusRelation":"consenter","status":"inactive","height":0"#;
    assert!(response.body.contains(inactive), "{}", response.body);
    network.orderers[3].kill();
    for delay in random_delays(tier::scale(2, 4), 256) {
        network.orderers[3].spawn();
        sleep(delay).await;
        network.orderers[3].kill();
    }
    network.orderers[3].run().await;
    let (system, mut others) = listed(&network.orderers[3]).await;
    others.sort();
    assert_eq!((system.as_deref(), others), (Some(SYSTEM), channels.map(str::to_owned).to_vec()));
    for channel in [SYSTEM, "alpha"] {
        network.wait_until_serving(3, channel).await;
        network.assert_same_chains(channel, &all).await;
    }
    network.assert_inactive(3, "beta", 1).await;

    // Maintenance mode: no channels are created.
    let maintenance = |config: &mut Config| edit_consensus(config, |kind| kind.state = 1);
    network.update(0, SYSTEM, maintenance, &all).await;
    let line = network.line(0).await;
    let reason = "channel creation is not permitted: maintenance mode".to_owned();
    assert_eq!(line.submit(creation("delta", None)).await, (503, reason));

    // Removing the system channel also removes inactive channels. The other channels continue.
    for number in all {
        let path = format!("/participation/v1/channels/{SYSTEM}");
        let admin = network.orderers[number].admin();
        let response = admin.request("DELETE", &path, &[], b"").await;
        assert_eq!(response.status, 204, "{}", response.body);
        let (system, others) = listed(&network.orderers[number]).await;
        let remaining = if number == 3 { 1 } else { 3 };
        assert_eq!((system, others.len()), (None, remaining));
    }
    let (status, info) = network.line(0).await.submit(creation("delta", None)).await;
    assert_eq!(status, 400, "{info}");
    assert!(info.contains("the orderer system channel is not defined"), "{info}");
    for number in all {
        network.transaction(number, "alpha").await;
    }
    network.assert_same_chains("alpha", &all).await;
    // Without a system channel, a removed consenter becomes a follower.
    network.change_consenters(0, "beta", &two, &two).await;
    network.orderers[2].wait_for_status("beta", "follower", "active").await;
    network.orderers[3].join_recorded("fixture1").await;
    network.orderers[1].kill();
    network.orderers[1].run().await;
    network.orderers[1]
        .wait_for_log(
            "Registrar initializing without a system channel, number of application channels: 3",
        )
        .await;
    network.wait_until_serving(1, "alpha").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: makes several membership changes"]
async fn orderer_catches_up_with_membership_changes() {
    // The fourth is a consenter from the beginning, and has never run.
    let mut network = Network::start_some(5, 4, 3).await;
    network.change_consenters(0, SYSTEM, &[0, 1, 2, 3, 4], &[0, 1, 2]).await;
    let (_, block) = network.config(0, SYSTEM).await;
    network.orderers[4].bootstrap(block.encoded());
    network.orderers[4].run().await;
    network.wait_until_serving(4, SYSTEM).await;
    // The consenters that the fourth orderer knows stop or fall behind. Only the fifth, which it
    // does not know, can lead.
    let height = network.orderers[0].height_in(SYSTEM).await;
    network.orderers[0].kill();
    network.transaction(4, SYSTEM).await;
    // The acknowledgement comes before the block. Without the block, orderer0 is not behind and can
    // win the election.
    network.orderers[4].wait_for_height(SYSTEM, height + 1).await;
    network.assert_same_chains(SYSTEM, &[1, 2, 4]).await;
    network.orderers[1].kill();
    network.orderers[2].kill();
    network.orderers[3].run().await;
    network.orderers[0].run().await;
    let behind = &network.orderers[3];
    behind.wait_for_log("Suspecting our own eviction from the channel").await;
    behind.wait_for_log("our certificate was found in config block with sequence 1").await;
    network.assert_orders(3, SYSTEM).await;
    network.assert_same_chains(SYSTEM, &[0, 3, 4]).await;
}
