//! Decides which currency codes this node's flows accept: those of ISO 4217, and those that the
//! operator lists in `apps.cash.additionalCurrencies`.
//!
//! This is the policy of one node, so only flows apply it. Contracts and decoders accept any three
//! upper-case letters, because all nodes must agree on whether a transaction is valid. For the same
//! reason, the number of decimal places of a currency is not configurable.

use std::collections::BTreeSet;

use quorate_flow::{Context, FlowError};
use quorate_ledger::vault::{Cmp, Criteria, PageRequest, VaultQuery};
use quorate_tokens::FungibleKind as _;
use serde::Deserialize;

use crate::APP_NAME;
use crate::cash::Money;
use crate::currency::Currency;

/// The codes of ISO 4217, list one, and those withdrawn from it since 2023. Never remove a code:
/// flows perform different operations for other codes, so suspended flows would fail to replay.
/// For the same reason, a new code may apply only to flows with a new API version.
const ISO_4217: &str = "\
    AED AFN ALL AMD ANG AOA ARS AUD AWG AZN BAM BBD BDT BGN BHD BIF BMD BND BOB BOV BRL BSD BTN \
    BWP BYN BZD CAD CDF CHE CHF CHW CLF CLP CNY COP COU CRC CUC CUP CVE CZK DJF DKK DOP DZD EGP \
    ERN ETB EUR FJD FKP GBP GEL GHS GIP GMD GNF GTQ GYD HKD HNL HRK HTG HUF IDR ILS INR IQD IRR \
    ISK JMD JOD JPY KES KGS KHR KMF KPW KRW KWD KYD KZT LAK LBP LKR LRD LSL LYD MAD MDL MGA MKD \
    MMK MNT MOP MRU MUR MVR MWK MXN MXV MYR MZN NAD NGN NIO NOK NPR NZD OMR PAB PEN PGK PHP PKR \
    PLN PYG QAR RON RSD RUB RWF SAR SBD SCR SDG SEK SGD SHP SLE SLL SOS SRD SSP STN SVC SYP SZL \
    THB TJS TMT TND TOP TRY TTD TWD TZS UAH UGX USD USN UYI UYU UYW UZS VED VES VND VUV WST XAD \
    XAF XAG XAU XBA XBB XBC XBD XCD XCG XDR XOF XPD XPF XPT XSU XTS XUA XXX YER ZAR ZMW ZWG ZWL";

/// The section `apps.cash` of the node's configuration.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Settings {
    additional_currencies: BTreeSet<Currency>,
}

/// Fails unless this node may create cash or an IOU in `currency`.
pub(crate) async fn check_new(ctx: &Context, currency: Currency) -> Result<(), FlowError> {
    match is_listed(ctx, currency).await? {
        true => Ok(()),
        false => Err(unlisted_error(ctx, currency)),
    }
}

/// Fails unless this node may spend cash in `currency`. Cash that is already in the vault stays
/// spendable, whatever its code.
pub(crate) async fn check_spendable(ctx: &Context, currency: Currency) -> Result<(), FlowError> {
    if is_listed(ctx, currency).await? {
        return Ok(());
    }
    let code = currency.to_string();
    let in_currency =
        Criteria::column(Money::NAMES.schema, Money::NAMES.unit_column, Cmp::Equal, code);
    let mut query = VaultQuery::new(Criteria::unconsumed().and(in_currency));
    query.page = PageRequest::first(1);
    match ctx.query(query).await?.states.is_empty() {
        true => Err(unlisted_error(ctx, currency)),
        false => Ok(()),
    }
}

async fn is_listed(ctx: &Context, currency: Currency) -> Result<bool, FlowError> {
    // A currency has three letters, so it can only match a whole entry.
    if ISO_4217.contains(currency.as_str()) {
        return Ok(true);
    }
    let settings: Settings = ctx.settings(APP_NAME).await?;
    Ok(settings.additional_currencies.contains(&currency))
}

fn unlisted_error(ctx: &Context, currency: Currency) -> FlowError {
    FlowError::failed(format!(
        "{currency} is not an ISO 4217 currency code; correct it, or add it to \
         apps.cash.additionalCurrencies in the node.conf of {}",
        ctx.me()
    ))
}
