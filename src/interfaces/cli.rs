//! The `cellfs` command: parses arguments, sends requests and prints results.
//!
//! Commands block, have no async runtime, and reach the node through [`crate::control::client`].
//! Only `mount` and `serve` can start a node. The [`NodeRunner`] passed by `main` then runs in the
//! same process (`-f`) or in a background child. Results go to standard output, and everything else
//! to standard error.
//!
//! This file lists the commands. The arguments, the call and the output of a command share a file,
//! which is named after the manual's page or the command.

mod args;
mod atomic_file;
mod configuration;
mod conflicts;
mod copies;
mod deleted;
mod doctor;
mod eval;
mod export;
mod history;
mod hook;
mod ignore;
mod import;
mod kv;
mod large_files;
mod leave;
mod levels;
mod logging;
mod maintenance;
mod members;
mod messages;
mod mirrors;
mod mount_helper;
mod mount_point;
mod objects;
mod output;
mod paths;
mod purge;
mod restart;
mod retention;
mod secret;
mod shell_files;
mod ssh;
mod start;
mod startup_screen;
mod status;
mod tokens;
mod traffic;
mod umount;
mod version;
mod volume_paths;
mod volumes;
mod watch;
mod web;

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, ExitCode};

use clap::{CommandFactory, Parser, Subcommand};

use crate::base::pasted;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use args::OutputArgs;
use start::ProcessContext;
pub use start::{NodeRunner, RespawnFn};
use volume_paths::PathArgs;

/// One folder on every node, whose history is git.
#[derive(Debug, Parser)]
#[command(name = "cellfs", version, after_help = exit_codes(), max_term_width = 100)]
struct CliArgs {
    #[command(subcommand)]
    verb: CliCommand,
}

fn exit_codes() -> String {
    let mut text = "Exit codes:".to_owned();
    for (code, meaning) in CommandExitCode::TABLE {
        text += &format!("\n  {:<3} {meaning}", code.number());
    }
    text
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Mount the cell's folder; start a node if none runs
    Mount(start::MountArgs),
    /// Run a node without a folder
    Serve(configuration::NodeArgs),
    /// Unmount a folder
    Umount(umount::UmountArgs),
    /// Show the node's status
    Status(status::StatusArgs),
    /// Open the node's web page
    Web(web::WebArgs),
    /// Check the machine and the path to each member, and name the fixes
    Doctor(doctor::DoctorArgs),
    /// List the cell's members and pending nodes
    Members(OutputArgs),
    /// Print events as they happen, or run a command for each
    Watch(watch::WatchArgs),
    /// Set this node's gossiped keys, or read those of all members
    #[command(subcommand)]
    Kv(kv::KeyValueSubcommand),
    /// Send a short message to all members
    Send(messages::SendArgs),
    /// Print the messages that members send
    Receive(messages::ReceiveArgs),
    /// Measure a protocol in a simulation
    #[command(subcommand)]
    Eval(eval::EvalSubcommand),
    /// List commits, or the history of one file, newest first
    Log(history::LogArgs),
    /// Compare a file or directory at two times or commits
    Diff(history::DiffArgs),
    /// Restore an earlier state of a file or directory
    Restore(history::RestoreArgs),
    /// List deleted files that can be restored
    Deleted(deleted::DeletedArgs),
    /// Write a volume as plain files, with or without a running node
    Export(export::ExportArgs),
    /// List conflict copies
    Conflicts(conflicts::ConflictsArgs),
    /// Resolve a conflict
    Resolve(conflicts::ResolveArgs),
    /// List automatic merges, with the commands to undo them
    Merges(conflicts::MergesArgs),
    /// Store a file's content outside the folder and print the content id
    Add(objects::AddArgs),
    /// Write the content with the given id to a file
    Get(objects::GetArgs),
    /// Inspect, list or delete content by id
    #[command(subcommand)]
    Object(objects::ObjectSubcommand),
    /// Store the content of every file below a directory
    Import(import::ImportArgs),
    /// Wait until the writes so far are on the disks of enough nodes
    Sync(levels::SyncArgs),
    /// Show the owner of a path, and its version on each node
    Locate(PathArgs),
    /// Show which nodes store large files
    Where(PathArgs),
    /// Explain why large files are or are not stored on this node, or why a path is only here
    Why(PathArgs),
    /// Keep the large files at a path on this node
    Pin(PathArgs),
    /// Remove the pin or drop rule for a path
    Unpin(PathArgs),
    /// Remove local copies of the large files at a path, once other nodes keep copies
    Drop(PathArgs),
    /// List the nodes' tags, or set this node's tags
    Tags(large_files::TagsArgs),
    /// Show or set the number of copies of large files and objects
    Replicas(copies::ReplicasArgs),
    /// Show the nodes with their weights, zones and copies, or change a node
    Layout(copies::LayoutArgs),
    /// Move everything that a node holds to the other nodes
    Drain(copies::DrainArgs),
    /// Show the slot and the owners of a large file or an object
    Slot(copies::SlotArgs),
    /// List the paths that .cellfsignore keeps on this node
    Ignore(ignore::IgnoreArgs),
    /// Show or set how long old versions of large files are kept
    Retention(retention::RetentionArgs),
    /// Remove a file's content from the whole history on every node, for good
    Purge(purge::PurgeArgs),
    /// Delete expired versions of large files, and compact the node's repositories
    Gc(OutputArgs),
    /// Verify all stored content and repair damage from other nodes
    Scrub(OutputArgs),
    /// End all connections to other nodes until `cellfs resume`; the folder stays writable
    Pause(OutputArgs),
    /// End a pause
    Resume(OutputArgs),
    /// Show or change the limits of the traffic with other nodes
    Rate(traffic::RateArgs),
    /// List or create volumes, or change the branch that a folder shows
    #[command(subcommand)]
    Volume(volumes::VolumeSubcommand),
    /// Keep a volume in step with a git repository on a server
    #[command(subcommand)]
    Mirror(mirrors::MirrorSubcommand),
    /// Restart the node with this binary; open files stay open
    Restart(OutputArgs),
    /// Print a ticket for joining the cell
    Invite(members::InviteArgs),
    /// Print a volume's git URL, including an access token
    Url(volumes::UrlArgs),
    /// Create, list and revoke access tokens
    #[command(subcommand)]
    Token(tokens::TokenSubcommand),
    /// Manage the keys for git and SFTP over SSH
    #[command(subcommand)]
    Ssh(ssh::SshSubcommand),
    /// Replace the cell's shared secret
    #[command(subcommand)]
    Secret(secret::SecretSubcommand),
    /// Admit the pending node with the given pairing code
    Admit(members::AdmitArgs),
    /// Leave the cell
    Leave(leave::LeaveArgs),
    /// Permanently remove a node from the cell
    Forget(leave::ForgetArgs),
    /// Print the version of cellfs and of its formats
    Version(version::VersionArgs),
    /// Print the completion script for a shell
    Completions(shell_files::CompletionsArgs),
    /// Write the manual pages of all commands
    ManualPages(shell_files::ManualPagesArgs),
    /// Run by git during a push
    #[command(hide = true)]
    Hook(hook::HookArgs),
}

impl CliCommand {
    fn run(self, process: ProcessContext<'_>) -> CommandResult<()> {
        match self {
            Self::Mount(a) => start::mount(a, process),
            Self::Serve(a) => start::serve(&a, process),
            Self::Umount(a) => umount::run(&a),
            Self::Status(a) => status::run(&a),
            Self::Web(a) => web::run(&a),
            Self::Doctor(a) => doctor::run(&a),
            Self::Members(a) => members::list(&a),
            Self::Watch(a) => watch::run(&a),
            Self::Kv(a) => kv::run(a),
            Self::Send(a) => messages::send(a),
            Self::Receive(a) => messages::receive(&a),
            Self::Eval(a) => eval::run(a),
            Self::Log(a) => history::log(&a),
            Self::Diff(a) => history::diff(a),
            Self::Restore(a) => history::restore(&a),
            Self::Deleted(a) => deleted::run(&a),
            Self::Export(a) => export::run(&a),
            Self::Conflicts(a) => conflicts::list(&a),
            Self::Resolve(a) => conflicts::resolve(&a),
            Self::Merges(a) => conflicts::merges(&a),
            Self::Add(a) => objects::add(&a),
            Self::Get(a) => objects::get(&a),
            Self::Object(a) => objects::run(a),
            Self::Import(a) => import::run(&a),
            Self::Sync(a) => levels::sync(&a),
            Self::Locate(a) => levels::locate(&a),
            Self::Where(a) => large_files::whereabouts(&a),
            Self::Why(a) => large_files::why(&a),
            Self::Pin(a) => large_files::pin(&a),
            Self::Unpin(a) => large_files::unpin(&a),
            Self::Drop(a) => large_files::drop(&a),
            Self::Tags(a) => large_files::tags(a),
            Self::Replicas(a) => copies::replicas(&a),
            Self::Layout(a) => copies::layout(a),
            Self::Drain(a) => copies::drain(a),
            Self::Slot(a) => copies::slot(&a),
            Self::Ignore(a) => ignore::run(&a),
            Self::Retention(a) => retention::run(&a),
            Self::Purge(a) => purge::run(&a),
            Self::Gc(a) => maintenance::gc(&a),
            Self::Scrub(a) => maintenance::scrub(&a),
            Self::Pause(a) => traffic::pause(&a),
            Self::Resume(a) => traffic::resume(&a),
            Self::Rate(a) => traffic::rate(&a),
            Self::Volume(a) => volumes::run(a),
            Self::Mirror(a) => mirrors::run(a),
            Self::Restart(a) => restart::run(&a),
            Self::Invite(a) => members::invite(&a),
            Self::Url(a) => volumes::url(a),
            Self::Token(a) => tokens::run(a),
            Self::Ssh(a) => ssh::run(a),
            Self::Secret(a) => secret::run(a),
            Self::Admit(a) => members::admit(a),
            Self::Leave(a) => leave::leave(&a),
            Self::Forget(a) => leave::forget(a),
            Self::Version(a) => version::run(&a),
            Self::Completions(a) => shell_files::print_completions(&a, CliArgs::command()),
            Self::ManualPages(a) => shell_files::write_manual_pages(&a, CliArgs::command()),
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
    if let Some(line) = hook::command_line(&words) {
        words = line;
    } else if mount_helper::is_mount_helper(&words) {
        words = match mount_helper::command_line(&words) {
            Ok(Some(words)) => words,
            Ok(None) => return CommandExitCode::Ok,
            Err(failure) => return print_error(&start::redact(failure)),
        };
    }
    let parsed = match CliArgs::try_parse_from(&words) {
        Ok(parsed) => parsed,
        Err(e) => return print_clap_message(&e),
    };
    let process = ProcessContext {
        args: words.get(1..).unwrap_or_default(),
        daemon,
        respawn,
    };
    match start::catch_panic(|| parsed.verb.run(process)) {
        Ok(()) => CommandExitCode::Ok,
        Err(failure) => print_error(&failure),
    }
}

/// Prints an error and the hint to standard error, and returns the exit code. A broken pipe prints
/// nothing.
fn print_error(failure: &CommandError) -> CommandExitCode {
    if failure.code != CommandExitCode::BrokenPipe {
        let mut err = std::io::stderr().lock();
        let _ = writeln!(err, "Error: {}", failure.what);
        if let Some(hint) = &failure.hint {
            let _ = writeln!(err, "Hint: {hint}");
        }
    }
    failure.code
}

/// Prints help and version to standard output, and usage errors to standard error.
fn print_clap_message(e: &clap::Error) -> CommandExitCode {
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
        let _ = write!(std::io::stderr(), "{text}");
        CommandExitCode::Usage
    } else {
        let _ = write!(std::io::stdout(), "{text}");
        CommandExitCode::Ok
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_sound_and_lists_exit_codes() {
        CliArgs::command().debug_assert();
        let help = CliArgs::command().render_help().to_string();
        assert!(help.contains("70  a bug in cellfs"), "{help}");
        assert!(!help.contains("hook"));
    }
}
