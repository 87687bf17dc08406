//! A TCP proxy that injects network faults: latency, refused connections and silence.
//!
//! It runs on its own threads, so it works with or without an async runtime.

use std::io::{self, IoSliceMut, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::TimeSpec;

/// The maximum number of bytes in one read from a socket.
const CHUNK_BYTES: usize = 64 << 10;

/// The maximum number of chunks that are held back in each direction of a connection.
const MAX_DELAYED_CHUNKS: usize = 16_384;

/// After a longer read, more bytes may be waiting.
const SHORT_READ_BYTES: usize = 1 << 10;

/// While bytes are delayed, a short read is followed by a pause of half the delay, up to this limit.
///
/// Otherwise each small packet would wake three threads. That takes CPU time from the processes
/// under test, which a real network does not. The bytes of one read are due with the last of them.
const MAX_READ_PAUSE: Duration = Duration::from_millis(1);

/// Forwards connections from a port on 127.0.0.1 to another one, until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The port to which new connections lead.
    target: u16,
    mode: Mode,
    delay_to_target: Duration,
    delay_to_client: Duration,
    /// The text at which the next connection that carries it is closed.
    trigger: Option<&'static str>,
    sockets: Vec<Weak<TcpStream>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    #[default]
    Forwarding,
    Silent,
    Cut,
    Stopped,
}

impl Proxy {
    /// Starts a proxy for the port `target` on 127.0.0.1.
    pub fn start(target: u16) -> io::Result<Self> {
        Self::start_on(0, target)
    }

    /// Like [`start`](Self::start), but listens on `port`, which clients may already know.
    pub fn start_on(port: u16, target: u16) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        let port = listener.local_addr()?.port();
        let shared = Arc::new(Shared::default());
        shared.lock().target = target;
        let acceptor = Arc::clone(&shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if acceptor.lock().mode == Mode::Stopped {
                    return;
                }
                // If the target is down, the client sees its connection close.
                let _ = acceptor.connect(client);
            }
        });
        Ok(Self { port, shared })
    }

    /// Returns the port on 127.0.0.1 to which clients connect.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Leads new connections to the port `target`, as a changed DNS record does. Open ones stay.
    pub fn redirect(&self, target: u16) {
        self.shared.lock().target = target;
    }

    /// Closes all connections and discards their delayed bytes. Closes new connections at once.
    pub fn cut(&self) {
        self.set_mode(Mode::Cut);
    }

    /// Closes the next connection in which one read contains `text`, instead of forwarding that.
    pub fn cut_once_at(&self, text: &'static str) {
        self.shared.lock().trigger = Some(text);
    }

    /// Returns whether [`cut_once_at`](Self::cut_once_at) is still waiting for its text.
    pub fn is_cut_pending(&self) -> bool {
        self.shared.lock().trigger.is_some()
    }

    /// Keeps accepting connections but forwards nothing, not even the end of a connection, as when
    /// the target's host loses power.
    pub fn silence(&self) {
        self.set_mode(Mode::Silent);
    }

    /// Forwards again after [`cut`](Self::cut) or [`silence`](Self::silence).
    pub fn resume(&self) {
        self.set_mode(Mode::Forwarding);
    }

    /// Delays the bytes that the target sends from now on.
    pub fn set_delay(&self, delay: Duration) {
        self.shared.lock().delay_to_client = delay;
    }

    /// Delays each direction by half of `round_trip` from now on. The delays of consecutive writes
    /// overlap, as on a network, and are not rounded to milliseconds.
    pub fn set_round_trip(&self, round_trip: Duration) {
        let mut state = self.shared.lock();
        state.delay_to_target = round_trip / 2;
        state.delay_to_client = round_trip / 2;
    }

    fn set_mode(&self, mode: Mode) {
        let mut state = self.shared.lock();
        state.mode = mode;
        if matches!(mode, Mode::Cut | Mode::Stopped) {
            for socket in state.sockets.drain(..).filter_map(|weak| weak.upgrade()) {
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        self.shared.changed.notify_all();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.set_mode(Mode::Stopped);
        // Wake the thread that accepts connections, so that it exits.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait_while_silent(&self) {
        let is_silent = |state: &mut State| state.mode == Mode::Silent;
        drop(self.changed.wait_while(self.lock(), is_silent));
    }

    fn connect(self: &Arc<Self>, client: TcpStream) -> io::Result<()> {
        let mut state = self.lock();
        let client = Arc::new(client);
        if state.mode == Mode::Cut {
            return Ok(());
        }
        let server = match TcpStream::connect((Ipv4Addr::LOCALHOST, state.target)) {
            Ok(server) => Arc::new(server),
            Err(error) => {
                let shared = Arc::clone(self);
                thread::spawn(move || {
                    shared.wait_while_silent();
                    drop(client);
                });
                return Err(error);
            }
        };
        state.sockets.retain(|socket| socket.strong_count() > 0);
        for socket in [&client, &server] {
            socket.set_nodelay(true)?;
            setsockopt(&**socket, sockopt::ReceiveTimestampns, &true)?;
            state.sockets.push(Arc::downgrade(socket));
        }
        self.forward(Arc::clone(&client), Arc::clone(&server), |state| state.delay_to_target);
        self.forward(server, client, |state| state.delay_to_client);
        Ok(())
    }

    /// Copies one direction of a connection. Reading and writing use separate threads, so that a
    /// delay does not limit the throughput.
    fn forward(
        self: &Arc<Self>,
        from: Arc<TcpStream>,
        to: Arc<TcpStream>,
        delay: fn(&State) -> Duration,
    ) {
        let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_DELAYED_CHUNKS);
        let shared = Arc::clone(self);
        thread::spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok((length @ 1.., arrived)) = read_with_time(&from, &mut buffer) {
                let is_reached = |text: &mut &str| {
                    buffer[..length].windows(text.len()).any(|it| it == text.as_bytes())
                };
                if shared.lock().trigger.take_if(is_reached).is_some() {
                    let _ = from.shutdown(Shutdown::Both);
                    return;
                }
                let delay = delay(&shared.lock());
                if sender.send((arrived + delay, buffer[..length].to_vec())).is_err() {
                    return;
                }
                if length < SHORT_READ_BYTES {
                    thread::sleep(MAX_READ_PAUSE.min(delay / 2));
                }
            }
        });
        let shared = Arc::clone(self);
        thread::spawn(move || {
            for (due, chunk) in chunks {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                shared.wait_while_silent();
                if (&*to).write_all(&chunk).is_err() {
                    break;
                }
            }
            shared.wait_while_silent();
            let _ = to.shutdown(Shutdown::Both);
        });
    }
}

/// Returns the number of bytes read, and when the kernel received the last of them.
fn read_with_time(socket: &TcpStream, buffer: &mut [u8]) -> io::Result<(usize, Instant)> {
    let mut control = nix::cmsg_space!(TimeSpec);
    let mut buffers = [IoSliceMut::new(buffer)];
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control), MsgFlags::empty())?;
    let age = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::ScmTimestampns(time) => {
            SystemTime::now().duration_since(UNIX_EPOCH + Duration::from(time)).ok()
        }
        _ => None,
    });
    // The limit keeps a change of the system's clock from cancelling the delay.
    Ok((message.bytes, Instant::now() - age.unwrap_or_default().min(MAX_READ_PAUSE)))
}
