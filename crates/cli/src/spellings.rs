//! Translates the commands of Corda's and Fabric's programs before the command line is parsed.
//!
//! They are not clap commands, so they appear neither in `--help` nor in completions.

use std::ffi::OsString;
use std::path::Path;

use clap::{Arg, Command};

/// When invoked under this name, the binary behaves as `quorate orderer`.
const ORDERER: &str = "orderer";

/// A command or option of Corda or Fabric. Both spellings are the words after `quorate`.
pub(crate) struct Spelling {
    /// A first word, optionally followed by a subcommand or an option.
    pub(crate) foreign: &'static str,
    pub(crate) ours: &'static str,
    pub(crate) handling: Handling,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handling {
    Rewrite,
    /// The options or the effect differ, so the user must choose to run the equivalent.
    Refuse,
    /// Scripts parse the output of Fabric's orderer, which differs from that of the equivalent.
    PrintOrdererVersion,
}

const fn rewrite(foreign: &'static str, ours: &'static str) -> Spelling {
    Spelling { foreign, ours, handling: Handling::Rewrite }
}

const fn refuse(foreign: &'static str, ours: &'static str) -> Spelling {
    Spelling { foreign, ours, handling: Handling::Refuse }
}

pub(crate) const SPELLINGS: &[Spelling] = &[
    // Corda's node.
    rewrite("node initial-registration", "node register"),
    rewrite("node generate-rpc-ssl-settings", "keys generate rpc"),
    rewrite("node --no-local-shell", "node"),
    refuse("node --initial-registration", "node register"),
    refuse("node --just-generate-node-info", "node generate-node-info"),
    refuse("node --just-generate-rpc-ssl-settings", "keys generate rpc"),
    refuse("node --clear-network-map-cache", "node clear-network-cache"),
    refuse("node --sshd", "shell"),
    refuse("node --sshd-port", "shell"),
    refuse("node run-migration-scripts", "database migrate"),
    refuse("node sync-app-schemas", "database migrate"),
    refuse("node install-shell-extensions", "completions bash"),
    // Corda's database management tool and HA utilities.
    rewrite("database execute-migration", "database migrate"),
    rewrite("database dry-run", "database migrate --dry-run"),
    refuse("database release-lock", "database migrate --take-over"),
    refuse("database create-migration-sql-for-cordapp", "database migrate --dry-run"),
    refuse("database sync-app-schemas", "database migrate"),
    rewrite(
        "firewall generate-internal-tunnel-ssl-keystores",
        "keys generate firewall --link tunnel",
    ),
    rewrite(
        "firewall generate-internal-artemis-ssl-keystores",
        "keys generate firewall --link node",
    ),
    // Fabric's programs.
    rewrite("orderer start", "orderer"),
    Spelling {
        foreign: "orderer version",
        ours: "--version",
        handling: Handling::PrintOrdererVersion,
    },
    rewrite("cryptogen generate", "keys generate fabric"),
    rewrite("cryptogen extend", "keys generate fabric --extend"),
    refuse("cryptogen", "keys generate fabric"),
    refuse("configtxgen", "channel genesis"),
    refuse("configtxlator compute_update", "channel update"),
    refuse("configtxlator", "channel inspect"),
    refuse("osnadmin", "channel"),
];

/// What to do with a command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Translation {
    /// Parse these words, which start with the program's name.
    Run(Vec<OsString>),
    OrdererVersion,
    /// Report this usage error.
    Refused(String),
}

/// Translates `words`, which start with the program's name. `parser` shows which options take a value.
pub(crate) fn translate(parser: &Command, mut words: Vec<OsString>) -> Translation {
    let program = words.first().and_then(|it| Path::new(it).file_stem());
    if program.is_some_and(|it| it == ORDERER) {
        words.splice(..1, ["quorate".into(), ORDERER.into()]);
    }
    // Several spellings can occur together, such as an option and a subcommand.
    while let Some((spelling, position)) = find(parser, &words) {
        let Spelling { foreign, ours, handling } = spelling;
        match handling {
            Handling::PrintOrdererVersion => return Translation::OrdererVersion,
            Handling::Refuse => {
                return Translation::Refused(format!(
                    "Quorate has no `{foreign}`; its equivalent is `quorate {ours}`"
                ));
            }
            Handling::Rewrite => {
                // Options between the two words stay there, because they belong to the first.
                let mut ours = ours.split(' ').map(OsString::from);
                words.splice(1..2, ours.next());
                words.splice(position..=position, ours);
            }
        }
    }
    Translation::Run(words)
}

/// Returns the first foreign spelling in `words`, and the position of its last word.
fn find(parser: &Command, words: &[OsString]) -> Option<(&'static Spelling, usize)> {
    let first = words.get(1)?.to_str()?;
    let group = parser.find_subcommand(first);
    let mut position = 2;
    while let Some(word) = words.get(position) {
        let word = word.to_string_lossy();
        let name = word.split_once('=').map_or(&*word, |(name, _)| name);
        let spelling =
            SPELLINGS.iter().find(|it| it.foreign.split_once(' ') == Some((first, name)));
        if let Some(spelling) = spelling {
            return Some((spelling, position));
        }
        if word == "--" || !word.starts_with('-') {
            break;
        }
        position += if group.is_some_and(|group| value_follows(group, &word)) { 2 } else { 1 };
    }
    SPELLINGS.iter().find(|it| it.foreign == first).map(|spelling| (spelling, 1))
}

/// Returns whether the word after `word`, such as `--base-directory` or `-vb`, is an option's value.
pub(crate) fn value_follows(command: &Command, word: &str) -> bool {
    let options = || command.get_arguments().filter(|it| it.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        return options().any(|option| has_long(option, long));
    }
    // In a cluster of short options, the rest of the word is the value of the first that takes one.
    let mut shorts = word.chars().skip(1);
    shorts.any(|short| options().any(|it| it.get_short() == Some(short))) && shorts.next().is_none()
}

pub(crate) fn has_long(option: &Arg, long: &str) -> bool {
    option.get_long() == Some(long) || option.get_all_aliases().is_some_and(|it| it.contains(&long))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use clap::error::ErrorKind;

    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    fn translated(line: &str) -> Translation {
        translate(&crate::Arguments::command(), words(line))
    }

    #[test]
    fn every_equivalent_parses_and_no_foreign_spelling_does() {
        let mut parser = crate::Arguments::command();
        // The parser reports an unknown word before it reaches `--help`.
        let mut parses = |line: &str| {
            let error = parser.try_get_matches_from_mut(words(&format!("quorate {line} --help")));
            matches!(error.unwrap_err().kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion)
        };
        for Spelling { foreign, ours, handling } in SPELLINGS {
            assert!(parses(ours), "{ours}");
            assert!(!parses(foreign), "{foreign}");
            match translated(&format!("quorate {foreign}")) {
                Translation::Run(line) => assert_eq!(line, words(&format!("quorate {ours}"))),
                Translation::Refused(message) => assert!(message.contains(ours), "{message}"),
                Translation::OrdererVersion => assert!(*handling == Handling::PrintOrdererVersion),
            }
        }
    }

    #[test]
    fn options_may_precede_the_subcommand() {
        for (foreign, ours) in [
            ("q node -b A initial-registration -t r -s", "q node -b A register -t r -s"),
            ("q node -vb A --no-local-shell initial-registration", "q node -vb A register"),
            ("q node -bA --dev-mode initial-registration", "q node -bA --dev-mode register"),
            ("q node -b initial-registration", "q node -b initial-registration"),
            (
                "q database --mode=NODE dry-run -b A",
                "q database --mode=NODE migrate --dry-run -b A",
            ),
            ("q database query dry-run", "q database query dry-run"),
            (
                "q node --base-directory A generate-rpc-ssl-settings --key-store-password-file p",
                "q keys --base-directory A generate rpc --key-store-password-file p",
            ),
            ("q cryptogen extend --input A", "q keys generate fabric --extend --input A"),
            ("/bin/orderer", "quorate orderer"),
            ("/bin/orderer --config-path A start", "quorate orderer --config-path A"),
        ] {
            assert_eq!(translated(foreign), Translation::Run(words(ours)));
            crate::Arguments::command().try_get_matches_from(words(ours)).unwrap();
        }
        assert_eq!(translated("/bin/orderer version"), Translation::OrdererVersion);
        for line in ["q node -b A --sshd-port=22", "q osnadmin channel list", "q configtxgen -h"] {
            assert!(matches!(translated(line), Translation::Refused(_)), "{line}");
        }
    }
}
