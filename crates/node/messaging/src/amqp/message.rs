//! The format of the AMQP message that carries an envelope, which is one node-to-node message.
//!
//! | section | field | content |
//! |---|---|---|
//! | properties | `message-id` | `<stream>-<epoch>-<sequence>`, by which brokers can deduplicate |
//! | properties | `to` | the recipient's address, see [`address_of`] |
//! | application properties | `version` | uint, [`VERSION`] |
//! | | `sender`, `recipient` | string, legal names |
//! | | `stream` | ubyte, below 64 |
//! | | `epoch` | string, 32 lower-case hexadecimal digits |
//! | | `sequence` | ulong |
//! | | `witness` | binary, optional: the sender's [witness](crate::OutboundQueue::witness) |
//! | body | | one data section: the encoded envelope |
//!
//! Other properties are ignored, so that a broker or a later version can add its own.
//!
//! A receiver returns the [witnesses](crate::Stored::witnesses) that it has stored in the link
//! property `witness`.

use fe2o3_amqp::Sendable;
use fe2o3_amqp::types::definitions::Fields;
use fe2o3_amqp::types::messaging::{ApplicationProperties, Data, Header, Message, Properties};
use fe2o3_amqp::types::primitives::{Binary, SimpleValue, Symbol, Value};
use quorate_identity::X500Name;

use crate::queues::{
    Epoch, MAX_RETURNED_WITNESS_BYTES, MAX_WITNESS_BYTES, MessageId, Outgoing, StreamNumber,
};

/// The version of the AMQP message format.
pub(crate) const VERSION: u32 = 1;

const PROPERTY_VERSION: &str = "version";
const PROPERTY_SENDER: &str = "sender";
const PROPERTY_RECIPIENT: &str = "recipient";
const PROPERTY_STREAM: &str = "stream";
const PROPERTY_EPOCH: &str = "epoch";
const PROPERTY_SEQUENCE: &str = "sequence";
const PROPERTY_WITNESS: &str = "witness";

/// Returns the AMQP address of a party's inbox. An intermediate broker would use the same name for
/// its queue.
pub(crate) fn address_of(name: &X500Name) -> String {
    format!("internal.peers.{}", name.sni_hash())
}

/// Wraps an encoded node-to-node message (an envelope) in an AMQP message.
pub(crate) fn pack(sender: &X500Name, recipient: &X500Name, outgoing: &Outgoing) -> Sendable<Data> {
    let MessageId { stream, epoch, sequence } = outgoing.id;
    let epoch = hex::encode(epoch);
    let properties = Properties::builder()
        .message_id(format!("{}-{epoch}-{sequence}", stream.get()))
        .to(address_of(recipient))
        .build();
    let application = ApplicationProperties::builder()
        .insert(PROPERTY_VERSION, VERSION)
        .insert(PROPERTY_SENDER, sender.to_string())
        .insert(PROPERTY_RECIPIENT, recipient.to_string())
        .insert(PROPERTY_STREAM, stream.get())
        .insert(PROPERTY_EPOCH, epoch)
        .insert(PROPERTY_SEQUENCE, sequence)
        .build();
    let message = Message::builder()
        .header(Header { durable: true, ..Header::default() })
        .properties(properties)
        .application_properties(application)
        .data(Binary::from(outgoing.body.to_vec()))
        .build();
    Sendable::from(message)
}

/// Adds the sender's witness to a packed message.
pub(crate) fn add_witness(packed: &mut Sendable<Data>, witness: &[u8]) {
    let properties = packed.message.application_properties.get_or_insert_default();
    let witness = SimpleValue::Binary(Binary::from(witness.to_vec()));
    properties.insert(PROPERTY_WITNESS.to_owned(), witness);
}

/// Returns the link properties with which a receiver returns a sender's witnesses.
pub(crate) fn witness_properties(witness: Vec<u8>) -> Fields {
    let mut properties = Fields::new();
    let witness = Value::Binary(Binary::from(witness));
    properties.insert(Symbol::from(PROPERTY_WITNESS), witness);
    properties
}

/// Returns the witnesses in a receiver's link properties, unless they are missing or too large.
pub(crate) fn returned_witness(properties: Option<&Fields>) -> Option<Vec<u8>> {
    match properties?.get(&Symbol::from(PROPERTY_WITNESS))? {
        Value::Binary(witness) if witness.len() <= MAX_RETURNED_WITNESS_BYTES => {
            Some(witness.to_vec())
        }
        _ => None,
    }
}

/// A decoded message that has not yet been validated against the connection on which it arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReceivedMessage {
    pub(crate) sender: X500Name,
    pub(crate) recipient: X500Name,
    pub(crate) id: MessageId,
    pub(crate) body: Vec<u8>,
    pub(crate) witness: Option<Vec<u8>>,
}

/// The error for an AMQP message that does not have Quorate's message format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MalformedMessageError {
    #[error("the message has no `{0}` property of the expected type")]
    Missing(&'static str),
    #[error(
        "the message has format version {0}, but this node supports version {VERSION}; \
         upgrade this node"
    )]
    Version(u32),
    #[error("the message's `{0}` property is not a legal name")]
    Name(&'static str),
    #[error("the message's `epoch` property is not 32 hexadecimal digits")]
    Epoch,
    #[error("the message's `stream` property is not below 64")]
    Stream,
}

/// Extracts the node-to-node message (the envelope) and its metadata from an AMQP message.
pub(crate) fn unpack(message: Message<Data>) -> Result<ReceivedMessage, MalformedMessageError> {
    let properties = message.application_properties.unwrap_or_default();
    let text = |name: &'static str| match properties.get(name) {
        Some(SimpleValue::String(text)) => Ok(text.as_str()),
        _ => Err(MalformedMessageError::Missing(name)),
    };
    match properties.get(PROPERTY_VERSION) {
        Some(SimpleValue::Uint(VERSION)) => {}
        Some(SimpleValue::Uint(version)) => return Err(MalformedMessageError::Version(*version)),
        _ => return Err(MalformedMessageError::Missing(PROPERTY_VERSION)),
    }
    let name = |property: &'static str| {
        text(property)?.parse().map_err(|_| MalformedMessageError::Name(property))
    };
    let stream = match properties.get(PROPERTY_STREAM) {
        Some(SimpleValue::Ubyte(number)) => StreamNumber::new(*number),
        _ => return Err(MalformedMessageError::Missing(PROPERTY_STREAM)),
    };
    let stream = stream.ok_or(MalformedMessageError::Stream)?;
    let mut epoch = Epoch::default();
    hex::decode_to_slice(text(PROPERTY_EPOCH)?, &mut epoch)
        .map_err(|_| MalformedMessageError::Epoch)?;
    let sequence = match properties.get(PROPERTY_SEQUENCE) {
        Some(SimpleValue::Ulong(sequence)) => *sequence,
        _ => return Err(MalformedMessageError::Missing(PROPERTY_SEQUENCE)),
    };
    let witness = match properties.get(PROPERTY_WITNESS) {
        Some(SimpleValue::Binary(bytes)) if bytes.len() <= MAX_WITNESS_BYTES => {
            Some(bytes.to_vec())
        }
        _ => None,
    };
    Ok(ReceivedMessage {
        sender: name(PROPERTY_SENDER)?,
        recipient: name(PROPERTY_RECIPIENT)?,
        id: MessageId { stream, epoch, sequence },
        body: message.body.0.into_vec(),
        witness,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> (X500Name, X500Name) {
        ("O=PartyA, L=Osaka, C=JP".parse().unwrap(), "O=PartyB, L=Tokyo, C=JP".parse().unwrap())
    }

    #[test]
    fn pack_and_unpack_round_trip() {
        let (sender, recipient) = names();
        let stream = StreamNumber::new(63).unwrap();
        let id = MessageId { stream, epoch: [0xAB; 16], sequence: u64::MAX };
        let sendable = pack(&sender, &recipient, &Outgoing { id, body: vec![1, 2, 3].into() });
        let received = unpack(sendable.message).unwrap();
        let expected =
            ReceivedMessage { sender, recipient, id, body: vec![1, 2, 3], witness: None };
        assert_eq!(received, expected);
    }

    #[test]
    fn oversized_witness_is_ignored() {
        let (sender, recipient) = names();
        let outgoing = Outgoing { id: MessageId::default(), body: vec![].into() };
        for size in [MAX_WITNESS_BYTES, MAX_WITNESS_BYTES + 1] {
            let witness = vec![7; size];
            let expected = (size <= MAX_WITNESS_BYTES).then(|| witness.clone());
            let mut packed = pack(&sender, &recipient, &outgoing);
            add_witness(&mut packed, &witness);
            assert_eq!(unpack(packed.message).unwrap().witness, expected);
        }
        for size in [MAX_RETURNED_WITNESS_BYTES, MAX_RETURNED_WITNESS_BYTES + 1] {
            let expected = (size <= MAX_RETURNED_WITNESS_BYTES).then(|| vec![7; size]);
            let properties = witness_properties(vec![7; size]);
            assert_eq!(returned_witness(Some(&properties)), expected);
        }
    }

    #[test]
    fn errors_name_the_invalid_property() {
        let (sender, recipient) = names();
        let outgoing = Outgoing { id: MessageId::default(), body: vec![].into() };
        for property in [
            PROPERTY_VERSION,
            PROPERTY_SENDER,
            PROPERTY_RECIPIENT,
            PROPERTY_STREAM,
            PROPERTY_EPOCH,
            PROPERTY_SEQUENCE,
        ] {
            for value in [
                None,
                Some(SimpleValue::Bool(true)),
                Some(SimpleValue::Ubyte(64)),
                Some(SimpleValue::String("O=x".into())),
            ] {
                let mut message = pack(&sender, &recipient, &outgoing).message;
                let properties = message.application_properties.as_mut().unwrap();
                match value {
                    None => drop(properties.swap_remove(property)),
                    Some(value) => drop(properties.insert(property.to_owned(), value)),
                }
                let error = unpack(message).unwrap_err().to_string();
                assert!(error.contains(property), "{property}: {error}");
            }
        }
        let mut message = pack(&sender, &recipient, &outgoing).message;
        let properties = message.application_properties.as_mut().unwrap();
        properties.insert("version".into(), SimpleValue::Uint(2));
        assert_eq!(unpack(message), Err(MalformedMessageError::Version(2)));
    }
}
