//! `quorate notary cluster`: generates a notary cluster, and changes its workers and record keys.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{ArgGroup, Args, Subcommand};
use quorate_identity::X500Name;
use quorate_node_network::map::node_info_file;
use quorate_notary_cluster::generate::{
    ClusterAdmin, ClusterPlan, Machine, WorkerAddress, generate,
};

const DOORMAN_HINT: &str = "If the network has a doorman, do not run the bootstrapper or copy node \
    infos. Add networkServices and notary.ordering.initialDigest to each worker's node.conf, and \
    run `quorate node register` on its machine. All workers but the first need \
    --notary-key.";

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write the keys, configurations and genesis block of a cluster into a network directory
    Generate(GenerateArguments),
    /// Join the orderers of a new cluster to its channel, once. All of them must be running
    CreateChannel {
        #[command(flatten)]
        admin: AdminDirectory,
        /// Admin endpoints of all orderers, separated by commas, if the generated ones are not
        /// reachable from this machine
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        orderers: Option<Vec<String>>,
        /// Timeout in seconds for each orderer's response
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
        timeout: u64,
    },
    /// Write the directory of a new worker
    AddWorker {
        #[command(flatten)]
        admin: AdminDirectory,
        /// DNS name or IP address at which members reach the worker
        #[arg(long)]
        host: String,
        /// Port for other nodes
        #[arg(long, default_value_t = WorkerAddress::P2P_PORT)]
        p2p_port: u16,
        /// RPC port
        #[arg(long, default_value_t = WorkerAddress::RPC_PORT)]
        rpc_port: u16,
        /// Port for health checks and metrics
        #[arg(long, default_value_t = WorkerAddress::OPERATIONS_PORT)]
        operations_port: u16,
    },
    /// Revoke a worker's access to the channel. A majority of the orderers must be running
    RemoveWorker {
        #[command(flatten)]
        admin: AdminDirectory,
        /// Number of the worker, as in the name of its directory
        number: u32,
        /// Timeout in seconds for each orderer's response
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
        timeout: u64,
    },
    /// Replace the key that encrypts the cluster's records, in two phases: --add, then --activate
    #[command(group = ArgGroup::new("phase").required(true))]
    RotateKey {
        #[command(flatten)]
        admin: AdminDirectory,
        /// Add a key with which workers decrypt, but do not encrypt yet, and print its ID
        #[arg(long, group = "phase")]
        add: bool,
        /// Encrypt with this added key. Every worker must already have been restarted with it
        #[arg(long, value_name = "ID", group = "phase")]
        activate: Option<String>,
    },
}

#[derive(Args)]
pub(super) struct GenerateArguments {
    /// Network directory, on which `quorate network bootstrap` runs afterwards
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// The notary's name in transactions
    #[arg(long, default_value = "O=Notary, L=Zurich, C=CH")]
    name: X500Name,
    /// DNS names or IP addresses of three or five machines, separated by commas. By default, the
    /// cluster runs on this machine
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1,127.0.0.1,127.0.0.1")]
    hosts: Vec<String>,
    /// Verify whole transactions. The workers then need the network's applications
    #[arg(long)]
    validating: bool,
}

#[derive(Args)]
pub(super) struct AdminDirectory {
    /// The cluster's admin directory, which `quorate notary cluster generate` wrote
    #[arg(long, value_name = "DIR", default_value = "notary-admin")]
    admin_dir: PathBuf,
}

impl AdminDirectory {
    fn open(&self) -> Result<ClusterAdmin> {
        Ok(ClusterAdmin::open(&self.admin_dir)?)
    }
}

pub(super) async fn run(command: Command, dev_mode: bool) -> Result<ExitCode> {
    match command {
        Command::Generate(arguments) => {
            generate_cluster(arguments, dev_mode)?;
        }
        Command::CreateChannel { admin, orderers, timeout } => {
            admin.open()?.create_channel(orderers.as_deref(), Duration::from_secs(timeout)).await?;
            show!(
                "Created the channel. Back up {}, which records that.",
                admin.admin_dir.display()
            );
        }
        Command::AddWorker { admin, host, p2p_port, rpc_port, operations_port } => {
            let address = WorkerAddress { host, p2p_port, rpc_port, operations_port };
            add_worker(&admin.open()?, &address)?;
        }
        Command::RemoveWorker { admin, number, timeout } => {
            remove_worker(&admin.open()?, number, Duration::from_secs(timeout)).await?
        }
        Command::RotateKey { admin, activate: None, .. } => {
            let cluster = admin.open()?;
            let (id, updated) = cluster.add_key()?;
            show!("Added the record key {id}.");
            print_distribution(&cluster, &updated);
            show!(
                "When EVERY worker has restarted, run: quorate notary cluster rotate-key \
                 --activate {id} --admin-dir {}",
                admin.admin_dir.display()
            );
        }
        Command::RotateKey { admin, activate: Some(key), .. } => {
            let cluster = admin.open()?;
            let updated = cluster.activate_key(&key)?;
            show!("The record key {key} is now first, so workers that load it encrypt with it.");
            print_distribution(&cluster, &updated);
            show!("Keep the older keys while any block or snapshot that you need uses them.");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn generate_cluster(arguments: GenerateArguments, dev_mode: bool) -> Result<()> {
    let plan = ClusterPlan {
        service_name: arguments.name,
        validating: arguments.validating,
        dev_mode,
        machines: Machine::with_default_ports(&arguments.hosts),
    };
    let generated = generate(&plan, &arguments.dir)?;
    show!("Generated the notary cluster {}.", plan.service_name);
    show!(
        "{} holds the channel's CA keys. Back it up, and copy it to no machine.\n",
        plan.admin_directory(&arguments.dir).display()
    );
    show!("Next, run: quorate network bootstrap --dir {}", arguments.dir.display());
    show!("Then copy each machine's two directories to it, and start its servers:");
    for (machine, directories) in plan.machines.iter().zip(&generated) {
        show!(
            "\n{}:\n  quorate orderer --config-path {}\n  quorate node -b {}",
            machine.host,
            directories.orderer_directory.display(),
            directories.worker_directory.display()
        );
    }
    show!(
        "\nWhen all orderers are running, run: quorate notary cluster create-channel --admin-dir {}",
        plan.admin_directory(&arguments.dir).display()
    );
    show!("\n{DOORMAN_HINT}");
    let hosts = &arguments.hosts;
    if (1..hosts.len()).any(|index| hosts[..index].contains(&hosts[index])) {
        show!(
            "\nWARNING: several orderers share a host, so the loss of that host may stop the \
             notary."
        );
    }
    Ok(())
}

fn add_worker(cluster: &ClusterAdmin, address: &WorkerAddress) -> Result<()> {
    let (name, directory) = cluster.add_worker(address)?;
    show!(
        "Generated the worker {name} in {}. Next:\n\
         1. Run: quorate network bootstrap --dir {}\n\
         2. Copy the worker's directory to {}.\n\
         3. If the channel was pruned or the notary was migrated, run `quorate notary snapshot \
         restore` there.\n\
         4. Start the worker, and copy its {} to additional-node-infos on every node.",
        directory.display(),
        cluster.network_directory().display(),
        address.host,
        node_info_file(&name)
    );
    show!("{DOORMAN_HINT}");
    Ok(())
}

async fn remove_worker(cluster: &ClusterAdmin, number: u32, timeout: Duration) -> Result<()> {
    let revocation = cluster.remove_worker(number, timeout).await?;
    let name = &revocation.name;
    match revocation.block {
        Some(block) => show!("{name} has no access to the channel after block {block}."),
        None => show!("{name} already has no access to the channel."),
    }
    show!(
        "Next:\n\
         1. Stop the worker, and delete its directory on its machine and at {}.\n\
         2. Make additional-node-infos/{} an empty file on every node, also in the network \
         directory. If the network has a doorman, ask its operator to revoke {name} instead.\n\
         3. Rotate the record key with `quorate notary cluster rotate-key`.\n\
         WARNING: every copy of the worker's directory still has the notary's signing key. If one \
         was stolen, replace the notary.",
        revocation.directory.display(),
        node_info_file(name)
    );
    Ok(())
}

fn print_distribution(cluster: &ClusterAdmin, updated: &[PathBuf]) {
    for directory in updated {
        show!("Updated {}", directory.display());
    }
    show!(
        "Copy {} to ordering/record-keys on each worker's machine, and restart the workers one \
         at a time.",
        cluster.key_file().display()
    );
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Notary {
        #[command(flatten)]
        arguments: crate::node::notary::Arguments,
    }

    async fn notary(command: &str, directory: PathBuf) -> Result<ExitCode> {
        let words = command.split(' ').chain(directory.to_str());
        crate::node::notary::run(Notary::try_parse_from(words)?.arguments, Vec::new()).await
    }

    #[tokio::test]
    async fn commands_need_no_node_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let network = directory.path().join("network");
        let generate = "notary cluster generate --dev-mode --dir";
        assert_eq!(notary(generate, network.clone()).await.unwrap(), ExitCode::SUCCESS);
        for command in [
            "notary cluster add-worker --host 127.0.0.1 --p2p-port 12002 --admin-dir",
            "notary cluster rotate-key --add --admin-dir",
        ] {
            let error = notary(command, network.clone()).await.unwrap_err();
            assert!(error.to_string().contains("not the admin directory"));
            let code = notary(command, network.join("notary-admin")).await.unwrap();
            assert_eq!(code, ExitCode::SUCCESS);
        }
        for (worker, port) in [(1, 11002), (3, 11202), (4, 12002)] {
            let file = network.join(format!("notary-worker{worker}/node.conf"));
            let text = std::fs::read_to_string(file).unwrap();
            assert!(text.contains(&format!("p2pAddress = \"127.0.0.1:{port}\"")));
            assert!(text.contains("devMode = true"));
        }
    }
}
