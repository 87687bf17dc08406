//! Runs untrusted WebAssembly deterministically, with limits on fuel, memory and stack.
//!
//! A guest is a function from bytes to bytes. Callers define what the bytes mean, and must treat
//! the output as hostile. Start with [`Module::compile`] and [`Instance::call`].
//!
//! The limits and fuel costs decide whether a transaction is valid, so they never change within an
//! [`ABI_VERSION`]. `docs/reference/wasm-abi.md` lists them.

mod imports;

use std::alloc::{Layout, handle_alloc_error};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use quorate_ledger::limits::MAX_REASON_BYTES;
use wasmi::errors::{ErrorKind, HostError, LimiterError, MemoryError, TableError};
use wasmi::{
    CompilationMode, Config, CustomFuelCosts, EnforcedLimits, Engine, Linker, Memory,
    ResourceLimiter, Store, TrapCode, TypedFunc, TypedResumableCall, TypedResumableCallOutOfFuel,
};

/// The version of the interface between the node and its guests.
pub const ABI_VERSION: u32 = 1;

/// Maximum size of the input of a call, in bytes.
pub const MAX_INPUT_BYTES: usize = 64 << 20;
/// Maximum size of the output of a call, in bytes.
pub const MAX_OUTPUT_BYTES: usize = 16 << 20;
/// Maximum size of a guest's memory, in bytes.
pub const MAX_MEMORY_BYTES: usize = 256 << 20;

// These four bound the cost of instantiation, which consumes no fuel.
const MAX_INITIAL_MEMORY_BYTES: usize = 8 << 20;
const MAX_TABLE_ELEMENTS: usize = 16_384;
const MAX_IMPORTS_AND_EXPORTS: usize = 32;
const MAX_SECTION_BYTES: usize = 128 << 10;

const MAX_CALL_DEPTH: usize = 1_024;
const MAX_VALUE_STACK_BYTES: usize = 1 << 20;

/// With wasmi's default of 64, a loop of large copies would run far longer than any other loop.
const BYTES_COPIED_PER_FUEL: u32 = 4;

const ENTRY_POINT: &str = "quorate_v1_call";

/// How wasmi's compiler describes a failed allocation. It does not export the error's type.
const COMPILER_OUT_OF_MEMORY: &str = "ran out of system memory";

/// One of the two modules of an application.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleKind {
    /// Verifies transactions. It must not use floating-point numbers.
    Contract,
    /// Runs flows and maps states to vault tables.
    Flow,
}

impl ModuleKind {
    /// Returns the size limit of a module, in bytes.
    pub const fn max_module_bytes(self) -> usize {
        match self {
            Self::Contract => 4 << 20,
            Self::Flow => 16 << 20,
        }
    }

    fn config(self) -> Config {
        let mode = match self {
            // Whether a contract compiles must not depend on the transaction that it verifies.
            Self::Contract => CompilationMode::Eager,
            // A flow module is large, and translating all of it would delay startup.
            Self::Flow => CompilationMode::LazyTranslation,
        };
        let mut config = Config::default();
        config
            .compilation_mode(mode)
            .consume_fuel(true)
            // Translation is free, so that a flow and its replay use the same fuel.
            .fuel_cost(CustomFuelCosts {
                bytes_copied_per_fuel: BYTES_COPIED_PER_FUEL,
                fuel_per_bytes_translated: 0,
                fuel_per_bytes_validated: 0,
            })
            .enforced_limits(EnforcedLimits::strict())
            .set_max_recursion_depth(MAX_CALL_DEPTH)
            .set_max_stack_height(MAX_VALUE_STACK_BYTES)
            .allow_start_fn(false)
            .ignore_custom_sections(true)
            .floats(self == Self::Flow)
            // A four-byte branch with 32 values compiles to more than a kilobyte.
            .wasm_multi_value(false)
            .wasm_multi_memory(false)
            .wasm_tail_call(false)
            .wasm_extended_const(false);
        config
    }
}

/// The reason why a module was rejected or a call failed. Text from the guest is truncated and has
/// no control characters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SandboxError {
    /// The module is malformed, exceeds a structural limit or does not follow the ABI.
    #[error("the WebAssembly module is not valid for ABI version {ABI_VERSION}: {0}")]
    InvalidModule(String),
    /// The call used up its fuel.
    #[error("the application ran out of fuel (limit: {limit}); it loops or computes too much")]
    OutOfFuel {
        /// The fuel that the call was given.
        limit: u64,
    },
    /// The guest requested more memory than it may have.
    #[error("the application exceeded its memory limit of {limit} bytes")]
    OutOfMemory {
        /// The memory limit, in bytes.
        limit: usize,
    },
    /// The node could not allocate memory to which the guest is entitled. Unlike all other errors,
    /// it says nothing about the module or its input.
    #[error("the node is out of memory; raise its memory limit, or reduce its load")]
    HostOutOfMemory,
    /// The guest's calls are nested too deeply.
    #[error("the application overflowed its stack; it recurses too deeply")]
    StackOverflow,
    /// The guest panicked. Holds its message.
    #[error("the application panicked: {0}")]
    Panic(String),
    /// The guest executed an invalid operation. Holds a description.
    #[error("the application trapped: {0}")]
    Trap(String),
    /// A module, an input or an output exceeds its size limit.
    #[error("the application's {what} has {size} bytes, but the limit is {limit}")]
    TooLarge {
        /// "module", "input" or "output".
        what: &'static str,
        /// The actual size, in bytes.
        size: usize,
        /// The size limit, in bytes.
        limit: usize,
    },
    /// The output is missing or cannot be decoded. Holds the reason.
    #[error("the application returned invalid output: {0}")]
    InvalidOutput(String),
}

impl HostError for SandboxError {}

impl SandboxError {
    /// Aborts the process if the node is out of memory, as any failed allocation in Rust does. It
    /// is for callers that cannot retry, and would otherwise blame the guest permanently.
    pub(crate) fn abort_if_host_failed(&self) {
        if *self == Self::HostOutOfMemory {
            // The size of the failed allocation is unknown, so report one WebAssembly page.
            handle_alloc_error(Layout::new::<[u8; 1 << 16]>());
        }
    }
}

fn compiler_error(error: &wasmi::Error) -> SandboxError {
    match error.kind() {
        // Other kinds can quote the module, which could then imitate this text.
        ErrorKind::Translation(cause) if cause.to_string().contains(COMPILER_OUT_OF_MEMORY) => {
            SandboxError::HostOutOfMemory
        }
        _ => invalid_module(error),
    }
}

pub(crate) fn check_size(
    what: &'static str,
    size: usize,
    limit: usize,
) -> Result<(), SandboxError> {
    if size > limit {
        return Err(SandboxError::TooLarge { what, size, limit });
    }
    Ok(())
}

/// Makes text from a guest safe to log, and short enough to send to a peer with some context.
pub(crate) fn sanitise(text: impl AsRef<[u8]>) -> String {
    const MAX_BYTES: usize = MAX_REASON_BYTES / 2;
    let text = text.as_ref();
    let text = String::from_utf8_lossy(&text[..text.len().min(MAX_BYTES)]);
    // A replacement character is longer than the byte that it replaces.
    text[..text.floor_char_boundary(MAX_BYTES)].replace(char::is_control, " ")
}

fn invalid_module(reason: impl ToString) -> SandboxError {
    SandboxError::InvalidModule(sanitise(reason.to_string()))
}

/// Returns the size of the largest section that is not custom, code or data. Each instance has its
/// own copy of the element section. The compiler reports a malformed module.
fn largest_declaration_section(module: &[u8]) -> usize {
    let mut rest = module.get(8..).unwrap_or_default();
    let mut largest = 0;
    // A section has an ID, a size in LEB128, and its content.
    while let [id, tail @ ..] = rest
        && let Some(last) = tail.iter().take(5).position(|byte| *byte < 0x80)
    {
        let digits = tail[..=last].iter().rev();
        let size = digits.fold(0, |size, byte| size << 7 | usize::from(byte & 0x7f));
        if !matches!(id, 0 | 10 | 11) {
            largest = largest.max(size);
        }
        rest = tail[last + 1..].get(size..).unwrap_or_default();
    }
    largest
}

/// A validated and compiled module. Cheap to clone.
#[derive(Clone)]
pub struct Module {
    compiled: wasmi::Module,
    linker: Arc<Linker<HostState>>,
}

impl Module {
    /// Validates and compiles a module, without running any of its code.
    ///
    /// # Errors
    /// Returns an error if the module is malformed, exceeds a limit or does not follow the ABI, or
    /// if the node is out of memory.
    pub fn compile(kind: ModuleKind, bytes: &[u8]) -> Result<Self, SandboxError> {
        check_size("module", bytes.len(), kind.max_module_bytes())?;
        if largest_declaration_section(bytes) > MAX_SECTION_BYTES {
            return Err(invalid_module(format!(
                "a section other than code and data exceeds {MAX_SECTION_BYTES} bytes"
            )));
        }
        // An engine frees compiled code only when it is dropped, so modules do not share one.
        let engine = Engine::new(&kind.config());
        let compiled = catch_unwind(AssertUnwindSafe(|| wasmi::Module::new(&engine, bytes)))
            .map_err(|panic| match panic.downcast_ref::<String>() {
                Some(text) if text.ends_with(COMPILER_OUT_OF_MEMORY) => {
                    SandboxError::HostOutOfMemory
                }
                _ => invalid_module("the compiler panicked"),
            })?
            .map_err(|error| compiler_error(&error))?;
        if compiled.imports().len() + compiled.exports().count() > MAX_IMPORTS_AND_EXPORTS {
            return Err(invalid_module(format!(
                "it has more than {MAX_IMPORTS_AND_EXPORTS} imports and exports"
            )));
        }
        let linker = Arc::new(imports::linker(&engine).expect("the imports have distinct names"));
        let module = Self { compiled, linker };
        // Instantiation checks the imports, the exports and the initial sizes.
        module.link()?;
        Ok(module)
    }

    /// Creates an instance that shares no state with any other.
    ///
    /// # Errors
    /// Returns an error if the host cannot allocate the instance's memory.
    pub fn instantiate(&self) -> Result<Instance, SandboxError> {
        // `compile` has created an instance, so the module cannot be the cause of a failure. wasmi
        // reports some failed allocations by panicking.
        let linked = catch_unwind(AssertUnwindSafe(|| self.link()));
        linked.ok().and_then(Result::ok).ok_or(SandboxError::HostOutOfMemory)
    }

    fn link(&self) -> Result<Instance, SandboxError> {
        let state = HostState { memory_limit: MAX_INITIAL_MEMORY_BYTES, ..HostState::default() };
        let mut store = Store::new(self.compiled.engine(), state);
        store.limiter(|state| state);
        let instance = self.linker.instantiate_and_start(&mut store, &self.compiled);
        let instance = instance.map_err(|error| match &store.data().denied {
            Some(SandboxError::HostOutOfMemory) => SandboxError::HostOutOfMemory,
            Some(reason) => invalid_module(format!("before its first call, {reason}")),
            None => invalid_module(error),
        })?;
        let entry_point = instance.get_typed_func(&store, ENTRY_POINT).map_err(|_| {
            invalid_module(format!(
                "it does not export {ENTRY_POINT}(i32); add `export_app!` to the crate"
            ))
        })?;
        let memory = instance.get_memory(&store, "memory");
        let memory = memory.ok_or_else(|| invalid_module("it does not export its memory"))?;
        store.data_mut().memory = Some(memory);
        store.data_mut().memory_limit = MAX_MEMORY_BYTES;
        Ok(Instance { call: CallState::Idle, store, entry_point, fuel_limit: 0 })
    }
}

impl fmt::Debug for Module {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Module").finish_non_exhaustive()
    }
}

/// A running module, which keeps its memory between calls. After a call has failed, all later calls
/// return the same error.
pub struct Instance {
    call: CallState,
    store: Store<HostState>,
    entry_point: TypedFunc<u32, ()>,
    fuel_limit: u64,
}

enum CallState {
    Idle,
    Started,
    Suspended(Box<TypedResumableCallOutOfFuel<()>>),
    Failed(SandboxError),
}

impl Instance {
    /// Runs a call to completion and returns its output. Blocks for a time proportional to `fuel`.
    ///
    /// # Errors
    /// Returns an error if the guest traps, exceeds a limit or produces no output.
    pub fn call(&mut self, input: &[u8], fuel: u64) -> Result<Vec<u8>, SandboxError> {
        self.start(input.to_vec(), fuel)?;
        let output = self.resume(fuel)?;
        Ok(output.expect("a call is suspended only while it has fuel beyond the slice"))
    }

    /// Prepares a call that may use `fuel` in total. [`resume`](Self::resume) runs it.
    ///
    /// # Errors
    /// Returns an error if the input is too large or an earlier call has failed.
    ///
    /// # Panics
    /// Panics if a call is in progress.
    pub fn start(&mut self, input: Vec<u8>, fuel: u64) -> Result<(), SandboxError> {
        if let CallState::Failed(error) = &self.call {
            return Err(error.clone());
        }
        assert!(matches!(self.call, CallState::Idle), "a call is in progress");
        check_size("input", input.len(), MAX_INPUT_BYTES)?;
        self.store.data_mut().input = input;
        self.store.data_mut().reserve_fuel = fuel;
        self.fuel_limit = fuel;
        self.call = CallState::Started;
        Ok(())
    }

    /// Runs the current call for about `slice` fuel. Returns its output, or `None` if it has not
    /// finished. Neither the result nor the fuel used depends on the sizes of the slices.
    ///
    /// # Errors
    /// Returns the errors of [`call`](Self::call).
    ///
    /// # Panics
    /// Panics if no call has been started.
    pub fn resume(&mut self, slice: u64) -> Result<Option<Vec<u8>>, SandboxError> {
        let input_length = self.store.data().input.len() as u32;
        let entry_point = self.entry_point;
        let progress = match std::mem::replace(&mut self.call, CallState::Idle) {
            CallState::Idle => unreachable!("no call has been started"),
            CallState::Failed(error) => Err(error),
            CallState::Started => {
                self.run(slice, |store| entry_point.call_resumable(store, input_length))
            }
            CallState::Suspended(call) => {
                self.run(slice.max(call.required_fuel()), |store| call.resume(store))
            }
        };
        progress.inspect_err(|error| self.call = CallState::Failed(error.clone()))
    }

    fn run(
        &mut self,
        slice: u64,
        execute: impl FnOnce(&mut Store<HostState>) -> Result<TypedResumableCall<()>, wasmi::Error>,
    ) -> Result<Option<Vec<u8>>, SandboxError> {
        let slice = slice.min(self.store.data().reserve_fuel);
        self.store.data_mut().reserve_fuel -= slice;
        self.store.set_fuel(slice).expect("fuel is metered");
        let result = execute(&mut self.store);
        let unused = self.store.get_fuel().expect("fuel is metered");
        let state = self.store.data_mut();
        state.reserve_fuel += unused;
        match result {
            Ok(TypedResumableCall::Finished(())) => {
                state.input = Vec::new();
                let missing = || SandboxError::InvalidOutput("there is no output".to_owned());
                state.output.take().map(Some).ok_or_else(missing)
            }
            Ok(TypedResumableCall::OutOfFuel(call)) => {
                if call.required_fuel() > state.reserve_fuel {
                    return Err(SandboxError::OutOfFuel { limit: self.fuel_limit });
                }
                self.call = CallState::Suspended(Box::new(call));
                Ok(None)
            }
            Ok(TypedResumableCall::HostTrap(trap)) => Err(self.classify(trap.host_error())),
            Err(error) => Err(self.classify(&error)),
        }
    }

    fn classify(&self, error: &wasmi::Error) -> SandboxError {
        if let Some(error) = self.store.data().denied.as_ref().or(error.downcast_ref()) {
            return error.clone();
        }
        // wasmi never compiles a function of a flow module again after a failure.
        compiler_error(error).abort_if_host_failed();
        match error.as_trap_code() {
            Some(TrapCode::OutOfSystemMemory) => SandboxError::HostOutOfMemory,
            Some(TrapCode::OutOfFuel) => SandboxError::OutOfFuel { limit: self.fuel_limit },
            Some(TrapCode::StackOverflow) => SandboxError::StackOverflow,
            // Rust keeps a second stack at the start of the memory, which grows towards address 0.
            Some(TrapCode::MemoryOutOfBounds) => {
                SandboxError::Trap(format!("{error}; in safe Rust, the cause is a stack overflow"))
            }
            _ => SandboxError::Trap(error.to_string()),
        }
    }

    /// Returns the fuel that the current or last call has used.
    pub fn fuel_used(&self) -> u64 {
        self.fuel_limit - self.store.data().reserve_fuel
    }

    /// Returns the size of the guest's memory, which never shrinks.
    pub fn memory_bytes(&self) -> usize {
        self.store.data().memory().data_size(&self.store)
    }

    /// Limits further growth of the guest's memory to a total of `bytes`, at most
    /// [`MAX_MEMORY_BYTES`].
    pub fn set_memory_limit(&mut self, bytes: usize) {
        self.store.data_mut().memory_limit = bytes.min(MAX_MEMORY_BYTES);
    }
}

/// The part of an instance that imports and the resource limiter can access.
#[derive(Default)]
struct HostState {
    memory: Option<Memory>,
    memory_limit: usize,
    input: Vec<u8>,
    output: Option<Vec<u8>>,
    /// The call's remaining fuel, without the slice that is running.
    reserve_fuel: u64,
    /// The reason why the limiter trapped, which wasmi's error does not carry.
    denied: Option<SandboxError>,
}

impl HostState {
    fn memory(&self) -> Memory {
        self.memory.expect("no guest code runs during instantiation")
    }

    fn deny<T>(&mut self, reason: SandboxError) -> Result<T, LimiterError> {
        self.denied = Some(reason);
        Err(LimiterError::ResourceLimiterDeniedAllocation)
    }

    /// Traps, because a guest that saw the failure could compute another result than on other nodes.
    fn host_allocation_failed(&mut self) -> Result<(), LimiterError> {
        self.deny(SandboxError::HostOutOfMemory)
    }
}

// wasmi's `StoreLimits` would also trap if a fuel slice ends at a `memory.grow`.
impl ResourceLimiter for HostState {
    fn memory_growing(
        &mut self,
        _current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> Result<bool, LimiterError> {
        let limit = self.memory_limit;
        if desired > limit {
            return self.deny(SandboxError::OutOfMemory { limit });
        }
        Ok(true)
    }

    fn table_growing(
        &mut self,
        _current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> Result<bool, LimiterError> {
        if desired > MAX_TABLE_ELEMENTS {
            let reason = format!("its table exceeds {MAX_TABLE_ELEMENTS} elements");
            return self.deny(SandboxError::Trap(reason));
        }
        Ok(true)
    }

    fn memory_grow_failed(&mut self, error: &MemoryError) -> Result<(), LimiterError> {
        match error {
            MemoryError::OutOfSystemMemory => self.host_allocation_failed(),
            _ => Ok(()),
        }
    }

    fn table_grow_failed(&mut self, error: &TableError) -> Result<(), LimiterError> {
        match error {
            TableError::OutOfSystemMemory => self.host_allocation_failed(),
            _ => Ok(()),
        }
    }

    fn instances(&self) -> usize {
        1
    }

    fn tables(&self) -> usize {
        1
    }

    fn memories(&self) -> usize {
        1
    }
}
