//! Checks whether Quorate would serve an existing installation, with the validation that runs at
//! startup. It writes nothing, takes no lock and binds no port, so the orderer may be running.

use std::collections::BTreeSet;
use std::error::Error;

use futures::future::join_all;
use quorate_blockstore::Ledgers;
use quorate_blockstore::backup::{chain_dir, list_channels};
use quorate_blockstore::verify::{Severity, verify_chain};
use quorate_fabric::block;
use quorate_fabric::config::{ChannelConfig, raft_config};
use quorate_fabric::proto::common::Block;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::public_key;
use quorate_orderer_admin::grpc::{Destination, check_connection};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Tasks};
use tokio::time::timeout;

use super::storage::read_bootstrap_block;
use super::takeover::{OUTDATED, is_outdated};
use super::tls::TlsConfigs;
use super::{LocalIdentity, check_expiry};
use crate::channel::consenters::Consenters;
use crate::config::{BootstrapMethod, Options};
use crate::registrar::{Incarnations, JoinBlock};

/// The result of a preflight check. Each line starts with the part that it is about.
#[derive(Debug, Default)]
pub struct PreflightReport {
    /// What Quorate would not serve.
    pub problems: Vec<String>,
    /// The state of each channel.
    pub notes: Vec<String>,
}

/// Checks the identity, the TLS files, every channel and the connections to the other consenters.
/// Calls `progress` with a channel's name and the verified and total bytes of its ledger. Blocks
/// the thread while it reads files.
pub async fn preflight(
    options: &Options,
    clock: &Clock,
    progress: &mut dyn FnMut(&str, u64, u64),
) -> PreflightReport {
    let mut checker = Checker {
        options,
        tls: None,
        others: BTreeSet::new(),
        subject: "configuration".to_owned(),
        report: PreflightReport::default(),
    };
    if let Some(local) = checker.check(LocalIdentity::load(&options.general)) {
        checker.check(check_expiry(&local, options, clock));
    }
    checker.tls = checker.check(TlsConfigs::load(options, clock));
    let location = &options.file_ledger.location;
    let ledgers = checker.check(list_channels(location)).unwrap_or_default();
    let pending = checker.check(Ledgers::pending(location)).unwrap_or_default();
    let channels = BTreeSet::from_iter(ledgers.iter().chain(pending.joins.keys()));
    if channels.is_empty() && options.general.bootstrap_method == BootstrapMethod::File {
        checker.check(read_bootstrap_block(&options.general));
    }
    for channel in channels {
        checker.subject = format!("channel {channel}");
        if pending.removals.contains(channel) {
            checker.note("its removal will be completed");
            continue;
        }
        let join = pending.joins.get(channel);
        if let Some(bytes) = join {
            let now = UnixTime(clock.now_seconds());
            if let Some(join) = checker.check(JoinBlock::validate_at(bytes.clone(), now, |_| false))
            {
                checker.note(&format!("joining with block {}", join.number()));
                checker.check_clients(&join.config);
                checker.add_consenters(channel, &join.config);
            }
        }
        if ledgers.contains(channel) {
            checker.check_channel(channel, join.is_some(), &mut |done, total| {
                progress(channel, done, total)
            });
        }
    }
    checker.check_connections().await;
    checker.report
}

struct Checker<'a> {
    options: &'a Options,
    tls: Option<TlsConfigs>,
    /// The other consenters of the channels in which this orderer is a consenter.
    others: BTreeSet<Destination>,
    /// The part that is being checked.
    subject: String,
    report: PreflightReport,
}

impl Checker<'_> {
    fn note(&mut self, text: &str) {
        self.report.notes.push(format!("{}: {text}", self.subject));
    }

    fn problem(&mut self, text: &str) {
        self.report.problems.push(format!("{}: {text}", self.subject));
    }

    fn check<T>(&mut self, result: Result<T, impl Error + 'static>) -> Option<T> {
        result.map_err(|error| self.problem(&error_chain(&error))).ok()
    }

    /// Returns `None` as soon as the remaining checks are impossible.
    fn check_channel(
        &mut self,
        channel: &str,
        is_joining: bool,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Option<()> {
        let location = &self.options.file_ledger.location;
        let chain = self.check(verify_chain(&chain_dir(location, channel), channel, progress))?;
        let mut config = None;
        if let Some(block) = &chain.config_block {
            // This comes first, because the blocks of an unsupported channel look damaged.
            let config = config.insert(self.check(ChannelConfig::from_block(block))?);
            self.check_clients(config);
            let metadata = self.check(raft_config::metadata(config))?;
            self.check(raft_config::options(&metadata));
        }
        let mut findings = chain.findings.iter();
        if let Some(damage) = findings.find(|finding| finding.severity == Severity::Damage) {
            let number = damage.block;
            let message = &damage.message;
            self.problem(&format!("block {number}: {message}; see `quorate orderer verify`"));
        }
        let config = config?;
        if !is_joining {
            self.add_consenters(channel, &config);
        }
        let newest = chain.newest?;
        let metadata = self.check(block::consenter_metadata(&newest))?;
        let consenters = self.check(Consenters::new(metadata.as_ref(), config.raft_metadata()))?;
        let is_consenter = self.tls.as_ref().map(|tls| tls.is_consenter(&config));
        let role = match is_consenter {
            Some(true) => ", including this orderer",
            Some(false) => ", not including this orderer",
            None => "",
        };
        self.note(&format!("{} block(s), {} consenter(s){role}", chain.height, consenters.count()));
        if !Incarnations::exists(location, channel) {
            self.check_wal(channel, &newest, is_consenter == Some(true) && !is_joining);
        }
        Some(())
    }

    fn add_consenters(&mut self, channel: &str, config: &ChannelConfig) {
        let Some(tls) = &self.tls else { return };
        tls.trust.update_channel(channel, config);
        if !tls.is_consenter(config) {
            return;
        }
        let own = tls.own_certificate.as_ref().map(|own| &own.public_key);
        for consenter in &config.raft_metadata().consenters {
            if let Ok(key) = public_key(&consenter.server_tls_cert)
                && Some(&key) != own
            {
                self.others.insert(Destination {
                    host: consenter.host.clone(),
                    // Port 0 is reported as unreachable.
                    port: u16::try_from(consenter.port).unwrap_or(0),
                    public_keys: vec![key],
                });
            }
        }
    }

    async fn check_connections(&mut self) {
        let others = std::mem::take(&mut self.others);
        let tls = self.tls.as_ref().and_then(|tls| tls.client.as_ref());
        let limit = self.options.general.cluster.dial_timeout;
        let tasks = Tasks::new("preflight");
        let checks =
            others.iter().map(|other| timeout(limit, check_connection(other, tls, &tasks)));
        let results = join_all(checks).await;
        let _ = tasks.stop(limit).await;
        let advice = "check that it is running, the TLS settings, HTTPS_PROXY and NO_PROXY";
        for (other, result) in others.iter().zip(results) {
            self.subject = format!("consenter {other}");
            match result {
                Ok(Ok(())) => self.note("connected"),
                Ok(Err(error)) => self.problem(&format!("cannot connect: {error}; {advice}")),
                Err(_) => self.problem(&format!("cannot connect within {limit:?}; {advice}")),
            }
        }
    }

    fn check_clients(&mut self, config: &ChannelConfig) {
        for msp in config.membership().msps().filter(|msp| msp.is_idemix()) {
            let id = msp.id();
            self.problem(&format!(
                "the clients of {id} would be rejected, because Idemix is not supported"
            ));
        }
    }

    fn check_wal(&mut self, channel: &str, newest: &Block, is_required: bool) {
        let files = self.options.consensus.fabric_files();
        // A running orderer may write or delete a file while it is being read.
        let retry = |_| files.read(channel);
        match self.check(files.read(channel).or_else(retry).or_else(retry)) {
            Some(Some(state)) if is_required && is_outdated(&state, newest) => {
                self.problem(OUTDATED)
            }
            Some(None) if is_required => self.problem(&format!(
                "this consenter has no WAL in {}; set Consensus.WALDir and Consensus.SnapDir to \
                 the absolute paths that Fabric's orderer uses",
                files.wal_dir.display()
            )),
            _ => {}
        }
    }
}
