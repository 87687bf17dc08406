//! Manages PKCS#11 libraries and their session pools.
//!
//! A PKCS#11 library is initialised and finalised for the whole process. There is therefore one
//! [`Pkcs11Library`] per library file, shared by all tokens. It pools idle sessions, and
//! reinitialises the library if a new session also fails, because some libraries detect a
//! reconnected HSM only then. Finalising a library during a call is undefined behaviour, so a
//! restart is first marked as pending and performed once no session is in use.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error as Pkcs11Error, RvError};
use cryptoki::session::UserType;
use cryptoki::types::AuthPin;

use crate::token::TokenSession;
use crate::{HsmError, Options};

/// The loaded libraries by path. This is global because PKCS#11 state is process-wide.
static LIBRARIES: Mutex<BTreeMap<PathBuf, Arc<Pkcs11Library>>> = Mutex::new(BTreeMap::new());

/// A PKCS#11 library and its pool of sessions.
#[derive(Debug)]
pub(crate) struct Pkcs11Library {
    path: PathBuf,
    state: Mutex<LibraryState>,
    session_released: Condvar,
}

#[derive(Debug, Default)]
struct LibraryState {
    context: Option<Pkcs11>,
    /// Incremented each time the PKCS#11 library is initialised. Sessions from an earlier
    /// generation are invalid.
    generation: u64,
    restart_pending: bool,
    /// The number of PKCS#11 sessions that are in use or being opened.
    sessions_in_use: usize,
    idle: Vec<TokenSession>,
}

/// How a PKCS#11 session is obtained for an HSM call. After a connection error, the call is retried
/// with the next variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionStrategy {
    /// Reuses an idle PKCS#11 session from the pool if there is one.
    ReuseIdle,
    /// Discards the HSM token's idle PKCS#11 sessions and opens a new one.
    OpenNew,
    /// Reinitialises the PKCS#11 library and then opens a new session.
    RestartLibrary,
}

impl Pkcs11Library {
    /// Returns the process-wide instance for the PKCS#11 library at `path`.
    pub(crate) fn for_path(path: &Path) -> Arc<Self> {
        let mut libraries = LIBRARIES.lock().unwrap_or_else(PoisonError::into_inner);
        let library = libraries.entry(path.to_owned()).or_insert_with(|| {
            Arc::new(Self {
                path: path.to_owned(),
                state: Mutex::default(),
                session_released: Condvar::new(),
            })
        });
        Arc::clone(library)
    }

    fn lock(&self) -> MutexGuard<'_, LibraryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` in a session of the token, retrying connection errors with escalating
    /// [`SessionStrategy`] values. Work that is not `idempotent` is started at most once.
    pub(crate) fn with_session<T>(
        &self,
        config: &Options,
        pin_rejected: &AtomicBool,
        deadline: Instant,
        idempotent: bool,
        work: &dyn Fn(&mut TokenSession) -> Result<T, HsmError>,
    ) -> Result<T, HsmError> {
        let strategies =
            [SessionStrategy::ReuseIdle, SessionStrategy::OpenNew, SessionStrategy::RestartLibrary];
        let mut last_error = HsmError::Unavailable {
            reason: "no session could be opened before the timeout".to_owned(),
        };
        for strategy in strategies {
            if Instant::now() >= deadline {
                break;
            }
            let mut work_started = false;
            let outcome =
                self.acquire(config, pin_rejected, strategy, deadline).and_then(|mut session| {
                    work_started = true;
                    let result = work(&mut session);
                    let healthy = !matches!(&result, Err(error) if error.is_connection_error());
                    self.release(session, healthy);
                    result
                });
            match outcome {
                Err(error) if error.is_connection_error() && (idempotent || !work_started) => {
                    tracing::debug!(token = config.token, %error, ?strategy, "HSM request failed");
                    last_error = error;
                }
                outcome => return outcome,
            }
        }
        Err(last_error)
    }

    fn acquire(
        &self,
        config: &Options,
        pin_rejected: &AtomicBool,
        strategy: SessionStrategy,
        deadline: Instant,
    ) -> Result<TokenSession, HsmError> {
        let (context, generation) = {
            let mut state = self.lock();
            match strategy {
                SessionStrategy::ReuseIdle => {
                    let is_same_token = |session: &TokenSession| session.token == config.token;
                    if !state.restart_pending
                        && let Some(index) = state.idle.iter().position(is_same_token)
                    {
                        state.sessions_in_use += 1;
                        return Ok(state.idle.swap_remove(index));
                    }
                }
                SessionStrategy::OpenNew => {
                    state.idle.retain(|session| session.token != config.token)
                }
                SessionStrategy::RestartLibrary => {
                    state.restart_pending = true;
                    state.idle.clear();
                }
            }
            let mut state = self.ensure_initialised(state, deadline)?;
            let context = state.context.clone().ok_or_else(|| HsmError::Unavailable {
                reason: "the PKCS#11 library is not initialised".to_owned(),
            })?;
            state.sessions_in_use += 1;
            (context, state.generation)
        };
        let opened = open_session(&context, config, pin_rejected, generation);
        if opened.is_err() {
            self.decrement_in_use(&mut self.lock());
        }
        opened
    }

    /// Initialises the PKCS#11 library if necessary. If a restart is pending, first waits for all
    /// sessions to be released and finalises the library.
    fn ensure_initialised<'a>(
        &self,
        mut state: MutexGuard<'a, LibraryState>,
        deadline: Instant,
    ) -> Result<MutexGuard<'a, LibraryState>, HsmError> {
        while state.restart_pending && state.sessions_in_use > 0 {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(HsmError::Unavailable {
                    reason: "cannot restart the PKCS#11 library while calls are still in progress"
                        .to_owned(),
                });
            }
            state = self
                .session_released
                .wait_timeout(state, remaining)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        if state.restart_pending {
            state.restart_pending = false;
            if let Some(context) = state.context.take() {
                // Ignore errors, because the library is reinitialised regardless.
                let _ = context.finalize();
            }
        }
        if state.context.is_none() {
            let context = Pkcs11::new(&self.path).map_err(|error| HsmError::LibraryLoad {
                library: self.path.clone(),
                reason: error.to_string(),
            })?;
            match context.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)) {
                Ok(()) | Err(Pkcs11Error::Pkcs11(RvError::CryptokiAlreadyInitialized, _)) => {}
                Err(error) => return Err(error.into()),
            }
            state.generation += 1;
            state.context = Some(context);
        }
        Ok(state)
    }

    fn release(&self, session: TokenSession, healthy: bool) {
        let mut state = self.lock();
        if healthy && !state.restart_pending && session.generation == state.generation {
            state.idle.push(session);
        } else {
            // Close the session before the library can be finalised.
            drop(session);
        }
        self.decrement_in_use(&mut state);
    }

    fn decrement_in_use(&self, state: &mut LibraryState) {
        state.sessions_in_use -= 1;
        self.session_released.notify_all();
    }
}

fn open_session(
    context: &Pkcs11,
    config: &Options,
    pin_rejected: &AtomicBool,
    generation: u64,
) -> Result<TokenSession, HsmError> {
    let pin_error = |reason: String| HsmError::PinRejected { token: config.token.clone(), reason };
    if pin_rejected.load(Ordering::Acquire) {
        return Err(pin_error("in an earlier attempt".to_owned()));
    }
    let mut available = Vec::new();
    let mut found = None;
    for slot in context.get_slots_with_initialized_token()? {
        let label = context.get_token_info(slot)?.label().trim_end().to_owned();
        if label == config.token {
            found = Some(slot);
        }
        available.push(label);
    }
    let slot =
        found.ok_or_else(|| HsmError::TokenMissing { token: config.token.clone(), available })?;
    let session = context.open_rw_session(slot)?;
    let pin = AuthPin::new(config.pin.expose().to_owned().into());
    match session.login(UserType::User, Some(&pin)) {
        Ok(()) | Err(Pkcs11Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => {}
        Err(Pkcs11Error::Pkcs11(
            code @ (RvError::PinIncorrect
            | RvError::PinInvalid
            | RvError::PinLenRange
            | RvError::PinExpired
            | RvError::PinLocked),
            _,
        )) => {
            pin_rejected.store(true, Ordering::Release);
            return Err(pin_error(code.to_string()));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(TokenSession::new(session, config.token.clone(), generation))
}
