//! A step that changes the folder by a push to the default branch.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::files::{commit, create_content, refuse};
use super::{Interruption, Step, StepResult, require, violate};
use crate::SOON;
use crate::whole_cell::cell::{Cell, eventually};
use crate::whole_cell::ledger::{Node, Place};

/// Runs git without downloads of large files, which may be out of reach.
fn run_git(cell: &Cell, node: Node, directory: &Path, args: &[&str]) -> StepResult {
    let args = [&["-c", "lfs.fetchexclude=*"], args].concat();
    cell.lab
        .programs()?
        .git(node, directory, &args)
        .accept()
        .map(drop)
}

/// Writes a file in a new directory, and pushes an edit of the file or a rename of the directory.
/// Only the edit gives the file a new time, and the directory stays the same one.
pub(super) fn push_change(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let top = step.word(1);
    let is_edit = step.word(2) == "edit";
    let folder = cell.mounted_path(node, "")?;
    require(cell.ledger.is_quiet(node, top))?;
    let old_content = create_content(cell, "small");
    let old_directory = format!("{top}/pushed{old_content}");
    let old_path = format!("{old_directory}/file");
    commit(cell, node, &old_path, old_content)?;
    let read_time = |path: &str| fs::metadata(folder.join(path))?.modified();
    let old_time = read_time(&old_path).map_err(refuse)?;
    // An open directory keeps its inode number.
    let opened = fs::File::open(folder.join(&old_directory)).map_err(refuse)?;
    let old_ino = opened.metadata().map_err(refuse)?.ino();

    let url = cell.run(node, &["volume", "url", "--write"]).accept()?;
    let clone = cell.scratch();
    run_git(
        cell,
        node,
        &cell.lab.path(""),
        &["clone", "-q", &url, "scratch"],
    )?;
    if !clone.join(&old_path).exists() {
        return Err(Interruption::Refused(
            "the default branch is behind".to_owned(),
        ));
    }
    let (directory, content) = if is_edit {
        let content = create_content(cell, "small");
        fs::write(clone.join(&old_path), cell.ledger.contents.bytes(content)).expect("written");
        run_git(cell, node, &clone, &["add", &old_path])?;
        (old_directory, content)
    } else {
        let directory = format!("{top}/moved{old_content}");
        run_git(cell, node, &clone, &["mv", &old_directory, &directory])?;
        (directory, old_content)
    };
    run_git(cell, node, &clone, &["commit", "-q", "-m", "Change a file"])?;

    let path = format!("{directory}/file");
    cell.ledger.replace(node, &old_path);
    let version = cell
        .ledger
        .attempt(node, Place::Folder(path.clone()), content);
    // The commit has the date of the client, whose clock does not follow the cell's.
    cell.ledger.versions[version].has_true_time = false;
    run_git(cell, node, &clone, &["push", "-q"])?;
    cell.ledger.acknowledge(version);

    if !eventually(SOON, || cell.list_folder(node).get(&path) == Some(&content)) {
        return violate("the folder does not show a push", path);
    }
    let time = read_time(&path).map_err(refuse)?;
    let is_right = if is_edit {
        time > old_time
    } else {
        time == old_time
    };
    if !is_right {
        return violate(
            "a push gives a wrong time",
            format!("{path}: {old_time:?}, and then {time:?}"),
        );
    }
    if fs::metadata(folder.join(&directory)).map_err(refuse)?.ino() != old_ino {
        return violate("a push replaces a directory", directory);
    }
    cell.wait_committed(node)
}
