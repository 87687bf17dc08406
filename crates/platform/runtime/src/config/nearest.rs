//! "Did you mean" suggestions for misspelt configuration keys.

/// Keys with more characters than this get no suggestion, because they are unlikely to be typos.
const MAX_COMPARED_CHARS: usize = 64;

/// Returns the known name that is most similar to `input`, or `None` if no name is close.
///
/// A name is close if the edit distance is at most 1 or a third of the longer name's length. The
/// comparison ignores case, and swapping two adjacent characters counts as one edit.
pub fn nearest<'a>(input: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let lowercase_chars = |name: &str| {
        name.chars()
            .flat_map(char::to_lowercase)
            .collect::<Vec<char>>()
    };
    let input = lowercase_chars(input);
    if input.len() > MAX_COMPARED_CHARS {
        return None;
    }
    known
        .into_iter()
        .filter_map(|name| {
            let candidate = lowercase_chars(name);
            let max_distance = (candidate.len().max(input.len()) / 3).max(1);
            let differences = edit_distance(&input, &candidate);
            (differences <= max_distance).then_some((differences, name))
        })
        .min()
        .map(|(_, name)| name)
}

/// Computes the edit distance, counting a transposition of adjacent characters as one edit.
fn edit_distance(source: &[char], target: &[char]) -> usize {
    let mut two_rows_up: Vec<usize> = Vec::new();
    let mut previous_row: Vec<usize> = (0..=target.len()).collect();
    for (row, left) in source.iter().enumerate() {
        let mut current = vec![row + 1];
        for (column, right) in target.iter().enumerate() {
            let mut best = (previous_row[column] + usize::from(left != right))
                .min(previous_row[column + 1] + 1)
                .min(current[column] + 1);
            if row > 0 && column > 0 && *left == target[column - 1] && source[row - 1] == *right {
                best = best.min(two_rows_up[column - 1] + 1);
            }
            current.push(best);
        }
        two_rows_up = std::mem::replace(&mut previous_row, current);
    }
    previous_row[target.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_match_the_intended_key() {
        let known = [
            "myLegalName",
            "p2pAddress",
            "rpcSettings",
            "rpcUsers",
            "devMode",
            "on",
        ];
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

    #[test]
    fn edit_distance_counts_transpositions() {
        let distance_between = |source: &str, target: &str| {
            edit_distance(
                &source.chars().collect::<Vec<_>>(),
                &target.chars().collect::<Vec<_>>(),
            )
        };
        for (source, target, expected) in [
            ("", "", 0),
            ("", "abc", 3),
            ("ab", "ba", 1),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(
                (
                    distance_between(source, target),
                    distance_between(target, source)
                ),
                (expected, expected),
                "{source} {target}"
            );
        }
    }
}
