//! The commands `completions` and `manual-pages`, whose output the packages install.

use std::path::PathBuf;

use cellfs_control::failure::{CommandError, CommandResult};
use clap::{Args, Command, ValueEnum};
use clap_complete::Shell;

use super::output::print_all;

#[derive(Debug, Args)]
pub(super) struct CompletionsArgs {
    /// The shell
    shell: ShellName,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum ShellName {
    Bash,
    Zsh,
    Fish,
}

#[derive(Debug, Args)]
pub(super) struct ManualPagesArgs {
    /// Directory for the pages; created if it does not exist
    dir: PathBuf,
}

pub(super) fn print_completions(args: &CompletionsArgs, mut program: Command) -> CommandResult<()> {
    let shell = match args.shell {
        ShellName::Bash => Shell::Bash,
        ShellName::Zsh => Shell::Zsh,
        ShellName::Fish => Shell::Fish,
    };
    // The generator panics if a write fails, as it does on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "cellfs", &mut script);
    print_all(script.as_slice())
}

pub(super) fn write_manual_pages(args: &ManualPagesArgs, program: Command) -> CommandResult<()> {
    let dir = &args.dir;
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
    written.map_err(|e| CommandError::failed(format!("cannot write to {}: {e}", dir.display())))
}
