//! Removes secrets from text.
//!
//! The node does not display or log its secrets. This second line of defence covers applications
//! and libraries that do, and secrets that were also used as the value of another key.

use std::cmp::Reverse;

use quorate_runtime::Secret;
use quorate_runtime::config::{REDACTED, Setting};
use quorate_storage::DatabaseUrl;

use super::NodeConfiguration;

/// The length in bytes below which a secret is not searched for. It would match ordinary text, and
/// the matches would reveal it.
const MIN_SECRET_BYTES: usize = 4;

/// Removes the secrets of one configuration from text that leaves the node.
pub struct Redactor {
    /// Every spelling of every secret, longest first, because one secret may contain another.
    secrets: Vec<Secret>,
}

impl Redactor {
    /// Collects the secrets of `configuration`.
    pub fn new(configuration: &NodeConfiguration) -> Self {
        let mut known = configuration.findings.secrets.clone();
        let notary = configuration.notary.as_ref();
        let shared = notary.and_then(|notary| notary.shared_database.as_ref());
        for database in shared.into_iter().chain([&configuration.database]) {
            if let DatabaseUrl::Postgres { password, .. } = &database.url {
                known.extend(password.clone());
            }
        }
        Self::for_secrets(&known)
    }

    /// Returns the effective settings of `configuration` that may leave the node. It omits those of
    /// applications, because only they know which are secret.
    pub fn settings(&self, configuration: &NodeConfiguration) -> Vec<Setting> {
        let all = configuration.findings.settings.iter().cloned();
        let shared = all.filter(|setting| !setting.key.starts_with("apps."));
        shared.map(|setting| Setting { value: self.redact(setting.value), ..setting }).collect()
    }

    fn for_secrets(known: &[Secret]) -> Self {
        let mut secrets = Vec::new();
        let known = known.iter().map(Secret::expose);
        for plain in known.filter(|plain| plain.len() >= MIN_SECRET_BYTES) {
            secrets.push(Secret::new(plain));
            // Logs escape special characters in Rust's or JSON's notation.
            let json = serde_json::Value::from(plain).to_string();
            for quoted in [format!("{plain:?}"), json] {
                secrets.push(Secret::new(&quoted[1..quoted.len() - 1]));
            }
        }
        secrets.dedup();
        secrets.sort_by_key(|secret| Reverse(secret.expose().len()));
        Self { secrets }
    }

    /// Replaces the known secrets, and the credentials and parameters of every URL.
    pub fn redact(&self, mut text: String) -> String {
        for secret in &self.secrets {
            if text.contains(secret.expose()) {
                text = text.replace(secret.expose(), REDACTED);
            }
        }
        redact_urls(&text)
    }
}

fn redact_urls(mut text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    while let Some(scheme_end) = text.find("://") {
        let (before, rest) = text.split_at(scheme_end + "://".len());
        let end = rest.find(|c: char| c.is_whitespace() || c == '"');
        let (url, after) = rest.split_at(end.unwrap_or(rest.len()));
        redacted.push_str(before);
        let credentials_end = url.rfind('@');
        let parameters_start = url.find('?');
        if credentials_end.is_some() {
            redacted.push_str(REDACTED);
        }
        // If a `?` precedes an `@`, either could be part of a password, and nothing is kept.
        let location = credentials_end.unwrap_or(0)..parameters_start.unwrap_or(url.len());
        redacted.push_str(url.get(location).unwrap_or_default());
        if parameters_start.is_some() {
            redacted.push('?');
            redacted.push_str(REDACTED);
        }
        text = after;
    }
    redacted + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_url_credentials_are_redacted() {
        let redactor = Redactor::for_secrets(&["word", "wordy\"x", "a"].map(Secret::new));
        for (text, expected) in [
            ("a wordy\"x, a word", "a #, a #"),
            (r#"{"pin":"wordy\"x"}"#, r##"{"pin":"#"}"##),
            ("postgres://u:p@h/d?x=1 é", "postgres://#@h/d?# é"),
            ("postgres://u:p?q@h/d", "postgres://#?#"),
            ("postgres://h/d?pw=p@q", "postgres://#?#"),
            ("http://h:1/v1 and ://", "http://h:1/v1 and ://"),
        ] {
            let redacted = redactor.redact(text.to_owned());
            assert_eq!(redacted, expected.replace('#', REDACTED));
        }
    }
}
