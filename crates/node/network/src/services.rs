//! The location of a network's doorman and network map, and the format of the doorman's reply.

use std::io::{Cursor, Read as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use quorate_identity::CertificatePath;
use quorate_identity::certificate::{
    CertificateError, MAX_CERTIFICATE_BYTES, MAX_PATH_CERTIFICATES,
};
use quorate_runtime::Secret;
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl};
use zip::result::{ZipError, ZipResult};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

/// The HTTP header that carries `networkServices.csrToken`, as in Corda.
pub const SUBMISSION_TOKEN_HEADER: &str = "x-cenm-submission-token";

/// The `networkServices` section of `node.conf`.
#[derive(Debug, Clone)]
pub struct NetworkServices {
    /// The base URL of the doorman, without `/certificate`.
    pub doorman_url: HttpUrl,
    /// The base URL of the network map, without `/network-map`.
    pub network_map_url: HttpUrl,
    /// The token that the doorman requires with each CSR.
    pub csr_token: Option<Secret>,
    /// A PEM file with the CAs to trust for HTTPS, instead of the system's.
    pub ca_certificates: Option<PathBuf>,
}

impl NetworkServices {
    /// Creates an HTTP client for either service. `timeout` limits each request.
    ///
    /// # Errors
    /// Returns an error if `ca_certificates` cannot be loaded.
    pub(crate) fn client(&self, timeout: Duration) -> Result<HttpClient, HttpError> {
        HttpClient::new(timeout, self.ca_certificates.as_deref())
    }
}

/// The reason why a doorman's reply is not a certificate chain.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    /// The archive is malformed or compressed.
    #[error("the doorman's reply is not an uncompressed ZIP archive; check doormanURL")]
    Zip(#[from] ZipError),
    /// A certificate is malformed, or there are too few or too many.
    #[error("the doorman's reply does not contain a certificate chain")]
    Certificate(#[from] CertificateError),
}

/// Encodes a chain as an uncompressed ZIP archive with one DER file per certificate, leaf first.
#[must_use]
pub fn zip_chain(path: &CertificatePath) -> Vec<u8> {
    zip_files(&path.to_ders()).expect("writing a small archive to memory does not fail")
}

fn zip_files(files: &[Vec<u8>]) -> ZipResult<Vec<u8>> {
    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    for (index, content) in files.iter().enumerate() {
        let options = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
        archive.start_file(format!("{index}.cer"), options)?;
        archive.write_all(content)?;
    }
    Ok(archive.finish()?.into_inner())
}

/// Decodes the output of [`zip_chain`], without validating the chain. File names are ignored.
///
/// # Errors
/// Returns an error if the archive is malformed or exceeds the limits of a certificate path.
pub fn unzip_chain(zip: &[u8]) -> Result<CertificatePath, ChainError> {
    let mut archive = ZipArchive::new(Cursor::new(zip))?;
    // Reading just beyond each limit lets `from_ders` report it.
    let mut ders = vec![Vec::new(); archive.len().min(MAX_PATH_CERTIFICATES + 1)];
    for (index, der) in ders.iter_mut().enumerate() {
        let mut file = archive.by_index(index)?.take(MAX_CERTIFICATE_BYTES as u64 + 1);
        file.read_to_end(der).map_err(ZipError::from)?;
    }
    Ok(CertificatePath::from_ders(&ders)?)
}

#[cfg(test)]
mod tests {
    use quorate_identity::CertificateAuthority;

    use super::*;

    #[test]
    fn only_an_intact_chain_is_decoded() {
        let ca = CertificateAuthority::development();
        let path = ca.network_map().path();
        let zip = zip_chain(path);
        assert_eq!(&unzip_chain(&zip).unwrap(), path);
        for index in 0..zip.len() {
            let mut damaged = zip.clone();
            damaged[index] ^= 0xff;
            assert!(unzip_chain(&damaged).ok().is_none_or(|it| it == *path));
        }
        assert!(matches!(unzip_chain(b"<html>"), Err(ChainError::Zip(_))));
        for count in [0, MAX_PATH_CERTIFICATES + 1] {
            let zip = zip_files(&vec![path.leaf().der().to_vec(); count]).unwrap();
            assert!(matches!(unzip_chain(&zip), Err(ChainError::Certificate(_))));
        }
    }
}
