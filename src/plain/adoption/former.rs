//! Collects what the paths of the originals had earlier, in one walk through a volume's history.
//!
//! Each commit is compared with each of its parents. A merge therefore repeats the endings of its other side, and the
//! earliest time of an ending counts. The walk stops at a cut. Threads: any that may block.

use std::collections::{BTreeMap, HashMap, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_commits::view::View;
use cellfs_control::failure::CommandResult;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, VersionRef, VisibleEntry};
use cellfs_model::record::ancestry::{Ancestry, AncestryOrder};
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::{FileKind, Record, TypedBlob};
use cellfs_model::record::{RecordResult, RecordStore, commit};
use cellfs_programs::stores::finder::{StoreFinder, StorePlace};
use cellfs_storage::git::repo::StoredHistory;
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;

use super::versions::entries_at;

/// The walk has a cache of its own, so that it does not evict the present.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// A version that a path has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FormerVersion {
    pub(super) file: FileId,
    pub(super) content: TypedBlob,
    /// The path had the version at least until this time, in milliseconds since 1970.
    pub(super) ended_ms: u64,
}

/// The former versions of one path. The same content can come and go several times.
pub(super) type FormerVersions = BTreeMap<(TypedBlob, Option<VersionRef>), FormerVersion>;

/// What the history knows of the wanted paths.
#[derive(Debug, Default)]
pub(super) struct FormerPaths {
    pub(super) versions: BTreeMap<VolumePath, FormerVersions>,
    /// The stores to which those versions belonged, by their paths.
    pub(super) stores: BTreeMap<VolumePath, StorePlace>,
}

/// The comparison of one commit with one parent.
struct EndingSearch<'a> {
    before: IntentContext<'a>,
    after: IntentContext<'a>,
    time_ms: u64,
    is_wanted: &'a dyn Fn(&VolumePath) -> bool,
}

impl FormerPaths {
    /// Walks the history of `view`. Nothing below a path that is not wanted is wanted.
    pub(super) fn collect(
        volume: &Volume,
        view: &View,
        is_wanted: &dyn Fn(&VolumePath) -> bool,
    ) -> CommandResult<Self> {
        let cache = TrieCache::new(CACHE_BYTES_MAX);
        let src = RecordStore::new(&*view.stage, &cache);
        let history = StoredHistory(&volume.repo);
        let decode = |id: &Oid| commit::decode(&history, id).map_err(VolumeError::from);

        let mut found = Self::default();
        for child in Ancestry::new(&history, view.head_ids(), AncestryOrder::DepthFirst) {
            let child = child.map_err(VolumeError::from)?;
            let time = volume.repo.commit_times().time_of(child.head.stamp);
            let time_ms = if time.is_reliable {
                time.ms
            } else {
                time.earliest_ms
            };
            for parent in &child.frontier {
                let state = &decode(parent)?.state;
                let search = EndingSearch {
                    before: IntentContext { src, state },
                    after: IntentContext {
                        src,
                        state: &child.state,
                    },
                    time_ms,
                    is_wanted,
                };
                search.run(&mut found).map_err(VolumeError::from)?;
            }
        }
        Ok(found)
    }

    fn add(&mut self, path: &VolumePath, entry: &VisibleEntry, ended_ms: u64) {
        let versions = self.versions.entry(path.clone()).or_default();
        let key = (entry.content(), entry.versions.first().copied());
        let version = versions.entry(key).or_insert_with(|| FormerVersion {
            file: entry.id(),
            content: entry.content(),
            ended_ms,
        });
        version.ended_ms = version.ended_ms.min(ended_ms);
    }
}

impl EndingSearch<'_> {
    /// Returns the earlier paths of the files that were written, moved or deleted.
    fn list_changed_paths(&self) -> RecordResult<Vec<VolumePath>> {
        let mut names = Vec::new();
        let roots = [self.before.state.ids, self.after.state.ids];
        let src = self.before.src;
        src.visit_changed(roots, |_, old: Option<&Record>, new: Option<&Record>| {
            let has_changed = |old: &&Record| {
                new.is_none_or(|new| {
                    old.content != new.content
                        || old.location != new.location
                        || old.derived != new.derived
                })
            };
            names.extend(old.filter(has_changed).and_then(Record::name_entry));
            Ok(())
        })?;

        let mut dirs: HashMap<FileId, Option<VolumePath>> = HashMap::new();
        let mut paths = Vec::new();
        for name in names {
            let dir = match dirs.get(&name.parent) {
                Some(known) => known.clone(),
                None => self.before.path_of(name.parent)?,
            };
            paths.extend(dir.as_ref().map(|dir| dir.join(&name.name)));
            dirs.insert(name.parent, dir);
        }
        Ok(paths)
    }

    fn run(&self, found: &mut FormerPaths) -> RecordResult<()> {
        let mut stores = StoreFinder::new(self.before);
        let mut pending = self.list_changed_paths()?;
        let mut visited = HashSet::new();
        while let Some(path) = pending.pop() {
            if !visited.insert(path.clone()) || !(self.is_wanted)(&path) {
                continue;
            }
            let later = entries_at(self.after, &path)?;
            for entry in entries_at(self.before, &path)? {
                let is_dir = entry.kind == FileKind::Dir;
                // The records below a moved directory do not change.
                if is_dir && later.iter().all(|other| other.dirs != entry.dirs) {
                    let below = visible::list(self.before.src, self.before.state, &entry.dirs)?;
                    pending.extend(below.iter().map(|child| path.join(&child.name)));
                }
                if later.iter().any(|other| other.content() == entry.content()) {
                    continue;
                }

                found.add(&path, &entry, self.time_ms);
                if !is_dir && let Some(store) = stores.store_of(&path)? {
                    found.stores.insert(store.path.clone(), store);
                }
            }
        }
        Ok(())
    }
}
