//! Decodes the `notary` section.

use std::path::Path;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_notary::{
    BATCH_INPUT_STATES, BATCH_SIZE, ETA_THRESHOLD, MEMBER_STATES_PER_SECOND, Options, QUEUE_SIZE,
};
use quorate_runtime::config::Section;

use super::database::DatabaseConfiguration;
use super::ordering::OrderingConfiguration;

const DAY: Duration = Duration::from_secs(86_400);
const DEFAULT_DEPOSIT_RETENTION: Duration = DAY.saturating_mul(35);
const DEFAULT_MAX_DEPOSIT_BYTES: u64 = 40 << 30;

/// The settings of a node's notary service.
#[derive(Debug, Clone)]
pub struct NotaryConfiguration {
    /// Whether the notary is validating, and its batch and queue limits.
    pub service: Options,
    /// The notary name that appears in transactions, if it differs from the node's legal name. All
    /// workers of a cluster share this name.
    pub service_legal_name: Option<X500Name>,
    /// The database in which the notary's workers record spent states. If `None`, the node's own
    /// database is used.
    pub shared_database: Option<DatabaseConfiguration>,
    /// The ordering channel that decides requests, if this node is a worker of a notary cluster.
    /// Its own database then holds a replica of the spent states.
    pub ordering: Option<OrderingConfiguration>,
    /// Whether the notary serves although its database has only asynchronous standbys, whose
    /// promotion can lose spent states.
    pub accept_asynchronous_replication: bool,
    /// How long this worker keeps the deposits of members.
    pub deposit_retention: Duration,
    /// The total size of the deposits that this worker keeps for all members, in bytes.
    pub max_deposit_bytes: u64,
}

pub(crate) fn decode(
    root: &Section<'_>,
    base: &Path,
    dev_mode: bool,
    my_legal_name: Option<&X500Name>,
) -> Option<NotaryConfiguration> {
    let section = root.section("notary");
    if !section.is_present() {
        return None;
    }
    if !section.has("validating") {
        section.report_problem(
            "validating",
            "is missing; set it to true if the notary should verify whole transactions, \
             otherwise to false",
        );
    }
    let validating = section.boolean_or("validating", false);
    let service_legal_name = section.parsed::<X500Name>("serviceLegalName");
    if service_legal_name.is_some() && service_legal_name.as_ref() == my_legal_name {
        section.report_problem(
            "serviceLegalName",
            "is the node's own name; a notary cluster needs a different name, and a \
             single-node notary needs none",
        );
    }
    let accept_asynchronous_replication =
        section.boolean_or("acceptAsynchronousReplication", false);
    check_provider(&section);
    let eta_threshold = section.duration_or(
        "etaMessageThresholdSeconds",
        "seconds",
        ETA_THRESHOLD,
        Duration::ZERO..=Duration::from_secs(86_400),
    );
    let deposit_retention = section.duration_or(
        "depositRetention",
        "milliseconds",
        DEFAULT_DEPOSIT_RETENTION,
        DAY..=DAY * 3650,
    );
    let max_deposit_bytes =
        section.bytes_or("maxDepositSize", DEFAULT_MAX_DEPOSIT_BYTES, 1 << 20..=1 << 50);

    let jpa = section.section("jpa");
    let number = |key, default: usize, range| jpa.integer_or(key, default as u64, range) as usize;
    let service = Options {
        validating,
        closed: section.boolean_or("closed", false),
        batch_size: number("maxBatchSize", BATCH_SIZE, 1..=10_000),
        batch_input_states: number("maxBatchInputStates", BATCH_INPUT_STATES, 1..=1_000_000),
        queue_size: number("maxQueueSize", QUEUE_SIZE, 1..=1_000_000),
        eta_threshold,
        member_states_per_second: section.integer_or(
            "maxMemberStatesPerSecond",
            MEMBER_STATES_PER_SECOND,
            1..=1_000_000_000,
        ),
    };
    for key in ["batchTimeoutMs", "generateNativeSQL", "maxInputStates"] {
        jpa.note_unneeded(
            key,
            "requests are batched automatically while the previous batch is being committed",
        );
    }
    for key in [
        "maxDBTransactionRetryCount",
        "connectionRetries",
        "backOffIncrement",
        "backOffBase",
        "backOffBaseMs",
    ] {
        jpa.note_unneeded(key, "a batch that fails to commit is retried for at least ten seconds");
    }
    let shared_database = shared_database(&jpa, base, dev_mode);
    let ordering = super::ordering::decode(&section, base);
    if ordering.is_some() && shared_database.is_some() {
        section.report_problem(
            "ordering",
            "cannot be combined with notary.jpa.dataSourceProperties, because each worker of a \
             notary cluster keeps spent states in its own database; remove one of them. To move \
             an existing notary to a cluster, run `quorate notary seal` first",
        );
    } else if ordering.is_some() && !section.has("serviceLegalName") {
        section.report_problem(
            "serviceLegalName",
            "is missing: the workers of a notary cluster need a service name, and it must be \
             the same on all of them",
        );
    } else if shared_database.is_some() && service_legal_name.is_none() {
        section.report_problem(
            "serviceLegalName",
            "is missing: notary workers that share a database need a service name, and it \
             must be the same on all of them",
        );
    }
    jpa.finish();
    section.finish();
    Some(NotaryConfiguration {
        service,
        service_legal_name,
        shared_database,
        ordering,
        accept_asynchronous_replication,
        deposit_retention,
        max_deposit_bytes,
    })
}

/// Decodes the database that a notary's workers share, if one is configured.
fn shared_database(
    jpa: &Section<'_>,
    base: &Path,
    dev_mode: bool,
) -> Option<DatabaseConfiguration> {
    // Corda's documentation uses both names for this section.
    if jpa.has("dataSourceProperties") {
        jpa.reject_if_set("dataSource", "is an alias of dataSourceProperties; keep one of the two");
    }
    let mut names = ["dataSourceProperties", "dataSource"].into_iter();
    if let Some(key) = names.find(|key| jpa.has(key)) {
        let mut database = super::database::decode_shared(jpa, key, base, dev_mode)?;
        database.command_args.push_str(" --mode JPA_NOTARY");
        return Some(database);
    }
    jpa.note_unneeded(
        "database",
        "without dataSourceProperties, the notary stores spent states in the node's own \
         database",
    );
    None
}

/// Rejects unsupported uniqueness providers, whether they are selected by Corda class name or by
/// section.
fn check_provider(section: &Section<'_>) {
    const RAFT: &str = "Corda's Raft notary is replaced by notary.ordering, whose workers share a \
         Raft ordering channel; remove this key, and create the workers and orderers with \
         `quorate notary cluster generate`";
    const BFT: &str = "a BFT-SMaRt notary is not supported; remove this key to store spent states \
         in the node's database, and run the node hot-cold";
    const MYSQL: &str = "a MySQL notary is not supported; use notary { validating = … } on a node \
         with PostgreSQL";
    section.reject_if_set("raft", RAFT);
    section.reject_if_set("bftSMaRt", BFT);
    section.reject_if_set("mysql", MYSQL);
    section.note_unneeded("extraConfig", "the notary has no further settings");
    let Some(class) = section.text("className") else {
        return;
    };
    let class = class.to_ascii_lowercase();
    let built_in = ["jpa", "simplenotary", "validatingnotary"];
    if class.contains("raft") {
        section.report_problem("className", RAFT);
    } else if class.contains("bft") {
        section.report_problem("className", BFT);
    } else if class.contains("mysql") {
        section.report_problem("className", MYSQL);
    } else if built_in.into_iter().any(|name| class.contains(name)) {
        let reason = "spent states are stored in the node's database";
        section.note_unneeded("className", reason);
    } else {
        let reason =
            "notaries cannot be loaded by class name; remove this key to use the node's database";
        section.report_problem("className", reason);
    }
}
