//! The certificates and keys with which orderers, workers and administrators use the channel. They
//! are in the admin directory, in the layout of Fabric's `cryptogen`.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_orderer_admin::crypto_material;
use time::OffsetDateTime;

use super::files::{read, read_text, write_public, write_secret};
use super::{GenerateError, Machine, ORDERER_MSP, Result, WORKER_MSP};

const CRYPTO_DIRECTORY: &str = "crypto";

/// One of the channel's two organisations.
#[derive(Clone, Copy)]
pub(super) enum Organisation {
    Orderers,
    Workers,
}

impl Organisation {
    pub(super) fn msp_id(self) -> &'static str {
        match self {
            Self::Orderers => ORDERER_MSP,
            Self::Workers => WORKER_MSP,
        }
    }

    fn domain(self) -> &'static str {
        match self {
            Self::Orderers => "orderers.notary",
            Self::Workers => "workers.notary",
        }
    }

    /// Returns the organisation's directory, relative to the admin directory.
    pub(super) fn directory(self) -> String {
        let kind = match self {
            Self::Orderers => "ordererOrganizations",
            Self::Workers => "peerOrganizations",
        };
        format!("{CRYPTO_DIRECTORY}/{kind}/{}", self.domain())
    }

    /// Returns the directory of an orderer or worker, relative to the admin directory.
    pub(super) fn member(self, number: u32) -> String {
        let prefix = match self {
            Self::Orderers => "orderers/orderer",
            Self::Workers => "peers/worker",
        };
        format!("{}/{prefix}{number}.{}", self.directory(), self.domain())
    }

    /// Returns the organisation's entry in `crypto-config.yaml`.
    fn crypto_config(self, specs: &[String]) -> String {
        let name = self.msp_id();
        let domain = self.domain();
        let specs = specs.join(", ");
        format!("[{{Name: {name}, Domain: {domain}, EnableNodeOUs: true, Specs: [{specs}]}}]")
    }
}

/// The CAs in an admin directory, and the certificates that they have issued.
pub(super) struct Credentials {
    admin: PathBuf,
}

impl Credentials {
    pub(super) fn open(admin: &Path) -> Self {
        let admin = admin.to_owned();
        Self { admin }
    }

    /// Creates both organisations, with one orderer and one worker for each machine.
    pub(super) fn generate(admin: &Path, machines: &[Machine]) -> Result<Self> {
        let mut orderers = Vec::new();
        let mut workers = Vec::new();
        for (number, Machine { host, .. }) in (1..).zip(machines) {
            let host = quorate_runtime::net::unbracketed(host);
            // Commands on an orderer's own machine connect to the loopback address.
            let names = format!("[\"{host}\", localhost, 127.0.0.1]");
            orderers.push(format!("{{Hostname: orderer{number}, SANS: {names}}}"));
            workers.push(worker_spec(number));
        }
        let config = format!(
            "OrdererOrgs: {}\nPeerOrgs: {}\n",
            Organisation::Orderers.crypto_config(&orderers),
            Organisation::Workers.crypto_config(&workers)
        );
        let material = crypto_material::generate(&config, OffsetDateTime::now_utc())?;
        material.write(&admin.join(CRYPTO_DIRECTORY))?;
        Ok(Self::open(admin))
    }

    /// Returns the numbers of all workers that have ever been certified, including removed ones.
    pub(super) fn issued_workers(&self) -> Result<Vec<u32>> {
        let peers = self.directory(Organisation::Workers).join("peers");
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&peers).map_err(GenerateError::read(&peers))? {
            let name = entry.map_err(GenerateError::read(&peers))?.file_name();
            numbers.extend(name.to_str().and_then(|name| {
                let (number, _) = name.strip_prefix("worker")?.split_once('.')?;
                number.parse::<u32>().ok()
            }));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the numbers of the workers whose certificates are not revoked.
    pub(super) fn current_workers(&self) -> Result<Vec<u32>> {
        let mut current = Vec::new();
        for number in self.issued_workers()? {
            let crl = self.crl_file(number);
            if !crl.try_exists().map_err(GenerateError::read(&crl))? {
                current.push(number);
            }
        }
        Ok(current)
    }

    pub(super) fn issue_worker(&self, number: u32) -> Result<()> {
        let workers = Organisation::Workers.crypto_config(&[worker_spec(number)]);
        let config = format!("PeerOrgs: {workers}\n");
        let base = self.admin.join(CRYPTO_DIRECTORY);
        let material = crypto_material::extend(&config, &base, OffsetDateTime::now_utc())?;
        Ok(material.write(&base)?)
    }

    /// Adds a CRL for a worker's signing certificate to the MSP directory of its organisation.
    pub(super) fn revoke_worker(&self, number: u32) -> Result<()> {
        let workers = Organisation::Workers;
        let domain = workers.domain();
        let ca = self.directory(workers).join("ca");
        let certificate = format!("msp/signcerts/worker{number}.{domain}-cert.pem");
        let crl = crypto_material::revocation_list(
            &read_text(&ca.join(format!("ca.{domain}-cert.pem")))?,
            &read_text(&ca.join("priv_sk"))?,
            &read_text(&self.admin.join(workers.member(number)).join(certificate))?,
            OffsetDateTime::now_utc(),
        )?;
        write_public(&self.crl_file(number), crl.as_bytes())
    }

    /// Copies a member's MSP to `target/msp`, and its TLS certificate and key to `target/tls` under
    /// the name `tls_name`. `tls/ca.crt` is the orderers' TLS CA.
    pub(super) fn install(
        &self,
        organisation: Organisation,
        number: u32,
        target: &Path,
        tls_name: &str,
    ) -> Result<()> {
        let member = self.admin.join(organisation.member(number));
        copy_msp(&member.join("msp"), &target.join("msp"))?;
        let tls = target.join("tls");
        let certificate = read(&member.join("tls/server.crt"))?;
        write_public(&tls.join(format!("{tls_name}.crt")), &certificate)?;
        let key = read(&member.join("tls/server.key"))?;
        write_secret(&tls.join(format!("{tls_name}.key")), &key)?;
        let ca = read(&self.tls_ca(Organisation::Orderers))?;
        write_public(&tls.join("ca.crt"), &ca)
    }

    /// Returns the path of the certificate of an organisation's TLS CA.
    pub(super) fn tls_ca(&self, organisation: Organisation) -> PathBuf {
        let file = format!("tlsca/tlsca.{}-cert.pem", organisation.domain());
        self.directory(organisation).join(file)
    }

    /// Returns the directory with the `msp` and `tls` of an organisation's administrator.
    pub(super) fn administrator(&self, organisation: Organisation) -> PathBuf {
        let user = format!("users/Admin@{}", organisation.domain());
        self.directory(organisation).join(user)
    }

    fn directory(&self, organisation: Organisation) -> PathBuf {
        self.admin.join(organisation.directory())
    }

    fn crl_file(&self, number: u32) -> PathBuf {
        let file = format!("msp/crls/worker{number}.pem");
        self.directory(Organisation::Workers).join(file)
    }
}

fn worker_spec(number: u32) -> String {
    format!("{{Hostname: worker{number}}}")
}

fn copy_msp(source: &Path, target: &Path) -> Result<()> {
    for entry in fs::read_dir(source).map_err(GenerateError::read(source))? {
        let name = entry.map_err(GenerateError::read(source))?.file_name();
        let from = source.join(&name);
        let to = target.join(&name);
        if from.is_dir() {
            copy_msp(&from, &to)?;
        } else if source.ends_with("keystore") {
            write_secret(&to, &read(&from)?)?;
        } else {
            write_public(&to, &read(&from)?)?;
        }
    }
    Ok(())
}
