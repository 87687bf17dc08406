//! Implements the shell's commands, which have the same names as in Corda's shell.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::pin::pin;
use std::time::Duration;

use quorate_ledger::TxId;
use quorate_ledger::vault::{PageRequest, VaultQuery};
use quorate_rpc::api::{ClientId, FlowId, FlowKey, FlowStatus, StartFlow};
use quorate_rpc::{Client, ClientError, ErrorCode, Method, RunningFlow};
use serde_json::{Map, Value, json};

use super::arguments;
use super::error::CommandError;
use super::invoke::{invoke, operations};
use super::names;
use super::output::{OutputFormat, Sink, printable};

/// How long `flow kill --force` waits for the killed flow's result to be committed.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A [`Sink`] adapter that removes the certificates from streamed network map entries, for
/// readability.
struct WithoutCertificates<'a>(&'a mut dyn Sink);

impl Sink for WithoutCertificates<'_> {
    fn line(&mut self, text: &str) -> Result<(), CommandError> {
        self.0.line(text)
    }

    fn item(&mut self, mut value: Value) -> Result<bool, CommandError> {
        remove_certificates(&mut value);
        self.0.item(value)
    }
}

/// Recursively removes all `certificates` fields. With four certificates per node, the names and
/// addresses would be hard to find.
fn remove_certificates(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("certificates");
            fields.values_mut().for_each(remove_certificates);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_certificates),
        _ => {}
    }
}

/// What the shell does after a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    Continue,
    Exit,
}

/// The state of a shell session with one node.
pub(super) struct ShellSession {
    pub(super) client: Client,
    pub(super) format: OutputFormat,
    /// How long the shell waits for the result of a flow.
    flow_timeout: Duration,
    /// Whether the user is at a terminal. If so, the shell resolves abbreviated flow names and shows
    /// flow progress.
    pub(super) interactive: bool,
    /// The RPC methods that the shell called on its own, such as for hints, and that the node
    /// denied. They are not called again, because the node audits every denial.
    pub(super) denied_methods: Vec<Method>,
    /// The flow whose result the current command is waiting for.
    awaited_flow: Option<FlowId>,
}

/// The name, argument syntax and description of each command, for help and completion.
pub(super) const COMMANDS: [(&str, &str, &str); 29] = [
    (
        "flow start",
        "[--client-id ID] [--no-wait] <class> key: value, …",
        "Start a flow and wait for its result",
    ),
    ("flow list", "", "List the running flows"),
    ("flow watch", "", "Stream flow status changes until Ctrl-C"),
    ("flow status", "<flow id or client id>", "Show the status of a flow"),
    ("flow result", "<flow id or client id>", "Wait for the result of a flow"),
    (
        "flow kill",
        "[--force] <flow id>",
        "Kill a flow; with --force, even if its transaction may take effect",
    ),
    ("flow pause", "<flow id>", "Pause a flow until it is retried"),
    ("flow retry", "<flow id>", "Resume a paused or hospitalised flow"),
    ("flow pauseAll", "", "Pause every flow"),
    ("flow pauseAllHospitalized", "", "Pause every flow in the hospital"),
    ("flow retryAllPaused", "", "Resume every paused flow"),
    ("flow retryAllPausedHospitalized", "", "Resume every flow that was paused in the hospital"),
    ("flow hospital", "", "List the hospitalised flows and their errors"),
    (
        "flow recoverFinalityByTxnId",
        "<transaction id>",
        "Cancel an in-flight transaction, or record it if it is notarised",
    ),
    (
        "flow recoverAllFinality",
        "",
        "Do that for all transactions that have been in flight for ten minutes",
    ),
    ("flow checkNotary", "<legal name>", "Check a notary by having it sign a dummy transaction"),
    ("checkpoints dump", "", "Print all checkpoints in readable form"),
    ("attachments upload", "<file>", "Store a file as an attachment"),
    ("attachments trustInfo", "", "Explain why attachments need no trust settings"),
    ("attachments exists", "<hash>", "Check whether an attachment exists"),
    ("attachments save", "<hash> <file>", "Save an attachment to a file"),
    ("hashLookup", "<transaction id>", "Check whether the node has recorded a transaction"),
    ("run", "<operation> key: value, …", "Call an RPC operation; 'run' alone lists them"),
    ("jdbc", "", "Explain how to query the node's database with SQL"),
    ("output-format get", "", "Show the output format"),
    ("output-format set", "json|yaml|text", "Set the output format"),
    ("start", "<class> key: value, …", "Alias for 'flow start'"),
    ("help", "", "Show this list"),
    ("bye", "", "End the session"),
];

/// The shell's explanation in response to `attachments trustInfo`. Corda needs that command because
/// it loads contracts from attachments, which Quorate does not.
const TRUST_INFO: &str = "\
Attachments are never executed, so none needs to be trusted: contracts are compiled into the
node's binary. 'run nodeDiagnosticInfo' lists the installed applications.";

/// The shell's explanation in response to the `jdbc` command. Corda's shell opens the database
/// remotely, whereas Quorate requires read access to the node's files.
const JDBC: &str = "\
The shell has no SQL access to the database. On the node's machine, run as the node's user:
    quorate database query \"select status, count(*) from flows group by status\" -b DIR
The query is read-only and prints JSON. 'quorate database status -b DIR' shows the database in use.
To find states and transactions from the shell, use 'run vaultQuery' and 'run transaction'.";

/// Returns advice on what to use instead of a Corda RPC operation that Quorate does not have.
pub(super) fn alternative_to(operation: &str) -> Option<&'static str> {
    Some(match operation {
        "clearNetworkMapCache" | "refreshNetworkMapCache" => {
            "the node rereads the files in additional-node-infos every second"
        }
        "wellKnownPartyFromAnonymous" => {
            "there are no anonymous parties; 'run partyFromKey' returns the owner of a key"
        }
        "isWaitingForShutdown" => {
            "'run nodeDiagnosticInfo' shows whether the node will stop after draining, and \
             how many flows are left"
        }
        "getProtocolVersion" => "'run nodeInfo' shows the platform version",
        "internalVerifiedTransactionsSnapshot" | "internalVerifiedTransactionsFeed" => {
            "'run vaultTrack' streams the transactions that change the vault, and 'run \
             transaction' shows one"
        }
        "stateMachineRecordedTransactionMappingSnapshot"
        | "stateMachineRecordedTransactionMappingFeed" => {
            "a flow returns its transactions in its result, which 'flow result' shows"
        }
        "addVaultTransactionNote" | "getVaultTransactionNotes" => {
            "an application can store its own notes, keyed by transaction id"
        }
        _ => return None,
    })
}

/// Splits `text` into its first word and the rest.
fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    match text.split_once(char::is_whitespace) {
        Some((word, rest)) => (word, rest.trim_start()),
        None => (text, ""),
    }
}

fn parse_fields(text: &str) -> Result<Map<String, Value>, CommandError> {
    arguments::parse(text).map_err(CommandError::usage)
}

fn string_fields(pairs: &[(&str, &str)]) -> Map<String, Value> {
    let field = |&(name, value): &(&str, &str)| (name.to_owned(), Value::from(value));
    pairs.iter().map(field).collect()
}

fn single_argument<'a>(text: &'a str, description: &str) -> Result<&'a str, CommandError> {
    match split_word(text) {
        ("", _) => Err(CommandError::Usage(format!("{description} is missing"))),
        // The value is quoted if it was copied from JSON output.
        (word, "") => Ok(word.trim_matches('"')),
        (_, extra) => Err(CommandError::Usage(format!(
            "unexpected argument '{extra}': the command takes only {description}"
        ))),
    }
}

fn expect_no_arguments(text: &str) -> Result<(), CommandError> {
    match text.trim() {
        "" => Ok(()),
        extra => Err(CommandError::Usage(format!(
            "unexpected argument '{extra}': the command takes no arguments"
        ))),
    }
}

impl ShellSession {
    /// Creates a non-interactive session.
    pub(super) fn new(client: Client, format: OutputFormat, flow_timeout: Duration) -> Self {
        Self {
            client,
            format,
            flow_timeout,
            interactive: false,
            denied_methods: Vec::new(),
            awaited_flow: None,
        }
    }

    /// Executes one command line. Cancelling the future stops waiting for the result, but does not
    /// cancel the operation on the node.
    pub(super) async fn execute(
        &mut self,
        line: &str,
        sink: &mut dyn Sink,
    ) -> Result<NextStep, CommandError> {
        let line = line.trim();
        let (command, rest) = split_word(line);
        match command {
            "" => {}
            comment if comment.starts_with('#') => {}
            "bye" | "exit" | "quit" => return Ok(NextStep::Exit),
            "help" | "?" => sink.line(&help())?,
            "start" => self.start(rest, sink).await?,
            "flow" => self.flow_command(rest, sink).await?,
            "run" => self.run_operation(rest, sink).await?,
            "checkpoints" => match split_word(rest) {
                ("dump", rest) => {
                    expect_no_arguments(rest)?;
                    self.call(Method::DumpCheckpoints, Map::new(), sink).await?;
                }
                (other, _) => return Err(unknown_subcommand("checkpoints", other)),
            },
            "attachments" => self.attachments(rest, sink).await?,
            "hashLookup" => self.hash_lookup(rest, sink).await?,
            "jdbc" => sink.line(JDBC)?,
            "output-format" => match split_word(rest) {
                ("get", rest) => {
                    expect_no_arguments(rest)?;
                    sink.line(self.format.name())?;
                }
                ("set", rest) => {
                    let name = single_argument(rest, "a format")?;
                    self.format = clap::ValueEnum::from_str(name, true).map_err(|_| {
                        CommandError::Usage(format!(
                            "unknown format '{name}': expected json, yaml or text"
                        ))
                    })?;
                }
                (other, _) => return Err(unknown_subcommand("output-format", other)),
            },
            other => {
                let hint = suggestion(other, COMMANDS.iter().map(|(name, ..)| split_word(name).0));
                return Err(CommandError::Usage(format!(
                    "unknown command '{other}'{hint} ('help' lists the commands)"
                )));
            }
        }
        Ok(NextStep::Continue)
    }

    fn print_value(&self, value: &Value, sink: &mut dyn Sink) -> Result<(), CommandError> {
        sink.line(&self.format.render(value))
    }

    async fn call(
        &self,
        method: Method,
        fields: Map<String, Value>,
        sink: &mut dyn Sink,
    ) -> Result<(), CommandError> {
        let response = invoke(&self.client, method.name(), method, fields, sink).await?;
        match response {
            Some(response) => self.print_value(&response, sink),
            None => Ok(()),
        }
    }

    async fn run_operation(&mut self, rest: &str, sink: &mut dyn Sink) -> Result<(), CommandError> {
        let (name, rest) = split_word(rest);
        if name.is_empty() {
            let lines = operations()
                .map(|(name, syntax, summary)| format!("{name:<34} {summary}\n{:35}{syntax}", ""));
            let lines: Vec<_> = lines.map(|line| line.trim_end().to_owned()).collect();
            return sink.line(&lines.join("\n"));
        }
        let method: Method = name.parse().map_err(|_| {
            if let Some(alternative) = alternative_to(name) {
                return CommandError::Usage(format!(
                    "'{name}' is not needed in Quorate: {alternative}"
                ));
            }
            let hint = suggestion(name, operations().map(|(name, ..)| name));
            CommandError::Usage(format!(
                "unknown operation '{name}'{hint} ('run' lists the operations)"
            ))
        })?;
        let mut fields = parse_fields(rest)?;
        if method == Method::StartFlow {
            // Each flow declares which of its arguments are parties.
            if let Some(Value::String(class)) = fields.get("flow").cloned() {
                let mut empty = Map::new();
                let arguments = fields.get_mut("arguments").and_then(Value::as_object_mut);
                let flow = self.resolve_flow(&class, arguments.unwrap_or(&mut empty));
                let flow = flow.await;
                let has_client_id = fields.contains_key("clientId");
                let flow = flow.map_err(|error| warn_of_earlier_start(error, has_client_id))?;
                fields.insert("flow".to_owned(), flow.into());
            }
        } else {
            self.resolve_parties(&mut fields, names::party_fields(method), true).await?;
        }
        if method == Method::NetworkMapFeed && self.is_interactive() {
            let sink = &mut WithoutCertificates(sink);
            return invoke(&self.client, name, method, fields, sink).await.map(drop);
        }
        let Some(mut response) = invoke(&self.client, name, method, fields, sink).await? else {
            return Ok(());
        };
        if matches!(method, Method::NodeInfo | Method::NetworkMapSnapshot)
            && self.format != OutputFormat::Json
        {
            remove_certificates(&mut response);
        }
        self.print_value(&response, sink)?;
        if method == Method::VaultQuery
            && self.format != OutputFormat::Json
            && response["total"] == 0
        {
            self.print_state_type_hint(sink).await?;
        }
        Ok(())
    }

    /// Prints example state types after a vault query found nothing. Otherwise, a misspelt type
    /// name would be indistinguishable from an empty vault.
    async fn print_state_type_hint(&self, sink: &mut dyn Sink) -> Result<(), CommandError> {
        // One page provides enough examples. The hint is optional, so errors are ignored.
        let mut query = VaultQuery::default();
        // Unlike the default request, this one does not count the whole vault.
        query.page = PageRequest::first(query.page.size);
        let Ok(page) = self.client.vault_query(query).await else {
            return Ok(());
        };
        let types = page.states.into_iter().map(|row| row.state.state_type);
        let types = Vec::from_iter(BTreeSet::from_iter(types));
        if types.is_empty() {
            return Ok(());
        }
        // The leading `#` makes this a comment for YAML parsers.
        sink.line(&format!(
            "# No states found. The vault has unconsumed states of types such as {}",
            types.join(", ")
        ))
    }

    async fn flow_command(&mut self, rest: &str, sink: &mut dyn Sink) -> Result<(), CommandError> {
        let (command, rest) = split_word(rest);
        let simple_method = match command {
            "list" => Some(Method::StateMachinesSnapshot),
            "watch" => Some(Method::StateMachinesFeed),
            "hospital" => Some(Method::HospitalSnapshot),
            "pauseAll" => Some(Method::PauseAllFlows),
            "pauseAllHospitalized" => Some(Method::PauseAllHospitalizedFlows),
            "retryAllPaused" => Some(Method::RetryAllPausedFlows),
            "retryAllPausedHospitalized" => Some(Method::RetryAllPausedHospitalizedFlows),
            _ => None,
        };
        if let Some(method) = simple_method {
            expect_no_arguments(rest)?;
            return self.call(method, Map::new(), sink).await;
        }
        match command {
            "start" => self.start(rest, sink).await,
            "recoverFinalityByTxnId" => {
                let id = single_argument(rest, "a transaction id")?;
                let arguments = json!({ "transaction": id });
                self.run_flow("quorate.RecoverFinality", arguments, sink).await
            }
            "recoverAllFinality" => {
                expect_no_arguments(rest)?;
                self.run_flow("quorate.RecoverFinality", json!({}), sink).await
            }
            "checkNotary" => {
                let name = rest.trim().trim_matches('"');
                if name.is_empty() {
                    let why =
                        "the legal name of a notary is missing ('run notaryIdentities' lists them)";
                    return Err(CommandError::Usage(why.to_owned()));
                }
                let mut arguments = string_fields(&[("notary", name)]);
                self.resolve_parties(&mut arguments, &["notary"], false).await?;
                self.run_flow("quorate.CheckNotary", arguments.into(), sink).await
            }
            "status" => {
                let (_, status) = self.find_flow(rest).await?;
                self.print_value(&json!(status), sink)
            }
            "result" => {
                let (key, _) = self.find_flow(rest).await?;
                let result = self.client.flow_result(key, self.flow_timeout).await?;
                self.print_value(&result, sink)
            }
            "kill" if rest.split_whitespace().any(|word| word == "--force") => {
                let id = rest.replacen("--force", "", 1);
                let kill = |id| self.client.force_kill_flow(id);
                self.control_flow("killed", id.trim(), kill, sink).await?;
                // The flow's error names the transactions in doubt. The kill has succeeded even if
                // the user may not read it.
                let key = FlowKey::Flow(parse_flow_id(&id)?);
                let status = self.client.flow_status(key, KILL_TIMEOUT).await;
                match status.ok().and_then(|status| status.error) {
                    Some(error) => sink.line(&error),
                    None => Ok(()),
                }
            }
            "kill" => self.control_flow("killed", rest, |id| self.client.kill_flow(id), sink).await,
            "pause" => {
                self.control_flow("paused", rest, |id| self.client.pause_flow(id), sink).await
            }
            "retry" => {
                self.control_flow("retried", rest, |id| self.client.retry_flow(id), sink).await
            }
            other => Err(unknown_subcommand("flow", other)),
        }
    }

    /// Looks up a flow by its id or its client id. A UUID can be either.
    async fn find_flow(&self, text: &str) -> Result<(FlowKey, FlowStatus), CommandError> {
        let word = single_argument(text, "a flow id or client id")?;
        let look_up = async |key: FlowKey| {
            let status = self.client.flow_status(key.clone(), Duration::ZERO).await?;
            Ok::<_, ClientError>((key, status))
        };
        let is_missing = |error: &ClientError| {
            matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::PermissionDenied))
        };
        let client_key = FlowKey::Client(ClientId::new(word).map_err(CommandError::usage)?);
        let Ok(flow_id) = word.parse::<FlowId>() else {
            return Ok(look_up(client_key).await?);
        };
        match look_up(FlowKey::Flow(flow_id)).await {
            Err(first) if is_missing(&first) => match look_up(client_key).await {
                Err(second) if is_missing(&second) => Err(first.into()),
                found => Ok(found?),
            },
            found => Ok(found?),
        }
    }

    /// Kills, pauses or retries one flow. Fails if the node did not apply the action, so that
    /// scripts can detect it.
    async fn control_flow<F: Future<Output = Result<bool, ClientError>>>(
        &self,
        past_tense: &str,
        rest: &str,
        action: impl FnOnce(FlowId) -> F,
        sink: &mut dyn Sink,
    ) -> Result<(), CommandError> {
        let id = parse_flow_id(rest)?;
        if action(id.clone()).await? {
            sink.line(&format!("Flow {id} was {past_tense}"))
        } else {
            Err(CommandError::Failed(format!(
                "flow {id} was not {past_tense}: check its state with 'flow status {id}'"
            )))
        }
    }

    async fn start(&mut self, rest: &str, sink: &mut dyn Sink) -> Result<(), CommandError> {
        let mut client_id = None;
        let mut wait = true;
        let mut rest = rest;
        let class = loop {
            let (word, extra) = split_word(rest);
            rest = extra;
            match word {
                "" => {
                    let why = "the flow class is missing ('run registeredFlows' lists the classes)";
                    return Err(CommandError::usage(why));
                }
                "--no-wait" => wait = false,
                "--client-id" => {
                    let (id, extra) = split_word(rest);
                    rest = extra;
                    client_id = Some(ClientId::new(id).map_err(CommandError::usage)?);
                }
                option if option.starts_with("--") => {
                    return Err(CommandError::Usage(format!(
                        "unknown option '{option}'; the options are --client-id ID and \
                         --no-wait"
                    )));
                }
                class => break class,
            }
        };
        let mut arguments = parse_fields(rest)?;
        let flow = self.resolve_flow(class, &mut arguments).await;
        let flow = flow.map_err(|error| warn_of_earlier_start(error, client_id.is_some()))?;
        let request =
            StartFlow { client_id, flow, arguments: Value::Object(arguments), incarnation: None };
        if !wait {
            let flow = self.client.start(request).await?;
            return self.print_value(&json!(flow.handle()), sink);
        }
        self.start_and_wait(request, sink).await
    }

    async fn run_flow(
        &mut self,
        flow: &str,
        arguments: Value,
        sink: &mut dyn Sink,
    ) -> Result<(), CommandError> {
        let request =
            StartFlow { client_id: None, flow: flow.to_owned(), arguments, incarnation: None };
        self.start_and_wait(request, sink).await
    }

    /// Returns whether conveniences such as short flow names and flow progress are on. JSON output
    /// disables them, because it implies that a program reads the output.
    fn is_interactive(&self) -> bool {
        self.interactive && self.format != OutputFormat::Json
    }

    /// Returns the full name of a flow class and expands abbreviated party names in `arguments`.
    ///
    /// Only an interactive session may abbreviate the class, because a substring that is unique today
    /// may match a different flow when a script runs again.
    async fn resolve_flow(
        &self,
        class: &str,
        arguments: &mut Map<String, Value>,
    ) -> Result<String, CommandError> {
        let flows = match self.client.startable_flows().await {
            // The user may start no flow. Let the node report that for this one.
            Err(error) if error.code() == Some(ErrorCode::PermissionDenied) => Vec::new(),
            flows => flows?,
        };
        let flow = match self.is_interactive() {
            true => names::resolve_flow(&flows, class)?,
            false => flows.iter().find(|flow| flow.name == class),
        };
        let Some(flow) = flow else {
            // Let the node report the unknown flow and list the available ones.
            return Ok(class.to_owned());
        };
        let parties: Vec<_> = flow.parties.iter().map(String::as_str).collect();
        self.resolve_parties(arguments, &parties, false).await?;
        Ok(flow.name.clone())
    }

    /// Replaces organisation names with legal names in the fields listed in `parties`, and prints
    /// each replacement to standard error. With `nested`, also searches nested objects.
    async fn resolve_parties(
        &self,
        fields: &mut Map<String, Value>,
        parties: &[&str],
        nested: bool,
    ) -> Result<(), CommandError> {
        for name in names::abbreviated_parties(fields, parties, nested) {
            let resolved = self.client.resolve_party_name(name.clone()).await;
            let legal_name = resolved.map_err(|error| match error {
                ClientError::Rejected { error, .. }
                    if matches!(error.code, ErrorCode::NotFound | ErrorCode::Conflict) =>
                {
                    CommandError::Usage(error.message)
                }
                other => other.into(),
            })?;
            let _ = writeln!(std::io::stderr(), "'{name}' is {legal_name}");
            *name = legal_name.to_string();
        }
        Ok(())
    }

    async fn start_and_wait(
        &mut self,
        request: StartFlow,
        sink: &mut dyn Sink,
    ) -> Result<(), CommandError> {
        let flow = self.client.start(request).await?;
        self.awaited_flow = Some(flow.id().clone());
        let result = self.wait_for_result(&flow, sink).await;
        self.awaited_flow = None;
        let id = flow.id();
        let seconds = self.flow_timeout.as_secs();
        let result = result.map_err(|error| match error {
            ClientError::TimedOut { .. } => CommandError::Incomplete(format!(
                "flow {id} did not finish within {seconds} s; it is still running, and 'flow \
                 result {id}' continues waiting"
            )),
            failed @ ClientError::FlowFailed { .. } => failed.into(),
            other => CommandError::Incomplete(format!(
                "flow {id} has started, but its outcome is unknown: {}",
                CommandError::from(other)
            )),
        })?;
        self.print_value(&json!({ "flowId": id, "result": result }), sink)
    }

    /// Waits for the result of a flow. In an interactive session, prints its progress steps in the
    /// meantime.
    async fn wait_for_result(
        &mut self,
        flow: &RunningFlow,
        sink: &mut dyn Sink,
    ) -> Result<Value, ClientError> {
        let mut result = pin!(flow.result(self.flow_timeout));
        if self.is_interactive() && !self.denied_methods.contains(&Method::StateMachinesFeed) {
            tokio::select! {
                result = &mut result => return result,
                // If the user may not watch flows, keep waiting without progress output.
                _ = self.print_progress(flow.id(), sink) => {}
            }
        }
        result.await
    }

    /// Prints each new progress step of a flow until the status stream fails.
    async fn print_progress(
        &mut self,
        flow: &FlowId,
        sink: &mut dyn Sink,
    ) -> Result<(), CommandError> {
        let watcher = self.client.watch_flows().await;
        if let Err(error) = &watcher
            && error.code() == Some(ErrorCode::PermissionDenied)
        {
            self.denied_methods.push(Method::StateMachinesFeed);
        }
        let mut watcher = watcher?;
        let mut last_step = None;
        loop {
            let status = watcher.next().await?;
            if status.flow_id == *flow && status.progress != last_step {
                if let Some(step) = &status.progress {
                    sink.line(&printable(step))?;
                }
                last_step = status.progress;
            }
        }
    }

    /// Returns a notice about the flow that an interrupted shell command was waiting for, if there
    /// is one.
    pub(super) fn interrupted_flow_notice(&mut self) -> Option<String> {
        let flow = self.awaited_flow.take()?;
        Some(format!(
            "Flow {flow} is still running: 'flow result {flow}' waits for it, 'flow kill \
             {flow}' kills it"
        ))
    }

    async fn attachments(&self, rest: &str, sink: &mut dyn Sink) -> Result<(), CommandError> {
        let (command, rest) = split_word(rest);
        match command {
            "upload" if !rest.is_empty() => {
                let fields = string_fields(&[("file", rest.trim())]);
                self.call(Method::UploadAttachment, fields, sink).await
            }
            "trustInfo" => {
                expect_no_arguments(rest)?;
                sink.line(TRUST_INFO)
            }
            "exists" => {
                let fields = string_fields(&[("id", single_argument(rest, "a hash")?)]);
                self.call(Method::AttachmentExists, fields, sink).await
            }
            "save" => {
                let (id, file) = split_word(rest);
                if file.is_empty() {
                    return Err(CommandError::Usage("a hash and a file are required".into()));
                }
                let fields = string_fields(&[("id", id), ("file", file.trim())]);
                self.call(Method::OpenAttachment, fields, sink).await
            }
            "upload" => Err(CommandError::Usage("a file is missing".into())),
            other => Err(unknown_subcommand("attachments", other)),
        }
    }

    async fn hash_lookup(&self, rest: &str, sink: &mut dyn Sink) -> Result<(), CommandError> {
        let id = single_argument(rest, "a transaction id")?;
        let id: TxId = id.parse().map_err(|error| {
            CommandError::Usage(format!("'{id}' is not a transaction id: {error}"))
        })?;
        let found = self.client.transaction(id).await?;
        let summary =
            json!({ "id": found.id, "final": found.is_final, "recordedAt": found.recorded_at });
        self.print_value(&summary, sink)
    }
}

fn parse_flow_id(text: &str) -> Result<FlowId, CommandError> {
    single_argument(text, "a flow id")?.parse().map_err(CommandError::usage)
}

fn unknown_subcommand(group: &str, command: &str) -> CommandError {
    let subcommands: Vec<_> = COMMANDS
        .iter()
        .filter_map(|(name, ..)| name.strip_prefix(group)?.strip_prefix(' '))
        .collect();
    let problem = match command {
        "" => format!("'{group}' requires a subcommand"),
        command => format!("unknown command '{group} {command}'"),
    };
    CommandError::Usage(format!("{problem}; expected one of: {}", subcommands.join(", ")))
}

fn help() -> String {
    let lines = COMMANDS.iter().map(|(name, syntax, summary)| {
        let usage = format!("{name} {syntax}");
        if usage.chars().count() > 40 {
            format!("{usage}\n{:41}{summary}", "")
        } else {
            format!("{usage:<40} {summary}")
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// A name that resolved for the first attempt may not resolve for a retry. Without this warning, the
/// user could conclude that nothing was paid, and pay again under a new client id.
fn warn_of_earlier_start(error: CommandError, has_client_id: bool) -> CommandError {
    match error {
        CommandError::Usage(problem) if has_client_id => CommandError::Usage(format!(
            "{problem}\nAn earlier attempt may have started the flow. Check with 'flow status' \
             and the client id, or repeat the command with that id and the full name."
        )),
        other => other,
    }
}

/// Returns a hint that names the known word most similar to `typed`, or an empty string if no word
/// is similar enough.
fn suggestion<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> String {
    // Only the start of a long input is compared, to bound the work.
    let typed: String = typed.to_ascii_lowercase().chars().take(64).collect();
    let distance = |word: &&str| strsim::levenshtein(&typed, &word.to_ascii_lowercase());
    match known.min_by_key(distance) {
        Some(word) if distance(&word) <= 2 + typed.len() / 6 => format!("; did you mean '{word}'?"),
        _ => String::new(),
    }
}
