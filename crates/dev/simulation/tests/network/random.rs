//! The one source of randomness of a run. A process runs only one seed, so it is global.

use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::time::Duration;

use quorate_runtime::Entropy;

static SEEDED: OnceLock<Entropy> = OnceLock::new();
static HASH_KEYS: OnceLock<Entropy> = OnceLock::new();

/// Seeds this module, and the hash maps and Tokio runtimes of all threads that start later.
pub(crate) fn seed(seed: u64) {
    SEEDED.set(Entropy::seeded(seed)).expect("a process runs only one seed");
    HASH_KEYS.set(fork()).expect("a process runs only one seed");
}

fn seeded() -> &'static Entropy {
    SEEDED.get().expect("the run is seeded")
}

/// Returns an independent generator, whose use does not affect the run's other choices.
pub(crate) fn fork() -> Entropy {
    Entropy::seeded(number())
}

pub(crate) fn number() -> u64 {
    u64::from_le_bytes(seeded().bytes())
}

pub(crate) fn between(range: RangeInclusive<u64>) -> u64 {
    range.start() + seeded().below(range.end() - range.start() + 1)
}

pub(crate) fn millis(range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(between(range))
}

/// Returns true with a probability of `per_mille` thousandths.
pub(crate) fn chance(per_mille: u64) -> bool {
    per_mille > 0 && seeded().below(1_000) < per_mille
}

pub(crate) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[seeded().below(choices.len() as u64) as usize].clone()
}

/// Lets other tasks run, for up to `max_millis` of simulated time.
pub(crate) async fn delay(max_millis: u64) {
    if max_millis > 0 {
        tokio::time::sleep(millis(0..=max_millis)).await;
    }
}

/// Replaces the C library's function, from which the standard library takes the keys of its hash
/// maps. Tokio derives the order of `select!` from those keys, and has no stable way to seed it.
///
/// # Safety
/// `buffer` must point to `length` writable bytes.
#[expect(unsafe_code, reason = "only the symbol's name makes the standard library call it")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    use std::io::Read as _;
    let mut bytes = vec![0; length];
    if let Some(entropy) = HASH_KEYS.get() {
        entropy.fill(&mut bytes);
    } else if std::fs::File::open("/dev/urandom")
        .and_then(|mut it| it.read_exact(&mut bytes))
        .is_err()
    {
        return -1;
    }
    if length > 0 {
        // SAFETY: The caller provides `length` writable bytes, which cannot overlap a new vector.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buffer, length) };
    }
    length as isize
}
