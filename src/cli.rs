//! The `cellfs` command: parses arguments, sends requests and prints results.
//!
//! Commands block, have no async runtime, and reach the node through [`crate::control::client`].
//! Only `mount` and `serve` can start a node. The [`NodeRunner`] passed by `main` then runs in the
//! same process (`-f`) or in a background child. Results go to standard output, and everything else
//! to standard error.

mod args;
mod beside;
mod folder;
mod follow;
mod helper;
mod hook;
mod import;
mod keep;
mod logging;
mod membership;
mod mount_point;
mod objects;
mod output;
mod past;
mod paths;
mod screen;
mod show;
mod start;
mod volumes;

use std::ffi::OsString;
use std::io::Write;
use std::process::{Command, ExitCode};

use clap::Parser;

use crate::base::{duration, pasted};
use crate::config::Options;
use crate::control::client::Client;
use crate::control::failure::{Answer, Code, Failure};
use crate::control::readiness::Readiness;
use crate::control::wire::Invite;
use args::{Args, Verb};
use output::Out;

/// Runs a node with validated options.
///
/// Blocks until the node has shut down, after SIGTERM, SIGINT or a request. Calls
/// [`ReadinessReporter::ready`] once the folder responds. The caller reports earlier errors to the
/// starter.
pub trait Daemon: Sync {
    /// Runs the node.
    ///
    /// # Errors
    /// Fails if the node cannot start or stops abnormally.
    fn run(&self, options: Options, readiness: Readiness) -> Answer<()>;
}

impl<F: Fn(Options, Readiness) -> Answer<()> + Sync> Daemon for F {
    fn run(&self, options: Options, readiness: Readiness) -> Answer<()> {
        self(options, readiness)
    }
}

/// Builds the command that starts a background node with the given arguments.
pub type Respawn<'a> = &'a dyn Fn(&[OsString]) -> std::io::Result<Command>;

/// The process-level inputs available to commands.
#[derive(Clone, Copy)]
struct Process<'a> {
    args: &'a [OsString],
    daemon: &'a dyn Daemon,
    respawn: Respawn<'a>,
}

/// Runs the command line, whose first word is the program's name.
pub fn main(args: impl IntoIterator<Item = OsString>, daemon: &dyn Daemon) -> ExitCode {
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
    daemon: &dyn Daemon,
    respawn: Respawn<'_>,
) -> Code {
    let mut words: Vec<OsString> = args.into_iter().collect();
    if helper::is_called(&words) {
        words = match helper::words(&words) {
            Ok(Some(words)) => words,
            Ok(None) => return Code::Ok,
            Err(failure) => {
                let failure = membership::redact(failure);
                complain(&failure);
                return failure.code;
            }
        };
    }
    let parsed = match Args::try_parse_from(&words) {
        Ok(parsed) => parsed,
        Err(e) => return explain(&e),
    };
    let process = Process {
        args: words.get(1..).unwrap_or_default(),
        daemon,
        respawn,
    };
    match caught(|| run(parsed, process)) {
        Ok(()) => Code::Ok,
        Err(failure) => {
            complain(&failure);
            failure.code
        }
    }
}

/// Converts a panic into an error with the exit code for bugs.
fn caught(run: impl FnOnce() -> Answer<()>) -> Answer<()> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let said = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no message");
        Err(Failure::bug(format!("a bug in cellfs: {said}"))
            .hint("please report it, with the log or the output above"))
    })
}

/// Prints an error and the hint to standard error. A broken pipe prints nothing.
fn complain(failure: &Failure) {
    if failure.code == Code::BrokenPipe {
        return;
    }
    let mut err = std::io::stderr().lock();
    let _ = writeln!(err, "Error: {}", failure.what);
    if let Some(hint) = &failure.hint {
        let _ = writeln!(err, "Hint: {hint}");
    }
}

/// Prints help and version to standard output, and usage errors to standard error.
fn explain(e: &clap::Error) -> Code {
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
        Code::Usage
    } else {
        let _ = write!(std::io::stdout(), "{text}");
        Code::Ok
    }
}

fn run(args: Args, process: Process<'_>) -> Answer<()> {
    match args.verb {
        Verb::Mount(a) => {
            start::start(&a.node, Some(a.dir), &a.options, process).map_err(membership::redact)
        }
        Verb::Serve(a) => start::start(&a.node, None, &[], process).map_err(membership::redact),
        Verb::Umount(a) => folder::umount(&a),
        Verb::Status(a) if a.follow => follow::follow(&a.show.state.dir()),
        Verb::Status(a) => show::status(&a.show.state.dir(), a.show.json),
        Verb::Members(a) => show::members(&a.state.dir(), a.json),
        Verb::Log(a) => past::log(&a),
        Verb::Diff(a) => past::diff(&a),
        Verb::Restore(a) => past::restore(&a),
        Verb::Conflicts(a) => past::conflicts(&a),
        Verb::Resolve(a) => past::resolve(&a),
        Verb::Merges(a) => past::merges(&a),
        Verb::Add(a) => objects::add(&a),
        Verb::Get(a) => objects::get(&a),
        Verb::Object(args::objects::Object::Stat(a)) => objects::stat(&a),
        Verb::Import(a) => import::import(&a),
        Verb::Where(a) => keep::whereabouts(&a),
        Verb::Why(a) => keep::why(&a),
        Verb::Pin(a) => keep::pin(&a),
        Verb::Unpin(a) => keep::unpin(&a),
        Verb::Drop(a) => keep::drop(&a),
        Verb::Tags(a) => keep::tags(&a),
        Verb::Volume(command) => volumes::run(command),
        Verb::Gc(a) => show::gc(&a.state.dir(), a.json),
        Verb::Scrub(a) => show::scrub(&a.state.dir(), a.json),
        Verb::Restart(a) => show::restart(&a.state.dir(), a.json),
        Verb::Version(a) => show::version(a.json),
        Verb::Invite(a) => {
            let expires_s = duration::parse(&a.expires).map_err(|why| {
                Failure::usage(format!("--expires {}: {why}", a.expires))
                    .hint("for example: --expires 30m, --expires 24h, --expires 7d")
            })?;
            let what = Invite {
                uses: a.uses,
                expires_s,
                only_token: a.token,
            };
            let text = Client::connect(&a.state.dir())?.invite(what)?;
            Out::new().line(text)
        }
        Verb::Url(a) => {
            let url = Client::connect(&a.state.dir())?.url(a.what()?)?;
            Out::new().line(url)
        }
        Verb::Admit(a) => {
            let member = Client::connect(&a.state.dir())?.admit(a.code)?;
            Out::new().line(format_args!("admitted {} ({})", member.node, member.name))
        }
        Verb::Forget(a) => {
            let member = Client::connect(&a.state.dir())?.forget(a.node)?;
            Out::new().line(format_args!("forgot {} ({})", member.node, member.name))
        }
        Verb::Leave(a) => membership::leave(&a.state.dir(), a.force),
        Verb::Hook(a) => hook::run(&a),
    }
}
