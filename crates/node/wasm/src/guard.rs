//! Confines a package's flow to its own application and to what the operator has granted.
//!
//! [`Guard::authorise`] sees every call before the node performs it. The `check_` methods see loaded
//! data before the guest does, and [`Guard::screen`] sees a peer's transaction before any contract.
//! Decision 0057 explains the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::{mem, slice};

use quorate_flow::abi::{Call, Json};
use quorate_flow::standard::{ChangeNotary, ShareKey, UpgradeContract};
use quorate_flow::{Context, Flow, FlowError, Grants, LockTarget, Offer, Session, Supervisor};
use quorate_identity::PublicKey;
use quorate_ledger::contract_policy::{PLATFORM_APP, app_of, is_valid_app_name};
use quorate_ledger::vault::{Criteria, Field, SortKey};
use quorate_ledger::{
    AttachmentId, ComponentGroup, FilteredTransaction, NetworkBasis, SignedTransaction,
    StateAndRef, StateRef, TxId, WireTransaction,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::sandbox::sanitise;

/// Maximum length of a name that an application chooses, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// Maximum number of states whose application a flow remembers. It looks up the others.
const MAX_KNOWN_STATES: usize = 20_000;

type Apps = BTreeSet<String>;

/// What a call does with the states of an application.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    /// Locks, creates, spends or records them, or signs a command. It includes reading.
    Sign,
}

impl Access {
    fn granted(self, grants: Grants) -> Apps {
        match self {
            Self::Read => grants.read.into_iter().chain(grants.sign).collect(),
            Self::Sign => grants.sign,
        }
    }
}

/// The access control of one flow. A replay rebuilds its state, and reaches the same decisions.
pub(crate) struct Guard<'a> {
    app: &'a str,
    ctx: &'a Context,
    /// The applications of states that the flow has seen. A payment then needs no lookup.
    known: BTreeMap<StateRef, String>,
    /// The attachments whose content the flow has supplied.
    supplied: BTreeSet<AttachmentId>,
    /// The fresh keys that the flow has created, or found as participants in the vault. The flow's
    /// limit on exchanged bytes bounds their number.
    fresh_keys: BTreeSet<PublicKey>,
}

// Calls.
impl<'a> Guard<'a> {
    pub(crate) fn new(app: &'a str, ctx: &'a Context) -> Self {
        Self {
            app,
            ctx,
            known: BTreeMap::new(),
            supplied: BTreeSet::new(),
            fresh_keys: BTreeSet::new(),
        }
    }

    /// Refuses a call that exceeds the grants, and narrows its vault criteria to them.
    #[deny(clippy::wildcard_enum_match_arm, reason = "each new call needs a decision")]
    pub(crate) async fn authorise(&mut self, call: &mut Call) -> Result<(), FlowError> {
        match call {
            // These use only the flow's own sessions, or what all members of the network know.
            Call::Finish(_)
            | Call::Checked(_)
            | Call::Send(..)
            | Call::Receive(_)
            | Call::Close(_)
            | Call::Now
            | Call::Sleep(_)
            | Call::Entropy
            | Call::Party(_)
            | Call::PartyOfKey(_)
            | Call::Members
            | Call::Notaries
            | Call::NodesOf(_)
            | Call::NetworkParameters
            | Call::Basis(..)
            | Call::Contract(_)
            | Call::SendIdentities(..)
            | Call::ReceiveIdentities(_) => Ok(()),
            // A payer needs this, and it lists nothing.
            Call::FindAccount(_) => Ok(()),
            // Signing with it needs the same grants as with any other key.
            Call::FreshKey(_) => Ok(()),
            Call::OwnerOf(key) => self.require_keys(slice::from_ref(key)).await,
            // Any member can find this out with a payment.
            Call::CheckIssuer(app, _) if is_valid_app_name(app) => Ok(()),
            Call::CheckIssuer(app, _) => {
                Err(forbid(self.app, format!("name the application '{app}'")))
            }
            // The result has no content, and omits the history of fresh keys.
            Call::MissingTransactions(_) => Ok(()),
            // The `check_` methods decide on the data that these bring.
            Call::Transactions(_) | Call::States(_) => Ok(()),
            // Every session has a screen.
            Call::ReceiveTransaction(..)
            | Call::ReceiveFinality(..)
            | Call::ReceiveFinalityIf(..) => Ok(()),
            Call::SignTransaction(_, by) => self.require_keys(by).await,

            Call::OpenSession(_, flow) => self.require_name("open a session for the flow", flow),
            Call::SideEffect(name, _) => self.require_name("use the side effect", name),
            Call::Settings(name) if name == self.app => Ok(()),
            Call::Settings(name) => Err(forbid(self.app, format!("read the settings of '{name}'"))),

            Call::Query(Json(query)) => {
                let named = Apps::from_iter(query.sort.iter().filter_map(|it| sorted_app(&it.by)));
                self.narrow(Access::Read, &mut query.criteria, named).await
            }
            Call::Aggregate(Json(query)) => {
                let named = Apps::from_iter(query.fields().filter_map(field_app));
                self.narrow(Access::Read, &mut query.criteria, named).await
            }
            Call::LockStates(Json(criteria), target, _) => match target {
                LockTarget::References(states) => self.require_states(Access::Sign, states).await,
                LockTarget::Count(_) => self.narrow(Access::Sign, criteria, Apps::new()).await,
                LockTarget::Sum { schema, .. } => {
                    self.narrow_to_schema(schema, slice::from_mut(criteria)).await
                }
            },
            Call::SelectStates(Json(request)) => {
                self.narrow_to_schema(&request.schema, &mut request.alternatives).await
            }
            Call::AvoidStates(states) => self.require_states(Access::Sign, states).await,

            Call::StoreAttachment(data) => {
                self.supplied.insert(AttachmentId::of(data));
                Ok(())
            }
            Call::Attachment(id) => self.require_attachments(&[*id]).await,
            Call::MissingAttachments(ids) => self.require_attachments(ids).await,

            Call::Sign(wire, by) => {
                self.require_keys(by).await?;
                self.require(Access::Sign, signed_apps(wire, by)).await?;
                self.require_transactions(Access::Sign, vec![wire.as_ref()]).await
            }
            Call::SignTearOff(tear_off, by) => self.require_tear_off(tear_off, by).await,
            // The package's own contract would see the states, and could return them in its error.
            Call::Verify(tx, parents, _) => {
                let all = Vec::from_iter(parents.iter().chain([&*tx]).map(|it| it.wire().as_ref()));
                self.require_transactions(Access::Read, all).await
            }
            // The peer gets the backchain. An incomplete transaction may be recorded as in flight.
            Call::SendTransaction(_, tx) => {
                let is_complete = tx.missing_signers().is_empty();
                let access = if is_complete { Access::Read } else { Access::Sign };
                self.require_transactions(access, vec![tx.wire().as_ref()]).await
            }
            Call::Record(transactions, ..) => {
                let all = Vec::from_iter(transactions.iter().map(|it| it.wire().as_ref()));
                self.require_transactions(Access::Sign, all).await
            }
            Call::CollectSignatures(tx, _) | Call::Finalise(tx, _) | Call::Notarise(tx) => {
                self.require_transactions(Access::Sign, vec![tx.wire().as_ref()]).await
            }
            Call::StandardFlow(name, Json(arguments)) => match name.as_str() {
                ChangeNotary::NAME => {
                    let flow: ChangeNotary = parse_arguments(arguments)?;
                    self.require_states(Access::Sign, &flow.states).await
                }
                UpgradeContract::NAME => {
                    let flow: UpgradeContract = parse_arguments(arguments)?;
                    self.require(Access::Sign, [app_of(&flow.contract).to_owned()].into()).await
                }
                ShareKey::NAME => {
                    let flow: ShareKey = parse_arguments(arguments)?;
                    self.require_keys(&[flow.key]).await
                }
                _ => Err(forbid(self.app, format!("run the flow '{name}'"))),
            },
        }
    }

    /// Checks loaded states before the guest sees them.
    pub(crate) async fn check_states(&mut self, states: &[StateAndRef]) -> Result<(), FlowError> {
        let apps = Apps::from_iter(states.iter().map(|it| app_of(&it.state.contract.name).into()));
        self.require(Access::Read, apps).await?;
        for found in states {
            self.remember_one(found.reference, &found.state.contract.name);
        }
        Ok(())
    }

    /// Returns the error for an operation on `states` that has failed with `error`. A hidden state must
    /// give the same error as an unknown one, or a package could test whether a backchain ends here.
    pub(crate) async fn conceal(&mut self, states: &[StateRef], error: FlowError) -> FlowError {
        if states.is_empty() {
            return error;
        }
        let ids = Vec::from_iter(BTreeSet::from_iter(states.iter().map(|it| it.tx)));
        let missing = match Supervisor(self.ctx).missing_or_hidden(ids).await {
            Ok(missing) => BTreeSet::from_iter(missing),
            Err(error) => return error,
        };
        let first = states.iter().find(|it| missing.contains(&it.tx));
        first.map_or(error, |state| FlowError::unknown(format_args!("state {state}")))
    }

    /// Returns the basis of a new transaction, as if the node lacked the hidden `parents` that the
    /// package may not read.
    pub(crate) async fn basis(
        &mut self,
        signers: BTreeSet<PublicKey>,
        parents: Vec<TxId>,
    ) -> Result<NetworkBasis, FlowError> {
        let mut visible = BTreeSet::from_iter(parents.iter().copied());
        let basis = self.ctx.basis(signers.clone(), visible.clone()).await?;
        if basis.stale_signers.is_empty() {
            return Ok(basis);
        }
        let hidden = Supervisor(self.ctx).missing_or_hidden(parents).await?;
        if hidden.is_empty() {
            return Ok(basis);
        }
        for id in &hidden {
            visible.remove(id);
        }
        let mut readable = self.ctx.transactions(hidden).await?;
        self.filter_transactions(&mut readable).await?;
        visible.extend(readable.iter().map(SignedTransaction::id));
        self.ctx.basis(signers, visible).await
    }

    /// Checks loaded transactions before the guest sees them. Removes the hidden ones if it may not read
    /// them all, as if the node lacked those.
    pub(crate) async fn filter_transactions(
        &mut self,
        transactions: &mut Vec<SignedTransaction>,
    ) -> Result<(), FlowError> {
        if self.check_transactions(transactions).await.is_ok() {
            return Ok(());
        }
        let ids = Vec::from_iter(transactions.iter().map(SignedTransaction::id));
        let hidden = BTreeSet::from_iter(Supervisor(self.ctx).missing_or_hidden(ids).await?);
        transactions.retain(|it| !hidden.contains(&it.id()));
        self.check_transactions(transactions).await
    }

    async fn check_transactions(
        &mut self,
        transactions: &[SignedTransaction],
    ) -> Result<(), FlowError> {
        let mut apps = Apps::new();
        for wire in transactions.iter().map(SignedTransaction::wire) {
            apps.extend(output_apps(wire));
            apps.extend(command_apps(wire.commands().iter().map(|it| it.kind.as_str())));
        }
        self.require(Access::Read, apps).await?;
        transactions.iter().for_each(|it| self.remember_outputs(it.wire()));
        Ok(())
    }

    /// Returns a copy of `session` in which a peer's transaction needs `access`. Its outputs would
    /// otherwise enter the vault without the checks of their own application's responders.
    pub(crate) fn screen(&self, session: Session, access: Access) -> Session {
        let app = self.app.to_owned();
        let supplied = self.supplied.clone();
        Supervisor(self.ctx).screened(session, move |ctx, offer| {
            let app = app.clone();
            let supplied = supplied.clone();
            async move {
                Guard { supplied, ..Guard::new(&app, &ctx) }.require_offer(access, offer).await
            }
        })
    }

    /// Notes the applications of `states`, which must come from the vault, and lets the flow use their
    /// fresh participants. Those have signed the states, so a package cannot choose them.
    pub(crate) fn remember<'s>(&mut self, states: impl IntoIterator<Item = &'s StateAndRef>) {
        for found in states {
            self.remember_one(found.reference, &found.state.contract.name);
            let participants = found.state.participants.iter();
            self.fresh_keys.extend(participants.filter(|key| key.is_fresh()).cloned());
        }
    }

    /// Lets the flow use a fresh key that it has created.
    pub(crate) fn remember_created(&mut self, key: &PublicKey) {
        self.fresh_keys.insert(key.clone());
    }

    pub(crate) fn remember_outputs(&mut self, wire: &WireTransaction) {
        for (index, output) in (0..).zip(wire.outputs()) {
            self.remember_one(StateRef::new(wire.id(), index), &output.contract.name);
        }
    }
}

// Rules.
impl Guard<'_> {
    fn remember_one(&mut self, state: StateRef, contract: &str) {
        if self.known.len() < MAX_KNOWN_STATES {
            self.known.entry(state).or_insert_with(|| app_of(contract).to_owned());
        }
    }

    async fn grants(&mut self) -> Result<Grants, FlowError> {
        Supervisor(self.ctx).grants(self.app).await
    }

    fn require_name(&self, action: &str, name: &str) -> Result<(), FlowError> {
        match is_own_name(self.app, name) {
            true => Ok(()),
            false => Err(forbid(self.app, format!("{action} '{name}'"))),
        }
    }

    /// Reads the grants only if there is another application in `apps`.
    async fn require(&mut self, access: Access, apps: Apps) -> Result<(), FlowError> {
        if apps.iter().all(|it| it == self.app) {
            return Ok(());
        }
        self.allowed_apps(access, apps).await.map(drop)
    }

    /// Returns all applications to which the flow has `access`, if they include the `needed` ones.
    async fn allowed_apps(&mut self, access: Access, needed: Apps) -> Result<Apps, FlowError> {
        let app = self.app;
        let mut allowed = access.granted(self.grants().await?);
        allowed.insert(app.to_owned());
        let Some(other) = needed.difference(&allowed).next() else {
            return Ok(allowed);
        };
        let (action, key) = match access {
            Access::Read => ("read the states of", "read"),
            Access::Sign => ("sign for or change the states of", "sign"),
        };
        let reason = match other.as_str() {
            "" => format!(
                "use a state or command that belongs to no application; start its name with '{app}.'"
            ),
            PLATFORM_APP => "use the states or commands of the node itself".to_owned(),
            _ => format!(
                "{action} '{other}'; to allow it, add {other} to cordapps.grants.{app}.{key} in \
                 node.conf"
            ),
        };
        Err(forbid(app, reason))
    }

    /// Restricts `criteria` to the allowed applications. Naming another one is an error, because an
    /// empty result would hide the missing grant.
    async fn narrow(
        &mut self,
        access: Access,
        criteria: &mut Criteria,
        mut named: Apps,
    ) -> Result<(), FlowError> {
        add_named_apps(criteria, &mut named);
        restrict(criteria, Vec::from_iter(self.allowed_apps(access, named).await?));
        Ok(())
    }

    /// Restricts the alternatives of a selection to the application whose column it sums.
    async fn narrow_to_schema(
        &mut self,
        schema: &str,
        alternatives: &mut [Criteria],
    ) -> Result<(), FlowError> {
        let owner = app_of_schema(schema);
        self.require(Access::Sign, [owner.to_owned()].into()).await?;
        for criteria in alternatives {
            restrict(criteria, vec![owner.to_owned()]);
        }
        Ok(())
    }

    async fn require_states(
        &mut self,
        access: Access,
        states: &[StateRef],
    ) -> Result<(), FlowError> {
        let mut apps = Apps::new();
        let mut unknown = Vec::new();
        for state in states {
            match self.known.get(state) {
                Some(app) => drop(apps.insert(app.clone())),
                None => unknown.push(*state),
            }
        }
        self.require(access, apps).await?;
        let checked = match Supervisor(self.ctx).apps_of(&unknown).await {
            Ok(apps) => self.require(access, apps).await,
            Err(error) => Err(error),
        };
        match checked {
            Ok(()) => Ok(()),
            Err(error) => Err(self.conceal(&unknown, error).await),
        }
    }

    /// Checks everything that the guest's own `transactions` contain or name.
    async fn require_transactions(
        &mut self,
        access: Access,
        transactions: Vec<&WireTransaction>,
    ) -> Result<(), FlowError> {
        let ids = BTreeSet::from_iter(transactions.iter().map(|it| it.id()));
        for wire in transactions {
            // The states that these transactions produce are checked as outputs.
            let others = |states: &[StateRef]| {
                Vec::from_iter(states.iter().copied().filter(|it| !ids.contains(&it.tx)))
            };
            let inputs = others(wire.inputs());
            let references = others(wire.references());
            self.require(access, output_apps(wire)).await?;
            self.require_states(access, &inputs).await?;
            self.require_states(Access::Read, &references).await?;
            self.require_attachments(wire.attachments()).await?;
            self.remember_outputs(wire);
        }
        Ok(())
    }

    async fn require_offer(&mut self, access: Access, offer: Offer) -> Result<(), FlowError> {
        let wire = offer.transaction.wire();
        let mut apps = offer.input_apps;
        apps.extend(output_apps(wire));
        // Any fresh key may be this node's.
        let fresh_keys = wire.party_signers().filter(|key| key.is_fresh()).cloned();
        apps.extend(signed_apps(
            wire,
            &Vec::from_iter(fresh_keys.chain([self.ctx.me().owning_key])),
        ));
        self.require(access, apps).await?;
        self.require(Access::Read, offer.reference_apps).await?;
        self.require_attachments(wire.attachments()).await
    }

    async fn require_attachments(&mut self, ids: &[AttachmentId]) -> Result<(), FlowError> {
        if ids.iter().all(|it| self.supplied.contains(it)) || self.grants().await?.attachments {
            return Ok(());
        }
        Err(self.lacks("use the node's attachments", "attachments"))
    }

    /// A package could otherwise take a fresh key from another application's backchain, and find out
    /// whether it is this node's. The result does not depend on that.
    async fn require_keys(&mut self, keys: &[PublicKey]) -> Result<(), FlowError> {
        let is_usable = |key: &PublicKey| !key.is_fresh() || self.fresh_keys.contains(key);
        if keys.iter().all(is_usable) || self.grants().await?.fresh_keys {
            return Ok(());
        }
        let action = "use a fresh key that its flow has neither created nor found in the vault";
        Err(self.lacks(action, "freshKeys"))
    }

    /// The states may be hidden, so this relies on contracts to accept a signature only for the
    /// commands that list its key.
    async fn require_tear_off(
        &mut self,
        tear_off: &FilteredTransaction,
        by: &[PublicKey],
    ) -> Result<(), FlowError> {
        if !self.grants().await?.sign_tear_offs {
            return Err(self.lacks("sign a tear-off", "signTearOffs"));
        }
        self.require_keys(by).await?;
        let app = self.app;
        let hidden = |error| forbid(app, format!("sign this tear-off: {error}"));
        tear_off.check_all_visible(ComponentGroup::Notary).map_err(hidden)?;
        tear_off.check_all_visible(ComponentGroup::Submitter).map_err(hidden)?;
        for key in by {
            tear_off.check_commands_visible(key).map_err(hidden)?;
            // The key may become a notary's later, and a recovery trusts what the node has submitted.
            let notary = tear_off.notary().map(|it| &it.owning_key);
            if [notary, tear_off.submitter()].contains(&Some(key)) {
                return Err(forbid(app, "sign a tear-off as its notary or submitter"));
            }
        }
        // This includes the node's own commands, because a notary change can hide any states.
        let commands = tear_off.commands();
        let apps = Apps::from_iter(commands.iter().map(|(_, it)| app_of(&it.kind).to_owned()));
        self.require(Access::Sign, apps).await
    }

    fn lacks(&self, action: &str, key: &str) -> FlowError {
        let app = self.app;
        let remedy = format!("to allow it, set cordapps.grants.{app}.{key} = true in node.conf");
        forbid(app, format!("{action}; {remedy}"))
    }
}

fn restrict(criteria: &mut Criteria, apps: Vec<String>) {
    *criteria = mem::replace(criteria, Criteria::All).and(Criteria::Apps(apps));
}

/// Adds the applications whose types, contracts or tables `criteria` ask for.
fn add_named_apps(criteria: &Criteria, apps: &mut Apps) {
    match criteria {
        Criteria::StateTypes(names) | Criteria::Contracts(names) => {
            apps.extend(names.iter().map(|name| app_of(name).to_owned()));
        }
        Criteria::Column { schema, .. } | Criteria::HasRow { schema, .. } => {
            apps.insert(app_of_schema(schema).to_owned());
        }
        Criteria::And(parts) | Criteria::Or(parts) => {
            parts.iter().for_each(|part| add_named_apps(part, apps));
        }
        _ => {}
    }
}

fn sorted_app(key: &SortKey) -> Option<String> {
    let SortKey::Column { schema, .. } = key else { return None };
    Some(app_of_schema(schema).to_owned())
}

fn field_app(field: &Field) -> Option<String> {
    let Field::Column { schema, .. } = field else { return None };
    Some(app_of_schema(schema).to_owned())
}

fn output_apps(wire: &WireTransaction) -> Apps {
    wire.outputs().iter().map(|state| app_of(&state.contract.name).to_owned()).collect()
}

/// Returns the applications of the commands that need one of `keys`, or one of their accounts.
fn signed_apps(wire: &WireTransaction, keys: &[PublicKey]) -> Apps {
    let commands = wire.commands().iter();
    let is_listed = |key: &PublicKey| keys.contains(key) || keys.contains(key.host());
    let signed = commands.filter(|it| it.signers.iter().any(is_listed));
    command_apps(signed.map(|it| it.kind.as_str()))
}

/// Leaves out notary changes and contract upgrades, for which the states decide.
fn command_apps<'k>(kinds: impl Iterator<Item = &'k str>) -> Apps {
    kinds.map(app_of).filter(|app| *app != PLATFORM_APP).map(str::to_owned).collect()
}

/// Returns the application that owns a schema, such as `cash` for `cash` and `cash_iou`.
pub(crate) fn app_of_schema(schema: &str) -> &str {
    schema.split_once('_').map_or(schema, |(app, _)| app)
}

/// Returns true if `name` is short, printable and in the namespace of `app`.
pub(crate) fn is_own_name(app: &str, name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES
        && name.bytes().all(|byte| byte.is_ascii_graphic())
        && app_of(name) == app
}

pub(crate) fn parse_arguments<F: DeserializeOwned>(arguments: &Value) -> Result<F, FlowError> {
    F::deserialize(arguments)
        .map_err(|error| FlowError::internal(sanitise(format!("invalid arguments: {error}"))))
}

/// Builds the error for a refused `action`. Peers do not receive its text.
pub(crate) fn forbid(app: &str, action: impl AsRef<[u8]>) -> FlowError {
    FlowError::internal(format!("application {app} may not {}", sanitise(action)))
}
