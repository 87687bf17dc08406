//! Lays out a backchain as a layered graph, with the newest transaction on the left.
//!
//! A transaction's column is its longest distance from the newest one, so every edge leads to a
//! column further right. An edge has a lane in each column that it passes, and so never crosses a
//! box.

use quorate_ledger::TxId;
use quorate_rpc::api::TransactionSummary;

use super::view::{Names, Summary};

// Sizes in pixels. The template places the text within a box.
const BOX_WIDTH: usize = 190;
const BOX_HEIGHT: usize = 84;
const COLUMN_GAP: usize = 40;
const ROW_GAP: usize = 16;
const MARGIN: usize = 16;

pub(super) struct Graph {
    pub(super) width: usize,
    pub(super) height: usize,
    pub(super) box_width: usize,
    pub(super) box_height: usize,
    /// The boxes, column by column, which is also the keyboard order.
    pub(super) nodes: Vec<Node>,
    pub(super) edges: Vec<Edge>,
    pub(super) ancestors: usize,
    /// Whether every path ends at a transaction without inputs.
    pub(super) is_complete: bool,
}

pub(super) struct Node {
    pub(super) x: usize,
    pub(super) y: usize,
    pub(super) summary: Summary,
    /// If present, the box stands for this number of the transaction's parents that are not shown.
    pub(super) omitted: Option<usize>,
}

pub(super) struct Edge {
    /// The data of an SVG path, from the newer to the older end.
    pub(super) path: String,
    pub(super) has_arrow: bool,
}

struct Vertex<'a> {
    summary: &'a TransactionSummary,
    omitted: Option<usize>,
    parents: Vec<usize>,
    column: usize,
}

impl Graph {
    /// `backchain` starts with the newest transaction.
    pub(super) fn new(backchain: &[TransactionSummary], names: &Names) -> Self {
        let vertices = vertices(backchain);
        // A slot is the index of a vertex. It is a box in that vertex's column, and a lane before.
        let is_box = |slot: usize, column: usize| vertices[slot].column == column;
        let successors = |slot: usize, column: usize| match is_box(slot, column) {
            true => vertices[slot].parents.clone(),
            false => vec![slot],
        };
        let column_count = vertices.iter().map(|it| it.column + 1).max().unwrap_or(0);
        // Each column's slots with the offsets of their centres, and its height.
        let mut columns: Vec<(Vec<(usize, usize)>, usize)> = Vec::new();
        let mut pending = vec![0];
        for column in 0..column_count {
            let mut slots = Vec::new();
            let mut top = 0;
            for slot in std::mem::take(&mut pending) {
                if slots.iter().all(|(placed, _)| *placed != slot) {
                    let height = ROW_GAP + if is_box(slot, column) { BOX_HEIGHT } else { 0 };
                    slots.push((slot, top + height / 2));
                    top += height;
                    pending.extend(successors(slot, column));
                }
            }
            columns.push((slots, top));
        }
        let height = columns.iter().map(|it| it.1).max().unwrap_or(0) + 2 * MARGIN - ROW_GAP;
        let centres = |column: usize| {
            columns.get(column).into_iter().flat_map(move |(slots, used)| {
                slots.iter().map(move |(slot, y)| (*slot, y + (height - used) / 2))
            })
        };
        let mut nodes = Vec::new();
        let mut edges = Vec::new();
        for column in 0..column_count {
            let x = MARGIN + column * (BOX_WIDTH + COLUMN_GAP);
            let right = x + BOX_WIDTH;
            let middle = right + COLUMN_GAP / 2;
            let end = right + COLUMN_GAP;
            for (slot, y) in centres(column) {
                let has_arrow = is_box(slot, column);
                let start = if has_arrow { right } else { x };
                let targets = successors(slot, column);
                for (_, to) in centres(column + 1).filter(|(it, _)| targets.contains(it)) {
                    let path =
                        format!("M{start} {y}H{right}C{middle} {y} {middle} {to} {end} {to}");
                    edges.push(Edge { path, has_arrow });
                }
                if is_box(slot, column) {
                    nodes.push(Node {
                        x,
                        y: y - BOX_HEIGHT / 2,
                        summary: Summary::new(vertices[slot].summary, names),
                        omitted: vertices[slot].omitted,
                    });
                }
            }
        }
        let is_whole = |it: &Vertex<'_>| it.omitted.is_none() && it.summary.outline.is_some();
        Self {
            width: nodes.last().map_or(0, |last| last.x + BOX_WIDTH + MARGIN),
            height,
            box_width: BOX_WIDTH,
            box_height: BOX_HEIGHT,
            nodes,
            edges,
            ancestors: backchain.len().saturating_sub(1),
            is_complete: vertices.iter().all(is_whole),
        }
    }
}

/// Returns a vertex for each transaction, followed by one for each set of omitted parents.
fn vertices(backchain: &[TransactionSummary]) -> Vec<Vertex<'_>> {
    let vertex = |summary, omitted| Vertex { summary, omitted, parents: Vec::new(), column: 0 };
    let mut vertices = Vec::from_iter(backchain.iter().map(|summary| vertex(summary, None)));
    let index_of = |id: &TxId| backchain.iter().position(|it| it.id == *id);
    for (index, summary) in backchain.iter().enumerate() {
        let Some(outline) = &summary.outline else {
            continue;
        };
        let mut parents: Vec<_> = outline.parents.iter().filter_map(index_of).collect();
        let omitted = (outline.parent_count as usize).saturating_sub(parents.len());
        if omitted > 0 {
            parents.push(vertices.len());
            vertices.push(vertex(summary, Some(omitted)));
        }
        vertices[index].parents = parents;
    }
    // Bellman-Ford for longest paths. Ids are hashes, so the graph has no cycle.
    for _ in backchain {
        for index in 0..backchain.len() {
            let column = vertices[index].column + 1;
            for parent in vertices[index].parents.clone() {
                vertices[parent].column = vertices[parent].column.max(column);
            }
        }
    }
    vertices
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;
    use quorate_rpc::api::{TransactionOutline, TransactionStatus};

    use super::*;

    fn transaction(number: u8, parents: &[u8]) -> TransactionSummary {
        let id = |number: &u8| TxId::new(SecureHash::from_bytes([*number; 32]));
        TransactionSummary {
            id: id(&number),
            status: TransactionStatus::Final,
            recorded_at: None,
            outline: Some(TransactionOutline {
                commands: Vec::new(),
                input_count: parents.len() as u32,
                output_count: 2,
                holdings: Vec::new(),
                parents: parents.iter().map(id).collect(),
                parent_count: parents.len() as u32,
            }),
        }
    }

    #[test]
    fn a_shared_parent_is_drawn_once_after_all_its_children() {
        let backchain = [transaction(0, &[1, 2]), transaction(1, &[8, 9]), transaction(2, &[1])];
        let graph = Graph::new(&backchain, &Names::default());
        let boxes = graph.nodes.iter().map(|it| (it.summary.id.as_bytes()[0], it.omitted));
        assert_eq!(Vec::from_iter(boxes), [(0, None), (2, None), (1, None), (1, Some(2))]);
        assert!(graph.nodes.is_sorted_by(|a, b| a.x + BOX_WIDTH < b.x));
        assert_eq!(graph.edges.iter().filter(|it| it.has_arrow).count(), 4);
        assert!(!graph.is_complete);
    }
}
