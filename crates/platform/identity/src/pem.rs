//! Encodes PEM, and parses it as Go does, skipping malformed blocks and any text around the blocks.
//!
//! Fabric accepts a certificate under any label, whereas `rustls-pki-types` skips unknown labels.
//! Call [`check`] first for a local TLS file, where a skipped block is a lost certificate.

#![cfg(not(target_family = "wasm"))]

use base64::Engine as _;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use memchr::memmem::find;
use memchr::{memchr, memchr_iter, memchr3};

/// Standard base64 that ignores the unused bits of the last digit, as Go does.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// The maximum number of malformed PEM blocks that are skipped while searching for a valid one.
const MAX_MALFORMED_BLOCKS: usize = 16;

const BEGIN: &[u8] = b"-----BEGIN ";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";

/// A decoded PEM block.
#[derive(Clone, PartialEq, Eq)]
pub struct Block {
    /// The label after `BEGIN`, such as `CERTIFICATE`.
    pub label: String,
    /// Whether the block's headers mark it as encrypted.
    pub encrypted: bool,
    /// The base64-decoded content of the block.
    pub bytes: Vec<u8>,
}

/// A PEM text has a block that is truncated or cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the PEM block at line {line} is truncated or malformed; replace the file")]
pub struct MalformedBlock {
    line: usize,
}

/// Checks that [`all`] skips no block of `text`. Other text around the blocks is allowed.
///
/// A text that was truncated exactly between two blocks passes.
///
/// # Errors
/// Returns an error for a malformed or unterminated block, a partial `BEGIN` line, or an `END` line
/// outside a block.
pub fn check(text: &[u8]) -> Result<(), MalformedBlock> {
    let mut rest = text;
    while !rest.is_empty() {
        if let Some(Valid(_, after)) = rest.strip_prefix(BEGIN).map(block) {
            rest = after;
            continue;
        }
        let (current, after) = line(rest);
        let current = current.trim_ascii_start();
        let is_marker = current.starts_with(BEGIN.trim_ascii_end()) || current.starts_with(END);
        let ends_within_marker = BEGIN.starts_with(rest);
        if is_marker || ends_within_marker {
            let checked = &text[..text.len() - rest.len()];
            return Err(MalformedBlock { line: memchr_iter(b'\n', checked).count() + 1 });
        }
        rest = after;
    }
    Ok(())
}

/// Returns the first valid PEM block in `text` and the remaining input, or `None` if there is no
/// valid block.
#[must_use]
pub fn first(text: &[u8]) -> Option<(Block, &[u8])> {
    let mut rest = text;
    for skipped in 0..=MAX_MALFORMED_BLOCKS {
        // A block must start at the beginning of a line.
        rest = match rest.strip_prefix(BEGIN) {
            Some(after) if skipped == 0 => after,
            _ => &rest[find_after_newline(rest, BEGIN)? + BEGIN.len()..],
        };
        match block(rest) {
            Valid(block, rest) => return Some((block, rest)),
            Malformed => {}
            Unterminated => return None,
        }
    }
    None
}

/// Returns all valid PEM blocks in `text`, in order.
pub fn all(text: &[u8]) -> impl Iterator<Item = Block> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let (block, after) = first(rest)?;
        rest = after;
        Some(block)
    })
}

/// Returns the content of the first block whose label ends with `label`, or `input` itself if that
/// starts like a DER sequence.
pub(crate) fn to_der(input: &[u8], label: &str) -> Option<Vec<u8>> {
    if input.first() == Some(&crate::der::SEQUENCE) {
        return Some(input.to_vec());
    }
    Some(all(input).find(|block| block.label.ends_with(label))?.bytes)
}

/// Encodes bytes as a PEM block with the given label and lines of 64 characters.
#[must_use]
pub fn encode(label: &str, bytes: &[u8]) -> String {
    let mut out = format!("-----BEGIN {label}-----\n");
    let text = BASE64.encode(bytes);
    for line in text.as_bytes().chunks(64) {
        out.extend(line.iter().map(|byte| char::from(*byte)));
        out.push('\n');
    }
    out + "-----END " + label + "-----\n"
}

enum ParseOutcome<'a> {
    Valid(Block, &'a [u8]),
    Malformed,
    /// The rest of the PEM text has no `END` line, so no further PEM block can follow.
    Unterminated,
}
use ParseOutcome::{Malformed, Unterminated, Valid};

/// Parses a PEM block from the text that follows `-----BEGIN `.
fn block(text: &[u8]) -> ParseOutcome<'_> {
    let (first_line, mut rest) = line(text);
    let Some(label) = first_line.strip_suffix(DASHES) else {
        return Malformed;
    };
    let mut headers = 0;
    let mut encrypted = false;
    loop {
        let (header, after) = line(rest);
        if !header.contains(&b':') {
            break;
        }
        encrypted |= find(header, b"ENCRYPTED").is_some();
        headers += 1;
        rest = after;
    }
    // The `END` marker must start a line. In an empty block without headers, it may follow the
    // `BEGIN` line directly.
    let end = if headers == 0 && rest.starts_with(END) {
        0
    } else if let Some(end) = find_after_newline(rest, END) {
        end
    } else {
        return Unterminated;
    };
    let (end_line, after) = line(&rest[end + END.len()..]);
    if end_line.strip_suffix(DASHES) != Some(label) {
        return Malformed;
    }
    let Ok(bytes) = BASE64.decode(without_whitespace(&rest[..end])) else {
        return Malformed;
    };
    let block = Block { label: String::from_utf8_lossy(label).into_owned(), encrypted, bytes };
    Valid(block, after)
}

/// Removes spaces, tabs and line endings. It copies whole lines, because an orderer decodes a
/// certificate for every message.
fn without_whitespace(text: &[u8]) -> Vec<u8> {
    let mut digits = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(newline) = memchr(b'\n', rest) {
        digits.extend_from_slice(&rest[..newline]);
        rest = &rest[newline + 1..];
    }
    digits.extend_from_slice(rest);
    if memchr3(b' ', b'\t', b'\r', &digits).is_some() {
        digits.retain(|byte| !matches!(byte, b' ' | b'\t' | b'\r'));
    }
    digits
}

/// Splits off the first line, without its line ending and trailing whitespace, and returns it with
/// the remaining text.
fn line(text: &[u8]) -> (&[u8], &[u8]) {
    let (line, rest) = match text.iter().position(|byte| *byte == b'\n') {
        Some(offset) => (&text[..offset], &text[offset + 1..]),
        None => (text, &[][..]),
    };
    (line.trim_ascii_end(), rest)
}

/// Returns the offset of the first occurrence of `marker` that directly follows a newline.
fn find_after_newline(text: &[u8], marker: &[u8]) -> Option<usize> {
    find(text, &[&b"\n"[..], marker].concat()).map(|newline| newline + 1)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;

    fn bytes(text: &str) -> Option<Vec<u8>> {
        first(text.as_bytes()).map(|(block, _)| block.bytes)
    }

    #[test]
    fn surrounding_text_and_any_label_are_accepted() {
        let pem = encode("ANYTHING", b"hello");
        assert_eq!(bytes(&pem).unwrap(), b"hello");
        assert_eq!(bytes(&format!("before\n{pem}after")).unwrap(), b"hello");
        assert_eq!(bytes(&format!("before{pem}")), None);
        assert_eq!(bytes(&pem.replace('\n', "\r\n")).unwrap(), b"hello");
        assert_eq!(bytes(&pem.replace("aGVs", " aG\tV\n\ns")).unwrap(), b"hello");
        assert_eq!(bytes(pem.trim_end()).unwrap(), b"hello");
    }

    #[test]
    fn malformed_block_is_skipped() {
        let valid = encode("X", b"sound");
        for malformed in [
            "-----BEGIN A-----\nAAAA\n-----END B-----\n",
            "-----BEGIN A-----\n!!!!\n-----END A-----\n",
            "-----BEGIN A\nAAAA\n-----END A-----\n",
        ] {
            assert_eq!(bytes(&format!("{malformed}{valid}")).unwrap(), b"sound", "{malformed}");
            assert_eq!(bytes(malformed), None);
            let between = format!("{valid}{malformed}{valid}");
            assert_eq!(check(between.as_bytes()), Err(MalformedBlock { line: 4 }));
        }
        let many = "-----BEGIN A-----\n!\n-----END A-----\n".repeat(MAX_MALFORMED_BLOCKS + 1);
        assert_eq!(bytes(&format!("{many}{valid}")), None);
    }

    #[test]
    fn check_rejects_every_truncation_within_a_block() {
        let pem = encode("X", b"sound");
        for length in 1..pem.trim_end().len() {
            let truncated = format!("{pem}{}", &pem[..length]);
            assert!(check(truncated.as_bytes()).is_err(), "{truncated}");
            assert!(check(format!("{truncated}{pem}").as_bytes()).is_err(), "{truncated}");
        }
        // `openssl s_client` prints such separators.
        let annotated = format!("subject=A\n{pem}\n---\n{pem}---\n");
        for text in [annotated.as_str(), pem.trim_end(), pem.replace('\n', "\r\n").as_str()] {
            assert_eq!(check(text.as_bytes()), Ok(()), "{text}");
        }
    }

    #[test]
    fn encrypted_block_is_detected_from_headers() {
        let pem = "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES\n\n\
                   AAAA\n-----END EC PRIVATE KEY-----\n";
        let (block, rest) = first(pem.as_bytes()).unwrap();
        assert!(block.encrypted && rest.is_empty());
        assert_eq!(block.bytes, [0, 0, 0]);
    }
}
