//! The messages of `AtomicBroadcast`, and a client codec that preserves their exact bytes.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, key_len, skip_field,
};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use quorate_fabric::proto::orderer::BroadcastResponse;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

const STATUS_FIELD: u32 = 1;
const BLOCK_FIELD: u32 = 2;

/// A response of the Deliver service: a block, or the status that concludes a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliverResponse {
    /// The status that ends the response to a Deliver request. An unrecognised or missing status
    /// code decodes as [`Status::Unknown`].
    Status(Status),
    /// An encoded `common.Block` message.
    Block(Bytes),
}

/// The wire encoding of a Broadcast or Deliver response.
pub trait WireResponse: Sized + Send + 'static {
    /// Returns the number of bytes that [`WireResponse::write`] writes.
    fn wire_len(&self) -> usize;
    /// Returns `true` if the orderer sends no further responses to the same request after this one.
    fn is_last(&self) -> bool;
    /// Writes the protobuf encoding of this Broadcast or Deliver response to `target`.
    fn write(self, target: &mut impl BufMut);
    /// Decodes a response without copying the block that it may contain.
    fn read(message: Bytes) -> Result<Self, prost::DecodeError>;
}

impl WireResponse for BroadcastResponse {
    fn wire_len(&self) -> usize {
        self.encoded_len()
    }

    fn is_last(&self) -> bool {
        true
    }

    fn write(self, target: &mut impl BufMut) {
        self.encode_raw(target);
    }

    fn read(message: Bytes) -> Result<Self, prost::DecodeError> {
        Self::decode(message)
    }
}

impl WireResponse for DeliverResponse {
    fn wire_len(&self) -> usize {
        match self {
            Self::Status(status) => {
                let number = u64::from(i32::from(*status).cast_unsigned());
                key_len(STATUS_FIELD) + encoded_len_varint(number)
            }
            Self::Block(block) => {
                key_len(BLOCK_FIELD) + encoded_len_varint(block.len() as u64) + block.len()
            }
        }
    }

    fn is_last(&self) -> bool {
        matches!(self, Self::Status(_))
    }

    fn write(self, target: &mut impl BufMut) {
        match self {
            Self::Status(status) => {
                encode_key(STATUS_FIELD, WireType::Varint, target);
                encode_varint(u64::from(i32::from(status).cast_unsigned()), target);
            }
            Self::Block(block) => {
                encode_key(BLOCK_FIELD, WireType::LengthDelimited, target);
                encode_varint(block.len() as u64, target);
                target.put(block);
            }
        }
    }

    fn read(mut message: Bytes) -> Result<Self, prost::DecodeError> {
        let mut response = Self::Status(Status::Unknown);
        while message.has_remaining() {
            let (field, wire_type) = decode_key(&mut message)?;
            match (field, wire_type) {
                (STATUS_FIELD, WireType::Varint) => {
                    // Protobuf sign-extends negative enum values to 64 bits.
                    let number = decode_varint(&mut message)? as i32;
                    response = Self::Status(Status::try_from(number).unwrap_or(Status::Unknown));
                }
                (BLOCK_FIELD, WireType::LengthDelimited) => {
                    let length = decode_varint(&mut message)?;
                    match usize::try_from(length) {
                        Ok(length) if length <= message.remaining() => {
                            response = Self::Block(message.split_to(length));
                        }
                        // Skip a field in an empty buffer to obtain prost's own error for a
                        // truncated field.
                        _ => skip_field(
                            WireType::SixtyFourBit,
                            field,
                            &mut Bytes::new(),
                            DecodeContext::default(),
                        )?,
                    }
                }
                _ => skip_field(wire_type, field, &mut message, DecodeContext::default())?,
            }
        }
        Ok(response)
    }
}

/// The gRPC codec of an orderer client: encodes envelopes and decodes the orderer's responses.
pub(super) struct ClientCodec<R>(PhantomData<fn() -> R>);

impl<R> Default for ClientCodec<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<R: WireResponse> Codec for ClientCodec<R> {
    type Encode = RawEnvelope;
    type Decode = R;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<R> Encoder for ClientCodec<R> {
    type Item = RawEnvelope;
    type Error = tonic::Status;

    fn encode(
        &mut self,
        item: RawEnvelope,
        target: &mut EncodeBuf<'_>,
    ) -> Result<(), tonic::Status> {
        target.put(item.encoded().clone());
        Ok(())
    }
}

impl<R: WireResponse> Decoder for ClientCodec<R> {
    type Item = R;
    type Error = tonic::Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<R>, tonic::Status> {
        R::read(source.copy_to_bytes(source.remaining()))
            .map(Some)
            .map_err(|error| decode_error_status(&error))
    }
}

/// Returns the status and message that Go's gRPC library uses for a message that cannot be decoded.
pub fn decode_error_status(error: &dyn std::fmt::Display) -> tonic::Status {
    tonic::Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
}
