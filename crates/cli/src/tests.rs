//! Tests of the command line as a whole: its size, its reference page and its mentions elsewhere.

mod mentions;
mod reference;

use std::path::Path;

use clap::{Command, CommandFactory as _};

/// A new command must replace another one, so that the command line stays learnable.
const MAX_COMMANDS: usize = 122;

/// The number of subcommands that the companion program has under `bench`.
const BENCHMARKS: usize = 4;

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Returns the parser, with the global options copied to the subcommands.
fn parser() -> Command {
    let mut parser = crate::Arguments::command().disable_help_subcommand(true);
    parser.build();
    parser
}

fn count_runnable(command: &Command) -> usize {
    if command.get_name() == "bench" {
        return BENCHMARKS;
    }
    let below: usize = command.get_subcommands().map(count_runnable).sum();
    below + usize::from(!command.is_subcommand_required_set())
}

#[test]
fn number_of_commands_is_limited() {
    let count = count_runnable(&parser());
    assert!(count <= MAX_COMMANDS, "there are {count} commands; merge those that overlap");
}

#[test]
fn every_status_command_has_json() {
    const NAMES: [&str; 7] = ["status", "list", "show", "health", "ping", "members", "archive"];
    let parser = parser();
    let mut commands = vec![(String::new(), &parser)];
    let mut checked = 0;
    while let Some((parent, command)) = commands.pop() {
        let path = format!("{parent} {}", command.get_name());
        if NAMES.contains(&command.get_name()) {
            let has_json = command.get_arguments().any(|it| it.get_long() == Some("json"));
            assert!(has_json, "{path} lacks --json");
            checked += 1;
        }
        commands.extend(command.get_subcommands().map(|it| (path.clone(), it)));
    }
    assert!(checked > NAMES.len(), "only {checked} commands were checked");
}
