//! A step that takes an entry of the history back with `cellfs undo`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::Value;

use super::files::{commit, create_content, refuse};
use super::restores::{is_owed, is_refused_by_right};
use super::{Interruption, Step, StepResult, require, violate};
use crate::whole_cell::cell::{Cell, Listing, Reply, items};
use crate::whole_cell::checks::find_missing;
use crate::whole_cell::content::ContentId;
use crate::whole_cell::ledger::{Node, Place, is_below};

/// After this pause, a change begins a new entry.
const ENTRY_PAUSE: Duration = Duration::from_millis(5500);
const UNDOABLE_KINDS: [&str; 4] = ["writes", "push", "restore", "undo"];

/// Returns the paths in one list of a report, with the former paths of renames.
fn list_paths(list: &Value) -> impl Iterator<Item = String> {
    let fields = items(list)
        .iter()
        .flat_map(|item| [&item["path"], &item["from"]]);
    fields.filter_map(Value::as_str).map(str::to_owned)
}

/// Returns the id of the latest entry that has changed a file.
fn find_entry(cell: &Cell, node: Node, file: &str) -> Option<String> {
    let log = cell.run(node, &["log", "--entries", "--json"]).json();
    let entry = items(&log["entries"]).iter().find(|entry| {
        UNDOABLE_KINDS.iter().any(|kind| entry["kind"] == *kind)
            && list_paths(&entry["changes"]).any(|path| path == file)
    })?;
    entry["id"].as_str().map(str::to_owned)
}

/// Returns whether the ledger can follow an undo. It knows no merged text and no moves, and the directories with a
/// leading dot have checks that expect only their own steps.
fn is_traceable(preview: &Value) -> bool {
    let is_plain = |change: &Value| change["change"] != "merged" && change["change"] != "renamed";
    items(&preview["changes"]).iter().all(is_plain)
        && list_paths(&preview["changes"]).all(|path| !path.starts_with('.'))
}

/// Overwrites or deletes a file in an entry of its own. Returns the former content, unless that is uncertain.
fn make_mistake(
    cell: &mut Cell,
    node: Node,
    file: &str,
    mistake: &str,
) -> StepResult<Option<ContentId>> {
    require(cell.folder(node).exists(file))?;
    cell.wait_committed(node)?;
    std::thread::sleep(ENTRY_PAUSE);
    let mut versions = cell.list_folder(node);
    versions.retain(|path, _| is_below(path, file));
    let is_certain =
        versions.len() == 1 && cell.ledger.is_quiet(node, file) && !cell.ledger.had_wrong_clock;

    if mistake == "deletion" {
        cell.ledger.replace(node, file);
        cell.folder(node).remove(file).map_err(refuse)?;
        cell.wait_committed(node)?;
    } else {
        let bad = create_content(cell, "small");
        commit(cell, node, file, bad)?;
    }
    cell.apply_expiry();
    Ok(versions.get(file).copied().filter(|_| is_certain))
}

/// Returns whether a purge tells the user that it waits for a decision on this content, which another node has saved
/// again before it knew of the purge. Until that decision, the content is an ordinary version.
fn is_reported_as_staying(cell: &Cell, node: Node, content: ContentId) -> bool {
    let report = cell.run(node, &["volume", "purge", "--json"]).json();
    let purges = items(&report["purges"]).iter();
    let unlisted = purges.flat_map(|purge| items(&purge["unlisted"]));
    unlisted
        .filter(|version| version["state"] == "held")
        .filter_map(|version| version["bytes"].as_u64())
        .any(|length| cell.ledger.contents.find_by_length(length) == Some(content))
}

/// What an undo has said, and what the folder has shown around it.
struct UndoOutcome {
    reply: Reply,
    /// The paths that the preview or the report names.
    named: BTreeSet<String>,
    /// The files right after the entry.
    of_entry: Listing,
    before: Listing,
    after: Listing,
}

impl UndoOutcome {
    /// Lists the paths that differ, and that no other node can have changed meanwhile.
    fn list_changed(&self, cell: &Cell, node: Node) -> BTreeSet<&String> {
        // A large file can appear late, when its content has arrived.
        let may_be_late = |path: &str| {
            let is_large = |content: &ContentId| cell.ledger.contents.is_large(*content);
            self.after.get(path).is_some_and(is_large) && !self.is_named(path)
        };
        let paths = self.before.keys().chain(self.after.keys());
        paths
            .filter(|path| self.before.get(*path) != self.after.get(*path))
            .filter(|path| !path.starts_with('.') && !may_be_late(path))
            .filter(|path| cell.ledger.is_quiet(node, strip_conflict(path)))
            .collect()
    }

    fn is_named(&self, path: &str) -> bool {
        let mut named = self.named.iter();
        named.any(|name| is_below(path, strip_conflict(name)))
    }

    /// Checks that the undo has changed only what it names, has kept later work, and has revived nothing purged.
    fn check(&self, cell: &Cell, node: Node) -> StepResult {
        let has = |files: &Listing, content| files.values().any(|other| other == content);
        // A cut may have removed the commit before it was listed.
        let is_later = |content| !self.of_entry.is_empty() && !has(&self.of_entry, content);
        let is_purged = |content| {
            let mut purges = cell.ledger.purges.iter();
            purges.any(|purge| purge.must_vanish.contains(content))
                && !is_reported_as_staying(cell, node, *content)
        };
        for path in self.list_changed(cell, node) {
            let old = self.before.get(path);
            let new = self.after.get(path);
            let kind = if !self.is_named(path) {
                "undo changes a file that it does not name"
            } else if old.is_some_and(|old| is_later(old) && !has(&self.after, old)) {
                "undo takes later work away"
            } else if new.is_some_and(is_purged) {
                "undo brings purged content back"
            } else if new
                .is_some_and(|new| find_missing(cell, &[*new], &cell.members(), 1).is_some())
            {
                "undo makes a file that cannot be read"
            } else {
                continue;
            };
            let said = self.reply.text();
            return violate(kind, format!("{path}: {old:?}, and then {new:?}. {said}"));
        }
        Ok(())
    }

    fn record(&self, cell: &mut Cell, node: Node) {
        let changed = self.list_changed(cell, node);
        for path in &self.named {
            cell.ledger.replace(node, path);
        }
        for (path, content) in &self.after {
            if self.is_named(path) && self.before.get(path) != Some(content) {
                let place = Place::Folder(path.clone());
                let version = cell.ledger.attempt(node, place, *content);
                if changed.contains(path)
                    && !path.contains(".conflict")
                    && self.reply.code.is_some()
                {
                    cell.ledger.acknowledge(version);
                } else {
                    cell.ledger.replace(node, path);
                }
            }
        }
    }
}

fn strip_conflict(path: &str) -> &str {
    path.split(".conflict").next().unwrap_or(path)
}

/// Writes a further file, which must stay, and then undoes an entry.
fn run_undo(cell: &mut Cell, node: Node, entry: &str, preview: &Value) -> StepResult<UndoOutcome> {
    let of_entry = cell.list_commit(node, entry).1;
    let later = create_content(cell, "small");
    commit(cell, node, &format!("later{later}"), later)?;

    let before = cell.list_folder(node);
    let reply = cell.run(node, &["undo", entry, "--json"]);
    let after = cell.list_folder(node);
    // A command that has failed or was given up may have done what the preview says.
    let report = reply.json();
    let report = if report.is_object() { &report } else { preview };
    let outcome = UndoOutcome {
        named: list_paths(&report["changes"]).collect(),
        reply,
        of_entry,
        before,
        after,
    };
    outcome.check(cell, node)?;
    outcome.record(cell, node);
    cell.wait_committed(node)?;
    cell.apply_expiry();
    Ok(outcome)
}

/// Undoes a fresh mistake in a file, or else the latest entry that has changed the file, which may be an undo.
pub(super) fn undo(cell: &mut Cell, step: &Step) -> StepResult {
    let node = step.node(0);
    let file = step.word(1);
    // Another build can be older than the command.
    let is_own_build = std::env::var_os("CELLFS_TEST_PROGRAM").is_none();
    require(is_own_build || cell.run(node, &["undo", "--help"]).is_ok())?;
    let is_fresh = step.word(2) != "latest";
    let good = if is_fresh {
        make_mistake(cell, node, file, step.word(2))?
    } else {
        None
    };
    // A large file can be out of reach.
    let owed = good.filter(|good| {
        is_owed(cell, file, *good)
            && !cell.ledger.contents.is_large(*good)
            && !cell.may_have_full_quota()
    });
    let give_up = |why: String| match owed {
        Some(_) => violate("undo cannot take a mistake back", format!("{file}: {why}")),
        None if is_fresh => Err(Interruption::Refused(why)),
        None => Err(Interruption::Skipped),
    };

    let Some(entry) = find_entry(cell, node, file) else {
        return give_up("the log has no entry".to_owned());
    };
    let preview = cell.run(node, &["undo", &entry, "--dry-run", "--json"]);
    if is_refused_by_right(cell, &preview) {
        return preview.accept().map(drop);
    }
    if !preview.is_ok() || !is_traceable(&preview.json()) {
        return give_up(preview.text());
    }

    let UndoOutcome { reply, after, .. } = run_undo(cell, node, &entry, &preview.json())?;
    if owed.is_some() && after.get(file) != owed.as_ref() && !is_refused_by_right(cell, &reply) {
        return give_up(reply.text());
    }
    reply.accept().map(drop)
}
