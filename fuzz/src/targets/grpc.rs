//! The conversions between protobuf messages and the types of the RPC API.
//!
//! The first byte selects a conversion from [`CONVERSIONS`], and the rest is its message. They cover
//! the request and the response of each method in the table, and the messages of the gRPC methods
//! that are written by hand.

use std::sync::LazyLock;

use prost::Message;
use quorate_identity::{Party, SecureHash};
use quorate_ledger::vault::VaultQuery;
use quorate_rpc::api;
use quorate_rpc::methods::{self, Call, GrpcCall, Visitor};
use quorate_rpc::wire::{self, Wire, proto};

use crate::support::{MEMBER, input};

type Conversion = fn(&[u8]) -> Option<()>;

static CONVERSIONS: LazyLock<Vec<Conversion>> = LazyLock::new(|| {
    let mut list = List(vec![
        |bytes| {
            let request = convert::<proto::StartFlowRequest, _>(bytes)?;
            admit(methods::StartFlow { request })
        },
        |bytes| {
            let key = proto::FlowStatusRequest::decode(bytes).ok()?.key;
            api::FlowKey::from_proto("key", key).ok().map(drop)
        },
        accepts::<proto::FlowHandle, api::FlowHandle>,
        accepts::<proto::FlowUpdates, api::FlowUpdates>,
        accepts::<proto::HospitalList, Vec<api::HospitalRecord>>,
        accepts::<proto::Checkpoints, Vec<api::Checkpoint>>,
        accepts::<proto::VaultUpdate, api::VaultUpdate>,
        accepts::<proto::NetworkMap, Vec<api::NodeInfo>>,
    ]);
    methods::visit_all(&mut list);
    assert!(list.0.len() <= 256, "one byte cannot select every conversion");
    list.0
});

struct List(Vec<Conversion>);

impl Visitor for List {
    fn visit_grpc<C: GrpcCall>(&mut self) {
        self.0.push(|bytes| admit(convert::<C::ProtoRequest, C>(bytes)?));
        self.0.push(accepts::<C::ProtoResponse, C::Response>);
    }
}

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    let (selector, message) = bytes.split_first()?;
    CONVERSIONS.get(usize::from(*selector))?(message)
}

/// Decodes a message, and checks that the receiver of its re-encoding would accept that too.
fn convert<P: Message + Default, T: Wire<P>>(bytes: &[u8]) -> Option<T> {
    let value: T = wire::decode(P::decode(bytes).ok()?).map_err(|error| error.to_string()).ok()?;
    let encoded = value.into_proto().encode_to_vec();
    Some(wire::decode(P::decode(&encoded[..]).unwrap()).unwrap())
}

fn accepts<P: Message + Default, T: Wire<P>>(bytes: &[u8]) -> Option<()> {
    convert::<P, T>(bytes).map(drop)
}

/// Does what the dispatcher does with a request before it executes it.
fn admit(mut request: impl Call) -> Option<()> {
    let _ = (request.log_subject(), request.audit_parameters(), request.access(), request.wait());
    request.validate().ok()
}

/// Finds the conversions that accept a few messages with common fields. Protobuf has no type tags,
/// so one message suits many of them.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let start = proto::StartFlowRequest {
        client_id: Some("payment-1".to_owned()),
        flow: "cash.Pay".to_owned(),
        arguments_json: r#"{"amount":"1 GBP","to":["O=Bank, L=Osaka, C=JP"]}"#.to_owned(),
        incarnation: Some(1),
    };
    let parties: proto::PartyList = Wire::into_proto(Vec::<Party>::from([MEMBER.party()]));
    let texts = [
        SecureHash::ALL_ONES.to_string(),
        MEMBER.name().to_string(),
        "24bae582-b21e-dc52-1412-ed0a531c275d".to_owned(),
        serde_json::to_string(&VaultQuery::default()).unwrap(),
    ];
    // A string is encoded as a message with that string in field 1.
    let mut messages = Vec::from_iter(texts.iter().map(Message::encode_to_vec));
    messages.extend([Vec::new(), parties.encode_to_vec()]);
    let mut seeds = vec![input(0, &[start.encode_to_vec()])];
    for (selector, conversion) in (0..=u8::MAX).zip(CONVERSIONS.iter()) {
        let accepted = messages.iter().filter(|message| conversion(message).is_some());
        seeds.extend(accepted.map(|message| input(selector, &[message])));
    }
    seeds
}
