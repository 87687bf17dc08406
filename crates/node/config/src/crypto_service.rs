//! Decodes `cryptoServiceName` and related keys: which private keys are stored in an HSM, and how
//! to reach it.
//!
//! As in Corda, the connection settings are in a separate file (`cryptoServiceConf`). That file
//! holds the PIN, so it can be given stricter permissions.

use std::path::Path;
use std::time::Duration;

use quorate_flow::SigningRetries;
use quorate_hsm::{DEFAULT_SESSIONS, DEFAULT_TIMEOUT, MAX_SESSIONS, Options};
use quorate_identity::SignatureScheme;
use quorate_identity::node_keys::KeyPurpose;
use quorate_node_keys::hsm::{CryptoServices, HsmConfiguration, KeyAliases};
use quorate_runtime::config::{ConfigError, Report, Section, expand_dotted_keys};
use quorate_runtime::hocon;
use quorate_runtime::tasks::error_chain;

use super::{LoadOptions, deobfuscate, substitution_variables};

/// The `cryptoServiceName` that selects an HSM from any vendor.
const PKCS11: &str = "PKCS11";

/// The `cryptoServiceName` that selects file-based key stores.
const FILE_BASED: &str = "BC_SIMPLE";

/// The key that names the file with the HSM's connection settings.
const FILE: &str = "cryptoServiceConf";

/// The maximum absolute value of `cryptoServiceFlowRetryCount`.
const MAX_RETRIES: i64 = 1_000;

/// The maximum length of a key alias, in bytes.
const MAX_ALIAS_BYTES: usize = 100;

/// Returns the configuration key, under `enterpriseConfiguration`, that sets the HSM key alias for
/// `purpose`.
const fn alias_key(purpose: KeyPurpose) -> &'static str {
    match purpose {
        KeyPurpose::NodeCa => "clientCaKeyAlias",
        KeyPurpose::LegalIdentity => "identityKeyAlias",
        KeyPurpose::NotaryService => "distributedNotaryKeyAlias",
        KeyPurpose::Tls => "tlsKeyAlias",
    }
}

pub(crate) fn decode(
    root: &Section<'_>,
    enterprise: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
) -> CryptoServices {
    let timeout = timeout(root);
    let identity = decode_token(root, report, base, options, timeout);
    let tls_section = enterprise.section("tlsCryptoServiceConfig");
    let tls = decode_token(&tls_section, report, base, options, timeout);
    tls_section.finish();
    enterprise.warn_ignored(
        "previousIdentityKeyAliases",
        "a node never changes its identity key, so there are no previous keys",
    );
    let mut aliases = KeyAliases::default();
    for (purpose, alias) in &mut aliases.0 {
        let key = alias_key(*purpose);
        let Some(configured) = enterprise.text(key) else {
            continue;
        };
        let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if configured.is_empty()
            || configured.len() > MAX_ALIAS_BYTES
            || !configured.chars().all(allowed)
        {
            enterprise.report_problem(
                key,
                format!("must be 1 to {MAX_ALIAS_BYTES} lower case letters, digits and hyphens"),
            );
        }
        let in_hsm = match purpose {
            KeyPurpose::Tls => tls.is_some(),
            _ => identity.is_some(),
        };
        if !in_hsm && configured != *alias {
            enterprise.report_warning(
                key,
                "has no effect: this key is stored in a file, where its alias is fixed",
            );
        }
        *alias = configured;
    }
    CryptoServices { identity, tls, aliases, flow_retries: flow_retries(root) }
}

/// Decodes Corda's `cryptoServiceFlowRetryCount`. The absolute value is the number of retries.
/// After the last retry, a positive value sends the flow to the flow hospital, and any other value
/// returns the error to the flow.
fn flow_retries(root: &Section<'_>) -> SigningRetries {
    const KEY: &str = "cryptoServiceFlowRetryCount";
    let mut count = root.parsed_or::<i64>(KEY, -2);
    if !(-MAX_RETRIES..=MAX_RETRIES).contains(&count) {
        root.report_problem(
            KEY,
            format!("must be an integer from -{MAX_RETRIES} to {MAX_RETRIES}"),
        );
        count = -2;
    }
    SigningRetries {
        retries: u32::try_from(count.unsigned_abs()).unwrap_or(u32::MAX),
        hospitalise: count > 0,
    }
}

fn timeout(root: &Section<'_>) -> Duration {
    root.duration_or(
        "cryptoServiceTimeout",
        "milliseconds",
        DEFAULT_TIMEOUT,
        Duration::from_millis(10)..=Duration::from_secs(600),
    )
}

/// Decodes `cryptoServiceName`, `cryptoServiceConf` and `cryptoServiceTimeout` for a server other
/// than a node. Returns `None` if its keys are in files, or if it has reported a problem.
pub fn decode_hsm(
    root: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
) -> Option<HsmConfiguration> {
    decode_token(root, report, base, options, timeout(root))
}

fn decode_token(
    section: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
    timeout: Duration,
) -> Option<HsmConfiguration> {
    const NAME: &str = "cryptoServiceName";
    let name = section.text(NAME);
    let file = section.text(FILE);
    match name.as_deref() {
        None | Some(FILE_BASED) => {
            if file.is_some() {
                section.report_problem(
                    FILE,
                    format!("requires cryptoServiceName = {PKCS11}; set that, or remove this key"),
                );
            }
            return None;
        }
        Some(PKCS11) => {}
        Some(other) => {
            section.report_problem(
                NAME,
                format!(
                    "{other} is not supported: every HSM is accessed through its PKCS#11 \
                     library; use {PKCS11} and name the library in cryptoServiceConf, or use \
                     {FILE_BASED} to store the keys in files"
                ),
            );
            return None;
        }
    }
    let Some(file) = file else {
        section.report_problem(
            FILE,
            "is missing; set it to a file that defines library, tokenLabel and pin",
        );
        return None;
    };
    decode_file(&base.join(file), section, report, base, options, timeout)
}

/// Loads a file in the format of `cryptoServiceConf`, for a command without a configuration file.
///
/// # Errors
/// Returns an error if the file cannot be read or contains invalid settings.
pub fn load_hsm_file(path: &Path, options: &LoadOptions) -> Result<HsmConfiguration, ConfigError> {
    let report = Report::new(options.on_unknown_keys);
    let base = Path::new(".");
    let decoded =
        decode_file(path, &Section::root(None, &report), &report, base, options, DEFAULT_TIMEOUT);
    report.finish()?;
    Ok(decoded.expect("a configuration without problems is complete"))
}

fn decode_file(
    path: &Path,
    section: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
    timeout: Duration,
) -> Option<HsmConfiguration> {
    let variables = substitution_variables(&options.environment, base);
    let tree = hocon::parse_file_and_list(path, &variables)
        .inspect_err(|error| section.report_problem(FILE, error_chain(error)));
    let (tree, files) = tree.ok()?;
    report.add_files(files);
    let mut tree = expand_dotted_keys(tree);
    let mut obfuscated_keys = std::collections::BTreeSet::new();
    let key = options.obfuscation.as_deref();
    deobfuscate(&mut tree, FILE, key, report, &mut obfuscated_keys);
    let conf = section.external_section(FILE, &tree);
    let library = conf
        .required::<String>("library", "set it to the path of the HSM vendor's PKCS#11 library");
    let token =
        conf.required::<String>("tokenLabel", "set it to the label of the token or partition");
    let pin = conf.secret("pin");
    if pin.as_ref().is_none_or(quorate_runtime::Secret::is_empty) {
        conf.report_problem("pin", "is missing; set it to the token's user PIN");
    }
    let sessions =
        conf.integer_or("sessions", DEFAULT_SESSIONS as u64, 1..=MAX_SESSIONS as u64) as usize;
    let scheme = match conf.text("signatureScheme").as_deref() {
        None | Some("ECDSA_SECP256R1_SHA256") => SignatureScheme::EcdsaP256,
        Some("EDDSA_ED25519_SHA512") => SignatureScheme::Ed25519,
        Some(_) => {
            conf.report_problem(
                "signatureScheme",
                "must be ECDSA_SECP256R1_SHA256 or EDDSA_ED25519_SHA512",
            );
            SignatureScheme::EcdsaP256
        }
    };
    conf.finish();
    Some(HsmConfiguration {
        options: Options {
            library: base.join(library?),
            token: token?,
            pin: pin?,
            sessions,
            timeout,
        },
        scheme,
    })
}
