//! Exposes the checks of a Deliver request to the fuzz targets.

use std::ops::Range;
use std::time::Duration;

use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::RawEnvelope;

use super::request::DeliverRequest;
use super::seek;
use super::session::AccessSession;
use crate::transport::listener::PeerCertificate;

/// Fabric's default for `General.Authentication.TimeWindow`.
const TIME_WINDOW: Duration = Duration::from_mins(15);

/// Applies the checks of a Deliver request at the time `now`, in microseconds, for a ledger with
/// `blocks`. Returns the first and last requested block if all pass.
pub fn deliver_request(
    envelope: &RawEnvelope,
    certificate: Option<&PeerCertificate>,
    config: &ChannelConfig,
    blocks: Range<BlockNumber>,
    now: i64,
) -> Option<(BlockNumber, BlockNumber)> {
    let request = DeliverRequest::parse(envelope).map_err(|error| error.to_string()).ok()?;
    request.check_time(now, TIME_WINDOW).map_err(|error| error.to_string()).ok()?;
    if certificate.is_some() {
        request.check_tls_binding(certificate).map_err(|error| error.to_string()).ok()?;
    }
    let seek = request.seek_info().ok()?;
    let evaluate = |orderers_only| {
        let mut session = AccessSession::new(request.signed.clone(), true, orderers_only);
        session.evaluate(config, now).is_ok()
    };
    let is_reader = evaluate(false);
    assert!(is_reader || !evaluate(true));
    let range = seek::resolve(&seek.start?, &seek.stop?, blocks.start, blocks.end);
    range.ok().filter(|_| is_reader)
}
