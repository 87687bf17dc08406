//! The components of a transaction, their groups, and the computation of the transaction ID.
//!
//! A transaction consists of twelve component groups: Corda's nine, the submitter, and two for key
//! successions. Each component is hashed with a nonce derived from the transaction's salt, so a
//! hidden one cannot be guessed from its hash. The leaves of each group form a Merkle tree. The group
//! roots form another tree, whose root is the transaction ID. Integers in hashes are big-endian.
//!
//! ```text
//! nonce = SHA-256d(salt ‖ group: u32 ‖ index: u32)     leaf = SHA-256d(nonce ‖ component)
//! group = Merkle root of leaves, ALL_ONES if none      id   = Merkle root of groups 0..=11
//! ```

use std::num::NonZeroU32;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};

use crate::{
    canonical::{self, DecodeError},
    limits::{self, MAX_WIRE_BYTES},
    merkle,
    reference::{AttachmentId, StateRef, TxId},
    state::TransactionState,
    time::TimeWindow,
};

/// The number of component groups in a transaction.
pub const GROUP_COUNT: usize = 12;

/// The component groups of a transaction. The first nine are numbered as in Corda. The numbers are
/// hashed into the transaction ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum ComponentGroup {
    /// The references of the input states.
    Inputs = 0,
    /// The output states.
    Outputs = 1,
    /// The commands, without their signers.
    Commands = 2,
    /// The IDs of the attachments.
    Attachments = 3,
    /// The component group that holds the transaction's notary, if it has one.
    Notary = 4,
    /// The component group that holds the transaction's time window, if it has one.
    TimeWindow = 5,
    /// The signers of each command, in the order of the commands.
    Signers = 6,
    /// The reference states, which are read but not consumed.
    References = 7,
    /// The hash of the network parameters, if any.
    Parameters = 8,
    /// The only key that may request notarisation, if any.
    Submitter = 9,
    /// The number of key successions that apply, unless it is zero.
    KeySuccessions = 10,
    /// Each replaced key that must sign, with the key that signs for it, in ascending order.
    SigningKeys = 11,
}

impl ComponentGroup {
    /// All component groups, in numerical order.
    pub const ALL: [Self; GROUP_COUNT] = [
        Self::Inputs,
        Self::Outputs,
        Self::Commands,
        Self::Attachments,
        Self::Notary,
        Self::TimeWindow,
        Self::Signers,
        Self::References,
        Self::Parameters,
        Self::Submitter,
        Self::KeySuccessions,
        Self::SigningKeys,
    ];

    /// Returns the component group's number.
    pub const fn number(self) -> usize {
        self as usize
    }

    /// Returns the maximum number of components that a transaction may have in this group.
    pub const fn limit(self) -> usize {
        match self {
            Self::Inputs => limits::MAX_INPUTS,
            Self::Outputs => limits::MAX_OUTPUTS,
            Self::Commands | Self::Signers => limits::MAX_COMMANDS,
            Self::Attachments => limits::MAX_ATTACHMENTS,
            Self::References => limits::MAX_REFERENCES,
            Self::SigningKeys => limits::MAX_SIGNATURES,
            Self::Notary
            | Self::TimeWindow
            | Self::Parameters
            | Self::Submitter
            | Self::KeySuccessions => 1,
        }
    }

    pub(crate) const fn component_name(self) -> &'static str {
        match self {
            Self::Inputs => "input",
            Self::Outputs => "output",
            Self::Commands => "command",
            Self::Attachments => "attachment id",
            Self::Notary => "notary",
            Self::TimeWindow => "time window",
            Self::Signers => "signers of a command",
            Self::References => "reference input",
            Self::Parameters => "network parameters hash",
            Self::Submitter => "submitter",
            Self::KeySuccessions => "number of key successions",
            Self::SigningKeys => "signing key",
        }
    }
}

/// A command without its signers, as stored in the group [`ComponentGroup::Commands`].
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct CommandData {
    /// The kind of command, e.g. `cash.Move`.
    pub kind: String,
    /// The canonical encoding of the command's data.
    pub data: Vec<u8>,
}

/// A single component of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Component {
    /// The reference of an input state.
    Input(StateRef),
    /// An output state.
    Output(TransactionState),
    /// A command, without its signers.
    Command(CommandData),
    /// The ID of an attachment.
    Attachment(AttachmentId),
    /// The transaction's notary.
    Notary(Party),
    /// The transaction's time window.
    TimeWindow(TimeWindow),
    /// The required signers of one command, at the same index as that command in its group.
    Signers(Vec<PublicKey>),
    /// A reference state, which is read but not consumed.
    Reference(StateRef),
    /// The hash of the network parameters under which the transaction was built.
    Parameters(SecureHash),
    /// The only key that may request notarisation.
    Submitter(PublicKey),
    /// The number of key successions that apply.
    KeySuccessions(NonZeroU32),
    /// A replaced key that must sign, and the key that signs for it.
    SigningKey(SigningKeyEntry),
}

/// A replaced key that must sign a transaction.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize)]
pub struct SigningKeyEntry {
    /// The key that a key succession has replaced.
    pub replaced: PublicKey,
    /// The key that signs for it.
    pub signing_key: PublicKey,
    /// Whether it is one of the [confirming keys](crate::WireTransaction::confirming_keys).
    pub is_confirming: bool,
}

impl Component {
    /// Returns the group to which this component belongs.
    pub fn group(&self) -> ComponentGroup {
        match self {
            Self::Input(_) => ComponentGroup::Inputs,
            Self::Output(_) => ComponentGroup::Outputs,
            Self::Command(_) => ComponentGroup::Commands,
            Self::Attachment(_) => ComponentGroup::Attachments,
            Self::Notary(_) => ComponentGroup::Notary,
            Self::TimeWindow(_) => ComponentGroup::TimeWindow,
            Self::Signers(_) => ComponentGroup::Signers,
            Self::Reference(_) => ComponentGroup::References,
            Self::Parameters(_) => ComponentGroup::Parameters,
            Self::Submitter(_) => ComponentGroup::Submitter,
            Self::KeySuccessions(_) => ComponentGroup::KeySuccessions,
            Self::SigningKey(_) => ComponentGroup::SigningKeys,
        }
    }

    /// Decodes a component of `group` from its canonical encoding.
    pub(crate) fn decode(group: ComponentGroup, bytes: &[u8]) -> Result<Self, DecodeError> {
        fn read<T: BorshSerialize + BorshDeserialize>(
            group: ComponentGroup,
            bytes: &[u8],
        ) -> Result<T, DecodeError> {
            canonical::decode(group.component_name(), bytes, MAX_WIRE_BYTES)
        }
        Ok(match group {
            ComponentGroup::Inputs => Self::Input(read(group, bytes)?),
            ComponentGroup::Outputs => Self::Output(read(group, bytes)?),
            ComponentGroup::Commands => Self::Command(read(group, bytes)?),
            ComponentGroup::Attachments => Self::Attachment(read(group, bytes)?),
            ComponentGroup::Notary => Self::Notary(read(group, bytes)?),
            ComponentGroup::TimeWindow => Self::TimeWindow(read(group, bytes)?),
            ComponentGroup::Signers => Self::Signers(read(group, bytes)?),
            ComponentGroup::References => Self::Reference(read(group, bytes)?),
            ComponentGroup::Parameters => Self::Parameters(read(group, bytes)?),
            ComponentGroup::Submitter => Self::Submitter(read(group, bytes)?),
            ComponentGroup::KeySuccessions => Self::KeySuccessions(read(group, bytes)?),
            ComponentGroup::SigningKeys => Self::SigningKey(read(group, bytes)?),
        })
    }
}

/// The encoded components of each group, indexed by group number. These bytes are hashed into the
/// transaction ID.
pub(crate) type EncodedGroups = [Vec<Vec<u8>>; GROUP_COUNT];

/// The wire form of a component group. Empty groups are omitted, and the others appear in ascending
/// order.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct RawGroup {
    group: u8,
    components: Vec<Vec<u8>>,
}

/// The wire form of a transaction: its salt and its encoded component groups.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct RawTransaction {
    salt: [u8; 32],
    groups: Vec<RawGroup>,
}

impl RawTransaction {
    pub(crate) fn new(salt: [u8; 32], groups: EncodedGroups) -> Self {
        let groups = (0u8..)
            .zip(groups)
            .filter(|(_, components)| !components.is_empty())
            .map(|(group, components)| RawGroup { group, components })
            .collect();
        Self { salt, groups }
    }

    /// Returns the salt and the component groups. Rejects groups that are unknown, empty,
    /// duplicated, out of order or too large.
    pub(crate) fn into_groups(self) -> Result<([u8; 32], EncodedGroups), DecodeError> {
        let mut groups = EncodedGroups::default();
        let mut last = None;
        for RawGroup { group, components } in self.groups {
            let invalid = |problem: &str| {
                DecodeError::invalid("transaction", format!("component group {group} {problem}"))
            };
            let kind = ComponentGroup::ALL.get(usize::from(group));
            let kind =
                kind.ok_or_else(|| invalid("is unknown; it may come from a newer version"))?;
            let count = components.len();
            let limit = kind.limit();
            if last.is_some_and(|last| last >= group) || count == 0 {
                return Err(invalid("is empty, repeated or out of order"));
            }
            if count > limit {
                let problem = format!("has {count} components, but the limit is {limit}");
                return Err(invalid(&problem));
            }
            last = Some(group);
            groups[kind.number()] = components;
        }
        Ok((self.salt, groups))
    }
}

/// Derives the nonce that prevents a hidden component from being guessed from its hash.
pub(crate) fn nonce(salt: &[u8; 32], group: usize, index: usize) -> SecureHash {
    let mut preimage = [0; 40];
    preimage[..32].copy_from_slice(salt);
    // Both values are far below 2^32.
    preimage[32..36].copy_from_slice(&(group as u32).to_be_bytes());
    preimage[36..].copy_from_slice(&(index as u32).to_be_bytes());
    SecureHash::double_hash(&preimage)
}

/// Returns the Merkle leaf hash of a component.
pub(crate) fn leaf(nonce: &SecureHash, component: &[u8]) -> SecureHash {
    SecureHash::sha256(SecureHash::sha256_parts(&[nonce.as_bytes(), component]).as_bytes())
}

/// Returns the Merkle leaf hashes of a group's components.
pub(crate) fn leaves(salt: &[u8; 32], group: usize, components: &[Vec<u8>]) -> Vec<SecureHash> {
    let leaf = |(index, bytes): (usize, &Vec<u8>)| leaf(&nonce(salt, group, index), bytes);
    components.iter().enumerate().map(leaf).collect()
}

/// Returns the Merkle root of each component group.
pub(crate) fn group_hashes(salt: &[u8; 32], groups: &EncodedGroups) -> [SecureHash; GROUP_COUNT] {
    std::array::from_fn(|group| merkle::root(&leaves(salt, group, &groups[group])))
}

/// Computes the transaction ID from the Merkle roots of the component groups.
pub(crate) fn transaction_id(group_hashes: &[SecureHash; GROUP_COUNT]) -> TxId {
    TxId::new(merkle::root(group_hashes))
}
