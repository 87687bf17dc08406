//! Transactions that violate each rule of the verifier, and valid ones that differ only slightly.

use quorate_app_test::{key, party};
use quorate_flow::App;
use quorate_flow::standard::StandardApp;
use quorate_identity::{Party, PublicKey, SigningKey};
use quorate_ledger::contract_policy::{ContractPolicy, Retirement};
use quorate_ledger::{
    AttachmentId, Command, Contract, ContractRef, SignedTransaction, StateRef, TimeWindow,
    Timestamp, TransactionBuilder, TransactionState, sign_transaction, try_sign_transaction,
};

use super::app::{
    LARGE_BYTES, LARGE_COUNT, Role, Store, Token, VALID, Verify, begin, large_parent, signed,
};

/// The `maxTransactionSize` that the network must have.
pub(crate) const MAX_TRANSACTION_SIZE: u64 = 4_096;

const UPGRADE_DEADLINE_SECONDS: i64 = 1_000;

/// Returns the contract policy that the network must have.
pub(crate) fn contract_policy() -> ContractPolicy {
    let deadline = Some(Timestamp::from_seconds(UPGRADE_DEADLINE_SECONDS));
    let retired = vec![
        Retirement::new(Token::Retired.code()),
        Retirement { upgrade_deadline: deadline, ..Retirement::new(Token::PastDeadline.code()) },
        Retirement { refuse_history: true, ..Retirement::new(Token::HistoryRefused.code()) },
    ];
    ContractPolicy { retired, ..ContractPolicy::default() }
}

/// The parties of the network in which the cases run.
pub(crate) struct Parties {
    pub(crate) notary: Party,
    pub(crate) notary_key: SigningKey,
    pub(crate) other_notary: Party,
    pub(crate) former_notary: Party,
    /// The identity keys of all nodes that verify the cases.
    pub(crate) verifiers: Vec<PublicKey>,
}

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) flow: Verify,
    /// A part of the verdict.
    pub(super) expected: String,
    /// Whether the ledger DSL can express the transaction, and the reason names no ID.
    pub(super) fits_dsl: bool,
}

impl Case {
    fn after(&mut self, backchain: &[&SignedTransaction]) {
        self.flow.backchain = backchain.iter().copied().cloned().collect();
    }

    fn also_in_dsl(&mut self) {
        self.fits_dsl = true;
    }
}

/// The shared list. Run all of `stored` on a node before any of `cases`.
pub(crate) struct Cases {
    parties: Parties,
    pub(crate) stored: Vec<Store>,
    pub(crate) cases: Vec<Case>,
}

impl Cases {
    pub(crate) fn new(parties: Parties) -> Self {
        let mut list = Self { parties, stored: Vec::new(), cases: Vec::new() };
        list.signatures();
        list.notaries();
        list.sizes();
        list.resolution();
        list.contracts();
        list.state_types();
        list.retirements();
        list.notary_changes();
        list.upgrades();
        list
    }

    fn add(
        &mut self,
        name: &'static str,
        role: Role,
        transaction: &SignedTransaction,
        expected: &str,
    ) -> &mut Case {
        let flow = Verify { transaction: transaction.clone(), backchain: Vec::new(), role };
        self.cases.push(Case { name, flow, expected: expected.to_owned(), fits_dsl: false });
        self.cases.last_mut().unwrap()
    }

    fn begin(&self, command: &str) -> TransactionBuilder {
        begin(&self.parties.notary, command)
    }

    fn state(&self, version: Token) -> TransactionState {
        version.state(&self.parties.notary)
    }

    fn issue(&self, version: Token) -> SignedTransaction {
        signed(issuance(self.state(version)))
    }

    fn spend(&self, input: StateRef, output: Token) -> SignedTransaction {
        signed(self.begin("token.Move").add_input(input).add_output(self.state(output)))
    }

    fn notarised(&self, transaction: &SignedTransaction) -> SignedTransaction {
        let signature = try_sign_transaction(&self.parties.notary_key, &transaction.id());
        transaction.with_signatures([signature.unwrap()]).unwrap()
    }

    /// Stores an issuance of `state` as final.
    fn store(&mut self, state: TransactionState) -> StateRef {
        let issued = signed(issuance(state));
        if !self.stored.iter().any(|it| matches!(it, Store::Final(other) if *other == issued)) {
            self.stored.push(Store::Final(issued.clone()));
        }
        output(&issued)
    }

    fn store_attachment(&mut self, byte: u8, length: usize) -> AttachmentId {
        self.stored.push(Store::Attachment { byte, length });
        AttachmentId::of(&vec![byte; length])
    }

    fn signatures(&mut self) {
        const MISSING: &str = "lacks the signatures";
        let issued = self.issue(Token::New);
        self.add("issuance", Role::New, &issued, VALID).also_in_dsl();
        self.add("offered issuance", Role::Offered, &issued, VALID);
        let unsigned = SignedTransaction::unsigned(issued.wire().clone());
        self.add("unsigned proposal", Role::Proposal, &unsigned, VALID);
        self.add("missing signature", Role::New, &unsigned, MISSING);
        self.add("offer without a signature", Role::Offered, &unsigned, MISSING);
        let of_another = sign_transaction(&key("Owner"), &self.issue(Token::Old).id());
        let forged = unsigned.with_signatures([of_another]).unwrap();
        self.add("forged signature", Role::Proposal, &forged, "has an invalid signature");

        let consent = Command::new("token.Agree", [self.parties.notary.owning_key.clone()]);
        let needs_consent = signed(issuance(self.state(Token::New)).add_command(consent));
        self.add("notary as a party", Role::New, &needs_consent, MISSING);

        let moved = self.spend(output(&issued), Token::New);
        self.add("before notarisation", Role::New, &moved, VALID).after(&[&issued]);
        self.add("final without the notary", Role::Final, &moved, MISSING).after(&[&issued]);
        let child = self.spend(output(&moved), Token::New);
        let expected = format!("transaction {} {MISSING}", moved.id());
        self.add("parent without the notary", Role::New, &child, &expected)
            .after(&[&issued, &moved]);
        let notarised = self.notarised(&moved);
        self.add("notarised parent", Role::New, &child, VALID).after(&[&issued, &notarised]);

        let orphan = self.spend(StateRef::new(issued.id(), 7), Token::New);
        self.add("signatures precede resolution", Role::Final, &orphan, MISSING);
    }

    fn notaries(&mut self) {
        const UNLISTED: &str = "is not a notary of the network";
        let unlisted = signed(issuance(Token::New.state(&party("Impostor"))));
        self.add("unlisted notary", Role::New, &unlisted, UNLISTED);
        self.add("unlisted notary in history", Role::Final, &unlisted, UNLISTED);
        let same_name = Party::new(self.parties.notary.name.clone(), party("Impostor").owning_key);
        let wrong_key = signed(issuance(Token::New.state(&same_name)));
        self.add("notary with another key", Role::Final, &wrong_key, UNLISTED);
        let only_output = TransactionBuilder::without_notary()
            .add_command(Command::new("token.Issue", [party("Owner").owning_key]))
            .add_output(Token::New.state(&party("Impostor")));
        self.add("unlisted notary of an output", Role::Final, &signed(only_output), UNLISTED);

        let former = signed(issuance(Token::New.state(&self.parties.former_notary)));
        self.add("former notary", Role::New, &former, UNLISTED);
        self.add("former notary in history", Role::Final, &former, VALID);

        let elsewhere = self.store(Token::New.state(&self.parties.other_notary));
        let moved = self.spend(elsewhere, Token::New);
        self.add("input of another notary", Role::New, &moved, "change the state's notary");
        let reads = signed(issuance(self.state(Token::New)).add_reference(elsewhere));
        self.add("reference of another notary", Role::New, &reads, "change the state's notary");
    }

    fn sizes(&mut self) {
        const TOO_LARGE: &str = "maxTransactionSize";
        let limit = MAX_TRANSACTION_SIZE as usize;
        let padded = |length| TransactionState { data: vec![0; length], ..self.state(Token::New) };
        let spare = limit - self.issue(Token::New).encoded_len();
        let at_limit = signed(issuance(padded(spare)));
        let above_limit = signed(issuance(padded(spare + 1)));
        let started = signed(issuance(padded(limit)).time_window(always()));
        self.add("size at the limit", Role::New, &at_limit, VALID);
        self.add("size above the limit", Role::New, &above_limit, TOO_LARGE);
        self.add("large history", Role::Final, &above_limit, VALID);
        self.stored.push(Store::InFlight(started.clone()));
        self.add("large transaction in flight", Role::New, &started, VALID);

        let builder = issuance(self.state(Token::New));
        let attached = signed(builder.clone().add_attachment(self.store_attachment(0, limit)));
        self.add("attachment counts for the size", Role::New, &attached, TOO_LARGE);

        let mut with_parents = builder.clone();
        let mut with_attachments = builder;
        for number in 0..LARGE_COUNT {
            let notary = self.parties.notary.clone();
            with_parents = with_parents.add_reference(output(&large_parent(&notary, number)));
            self.stored.push(Store::LargeParent { notary, number });
            let attachment = self.store_attachment(number, LARGE_BYTES);
            with_attachments = with_attachments.add_attachment(attachment);
        }
        let expected = "too large to send or verify";
        self.add("parents above the load limit", Role::New, &signed(with_parents), expected);
        let with_attachments = signed(with_attachments);
        self.add("attachments that contracts cannot read", Role::Final, &with_attachments, VALID);
    }

    fn resolution(&mut self) {
        const UNKNOWN: &str = "unknown states";
        let stored = self.store(self.state(Token::Old));
        self.add("stored input", Role::New, &self.spend(stored, Token::Old), VALID);
        let beyond = StateRef::new(stored.tx, 1);
        self.add("input beyond the outputs", Role::New, &self.spend(beyond, Token::Old), UNKNOWN);

        let builder = issuance(self.state(Token::New));
        let unknown = output(&self.issue(Token::NotInstalled));
        self.add("unknown input", Role::New, &self.spend(unknown, Token::New), UNKNOWN);
        let reads = signed(builder.clone().add_reference(unknown));
        self.add("unknown reference", Role::New, &reads, UNKNOWN);

        let pending = signed(builder.clone().time_window(always()));
        self.stored.push(Store::InFlight(pending.clone()));
        self.add("input in flight", Role::New, &self.spend(output(&pending), Token::New), UNKNOWN);

        let parent = self.issue(Token::New);
        let moved = self.notarised(&self.spend(output(&parent), Token::New));
        let child = self.spend(output(&moved), Token::New);
        self.add("backchain out of order", Role::New, &child, UNKNOWN).after(&[&moved, &parent]);

        let attached = signed(builder.clone().add_attachment(self.store_attachment(1, 10)));
        self.add("stored attachment", Role::New, &attached, VALID);
        let attached = signed(builder.add_attachment(AttachmentId::of(b"unknown")));
        self.add("unknown attachment", Role::New, &attached, "unknown attachments");
    }

    fn contracts(&mut self) {
        const MIXED: &str = "outputs must keep the code of the inputs";
        let rejected = signed(self.begin("token.Reject").add_output(self.state(Token::New)));
        self.add("contract rejects", Role::New, &rejected, "on request");
        let child = self.spend(output(&rejected), Token::New);
        let expected = format!(
            "on request, according to contract token.Token (transaction {} is",
            rejected.id()
        );
        self.add("contract rejects a parent", Role::New, &child, &expected).after(&[&rejected]);
        let input = self.store(self.state(Token::Old));
        let exit = signed(self.begin("token.Reject").add_input(input));
        self.add("contract of an input rejects", Role::New, &exit, "on request");
        let panics = signed(self.begin("token.Panic").add_output(self.state(Token::New)));
        self.add("contract panics", Role::New, &panics, "a contract panicked: on request")
            .also_in_dsl();

        let mut unknown = self.state(Token::New);
        unknown.contract.name = "token.Unknown".to_owned();
        let unknown = signed(issuance(unknown));
        self.add("unknown contract", Role::New, &unknown, "token.Unknown is not installed")
            .also_in_dsl();
        self.add("unknown code", Role::New, &self.issue(Token::NotInstalled), "(installed: ")
            .also_in_dsl();

        let both = signed(issuance(self.state(Token::Old)).add_output(self.state(Token::New)));
        self.add("outputs mix versions", Role::New, &both, MIXED).also_in_dsl();
        let mixed = self.notarised(&self.spend(input, Token::New));
        self.add("move mixes versions", Role::New, &mixed, MIXED);
        self.add("final move mixes versions", Role::Final, &mixed, MIXED);
        let child = self.spend(output(&mixed), Token::New);
        self.add("backchain mixes versions", Role::New, &child, MIXED).after(&[&mixed]);
    }

    fn state_types(&mut self) {
        const FOREIGN: &str = "of another application";
        let typed = |state_type: &str| TransactionState {
            state_type: state_type.to_owned(),
            ..self.state(Token::New)
        };
        let foreign = signed(issuance(typed("other.State")));
        let platform = signed(issuance(typed("quorate.Probe")));
        let unowned = signed(issuance(typed("unowned.State")));
        let mut not_installed = typed("unowned.State");
        not_installed.contract.code = Token::NotInstalled.code();
        let mut probe = typed("unowned.State");
        probe.contract = probe_contract();

        self.add("type of another application", Role::New, &foreign, FOREIGN).also_in_dsl();
        let child = self.spend(output(&foreign), Token::New);
        self.add("foreign type in a backchain", Role::New, &child, FOREIGN).after(&[&foreign]);
        self.add("type of the platform", Role::New, &platform, FOREIGN).also_in_dsl();
        self.add("unowned type of a built-in contract", Role::New, &unowned, FOREIGN).also_in_dsl();
        let not_installed = signed(issuance(not_installed));
        self.add("unowned type of other code", Role::New, &not_installed, FOREIGN).also_in_dsl();
        let probe = signed(issuance(probe));
        self.add("unowned type of a probe", Role::New, &probe, FOREIGN).also_in_dsl();
    }

    fn retirements(&mut self) {
        const RETIRED: &str = "is retired; install a later version";
        let state = TransactionState { data: vec![1], ..self.state(Token::Retired) };
        let issued = signed(issuance(state.clone()));
        self.add("retired output", Role::New, &issued, RETIRED);
        self.add("offer of a retired output", Role::Offered, &issued, RETIRED);
        self.add("retired history", Role::Final, &issued, VALID);
        let refused = self.issue(Token::HistoryRefused);
        self.add("refused history", Role::Final, &refused, "its history is refused");

        let started = signed(issuance(state).time_window(always()));
        self.stored.push(Store::InFlight(started.clone()));
        self.add("offer that was signed before the retirement", Role::Offered, &started, VALID);
        self.add("own retired transaction in flight", Role::New, &started, RETIRED);

        let retired = self.store(self.state(Token::Retired));
        let exit = signed(self.begin("token.Exit").add_input(retired));
        self.add("retired input", Role::New, &exit, RETIRED);
        let reads = signed(issuance(self.state(Token::New)).add_reference(retired));
        self.add("retired reference", Role::New, &reads, RETIRED);
        let probe = TransactionState {
            contract: probe_contract(),
            state_type: "quorate.Probe".to_owned(),
            ..self.state(Token::New)
        };
        let probe = signed(issuance(probe).add_reference(retired));
        self.add("probe of a retired state", Role::New, &probe, RETIRED);
    }

    fn notary_changes(&mut self) {
        let input = self.store(self.state(Token::Old));
        let change = |signer: &str, output: TransactionState| {
            let command = Command::new(Command::NOTARY_CHANGE, [party(signer).owning_key]);
            let builder = TransactionBuilder::new(self.parties.notary.clone())
                .add_command(command.with_data(&output.notary));
            signed(builder.add_input(input).add_output(output))
        };
        let moved = Token::Old.state(&self.parties.other_notary);
        let valid = change("Owner", moved.clone());
        let unlisted = change("Owner", Token::Old.state(&party("Impostor")));
        let altered = change("Owner", TransactionState { data: vec![1], ..moved.clone() });
        let stolen = change("Thief", moved);
        self.add("notary change", Role::New, &valid, VALID);
        self.add("change to an unlisted notary", Role::New, &unlisted, "is not a notary");
        self.add("notary change alters a state", Role::New, &altered, "differs from its input");
        self.add("notary change without consent", Role::Proposal, &stolen, "not among the signers");
    }

    /// Starts an upgrade of a stored `old` state to `output`, without a time window.
    fn upgrade(
        &mut self,
        old: TransactionState,
        output: TransactionState,
        signers: &[PublicKey],
    ) -> TransactionBuilder {
        TransactionBuilder::new(self.parties.notary.clone())
            .add_command(Command::new(Command::CONTRACT_UPGRADE, signers.iter().cloned()))
            .add_input(self.store(old))
            .add_output(output)
    }

    fn upgrades(&mut self) {
        const IN_TIME: i64 = UPGRADE_DEADLINE_SECONDS;
        let notary = self.parties.notary.clone();
        let state = |version: Token, data: &[u8]| TransactionState {
            data: data.to_vec(),
            ..version.state(&notary)
        };
        let plain = |version| state(version, b"");
        let owner = [party("Owner").owning_key];
        let thief = [party("Thief").owning_key];
        let with_verifiers = [&owner[..], &self.parties.verifiers].concat();
        let mut add = |name, old, new, signers: &[PublicKey], start, expected: &str| {
            let upgrade = self.upgrade(old, new, signers).time_window(minute_from(start));
            self.add(name, Role::Proposal, &signed(upgrade), expected);
        };
        let old = || plain(Token::Old);
        let new = || plain(Token::New);
        let shared = |state| TransactionState { participants: with_verifiers.clone(), ..state };
        add("upgrade", shared(old()), shared(new()), &with_verifiers, IN_TIME, VALID);
        add("unneeded signer", old(), new(), &with_verifiers, IN_TIME, "neither a participant");
        add("upgrade without consent", old(), new(), &thief, IN_TIME, "is not among the signers");
        add("upgrade of retired code", plain(Token::Retired), new(), &owner, IN_TIME, VALID);
        let expiring = || plain(Token::PastDeadline);
        add("upgrade at the deadline", expiring(), new(), &owner, IN_TIME, VALID);
        add("late upgrade", expiring(), new(), &owner, IN_TIME + 1, "upgrades from it ended");
        let current = state(Token::New, b"current");
        add("downgrade", current, old(), &owner, IN_TIME, "does not upgrade from");
        let refused = state(Token::Old, b"refused");
        add("refused upgrade", refused, new(), &owner, IN_TIME, "cannot convert");
        let stolen = state(Token::Old, b"stolen");
        add("upgrade to another owner", stolen, new(), &owner, IN_TIME, "changes the participants");
        let altered = state(Token::New, b"altered");
        add("upgrade alters a state", old(), altered, &owner, IN_TIME, "contract's conversion");
        let unknown = || plain(Token::NotInstalled);
        let expected = "signs an upgrade only";
        add("own upgrade to unknown code", old(), unknown(), &with_verifiers, IN_TIME, expected);
        add("peer's upgrade to unknown code", old(), unknown(), &owner, IN_TIME, "(installed: ");

        let untimed = self.upgrade(plain(Token::Old), plain(Token::New), &owner);
        let doubled = untimed.clone().time_window(minute_from(0)).add_output(plain(Token::New));
        self.add("upgrade without a time window", Role::New, &signed(untimed), "time window");
        self.add(
            "upgrade with an extra output",
            Role::New,
            &signed(doubled),
            "one output for each",
        );
    }
}

fn issuance(state: TransactionState) -> TransactionBuilder {
    begin(&state.notary, "token.Issue").add_output(state)
}

fn output(transaction: &SignedTransaction) -> StateRef {
    StateRef::new(transaction.id(), 0)
}

/// Returns a time window that makes a transaction need its notary, and never expires.
fn always() -> TimeWindow {
    TimeWindow::from_time(Timestamp::EPOCH)
}

fn minute_from(seconds: i64) -> TimeWindow {
    let [from, until] = [seconds, seconds + 60].map(Timestamp::from_seconds);
    TimeWindow::between(from, until).unwrap()
}

fn probe_contract() -> ContractRef {
    let probe = StandardApp.contracts().remove(0);
    ContractRef { name: probe.name().to_owned(), code: probe.code() }
}
