//! Tests key generation, listing, signing and recovery from token outages against SoftHSM.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use quorate_hsm::{Hsm, HsmError, Options};
use quorate_identity::SignatureScheme::{EcdsaP256, Ed25519};
use quorate_identity::{KeyPair, SigningError};
use quorate_runtime::Secret;
use quorate_testkit::softhsm::{PIN, library, with_token};
use quorate_testkit::tier;

const TOKEN: &str = "quorate test";

fn options() -> Options {
    Options {
        library: library().unwrap(),
        token: TOKEN.to_owned(),
        pin: Secret::new(PIN),
        sessions: 4,
        timeout: Duration::from_secs(10),
    }
}

#[test]
fn generated_keys_are_listed_and_sign() {
    with_token(TOKEN, |_| {
        let hsm = Hsm::open(&options()).unwrap();
        assert!(hsm.keys().unwrap().is_empty());
        for (label, scheme) in [("identity", EcdsaP256), ("second", Ed25519)] {
            let public = hsm.generate(label, scheme).unwrap();
            assert_eq!(hsm.public_key(label).unwrap(), Some(public.clone()));
            let key = hsm.signing_key(label, &public).unwrap();
            assert!(key.is_remote() && key.pair().is_none());
            // Half of all raw ECDSA signatures have a high S and need normalisation.
            for number in 0..16_u8 {
                let signature = key.sign(&[number; 100]).unwrap();
                public.verify(&[number; 100], &signature).unwrap();
            }
            let again = hsm.generate(label, scheme).unwrap_err();
            assert!(matches!(again, HsmError::LabelTaken { .. }), "{again}");
        }
        let keys = hsm.keys().unwrap();
        let labels: Vec<_> = keys.into_iter().map(|key| key.label).collect();
        assert_eq!(labels, ["identity", "second"]);
        let other = KeyPair::generate(EcdsaP256);
        let error = hsm.signing_key("identity", other.public()).unwrap_err();
        assert!(matches!(error, HsmError::KeyMismatch { .. }), "{error}");
        let error = hsm.signing_key("third", other.public()).unwrap_err();
        assert!(matches!(error, HsmError::KeyMissing { .. }), "{error}");
        assert!(!error.is_transient());
    });
}

#[test]
fn misconfiguration_has_specific_errors() {
    with_token(TOKEN, |_| {
        let mut wrong = options();
        wrong.token = "elsewhere".to_owned();
        let text = Hsm::open(&wrong).unwrap_err().to_string();
        assert!(text.contains("elsewhere") && text.contains(TOKEN), "{text}");

        wrong = options();
        wrong.library = "/nowhere/libpkcs11.so".into();
        let error = Hsm::open(&wrong).unwrap_err();
        assert!(matches!(error, HsmError::LibraryLoad { .. }), "{error}");

        wrong = options();
        wrong.pin = Secret::new("not-the-pin");
        let error = Hsm::open(&wrong).unwrap_err();
        assert!(matches!(error, HsmError::PinRejected { .. }), "{error}");
        assert!(!error.is_transient());
        assert!(!format!("{error} {error:?} {wrong:?}").contains("not-the-pin"));
    });
}

#[test]
fn signing_resumes_after_token_outage() {
    with_token(TOKEN, |tokens| {
        let hsm = Hsm::open(&options()).unwrap();
        let public = hsm.generate("identity", EcdsaP256).unwrap();
        let key = hsm.signing_key("identity", &public).unwrap();
        key.sign(b"before").unwrap();

        tokens.unplug().unwrap();
        let started = Instant::now();
        let error = key.sign(b"meanwhile").unwrap_err();
        assert!(error.is_transient(), "{error}");
        assert!(matches!(error, SigningError::Unavailable { .. }));
        assert!(started.elapsed() < Duration::from_secs(11));

        tokens.plug_in().unwrap();
        let signature = key.sign(b"after").unwrap();
        public.verify(b"after", &signature).unwrap();
    });
}

#[test]
fn concurrent_signing_survives_token_outages() {
    with_token(TOKEN, |tokens| {
        let hsm = Hsm::open(&options()).unwrap();
        let public = hsm.generate("identity", EcdsaP256).unwrap();
        let key = hsm.signing_key("identity", &public).unwrap();
        let signed = AtomicUsize::new(0);
        let failed = AtomicUsize::new(0);
        let done = AtomicBool::new(false);
        // The deadline also stops the signing threads if the main thread panics.
        let deadline = Instant::now() + Duration::from_secs(60);
        let wait_for_more = |counter: &AtomicUsize, more: usize| {
            let target = counter.load(Ordering::SeqCst) + more;
            while counter.load(Ordering::SeqCst) < target {
                assert!(Instant::now() < deadline, "{signed:?} signed, {failed:?} failed");
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        let sign = |thread: u8| {
            while !done.load(Ordering::SeqCst) && Instant::now() < deadline {
                match key.sign(&[thread, 1]) {
                    Ok(signature) => {
                        public.verify(&[thread, 1], &signature).unwrap();
                        signed.fetch_add(1, Ordering::SeqCst);
                    }
                    Err(error) => {
                        assert!(error.is_transient(), "{error}");
                        failed.fetch_add(1, Ordering::SeqCst);
                    }
                }
            }
        };
        let signatures = tier::scale(50, 600);
        std::thread::scope(|scope| {
            for thread in 0..8 {
                scope.spawn(move || sign(thread));
            }
            for _ in 0..3 {
                wait_for_more(&signed, signatures);
                tokens.unplug().unwrap();
                wait_for_more(&failed, 8);
                tokens.plug_in().unwrap();
            }
            wait_for_more(&signed, signatures);
            done.store(true, Ordering::SeqCst);
        });
    });
}
