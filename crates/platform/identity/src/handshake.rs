//! The rustls crypto provider, and the handshake signature checks that all certificate verifiers
//! share. The checks prove that the peer holds the private key of its certificate. Each verifier
//! decides separately whether the certificate is trusted.

#![cfg(not(target_family = "wasm"))]

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Implements the handshake signature methods of a `ServerCertVerifier` or `ClientCertVerifier`,
/// with the functions of `rustls::crypto` or those of the same names in the given module.
macro_rules! impl_handshake_signature_checks {
    () => {
        $crate::handshake::impl_handshake_signature_checks!(rustls::crypto);
    };
    ($($module:ident)::+) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::handshake::provider().signature_verification_algorithms;
            $($module)::+::verify_tls12_signature(message, certificate, signature, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::handshake::provider().signature_verification_algorithms;
            $($module)::+::verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            let algorithms = $crate::handshake::provider().signature_verification_algorithms;
            algorithms.supported_schemes()
        }
    };
}

pub(crate) use impl_handshake_signature_checks;
