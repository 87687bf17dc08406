//! The flows of clients, and the responders of oracles.

use std::time::Duration;

use quorate_flow::standard::finalise;
use quorate_flow::{Context, Flow, FlowError, HttpRequest, Responder, Session};
use quorate_identity::X500Name;
use quorate_ledger::{
    Command, Component, ComponentGroup, ContractState, FilteredTransaction, SignedTransaction,
    TransactionBuilder, TransactionSignature, TransactionState, WireTransaction, canonical,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::contract::{ATTEST, CONVERT, Conversion, Rate};

/// How long a flow waits for each message.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The section `apps.oracle` of a node's configuration.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Settings {
    /// The oracle whose rates this node uses.
    trusted_oracle: Option<X500Name>,
    /// The currency pairs for which this node is an oracle.
    pairs: Vec<String>,
}

/// Records the value of an amount at the trusted oracle's current rate.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Convert {
    /// The two currencies, such as `GBPUSD`.
    pub pair: String,
    /// The amount in the first currency. The oracle does not see it.
    pub amount: u64,
}

impl Flow for Convert {
    const NAME: &'static str = "oracle.Convert";
    type Output = Conversion;

    async fn call(self, ctx: Context) -> Result<Conversion, FlowError> {
        let Some(oracle) = ctx.settings::<Settings>("oracle").await?.trusted_oracle else {
            return Err(failed("set apps.oracle.trustedOracle in node.conf"));
        };
        let session = ctx.session(&oracle).await?.with_timeout(TIMEOUT);
        let rate: Rate = session.send_and_receive(&self.pair).await?;
        if rate.pair != self.pair {
            return Err(session.malformed("the requested rate", "the pair differs"));
        }
        let Some(converted) = rate.convert(self.amount) else {
            // The oracle would receive the text of `FlowError::failed`.
            return Err(FlowError::internal("the amount is too large to convert"));
        };
        let conversion = Conversion {
            owner: ctx.me(),
            oracle: ctx.party(&oracle).await?,
            rate,
            amount: self.amount,
            converted,
        };
        let wire = build(&ctx, &conversion).await?;

        let is_shown = |part: &Component| match part {
            Component::Command(command) => command.kind == ATTEST,
            Component::Notary(_) | Component::Submitter(_) => true,
            _ => false,
        };
        let tear_off = FilteredTransaction::build(&wire, is_shown).map_err(failed)?;
        let mut signatures: Vec<TransactionSignature> = session.send_and_receive(&tear_off).await?;
        signatures.extend(ctx.sign(&wire, vec![ctx.me().owning_key]).await?);
        let signed = SignedTransaction::new(wire, signatures).map_err(failed)?;
        finalise(&ctx, &signed, &[]).await?;
        Ok(conversion)
    }
}

async fn build(ctx: &Context, state: &Conversion) -> Result<WireTransaction, FlowError> {
    let Some(notary) = ctx.notaries().await?.into_iter().next() else {
        return Err(failed("this network has no notary"));
    };
    let code = ctx.contract(Conversion::CONTRACT).await?.code;
    let builder = TransactionBuilder::new(notary.identity.clone())
        .add_output(TransactionState::new(state, code, notary.identity))
        .add_command(Command::new(CONVERT, [state.owner.owning_key.clone()]))
        .add_command(Command::new(ATTEST, [state.oracle.owning_key.clone()]).with_data(&state.rate))
        .submitter(ctx.me().owning_key);
    ctx.build(builder).await
}

/// The oracle's side of [`Convert`]. It quotes a rate, and then signs a tear-off with that rate.
pub(crate) struct Attest;

impl Responder for Attest {
    const INITIATED_BY: &'static str = Convert::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let session = session.with_timeout(TIMEOUT);
        let key = ctx.me().owning_key;
        // A notary's signature on a tear-off could pass for the notarisation of hidden inputs.
        let notaries = ctx.notaries().await?;
        if notaries.iter().any(|it| it.identity.owning_key == key) {
            return Err(failed("a notary cannot be an oracle"));
        }
        let rate = fetch_rate(&ctx, session.receive().await?).await?;

        let tear_off: FilteredTransaction = session.send_and_receive(&rate).await?;
        tear_off.check_commands_visible(&key).map_err(failed)?;
        match tear_off.commands()[..] {
            [(_, only)] if only.kind == ATTEST && only.data == canonical::encode(&rate) => {}
            _ => return Err(failed("expected one command, with the quoted rate")),
        }
        // The list of notaries can change, and a recovery trusts what its node has submitted.
        tear_off.check_all_visible(ComponentGroup::Notary).map_err(failed)?;
        tear_off.check_all_visible(ComponentGroup::Submitter).map_err(failed)?;
        let notary = tear_off.notary().map(|it| &it.owning_key);
        if [notary, tear_off.submitter()].contains(&Some(&key)) {
            return Err(failed("the oracle cannot be the notary or the submitter"));
        }
        let signatures = ctx.sign_tear_off(&tear_off, vec![key]).await?;
        session.send(&signatures).await
    }
}

/// The response of the rate service.
#[derive(Deserialize)]
struct Quote {
    millionths: u64,
}

async fn fetch_rate(ctx: &Context, pair: String) -> Result<Rate, FlowError> {
    let settings: Settings = ctx.settings("oracle").await?;
    if !settings.pairs.contains(&pair) {
        return Err(failed("this node does not quote that currency pair"));
    }
    let request = HttpRequest::get("latest").query("pair", &pair);
    let quote: Quote = ctx.http("oracle.rates", &request).await?.json()?;
    Ok(Rate { pair, millionths: quote.millionths, at: ctx.now().await? })
}

/// Lists the members of the network that offer to quote a currency pair.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FindOracles {
    /// The two currencies, such as `GBPUSD`.
    pub pair: String,
}

impl Flow for FindOracles {
    const NAME: &'static str = "oracle.FindOracles";
    type Output = Vec<X500Name>;

    async fn call(self, ctx: Context) -> Result<Vec<X500Name>, FlowError> {
        let mut oracles = Vec::new();
        for member in ctx.members().await? {
            let session = ctx.session(&member.name).await?.with_timeout(TIMEOUT);
            // An error means that the member is offline or lacks this application.
            if session.send_and_receive(&self.pair).await == Ok(true) {
                oracles.push(member.name);
            }
            session.close().await?;
        }
        Ok(oracles)
    }
}

/// Every member's side of [`FindOracles`].
pub(crate) struct AnswerSearch;

impl Responder for AnswerSearch {
    const INITIATED_BY: &'static str = FindOracles::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let pair = session.receive_within(TIMEOUT).await?;
        let settings: Settings = ctx.settings("oracle").await?;
        session.send(&settings.pairs.contains(&pair)).await
    }
}

fn failed(reason: impl ToString) -> FlowError {
    FlowError::failed(reason.to_string())
}
