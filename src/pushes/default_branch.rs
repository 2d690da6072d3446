//! Chooses and changes the default branch: the branch that the folder shows and `HEAD` names.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::ref_name::{self, BRANCHES};
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::ref_table::RefTable;
use cellfs_model::merge::unrecorded::UnrecordedCommits;
use cellfs_model::record::ref_markers::{DEFAULT, MAIN, put_note};

use super::import::BranchUpdate;
use super::{ReceiverSession, RefVerdict};

/// Returns whether the next pushed branch becomes the default branch.
pub(super) fn is_undecided(view: &View, table: &RefTable) -> bool {
    view.commit.is_none() && table.stored.values(DEFAULT).is_empty()
}

/// Picks `main`, else `master`, else the first branch by name.
pub(super) fn choose_first(names: &BTreeSet<String>) -> Option<&String> {
    let branches = names.iter().filter(|name| name.starts_with(BRANCHES));
    branches.min_by_key(|name| (*name != MAIN, *name != "refs/heads/master"))
}

impl ReceiverSession<'_> {
    /// Makes the folder show another branch. The previous default becomes an ordinary branch.
    pub fn switch_default(&mut self, branch: &str) -> VolumeResult<RefVerdict> {
        let short = branch.strip_prefix(BRANCHES).unwrap_or(branch);
        let name = &format!("{BRANCHES}{short}");
        if let Err(why) = ref_name::check(name) {
            return Ok(Err(why));
        }
        self.writer.commit_all()?;
        let (view, previous) = self.export_current_view()?;
        let table = self.store.ref_table(&view)?;
        if table.default == *name && !is_undecided(&view, &table) {
            return Ok(Ok(()));
        }
        let target = table.visible.get(name).map(|entry| entry.to);
        let verdict = match target {
            Some(commit) => self.check_folder_can_show(&view, commit)?,
            None if view.commit.is_none() => Ok(()),
            None => Err("the branch does not exist".to_owned()),
        };
        if verdict.is_err() {
            return Ok(verdict);
        }
        // Branches that live in the replaced marker become refs of their own.
        let mut updates = BTreeMap::new();
        for (name, entry) in table
            .visible
            .iter()
            .filter(|(_, entry)| entry.stored_as == DEFAULT)
        {
            updates.insert(name.clone(), Some(entry.to));
        }
        updates.insert(table.default.clone(), previous);
        updates.insert(name.to_owned(), None);
        let stage = view.new_stage();
        let mut changes = table.plan_updates(self.store.graph(&stage), updates)?;
        let note = put_note(&stage, name, target)?;
        changes.push(table.stored.replace_all(DEFAULT, Some(note)));
        let update = target.map(|commit| BranchUpdate {
            commit,
            base: view.clone(),
            ahead: UnrecordedCommits::default(),
            forced: true,
        });
        self.record_push(&view, &stage, changes, update.as_ref())?;

        Ok(Ok(()))
    }
}
