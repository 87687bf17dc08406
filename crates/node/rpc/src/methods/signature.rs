//! The part of an RPC method that `declare` implements and on which `policy` builds.

use futures::future::BoxFuture;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Method, Operations};
use crate::error::RpcResult;

/// Links a request struct to its RPC method, its response type and its handler in [`Operations`].
pub trait Signature:
    Clone + Serialize + DeserializeOwned + JsonSchema + Send + Sync + 'static
{
    /// The RPC method that this request calls.
    const METHOD: Method;
    /// The number of fields in the request struct, which are the RPC method's arguments.
    const FIELD_COUNT: usize;
    /// The result of a successful call.
    type Response: Serialize + JsonSchema + Send + 'static;

    /// Executes this request on the server, by calling the RPC method's handler on `node`.
    fn execute<'a, Caller: Sync + 'static>(
        self,
        node: &'a dyn Operations<Caller>,
        caller: &'a Caller,
    ) -> BoxFuture<'a, RpcResult<Self::Response>>;
}
