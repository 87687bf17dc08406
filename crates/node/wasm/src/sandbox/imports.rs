//! The functions that a guest can import. `quorate-guest` has the guest's side.
//!
//! Each function either moves bytes or is pure. It charges fuel before it does any work, at a rate
//! that takes about as long to use up as interpreted code does.

use std::ops::Range;

use quorate_identity::keys::SIGNATURE_BYTES;
use quorate_identity::{PublicKey, SecureHash, Signature, SignatureScheme, X500Name};
use wasmi::errors::LinkerError;
use wasmi::{Engine, Error, Linker, TrapCode};

use super::{HostState, MAX_OUTPUT_BYTES, SandboxError, check_size, sanitise};

type Caller<'a> = wasmi::Caller<'a, HostState>;

const MODULE: &str = "quorate_v1";

/// The fuel that an import costs.
struct Cost {
    per_call: u64,
    per_byte: u64,
}

const COPY: Cost = Cost::new(100, 1);
const SHA256: Cost = Cost::new(300, 4);
const PARSE_NAME: Cost = Cost::new(1_000, 16);
const CHECK_KEY: Cost = Cost::new(20_000, 0);
const VERIFY_SIGNATURE: Cost = Cost::new(100_000, 4);

impl Cost {
    const fn new(per_call: u64, per_byte: u64) -> Self {
        Self { per_call, per_byte }
    }

    /// Takes the fuel from the running slice. An import cannot be suspended, so any shortfall comes
    /// from the call's reserve.
    fn charge(&self, caller: &mut Caller<'_>, bytes: u32) -> Result<(), Error> {
        let cost = self.per_call + self.per_byte * u64::from(bytes);
        let slice = caller.get_fuel()?;
        let reserve = &mut caller.data_mut().reserve_fuel;
        let shortfall = cost.saturating_sub(slice);
        *reserve = reserve.checked_sub(shortfall).ok_or(TrapCode::OutOfFuel)?;
        caller.set_fuel(slice.saturating_sub(cost))
    }
}

pub(super) fn linker(engine: &Engine) -> Result<Linker<HostState>, Box<LinkerError>> {
    let mut linker = Linker::new(engine);
    linker
        .func_wrap(MODULE, "input", input)?
        .func_wrap(MODULE, "output", output)?
        .func_wrap(MODULE, "panic", panic)?
        .func_wrap(MODULE, "sha256", sha256)?
        .func_wrap(MODULE, "parse_name", parse_name)?
        .func_wrap(MODULE, "check_key", check_key)?
        .func_wrap(MODULE, "verify_signature", verify_signature)?;
    Ok(linker)
}

fn input(mut caller: Caller<'_>, buffer: u32) -> Result<(), Error> {
    let length = caller.data().input.len();
    COPY.charge(&mut caller, length as u32)?;
    let (memory, state) = caller.data().memory().data_and_store_mut(&mut caller);
    let range = range_in(memory, buffer, length)?;
    memory[range].copy_from_slice(&state.input);
    Ok(())
}

fn output(mut caller: Caller<'_>, bytes: u32, length: u32) -> Result<(), Error> {
    check_size("output", length as usize, MAX_OUTPUT_BYTES).map_err(Error::host)?;
    COPY.charge(&mut caller, length)?;
    caller.data_mut().output = Some(read(&caller, bytes, length)?.to_vec());
    Ok(())
}

fn panic(caller: Caller<'_>, message: u32, length: u32) -> Result<(), Error> {
    let message = sanitise(read(&caller, message, length)?);
    Err(Error::host(SandboxError::Panic(message)))
}

fn sha256(mut caller: Caller<'_>, bytes: u32, length: u32, hash: u32) -> Result<(), Error> {
    SHA256.charge(&mut caller, length)?;
    let result = SecureHash::sha256(read(&caller, bytes, length)?);
    write(&mut caller, hash, result.as_bytes())
}

/// Writes one line for each attribute. The lines are always shorter than the text, because they
/// omit its keywords and separators.
fn parse_name(mut caller: Caller<'_>, text: u32, length: u32, values: u32) -> Result<u32, Error> {
    PARSE_NAME.charge(&mut caller, length)?;
    let text = str::from_utf8(read(&caller, text, length)?).unwrap_or_default();
    let name = text.parse::<X500Name>().ok();
    let Some(name) = name.filter(|name| name.as_str() == text) else {
        return Ok(0);
    };
    write(&mut caller, values, name.value_lines().as_bytes())?;
    Ok(name.value_lines().len() as u32)
}

fn check_key(mut caller: Caller<'_>, scheme: u32, key: u32, length: u32) -> Result<u32, Error> {
    CHECK_KEY.charge(&mut caller, length)?;
    Ok(parse_key(scheme, read(&caller, key, length)?).is_some().into())
}

fn verify_signature(
    mut caller: Caller<'_>,
    scheme: u32,
    key: u32,
    key_length: u32,
    message: u32,
    message_length: u32,
    signature: u32,
) -> Result<u32, Error> {
    VERIFY_SIGNATURE.charge(&mut caller, message_length)?;
    let key = parse_key(scheme, read(&caller, key, key_length)?);
    let message = read(&caller, message, message_length)?;
    let signature = Signature::from_bytes(read(&caller, signature, SIGNATURE_BYTES as u32)?);
    let (Some(key), Ok(signature)) = (key, signature) else {
        return Ok(0);
    };
    Ok(key.verify(message, &signature).is_ok().into())
}

fn parse_key(scheme: u32, bytes: &[u8]) -> Option<PublicKey> {
    let scheme = SignatureScheme::from_code(scheme.try_into().ok()?)?;
    PublicKey::from_bytes(scheme, bytes).ok()
}

fn read<'a>(caller: &'a Caller<'_>, address: u32, length: u32) -> Result<&'a [u8], Error> {
    let memory = caller.data().memory().data(caller);
    Ok(&memory[range_in(memory, address, length as usize)?])
}

fn write(caller: &mut Caller<'_>, address: u32, bytes: &[u8]) -> Result<(), Error> {
    let memory = caller.data().memory().data_mut(caller);
    let range = range_in(memory, address, bytes.len())?;
    memory[range].copy_from_slice(bytes);
    Ok(())
}

fn range_in(memory: &[u8], address: u32, length: usize) -> Result<Range<usize>, TrapCode> {
    let start = address as usize;
    match start.checked_add(length) {
        Some(end) if end <= memory.len() => Ok(start..end),
        _ => Err(TrapCode::MemoryOutOfBounds),
    }
}
