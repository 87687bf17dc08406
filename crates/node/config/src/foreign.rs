//! Handles Corda configuration keys that Quorate does not implement. Most are accepted, so that
//! existing files keep working. A few are rejected.

use quorate_runtime::config::Section;
use quorate_runtime::hocon::Value;

/// Corda configuration keys that Quorate does not need. They are accepted with a note.
const UNNEEDED: &[(&[&str], &str)] = &[
    (&["jarDirs"], "database drivers are built in"),
    (&["cordappDirectories"], "packages are loaded only from cordapps/ in the base directory"),
    (
        &["cordappSignerKeyFingerprintBlacklist", "blacklistedAttachmentSigningKeys"],
        "contracts are identified by their code hash, not by their signer",
    ),
    (
        &["tlsCertCrlDistPoint", "tlsCertCrlIssuer"],
        "CRLs arrive with the network map, and revoke a node's CA",
    ),
    (&["crlCheckArtemisServer"], "inbound connections are always checked against the CRLs"),
    (&["verifierType"], "contracts are verified in this process"),
    (
        &["noLocalShell", "localShellAllowExitInSafeMode", "localShellUnsafe", "manAllowed"],
        "the shell is a separate command: quorate shell",
    ),
    (&["enableSNI"], "SNI is always sent"),
    (&["disableFreshIdentitiesWarning"], "the node logs no such warning"),
    (&["useOpenSsl"], "TLS is built in"),
    (&["sslHandshakeTimeout"], "the handshake timeout is built in"),
    (&["lazyBridgeStart"], "the node connects to a peer when it has a message to send"),
    (
        &[
            "attachmentCacheBound",
            "transactionCacheSizeMegaBytes",
            "attachmentContentCacheSizeMegaBytes",
        ],
        "cache limits are built in",
    ),
    (&["jmxMonitoringHttpPort", "jmxReporterType"], "metrics are served at operations.address"),
    (
        &[
            "devModeOptions",
            "jvmArgs",
            "systemProperties",
            "quasarExcludePackages",
            "reloadCheckpointAfterSuspend",
        ],
        "Quorate does not run on a JVM",
    ),
    (&["h2Settings", "h2port", "h2Port"], "Quorate does not use H2"),
    (&["flowExternalOperationThreadPoolSize"], "the node chooses its concurrency automatically"),
];

/// Corda configuration keys that are accepted with a warning, because they request behaviour that
/// Quorate does not provide.
const NO_EFFECT: &[(&[&str], &str)] = &[
    (&["extraNetworkMapKeys"], "private network maps are not supported"),
    (
        &["networkParameterAcceptanceSettings"],
        "an operator must accept every network parameter update, with `run \
         acceptNewNetworkParameters` in the shell",
    ),
    (&["certificateChainCheckPolicies"], "every peer's certificates must lead to a trusted root"),
    (
        &["sshd"],
        "the node has no SSH server; run `quorate shell` on a host that can reach its RPC \
         address",
    ),
    (&["graphiteOptions"], "metrics are not pushed; scrape them from operations.address"),
    (&["flowOverrides"], "the application decides which responder handles each flow"),
    (
        &["baseDirectory"],
        "the base directory is set with --base-directory; this key only changes the value of \
         ${baseDirectory}",
    ),
    (&["freshIdentitiesConfiguration"], "confidential identities are not supported"),
];

pub(crate) fn decode(root: &Section<'_>) {
    for (keys, reason) in UNNEEDED {
        keys.iter().for_each(|key| root.note_unneeded(key, reason));
    }
    for (keys, reason) in NO_EFFECT {
        keys.iter().for_each(|key| root.warn_ignored(key, reason));
    }
    let custom = root.value("custom").and_then(Value::as_object);
    let is_for_jvm = |key: &String| matches!(key.as_str(), "jvmArgs" | "externalVerifierJvmArgs");
    if custom.is_some_and(|members| members.keys().all(is_for_jvm)) {
        root.note_unneeded("custom", "Quorate does not run on a JVM");
    } else {
        root.warn_ignored("custom", "the settings of an application belong in apps.<name>");
    }
    // Reject keys that cannot be ignored without silently changing what the operator asked for.
    root.reject_if_set(
        "relay",
        "tunnels to a relay are not supported; forward the port by other means and remove this \
         section",
    );
    root.reject_if_true(
        "useHTTPS",
        "set rpcSettings.useSsl instead, which also applies to webAddress",
    );
    let test_clock_reason = "a test clock is not supported; remove this key";
    root.reject_if_true("useTestClock", test_clock_reason);
    root.warn_ignored_if_true("detectPublicIp", "p2pAddress is advertised exactly as configured");
}
