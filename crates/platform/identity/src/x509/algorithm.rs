//! The signature algorithms of certificates and CRLs.

use super::reader::{OBJECT_IDENTIFIER, Reader, SEQUENCE, explicit};

/// The object identifier prefix of the ECDSA signature algorithms. The bytes after it select the
/// hash.
const OID_ECDSA_PREFIX: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04];
/// The object identifier prefix of PKCS#1. The byte after it selects the hash.
const OID_RSA_PREFIX: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
const OID_ED25519: &[u8] = &[0x2b, 0x65, 0x70];
/// The object identifier prefix of the SHA-2 hashes. The byte after it selects the length.
const OID_SHA2_PREFIX: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02];

/// The signature algorithm that a certificate or a CRL states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SignatureAlgorithm {
    /// ECDSA with SHA-1, which is accepted only for CRLs.
    EcdsaSha1,
    /// ECDSA with SHA-256.
    EcdsaSha256,
    /// ECDSA with SHA-384.
    EcdsaSha384,
    /// ECDSA with SHA-512.
    EcdsaSha512,
    /// RSA (PKCS#1 v1.5) with SHA-1, which is accepted only for CRLs.
    RsaSha1,
    /// RSA (PKCS#1 v1.5) with SHA-256.
    RsaSha256,
    /// RSA (PKCS#1 v1.5) with SHA-384.
    RsaSha384,
    /// RSA (PKCS#1 v1.5) with SHA-512.
    RsaSha512,
    /// RSA-PSS with SHA-256.
    RsaPssSha256,
    /// RSA-PSS with SHA-384.
    RsaPssSha384,
    /// RSA-PSS with SHA-512.
    RsaPssSha512,
    /// The Ed25519 signature algorithm.
    Ed25519,
    /// Any other signature algorithm.
    Unknown,
}

impl SignatureAlgorithm {
    /// Returns whether the algorithm is ECDSA, with any hash.
    #[must_use]
    pub const fn is_ecdsa(self) -> bool {
        matches!(self, Self::EcdsaSha1 | Self::EcdsaSha256 | Self::EcdsaSha384 | Self::EcdsaSha512)
    }

    /// Parses the content of an `AlgorithmIdentifier`.
    pub(super) fn read(content: &[u8]) -> Option<Self> {
        let mut fields = Reader::new(content);
        let oid = fields.expect(OBJECT_IDENTIFIER)?;
        let ecdsa_hash = oid.strip_prefix(OID_ECDSA_PREFIX);
        let rsa_hash = oid.strip_prefix(OID_RSA_PREFIX);
        Some(match (ecdsa_hash, rsa_hash) {
            (Some([0x01]), _) => Self::EcdsaSha1,
            (Some([0x03, 0x02]), _) => Self::EcdsaSha256,
            (Some([0x03, 0x03]), _) => Self::EcdsaSha384,
            (Some([0x03, 0x04]), _) => Self::EcdsaSha512,
            (_, Some([0x05])) => Self::RsaSha1,
            (_, Some([0x0a])) => Self::read_pss(fields).unwrap_or(Self::Unknown),
            (_, Some([0x0b])) => Self::RsaSha256,
            (_, Some([0x0c])) => Self::RsaSha384,
            (_, Some([0x0d])) => Self::RsaSha512,
            _ if oid == OID_ED25519 && fields.is_empty() => Self::Ed25519,
            _ => Self::Unknown,
        })
    }

    /// Parses `RSASSA-PSS-params` (RFC 4055). As in Go, the mask must use MGF1 with the message's
    /// hash, and the salt must be as long as that hash.
    fn read_pss(mut parameters: Reader<'_>) -> Option<Self> {
        const MGF1: &[u8] = &[0x08];
        fn sha2_variant(mut from: Reader<'_>) -> Option<&[u8]> {
            let oid = Reader::new(from.expect(SEQUENCE)?).expect(OBJECT_IDENTIFIER)?;
            oid.strip_prefix(OID_SHA2_PREFIX)
        }
        let mut fields = Reader::new(parameters.expect(SEQUENCE)?);
        let mut field = |number| fields.expect(explicit(number)).map(Reader::new);
        let hash = sha2_variant(field(0)?)?;
        let mut mask = Reader::new(field(1)?.expect(SEQUENCE)?);
        let salt_length = field(2)?.integer()?;
        if mask.expect(OBJECT_IDENTIFIER)?.strip_prefix(OID_RSA_PREFIX)? != MGF1
            || sha2_variant(mask)? != hash
            || field(3).is_some_and(|mut trailer| !matches!(trailer.integer(), Some([1])))
        {
            return None;
        }
        match (hash, salt_length) {
            ([1], [32]) => Some(Self::RsaPssSha256),
            ([2], [48]) => Some(Self::RsaPssSha384),
            ([3], [64]) => Some(Self::RsaPssSha512),
            _ => None,
        }
    }
}
