//! `quorate keys generate firewall`: generates the TLS keys for a firewall's internal links.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use clap::{Args, ValueEnum};
use quorate_identity::{TlsParty, X500Name, link_keys};
use quorate_messaging::firewall::FILE_NAME;
use zeroize::Zeroizing;

use crate::password_file;

#[derive(Args)]
pub(super) struct Arguments {
    /// The link to generate keys for
    #[arg(long, value_enum)]
    link: Link,
    /// Output directory [default: `tunnel` or `artemis` in the base directory]
    #[arg(long)]
    directory: Option<PathBuf>,
    /// File whose first line is the password for the key stores
    #[arg(long)]
    key_store_password_file: PathBuf,
    /// File whose first line is the password for the trust stores
    #[arg(long)]
    trust_store_password_file: PathBuf,
    /// Organisation, locality and country for the certificate subjects
    #[arg(long, default_value = "O=Quorate, L=London, C=GB")]
    subject: X500Name,
}

#[derive(Clone, Copy, ValueEnum)]
enum Link {
    /// Between bridges and floats: bridge.json, float.json and their trust stores
    Tunnel,
    /// Between nodes and bridges: artemis.json and its trust store, which both sides use
    Node,
}

pub(super) fn run(arguments: &Arguments, base: &Path) -> Result<()> {
    match arguments.link {
        Link::Tunnel => generate_tunnel_keys(arguments, base),
        Link::Node => generate_artemis_keys(arguments, base),
    }
}

/// The output directory and passwords for the key stores of a bridge's link to a float or node.
struct KeyFiles {
    dir: PathBuf,
    key_store_password: Zeroizing<String>,
    trust_store_password: Zeroizing<String>,
}

impl KeyFiles {
    fn new(arguments: &Arguments, base: &Path, dir: &str) -> Result<Self> {
        let default = || base.join(dir);
        Ok(Self {
            dir: arguments.directory.clone().unwrap_or_else(default),
            key_store_password: password_file::read_new(&arguments.key_store_password_file)?,
            trust_store_password: password_file::read_new(&arguments.trust_store_password_file)?,
        })
    }

    /// Returns the paths of the key store and the trust store for one side of a firewall link.
    fn paths(&self, side: &str) -> [PathBuf; 2] {
        [format!("{side}.json"), format!("{side}-trust.json")].map(|name| self.dir.join(name))
    }

    /// Fails if a key store to be generated exists. Mixing new and old ones would break the TLS
    /// link.
    fn check_not_existing(&self, names: &[&str]) -> Result<()> {
        for path in names.iter().flat_map(|name| self.paths(name)) {
            if path.exists() {
                bail!(
                    "{} already exists; generate the new keys in another directory, then \
                     replace the keys on both sides of the link",
                    path.display()
                );
            }
        }
        Ok(())
    }

    fn save(&self, name: &str, party: &TlsParty) -> Result<()> {
        let [key_store, trust_store] = self.paths(name);
        link_keys::save(
            party,
            (&key_store, self.key_store_password.as_str()),
            (&trust_store, self.trust_store_password.as_str()),
        )?;
        show!("{}, {}", key_store.display(), trust_store.display());
        Ok(())
    }
}

fn generate_tunnel_keys(arguments: &Arguments, base: &Path) -> Result<()> {
    const SIDES: [&str; 2] = ["bridge", "float"];
    let files = KeyFiles::new(arguments, base, "tunnel")?;
    files.check_not_existing(&SIDES)?;
    let subject = &arguments.subject;
    let names = [subject.with_common_name(SIDES[0])?, subject.with_common_name(SIDES[1])?];
    let parties = link_keys::generate(&subject.with_common_name("tunnel")?, &names, crate::now())?;
    for (name, party) in SIDES.iter().zip(&parties) {
        files.save(name, party)?;
    }
    show!(
        "Copy the two float stores to each float and the two bridge stores to each bridge. \
         Then set"
    );
    let [bridge, float] = names.map(|name| quorate_runtime::hocon::quote(name.as_str()));
    show!("in {FILE_NAME} of bridges: expectedCertificateSubject = {float}");
    show!("in {FILE_NAME} of floats : expectedCertificateSubject = {bridge}");
    Ok(())
}

fn generate_artemis_keys(arguments: &Arguments, base: &Path) -> Result<()> {
    const KEY_NAME: &str = "artemis";
    let files = KeyFiles::new(arguments, base, KEY_NAME)?;
    files.check_not_existing(&[KEY_NAME])?;
    let subject = &arguments.subject;
    let names = [subject.with_common_name(KEY_NAME)?];
    let ca_name = subject.with_common_name("artemis root")?;
    for party in link_keys::generate(&ca_name, &names, crate::now())? {
        files.save(KEY_NAME, &party)?;
    }
    show!(
        "Copy both stores to each node and bridge. Configure them in \
         messagingServerSslConfiguration on the"
    );
    show!("nodes and in artemisSSLConfiguration on the bridges.");
    Ok(())
}
