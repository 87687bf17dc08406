//! Interoperability with the certificates, CSRs and CRLs of the `openssl` command.

use std::fs;
use std::process::Command;
use std::time::SystemTime;

use quorate_identity::certificate::{CertificateError, ROLE_OID};
use quorate_identity::{
    CertRole, Certificate, CertificatePath, Crl, CrlError, Csr, CsrError, Identity, KeyPair,
    PathError, Revocation, SignatureScheme, SigningKey, TrustStore, UnixTime, validate_path,
};
use tempfile::TempDir;

use crate::tls::{name, party_a};

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";

const CONFIG: &str = "
[req]
x509_extensions = ca_extensions
distinguished_name = req
[ca_extensions]
basicConstraints = critical, CA:TRUE
[ca]
default_ca = ca
database = index
default_md = sha384
default_crl_days = 1
[delta]
2.5.29.27 = critical, ASN1:INTEGER:1
";

fn now() -> UnixTime {
    SystemTime::now().into()
}

struct Openssl(TempDir);

impl Openssl {
    fn new() -> Self {
        let openssl = Self(TempDir::new().unwrap());
        openssl.write("config", CONFIG);
        openssl.write("index", "");
        openssl
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.0.path().join(file), text).unwrap();
    }

    fn try_run(&self, arguments: &str) -> std::process::Output {
        let mut command = Command::new("openssl");
        command.current_dir(&self.0).env("OPENSSL_CONF", "config");
        command.args(arguments.split_whitespace()).output().expect("openssl is installed")
    }

    fn run(&self, arguments: &str) -> Vec<u8> {
        let output = self.try_run(arguments);
        assert!(output.status.success(), "{arguments}: {output:?}");
        output.stdout
    }

    /// Creates a CA in the files `id` and `id.key`. Its subject is not a legal name.
    fn ca(&self, id: &str, options: &str) -> Result<Certificate, CertificateError> {
        let subject = format!("/DC=com/DC=example/CN={id}");
        self.certificate(
            id,
            &format!("req -x509 -nodes -keyout {id}.key -subj {subject} -newkey {options}"),
        )
    }

    fn certificate(&self, file: &str, arguments: &str) -> Result<Certificate, CertificateError> {
        let certificate = Certificate::from_pem(&self.run(arguments))?.remove(0);
        self.write(file, &certificate.to_pem());
        Ok(certificate)
    }
}

#[test]
fn external_cas_certify_and_revoke_a_doorman() {
    let openssl = Openssl::new();
    let root = openssl.ca("root", "rsa:2048").unwrap();
    let issuing =
        openssl.ca("issuing", &format!("{P384} -CA root -CAkey root.key -sha512")).unwrap();
    let key = SigningKey::from(KeyPair::generate(SignatureScheme::EcdsaP256));
    let csr = Csr::create(
        &name("CN=Doorman, O=Network, L=London, C=GB"),
        None,
        CertRole::DoormanCa,
        &key,
    );
    openssl.write("csr", &csr.unwrap().to_pem());
    // The CA reorders the subject and chooses a serial number that needs a leading zero in DER.
    let sign = "req -x509 -in csr -CA issuing -CAkey issuing.key -sha384 -copy_extensions copy \
                -subj /CN=Doorman/O=Network/L=London/C=GB -set_serial 200";
    let path = vec![openssl.certificate("doorman", sign).unwrap(), issuing.clone(), root.clone()];
    let doorman = Identity::new(key, CertificatePath::new(path).unwrap()).unwrap();
    let member = KeyPair::generate(SignatureScheme::Ed25519);
    let member = doorman.certify(CertRole::NodeCa, &party_a(), member.public(), now()).unwrap();
    let trust = TrustStore::new(vec![root.clone()]).unwrap();
    let validate = || validate_path(&member, &trust, now(), CertRole::NodeCa);
    assert_eq!(validate(), Ok(party_a()));
    assert_eq!(root.subject().to_string(), "DC=com, DC=example, CN=root");
    assert!(matches!(CertificatePath::new(vec![root.clone()]), Err(CertificateError::Leaf(_))));

    // OpenSSL accepts the doorman's certificates and CRLs.
    openssl.write("member", &member.to_pem());
    let verify = |revoked| {
        let crl = Crl::issue(&doorman, revoked, 1, now().plus_days(-1), now().plus_days(1));
        openssl.write("crl", &crl.unwrap().to_pem());
        let output =
            openssl.try_run("verify -CAfile root -untrusted member -crl_check -CRLfile crl member");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let revoked = [Revocation { serial: member.leaf().serial().clone(), time: now() }];
    assert_eq!(verify(&[]), "member: OK\n");
    assert!(verify(&revoked).contains("certificate revoked"));

    let ca = |options| openssl.run(&format!("ca -cert issuing -keyfile issuing.key {options}"));
    let crl = |options| Crl::new(&ca(options), vec![issuing.clone(), root.clone()]);
    trust.add_crl(&crl("-gencrl").unwrap(), now()).unwrap();
    assert_eq!(validate(), Ok(party_a()));
    ca("-revoke doorman -crl_reason keyCompromise");
    trust.add_crl(&crl("-gencrl").unwrap(), now()).unwrap();
    assert!(
        matches!(validate(), Err(PathError::Revoked { subject, .. }) if subject == *doorman.name())
    );
    assert!(matches!(crl("-gencrl -crlexts delta"), Err(CrlError::Unsupported)));
    assert!(matches!(crl("-gencrl -md sha1"), Err(CrlError::BadSignature(_))));
}

#[test]
fn weak_cas_and_roles_without_legal_names_are_rejected() {
    let openssl = Openssl::new();
    let rejection = |options: &str| openssl.ca("root", options).unwrap_err();
    openssl.ca("root", P256).unwrap();
    assert!(matches!(rejection("rsa:1024"), CertificateError::CaKey(_)));
    assert!(matches!(
        rejection(&format!("{P256} -sha1")),
        CertificateError::SignatureAlgorithm { .. }
    ));
    assert!(matches!(rejection(&format!("{P256} -set_serial -1")), CertificateError::Malformed));
    let role = format!("-addext {ROLE_OID}=ASN1:INTEGER:4");
    assert!(matches!(rejection(&format!("{P256} {role}")), CertificateError::Name(_)));
    assert!(matches!(
        rejection(&format!("{P384} {role} -subj /C=GB/L=London/O=PartyA")),
        CertificateError::Key { .. }
    ));
}

#[test]
fn openssl_requests_are_parsed() {
    let openssl = Openssl::new();
    let request = |options: &str| {
        let command = "req -new -nodes -keyout key -subj /C=GB/L=London/O=PartyA -newkey";
        Csr::parse(&openssl.run(&format!("{command} {options}")))
    };
    let plain = request(P256).unwrap();
    assert_eq!((plain.name(), plain.role()), (&party_a(), CertRole::NodeCa));
    let with_role = |number| request(&format!("ed25519 -addext {ROLE_OID}=ASN1:INTEGER:{number}"));
    assert_eq!(with_role(3).unwrap().role(), CertRole::ServiceIdentity);
    assert!(matches!(with_role(99), Err(CsrError::Role)));
    assert!(matches!(request(P384), Err(CsrError::Key(_))));
    assert!(matches!(request("ed25519 -subj /CN=host"), Err(CsrError::Name(_))));
}
