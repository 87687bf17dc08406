//! "Did you mean" suggestions for misspelt configuration keys.

/// The maximum length of an unknown configuration key that gets a "did you mean" suggestion. Longer
/// keys are unlikely to be typos.
const MAX_COMPARED_CHARS: usize = 64;

/// Returns the known name that is most similar to `input`, or `None` if no name is close.
///
/// A name is close if the edit distance is at most 1 or a third of the longer name's length. The
/// comparison ignores case, and swapping two adjacent characters counts as one edit.
pub fn nearest<'a>(input: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let input = input.to_lowercase();
    let input_chars = input.chars().count();
    if input_chars > MAX_COMPARED_CHARS {
        return None;
    }
    known
        .into_iter()
        .filter_map(|name| {
            let max_distance = (name.chars().count().max(input_chars) / 3).max(1);
            let distance = strsim::osa_distance(&input, &name.to_lowercase());
            (distance <= max_distance).then_some((distance, name))
        })
        .min()
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_match_the_intended_key() {
        let known = ["myLegalName", "p2pAddress", "rpcSettings", "rpcUsers", "devMode", "on"];
        for (input, expected) in [
            ("mylegalname", Some("myLegalName")),
            ("myLeaglName", Some("myLegalName")),
            ("p2pAdress", Some("p2pAddress")),
            ("rpcSetting", Some("rpcSettings")),
            ("rpcUser", Some("rpcUsers")),
            ("devmode", Some("devMode")),
            ("no", Some("on")),
            ("somethingElse", None),
            ("", None),
        ] {
            assert_eq!(nearest(input, known), expected, "{input}");
        }
        assert_eq!(nearest(&"x".repeat(100_000), known), None);
    }
}
