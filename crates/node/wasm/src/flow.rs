//! Runs one flow in its own WebAssembly instance, and performs the calls that it makes.
//!
//! Each [`Call`] maps to the public flow API, so journalling and replay work as for a native flow.
//! A replay runs a new instance with the same inputs. Every limit here therefore depends only on
//! those inputs, and lowering one would hospitalise running flows. The [`Guard`] decides which data
//! a call may use. Start with [`run`].

use std::collections::BTreeSet;
use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::abi::{
    Call, Input, Json, MAX_LOG_MESSAGES, MAX_PROGRESS_STEPS, Micros, Resume, SessionHandle, Start,
    Step,
};
use quorate_flow::standard::{self, ChangeNotary, ShareKey, UpgradeContract};
use quorate_flow::{
    Context, Finality, Flow, FlowError, FlowInput, Selection, Session, SignaturePolicy, Supervisor,
};
use quorate_identity::X500Name;
use quorate_ledger::canonical::encode;
use quorate_ledger::limits::{MAX_INPUTS, MAX_REFERENCES, MAX_SIGNATURES, MAX_TRANSACTION_BYTES};
use quorate_ledger::{ContractRef, SignedTransaction};
use serde_json::Value;

use crate::guard::{Access, Guard, forbid, parse_arguments};
use crate::package::Package;
use crate::sandbox::{Instance, SandboxError, check_size, sanitise};

/// The fuel after which a flow lets other flows run. It lasts a few milliseconds.
const TIME_SLICE: u64 = 4_000_000;
/// The fuel for the computation between two calls, which lasts about a second.
const MAX_STEP_FUEL: u64 = 1_000_000_000;
/// The fuel for a whole flow. It bounds the cost of a replay.
const MAX_FLOW_FUEL: u64 = 20_000_000_000;
/// The fuel that stands for the node's own work on a call, and on each byte of a message.
const FUEL_PER_CALL: u64 = 20_000;
const FUEL_PER_BYTE: u64 = 10;

/// Maximum size of the memory of a flow module's instance, in bytes.
pub(crate) const MAX_MEMORY_BYTES: usize = 64 << 20;
/// Maximum total size of a flow's calls and their responses, in bytes.
const MAX_EXCHANGED_BYTES: usize = 64 << 20;
/// Maximum size of a flow's result or error, in bytes.
const MAX_RESULT_BYTES: usize = 1 << 20;
/// Maximum size of the arguments of a side effect, in bytes. It fits an escaped HTTP body.
const MAX_EFFECT_BYTES: usize = 3 << 20;
/// Maximum number of calls, and of journal entries. It is half of the journal's own limit, which
/// would hospitalise the flow, so that a standard flow that has started can finish.
const MAX_OPERATIONS: u32 = 50_000;
/// Maximum number of sessions. Every checkpoint lists them all.
const MAX_SESSIONS: usize = 1_000;
/// Maximum depth of nested `check` callbacks, each of which uses the node's stack.
const MAX_NESTED_CHECKS: usize = 4;
/// Maximum number of keys in one signing request. Each input of a payment can have a fresh key.
const MAX_SIGNING_KEYS: usize = 256;
/// The most transactions whose outputs one transaction can use.
const MAX_PARENTS: usize = MAX_INPUTS + MAX_REFERENCES;

/// The reason why the node ends a flow without returning to its code.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error("it exceeded the limit of {0} {1}; look for an endless loop, or split the flow")]
    Limit(u64, &'static str),
}

/// Runs `flow` of `package`, or its responder, in a new `instance` and returns its JSON result.
pub(crate) async fn run(
    package: &Package,
    instance: Instance,
    ctx: &Context,
    flow: &str,
    input: FlowInput,
) -> Result<String, FlowError> {
    let (arguments, sessions) = match input {
        FlowInput::Arguments(arguments) => (arguments, Vec::new()),
        FlowInput::Session(session) => (String::new(), vec![session]),
    };
    let start = Start {
        flow: flow.to_owned(),
        id: ctx.flow_id(),
        me: ctx.me(),
        api_version: ctx.api_version(),
        arguments,
        initiator: sessions.first().map(|it| it.counterparty().clone()),
        scope: ctx.account_scope(),
    };
    let host_failed = &AtomicBool::new(false);
    let usage = Usage::default();
    let guard = Guard::new(package.name(), ctx);
    let mut guest =
        GuestFlow { package, ctx, guard, instance, sessions, usage, fault: None, host_failed };
    let mut serving = guest.serve(Input::Start(start));
    let served = poll_fn(|context| match serving.as_mut().poll(context) {
        Poll::Pending if host_failed.load(Ordering::Relaxed) => {
            Poll::Ready(Err(FlowError::NeedsOperator(SandboxError::HostOutOfMemory.to_string())))
        }
        polled => polled.map(Ok),
    });
    let fault = match served.await? {
        Ok(Call::Finish(Ok(result))) => match serde_json::from_str::<Value>(&result) {
            Ok(_) => return Ok(result),
            Err(error) => invalid_output(format!("the result is not JSON: {error}")).into(),
        },
        // The node logs and stores this reason as plain text.
        Ok(Call::Finish(Err(Json(FlowError::NeedsOperator(reason))))) => {
            return Err(FlowError::NeedsOperator(sanitise(reason)));
        }
        Ok(Call::Finish(Err(Json(error)))) => return Err(error),
        Ok(_) => invalid_output("no check is in progress").into(),
        Err(fault) => fault,
    };
    Supervisor(ctx).abort();
    let app = package.name();
    let version = package.version();
    Err(FlowError::internal(format!(
        "flow {flow} of application {app} version {version} was stopped: {fault}"
    )))
}

struct GuestFlow<'a> {
    package: &'a Package,
    ctx: &'a Context,
    guard: Guard<'a>,
    instance: Instance,
    /// The sessions to which a [`SessionHandle`] can refer.
    sessions: Vec<Session>,
    usage: Usage,
    /// A fault in a callback, held while the standard flow that ran the callback returns.
    fault: Option<Fault>,
    /// Set when the node is out of memory. The flow then suspends, and [`run`] hospitalises it. An
    /// error would instead make a standard flow that is running a callback reject its transaction.
    host_failed: &'a AtomicBool,
}

#[derive(Default)]
struct Usage {
    fuel: u64,
    bytes: usize,
    calls: u32,
    nested_checks: usize,
}

// Running the guest.
impl GuestFlow<'_> {
    /// Performs the guest's calls until it makes [`Call::Finish`] or [`Call::Checked`], and returns
    /// that call. The future is boxed because callbacks recurse.
    fn serve(
        &mut self,
        mut input: Input,
    ) -> Pin<Box<dyn Future<Output = Result<Call, Fault>> + Send + '_>> {
        Box::pin(async move {
            loop {
                let output = self.execute(encode(&input)).await?;
                let Step { progress, logs, call } = decode(&output)?;
                for (level, message) in logs.into_iter().take(MAX_LOG_MESSAGES) {
                    self.ctx.log(level, message);
                }
                for text in progress.iter().take(MAX_PROGRESS_STEPS) {
                    self.ctx.progress(text);
                }
                if matches!(call, Call::Finish(_) | Call::Checked(_)) {
                    check_size("result", encode(&call).len(), MAX_RESULT_BYTES)?;
                    return Ok(call);
                }
                let result = self.perform(call).await;
                if let Some(fault) = self.fault.take() {
                    return Err(fault);
                }
                input = Input::Resume(match result {
                    Ok(value) => Resume::Value(value),
                    Err(error) => Resume::Failed(Json(error)),
                });
            }
        })
    }

    /// Runs the guest in time slices until it produces its next output.
    async fn execute(&mut self, input: Vec<u8>) -> Result<Vec<u8>, Fault> {
        self.usage.calls += 1;
        self.charge(FUEL_PER_CALL, input.len()).await?;
        self.instance.start(input, MAX_STEP_FUEL)?;
        loop {
            let before = self.instance.fuel_used();
            let output = match self.instance.resume(TIME_SLICE) {
                Err(SandboxError::HostOutOfMemory) => {
                    self.host_failed.store(true, Ordering::Relaxed);
                    pending().await
                }
                resumed => resumed?,
            };
            // A slice can end with a little fuel left.
            let fuel = match output {
                Some(_) => self.instance.fuel_used() - before,
                None => TIME_SLICE.max(self.instance.fuel_used() - before),
            };
            self.charge(fuel, output.as_ref().map_or(0, Vec::len)).await?;
            if let Some(output) = output {
                return Ok(output);
            }
        }
    }

    /// Counts `fuel` and a message of `bytes`, checks all limits, and lets other flows run.
    async fn charge(&mut self, fuel: u64, bytes: usize) -> Result<(), Fault> {
        let supervisor = Supervisor(self.ctx);
        let usage = &mut self.usage;
        let fuel = fuel + FUEL_PER_BYTE * bytes as u64;
        usage.fuel += fuel;
        usage.bytes += bytes;
        let check = |used: u64, limit: u64, unit| match used > limit {
            true => Err(Fault::Limit(limit, unit)),
            false => Ok(()),
        };
        let operations = usage.calls.max(supervisor.operations());
        check(usage.fuel, MAX_FLOW_FUEL, "units of fuel")?;
        check(operations.into(), MAX_OPERATIONS.into(), "operations")?;
        check(usage.bytes as u64, MAX_EXCHANGED_BYTES as u64, "bytes of data")?;
        check(self.sessions.len() as u64, MAX_SESSIONS as u64, "sessions")?;
        check(usage.nested_checks as u64, MAX_NESTED_CHECKS as u64, "nested checks")?;
        // The node may still hold the exchanged bytes, as uncommitted messages and journal entries.
        let memory = self.instance.memory_bytes() + usage.bytes;
        supervisor.charge(fuel, TIME_SLICE, memory).await;
        Ok(())
    }

    /// Runs the guest's `check` callback. A fault rejects the transaction.
    async fn check(&mut self, transaction: SignedTransaction) -> Result<(), FlowError> {
        self.usage.nested_checks += 1;
        let returned = self.serve(Input::Resume(Resume::Check(transaction))).await;
        self.usage.nested_checks -= 1;
        self.fault = Some(match returned {
            Ok(Call::Checked(verdict)) => return verdict.map_err(|Json(error)| error),
            Ok(_) => invalid_output("the flow finished during a check").into(),
            Err(fault) => fault,
        });
        Err(FlowError::internal("the application's check failed"))
    }
}

// Performing calls.
impl GuestFlow<'_> {
    /// Returns `loaded` if the guard has accepted it. Refused data counts towards the flow's limit
    /// too, because the journal already has it.
    fn reply_if<T: BorshSerialize>(
        &mut self,
        checked: Result<(), FlowError>,
        loaded: T,
    ) -> Result<Vec<u8>, FlowError> {
        let bytes = reply(Ok(loaded))?;
        checked.inspect_err(|_| self.usage.bytes += bytes.len()).map(|()| bytes)
    }

    async fn perform(&mut self, mut call: Call) -> Result<Vec<u8>, FlowError> {
        self.guard.authorise(&mut call).await?;
        let ctx = self.ctx;
        match call {
            Call::Finish(_) | Call::Checked(_) => unreachable!("`serve` returns these calls"),
            Call::OpenSession(peer, flow) => reply(self.open_session(&peer, &flow).await),
            Call::Send(to, payload) => reply(self.session(to)?.send_bytes(payload).await),
            Call::Receive(from) => reply(self.session(from)?.receive_bytes().await),
            Call::Close(session) => reply(self.session(session)?.close().await),
            Call::Now => reply(ctx.now().await),
            Call::Sleep(Micros(micros)) => reply(ctx.sleep(Duration::from_micros(micros)).await),
            Call::Entropy => reply(ctx.entropy().await),
            Call::Party(name) => reply(ctx.party(&name).await),
            Call::PartyOfKey(key) => reply(ctx.party_of_key(&key).await),
            Call::FindAccount(lookup) => reply(ctx.find_account(lookup).await),
            Call::CheckIssuer(app, issuer) => reply(ctx.check_issuer(&app, &issuer).await),
            Call::FreshKey(owner) => {
                let key = ctx.fresh_key(&owner).await?;
                self.guard.remember_created(&key);
                reply(Ok(key))
            }
            Call::OwnerOf(key) => reply(ctx.owner_of(&key).await),
            Call::Members => reply(ctx.members().await),
            Call::Notaries => reply(ctx.notaries().await),
            Call::NodesOf(party) => reply(ctx.nodes_of(&party).await),
            Call::NetworkParameters => reply(ctx.network_parameters().await),
            Call::Basis(signers, _) if signers.len() > MAX_SIGNATURES => {
                Err(self.forbid(format!("name more than {MAX_SIGNATURES} signers")))
            }
            Call::Basis(_, parents) if parents.len() > MAX_PARENTS => {
                Err(self.forbid(format!("name more than {MAX_PARENTS} parent transactions")))
            }
            Call::Basis(signers, parents) => {
                reply(self.guard.basis(signers.into_iter().collect(), parents).await)
            }
            Call::Contract(name) => reply(self.contract(name).await),
            Call::Settings(name) => reply(ctx.settings::<Value>(&name).await.map(Json)),
            Call::SideEffect(_, arguments) if arguments.len() > MAX_EFFECT_BYTES => {
                Err(self.forbid(format!("pass more than {MAX_EFFECT_BYTES} bytes of JSON")))
            }
            Call::SideEffect(name, arguments) => {
                reply(Supervisor(ctx).side_effect(&name, arguments).await)
            }
            Call::Record(transactions, states, finality) => {
                self.check_recording(&transactions, finality).await?;
                reply(ctx.record(transactions, states, finality).await)
            }
            Call::Sign(_, by) | Call::SignTearOff(_, by) | Call::SignTransaction(_, by)
                if by.len() > MAX_SIGNING_KEYS =>
            {
                Err(self.forbid(format!("sign with more than {MAX_SIGNING_KEYS} keys")))
            }
            // The flow machine refuses a notary's key, here and in the standard flows.
            Call::Sign(tx, by) => reply(ctx.sign(&tx, by).await),
            Call::SignTearOff(tear_off, by) => reply(ctx.sign_tear_off(&tear_off, by).await),
            Call::Verify(tx, parents, policy) => reply(ctx.verify_with(&tx, parents, policy).await),
            Call::MissingTransactions(ids) => reply(Supervisor(ctx).missing_or_hidden(ids).await),
            Call::Transactions(ids) => {
                // A truncated list exceeds the flow's limit, so the guest never sees one.
                let max_bytes = MAX_EXCHANGED_BYTES + MAX_TRANSACTION_BYTES;
                let mut found = Supervisor(ctx).transactions_within(ids, max_bytes).await?;
                // The journal also has those that the guard removes.
                let size = |all: &[SignedTransaction]| {
                    all.iter().map(|it| it.encoded_len()).sum::<usize>()
                };
                let loaded_bytes = size(&found);
                let checked = self.guard.filter_transactions(&mut found).await;
                self.usage.bytes += loaded_bytes - size(&found);
                self.reply_if(checked, found)
            }
            // Repeating one large state would multiply the size of the response.
            Call::States(refs) if BTreeSet::from_iter(&refs).len() < refs.len() => {
                Err(self.forbid("request a state twice in one call"))
            }
            Call::States(refs) => {
                let loading = async {
                    let found = ctx.states(refs.clone()).await?;
                    let checked = self.guard.check_states(&found).await;
                    self.reply_if(checked, found)
                };
                match loading.await {
                    Ok(bytes) => Ok(bytes),
                    Err(error) => Err(self.guard.conceal(&refs, error).await),
                }
            }
            Call::Query(Json(query)) => {
                let page = ctx.query(query).await?;
                self.guard.remember(page.states.iter().map(|it| &it.state));
                reply(Ok(Json(page)))
            }
            Call::Aggregate(Json(query)) => reply(ctx.aggregate(query).await.map(Json)),
            Call::LockStates(Json(criteria), target, max) => {
                let locked = ctx.lock_states(criteria, target, max).await?;
                self.guard.remember(&locked);
                reply(Ok(locked))
            }
            Call::SelectStates(Json(request)) => {
                let selection = ctx.select_states(request).await?;
                if let Selection::Locked(selected) = &selection {
                    self.guard.remember(&selected.states);
                }
                reply(Ok(selection))
            }
            Call::AvoidStates(refs) => reply(ctx.avoid_states(refs).await),
            Call::MissingAttachments(ids) => reply(ctx.missing_attachments(ids).await),
            Call::Attachment(id) => reply(ctx.attachment(id).await),
            Call::StoreAttachment(data) => reply(ctx.store_attachment(data).await),
            Call::SendTransaction(to, tx) => {
                // The standard flow may record an incomplete transaction as in flight.
                let missing = Vec::from_iter(tx.missing_signers());
                if !missing.is_empty() {
                    ctx.verify(&tx, SignaturePolicy::AllBut(missing)).await?;
                }
                reply(standard::send_transaction(ctx, &self.session(to)?, &tx).await)
            }
            Call::ReceiveTransaction(from, policy) => {
                let session = self.guard.screen(self.session(from)?, Access::Read);
                let tx = standard::receive_transaction(ctx, &session, policy).await?.transaction;
                self.guard.remember_outputs(tx.wire());
                reply(Ok(tx))
            }
            Call::CollectSignatures(tx, from) => {
                // The standard flow records the transaction as in flight.
                let missing = Vec::from_iter(tx.missing_signers());
                ctx.verify(&tx, SignaturePolicy::AllBut(missing)).await?;
                signatures(standard::collect_signatures(ctx, &tx, &self.sessions(&from)?).await)
            }
            Call::SignTransaction(from, keys) => {
                let session = self.session(from)?;
                signatures(standard::sign_offer(ctx, &session, keys, |tx| self.check(tx)).await)
            }
            Call::Finalise(tx, to) => {
                signatures(standard::finalise(ctx, &tx, &self.sessions(&to)?).await)
            }
            Call::ReceiveFinalityIf(from, states) => {
                let session = self.session(from)?;
                signatures(
                    standard::receive_finality_if(ctx, &session, states, |tx| self.check(tx)).await,
                )
            }
            Call::Notarise(tx) => {
                // A non-validating notary would consume the inputs of an invalid transaction.
                ctx.verify(&tx, SignaturePolicy::AllButNotary).await?;
                reply(standard::notarise(ctx, &tx).await)
            }
            Call::ReceiveFinality(from, id, states) => {
                reply(standard::receive_finality(ctx, &self.session(from)?, id, states).await)
            }
            Call::SendIdentities(to, keys) => {
                reply(standard::send_identities(ctx, &self.session(to)?, keys).await)
            }
            Call::ReceiveIdentities(from) => {
                reply(standard::receive_identities(ctx, &self.session(from)?).await)
            }
            Call::StandardFlow(name, Json(arguments)) => match name.as_str() {
                ChangeNotary::NAME => sub_flow::<ChangeNotary>(ctx, arguments).await,
                ShareKey::NAME => sub_flow::<ShareKey>(ctx, arguments).await,
                UpgradeContract::NAME => sub_flow::<UpgradeContract>(ctx, arguments).await,
                _ => Err(self.forbid(format!("run the flow '{name}'"))),
            },
        }
    }

    async fn open_session(
        &mut self,
        peer: &X500Name,
        flow: &str,
    ) -> Result<(SessionHandle, X500Name), FlowError> {
        let session = self.ctx.session_for(peer, flow).await?;
        let index = self.sessions.len() as u32;
        let timeout = None;
        let chosen = session.counterparty().clone();
        self.sessions.push(session);
        Ok((SessionHandle { index, timeout, is_informed: false }, chosen))
    }

    fn session(&self, handle: SessionHandle) -> Result<Session, FlowError> {
        let Some(mut session) = self.sessions.get(handle.index as usize).cloned() else {
            return Err(self.forbid("use a session that it has not opened"));
        };
        session = self.guard.screen(session, Access::Sign);
        if let Some(Micros(micros)) = handle.timeout {
            session = session.with_timeout(Duration::from_micros(micros));
        }
        Ok(if handle.is_informed { session.informed() } else { session })
    }

    fn sessions(&self, handles: &[SessionHandle]) -> Result<Vec<Session>, FlowError> {
        if BTreeSet::from_iter(handles.iter().map(|it| it.index)).len() < handles.len() {
            return Err(self.forbid("list a session twice"));
        }
        handles.iter().map(|handle| self.session(*handle)).collect()
    }

    /// Resolves the package's own contracts to its own code, even after an upgrade. An old flow
    /// would otherwise put data in the old format under the new contract.
    async fn contract(&mut self, name: String) -> Result<ContractRef, FlowError> {
        let is_own = self.package.contracts().iter().any(|it| it.name == name);
        match self.package.contract_code().filter(|_| is_own) {
            Some(code) => Ok(ContractRef { name, code }),
            None => self.ctx.contract(&name).await,
        }
    }

    /// Verifies transactions before they are recorded, because the node trusts its own store.
    async fn check_recording(
        &mut self,
        transactions: &[SignedTransaction],
        finality: Finality,
    ) -> Result<(), FlowError> {
        let policy = match finality {
            Finality::Final => SignaturePolicy::All,
            Finality::InFlight if transactions.len() <= 1 => SignaturePolicy::AllButNotary,
            Finality::InFlight => {
                return Err(self.forbid("record several transactions as in flight in one call"));
            }
            // That would delete the only trace of a transaction that may be notarised.
            Finality::Void => return Err(self.forbid("record a transaction as void")),
        };
        match transactions.split_last() {
            Some((last, earlier)) => self.ctx.verify_with(last, earlier.to_vec(), policy).await,
            None => Ok(()),
        }
    }

    fn forbid(&self, action: impl AsRef<[u8]>) -> FlowError {
        forbid(self.package.name(), action)
    }
}

/// Decodes the output of a guest.
pub(crate) fn decode<T: BorshDeserialize>(output: &[u8]) -> Result<T, SandboxError> {
    borsh::from_slice(output).map_err(invalid_output)
}

pub(crate) fn invalid_output(reason: impl ToString) -> SandboxError {
    SandboxError::InvalidOutput(sanitise(reason.to_string()))
}

fn reply(result: Result<impl BorshSerialize, FlowError>) -> Result<Vec<u8>, FlowError> {
    borsh::to_vec(&result?)
        .map_err(|error| FlowError::internal(format!("cannot encode the response: {error}")))
}

fn signatures(result: Result<SignedTransaction, FlowError>) -> Result<Vec<u8>, FlowError> {
    Ok(encode(result?.signatures()))
}

async fn sub_flow<F: Flow>(ctx: &Context, arguments: Value) -> Result<Vec<u8>, FlowError> {
    let flow: F = parse_arguments(&arguments)?;
    reply(ctx.sub_flow(flow).await.map(Json))
}
