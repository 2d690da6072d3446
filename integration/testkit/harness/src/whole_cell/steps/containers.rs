//! Steps with what containers use: SFTP, a checkout and a secret.

use std::fs;
use std::process::Command;

use super::files::create_content;
use super::{Step, StepResult, require, violate};
use crate::SOON;
use crate::whole_cell::cell::{Cell, Reply, eventually};
use crate::whole_cell::ledger::{Node, Place};

const KEY_FILE: &str = "ssh-key";
const SFTP_CLIENT_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuse-tests/ssh");
/// Takes the source, the target and the options of `ssh`.
const UPLOAD_HALF: &str = "
import sys
from sftp_client import *
source, target, *options = sys.argv[1:]
data = open(source, 'rb').read()
session = Session(['ssh', *options, '-s', '127.0.0.1', 'sftp'])
handle = session.open(target, WRITE | CREATE | TRUNCATE)
assert session.write(handle, 0, data[:min(len(data) // 2, 200_000)]) == OK
session.disconnect()";

/// Gives a node flags, which it has until its next start.
fn restart_with(cell: &mut Cell, node: Node, flags: &[&str]) -> StepResult {
    cell.stop(node)?;
    let started = cell.try_start(node, flags);
    started.or_else(|why| violate("a node does not start", format!("n{node}: {why}")))?;
    cell.wait_committed(node)
}

/// Restarts a node with an SSH server that accepts the cell's key.
fn restart_with_ssh(cell: &mut Cell, node: Node) -> StepResult {
    let key = cell.lab.path(KEY_FILE).display().to_string();
    if !fs::exists(&key).expect("readable") {
        crate::run(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]));
    }
    let public = format!("{key}.pub");
    let flags = ["--ssh-listen", "127.0.0.1:22", "--ssh-key-file", &public];
    restart_with(cell, node, &flags)
}

/// Returns the options with which OpenSSH's clients log in.
fn list_ssh_options(cell: &Cell) -> [String; 4] {
    [
        "-Fnone".to_owned(),
        format!("-i{}", cell.lab.path(KEY_FILE).display()),
        "-oStrictHostKeyChecking=no".to_owned(),
        "-oUserKnownHostsFile=/dev/null".to_owned(),
    ]
}

fn run_sftp(cell: &Cell, node: Node, commands: &str) -> StepResult {
    let batch = cell.lab.path("batch");
    fs::write(&batch, commands).expect("written");
    let mut sftp = cell.lab.programs()?.client(node, "sftp");
    sftp.args(list_ssh_options(cell)).arg("-b").arg(batch);
    Reply::of(sftp.arg("127.0.0.1")).accept().map(drop)
}

/// Prepares the node of a step for an upload. Returns the index of the version, and the file to upload.
fn prepare_upload(cell: &mut Cell, step: &Step) -> StepResult<(usize, String)> {
    cell.lab.programs()?;
    let node = step.node(0);
    let path = step.word(1);
    if cell.status(node).0["ssh_listen"].is_null() {
        restart_with_ssh(cell, node)?;
    }
    if let Some((directory, _)) = path.split_once('/') {
        run_sftp(cell, node, &format!("-mkdir cell/{directory}\n"))?;
    }
    let content = create_content(cell, step.word(2));
    let place = Place::Folder(path.to_owned());
    let version = cell.ledger.attempt(node, place, content);
    Ok((version, cell.stage(content)))
}

pub(super) fn upload(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let (version, source) = prepare_upload(cell, step)?;
    run_sftp(cell, node, &format!("put {source} cell/{}\n", step.word(1)))?;
    cell.ledger.acknowledge(version);
    cell.wait_committed(node)
}

/// Breaks an upload off halfway, restarts the node, and lets the stock client resume.
pub(super) fn resume_upload(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let target = format!("cell/{}", step.word(1));
    let (version, source) = prepare_upload(cell, step)?;
    let mut python = cell.lab.programs()?.client(node, "python3");
    python.env("PYTHONPATH", SFTP_CLIENT_DIRECTORY);
    python.args(["-B", "-c", UPLOAD_HALF, &source, &target]);
    Reply::of(python.args(list_ssh_options(cell))).accept()?;

    restart_with_ssh(cell, node)?;
    run_sftp(cell, node, &format!("reput {source} {target}\n"))?;
    cell.ledger.acknowledge(version);
    cell.wait_committed(node)
}

/// Lets a node bring its checkout up to date, which may be old. It must get the folder's small files.
pub(super) fn check_out(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    // A node refuses to start if it cannot create the directory.
    require(!cell.lab.is_impaired(node))?;
    let dir = cell.state(node).with_extension("checkout");
    restart_with(cell, node, &["--checkout", &dir.display().to_string()])?;
    let mut listings = Default::default();
    let is_current = eventually(SOON, || {
        let folder = cell.list_folder(node);
        let checkout = cell.list(&dir.join("cell"));
        let mut small = folder
            .iter()
            .filter(|file| !cell.ledger.contents.is_large(*file.1));
        let is_current = small.all(|(path, content)| checkout.get(path) == Some(content))
            && checkout.keys().all(|path| folder.contains_key(path));
        listings = (folder, checkout);
        is_current
    });
    // Only a folder falls back to an earlier version while the content of a newer one is missing.
    let warnings = cell.status(node).0["warnings"].to_string();
    if is_current || warnings.contains("has not arrived") {
        Ok(())
    } else {
        violate(
            "the checkout differs from the folder",
            format!("{listings:?}"),
        )
    }
}

/// A new secret must cost no member its place, which the next `settle` would show.
pub(super) fn replace_secret(cell: &mut Cell, step: &Step) -> StepResult {
    cell.run(step.node(0), &["node", "secret", "replace"])
        .accept()
        .map(drop)
}
