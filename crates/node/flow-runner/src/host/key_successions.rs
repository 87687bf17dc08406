//! Brings the node up to date when a peer or a notary knows more key successions.

use futures::future::BoxFuture;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::X500Name;
use quorate_node_network::key_succession_query::KeySuccessionFetcher;
use serde_json::Value;

/// The side effect through which a flow fetches them from a notary that has refused its request.
pub(super) struct FetchKeySuccessions(pub(super) KeySuccessionFetcher);

impl SideEffect for FetchKeySuccessions {
    fn perform(&self, _: String, arguments: Value) -> BoxFuture<'static, Result<Value, HostError>> {
        let fetcher = self.0.clone();
        Box::pin(async move {
            let notary: X500Name = serde_json::from_value(arguments).map_err(|error| {
                FlowError::internal(format!("cannot read the name of the notary: {error}"))
            })?;
            fetcher.fetch(&notary).await;
            Ok(Value::Null)
        })
    }
}
