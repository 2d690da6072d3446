//! Steps that bring content back: `restore` by commit and by time, and `export`.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::files::{commit, create_content};
use super::retention::MOMENT;
use super::{Interruption, Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, LOCAL_FILE, Listing, Reply};
use crate::whole_cell::checks::{describe, find_missing};
use crate::whole_cell::content::ContentId;
use crate::whole_cell::disks::describe_tree;
use crate::whole_cell::ledger::{Node, Place, is_below};

/// Returns whether a command warned that the times of commits are unreliable.
pub(super) fn doubts_times(reply: &Reply) -> bool {
    let text = reply.text();
    text.contains("clock") || text.contains("unreliable")
}

/// Returns the commits in which a file had another content than now, newest first.
pub(super) fn list_earlier(cell: &Cell, node: Node, file: &str) -> Vec<(String, ContentId)> {
    let shown = cell.list_folder(node).get(file).copied();
    let commits = cell.list_history(node).into_iter();
    let versions = commits.filter_map(|(id, files)| Some((id, *files.get(file)?)));
    versions
        .filter(|version| Some(version.1) != shown)
        .collect()
}

/// Returns whether a command has failed for a rule of the cell that a step has set.
pub(super) fn is_refused_by_right(cell: &Cell, reply: &Reply) -> bool {
    let is_refused_with = |cause| !reply.is_ok() && reply.text().contains(cause);
    is_refused_with("no majority of the voters")
        || cell.may_be_protected() && is_refused_with("the volume is protected")
}

pub(super) fn is_owed(cell: &Cell, path: &str, content: ContentId) -> bool {
    let mut kept = cell.ledger.kept();
    kept.any(|version| {
        version.content == content && version.place == Place::Folder(path.to_owned())
    })
}

/// Runs `restore`, records what it changed, and returns the folder afterwards.
fn run_restore(cell: &mut Cell, node: Node, top: &str, at: &str) -> StepResult<(Reply, Listing)> {
    let is_quiet = cell.ledger.is_quiet(node, top);
    let before = cell.list_folder(node);
    let reply = cell.run(node, &["restore", &cell.argument(node, top), "--at", at]);
    let after = cell.list_folder(node);
    let is_changed = |path: &&String| is_below(path, top) && before.get(*path) != after.get(*path);
    for path in before.keys().filter(is_changed) {
        cell.ledger.replace(node, path);
    }
    let mut restored = Vec::new();
    for path in after.keys().filter(is_changed) {
        let version = cell
            .ledger
            .attempt(node, Place::Folder(path.clone()), after[path]);
        if is_quiet && !path.contains(".conflict") {
            cell.ledger.acknowledge(version);
            restored.push(after[path]);
        }
    }
    // The listings also show changes that other nodes made meanwhile, so they prove nothing.
    if !is_quiet || reply.code.is_none() {
        cell.ledger.replace(node, top);
    }
    if let Some(content) = find_missing(cell, &restored, &cell.members(), 1) {
        let evidence = format!("content {content} is on no disk. {}", reply.text());
        return violate("restore makes a file that cannot be read", evidence);
    }
    cell.wait_committed(node)?;
    cell.apply_expiry();
    Ok((reply, after))
}

/// Restores a file, or its directory, to a commit in which the file had another content.
pub(super) fn restore(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let file = step.word(1);
    let mut earlier = list_earlier(cell, node, file);
    if step.word(3) == "previous" {
        earlier.reverse();
    }
    let (revision, content) = earlier.pop().ok_or(Interruption::Skipped)?;
    let top = match file.split_once('/') {
        Some((directory, _)) if step.word(2) == "directory" => directory,
        _ => file,
    };
    // A large file can be out of reach.
    let must_return = cell.ledger.is_quiet(node, top)
        && !cell.may_have_full_quota()
        && is_owed(cell, file, content)
        && !cell.ledger.contents.is_large(content);
    let (reply, after) = run_restore(cell, node, top, &revision)?;
    // A cut can remove the commit meanwhile, and keep the version in a later one.
    let is_listed = || {
        cell.list_history(node)
            .iter()
            .any(|entry| entry.0 == revision)
    };
    let is_refused = is_refused_by_right(cell, &reply);
    if must_return && !is_refused && after.get(file) != Some(&content) && is_listed() {
        let evidence = format!("{file} lacks content {content}. {}", reply.text());
        return violate("restore leaves out a file that the node has", evidence);
    }
    reply.accept().map(drop)
}

/// Writes a new file twice, and restores its directory to the time between the writes.
pub(super) fn restore_by_time(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let directory = step.word(1);
    require(cell.ledger.clock_error(node) == 0)?;
    let good = create_content(cell, "small");
    let bad = create_content(cell, "small");
    let file = format!("{directory}/undone{good}");
    commit(cell, node, &file, good)?;
    std::thread::sleep(MOMENT);
    let now = format!(
        "@{}",
        cellfs_base::clock::now_ns() / 1_000_000_000 + cell.days_passed * 24 * 3600
    );
    let time = crate::run(Command::new("date").args(["-u", "-d", &now, "+%FT%TZ"]));
    std::thread::sleep(MOMENT);
    commit(cell, node, &file, bad)?;
    let (reply, after) = run_restore(cell, node, directory, time.trim())?;
    reply.accept()?;
    if is_owed(cell, &file, good) && after.get(&file) != Some(&good) && !doubts_times(&reply) {
        let evidence = format!("{file} lacks content {good}. {}", reply.text());
        return violate("restore by time gives another state", evidence);
    }
    Ok(())
}

/// Exports the volume from a running, stopped or killed node.
pub(super) fn export(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    // Another build can be older than the command.
    let is_own_build = std::env::var_os("CELLFS_TEST_PROGRAM").is_none();
    require(is_own_build || cell.run(node, &["volume", "export", "--help"]).is_ok())?;
    let target = cell.scratch();
    let is_stopped = !cell.is_running(node);
    let state_before = is_stopped.then(|| describe_tree(cell.state(node)));
    let reply = cell.run_briefly(node, &["volume", "export", &target.display().to_string()]);
    if state_before.is_some_and(|before| before != describe_tree(cell.state(node))) {
        return violate("export changes the state directory", reply.text());
    }
    if reply.code.is_none() {
        return reply.accept().map(drop);
    }
    let claim = ExportClaim {
        is_complete: reply.is_ok(),
        has_local_paths: is_stopped,
    };
    check_export(cell, node, &target, &reply, claim)?;
    reply.accept().map(drop)
}

/// What a command says about its export.
#[derive(Clone, Copy)]
pub(super) struct ExportClaim {
    pub(super) is_complete: bool,
    pub(super) has_local_paths: bool,
}

/// Checks that the directory `target` has each current version that the node knows.
pub(super) fn check_export(
    cell: &Cell,
    node: Node,
    target: &Path,
    reply: &Reply,
    claim: ExportClaim,
) -> StepResult {
    let exported = cell.list(target);
    let contents = &cell.ledger.contents;
    let known = cell
        .ledger
        .kept()
        .filter(|version| version.known_by.contains(&node));
    for version in known.filter(|version| !version.is_replaced) {
        let has_content = |path: &str| {
            let bytes = fs::read(target.join(path));
            bytes.is_ok_and(|bytes| bytes.starts_with(&contents.bytes(version.content)))
        };
        let is_right = match &version.place {
            Place::Folder(path) => {
                let is_reported = !claim.is_complete && reply.text().contains(path);
                exported
                    .keys()
                    .any(|name| is_below(name, path) && has_content(name))
                    || is_reported && contents.is_large(version.content)
            }
            Place::Local if claim.has_local_paths => has_content(LOCAL_FILE),
            _ => true,
        };
        if !is_right {
            let kind = format!("export leaves out {}", cell.ledger.classify(version));
            return violate(&kind, format!("{}. {}", describe(version), reply.text()));
        }
    }
    Ok(())
}
