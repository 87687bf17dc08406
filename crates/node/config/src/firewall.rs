//! Decodes `enterpriseConfiguration.externalBridge`, which puts a firewall between the node and its
//! peers, and `messagingServerExternal`, which puts a broker between the node and the firewall.

use std::path::Path;

use quorate_messaging::firewall::LinkFiles;
use quorate_messaging::{BrokerConfig, HostAndPort};
use quorate_runtime::config::Section;

/// The settings of a node whose inbound and outbound peer traffic passes through firewall bridges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalBridge {
    /// The key stores that authenticate the link to the bridges, from
    /// `messagingServerSslConfiguration`. If `None`, the bridges authenticate with a copy of the
    /// node's TLS key.
    pub link: Option<LinkFiles>,
    /// The external brokers through which the bridges connect. If set, the node opens no P2P port.
    pub broker: Option<BrokerConfig>,
}

/// `has_broker` is the value of `messagingServerExternal`.
pub(crate) fn decode(
    root: &Section<'_>,
    enterprise: &Section<'_>,
    has_broker: bool,
    base: &Path,
) -> Option<ExternalBridge> {
    const LINK: &str = "messagingServerSslConfiguration";
    const LINK_HSM: &str = "artemisCryptoServiceConfig";
    let broker = broker(root, enterprise, has_broker, base);
    if !enterprise.boolean_or("externalBridge", false) {
        if has_broker {
            root.report_problem(
                "messagingServerExternal",
                "requires enterpriseConfiguration.externalBridge = true, because only a firewall \
                 bridge connects the broker with peers",
            );
        }
        for key in [LINK, LINK_HSM] {
            enterprise.note_unneeded(
                key,
                "externalBridge is not set, so there is no bridge to connect to",
            );
        }
        return None;
    }
    enterprise.warn_ignored(
        LINK_HSM,
        "the keys of the bridge link are stored in files and are useless outside that link",
    );
    let section = enterprise.section(LINK);
    let link = match section.is_present() {
        true => LinkFiles::decode(section, base),
        false => None,
    };
    Some(ExternalBridge { link, broker })
}

fn broker(
    root: &Section<'_>,
    enterprise: &Section<'_>,
    has_broker: bool,
    base: &Path,
) -> Option<BrokerConfig> {
    const BACKUPS: &str = "messagingServerBackupAddresses";
    if !has_broker {
        let reason = "messagingServerExternal is not set, so there is no broker to connect to";
        root.note_unneeded(BACKUPS, reason);
        enterprise.note_unneeded(BACKUPS, reason);
        enterprise.note_unneeded(BrokerConfig::SECTION, reason);
        return None;
    }
    let first = root.required("messagingServerAddress", "specify the broker's host and port");
    let mut addresses: Vec<HostAndPort> = first.into_iter().collect();
    for section in [enterprise, root] {
        for address in section.parsed_list(BACKUPS) {
            if addresses.contains(&address) {
                section.report_problem(BACKUPS, format!("{address} is listed twice"));
            }
            addresses.push(address);
        }
    }
    BrokerConfig::decode(enterprise, addresses, base)
}
