//! Safe wrappers of the functions that a WebAssembly application imports from the node.
//!
//! Applications do not use this crate directly. It holds the workspace's only `unsafe` code, and is
//! empty on other targets, so that code is never part of the node. The `sandbox` module of
//! `quorate-wasm` implements the imports. `docs/reference/wasm-abi.md` specifies them.

#![cfg(target_family = "wasm")]

mod memory;

mod host {
    #[link(wasm_import_module = "quorate_v1")]
    unsafe extern "C" {
        pub fn input(buffer: *mut u8);
        pub fn output(bytes: *const u8, length: usize);
        pub fn panic(message: *const u8, length: usize) -> !;
        pub fn sha256(bytes: *const u8, length: usize, hash: *mut u8);
        pub fn parse_name(text: *const u8, length: usize, values: *mut u8) -> usize;
        pub fn check_key(scheme: u32, key: *const u8, length: usize) -> u32;
        pub fn verify_signature(
            scheme: u32,
            key: *const u8,
            key_length: usize,
            message: *const u8,
            message_length: usize,
            signature: *const u8,
        ) -> u32;
    }
}

/// Defines the module's entry point. The handler is an `FnOnce(&[u8]) -> Vec<u8>` that maps the
/// input of a call to its output.
#[macro_export]
macro_rules! export {
    ($handler:expr) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn quorate_v1_call(input_length: usize) {
            let handler = $handler;
            // SAFETY: The host passes the length of the input.
            unsafe { $crate::run(input_length, handler) }
        }
    };
}

/// Passes the input of the current call to `handler`, and its result or panic message to the host.
///
/// # Safety
/// `input_length` must be the argument that the host passed to the entry point.
pub unsafe fn run(input_length: usize, handler: impl FnOnce(&[u8]) -> Vec<u8>) {
    std::panic::set_hook(Box::new(|panic| {
        let mut message = panic.payload_as_str().unwrap_or("no message").to_owned();
        if let Some(location) = panic.location() {
            message = format!("{message} (at {location})");
        }
        // SAFETY: The host only reads the message.
        unsafe { host::panic(message.as_ptr(), message.len()) }
    }));
    let mut input = vec![0; input_length];
    // SAFETY: The host writes `input_length` bytes.
    unsafe { host::input(input.as_mut_ptr()) };
    let output = handler(&input);
    // SAFETY: The host only reads the output.
    unsafe { host::output(output.as_ptr(), output.len()) };
}

/// Returns the SHA-256 hash of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    // SAFETY: The host reads `bytes` and writes 32 bytes.
    unsafe { host::sha256(bytes.as_ptr(), bytes.len(), hash.as_mut_ptr()) };
    hash
}

/// Parses a legal name. Returns its text, and the values of `CN`, `OU`, `O`, `L`, `ST` and `C` as
/// six lines. Returns `None` unless `text` is a valid name in canonical form.
pub fn parse_name(text: &[u8]) -> Option<(&str, String)> {
    let mut values = vec![0; text.len()];
    // SAFETY: The host reads `text` and writes at most as many bytes.
    let length = unsafe { host::parse_name(text.as_ptr(), text.len(), values.as_mut_ptr()) };
    if length == 0 {
        return None;
    }
    values.truncate(length);
    // SAFETY: The host accepts and writes only UTF-8.
    Some(unsafe { (str::from_utf8_unchecked(text), String::from_utf8_unchecked(values)) })
}

/// Returns whether `key` is a valid public key of the signature scheme with the code `scheme`.
pub fn check_key(scheme: u8, key: &[u8]) -> bool {
    // SAFETY: The host only reads the key.
    unsafe { host::check_key(scheme.into(), key.as_ptr(), key.len()) == 1 }
}

/// Returns whether `signature` is a valid signature of `message` by `key`.
pub fn verify_signature(scheme: u8, key: &[u8], message: &[u8], signature: &[u8; 64]) -> bool {
    // SAFETY: The host only reads the key, the message and the 64 bytes of the signature.
    let result = unsafe {
        host::verify_signature(
            scheme.into(),
            key.as_ptr(),
            key.len(),
            message.as_ptr(),
            message.len(),
            signature.as_ptr(),
        )
    };
    result == 1
}
