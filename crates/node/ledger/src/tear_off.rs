//! Tear-offs: transactions with some components hidden, and Merkle proofs for the visible
//! components.
//!
//! A [`FilteredTransaction`] contains the chosen components with their nonces, the roots of all
//! groups, and the proofs. A signer can verify that the visible components belong to the
//! transaction ID, and that a given group is fully visible
//! ([`FilteredTransaction::check_all_visible`]). The salt is never revealed.

use std::{collections::BTreeMap, sync::Arc};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};

use crate::{
    canonical::{self, DecodeError, borsh_as_bytes, serde_as_base64},
    component::{self, CommandData, Component, ComponentGroup, GROUP_COUNT},
    limits::MAX_VALUE_BYTES,
    merkle::{self, MerkleProof, ProofError},
    reference::{StateRef, TxId},
    state::TransactionState,
    time::TimeWindow,
    transaction::WireTransaction,
};

/// A transaction in which only some components are visible. Cheap to clone.
///
/// Its Merkle proofs are always valid, because [`build`](Self::build) and [`decode`](Self::decode)
/// are the only constructors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FilteredTransaction {
    content: Arc<TearOffContent>,
    /// The decoded visible components of each group, with their positions.
    visible: Arc<BTreeMap<ComponentGroup, Vec<(u32, Component)>>>,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
struct TearOffContent {
    id: TxId,
    group_hashes: [SecureHash; GROUP_COUNT],
    /// The component groups of which the tear-off reveals something, in ascending order.
    groups: Vec<FilteredGroup>,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
struct FilteredGroup {
    group: ComponentGroup,
    proof: MerkleProof,
    /// The revealed components of this group, one per position in the Merkle proof.
    components: Vec<FilteredComponent>,
}

#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
struct FilteredComponent {
    nonce: SecureHash,
    bytes: Vec<u8>,
}

/// The reason why a tear-off is invalid or hides required components.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TearOffError {
    /// The tear-off has no visible components.
    #[error("the tear-off of transaction {0} has no visible components")]
    Empty(TxId),
    /// The Merkle root of the group hashes differs from the transaction ID.
    #[error("the group hashes of the tear-off do not match transaction id {0}")]
    IdMismatch(TxId),
    /// The tear-off's component groups are duplicated or out of order.
    #[error("the component groups of the tear-off are repeated or out of order")]
    GroupOrder,
    /// The Merkle proof of a component group is malformed.
    #[error("the Merkle proof of component group {group:?} in the tear-off is invalid")]
    Proof {
        /// The component group with the malformed proof.
        group: ComponentGroup,
        /// The error in the Merkle proof.
        #[source]
        source: ProofError,
    },
    /// The visible components of a group do not match the group's hash.
    #[error("the tear-off's visible components of group {0:?} do not belong to the transaction")]
    GroupHashMismatch(ComponentGroup),
    /// The tear-off hides components of a group that must be fully visible.
    #[error("not all components of group {0:?} are visible in the tear-off")]
    Hidden(ComponentGroup),
    /// The tear-off hides a command that a signer must see before signing. Holds the signer's key.
    #[error("not all commands that {} must sign are visible in the tear-off", .0.to_string_short())]
    HiddenCommand(PublicKey),
    /// The signature of this key would confirm a stale issuance, which a thief may have made.
    #[error(
        "the signature of {} would confirm a state that was issued under its party's replaced key; \
         that party must see the whole transaction, or first move the state to itself",
        .0.to_string_short()
    )]
    Confirming(PublicKey),
}

impl FilteredTransaction {
    /// Builds a tear-off that reveals the components of `wire` for which `keep` returns true.
    ///
    /// If any command is revealed, the signers of all commands and their signing keys are revealed too,
    /// so that a signer can determine what its signature is for.
    ///
    /// # Errors
    /// Returns an error if `keep` selects no component.
    pub fn build(
        wire: &WireTransaction,
        keep: impl Fn(&Component) -> bool,
    ) -> Result<Self, TearOffError> {
        let mut visible: BTreeMap<ComponentGroup, Vec<(u32, Component)>> = BTreeMap::new();
        let mut positions = [0u32; GROUP_COUNT];
        for component in wire.components() {
            let group = component.group();
            let position = positions[group.number()];
            positions[group.number()] += 1;
            // The commands group is visited before these groups.
            let signers_of_command =
                matches!(group, ComponentGroup::Signers | ComponentGroup::SigningKeys)
                    && visible.contains_key(&ComponentGroup::Commands);
            if signers_of_command || keep(&component) {
                let components = visible.entry(group).or_default();
                components.push((position, component));
            }
        }
        if visible.is_empty() {
            return Err(TearOffError::Empty(wire.id()));
        }
        let salt = wire.privacy_salt();
        let mut bytes = wire.encode_groups();
        let leaves: [Vec<SecureHash>; GROUP_COUNT] =
            std::array::from_fn(|group| component::leaves(salt, group, &bytes[group]));
        let mut groups = Vec::new();
        for (&group, components) in &visible {
            let number = group.number();
            let positions: Vec<u32> = components.iter().map(|(position, _)| *position).collect();
            let proof = MerkleProof::new(&leaves[number], &positions)
                .map_err(|source| TearOffError::Proof { group, source })?;
            let components = positions.iter().map(|&position| FilteredComponent {
                nonce: component::nonce(salt, number, position as usize),
                bytes: std::mem::take(&mut bytes[number][position as usize]),
            });
            groups.push(FilteredGroup { group, proof, components: components.collect() });
        }
        let group_hashes = std::array::from_fn(|group| merkle::root(&leaves[group]));
        Ok(Self {
            content: Arc::new(TearOffContent { id: wire.id(), group_hashes, groups }),
            visible: Arc::new(visible),
        })
    }

    /// Returns the versioned canonical encoding of the tear-off.
    pub fn encode(&self) -> Vec<u8> {
        canonical::encode_v1(&*self.content)
    }

    /// Decodes a tear-off and verifies its Merkle proofs.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "tear-off";
        let content: TearOffContent = canonical::decode_v1(WHAT, bytes, MAX_VALUE_BYTES)?;
        let mut visible = BTreeMap::new();
        for revealed in &content.groups {
            let group = revealed.group;
            let positions = revealed.proof.positions();
            if revealed.components.len() != positions.len() || positions.len() > group.limit() {
                let error = TearOffError::GroupHashMismatch(group);
                return Err(DecodeError::invalid(WHAT, error));
            }
            let mut components = Vec::new();
            for (&position, component) in positions.iter().zip(&revealed.components) {
                components.push((position, Component::decode(group, &component.bytes)?));
            }
            visible.insert(group, components);
        }
        let tear_off = Self { content: Arc::new(content), visible: Arc::new(visible) };
        tear_off.verify().map_err(|error| DecodeError::invalid(WHAT, error))?;
        Ok(tear_off)
    }

    /// Verifies that the visible components belong to the transaction with this ID.
    /// [`decode`](Self::decode) already does this, but a signer may repeat the check before
    /// signing.
    pub fn verify(&self) -> Result<(), TearOffError> {
        let id = self.content.id;
        let groups = &self.content.groups;
        let group_hashes = &self.content.group_hashes;
        if groups.is_empty() {
            return Err(TearOffError::Empty(id));
        }
        if component::transaction_id(group_hashes) != id {
            return Err(TearOffError::IdMismatch(id));
        }
        if !groups.windows(2).all(|pair| pair[0].group < pair[1].group) {
            return Err(TearOffError::GroupOrder);
        }
        for revealed in groups {
            let group = revealed.group;
            let root = revealed.proof.root(&revealed.leaves());
            let root = root.map_err(|source| TearOffError::Proof { group, source })?;
            if root != group_hashes[group.number()] {
                return Err(TearOffError::GroupHashMismatch(group));
            }
        }
        Ok(())
    }

    /// Checks that no component of `group` is hidden. A group that is empty in the transaction
    /// counts as fully visible.
    pub fn check_all_visible(&self, group: ComponentGroup) -> Result<(), TearOffError> {
        let expected = self.content.group_hashes[group.number()];
        let mut groups = self.content.groups.iter();
        let revealed = groups.find(|revealed| revealed.group == group);
        // Compute the root from the visible leaves alone. A hidden leaf would change the result.
        let root = merkle::root(&revealed.map(FilteredGroup::leaves).unwrap_or_default());
        if root != expected {
            return Err(TearOffError::Hidden(group));
        }
        Ok(())
    }

    /// Checks that the signers of all commands are visible, and that every command that `key` must
    /// sign is visible.
    pub fn check_commands_visible(&self, key: &PublicKey) -> Result<(), TearOffError> {
        self.check_all_visible(ComponentGroup::Signers)?;
        let commands = self.visible_in(ComponentGroup::Commands);
        let visible: Vec<u32> = commands.map(|(position, _)| position).collect();
        for (position, component) in self.visible_in(ComponentGroup::Signers) {
            let must_sign =
                matches!(component, Component::Signers(signers) if signers.contains(key));
            if must_sign && !visible.contains(&position) {
                return Err(TearOffError::HiddenCommand(key.clone()));
            }
        }
        Ok(())
    }

    /// Checks that `key` is not one of the [confirming keys](WireTransaction::confirming_keys).
    pub fn check_not_confirming(&self, key: &PublicKey) -> Result<(), TearOffError> {
        self.check_all_visible(ComponentGroup::SigningKeys)?;
        let is_confirming = self.visible_in(ComponentGroup::SigningKeys).any(|(_, component)| {
            matches!(component, Component::SigningKey(it) if it.is_confirming && it.replaced == *key)
        });
        if is_confirming {
            return Err(TearOffError::Confirming(key.clone()));
        }
        Ok(())
    }

    /// Returns the transaction ID.
    pub fn id(&self) -> TxId {
        self.content.id
    }

    /// Iterates over the visible components, each with its group and its position in the group.
    pub fn components(&self) -> impl Iterator<Item = (ComponentGroup, u32, &Component)> {
        self.visible.iter().flat_map(|(&group, components)| {
            components.iter().map(move |(position, component)| (group, *position, component))
        })
    }

    fn visible_in(&self, group: ComponentGroup) -> impl Iterator<Item = (u32, &Component)> {
        let components = self.visible.get(&group).into_iter().flatten();
        components.map(|(position, component)| (*position, component))
    }

    /// Returns the visible input states.
    pub fn inputs(&self) -> Vec<StateRef> {
        let inputs = self.visible_in(ComponentGroup::Inputs);
        inputs
            .filter_map(|(_, component)| match component {
                Component::Input(input) => Some(*input),
                _ => None,
            })
            .collect()
    }

    /// Returns the visible reference states.
    pub fn references(&self) -> Vec<StateRef> {
        let references = self.visible_in(ComponentGroup::References);
        references
            .filter_map(|(_, component)| match component {
                Component::Reference(reference) => Some(*reference),
                _ => None,
            })
            .collect()
    }

    /// Returns the visible outputs with their positions.
    pub fn outputs(&self) -> Vec<(u32, &TransactionState)> {
        let outputs = self.visible_in(ComponentGroup::Outputs);
        outputs
            .filter_map(|(position, component)| match component {
                Component::Output(output) => Some((position, output)),
                _ => None,
            })
            .collect()
    }

    /// Returns the visible commands with their positions.
    pub fn commands(&self) -> Vec<(u32, &CommandData)> {
        let commands = self.visible_in(ComponentGroup::Commands);
        commands
            .filter_map(|(position, component)| match component {
                Component::Command(command) => Some((position, command)),
                _ => None,
            })
            .collect()
    }

    /// Returns the notary, if the transaction has one and it is visible.
    pub fn notary(&self) -> Option<&Party> {
        match self.visible_in(ComponentGroup::Notary).next() {
            Some((_, Component::Notary(notary))) => Some(notary),
            _ => None,
        }
    }

    /// Returns the time window, if the transaction has one and it is visible.
    pub fn time_window(&self) -> Option<TimeWindow> {
        match self.visible_in(ComponentGroup::TimeWindow).next() {
            Some((_, Component::TimeWindow(window))) => Some(*window),
            _ => None,
        }
    }

    /// Returns the submitter, if the transaction has one and it is visible.
    pub fn submitter(&self) -> Option<&PublicKey> {
        match self.visible_in(ComponentGroup::Submitter).next() {
            Some((_, Component::Submitter(key))) => Some(key),
            _ => None,
        }
    }

    /// Returns the number of key successions that apply, or zero if it is hidden.
    pub fn key_successions(&self) -> u32 {
        match self.visible_in(ComponentGroup::KeySuccessions).next() {
            Some((_, Component::KeySuccessions(count))) => count.get(),
            _ => 0,
        }
    }

    /// Returns the network parameters hash, if the transaction has one and it is visible.
    pub fn parameters(&self) -> Option<SecureHash> {
        match self.visible_in(ComponentGroup::Parameters).next() {
            Some((_, Component::Parameters(hash))) => Some(*hash),
            _ => None,
        }
    }
}

impl FilteredGroup {
    fn leaves(&self) -> Vec<SecureHash> {
        self.components
            .iter()
            .map(|component| component::leaf(&component.nonce, &component.bytes))
            .collect()
    }
}

borsh_as_bytes!(FilteredTransaction, MAX_VALUE_BYTES);
serde_as_base64!(FilteredTransaction);
