//! Passes hostile bytes to the decoders of every query and every reply.

use std::slice;

use proptest::prelude::*;
use quorate_testkit::{hostile, own_process};

use super::{Case, QUERY_CASES};

#[test]
fn every_sample_is_accepted() {
    for (number, Case { sample, decode }) in QUERY_CASES.iter().enumerate() {
        assert!(decode(sample), "case {number}");
    }
}

#[test]
fn false_lengths_allocate_nothing() {
    own_process::run(|| {
        for Case { sample, decode } in QUERY_CASES.iter() {
            hostile::check_false_lengths(slice::from_ref(sample), |bytes| _ = decode(bytes));
        }
    });
}

proptest! {
    #[test]
    fn hostile_bytes_do_not_panic(seed: u64, noise: Vec<u8>) {
        for Case { sample, decode } in QUERY_CASES.iter() {
            for input in hostile::inputs(slice::from_ref(sample), seed, &noise) {
                decode(&input);
            }
        }
    }
}
