//! `mount` and `serve`: attach to a running node, or start a node in the foreground or background.

use std::ffi::OsString;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, IsTerminal};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::container::{self, log_hint};
use cellfs_base::id::VolumeName;
use cellfs_base::pasted;
use cellfs_base::readable::format_names;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::lock::{StateLock, StateLockError};
use cellfs_control::readiness::{
    ReadinessReporter, StartupEvent, StartupListener, StartupPipe, StartupWatcher,
};
use cellfs_control::restart::{CHECKS_SETTINGS, takes_over};
use cellfs_interfaces::http;
use cellfs_services::backups::refuse_start_in_backup;
use cellfs_services::health::commands::StatusCommand;
use cellfs_services::lifecycle::AttachCommand;
use cellfs_services::members::commands::ReconnectCommand;
use cellfs_services::members::identity_mark;
use cellfs_services::volumes::commands::ListVolumesCommand;
use cellfs_services::volumes::reports::VolumeSummary;
use clap::Args;

use super::adopt::{AdoptingFolder, AdoptionWish};
use super::args::StateArgs;
use super::configuration::{NodeArgs, StartSettings};
use super::output::{or_text, print_note, print_raw};
use super::start_flags::{RememberedFlags, refuse_ignored};
use super::startup_screen::{StartupScreen, print_ready_info};
use super::{logging, lone_join, mount_point, restart, umount};

/// The flag marking a child process as the background node.
const DETACHED: &str = "--detached";

/// A larger log is rotated when a node starts.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// How long a node whose start has failed may take to end.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a mount waits for the node that another command is starting.
const RIVAL_START_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a node with validated options.
///
/// Blocks until the node has shut down, after SIGTERM, SIGINT or a request. Calls
/// [`ReadinessReporter::ready`] once the folder responds. The caller reports earlier errors to the
/// starter.
pub type NodeRunner<'a> = &'a dyn Fn(NodeOptions, ReadinessReporter) -> CommandResult<()>;

/// Builds the command that starts a background node with the given arguments.
pub type RespawnFn<'a> = &'a dyn Fn(&[OsString]) -> io::Result<Command>;

/// The process-level inputs available to commands.
#[derive(Clone, Copy)]
pub(super) struct ProcessContext<'a> {
    pub(super) args: &'a [OsString],
    /// The parsed arguments of the command.
    pub(super) matches: &'a clap::ArgMatches,
    pub(super) daemon: NodeRunner<'a>,
    pub(super) respawn: RespawnFn<'a>,
    /// The helper prints no result, because its output ends in logs and the result has a ticket and a token.
    pub(super) is_mount_helper: bool,
}

#[derive(Debug, Args)]
pub(super) struct MountArgs {
    /// Directory to mount on; created if it is missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Copy the files that DIR has into the folder; also works while DIR is mounted
    #[arg(long)]
    adopt: bool,
    #[command(flatten)]
    node: NodeArgs,
    /// Mount options: ro, noexec, nosymfollow, noatime, nodiratime, sync, dirsync, allow_other, level=N|quorum|all
    #[arg(short = 'o', long, value_name = "LIST", help_heading = "Mounting")]
    options: Vec<String>,
}

pub(super) fn mount(args: MountArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    let wish = if args.adopt {
        AdoptionWish::Adopt
    } else {
        AdoptionWish::Offer
    };
    start(&args.node, Some(args.dir), &args.options, wish, process).map_err(redact)
}

pub(super) fn serve(args: &NodeArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    start(args, None, &[], AdoptionWish::Offer, process).map_err(redact)
}

/// Removes tickets and tokens from a failure, which may quote a misplaced argument.
pub(super) fn redact(failure: CommandError) -> CommandError {
    CommandError {
        what: pasted::redact(&failure.what),
        hint: failure.hint.as_deref().map(pasted::redact),
        ..failure
    }
}

fn start(
    args: &NodeArgs,
    dir: Option<PathBuf>,
    mount: &[String],
    wish: AdoptionWish,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let StartSettings {
        mut options,
        names_volume,
        given,
        mut remembered,
    } = args.settings(dir, mount)?;
    if let Ok(held) = std::env::var(CHECKS_SETTINGS) {
        restart::check_addresses(&options, &held)?;
        if let Some(files) = options.tls.as_ref().filter(|files| !files.is_self_signed) {
            http::load_tls(&files.cert, &files.key)?;
        }
        return print_raw(serde_json::json!([options.mount, options.mount.level]));
    }
    if takes_over() {
        // The mounts are inherited and paused, so the folder must not be accessed or mounted again.
        options.dir = None;
        remembered.describe_start(process.matches, &options)?;
        return run_after_restart(options, remembered, process);
    }

    remembered.describe_start(process.matches, &options)?;
    refuse_start_in_backup(&options.state)?;
    wait_for_socket_of_killed_node(&options.state);
    if args.joining.new_identity {
        prepare_new_identity(args, &mut options)?;
    }
    let adds_to_running =
        !args.detached && !args.foreground && (options.dir.is_some() || !options.join.is_empty());
    if adds_to_running
        && !given.is_empty()
        && let Some(mut client) = ControlClient::try_connect(&options.state)?
    {
        refuse_ignored(&mut client, &given)?;
    }
    if adds_to_running && use_running_node(args, &options, names_volume, wish)? {
        return Ok(());
    }
    let mut folder = None;
    if let Some(dir) = &options.dir {
        if mount_point::is_remount(mount) {
            options.mount.read_only |= options.read_only;
            return mount_point::remount(&mount_point::canonical_mount_point(dir), options.mount);
        }
        let dir = mount_point::prepare(dir)?;
        mount_point::check_state_stays_visible(&dir, &options.state)?;
        folder = Some(AdoptingFolder::before_mount(&dir, &options.state, wish));
        options.dir = Some(dir);
    }
    if args.detached {
        return run_detached(options, args.joining.yes.clone(), remembered, process);
    }
    if args.foreground {
        if ControlClient::try_connect(&options.state)?.is_some() {
            return Err(state_in_use(options));
        }
        logging::start(&options)?;
        let screen = StartupScreen::for_foreground_node();
        let screen = match folder {
            Some(folder) => {
                remembered.store_when_ready(folder.follow_start(screen, process.respawn)?)
            }
            None => remembered.store_when_ready(screen),
        };
        let readiness = ReadinessReporter::new(screen, args.joining.yes.clone());
        return run(options, readiness, process);
    }

    let has_join = !options.join.is_empty();
    let state = options.state.clone();
    if let Some(folder) = folder
        .as_mut()
        .filter(|_| !options.read_only && !options.mount.read_only)
    {
        folder.ask_before_first_mount();
    }
    if let Some(client) = ControlClient::try_connect(&options.state)? {
        attach_to_running(client, options, names_volume, process)?;
    } else if let Err(failure) = spawn_background(&options, args, process) {
        // Another command may have started a node on the same state at the same moment.
        let rival = options
            .dir
            .as_ref()
            .and_then(|_| wait_for_node(&options.state));
        let mut rival = rival.ok_or(failure)?;
        refuse_ignored(&mut rival, &given)?;
        attach_to_running(rival, options, names_volume, process)?;
    }
    if has_join && io::stdout().is_terminal() {
        name_members(&state);
    }
    folder.map_or(Ok(()), |folder| folder.after_mount())
}

/// Says with which machines the node now shares its files.
fn name_members(state: &Path) {
    let Ok(status) =
        ControlClient::connect(state).and_then(|mut client| client.call(&StatusCommand))
    else {
        return;
    };
    let names = format_names(status.members().map(|peer| &peer.name));
    if !names.is_empty() {
        print_note("");
        print_note(format!("This machine is now in one cell with {names}."));
    }
}

/// Checks `--new-identity`, and stops a node that runs with the old one.
fn prepare_new_identity(args: &NodeArgs, options: &mut NodeOptions) -> CommandResult<()> {
    if options.join.is_empty() {
        let hint = "run `cellfs invite` on a member, and add --join TICKET";
        return Err(CommandError::usage("--new-identity needs a new admission").hint(hint));
    }
    if identity_mark::matches(options) {
        print_note("this node has its new identity already; another one needs a new ticket");
        return Ok(());
    }

    options.takes_new_identity = true;
    if !args.detached && ControlClient::try_connect(&options.state)?.is_some() {
        print_note("stopping the node, which runs with the old identity");
        umount::stop(&StateArgs {
            state: Some(options.state.clone()),
        })?;
    }
    Ok(())
}

/// Keeps a killed node from being taken for a running one.
///
/// A child that the node had just created holds its control socket until the child has started its program. A question
/// on that socket ends when the socket closes, whereas a node in another process namespace answers it.
fn wait_for_socket_of_killed_node(state: &Path) {
    if StateLock::has_unknown_holder(state)
        && let Ok(Some(mut client)) = ControlClient::try_connect(state)
    {
        let _ = client.call(&StatusCommand);
    }
}

/// Applies `--join` and `--adopt` to a running node. Returns true if nothing is left to start or to mount.
fn use_running_node(
    args: &NodeArgs,
    options: &NodeOptions,
    names_volume: bool,
    wish: AdoptionWish,
) -> CommandResult<bool> {
    let mut has_joined = false;
    if !options.join.is_empty() {
        let has_moved = lone_join::change_cell(options, args.joining.yes.clone())?;
        // With `join` only in the configuration file, mounting twice is still an error.
        has_joined = has_moved || reconnect_running_node(options)? && !args.joining.join.is_empty();
    }
    if !has_joined && wish != AdoptionWish::Adopt {
        return Ok(false);
    }
    let Some(dir) = &options.dir else {
        return Ok(true);
    };

    let dir = mount_point::canonical_mount_point(dir);
    let volume = (names_volume || has_joined).then_some(&options.volume);
    if !is_served(&options.state, &dir, volume)? {
        return Ok(false);
    }
    AdoptingFolder::mounted(&dir, &options.state, wish).after_mount()?;
    Ok(true)
}

/// Connects to the node that holds the state directory, once that node has started.
fn wait_for_node(state: &Path) -> Option<ControlClient> {
    let began = Instant::now();
    while StateLock::is_held(state) && began.elapsed() < RIVAL_START_TIMEOUT {
        match ControlClient::try_connect(state).ok()? {
            Some(client) => return Some(client),
            None => std::thread::sleep(Duration::from_millis(20)),
        }
    }
    None
}

/// Passes `--join` to the running node, if there is one.
///
/// Returns whether a node has taken the addresses.
fn reconnect_running_node(options: &NodeOptions) -> CommandResult<bool> {
    let Some(mut client) = ControlClient::try_connect(&options.state)? else {
        return Ok(false);
    };
    let join = options.join.clone();
    match client.call(&ReconnectCommand { join }) {
        Ok(notes) => notes.iter().for_each(print_note),
        Err(failure) if failure.code == CommandExitCode::Usage => {
            let steps = restart::choose_method(&options.state).quoted_steps();
            print_note(format!(
                "the running node is too old to use --join; to upgrade it, run {steps}"
            ));
            return Ok(false);
        }
        Err(failure) => return Err(failure),
    }
    Ok(true)
}

/// Returns whether a running node has a folder on `dir`, which shows `volume` if one is given.
fn is_served(state: &Path, dir: &Path, volume: Option<&VolumeName>) -> CommandResult<bool> {
    let Some(mut client) = ControlClient::try_connect(state)? else {
        return Ok(false);
    };
    let mounts = client.call(&StatusCommand)?.mounts;
    let mount = mounts.iter().find(|mount| mount.dir == dir);
    // The node lists a folder for a while after a plain `umount`.
    let Some(mount) = mount.filter(|_| mount_point::is_cellfs_mount(dir)) else {
        return Ok(false);
    };
    let Some(name) = volume.map(VolumeName::as_str) else {
        return Ok(true);
    };
    let is_meant =
        |volume: &VolumeSummary| volume.name == mount.volume && volume.shown_name() == name;
    Ok(mount.volume == name || client.call(&ListVolumesCommand)?.iter().any(is_meant))
}

fn state_in_use(options: NodeOptions) -> CommandError {
    let pid = StateLock::holder(&options.state);
    let dir = options.state;
    StateLockError::InUse { dir, pid }.into()
}

/// Asks the running node to mount an additional folder.
fn attach_to_running(
    mut client: ControlClient,
    options: NodeOptions,
    names_volume: bool,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let Some(dir) = options.dir.clone() else {
        return Err(state_in_use(options));
    };
    let ready = client.call(&AttachCommand {
        dir: dir.clone(),
        volume: names_volume.then_some(options.volume),
        read_only: options.read_only,
        options: options.mount,
        level: options.mount.level,
    })?;
    mount_point::check_safeguards(&dir, options.mount)?;
    if process.is_mount_helper {
        return Ok(());
    }
    print_ready_info(&ready)
}

/// Converts a panic into an error with the exit code for bugs.
pub(super) fn catch_panic(run: impl FnOnce() -> CommandResult<()>) -> CommandResult<()> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let said = panic.downcast_ref::<String>().map(String::as_str);
        let said = said.or_else(|| panic.downcast_ref::<&str>().copied());
        let said = said.unwrap_or("no message");
        Err(CommandError::bug(format!("a bug in cellfs: {said}"))
            .hint("please report it, with the log or the output above"))
    })
}

/// Runs the node in the current process and reports a failed start to the starter.
fn run(
    options: NodeOptions,
    readiness: ReadinessReporter,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    cellfs_base::descriptors::raise_limit();
    let done = catch_panic(|| (process.daemon)(options, readiness.clone()));
    match &done {
        Ok(()) => readiness.failed(CommandError::failed("the node ended before it was ready")),
        Err(failure) => {
            tracing::error!(hint = failure.hint.as_deref(), "{}", failure.what);
            readiness.failed(failure.clone());
        }
    }
    done
}

/// Runs the node after a restart. No starter is waiting, so events go to the log.
fn run_after_restart(
    options: NodeOptions,
    remembered: RememberedFlags,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    struct LoggingStartupListener;
    impl StartupListener for LoggingStartupListener {
        fn notify(&self, event: &StartupEvent) {
            match event {
                StartupEvent::Note { text } => tracing::info!("{text}"),
                StartupEvent::Ready(_) => tracing::info!("restarted"),
                _ => {}
            }
        }

        fn confirm_code(&self, _code: &str) -> Option<bool> {
            None
        }
    }
    logging::start(&options)?;
    leave_working_dir()?;
    let readiness =
        ReadinessReporter::new(remembered.store_when_ready(LoggingStartupListener), None);
    run(options, readiness, process)
}

/// Runs the node in the background child of `cellfs mount`.
fn run_detached(
    options: NodeOptions,
    yes: Option<String>,
    remembered: RememberedFlags,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let pipe = StartupPipe::from_stdin()
        .map_err(|e| CommandError::usage(format!("{DETACHED} is for cellfs itself: {e}")))?;
    let readiness = ReadinessReporter::new(remembered.store_when_ready(pipe), yes);
    let report = |failure: &CommandError| readiness.failed(failure.clone());
    logging::start(&options).inspect_err(report)?;
    // `setsid` fails only for a process group leader, and a new child is never a leader.
    let _ = rustix::process::setsid();
    leave_working_dir().inspect_err(report)?;
    run(options, readiness, process)
}

/// A background node must not keep the file system of its starter's directory busy.
fn leave_working_dir() -> CommandResult<()> {
    std::env::set_current_dir("/").map_err(|e| CommandError::failed(format!("/: {e}")))
}

/// Spawns the node as a child process and waits for readiness.
fn spawn_background(
    options: &NodeOptions,
    args: &NodeArgs,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let log = log_file(&options.state)?;
    let cannot = |e: io::Error| CommandError::failed(format!("the node cannot be started: {e}"));
    let (mut watch, line) = StartupWatcher::pair().map_err(cannot)?;
    let mut command = (process.respawn)(&child_args(process.args)).map_err(cannot)?;
    // Pass secrets through the environment, because every local user can read arguments.
    if let Some(token) = &options.token {
        command.env("CELLFS_TOKEN", token);
    }
    if let Some(secret) = &args.joining.secret {
        command.env("CELLFS_SECRET", secret);
    }
    if let Some(proxy) = &args.network.tcp_proxy {
        command.env("CELLFS_TCP_PROXY", proxy);
    }
    if !options.join.is_empty() {
        command.env("CELLFS_JOIN", options.join.join(","));
    }
    command.stdout(log.try_clone().map_err(cannot)?).stderr(log);
    let mut child = command.stdin(line).spawn().map_err(cannot)?;
    // The command holds the child's end of the socket, which would hide the child's exit.
    drop(command);
    let screen = StartupScreen::new();
    while let Some(event) = watch.next_event().map_err(cannot)? {
        if process.is_mount_helper && matches!(event, StartupEvent::Ready(_)) {
            screen.clear();
        } else {
            screen.notify(&event);
        }
        match event {
            StartupEvent::Ready(_) => return Ok(()),
            StartupEvent::Failed(mut failure) => {
                wait_for_exit(&mut child);
                failure.hint.get_or_insert_with(|| log_hint(&options.state));
                return Err(failure);
            }
            StartupEvent::Confirm { code } => {
                watch.reply(screen.confirm_code(&code)).map_err(cannot)?;
            }
            _ => {}
        }
    }
    Err(early_exit_error(&mut child).hint(log_hint(&options.state)))
}

/// Returns the child's arguments, without secrets, tokens and tickets.
fn child_args(args: &[OsString]) -> Vec<OsString> {
    const SECRET: [&str; 4] = ["--token", "--join", "--secret", "--tcp-proxy"];
    let mut copy: Vec<OsString> = Vec::new();
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if word == "--" {
            copy.push(word.clone());
            copy.extend(words.cloned());
            break;
        }
        let text = word.to_string_lossy();
        match text.split_once('=') {
            // The value is the next word.
            None if SECRET.contains(&&*text) => _ = words.next(),
            Some((flag, _)) if SECRET.contains(&flag) => {}
            _ => copy.push(word.clone()),
        }
    }
    copy.insert(copy.len().min(1), DETACHED.into());
    copy
}

/// Builds the error for a node that exited without reporting an outcome.
fn early_exit_error(child: &mut Child) -> CommandError {
    let status = wait_for_exit(child);
    let how = or_text(status, "it closed the startup socket");
    let code = status.and_then(|status| status.code());
    let code = code.and_then(|n| u8::try_from(n).ok()).filter(|n| *n != 0);
    let code = code.map_or(CommandExitCode::Failed, CommandExitCode::from);
    CommandError::new(code, format!("the node ended before it was ready ({how})"))
}

fn wait_for_exit(child: &mut Child) -> Option<ExitStatus> {
    let begin = Instant::now();
    while child.try_wait().ok()?.is_none() && begin.elapsed() < EXIT_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
    child.try_wait().ok()?
}

fn log_file(state: &Path) -> CommandResult<File> {
    let cannot = |e: io::Error| {
        CommandError::failed(format!("state {} cannot be used: {e}", state.display()))
            .hint(container::state_hint())
    };
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(state)
        .map_err(cannot)?;
    let path = state.join("log");
    if std::fs::metadata(&path).is_ok_and(|m| m.len() > LOG_BYTES_MAX) {
        std::fs::rename(&path, state.join("log.old")).map_err(cannot)?;
    }
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(cannot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_arguments_contain_no_secrets() {
        let copy = |words: &str| {
            let args: Vec<OsString> = words.split(' ').map(Into::into).collect();
            let copy = child_args(&args);
            let words: Vec<_> = copy.iter().filter_map(|w| w.to_str()).collect();
            words.join(" ")
        };
        assert_eq!(
            copy("mount --join T1 --join=T2 /mnt --token X --token=Y --name n"),
            "mount --detached /mnt --name n"
        );
        assert_eq!(copy("mount -- --join"), "mount --detached -- --join");
        assert_eq!(copy("serve"), "serve --detached");
    }
}
