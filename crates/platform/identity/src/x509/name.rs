//! Strictly parses X.509 distinguished names and formats them as text.

use std::fmt::Write as _;

use super::reader::{Element, OBJECT_IDENTIFIER, Reader, SEQUENCE, SET};

/// A distinguished name as a list of relative distinguished names, each a list of (type, value)
/// pairs. A type is a short name or a dotted object identifier.
pub(super) type DistinguishedName = Vec<Vec<(String, String)>>;

/// Parses the content of a DER-encoded distinguished name.
pub(super) fn read_name(content: &[u8]) -> Option<DistinguishedName> {
    let mut sequence = Reader::new(content);
    let mut names = Vec::new();
    while !sequence.is_empty() {
        let mut set = Reader::new(sequence.expect(SET)?);
        let mut name = Vec::new();
        while !set.is_empty() {
            let mut pair = Reader::new(set.expect(SEQUENCE)?);
            let oid = pair.expect(OBJECT_IDENTIFIER)?;
            let value = pair.element()?;
            name.push((attribute(oid), read_string(value)?));
        }
        names.push(name);
    }
    Some(names)
}

fn attribute(oid: &[u8]) -> String {
    let short = match oid.strip_prefix(&[0x55, 0x04]) {
        Some([3]) => "CN",
        Some([5]) => "SERIALNUMBER",
        Some([6]) => "C",
        Some([7]) => "L",
        Some([8]) => "ST",
        Some([9]) => "STREET",
        Some([10]) => "O",
        Some([11]) => "OU",
        Some([17]) => "POSTALCODE",
        _ => return dotted(oid),
    };
    short.to_owned()
}

/// Formats an object identifier in dotted notation.
fn dotted(oid: &[u8]) -> String {
    let mut out = String::new();
    let mut number = 0_u64;
    for byte in oid {
        number = number.wrapping_shl(7) | u64::from(byte & 0x7f);
        if *byte < 0x80 {
            if out.is_empty() {
                let first = (number / 40).min(2);
                let _ = write!(out, "{first}.{}", number - 40 * first);
            } else {
                let _ = write!(out, ".{number}");
            }
            number = 0;
        }
    }
    out
}

fn read_string(value: Element<'_>) -> Option<String> {
    let ascii = |allowed: fn(&u8) -> bool| {
        let text = value.content.iter().copied().map(char::from);
        value.content.iter().all(allowed).then(|| text.collect())
    };
    match value.tag {
        0x0c => std::str::from_utf8(value.content).ok().map(str::to_owned),
        0x12 => ascii(|byte| byte.is_ascii_digit() || *byte == b' '),
        0x13 => ascii(|byte| {
            // PrintableString does not allow `*` and `&`, but many certificates contain them.
            byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)
        }),
        // TeletexString is conventionally decoded as Latin-1.
        0x14 => ascii(|_| true),
        0x16 => ascii(u8::is_ascii),
        0x1e => {
            let text = value.content.strip_suffix(&[0, 0]).unwrap_or(value.content);
            let (units, rest) = text.as_chunks::<2>();
            let units: Vec<u16> = units.iter().map(|unit| u16::from_be_bytes(*unit)).collect();
            String::from_utf16(&units).ok().filter(|_| rest.is_empty())
        }
        _ => None,
    }
}

/// Formats a distinguished name as RFC 2253 specifies, with the last relative name first.
pub(super) fn name_text(names: &DistinguishedName) -> String {
    let mut relative = Vec::new();
    for name in names.iter().rev() {
        let pairs = name.iter().map(|(kind, value)| format!("{kind}={}", escaped(value)));
        relative.push(pairs.collect::<Vec<_>>().join("+"));
    }
    relative.join(",")
}

fn escaped(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let last = value.chars().count().saturating_sub(1);
    for (index, character) in value.chars().enumerate() {
        let special = match character {
            ',' | '+' | '"' | '\\' | '<' | '>' | ';' => true,
            ' ' => index == 0 || index == last,
            '#' => index == 0,
            _ => false,
        };
        if special {
            out.push('\\');
        }
        out.push(character);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oids_format_in_dotted_notation() {
        assert_eq!(dotted(&[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01]), "1.2.840.10045.2.1");
        assert_eq!(dotted(&[0x55, 0x04, 0x61]), "2.5.4.97");
    }

    #[test]
    fn special_characters_are_escaped() {
        let name = |value: &str| name_text(&vec![vec![("CN".to_owned(), value.to_owned())]]);
        assert_eq!(name("a,b"), "CN=a\\,b");
        assert_eq!(name("#a b "), "CN=\\#a b\\ ");
    }
}
