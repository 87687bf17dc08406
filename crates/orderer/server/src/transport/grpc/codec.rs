//! The server's codec for `AtomicBroadcast`, which preserves the exact bytes of each message.

use std::marker::PhantomData;

use bytes::Buf as _;
use quorate_fabric::envelope::RawEnvelope;
use quorate_orderer_admin::grpc::{WireResponse, decode_error_status};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// The server-side codec, which decodes envelopes and encodes responses.
pub(super) struct ServerCodec<R>(PhantomData<fn() -> R>);

impl<R> Default for ServerCodec<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<R: WireResponse> Codec for ServerCodec<R> {
    type Encode = R;
    type Decode = RawEnvelope;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<R: WireResponse> Encoder for ServerCodec<R> {
    type Item = R;
    type Error = tonic::Status;

    fn encode(&mut self, item: R, target: &mut EncodeBuf<'_>) -> Result<(), tonic::Status> {
        item.write(target);
        Ok(())
    }
}

/// The initial size of a call's receive buffer, in bytes. It is small because clients may keep
/// thousands of idle calls open.
const INITIAL_BUFFER_BYTES: usize = 1024;
/// The number of encoded bytes that are buffered before they are passed to the transport. This is
/// tonic's default.
const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;

impl<R> Decoder for ServerCodec<R> {
    type Item = RawEnvelope;
    type Error = tonic::Status;

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<RawEnvelope>, tonic::Status> {
        RawEnvelope::decode(source.copy_to_bytes(source.remaining()))
            .map(Some)
            .map_err(|error| decode_error_status(&error))
    }
}
