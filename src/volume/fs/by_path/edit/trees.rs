//! Plans the changes that can cover a whole tree: deletions, renames and copies. Threads: the volume's.

use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::record::model::FileKind;
use cellfs_past::change_time::change_time;
use cellfs_past::snapshot::SnapshotEntry;
use cellfs_past::version::{TREE_TAG_PREFIX, tree_tag};

use super::{EditPlanner, EditTarget};
use crate::fs::by_path::{PathChange, PathRefusal, PathResult, TREE_ENTRIES_MAX};

impl EditPlanner<'_> {
    fn children(&self, dir: &VisibleEntry) -> PathResult<Vec<VisibleEntry>> {
        let IntentContext { src, state } = self.context;
        Ok(visible::list(src, state, &dir.dirs)?)
    }

    /// Fails unless the conditions of a change hold for the entry at its path. A tree's tag is a condition on all that is below.
    pub(super) fn check_conditions(
        &self,
        change: &PathChange,
        entry: Option<&VisibleEntry>,
    ) -> PathResult<()> {
        let conditions = &change.conditions;
        let mut tags = conditions.if_match.iter().flatten();
        if let Some(top) = entry.filter(|_| tags.any(|tag| tag.starts_with(TREE_TAG_PREFIX))) {
            let tag = tree_tag(self.context, top.clone())?;
            if conditions.permit_write(Some(&tag)) {
                return Ok(());
            }
            return Err(PathRefusal::ConditionFailed(change.path.clone(), None).into());
        }

        let IntentContext { src, state } = self.context;
        let dated = || change_time(src, state, &self.times, &change.path);
        change.check_conditions(entry.cloned().map(SnapshotEntry::from).as_ref(), dated)
    }

    pub(super) fn delete(
        &mut self,
        path: &VolumePath,
        top: VisibleEntry,
        recurses: bool,
    ) -> PathResult<()> {
        self.saves.note_vacated(&top, None)?;
        let mut doomed = vec![top];
        let mut next = 0;
        while let Some(entry) = doomed.get(next) {
            doomed.extend(self.children(entry)?);
            next += 1;
            if doomed.len() > 1 && !recurses {
                return Err(PathRefusal::NotEmpty(path.clone()).into());
            }
            if doomed.len() > TREE_ENTRIES_MAX {
                return Err(PathRefusal::TooManyEntries(path.clone()).into());
            }
        }

        self.entry_count += doomed.len() as u64;
        self.check_entry_count(path)?;

        // Only conflict copies and hard links depend on what else the commit deletes.
        let is_shared =
            |entry: &&VisibleEntry| entry.role != visible::EntryRole::Main || entry.links > 0;
        let shared = doomed.iter().filter(is_shared);
        let versions: Vec<_> = shared.flat_map(|entry| entry.versions.clone()).collect();
        for entry in doomed.iter().rev() {
            self.changes
                .extend(intent::delete_in_batch(self.context, entry, &versions)?);
        }
        Ok(())
    }

    /// Fails unless rename(2) would let `source` replace `old`, which is at `path`.
    pub(super) fn check_replaceable(
        &self,
        path: &VolumePath,
        old: &VisibleEntry,
        source: &VisibleEntry,
    ) -> PathResult<()> {
        let refusal = match (old.kind == FileKind::Dir, source.kind == FileKind::Dir) {
            (true, false) => PathRefusal::IsDirectory,
            (false, true) => PathRefusal::Exists,
            (true, true) if !self.children(old)?.is_empty() => PathRefusal::NotEmpty,
            _ => return Ok(()),
        };
        Err(refusal(path.clone()).into())
    }

    pub(super) fn rename(&mut self, source: &VisibleEntry, to: &EditTarget) -> PathResult<()> {
        let target = to.place();
        let replaced = to.entry.as_ref();
        // If both names are hard links to one file, only the old name has to go.
        let changes = if replaced.is_some_and(|old| old.id() == source.id() && source.links > 0) {
            intent::delete(self.context, source)?
        } else if let Some(saved) = self.saves.plan_rename(source, target, replaced)? {
            saved
        } else {
            self.saves.note_vacated(source, Some(target))?;
            let mut changes =
                intent::rename(self.context, source, target, replaced, (self.allocate)())?;
            if let Some(replaced) = replaced {
                changes.extend(self.saves.plan_tenure(source, replaced)?);
            }
            changes
        };
        self.changes.extend(changes);
        self.touch(&source.parents);
        self.touch(&to.parent.dirs);
        Ok(())
    }

    pub(super) fn copy(
        &mut self,
        from: &VolumePath,
        source: VisibleEntry,
        to: &VolumePath,
        target: &EditTarget,
    ) -> PathResult<()> {
        if source.kind != FileKind::Dir {
            let content = (source.kind, source.blob);
            return self
                .write(to, target, content, source.mode & 0o777)
                .map(drop);
        }

        let top = self.create(
            &target.parent,
            &target.name,
            (source.kind, source.blob),
            source.mode & 0o777,
        );
        let mut stack = vec![(source, top)];
        let mut count = 0;
        while let Some((dir, copy)) = stack.pop() {
            for entry in self.children(&dir)? {
                count += 1;
                if count > TREE_ENTRIES_MAX {
                    return Err(PathRefusal::TooManyEntries(from.clone()).into());
                }
                self.check_entry_count(from)?;
                let content = (entry.kind, entry.blob);
                let inner = self.create(&copy, &entry.name, content, entry.mode & 0o777);
                if entry.kind == FileKind::Dir {
                    stack.push((entry, inner));
                }
            }
        }
        Ok(())
    }
}
