//! The part of the API for writing flows that is the same natively and in WebAssembly: the [`Flow`]
//! and [`Responder`] traits, and the methods that are built on the basic operations.

mod accounts;
pub(crate) mod http;
mod linear;
mod parties;
mod states;

use std::time::Duration;

use quorate_ledger::SignedTransaction;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Context, FlowError, Session, SignaturePolicy};

/// A flow that a client or another flow can start. The fields of the implementing type are the
/// flow's arguments.
///
/// The body may await only the operations of its [`Context`] and [`Session`]s, one at a time. It
/// must otherwise be deterministic, with no direct use of clocks, randomness or I/O, because it is
/// replayed from the start with the recorded results after a crash.
///
/// ```
/// use quorate_flow::prelude::*;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Ping {
///     peer: X500Name,
/// }
///
/// impl Flow for Ping {
///     const NAME: &'static str = "ping.Ping";
///     type Output = String;
///
///     async fn call(self, ctx: Context) -> Result<String, FlowError> {
///         let session = ctx.session(&self.peer).await?;
///         session.send_and_receive(&"ping").await
///     }
/// }
/// ```
pub trait Flow: Serialize + DeserializeOwned + Send + 'static {
    /// The name under which the flow is registered and started, such as `cash.Payment`.
    const NAME: &'static str;
    /// Whether clients may start the flow by RPC. If false, only other flows can run it.
    const STARTABLE_BY_RPC: bool = true;
    /// The type of the flow's result.
    type Output: Serialize + DeserializeOwned + Send;

    /// Runs the flow's logic and returns its result.
    fn call(self, ctx: Context) -> impl Future<Output = Result<Self::Output, FlowError>> + Send;
}

/// A flow that the node starts when another party's flow opens a session with it.
///
/// ```
/// use quorate_flow::prelude::*;
///
/// struct Pong;
///
/// impl Responder for Pong {
///     const INITIATED_BY: &'static str = "ping.Ping";
///
///     async fn call(_ctx: Context, session: Session) -> Result<(), FlowError> {
///         match session.receive::<String>().await?.as_str() {
///             "ping" => session.send(&"pong").await,
///             _ => Err(FlowError::failed("expected a ping")),
///         }
///     }
/// }
/// ```
pub trait Responder: 'static {
    /// The [`Flow::NAME`] of the initiating flow that this responder handles.
    const INITIATED_BY: &'static str;

    /// Runs the responder flow's logic. `session` is connected to the initiating flow.
    fn call(ctx: Context, session: Session) -> impl Future<Output = Result<(), FlowError>> + Send;
}

impl Context {
    /// Runs another flow as a sub-flow of this flow. Peers handle the sub-flow's sessions with the
    /// responder registered for the sub-flow.
    pub async fn sub_flow<F: Flow>(&self, flow: F) -> Result<F::Output, FlowError> {
        self.enter_sub_flow(F::NAME).await?;
        flow.call(self.for_flow(F::NAME)).await
    }

    /// Verifies a transaction's signatures, backchain and contracts.
    pub async fn verify(
        &self,
        transaction: &SignedTransaction,
        signatures: SignaturePolicy,
    ) -> Result<(), FlowError> {
        self.verify_with(transaction, Vec::new(), signatures).await
    }

    /// Returns the section `apps.<app>` of `node.conf` or the file `cordapps/config/<app>.conf`, or
    /// an empty object if there is neither, decoded as `T`. The flow's journal stores the settings,
    /// so a replay returns the same ones even if the configuration has changed.
    ///
    /// # Errors
    /// Fails if the settings do not decode as `T`, or if a package names another application.
    pub async fn settings<T: DeserializeOwned>(&self, app: &str) -> Result<T, FlowError> {
        let json = self.settings_json(app).await?;
        serde_json::from_str(&json)
            .map_err(|e| FlowError::internal(format!("apps.{app} in node.conf is invalid: {e}")))
    }

    /// Runs the application's external action `name`, and records its result for the flow's replay.
    pub async fn side_effect<A: Serialize, R: DeserializeOwned>(
        &self,
        name: &str,
        arguments: &A,
    ) -> Result<R, FlowError> {
        let arguments = serde_json::to_string(arguments).map_err(|e| {
            FlowError::internal(format!(
                "cannot serialise the arguments of side effect {name}: {e}"
            ))
        })?;
        let json = self.side_effect_json(name, arguments).await?;
        serde_json::from_str(&json).map_err(|e| {
            FlowError::internal(format!("cannot deserialise the result of side effect {name}: {e}"))
        })
    }
}

impl Session {
    /// Sends a value to the peer, encoded as JSON.
    pub async fn send<T: Serialize>(&self, value: &T) -> Result<(), FlowError> {
        let payload = serde_json::to_vec(value).map_err(|e| {
            FlowError::internal(format!(
                "cannot serialise a message to {}: {e}",
                self.counterparty()
            ))
        })?;
        self.send_bytes(payload).await
    }

    /// Waits for the next message from the peer and decodes it from JSON.
    pub async fn receive<T: DeserializeOwned>(&self) -> Result<T, FlowError> {
        let payload = self.receive_bytes().await?;
        self.decode_json(&payload)
    }

    /// Waits for the next message from the peer and decodes it from JSON. Fails with
    /// [`FlowError::TimedOut`] if `timeout` expires first.
    pub async fn receive_within<T: DeserializeOwned>(
        &self,
        timeout: Duration,
    ) -> Result<T, FlowError> {
        let payload = self.receive_bytes_within(Some(timeout)).await?;
        self.decode_json(&payload)
    }

    /// Sends a value to the peer and waits for the response. Both are encoded as JSON.
    pub async fn send_and_receive<T: Serialize, R: DeserializeOwned>(
        &self,
        value: &T,
    ) -> Result<R, FlowError> {
        self.send(value).await?;
        self.receive().await
    }

    /// Builds the error for an invalid message from this session's peer. `expected` describes what
    /// the peer should have sent.
    pub fn malformed(&self, expected: &str, reason: impl std::fmt::Display) -> FlowError {
        FlowError::Malformed {
            peer: self.counterparty().clone(),
            expected: expected.to_owned(),
            reason: reason.to_string(),
        }
    }

    fn decode_json<T: DeserializeOwned>(&self, payload: &[u8]) -> Result<T, FlowError> {
        serde_json::from_slice(payload)
            .map_err(|error| self.malformed(std::any::type_name::<T>(), error))
    }
}
