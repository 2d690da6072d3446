//! `cellfs node restart`: replaces the running node with this program, and waits for the successor.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use cellfs_base::config::NodeOptions;
use cellfs_base::container::log_hint;
use cellfs_base::kernel::{KernelVersion, RestartMethod};
use cellfs_base::readable::format_count;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandExitCode, CommandResult};
use cellfs_control::lock::StateLock;
use cellfs_services::health::commands::StatusCommand;
use cellfs_services::health::reports::NodeStatus;
use cellfs_services::lifecycle::RestartCommand;

use super::args::OutputArgs;
use super::output::{print_json, print_line};

/// Time allowed for the successor to answer.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time allowed for the successor to lock the state directory again.
const RELOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn run(args: &OutputArgs) -> CommandResult<()> {
    let status = replace_node(args.connect()?, &args.state.dir())?;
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

/// Returns whether the node that runs on `state` has the version of this program.
pub(super) fn is_node_of_this_release(state: &Path) -> bool {
    let status = ControlClient::connect(state).and_then(|mut client| client.call(&StatusCommand));
    status.is_ok_and(|status| status.version == env!("CARGO_PKG_VERSION"))
}

/// Replaces the node of `state`, to which `client` is connected, and returns the status of its successor.
pub(super) fn replace_node(mut client: ControlClient, state: &Path) -> CommandResult<NodeStatus> {
    let program = std::env::current_exe()?;
    client.call(&RestartCommand { program })?;
    drop(client);
    wait_for_successor(state)
}

fn wait_for_successor(state: &Path) -> CommandResult<NodeStatus> {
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
    let Ok(held) = held
        .split(' ')
        .map(str::parse)
        .collect::<Result<Vec<SocketAddr>, _>>()
    else {
        // The node has an earlier release, whose ports cannot be told from those of other programs.
        return Ok(());
    };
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
