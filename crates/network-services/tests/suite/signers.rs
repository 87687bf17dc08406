//! The root CA and the life cycle of the signers, with keys in files and in SoftHSM.

use std::fs;
use std::time::Duration;

use quorate_identity::{
    CertRole, Certificate, Crl, Csr, Identity, SignatureScheme, UnixTime, X500Name,
};
use quorate_network_services::root::{CRL_FILE, Root, RootError};
use quorate_network_services::signers::{
    self, CaKeysError, Role, SignerOptions, Signers, SignersError,
};
use quorate_node_keys::hsm::HsmConfiguration;
use quorate_runtime::Secret;
use quorate_testkit::softhsm;
use tempfile::TempDir;

const NOW: UnixTime = UnixTime(1_800_000_000);
const TOMORROW: UnixTime = NOW.plus_days(1);

fn name() -> X500Name {
    "O=Operator, L=London, C=GB".parse().unwrap()
}

fn options(dir: &TempDir, name: &str) -> SignerOptions {
    SignerOptions { directory: dir.path().join(name), password: Secret::new("password"), hsm: None }
}

/// Returns an empty certificates directory, and two roots with the same name.
fn fixture() -> (TempDir, SignerOptions, [Root; 2]) {
    let dir = TempDir::new().unwrap();
    let roots = ["old", "new"].map(|id| Root::create(&options(&dir, id), &name(), NOW).unwrap());
    let service = options(&dir, "service");
    (dir, service, roots)
}

/// Returns the doorman's certificate, the root, the map signer's certificate and the root again.
fn certify(service: &SignerOptions, root: &Root) -> Vec<Certificate> {
    let requests = signers::request(service, &name(), NOW).unwrap();
    let paths = requests.iter().map(|(_, csr)| root.sign(csr, NOW).unwrap());
    paths.flat_map(|path| path.certificates().to_vec()).collect()
}

fn rotate(service: &SignerOptions, root: &Root) -> Signers {
    signers::import(service, &certify(service, root), NOW).unwrap()
}

#[test]
#[ignore = "full tier: derives many key store keys"]
fn former_doorman_is_kept_until_it_is_retired() {
    let (_dir, service, [old, new]) = fixture();
    let load = || Signers::load(&service, NOW).unwrap();
    let first = rotate(&service, &old);
    let certificates = certify(&service, &new);
    assert_eq!(load().doorman().path(), first.doorman().path());
    // Both steps can be repeated.
    signers::request(&service, &name(), TOMORROW).unwrap();
    for _ in 0..2 {
        signers::import(&service, &certificates, NOW).unwrap();
    }
    let second = load();
    assert_eq!(second.doorman().path().leaf(), &certificates[0]);
    assert_eq!(second.doormen().nth(1).unwrap().path(), first.doorman().path());
    let roots = [new.certificate().clone(), old.certificate().clone()];
    assert_eq!(second.trust().roots(), roots);

    let listed = signers::list(&service).unwrap();
    let retired = listed.iter().map(|it| signers::retire(&service, &it.id));
    assert!(matches!(
        Vec::from_iter(retired)[..],
        [Err(SignersError::NotFormer(_)), Ok(()), Err(SignersError::NotFormer(_))]
    ));
    assert_eq!(load().trust().roots(), &roots[..1]);
}

#[test]
#[ignore = "full tier: derives many key store keys"]
fn invalid_import_changes_nothing() {
    let (_dir, service, [old, new]) = fixture();
    let valid = certify(&service, &old);
    let other = certify(&service, &new);
    let rejection =
        |parts: &[&[Certificate]]| signers::import(&service, &parts.concat(), NOW).unwrap_err();
    assert!(matches!(rejection(&[&valid[..2]]), SignersError::NoCertificate(Role::NetworkMap)));
    assert!(matches!(rejection(&[&valid, &other]), SignersError::NoCertificate(Role::Doorman)));
    assert!(matches!(rejection(&[&valid[..1], &valid[2..3]]), SignersError::NoCommonRoot));
    assert!(matches!(rejection(&[&valid[..2], &other[2..]]), SignersError::NoCommonRoot));
    let expired = signers::import(&service, &valid, NOW.plus_days(8_000));
    assert!(matches!(expired, Err(SignersError::Path(..))));
    assert!(matches!(Signers::load(&service, NOW), Err(SignersError::Missing(_))));
    signers::import(&service, &valid, NOW).unwrap();
    assert!(matches!(rejection(&[&other]), SignersError::AlreadyCertified));
}

#[test]
fn root_certifies_and_revokes_only_signers() {
    let (dir, service, [root, other]) = fixture();
    let first = rotate(&service, &root);
    let second = rotate(&service, &root);
    let member = Csr::create(&name(), None, CertRole::NodeCa, first.doorman().key()).unwrap();
    assert!(root.sign(&member, NOW).unwrap_err().to_string().contains("role node CA"));

    let revoke = |root: &Root, signer: &Identity| {
        root.revoke(&signer.path().certificates()[..1], NOW, TOMORROW)
    };
    assert!(matches!(revoke(&other, first.doorman()), Err(RootError::NotIssued(_))));
    revoke(&root, first.doorman()).unwrap();
    revoke(&root, first.network_map()).unwrap();
    let crl = root.revoke(&[], NOW, TOMORROW).unwrap();
    assert_eq!((crl.number(), crl.revocations().len()), (Some(3), 2));
    assert_eq!(second.read_crl(crl.der()).unwrap(), crl);
    assert!(matches!(first.read_crl(crl.der()), Err(SignersError::RevokesCurrent(_))));
    let foreign = other.revoke(&[], NOW, TOMORROW).unwrap();
    assert!(matches!(second.read_crl(foreign.der()), Err(SignersError::ForeignCrl)));

    let location = options(&dir, "old");
    fs::write(location.directory.join(CRL_FILE), foreign.to_pem()).unwrap();
    assert!(matches!(root.revoke(&[], NOW, TOMORROW), Err(RootError::PreviousCrl(..))));
    drop(root);
    assert!(matches!(Root::create(&location, &name(), NOW), Err(RootError::Exists(_))));
    assert_eq!(Root::open(&location).unwrap().certificate(), crl.issuer());
}

#[test]
#[ignore = "full tier: derives many key store keys"]
fn rotation_moves_the_signers_into_an_hsm() {
    softhsm::with_token("network", |_| {
        let (_dir, in_file, [root, _]) = fixture();
        rotate(&in_file, &root);
        // These pending keys must not be used once the HSM is configured.
        certify(&in_file, &root);
        let options = quorate_hsm::Options {
            library: softhsm::library().unwrap(),
            token: "network".to_owned(),
            pin: Secret::new(softhsm::PIN),
            sessions: 1,
            timeout: Duration::from_secs(30),
        };
        let hsm = Some(HsmConfiguration { options, scheme: SignatureScheme::EcdsaP256 });
        let signers = rotate(&SignerOptions { hsm, ..in_file.clone() }, &root);
        for doorman in signers.doormen() {
            let crl = Crl::issue(doorman, &[], 1, NOW, TOMORROW).unwrap();
            assert!(signers.trust().add_crl(&crl, NOW).unwrap());
        }
        let listed = signers::list(&in_file).unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|it| it.in_hsm)), [true, false, true]);
        let result = Signers::load(&in_file, NOW);
        assert!(matches!(result, Err(SignersError::Keys(CaKeysError::KeyMissing(_)))));
    });
}
