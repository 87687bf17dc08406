//! Generates the book's command reference from the parser.

use std::fmt::{self, Write as _};
use std::{env, fs};

use clap::{Arg, ArgAction, Command};

use super::{parser, repository};
use crate::spellings::{Handling, SPELLINGS, Spelling};

const INTRODUCTION: &str = "# Commands

<!-- Generated from crates/cli. To update: TEST_UPDATE_DOCS=1 scripts/test -E 'package(quorate-cli)' -->

This page has the same text as `--help`. [The command line](command-line.md) describes the conventions,
exit codes and environment variables. [The shell](shell.md) lists the commands of `quorate shell`.
";

const SPELLINGS_INTRODUCTION: &str = "
## Corda and Fabric spellings

An accepted spelling runs its equivalent, with the equivalent's options. Any other spelling in this
table exits with code 2 and names the equivalent. `orderer version` keeps Fabric's output format.

| After `quorate` | Equivalent | Accepted |
|---|---|---|
";

/// Escapes what Markdown would read as HTML or emphasis. Code spans stay as they are.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "&lt;").replace('*', r"\*"),
        _ => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}

fn write_command(page: &mut String, command: &Command, parent: &Command) -> fmt::Result {
    let name = command.get_bin_name().unwrap();
    let level = if parent.get_name() == "quorate" { "##" } else { "###" };
    writeln!(page, "\n{level} {name}\n")?;
    let usage = command.clone().render_usage().to_string();
    for line in usage.trim_start_matches("Usage:").lines() {
        writeln!(page, "    {}", line.trim())?;
    }
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    for paragraph in about.split("\n\n") {
        writeln!(page, "\n{}", escape(&sentence(paragraph)))?;
    }
    if let Some(text) = command.get_after_help() {
        writeln!(page, "\n```text\n{text}\n```")?;
    }
    let is_inherited = |option: &Arg| {
        option.is_global_set() && parent.get_arguments().any(|it| it.get_id() == option.get_id())
    };
    let options = command.get_arguments().filter(|option| {
        let is_built_in = matches!(option.get_action(), ArgAction::Help | ArgAction::Version);
        !is_built_in && !option.is_hide_set() && !is_inherited(option)
    });
    for (index, option) in options.enumerate() {
        if index == 0 {
            writeln!(page, "\n| Option | Description |\n|---|---|")?;
        }
        let [synopsis, description] =
            [synopsis(option), describe(option)].map(|it| it.replace('|', r"\|"));
        writeln!(page, "| `{synopsis}` | {description} |")?;
    }
    let mut subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
    subcommands.try_for_each(|subcommand| write_command(page, subcommand, command))
}

fn synopsis(option: &Arg) -> String {
    match option.get_short().filter(|_| option.get_long().is_some()) {
        Some(short) => format!("-{short}, {option}"),
        None => option.to_string(),
    }
}

fn describe(option: &Arg) -> String {
    let help = option.get_long_help().or(option.get_help());
    let mut parts = Vec::from_iter(help.map(ToString::to_string));
    if option.get_action().takes_values() {
        let values = option.get_possible_values();
        let values = Vec::from_iter(values.iter().map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        }));
        if !values.is_empty() {
            parts.push(format!("Values: {}", values.join(", ")));
        }
        let defaults = option.get_default_values().iter();
        parts.extend(defaults.map(|value| format!("Default: `{}`", value.display())));
    }
    let aliases = option.get_visible_aliases().into_iter().flatten();
    parts.extend(aliases.map(|alias| format!("Alias: `--{alias}`")));
    parts.extend(option.get_env().map(|name| format!("Variable: `{}`", name.display())));
    if option.is_global_set() {
        parts.push("Subcommands accept it too".to_owned());
    }
    let text = Vec::from_iter(parts.iter().map(|it| sentence(it))).join(" ");
    escape(&Vec::from_iter(text.split_whitespace()).join(" "))
}

fn generate() -> Result<String, fmt::Error> {
    let parser = parser();
    let mut page = INTRODUCTION.to_owned();
    for command in parser.get_subcommands().filter(|it| !it.is_hide_set()) {
        write_command(&mut page, command, &parser)?;
    }
    page += SPELLINGS_INTRODUCTION;
    for Spelling { foreign, ours, handling } in SPELLINGS {
        let accepted = if *handling == Handling::Refuse { "no" } else { "yes" };
        writeln!(page, "| `{foreign}` | `quorate {ours}` | {accepted} |")?;
    }
    Ok(page)
}

#[test]
fn command_reference_is_current() {
    let file = repository().join("docs/reference/commands.md");
    let page = generate().unwrap();
    if env::var_os("TEST_UPDATE_DOCS").is_some_and(|it| it == "1") {
        fs::write(&file, &page).unwrap();
    }
    assert!(
        fs::read_to_string(file).unwrap() == page,
        "docs/reference/commands.md is out of date; run this test with TEST_UPDATE_DOCS=1"
    );
}
