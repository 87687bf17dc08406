//! The protocol on the control connection between a firewall bridge and a float or node. It is the
//! same at both ends.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::tasks::{error_chain, lock};
use tokio::io::split;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::frame::{ControlFrame, Service, read_frame, write_frame};
use super::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT};
use crate::transport::Stream;

/// Maximum number of frames queued for writing on a firewall bridge's control connection.
const MAX_QUEUED_FRAMES: usize = 16;

/// Handles the announcements that arrive on a firewall bridge's control connection.
pub(crate) trait ControlHandler: Send + Sync {
    /// Replaces the set of node identities that the remote node or bridge has announced.
    fn set_services(&self, services: Vec<Service>);
}

/// A handle to the control connection between a firewall bridge and a float or node.
pub(crate) struct Control {
    frames: mpsc::Sender<ControlFrame>,
    last_received: Mutex<Instant>,
}

impl Control {
    /// Creates a control connection's handle, and the outgoing frame queue for [`Control::run`].
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<ControlFrame>) {
        let (frames, queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        (Arc::new(Self { frames, last_received: Mutex::new(Instant::now()) }), queue)
    }

    /// Returns the time since the last frame arrived.
    pub(crate) fn idle_time(&self) -> Duration {
        lock(&self.last_received).elapsed()
    }

    /// Sends the remote bridge or float the list of node identities that this process serves.
    pub(crate) async fn announce(&self, services: Vec<Service>) {
        // The send fails only if the connection has closed.
        let _ = self.frames.send(ControlFrame::Announce(services)).await;
    }

    /// Exchanges firewall control frames on `stream` until the connection fails, and returns the
    /// reason.
    pub(crate) async fn run(
        &self,
        stream: impl Stream,
        mut queue: mpsc::Receiver<ControlFrame>,
        handler: &dyn ControlHandler,
    ) -> String {
        let (mut input, mut output) = split(stream);
        let read = async {
            loop {
                match timeout(HEARTBEAT_TIMEOUT, read_frame::<ControlFrame>(&mut input)).await {
                    Ok(Ok(frame)) => {
                        *lock(&self.last_received) = Instant::now();
                        if let ControlFrame::Announce(services) = frame {
                            handler.set_services(services);
                        }
                    }
                    Ok(Err(error)) => return error_chain(&error),
                    Err(_) => return format!("nothing was received for {HEARTBEAT_TIMEOUT:?}"),
                }
            }
        };
        let write = async {
            loop {
                let frame = match timeout(HEARTBEAT_INTERVAL, queue.recv()).await {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return "the link is no longer needed".to_owned(),
                    Err(_) => ControlFrame::Heartbeat,
                };
                match timeout(HEARTBEAT_TIMEOUT, write_frame(&mut output, &frame)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => return error_chain(&error),
                    Err(_) => return "timed out writing to the control connection".to_owned(),
                }
            }
        };
        tokio::select! {
            reason = read => reason,
            reason = write => reason,
        }
    }
}
