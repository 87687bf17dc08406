//! Finds and loads a node's configuration, for every command that needs it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail};
use clap::Args;
use quorate_identity::obfuscation::ObfuscationKey;
use quorate_node_config::{FILE_NAME, LoadOptions, NodeConfiguration};
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::host;
use zeroize::Zeroizing;

use super::apps;
use crate::exit::UsageError;
use crate::service::{PASSPHRASE_VARIABLE, RESERVED_VARIABLES, SEED_VARIABLE};

/// Options that locate and load a node's configuration.
#[derive(Args, Clone)]
pub(crate) struct NodeLocation {
    /// Base directory of the node
    #[arg(short, long, default_value = ".", global = true)]
    pub(crate) base_directory: PathBuf,
    /// Configuration file [default: node.conf in the base directory]
    #[arg(short = 'f', long, global = true)]
    config_file: Option<PathBuf>,
    /// Enable development mode, overriding the configuration
    #[arg(long, global = true)]
    pub(super) dev_mode: bool,
    /// Seed with which configuration values were obfuscated
    #[arg(long, global = true, env = SEED_VARIABLE, hide_env_values = true)]
    config_obfuscation_seed: Option<String>,
    /// Passphrase with which configuration values were obfuscated. Prefer the environment variable,
    /// because other users can see the command line
    #[arg(long, global = true, env = PASSPHRASE_VARIABLE, hide_env_values = true)]
    config_obfuscation_passphrase: Option<Zeroizing<String>>,
}

impl NodeLocation {
    /// Derives the key for obfuscated configuration values. Returns `None` if no passphrase was
    /// given. The seed defaults to an empty string.
    pub(super) fn obfuscation_key(&self) -> Option<ObfuscationKey> {
        let passphrase = self.config_obfuscation_passphrase.as_ref()?;
        let seed = self.config_obfuscation_seed.as_deref().unwrap_or_default();
        Some(ObfuscationKey::derive(seed, passphrase))
    }

    /// Returns the path of the configuration file.
    pub(super) fn file(&self) -> PathBuf {
        let default = || self.base_directory.join(FILE_NAME);
        self.config_file.clone().unwrap_or_else(default)
    }

    /// Returns the canonical path of the base directory, which must exist.
    pub(crate) fn base_dir(&self) -> Result<PathBuf> {
        crate::canonical_base_directory(&self.base_directory)
    }

    /// Like [`Self::base_dir`], for a command that reads no configuration file.
    pub(crate) fn base_dir_without_config(&self) -> Result<PathBuf> {
        self.expect_no_file()?;
        self.base_dir()
    }

    /// Refuses `-f`. Ignoring it would let a command act on another node than the file describes.
    pub(crate) fn expect_no_file(&self) -> Result<()> {
        if self.config_file.is_some() {
            bail!(UsageError("this command reads no configuration file; select the node with -b"));
        }
        Ok(())
    }

    /// Refuses `-b` and `-f`, for a command that does not act on a node.
    pub(crate) fn expect_unused(&self) -> Result<()> {
        if self.config_file.is_some() || self.base_directory != Path::new(".") {
            bail!(UsageError("this command does not act on a node, so it takes neither -b nor -f"));
        }
        Ok(())
    }

    /// Loads and validates the node's configuration.
    pub(crate) fn load_configuration(
        &self,
        on_unknown_keys: OnUnknownKeys,
    ) -> Result<NodeConfiguration> {
        let base_dir = self.base_dir()?;
        let options = LoadOptions {
            dev_mode: self.dev_mode.then_some(true),
            on_unknown_keys,
            obfuscation: self.obfuscation_key().map(Arc::new),
            ..load_options()
        };
        let file = self.config_file.as_deref();
        Ok(NodeConfiguration::load(&base_dir, file, &options)?)
    }
}

/// Returns the options for loading a node configuration with this process's environment variables,
/// host name and built-in applications.
pub(crate) fn load_options() -> LoadOptions {
    LoadOptions {
        environment: crate::environment(),
        reserved_variables: RESERVED_VARIABLES.to_vec(),
        built_in_apps: apps::built_in().iter().map(|app| app.name().to_owned()).collect(),
        machine_name: host::host_name().ok(),
        ..LoadOptions::default()
    }
}
