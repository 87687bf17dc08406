//! Connects to a channel's orderers: the command-line options for addresses, TLS and the signing
//! identity, and the session built from them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::UnixTime;
use quorate_orderer_admin::deliver_client::{DeliverError, RejectionStatus};
use quorate_orderer_admin::reconfigure::ChannelSession;
use quorate_runtime::{Clock, Entropy, Tasks};

use super::load_client_tls;

/// The ALPN protocol id of HTTP/2, which newer gRPC servers require.
const ALPN_HTTP2: &[u8] = b"h2";
/// The error text that Go and Quorate use for a certificate outside its validity period.
pub(super) const EXPIRED: &str = "certificate has expired or is not yet valid";
/// The error text that Go and Quorate use for a certificate from an untrusted CA.
pub(super) const UNKNOWN_CA: &str = "certificate signed by unknown authority";

#[derive(Args, Clone)]
pub(super) struct ChannelAccess {
    /// Client endpoint of an orderer. If repeated, the orderers are tried in order until one
    /// responds
    #[arg(short = 'o', long, required = true, value_name = "HOST:PORT")]
    orderer: Vec<String>,
    /// Channel name. The `consenter` commands accept a comma-separated list
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    pub(super) channel: String,
    /// CA certificates (PEM) for verifying the orderers' TLS certificates. Without this option,
    /// connections are not encrypted
    #[arg(long, visible_alias = "cafile", value_name = "FILE")]
    pub(super) tls_ca: Option<PathBuf>,
    /// Client TLS certificate (PEM), for orderers that require mutual TLS
    #[arg(
        long,
        visible_alias = "certfile",
        requires_all = ["client_key", "tls_ca"],
        value_name = "FILE"
    )]
    pub(super) client_cert: Option<PathBuf>,
    /// Private key (PEM) of the client TLS certificate
    #[arg(long, visible_alias = "keyfile", requires = "client_cert", value_name = "FILE")]
    client_key: Option<PathBuf>,
    #[command(flatten)]
    identity: SignerArgs,
    /// Verify the orderers' TLS certificates as of this many seconds ago, to accept expired
    /// certificates
    #[arg(long, visible_alias = "tlsHandshakeTimeShift", default_value_t = 0)]
    #[arg(value_parser = crate::seconds(0))]
    tls_handshake_time_shift: u64,
    /// Timeout in seconds for an orderer's response, and for --wait
    #[arg(long, default_value_t = 30, value_parser = crate::seconds(1))]
    timeout: u64,
}

/// The MSP identity that signs requests and configuration updates.
#[derive(Args, Clone)]
pub(super) struct SignerArgs {
    /// MSP directory of the signing identity (contains signcerts, keystore, cacerts and so on)
    #[arg(long, env = "CORE_PEER_MSPCONFIGPATH", value_name = "DIR")]
    pub(super) msp_dir: PathBuf,
    /// MSP ID of the signing identity
    #[arg(long, env = "CORE_PEER_LOCALMSPID", value_name = "ID")]
    pub(super) msp_id: String,
}

impl SignerArgs {
    pub(super) fn load(&self) -> Result<LocalMsp> {
        LocalMsp::load(&self.msp_dir, &self.msp_id)
            .with_context(|| format!("cannot load the MSP directory {}", self.msp_dir.display()))
    }

    /// Returns the likely reason why an orderer responded FORBIDDEN to a request signed by `msp`.
    fn explain_forbidden(&self, msp: &LocalMsp, channel: &str) -> String {
        let UnixTime(expires_at) = msp.expires_at();
        let expiry = time::OffsetDateTime::from_unix_timestamp(expires_at)
            .map_or_else(|_| expires_at.to_string(), |expiry| expiry.to_string());
        let signer = format!("{} of {}", self.msp_dir.display(), self.msp_id);
        if expires_at < Clock::system().now_seconds() {
            return format!(
                "the certificate of {signer} expired at {expiry}; renew it, or send the \
                 request with another identity. The expired certificate can still sign a \
                 configuration update (`quorate channel sign`)"
            );
        }
        format!(
            "{signer} (valid until {expiry}) is not allowed to read channel {channel} \
             (policy /Channel/Readers), or has been revoked"
        )
    }
}

impl ChannelAccess {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }

    /// Returns how far the clock is set back to verify TLS certificates, so that expired ones pass.
    pub(super) fn time_shift(&self) -> Duration {
        Duration::from_secs(self.tls_handshake_time_shift)
    }

    /// Returns one copy of these options for each channel in the comma-separated channel list.
    pub(super) fn per_channel(&self) -> Vec<Self> {
        let accesses = self
            .channel
            .split(',')
            .map(|channel| Self { channel: channel.to_owned(), ..self.clone() });
        accesses.collect()
    }

    /// Formats the error of a request signed by `msp`, adding troubleshooting advice for known
    /// causes.
    pub(super) fn explain(&self, error: &DeliverError, msp: &LocalMsp) -> String {
        let message = quorate_runtime::tasks::error_chain(error);
        let advice = match error {
            DeliverError::Rejected { status, .. } => match status {
                RejectionStatus::NotFound => format!(
                    "the orderer does not have channel {}, or is not one of its consenters; \
                     list its channels with `quorate channel list`",
                    self.channel
                ),
                RejectionStatus::ServiceUnavailable => format!(
                    "the orderer knows no leader for channel {}, or is still starting",
                    self.channel
                ),
                RejectionStatus::Forbidden => self.identity.explain_forbidden(msp, &self.channel),
                RejectionStatus::BadRequest => {
                    "the orderer rejects requests that are more than a few minutes old, so \
                     check the clocks of both machines; if it requires mutual TLS, pass \
                     --client-cert"
                        .to_owned()
                }
                _ => return message,
            },
            DeliverError::Unreachable { reason, .. } if reason.contains(EXPIRED) => {
                "renew the certificate, or accept the expired one with \
                 --tls-handshake-time-shift SECONDS"
                    .to_owned()
            }
            DeliverError::Unreachable { reason, .. } if reason.contains(UNKNOWN_CA) => {
                "--tls-ca must contain the CA that issued the orderers' TLS certificates".to_owned()
            }
            DeliverError::Unreachable { .. } | DeliverError::CallFailed { .. }
                if self.tls_ca.is_none() =>
            {
                "the connection was not encrypted; if the orderer uses TLS, pass --tls-ca"
                    .to_owned()
            }
            DeliverError::CallFailed { .. } if self.client_cert.is_none() => {
                "-o must be the client endpoint, not the admin endpoint; if the orderer \
                 requires mutual TLS, pass --client-cert and --client-key"
                    .to_owned()
            }
            _ => return message,
        };
        format!("{message}: {advice}")
    }

    /// Formats these options as command-line flags. The MSP flags are included even if they came
    /// from environment variables.
    pub(super) fn to_command_line(&self) -> String {
        let mut flags = vec![format!("-c {}", self.channel)];
        flags.extend(self.orderer.iter().map(|orderer| format!("-o {orderer}")));
        let files = [
            ("--tls-ca", &self.tls_ca),
            ("--client-cert", &self.client_cert),
            ("--client-key", &self.client_key),
        ];
        for (option, file) in files {
            if let Some(file) = file {
                flags.push(format!("{option} {}", file.display()));
            }
        }
        let SignerArgs { msp_dir, msp_id } = &self.identity;
        flags.push(format!("--msp-id {msp_id} --msp-dir {}", msp_dir.display()));
        let shift = self.tls_handshake_time_shift;
        if shift > 0 {
            flags.push(format!("--tls-handshake-time-shift {shift}"));
        }
        flags.join(" ")
    }

    /// Loads the MSP and TLS files and creates a session. Does not connect yet.
    pub(super) fn open(&self) -> Result<ChannelSession> {
        let msp = Arc::new(self.identity.load()?);
        let client_files = self.client_cert.as_deref().zip(self.client_key.as_deref());
        let mut tls = load_client_tls(self.tls_ca.as_deref(), client_files, self.time_shift())?;
        if let Some(tls) = &mut tls {
            tls.alpn.push(ALPN_HTTP2.to_vec());
        }
        Ok(ChannelSession {
            channel: self.channel.clone(),
            orderers: self.orderer.clone(),
            msp,
            tls,
            timeout: self.timeout(),
            clock: Clock::system(),
            entropy: Entropy::system(),
            tasks: Tasks::new("channel"),
        })
    }
}
