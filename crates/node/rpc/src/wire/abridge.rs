//! Fits the responses that contain ledger data into one gRPC message.
//!
//! The node bounds the encoded states and transactions in a response, but applications choose their
//! JSON. That only repeats the encoded data, so it is left out where it does not fit.

use prost::Message;

use super::proto;
use crate::MAX_MESSAGE_BYTES;
use crate::api::MAX_JSON_BYTES;

pub(super) fn page(mut page: proto::VaultPage) -> proto::VaultPage {
    let bytes = page.encoded_len();
    let states = page.states.iter_mut().flat_map(|it| &mut it.state);
    drop_json(bytes, states.map(|state| &mut state.content_json).collect());
    page
}

pub(super) fn update(mut update: proto::VaultUpdate) -> proto::VaultUpdate {
    let bytes = update.encoded_len();
    let states = update.produced.iter_mut().chain(&mut update.consumed);
    drop_json(bytes, states.map(|state| &mut state.content_json).collect());
    update
}

pub(super) fn transaction(mut reply: proto::TransactionReply) -> proto::TransactionReply {
    drop_json(reply.encoded_len(), vec![&mut reply.content_json]);
    reply
}

/// Also leaves out states. The outputs go first, because the signed transaction contains them.
pub(super) fn details(mut reply: proto::TransactionDetailsReply) -> proto::TransactionDetailsReply {
    let bytes = reply.encoded_len();
    drop_json(bytes, reply.states.iter_mut().map(|state| &mut state.content_json).collect());
    while reply.encoded_len() > MAX_MESSAGE_BYTES && reply.states.pop().is_some() {}
    reply
}

/// Clears the largest `fields` of a message of `bytes` bytes until a client accepts the message.
fn drop_json(mut bytes: usize, mut fields: Vec<&mut Option<String>>) {
    fields.sort_by_key(|field| field.as_ref().map(String::len));
    for field in fields.into_iter().rev() {
        let dropped =
            field.take_if(|json| bytes > MAX_MESSAGE_BYTES || json.len() > MAX_JSON_BYTES);
        bytes -= dropped.map_or(0, |json| json.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_json_is_dropped() {
        let kept = |sizes: &[usize]| {
            let state = |size: &usize| proto::State {
                content_json: Some("1".repeat(*size)),
                ..Default::default()
            };
            let produced = sizes.iter().map(state).collect();
            let abridged = update(proto::VaultUpdate { produced, ..Default::default() });
            Vec::from_iter(abridged.produced.iter().map(|it| it.content_json.is_some()))
        };
        let half = MAX_MESSAGE_BYTES / 2;
        assert_eq!(kept(&[1, half + 1, half]), [true, false, true]);
        assert_eq!(kept(&[MAX_JSON_BYTES + 1, 1]), [false, true]);
    }
}
