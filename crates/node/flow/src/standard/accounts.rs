//! The flows that create accounts, list them and make them known to other members.

use quorate_identity::X500Name;
use quorate_ledger::account::{Account, AccountLookup, AccountName, CREATE_ACCOUNT};
use quorate_ledger::vault::{PageRequest, Sort, SortKey, VaultQuery};
use quorate_ledger::{Command, SignedTransaction, TransactionBuilder};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{Flow, Responder};
use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::standard::finality::{PARTY_TIMEOUT, distribute_final, finalise, receive_finality_if};

const ACCOUNTS_PER_PAGE: u32 = 200;

/// A flow that creates an account on this node. If the account exists, it only returns it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateAccount {
    /// The name of the account.
    pub name: AccountName,
}

impl Flow for CreateAccount {
    const NAME: &'static str = "quorate.CreateAccount";
    type Output = Account;

    async fn call(self, ctx: Context) -> Result<Account, FlowError> {
        let lookup = AccountLookup::Named(ctx.me().owning_key, self.name.clone());
        if let Some(existing) = ctx.find_account(lookup).await? {
            return Ok(existing);
        }
        // A concurrent flow would create an equal state, which does no harm.
        let account = ctx.derive_account(self.name).await?;
        create(&ctx, &account).await?;
        Ok(account)
    }
}

async fn create(ctx: &Context, account: &Account) -> Result<SignedTransaction, FlowError> {
    let notary = ctx.default_notary().await?;
    let builder = TransactionBuilder::new(notary.clone())
        .add_output(ctx.new_state(account, &notary).await?)
        .add_command(Command::new(CREATE_ACCOUNT, [ctx.me().owning_key]));
    finalise(ctx, &ctx.build_and_sign(builder).await?, &[]).await
}

/// Returns the transaction of the newest state that `query` finds, unless it is stale. Peers refuse a
/// stale account or key link, so its host must then create an equal one.
pub(super) async fn newest_creation(
    ctx: &Context,
    mut query: VaultQuery,
) -> Result<Option<SignedTransaction>, FlowError> {
    query.sort = vec![Sort { by: SortKey::Recorded, descending: true }];
    let Some(newest) = ctx.query(query).await?.states.pop() else { return Ok(None) };
    match ctx.transactions(vec![newest.state.reference.tx]).await?.pop() {
        Some(creation) if !ctx.is_stale(creation.wire()).await? => Ok(Some(creation)),
        _ => Ok(None),
    }
}

/// A flow that makes one of this node's accounts known to another member, which can then pay it.
/// The member learns its name and key, and none of its states. This cannot be undone.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareAccount {
    /// The name of the account.
    pub name: AccountName,
    /// The legal name of the member.
    pub with: X500Name,
}

impl Flow for ShareAccount {
    const NAME: &'static str = "quorate.ShareAccount";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let key = ctx.own_key(Some(&self.name)).await?;
        if self.with == ctx.me().name {
            return Ok(());
        }
        let creation = match newest_creation(&ctx, AccountLookup::Key(key.clone()).query()).await? {
            Some(creation) => creation,
            None => create(&ctx, &Account { name: self.name, key }).await?,
        };
        let session = ctx.session(&self.with).await?.with_timeout(PARTY_TIMEOUT);
        distribute_final(&ctx, &creation, &[session]).await
    }
}

/// The responder for [`ShareAccount`].
pub(super) struct ReceiveAccount;

impl Responder for ReceiveAccount {
    const INITIATED_BY: &'static str = ShareAccount::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let sender = ctx.party(session.counterparty()).await?.owning_key;
        // The contract allows nothing else in the transaction.
        let check = |transaction: SignedTransaction| async move {
            match &transaction.wire().outputs_of::<Account>()?[..] {
                [account] if *account.key.host() == sender => Ok(()),
                _ => Err(FlowError::failed("only its host can make an account known")),
            }
        };
        receive_finality_if(&ctx, &session, StatesToRecord::AllVisible, check).await?;
        Ok(())
    }
}

/// A flow that lists up to 200 accounts of one host, in the database's order of their names.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListAccounts {
    /// The legal name of a member that has made accounts known to this node. Defaults to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<X500Name>,
    /// The last name of the previous result. An empty result ends the list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<AccountName>,
}

impl Flow for ListAccounts {
    const NAME: &'static str = "quorate.ListAccounts";
    type Output = Vec<Account>;

    async fn call(self, ctx: Context) -> Result<Vec<Account>, FlowError> {
        let host = ctx.owner_key(&self.host.unwrap_or(ctx.me().name), None).await?;
        let mut query = Account::listing(&host, self.after.as_ref());
        query.page = PageRequest::first(ACCOUNTS_PER_PAGE);
        let states = ctx.query(query).await?.states;
        let accounts = states.iter().map(|found| found.state.read());
        let mut accounts = accounts.collect::<Result<Vec<Account>, _>>()?;
        accounts.dedup_by(|later, first| later.name == first.name);
        Ok(accounts)
    }
}
