//! Validates AMQP frames before they reach the AMQP library.
//!
//! The library decodes values recursively, iterates over any delivery id range in a disposition,
//! and buffers whatever it cannot process yet. A malicious peer, even one with a valid certificate,
//! could use this to overflow the stack, occupy a CPU for minutes or exhaust memory. The guard
//! therefore parses every frame with strict limits first, and rejects anything beyond what
//! messaging needs: one session, one link and one kind of message.
//!
//! The guard also counts the bytes that the library has buffered, because the library limits only
//! the number of frames. This module performs no I/O.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use quorate_runtime::tasks::lock;

/// Maximum AMQP frame size in bytes, in both directions. It is small enough for heartbeats and
/// dispositions to interleave with a large message, and large enough for the framing overhead to be
/// negligible.
pub(crate) const MAX_FRAME_BYTES: usize = 64 * 1024;
/// Maximum nesting depth of AMQP values in a frame. Messaging itself needs five levels.
const MAX_DEPTH: usize = 16;
/// Maximum number of deliveries that one AMQP disposition (acknowledgement) may cover, which equals
/// the number that can be unacknowledged. The AMQP library searches for each delivery in the range.
const MAX_DISPOSITION_RANGE: u32 = CREDIT;
/// Maximum size in bytes of an AMQP transfer performative, excluding the payload. It holds only
/// numbers, flags and a delivery tag of at most 32 bytes.
const MAX_TRANSFER_FIELDS_BYTES: usize = 256;
/// Minimum average size in bytes of the frames of a multi-frame AMQP message. The AMQP library
/// keeps each part together with its read buffer, so tiny parts would use many times their size in
/// memory.
const MIN_AVERAGE_PART_BYTES: u64 = 2048;
/// Number of frames of an AMQP message that are exempt from the minimum average frame size.
const MAX_SMALL_PARTS: u64 = 64;
/// Maximum size of a SASL frame in bytes, as set by the AMQP standard.
const MAX_SASL_FRAME_BYTES: usize = 512;
/// The shortest AMQP idle timeout in milliseconds that a peer may announce. It limits the heartbeat
/// rate that a peer can demand.
const MIN_IDLE_MILLIS: u32 = 200;
/// The longest interval in milliseconds between the heartbeats of a receiver.
const RECEIVER_HEARTBEAT_MILLIS: u32 = 500;
/// The AMQP link credit that a receiver grants: the number of messages that a peer may send before
/// this node has consumed them.
pub(crate) const CREDIT: u32 = 1024;
/// Maximum total size in bytes of complete, unconsumed messages buffered on one connection. Above
/// it, the socket is not read (backpressure).
const READ_AHEAD_BYTES: u64 = 32 * 1024 * 1024;

const FRAME_HEADER_BYTES: usize = 8;
const FRAME_TYPE_AMQP: u8 = 0;
const FRAME_TYPE_SASL: u8 = 1;
const PROTOCOL_HEADER: &[u8; 4] = b"AMQP";

const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;
const DETACH: u8 = 0x16;
const END: u8 = 0x17;
const CLOSE: u8 = 0x18;

/// Returns whether `bytes` are exactly one close frame, as the AMQP library encodes it.
pub(crate) fn is_close_frame(bytes: &[u8]) -> bool {
    let Some((size, rest)) = bytes.split_first_chunk() else { return false };
    u32::from_be_bytes(*size) as usize == bytes.len()
        && rest.starts_with(&[2, FRAME_TYPE_AMQP, 0, 0, 0x00, 0x53, CLOSE])
}

/// An AMQP protocol violation by the peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("protocol violation by the peer: {0}")]
pub(crate) struct ProtocolError(&'static str);

impl From<ProtocolError> for io::Error {
    fn from(violation: ProtocolError) -> Self {
        Self::new(io::ErrorKind::InvalidData, violation)
    }
}

type GuardResult<T> = Result<T, ProtocolError>;

/// Whether the local node sends or receives messages on an AMQP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// This node opened the connection and sends messages.
    Sender,
    /// This node accepted the connection and receives messages.
    Receiver,
}

/// Tracks the sizes of the unconsumed messages that the AMQP library has buffered, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    buffered: Mutex<BufferedMessages>,
}

#[derive(Debug, Default)]
struct BufferedMessages {
    sizes: VecDeque<u64>,
    bytes: u64,
}

impl ReadAhead {
    /// Records that the oldest message buffered by the AMQP library has been consumed.
    pub(crate) fn take(&self) {
        let mut buffered = lock(&self.buffered);
        if let Some(size) = buffered.sizes.pop_front() {
            buffered.bytes -= size;
        }
    }

    /// Returns whether socket reads must pause until buffered messages are consumed. A partly
    /// received message does not count, because it could otherwise never be completed.
    pub(crate) fn is_full(&self) -> bool {
        lock(&self.buffered).bytes > READ_AHEAD_BYTES
    }

    fn add(&self, size: u64) -> GuardResult<()> {
        let mut buffered = lock(&self.buffered);
        if buffered.sizes.len() >= CREDIT as usize {
            return Err(ProtocolError("more messages than the link credit allows"));
        }
        buffered.sizes.push_back(size);
        buffered.bytes += size;
        Ok(())
    }
}

/// Validates the inbound byte stream of one AMQP connection, frame by frame.
#[derive(Debug)]
pub(crate) struct FrameGuard {
    side: Side,
    /// Maximum size in bytes of an encoded message, as announced when the AMQP link was attached.
    max_message: u64,
    /// The sizes of the messages that the AMQP library has buffered.
    read_ahead: Arc<ReadAhead>,
    protocol_headers: u8,
    opened: bool,
    closed: bool,
    has_session: bool,
    /// The AMQP handle (a number) that the peer assigned to the connection's only link.
    link: Option<u32>,
    detached: bool,
    /// The progress of the message whose frames are currently arriving.
    delivery: Option<Delivery>,
}

#[derive(Debug, Clone, Copy)]
struct Delivery {
    received_bytes: u64,
    parts: u64,
    body_remaining: u64,
}

impl FrameGuard {
    pub(crate) fn new(side: Side, max_message: u64, read_ahead: Arc<ReadAhead>) -> Self {
        Self {
            side,
            max_message,
            read_ahead,
            protocol_headers: 0,
            opened: false,
            closed: false,
            has_session: false,
            link: None,
            detached: false,
            delivery: None,
        }
    }

    /// Validates the complete AMQP frames at the start of `bytes` and returns their total length.
    /// The remaining bytes are an incomplete frame, which the caller must pass again together with
    /// more data.
    ///
    /// This may modify the idle timeout in an open frame. See [`FrameGuard::check_open`].
    pub(crate) fn check(&mut self, bytes: &mut [u8]) -> GuardResult<usize> {
        let mut offset = 0;
        loop {
            let rest = &mut bytes[offset..];
            if rest.len() < FRAME_HEADER_BYTES {
                return Ok(offset);
            }
            if rest.starts_with(PROTOCOL_HEADER) {
                // A protocol header occurs at most twice, for SASL and for AMQP. It cannot be
                // confused with a frame, because "AMQP" would be far too large as a frame size.
                self.protocol_headers += 1;
                if self.protocol_headers > 2 || self.opened {
                    return Err(ProtocolError("an unexpected protocol header"));
                }
                offset += FRAME_HEADER_BYTES;
                continue;
            }
            let size = u32::from_be_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
            if !(FRAME_HEADER_BYTES..=MAX_FRAME_BYTES).contains(&size) {
                return Err(ProtocolError("a frame with an invalid size"));
            }
            if self.protocol_headers == 0 {
                return Err(ProtocolError("a frame before the protocol header"));
            }
            if rest[4] != 2 {
                return Err(ProtocolError("a frame with an extended header"));
            }
            if rest.len() < size {
                return Ok(offset);
            }
            let kind = rest[5];
            let body = &mut rest[FRAME_HEADER_BYTES..size];
            match kind {
                FRAME_TYPE_AMQP => self.check_amqp(body)?,
                FRAME_TYPE_SASL => self.check_sasl(body)?,
                _ => return Err(ProtocolError("a frame of unknown type")),
            }
            offset += size;
        }
    }

    /// Returns whether the peer has sent its close frame.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }

    fn check_sasl(&self, body: &[u8]) -> GuardResult<()> {
        if self.opened || body.len() > MAX_SASL_FRAME_BYTES {
            return Err(ProtocolError("an unexpected or oversized SASL frame"));
        }
        let (_, fields) = Performative::read(body)?;
        if fields.end != body.len() {
            return Err(ProtocolError("trailing bytes after a performative"));
        }
        Ok(())
    }

    fn check_amqp(&mut self, body: &mut [u8]) -> GuardResult<()> {
        if body.is_empty() {
            return Ok(()); // An empty frame is a heartbeat.
        }
        let (code, fields) = Performative::read(body)?;
        if code != OPEN && !self.opened && code != CLOSE {
            return Err(ProtocolError("a frame before the open frame"));
        }
        if code != TRANSFER && fields.end != body.len() {
            return Err(ProtocolError("trailing bytes after a performative"));
        }
        self.closed |= code == CLOSE;
        match code {
            OPEN => self.check_open(body, &fields),
            BEGIN if self.has_session => Err(ProtocolError("a second session")),
            BEGIN => {
                self.has_session = true;
                Ok(())
            }
            ATTACH if self.link.is_some() => Err(ProtocolError("a second link")),
            ATTACH => {
                let handle = fields.uint(body, 1)?;
                self.link = Some(handle.ok_or(ProtocolError("a link without a handle"))?);
                Ok(())
            }
            // The AMQP library would buffer flow frames for an unknown link until that link is
            // attached.
            FLOW => match fields.uint(body, 4)? {
                Some(handle) if self.link != Some(handle) || self.detached => {
                    Err(ProtocolError("a flow for an unknown link"))
                }
                _ => Ok(()),
            },
            TRANSFER => self.check_transfer(body, &fields),
            DISPOSITION => {
                let first = fields
                    .uint(body, 1)?
                    .ok_or(ProtocolError("a disposition without a delivery id"))?;
                let last = fields.uint(body, 2)?.unwrap_or(first);
                // The AMQP library iterates from `first` to `last` without wrapping.
                if last < first || last - first > MAX_DISPOSITION_RANGE {
                    return Err(ProtocolError("a disposition for too many messages"));
                }
                Ok(())
            }
            DETACH => {
                self.detached = true;
                Ok(())
            }
            END | CLOSE => Ok(()),
            _ => Err(ProtocolError("an unknown performative")),
        }
    }

    /// Validates an AMQP `open` frame, and shortens its idle timeout.
    ///
    /// The AMQP library's client sends heartbeats at exactly the announced idle timeout, while a
    /// server built on the same library closes the connection after exactly that time, so any delay
    /// would be fatal. The standard recommends announcing half the actual timeout. The library's
    /// server does not, so the guard halves the value that the local client receives.
    ///
    /// A receiver sends heartbeats more often than requested, so that the sender soon notices when
    /// they stop. The sender cannot request that, because the library would then close the
    /// connection after a short stall.
    fn check_open(&mut self, body: &mut [u8], fields: &Performative) -> GuardResult<()> {
        if std::mem::replace(&mut self.opened, true) {
            return Err(ProtocolError("a second open frame"));
        }
        match fields.uint(body, 4)? {
            None | Some(0) => Ok(()),
            Some(millis) if millis < MIN_IDLE_MILLIS => {
                Err(ProtocolError("an idle timeout that is too short"))
            }
            Some(millis) => {
                let interval = match self.side {
                    Side::Sender => millis / 2,
                    Side::Receiver => millis.min(RECEIVER_HEARTBEAT_MILLIS),
                };
                let (start, end) = fields.range(4).expect("the field was read above");
                let digits = end - start - 1;
                body[start + 1..end].copy_from_slice(&interval.to_be_bytes()[4 - digits..]);
                Ok(())
            }
        }
    }

    fn check_transfer(&mut self, body: &[u8], fields: &Performative) -> GuardResult<()> {
        if self.side == Side::Sender {
            return Err(ProtocolError("a message against the direction of the link"));
        }
        if fields.uint(body, 0)? != self.link || self.link.is_none() {
            return Err(ProtocolError("a message for an unknown link"));
        }
        if fields.end > MAX_TRANSFER_FIELDS_BYTES {
            return Err(ProtocolError("an oversized transfer performative"));
        }
        // The AMQP library frees the parts of an aborted message only when it processes them, and
        // they are not counted until then.
        if fields.boolean(body, 9)? {
            return Err(ProtocolError("an aborted message"));
        }
        if fields.boolean(body, 4)? {
            return Err(ProtocolError("a pre-settled message"));
        }
        if fields.boolean(body, 8)? || fields.is_set(body, 7) {
            return Err(ProtocolError("a message resumed from another connection"));
        }
        let payload = &body[fields.end..];
        let mut delivery = match self.delivery.take() {
            Some(mut partial) => {
                let remaining = partial.body_remaining.checked_sub(payload.len() as u64);
                partial.body_remaining =
                    remaining.ok_or(ProtocolError("a message longer than its declared body"))?;
                partial
            }
            None => {
                Delivery { received_bytes: 0, parts: 0, body_remaining: check_sections(payload)? }
            }
        };
        delivery.received_bytes += payload.len() as u64;
        delivery.parts += 1;
        if delivery.received_bytes + delivery.body_remaining > self.max_message {
            return Err(ProtocolError("a message larger than the link permits"));
        }
        if fields.boolean(body, 5)? {
            if delivery.parts > MAX_SMALL_PARTS + delivery.received_bytes / MIN_AVERAGE_PART_BYTES {
                return Err(ProtocolError("a message split into too many frames"));
            }
            self.delivery = Some(delivery);
            return Ok(());
        }
        if delivery.body_remaining > 0 {
            return Err(ProtocolError("a message shorter than its declared body"));
        }
        self.read_ahead.add(delivery.received_bytes)
    }
}

/// Validates the sections in the first frame of an AMQP message, and returns the number of body
/// bytes that follow `payload`. The body must be a single data section at the end, and all earlier
/// sections must be in the first frame.
fn check_sections(payload: &[u8]) -> GuardResult<u64> {
    let mut offset = 0;
    loop {
        let (code, start) = descriptor(payload, offset)?;
        match code {
            0x70..=0x74 => offset = skip_value(payload, start, 0)?,
            0x75 => {
                let (length, start) = match payload.get(start) {
                    Some(0xa0) => (u64::from(read_u8(payload, start + 1)?), start + 2),
                    Some(0xb0) => (u64::from(read_u32(payload, start + 1)?), start + 5),
                    _ => return Err(ProtocolError("a message body that is not binary data")),
                };
                let available = (payload.len() - start) as u64;
                return length
                    .checked_sub(available)
                    .ok_or(ProtocolError("trailing bytes after a message body"));
            }
            _ => return Err(ProtocolError("a message body that is not binary data")),
        }
    }
}

/// The byte ranges of the fields of an AMQP performative, and the offset at which the performative
/// ends.
pub(crate) struct Performative {
    fields: [(usize, usize); MAX_FIELDS],
    count: usize,
    end: usize,
}

/// Maximum number of fields in an AMQP performative. The longest standard one, attach, has 14.
const MAX_FIELDS: usize = 16;

impl Performative {
    /// Parses the AMQP performative at the start of a frame body, and returns its descriptor code
    /// and fields.
    pub(crate) fn read(body: &[u8]) -> GuardResult<(u8, Self)> {
        let (code, start) = descriptor(body, 0)?;
        let (count, mut offset, end) = match body.get(start) {
            Some(0x45) => (0, start + 1, start + 1),
            Some(0xc0) => {
                let size = usize::from(read_u8(body, start + 1)?);
                let count = u32::from(read_u8(body, start + 2)?);
                (count, start + 3, start + 2 + size)
            }
            Some(0xd0) => {
                let size = read_u32(body, start + 1)? as usize;
                (read_u32(body, start + 5)?, start + 9, start + 5 + size)
            }
            _ => return Err(ProtocolError("a performative that is not a list")),
        };
        let count = count as usize;
        if end > body.len() || offset > end || count > MAX_FIELDS {
            return Err(ProtocolError("a performative that is longer than its frame"));
        }
        let mut fields = [(0, 0); MAX_FIELDS];
        for field in fields.iter_mut().take(count) {
            let next = skip_value(&body[..end], offset, 0)?;
            *field = (offset, next);
            offset = next;
        }
        if offset != end {
            return Err(ProtocolError("a list that is longer than its fields"));
        }
        Ok((code, Self { fields, count, end }))
    }

    fn range(&self, index: usize) -> Option<(usize, usize)> {
        self.fields[..self.count].get(index).copied()
    }

    fn is_set(&self, body: &[u8], index: usize) -> bool {
        self.range(index).is_some_and(|(start, _)| body[start] != 0x40)
    }

    fn uint(&self, body: &[u8], index: usize) -> GuardResult<Option<u32>> {
        let Some((start, _)) = self.range(index) else {
            return Ok(None);
        };
        match body[start] {
            0x40 => Ok(None),
            0x43 => Ok(Some(0)),
            0x52 => Ok(Some(u32::from(read_u8(body, start + 1)?))),
            0x70 => Ok(Some(read_u32(body, start + 1)?)),
            _ => Err(ProtocolError("a field that is not an unsigned integer")),
        }
    }

    /// Returns the AMQP field at `index` if it is an unsigned byte, such as the code of a SASL
    /// outcome.
    pub(crate) fn ubyte(&self, body: &[u8], index: usize) -> Option<u8> {
        let (start, end) = self.range(index)?;
        match body.get(start..end)? {
            [0x50, value] => Some(*value),
            _ => None,
        }
    }

    fn boolean(&self, body: &[u8], index: usize) -> GuardResult<bool> {
        let Some((start, _)) = self.range(index) else {
            return Ok(false);
        };
        match body[start] {
            0x40 | 0x42 => Ok(false),
            0x41 => Ok(true),
            0x56 => Ok(read_u8(body, start + 1)? != 0),
            _ => Err(ProtocolError("a field that is not a boolean")),
        }
    }
}

const TRUNCATED: ProtocolError = ProtocolError("a value that is longer than its frame");

fn read_u8(bytes: &[u8], offset: usize) -> GuardResult<u8> {
    bytes.get(offset).copied().ok_or(TRUNCATED)
}

fn read_u32(bytes: &[u8], offset: usize) -> GuardResult<u32> {
    let chunk = bytes.get(offset..).and_then(|rest| rest.first_chunk::<4>());
    Ok(u32::from_be_bytes(*chunk.ok_or(TRUNCATED)?))
}

/// Reads a numeric AMQP descriptor, and returns its code and the offset of the described value.
/// Symbolic descriptors are valid AMQP but unused in practice, so they are rejected.
fn descriptor(bytes: &[u8], offset: usize) -> GuardResult<(u8, usize)> {
    match (read_u8(bytes, offset)?, read_u8(bytes, offset + 1)?) {
        (0x00, 0x53) => Ok((read_u8(bytes, offset + 2)?, offset + 3)),
        (0x00, 0x80) => match (read_u32(bytes, offset + 2)?, read_u32(bytes, offset + 6)?) {
            (0, code @ 0..=0xff) => Ok((code as u8, offset + 10)),
            _ => Err(ProtocolError("an unknown performative")),
        },
        _ => Err(ProtocolError("a value without a numeric descriptor")),
    }
}

/// Validates one AMQP value and returns the offset at which it ends.
fn skip_value(bytes: &[u8], offset: usize, depth: usize) -> GuardResult<usize> {
    if depth > MAX_DEPTH {
        return Err(ProtocolError("a value nested too deeply"));
    }
    let code = read_u8(bytes, offset)?;
    if code == 0x00 {
        let value = skip_value(bytes, offset + 1, depth + 1)?;
        return skip_value(bytes, value, depth + 1);
    }
    let offset = offset + 1;
    match code {
        0xc0 | 0xc1 | 0xd0 | 0xd1 => skip_compound(bytes, offset, code, depth),
        0xe0 | 0xf0 => skip_array(bytes, offset, code),
        _ => {
            let end = skip_primitive(bytes, offset, code)?;
            (end <= bytes.len()).then_some(end).ok_or(TRUNCATED)
        }
    }
}

/// Returns the end offset of a fixed-width or variable-width AMQP value with the format code
/// `code`.
fn skip_primitive(bytes: &[u8], offset: usize, code: u8) -> GuardResult<usize> {
    Ok(offset
        + match code >> 4 {
            0x4 => 0,
            0x5 => 1,
            0x6 => 2,
            0x7 => 4,
            0x8 => 8,
            0x9 => 16,
            0xa => 1 + usize::from(read_u8(bytes, offset)?),
            0xb => 4 + read_u32(bytes, offset)? as usize,
            _ => return Err(ProtocolError("a value of unknown type")),
        })
}

/// Returns the element count of an AMQP list, map or array, and the offsets at which its elements
/// start and end.
fn extent(bytes: &[u8], offset: usize, wide: bool) -> GuardResult<(u32, usize, usize)> {
    let (count, start, end) = if wide {
        let count = read_u32(bytes, offset + 4)?;
        let size = read_u32(bytes, offset)? as usize;
        (count, offset + 8, offset + 4 + size)
    } else {
        let count = u32::from(read_u8(bytes, offset + 1)?);
        let size = usize::from(read_u8(bytes, offset)?);
        (count, offset + 2, offset + 1 + size)
    };
    if end > bytes.len() || start > end {
        return Err(TRUNCATED);
    }
    // Every element takes at least one byte, except in arrays of zero-width values, which messaging
    // does not need.
    if count as usize > end - start {
        return Err(ProtocolError("more elements than bytes"));
    }
    Ok((count, start, end))
}

fn skip_compound(bytes: &[u8], offset: usize, code: u8, depth: usize) -> GuardResult<usize> {
    let (count, mut offset, end) = extent(bytes, offset, code >> 4 == 0xd)?;
    for _ in 0..count {
        offset = skip_value(&bytes[..end], offset, depth + 1)?;
    }
    if offset != end {
        return Err(ProtocolError("a list that is longer than its fields"));
    }
    Ok(end)
}

/// Validates an AMQP array and returns its end offset. Messaging uses arrays only for symbols, so
/// arrays of lists or of arrays are rejected.
fn skip_array(bytes: &[u8], offset: usize, code: u8) -> GuardResult<usize> {
    let (count, start, end) = extent(bytes, offset, code == 0xf0)?;
    let element = read_u8(&bytes[..end], start)?;
    let mut offset = start + 1;
    for _ in 0..count {
        offset = skip_primitive(&bytes[..end], offset, element)?;
        if offset > end {
            return Err(TRUNCATED);
        }
    }
    if offset != end {
        return Err(ProtocolError("an array that is longer than its elements"));
    }
    Ok(end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX_MESSAGE: u64 = 1 << 20;
    const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";

    fn guard(side: Side) -> FrameGuard {
        FrameGuard::new(side, MAX_MESSAGE, Arc::default())
    }

    fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
        let size = (body.len() + FRAME_HEADER_BYTES) as u32;
        [&size.to_be_bytes()[..], &[2, kind, 0, 0], body].concat()
    }

    /// Encodes an AMQP performative from already encoded fields.
    fn performative(code: u8, fields: &[&[u8]]) -> Vec<u8> {
        let content = fields.concat();
        let mut bytes = vec![0x00, 0x53, code, 0xd0];
        bytes.extend_from_slice(&(content.len() as u32 + 4).to_be_bytes());
        bytes.extend_from_slice(&(fields.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&content);
        bytes
    }

    fn amqp(code: u8, fields: &[&[u8]]) -> Vec<u8> {
        frame(FRAME_TYPE_AMQP, &performative(code, fields))
    }

    fn open() -> Vec<u8> {
        amqp(OPEN, &[b"\xa1\x01x"])
    }

    fn attach() -> Vec<u8> {
        amqp(ATTACH, &[b"\xa1\x01l", b"\x43", b"\x42"])
    }

    const DELIVERY: [&[u8]; 3] = [b"\x43", b"\x43", b"\xa0\x01t"];

    fn transfer(more: bool, payload: &[u8]) -> Vec<u8> {
        let more: &[u8] = if more { b"\x41" } else { b"\x42" };
        let rest: [&[u8]; 3] = [b"\x43", b"\x42", more];
        let fields = [DELIVERY, rest].concat();
        let mut body = performative(TRANSFER, &fields);
        body.extend_from_slice(payload);
        frame(FRAME_TYPE_AMQP, &body)
    }

    /// Runs the frame validator over AMQP open, begin and attach frames followed by `more`. Returns
    /// the number of bytes left unchecked.
    fn after_attach(side: Side, more: &[Vec<u8>]) -> GuardResult<usize> {
        let mut bytes = [AMQP_HEADER.to_vec(), open(), amqp(BEGIN, &[]), attach()].concat();
        bytes.extend_from_slice(&more.concat());
        guard(side).check(&mut bytes).map(|checked| bytes.len() - checked)
    }

    #[track_caller]
    fn assert_rejected(frames: &[Vec<u8>], reason: &'static str) {
        assert_eq!(after_attach(Side::Receiver, frames), Err(ProtocolError(reason)));
    }

    #[test]
    fn valid_frames_pass() {
        let data = b"\x00\x53\x75\xa0\x05hello";
        let annotated = [b"\x00\x53\x72\xc1\x01\x00".as_slice(), data].concat();
        let good = [
            vec![],
            frame(FRAME_TYPE_AMQP, &[]),
            transfer(false, data),
            transfer(false, &annotated),
            transfer(true, &data[..7]),
            transfer(false, &data[7..]),
            amqp(FLOW, &[b"\x40", b"\x43", b"\x43", b"\x43", b"\x43"]),
            amqp(DISPOSITION, &[b"\x41", b"\x52\x01", b"\x52\x09"]),
            amqp(DETACH, &[b"\x43"]),
            amqp(END, &[]),
            amqp(CLOSE, &[]),
        ];
        assert_eq!(after_attach(Side::Receiver, &good), Ok(0));
        // An incomplete frame is left for the next call.
        let cut = transfer(false, data);
        assert_eq!(
            after_attach(Side::Receiver, &[cut[..cut.len() - 1].to_vec()]),
            Ok(cut.len() - 1)
        );
    }

    #[test]
    fn hostile_frames_are_rejected() {
        let data = b"\x00\x53\x75\xa0\x05hello".as_slice();
        // Deep nesting, once through described values and once through lists.
        let described = [&b"\x00\x53\x00".repeat(5000)[..], b"\x40"].concat();
        let mut lists = b"\x45".to_vec();
        for _ in 0..100 {
            let size = (lists.len() as u32 + 4).to_be_bytes();
            lists = [b"\xd0".as_slice(), &size, &1u32.to_be_bytes(), &lists].concat();
        }
        for deep in [&described, &lists] {
            let frames = [amqp(DETACH, &[b"\x43", b"\x41", deep])];
            assert_rejected(&frames, "a value nested too deeply");
            let payload = [b"\x00\x53\x72".as_slice(), deep].concat();
            assert_rejected(&[transfer(false, &payload)], "a value nested too deeply");
        }
        for last in [b"\x70\xff\xff\xff\xff", b"\x70\x00\x00\x04\x01"] {
            let many = amqp(DISPOSITION, &[b"\x41", b"\x43", last]);
            assert_rejected(&[many], "a disposition for too many messages");
        }
        assert_rejected(&[amqp(BEGIN, &[])], "a second session");
        assert_rejected(&[attach()], "a second link");
        assert_rejected(&[open()], "a second open frame");
        let flow = amqp(FLOW, &[b"\x40", b"\x43", b"\x43", b"\x43", b"\x52\x07"]);
        assert_rejected(&[flow], "a flow for an unknown link");
        let flow = amqp(FLOW, &[b"\x40", b"\x43", b"\x43", b"\x43", b"\x43"]);
        let frames = [amqp(DETACH, &[b"\x43"]), flow];
        assert_rejected(&frames, "a flow for an unknown link");
        let frames = vec![transfer(false, data); CREDIT as usize + 1];
        assert_rejected(&frames, "more messages than the link credit allows");
        let backwards = ProtocolError("a message against the direction of the link");
        let result = after_attach(Side::Sender, &[transfer(false, data)]);
        assert_eq!(result, Err(backwards));
        let frames = [transfer(true, data), transfer(false, b"x")];
        assert_rejected(&frames, "a message longer than its declared body");
        let frames = [transfer(false, &data[..7])];
        assert_rejected(&frames, "a message shorter than its declared body");
        let frames = [transfer(false, &[data, data].concat())];
        assert_rejected(&frames, "trailing bytes after a message body");
        let frames = [transfer(false, b"\x00\x53\x77\x40")];
        assert_rejected(&frames, "a message body that is not binary data");
        let aborted: [&[u8]; 7] = [b"\x43", b"\x42", b"\x42", b"\x40", b"\x40", b"\x42", b"\x41"];
        let frames =
            [transfer(true, &data[..7]), amqp(TRANSFER, &[&DELIVERY[..], &aborted].concat())];
        assert_rejected(&frames, "an aborted message");
        let tag = [b"\xb0\x00\x00\x01\x00".as_slice(), &[b't'; 256]].concat();
        let frames = [amqp(TRANSFER, &[DELIVERY[0], DELIVERY[1], &tag])];
        assert_rejected(&frames, "an oversized transfer performative");
        let mut fragments = vec![transfer(true, b"\x00\x53\x75\xb0\x00\x01\x00\x00x")];
        fragments.extend(vec![transfer(true, b"x"); MAX_SMALL_PARTS as usize]);
        assert_rejected(&fragments, "a message split into too many frames");
        let huge = transfer(true, b"\x00\x53\x75\xb0\xff\xff\xff\xffx");
        assert_rejected(&[huge], "a message larger than the link permits");
        let array = b"\xf0\x00\x00\x00\x05\xff\xff\xff\xff\x40";
        let elements = amqp(DETACH, &[b"\x43", b"\x41", array]);
        assert_rejected(&[elements], "more elements than bytes");
        assert_rejected(&[amqp(0x19, &[])], "an unknown performative");
        let frames = [b"\x7f\xff\xff\xff\x02\x00\x00\x00".to_vec()];
        assert_rejected(&frames, "a frame with an invalid size");
        let frames = [b"\x00\x00\x00\x07\x02\x00\x00\x00".to_vec()];
        assert_rejected(&frames, "a frame with an invalid size");
        assert_rejected(&[AMQP_HEADER.to_vec()], "an unexpected protocol header");
    }

    #[test]
    fn announced_idle_timeout_is_shortened() {
        let open_with = |idle_timeout: &[u8]| {
            let fields: [&[u8]; 5] = [b"\xa1\x01x", b"\x40", b"\x40", b"\x40", idle_timeout];
            [AMQP_HEADER, &amqp(OPEN, &fields)].concat()
        };
        for (announced, halved, capped) in [
            (
                b"\x70\x00\x00\x27\x10".as_slice(),
                b"\x70\x00\x00\x13\x88".as_slice(),
                b"\x70\x00\x00\x01\xf4".as_slice(),
            ),
            (b"\x52\xfa", b"\x52\x7d", b"\x52\xfa"),
        ] {
            let bytes = open_with(announced);
            let mut sender = bytes.clone();
            let mut receiver = bytes.clone();
            assert_eq!(guard(Side::Sender).check(&mut sender), Ok(bytes.len()));
            assert!(sender.ends_with(halved));
            assert_eq!(guard(Side::Receiver).check(&mut receiver), Ok(bytes.len()));
            assert!(receiver.ends_with(capped));
        }
        let mut too_frequent = open_with(b"\x52\x01");
        assert!(guard(Side::Receiver).check(&mut too_frequent).is_err());
    }

    #[test]
    fn read_ahead_applies_backpressure() {
        let read_ahead = ReadAhead::default();
        read_ahead.add(READ_AHEAD_BYTES).unwrap();
        assert!(!read_ahead.is_full());
        read_ahead.add(1).unwrap();
        assert!(read_ahead.is_full());
        read_ahead.take();
        assert!(!read_ahead.is_full());
        (0..3).for_each(|_| read_ahead.take());
        assert!(!read_ahead.is_full());
    }

    proptest! {
        /// The AMQP frame validator never panics, and its result does not depend on how the input
        /// is split into reads.
        #[test]
        fn result_is_independent_of_chunking(
            bodies in prop::collection::vec(
                (0u8..3, 0x0eu8..0x1a, prop::collection::vec(any::<u8>(), 0..80)),
                0..8,
            ),
            tail in prop::collection::vec(any::<u8>(), 0..64),
            step in 1usize..50,
            receiver in any::<bool>(),
        ) {
            let side = if receiver { Side::Receiver } else { Side::Sender };
            let mut bytes = [AMQP_HEADER.to_vec(), open()].concat();
            for (kind, code, body) in bodies {
                let mut whole = vec![0x00, 0x53, code];
                whole.extend_from_slice(&body);
                bytes.extend_from_slice(&frame(kind, &whole));
            }
            bytes.extend_from_slice(&tail);
            let at_once = guard(side).check(&mut bytes.clone());
            let mut guard = guard(side);
            let mut buffer = Vec::new();
            let mut checked = 0;
            let mut verdict = Ok(());
            for piece in bytes.chunks(step) {
                buffer.extend_from_slice(piece);
                match guard.check(&mut buffer) {
                    Ok(length) => {
                        checked += length;
                        buffer.drain(..length);
                    }
                    Err(violation) => {
                        verdict = Err(violation);
                        break;
                    }
                }
            }
            match at_once {
                Ok(length) => prop_assert_eq!((verdict, checked), (Ok(()), length)),
                Err(violation) => prop_assert_eq!(verdict, Err(violation)),
            }
        }

        /// Skipping an arbitrary AMQP value either fails or ends within the input.
        #[test]
        fn skip_value_stays_in_bounds(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(end) = skip_value(&bytes, 0, 0) {
                prop_assert!(end <= bytes.len());
            }
            let _ = check_sections(&bytes);
        }
    }
}
