//! The System pages: the installed applications, the effective configuration and the audit log.

use askama::Template;
use axum::Router;
use axum::extract::Query;
use axum::routing::get;
use quorate_node_api::GRPC_INTERFACE;
use quorate_rpc::api::{
    AppGrants, AppStatus, AuditRecord, InstalledApp, InstalledApps, NodeConfiguration,
};
use quorate_rpc::methods;
use serde::Deserialize;

use super::session::Session;
use crate::format;
use crate::page::{Page, PageError};

const SECTION: &str = "apps";

pub(super) fn routes() -> Router {
    Router::new()
        .route("/apps", get(apps))
        .route("/configuration", get(configuration))
        .route("/audit", get(audit))
}

#[derive(Template)]
#[template(path = "system/apps.html")]
struct AppsPage {
    installed: InstalledApps,
}

impl AppsPage {
    /// Returns the label and the tone of a version's status.
    fn status(app: &InstalledApp) -> (&'static str, &'static str) {
        match app.status {
            AppStatus::Current => ("current", "ok"),
            AppStatus::Superseded => ("superseded", "neutral"),
            AppStatus::Retired => ("retired", "warn"),
        }
    }

    /// Describes what a version may do, one line for each grant.
    fn grants(app: &InstalledApp) -> Vec<String> {
        let Some(AppGrants { read, sign, sign_tear_offs, attachments, fresh_keys }) = &app.grants
        else {
            return vec!["Not restricted, because it is part of the binary".to_owned()];
        };
        let mut lines = Vec::new();
        for (verb, apps) in [("Reads", read), ("Reads and spends", sign)] {
            lines.extend(
                (!apps.is_empty()).then(|| format!("{verb} the states of {}", apps.join(", "))),
            );
        }
        lines.extend(sign_tear_offs.then(|| "Signs tear-offs".to_owned()));
        lines.extend(attachments.then(|| "Uses the stored attachments".to_owned()));
        lines.extend(fresh_keys.then(|| "Uses all fresh keys".to_owned()));
        if lines.is_empty() {
            lines.push("Only its own states".to_owned());
        }
        lines
    }
}

async fn apps(session: Session) -> Result<Page, PageError> {
    let installed = session.call(methods::InstalledApps {}).await?;
    Page::new(SECTION, "Applications", &AppsPage { installed })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigurationFilter {
    key: String,
    /// Not empty if defaults are shown too.
    defaults: String,
}

#[derive(Template)]
#[template(path = "system/configuration.html")]
struct ConfigurationPage {
    filter: ConfigurationFilter,
    configuration: NodeConfiguration,
}

async fn configuration(
    session: Session,
    Query(filter): Query<ConfigurationFilter>,
) -> Result<Page, PageError> {
    let mut configuration = session.call(methods::NodeConfiguration {}).await?;
    let text = filter.key.trim().to_lowercase();
    let has_defaults = !filter.defaults.is_empty() || !text.is_empty();
    let settings = &mut configuration.settings;
    settings.retain(|it| {
        it.key.to_lowercase().contains(&text) && (has_defaults || it.source.is_some())
    });
    Page::new(SECTION, "Configuration", &ConfigurationPage { filter, configuration })
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AuditFilter {
    user: String,
    action: String,
    /// Not empty if queries are shown too.
    queries: String,
    after: String,
}

#[derive(Template)]
#[template(path = "system/audit.html")]
struct AuditPage {
    filter: AuditFilter,
    records: Vec<AuditRecord>,
    first_url: Option<String>,
    next_url: Option<String>,
}

impl AuditPage {
    /// A record of a gRPC call has the name of the service, which few users know.
    fn interface(record: &AuditRecord) -> &str {
        match record.interface.as_str() {
            GRPC_INTERFACE => "gRPC",
            other => other,
        }
    }
}

/// The page is not refreshed, because each refresh would add a record.
async fn audit(session: Session, Query(filter): Query<AuditFilter>) -> Result<Page, PageError> {
    let given = |text: &str| Some(text.trim().to_owned()).filter(|it| !it.is_empty());
    let call = methods::AuditLog {
        user: given(&filter.user),
        action: given(&filter.action),
        include_queries: !filter.queries.is_empty(),
        after: given(&filter.after),
    };
    let found = session.call(call).await?;
    let url = |after: &str| {
        let AuditFilter { user, action, queries, .. } = &filter;
        format::url(
            "audit",
            &[("user", user), ("action", action), ("queries", queries), ("after", after)],
        )
    };
    let first_url = (!filter.after.is_empty()).then(|| url(""));
    let next_url = found.next.as_deref().map(url);
    Page::new(
        SECTION,
        "Audit log",
        &AuditPage { filter, records: found.records, first_url, next_url },
    )
}
