//! An index of the large content that a volume's history names, with the lifetime of each version.
//!
//! Content is identified by its SHA-256, because git-lfs pointers name no manifest. The index lives
//! in memory. An update reads the commits since the last update, or since the last saved state.
//! Before a prune removes commits, the file `lifetimes` saves what they tell.
//!
//! Invariant: after an error the index is incomplete and must be discarded. Threads: any that may
//! block.

mod deleted_refs;
mod saved;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::compact_map::CompactMap;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{BranchId, FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_base::state_file::StateFormat;
use cellfs_base::{format, ref_name};
use cellfs_model::evidence::ContentEvidence;
use cellfs_model::lifetime::{ContentFacts, RetentionJudge, VersionLifetime};
use cellfs_model::record::ancestry::Ancestry;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::commit::{self, RecordCommit};
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::ref_markers::{CUT, PURGES, PUSHED_STATE};
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, git_commit};
use cellfs_storage::chunk::{Sha256, manifest};
use cellfs_storage::git::closure;
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore};
use indexmap::IndexMap;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

pub use self::deleted_refs::RefDeletion;
use cellfs_commits::view::View;
use cellfs_export::reachable::ReachableObjects;
use cellfs_export::read_pointer;

use super::snapshot_contents::SnapshotContents;
use crate::error::VolumeError;
use crate::history::paths::{own_copy_number, path_in_state};
use crate::{Volume, VolumeResult};

/// Cache size for trie nodes during an update.
const NODES_BYTES_MAX: usize = 4 << 20;
const LIFETIMES_FILE: &str = "lifetimes";
const LIFETIMES_FORMAT: StateFormat = StateFormat::new(format::REMOVALS);

/// The history of one piece of content.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ContentHistory {
    /// The manifest heads under which records have the content, in ascending order.
    #[serde(with = "cellfs_model::record::removal::oid_list")]
    pub heads: SmallVec<Oid, 1>,
    /// The lifetime of the content in each file.
    pub files: CompactMap<FileId, VersionLifetime>,
    /// The first push that brought a pointer to the content, as a lifetime of one commit.
    pushed: Option<Box<VersionLifetime>>,
}

impl ContentHistory {
    /// Returns the lifetimes in files. Content that no file ever had lives only at its first push.
    #[must_use]
    pub fn lifetimes(&self) -> Vec<&VersionLifetime> {
        let pushed = self.pushed.as_deref().filter(|_| self.files.is_empty());
        self.files.values().chain(pushed).collect()
    }

    /// Returns whether the content is a large file of the view, and no file has lost it.
    fn is_only_current(&self) -> bool {
        !self.heads.is_empty()
            && !self.files.is_empty()
            && self.files.values().all(|file| file.is_current)
    }

    /// Returns the file that has the content or had it last, and the commit that took it from there.
    #[must_use]
    pub fn last_file(&self) -> Option<(FileId, Option<Stamp>)> {
        let files = self.files.iter();
        let (_, removed, id) = files
            .map(|(id, file)| (file.is_current, file.removed.iter().max(), *id))
            .max()?;
        Some((id, removed.copied()))
    }
}

/// What decided the number of copies of a large file when the file was deleted.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletedFile {
    /// The deleting commit.
    stamp: Stamp,
    /// The last path.
    pub path: Vec<u8>,
    /// The number in the file's extended attribute.
    pub number: Option<CopyNumber>,
}

/// The content that refs reach.
#[derive(Debug)]
pub struct RefContents {
    /// Reached by a branch or tag other than the default branch.
    pub current: HashSet<Sha256>,
    /// Reached by a former value of such a ref that is still kept.
    pub former: HashSet<Sha256>,
    /// In a side of an unsettled store.
    pub store_sides: HashSet<Sha256>,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub struct VersionIndex {
    view: Option<View>,
    /// The version vector of the commits that have been read.
    seen: Vec<(BranchId, u64)>,
    /// The repository's count of prunes when the index began.
    prunes: u64,
    contents: IndexMap<Sha256, ContentHistory>,
    /// The keys of `contents`, without those that are only current.
    past: HashSet<Sha256>,
    deleted_files: HashMap<FileId, Arc<DeletedFile>>,
    /// The lifetimes of the values of branches and tags.
    ref_values: HashMap<Oid, VersionLifetime>,
    first_push: Option<Stamp>,
    first_file_change: Option<Stamp>,
    all_pushes: ReachableObjects,
    current_refs: ReachableObjects,
    /// The trees of the branches and tags, without their history.
    ref_tips: ReachableObjects,
    former_refs: ReachableObjects,
    snapshots: SnapshotContents,
}

/// Returns the large content in a record, each with its manifest head unless it is a pointer.
pub(super) fn large_contents(
    volume: &Volume,
    objects: &dyn ObjectStore,
    record: Option<&Record>,
) -> RecordResult<BTreeSet<(Sha256, Option<Oid>)>> {
    let mut found = BTreeSet::new();
    for version in record.into_iter().flat_map(Record::all_versions) {
        match version.kind {
            FileKind::Large => {
                let head = manifest::parse_head(&objects.get(&version.blob, ObjectKind::Blob)?);
                found.extend(head.ok().map(|head| (head.sha256, Some(version.blob))));
            }
            FileKind::File => {
                found.extend(
                    read_pointer(&volume.repo, &version.blob)?.map(|pointer| (pointer, None)),
                );
            }
            _ => {}
        }
    }
    Ok(found)
}

/// Visits the large content of the files that differ between two views: first the content in
/// `before` with `false`, then the content in `view` with `true`.
pub(super) fn visit_large_contents(
    volume: &Volume,
    before: Option<&View>,
    view: &View,
    visit: &mut dyn FnMut(FileId, (Sha256, Option<Oid>), bool),
) -> VolumeResult<()> {
    let mut result = Ok(());
    volume
        .store
        .visit_changed_records(before, view, |id, old, new| {
            for (record, is_in_view) in [(old, false), (new, true)] {
                match large_contents(volume, &*view.stage, record) {
                    Ok(found) => found
                        .into_iter()
                        .for_each(|content| visit(id, content, is_in_view)),
                    Err(error) => result = Err(error),
                }
            }
        })?;
    Ok(result?)
}

/// Returns the large content in the sides of a view's unsettled stores.
fn list_side_contents(volume: &Volume, view: &View) -> VolumeResult<HashSet<Sha256>> {
    let src = volume.store.source(view);
    let mut found = HashSet::new();
    for store in volume.store.list_unsettled(view)? {
        for side in &store.sides {
            for member in side
                .read_contents(src, store.identity.widest_format())?
                .unwrap_or_default()
                .0
            {
                if member.entry.kind == FileKind::Large && src.objs.has(&member.entry.blob)? {
                    let head = src.objs.get(&member.entry.blob, ObjectKind::Blob)?;
                    found.extend(manifest::parse_head(&head).ok().map(|head| head.sha256));
                }
            }
        }
    }
    Ok(found)
}

/// A value of a ref.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RefTip {
    id: Oid,
    /// Whether the ref is a branch or tag.
    is_public: bool,
}

/// Returns the values of a state's refs.
fn ref_values(src: RecordStore<'_>, state: &RecordState) -> RecordResult<BTreeSet<RefTip>> {
    let mut found = BTreeSet::new();
    for (name, values) in state.refs(src)?.0 {
        if ![PUSHED_STATE, CUT, PURGES].contains(&name.as_str()) {
            found.extend(values.iter().map(|value| RefTip {
                id: value.to,
                is_public: !ref_name::is_internal(&name),
            }));
        }
    }
    Ok(found)
}

fn keep_earliest(slot: &mut Option<Stamp>, stamp: Stamp) {
    *slot = Some(slot.map_or(stamp, |known| known.min(stamp)));
}

impl VersionIndex {
    /// Brings the index up to `view`, which must contain the view of the previous update.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn update(&mut self, volume: &Volume, view: &View) -> VolumeResult<()> {
        if self.view.is_none() || self.prunes != volume.repo.prune_count() {
            *self = Self::load_saved(volume, view).unwrap_or_else(|| Self::load_lifetimes(volume));
        }
        let before = self.view.replace(view.clone());
        let known = std::mem::replace(&mut self.seen, view.seen());
        let cache = TrieCache::new(NODES_BYTES_MAX);
        let src = RecordStore::new(&*view.stage, &cache);
        let mut tips = view.head_ids();
        tips.extend(volume.remover.former_heads());
        let mut pushes = BTreeSet::new();
        for commit in Ancestry::beyond(src.objs, tips, &known) {
            let commit = commit?;
            let parents = commit
                .frontier
                .iter()
                .map(|id| commit::state_of(src.objs, id));
            let mut parents = parents.collect::<RecordResult<Vec<_>>>()?;
            if parents.is_empty() {
                parents.push(RecordState::empty(src)?);
            }
            self.add_file_changes(volume, src, &commit, &parents)?;
            self.add_ref_changes(src, &commit, &parents, &mut pushes)?;
        }
        for (stamp, tip) in pushes {
            for sha256 in self.all_pushes.take_new_files(&volume.repo, tip)? {
                let pushed = &mut self.contents.entry(sha256).or_default().pushed;
                pushed.get_or_insert_with(|| {
                    Box::new(VersionLifetime {
                        written: [stamp].into(),
                        removed: vec![stamp],
                        is_current: false,
                    })
                });
                self.past.insert(sha256);
            }
        }
        visit_large_contents(
            volume,
            before.as_ref(),
            view,
            &mut |id, (sha256, head), is_current| {
                self.lifetime_mut(id, sha256, head).is_current = is_current;
            },
        )?;
        let removals = volume.remover.removals()?;
        if !removals.points.is_empty() {
            self.end_cut_off_lifetimes(&removals);
        }

        // A node that joined after the cut knows these versions from nowhere else.
        for version in self.snapshots.update(volume, src, &removals.snapshots())? {
            let (sha256, head) = version.content;
            let lifetime = self.lifetime_mut(version.file, sha256, head);
            if lifetime.written.is_empty() && lifetime.removed.is_empty() {
                lifetime.written.push(version.stamp);
                lifetime.removed.push(version.stamp);
            }
            if let Some((path, number)) = version.place {
                self.note_deletion(version.file, version.stamp, path, number);
            }
        }

        let is_only_current = |sha256: &_| {
            self.contents
                .get(sha256)
                .is_none_or(ContentHistory::is_only_current)
        };
        self.past.retain(|sha256| !is_only_current(sha256));
        self.past.shrink_to(2 * self.past.len());
        Ok(())
    }

    /// Ends the lifetimes of versions whose removing commit this node never gets, because it was away during a cut.
    fn end_cut_off_lifetimes(&mut self, removals: &HistoryRemovals) {
        for sha256 in &self.past {
            let histories = self.contents.get_mut(sha256).into_iter();
            let lifetimes = histories.flat_map(|history| history.files.values_mut());
            for lifetime in lifetimes.filter(|open| !open.is_current && open.removed.is_empty()) {
                let written = lifetime.written.iter();
                let points = written.map(|stamp| Some(removals.stand_in(stamp.dot())?.stamp));
                let points: Option<Vec<Stamp>> = points.collect();
                lifetime.removed.extend(points.into_iter().flatten().max());
            }
        }
    }

    /// Returns what the history says of a piece of content. All nodes with this view agree on it.
    #[must_use]
    pub fn evidence(
        &self,
        volume: &Volume,
        refs: &RefContents,
        sha256: &Sha256,
    ) -> ContentEvidence<'_> {
        let history = self.contents.get(sha256);
        ContentEvidence {
            facts: ContentFacts {
                lifetimes: history.map(ContentHistory::lifetimes).unwrap_or_default(),
                ..ContentFacts::default()
            },
            has_manifest: history.is_some_and(|history| !history.heads.is_empty()),
            snapshots: self.snapshots.spans(sha256),
            is_in_ref: refs.current.contains(sha256),
            is_in_former_ref: refs.former.contains(sha256),
            is_in_store_side: refs.store_sides.contains(sha256),
            is_in_use: false,
            lacks_successor: false,
            is_purged: matches!(
                volume.remover.check_large_not_purged(sha256),
                Err(VolumeError::Purged)
            ),
        }
    }

    /// Returns the content that branches and tags reach now. Needs no update.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn current_ref_contents(&mut self, volume: &Volume) -> VolumeResult<HashSet<Sha256>> {
        let refs = volume.store.ref_table(&volume.view())?;
        let tips = refs.visible.values().map(|visible| visible.to).collect();
        self.current_refs.set_tips(&volume.repo, tips)?;
        Ok(self.current_refs.all_files(&volume.repo)?.clone())
    }

    /// Like [`Self::current_ref_contents`], without the history of the branches and tags.
    ///
    /// # Errors
    /// Fails if the repository cannot be read.
    pub fn ref_tip_contents(&mut self, volume: &Volume) -> VolumeResult<HashSet<Sha256>> {
        let mut trees = HashSet::new();
        for value in volume.store.ref_table(&volume.view())?.visible.values() {
            trees.insert(match closure::peeled_commit(&*volume.repo, value.to) {
                Ok(Some(commit)) => git_commit::read(&*volume.repo, &commit)?.tree,
                // The walk handles a tag of a tree or a blob, which may be purged.
                Ok(None) | Err(ObjectError::Purged(_)) => value.to,
                Err(error) => return Err(error.into()),
            });
        }
        self.ref_tips.set_tips(&volume.repo, trees)?;
        Ok(self.ref_tips.all_files(&volume.repo)?.clone())
    }

    /// Starts from the saved lifetimes. Without them, content that only removed commits name stays.
    fn load_lifetimes(volume: &Volume) -> Self {
        let prunes = volume.repo.prune_count();
        let saved: Vec<([u8; 32], ContentHistory)> =
            LIFETIMES_FORMAT.read_or_default(&volume.dir().join(LIFETIMES_FILE));
        let mut contents = IndexMap::new();
        for (sha256, mut history) in saved {
            // A prune keeps the manifests of all content that the node stores.
            let had_heads = !history.heads.is_empty();
            history
                .heads
                .retain(|head| volume.repo.has(head).unwrap_or(false));
            for lifetime in history.files.values_mut() {
                lifetime.is_current = false;
            }
            if !had_heads || !history.heads.is_empty() {
                contents.insert(Sha256(sha256), history);
            }
        }
        Self {
            past: contents.keys().copied().collect(),
            contents,
            prunes,
            ..Self::default()
        }
    }

    /// Durably saves the lifetimes, so that they outlast the commits that they come from.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&mut self, volume: &Volume) -> VolumeResult<()> {
        for lifetime in self.lifetimes_mut() {
            lifetime.written.sort_unstable();
            lifetime.written.dedup();
            lifetime.removed.sort_unstable();
            lifetime.removed.dedup();
        }
        let all = Vec::from_iter(
            self.contents
                .iter()
                .map(|(sha256, history)| (sha256.0, history)),
        );
        Ok(LIFETIMES_FORMAT.write(&volume.dir().join(LIFETIMES_FILE), &all)?)
    }

    fn lifetimes_mut(&mut self) -> impl Iterator<Item = &mut VersionLifetime> {
        self.contents
            .values_mut()
            .flat_map(|history| history.files.values_mut())
    }

    /// Remembers the last path and number of copies of a file, unless a later deletion is known.
    fn note_deletion(
        &mut self,
        id: FileId,
        stamp: Stamp,
        path: Vec<u8>,
        number: Option<CopyNumber>,
    ) {
        if self
            .deleted_files
            .get(&id)
            .is_none_or(|deleted| deleted.stamp < stamp)
        {
            let deleted = DeletedFile {
                stamp,
                path,
                number,
            };
            self.deleted_files.insert(id, Arc::new(deleted));
        }
    }

    fn lifetime_mut(
        &mut self,
        file: FileId,
        sha256: Sha256,
        head: Option<Oid>,
    ) -> &mut VersionLifetime {
        let content = self.contents.entry(sha256).or_default();
        if let Some(head) = head
            && let Err(at) = content.heads.binary_search(&head)
        {
            content.heads.insert(at, head);
        }
        self.past.insert(sha256);
        content.files.get_or_default(file)
    }

    fn add_file_changes(
        &mut self,
        volume: &Volume,
        src: RecordStore<'_>,
        commit: &RecordCommit,
        parents: &[RecordState],
    ) -> RecordResult<()> {
        let stamp = commit.head.stamp;
        for parent in parents {
            src.visit_changed([parent.ids, commit.state.ids], |id, old, now| {
                keep_earliest(&mut self.first_file_change, stamp);
                let before = large_contents(volume, src.objs, old)?;
                let after = large_contents(volume, src.objs, now)?;
                for &(sha256, head) in after.difference(&before) {
                    self.lifetime_mut(id, sha256, head).written.push(stamp);
                }
                for &(sha256, head) in before.difference(&after) {
                    self.lifetime_mut(id, sha256, head).removed.push(stamp);
                }
                if let Some(record) = old
                    && !before.is_empty()
                    && now.is_none_or(|record| record.name_entry().is_none())
                    && let Some(path) = path_in_state(src, parent, id)?
                {
                    self.note_deletion(id, stamp, path, own_copy_number(record));
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    fn add_ref_changes(
        &mut self,
        src: RecordStore<'_>,
        commit: &RecordCommit,
        parents: &[RecordState],
        pushes: &mut BTreeSet<(Stamp, Oid)>,
    ) -> RecordResult<()> {
        let stamp = commit.head.stamp;
        for parent in parents
            .iter()
            .filter(|parent| parent.refs != commit.state.refs)
        {
            keep_earliest(&mut self.first_push, stamp);
            let before = ref_values(src, parent)?;
            let after = ref_values(src, &commit.state)?;
            for tip in after.difference(&before) {
                pushes.insert((stamp, tip.id));
                if tip.is_public {
                    self.ref_values
                        .entry(tip.id)
                        .or_default()
                        .written
                        .push(stamp);
                }
            }
            for tip in before.difference(&after).filter(|tip| tip.is_public) {
                self.ref_values
                    .entry(tip.id)
                    .or_default()
                    .removed
                    .push(stamp);
            }
        }
        Ok(())
    }

    /// Returns the history of each piece of content that a commit names.
    #[must_use]
    pub fn contents(&self) -> &IndexMap<Sha256, ContentHistory> {
        &self.contents
    }

    /// Like [`Self::contents`], but leaves out most of the view's large files, and nothing else.
    pub fn past_contents(&self) -> impl Iterator<Item = (&Sha256, &ContentHistory)> {
        let past = self.past.iter();
        past.filter_map(|sha256| self.contents.get_key_value(sha256))
    }

    /// Returns the repository's count of prunes when the index began. An index forgets content only at a prune.
    #[must_use]
    pub fn prune_count(&self) -> u64 {
        self.prunes
    }

    /// Lists the manifest heads under which the content of a file in the view of the last update is known.
    ///
    /// # Errors
    /// Fails if the file's record cannot be read.
    pub fn current_heads(&self, volume: &Volume, file: FileId) -> VolumeResult<Vec<Oid>> {
        let Some(view) = &self.view else {
            return Ok(Vec::new());
        };
        let record = view.state.record(volume.store.source(view), file)?;
        let current = large_contents(volume, &*view.stage, record.as_ref())?;
        let histories = current
            .iter()
            .filter_map(|(sha256, _)| self.contents.get(sha256));
        Ok(histories
            .flat_map(|history| &history.heads)
            .copied()
            .collect())
    }

    /// Describes the latest deletion of a large file, unless the deleting commit was cut away.
    #[must_use]
    pub fn deleted_file(&self, id: FileId) -> Option<Arc<DeletedFile>> {
        self.deleted_files.get(&id).cloned()
    }

    /// Returns whether a git push came before any write to the folder.
    #[must_use]
    pub fn began_with_push(&self) -> bool {
        self.first_push
            .is_some_and(|push| self.first_file_change.is_none_or(|first| push <= first))
    }

    /// Returns the content that refs reach in the view of the last update. `judge` selects the
    /// former values that still count.
    ///
    /// # Errors
    /// Fails if the history cannot be read.
    pub fn ref_contents(
        &mut self,
        volume: &Volume,
        judge: &RetentionJudge,
    ) -> VolumeResult<RefContents> {
        let mut tips = HashSet::new();
        let mut store_sides = HashSet::new();
        if let Some(view) = &self.view {
            store_sides = list_side_contents(volume, view)?;
            let refs = volume.store.ref_table(view)?;
            tips.extend(refs.visible.values().map(|visible| visible.to));
        }
        self.current_refs.set_tips(&volume.repo, tips)?;
        // Most former values are ancestors of current values, and need no walk of their own.
        let former = self.ref_values.iter().filter(|(tip, lifetime)| {
            !self.current_refs.has_found(tip) && judge.judge_version(lifetime).is_some()
        });
        let former = former.map(|(tip, _)| *tip).collect();
        self.former_refs.set_tips(&volume.repo, former)?;
        Ok(RefContents {
            current: self.current_refs.all_files(&volume.repo)?.clone(),
            former: self.former_refs.all_files(&volume.repo)?.clone(),
            store_sides,
        })
    }
}
