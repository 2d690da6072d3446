//! `cellfs node restart`: replaces the running node with this program, and waits for the successor.

mod stop_and_start;

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::container::log_hint;
use cellfs_base::kernel::{KernelVersion, RestartMethod};
use cellfs_base::readable::format_count;
use cellfs_cell::lifecycle::RestartCommand;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::lock::StateLock;
use cellfs_health::commands::StatusCommand;
use cellfs_health::reports::NodeStatus;

use super::args::OutputArgs;
use super::output::{print_json, print_line};
use super::paths::quoted;

/// Time allowed for the successor to answer.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time allowed for the successor to lock the state directory again.
const RELOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(args: &OutputArgs) -> CommandResult<()> {
    let state = args.state.dir();
    let mut client = args.connect()?;
    let program = std::env::current_exe()?;
    if let Err(refusal) = client.call_in_any_protocol(&RestartCommand { program }) {
        // The hint of another release does not lead to this program.
        if refusal.hint.is_some() && client.other_protocol().is_none() {
            return Err(refusal);
        }
        return Err(stop_and_start::add_steps(refusal, &state));
    }
    drop(client);

    let status = wait_for_successor(&state)?;
    if args.json {
        return print_json(&status);
    }
    let folders = format_count(status.mounts.len() as u64, "folder", "folders");
    print_line(format!("cellfs {} serves {folders}", status.version))
}

/// Returns the way to restart the node that runs on `state`.
pub(super) fn choose_method(state: &Path) -> RestartMethod {
    // A node that is still starting lets a command wait, so it is asked only if its answer can matter.
    let method = RestartMethod::of_this_kernel();
    if method == RestartMethod::InPlace {
        return method;
    }
    let status = ControlClient::connect(state).and_then(|mut client| client.call(&StatusCommand));
    status.map_or(method, |status| {
        let has_folders = !status.mounts.is_empty();
        RestartMethod::choose(has_folders, status.kernel, KernelVersion::current())
    })
}

/// Returns a warning if the node does not run the program that is installed now.
pub(super) fn describe_outdated_program(status: &NodeStatus) -> Option<String> {
    let is_replaced = std::fs::read_link(format!("/proc/{}/exe", status.pid)).is_ok_and(|link| {
        let path = link
            .to_str()
            .and_then(|link| link.strip_suffix(" (deleted)"));
        path.is_some_and(|path| Path::new(path).is_file())
    });
    let own = env!("CARGO_PKG_VERSION");
    let problem = if status.version != own {
        format!(
            "the node runs release {}, and this command has {own}",
            status.version
        )
    } else if is_replaced {
        "the node runs a program whose file has been replaced".to_owned()
    } else {
        return None;
    };
    let state = quoted(&status.state);
    Some(format!(
        "{problem}; to switch the node, run: cellfs node restart --state {state}"
    ))
}

/// Returns the status of the node that takes over.
pub(super) fn wait_for_successor(state: &Path) -> CommandResult<NodeStatus> {
    let began = Instant::now();
    let mut last_locked = began;
    let what = "the node ended, and the new one did not come up";
    let mut failure = CommandError::new(CommandExitCode::Unreachable, what).hint(log_hint(state));
    while began.elapsed() < START_TIMEOUT {
        std::thread::sleep(Duration::from_millis(20));
        let client = ControlClient::try_connect(state).transpose();
        match client.map(|client| client?.call(&StatusCommand)) {
            Some(Ok(status)) => return Ok(status),
            Some(Err(error)) => failure = error,
            None if StateLock::is_held(state) => {}
            None if last_locked.elapsed() > RELOCK_TIMEOUT => break,
            None => continue,
        }
        last_locked = Instant::now();
    }
    Err(failure)
}

/// Fails if the next process could not listen where the settings say. `held` lists the addresses of the running node.
pub(super) fn check_addresses(options: &NodeOptions, held: &str) -> CommandResult<()> {
    let held = Vec::from_iter(
        held.split(' ')
            .filter_map(|address| address.parse::<SocketAddr>().ok()),
    );
    let check = |wanted: SocketAddr, needs_udp: bool| {
        let is_own = |own: &SocketAddr| {
            let is_any = own.ip().is_unspecified() || wanted.ip().is_unspecified();
            own.port() == wanted.port() && (is_any || own.ip() == wanted.ip())
        };
        let mut tried = wanted;
        if held.iter().any(is_own) {
            tried.set_port(0);
        }
        let mut bound = TcpListener::bind(tried).map(drop);
        if needs_udp {
            bound = bound.and_then(|()| UdpSocket::bind(tried).map(drop));
        }
        bound.map_err(|error| CommandError::failed(format!("cannot listen on {wanted}: {error}")))
    };
    check(options.listen, true)?;
    options
        .ssh
        .listen
        .map_or(Ok(()), |address| check(address, false))
}
