//! Hands notarisation requests to the notary and all other inbox messages to the flow driver.

use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, SessionMessage, standard};
use quorate_node_network::router::InboxConsumer;
use quorate_notary::NotaryHandle;

use super::driver::DriverHandle;

pub struct InboxDispatcher {
    pub flows: DriverHandle,
    /// The notary service, if this node is a notary.
    pub notary: Option<NotaryHandle>,
}

impl InboxConsumer for InboxDispatcher {
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            for (inbox, envelope) in messages {
                match &self.notary {
                    Some(notary) if is_notarisation(&envelope) => {
                        notary.submit(inbox, envelope).await;
                    }
                    _ => self.flows.deliver(inbox, envelope).await,
                }
            }
        })
    }
}

pub fn is_notarisation(envelope: &Envelope) -> bool {
    envelope.from_initiator
        && matches!(
            &envelope.body,
            SessionMessage::Initiate { flow, first: Some(_), .. } if flow == standard::NOTARISE
        )
}
