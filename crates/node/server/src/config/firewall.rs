//! Decodes `enterpriseConfiguration.externalBridge`, which puts a firewall between the node and its
//! peers.

use std::path::Path;

use quorate_messaging::firewall::LinkFiles;
use quorate_runtime::config::Section;

/// The settings of a node whose inbound and outbound peer traffic passes through firewall bridges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalBridge {
    /// The key stores that authenticate the link to the bridges, from
    /// `messagingServerSslConfiguration`. If `None`, the bridges authenticate with a copy of the
    /// node's TLS key.
    pub link: Option<LinkFiles>,
}

pub(super) fn decode(enterprise: &Section<'_>, base: &Path) -> Option<ExternalBridge> {
    const LINK: &str = "messagingServerSslConfiguration";
    const LINK_HSM: &str = "artemisCryptoServiceConfig";
    if !enterprise.boolean_or("externalBridge", false) {
        for key in [LINK, LINK_HSM] {
            enterprise.note_unneeded(
                key,
                "messages are stored in the node's database, so there is no broker to \
                 connect to",
            );
        }
        return None;
    }
    enterprise.warn_ignored(
        LINK_HSM,
        "the keys of the bridge link are stored in files and are useless outside that link",
    );
    let section = enterprise.section(LINK);
    if !section.is_present() {
        return Some(ExternalBridge { link: None });
    }
    let link = LinkFiles::decode(section, base);
    Some(ExternalBridge { link })
}
