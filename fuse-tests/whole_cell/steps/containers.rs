//! Steps with what containers use: SFTP, a checkout and a secret.

use std::fs;
use std::process::Command;

use super::files::create_content;
use super::{Step, StepResult, require, violate};
use crate::harness::{self, SOON};
use crate::whole_cell::cell::{Cell, Reply, eventually};
use crate::whole_cell::ledger::{Node, Place};

/// Gives a node flags, which it has until its next start.
fn restart_with(cell: &mut Cell, node: Node, flags: &[&str]) -> StepResult {
    cell.stop(node)?;
    let started = cell.try_start(node, flags);
    started.or_else(|why| violate("a node does not start", format!("n{node}: {why}")))?;
    cell.wait_committed(node)
}

pub(super) fn upload(cell: &mut Cell, step: &Step) -> StepResult {
    cell.lab.programs()?;
    let node = step.node(0);
    let path = step.word(1);
    let key = cell.lab.path("ssh-key").display().to_string();
    if !fs::exists(&key).expect("readable") {
        harness::run(
            Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]),
        );
    }
    if cell.status(node).0["ssh_listen"].is_null() {
        restart_with(
            cell,
            node,
            &[
                "--ssh-listen",
                "127.0.0.1:22",
                "--ssh-key-file",
                &format!("{key}.pub"),
            ],
        )?;
    }
    let content = create_content(cell, step.word(2));
    let version = cell
        .ledger
        .attempt(node, Place::Folder(path.to_owned()), content);
    let make_directory = path
        .split_once('/')
        .map(|parts| format!("-mkdir cell/{}\n", parts.0));
    let batch = format!(
        "{}put {} cell/{path}\n",
        make_directory.unwrap_or_default(),
        cell.stage(content)
    );
    fs::write(cell.lab.path("batch"), batch).expect("written");
    let mut sftp = cell.lab.programs()?.client(node, "sftp");
    sftp.args([
        "-F",
        "none",
        "-i",
        &key,
        "-oStrictHostKeyChecking=no",
        "-oUserKnownHostsFile=/dev/null",
    ]);
    Reply::of(sftp.arg("-b").arg(cell.lab.path("batch")).arg("127.0.0.1")).accept()?;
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
    cell.run(step.node(0), &["secret", "replace"])
        .accept()
        .map(drop)
}
