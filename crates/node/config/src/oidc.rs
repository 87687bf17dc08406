//! Decodes the `oidc` section.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use quorate_node_api::{OidcCallback, OidcClient, OidcRole, OidcSettings, Permissions, logins};
use quorate_runtime::config::Section;
use quorate_runtime::http_client::HttpUrl;

const DEFAULT_SESSION_LIFETIME: Duration = Duration::from_secs(60 * 60);

pub(crate) fn decode(root: &Section<'_>, base: &Path) -> Option<OidcSettings> {
    let section = root.section("oidc");
    if !section.is_present() {
        return None;
    }
    let issuer_url = section.required::<HttpUrl>("issuer", "set it to the provider's issuer URL");
    if let Some(url) = &issuer_url {
        check_url(&section, "issuer", url);
    }
    let audience = section.text("audience");
    let console = client(&section.section("console"));
    if audience.is_none() && !section.has("console") {
        section.report_problem(
            "audience",
            "is missing; set it for bearer tokens, or set oidc.console for single sign-on",
        );
    }
    if console.as_ref().is_some_and(|client| audience.as_ref() == Some(&client.id)) {
        section.report_problem(
            "audience",
            "must differ from console.clientId, which is the audience of ID tokens",
        );
    }
    let roles_claim = match section.has("rolesClaim") {
        true => section.texts("rolesClaim"),
        false => vec![section.text_or("rolesClaim", "groups")],
    };
    Some(OidcSettings {
        ca_certificates: section.text("caCertificatesPath").map(|path| base.join(path)),
        audience,
        require_access_token_type: section.boolean_or("requireAccessTokenType", true),
        user_claim: section.text_or("userClaim", "sub"),
        roles_claim,
        roles: roles(&section),
        console,
        // Last, because an early return would report the unread keys as unknown.
        issuer_url: issuer_url?,
        issuer: section.raw_text("issuer")?.to_owned(),
    })
}

fn roles(section: &Section<'_>) -> BTreeMap<String, OidcRole> {
    let mut roles = BTreeMap::new();
    for role in section.sections("roles") {
        let permissions = role.texts("permissions");
        crate::rpc::warn_unknown_operations(&role, &permissions);
        if let Err(invalid) = Permissions::parse(&permissions) {
            let reason = format!(
                "'{invalid}' is not a valid permission; use ALL, InvokeRpc.<operation> or \
                 StartFlow.<flow class>"
            );
            role.report_problem("permissions", reason);
        }
        let accounts = crate::rpc::accounts(&role);
        let name = role.text("name").unwrap_or_default();
        if name.is_empty() {
            role.report_problem("name", "is missing; use a value of the roles claim");
        } else if roles.insert(name, OidcRole { permissions, accounts }).is_some() {
            role.report_problem("name", "is listed twice");
        }
    }
    if roles.is_empty() {
        section.report_problem("roles", "is empty; add { name = …, permissions = [ … ] }");
    }
    roles
}

fn client(section: &Section<'_>) -> Option<OidcClient> {
    if !section.is_present() {
        return None;
    }
    let remedy = "register the console as a confidential client at the provider";
    let id = section.required("clientId", remedy);
    let secret = section.secret("clientSecret").filter(|secret| !secret.expose().is_empty());
    if secret.is_none() {
        section.report_problem("clientSecret", format!("is missing; {remedy}"));
    }
    let redirect_urls = section.parsed_list::<HttpUrl>("redirectUrls");
    for url in &redirect_urls {
        check_url(section, "redirectUrls", url);
    }
    let is_callback = |url: &HttpUrl| url.as_url().path().ends_with(OidcCallback::PATH);
    if redirect_urls.is_empty() || !redirect_urls.iter().all(is_callback) {
        let reason = format!("must list URLs such as https://HOST/console{}", OidcCallback::PATH);
        section.report_problem("redirectUrls", reason);
    }
    let mut scopes = section.texts("scopes");
    scopes.retain(|scope| scope != "openid");
    let range = Duration::from_secs(60)..=logins::LIFETIME;
    let session_lifetime =
        section.duration_or("sessionLifetime", "seconds", DEFAULT_SESSION_LIFETIME, range);
    Some(OidcClient { id: id?, secret: secret?, redirect_urls, scopes, session_lifetime })
}

pub(crate) fn check_url(section: &Section<'_>, key: &str, url: &HttpUrl) {
    if !url.is_https() && !url.is_loopback() {
        section.report_problem(key, "must use https, except for a loopback address");
    }
    if url.as_url().query().is_some() {
        section.report_problem(key, "must not have a query");
    }
}
