//! Decides how a purge affects the commits that the purge's author did not have.
//!
//! Invariant: no file that the user has not seen in the list loses content, except the versions that a cut hid from
//! the list. The findings name every unlisted version that is removed or stays.
//! Runs on the volume's thread.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_commits::VolumeResult;
use cellfs_commits::view::{HeadInfo, View};
use cellfs_model::record::commit::{has_seen, join_seen};
use cellfs_model::record::commit_graph::GraphCache;
use cellfs_model::record::refs::RefValue;
use cellfs_model::record::removal::findings::{PurgeFindings, UnlistedFate, UnlistedVersion};
use cellfs_model::record::removal::{HistoryRemovals, PurgeOrder};
use cellfs_storage::chunk::pointer::parse_pointer;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};

use super::listed_files::{ListedFiles, TracedHistory};
use super::places::{PlacedBlob, added_by, find_other_names, is_temporary};
use super::targets::{PurgeTargets, WholePath};
use super::{ActivePurge, content_hash, has_content, records_with};
use crate::kept::walk_records;
use crate::select::{FoundContent, FoundContents, PurgeSearch};
use crate::{HistoryRemover, git_blob};

/// The most paths that are named for content which stays anyway.
const NAMED_PATHS_MAX: usize = 10;

/// The effects of a view's purges on the heads that have not seen the purges.
#[derive(Debug, Default)]
pub(crate) struct LateEffects {
    pub(crate) purges: Vec<ActivePurge>,
    /// The further content to erase.
    pub(crate) extension: PurgeOrder,
    pub(crate) findings: PurgeFindings,
}

/// Which unlisted versions a purge may remove from the purged path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PurgeReach {
    /// The later versions of the listed files, and the versions that a cut hid from the list.
    WholePath,
    /// The versions before this time that the author once had, but that a cut hid from the list.
    Before(u64),
    /// No unlisted version.
    OneVersion,
    /// No unlisted version. The purge extends another purge, which examines the path.
    Extension,
}

/// A file of the view that has a blob.
#[derive(Debug)]
struct CurrentFile {
    id: FileId,
    blob: Oid,
    /// The shown and the stored path of each name.
    paths: Vec<[VolumePath; 2]>,
    /// Some head has seen the purge and has this version.
    is_settled: bool,
    /// The write is unknown to every head that has seen the purge.
    is_late: bool,
}

/// Where a view has one blob.
#[derive(Debug, Default)]
struct BlobPlaces {
    /// In the history of the heads that have seen the purge.
    known: BTreeSet<VolumePath>,
    /// In commits that the heads with the purge have seen and cut off.
    cut: BTreeSet<VolumePath>,
    /// In all other commits.
    late: BTreeSet<VolumePath>,
    /// The paths among `cut` and `late` that are only other names of purged files.
    other_names: BTreeSet<VolumePath>,
    current: Vec<CurrentFile>,
}

/// The commits of a view, by what the heads with a purge know of them.
struct CommitsByKnowledge {
    /// The heads that have seen the purge.
    informed: Vec<Oid>,
    /// The commits that those heads have seen and cut off.
    cut: HashSet<Oid>,
    /// The commits with files that those heads have not seen, oldest first.
    late: Vec<Oid>,
}

impl CommitsByKnowledge {
    fn split(search: &PurgeSearch<'_>, informed: &[HeadInfo]) -> VolumeResult<Self> {
        let view = search.view;
        let objs = &*view.stage;
        let seen = join_seen(informed.iter().map(|head| head.seen.as_slice()));
        let heads = view.head_ids();
        let shared = walk_records(objs, heads, |record| has_seen(&seen, record.stamp.dot()))?.ends;
        let shared: Vec<Oid> = shared.iter().map(|record| record.id).collect();
        let informed: Vec<Oid> = informed.iter().map(|head| head.id).collect();
        let cache = GraphCache::default();
        let cut = HashSet::from_iter(cache.over(objs).range(&shared, &informed)?);

        // The records tell more about the merged files than the merge commit of the view.
        let is_of_head = |id: &Oid| view.heads.iter().any(|head| head.content == Some(*id));
        let merge = view.commit.filter(|id| !is_of_head(id));
        let mut late = Vec::from_iter(search.commit_ids());
        late.retain(|id| !cut.contains(id) && Some(*id) != merge);
        Ok(Self {
            informed,
            cut,
            late,
        })
    }

    /// Lists the history of the informed heads.
    fn list_known(&self, view: &View) -> VolumeResult<Vec<Oid>> {
        let cache = GraphCache::default();
        Ok(cache.over(&*view.stage).range(&self.informed, &[])?)
    }
}

/// One purge, applied to one view.
struct LateExamination<'a> {
    remover: &'a HistoryRemover,
    view: &'a View,
    /// The purges that users made, and that the findings count for.
    roots: BTreeSet<Oid>,
    reach: PurgeReach,
    targets: PurgeTargets,
    active: ActivePurge,
    effects: &'a mut LateEffects,
}

fn reach_of(removals: &HistoryRemovals, note: &RefValue, order: &PurgeOrder) -> PurgeReach {
    match order.scope.as_ref().map(|scope| scope.before_ms) {
        Some(None) => PurgeReach::WholePath,
        Some(Some(ms)) => PurgeReach::Before(ms),
        None if removals.extended_by(note).is_some() => PurgeReach::Extension,
        None => PurgeReach::OneVersion,
    }
}

impl HistoryRemover {
    /// Examines the heads that have not seen some purge of the view.
    pub(crate) fn examine_late_heads(
        &self,
        view: &View,
        removals: &HistoryRemovals,
    ) -> VolumeResult<LateEffects> {
        let is_informed = |head: &HeadInfo, note: &RefValue| head.has_seen(note.stamp.dot());
        let mut open: Vec<_> = removals.purges.iter().collect();
        open.retain(|(note, _)| !view.heads.iter().all(|head| is_informed(head, note)));
        let mut whole_paths = Vec::new();
        for (note, order) in &open {
            if reach_of(removals, note, order) == PurgeReach::WholePath {
                let path = VolumePath::new(&order.label)?;
                let listed = self.follow_listed_files(view, removals, note, &path)?;
                whole_paths.push(WholePath::new(path, note.stamp.dot(), listed));
            }
        }

        let mut effects = LateEffects::default();
        for (note, order) in open {
            let roots = removals.extended_by(note).cloned();
            let roots = roots.unwrap_or_else(|| [note.to].into());
            let mut own_paths = Vec::new();
            for (_, root) in removals
                .purges
                .iter()
                .filter(|(note, _)| roots.contains(&note.to))
            {
                own_paths.push(VolumePath::new(&root.label)?);
            }
            let informed = view.heads.iter().filter(|head| is_informed(head, note));
            let examination = LateExamination {
                remover: self,
                view,
                roots,
                reach: reach_of(removals, note, order),
                targets: PurgeTargets::new(note.stamp.dot(), own_paths, whole_paths.clone()),
                active: ActivePurge {
                    informed: informed.cloned().collect(),
                    // Nobody has seen the text that a late head merges to, so it may have what was purged.
                    keeps_merged_text: false,
                    ..ActivePurge::of(order)
                },
                effects: &mut effects,
            };
            examination.run(removals, order)?;
        }
        Ok(effects)
    }

    /// Follows the files that the purge `note` of the whole path `target` has listed through the late commits. Returns
    /// `None` if those commits have only listed content there.
    fn follow_listed_files(
        &self,
        view: &View,
        removals: &HistoryRemovals,
        note: &RefValue,
        target: &VolumePath,
    ) -> VolumeResult<Option<ListedFiles>> {
        let mut informed = Vec::from_iter(view.heads.iter().cloned());
        informed.retain(|head| head.has_seen(note.stamp.dot()));
        let notes = removals.with_extensions(note.to);
        let mut listed = HashSet::new();
        for (other, order) in &removals.purges {
            if notes.contains(&other.to) {
                listed.extend(order.blobs.iter().copied());
            }
        }

        let search = PurgeSearch::new(self, view, &informed)?;
        let found = search.versions_of(removals, target)?;
        let mut wanted: HashSet<Oid> = found.0.into_keys().collect();
        if wanted.is_subset(&listed) {
            return Ok(None);
        }

        wanted.extend(listed.iter().copied());
        wanted.insert(id_of(ObjectKind::Blob, b""));
        let commits = CommitsByKnowledge::split(&search, &informed)?;
        let trace = TracedHistory {
            known: self.trace_blobs(view, commits.list_known(view)?, &listed)?,
            cut: self.trace_blobs(view, commits.cut, &wanted)?,
            late: self.trace_blobs(view, commits.late, &wanted)?,
            placed: self.list_placed_files(view, &informed, &wanted)?,
        };
        // Content that cannot be read connects nothing with a listed file, so the purge is held.
        let read = |blob: Oid| {
            let bytes = view.stage.get(&blob, ObjectKind::Blob).ok()?;
            Some(bytes.as_slice().to_vec())
        };
        Ok(Some(ListedFiles::follow(target, listed, &trace, &read)))
    }
}

impl LateExamination<'_> {
    fn run(mut self, removals: &HistoryRemovals, order: &PurgeOrder) -> VolumeResult<()> {
        let remover = self.remover;
        let view = self.view;
        let informed = self.active.informed.clone();
        let search = PurgeSearch::new(remover, view, &informed)?;
        let target = VolumePath::new(&order.label)?;
        let mut found = FoundContents::default();
        if self.reach != PurgeReach::Extension {
            found = search.versions_of(removals, &target)?;
            remover.narrow(view, &mut found, &target, None)?;
            found.0.retain(|id, _| !self.active.blobs.contains(id));
        }
        // Other attributes can give purged content an exported form that the purge lacks.
        let mut wanted = self.active.blobs.clone();
        wanted.extend(found.0.keys());
        let mut forms = search.other_forms(&wanted)?;
        forms.retain(|id, _| !wanted.contains(id));
        wanted.extend(forms.keys());
        self.targets.trace_later_writes(remover, view, &wanted)?;

        let places = self.locate(&search, &wanted, wanted.len() > self.active.blobs.len())?;
        for kept in removals.kept_versions().map(|noted| noted.version) {
            let place = (VolumePath::new(&kept.path)?, kept.blob);
            if self.roots.contains(&kept.purge) && !self.targets.contains(&place.0, place.1) {
                self.active.spared.insert(place);
            }
        }
        let nowhere = BlobPlaces::default();
        let count = self.effects.extension.blobs.len();
        let places_of = |id: &Oid| places.get(id).unwrap_or(&nowhere);
        for id in &order.blobs {
            self.judge_listed(*id, places_of(id))?;
        }
        for (id, content) in &found.0 {
            let is_covered = self.targets.is_removed_whole(&content.path, *id);
            if self.reach == PurgeReach::WholePath || !is_covered {
                self.judge_unlisted(*id, content, places_of(id))?;
            }
        }
        for (id, original) in &forms {
            if self.active.blobs.contains(original) && !self.is_written_again(places_of(id)) {
                self.remove(*id, None, places_of(id))?;
            }
        }
        if self.effects.extension.blobs.len() > count {
            self.effects.extension.label.clone_from(&order.label);
            self.effects.findings.extends.extend(&self.roots);
        }
        self.effects.purges.push(self.active);
        Ok(())
    }

    /// Finds the places of the wanted blobs. `has_unlisted` says that some wanted blob is not on the purge's list.
    fn locate(
        &self,
        search: &PurgeSearch<'_>,
        wanted: &HashSet<Oid>,
        has_unlisted: bool,
    ) -> VolumeResult<BTreeMap<Oid, BlobPlaces>> {
        let remover = self.remover;
        let view = self.view;
        let informed = &self.active.informed;
        let objs = &*view.stage;
        let src = remover.store.source(view);
        let seen = join_seen(informed.iter().map(|head| head.seen.as_slice()));
        let mut places: BTreeMap<Oid, BlobPlaces> = BTreeMap::new();
        for (record, blobs) in records_with(src, &view.state, &|id| wanted.contains(id))? {
            let mut unseen = Vec::new();
            for version in record.all_versions() {
                if !has_seen(&seen, version.stamp.dot()) {
                    unseen.push(git_blob(objs, version.kind, version.blob)?);
                }
            }
            for blob in blobs {
                let is_merged = record.derived.text.iter().any(|text| text.blob == blob);
                let is_late = unseen.contains(&blob) || is_merged && !unseen.is_empty();
                let file = CurrentFile {
                    id: record.id,
                    blob,
                    paths: remover.paths_of(view, &record, &[blob].into())?,
                    is_settled: is_merged && !is_late
                        || has_content(src, informed, record.id, blob)?,
                    is_late,
                };
                places.entry(blob).or_default().current.push(file);
            }
        }

        let all = CommitsByKnowledge::split(search, informed)?;
        let mut commits = remover.trace_blobs(view, all.late.iter().copied(), wanted)?;
        let late = added_by(&commits);
        if late.is_empty() && !has_unlisted {
            return Ok(places);
        }
        let known = remover.trace_blobs(view, all.list_known(view)?, wanted)?;
        let cut = remover.trace_blobs(view, all.cut, wanted)?;
        let mut add =
            |all: BTreeSet<PlacedBlob>, field: fn(&mut BlobPlaces) -> &mut BTreeSet<VolumePath>| {
                for (path, blob) in all {
                    field(places.entry(blob).or_default()).insert(path);
                }
            };
        add(added_by(&known), |places| &mut places.known);
        add(added_by(&cut), |places| &mut places.cut);
        add(late, |places| &mut places.late);
        // A late file with an ordinary name is a document of its own, even if it was moved to the purged path.
        let hidden = added_by(&cut);
        let may_be_source = |place: &PlacedBlob| is_temporary(&place.0) || hidden.contains(place);
        commits.extend(cut);
        let in_refs = remover.places_in_refs(view, wanted)?;
        let mut names = find_other_names(
            &commits,
            |(path, blob)| self.targets.contains(path, *blob),
            may_be_source,
        );
        names.retain(|place| !in_refs.contains_key(place));
        add(names, |places| &mut places.other_names);
        Ok(places)
    }

    /// Returns the shown paths of a file's names outside the purged paths.
    fn paths_outside<'f>(&self, file: &'f CurrentFile) -> Vec<&'f VolumePath> {
        let is_target = |path| self.targets.contains(path, file.blob);
        let outside = file.paths.iter();
        let outside = outside.filter(|paths| !paths.iter().any(is_target));
        outside.map(|[shown, _]| shown).collect()
    }

    fn is_other_file(&self, path: &VolumePath, blob: Oid, places: &BlobPlaces) -> bool {
        !self.targets.contains(path, blob) && !places.other_names.contains(path)
    }

    /// Returns whether a node that knew the purge has the content at the purged path.
    fn is_written_again(&self, places: &BlobPlaces) -> bool {
        let is_own = |path: &VolumePath| self.targets.is_own(path);
        let is_inside = |file: &CurrentFile| {
            file.is_settled && file.paths.iter().all(|paths| paths.iter().any(is_own))
        };
        places.known.iter().any(is_own)
            || places.known.is_empty() && places.current.iter().any(is_inside)
    }

    /// Returns whether this node still has a purged blob. A merge computes the pointer to a large file anew, but a stored
    /// tree that has lost the pointer to a prune does not get it back.
    fn is_stored(&self, blob: Oid) -> VolumeResult<bool> {
        let objs = &*self.view.stage;
        if self.remover.repo.has(&blob)? {
            return Ok(true);
        }
        Ok(objs.has(&blob)? && parse_pointer(&objs.get(&blob, ObjectKind::Blob)?).is_none())
    }

    /// Spares purged content at the paths that the purge did not list.
    fn judge_listed(&mut self, blob: Oid, places: &BlobPlaces) -> VolumeResult<()> {
        let is_stored = self.is_stored(blob)?;
        let new = places.late.iter();
        let new = new.filter(|path| !places.known.contains(*path) && !places.cut.contains(*path));
        let mut fates = BTreeMap::new();
        for path in new {
            // If this node has erased the content already, the content cannot stay at any path.
            let stays = is_stored && self.is_other_file(path, blob, places);
            fates.insert(path, stays);
        }
        for file in places.current.iter().filter(|current| !current.is_settled) {
            let mut paths = self.paths_outside(file);
            // A purge of single versions says nothing about a write that the purge has not seen.
            if paths.is_empty() && file.is_late && self.reach != PurgeReach::WholePath {
                paths.extend(file.paths.iter().map(|[shown, _]| shown));
            }
            if is_stored && !paths.is_empty() {
                self.active.spared_files.insert((file.id, blob));
            }
            fates.extend(paths.into_iter().map(|path| (path, is_stored)));
        }
        for (path, stays) in fates {
            // The history of the purged path loses listed content in every commit.
            if stays && !self.targets.contains(path, blob) {
                self.active.spared.insert((path.clone(), blob));
            }
            self.report(path, blob, fate_of(stays))?;
        }
        Ok(())
    }

    /// Removes or names a version of the purged path that the purge did not list.
    fn judge_unlisted(
        &mut self,
        blob: Oid,
        content: &FoundContent,
        places: &BlobPlaces,
    ) -> VolumeResult<()> {
        if self.is_written_again(places) {
            return Ok(());
        }
        let is_target = |path: &VolumePath| self.targets.contains(path, blob);
        let has_target = |paths: &BTreeSet<VolumePath>| paths.iter().any(is_target);
        let is_inherited = has_target(&places.cut) && places.current.is_empty();
        // The content may have begun in a temporary file, which was then renamed to a listed one.
        let mut paths = [&content.path]
            .into_iter()
            .chain(&places.late)
            .chain(&places.cut);
        let listed_path = paths.find(|path| self.targets.is_own(path) && is_target(path));
        match self.reach {
            PurgeReach::WholePath if listed_path.is_some() => {
                self.remove(blob, listed_path, places)
            }
            PurgeReach::Before(ms) if is_inherited && content.time_ms < ms => {
                self.remove(blob, Some(&content.path), places)
            }
            // An old version that the purge did not select is no news to the user.
            _ if is_inherited && !has_target(&places.late) => Ok(()),
            _ => {
                let shown = places.current.iter().flat_map(|current| &current.paths);
                let mut shown = shown.map(|[shown, _]| shown);
                let shown = shown.find(|path| self.targets.is_own(path));
                self.report(shown.unwrap_or(&content.path), blob, UnlistedFate::Kept)
            }
        }
    }

    /// Takes content from the purged path, and erases the content unless another file has it.
    /// `path` is `None` for another form of a version.
    fn remove(
        &mut self,
        blob: Oid,
        path: Option<&VolumePath>,
        places: &BlobPlaces,
    ) -> VolumeResult<()> {
        let mut others = Vec::new();
        for file in &places.current {
            let outside = self.paths_outside(file);
            if !outside.is_empty() {
                self.active.spared_files.insert((file.id, blob));
            }
            others.extend(outside);
        }

        let unknown = places.late.iter().chain(&places.cut);
        others.extend(unknown.filter(|path| self.is_other_file(path, blob, places)));
        let known = places.known.iter();
        others.extend(known.filter(|path| !self.targets.contains(path, blob)));
        self.active.blobs.insert(blob);
        let spared = others.iter().map(|path| ((*path).clone(), blob));
        self.active.spared.extend(spared);
        for path in others.iter().take(NAMED_PATHS_MAX) {
            self.report(path, blob, UnlistedFate::Kept)?;
        }

        // A blob is erased everywhere or nowhere, so a single other path keeps the blob on the disk.
        if others.is_empty() {
            let sha256 = content_hash(&*self.view.stage, &blob)?.0;
            self.effects.extension.add(blob, sha256.0);
        }

        let Some(path) = path else { return Ok(()) };
        // A file stays at the purged path if the file was moved there, or has a hard link elsewhere.
        let stays = places.current.iter().any(|file| {
            let mut names = file.paths.iter().flatten();
            names.any(|path| self.targets.is_own(path) && self.targets.contains(path, blob))
                && (file.is_settled || !self.paths_outside(file).is_empty())
        });
        let own = places.late.iter().filter(|path| !others.contains(path));
        for path in own.chain([path]) {
            self.report(path, blob, fate_of(stays))?;
        }
        Ok(())
    }

    fn report(&mut self, path: &VolumePath, blob: Oid, fate: UnlistedFate) -> VolumeResult<()> {
        let objs = &*self.view.stage;
        let bytes = if objs.has(&blob)? {
            content_hash(objs, &blob)?.1
        } else {
            0
        };
        let versions = self.roots.iter().map(|purge| UnlistedVersion {
            purge: *purge,
            path: path.as_bytes().to_vec(),
            blob,
            bytes,
            fate,
        });
        self.effects.findings.versions.extend(versions);
        Ok(())
    }
}

fn fate_of(stays: bool) -> UnlistedFate {
    if stays {
        UnlistedFate::Kept
    } else {
        UnlistedFate::Removed
    }
}
