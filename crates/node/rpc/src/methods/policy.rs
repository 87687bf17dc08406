//! How a node authorises, validates and audits a call: the defaults, and the exceptions for methods
//! whose table entry says `policy: custom`. The node's dispatcher applies these rules.

use std::time::Duration;

use serde_json::Value;

use super::{
    FlowDetails, FlowStatus, ForceKillFlow, KillFlow, NetworkMapFeed, PauseFlow, QueryAttachments,
    QueryFlows, ReattachFlowWithClientId, RemoveClientId, RemoveClientIdAsAdmin, RetryFlow,
    Signature, StartFlow, StartableFlows, StateMachinesFeed, Terminate, UploadAttachment,
    VaultAggregate, VaultQuery, VaultTrack,
};
use crate::api::{self, FlowKey};
use crate::error::{ErrorCode, RpcError, RpcResult};

/// The maximum number of vault updates in the response to one poll.
const MAX_UPDATES_PER_POLL: usize = 1000;

/// The maximum length of each text in a flow query, in bytes.
const MAX_FLOW_QUERY_TEXT_BYTES: usize = api::MAX_FLOW_NAME_BYTES;

/// How long the upload of an attachment may take.
const MAX_UPLOAD_DURATION: Duration = Duration::from_secs(3600);

/// The permission that an RPC call needs.
#[derive(Debug)]
pub enum Access<'a> {
    /// The user needs the permission to invoke the RPC method, `InvokeRpc.<name>`.
    Method,
    /// The user needs the permission to start flows of this class, `StartFlow.<class>`.
    FlowClass(&'a str),
    /// The user needs the permission either to invoke the RPC method or to start flows of this
    /// flow's class.
    MethodOrFlowClass(FlowKey),
    /// The user needs the permission either to invoke the RPC method or to start some flow class.
    /// The method limits its result to what concerns the user.
    MethodOrAnyFlowClass,
}

/// A request for an RPC method, with the rules by which a node admits and audits it.
pub trait Call: Signature {
    /// Returns the permission that the RPC call needs.
    fn access(&self) -> Access<'_> {
        Access::Method
    }

    /// Returns the call's response if the flow status that was read for the permission check
    /// ([`Access::MethodOrFlowClass`]) already determines it, so that the call need not run.
    fn response_from_lookup(_lookup: &RpcResult<api::FlowStatus>) -> Option<Self::Response> {
        None
    }

    /// Checks and normalises the arguments of an authorised RPC call.
    fn validate(&mut self) -> RpcResult<()> {
        Ok(())
    }

    /// Returns how long the call may wait for an event, or `None` if it is not a long poll.
    fn wait(&self) -> Option<Duration> {
        None
    }

    /// Returns what the RPC call acts on, such as a flow id, for the log line and the trace span.
    /// For a method that changes the node, the default is [`Self::audit_parameters`].
    fn log_subject(&self) -> Option<String> {
        let is_change = !Self::METHOD.spec().read_only;
        is_change.then(|| self.audit_parameters()).filter(|text| !text.is_empty())
    }

    /// Returns whether the response shows that the call has changed nothing, so that the audit log
    /// need not record it.
    fn had_no_effect(_response: &Self::Response) -> bool {
        false
    }

    /// Returns the parameters for the audit record: by default, all arguments in shell syntax,
    /// except the long-poll wait. A request that may contain secrets must override this.
    fn audit_parameters(&self) -> String {
        let request = serde_json::to_value(self).unwrap_or_default();
        let fields = request.as_object().into_iter().flatten();
        let fields = fields.filter(|(name, value)| *name != "waitMillis" && !value.is_null());
        let fields = fields.map(|(name, value)| match value {
            Value::String(text) => format!("{name}: {text}"),
            value => format!("{name}: {value}"),
        });
        fields.collect::<Vec<_>>().join(", ")
    }
}

impl Call for StartFlow {
    fn access(&self) -> Access<'_> {
        Access::FlowClass(&self.request.flow)
    }

    fn validate(&mut self) -> RpcResult<()> {
        let kind = match self.request.arguments {
            Value::Object(_) => return Ok(()),
            Value::Null => {
                self.request.arguments = Value::Object(serde_json::Map::new());
                return Ok(());
            }
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "an array",
        };
        Err(RpcError::invalid(format!(
            "flow arguments must be a JSON object with the flow's fields, not {kind}"
        )))
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.request.flow.clone())
    }

    /// Omits the flow's arguments from the audit record, which may contain secrets.
    fn audit_parameters(&self) -> String {
        let flow = &self.request.flow;
        match &self.request.client_id {
            Some(id) => format!("flow: {flow}, clientId: {id}"),
            None => format!("flow: {flow}"),
        }
    }
}

fn finished_flow(lookup: &RpcResult<api::FlowStatus>) -> Option<api::FlowStatus> {
    let flow = lookup.as_ref().ok()?;
    flow.state.is_finished().then(|| flow.clone())
}

impl Call for FlowStatus {
    fn access(&self) -> Access<'_> {
        Access::MethodOrFlowClass(FlowKey::Flow(self.flow_id.clone()))
    }

    fn response_from_lookup(lookup: &RpcResult<api::FlowStatus>) -> Option<api::FlowStatus> {
        finished_flow(lookup)
    }

    fn log_subject(&self) -> Option<String> {
        Some(FlowKey::Flow(self.flow_id.clone()).to_string())
    }

    fn wait(&self) -> Option<Duration> {
        Some(self.wait_millis.duration()).filter(|wait| !wait.is_zero())
    }
}

impl Call for FlowDetails {
    fn access(&self) -> Access<'_> {
        Access::MethodOrFlowClass(FlowKey::Flow(self.flow_id.clone()))
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.flow_id.to_string())
    }
}

impl Call for QueryFlows {
    fn access(&self) -> Access<'_> {
        Access::MethodOrAnyFlowClass
    }

    fn validate(&mut self) -> RpcResult<()> {
        let query = &self.query;
        let most = api::MAX_FLOWS_PER_PAGE;
        if query.limit.is_some_and(|limit| limit == 0 || limit > most) {
            return Err(RpcError::invalid(format!("limit must be from 1 to {most}")));
        }
        for (name, text) in [("class", &query.class), ("text", &query.text)] {
            let text = text.as_deref().unwrap_or_default();
            let most = MAX_FLOW_QUERY_TEXT_BYTES;
            if text.len() > most || text.contains(char::is_control) {
                return Err(RpcError::invalid(format!(
                    "{name} must have at most {most} bytes and no control characters"
                )));
            }
        }
        Ok(())
    }
}

impl Call for StartableFlows {
    fn access(&self) -> Access<'_> {
        Access::MethodOrAnyFlowClass
    }
}

impl Call for ReattachFlowWithClientId {
    fn access(&self) -> Access<'_> {
        Access::MethodOrFlowClass(FlowKey::Client(self.client_id.clone()))
    }

    fn response_from_lookup(lookup: &RpcResult<api::FlowStatus>) -> Option<api::FlowStatus> {
        finished_flow(lookup)
    }

    fn log_subject(&self) -> Option<String> {
        Some(FlowKey::Client(self.client_id.clone()).to_string())
    }

    fn wait(&self) -> Option<Duration> {
        Some(self.wait_millis.duration()).filter(|wait| !wait.is_zero())
    }
}

impl Call for RemoveClientId {
    fn access(&self) -> Access<'_> {
        Access::MethodOrFlowClass(FlowKey::Client(self.client_id.clone()))
    }

    fn response_from_lookup(lookup: &RpcResult<api::FlowStatus>) -> Option<bool> {
        matches!(lookup, Err(error) if error.code == ErrorCode::NotFound).then_some(false)
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.client_id.to_string())
    }
}

impl Call for RemoveClientIdAsAdmin {
    fn had_no_effect(changed: &bool) -> bool {
        !changed
    }

    fn log_subject(&self) -> Option<String> {
        let id = &self.client_id;
        Some(
            self.user
                .as_ref()
                .map_or_else(|| id.to_string(), |user| format!("{id} of {user:.256}")),
        )
    }
}

impl Call for KillFlow {
    fn had_no_effect(changed: &bool) -> bool {
        !changed
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.flow_id.to_string())
    }
}

impl Call for ForceKillFlow {
    fn had_no_effect(changed: &bool) -> bool {
        !changed
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.flow_id.to_string())
    }
}

impl Call for PauseFlow {
    fn had_no_effect(changed: &bool) -> bool {
        !changed
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.flow_id.to_string())
    }
}

impl Call for RetryFlow {
    fn had_no_effect(changed: &bool) -> bool {
        !changed
    }

    fn log_subject(&self) -> Option<String> {
        Some(self.flow_id.to_string())
    }
}

impl Call for StateMachinesFeed {
    fn wait(&self) -> Option<Duration> {
        Some(self.wait_millis.duration())
    }

    fn audit_parameters(&self) -> String {
        format!("after: {}", self.cursor)
    }
}

impl Call for VaultQuery {
    fn validate(&mut self) -> RpcResult<()> {
        let checked = self.query.validate();
        checked.map_err(|error| RpcError::invalid(error.to_string()))
    }

    fn audit_parameters(&self) -> String {
        let criteria = serde_json::to_string(&self.query.criteria).unwrap_or_default();
        format!("criteria: {criteria}")
    }
}

impl Call for VaultAggregate {
    fn validate(&mut self) -> RpcResult<()> {
        let checked = self.query.validate();
        checked.map_err(|error| RpcError::invalid(error.to_string()))
    }
}

impl Call for VaultTrack {
    fn validate(&mut self) -> RpcResult<()> {
        self.limit = self.limit.clamp(1, MAX_UPDATES_PER_POLL);
        Ok(())
    }

    fn wait(&self) -> Option<Duration> {
        Some(self.wait_millis.duration())
    }

    fn audit_parameters(&self) -> String {
        self.cursor.map_or_else(String::new, |cursor| format!("after: {cursor}"))
    }
}

impl Call for UploadAttachment {
    fn validate(&mut self) -> RpcResult<()> {
        self.content.check_declared_size()
    }

    /// Like a long poll, an upload mostly waits, and must not delay a shutdown.
    fn wait(&self) -> Option<Duration> {
        Some(MAX_UPLOAD_DURATION)
    }

    fn audit_parameters(&self) -> String {
        self.content.size.map_or_else(String::new, |size| format!("bytes: {size}"))
    }
}

impl Call for QueryAttachments {
    /// Rejects a malformed query filter, which would otherwise silently match nothing.
    fn validate(&mut self) -> RpcResult<()> {
        let uploader = self.query.uploader.as_deref().unwrap_or("user ");
        let has_prefix = uploader.starts_with("user ") || uploader.starts_with("flow ");
        if has_prefix && !uploader.contains('\0') {
            return Ok(());
        }
        Err(RpcError::invalid(format!(
            "the uploader '{uploader}' must have the form 'user NAME' or 'flow ID'"
        )))
    }

    fn audit_parameters(&self) -> String {
        serde_json::to_string(&self.query).unwrap_or_default()
    }
}

impl Call for NetworkMapFeed {
    fn wait(&self) -> Option<Duration> {
        Some(self.wait_millis.duration())
    }

    fn audit_parameters(&self) -> String {
        String::new()
    }
}

impl Call for super::HandOver {
    fn log_subject(&self) -> Option<String> {
        Some(self.instance.clone())
    }
}

impl Call for super::SetInstancePreferred {
    fn log_subject(&self) -> Option<String> {
        Some(format!("preferred={} {}", self.preferred, self.instance))
    }
}

impl Call for super::SetInstanceDrained {
    fn log_subject(&self) -> Option<String> {
        Some(format!("drained={} {}", self.drained, self.instance))
    }
}

impl Call for super::RemoveInstance {
    fn log_subject(&self) -> Option<String> {
        Some(self.instance.clone())
    }
}

impl Call for super::Promote {
    fn log_subject(&self) -> Option<String> {
        Some(format!("force={}", self.force))
    }
}

impl Call for Terminate {
    fn audit_parameters(&self) -> String {
        let timeout = self.timeout_seconds.map(|it| format!(", timeoutSeconds: {it}"));
        format!("drainPendingFlows: {}{}", self.drain, timeout.unwrap_or_default())
    }
}
