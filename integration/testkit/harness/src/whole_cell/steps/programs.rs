//! Steps of programs that keep their own files in the folder: git, an editor and the desktop's trash.

use std::collections::BTreeSet;

use super::files::{self, refuse};
use super::{Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, PATIENCE, Reply, eventually};
use crate::whole_cell::content::ContentId;
use crate::whole_cell::ledger::{Node, Place};

/// The working tree. Listings leave out names that begin with a dot.
const WORKING_TREE: &str = ".project";

/// What the steps of programs have done, besides the versions in the ledger.
#[derive(Debug, Default)]
pub struct ProgramHistory {
    /// Each git commit, with the content of a file that its node wrote afterwards. The cell owes the
    /// commit as long as it owes that file.
    commits: Vec<(String, ContentId)>,
    leftovers: Vec<UncommittedLine>,
}

/// A change of the working tree whose git commit has failed. `git status` may show that file.
#[derive(Debug)]
struct UncommittedLine {
    file: String,
    /// The nodes whose next git commit takes the change.
    known_by: BTreeSet<Node>,
    /// The witnesses of such commits. The excuse ends when a settled cell owes one of them.
    taken_by: Vec<ContentId>,
}

fn run_git(cell: &Cell, node: Node, args: &[&str]) -> Reply {
    let lab = cell.lab.programs().expect("the step was not skipped");
    lab.git(node, cell.argument(node, WORKING_TREE).as_ref(), args)
}

/// Commits a line in one of two files, in a repository that the first such step creates.
pub(super) fn commit_in_repository(cell: &mut Cell, step: &Step) -> StepResult {
    cell.lab.programs()?;
    let node = step.node(0);
    let witness = files::create_content(cell, "small");
    let file = format!("file{}", witness % 2);
    let commit = commit_line(cell, node, &file, witness).inspect_err(|_| {
        cell.programs.leftovers.push(UncommittedLine {
            file,
            known_by: [node].into(),
            taken_by: Vec::new(),
        });
    })?;

    // A node that has gone back to a backup may not have the change again yet.
    let is_newcomer = cell.ledger.newcomers.contains(&node);
    for leftover in &mut cell.programs.leftovers {
        if leftover.known_by.contains(&node) && !is_newcomer {
            leftover.taken_by.push(witness);
        }
    }
    cell.programs.commits.push((commit, witness));
    files::commit(cell, node, &format!("commits/{witness}"), witness)
}

fn commit_line(cell: &Cell, node: Node, file: &str, number: usize) -> StepResult<String> {
    let folder = cell.folder(node);
    let file = format!("{WORKING_TREE}/{file}");
    folder
        .write_durably(&file, format!("line {number}\n").as_bytes())
        .map_err(refuse)?;
    if !folder.exists(&format!("{WORKING_TREE}/.git")) {
        run_git(cell, node, &["init", "-q", "-b", "main", "--template="]).accept()?;
    }
    run_git(cell, node, &["add", "-A"]).accept()?;
    run_git(cell, node, &["commit", "-q", "-m", "Change a line"]).accept()?;
    run_git(cell, node, &["rev-parse", "HEAD"]).accept()
}

pub(super) fn pack_repository(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(cell.mounted_path(node, WORKING_TREE)?.join(".git").exists())?;
    run_git(cell, node, &["gc", "-q"]).accept()?;
    cell.wait_committed(node)
}

/// Checks that the repository of a settled cell is whole, and has each commit that the cell owes.
pub fn check_repository(cell: &mut Cell) -> StepResult {
    let is_owed = |witness: ContentId| cell.ledger.kept().any(|kept| kept.content == witness);
    cell.programs.leftovers.retain_mut(|leftover| {
        leftover.known_by.clone_from(&cell.ledger.members);
        !leftover.taken_by.iter().any(|witness| is_owed(*witness))
    });

    let commits = cell.programs.commits.iter();
    let owed = Vec::from_iter(commits.filter(|(_, witness)| is_owed(*witness)));
    if owed.is_empty() {
        return Ok(());
    }

    let node = cell.members()[0];
    let find_fault = || {
        let checked = run_git(cell, node, &["fsck"]);
        if !checked.is_ok() {
            return Some(("git fsck fails in the folder", checked.text()));
        }
        let reachable = run_git(cell, node, &["rev-list", "--all"]).text();
        if let Some((id, _)) = owed.iter().find(|(id, _)| !reachable.contains(id)) {
            return Some(("no ref has a git commit", id.clone()));
        }
        let status = run_git(cell, node, &["--no-optional-locks", "status", "-s"]);
        // The name of a conflict copy contains the name of its file.
        let is_leftover = |line: &str| {
            let mut leftovers = cell.programs.leftovers.iter();
            leftovers.any(|leftover| line.contains(&leftover.file))
        };
        let is_explained = String::from_utf8_lossy(&status.stdout)
            .lines()
            .all(is_leftover);
        (!is_explained).then(|| ("git shows changes that nobody made", status.text()))
    };
    // After a cut or a purge, the repair is a further commit.
    let mut fault = None;
    eventually(PATIENCE, || {
        fault = find_fault();
        fault.is_none()
    });
    match fault {
        Some((kind, evidence)) => violate(kind, format!("n{node}: {evidence}")),
        None => Ok(()),
    }
}

/// Returns the content at a path, if no other content can arrive there during the step.
fn read_undisturbed(cell: &Cell, node: Node, path: &str) -> StepResult<ContentId> {
    require(cell.reachable_from(node) == [node] || cell.ledger.is_quiet(node, path))?;
    files::read(cell, node, path)
}

/// Writes the bytes that a file has. That replaces no version, so the ledger stays as it is.
pub(super) fn save_unchanged(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    let content = read_undisturbed(cell, node, path)?;
    require(!cell.ledger.contents.is_large(content))?;
    let bytes = cell.ledger.contents.bytes(content);
    let temporary = format!("{path}.tmp");
    let folder = cell.folder(node);
    folder.write_durably(&temporary, &bytes).map_err(refuse)?;
    folder.rename(&temporary, path).map_err(refuse)?;
    cell.wait_committed(node)
}

/// Saves through a temporary file, after the old file was removed or renamed to a backup.
/// The ledger expects a concurrent edit at the file's name, so that edit must not follow the backup.
pub(super) fn save(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    // A save that is refused halfway is a rename, which the ledger cannot follow.
    let may_lack_voters = cell.has_ordered && cell.reachable_from(node) != cell.members();
    require(!may_lack_voters && !cell.may_be_protected() && !cell.lab.is_impaired(node))?;
    read_undisturbed(cell, node, path)?;
    let content = files::create_content(cell, step.word(2));
    let temporary = format!("{path}.tmp");
    let backup = format!("{path}~");
    let folder = cell.folder(node);

    let version = cell
        .ledger
        .attempt(node, Place::Folder(path.to_owned()), content);
    folder
        .write_durably(&temporary, &cell.ledger.contents.bytes(content))
        .map_err(refuse)?;
    if step.word(3) == "backup" {
        folder.rename(path, &backup).map_err(refuse)?;
        folder.rename(&temporary, path).map_err(refuse)?;
        folder.remove(&backup).map_err(refuse)?;
    } else {
        folder.remove(path).map_err(refuse)?;
        folder.rename(&temporary, path).map_err(refuse)?;
    }
    cell.wait_committed(node)?;
    cell.ledger.acknowledge(version);
    Ok(())
}

/// Moves a file to the trash, which must count as its deletion.
pub(super) fn move_to_trash(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let path = step.word(1);
    // In a protected volume, a move to the trash is no deletion.
    require(!cell.may_be_protected())?;
    let content = read_undisturbed(cell, node, path)?;
    let item = format!(".Trash-0/files/{}", cell.ledger.versions.len());

    // A purge of the old path leaves the content in the trash.
    cell.ledger
        .attempt(node, Place::Folder(item.clone()), content);
    cell.ledger.replace(node, path);
    cell.folder(node).rename(path, &item).map_err(refuse)?;
    cell.wait_committed(node)
}
