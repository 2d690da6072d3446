//! Decides which ref updates of a push are accepted. Refusals use git's own wording.

use std::collections::BTreeSet;

use cellfs_base::id::Oid;
use cellfs_base::memory;
use cellfs_base::name::SNAPSHOT_DIR_NAME;
use cellfs_base::ref_name::{self, BRANCHES};
use cellfs_base::ref_update::RequestedRefUpdate;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::pushed_tree::{REPEATED_PATHS_MAX, count_changed_paths};
use cellfs_model::merge::ref_table::RefTable;
use cellfs_model::merge::view::dot_of;
use cellfs_model::record::{git_commit, git_tree};

use super::{ReceiverSession, RefVerdict, default_branch};

/// The decision on a whole push.
pub(super) struct PushDecision {
    /// One verdict for each update.
    pub(super) verdicts: Vec<RefVerdict>,
    /// The default branch after the push, if the volume has one then.
    pub(super) default: Option<String>,
}

impl ReceiverSession<'_> {
    pub(super) fn decide_push(
        &mut self,
        view: &View,
        table: &RefTable,
        updates: &[RequestedRefUpdate],
        atomic: bool,
    ) -> VolumeResult<PushDecision> {
        let graph = self.store.graph(&*view.stage);
        let decided = (!default_branch::is_undecided(view, table)).then_some(&table.default);
        let mut taken: BTreeSet<String> = table.visible.keys().chain(decided).cloned().collect();
        let mut named = BTreeSet::new();
        let mut verdicts = Vec::with_capacity(updates.len());
        for update in updates {
            let name = &update.name;
            let verdict = if !named.insert(name) {
                Err(format!("multiple updates for ref '{name}' not allowed"))
            } else if let Some(new) = update.new
                && name.starts_with(BRANCHES)
                && !graph.is_commit(new)?
            {
                Err(format!(
                    "cannot update ref '{name}': trying to write non-commit object {new} to branch '{name}'"
                ))
            } else if let Some(new) = update.new
                && let Some(blob) = self.remover.find_purged_below(view, table, new)?
            {
                Err(format!(
                    "these commits would bring back content that was purged (blob {blob}). \
                     Clone again, and cherry-pick your own commits into the new clone"
                ))
            } else if Some(name) == decided {
                self.check_default_update(view, update)?
            } else {
                check_other_update(table, &taken, update)
            };
            if verdict.is_ok() && update.new.is_some() {
                taken.insert(name.clone());
            } else if verdict.is_ok() && !atomic {
                // As in git, a deletion does not free its name within an atomic push.
                taken.remove(name);
            }
            verdicts.push(verdict);
        }

        let default = decided
            .or_else(|| default_branch::choose_first(&taken))
            .cloned();
        for (update, verdict) in updates.iter().zip(&mut verdicts) {
            if let Some(new) = update.new
                && verdict.is_ok()
                && default.as_ref() == Some(&update.name)
            {
                *verdict = self.check_folder_can_show(view, new)?;
            }
        }
        if atomic && verdicts.iter().any(Result::is_err) {
            for verdict in verdicts.iter_mut().filter(|verdict| verdict.is_ok()) {
                *verdict = Err("atomic transaction failed".to_owned());
            }
        }
        Ok(PushDecision { verdicts, default })
    }

    /// Refuses an update if another push arrived after the node advertised `update.old`.
    fn check_default_update(
        &mut self,
        view: &View,
        update: &RequestedRefUpdate,
    ) -> VolumeResult<RefVerdict> {
        let Some(new) = update.new else {
            return Ok(Err(
                "deletion of the current branch prohibited: the folder shows this branch. \
                 Choose another one first: cellfs volume default BRANCH"
                    .to_owned(),
            ));
        };
        let graph = self.store.graph(&*view.stage);
        let tips = self.track_pushed_tips(view)?;
        let is_current = match update.old {
            None => graph.contains(new, &tips)?,
            Some(old) if !graph.is_commit(old)? || !graph.contains(old, &tips)? => false,
            // After a rewind, the replaced commit still contains the pushed tip.
            Some(old) => self.state.clients.holds(old) || self.is_on_default_branch(view, old)?,
        };
        if is_current {
            return self.check_clone_age(view, update.old, new);
        }

        let mut refusal = describe_stale(update, tips.first().copied().or(view.commit));
        if update.old.is_none() {
            self.state.clients.reveal_once();
            refusal += ", or repeat the push if it was forced";
        }
        Ok(Err(refusal))
    }
}

fn check_other_update(
    table: &RefTable,
    taken: &BTreeSet<String>,
    update: &RequestedRefUpdate,
) -> RefVerdict {
    let name = &update.name;
    if ref_name::is_internal(name) {
        return Err("deny updating a hidden ref".to_owned());
    }
    ref_name::check(name)?;
    let current = table.visible.get(name).map(|entry| entry.to);
    // A client that pushes to several nodes may be overtaken by its own replicated push.
    if current != update.old && current != update.new {
        return Err(describe_stale(update, current));
    }
    match ref_name::find_blocker(taken, name).filter(|_| update.new.is_some()) {
        Some(other) => Err(format!(
            "cannot lock ref '{name}': '{other}' exists; cannot create '{name}'"
        )),
        None => Ok(()),
    }
}

fn describe_stale(update: &RequestedRefUpdate, current: Option<Oid>) -> String {
    let cause = match (current, update.old) {
        (Some(current), Some(old)) => format!("is at {current} but expected {old}"),
        (Some(_), None) => "reference already exists".to_owned(),
        (None, _) => "unable to resolve reference".to_owned(),
    };
    format!("cannot lock ref '{}': {cause}; fetch first", update.name)
}

impl ReceiverSession<'_> {
    /// Counts the paths that repeated directories add to the folder, and to the new commits whose trees the node walks.
    fn count_expanded_paths(&self, view: &View, commit: Oid, in_folder: u64) -> VolumeResult<u64> {
        let objs = &*view.stage;
        let mut count = in_folder;
        let mut known = self.export.head_commits(view)?;
        known.extend(view.contents());
        for id in self.store.graph(objs).range(&[commit], &known)? {
            let new = git_commit::read(objs, &id)?;
            // Only a commit with the header of a node is compared with its parent.
            if count <= REPEATED_PATHS_MAX && id != commit && dot_of(&new).is_some() {
                let parent = new
                    .parents
                    .first()
                    .map(|parent| git_commit::read(objs, parent));
                let old = parent
                    .and_then(Result::ok)
                    .map_or(view.tree, |parent| parent.tree);
                count = count.saturating_add(count_changed_paths(objs, old, new.tree)?.repeated);
            }
        }
        Ok(count)
    }

    /// Checks that the folder can show the tree of a commit.
    pub(super) fn check_folder_can_show(
        &self,
        view: &View,
        commit: Oid,
    ) -> VolumeResult<RefVerdict> {
        let objs = &*view.stage;
        let tree = git_commit::read(objs, &commit)?.tree;
        let has_reserved =
            |tree| git_tree::find(objs, tree, SNAPSHOT_DIR_NAME).is_ok_and(|e| e.is_some());
        // A volume that already has the reserved name may keep the name.
        if has_reserved(&tree) && !has_reserved(&view.tree) {
            return Ok(Err(
                ".cellfs at the top is the folder's own name; use another: git mv .cellfs NAME"
                    .to_owned(),
            ));
        }
        let changed = count_changed_paths(objs, view.tree, tree)?;
        if self.count_expanded_paths(view, commit, changed.repeated)? > REPEATED_PATHS_MAX {
            return Ok(Err(format!(
                "repeated directories in these commits expand to more than {REPEATED_PATHS_MAX} paths; \
             push them to a branch that the folder does not show"
            )));
        }

        let limit = memory::changed_entries_max();
        if changed.all > limit {
            return Ok(Err(format!(
                "the push changes {} paths, and the memory of this node is enough for {limit}; \
                 push the files in parts, or to a node with more memory",
                changed.all
            )));
        }
        Ok(Ok(()))
    }
}
