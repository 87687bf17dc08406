//! Parses a Deliver request and validates its envelope format, timestamp and TLS binding.

use std::time::Duration;

use prost::Message;
use quorate_fabric::envelope::{EnvelopeError, EnvelopeParts, RawEnvelope};
use quorate_fabric::policy::SignedData;
use quorate_fabric::proto::orderer::SeekInfo;
use quorate_identity::SecureHash;

use crate::transport::listener::PeerCertificate;

/// The reason why a Deliver request is invalid. The reason is only logged: the client receives just
/// `BAD_REQUEST`.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum InvalidRequestError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error("channel header in envelope must contain timestamp")]
    NoTimestamp,
    #[error(
        "envelope timestamp is {skew:?} apart from current server time, and no more than \
         {window:?} are allowed"
    )]
    OutsideTimeWindow { skew: Duration, window: Duration },
    #[error("client didn't include its TLS cert hash")]
    NoCertificateHash,
    #[error("client didn't send a TLS certificate")]
    NoCertificate,
    #[error("claimed TLS cert hash is {claimed} but actual TLS cert hash is {actual}")]
    CertificateMismatch { claimed: String, actual: String },
}

/// A parsed Deliver request.
#[derive(Debug)]
pub(super) struct DeliverRequest {
    parts: EnvelopeParts,
    /// The Deliver request's signed data, to evaluate against the channel's readers policy.
    pub(super) signed: SignedData,
}

impl DeliverRequest {
    pub(super) fn parse(envelope: &RawEnvelope) -> Result<Self, InvalidRequestError> {
        let parts = EnvelopeParts::parse(envelope)?;
        let signed = parts.signed_data(envelope)?;
        Ok(Self { parts, signed })
    }

    pub(super) fn channel_id(&self) -> &str {
        &self.parts.channel_header.channel_id
    }

    /// Checks that the request's timestamp is within `window` of `now`, which is in microseconds
    /// since the Unix epoch.
    pub(super) fn check_time(&self, now: i64, window: Duration) -> Result<(), InvalidRequestError> {
        let header = &self.parts.channel_header;
        let timestamp = header.timestamp.ok_or(InvalidRequestError::NoTimestamp)?;
        // The client controls both fields, so use `i128` to avoid overflow.
        let created_at =
            i128::from(timestamp.seconds) * 1_000_000_000 + i128::from(timestamp.nanos);
        let skew = (i128::from(now) * 1_000 - created_at).unsigned_abs();
        if skew > window.as_nanos() {
            let seconds = u64::try_from(skew / 1_000_000_000).unwrap_or(u64::MAX);
            return Err(InvalidRequestError::OutsideTimeWindow {
                skew: Duration::from_secs(seconds),
                window,
            });
        }
        Ok(())
    }

    /// Checks that the request contains the hash of the connection's TLS client certificate. This
    /// prevents another client from replaying a captured request.
    pub(super) fn check_tls_binding(
        &self,
        certificate: Option<&PeerCertificate>,
    ) -> Result<(), InvalidRequestError> {
        let claimed = &self.parts.channel_header.tls_cert_hash;
        if claimed.is_empty() {
            return Err(InvalidRequestError::NoCertificateHash);
        }
        let certificate = certificate.ok_or(InvalidRequestError::NoCertificate)?;
        let actual = SecureHash::sha256(&certificate.der);
        if claimed[..] != actual.as_bytes()[..] {
            return Err(InvalidRequestError::CertificateMismatch {
                claimed: hex::encode(claimed),
                actual: hex::encode(actual.as_bytes()),
            });
        }
        Ok(())
    }

    /// Decodes the `SeekInfo` that specifies the requested blocks.
    pub(super) fn seek_info(&self) -> Result<SeekInfo, prost::DecodeError> {
        SeekInfo::decode(self.parts.data.clone())
    }
}
