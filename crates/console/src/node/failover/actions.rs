//! The actions on an instance: which ones apply, what they will do, and their RPC calls.

use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::Response;
use quorate_rpc::api::{InstanceStatus, is_running};
use quorate_rpc::{Method, methods};
use serde::Deserialize;

use super::{History, Link, PAGE, millis};
use crate::format;
use crate::node::action::{Confirmation, done};
use crate::node::session::Session;
use crate::page::{Page, PageError};

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    HandOver,
    Prefer,
    ClearPreference,
    Drain,
    Undrain,
    Remove,
}

#[derive(Deserialize)]
pub(super) struct ActionQuery {
    action: Action,
    instance: String,
    /// The lease generation that a handover ends.
    #[serde(default)]
    generation: u64,
}

impl Action {
    const ALL: [Self; 6] = [
        Self::HandOver,
        Self::Prefer,
        Self::ClearPreference,
        Self::Drain,
        Self::Undrain,
        Self::Remove,
    ];

    fn label(self) -> &'static str {
        match self {
            Self::HandOver => "Hand over",
            Self::Prefer => "Prefer",
            Self::ClearPreference => "Clear preference",
            Self::Drain => "Drain",
            Self::Undrain => "Undrain",
            Self::Remove => "Remove",
        }
    }

    fn method(self) -> Method {
        match self {
            Self::HandOver => Method::HandOver,
            Self::Prefer | Self::ClearPreference => Method::SetInstancePreferred,
            Self::Drain | Self::Undrain => Method::SetInstanceDrained,
            Self::Remove => Method::RemoveInstance,
        }
    }

    fn applies(self, history: &History, target: &InstanceStatus) -> bool {
        match (self, history.data.mode.as_str()) {
            _ if history.data.instance.is_none() => false,
            (Self::HandOver, "hot-cold" | "hot-warm") => {
                target.role == "active" && history.is_responding(target)
            }
            (Self::Remove, _) => target.role == "down" && target.generation.is_none(),
            (Self::Prefer, "hot-warm") => !target.preferred,
            (Self::ClearPreference, "hot-warm") => target.preferred,
            (Self::Drain, "hot-warm" | "hot-hot") => !target.drained,
            (Self::Undrain, "hot-warm" | "hot-hot") => target.drained,
            _ => false,
        }
    }

    fn url(self, target: &InstanceStatus) -> String {
        let action = self.label().to_lowercase().replace(' ', "-");
        let generation = target.generation.filter(|_| self == Self::HandOver);
        let generation = generation.map(|it| it.to_string()).unwrap_or_default();
        format::url(
            "instance-action",
            &[("action", &action), ("instance", &target.instance), ("generation", &generation)],
        )
    }
}

/// Returns the actions that the user can take on `target`.
pub(super) fn links(history: &History, target: &InstanceStatus, session: &Session) -> Vec<Link> {
    let is_offered = |it: &Action| it.applies(history, target) && session.may_call(it.method());
    let link = |action: Action| Link { label: action.label(), url: action.url(target) };
    Action::ALL.into_iter().filter(is_offered).map(link).collect()
}

pub(super) async fn confirm(
    session: Session,
    Query(query): Query<ActionQuery>,
) -> Result<Page, PageError> {
    let action = query.action;
    session.require(action.method())?;
    let history = History::load(&session).await?;
    let is_target = |it: &&InstanceStatus| {
        let is_current = action != Action::HandOver || it.generation == Some(query.generation);
        it.instance == query.instance && is_current && action.applies(&history, it)
    };
    let Some(target) = history.data.instances.iter().find(is_target) else {
        let message = "the action does not apply to the current state of this instance";
        let error = PageError::new(StatusCode::CONFLICT, message);
        return Err(error.with_remedy("open the Failover page again"));
    };
    let name = history.label(&target.instance);
    let mut effects =
        Effects { history: &history, target, name, paragraphs: Vec::new(), stopping: None };
    let verb = match action {
        Action::HandOver => "Hand over from",
        Action::ClearPreference => "Stop preferring",
        _ => action.label(),
    };
    effects.describe(action, session.is_on_web_port());
    let confirmation = Confirmation {
        question: format!("{verb} {name}?"),
        button: action.label().to_owned(),
        is_destructive: effects.stopping.is_some(),
        effects: effects.paragraphs,
        action_url: action.url(target),
        cancel_url: PAGE.to_owned(),
    };
    confirmation.page(PAGE, &session)
}

pub(super) async fn perform(
    session: Session,
    Query(query): Query<ActionQuery>,
) -> Result<Response, PageError> {
    let action = query.action;
    let instance = query.instance.clone();
    let generation = query.generation;
    let preferred = action == Action::Prefer;
    let drained = action == Action::Drain;
    match action {
        Action::HandOver => session.call(methods::HandOver { instance, generation }).await,
        Action::Prefer | Action::ClearPreference => {
            session.call(methods::SetInstancePreferred { instance, preferred }).await
        }
        Action::Drain | Action::Undrain => {
            session.call(methods::SetInstanceDrained { instance, drained }).await
        }
        Action::Remove => session.call(methods::RemoveInstance { instance }).await,
    }?;
    let result = match action {
        Action::HandOver => "has accepted the handover request",
        Action::Prefer => "is now preferred",
        Action::ClearPreference => "is no longer preferred",
        Action::Drain => "is now drained",
        Action::Undrain => "can take work again",
        Action::Remove => "is removed",
    };
    Ok(done(PAGE, format!("The instance {} {result}.", query.instance)))
}

/// The description of what an action on `target` will do, given the state of all instances.
struct Effects<'a> {
    history: &'a History,
    target: &'a InstanceStatus,
    name: &'a str,
    paragraphs: Vec<String>,
    /// The active instance that becomes a standby.
    stopping: Option<&'a InstanceStatus>,
}

impl<'a> Effects<'a> {
    fn describe(&mut self, action: Action, is_on_web_port: bool) {
        match action {
            Action::HandOver => self.hand_over(),
            Action::Prefer => self.prefer(),
            Action::ClearPreference => {
                self.add("No instance will be preferred. The active instance stays active.")
            }
            Action::Drain => self.drain(),
            Action::Undrain => self.undrain(),
            Action::Remove => self.add(format!(
                "{} is no longer listed or reported as down, and its flags are cleared. Its history \
                 stays. If it starts again, it joins as a new instance.",
                self.name
            )),
        }
        let Some(stopping) = self.stopping else {
            return;
        };
        let name = self.history.label(&stopping.instance);
        self.add(format!(
            "{name} closes its RPC, web and P2P ports, so its clients and peers must reconnect. \
             Unfinished flows pause, and resume from their checkpoints."
        ));
        if is_on_web_port && self.history.is_responding(stopping) {
            let other = self.others().find_map(|it| it.web_url.as_ref());
            let url = stopping.operations_url.as_ref().or(other);
            let place = url.map_or("another instance's address", String::as_str);
            self.add(format!("{name} serves this page. If you use no load balancer, continue at {place} afterwards."));
        }
    }

    fn add(&mut self, paragraph: impl Into<String>) {
        self.paragraphs.push(paragraph.into());
    }

    /// Returns the other instances that are running.
    fn others(&self) -> impl Iterator<Item = &'a InstanceStatus> + use<'a> {
        let all = &self.history.data.instances;
        let target = self.target;
        all.iter().filter(move |it| it.instance != target.instance && is_running(&it.role))
    }

    fn names(&self, filter: fn(&&InstanceStatus) -> bool, separator: &str) -> String {
        let found = self.others().filter(filter);
        Vec::from_iter(found.map(|it| self.history.label(&it.instance))).join(separator)
    }

    fn hand_over(&mut self) {
        let name = self.name;
        let data = &self.history.data;
        let backoff = millis(data.handover_backoff_millis);
        self.stopping = Some(self.target);
        self.add(match self.names(|it| it.role == "standby", " or ").as_str() {
            "" => format!(
                "No standby is running. {name} releases the lease, and the node is unavailable for \
                 {backoff} unless you start another instance."
            ),
            standbys => format!(
                "{name} releases the lease and becomes a standby. {standbys} takes over, unless it \
                 waits for a manual promotion. If no instance does, {name} becomes active again \
                 after {backoff}."
            ),
        });
        if data.mode != "hot-warm" || self.target.drained || self.others().next().is_none() {
            return;
        }
        if self.others().all(|it| it.drained) {
            self.add(format!("All standbys are drained, so the lease returns to {name} at once."));
        } else if self.target.preferred {
            let delay = millis(data.failback_delay_millis);
            self.add(format!("{name} is preferred, so the lease returns to it after {delay}."));
        }
    }

    fn prefer(&mut self) {
        let name = self.name;
        self.add(format!(
            "{name} becomes the only preferred instance, and is active whenever it can be. The \
             preference survives restarts."
        ));
        if self.target.drained {
            self.add("It is drained, so the preference has no effect until you undrain it.");
        } else if self.target.role == "active" {
            self.add("It is already active, so the lease does not move now.");
        } else {
            self.fail_back();
        }
    }

    fn fail_back(&mut self) {
        let delay = millis(self.history.data.failback_delay_millis);
        self.add(format!("It takes over as soon as it has been running as a standby for {delay}."));
        self.stopping = self.others().find(|it| it.role == "active");
    }

    fn drain(&mut self) {
        let name = self.name;
        let target = self.target;
        let (work, separator) = match self.history.is_hot_hot() {
            true => (format::count(target.partitions.len(), "partition"), " and "),
            false => ("the lease".to_owned(), " or "),
        };
        let successors = self.names(|it| !it.drained, separator);
        if target.role != "active" {
            self.add(format!("{name} is not active, so no work moves now."));
        } else if successors.is_empty() {
            self.add(format!(
                "{name} keeps working for now, because all other instances are down or drained."
            ));
        } else {
            self.add(format!("{name} passes {work} to {successors}, and becomes a standby."));
            self.stopping = Some(target);
        }
        self.add("Until you undrain it, it takes work only if no other instance can.");
    }

    fn undrain(&mut self) {
        self.add(format!("{} can take work again.", self.name));
        let drained = self.others().find(|it| it.role == "active" && it.drained);
        if self.history.is_hot_hot() {
            self.add(
                "While it runs, it receives an equal share of the partitions, a few at a time.",
            );
            self.stopping = drained;
        } else if drained.is_some() {
            self.add("It takes over as soon as it runs, because the active instance is drained.");
            self.stopping = drained;
        } else if self.target.preferred && self.target.role != "active" {
            self.fail_back();
        } else {
            self.add("The lease does not move now.");
        }
    }
}
