//! The size and count limits of ledger values. The relations between the limits are checked at
//! compile time.
//!
//! Each limit is enforced when a value is built, so that a node never signs what other nodes must
//! reject. It is enforced again when a value is decoded, so that untrusted input costs no more than
//! its actual size. Network parameters can lower these limits but cannot raise them.

#[cfg(not(target_family = "wasm"))]
use quorate_identity::{
    certificate::{MAX_CERTIFICATE_BYTES, MAX_PATH_CERTIFICATES},
    keys::SIGNATURE_BYTES,
    name::MAX_NAME_BYTES,
};

/// The version of the ledger rules and formats that this build implements. Network parameters
/// specify the minimum accepted version.
pub const PLATFORM_VERSION: u32 = 1;

/// Maximum size of a message between nodes, including its envelope, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 10_485_760;

/// The bytes of [`MAX_MESSAGE_BYTES`] that are reserved for a message's routing metadata and for
/// the JSON around its payload.
pub const ENVELOPE_OVERHEAD_BYTES: usize = 64 * 1024;

/// The smallest `max_message_size` that network parameters may specify. It leaves half of a message
/// for the payload.
pub const MIN_MESSAGE_BYTES: usize = 2 * ENVELOPE_OVERHEAD_BYTES;

/// Maximum size of an encoded value sent between nodes, such as a signed transaction, a tear-off or
/// a notarisation request with its dependencies, in bytes.
///
/// It is smaller than the message limit because flows send values as JSON, where base64 encoding
/// adds a third.
pub const MAX_VALUE_BYTES: usize = 7 * 1024 * 1024;

/// Maximum size of an encoded [`SignedTransaction`](crate::SignedTransaction) without its attachments,
/// in bytes. It must fit in a single message. This is also the default `max_transaction_size`.
pub const MAX_TRANSACTION_BYTES: usize = MAX_VALUE_BYTES - ENVELOPE_OVERHEAD_BYTES;

/// Maximum size of an encoded [`WireTransaction`](crate::WireTransaction), in bytes. Any
/// transaction within the limit can still be sent with all its signatures, or as a tear-off that
/// reveals every component.
pub const MAX_WIRE_BYTES: usize = MAX_TRANSACTION_BYTES - 1024 * 1024;

/// Maximum number of input states in a transaction.
pub const MAX_INPUTS: usize = 4_096;
/// Maximum number of reference states in a transaction.
pub const MAX_REFERENCES: usize = 4_096;
/// Maximum number of output states in a transaction.
pub const MAX_OUTPUTS: usize = 4_096;
/// Maximum number of commands in a transaction.
pub const MAX_COMMANDS: usize = 256;
/// Maximum number of attachments in a transaction.
pub const MAX_ATTACHMENTS: usize = 64;
/// Maximum number of signers of a command.
pub const MAX_SIGNERS_PER_COMMAND: usize = 256;
/// Maximum number of participants of a state.
pub const MAX_PARTICIPANTS: usize = 256;
/// Maximum number of signatures on a transaction, and of distinct required signers.
pub const MAX_SIGNATURES: usize = 512;
/// Maximum size of an attachment, and of all attachments of a transaction, in bytes. This is also the
/// largest `max_transaction_size` that network parameters may specify, and Corda's default for it.
pub const MAX_ATTACHMENT_BYTES: usize = 500 * 1024 * 1024;
/// Maximum size, in bytes, of the attachments that the contracts of one transaction can read, and of
/// an attachment that a flow reads or stores. Changing it changes which transactions are valid.
pub const MAX_READABLE_ATTACHMENT_BYTES: usize = 7_274_496;
/// Maximum size, in bytes, of the stored transactions that one verification loads, and separately
/// of the stored attachments.
pub const MAX_LOAD_BYTES: u64 = 64 * 1024 * 1024;
/// Maximum length of a contract name, state type or command kind, in bytes.
pub const MAX_TYPE_NAME_BYTES: usize = 128;

/// Maximum number of transactions that one signature over a Merkle root of their IDs can cover.
pub const MAX_BATCH: usize = 1 << MAX_MERKLE_DEPTH;
/// Maximum depth of a Merkle proof. A tree has at most `2^MAX_MERKLE_DEPTH` leaves.
pub const MAX_MERKLE_DEPTH: u8 = 16;
/// Maximum size of an encoded [`TransactionSignature`](crate::TransactionSignature), in bytes. It
/// covers a fresh key (93), the signature (64), the metadata (5) and a single-leaf proof of maximum
/// depth (14, plus 32 per level), rounded up.
pub const MAX_SIGNATURE_BYTES: usize = 192 + 32 * MAX_MERKLE_DEPTH as usize;

/// Maximum length of the error text in a response from another party, in bytes.
pub const MAX_REASON_BYTES: usize = 4_096;

/// Maximum number of states on one page of a vault query.
pub const MAX_PAGE_SIZE: u32 = 1_000;
/// Maximum size of the encoded states on one page of a vault query, or in one vault update, in
/// bytes. A single state may exceed it. The RPC encodings enlarge small states up to fourfold.
pub const MAX_PAGE_BYTES: usize = 2 * 1024 * 1024;
/// The number of states per page for a vault query that does not specify a page size.
pub const DEFAULT_PAGE_SIZE: u32 = 200;
/// Maximum number of conditions and logical operators in the criteria of a vault query.
pub const MAX_CRITERIA: usize = 256;
/// Maximum nesting depth of the criteria of a vault query.
pub const MAX_CRITERIA_DEPTH: usize = 16;
/// Maximum number of values (references, types, notaries or participants) in one vault query
/// criterion.
pub const MAX_CRITERION_VALUES: usize = 1_000;
/// Maximum number of sort keys in a vault query.
pub const MAX_SORT_KEYS: usize = 8;
/// Maximum length of a page cursor, in bytes. JSON escapes and base64 enlarge the value of a sort
/// key at most eightfold.
pub const MAX_CURSOR_BYTES: usize = (MAX_SORT_KEYS + 1) * MAX_COLUMN_VALUE_BYTES * 8;
/// Maximum number of aggregates in a vault query.
pub const MAX_AGGREGATES: usize = 8;
/// Maximum number of fields that an aggregate query groups by.
pub const MAX_GROUP_FIELDS: usize = 4;
/// Maximum number of groups in the result of an aggregate query.
pub const MAX_GROUPS: usize = 1_000;
/// The number of groups on a full page of an aggregate query. It fits into one RPC message even if
/// every value has the maximum length.
pub const GROUPS_PER_PAGE: usize = 100;
/// Maximum length of a value in the result of an aggregate query: characters of text, or bytes.
pub const MAX_AGGREGATE_VALUE_LENGTH: usize = 1_024;

/// Maximum length of an identifier in an application schema, in bytes. It leaves space for
/// `<table>_<index>` within PostgreSQL's limit of 63 bytes.
pub const MAX_IDENTIFIER_BYTES: usize = 41;
/// Maximum number of columns in a table of an application schema.
pub const MAX_COLUMNS: usize = 64;
/// Maximum size of a text or binary column value, in bytes.
pub const MAX_COLUMN_VALUE_BYTES: usize = 64 * 1024;
/// Maximum number of rows of one state in a child table.
pub const MAX_CHILD_ROWS: usize = 1_000;

/// Returns the maximum size of the encoded rows of one state in a child table, or in any table of a
/// package, in bytes. It is proportional to the state's size, because a transaction can have
/// thousands of states.
pub fn max_row_bytes(state_bytes: usize) -> usize {
    const BASE_BYTES: usize = 2 * 1024;
    const BYTES_PER_BYTE: usize = 4;
    const MAX_BYTES: usize = 1024 * 1024;
    MAX_BYTES.min(BASE_BYTES + BYTES_PER_BYTE * state_bytes)
}

/// Maximum number of addresses in a node info.
pub const MAX_ADDRESSES: usize = 16;
/// Maximum number of legal identities in a node info.
pub const MAX_IDENTITIES: usize = 8;
/// Maximum number of notaries in a network. The same limit applies separately to former notaries.
pub const MAX_NOTARIES: usize = 256;
/// Maximum length of the description of a network parameters update, in bytes.
pub const MAX_DESCRIPTION_BYTES: usize = 4_096;
/// Maximum size of an encoded node info or network parameters file, including signatures and
/// certificates, in bytes.
pub const MAX_NETWORK_FILE_BYTES: usize = 2 * 1024 * 1024;
/// Maximum size of an encoded signed network map, in bytes.
pub const MAX_NETWORK_MAP_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of key successions that a network can ever have.
pub const MAX_KEY_SUCCESSIONS: usize = 1_000;
/// Maximum number of node infos in a network map.
pub const MAX_MAP_NODES: usize = 10_000;
/// Maximum number of CRLs in a network map.
pub const MAX_MAP_CRLS: usize = 64;
/// The shortest polling interval that a network map may specify, in milliseconds.
pub const MIN_MAP_POLL_MILLIS: u32 = 100;
/// The longest polling interval that a network map may specify, in milliseconds: one day.
pub const MAX_MAP_POLL_MILLIS: u32 = 86_400_000;
/// Maximum length of a host name, in bytes.
pub const MAX_HOST_BYTES: usize = 253;

/// Maximum number of components in a transaction. `MAX_SIGNATURES` counts the signing keys.
/// The `+ 5` counts the notary, the time window,
/// the network parameters hash, the submitter and the number of key successions.
pub(crate) const MAX_COMPONENTS: usize = MAX_INPUTS
    + MAX_REFERENCES
    + MAX_OUTPUTS
    + 2 * MAX_COMMANDS
    + MAX_ATTACHMENTS
    + MAX_SIGNATURES
    + 5;

// A value fits in a message as base64 inside JSON inside an envelope.
const _: () =
    assert!(MAX_VALUE_BYTES.div_ceil(3) * 4 + ENVELOPE_OVERHEAD_BYTES <= MAX_MESSAGE_BYTES);
const _: () = assert!(MAX_READABLE_ATTACHMENT_BYTES as u64 <= MAX_LOAD_BYTES);
// The largest transaction still fits its limit with the maximum number of signatures.
const _: () =
    assert!(MAX_WIRE_BYTES + MAX_SIGNATURES * MAX_SIGNATURE_BYTES + 64 <= MAX_TRANSACTION_BYTES);
// A tear-off that reveals every component fits its limit. Each component adds a nonce, a position
// and two lengths.
const _: () = assert!(
    MAX_WIRE_BYTES + MAX_COMPONENTS * 48 + 4096 <= MAX_VALUE_BYTES - ENVELOPE_OVERHEAD_BYTES
);
// Every component group fits in a Merkle tree of the maximum depth.
const _: () = assert!(MAX_INPUTS <= 1 << MAX_MERKLE_DEPTH);
const _: () = assert!(MAX_REFERENCES <= 1 << MAX_MERKLE_DEPTH);
const _: () = assert!(MAX_OUTPUTS <= 1 << MAX_MERKLE_DEPTH);
// A transaction can hold the signatures of the largest command and the notary's signature.
const _: () = assert!(MAX_SIGNERS_PER_COMMAND < MAX_SIGNATURES);
const _: () = assert!(DEFAULT_PAGE_SIZE <= MAX_PAGE_SIZE);
// All states of one page can be queried again by reference.
const _: () = assert!(MAX_PAGE_SIZE as usize <= MAX_CRITERION_VALUES);
// The largest node info and the largest network parameters fit the file size limit.
#[cfg(not(target_family = "wasm"))]
const _: () = assert!(
    MAX_IDENTITIES * MAX_PATH_CERTIFICATES * (MAX_CERTIFICATE_BYTES + 4)
        + MAX_ADDRESSES * (MAX_HOST_BYTES + 6)
        + MAX_IDENTITIES * SIGNATURE_BYTES
        + ENVELOPE_OVERHEAD_BYTES
        <= MAX_NETWORK_FILE_BYTES
);
#[cfg(not(target_family = "wasm"))]
const _: () = assert!(
    2 * MAX_NOTARIES * (MAX_NAME_BYTES + 96)
        + MAX_DESCRIPTION_BYTES
        + MAX_PATH_CERTIFICATES * (MAX_CERTIFICATE_BYTES + 4)
        + ENVELOPE_OVERHEAD_BYTES
        <= MAX_NETWORK_FILE_BYTES
);
