//! Ends the links whose targets a push deletes or moves away, and replaces in the same commit or a later one.
//!
//! The import sees only the push's last tree, in which such a file looks edited. Threads: the volume's.

use cellfs_base::id::Oid;
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::View;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::link_target::list_records;
use cellfs_model::merge::vacated_paths::is_vacated;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::tenure::interrupt_tenure;
use cellfs_model::record::{RecordResult, git_commit};
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};

use super::ReceiverSession;
use super::directories::TokenPaths;

impl ReceiverSession<'_> {
    /// Returns the changes that end those links. `commit` is the pushed one.
    pub(super) fn end_interrupted_links(
        &self,
        commit: Oid,
        view: &View,
        stage: &MemoryStore,
    ) -> VolumeResult<Vec<RecordChange>> {
        let mut paths = self.tokens.map(TokenPaths::token_paths).unwrap_or_default();
        paths.retain(|path| !path.is_root());
        if paths.is_empty() {
            return Ok(Vec::new());
        }

        let mut known = self.export.head_commits(view)?;
        known.extend(view.contents());
        let at = IntentContext {
            src: self.store.source_of(stage),
            state: &view.state,
        };
        let mut changes = Vec::new();
        for id in self.store.graph(stage).range(&[commit], &known)? {
            for path in take_vacated(stage, id, &mut paths)? {
                changes.extend(list_records(at, &path)?.into_iter().map(interrupt_tenure));
            }
        }
        Ok(changes)
    }
}

/// Takes those out of `paths` that a client's commit vacates.
fn take_vacated(
    objects: &dyn ObjectStore,
    id: Oid,
    paths: &mut Vec<VolumePath>,
) -> RecordResult<Vec<VolumePath>> {
    let commit = git_commit::read(objects, &id)?;
    // The records judge a commit of the folder. A merge vacates what one of its sides has vacated.
    let ([parent], false) = (commit.parents.as_slice(), commit.is_by_node()) else {
        return Ok(Vec::new());
    };
    // A shallow push has no parent.
    let Ok(parent) = git_commit::read(objects, parent) else {
        return Ok(Vec::new());
    };

    let mut vacated = Vec::new();
    for path in std::mem::take(paths) {
        if is_vacated(objects, [parent.tree, commit.tree], path.as_bytes())? {
            vacated.push(path);
        } else {
            paths.push(path);
        }
    }
    Ok(vacated)
}
