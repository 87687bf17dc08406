//! Replaces the key of an honest member (decision 0069).
//!
//! A simulated network has no map service, so the operator copies the files. The other nodes get the key
//! succession at different times, unless they have fetched it from a peer by then.

use std::fs;
use std::path::Path;
use std::rc::Rc;

use futures::future::join_all;
use quorate_identity::{CertificateAuthority, DepositKey, FreshKeys, Party, SecureHash};
use quorate_ledger::network::{KeySuccession, KeySuccessions, SignedKeySuccession};
use quorate_node_network::map::files::{ADDITIONAL_NODE_INFOS_DIRECTORY, node_info_file};
use tokio::time::sleep;

use crate::nodes::{Instance, Node, World};
use crate::template::{identity_key, legal_name, successor_key, successor_keys};
use crate::trace::event;
use crate::{operator, random};

/// The counters that a hundred runs must increment.
pub(crate) const COUNTERS: [&str; 3] =
    ["key succession", "fetched key succession", "refused theft"];

const FILE: &str = "key-successions";

fn sign(node: &Node) -> KeySuccessions {
    let stolen = identity_key(node.name);
    let secrets = FreshKeys::new(stolen.public().clone(), &DepositKey::from_key_pair(&stolen));
    let content = KeySuccession {
        number: 1,
        previous: SecureHash::ZERO,
        party: Party::new(legal_name(node.name), stolen.public().clone()),
        signing_key: successor_key(node.name).public().clone(),
        link_secrets: vec![secrets.link_secret().clone()],
    };
    let ca = CertificateAuthority::development();
    let signed = SignedKeySuccession::sign(content, ca.root_identity()).unwrap();
    KeySuccessions::from_stored(vec![signed]).unwrap()
}

/// Returns when every instance has the key succession, and `victim` is recovered.
pub(crate) async fn replace_key(world: &World, victim: &Rc<Node>, templates: &Path) {
    while victim.is_recovering.replace(true) {
        sleep(random::millis(100..=200)).await;
    }
    event!("key succession" => "of {}", victim.name);
    victim.has_lost_flows.set(true);
    victim.stop().await;
    let successions = sign(victim).encode();
    for instance in &victim.instances {
        let certificates = instance.directory.join("certificates");
        fs::remove_dir_all(&certificates).unwrap();
        let new = successor_keys(templates, victim.name);
        quorate_testkit::directory::copy(&new, &certificates).unwrap();
        fs::write(instance.directory.join(FILE), &successions).unwrap();
    }
    // This writes the node info for the new key.
    let prepare = async |_, options| quorate_node::Node::prepare(options).await.map(drop);
    while !matches!(victim.run_command(prepare).await, Some(Ok(()))) {
        sleep(random::millis(100..=1_000)).await;
    }
    let name = node_info_file(&legal_name(victim.name));
    let info = fs::read(victim.instances[0].directory.join(&name)).unwrap();
    for instance in world.instances() {
        let directory = instance.directory.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        fs::write(directory.join(&name), &info).unwrap();
    }
    let others = world.nodes.iter().filter(|node| node.name != victim.name);
    let informing = others.flat_map(|node| &node.instances).map(|it| inform(it, &successions));
    tokio::join!(join_all(informing), operator::recover(victim));
    victim.is_recovering.set(false);
}

async fn inform(instance: &Instance, successions: &[u8]) {
    sleep(random::millis(0..=random::pick(&[100, 4_000]))).await;
    let file = instance.directory.join(FILE);
    if file.exists() {
        return event!("fetched key succession" => "by {}", instance.name);
    }
    event!("{} gets the key succession", instance.name);
    fs::write(file, successions).unwrap();
    // Only a start reads the file.
    instance.kill();
}
