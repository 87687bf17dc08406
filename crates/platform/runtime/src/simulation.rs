//! The interface through which a simulator replaces the operating system (decision 0063).
//!
//! A simulator runs many processes on one thread, and calls `enter` whenever it polls a task of one
//! of them. Code that would use the operating system checks [`current`] first. Without the feature
//! `simulation`, that function always returns `None`, so a release cannot take these paths.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::io::DuplexStream;
use tokio::sync::mpsc::UnboundedReceiver;

/// The connections to a simulated port, each with its client's address. Dropping it closes the port.
pub type Connections = UnboundedReceiver<(DuplexStream, SocketAddr)>;

/// The operating system as one simulated process sees it.
pub trait System: Send + Sync {
    /// Makes a new task part of this process, so that it is paused and killed with the process.
    fn attach_task(self: Arc<Self>, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;

    /// Runs blocking work in the background, even if its caller stops waiting.
    fn spawn_blocking(self: Arc<Self>, work: Box<dyn FnOnce() + Send>);

    /// Returns the wall-clock time in microseconds since the Unix epoch.
    fn now_micros(&self) -> i64;

    /// Fills `buffer` with random bytes.
    fn fill_random(&self, buffer: &mut [u8]);

    /// Opens a port.
    ///
    /// # Errors
    /// Returns an error if the port is in use.
    fn listen(&self, port: u16) -> io::Result<Connections>;

    /// Connects to `host:port`. Dropping the future cancels the attempt.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<DuplexStream>>;

    /// Returns the implementations of interfaces that other crates define. See [`service`].
    fn services(self: Arc<Self>) -> Vec<Box<dyn Any>>;
}

#[cfg(feature = "simulation")]
thread_local! {
    static CURRENT: std::cell::RefCell<Option<Arc<dyn System>>> = const { std::cell::RefCell::new(None) };
}

/// Calls `work` as the process to which `system` belongs.
#[cfg(feature = "simulation")]
pub fn enter<T>(system: Arc<dyn System>, work: impl FnOnce() -> T) -> T {
    let outer = CURRENT.replace(Some(system));
    let result = work();
    CURRENT.set(outer);
    result
}

/// Returns the simulated system of the running code, or `None` outside a simulation.
#[inline]
pub fn current() -> Option<Arc<dyn System>> {
    #[cfg(feature = "simulation")]
    return CURRENT.try_with(|current| current.borrow().clone()).ok().flatten();
    #[cfg(not(feature = "simulation"))]
    None
}

/// Returns the simulator's service of type `T`, or `None` outside a simulation.
#[inline]
pub fn service<T: 'static>() -> Option<T> {
    let mut services = current()?.services().into_iter();
    services.find_map(|service| service.downcast().ok()).map(|service| *service)
}
