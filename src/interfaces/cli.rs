//! The `cellfs` command: parses arguments, sends requests and prints results.
//!
//! Commands block, have no async runtime, and reach the node through [`crate::control::client`].
//! Only `mount` and `serve` can start a node. The [`NodeRunner`] passed by `main` then runs in the
//! same process (`-f`) or in a background child. Results go to standard output, and everything else
//! to standard error.

mod args;
mod atomic_file;
mod clock_warning;
mod departure;
mod eval;
mod export;
mod folder;
mod follow;
mod history;
mod hook;
mod ignore;
mod import;
mod keep;
mod key_values;
mod layout;
mod logging;
mod membership;
mod messages;
mod mirror;
mod mount_helper;
mod mount_point;
mod objects;
mod output;
mod paths;
mod purge;
mod replicas;
mod retention;
mod screen;
mod show;
mod start;
mod tokens;
mod traffic;
mod volumes;
mod watch;

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, ExitCode};

use clap::Parser;

use crate::base::config::NodeOptions;
use crate::base::pasted;
use crate::control::client::ControlClient;
use crate::control::failure::{CommandError, CommandExitCode, CommandResult};
use crate::control::readiness::ReadinessReporter;
use args::{CliArgs, CliCommand};
use output::CommandOutput;

/// Runs a node with validated options.
///
/// Blocks until the node has shut down, after SIGTERM, SIGINT or a request. Calls
/// [`ReadinessReporter::ready`] once the folder responds. The caller reports earlier errors to the
/// starter.
pub trait NodeRunner: Sync {
    /// Runs the node.
    ///
    /// # Errors
    /// Fails if the node cannot start or stops abnormally.
    fn run(&self, options: NodeOptions, readiness: ReadinessReporter) -> CommandResult<()>;
}

impl<F: Fn(NodeOptions, ReadinessReporter) -> CommandResult<()> + Sync> NodeRunner for F {
    fn run(&self, options: NodeOptions, readiness: ReadinessReporter) -> CommandResult<()> {
        self(options, readiness)
    }
}

/// Builds the command that starts a background node with the given arguments.
pub type RespawnFn<'a> = &'a dyn Fn(&[OsString]) -> std::io::Result<Command>;

/// The process-level inputs available to commands.
#[derive(Clone, Copy)]
struct ProcessContext<'a> {
    args: &'a [OsString],
    daemon: &'a dyn NodeRunner,
    respawn: RespawnFn<'a>,
}

/// Runs the command line, whose first word is the program's name.
pub fn main(args: impl IntoIterator<Item = OsString>, daemon: &dyn NodeRunner) -> ExitCode {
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
    daemon: &dyn NodeRunner,
    respawn: RespawnFn<'_>,
) -> CommandExitCode {
    let mut words: Vec<OsString> = args.into_iter().collect();
    if mount_helper::is_mount_helper(&words) {
        words = match mount_helper::translate_args(&words) {
            Ok(Some(words)) => words,
            Ok(None) => return CommandExitCode::Ok,
            Err(failure) => {
                let failure = membership::redact(failure);
                print_error(&failure);
                return failure.code;
            }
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
    match catch_panic(|| run(parsed, process)) {
        Ok(()) => CommandExitCode::Ok,
        Err(failure) => {
            print_error(&failure);
            failure.code
        }
    }
}

/// Converts a panic into an error with the exit code for bugs.
fn catch_panic(run: impl FnOnce() -> CommandResult<()>) -> CommandResult<()> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let said = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Err(CommandError::bug(format!("a bug in cellfs: {said}"))
            .hint("please report it, with the log or the output above"))
    })
}

/// Prints an error and the hint to standard error. A broken pipe prints nothing.
fn print_error(failure: &CommandError) {
    if failure.code == CommandExitCode::BrokenPipe {
        return;
    }
    let mut err = std::io::stderr().lock();
    let _ = writeln!(err, "Error: {}", failure.what);
    if let Some(hint) = &failure.hint {
        let _ = writeln!(err, "Hint: {hint}");
    }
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
        let text = text
            .strip_prefix("error: ")
            .map_or_else(|| text.clone(), |t| format!("Error: {t}"));
        let _ = write!(std::io::stderr(), "{text}");
        CommandExitCode::Usage
    } else {
        let _ = write!(std::io::stdout(), "{text}");
        CommandExitCode::Ok
    }
}

fn run(args: CliArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    match args.verb {
        CliCommand::Mount(a) => {
            start::start(&a.node, Some(a.dir), &a.options, process).map_err(membership::redact)
        }
        CliCommand::Serve(a) => {
            start::start(&a.node, None, &[], process).map_err(membership::redact)
        }
        CliCommand::Umount(a) => folder::umount(&a),
        CliCommand::Status(a) if a.follow => follow::follow(&a.show.state.dir()),
        CliCommand::Status(a) if a.check => show::check_health(&a.show.state.dir(), a.show.json),
        CliCommand::Status(a) => show::status(&a.show.state.dir(), a.show.json),
        CliCommand::Members(a) => show::members(&a.state.dir(), a.json),
        CliCommand::Watch(a) => watch::run(&a),
        CliCommand::Kv(command) => key_values::run(command),
        CliCommand::Send(a) => messages::send(a),
        CliCommand::Receive(a) => messages::receive(&a),
        CliCommand::Eval(command) => eval::run(command),
        CliCommand::Log(a) => history::log(&a),
        CliCommand::Diff(a) => history::diff(&a),
        CliCommand::Restore(a) => history::restore(&a),
        CliCommand::Export(a) => export::run(&a),
        CliCommand::Conflicts(a) => history::conflicts(&a),
        CliCommand::Resolve(a) => history::resolve(&a),
        CliCommand::Merges(a) => history::merges(&a),
        CliCommand::Add(a) => objects::add(&a),
        CliCommand::Get(a) => objects::get(&a),
        CliCommand::Object(args::objects::ObjectCommand::Stat(a)) => objects::stat(&a),
        CliCommand::Object(args::objects::ObjectCommand::List(a)) => objects::list(&a),
        CliCommand::Object(args::objects::ObjectCommand::Rm(a)) => objects::remove(&a),
        CliCommand::Import(a) => import::import(&a),
        CliCommand::Sync(a) => replicas::sync(&a),
        CliCommand::Locate(a) => replicas::locate(&a),
        CliCommand::Where(a) => keep::whereabouts(&a),
        CliCommand::Why(a) => keep::why(&a),
        CliCommand::Pin(a) => keep::pin(&a),
        CliCommand::Unpin(a) => keep::unpin(&a),
        CliCommand::Drop(a) => keep::drop(&a),
        CliCommand::Tags(a) => keep::tags(&a),
        CliCommand::Replicas(a) => layout::replicas(&a),
        CliCommand::Layout(a) => layout::layout(&a),
        CliCommand::Drain(a) => layout::drain(&a),
        CliCommand::Slot(a) => layout::slot(&a),
        CliCommand::Volume(command) => volumes::run(command),
        CliCommand::Mirror(command) => mirror::run(command),
        CliCommand::Ignore(a) => ignore::run(&a),
        CliCommand::Retention(a) => retention::run(&a),
        CliCommand::Purge(a) => purge::run(&a),
        CliCommand::Gc(a) => show::gc(&a.state.dir(), a.json),
        CliCommand::Scrub(a) => show::scrub(&a.state.dir(), a.json),
        CliCommand::Pause(a) => traffic::set_paused(&a, true),
        CliCommand::Resume(a) => traffic::set_paused(&a, false),
        CliCommand::Rate(a) => traffic::rate(&a),
        CliCommand::Restart(a) => show::restart(&a.state.dir(), a.json),
        CliCommand::Version(a) => show::version(a.json),
        CliCommand::Invite(a) => membership::invite(&a),
        CliCommand::Token(command) => tokens::run(command),
        CliCommand::Url(a) => {
            let url = ControlClient::connect(&a.state.dir())?.url(a.to_request()?)?;
            CommandOutput::new().line(url)
        }
        CliCommand::Admit(a) => {
            let member = ControlClient::connect(&a.state.dir())?.admit(a.code)?;
            CommandOutput::new().line(format_args!("admitted {} ({})", member.node, member.name))
        }
        CliCommand::Forget(a) => departure::forget(&a),
        CliCommand::Leave(a) => departure::leave(&a.state.dir(), a.force),
        CliCommand::Hook(a) => hook::run(&a),
    }
}
