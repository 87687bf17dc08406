//! Generates keys and certificates for whole organisations from a `crypto-config.yaml`.
//!
//! The directory layout, the files and the certificates are the same as those of Fabric's
//! `cryptogen`. Like that tool, this module is meant for evaluation and testing, because it
//! generates the keys of all organisations in one place. Start with [`generate`] or [`extend`],
//! then call [`CryptoMaterial::write`].

mod authority;
mod template;
mod yaml;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use quorate_fabric::yaml::Dialect;
use time::OffsetDateTime;
use zeroize::Zeroizing;

use self::authority::{Ca, IssuedCertificate, MemberRole};
use self::yaml::{KeyAlgorithm, Org};

type Result<T, E = CryptoError> = std::result::Result<T, E>;

/// The maximum `Template.Count` and `Users.Count` of one organisation. The limit prevents a small
/// input from causing days of work.
pub const MAX_PER_ORGANIZATION: u32 = 10_000;

/// The reason why keys and certificates cannot be generated or written.
#[derive(Debug, thiserror::Error)]
pub enum CryptoError {
    /// `crypto-config.yaml` is not valid YAML, or contains an unexpected value.
    #[error("cannot read crypto-config.yaml: {0}")]
    Yaml(quorate_fabric::yaml::YamlError),
    /// A setting in `crypto-config.yaml` is missing or has an invalid value.
    #[error("{section}: {problem}")]
    Setting {
        /// The organisation or output path that the invalid setting concerns.
        section: String,
        /// A description of the problem and of how to fix it.
        problem: String,
    },
    /// A certificate cannot be generated.
    #[error("cannot generate a certificate for {name}: {reason}")]
    Certificate {
        /// The common name of the certificate.
        name: String,
        /// The error message of the certificate library.
        reason: String,
    },
    /// The output directory of an organisation already exists, and its keys must not be
    /// overwritten.
    #[error(
        "{} already exists and its keys will not be replaced: run `quorate keys generate fabric \
         --extend` to add missing material, or choose another output directory",
        .0.display()
    )]
    Exists(PathBuf),
    /// A file in the existing key directory, to which nodes or users are being added, cannot be
    /// read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The path of the unreadable file.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A file or directory cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The path that cannot be written.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
}

fn setting_error(section: impl Into<String>, problem: impl Into<String>) -> CryptoError {
    CryptoError::Setting { section: section.into(), problem: problem.into() }
}

/// An in-memory directory tree of generated keys and certificates. Private keys are zeroised on
/// drop.
#[derive(Default)]
pub struct CryptoMaterial {
    /// The existing key directory to which organisations, nodes or users are being added, or `None`
    /// if all keys are generated from scratch.
    base: Option<PathBuf>,
    organizations: Vec<PathBuf>,
    members: Vec<PathBuf>,
    dirs: BTreeSet<PathBuf>,
    files: BTreeMap<PathBuf, FileContent>,
    warnings: Vec<String>,
}

struct FileContent {
    text: Zeroizing<String>,
    is_secret: bool,
}

/// Generates keys and certificates for all organisations in the text of a `crypto-config.yaml`.
///
/// Certificates are valid for ten years, starting five minutes before `now`.
///
/// # Errors
/// Returns an error if a setting is invalid. The error names the organisation and the setting.
pub fn generate(crypto_config: &str, now: OffsetDateTime) -> Result<CryptoMaterial> {
    build_material(crypto_config, CryptoMaterial::default(), now)
}

/// Generates the organisations, nodes and users that are listed in the text of a
/// `crypto-config.yaml` but missing from the directory `base`. New members of an existing
/// organisation are certified by that organisation's existing CAs. `base` may have been created by
/// `cryptogen`.
///
/// # Errors
/// Returns an error if a setting is invalid or a file in `base` cannot be read.
pub fn extend(crypto_config: &str, base: &Path, now: OffsetDateTime) -> Result<CryptoMaterial> {
    let material = CryptoMaterial { base: Some(base.to_owned()), ..CryptoMaterial::default() };
    build_material(crypto_config, material, now)
}

/// Returns a CRL by which a CA revokes `certificate`. It takes effect in a channel once it is in the
/// `crls` of the organisation's MSP there. All arguments and the result are PEM-encoded.
///
/// # Errors
/// Returns an error if a certificate or the key cannot be parsed.
pub fn revocation_list(
    ca_certificate: &str,
    ca_key: &str,
    certificate: &str,
    now: OffsetDateTime,
) -> Result<String> {
    let spec = yaml::Spec::default();
    Ca::load("the CRL", &spec, now, ca_certificate.to_owned(), ca_key)?.revoke(certificate)
}

fn build_material(
    crypto_config: &str,
    mut material: CryptoMaterial,
    now: OffsetDateTime,
) -> Result<CryptoMaterial> {
    let (config, warnings): (yaml::Config, _) =
        quorate_fabric::yaml::parse(crypto_config, Dialect::Lenient).map_err(CryptoError::Yaml)?;
    material.warnings = warnings;
    for org in config.peer_orgs.iter().flatten() {
        material.add_organization(OrgKind::Peer, org, now)?;
    }
    for org in config.orderer_orgs.iter().flatten() {
        material.add_organization(OrgKind::Orderer, org, now)?;
    }
    Ok(material)
}

#[derive(Clone, Copy)]
enum OrgKind {
    Peer,
    Orderer,
}

impl CryptoMaterial {
    /// Returns the path, relative to the output directory, and the content of each generated file.
    pub fn files(&self) -> impl Iterator<Item = (&Path, &[u8])> {
        let files = self.files.iter();
        files.map(|(path, file)| (path.as_path(), file.text.as_bytes()))
    }

    /// Returns the key directory of each organisation, relative to the output directory.
    pub fn organizations(&self) -> impl Iterator<Item = &Path> {
        self.organizations.iter().map(PathBuf::as_path)
    }

    /// Returns the key directory of each generated node and user, relative to the output directory.
    pub fn members(&self) -> impl Iterator<Item = &Path> {
        self.members.iter().map(PathBuf::as_path)
    }

    /// Returns warnings about doubtful content of `crypto-config.yaml`.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Writes all generated files durably under `output`. Only their owner can read private keys.
    ///
    /// # Errors
    /// Returns [`CryptoError::Exists`], before writing anything, if newly generated material would
    /// overwrite an organisation's directory. Returns [`CryptoError::Write`] if a file cannot be
    /// written.
    pub fn write(&self, output: &Path) -> Result<()> {
        for dir in &self.organizations {
            let dir = output.join(dir);
            if dir.exists() && self.base.is_none() {
                return Err(CryptoError::Exists(dir));
            }
        }
        let parents = self.files.keys().filter_map(|path| path.parent());
        for dir in self.dirs.iter().map(PathBuf::as_path).chain(parents) {
            let path = output.join(dir);
            quorate_atomic_file::create_dir_all(&path)
                .map_err(|source| CryptoError::Write { path, source })?;
        }
        for (path, file) in &self.files {
            let path = output.join(path);
            write(&path, file).map_err(|source| CryptoError::Write { path, source })?;
        }
        Ok(())
    }

    fn add_organization(&mut self, kind: OrgKind, org: &Org, now: OffsetDateTime) -> Result<()> {
        let domain = &org.domain;
        check_name(&org.name, domain)?;
        let (parent, nodes_dir, role) = match kind {
            OrgKind::Peer => ("peerOrganizations", "peers", MemberRole::Peer),
            OrgKind::Orderer => ("ordererOrganizations", "orderers", MemberRole::Orderer),
        };
        let dir = Path::new(parent).join(domain);
        if self.organizations.contains(&dir) {
            let problem = format!("another organisation already has the domain {domain}");
            return Err(setting_error(&org.name, problem));
        }
        self.organizations.push(dir.clone());

        let ca_name = yaml::ca_name(org)?;
        check_name(&org.name, &ca_name)?;
        let tls_ca_name = format!("tls{ca_name}");
        let cas = OrgCas {
            ca: self.load_or_create_ca(&dir.join("ca"), org, &ca_name, now)?,
            tls_ca: self.load_or_create_ca(&dir.join("tlsca"), org, &tls_ca_name, now)?,
            node_ous: org.enable_node_ous,
        };
        let is_new = !self.exists_in_base(&dir);
        if is_new {
            self.add_verifying_msp(&dir.join("msp"), &cas)?;
        }

        let admin = format!("Admin@{domain}");
        let admin_file = certificate_file(&admin);
        let users = dir.join("users");
        let clients = org.users.unwrap_or_default();
        let user_count = match kind {
            OrgKind::Peer => clients.count,
            // An orderer organisation has no users other than its administrator.
            OrgKind::Orderer => 0,
        };
        check_count(org, "Users.Count", user_count)?;
        for number in 1..=user_count {
            let name = format!("User{number}@{domain}");
            let role = MemberRole::Client;
            let algorithm = clients.public_key_algorithm;
            self.add_member(&users.join(&name), &name, &[], role, algorithm, &cas)?;
        }
        // As in `cryptogen`, the administrator always has an ECDSA key.
        let admin_certificate = self.add_member(
            &users.join(&admin),
            &admin,
            &[],
            MemberRole::Admin,
            KeyAlgorithm::Ecdsa,
            &cas,
        )?;
        for (node, algorithm) in yaml::nodes(org, role.unit())? {
            check_name(&org.name, &node.common_name)?;
            let node_dir = dir.join(nodes_dir).join(&node.common_name);
            if self.exists_in_base(&node_dir) {
                continue;
            }
            if self.members.contains(&node_dir) {
                let name = node.common_name;
                self.warnings.push(format!("{name} is listed twice; the first entry is used"));
                continue;
            }
            self.add_member(&node_dir, &node.common_name, &node.sans, role, algorithm, &cas)?;
            if !org.enable_node_ous {
                // Without node OUs, only this file identifies the administrator.
                let admins = node_dir.join("msp").join("admincerts");
                self.files.retain(|path, _| !path.starts_with(&admins));
                self.add_public(admins.join(&admin_file), &admin_certificate)?;
            }
        }
        if !org.enable_node_ous && is_new {
            let admins = dir.join("msp").join("admincerts");
            self.add_public(admins.join(&admin_file), &admin_certificate)?;
        }
        Ok(())
    }

    /// Returns whether `dir` exists under `base`, the directory of previously generated keys.
    fn exists_in_base(&self, dir: &Path) -> bool {
        self.base.as_ref().is_some_and(|base| base.join(dir).exists())
    }

    /// Reads a file under `base`, the directory of previously generated keys.
    fn read_from_base(&self, file: &Path) -> Result<Zeroizing<String>> {
        let path = self.base.iter().collect::<PathBuf>().join(file);
        match std::fs::read_to_string(&path) {
            Ok(text) => Ok(Zeroizing::new(text)),
            Err(source) => Err(CryptoError::Read { path, source }),
        }
    }

    /// Loads the CA in `dir` if that directory exists, and generates a new CA otherwise.
    fn load_or_create_ca(
        &mut self,
        dir: &Path,
        org: &Org,
        name: &str,
        now: OffsetDateTime,
    ) -> Result<Ca> {
        let key = dir.join("priv_sk");
        let certificate = dir.join(certificate_file(name));
        if self.exists_in_base(dir) {
            let certificate = self.read_from_base(&certificate)?.to_string();
            return Ca::load(name, &org.ca, now, certificate, &self.read_from_base(&key)?);
        }
        let ca = Ca::new(&org.domain, name, &org.ca, now)?;
        self.add_secret(key, ca.key_pem())?;
        self.add_public(certificate, &ca.certificate)?;
        Ok(ca)
    }

    /// Adds the files that every MSP directory has: the CA certificates and the node OU
    /// configuration.
    fn add_verifying_msp(&mut self, dir: &Path, cas: &OrgCas) -> Result<()> {
        let ca_file = certificate_file(&cas.ca.name);
        let tls_ca_file = certificate_file(&cas.tls_ca.name);
        let tls_ca_path = dir.join("tlscacerts").join(tls_ca_file);
        self.dirs.insert(dir.join("admincerts"));
        self.add_public(dir.join("cacerts").join(&ca_file), &cas.ca.certificate)?;
        self.add_public(tls_ca_path, &cas.tls_ca.certificate)?;
        if cas.node_ous {
            self.add_public(dir.join("config.yaml"), &node_ous(&ca_file))?;
        }
        Ok(())
    }

    /// Generates the MSP and TLS directories of a node or user, unless they exist. Returns the
    /// member's signing certificate.
    fn add_member(
        &mut self,
        dir: &Path,
        name: &str,
        sans: &[String],
        role: MemberRole,
        algorithm: KeyAlgorithm,
        cas: &OrgCas,
    ) -> Result<String> {
        let msp = dir.join("msp");
        if self.exists_in_base(dir) {
            let certificate = msp.join("signcerts").join(certificate_file(name));
            return Ok(self.read_from_base(&certificate)?.to_string());
        }
        self.members.push(dir.to_owned());
        self.add_verifying_msp(&msp, cas)?;
        let unit = cas.node_ous.then(|| role.unit());
        let IssuedCertificate { key, certificate } =
            cas.ca.issue_identity(name, unit, algorithm)?;
        self.add_secret(msp.join("keystore").join("priv_sk"), key)?;
        let file = certificate_file(name);
        self.add_public(msp.join("signcerts").join(&file), &certificate)?;
        if !cas.node_ous {
            self.add_public(msp.join("admincerts").join(&file), &certificate)?;
        }

        let tls = dir.join("tls");
        let prefix = match role {
            MemberRole::Peer | MemberRole::Orderer => "server",
            MemberRole::Client | MemberRole::Admin => "client",
        };
        let leaf = cas.tls_ca.issue_tls(name, sans, algorithm)?;
        self.add_public(tls.join("ca.crt"), &cas.tls_ca.certificate)?;
        self.add_public(tls.join(format!("{prefix}.crt")), &leaf.certificate)?;
        self.add_secret(tls.join(format!("{prefix}.key")), leaf.key)?;
        Ok(certificate)
    }

    fn add_public(&mut self, path: PathBuf, text: &str) -> Result<()> {
        self.add(path, Zeroizing::new(text.to_owned()), false)
    }

    fn add_secret(&mut self, path: PathBuf, text: Zeroizing<String>) -> Result<()> {
        self.add(path, text, true)
    }

    fn add(&mut self, path: PathBuf, text: Zeroizing<String>, is_secret: bool) -> Result<()> {
        if self.files.contains_key(&path) {
            let problem = "would be generated twice; give every node a unique name";
            return Err(setting_error(path.display().to_string(), problem));
        }
        self.files.insert(path, FileContent { text, is_secret });
        Ok(())
    }
}

/// Shows only file paths in `Debug` output, because the files' contents include private keys.
impl fmt::Debug for CryptoMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.files.keys()).finish()
    }
}

struct OrgCas {
    ca: Ca,
    tls_ca: Ca,
    node_ous: bool,
}

fn certificate_file(name: &str) -> String {
    format!("{name}-cert.pem")
}

fn check_count(org: &Org, setting: &str, count: i32) -> Result<()> {
    if i64::from(count) > i64::from(MAX_PER_ORGANIZATION) {
        let problem = format!("{setting} {count} exceeds the limit of {MAX_PER_ORGANIZATION}");
        return Err(setting_error(&org.name, problem));
    }
    Ok(())
}

/// Checks that a name from `crypto-config.yaml` is safe to use as a directory name and cannot
/// escape the output directory.
fn check_name(org: &str, name: &str) -> Result<()> {
    let is_forbidden = |c: char| c == '/' || c == '\\' || c.is_control();
    if matches!(name, "" | "." | "..") || name.contains(is_forbidden) {
        let problem = format!("{name:?} is not a valid domain or host name");
        return Err(setting_error(org, problem));
    }
    Ok(())
}

fn node_ous(ca_file: &str) -> String {
    let mut out = "NodeOUs:\n  Enable: true\n".to_owned();
    for (name, unit) in [
        ("Client", MemberRole::Client),
        ("Peer", MemberRole::Peer),
        ("Admin", MemberRole::Admin),
        ("Orderer", MemberRole::Orderer),
    ] {
        out.push_str(&format!(
            "  {name}OUIdentifier:\n    Certificate: cacerts/{ca_file}\n    \
             OrganizationalUnitIdentifier: {}\n",
            unit.unit()
        ));
    }
    out
}

fn write(path: &Path, file: &FileContent) -> std::io::Result<()> {
    let mode = if file.is_secret { quorate_atomic_file::SECRET_MODE } else { 0o666 };
    quorate_atomic_file::create_new(path, file.text.as_bytes(), mode)
}
