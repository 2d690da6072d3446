//! The command `cellfs node secret replace`.

use cellfs_cell::members::secret::ReplaceSecretCommand;
use cellfs_control::failure::CommandResult;
use clap::Subcommand;

use super::args::OutputArgs;
use super::output::{note_names, print_line, print_note};

#[derive(Debug, Subcommand)]
pub(super) enum SecretSubcommand {
    /// Revoke the cell's secret and print a new one; the members stay
    Replace(OutputArgs),
}

pub(super) fn run(SecretSubcommand::Replace(args): SecretSubcommand) -> CommandResult<()> {
    let replacement = args.call(&ReplaceSecretCommand)?;
    let title = "these members accept the old secret until they reconnect";
    note_names(title, &replacement.unreached);
    print_note("put the new secret into the settings of all nodes; it is not shown again");
    args.print(&replacement, |replacement| {
        print_line(&replacement.secret.0)
    })
}
