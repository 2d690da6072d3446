//! Lists the [unsettled stores](cellfs_programs::stores) as conflicts, and plans the commit that settles one.

use std::collections::BTreeSet;
use std::sync::Arc;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::SNAPSHOT_DIR_NAME;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_model::merge::intent::{self, IntentContext};
use cellfs_model::merge::visible::EntryRole;
use cellfs_model::record::commit;
use cellfs_model::record::model::{FileKind, TypedBlob};
use cellfs_model::record::removal::HistoryRemovals;
use cellfs_programs::stores::contents::{StoreContents, StoreMember};
use cellfs_programs::stores::finder::StorePlace;
use cellfs_programs::stores::formats::StoreFormat;
use cellfs_programs::stores::note::{StoreSide, UnsettledStore, note_stores};
use cellfs_programs::stores::{StoreMeeting, find_touched};
use cellfs_storage::chunk::manifest;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore};
use serde::{Deserialize, Serialize};

use super::conflicts::{PathConflict, PathConflictVersion, stamp_of};
use super::restore::RestorePlan;
use super::timeline::HistoryAncestry;
use super::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// The digits of a commit in the path of a side.
const COMMIT_DIGITS: usize = 16;

/// Heads with their unsettled stores.
pub(super) type CachedStores = (Vec<Oid>, Arc<Vec<UnsettledStore>>);

/// What a conflict of a store has beyond that of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreDetails {
    /// The kind of store, such as `leveldb`.
    pub format: String,
    /// Whether the store has changed since the sides met.
    pub changed: bool,
    /// The paths of the sides that a purge or a cut has left incomplete.
    pub incomplete: Vec<VolumePath>,
}

impl StoreDetails {
    /// Returns the kind of store in words.
    #[must_use]
    pub fn noun(&self) -> &'static str {
        StoreFormat::find(&self.format).map_or("store", |format| format.noun)
    }
}

/// Returns the path below `.cellfs/at` that shows `path` in a revision.
#[must_use]
pub fn path_in_revision(revision: &str, path: &[u8]) -> VolumePath {
    let parts = [SNAPSHOT_DIR_NAME, b"at", revision.as_bytes(), path];
    VolumePath::new(&parts.join(&b'/')).unwrap_or_default()
}

/// The state that a person chooses for a store.
#[derive(Clone, Copy)]
pub struct StoreChoice<'a> {
    /// The store in the view.
    pub place: &'a StorePlace,
    /// The side, or `None` for the mixture.
    pub side: Option<&'a StoreSide>,
    /// The topmost local paths of this node, which stay.
    pub local_paths: &'a [VolumePath],
    /// Tells whether content can come back. Only locks and caches may fail this test.
    pub is_readable: &'a dyn Fn(TypedBlob) -> bool,
}

impl std::fmt::Debug for StoreChoice<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("StoreChoice").field(&self.side).finish()
    }
}

fn kind_of(format: Option<&StoreFormat>, contents: Option<&StoreContents>) -> &'static str {
    match format {
        _ if contents.is_some_and(|contents| contents.0.is_empty()) => "deleted",
        Some(format) if !format.is_directory() => "file",
        _ => "directory",
    }
}

impl VolumeHistory {
    /// Returns the stores that several sides have changed, sorted by path.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn unsettled_stores(&self, now: &HistoryTip) -> HistoryResult<Arc<Vec<UnsettledStore>>> {
        if let Some((heads, stores)) = &*lock(&self.caches.stores)
            && *heads == now.heads
        {
            return Ok(stores.clone());
        }
        let dots = HistoryAncestry::new(self, now.heads.clone());
        let meeting = StoreMeeting::new(self.present(now), &dots, &now.heads)?;
        let stores = Arc::new(meeting.list_unsettled()?);
        *lock(&self.caches.stores) = Some((now.heads.clone(), stores.clone()));
        Ok(stores)
    }

    pub(super) fn present<'a>(&'a self, now: &'a HistoryTip) -> IntentContext<'a> {
        IntentContext {
            src: self.source(&*now.stage),
            state: &now.state,
        }
    }

    /// Lists the stores whose data a plan changes.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn list_touched_stores(
        &self,
        now: &HistoryTip,
        plan: &RestorePlan,
    ) -> HistoryResult<Vec<StorePlace>> {
        Ok(find_touched(self.present(now), &plan.changes)?)
    }

    /// Returns the path of a lock by which a program shows that it is using a store.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn find_session_lock(
        &self,
        now: &HistoryTip,
        place: &StorePlace,
    ) -> HistoryResult<Option<VolumePath>> {
        let mut members = StoreContents::read(self.present(now), place)?.0.into_iter();
        let lock = members.find(|member| {
            member.entry.role == EntryRole::Main && place.format.is_session_lock(&member.key)
        });
        Ok(lock.and_then(|lock| place.path_of(&lock.key)))
    }

    /// Reads the members of a side. Returns `None` if a cut has removed its commit.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn side_contents(
        &self,
        side: &StoreSide,
        format: &'static StoreFormat,
    ) -> HistoryResult<Option<StoreContents>> {
        Ok(side.read_contents(self.source(&*self.repo), format)?)
    }

    /// Returns the store with a further side for each conflict copy that a side has of the store's file. Such a copy
    /// dates from a time when the file was no store, and no other side need have its content.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn offer_copies(
        &self,
        now: &HistoryTip,
        store: &UnsettledStore,
    ) -> HistoryResult<UnsettledStore> {
        let mut offered = store.clone();
        let format = store.identity.widest_format();
        if format.is_directory() {
            return Ok(offered);
        }
        let mut versions = Vec::new();
        for side in store.sides.iter().filter(|side| !side.is_mixture) {
            let members = self.side_contents(side, format)?.unwrap_or_default().0;
            let own = members.into_iter().filter(|member| member.key.is_empty());
            versions.extend(own.map(|member| (side, member.entry)));
        }
        versions.sort_by_key(|(_, entry)| entry.role != EntryRole::Main);

        let src = self.source(&*self.repo);
        let mut known = BTreeSet::new();
        for (side, entry) in versions {
            if !known.insert(entry.blob) || entry.role == EntryRole::Main {
                continue;
            }
            let path = side.place(format).directory().join(&entry.name);
            let stamp = stamp_of(src, &commit::state_of(src.objs, &side.commit)?, &entry)?;
            let author = self.commits_by_stamp(&now.heads, &BTreeSet::from_iter(stamp))?;
            let author = author.into_values().next();
            offered.sides.push(StoreSide {
                path: path.as_bytes().to_vec(),
                node: author.as_ref().map_or(side.node, |author| author.node),
                name: author.map_or_else(|| side.name.clone(), |author| self.node_name(&author)),
                changed: stamp.unwrap_or(side.changed),
                ..side.clone()
            });
        }
        Ok(offered)
    }

    /// Describes an unsettled store as one conflict. Its copies are the sides, in their order.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn describe_store(
        &self,
        now: &HistoryTip,
        store: &UnsettledStore,
    ) -> HistoryResult<PathConflict> {
        let place = store.identity.place();
        let format = place.as_ref().map(|place| place.format);
        let present = place
            .as_ref()
            .map(|place| StoreContents::read(self.present(now), place));
        let present = present.transpose()?;
        let mut details = StoreDetails {
            format: store.identity.format.clone(),
            changed: present
                .as_ref()
                .is_some_and(|present| Some(present.fingerprint()) != store.mixture),
            incomplete: Vec::new(),
        };

        let removals = now.removals()?;
        let mut copies = Vec::new();
        for side in &store.sides {
            let contents = format.map(|format| self.side_contents(side, format));
            let contents = contents.transpose()?.flatten();
            let revision = side.commit.to_hex_with_len(COMMIT_DIGITS).to_string();
            let path = path_in_revision(&revision, &side.path);
            if !self.repo.has(&side.commit)?
                || self.has_purged(side, contents.as_ref(), &removals)?
            {
                details.incomplete.push(path.clone());
            }
            copies.push(PathConflictVersion {
                path,
                kind: kind_of(format, contents.as_ref()).to_owned(),
                node: side.node.to_string(),
                name: side.name.clone(),
                time: self.time_of(side.changed).seconds(),
                size: self.total_size(now, contents.as_ref())?,
            });
        }

        let main = PathConflictVersion {
            path: store.identity.path(),
            kind: kind_of(format, present.as_ref()).to_owned(),
            node: String::new(),
            name: String::new(),
            time: copies.iter().map(|side| side.time).max().unwrap_or(0),
            size: self.total_size(now, present.as_ref())?,
        };
        Ok(PathConflict {
            path: store.identity.path(),
            main: Some(main).filter(|main| main.kind != "deleted"),
            copies,
            repository: None,
            store: Some(details),
        })
    }

    fn total_size(&self, now: &HistoryTip, contents: Option<&StoreContents>) -> HistoryResult<u64> {
        let mut size = 0;
        for member in contents.iter().flat_map(|contents| &contents.0) {
            // A cut that has not seen the meeting can have removed content of a side.
            if member.entry.kind.has_bytes() && now.stage.has(&member.entry.blob)? {
                size += self.content_size(&now.stage, member.entry.content())?;
            }
        }
        Ok(size)
    }

    /// Returns whether a purge that a side has not seen lists some of its data.
    fn has_purged(
        &self,
        side: &StoreSide,
        contents: Option<&StoreContents>,
        removals: &HistoryRemovals,
    ) -> HistoryResult<bool> {
        let Some(contents) = contents.filter(|_| !removals.purges.is_empty()) else {
            return Ok(false);
        };
        let head = commit::decode(&*self.repo, &side.commit)?.head;
        let unseen = removals.purges.iter();
        let unseen = unseen.filter(|(note, _)| !head.has_seen(note.stamp.dot()));
        let purged = BTreeSet::from_iter(unseen.flat_map(|(_, order)| &order.blobs));

        for StoreMember { entry, .. } in contents.data() {
            let mut blobs = vec![entry.blob];
            if entry.kind == FileKind::Large {
                if !self.repo.has(&entry.blob)? {
                    return Ok(true);
                }
                let head = manifest::parse_head(&self.repo.get(&entry.blob, ObjectKind::Blob)?);
                let pointers = head
                    .ok()
                    .and_then(|head| removals.by_sha256.get(&head.sha256.0));
                blobs.extend(pointers.into_iter().flatten());
            }
            if blobs.iter().any(|blob| purged.contains(blob)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Plans the commit that gives a store the chosen state, and ends its conflict. `stage` takes the new objects.
    ///
    /// # Errors
    /// Fails if the store is not unsettled, or if an entry is in the way of its directory.
    pub fn settle_store(
        &self,
        now: &HistoryTip,
        choice: StoreChoice<'_>,
        stage: &dyn ObjectStore,
        mint: &mut dyn FnMut() -> FileId,
    ) -> HistoryResult<RestorePlan> {
        let mut others = Vec::clone(&*self.unsettled_stores(now)?);
        let position = others
            .iter()
            .position(|store| store.identity.path() == choice.place.path);
        let position =
            position.ok_or_else(|| HistoryError::NoConflict(choice.place.path.clone()))?;
        let settled = others.remove(position);

        let at = self.present(now);
        let mut plan = match choice.side {
            Some(side) => {
                let snapshot = self.merged_snapshot(&[side.commit])?;
                let then = side.place(choice.place.format);
                self.restore_store(now, &snapshot, &then, choice, mint)?
            }
            None => remove_copies(at, &StoreContents::read(at, choice.place)?)?,
        };

        let src = self.source(stage);
        let note = note_stores(IntentContext { src, ..at }, &others, Some(settled.identity))?;
        plan.changes.push(note);
        Ok(plan)
    }
}

fn remove_copies(at: IntentContext<'_>, present: &StoreContents) -> HistoryResult<RestorePlan> {
    let entries = present.0.iter().map(|member| &member.entry);
    let copies = Vec::from_iter(entries.filter(|entry| entry.role != EntryRole::Main));
    let versions = Vec::from_iter(copies.iter().flat_map(|copy| &copy.versions).copied());
    let mut plan = RestorePlan::default();
    for copy in copies {
        plan.changes
            .extend(intent::delete_in_batch(at, copy, &versions)?);
        plan.removed += 1;
    }
    Ok(plan)
}
