//! Warns about channel configurations that Fabric accepts but that may leave the channel without a
//! leader.
//!
//! A configuration update requires a leader, so it cannot repair a leaderless channel. The operator
//! is therefore warned when creating the genesis block, before any orderer joins. This module
//! rejects nothing, because such settings are acceptable in test networks.

use std::collections::BTreeSet;

use quorate_fabric::config::{ChannelConfig, raft_config};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::check_server_name;
use quorate_identity::x509::{Certificate, KeyKind};
use quorate_runtime::net;

/// The largest `AbsoluteMaxBytes` that a channel can set without a warning, as in Fabric. A block
/// of larger messages may exceed the gRPC limit (`General.MaxRecvMsgSize`, 100 MiB by default).
const MAX_SAFE_MESSAGE_BYTES: u32 = 49 * 1024 * 1024;
/// A certificate that expires within this many seconds causes a warning.
const EXPIRY_WARNING_SECONDS: i64 = 30 * 24 * 3600;

/// Returns the warnings for a channel configuration, most serious first.
pub fn warnings(config: &ChannelConfig, now: UnixTime) -> Vec<String> {
    let mut out = Vec::new();
    add_consenter_warnings(config, now, &mut out);
    out.extend(raft_option_risks(config));
    if config.orderer_endpoints().is_empty() {
        out.push(
            "the channel lists no orderer endpoint, so peers cannot find the orderers; set \
             OrdererEndpoints for each orderer organisation"
                .to_owned(),
        );
    }
    add_ca_warnings(config, &mut out);
    let size = config.batch_size();
    if size.absolute_max_bytes > MAX_SAFE_MESSAGE_BYTES {
        out.push(format!(
            "AbsoluteMaxBytes is {} MiB: a block of such messages may be too large to send \
             to the other orderers (General.MaxRecvMsgSize, 100 MiB by default), which would \
             stop the channel; use less than {} MiB",
            size.absolute_max_bytes >> 20,
            MAX_SAFE_MESSAGE_BYTES >> 20
        ));
    }
    out
}

/// Returns warnings about Raft options that may leave the channel permanently without a leader.
pub(crate) fn raft_option_risks(config: &ChannelConfig) -> Vec<String> {
    let options = raft_config::options(config.raft_metadata());
    options.map_or_else(|_| Vec::new(), |options| options.warnings())
}

fn add_ca_warnings(config: &ChannelConfig, out: &mut Vec<String>) {
    for msp in config.membership().msps() {
        let id = msp.id();
        let cas = [msp.roots(), msp.intermediates()].concat();
        let is_ed25519 = |ca: &Certificate| ca.public_key().kind() == KeyKind::Ed25519;
        if !config.capabilities().has_v3_0() && cas.iter().any(is_ed25519) {
            out.push(format!(
                "{id} has an Ed25519 CA, but the channel lacks the capability V3_0: Ed25519 \
                 identities are invalid, and Fabric 2.5 cannot load this configuration"
            ));
        }
        let mut all = cas.iter().chain(msp.tls_roots()).chain(msp.tls_intermediates());
        if let Some(ca) = all.find(|ca| ca.public_key().is_weak()) {
            out.push(format!(
                "the CA {} of {id} has an RSA key of less than 2048 bits, which is unsafe; \
                 replace the CA",
                ca.subject()
            ));
        }
    }
}

fn add_consenter_warnings(config: &ChannelConfig, now: UnixTime, out: &mut Vec<String>) {
    let consenters = &config.raft_metadata().consenters;
    let mut addresses = BTreeSet::new();
    let mut reported = BTreeSet::new();
    for consenter in consenters {
        let address = net::join(&consenter.host, consenter.port);
        if u16::try_from(consenter.port).is_err() {
            out.push(format!(
                "consenter {address} is unreachable, because the highest port is 65535"
            ));
        }
        if !addresses.insert(address.clone()) {
            out.push(format!(
                "two consenters have the address {address}: only one can listen there, so \
                 the other will count as down"
            ));
        }
        if let Ok(certificate) = Certificate::from_pem(&consenter.server_tls_cert)
            && let Err(reason) = check_server_name(&certificate, &consenter.host)
        {
            out.push(format!(
                "the other orderers will not connect to consenter {address}: its server \
                 certificate does not match the host name ({reason})"
            ));
        }
        for (role, pem) in
            [("client", &consenter.client_tls_cert), ("server", &consenter.server_tls_cert)]
        {
            let Ok(certificate) = Certificate::from_pem(pem) else {
                continue;
            };
            let expires_at = certificate.not_after();
            let text = if expires_at < now {
                format!(
                    "consenter {address}: the {role} certificate has expired, so TLS \
                     connections will fail"
                )
            } else if expires_at.0.saturating_sub(now.0) < EXPIRY_WARNING_SECONDS {
                let days = (expires_at.0 - now.0) / (24 * 3600);
                format!(
                    "consenter {address}: the {role} certificate expires in {days} days; renew it \
                     first"
                )
            } else {
                continue;
            };
            // The client and server certificates are usually the same. Warn only once in that case.
            if reported.insert(text.replace(role, "")) {
                out.push(text);
            }
        }
    }
    match consenters.len() {
        1 => out.push(
            "the channel has one consenter, so ordering stops whenever it is down; use three \
             or five"
                .to_owned(),
        ),
        2 => out.push(
            "the channel has two consenters, so it has no leader whenever either is down; \
             use three or five"
                .to_owned(),
        ),
        even if even % 2 == 0 => out.push(format!(
            "the channel has {even} consenters, which tolerate no more failures than {}; use \
             an odd number",
            even - 1
        )),
        _ => {}
    }
}
