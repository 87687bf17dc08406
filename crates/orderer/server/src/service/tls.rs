//! Loads the TLS files that the configuration names, reloads renewed certificates, and reports when
//! they expire.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_fabric::config::ChannelConfig;
use quorate_identity::mutual_tls::{
    CertificateSummary, ClientAuth, ClientTls, Credentials, MutualTlsError, Roots, ServerTls,
    public_key,
};
use quorate_identity::x509::{self, Certificate, ChainOptions, ExtendedUsage, Pool};
use quorate_identity::{UnixTime, pem};
use quorate_runtime::reload::WatchedFiles;
use quorate_runtime::{Clock, Tasks};
use tokio::sync::Notify;
use tracing::warn;

use super::{LOG_TARGET, OrdererError};
use crate::config::{Options, Tls};
use crate::registrar::TrustStore;

/// The ALPN identifier of HTTP/2, which gRPC uses.
const ALPN_HTTP2: &[u8] = b"h2";

/// The TLS configurations of all listeners and of the connections to other orderers.
pub(super) struct TlsConfigs {
    pub(super) general: Option<ServerTls>,
    /// The address and TLS configuration of the separate cluster listener, if there is one.
    pub(super) cluster: Option<(String, ServerTls)>,
    pub(super) client: Option<ClientTls>,
    pub(super) admin: Option<ServerTls>,
    pub(super) operations: Option<ServerTls>,
    pub(super) trust: Arc<TrustStore>,
    pub(super) cluster_roots: Vec<Certificate>,
    /// The parsed server certificate that this orderer presents to other orderers.
    pub(super) own_certificate: Option<CertificateSummary>,
    /// The source of `own_certificate`. A renewal changes it, but keeps its key.
    pub(super) own_credentials: Option<Credentials>,
    files: Vec<KeyPairFiles>,
}

/// Whether a certificate can get another key while the orderer runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyChange {
    Allowed,
    /// The key identifies this orderer among the consenters of its channels.
    NeedsRestart,
}

/// A loaded certificate and key, and their files.
#[derive(Clone)]
struct KeyPairFiles {
    section: &'static str,
    certificate: PathBuf,
    key: PathBuf,
    key_change: KeyChange,
    watched: WatchedFiles,
    credentials: Credentials,
}

impl KeyPairFiles {
    fn reload(&self, clock: &Clock) -> Result<(), OrdererError> {
        let chain = read_file(self.section, &self.certificate)?;
        let renewed = credentials_of(self.section, &chain, &self.key)?;
        let key = |credentials: &Credentials| public_key(&credentials.certificate()).ok();
        if self.key_change == KeyChange::NeedsRestart && key(&renewed) != key(&self.credentials) {
            return Err(OrdererError::ConsenterKeyChanged { section: self.section });
        }
        let now = UnixTime(clock.now_seconds());
        self.credentials.replace(&renewed, now).map_err(tls_error(self.section))
    }
}

/// Loads certificates, and remembers their files.
struct Loader<'a> {
    clock: &'a Clock,
    files: Vec<KeyPairFiles>,
}

impl TlsConfigs {
    /// Returns whether `config` lists a consenter with the key of this orderer's certificate.
    pub(super) fn is_consenter(&self, config: &ChannelConfig) -> bool {
        let own = self.own_certificate.as_ref().map(|own| &own.public_key);
        let consenters = config.raft_metadata().consenters.iter();
        let mut listed =
            consenters.flat_map(|listed| CertificateSummary::parse(&listed.server_tls_cert));
        listed.any(|certificate| Some(&certificate.public_key) == own)
    }

    pub(super) fn load(options: &Options, clock: &Clock) -> Result<Self, OrdererError> {
        let general = &options.general;
        let mut loader = Loader { clock, files: Vec::new() };
        let mut client_roots = Vec::new();
        let mut cluster_roots = read_cas("General.Cluster.RootCAs", &general.cluster.root_cas)?;
        // Like Fabric, read only the files that are used. The others often do not exist.
        if general.tls.enabled {
            cluster_roots.extend(read_cas("General.TLS.RootCAs", &general.tls.root_cas)?);
            if general.tls.client_auth_required {
                client_roots = read_cas("General.TLS.ClientRootCAs", &general.tls.client_root_cas)?;
            } else if !general.tls.client_root_cas.is_empty() {
                warn!(target: LOG_TARGET,
                    "General.TLS.ClientRootCAs is ignored: ClientAuthRequired is false");
            }
        }
        let trust = TrustStore::new(client_roots, cluster_roots)
            .map(Arc::new)
            .map_err(tls_error("General.TLS and General.Cluster"))?;
        // At this point the roots come only from the configuration file, because no channel has
        // been loaded yet.
        let cluster_roots = trust.cluster().certificates();
        let cluster_listener = options.cluster_listener()?;
        let cluster_grace = match general.cluster.tls_handshake_time_shift {
            Duration::ZERO => general.tls.handshake_time_shift,
            grace => grace,
        };

        // A client certificate is always requested. Throttling identifies clients by it, and the
        // Step service checks whether its public key belongs to a consenter.
        let client_auth = if general.tls.client_auth_required {
            ClientAuth::Required
        } else {
            ClientAuth::Requested
        };
        let key_change = match cluster_listener {
            Some(_) => KeyChange::Allowed,
            None => KeyChange::NeedsRestart,
        };
        let clients = (client_auth, trust.clients());
        let general_tls =
            loader.server_tls("General.TLS", &general.tls, clients, key_change, &[ALPN_HTTP2])?;
        let cluster = match cluster_listener {
            None => None,
            Some(listener) => {
                let certificate = &listener.certificate;
                let key = &listener.private_key;
                let tls = ServerTls {
                    credentials: loader.credentials(
                        "General.Cluster",
                        certificate,
                        key,
                        KeyChange::NeedsRestart,
                    )?,
                    roots: trust.cluster(),
                    client_auth: ClientAuth::Required,
                    clock: wall_clock(clock),
                    grace: cluster_grace,
                    alpn: vec![ALPN_HTTP2.to_vec()],
                };
                Some((format!("{}:{}", listener.address, listener.port), tls))
            }
        };
        let presented = cluster
            .as_ref()
            .map(|(_, tls)| &tls.credentials)
            .or(general_tls.as_ref().map(|tls| &tls.credentials));
        let own_certificate = presented
            .map(|credentials| CertificateSummary::parse(&credentials.certificate()))
            .transpose()
            .map_err(tls_error("General.TLS"))?;
        let client = if presented.is_some() {
            let (certificate, key) = options.cluster_client_cert_and_key()?;
            Some(ClientTls {
                credentials: Some(loader.credentials(
                    "General.Cluster",
                    &certificate,
                    &key,
                    KeyChange::NeedsRestart,
                )?),
                roots: trust.cluster(),
                clock: wall_clock(clock),
                grace: cluster_grace,
                alpn: vec![ALPN_HTTP2.to_vec()],
            })
        } else {
            None
        };
        Ok(Self {
            own_credentials: presented.cloned(),
            general: general_tls,
            cluster,
            client,
            admin: loader.endpoint_tls("Admin.TLS", &options.admin.tls)?,
            operations: loader.endpoint_tls("Operations.TLS", &options.operations.tls)?,
            trust,
            cluster_roots,
            own_certificate,
            files: loader.files,
        })
    }

    /// Replaces each certificate whenever its files change, and then notifies `renewed`.
    pub(super) fn follow_files(&self, renewed: &Arc<Notify>, clock: &Clock, tasks: &Tasks) {
        for files in self.files.clone() {
            let subject = format!("the certificate of {}", files.section);
            let renewed = Arc::clone(renewed);
            let clock = clock.clone();
            let watched = files.watched.clone();
            watched
                .watch(tasks, subject, move || files.reload(&clock).map(|()| renewed.notify_one()));
        }
    }

    /// Returns this orderer's TLS certificates, each with its role.
    fn own_certificates(&self) -> impl Iterator<Item = (&'static str, Certificate)> {
        let cluster = self.cluster.as_ref().map(|(_, tls)| &tls.credentials);
        let general = self.general.as_ref().map(|tls| &tls.credentials);
        let client = self.client.as_ref();
        let presented = [
            ("server TLS", general),
            ("server TLS", cluster),
            ("client TLS", client.and_then(|tls| tls.credentials.as_ref())),
        ];
        presented.into_iter().filter_map(|(role, credentials)| {
            let certificate = Certificate::from_der(&credentials?.certificate()).ok()?;
            Some((role, certificate))
        })
    }

    /// Returns the role and expiry time of each of this orderer's TLS certificates.
    pub(super) fn certificate_expiries(&self) -> Vec<(&'static str, UnixTime)> {
        let certificates = self.own_certificates();
        certificates.map(|(role, certificate)| (role, certificate.not_after())).collect()
    }

    /// Returns the earliest expiry time among the CAs that issued this orderer's TLS certificates,
    /// or `None` if no such CA is known. After that time, certificates from the CA are rejected
    /// regardless of their own validity, including those of other orderers.
    pub(super) fn earliest_ca_expiry(&self, now: UnixTime) -> Option<UnixTime> {
        let roots: Pool = self.trust.cluster().certificates().into_iter().collect();
        let intermediates = Pool::new();
        let options = ChainOptions {
            roots: &roots,
            intermediates: &intermediates,
            at: now,
            // Include CAs that have already expired, so that they are reported too.
            grace: Duration::MAX,
            usage: ExtendedUsage::Any,
        };
        let expiries = self.own_certificates().filter_map(|(_, certificate)| {
            let chains = x509::build_chains(&certificate, &options).ok()?;
            let expiries = chains.iter().filter_map(|chain| {
                let ca_certificates = chain.iter().skip(1);
                ca_certificates.map(Certificate::not_after).min()
            });
            // A renewed CA may be trusted with both its old and its new certificate, so use the
            // later expiry.
            expiries.max()
        });
        expiries.min()
    }
}

fn wall_clock(clock: &Clock) -> quorate_identity::Clock {
    let clock = clock.clone();
    Arc::new(move || UnixTime(clock.now_seconds()))
}

impl Loader<'_> {
    fn endpoint_tls(
        &mut self,
        section: &'static str,
        tls: &Tls,
    ) -> Result<Option<ServerTls>, OrdererError> {
        if !tls.enabled {
            return Ok(None);
        }
        let pems = read_cas(section, &tls.client_root_cas)?;
        let roots = Roots::from_pem(pems.iter().map(Vec::as_slice)).map_err(tls_error(section))?;
        let client_auth = if tls.client_auth_required {
            ClientAuth::Required
        } else if tls.client_root_cas.is_empty() {
            ClientAuth::None
        } else {
            ClientAuth::Optional
        };
        // Like Fabric's REST listeners, do not use ALPN. With ALPN, rustls would reject clients that
        // offer only other protocols, such as HTTP/1.0.
        self.server_tls(section, tls, (client_auth, roots), KeyChange::Allowed, &[])
    }

    fn server_tls(
        &mut self,
        section: &'static str,
        tls: &Tls,
        (client_auth, roots): (ClientAuth, Roots),
        key_change: KeyChange,
        protocols: &[&[u8]],
    ) -> Result<Option<ServerTls>, OrdererError> {
        if !tls.enabled {
            return Ok(None);
        }
        let missing = || OrdererError::MissingTlsFiles { key: section };
        let certificate = tls.certificate.as_deref().ok_or_else(missing)?;
        let key = tls.private_key.as_deref().ok_or_else(missing)?;
        Ok(Some(ServerTls {
            credentials: self.credentials(section, certificate, key, key_change)?,
            roots,
            client_auth,
            clock: wall_clock(self.clock),
            grace: tls.handshake_time_shift,
            alpn: protocols.iter().map(|protocol| protocol.to_vec()).collect(),
        }))
    }

    fn credentials(
        &mut self,
        section: &'static str,
        certificate: &Path,
        key: &Path,
        key_change: KeyChange,
    ) -> Result<Credentials, OrdererError> {
        let certificate = certificate.to_owned();
        let key = key.to_owned();
        let watched = WatchedFiles::new([certificate.clone(), key.clone()]);
        let blocks = read_certificate_blocks(section, &certificate)?;
        let chain = String::from_iter(blocks.iter().map(|der| pem::encode("CERTIFICATE", der)));
        let credentials = credentials_of(section, chain.as_bytes(), &key)?;
        self.files.push(KeyPairFiles {
            section,
            certificate,
            key,
            key_change,
            watched,
            credentials: credentials.clone(),
        });
        Ok(credentials)
    }
}

fn credentials_of(
    section: &'static str,
    chain: &[u8],
    key: &Path,
) -> Result<Credentials, OrdererError> {
    Credentials::from_pem(chain, &read_file(section, key)?).map_err(tls_error(section))
}

/// Returns the DER content of the certificate blocks in `file`. It skips malformed blocks with a
/// warning, because an orderer must start with the files that Fabric's accepts. A reload rejects them.
fn read_certificate_blocks(key: &'static str, file: &Path) -> Result<Vec<Vec<u8>>, OrdererError> {
    let text = read_file(key, file)?;
    if let Err(error) = pem::check(&text) {
        warn!(target: LOG_TARGET, "{key}: a part of {} is ignored: {error}", file.display());
    }
    let blocks = pem::all(&text).filter(|block| block.label == "CERTIFICATE");
    Ok(blocks.map(|block| block.bytes).collect())
}

fn tls_error(section: &'static str) -> impl Fn(MutualTlsError) -> OrdererError {
    move |source| OrdererError::Tls { section, source }
}

/// Returns each valid CA certificate in `files` as PEM. Like Go, skips everything else.
fn read_cas(key: &'static str, files: &[PathBuf]) -> Result<Vec<Vec<u8>>, OrdererError> {
    let mut pems = Vec::new();
    for file in files {
        let blocks = read_certificate_blocks(key, file)?;
        let earlier = pems.len();
        let file = file.display();
        for der in blocks {
            match Certificate::from_der(&der) {
                Ok(certificate) => pems.push(certificate.to_pem().into_bytes()),
                Err(error) => {
                    warn!(target: LOG_TARGET, "{key}: a certificate in {file} is ignored: {error}");
                }
            }
        }
        if pems.len() == earlier {
            warn!(target: LOG_TARGET, "{key}: {file} contains no valid PEM certificate");
        }
    }
    Ok(pems)
}

fn read_file(key: &'static str, path: &Path) -> Result<Vec<u8>, OrdererError> {
    fs::read(path).map_err(|source| OrdererError::ReadFile { key, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use quorate_runtime::tasks::error_chain;
    use quorate_testkit::assert_contains;

    use super::*;

    const TLS: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../fixtures/fabric/crypto/ordererOrganizations/orderer.test",
        "/orderers/orderer0.orderer.test/tls"
    );

    #[test]
    fn truncated_chain_is_accepted_only_at_startup() {
        let tls = Path::new(TLS);
        let directory = tempfile::tempdir().unwrap();
        let chain = directory.path().join("chain.crt");
        let [leaf, ca] = ["server.crt", "ca.crt"].map(|name| fs::read(tls.join(name)).unwrap());
        fs::write(&chain, [&leaf[..], &ca[..200]].concat()).unwrap();
        let clock = Clock::system();
        let mut loader = Loader { clock: &clock, files: Vec::new() };
        let key = tls.join("server.key");
        loader.credentials("Admin.TLS", &chain, &key, KeyChange::Allowed).unwrap();

        let error = loader.files[0].reload(&clock).unwrap_err();
        assert_contains(&error_chain(&error), "truncated or malformed");
        assert_eq!(read_cas("Admin.TLS", &[chain]).unwrap().len(), 1);
    }
}
