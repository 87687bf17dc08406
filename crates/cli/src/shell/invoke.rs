//! Implements the shell's `run` command, which calls any RPC operation by name with parsed
//! arguments.
//!
//! A method of the table in [`quorate_rpc::methods`] needs no code here, because its arguments are
//! the fields of its request. [`invoke`] has cases only for streams, files, Corda's variants, and
//! methods whose client function is written by hand.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::vault::{Criteria, PageRequest, StateStatus, VaultQuery};
use quorate_rpc::api::{ClientId, FlowId, FlowKey, NodeInfo, StartFlow, State, VaultCursor};
use quorate_rpc::methods::{self, GrpcCall, Visitor};
use quorate_rpc::{Client, Method, TrackFrom};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::error::CommandError;
use super::names::{name_matches, parties};
use super::output::Sink;

/// The Corda RPC operation that finds a notary by name. The shell implements it, like several other
/// Corda operations, on top of more general RPC methods.
const NOTARY_BY_NAME: &str = "notaryPartyFromX500Name";
const PARTIES_BY_TEXT: &str = "partiesFromName";
const PARTY_BY_KEY: &str = "partyFromKey";
const NODE_BY_PARTY: &str = "nodeInfoFromParty";

/// The help text for the arguments of Corda's `vaultQueryBy` operations.
const QUERY_BY_SYNTAX: &str = "criteria?: {status, contractStateTypes, stateRefs, linearIds, \
    externalIds, notary}, paging?: {pageNumber, pageSize}, \
    sorting?: [{by: recorded, descending: true}], \
    contractStateType?: <type>; for any other vault query: query: {criteria, sort, page}";
const TRACK_BY_SYNTAX: &str = "criteria?: {contractStateTypes}, contractStateType?: <type>, \
    cursor?: <cursor>, fromNow?: true; use vaultQueryBy for other criteria, sorting and paging";

/// The name, argument syntax and description of each Corda operation that maps to a Quorate RPC
/// method with different arguments. An entry also applies to longer names that start with its name.
static CORDA_VARIANTS: [(&str, &str, &str); 8] = [
    (NOTARY_BY_NAME, "x500Name: \"O=…, L=…, C=…\"", "Find a notary by its legal name"),
    (
        PARTIES_BY_TEXT,
        "query: <text>, exactMatch: true|false",
        "Find the parties whose names match a string",
    ),
    (PARTY_BY_KEY, "key: <key>", "Find the party that owns a key"),
    (NODE_BY_PARTY, "party: \"O=…, L=…, C=…\"", "Find the network map entry of a party"),
    ("vaultQueryBy", QUERY_BY_SYNTAX, "Query vault states with Corda's arguments"),
    ("vaultTrackBy", TRACK_BY_SYNTAX, "Stream vault updates with Corda's arguments"),
    (
        "gracefulShutdown",
        "timeoutSeconds?: <number>",
        "Stop the node after its flows have finished",
    ),
    ("shutdown", "", "Stop the node"),
];

/// Returns the name, argument syntax and description of each RPC operation in the shell's help and
/// completion. Further Corda aliases are accepted but not listed.
pub(super) fn operations() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    Method::all().flat_map(|method| {
        let variants = CORDA_VARIANTS.iter().copied();
        let variants = variants.filter(move |(name, ..)| method.spec().aliases.contains(name));
        std::iter::once((method.name(), method.spec().usage, method.spec().help)).chain(variants)
    })
}

/// The named arguments of an RPC operation typed in the shell. Reading an argument removes it, so
/// that unknown arguments can be detected.
struct OperationArguments {
    fields: Map<String, Value>,
    /// The RPC operation's name as the user typed it.
    operation: String,
    /// The RPC operation's argument syntax, shown in usage errors.
    syntax: &'static str,
}

impl OperationArguments {
    fn new(operation: &str, method: Method, fields: Map<String, Value>) -> Self {
        let variant = CORDA_VARIANTS.iter().find(|(name, ..)| operation.starts_with(*name));
        let syntax = variant.map_or(method.spec().usage, |&(_, syntax, _)| syntax);
        Self { fields, operation: operation.to_owned(), syntax }
    }

    fn usage_error(&self, problem: String) -> CommandError {
        let syntax = match self.syntax {
            "" => "it takes no arguments",
            syntax => syntax,
        };
        CommandError::Usage(format!("{}: {problem} ({syntax})", self.operation))
    }

    /// Removes and deserialises an optional argument.
    fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, CommandError> {
        match self.fields.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => serde_json::from_value(value)
                .map(Some)
                .map_err(|error| self.usage_error(format!("{name}: {error}"))),
        }
    }

    fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, CommandError> {
        self.optional(name)?.ok_or_else(|| self.usage_error(format!("'{name}' is missing")))
    }

    /// Moves the fields of the object argument `name` to the top level. Corda nests some arguments
    /// that Quorate does not.
    fn flatten_group(&mut self, name: &str) -> Result<(), CommandError> {
        let group: Map<String, Value> = self.optional(name)?.unwrap_or_default();
        for (field, value) in group {
            if self.fields.contains_key(&field) {
                return Err(self.usage_error(format!("'{field}' is given twice")));
            }
            self.fields.insert(field, value);
        }
        Ok(())
    }

    /// Fails if the user gave an argument that the operation did not read, which suggests a typo.
    fn expect_no_more(&self) -> Result<(), CommandError> {
        match self.fields.keys().next() {
            None => Ok(()),
            Some(name) => Err(self.usage_error(format!("unknown argument '{name}'"))),
        }
    }

    fn single<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, CommandError> {
        let value = self.required(name)?;
        self.expect_no_more()?;
        Ok(value)
    }

    /// Lets the user write the argument `name` as `corda_name`, its name in Corda's shell.
    fn accept_alias(&mut self, name: &str, corda_name: &str) {
        if !self.fields.contains_key(name)
            && let Some(value) = self.fields.remove(corda_name)
        {
            self.fields.insert(name.to_owned(), value);
        }
    }

    fn wait(&mut self) -> Result<Duration, CommandError> {
        let millis = self.optional("waitMillis")?.unwrap_or(0);
        Ok(Duration::from_millis(millis))
    }
}

fn to_result(value: impl Serialize) -> Result<Option<Value>, CommandError> {
    to_json(value).map(Some)
}

fn to_json(value: impl Serialize) -> Result<Value, CommandError> {
    serde_json::to_value(value)
        .map_err(|error| CommandError::Failed(format!("cannot serialise the response: {error}")))
}

/// Calls an RPC operation and returns its result, if it has one. A streaming operation writes items
/// to `sink` until the sink returns `false`.
pub(super) async fn invoke(
    client: &Client,
    operation: &str,
    method: Method,
    fields: Map<String, Value>,
    sink: &mut dyn Sink,
) -> Result<Option<Value>, CommandError> {
    let mut arguments = OperationArguments::new(operation, method, fields);
    let args = &mut arguments;
    match method {
        Method::KillFlow | Method::ForceKillFlow | Method::PauseFlow | Method::RetryFlow => {
            args.accept_alias("flowId", "id")
        }
        Method::Transaction => args.accept_alias("id", "txnId"),
        Method::UploadAttachment => args.accept_alias("file", "jar"),
        Method::WellKnownPartyFromX500Name => args.accept_alias("name", "x500Name"),
        _ => {}
    }
    match method {
        Method::StartFlow => {
            let request = StartFlow {
                client_id: args.optional("clientId")?,
                flow: args.required("flow")?,
                arguments: args.optional("arguments")?.unwrap_or_else(|| json!({})),
                incarnation: None,
            };
            args.expect_no_more()?;
            to_result(client.start(request).await?.handle())
        }
        Method::FlowStatus => {
            let wait = args.wait()?;
            let key = FlowKey::Flow(args.single::<FlowId>("flowId")?);
            to_result(client.flow_status(key, wait).await?)
        }
        Method::ReattachFlowWithClientId => {
            let wait = args.wait()?;
            let key = FlowKey::Client(args.single::<ClientId>("clientId")?);
            to_result(client.flow_status(key, wait).await?)
        }
        Method::FinishedFlowsWithClientIds => {
            args.expect_no_more()?;
            to_result(client.finished_flows_with_client_ids().await?)
        }
        Method::FinishedFlowsWithClientIdsAsAdmin => {
            args.expect_no_more()?;
            to_result(client.finished_flows_with_client_ids_as_admin().await?)
        }
        Method::StateMachinesSnapshot => {
            args.expect_no_more()?;
            to_result(client.flows().await?)
        }
        Method::StateMachinesFeed => {
            args.expect_no_more()?;
            let mut watcher = client.watch_flows().await?;
            while sink.item(to_json(watcher.next().await?)?)? {}
            Ok(None)
        }
        Method::HospitalSnapshot => {
            args.expect_no_more()?;
            to_result(client.hospital().await?)
        }
        Method::DumpCheckpoints => {
            args.expect_no_more()?;
            to_result(client.dump_checkpoints().await?)
        }
        Method::VaultQuery => {
            let query = vault_query(args)?;
            to_result(client.vault_query(query).await?)
        }
        Method::VaultTrack => {
            let from = match (args.optional("cursor")?, args.optional("fromNow")?) {
                (Some(cursor), None | Some(false)) => TrackFrom::Cursor(cursor),
                (None, Some(true)) => TrackFrom::Now,
                (None, _) => TrackFrom::Cursor(VaultCursor::START),
                (Some(_), Some(true)) => {
                    return Err(
                        args.usage_error("cursor and fromNow are mutually exclusive".into())
                    );
                }
            };
            let types = state_types(args)?;
            args.expect_no_more()?;
            let mut tracker = client.vault_track(from).await?;
            loop {
                let mut update = tracker.next().await?;
                if let Some(types) = &types {
                    let is_selected = |state: &State| types.contains(&state.state_type);
                    update.produced.retain(is_selected);
                    update.consumed.retain(is_selected);
                    if update.produced.is_empty() && update.consumed.is_empty() {
                        continue;
                    }
                }
                if !sink.item(to_json(update)?)? {
                    return Ok(None);
                }
            }
        }
        Method::UploadAttachment => {
            let path: PathBuf = args.single("file")?;
            to_result(super::attachments::upload(client, &path).await?)
        }
        Method::OpenAttachment => {
            let path: PathBuf = args.required("file")?;
            let bytes = super::attachments::save(client, args.single("id")?, &path).await?;
            to_result(json!({ "file": path, "bytes": bytes }))
        }
        Method::NetworkMapSnapshot if operation == PARTIES_BY_TEXT => {
            let exact: bool = args.required("exactMatch")?;
            let query: String = args.single("query")?;
            let nodes = client.network_map_snapshot().await?;
            let found = nodes.iter().flat_map(parties);
            // Deduplicate, because several nodes may share one notary identity.
            let found: BTreeSet<&Party> =
                found.filter(|party| name_matches(&party.name, &query, exact)).collect();
            to_result(found)
        }
        Method::NetworkMapSnapshot if operation == PARTY_BY_KEY => {
            let key: PublicKey = args.single("key")?;
            let nodes = client.network_map_snapshot().await?;
            let mut found = nodes.iter().flat_map(parties);
            to_result(found.find(|party| party.owning_key == key))
        }
        Method::NetworkMapSnapshot if operation == NODE_BY_PARTY => {
            let name: X500Name = args.single("party")?;
            let nodes = client.network_map_snapshot().await?;
            let hosts_party = |node: &&NodeInfo| parties(node).any(|party| party.name == name);
            to_result(nodes.iter().find(hosts_party))
        }
        Method::NetworkMapFeed => {
            args.expect_no_more()?;
            let mut watcher = client.watch_network_map().await?;
            while sink.item(to_json(watcher.next().await?)?)? {}
            Ok(None)
        }
        Method::NotaryIdentities if operation == NOTARY_BY_NAME => {
            let name: X500Name = args.single("x500Name")?;
            let notaries = client.notary_identities().await?;
            to_result(notaries.into_iter().find(|notary| notary.name == name))
        }
        Method::Terminate => {
            let drain = match operation {
                "gracefulShutdown" => true,
                "shutdown" => false,
                _ => args.required("drainPendingFlows")?,
            };
            let timeout_seconds = args.optional("timeoutSeconds")?;
            args.expect_no_more()?;
            client.graceful_shutdown(drain, timeout_seconds).await?;
            to_result(if drain {
                "The instance will stop once its flows have finished or another instance can continue them"
            } else {
                "The node is stopping"
            })
        }
        _ => {
            let mut table_call = TableCall { client, method, arguments, response: None };
            methods::visit_all(&mut table_call);
            match table_call.response {
                Some(response) => response.await,
                None => Err(CommandError::Failed(format!("the shell cannot call {method}"))),
            }
        }
    }
}

/// A visitor of the RPC method table that prepares a call of `method` with the shell's arguments.
struct TableCall<'a> {
    client: &'a Client,
    method: Method,
    arguments: OperationArguments,
    response: Option<BoxFuture<'a, Result<Option<Value>, CommandError>>>,
}

impl Visitor for TableCall<'_> {
    fn visit_grpc<C: GrpcCall>(&mut self) {
        if C::METHOD != self.method {
            return;
        }
        let fields = Value::Object(std::mem::take(&mut self.arguments.fields));
        let request = serde_path_to_error::deserialize::<_, C>(fields)
            .map_err(|error| self.arguments.usage_error(error.to_string()));
        let client = self.client;
        self.response = Some(Box::pin(async move {
            let response = request?.send(client).await?;
            match TypeId::of::<C::Response>() == TypeId::of::<()>() {
                true => Ok(None),
                false => to_result(response),
            }
        }));
    }
}

/// Reads the state types that a vault query filters by. `None` means all types.
fn state_types(args: &mut OperationArguments) -> Result<Option<Vec<String>>, CommandError> {
    args.flatten_group("criteria")?;
    let single_type: Option<String> = args.optional("contractStateType")?;
    let type_list: Option<Vec<String>> = args.optional("contractStateTypes")?;
    Ok(match (single_type, type_list) {
        (Some(single_type), Some(mut type_list)) => {
            type_list.retain(|listed| *listed == single_type);
            Some(type_list)
        }
        (Some(single_type), None) => Some(vec![single_type]),
        (None, type_list) => type_list,
    })
}

/// Builds a vault query from either a complete `query` argument or the common individual arguments,
/// under their Quorate or Corda names.
fn vault_query(args: &mut OperationArguments) -> Result<VaultQuery, CommandError> {
    if let Some(query) = args.optional("query")? {
        args.expect_no_more()?;
        return Ok(query);
    }
    let types = state_types(args)?;
    let status = match args.optional::<String>("status")? {
        None => StateStatus::Unconsumed,
        Some(status) => match status.to_ascii_lowercase().as_str() {
            "unconsumed" => StateStatus::Unconsumed,
            "consumed" => StateStatus::Consumed,
            "all" => StateStatus::All,
            _ => return Err(args.usage_error(format!("unknown status '{status}'"))),
        },
    };
    let filters = [
        types.map(Criteria::StateTypes),
        args.optional("stateRefs")?.map(Criteria::Refs),
        args.optional("notary")?.map(Criteria::Notaries),
        args.optional("linearIds")?.map(Criteria::LinearIds),
        args.optional("externalIds")?.map(Criteria::ExternalIds),
    ];
    let criteria = filters.into_iter().flatten();
    let mut query = VaultQuery::new(criteria.fold(Criteria::Status(status), Criteria::and));
    query.sort = args.optional("sorting")?.unwrap_or_default();
    args.flatten_group("paging")?;
    let page = PageRequest::default();
    query.page = PageRequest {
        number: match args.optional("page")? {
            Some(number) => number,
            None => args.optional("pageNumber")?.unwrap_or(page.number),
        },
        size: args.optional("pageSize")?.unwrap_or(page.size),
        after: args.optional("after")?,
        ..page
    };
    args.expect_no_more()?;
    Ok(query)
}

#[cfg(test)]
mod tests {
    use super::super::arguments;
    use super::*;

    #[test]
    fn corda_query_arguments_match_native_query() {
        let query = |text: &str| {
            let fields = arguments::parse(text).unwrap();
            let mut arguments = OperationArguments::new("vaultQueryBy", Method::VaultQuery, fields);
            vault_query(&mut arguments).map_err(|failure| failure.to_string())
        };
        let notary = r#"["O=Notary, L=London, C=GB"]"#;
        let corda_query = format!(
            "criteria: {{status: CONSUMED, contractStateTypes: [a.A, b.B], notary: {notary}}}, \
             paging: {{pageNumber: 2, pageSize: 5}}, \
             sorting: [{{by: recorded, descending: true}}], contractStateType: b.B"
        );
        let native_query = format!(
            "query: {{criteria: {{and: [{{status: consumed}}, {{stateTypes: [b.B]}}, \
             {{notaries: {notary}}}]}}, \
             sort: [{{by: recorded, descending: true}}], page: {{number: 2, size: 5}}}}"
        );
        assert_eq!(query(&corda_query).unwrap(), query(&native_query).unwrap());

        for (text, expected) in [
            ("criteria: {timeCondition: x}", "unknown argument 'timeCondition'"),
            ("criteria: {and: []}", "query: {criteria, sort, page}"),
            ("criteria: {status: ALL}, status: ALL", "'status' is given twice"),
            ("sorting: {columns: []}", "sorting: invalid type"),
        ] {
            let error = query(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
