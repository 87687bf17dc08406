//! The schema of `crypto-config.yaml`, and the expansion of its name templates.

use serde::Deserialize;

use super::{Result, check_count, setting_error};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Config {
    pub(super) orderer_orgs: Option<Vec<Org>>,
    pub(super) peer_orgs: Option<Vec<Org>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Org {
    #[serde(default = "unnamed")]
    pub(super) name: String,
    pub(super) domain: String,
    #[serde(rename = "EnableNodeOUs", default)]
    pub(super) enable_node_ous: bool,
    #[serde(rename = "CA", default)]
    pub(super) ca: Spec,
    pub(super) template: Option<Template>,
    pub(super) specs: Option<Vec<Spec>>,
    pub(super) users: Option<Users>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Spec {
    pub(super) hostname: Option<String>,
    pub(super) common_name: Option<String>,
    pub(super) country: Option<String>,
    pub(super) province: Option<String>,
    pub(super) locality: Option<String>,
    pub(super) organizational_unit: Option<String>,
    pub(super) street_address: Option<String>,
    pub(super) postal_code: Option<String>,
    #[serde(rename = "SANS")]
    pub(super) sans: Option<Vec<String>>,
    #[serde(default)]
    pub(super) public_key_algorithm: KeyAlgorithm,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Template {
    #[serde(default)]
    pub(super) count: i32,
    #[serde(default)]
    pub(super) start: i32,
    pub(super) hostname: Option<String>,
    #[serde(rename = "SANS")]
    pub(super) sans: Option<Vec<String>>,
    #[serde(default)]
    pub(super) public_key_algorithm: KeyAlgorithm,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Users {
    #[serde(default)]
    pub(super) count: i32,
    #[serde(default)]
    pub(super) public_key_algorithm: KeyAlgorithm,
}

/// The algorithm of both the signing key and the TLS key of a CA, node or user.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum KeyAlgorithm {
    #[default]
    #[serde(alias = "")]
    Ecdsa,
    Ed25519,
}

/// The names that appear in a node's certificates.
pub(super) struct NodeNames {
    pub(super) common_name: String,
    /// The subject alternative names: the common name, the host name and any configured extra
    /// names.
    pub(super) sans: Vec<String>,
}

/// Returns the common name of an organisation's CA.
pub(super) fn ca_name(org: &Org) -> Result<String> {
    let hostname = text_or(org.ca.hostname.as_deref(), "ca");
    let names = names(org, hostname, org.ca.common_name.as_deref(), &[])?;
    Ok(names.common_name)
}

/// Returns the names and key algorithms of an organisation's nodes: first those listed in `Specs`,
/// then those generated from `Template`, in which `{{.Prefix}}` stands for `prefix`.
pub(super) fn nodes(org: &Org, prefix: &str) -> Result<Vec<(NodeNames, KeyAlgorithm)>> {
    let mut nodes = Vec::new();
    for spec in org.specs.iter().flatten() {
        let hostname = spec.hostname.as_deref().unwrap_or_default();
        let sans = spec.sans.as_deref().unwrap_or_default();
        let names = names(org, hostname, spec.common_name.as_deref(), sans)?;
        nodes.push((names, spec.public_key_algorithm));
    }
    if let Some(template) = &org.template {
        check_count(org, "Template.Count", template.count)?;
        for number in 0..template.count {
            let index = (i64::from(template.start) + i64::from(number)).to_string();
            let pattern = template.hostname.as_deref();
            let known = [("Prefix", prefix), ("Index", &index), ("Domain", &org.domain)];
            let hostname = expand_template(org, text_or(pattern, "{{.Prefix}}{{.Index}}"), &known)?;
            let sans = template.sans.as_deref().unwrap_or_default();
            let names = names(org, &hostname, None, sans)?;
            nodes.push((names, template.public_key_algorithm));
        }
    }
    Ok(nodes)
}

fn names(
    org: &Org,
    hostname: &str,
    common_name: Option<&str>,
    sans: &[String],
) -> Result<NodeNames> {
    let known = [("Hostname", hostname), ("Domain", org.domain.as_str())];
    let pattern = text_or(common_name, "{{.Hostname}}.{{.Domain}}");
    let common_name = expand_template(org, pattern, &known)?;
    let known = [known[0], known[1], ("CommonName", common_name.as_str())];
    let mut all = vec![common_name.clone(), hostname.to_owned()];
    for san in sans {
        all.push(expand_template(org, san, &known)?);
    }
    Ok(NodeNames { sans: all, common_name })
}

fn unnamed() -> String {
    "unnamed organisation".to_owned()
}

fn text_or<'a>(text: Option<&'a str>, default: &'a str) -> &'a str {
    text.filter(|text| !text.is_empty()).unwrap_or(default)
}

fn expand_template(org: &Org, pattern: &str, known: &[(&str, &str)]) -> Result<String> {
    super::template::expand(pattern, known)
        .map_err(|problem| setting_error(&org.name, format!("{pattern:?}: {problem}")))
}
