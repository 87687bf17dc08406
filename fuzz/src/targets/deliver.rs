//! Deliver requests. `e` takes an envelope, which must never be admitted because no seed has a valid
//! signature. `p` takes a payload, which the target signs as a reader of the channel. `t` does the
//! same on a connection with TLS binding.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{self, RawEnvelope};
use quorate_fabric::msp::{LocalMsp, Signer as _};
use quorate_fabric::proto::common::{ChannelHeader, HeaderType};
use quorate_fabric::proto::orderer::seek_position::Type;
use quorate_fabric::proto::orderer::{SeekInfo, SeekPosition, SeekSpecified};
use quorate_identity::SecureHash;
use quorate_identity::mutual_tls::CertificateSummary;
use quorate_orderer::fuzzing;
use quorate_orderer::transport::listener::PeerCertificate;

use crate::support::{CA, NOW, channel_config, input, local_msp};

const HEIGHT: BlockNumber = BlockNumber(10);

static CONFIG: LazyLock<ChannelConfig> = LazyLock::new(|| channel_config("fixture"));
static READER: LazyLock<LocalMsp> =
    LazyLock::new(|| local_msp("peerOrganizations/org1.test/users/User1@org1.test", "Org1MSP"));
static CERTIFICATE: LazyLock<PeerCertificate> = LazyLock::new(|| {
    let der = Bytes::copy_from_slice(CA.root().der());
    PeerCertificate { info: CertificateSummary::parse(&der).unwrap(), der }
});

pub(crate) fn run(bytes: &[u8]) -> Option<()> {
    match bytes {
        [b'e', rest @ ..] => {
            let envelope = RawEnvelope::decode(Bytes::copy_from_slice(rest)).ok()?;
            assert_eq!(admit(&envelope, None), None, "a forged request was admitted");
            Some(())
        }
        [b'p', payload @ ..] => admit(&signed(payload), None),
        [b't', payload @ ..] => admit(&signed(payload), Some(&CERTIFICATE)),
        _ => None,
    }
}

fn signed(payload: &[u8]) -> RawEnvelope {
    RawEnvelope::new(payload, &READER.sign(payload).unwrap())
}

fn admit(envelope: &RawEnvelope, certificate: Option<&PeerCertificate>) -> Option<()> {
    let blocks = BlockNumber(2)..HEIGHT;
    let now = NOW.0 * 1_000_000;
    let (first, _) = fuzzing::deliver_request(envelope, certificate, &CONFIG, blocks, now)?;
    assert!(first <= HEIGHT);
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut header = ChannelHeader {
        r#type: HeaderType::DeliverSeekInfo.into(),
        channel_id: "fixture".to_owned(),
        tls_cert_hash: SecureHash::sha256(&CERTIFICATE.der).as_bytes().to_vec(),
        ..ChannelHeader::default()
    };
    header.timestamp.get_or_insert_default().seconds = NOW.0;
    let position = |kind| Some(SeekPosition { r#type: Some(kind) });
    let specified = |number| Type::Specified(SeekSpecified { number });
    let mut seeds = Vec::new();
    for (start, stop) in [
        (Type::Oldest(Default::default()), Type::Newest(Default::default())),
        (Type::NextCommit(Default::default()), specified(u64::MAX)),
        (specified(3), specified(4)),
    ] {
        let seek = SeekInfo { start: position(start), stop: position(stop), ..SeekInfo::default() };
        let request = envelope::sign(&header, seek.encode_to_vec(), b"nonce", &*READER).unwrap();
        let forged = RawEnvelope::new(request.payload(), signed(b"another payload").signature());
        seeds.push(input(b'e', &[forged.encoded()]));
        seeds.extend((*b"pt").map(|selector| input(selector, &[request.payload()])));
    }
    seeds
}
