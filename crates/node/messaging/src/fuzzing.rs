//! Exposes this crate's private decoders to the fuzz targets in `fuzz/`.

use borsh::{BorshDeserialize, BorshSerialize};
use fe2o3_amqp::types::messaging::{Data, Message};
use futures::executor::block_on;

use crate::amqp::frame_guard::{FrameGuard, Side};
use crate::tunnel::frame::{
    ControlFrame, Greeting, OpenRequest, OpenResponse, read_frame, write_frame,
};

/// Returns the AMQP frame validator of a new connection, for fuzzing. The closure returns the
/// length of the complete frames at the start of its argument, or `None` if one is invalid.
pub fn guard(sender: bool, max_message: u64) -> impl FnMut(&mut [u8]) -> Option<usize> {
    let side = if sender { Side::Sender } else { Side::Receiver };
    let mut guard = FrameGuard::new(side, max_message, Default::default());
    move |bytes| guard.check(bytes).ok()
}

/// Returns whether a decoded AMQP message is a valid Quorate message.
pub fn unpack(message: Message<Data>) -> bool {
    crate::amqp::message::unpack(message).is_ok()
}

/// Decodes `bytes` as each type of firewall tunnel frame, and checks that each result round-trips.
pub fn tunnel_frame(bytes: &[u8]) {
    let _ = block_on(Greeting::read(&mut &bytes[..]));
    round_trip::<OpenRequest>(bytes);
    round_trip::<OpenResponse>(bytes);
    round_trip::<ControlFrame>(bytes);
}

fn round_trip<T: BorshDeserialize + BorshSerialize>(bytes: &[u8]) {
    let reencode = |mut bytes: &[u8]| {
        let frame: T = block_on(read_frame(&mut bytes)).ok()?;
        let mut encoded = Vec::new();
        block_on(write_frame(&mut encoded, &frame)).ok()?;
        Some(encoded)
    };
    if let Some(encoded) = reencode(bytes) {
        assert_eq!(reencode(&encoded), Some(encoded));
    }
}
