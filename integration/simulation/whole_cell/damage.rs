//! Steps with a disk that is full, has a wrong bit or has lost files, from which the node must find a way out.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cellfs_base::disk_reserve::FLOOR_BYTES;
use cellfs_commits::state_files::{DamageAnswer, DeclaredFile, LossAnswer, expected};
use harness::SOON;
use harness::whole_cell::cell::{Cell, eventually, name_of};
use harness::whole_cell::checks::{find_missing, settle};
use harness::whole_cell::ledger::{Node, Place};
use harness::whole_cell::steps::files::{create_content, refuse, store};
use harness::whole_cell::steps::machines::lose_disk;
use harness::whole_cell::steps::{Interruption, Step, StepResult, require, violate};

use super::faults::take_text;
use super::lab::SimulatedCell;

/// The room that [`write_until_full`] leaves for writes, in large files.
const FREE_FILES: std::ops::Range<u64> = 4..12;
/// The time after which a running node knows that it has a new file.
const LISTING_TIME: Duration = Duration::from_secs(6);

fn settle_with_reserve(cell: &mut Cell, node: Node) -> StepResult {
    settle(cell)?;
    // A node that has used its reserve takes it again once there is room.
    let reserve = cell.state(node).join("reserve");
    if !eventually(2 * SOON, || reserve.exists()) {
        return violate("a node holds no room back", name_of(node));
    }
    Ok(())
}

/// Writes large files until the disk is full. With no more room, the node must commit them, and then delete them.
pub(super) fn write_until_full(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require(!cell.may_be_protected() && !cell.may_have_full_quota())?;
    settle_with_reserve(cell, node)?;
    let room = cell.rng().u64(FREE_FILES) * cell.lab.large_file_bytes() as u64;
    cell.simulation_mut().fill_disk(node, FLOOR_BYTES + room);
    // The node must measure the smaller disk before it accepts a write.
    std::thread::sleep(Duration::from_secs(1));

    let mut paths = Vec::new();
    let refusal = loop {
        let content = create_content(cell, "large");
        let path = format!("photos/{content}");
        let stored = store(cell, node, &path, content);
        paths.push(path);
        match stored {
            Ok(version) => cell.ledger.versions[version].has_true_time = false,
            Err(refusal) => break refusal,
        }
    };

    let result = commit_and_delete(cell, step, &paths);
    cell.simulation_mut().make_room(node);
    match result {
        Err(Interruption::Refused(why)) => {
            violate("a node is stuck with the writes that filled its disk", why)
        }
        Ok(()) if paths.len() == 1 => Err(refusal),
        result => result,
    }
}

fn commit_and_delete(cell: &mut Cell, step: &Step, paths: &[String]) -> StepResult {
    let node = step.node(0);
    match step.word(1) {
        "stop" => cell.stop(node)?,
        "kill" => cell.kill(node),
        _ => {}
    }
    cell.start(node)?;
    cell.wait_committed(node)?;

    let folder = cell.folder(node);
    // The refused write may have left no file.
    for path in paths.iter().filter(|path| folder.exists(path)) {
        cell.ledger.replace(node, path);
        folder.remove(path).map_err(refuse)?;
    }
    cell.wait_committed(node)
}

/// Fills a disk to the last block, and takes a step that people take to get room.
pub(super) fn free_room(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let name = step.word(0);
    let file = step.word(2);
    settle_with_reserve(cell, node)?;

    let text = match step.word(1) {
        "delete" => format!("delete {name} {file}"),
        "purge" => format!("purge {name} {file} whole"),
        "policy" => format!("policy {name} month"),
        _ => format!("gc {name}"),
    };
    cell.simulation_mut().fill_disk(node, 0);
    let result = take_text(cell, &text);
    cell.simulation_mut().make_room(node);
    // A pack with large blobs or with other files' chunks may not fit a second time. The purge must then name the
    // missing room, and finish with the room that has returned.
    let has_blobs = !cell.ledger.blobs.is_empty();
    let may_wait = |why: &str| has_blobs || why.contains("a pack of chunks");
    match result {
        Err(Interruption::Refused(why)) if may_wait(&why) && why.contains("more free space") => {
            take_text(cell, &format!("gc {name}"))
        }
        Err(Interruption::Refused(why)) if why.contains("space") || why.contains("room") => {
            violate("a full disk has no way out", format!("{text}: {why}"))
        }
        result => result,
    }
}

/// Lists the files below a directory that have content, in a fixed order.
pub(super) fn list_files(top: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut pending = vec![top.to_owned()];
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).expect("a directory").flatten() {
            let metadata = entry.metadata().expect("an entry");
            if metadata.is_dir() {
                pending.push(entry.path());
            } else if metadata.is_file() && metadata.len() > 0 {
                files.push(entry.path());
            }
        }
    }
    files.sort();
    files
}

fn flip(path: &Path, bit: usize) {
    let file = fs::File::options().read(true).write(true).open(path);
    let file = file.expect("a file");
    let offset = (bit / 8) as u64;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("read");
    byte[0] ^= 1 << (bit % 8);
    file.write_all_at(&byte, offset).expect("written");
}

/// Returns whether the other members have all that the cell owes.
fn is_dispensable(cell: &Cell, node: Node) -> bool {
    let mut others = cell.members();
    others.retain(|member| *member != node);
    let owed = Vec::from_iter(cell.ledger.kept().map(|version| version.content));
    !others.is_empty() && find_missing(cell, &owed, &others, 1).is_none()
}

/// Settles the cell, and skips the step unless the other members can make up for the disk of `node`.
fn require_dispensable(cell: &mut Cell, node: Node) -> StepResult {
    let has_one_copy = |place: &Place| matches!(place, Place::Local | Place::Restricted(_));
    let has_rare_content = cell
        .ledger
        .kept()
        .any(|version| has_one_copy(&version.place));
    require(!cell.has_layout && !has_rare_content)?;
    settle(cell)?;
    require(is_dispensable(cell, node))
}

/// Flips a bit in a file of a stopped node. The node must mend the file, or say what is wrong.
pub(super) fn flip_bit(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    require_dispensable(cell, node)?;
    cell.stop(node)?;

    let files = list_files(cell.state(node));
    let path = &files[cell.rng().usize(..files.len())];
    // The journal ends in preallocated zeros.
    let bytes = fs::read(path).expect("a file");
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
    let bit = cell.rng().usize(..8 * used);
    flip(path, bit);
    let damaged = fs::read(path).expect("a file");
    cell.simulation()
        .note(node, &format!("flipped bit {bit} of {}", path.display()));

    if let Err(why) = cell.try_start(node, &[]) {
        if !why.contains(&*cell.state(node).to_string_lossy()) {
            return violate(
                "a refusal names no damaged file",
                format!("{path:?}: {why}"),
            );
        }
        // A refusal has changed nothing, so the mended file brings the node back.
        flip(path, bit);
        return cell.start(node);
    }

    // The node leaves a file that people may edit as it is, and names it.
    let warnings = cell.status(node).0["warnings"].to_string();
    if warnings.contains(&*path.to_string_lossy()) && fs::read(path).is_ok_and(|now| now == damaged)
    {
        cell.stop(node)?;
        flip(path, bit);
        cell.start(node)?;
    }
    recover_as_advised(cell, node, path)
}

/// Returns the path by which a node reaches a file. The step `second-disk` puts that disk into the state directory, and the
/// node reaches the content there through a link. Returns `None` for the other files of that disk.
fn find_declared_path(state: &Path, path: PathBuf) -> Option<PathBuf> {
    if !path.starts_with(state.join("second-disk")) {
        return Some(path);
    }
    let link = state.join("volumes/cell/content");
    let content = link.canonicalize().ok()?;
    Some(link.join(path.strip_prefix(content).ok()?))
}

/// Draws a file of a node. Each kind is as likely as any other, except that most draws leave the caches out.
fn draw_file(cell: &mut Cell, node: Node) -> StepResult<(PathBuf, &'static DeclaredFile)> {
    let state = cell.state(node).to_owned();
    let takes_caches = cell.rng().u8(..3) == 0;
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    let files = list_files(&state).into_iter();
    for path in files.filter_map(|path| find_declared_path(&state, path)) {
        match DeclaredFile::find(path.strip_prefix(&state).expect("inside")) {
            Some(file) if file.on_damage == DamageAnswer::Cache && !takes_caches => {}
            Some(file) => kinds.entry(file.pattern).or_default().push((path, file)),
            // A kill can leave the file that was to replace another.
            None if path.extension().is_some_and(|extension| extension == "new") => {}
            None => return violate("a state file is not declared", format!("{path:?}")),
        }
    }
    let kinds = Vec::from_iter(kinds.into_values());
    let files = &kinds[cell.rng().usize(..kinds.len())];
    Ok(files[cell.rng().usize(..files.len())].clone())
}

/// Removes a file of a stopped or killed node. The node must give the answer that is declared for the loss.
pub(super) fn remove_file(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let is_killed = step.word(1) == "kill";
    require_dispensable(cell, node)?;
    if is_killed {
        std::thread::sleep(LISTING_TIME);
        cell.kill(node);
    } else {
        cell.stop(node)?;
    }

    let (path, file) = draw_file(cell, node)?;
    let name = path.display().to_string();
    let permissions = path.metadata().expect("a file").permissions();
    let bytes = fs::read(&path).expect("a file");
    fs::remove_file(&path).expect("removed");
    cell.simulation().note(node, &format!("removed {name}"));

    let must_refuse = [LossAnswer::Refused, LossAnswer::EndsMembership].contains(&file.on_loss);
    match cell.try_start(node, &[]) {
        Ok(()) if must_refuse => return violate("a node starts without a file it needs", name),
        Ok(()) => {}
        Err(why) if !must_refuse || !why.contains(&name) => {
            return violate("a lost file stops a start", format!("{name}: {why}"));
        }
        Err(why) if why.contains(expected::FILE_NAME) && cell.rng().bool() => {
            fs::remove_file(cell.state(node).join(expected::FILE_NAME)).expect("removed");
            cell.start(node)?;
        }
        Err(_) => {
            // A refusal has changed nothing, so the restored file brings the node back.
            fs::write(&path, bytes).expect("written");
            fs::set_permissions(&path, permissions).expect("set");
            cell.start(node)?;
            return settle(cell);
        }
    }

    let is_noted = match file.on_loss {
        LossAnswer::Noted => !(is_killed && file.is_transient),
        LossAnswer::CountsAsDamage => file.on_damage == DamageAnswer::Noted,
        _ => false,
    };
    if is_noted && !cell.status(node).0["warnings"].to_string().contains(&name) {
        return violate("a node does not name a lost file", name);
    }
    if file.on_damage == DamageAnswer::Cache {
        // The node takes a state with another lock file for a copy. It owes all that it owed before.
        cell.machine(node).was_restored |= file.pattern == "lock";
        return settle(cell);
    }
    recover_as_advised(cell, node, &path)
}

/// Does what a running node advises after damage to the file at `path`, until a scrub finds nothing.
fn recover_as_advised(cell: &mut Cell, node: Node, path: &Path) -> StepResult {
    lose_disk(cell, node, |_| false);
    cell.machine(node).was_restored = true;
    if cell.status(node).1.is_null() {
        let scrub = cell.run(node, &["node", "scrub"]);
        if scrub.is_ok() || !scrub.text().contains("cannot be opened") {
            return violate("a scrub hides a volume that is not open", scrub.text());
        }
        // As the node advises, the other members send the volume again.
        cell.stop(node)?;
        let volume = cell.state(node).join("volumes/cell");
        fs::remove_dir_all(volume).expect("removed");
        cell.start(node)?;
    }

    // Only a scrub reads all content. It repairs from the other members.
    let mut said = String::new();
    let is_mended = eventually(2 * SOON, || {
        let reply = cell.run(node, &["node", "scrub"]);
        said = reply.text();
        reply.is_ok()
    });
    if !is_mended {
        return violate("damage is not repaired", format!("{path:?}: {said}"));
    }
    settle(cell)
}
