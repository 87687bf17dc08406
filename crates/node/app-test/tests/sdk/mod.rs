//! Tests the conveniences of the SDK, with a small application.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_app_test::{MockNetwork, party};
use quorate_flow::prelude::*;
use quorate_flow::{Failure, FailureKind};
use quorate_ledger::NotaryError;
use serde::{Deserialize, Serialize};

struct Notes;

impl App for Notes {
    fn name(&self) -> &str {
        "notes"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Self)]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow::<Show>()
            .responder::<Show>()
            .flow::<Write>()
            .flow::<Count>()
            .flow::<Consume>()
            .responder::<Consume>()
            .flow::<Fail>()
            .responder::<Fail>();
    }
}

impl Contract for Notes {
    fn name(&self) -> &str {
        Note::CONTRACT
    }

    fn verify(&self, _: &LedgerTransaction) -> Result<(), ContractViolation> {
        Ok(())
    }
}

#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Note {
    owner: PublicKey,
    text: String,
}

impl ContractState for Note {
    const TYPE: &'static str = "notes.Note.State";
    const CONTRACT: &'static str = "notes.Note";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

fn command<const N: usize>(signers: [PublicKey; N]) -> Command {
    Command::new("notes.Write", signers)
}

/// Issues notes of `bytes` each, and then replaces the first one `moves` times.
#[derive(Serialize, Deserialize)]
struct Write {
    notes: usize,
    bytes: usize,
    moves: usize,
}

impl Flow for Write {
    const NAME: &'static str = "notes.Write";
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let me = ctx.me().owning_key;
        let notary = ctx.default_notary().await?;
        let note = Note { owner: me.clone(), text: "x".repeat(self.bytes) };
        let output = ctx.new_state(&note, &notary).await?;
        let new = || TransactionBuilder::new(notary.clone()).add_command(command([me.clone()]));
        let mut builder = (0..self.notes).fold(new(), |it, _| it.add_output(output.clone()));
        let mut first = StateRef::new(TxId::new(quorate_identity::SecureHash::ZERO), 0);
        for _ in 0..=self.moves {
            let signed = finalise(&ctx, &ctx.build_and_sign(builder).await?, &[]).await?;
            let state = signed.wire().outputs_with_refs().remove(0);
            builder = new().add_input(&state).add_output(state.successor(&note));
            first = state.reference;
        }
        Ok(first)
    }
}

/// Returns the number of notes, and their total length.
#[derive(Serialize, Deserialize)]
struct Count {}

impl Flow for Count {
    const NAME: &'static str = "notes.Count";
    type Output = (usize, usize);

    async fn call(self, ctx: Context) -> Result<(usize, usize), FlowError> {
        let notes = ctx.query_of::<Note>(Criteria::unconsumed()).await?;
        Ok((notes.len(), notes.iter().map(|(_, note)| note.text.len()).sum()))
    }
}

/// Consumes a note, with another as a reference state. Bob signs the transaction, or only accepts it.
#[derive(Serialize, Deserialize)]
struct Consume {
    input: StateRef,
    reference: StateRef,
    is_signed_by_bob: bool,
}

impl Flow for Consume {
    const NAME: &'static str = "notes.Consume";
    type Output = (usize, usize);

    /// Returns the lengths of the two notes, as Bob's check has read them.
    async fn call(self, ctx: Context) -> Result<(usize, usize), FlowError> {
        let bob = party("Bob");
        let me = ctx.me().owning_key;
        let signer = if self.is_signed_by_bob { bob.owning_key } else { me.clone() };
        let builder = TransactionBuilder::new(ctx.default_notary().await?)
            .add_input(self.input)
            .add_reference(self.reference)
            .add_command(command([me, signer]));
        let mut signed = ctx.build_and_sign(builder).await?;
        let sessions = [ctx.session(&bob.name).await?];
        sessions[0].send(&self.is_signed_by_bob).await?;
        if self.is_signed_by_bob {
            signed = collect_signatures(&ctx, &signed, &sessions).await?;
        }
        finalise(&ctx, &signed, &sessions).await?;
        sessions[0].receive().await
    }
}

impl Responder for Consume {
    const INITIATED_BY: &'static str = <Self as Flow>::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let states = StatesToRecord::OnlyRelevant;
        ctx.log(LogLevel::Debug, "started");
        let mut notes: Vec<Note> = Vec::new();
        let read = &mut notes;
        if session.receive().await? {
            let check = |tx: &ResolvedTransaction| {
                *read = [tx.inputs_of()?, tx.references_of()?].concat();
                Ok(())
            };
            let id = sign_transaction(ctx, &session, check).await?.id();
            receive_finality(ctx, &session, Some(id), states).await?;
        } else {
            let check = |tx: SignedTransaction| async move {
                for state in
                    ctx.states([tx.wire().inputs(), tx.wire().references()].concat()).await?
                {
                    read.push(state.read()?);
                }
                Ok(())
            };
            receive_finality_if(ctx, &session, states, check).await?;
        }
        ctx.log(LogLevel::Info, "accepted");
        session.send(&(notes[0].text.len(), notes[1].text.len())).await
    }
}

/// Makes Bob's responder fail with this error.
#[derive(Serialize, Deserialize)]
struct Fail(FlowError);

impl Flow for Fail {
    const NAME: &'static str = "notes.Fail";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.session(&party("Bob").name).await?.send_and_receive(&self.0).await
    }
}

impl Responder for Fail {
    const INITIATED_BY: &'static str = <Self as Flow>::NAME;

    async fn call(_: Context, session: Session) -> Result<(), FlowError> {
        Err(session.receive().await?)
    }
}

/// Sends states to Bob, and returns them as he has received and stored them.
#[derive(Serialize, Deserialize)]
struct Show(Vec<StateRef>);

impl Flow for Show {
    const NAME: &'static str = "notes.Show";
    type Output = Vec<StateAndRef>;

    async fn call(self, ctx: Context) -> Result<Vec<StateAndRef>, FlowError> {
        let session = ctx.session(&party("Bob").name).await?;
        send_states(&ctx, &session, &self.0).await?;
        session.receive().await
    }
}

impl Responder for Show {
    const INITIATED_BY: &'static str = <Self as Flow>::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let states = receive_states(&ctx, &session).await?;
        assert_eq!(ctx.states(states.iter().map(StateRef::from).collect()).await?, states);
        session.send(&states).await
    }
}

fn network() -> MockNetwork {
    MockNetwork::new(Arc::new(Notes), &["Alice", "Bob"])
}

#[test]
fn typed_query_returns_all_states_or_fails() {
    let mut network = network();
    network.run("Alice", Write { notes: 1_000, bytes: 2, moves: 1 }).unwrap();
    assert_eq!(network.run("Alice", Count {}).unwrap(), (1_000, 2_000));
    network.run("Alice", Write { notes: 1, bytes: 2, moves: 0 }).unwrap();
    let error = network.run("Alice", Count {}).unwrap_err().to_string();
    assert!(error.contains("more than 1000 states"), "{error}");
    for _ in 0..3 {
        network.run("Bob", Write { notes: 1, bytes: 3 << 20, moves: 0 }).unwrap();
    }
    network.run("Bob", Count {}).unwrap_err();
    assert_eq!(network.node("Alice").states::<Note>()[0].owner, party("Alice").owning_key);
}

#[test]
fn converted_error_is_not_sent_to_peers() {
    let error = TransactionBuilder::without_notary().build([1; 32]).unwrap_err();
    assert_eq!(FlowError::from(error.clone()), FlowError::internal(error.to_string()));
}

/// The input's backchain comes with the offer, in pages that stay in memory, or in staged pages. Bob
/// first lacks the reference state too, and then has it.
#[test]
fn check_reads_states_that_the_node_has_not_recorded() {
    for is_signed_by_bob in [true, false] {
        let mut network = network();
        let reference = network.run("Alice", Write { notes: 1, bytes: 1, moves: 0 }).unwrap();
        let writes = [(2, 0), (3, 20), (50_000, 3)].map(|(bytes, moves)| {
            (bytes, network.run("Alice", Write { notes: 1, bytes, moves }).unwrap())
        });
        network.crash_at_every_commit();
        for (bytes, input) in writes {
            let consume = Consume { input, reference, is_signed_by_bob };
            assert_eq!(network.run("Alice", consume).unwrap(), (bytes, 1));
        }
    }
}

/// Each offer is tiny, but its reference state is not. All are admitted before any journal grows.
#[test]
fn references_in_small_offers_cannot_exceed_the_storage_quota() {
    let mut network = network();
    network.limit_peer_storage("Bob", 1_000_000);
    let mut write = |bytes| network.run("Alice", Write { notes: 1, bytes, moves: 0 }).unwrap();
    let reference = write(200_000);
    let consume = |_| Consume { input: write(1), reference, is_signed_by_bob: true };
    let mut offers = Vec::from_iter((0..12).map(consume));
    let last = offers.pop().unwrap();
    network.run("Alice", offers.pop().unwrap()).unwrap();
    let flows = Vec::from_iter(offers.into_iter().map(|it| network.start("Alice", it)));
    network.run_until_idle();
    let errors = Vec::from_iter(flows.iter().filter_map(|it| network.result(it).err()));
    assert!(errors.len() >= 5, "{errors:?}");
    assert!(errors.iter().any(|it| it.to_string().contains("bytes of states")), "{errors:?}");
    network.run("Alice", last).unwrap();
}

#[test]
fn replay_logs_nothing() {
    let mut network = network();
    let mut write = || network.run("Alice", Write { notes: 1, bytes: 1, moves: 0 }).unwrap();
    let consume = Consume { input: write(), reference: write(), is_signed_by_bob: true };
    network.crash_at_every_commit();
    network.run("Alice", consume).unwrap();
    let expected = [(LogLevel::Debug, "started".into()), (LogLevel::Info, "accepted".into())];
    assert_eq!(network.node("Bob").logs(), expected);
}

#[test]
fn counterparty_receives_the_typed_form_of_a_public_error() {
    let tx = TxId::new(quorate_identity::SecureHash::ZERO);
    let conflict = NotaryError::Conflict { tx, consumed: Default::default() };
    let refusal = || FlowError::failed("not open");
    let coded = Failure {
        code: Some("notes.Closed".into()),
        ..Failure::new(FailureKind::Application, true)
    };
    let mut network = network();
    network.crash_at_every_commit();
    for (error, text, failure) in [
        (refusal().with_code("notes.Closed").retryable(), "not open", coded),
        (refusal().with_code("a\nb"), "not open", Failure::new(FailureKind::Application, false)),
        (
            FlowError::Notary { tx, error: conflict },
            "some states",
            Failure::new(FailureKind::Conflict, true),
        ),
        (
            FlowError::internal("secret").with_code("notes.Secret").retryable(),
            "flow ",
            Failure::new(FailureKind::Internal, false),
        ),
    ] {
        let received = network.run("Alice", Fail(error)).unwrap_err();
        assert!(received.to_string().starts_with(text), "{received}");
        assert_eq!(received.failure(), failure);
    }
}

#[test]
fn sent_states_arrive_in_order_and_stay_out_of_the_vault() {
    let mut network = network();
    let moved = network.run("Alice", Write { notes: 1, bytes: 1, moves: 2 }).unwrap();
    let first = network.run("Alice", Write { notes: 2, bytes: 1, moves: 0 }).unwrap();
    network.crash_at_every_commit();
    let refs = vec![StateRef::new(first.tx, 1), moved, first];
    let received = network.run("Alice", Show(refs.clone())).unwrap();
    assert_eq!(Vec::from_iter(received.iter().map(StateRef::from)), refs);
    assert_eq!(network.node("Bob").unconsumed(), []);
    for (refs, reason) in
        [(vec![first, first], "each once"), (vec![StateRef::new(first.tx, 2)], "does not exist")]
    {
        let error = network.run("Alice", Show(refs)).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
