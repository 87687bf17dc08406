//! Verifies handshake signatures with the public key that [`crate::x509`] reads. The functions of
//! rustls parse the certificate again, and reject some that Go accepts, such as X.509 version 1.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme};

use crate::x509::{Certificate, PublicKey, SignatureAlgorithm};

pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
    _: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    // In TLS 1.2, an ECDSA scheme selects only the hash, not the curve.
    let algorithm = match signed.scheme {
        SignatureScheme::ECDSA_NISTP256_SHA256 => SignatureAlgorithm::EcdsaSha256,
        SignatureScheme::ECDSA_NISTP384_SHA384 => SignatureAlgorithm::EcdsaSha384,
        SignatureScheme::ECDSA_NISTP521_SHA512 => SignatureAlgorithm::EcdsaSha512,
        SignatureScheme::RSA_PKCS1_SHA256 => SignatureAlgorithm::RsaSha256,
        SignatureScheme::RSA_PKCS1_SHA384 => SignatureAlgorithm::RsaSha384,
        SignatureScheme::RSA_PKCS1_SHA512 => SignatureAlgorithm::RsaSha512,
        SignatureScheme::RSA_PSS_SHA256 => SignatureAlgorithm::RsaPssSha256,
        SignatureScheme::RSA_PSS_SHA384 => SignatureAlgorithm::RsaPssSha384,
        SignatureScheme::RSA_PSS_SHA512 => SignatureAlgorithm::RsaPssSha512,
        SignatureScheme::ED25519 => SignatureAlgorithm::Ed25519,
        _ => return Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into()),
    };
    public_key(certificate)?
        .verify_signed(algorithm, message, signed.signature())
        .map_err(|_| CertificateError::BadSignature)?;
    Ok(HandshakeSignatureValid::assertion())
}

pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate)?;
    verify_tls13_signature_with_raw_key(message, &key.spki_der().into(), signed, algorithms)
}

fn public_key(certificate: &[u8]) -> Result<PublicKey, CertificateError> {
    let certificate =
        Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate.public_key().clone())
}
