//! Adds a node with an active instance and a standby to a local network.

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_identity::X500Name;
use quorate_testkit::directory;

use super::{LocalNetwork, Ports, base_config, data_source_config};

/// Describes a node that runs as two instances sharing one database. Only one instance is active at
/// a time.
#[derive(Debug, Clone)]
pub(crate) struct InstancePair {
    pub(crate) organisation: &'static str,
    pub(crate) locality: &'static str,
    pub(crate) country: &'static str,
    /// The instance names, used as directory names and as `machineName`.
    pub(crate) instances: [&'static str; 2],
    /// The lease renewal interval (`updateInterval`).
    pub(crate) update_interval: Duration,
    pub(crate) wait_interval: Duration,
    /// Whether peers and clients connect through a load balancer instead of directly to the
    /// instances.
    pub(crate) balanced: bool,
}

impl LocalNetwork {
    /// Adds both instances, which advertise the same addresses. Writes the first instance's
    /// configuration and returns the second's, because the bootstrapper accepts each legal name
    /// only once.
    pub(super) fn add_pair(
        &mut self,
        pair: &InstancePair,
        instance_ports: [Ports; 2],
        balancer: Ports,
    ) -> Result<String> {
        let InstancePair {
            organisation,
            locality,
            country,
            ..
        } = pair;
        let name: X500Name = format!("O={organisation}, L={locality}, C={country}").parse()?;
        let advertised = if pair.balanced {
            vec![balancer.p2p]
        } else {
            instance_ports.iter().map(|ports| ports.p2p).collect()
        };
        let url = match self.new_database(organisation)? {
            Some(url) => url,
            None => {
                let file = self.path().join(format!("{organisation}.db"));
                format!("jdbc:sqlite:{}", file.display())
            }
        };
        let [first_ports, second_ports] = instance_ports;
        let instances = [
            (pair.instances[0], first_ports),
            (pair.instances[1], second_ports),
        ];
        let [first, second] = instances.map(|(instance, ports)| {
            let mut text = base_config(&name, &advertised, &ports);
            text.push_str(&data_source_config(&url));
            // Writing to a String cannot fail.
            let _ = write!(
                text,
                r#"enterpriseConfiguration {{ mutualExclusionConfiguration {{
  on = true
  machineName = "{instance}"
  updateInterval = {}
  waitInterval = {}
}} }}
"#,
                pair.update_interval.as_millis(),
                pair.wait_interval.as_millis()
            );
            self.add_node(instance, name.clone(), ports);
            text
        });
        self.balancer = pair.balanced.then_some(balancer);
        self.write_file(&format!("{organisation}_node.conf"), &first)?;
        Ok(second)
    }

    /// Turns the directory that the bootstrapper created for the pair into one directory per
    /// instance. The two are identical, including the keys, except that the second gets
    /// `configuration` as its `node.conf`.
    pub(super) fn split_pair_dir(&self, pair: &InstancePair, configuration: &str) -> Result<()> {
        let bootstrapped = self.path().join(pair.organisation);
        let [first, second] = pair.instances.map(|instance| self.path().join(instance));
        fs::rename(&bootstrapped, &first)
            .and_then(|()| directory::copy(&first, &second))
            .with_context(|| {
                format!(
                    "cannot copy {} to {}",
                    bootstrapped.display(),
                    second.display()
                )
            })?;
        self.write_file(&format!("{}/node.conf", pair.instances[1]), configuration)
    }
}
