//! Sets up the customers of the scenario `account-payment`.

use anyhow::Result;
use quorate_flow::Flow as _;
use quorate_flow::standard::{CreateAccount, ShareAccount};
use quorate_identity::X500Name;
use quorate_rpc::Client;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::load::run_flow;
use super::progress;

/// The number of accounts that are created at once.
const CONCURRENCY: usize = 64;

fn name(number: u32) -> String {
    format!("customer-{number}")
}

/// Creates `count` accounts on both nodes, and makes the payee's known to the payer.
pub(super) async fn create(
    payer: &Client,
    payer_name: &X500Name,
    payee: &Client,
    count: u32,
) -> Result<()> {
    progress::announce(&format!("creating {count} accounts on each node"));
    let mut tasks = JoinSet::new();
    for first in 0..CONCURRENCY as u32 {
        let payer = payer.clone();
        let payee = payee.clone();
        let with = payer_name.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(CONCURRENCY) {
                let name = name(number);
                run_flow(&payer, CreateAccount::NAME, &json!({ "name": name })).await?;
                run_flow(&payee, CreateAccount::NAME, &json!({ "name": name })).await?;
                run_flow(&payee, ShareAccount::NAME, &json!({ "name": name, "with": with }))
                    .await?;
            }
            anyhow::Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Returns a copy of a flow's arguments for each account, in which each of `fields` names it.
pub(super) fn for_each(arguments: &Value, fields: &[&str], count: u32) -> Vec<Value> {
    let with_account = |number| {
        let mut arguments = arguments.clone();
        fields.iter().for_each(|field| arguments[field] = json!(name(number)));
        arguments
    };
    (0..count).map(with_account).collect()
}
