//! `mount` and `serve`: attach to a running node, or start a node in the foreground or background.

mod background;
mod node_plan;
mod plan;
mod remount;
mod volume_plan;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use cellfs_backups::refuse_start_in_backup;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::VolumeName;
use cellfs_base::pasted;
use cellfs_base::readable::format_names;
use cellfs_cell::lifecycle::AttachCommand;
use cellfs_cell::members::commands::ReconnectCommand;
use cellfs_cell::members::identity_mark;
use cellfs_cell::members::join_target::JoinTarget;
use cellfs_cell::volumes::commands::{DefaultBranchCommand, ListVolumesCommand};
use cellfs_cell::volumes::reports::VolumeSummary;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::lock::{StateLock, StateLockError};
use cellfs_control::readiness::{
    ReadinessReporter, ReadyInfo, StartupEvent, StartupListener, StartupPipe,
};
use cellfs_control::restart::{CHECKS_SETTINGS, takes_over};
use cellfs_health::commands::StatusCommand;
use cellfs_interfaces::http;
use clap::Args;

use self::background::spawn_background;
use self::plan::StartPlan;
pub(super) use self::remount::list_former_flags;
use super::adopt::{AdoptingFolder, AdoptionTerms, AdoptionWish};
use super::args::StateArgs;
use super::configuration::{NodeArgs, StartSettings};
use super::output::{print_note, print_raw};
use super::start_flags::{RememberedFlags, refuse_ignored};
use super::startup_screen::{StartupScreen, print_ready_info};
use super::{logging, lone_join, mount_point, restart, umount};

/// The flag marking a child process as the background node.
const DETACHED: &str = "--detached";
/// The variable that lets that child move into another cell.
const MAY_CHANGE_CELL: &str = "CELLFS_MAY_CHANGE_CELL";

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
    pub(super) caller: CommandCaller,
}

impl ProcessContext<'_> {
    /// Returns whether the command line itself has an argument.
    fn is_typed(self, id: &str) -> bool {
        self.matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine)
    }
}

/// Who runs a command. Only a user gets the result of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandCaller {
    User,
    /// mount(8), whose output ends in logs.
    MountHelper,
    /// `cellfs mount` without a directory.
    Remount,
}

#[derive(Debug, Args)]
pub(super) struct MountArgs {
    /// Directory to mount on; created if it is missing [default: all that were mounted before]
    #[arg(value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Import the files that DIR has into the folder; also works while DIR is mounted
    #[arg(long)]
    adopt: bool,
    /// Move the files that the folder hides to DIR.originals, and leave a note in their place; also works while DIR is mounted
    #[arg(long)]
    move_originals: bool,
    #[command(flatten)]
    node: NodeArgs,
    /// Mount options: ro, noexec, nosymfollow, noatime, nodiratime, sync, dirsync, allow_other, level=N|quorum|all
    #[arg(short = 'o', long, value_name = "LIST", help_heading = "Mounting")]
    options: Vec<String>,
}

pub(super) fn mount(args: MountArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    let Some(dir) = args.dir else {
        return remount::mount_all(&args.node, process).map_err(redact);
    };
    let wish = match process.caller {
        _ if args.adopt => AdoptionWish::Adopt,
        CommandCaller::Remount => AdoptionWish::Declined,
        CommandCaller::User | CommandCaller::MountHelper => AdoptionWish::Offer,
    };
    let adoption = AdoptionTerms::new(wish, args.move_originals);
    plan_and_start(args.node, Some(dir), &args.options, adoption, process).map_err(redact)
}

pub(super) fn serve(args: NodeArgs, process: ProcessContext<'_>) -> CommandResult<()> {
    let moves_originals = false;
    let adoption = AdoptionTerms::new(AdoptionWish::Offer, moves_originals);
    plan_and_start(args, None, &[], adoption, process).map_err(redact)
}

fn plan_and_start(
    mut args: NodeArgs,
    dir: Option<PathBuf>,
    mount: &[String],
    adoption: AdoptionTerms,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let mut plan = StartPlan {
        flags: Vec::new(),
        may_change_cell: args.detached && std::env::var_os(MAY_CHANGE_CELL).is_some(),
        adoption,
        asks_for_volume: false,
    };
    // These processes repeat a command line that has the results of a plan already.
    let is_planned = args.detached || takes_over() || std::env::var_os(CHECKS_SETTINGS).is_some();
    let mut mount = mount.to_vec();
    if !is_planned && !mount_point::is_remount(&mount) {
        plan.settle(&mut args, dir.clone(), &mut mount, process)?;
    }

    let mut words = process.args.to_vec();
    words.splice(1..1, plan.flags.iter().cloned());
    let process = ProcessContext {
        args: &words,
        ..process
    };
    start(&args, dir, &mount, &plan, process)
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
    plan: &StartPlan,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let StartSettings {
        mut options,
        names_volume,
        given,
        mut remembered,
    } = args.settings(dir, mount)?;
    options.may_change_cell = plan.may_change_cell;
    if !plan.flags.is_empty() {
        options.started_with = process.args.to_vec();
    }
    if process.caller == CommandCaller::Remount {
        options.join.clear();
    }
    if let Ok(held) = std::env::var(CHECKS_SETTINGS) {
        restart::check_addresses(&options, &held)?;
        if let Some(files) = options.tls.as_ref().filter(|files| !files.is_self_signed) {
            http::load_tls(&files.cert, &files.key)?;
        }
        return print_raw(serde_json::json!(options.mount));
    }
    if takes_over() {
        // The mounts are inherited and paused, so the folder must not be accessed or mounted again.
        options.dir = None;
        remembered.describe_start(process.matches, &options)?;
        return run_after_restart(options, remembered, process);
    }

    remembered.describe_start(process.matches, &options)?;
    refuse_start_in_backup(&options.state)?;
    wait_for_socket_of_former_node(&options.state);
    if args.new_identity {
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
    if adds_to_running && options.state.is_dir() {
        plan.adoption.defer_downloads(&options.state);
    }
    if adds_to_running && use_running_node(args, &options, names_volume, &plan.adoption)? {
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
        if !args.detached {
            plan.adoption.defer_downloads(&options.state);
        }
        folder = Some(AdoptingFolder::before_mount(
            &dir,
            &options.state,
            &plan.adoption,
        ));
        options.dir = Some(dir);
    }
    if args.detached {
        return run_detached(options, args.yes.clone(), remembered, process);
    }
    if args.foreground {
        if ControlClient::try_connect(&options.state)?.is_some() {
            return Err(state_in_use(&options));
        }
        logging::start(&options)?;
        let screen = StartupScreen::new();
        let screen = match folder {
            Some(folder) => {
                remembered.store_when_ready(folder.follow_start(screen, process.respawn)?)
            }
            None => remembered.store_when_ready(screen),
        };
        let readiness = ReadinessReporter::new(screen, args.yes.clone());
        return run(options, readiness, process);
    }

    if let Some(folder) = folder
        .as_mut()
        .filter(|_| !options.read_only && !options.mount.read_only)
    {
        folder.ask_before_first_mount();
    }
    if let Some(client) = ControlClient::try_connect(&options.state)? {
        attach_to_running(client, &options, names_volume, process)?;
    } else if let Err(failure) = spawn_background(&options, args, process) {
        // Another command may have started a node on the same state at the same moment.
        let rival = options
            .dir
            .as_ref()
            .and_then(|_| wait_for_node(&options.state));
        let mut rival = rival.ok_or(failure)?;
        refuse_ignored(&mut rival, &given)?;
        attach_to_running(rival, &options, names_volume, process)?;
    }
    if !options.join.is_empty() && io::stdout().is_terminal() {
        name_members(&options.state);
    }
    if let Some(dir) = options.dir.as_ref().filter(|_| plan.asks_for_volume) {
        volume_plan::ask_after_first_mount(dir, &options)?;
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
        JoinTarget::list_for_new_identity(options)?;
        print_note("stopping the node, which runs with the old identity");
        umount::stop(&StateArgs {
            state: Some(options.state.clone()),
            cell: None,
        })?;
    }
    Ok(())
}

/// Keeps a killed or replaced node from being taken for a running one.
///
/// A child that the node had just created holds its control socket until the child has started its program. A question
/// on that socket ends when the socket closes, whereas a node in another process namespace answers it.
fn wait_for_socket_of_former_node(state: &Path) {
    if StateLock::has_unknown_holder(state)
        && let Ok(Some(mut client)) = ControlClient::try_connect(state)
    {
        let _ = client.call(&StatusCommand);
    }
}

/// Applies `--join`, `--adopt` and `--move-originals` to a running node. Returns true if nothing is left to start or to mount.
fn use_running_node(
    args: &NodeArgs,
    options: &NodeOptions,
    names_volume: bool,
    adoption: &AdoptionTerms,
) -> CommandResult<bool> {
    let mut has_joined = false;
    if !options.join.is_empty() {
        let has_moved =
            options.may_change_cell && lone_join::change_cell(options, args.yes.clone())?;
        // With `join` only in the configuration file, mounting twice is still an error.
        has_joined = has_moved || reconnect_running_node(options)? && args.flags.join.is_some();
    }
    if !has_joined && adoption.wish != AdoptionWish::Adopt && !adoption.moves_originals {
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
    AdoptingFolder::mounted(&dir, &options.state, adoption).after_mount()?;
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
    let notes = client.call(&ReconnectCommand { join })?;
    notes.iter().for_each(print_note);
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

fn state_in_use(options: &NodeOptions) -> CommandError {
    let pid = StateLock::holder(&options.state);
    let dir = options.state.clone();
    StateLockError::InUse { dir, pid }.into()
}

fn describe_attachment(
    dir: PathBuf,
    volume: Option<VolumeName>,
    node: &NodeOptions,
) -> AttachCommand {
    let mut options = node.mount;
    options.read_only |= node.read_only;
    AttachCommand {
        dir,
        volume,
        options,
    }
}

/// Asks the running node to mount an additional folder.
fn attach_to_running(
    mut client: ControlClient,
    options: &NodeOptions,
    names_volume: bool,
    process: ProcessContext<'_>,
) -> CommandResult<()> {
    let Some(dir) = options.dir.clone() else {
        return Err(state_in_use(options));
    };
    let volume = names_volume.then(|| options.volume.clone());
    let ready = client.call(&describe_attachment(dir, volume, options))?;
    let mounted = client.call(&DefaultBranchCommand {
        volume: names_volume.then(|| options.volume.clone()),
        branch: None,
    });
    if mounted.is_ok_and(|volume| volume.incomplete) {
        print_note(
            "the folder is incomplete, because this node has not received its volume yet; see: cellfs status",
        );
    }
    report_ready(&ready, process.caller)
}

/// Prints the result of a start.
fn report_ready(ready: &ReadyInfo, caller: CommandCaller) -> CommandResult<()> {
    if caller == CommandCaller::User {
        print_ready_info(ready)?;
    }
    Ok(())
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
