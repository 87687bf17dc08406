//! The choice of a flow to start, and its form.
//!
//! A form gets its client id when it is opened and keeps it through errors. Sending it again, for
//! example after a failover, therefore reattaches to the flow instead of starting a second one.

use std::collections::BTreeMap;

use askama::Template;
use axum::Form;
use axum::extract::Query;
use axum::response::{IntoResponse, Redirect, Response};
use quorate_rpc::api::{self, ClientId, RegisteredFlow};
use quorate_rpc::methods;
use quorate_rpc::{ErrorCode, Method};
use quorate_runtime::Entropy;
use serde::Deserialize;

use super::fields::{Field, description, fields};
use super::{SECTION, party_names};
use crate::node::action::done;
use crate::node::session::Session;
use crate::page::{Page, PageError};

#[derive(Deserialize)]
pub(super) struct Selection {
    #[serde(default)]
    flow: String,
}

#[derive(Template)]
#[template(path = "flows/choose.html")]
struct Catalogue {
    apps: BTreeMap<String, Vec<RegisteredFlow>>,
}

#[derive(Template)]
#[template(path = "flows/start.html")]
struct StartForm {
    flow: RegisteredFlow,
    fields: Vec<Field>,
    client_id: String,
    incarnation: u64,
    csrf_token: String,
    error: Option<PageError>,
}

impl StartForm {
    async fn new(
        session: &Session,
        name: &str,
        input: &[(String, String)],
    ) -> Result<Self, PageError> {
        let flows = session.call(methods::StartableFlows {}).await?;
        let flow = flows.into_iter().find(|flow| flow.name == name);
        let flow = flow.ok_or_else(|| match session.require_start(name) {
            Ok(()) => PageError::not_found(format!("this node has no flow '{name}'")),
            Err(denied) => PageError::from(denied),
        })?;
        let parties = party_names(session).await;
        let random = u128::from_le_bytes(Entropy::system().bytes());
        Ok(Self {
            fields: fields(&flow, &parties, input),
            flow,
            client_id: format!("console-{random:032x}"),
            incarnation: session.incarnation(),
            csrf_token: session.csrf_token(),
            error: None,
        })
    }

    async fn start(&mut self, session: &Session) -> Result<api::FlowHandle, PageError> {
        let mut arguments = serde_json::json!({});
        for field in &mut self.fields {
            let mut value = field.parse();
            let is_party = field.argument.as_ref().is_some_and(|it| self.flow.parties.contains(it));
            if is_party && let Some(value) = &mut value {
                field.error = resolve_parties(session, value).await?;
            }
            match (value, &field.argument) {
                (Some(value), Some(name)) => arguments[name] = value,
                (Some(value), None) => arguments = value,
                (None, _) => {}
            }
        }
        if self.fields.iter().any(|field| field.error.is_some()) {
            return Err(PageError::invalid("Correct the marked fields."));
        }
        let request = api::StartFlow {
            client_id: Some(ClientId::new(&self.client_id).map_err(PageError::invalid)?),
            flow: self.flow.name.clone(),
            arguments,
            incarnation: Some(self.incarnation),
        };
        match session.call(methods::StartFlow { request }).await {
            // The node's remedy is about the client id, which the form does not show.
            Err(error) if error.code == ErrorCode::Conflict => {
                let remedy = "this form has already started a flow; check its outcome under Flows \
                              before you open a new form";
                Err(PageError::from(error).with_remedy(remedy))
            }
            Err(error) if error.code == ErrorCode::InvalidArgument => {
                for field in &mut self.fields {
                    field.mark_if_named(&error.message);
                }
                Err(error.into())
            }
            result => Ok(result?),
        }
    }

    /// Returns the index of the first optional field, if they follow required ones and are folded away.
    fn first_optional(&self) -> Option<usize> {
        self.fields.iter().position(|field| !field.is_required).filter(|index| *index > 0)
    }

    fn uses_optional_field(&self) -> bool {
        self.fields.iter().any(|field| !field.is_required && !field.input.is_empty())
    }

    fn page(&self) -> Result<Page, PageError> {
        Page::new(SECTION, format!("Start {}", self.flow.name), self)
    }
}

/// Replaces the organisation names in the value of a party field with legal names. Returns the
/// field's error, if there is one.
async fn resolve_parties(
    session: &Session,
    value: &mut serde_json::Value,
) -> Result<Option<String>, PageError> {
    let mut values = match value {
        serde_json::Value::Array(items) => Vec::from_iter(items),
        single => vec![single],
    };
    values.retain(|it| it.as_str().is_some_and(|text| !text.contains('=')));
    // Without the permission, the node reports that the name is incomplete.
    if values.is_empty() || !session.may_call(Method::ResolvePartyName) {
        return Ok(None);
    }
    for value in values {
        let organisation = value.as_str().unwrap_or_default().to_owned();
        match session.call(methods::ResolvePartyName { organisation }).await {
            Ok(name) => *value = name.to_string().into(),
            Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::Conflict) => {
                return Ok(Some(error.message));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

fn summary(flow: &RegisteredFlow) -> String {
    flow.schema.as_ref().map(description).unwrap_or_default()
}

pub(super) async fn page(
    session: Session,
    Query(Selection { flow }): Query<Selection>,
) -> Result<Page, PageError> {
    if !flow.is_empty() {
        return StartForm::new(&session, &flow, &[]).await?.page();
    }
    let mut apps = BTreeMap::<_, Vec<_>>::new();
    for flow in session.call(methods::StartableFlows {}).await? {
        apps.entry(flow.app.clone()).or_default().push(flow);
    }
    Page::new(SECTION, "Start a flow", &Catalogue { apps })
}

pub(super) async fn submit(
    session: Session,
    Query(Selection { flow }): Query<Selection>,
    Form(input): Form<Vec<(String, String)>>,
) -> Result<Response, PageError> {
    let mut form = StartForm::new(&session, &flow, &input).await?;
    let hidden = |name: &str| {
        let value = input.iter().find(|it| it.0 == name).map(|it| it.1.clone());
        value.ok_or_else(|| PageError::invalid(format!("the form lacks the field {name}")))
    };
    form.client_id = hidden("client_id")?;
    form.incarnation = hidden("incarnation")?.parse().map_err(PageError::invalid)?;
    match form.start(&session).await {
        Ok(handle) => {
            let url = format!("flow?id={}", handle.flow_id);
            Ok(match handle.reattached {
                true => done(
                    &url,
                    "This form had already started the flow, so it was not started again.",
                ),
                false => Redirect::to(&url).into_response(),
            })
        }
        Err(error) => {
            let status = error.status;
            form.error = Some(error);
            Ok((status, form.page()?).into_response())
        }
    }
}
