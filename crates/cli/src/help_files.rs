//! `quorate completions` and `quorate man-pages`: generate files from the command line's definition.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Args, Command};
use clap_complete::Shell;

#[derive(Args)]
pub(crate) struct CompletionsArguments {
    /// Shell that will load the script
    shell: Shell,
}

#[derive(Args)]
pub(crate) struct ManPagesArguments {
    /// Directory for the pages. It is created if necessary
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub(crate) fn print_completions(
    arguments: &CompletionsArguments,
    command: Command,
) -> Result<ExitCode> {
    crate::print(&completion_script(arguments.shell, command))?;
    Ok(ExitCode::SUCCESS)
}

fn completion_script(shell: Shell, mut command: Command) -> String {
    let name = command.get_name().to_owned();
    // `generate` panics on a write error, so it must not write to standard output.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

pub(crate) fn write_man_pages(arguments: &ManPagesArguments, command: Command) -> Result<ExitCode> {
    let directory = &arguments.directory;
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(command, directory))
        .with_context(|| format!("cannot write the man pages to {}", directory.display()))?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, ValueEnum as _};

    use super::*;

    #[test]
    fn every_shell_completes_subcommands() {
        for &shell in Shell::value_variants() {
            let script = completion_script(shell, crate::Arguments::command());
            assert!(script.contains("validate-configuration"), "{shell}");
        }
    }

    #[test]
    fn nested_subcommands_have_man_pages() {
        let temporary = tempfile::tempdir().unwrap();
        let arguments = ManPagesArguments { directory: temporary.path().join("man1") };
        let code = write_man_pages(&arguments, crate::Arguments::command()).unwrap();
        assert_eq!(code, ExitCode::SUCCESS);
        for page in ["quorate.1", "quorate-keys-generate-hsm.1"] {
            assert!(arguments.directory.join(page).is_file(), "{page}");
        }
    }
}
