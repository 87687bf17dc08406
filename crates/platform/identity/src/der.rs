//! A minimal DER encoder for distinguished names, key headers and the role extension.
//!
//! `rcgen` writes whole certificates and `x509-parser` reads them. This module only encodes the
//! parts whose exact bytes this crate must control.

#![cfg(not(target_family = "wasm"))]

pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OBJECT_IDENTIFIER: u8 = 0x06;
pub(crate) const UTF8_STRING: u8 = 0x0c;
pub(crate) const PRINTABLE_STRING: u8 = 0x13;
pub(crate) const IA5_STRING: u8 = 0x16;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(crate) const SET: u8 = 0x31;

/// Encodes one DER element: the tag, the length in its shortest definite form, and the content.
pub(crate) fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short) if short < 0x80 => out.push(short),
        _ => {
            let length = content.len().to_be_bytes();
            let skipped = length.iter().take_while(|byte| **byte == 0).count();
            let significant = &length[skipped..];
            let count = u8::try_from(significant.len()).expect("the size of a usize fits in a u8");
            out.push(0x80 | count);
            out.extend_from_slice(significant);
        }
    }
    out.extend_from_slice(content);
    out
}

/// Encodes a DER sequence of already encoded elements.
pub(crate) fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    element(SEQUENCE, &elements.concat())
}

/// Encodes a DER bit string that has no unused bits.
pub(crate) fn bit_string(bytes: &[u8]) -> Vec<u8> {
    element(BIT_STRING, &[&[0][..], bytes].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_use_shortest_form() {
        assert_eq!(element(INTEGER, &[5]), [0x02, 0x01, 0x05]);
        assert_eq!(element(SET, &[0; 127])[..2], [0x31, 127]);
        assert_eq!(element(SET, &[0; 128])[..3], [0x31, 0x81, 128]);
        assert_eq!(element(SET, &[0; 256])[..4], [0x31, 0x82, 1, 0]);
    }
}
