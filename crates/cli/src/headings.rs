//! Groups the subcommands in `--help` under headings, by the user's task.
//!
//! clap has headings only for options, so this module writes a help template for each group.

use std::fmt::Write as _;

use clap::Command;

/// Headings, each with the names of its subcommands.
type Headings = &'static [(&'static str, &'static [&'static str])];

/// The headings of `quorate` and of its larger subcommands.
const HEADINGS: &[(&str, Headings)] = &[
    (
        "quorate",
        &[
            ("Run a ledger node", &["node", "shell", "database", "keys", "firewall", "watchdog"]),
            ("Write and install applications", &["app"]),
            ("Operate a network and its notaries", &["network", "notary"]),
            ("Run an ordering service", &["orderer", "channel"]),
            ("Try Quorate", &["demo", "bench"]),
            ("Get help", &["explain", "completions", "man-pages"]),
        ],
    ),
    (
        "node",
        &[
            (
                "Set up",
                &["register", "validate-configuration", "obfuscate-config", "generate-node-info"],
            ),
            ("Monitor and diagnose", &["status", "health", "ping", "verify", "support-bundle"]),
            (
                "Stop and fail over",
                &["stop", "handover", "promote", "prefer", "drain", "remove-instance"],
            ),
            ("Back up and recover", &["backup", "restore", "recover", "acknowledge"]),
            ("Clean up", &["archive", "clear-network-cache"]),
        ],
    ),
    (
        "network",
        &[
            ("Create a network without a doorman", &["dev", "bootstrap"]),
            ("Run the doorman and the network map", &["migrate", "serve", "parameters", "resume"]),
            ("Manage members", &["requests", "members", "revoke", "check-succession"]),
            ("Manage the network's CAs", &["root", "signers", "publish"]),
        ],
    ),
    (
        "notary",
        &[
            ("Set up or retire a notary", &["init", "retire"]),
            ("Recover a database notary", &["recover", "resume"]),
            ("Operate a notary cluster", &["cluster", "status", "snapshot", "seal"]),
        ],
    ),
    (
        "keys",
        &[
            ("Create, renew and replace", &["generate", "renew", "replace"]),
            ("Change the trusted roots", &["trust", "distrust"]),
            ("Inspect and edit key stores", &["list", "import", "export"]),
            ("Manage passwords", &["change-password", "hash-password"]),
        ],
    ),
    (
        "channel",
        &[
            ("Create, join and leave", &["genesis", "join", "remove"]),
            ("Inspect", &["list", "fetch", "inspect"]),
            ("Reconfigure", &["consenter", "set", "update", "sign"]),
        ],
    ),
    (
        "orderer",
        &[
            ("Monitor", &["status", "verify"]),
            ("Back up, restore and prune", &["backup", "restore", "prune"]),
            ("Migrate from or to Fabric", &["preflight", "export"]),
        ],
    ),
    (
        "database",
        &[
            ("Manage the schema", &["status", "migrate"]),
            ("Read data", &["query", "rpc-audit", "spent-states"]),
        ],
    ),
    (
        "app",
        &[
            ("Develop", &["new", "build", "update"]),
            ("Release", &["sign", "inspect"]),
            ("Deploy", &["install", "list", "retire"]),
        ],
    ),
];

/// Adds the headings to the parser of the whole command line.
pub(crate) fn apply(mut parser: Command) -> Command {
    for &(name, headings) in HEADINGS {
        parser = match name == parser.get_name() {
            true => with_template(parser, headings),
            false => parser.mut_subcommand(name, |group| with_template(group, headings)),
        };
    }
    parser
}

fn with_template(group: Command, headings: Headings) -> Command {
    let style = *group.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in headings {
        // clap renders each list, so that it is styled and wrapped like the rest of the help.
        let subcommands = names.iter().filter_map(|name| group.find_subcommand(name));
        let list = Command::new("list")
            .subcommands(subcommands.zip(0..).map(|(it, order)| it.clone().display_order(order)))
            .disable_help_subcommand(true)
            .help_template("{subcommands}")
            .render_help();
        let _ = writeln!(template, "{style}{heading}:{style:#}\n{}", list.ansi());
    }
    let _ = write!(template, "{style}Options:{style:#}\n{{options}}{{after-help}}");
    group.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn each_visible_command_has_exactly_one_heading() {
        let parser = apply(crate::Arguments::command());
        for &(name, headings) in HEADINGS {
            let group = parser.find_subcommand(name).unwrap_or(&parser);
            let visible = group.get_subcommands().filter(|it| !it.is_hide_set());
            let mut visible = Vec::from_iter(visible.map(Command::get_name));
            let mut listed = Vec::from_iter(headings.iter().flat_map(|it| it.1).copied());
            visible.sort_unstable();
            listed.sort_unstable();
            assert_eq!(listed, visible, "{name}");

            let help = group.clone().render_help().to_string();
            for (heading, names) in headings {
                assert!(help.contains(&format!("\n\n{heading}:\n  {} ", names[0])), "{help}");
            }
        }
    }
}
