//! Both sides of SASL EXTERNAL authentication, which uses the identity in the TLS certificate.

use std::io;

use fe2o3_amqp::acceptor::SaslAcceptor;
use fe2o3_amqp::acceptor::sasl_acceptor::SaslServerFrame;
use fe2o3_amqp::types::primitives::{Array, Symbol};
use fe2o3_amqp::types::sasl::{SaslCode, SaslInit, SaslOutcome, SaslResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::frame_guard::Performative;
use super::stream::GuardedStream;

const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
const EXTERNAL: &str = "EXTERNAL";
/// The frame `sasl-init(mechanism = EXTERNAL, initial-response = "")`: a frame header, the
/// descriptor, and a list of two fields. The empty response requests the certificate's identity.
const SASL_INIT: &[u8] = b"\0\0\0\x1a\x02\x01\0\0\x00\x53\x41\xc0\x0d\x02\xa3\x08EXTERNAL\xa0\0";
const SASL_OUTCOME: u8 = 0x44;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SaslError {
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("the peer does not support AMQP 1.0 with SASL")]
    NotSasl,
    #[error(
        "the peer does not accept authentication by TLS certificate (it offers no SASL \
         mechanism EXTERNAL)"
    )]
    NoExternal,
    #[error("the peer rejected this node's authentication (SASL code {0})")]
    Rejected(u8),
}

/// Authenticates with SASL EXTERNAL, which uses the identity in the TLS certificate. The AMQP
/// library supports this mechanism only on TLS connections that it opens itself, which would bypass
/// Quorate's validation of incoming AMQP frames.
pub(crate) async fn authenticate(stream: &mut GuardedStream) -> Result<(), SaslError> {
    stream.write_all(&SASL_HEADER).await?;
    stream.flush().await?;
    let mut header = [0; SASL_HEADER.len()];
    stream.read_exact(&mut header).await?;
    if header != SASL_HEADER {
        return Err(SaslError::NotSasl);
    }
    let mechanisms = sasl_frame(stream).await?;
    let mut windows = mechanisms.windows(EXTERNAL.len());
    if !windows.any(|window| window == EXTERNAL.as_bytes()) {
        return Err(SaslError::NoExternal);
    }
    stream.write_all(SASL_INIT).await?;
    stream.flush().await?;
    let outcome = sasl_frame(stream).await?;
    match Performative::read(&outcome) {
        Ok((SASL_OUTCOME, fields)) => match fields.ubyte(&outcome, 0) {
            Some(0) => Ok(()),
            Some(code) => Err(SaslError::Rejected(code)),
            None => Err(SaslError::NotSasl),
        },
        _ => Err(SaslError::NotSasl),
    }
}

/// Reads the next SASL frame and returns its body. The underlying stream has already validated it.
async fn sasl_frame(stream: &mut GuardedStream) -> Result<Vec<u8>, SaslError> {
    let mut header = [0; 8];
    stream.read_exact(&mut header).await?;
    let size = u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize;
    if header[5] != 1 || !(8..=1024).contains(&size) {
        return Err(SaslError::NotSasl);
    }
    let mut body = vec![0; size - 8];
    stream.read_exact(&mut body).await?;
    Ok(body)
}

/// Accepts the SASL EXTERNAL mechanism, because the TLS certificate has already authenticated the
/// peer.
#[derive(Debug, Clone)]
pub(crate) struct ExternalSasl;

impl SaslAcceptor for ExternalSasl {
    fn mechanisms(&self) -> Array<Symbol> {
        Array::from(vec![Symbol::from(EXTERNAL)])
    }

    fn on_init(&mut self, init: SaslInit) -> SaslServerFrame {
        match init.mechanism.as_str() {
            EXTERNAL => outcome_frame(SaslCode::Ok),
            _ => outcome_frame(SaslCode::Auth),
        }
    }

    fn on_response(&mut self, _response: SaslResponse) -> SaslServerFrame {
        outcome_frame(SaslCode::Sys)
    }
}

fn outcome_frame(code: SaslCode) -> SaslServerFrame {
    SaslServerFrame::Outcome(SaslOutcome { code, additional_data: None })
}
