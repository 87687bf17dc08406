//! The handshake signature checks shared by the rustls client and server certificate verifiers.
//! They prove that the peer holds the private key of its certificate. Each verifier decides
//! separately whether the certificate is trusted.

/// Implements the handshake signature methods of a `ServerCertVerifier` or `ClientCertVerifier`,
/// using the algorithms in the named field.
macro_rules! impl_handshake_signature_checks {
    ($($field:ident).+) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.$($field).+;
            rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls_pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = &self.$($field).+;
            rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            self.$($field).+.supported_schemes()
        }
    };
}

pub(crate) use impl_handshake_signature_checks;
