//! Party names as people type them: a legal name, or only its organisation.

use std::collections::BTreeSet;
use std::str::FromStr;

use crate::{NameError, X500Name};

/// The maximum number of names that an error lists.
const MAX_LISTED_NAMES: usize = 10;

/// Only this many characters of the input are compared for suggestions, to bound the work.
const MAX_COMPARED_CHARS: usize = 128;

/// A reference to a party in a command or a form. It is never stored or sent to a peer.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartyName {
    /// A full legal name. Every text with `=` is parsed as one.
    Legal(X500Name),
    /// The whole organisation (`O=`) of a legal name, in any letter case.
    Organisation(String),
}

/// The reason why an organisation name does not identify one party.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// No known party has the organisation.
    #[error("there is no party '{input}'{}", list("; similar names:", .similar))]
    Unknown {
        /// The organisation name as it was typed.
        input: String,
        /// The known names that contain the input, or that differ from it by a typing error.
        similar: Vec<X500Name>,
    },
    /// Several known parties have the organisation.
    #[error("'{input}' is ambiguous{}", list("; use one of these full names:", .candidates))]
    Ambiguous {
        /// The organisation name as it was typed.
        input: String,
        /// The known names with this organisation.
        candidates: Vec<X500Name>,
    },
}

impl PartyName {
    /// Returns the legal name. A full name is returned as it is, even if `known` lacks it. `known`
    /// may contain a name several times.
    ///
    /// # Errors
    /// Fails unless exactly one known name has the organisation. A partial or similar name is never
    /// accepted, because the intended party may be absent while another member imitates it. For the
    /// same reason, a match in the typed letter case does not take precedence.
    pub fn resolve<'a>(
        &self,
        known: impl IntoIterator<Item = &'a X500Name>,
    ) -> Result<X500Name, ResolveError> {
        let input = match self {
            Self::Legal(name) => return Ok(name.clone()),
            Self::Organisation(input) => input.clone(),
        };
        let known = BTreeSet::from_iter(known);
        let organisation = input.to_lowercase();
        let matches = known.iter().filter(|it| it.organisation().to_lowercase() == organisation);
        let mut candidates: Vec<X500Name> = matches.copied().cloned().collect();
        match candidates.len() {
            0 => {
                let typed: String = organisation.chars().take(MAX_COMPARED_CHARS).collect();
                let similar = known.into_iter().filter(|it| is_similar(it, &typed));
                Err(ResolveError::Unknown { input, similar: similar.cloned().collect() })
            }
            1 => Ok(candidates.remove(0)),
            _ => Err(ResolveError::Ambiguous { input, candidates }),
        }
    }
}

impl FromStr for PartyName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.contains('=') {
            true => text.parse().map(Self::Legal),
            false => Ok(Self::Organisation(text.to_owned())),
        }
    }
}

impl From<X500Name> for PartyName {
    fn from(name: X500Name) -> Self {
        Self::Legal(name)
    }
}

/// `typed` must be in lower case.
fn is_similar(name: &X500Name, typed: &str) -> bool {
    let max_distance = (typed.chars().count() / 3).max(1);
    name.attributes().any(|(_, value)| value.to_lowercase().contains(typed))
        || strsim::osa_distance(typed, &name.organisation().to_lowercase()) <= max_distance
}

fn list(heading: &str, names: &[X500Name]) -> String {
    if names.is_empty() {
        return String::new();
    }
    let mut lines = vec![heading.to_owned()];
    lines.extend(names.iter().take(MAX_LISTED_NAMES).map(ToString::to_string));
    if names.len() > MAX_LISTED_NAMES {
        lines.push(format!("and {} more", names.len() - MAX_LISTED_NAMES));
    }
    lines.join("\n  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOB: &str = "O=Bob, L=Oslo, C=NO";

    fn resolve(input: &str, known: &[&str]) -> Result<String, String> {
        let known: Vec<X500Name> = known.iter().map(|it| it.parse().unwrap()).collect();
        let resolved = input.parse::<PartyName>().unwrap().resolve(&known);
        resolved.map(|name| name.to_string()).map_err(|error| error.to_string())
    }

    #[test]
    fn unique_organisation_resolves_in_any_case() {
        let known = [BOB, BOB, "O=Bobby, L=Oslo, C=NO", "CN=Bob, O=Mallory, L=Bob, C=NO"];
        for input in ["Bob", "bob", "BOB", BOB] {
            assert_eq!(resolve(input, &known).unwrap(), BOB);
        }
        assert_eq!(resolve(BOB, &[]).unwrap(), BOB);
    }

    #[test]
    fn second_member_with_the_organisation_makes_it_ambiguous() {
        for imitator in ["O=Bob, L=Bergen, C=NO", "O=BOB, L=Oslo, C=NO"] {
            let error = resolve("Bob", &[BOB, imitator]).unwrap_err();
            assert!(error.contains("ambiguous"), "{error}");
            assert!(error.contains(BOB) && error.contains(imitator), "{error}");
        }
    }

    #[test]
    fn similar_name_is_suggested_but_never_chosen() {
        for imitator in ["O=B0b, L=Oslo, C=NO", "O=Bob Ltd, L=Oslo, C=NO", "O=Bbo, L=Oslo, C=NO"] {
            let error = resolve("Bob", &[imitator, "O=Alice, L=Oslo, C=NO"]).unwrap_err();
            assert_eq!(error, format!("there is no party 'Bob'; similar names:\n  {imitator}"));
        }
        assert_eq!(resolve("Carol", &[BOB]).unwrap_err(), "there is no party 'Carol'");
    }
}
