//! Lays out the topology diagram: databases, instances, and notaries with peers, in three columns.
//!
//! The tiles are HTML, so that they keep their text size and can be stacked on a phone. They have a
//! fixed height, from which the SVG lines between the columns are computed.

use quorate_rpc::api::{
    DatabaseOverview, InstanceOverview, NodeOverview, NotaryOverview, PeerOverview, Reachability,
};

use crate::format;
use crate::node::instance::{labels, role_tone};

/// The maximum number of tiles in a column. The last one then summarises the rest.
const MAX_ROWS: usize = 6;

/// The maximum number of tiles for notaries, which share their column with the peers.
const MAX_NOTARY_ROWS: usize = 3;

/// The height of a tile and its margins in pixels, as in `overview.css`.
const ROW_HEIGHT: usize = 84;

const PARTITIONS: u32 = 64;

const DATABASE_ICON: &str =
    "M4 6a8 3 0 1 0 16 0a8 3 0 1 0-16 0v12a8 3 0 0 0 16 0V6M4 12a8 3 0 0 0 16 0";
const INSTANCE_ICON: &str = "M4 4h16v7H4zM4 13h16v7H4zM8 7.5h.01M8 16.5h.01";
const NOTARY_ICON: &str = "M12 3l8 3v6c0 4-3 7.5-8 9-5-1.5-8-5-8-9V6zM9 12l2 2 4-4";
const PEER_ICON: &str = "M3 9l9-5 9 5zM6 12v5M12 12v5M18 12v5M3 20h18";
const MORE_ICON: &str = "M5 12h14M12 5v14";

pub(super) struct Topology {
    pub(super) columns: [Column; 3],
    pub(super) height: usize,
    /// The SVG path of all partitions, on which each instance's own are drawn.
    pub(super) all_partitions: String,
}

pub(super) struct Column {
    pub(super) title: &'static str,
    pub(super) tiles: Vec<Tile>,
    /// The tone and the SVG path of each line to the next column.
    pub(super) lines: Vec<(&'static str, String)>,
}

#[derive(Default)]
pub(super) struct Tile {
    pub(super) icon: &'static str,
    pub(super) name: String,
    pub(super) full_name: String,
    pub(super) url: Option<&'static str>,
    pub(super) status: String,
    pub(super) tone: &'static str,
    pub(super) detail: String,
    /// The SVG path of an instance's partitions.
    pub(super) partitions: Option<String>,
    pub(super) is_this_instance: bool,
    /// Whether the tile is connected to the one above it, and not to the next column.
    pub(super) is_replica: bool,
}

impl Topology {
    /// `has_all_pages` is whether the Network and Notary pages can be linked.
    pub(super) fn new(node: &NodeOverview, has_all_pages: bool) -> Self {
        let mut storage = Vec::new();
        for (database, name) in node.databases.iter().zip(["Database", "Spent states"]) {
            storage.push(database_tile(database, name));
            storage.extend(replica_tile(database));
        }
        let instances = instance_tiles(node);
        let mut network = network_tiles(node);
        for tile in &mut network {
            tile.url = tile.url.filter(|_| has_all_pages);
        }
        let height = ROW_HEIGHT * storage.len().max(instances.len()).max(network.len());
        let column = |title, lines, tiles| Column { title, tiles, lines };
        Self {
            columns: [
                column("Storage", lines(&storage, &instances, height), storage),
                column("Instances", lines(&instances, &network, height), instances),
                column("Notaries and peers", Vec::new(), network),
            ],
            height,
            all_partitions: partition_path(0..PARTITIONS),
        }
    }
}

/// Returns the label of one of the node's instances.
fn short_name(node: &NodeOverview, instance: &str) -> String {
    let names = node.instances.iter().map(|it| it.instance.as_str());
    labels(names.collect()).remove(instance).unwrap_or_default()
}

/// Connects the tiles of two vertically centred columns through one point. The width is 100.
fn lines(left: &[Tile], right: &[Tile], height: usize) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    let middle = height / 2;
    let hub: usize = match (left.len(), right.len()) {
        (_, 0) => return lines,
        (1, 2..) => 20,
        (2.., 1) => 80,
        _ => 50,
    };
    for (tiles, x) in [(left, 0), (right, 100)] {
        let top = middle - tiles.len() * ROW_HEIGHT / 2;
        let bend = (x + hub) / 2;
        for (row, tile) in tiles.iter().enumerate().filter(|(_, it)| !it.is_replica) {
            let y = top + row * ROW_HEIGHT + ROW_HEIGHT / 2;
            lines.push((tile.tone, format!("M{x} {y}C{bend} {y} {bend} {middle} {hub} {middle}")));
        }
    }
    // Working connections are drawn on top.
    lines.sort_by_key(|(tone, _)| *tone == "ok");
    lines
}

fn partition_path(partitions: impl Iterator<Item = u32>) -> String {
    partitions.map(|it| format!("M{it} 0h.75v1h-.75z")).collect()
}

fn database_tile(database: &DatabaseOverview, name: &str) -> Tile {
    let (status, tone, detail) = match database {
        DatabaseOverview { quarantine: Some(_), .. } => ("quarantined", "bad", "needs a recovery"),
        DatabaseOverview { failure: Some(_), .. } => ("unreachable", "bad", "state unknown"),
        _ if replica_tile(database).is_some() => ("up", "ok", "primary"),
        _ => ("up", "ok", "no replica"),
    };
    Tile {
        icon: DATABASE_ICON,
        name: name.to_owned(),
        full_name: database.url.clone(),
        status: status.to_owned(),
        tone,
        detail: format!("{} · {detail}", database.engine),
        ..Tile::default()
    }
}

fn replica_tile(database: &DatabaseOverview) -> Option<Tile> {
    let (status, tone, detail) = match (database.replicas, database.synchronous) {
        (0, false) if database.slots == 0 => return None,
        (0, false) => ("disconnected", "warn", "Only its slot remains"),
        (0, true) => ("disconnected", "bad", "Commits are blocked"),
        (_, false) => ("async", "warn", "A failover can lose commits"),
        (_, true) => ("sync", "ok", "Commits wait for a replica"),
    };
    Some(Tile {
        icon: DATABASE_ICON,
        name: match database.replicas {
            0 | 1 => "Replica".to_owned(),
            count => format!("{count} replicas"),
        },
        status: status.to_owned(),
        tone,
        detail: detail.to_owned(),
        is_replica: true,
        ..Tile::default()
    })
}

fn instance_tiles(node: &NodeOverview) -> Vec<Tile> {
    let mut shown = Vec::from_iter(&node.instances);
    let mut summary = None;
    if shown.len() > MAX_ROWS {
        // Prefer rare roles: the active instance among standbys, or a lost one among active ones.
        let with_role = |role: &str| node.instances.iter().filter(|it| it.role == role).count();
        shown.sort_by_cached_key(|it| (it.instance != node.instance, with_role(&it.role)));
        let rest = shown.split_off(MAX_ROWS - 1);
        shown.sort_by(|left, right| left.instance.cmp(&right.instance));
        let count = |role: &str| rest.iter().filter(|it| it.role == role).count();
        let partitions = rest.iter().flat_map(|it| it.partitions.iter().copied());
        summary = Some(Tile {
            detail: format!("{} active · {} down", count("active"), count("down")),
            partitions: (node.mode == "hot-hot").then(|| partition_path(partitions)),
            ..more_tile(rest.len(), "instances", "failover")
        });
    }
    shown.into_iter().map(|it| instance_tile(node, it)).chain(summary).collect()
}

fn instance_tile(node: &NodeOverview, instance: &InstanceOverview) -> Tile {
    let has_partitions = node.mode == "hot-hot";
    let is_known = has_partitions && node.databases.first().is_some_and(|it| it.failure.is_none());
    let details = [
        is_known.then(|| format::count(instance.partitions.len(), "partition")),
        instance.drained.then(|| "drained".to_owned()),
        instance.preferred.then(|| "preferred".to_owned()),
        instance.release.as_ref().map(|release| format!("v{release}")),
    ];
    Tile {
        icon: INSTANCE_ICON,
        name: short_name(node, &instance.instance),
        full_name: instance.instance.clone(),
        url: Some("failover"),
        status: instance.role.clone(),
        tone: role_tone(&instance.role),
        detail: Vec::from_iter(details.into_iter().flatten()).join(" · "),
        partitions: has_partitions.then(|| partition_path(instance.partitions.iter().copied())),
        is_this_instance: instance.instance == node.instance,
        is_replica: false,
    }
}

fn network_tiles(node: &NodeOverview) -> Vec<Tile> {
    let limited = |mut tiles: Vec<Tile>, total: usize, rows: usize, noun, url| {
        if total > rows {
            tiles.truncate(rows - 1);
            tiles.push(more_tile(total - tiles.len(), noun, url));
        }
        tiles
    };
    let notaries = node.notaries.iter().map(notary_tile).collect();
    let mut tiles = limited(notaries, node.notaries.len(), MAX_NOTARY_ROWS, "notaries", "notary");
    let peers = node.peers.iter().map(peer_tile).collect();
    let rows = MAX_ROWS - tiles.len();
    tiles.extend(limited(peers, node.peer_count as usize, rows, "peers", "network"));
    tiles
}

fn notary_tile(notary: &NotaryOverview) -> Tile {
    let count = |state| notary.workers.iter().filter(|it| it.reachability == state).count();
    let all = notary.workers.len();
    let up = count(Reachability::Up);
    let (status, tone) = match (up, count(Reachability::Unknown)) {
        _ if up == all => ("up".to_owned(), "ok"),
        (0, 0) => ("down".to_owned(), "bad"),
        (0, _) => ("not probed".to_owned(), "neutral"),
        _ => (format!("{up} of {all} up"), "warn"),
    };
    let kind = if notary.kind.is_some() { "This node's notary" } else { "Notary" };
    Tile {
        icon: NOTARY_ICON,
        name: notary.name.organisation().to_owned(),
        full_name: notary.name.to_string(),
        url: Some("notary"),
        status,
        tone,
        detail: format!("{kind} · {}", format::count(all, "worker")),
        ..Tile::default()
    }
}

fn peer_tile(peer: &PeerOverview) -> Tile {
    let (status, tone) = match peer.reachability {
        Reachability::Down => ("down", "bad"),
        _ if peer.stalled => ("stalled", "warn"),
        Reachability::Unknown => ("not probed", "neutral"),
        Reachability::Up | Reachability::NotSigning => ("up", "ok"),
    };
    let mut detail = format!("{}, {}", peer.name.locality(), peer.name.country());
    if peer.queued > 0 {
        detail += &format!(" · {} queued", format::number(peer.queued));
    }
    Tile {
        icon: PEER_ICON,
        name: peer.name.organisation().to_owned(),
        full_name: peer.name.to_string(),
        url: Some("network"),
        status: status.to_owned(),
        tone,
        detail,
        ..Tile::default()
    }
}

fn more_tile(count: usize, noun: &str, url: &'static str) -> Tile {
    Tile {
        icon: MORE_ICON,
        name: format!("{} more {noun}", format::number(count)),
        url: Some(url),
        tone: "neutral",
        ..Tile::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn large_node_keeps_its_own_and_its_lost_instance_visible() {
        let instances = Vec::from_iter((0..64).map(|number| {
            let role = if number == 50 { "down" } else { "active" };
            json!({ "instance": format!("m{number:02}:/node"), "role": role,
                "partitions": [number], "drained": false, "preferred": false })
        }));
        let name = "O=Bank, L=Oslo, C=NO";
        let peer = json!({ "name": name, "reachability": "up", "queued": 0, "stalled": false });
        let node = json!({
            "legalName": name, "instance": "m60:/node", "mode": "hot-hot", "health": "degraded",
            "summary": "", "warnings": [], "instances": instances, "databases": [], "notaries": [],
            "peers": vec![peer; 8], "peerCount": 2_000,
        });
        let topology = Topology::new(&serde_json::from_value(node).unwrap(), true);
        let names = |column: Column| Vec::from_iter(column.tiles.into_iter().map(|it| it.name));
        let [_, instances, peers] = topology.columns.map(names);
        assert_eq!(instances, ["m00", "m01", "m02", "m50", "m60", "59 more instances"]);
        assert_eq!(peers[MAX_ROWS - 1..], ["1,995 more peers"]);
    }
}
