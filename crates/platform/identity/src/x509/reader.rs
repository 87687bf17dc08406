//! A strict DER reader, which accepts only one encoding of each value and skips nothing.

pub(crate) use crate::der::{BIT_STRING, INTEGER, OBJECT_IDENTIFIER, SEQUENCE, SET};

const BOOLEAN: u8 = 0x01;
pub(crate) const OCTET_STRING: u8 = 0x04;

/// Returns the tag byte of the constructed context-specific tag `number`.
pub(crate) const fn explicit(number: u8) -> u8 {
    0xa0 | number
}

/// Returns the tag byte of the primitive context-specific tag `number`.
pub(crate) const fn implicit(number: u8) -> u8 {
    0x80 | number
}

/// One DER element: its tag, its content and its complete encoding.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
    pub(crate) raw: &'a [u8],
}

/// Reads consecutive DER elements. Every parsing method returns `None` if the input is not valid
/// DER.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the next element, regardless of its tag.
    pub(crate) fn element(&mut self) -> Option<Element<'a>> {
        let (&tag, rest) = self.0.split_first()?;
        if tag & 0x1f == 0x1f {
            // Tag numbers above 30 do not occur in the supported structures.
            return None;
        }
        let (&first, rest) = rest.split_first()?;
        let (length, content) = if first < 0x80 {
            (usize::from(first), rest)
        } else {
            let count = usize::from(first & 0x7f);
            if count == 0 || count > 4 || rest.len() < count {
                return None;
            }
            let (digits, content) = rest.split_at(count);
            let length =
                digits.iter().fold(0_usize, |length, digit| length << 8 | usize::from(*digit));
            if digits[0] == 0 || length < 0x80 {
                return None;
            }
            (length, content)
        };
        if content.len() < length {
            return None;
        }
        let header = self.0.len() - content.len();
        let (raw, rest) = self.0.split_at(header + length);
        self.0 = rest;
        Some(Element { tag, content: &raw[header..], raw })
    }

    /// Reads the next element, which must have the given tag, and returns its content.
    pub(crate) fn expect(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.expect_element(tag).map(|element| element.content)
    }

    pub(crate) fn expect_element(&mut self, tag: u8) -> Option<Element<'a>> {
        self.element().filter(|element| element.tag == tag)
    }

    /// Returns whether the next element has the given tag.
    pub(crate) fn next_is(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the content of the next element if it has the given tag. Otherwise returns
    /// `Some(None)` and consumes nothing.
    pub(crate) fn optional(&mut self, tag: u8) -> Option<Option<&'a [u8]>> {
        if self.next_is(tag) { self.expect(tag).map(Some) } else { Some(None) }
    }

    /// Reads an integer, which must be minimally encoded, and returns its content bytes.
    pub(crate) fn integer(&mut self) -> Option<&'a [u8]> {
        let content = self.expect(INTEGER)?;
        match content {
            [] => None,
            [0, second, ..] if *second < 0x80 => None,
            [0xff, second, ..] if *second >= 0x80 => None,
            _ => Some(content),
        }
    }

    /// Reads an optional boolean that defaults to `false`.
    pub(crate) fn optional_boolean(&mut self) -> Option<bool> {
        match self.optional(BOOLEAN)? {
            None | Some([0]) => Some(false),
            Some([0xff]) => Some(true),
            Some(_) => None,
        }
    }

    /// Reads a bit string that has no unused bits and returns its bytes.
    pub(crate) fn byte_aligned_bit_string(&mut self) -> Option<&'a [u8]> {
        match self.expect(BIT_STRING)?.split_first()? {
            (0, bytes) => Some(bytes),
            _ => None,
        }
    }
}

/// Strips the leading zeros from the content of a DER integer. Returns `None` if the integer is
/// negative.
pub(crate) fn unsigned(content: &[u8]) -> Option<&[u8]> {
    if content.first().is_some_and(|byte| *byte >= 0x80) {
        return None;
    }
    let zeros = content.iter().take_while(|byte| **byte == 0).count();
    Some(&content[zeros..])
}

/// Converts the content of a DER integer to a count, which saturates. Returns `None` if the integer
/// is negative.
pub(crate) fn count(content: &[u8]) -> Option<u32> {
    let append = |number: u32, digit: &u8| number.saturating_mul(256) | u32::from(*digit);
    Some(unsigned(content)?.iter().fold(0, append))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_minimal_lengths_are_rejected() {
        let content_len = |bytes: &[u8]| Some(Reader::new(bytes).element()?.content.len());
        assert_eq!(content_len(&[4, 1, 9]), Some(1));
        assert_eq!(content_len(&[4, 0x81, 1, 9]), None);
        assert_eq!(content_len(&[4, 0x80, 0, 0]), None);
        assert_eq!(content_len(&[4, 2, 9]), None);
        let mut long = vec![4, 0x82, 1, 0];
        long.resize(4 + 256, 7);
        assert_eq!(content_len(&long), Some(256));
        long[1..4].copy_from_slice(&[0x83, 0, 1]);
        assert_eq!(content_len(&long), None);
    }

    #[test]
    fn non_minimal_integers_are_rejected() {
        let integer = |bytes: &'static [u8]| Reader::new(bytes).integer();
        assert_eq!(integer(&[2, 1, 0]), Some(&[0][..]));
        assert_eq!(integer(&[2, 2, 0, 0x80]), Some(&[0, 0x80][..]));
        assert_eq!(integer(&[2, 2, 0, 0x7f]), None);
        assert_eq!(integer(&[2, 0]), None);
    }
}
