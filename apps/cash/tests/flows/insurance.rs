//! An application that does what Corda's two car insurance samples do, with only the SDK. A policy's
//! claims are in a child table, and it points to its vehicle.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_app_test::{MockNetwork, TestLedger, party};
use quorate_flow::prelude::*;
use quorate_ledger::vault::{Aggregate, AggregateQuery, Field, VaultQuery};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};

use crate::failure;

/// An assessor's record of a vehicle.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Vehicle {
    id: UniqueId,
    assessor: PublicKey,
    keeper: PublicKey,
    value: i64,
}

impl ContractState for Vehicle {
    const TYPE: &str = "cars.Vehicle.State";
    const CONTRACT: &str = "cars.Vehicle";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.assessor.clone(), self.keeper.clone()]
    }
}

impl LinearState for Vehicle {
    fn linear_id(&self) -> UniqueId {
        self.id
    }

    fn creator(&self) -> Option<Creator<'_>> {
        Some(Creator { key: &self.assessor, command: "cars.Assess" })
    }
}

fn verify_vehicle(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    tx.linear_changes::<Vehicle>()?;
    let inputs = tx.inputs_of::<Vehicle>()?;
    inputs.iter().try_for_each(|it| tx.require_signer("cars.Assess", &it.assessor))
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Claim {
    cause: String,
    amount: i64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
struct Policy {
    number: String,
    insurer: PublicKey,
    insured: PublicKey,
    vehicle: LinearPointer<Vehicle>,
    claims: Vec<Claim>,
}

impl ContractState for Policy {
    const TYPE: &str = "cars.Policy.State";
    const CONTRACT: &str = "cars.Policy";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.insurer.clone(), self.insured.clone()]
    }
}

fn verify_policy(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let [policy] = &tx.outputs_of::<Policy>()?[..] else {
        return Err(ContractViolation::new("a transaction must produce one policy"));
    };
    tx.require_signer("cars.Insure", &policy.insurer)?;
    let Some((claim, earlier)) = policy.claims.split_last() else {
        return ContractViolation::require(tx.inputs().is_empty(), "a new policy has no inputs");
    };
    let before = Policy { claims: earlier.to_vec(), ..policy.clone() };
    ContractViolation::require(tx.inputs_of::<Policy>()? == [before], "only a claim may be added")?;
    ContractViolation::require(earlier.len() < 100, "a policy has at most 100 claims")?;
    let vehicle = tx.follow(&policy.vehicle)?;
    ContractViolation::require(claim.amount <= vehicle.value, "the claim exceeds the value")
}

fn policies_table() -> MappedSchema {
    let columns = vec![Column::required("number", ColumnKind::Text)];
    MappedSchema {
        name: "cars_policies",
        table: "cars_policies",
        versions: vec![SchemaChange::AddTable { columns }],
        state_types: vec![Policy::TYPE],
        map: Mapper::new(|state| Some(vec![state.read::<Policy>().ok()?.number.into()])),
    }
}

fn claims_table() -> MappedSchema {
    let columns = vec![
        Column::required("cause", ColumnKind::Text),
        Column::required("amount", ColumnKind::BigInt),
    ];
    MappedSchema {
        name: "cars_claims",
        table: "cars_claims",
        versions: vec![SchemaChange::AddChildTable { columns }],
        state_types: vec![Policy::TYPE],
        map: Mapper::many(|state| {
            let claims = state.read::<Policy>().map(|it| it.claims).unwrap_or_default();
            claims.into_iter().map(|it| vec![it.cause.into(), it.amount.into()]).collect()
        }),
    }
}

/// Creates or replaces this node's record of a vehicle.
#[derive(Serialize, Deserialize)]
struct Assess {
    id: UniqueId,
    keeper: Party,
    value: i64,
}

impl Flow for Assess {
    const NAME: &str = "cars.Assess";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let Self { id, keeper, value } = self;
        let assessor = ctx.me().owning_key;
        let notary = ctx.default_notary().await?;
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_command(Command::new(Self::NAME, [assessor.clone()]));
        match ctx.follow(&LinearPointer::<Vehicle>::new(id, assessor.clone())).await {
            Ok((earlier, _)) => builder = builder.add_input(earlier),
            Err(FlowError::Unknown { .. }) => {}
            Err(error) => return Err(error),
        }
        let vehicle = Vehicle { id, assessor, keeper: keeper.owning_key, value };
        let builder = builder.add_output(ctx.new_state(&vehicle, &notary).await?);
        let sessions = [ctx.session(&keeper.name).await?];
        finalise(&ctx, &ctx.build_and_sign(builder).await?, &sessions).await.map(drop)
    }
}

/// Issues a policy, or adds a claim to the one with this number.
#[derive(Serialize, Deserialize)]
enum Insure {
    Issue(Box<Policy>),
    Claim(String, Claim),
}

impl Flow for Insure {
    const NAME: &str = "cars.Insure";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_command(Command::new(Self::NAME, [ctx.me().owning_key]));
        let (builder, policy) = match self {
            Self::Issue(policy) => (builder, *policy),
            Self::Claim(number, claim) => {
                let this = Criteria::column("cars_policies", "number", Cmp::Equal, number);
                let found = ctx.query_of::<Policy>(this).await?.pop();
                let (input, mut policy) = found.ok_or_else(|| FlowError::unknown("the policy"))?;
                policy.claims.push(claim);
                let (vehicle, _) = ctx.follow(&policy.vehicle).await?;
                (builder.add_input(input).add_reference(vehicle), policy)
            }
        };
        let builder = builder.add_output(ctx.new_state(&policy, &notary).await?);
        let insured = ctx.host_of_key(&policy.insured).await?;
        let sessions = [ctx.session(&insured.name).await?];
        finalise(&ctx, &ctx.build_and_sign(builder).await?, &sessions).await.map(drop)
    }
}

/// Records whatever the flow `F` sends, so that the test can plant an impostor.
struct Record<F>(F);

impl<F: Flow> Responder for Record<F> {
    const INITIATED_BY: &'static str = F::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        receive_finality(&ctx, &session, None, StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

struct Cars;

impl App for Cars {
    fn name(&self) -> &str {
        "cars"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![contract_of::<Vehicle>(verify_vehicle), contract_of::<Policy>(verify_policy)]
    }

    fn states(&self) -> Vec<StateType> {
        let policy = state_type!(Policy, "cars_policy");
        let policy = policy.with_table(policies_table()).with_table(claims_table());
        vec![state_type!(Vehicle, "cars_vehicle"), policy]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Assess>().responder::<Record<Assess>>();
        registry.flow::<Insure>().responder::<Record<Insure>>();
    }
}

fn car() -> UniqueId {
    UniqueId::from_bytes([7; 16])
}

fn policy(number: &str, claims: &[(&str, i64)]) -> Policy {
    let claims = claims.iter().map(|&(cause, amount)| Claim { cause: cause.into(), amount });
    Policy {
        number: number.into(),
        insurer: party("Insurer").owning_key,
        insured: party("Alice").owning_key,
        vehicle: LinearPointer::new(car(), party("Insurer").owning_key),
        claims: claims.collect(),
    }
}

fn network(numbers: &[&str]) -> MockNetwork {
    let mut net = MockNetwork::new(Arc::new(Cars), &["Insurer", "Alice", "Mallory"]);
    net.crash_at_every_commit();
    for number in numbers {
        net.run("Insurer", Insure::Issue(Box::new(policy(number, &[])))).unwrap();
    }
    net
}

fn assess(net: &mut MockNetwork, assessor: &str, keeper: &str, value: i64) {
    net.run(assessor, Assess { id: car(), keeper: party(keeper), value }).unwrap();
}

fn claim(number: &str, cause: &str, amount: i64) -> Insure {
    Insure::Claim(number.into(), Claim { cause: cause.into(), amount })
}

#[test]
fn policies_are_found_and_summed_by_their_claims() {
    let mut net = network(&["P1", "P2", "P3"]);
    assess(&mut net, "Insurer", "Alice", 9_000);
    for (number, cause, amount) in
        [("P1", "theft", 200), ("P1", "fire", 5_000), ("P2", "theft", 3_000)]
    {
        net.run("Insurer", claim(number, cause, amount)).unwrap();
    }
    let alice = net.node("Alice");
    let numbers = |criteria| {
        let page = alice.query(&VaultQuery::new(Criteria::of_type(Policy::TYPE).and(criteria)));
        let states = page.unwrap().states;
        Vec::from_iter(states.iter().map(|it| it.state.read::<Policy>().unwrap().number))
    };
    let theft = Criteria::column("cars_claims", "cause", Cmp::Equal, "theft");
    let large = Criteria::column("cars_claims", "amount", Cmp::Greater, 1_000_i64);
    assert_eq!(numbers(theft.clone().and(large.clone())), ["P1", "P2"]);
    assert_eq!(numbers(Criteria::has_row("cars_claims", [theft, large])), ["P2"]);
    assert_eq!(numbers(Criteria::Not(Box::new(Criteria::has_row("cars_claims", [])))), ["P3"]);

    let by_policy = AggregateQuery {
        group_by: vec![Field::column("cars_policies", "number")],
        aggregates: vec![Aggregate::Sum(Field::column("cars_claims", "amount"))],
        ..AggregateQuery::default()
    };
    let groups = alice.aggregate(&by_policy).unwrap();
    let totals = Vec::from_iter(groups.iter().filter_map(|it| it.values[0].as_integer()));
    assert_eq!(totals, [5_200, 3_000]);
}

#[test]
fn flow_follows_a_pointer_to_the_current_state_and_past_an_impostor() {
    let mut net = network(&["P1"]);
    assess(&mut net, "Mallory", "Insurer", 1_000_000);
    assert_contains(&failure(net.run("Insurer", claim("P1", "fire", 1))), "is not known");
    assess(&mut net, "Insurer", "Alice", 9_000);
    assert_eq!(net.node("Insurer").states::<Vehicle>().len(), 2);
    net.run("Insurer", claim("P1", "fire", 5_000)).unwrap();
    assess(&mut net, "Insurer", "Alice", 4_000);
    assert_contains(&failure(net.run("Insurer", claim("P1", "fire", 5_000))), "exceeds the value");
}

#[test]
fn contract_does_not_follow_a_pointer_to_an_impostor() {
    let vehicle = |assessor| Vehicle {
        id: car(),
        assessor: party(assessor).owning_key,
        keeper: party("Alice").owning_key,
        value: 9_000,
    };
    let mut ledger = TestLedger::new(&Cars);
    ledger.given("genuine", &vehicle("Insurer"));
    ledger.given("duplicate", &vehicle("Insurer"));
    ledger.given("impostor", &vehicle("Mallory"));
    ledger.given("policy", &policy("P1", &[]));

    // Mallory can neither name the insurer as the creator, nor use its signature for another command.
    let forged = ledger.transaction().output("forged", &vehicle("Insurer"));
    forged
        .command("cars.Assess", ["Mallory"])
        .command("cars.Insure", ["Insurer"])
        .tweak(|tx| tx.input("impostor").fails_with("creator of a linear state must not change"))
        .fails_with("must sign a cars.Assess");

    let claimed = ledger.transaction().input("policy");
    claimed
        .output("claimed", &policy("P1", &[("fire", 1)]))
        .command("cars.Insure", ["Insurer"])
        .reference("impostor")
        .tweak(|tx| tx.fails_with("must refer to one cars.Vehicle.State"))
        .reference("genuine")
        .tweak(|tx| tx.reference("duplicate").fails_with("must refer to one cars.Vehicle.State"))
        .verifies();
}
