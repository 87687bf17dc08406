//! A seeded mutation fuzzer for decoders, which simulates malicious input and disk corruption.
//!
//! [`fuzz`] passes mutated copies of valid samples to a decoder, and checks that it does not panic
//! or use excessive CPU time or memory. Most mutations are structure-aware ([`InputFormat`]) and
//! keep the enclosing length prefixes valid. Otherwise the decoder would reject the input before it
//! reached the mutated field.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use prost::encoding::{decode_varint, encode_varint};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use crate::tier;

/// The maximum number of bytes by which one mutation may grow an input.
pub const MAX_GROWTH_BYTES: usize = 64 * 1024;

/// The CPU time allowed for decoding one input. Load from other threads and processes does not
/// count.
pub const MAX_DECODE_CPU_TIME: Duration = Duration::from_secs(5);

/// The memory limit of a test process, in KiB. It covers all tests that run concurrently in the
/// process.
pub const MAX_RESIDENT_KIB: u64 = 1024 * 1024;

/// The encoding of fuzz inputs, which lets the mutator change nested fields while keeping their
/// length prefixes valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputFormat {
    /// Unstructured bytes without known length fields.
    Plain,
    /// The protobuf wire format.
    Protobuf,
    /// ASN.1 DER.
    Der,
    /// Line-based text with indentation, such as YAML.
    Text,
}

/// Passes mutated samples to `decode`: `count` of them in a full test run (`TEST_TIER=full`), and a
/// tenth of that otherwise.
///
/// # Panics
/// Panics if `decode` panics or exceeds [`MAX_DECODE_CPU_TIME`], or if the process's memory exceeds
/// [`MAX_RESIDENT_KIB`].
pub fn fuzz(
    name: &str,
    format: InputFormat,
    samples: &[Vec<u8>],
    count: usize,
    mut decode: impl FnMut(&[u8]),
) {
    assert!(!samples.is_empty(), "{name}: at least one sample is required");
    for sample in samples {
        decode(sample);
    }
    let count = tier::scale(count.div_ceil(10), count);
    let mut mutator = Mutator::new(seed_from_name(name) ^ tier::seed(), format, samples);
    let run_started = Instant::now();
    let mut slowest = (Duration::ZERO, 0);
    for number in 0..count {
        let input = mutator.next_input();
        let started = thread_cpu_time();
        let outcome = catch_unwind(AssertUnwindSafe(|| decode(&input)));
        let cpu_time = thread_cpu_time().saturating_sub(started);
        let dump = || hex_dump(&input);
        if let Err(panic) = outcome {
            report(&format!("{name}: panic on input {number}: {}", dump()));
            resume_unwind(panic);
        }
        slowest = slowest.max((cpu_time, number));
        assert!(
            cpu_time < MAX_DECODE_CPU_TIME,
            "{name}: input {number} took {cpu_time:?}: {}",
            dump()
        );
        if number % 64 == 0 {
            let resident = peak_resident_kib();
            assert!(
                resident < MAX_RESIDENT_KIB,
                "{name}: {resident} KiB resident after input {number}: {}",
                dump()
            );
        }
    }
    report(&format!(
        "{name}: {count} inputs in {:?}; the slowest, number {}, took {:?}",
        run_started.elapsed(),
        slowest.1,
        slowest.0
    ));
}

/// Returns hostile inputs for a property test that has drawn `seed` and `noise`: the noise, each
/// sample with the noise in place of its end, and mutations of the samples.
pub fn inputs(samples: &[Vec<u8>], seed: u64, noise: &[u8]) -> Vec<Vec<u8>> {
    let mut mutator = Mutator::new(seed, InputFormat::Plain, samples);
    let mut inputs = vec![noise.to_vec()];
    for sample in samples {
        inputs.push([&sample[..mutator.below(sample.len())], noise].concat());
        inputs.extend((0..4).map(|_| mutator.next_input()));
    }
    inputs
}

/// Writes large 32-bit lengths to every offset of each sample, and passes the results to `decode`.
/// Call it within [`own_process::run`](crate::own_process::run), because it measures the process.
///
/// # Panics
/// Panics if `decode` allocates memory for such a length. Resident memory would not show this,
/// because the pages are never touched.
pub fn check_false_lengths(samples: &[Vec<u8>], mut decode: impl FnMut(&[u8])) {
    const MAX_GROWTH_KIB: u64 = 32 * 1024;
    // The first is within the largest limit of a decoder, 256 MiB.
    let lengths = [0x0fff_ffff, 0x7fff_ffff, u32::MAX];
    let lengths = lengths.map(|length| [length.to_le_bytes(), length.to_be_bytes()]);
    for sample in samples {
        decode(sample);
        let before = status_kib("VmPeak:");
        for offset in 0..sample.len().saturating_sub(3) {
            for length in lengths.as_flattened() {
                let mut input = sample.clone();
                input[offset..offset + 4].copy_from_slice(length);
                decode(&input);
            }
            let growth = status_kib("VmPeak:") - before;
            assert!(
                growth < MAX_GROWTH_KIB,
                "{growth} KiB allocated for a length at offset {offset} of {}",
                hex_dump(sample)
            );
        }
    }
}

/// Returns the CPU time used by the current thread, or zero if the system does not report it.
fn thread_cpu_time() -> Duration {
    let spent = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let spent = spent.split(' ').next().and_then(|spent| spent.parse().ok());
    Duration::from_nanos(spent.unwrap_or(0))
}

/// Returns the peak resident memory of this process in KiB, or 0 if the system does not report it.
#[must_use]
pub fn peak_resident_kib() -> u64 {
    status_kib("VmHWM:")
}

fn status_kib(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .and_then(|rest| rest.trim().strip_suffix(" kB")?.trim().parse().ok())
        .unwrap_or(0)
}

fn report(line: &str) {
    // Write to standard error, where the panic message also goes.
    let _ = std::io::Write::write_all(&mut std::io::stderr(), format!("{line}\n").as_bytes());
}

fn hex_dump(bytes: &[u8]) -> String {
    const MAX_DUMPED_BYTES: usize = 2048;
    let hex: String =
        bytes.iter().take(MAX_DUMPED_BYTES).map(|byte| format!("{byte:02x}")).collect();
    format!("{} bytes {hex}", bytes.len())
}

/// Hashes a name into a seed (FNV-1a), so that each decoder gets different mutations.
fn seed_from_name(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    })
}

/// Generates mutated copies of sample inputs. The same seed yields the same sequence.
pub struct Mutator<'a> {
    rng: Xoshiro256PlusPlus,
    format: InputFormat,
    samples: &'a [Vec<u8>],
}

/// Boundary values that tend to expose bugs in integer decoding and counters.
const BOUNDARY_NUMBERS: &[u64] = &[
    0,
    1,
    2,
    7,
    127,
    128,
    255,
    256,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_ffff,
    1 << 32,
    1 << 62,
    u64::MAX >> 1,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

/// Tokens that tend to expose bugs in configuration parsers.
const YAML_TOKENS: &[&str] = &[
    "- ",
    ": ",
    "{",
    "}",
    "[",
    "]",
    "&a ",
    "*a",
    "<<: *a",
    "!!binary ",
    "|\n",
    ">\n",
    "\t",
    "\"",
    "'",
    "\\",
    "%",
    "#",
    "---\n",
    "...\n",
    "? ",
    "~",
    "null",
    "true",
    "-1",
    "1e400",
    "0x7fffffffffffffff",
    "99999999999999999999",
    "1000000 GB",
    "106751d",
    "\u{0}",
    "\u{feff}",
    "\u{1f600}",
    "../../",
    "/",
    "",
];

impl<'a> Mutator<'a> {
    /// Creates a mutator for `samples`, which are encoded in `format`.
    #[must_use]
    pub fn new(seed: u64, format: InputFormat, samples: &'a [Vec<u8>]) -> Self {
        Self { rng: Xoshiro256PlusPlus::seed_from_u64(seed), format, samples }
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.rng.random_range(0..bound.max(1))
    }

    fn interesting_number(&mut self) -> u64 {
        match self.below(3) {
            0 => self.rng.random(),
            _ => BOUNDARY_NUMBERS[self.below(BOUNDARY_NUMBERS.len())],
        }
    }

    /// Returns a randomly chosen sample with one to three mutations applied.
    pub fn next_input(&mut self) -> Vec<u8> {
        let mut bytes = self.samples[self.below(self.samples.len())].clone();
        for _ in 0..=self.below(3) {
            bytes = match (self.format, self.below(4)) {
                (InputFormat::Protobuf | InputFormat::Der, 0..3) => self.mutate_field(bytes, 0),
                (InputFormat::Text, 0..3) => self.mutate_text(bytes),
                _ => self.mutate_bytes(bytes),
            };
        }
        bytes
    }

    /// Mutates a field at a random nesting depth and updates the enclosing length prefixes.
    fn mutate_field(&mut self, bytes: Vec<u8>, depth: usize) -> Vec<u8> {
        // No real message is nested this deeply. Deep nesting is tested by a separate mutation.
        const MAX_DEPTH: usize = 40;
        let fields = self.split_fields(&bytes);
        let Some(mut fields) = fields.filter(|fields| depth < MAX_DEPTH && !fields.is_empty())
        else {
            return self.mutate_bytes(bytes);
        };
        let position = self.below(fields.len());
        match self.below(12) {
            0 => {
                fields.remove(position);
            }
            1 => {
                let copies = 1 + self.below(20);
                let max_copies = MAX_GROWTH_BYTES / fields[position].content.len().max(16);
                for _ in 0..copies.min(max_copies) {
                    fields.insert(position, fields[position].clone());
                }
            }
            2 => {
                let other = self.below(fields.len());
                fields.swap(position, other);
            }
            3 => {
                let interesting_number = self.interesting_number();
                fields[position].tag = match self.format {
                    InputFormat::Der => vec![interesting_number as u8],
                    _ => varint(interesting_number),
                };
            }
            4 => {
                // Nest the message inside itself many times.
                for _ in 0..[2, 10, 60, 120, 1000][self.below(5)] {
                    let encoded = encode_fields(self.format, &fields);
                    if encoded.len() > bytes.len() + MAX_GROWTH_BYTES {
                        break;
                    }
                    fields[position].content = encoded;
                    fields[position].has_length = true;
                }
            }
            _ if fields[position].has_length => {
                let content = std::mem::take(&mut fields[position].content);
                fields[position].content = self.mutate_field(content, depth + 1);
            }
            _ => {
                let interesting_number = self.interesting_number();
                fields[position].content = varint(interesting_number);
            }
        }
        encode_fields(self.format, &fields)
    }

    /// Splits an encoded message into its fields. Returns `None` if the bytes are not a valid
    /// message.
    fn split_fields(&self, bytes: &[u8]) -> Option<Vec<Field>> {
        let mut fields = Vec::new();
        let mut rest = bytes;
        while !rest.is_empty() {
            let (field, after) = match self.format {
                InputFormat::Protobuf => protobuf_field(rest)?,
                InputFormat::Der => der_field(rest)?,
                InputFormat::Plain | InputFormat::Text => return None,
            };
            fields.push(field);
            rest = after;
        }
        Some(fields)
    }

    /// Applies a random byte-level mutation that ignores the input's structure.
    fn mutate_bytes(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        let length = bytes.len();
        let position = self.below(length);
        match self.below(10) {
            0 if length > 0 => bytes[position] ^= 1 << self.below(8),
            1 if length > 0 => bytes[position] = self.interesting_number() as u8,
            2 => bytes.truncate(position),
            3 => {
                let end = position + self.below(length - position);
                bytes.drain(position..end);
            }
            4 => {
                let count = 1 + self.below(16);
                let noise: Vec<u8> = (0..count).map(|_| self.rng.random()).collect();
                bytes.splice(position..position, noise);
            }
            5 => {
                // Overwrite bytes with a false length or count.
                let interesting_number = self.interesting_number();
                let false_length = match self.below(3) {
                    0 => varint(interesting_number),
                    1 => interesting_number.to_le_bytes()[..[4, 8][self.below(2)]].to_vec(),
                    _ => interesting_number.to_be_bytes()[[4, 0][self.below(2)]..].to_vec(),
                };
                let end = (position + false_length.len()).min(length);
                bytes.splice(position..end, false_length);
            }
            6 => {
                let end = position + self.below(length - position).min(256);
                let piece = bytes[position..end].to_vec();
                let copies = self.below(MAX_GROWTH_BYTES / piece.len().max(64));
                bytes.splice(position..position, piece.repeat(copies));
            }
            7 => {
                let other = &self.samples[self.below(self.samples.len())];
                let from = self.below(other.len());
                bytes.truncate(position);
                bytes.extend_from_slice(&other[from..]);
            }
            8 if length > 0 => {
                let end = (position + 1 + self.below(64)).min(length);
                let fill = self.interesting_number() as u8;
                bytes[position..end].fill(fill);
            }
            _ => {
                let noise: Vec<u8> = (0..self.below(64)).map(|_| self.rng.random()).collect();
                bytes.extend(noise);
            }
        }
        bytes
    }

    /// Applies a random line-level or token-level mutation to text.
    fn mutate_text(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        let Ok(text) = String::from_utf8(bytes) else {
            return vec![b'x'; self.below(64)];
        };
        let mut lines: Vec<String> = text.split('\n').map(str::to_owned).collect();
        let position = self.below(lines.len());
        match self.below(7) {
            0 => {
                lines.remove(position);
            }
            1 => {
                let line = lines[position].clone();
                lines.insert(position, line);
            }
            2 => lines[position].insert_str(0, &" ".repeat(1 + self.below(4))),
            3 => {
                let word = YAML_TOKENS[self.below(YAML_TOKENS.len())];
                let line = lines[position].clone();
                let key = line.split_once(':').map_or("", |(key, _)| key);
                lines[position] = format!("{key}: {word}");
            }
            4 => {
                let word = YAML_TOKENS[self.below(YAML_TOKENS.len())];
                let offsets: Vec<usize> =
                    lines[position].char_indices().map(|(offset, _)| offset).collect();
                let offset = offsets.get(self.below(offsets.len())).copied().unwrap_or(0);
                lines[position].insert_str(offset, word);
            }
            5 => {
                // Extremely deep nesting.
                let depth = [10, 200, 5000][self.below(3)];
                let open = ["[", "{a: ", "- "][self.below(3)];
                lines[position] = format!("{}{}", lines[position], open.repeat(depth));
            }
            _ => {
                // A "billion laughs" expansion of YAML aliases.
                let mut bomb = vec!["a0: &a0 [x, x, x, x, x, x, x, x]".to_owned()];
                for level in 1..[3, 9, 30][self.below(3)] {
                    let before = level - 1;
                    let uses = vec![format!("*a{before}"); 8].join(", ");
                    bomb.push(format!("a{level}: &a{level} [{uses}]"));
                }
                lines.splice(position..position, bomb);
            }
        }
        lines.join("\n").into_bytes()
    }
}

#[derive(Clone)]
struct Field {
    tag: Vec<u8>,
    has_length: bool,
    content: Vec<u8>,
}

fn encode_fields(format: InputFormat, fields: &[Field]) -> Vec<u8> {
    let mut out = Vec::new();
    for field in fields {
        out.extend_from_slice(&field.tag);
        if field.has_length {
            out.extend(match format {
                InputFormat::Der => der_length(field.content.len()),
                _ => varint(field.content.len() as u64),
            });
        }
        out.extend_from_slice(&field.content);
    }
    out
}

fn varint(value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(value, &mut out);
    out
}

/// Decodes the varint at the start of `bytes`. Returns its value and its length in bytes.
fn read_varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut rest = bytes;
    let value = decode_varint(&mut rest).ok()?;
    Some((value, bytes.len() - rest.len()))
}

fn protobuf_field(bytes: &[u8]) -> Option<(Field, &[u8])> {
    let (tag, position) = read_varint(bytes)?;
    // Reject implausible field numbers, so that strings are less often mistaken for nested
    // messages.
    if tag >> 3 == 0 || tag >> 3 > 1000 {
        return None;
    }
    let (start, length) = match tag & 7 {
        0 => (position, read_varint(&bytes[position..])?.1),
        1 => (position, 8),
        2 => {
            let (length, prefix) = read_varint(&bytes[position..])?;
            (position + prefix, usize::try_from(length).ok()?)
        }
        5 => (position, 4),
        _ => return None,
    };
    let content = bytes.get(start..start.checked_add(length)?)?;
    let field = Field {
        tag: bytes[..position].to_vec(),
        has_length: tag & 7 == 2,
        content: content.to_vec(),
    };
    Some((field, &bytes[start + length..]))
}

fn der_field(bytes: &[u8]) -> Option<(Field, &[u8])> {
    let first = usize::from(*bytes.get(1)?);
    let (length, start) = match first {
        0..=0x7f => (first, 2),
        0x81..=0x84 => {
            let digits = bytes.get(2..2 + (first & 0x7f))?;
            let length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
            (length, 2 + digits.len())
        }
        _ => return None,
    };
    let content = bytes.get(start..start.checked_add(length)?)?;
    let field = Field { tag: bytes[..1].to_vec(), has_length: true, content: content.to_vec() };
    Some((field, &bytes[start + length..]))
}

fn der_length(length: usize) -> Vec<u8> {
    if length < 0x80 {
        return vec![length as u8];
    }
    let bytes = length.to_be_bytes();
    let digits = &bytes[bytes.iter().position(|byte| *byte != 0).unwrap_or(0)..];
    [&[0x80 | digits.len() as u8], digits].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutations_are_deterministic_and_reach_nested_fields() {
        // A string field nested two messages deep.
        let inner = [&[0x0a, 5][..], b"hello"].concat();
        let middle = [&[0x12, inner.len() as u8][..], &inner].concat();
        let sample = [&[0x1a, middle.len() as u8][..], &middle].concat();
        let samples = [sample];
        let generate = || {
            let mut mutator = Mutator::new(7, InputFormat::Protobuf, &samples);
            (0..500).map(|_| mutator.next_input()).collect::<Vec<_>>()
        };
        let inputs = generate();
        assert_eq!(inputs, generate());
        let mutator = Mutator::new(0, InputFormat::Protobuf, &samples);
        let changed_inside = inputs.iter().filter(|input| {
            let outer = mutator.split_fields(input).unwrap_or_default();
            outer.len() == 1
                && mutator.split_fields(&outer[0].content).is_some()
                && **input != samples[0]
        });
        assert!(changed_inside.count() > 100);
    }

    #[test]
    fn der_lengths_round_trip() {
        for length in [0, 1, 127, 128, 255, 256, 65_536] {
            let content = vec![5; length];
            let field = Field { tag: vec![0x04], has_length: true, content };
            let der = encode_fields(InputFormat::Der, std::slice::from_ref(&field));
            assert_eq!(
                der_field(&der).map(|(field, rest)| (field.content.len(), rest.len())),
                Some((length, 0))
            );
        }
    }
}
