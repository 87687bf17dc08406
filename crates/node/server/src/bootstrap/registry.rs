//! Records the certificates that the bootstrapper's doorman has issued, answers CSR files, and signs
//! the CRL.
//!
//! The records let the operator revoke a member whose files have been deleted, and keep a second
//! key from being certified under a member's name.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quorate_identity::{
    CertRole, Certificate, CertificateAuthority, CertificatePath, Crl, Csr, NodeKeys, Revocation,
    SerialNumber, UnixTime, X500Name,
};

use super::plan::NetworkPlan;
use super::{BootstrapError, write_if_changed};
use crate::network::map::CRL_FILE;
use crate::network::map::files::{read, read_crl};

/// The directories with the certificates of keys that the bootstrapper generated, and of keys that
/// members generated themselves.
const GENERATED_DIRECTORY: &str = "issued";
const REQUESTED_DIRECTORY: &str = "requested";

/// The doorman's state. Only [`Registry::save`] writes files.
pub(super) struct Registry<'a> {
    ca: &'a CertificateAuthority,
    work_dir: &'a Path,
    now: UnixTime,
    /// The node CA and service certificates, by the path of their record.
    issued: BTreeMap<PathBuf, Certificate>,
    revoked: BTreeMap<SerialNumber, UnixTime>,
    crls: Vec<Crl>,
    /// Each CSR file of this run, with its new certificates.
    answers: Vec<(&'a Path, CertificatePath)>,
}

impl<'a> Registry<'a> {
    pub(super) fn read(
        plan: &NetworkPlan,
        ca: &'a CertificateAuthority,
        work_dir: &'a Path,
        now: UnixTime,
    ) -> Result<Self, BootstrapError> {
        let mut issued = BTreeMap::new();
        let directories = [GENERATED_DIRECTORY, REQUESTED_DIRECTORY].map(|it| work_dir.join(it));
        for dir in directories.iter().filter(|dir| dir.exists()) {
            for entry in fs::read_dir(dir).map_err(BootstrapError::io(dir, "read"))? {
                let path = entry.map_err(BootstrapError::io(dir, "read"))?.path();
                if path.extension().is_some_and(|it| it == "der") {
                    let certificate = Certificate::from_der(&read(&path, "certificate")?)
                        .map_err(BootstrapError::malformed(&path))?;
                    issued.insert(path, certificate);
                }
            }
        }
        // Read every copy, so that restoring an old CA directory does not undo a revocation.
        let mut crls = Vec::new();
        for dir in std::iter::once(work_dir).chain(plan.parameters_directories()) {
            let path = dir.join(CRL_FILE);
            match read_crl(&path, &ca.trust(), now) {
                Ok(crl) => crls.push(crl),
                Err(error) if dir == work_dir && path.exists() => return Err(error.into()),
                // A missing or damaged copy is replaced.
                Err(_) => {}
            }
        }
        let revoked = crls.iter().flat_map(Crl::revocations);
        Ok(Self {
            ca,
            work_dir,
            now,
            issued,
            revoked: revoked.map(|it| (it.serial, it.time)).collect(),
            crls,
            answers: Vec::new(),
        })
    }

    /// Records the doorman's certificates for keys that the bootstrapper holds.
    pub(super) fn record_generated(&mut self, keys: &NodeKeys) {
        for identity in std::iter::once(keys.node_ca()).chain(keys.notary_service()) {
            self.record(GENERATED_DIRECTORY, identity.path());
        }
    }

    /// Records the doorman's certificate in the path of a key that only its member holds.
    pub(super) fn record_requested(&mut self, path: &CertificatePath) {
        self.record(REQUESTED_DIRECTORY, path);
    }

    fn record(&mut self, directory: &str, path: &CertificatePath) {
        let mut from_root = path.certificates().iter().rev();
        if let Some(certificate) = from_root.find(|it| it.role().is_some_and(is_member_role))
            && !self.issued.values().any(|known| known == certificate)
        {
            let file = format!("{directory}/{}.der", certificate.fingerprint());
            self.issued.insert(self.work_dir.join(file), certificate.clone());
        }
    }

    fn is_revoked(&self, certificate: &Certificate) -> bool {
        self.revoked.contains_key(certificate.serial())
    }

    /// Fails if a member holds its own key for `name`, so that none may be generated.
    pub(super) fn check_not_requested(&self, name: &X500Name) -> Result<(), BootstrapError> {
        let requested = self.work_dir.join(REQUESTED_DIRECTORY);
        let is_taken = self.issued.iter().any(|(file, it)| {
            file.starts_with(&requested) && it.subject() == name && !self.is_revoked(it)
        });
        match is_taken {
            true => Err(BootstrapError::NameTaken(name.clone())),
            false => Ok(()),
        }
    }

    /// Revokes all certificates of `name`.
    pub(super) fn revoke(&mut self, name: &X500Name) -> Result<(), BootstrapError> {
        let named = Vec::from_iter(self.issued.values().filter(|it| it.subject() == name));
        if named.is_empty() {
            return Err(BootstrapError::UnknownMember(name.clone()));
        }
        for certificate in named {
            self.revoked.entry(certificate.serial().clone()).or_insert(self.now);
        }
        Ok(())
    }

    /// Certifies the key in a CSR file. Returns the name and the file for the certificates.
    pub(super) fn certify(
        &mut self,
        file: &'a Path,
    ) -> Result<(X500Name, PathBuf), BootstrapError> {
        let csr = Csr::parse(&read(file, "CSR")?).map_err(BootstrapError::malformed(file))?;
        let (role, name, key) = (csr.role(), csr.name(), csr.public_key());
        let refuse = |reason| BootstrapError::RequestRefused {
            path: file.to_owned(),
            name: name.clone(),
            reason,
        };
        if !is_member_role(role) {
            return Err(refuse("its role is neither node CA nor service identity"));
        }
        let (ca, root) = (self.ca, self.ca.root().subject());
        if root == name || [ca.doorman().name(), ca.network_map().name()].contains(&name) {
            return Err(refuse("the name is taken by the network's CA"));
        }
        for known in self.issued.values() {
            let has_key = known.public_key() == Some(key);
            match self.is_revoked(known) {
                true if has_key => return Err(refuse("its key is revoked")),
                false if known.subject() == name && !(has_key && known.role() == Some(role)) => {
                    return Err(refuse("the name is taken"));
                }
                // Otherwise, revoking one of the names would leave the key in the network.
                false if has_key && known.subject() != name => {
                    return Err(refuse("its key is certified under another name"));
                }
                _ => {}
            }
        }
        let path = self.ca.doorman().certify(role, name, key, self.now)?;
        self.record_requested(&path);
        self.answers.push((file, path));
        Ok((name.clone(), answer_file(file)))
    }

    /// Writes the records and the CRL, and then replaces each CSR file with its certificates.
    pub(super) fn save(self) -> Result<Crl, BootstrapError> {
        for (file, certificate) in &self.issued {
            write_if_changed(file, certificate.der())?;
        }
        let revoked = self.revoked.into_iter();
        let revoked = Vec::from_iter(revoked.map(|(serial, time)| Revocation { serial, time }));
        let is_complete = |crl: &Crl| revoked.iter().all(|it| crl.contains(&it.serial));
        let crl = match self.crls.into_iter().find(is_complete) {
            Some(crl) => crl,
            None => {
                // The CA is kept offline, so nothing would renew a CRL that expires sooner.
                let doorman = self.ca.doorman();
                let expiry = doorman.path().leaf().validity().not_after;
                Crl::issue(doorman, &revoked, revoked.len() as u64 + 1, self.now, expiry)?
            }
        };
        write_if_changed(&self.work_dir.join(CRL_FILE), crl.to_pem().as_bytes())?;
        for (request, path) in self.answers {
            write_if_changed(&answer_file(request), path.to_pem().as_bytes())?;
            fs::remove_file(request).map_err(BootstrapError::io(request, "remove"))?;
        }
        Ok(crl)
    }
}

fn answer_file(request: &Path) -> PathBuf {
    request.with_extension("pem")
}

fn is_member_role(role: CertRole) -> bool {
    matches!(role, CertRole::NodeCa | CertRole::ServiceIdentity)
}
