//! The `cellfs` command: parses arguments, sends requests and prints results.
//!
//! Commands block, have no async runtime, and reach the node through [`cellfs_control::client`].
//! Only `mount` and `serve` can start a node. The [`NodeRunner`] passed by `main` then runs in the
//! same process (`-f`) or in a background child. Results go to standard output, and everything else
//! to standard error.
//!
//! This file and `nouns.rs` list the commands. The arguments, the call and the output of a command share a file,
//! which is named after the manual's page or the command.

mod adopt;
mod args;
mod atomic_file;
mod backups;
mod cells;
mod command_words;
mod config;
mod configuration;
mod conflicts;
mod convert;
mod copies;
mod deleted;
mod doctor;
mod eval;
mod export;
mod forget;
mod help;
mod history;
mod hook;
mod ignore;
mod import;
mod info;
mod kv;
mod large_files;
mod leave;
mod levels;
mod limits;
mod logging;
mod lone_join;
mod maintenance;
mod members;
mod messages;
mod mirrors;
mod mount_helper;
mod mount_point;
mod nouns;
mod objects;
mod order;
mod output;
mod paths;
mod progress_line;
mod purge;
mod restart;
mod restore;
mod retention;
mod revisions;
mod secret;
mod service;
mod share;
mod shell_files;
mod space;
mod ssh;
mod start;
mod start_flags;
mod startup_screen;
mod status;
mod times;
mod tokens;
mod traffic;
mod umount;
mod undo;
mod version;
mod volume_choice;
mod volume_paths;
mod volumes;
mod watch;
mod web;

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, ExitCode};

use cellfs_base::pasted;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use cells::choice::ParsedCommand;
use cells::{LocalCell, hints};
pub(crate) use config::replaced_flags::repeat_start;
use output::Tone;
use start::{CommandCaller, ProcessContext};
pub use start::{NodeRunner, RespawnFn};

/// One folder on every machine, with its whole history
#[derive(Debug, Parser)]
#[command(name = "cellfs", version, max_term_width = 100)]
struct CliArgs {
    #[command(subcommand)]
    verb: CliCommand,
}

/// Returns the description of all commands, with the grouped help page.
fn build_program() -> clap::Command {
    help::with_overview(CliArgs::command())
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Mount the shared folder; start a node if none runs
    #[command(after_help = help::MOUNT_EXAMPLES)]
    Mount(start::MountArgs),
    /// Print an invitation, the ticket with which another machine joins
    #[command(after_help = help::INVITE_EXAMPLES)]
    Invite(members::InviteArgs),
    /// Say whether everything is up to date, and what needs attention
    Status(status::StatusArgs),
    /// Open the web page: files, history, conflicts and settings
    Web(web::WebArgs),
    /// Unmount a folder
    #[command(alias = "unmount")]
    Umount(umount::UmountArgs),
    /// Run a node without a folder
    Serve(configuration::NodeArgs),
    /// Mount the current folders again after each boot
    #[command(subcommand)]
    Service(service::ServiceSubcommand),
    /// Show this node's settings, or change them permanently
    #[command(after_help = help::CONFIG_EXAMPLES)]
    Config(config::ConfigArgs),
    /// Explain a file: its last change, and which nodes have it
    Info(info::InfoArgs),
    /// Wait until your changes are on the other nodes
    Sync(levels::SyncArgs),
    /// Print a link that gives someone a file or directory
    #[command(after_help = help::SHARE_EXAMPLES)]
    Share(share::ShareArgs),
    /// Make a directory strongly consistent, with locks across all nodes
    Order(order::OrderArgs),
    /// List the changes of a directory or a file, newest first
    #[command(alias = "history")]
    Log(history::LogArgs),
    /// Show what has changed in a file or directory
    #[command(after_help = help::DIFF_EXAMPLES)]
    Diff(history::DiffArgs),
    /// List deleted files that can be brought back
    Deleted(deleted::DeletedArgs),
    /// Bring back a deleted file, or an earlier version
    #[command(alias = "undelete", after_help = help::RESTORE_EXAMPLES)]
    Restore(restore::RestoreArgs),
    /// Revert one entry of the log, and keep all later work
    Undo(undo::UndoArgs),
    /// List files that were changed on two nodes at once
    Conflicts(conflicts::ConflictsArgs),
    /// Keep one version of such a file
    #[command(after_help = help::RESOLVE_EXAMPLES)]
    Resolve(conflicts::ResolveArgs),
    /// Show what takes this node's disk space, and how to free it
    Space(space::SpaceArgs),
    /// Nodes: list, admit, remove (forget), pause, restart, stop
    #[command(subcommand)]
    Node(nouns::NodeSubcommand),
    /// Volumes: create, remove, export, git URL, retention
    #[command(subcommand)]
    Volume(nouns::VolumeNounSubcommand),
    /// Large files: replication factor, selective sync (pin, drop)
    Copies(nouns::CopiesArgs),
    /// Access for programs, by HTTP and git: create, list, remove
    #[command(subcommand)]
    Token(tokens::TokenSubcommand),
    /// Content by id, outside the folder: add, get, list, remove
    #[command(subcommand)]
    Object(objects::ObjectSubcommand),
    /// Keys and messages for scripts: kv, send, receive
    #[command(subcommand)]
    Gossip(nouns::GossipSubcommand),
    /// Check the machine and the network, and name the fixes
    Doctor(doctor::DoctorArgs),
    /// Keep a volume in step with a git repository on a server
    #[command(subcommand)]
    Mirror(mirrors::MirrorSubcommand),
    /// Manage the keys for git and SFTP over SSH
    #[command(subcommand)]
    Ssh(ssh::SshSubcommand),
    /// Print the version of cellfs and of its formats
    Version(version::VersionArgs),
    /// Print the completion script for a shell
    Completions(shell_files::CompletionsArgs),
    /// Write the manual pages of all commands
    ManualPages(shell_files::ManualPagesArgs),
    /// List the exit codes of all commands
    ExitCodes,
    /// Run by installed units that have `ExecReload=cellfs restart`
    #[command(hide = true)]
    Restart(args::OutputArgs),
    /// Run by git during a push
    #[command(hide = true)]
    Hook(hook::HookArgs),
}

impl CliCommand {
    fn run(self, process: ProcessContext<'_>) -> CommandResult<()> {
        match self {
            Self::Mount(a) => start::mount(a, process),
            Self::Invite(a) => members::invite(&a),
            Self::Status(a) => status::run(&a),
            Self::Web(a) => web::run(&a),
            Self::Umount(a) => umount::run(&a),
            Self::Serve(a) => start::serve(a, process),
            Self::Service(a) => service::run(&a),
            Self::Config(a) => config::run(a),
            Self::Info(a) => info::run(&a),
            Self::Sync(a) => levels::sync(&a),
            Self::Share(a) => share::run(&a),
            Self::Order(a) => order::run(a),
            Self::Log(a) => history::log(&a),
            Self::Diff(a) => history::diff(&a),
            Self::Deleted(a) => deleted::run(&a),
            Self::Restore(a) => restore::run(&a),
            Self::Undo(a) => undo::run(&a),
            Self::Conflicts(a) => conflicts::list(&a),
            Self::Resolve(a) => conflicts::resolve(&a),
            Self::Space(a) => space::run(&a),
            Self::Node(a) => a.run(),
            Self::Volume(a) => a.run(),
            Self::Copies(a) => a.run(),
            Self::Token(a) => tokens::run(a),
            Self::Object(a) => objects::run(a),
            Self::Gossip(a) => a.run(),
            Self::Doctor(a) => doctor::run(&a),
            Self::Mirror(a) => mirrors::run(a),
            Self::Ssh(a) => ssh::run(a),
            Self::Version(a) => version::run(&a),
            Self::Completions(a) => shell_files::print_completions(&a, CliArgs::command()),
            Self::ManualPages(a) => shell_files::write_manual_pages(&a, CliArgs::command()),
            Self::ExitCodes => help::print_exit_codes(),
            Self::Restart(a) => restart::run(&a),
            Self::Hook(a) => hook::run(&a),
        }
    }
}

/// Runs the command line, whose first word is the program's name.
pub fn main(args: impl IntoIterator<Item = OsString>, daemon: NodeRunner<'_>) -> ExitCode {
    let code = main_with(args, daemon, &|args| {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(args);
        Ok(command)
    });
    ExitCode::from(code.number())
}

/// Like [`main`], with a custom way to spawn a background node.
pub fn main_with(
    args: impl IntoIterator<Item = OsString>,
    daemon: NodeRunner<'_>,
    respawn: RespawnFn<'_>,
) -> CommandExitCode {
    let mut words: Vec<OsString> = args.into_iter().collect();
    let is_mount_helper = mount_helper::is_mount_helper(&words);
    if let Some(line) = hook::command_line(&words) {
        words = line;
    } else if is_mount_helper {
        words = match mount_helper::command_line(&words) {
            Ok(Some(words)) => words,
            Ok(None) => return CommandExitCode::Ok,
            Err(failure) => return print_error(&start::redact(failure)),
        };
    }

    let caller = if is_mount_helper {
        CommandCaller::MountHelper
    } else {
        CommandCaller::User
    };
    match start::catch_panic(|| run_words(words, daemon, respawn, caller)) {
        Ok(()) => CommandExitCode::Ok,
        Err(failure) => print_error(&failure),
    }
}

/// Parses a command line, chooses its cell, and runs it.
fn run_words(
    words: Vec<OsString>,
    daemon: NodeRunner<'_>,
    respawn: RespawnFn<'_>,
    caller: CommandCaller,
) -> CommandResult<()> {
    let mut program = build_program();
    if words.iter().any(|word| word == "-h") {
        program = program.mut_subcommand("mount", help::shorten_mount_help);
    }
    let mut words = command_words::arrange(words, &program)?;
    let matches = match program.try_get_matches_from_mut(&words) {
        Ok(matches) => matches,
        Err(e) => return print_clap_message(&e),
    };

    hints::set_volume(None);
    let command = ParsedCommand::new(&program, &matches);
    if let Some(cell) = command.find_cell_by_folder()? {
        words.insert(
            1 + command.names.len(),
            format!("--cell={}", cell.name).into(),
        );
        return run_words(words, daemon, respawn, caller);
    }
    if let Some(state) = command.state.as_ref().map(args::StateArgs::dir) {
        hints::set_node_flag(command.spell_node_flag(&state));
        if let Some(cell) = LocalCell::with_state(&state) {
            command.name_cell(&cell);
        }
    }

    let parsed = match CliArgs::from_arg_matches(&matches) {
        Ok(parsed) => parsed,
        Err(e) => return print_clap_message(&e),
    };
    parsed.verb.run(ProcessContext {
        args: words.get(1..).unwrap_or_default(),
        matches: matches
            .subcommand()
            .map_or(&matches, |(_, matches)| matches),
        daemon,
        respawn,
        caller,
    })
}

/// Prints all failures of a command with several parts but the last, and returns that one.
fn fail_with_last(mut failures: Vec<CommandError>) -> CommandResult<()> {
    let Some(last) = failures.pop() else {
        return Ok(());
    };
    for failure in &failures {
        print_error(failure);
    }
    Err(last)
}

/// Prints an error and the hint to standard error, and returns the exit code. A broken pipe prints
/// nothing, and neither does an error whose text was printed already.
fn print_error(failure: &CommandError) -> CommandExitCode {
    if failure.code != CommandExitCode::BrokenPipe && !failure.what.is_empty() {
        let mut err = std::io::stderr().lock();
        let render = |text: &str| output::sanitize_lines(&hints::address(text));
        let what = render(&failure.what);
        let _ = writeln!(err, "{} {what}", Tone::Bad.for_stderr("Error:"));
        if let Some(hint) = failure.hint.as_deref().map(render) {
            let _ = writeln!(err, "{} {hint}", Tone::Notice.for_stderr("Hint:"));
        }
    }
    failure.code
}

/// Prints help and version to standard output, and usage errors to standard error.
fn print_clap_message(e: &clap::Error) -> CommandResult<()> {
    let text = e.render().to_string();
    if e.use_stderr() {
        // A ticket that was pasted with a space arrives as an unexpected argument.
        let text = match pasted::redact(&text) {
            same if same == text => same,
            redacted => {
                redacted + "Hint: put a ticket after --join, in quotes if it contains a space\n"
            }
        };
        let reworded = text.strip_prefix("error: ").map(|t| format!("Error: {t}"));
        let text = reworded.unwrap_or(text);
        let _ = write!(std::io::stderr(), "{}", output::sanitize_lines(&text));
        Err(CommandError::usage(""))
    } else {
        let _ = write!(std::io::stdout(), "{text}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        build_program().debug_assert();
    }
}
