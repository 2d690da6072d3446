//! The note of the unsettled stores, which the marker [`UNSETTLED_STORES`] names.
//!
//! The first commit on concurrent heads writes the note, so no query has to search the history for meetings. The note
//! only names the commits of the sides. Until a cut they are its ancestors, and a cut keeps them as snapshots.

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::oid_bytes;
use cellfs_model::record::ref_markers::UNSETTLED_STORES;
use cellfs_model::record::removal::{put_note, read_notes};
use cellfs_model::record::{RecordResult, RecordStore, commit};
use serde::{Deserialize, Serialize};

use super::contents::{StoreContents, StoreFingerprint};
use super::finder::{StorePlace, directory_ids};
use super::formats::{DECLARED_DIRECTORY, StoreFormat};

/// The most settlements that a note passes on.
const SETTLEMENTS_MAX: usize = 256;

/// The state that one side had given a store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSide {
    /// The record commit that has the state.
    #[serde(with = "oid_bytes")]
    pub commit: Oid,
    /// The dot of that commit.
    pub dot: Dot,
    /// The path of the store in that commit.
    pub path: Vec<u8>,
    /// The node that changed the store last.
    pub node: NodeId,
    /// The name of that node at the time, or empty if unknown.
    pub name: String,
    /// The commit in which the node changed the store.
    pub changed: Stamp,
    /// Whether the state is a mixture that had been changed on one node while a person settled it on another.
    pub is_mixture: bool,
    /// Set if the files do not show all that this side has done. Only a state that has seen this commit knows the side.
    pub known_after: Option<Dot>,
}

impl StoreSide {
    /// Returns the commit that has brought the side into the history. For the state of a pusher, that is the commit of the push.
    #[must_use]
    pub fn origin(&self) -> Dot {
        Dot {
            branch: self.dot.branch.real(),
            ..self.dot
        }
    }

    /// Reads the side's members. Returns `None` if a cut has removed the commit.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn read_contents(
        &self,
        src: RecordStore<'_>,
        format: &'static StoreFormat,
    ) -> RecordResult<Option<StoreContents>> {
        if !src.objs.has(&self.commit)? {
            return Ok(None);
        }
        let state = &commit::state_of(src.objs, &self.commit)?;
        StoreContents::read(IntentContext { src, state }, &self.place(format)).map(Some)
    }

    /// Returns the store in the side's commit.
    #[must_use]
    pub fn place(&self, format: &'static StoreFormat) -> StorePlace {
        let path = VolumePath::new(&self.path).unwrap_or_default();
        StorePlace { format, path }
    }
}

/// What finds a store again after it has been moved, or removed and made anew.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreIdentity {
    /// The id of a [`StoreFormat`].
    pub format: String,
    /// The ids that the store's directory or file has had.
    pub(super) ids: BTreeSet<FileId>,
    /// The last known path.
    pub(super) path: Vec<u8>,
}

impl StoreIdentity {
    /// Describes the store that a state has at `place`.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn of(at: IntentContext<'_>, place: &StorePlace) -> RecordResult<Self> {
        let mut ids = directory_ids(at, place.directory().as_bytes())?;
        if !place.format.is_directory() {
            let dirs = std::mem::take(&mut ids);
            for name in place.path.names().pop().iter() {
                for dir in &dirs {
                    ids.extend(at.state.files_at(at.src, *dir, name)?);
                }
            }
        }
        Ok(Self {
            format: place.format.id.to_owned(),
            ids: ids.into_iter().collect(),
            path: place.path.as_bytes().to_vec(),
        })
    }

    /// Returns the last known path.
    #[must_use]
    pub fn path(&self) -> VolumePath {
        VolumePath::new(&self.path).unwrap_or_default()
    }

    /// Returns the store at its last known path, or `None` if only a later release knows its format.
    #[must_use]
    pub fn place(&self) -> Option<StorePlace> {
        Some(StorePlace {
            format: StoreFormat::find(&self.format)?,
            path: self.path(),
        })
    }

    /// Returns the format. For one that only a later release knows, the whole directory counts.
    #[must_use]
    pub fn widest_format(&self) -> &'static StoreFormat {
        StoreFormat::find(&self.format).unwrap_or(&DECLARED_DIRECTORY)
    }

    /// Returns the same store with the path that it has in a state.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn follow(&self, at: IntentContext<'_>) -> RecordResult<Self> {
        let mut paths = Vec::new();
        for id in &self.ids {
            paths.extend(at.path_of(*id)?);
        }
        let mut moved = self.clone();
        if let Some(path) = paths.first().filter(|_| !paths.contains(&self.path())) {
            moved.path = path.as_bytes().to_vec();
        }
        Ok(moved)
    }
}

/// A store that several sides have changed, and that no person has settled since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsettledStore {
    /// The store.
    pub identity: StoreIdentity,
    /// The sides, sorted by their last changes.
    pub sides: Vec<StoreSide>,
    /// The mixture in which the sides met. `None` if the store is known to have changed since.
    pub mixture: Option<StoreFingerprint>,
}

/// A person's choice of a store's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoreSettlement {
    pub(super) identity: StoreIdentity,
    /// The commit. A stored note has `None` for the commit that has written the note.
    pub(super) stamp: Option<Stamp>,
}

/// The content of a note.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StoreNote {
    pub(super) unsettled: Vec<UnsettledStore>,
    /// The latest settlements, by which two different choices of one store are found.
    pub(super) settlements: Vec<StoreSettlement>,
}

impl StoreNote {
    /// Reads all notes of a state as one.
    pub(super) fn read(at: IntentContext<'_>) -> RecordResult<Self> {
        let refs = at.state.refs(at.src)?;
        let values = refs.values(UNSETTLED_STORES).iter().copied().collect();
        let mut all = Self::default();
        for (value, note) in read_notes::<Self>(at.src.objs, values)? {
            all.unsettled.extend(note.unsettled);
            for mut settlement in note.settlements {
                settlement.stamp.get_or_insert(value.stamp);
                all.settlements.push(settlement);
            }
        }
        all.settlements
            .sort_by_key(|settlement| std::cmp::Reverse(settlement.stamp));
        all.settlements.dedup();
        all.settlements.truncate(SETTLEMENTS_MAX);
        Ok(all)
    }
}

/// Returns whether a state has exactly `stores` in its only note.
pub(crate) fn has_noted(at: IntentContext<'_>, stores: &[UnsettledStore]) -> RecordResult<bool> {
    let is_single = at.state.refs(at.src)?.values(UNSETTLED_STORES).len() <= 1;
    Ok(is_single && StoreNote::read(at)?.unsettled == stores)
}

/// Stores a note, and returns the change that makes it the only one. `settled` is the store that the commit settles.
///
/// # Errors
/// Fails if the state cannot be read, or if the object store fails.
pub fn note_stores(
    at: IntentContext<'_>,
    stores: &[UnsettledStore],
    settled: Option<StoreIdentity>,
) -> RecordResult<RecordChange> {
    let mut note = StoreNote::read(at)?;
    note.unsettled = stores.to_vec();
    let settlement = settled.map(|identity| StoreSettlement {
        identity,
        stamp: None,
    });
    note.settlements.extend(settlement);

    let id = put_note(at.src.objs, &note, BTreeSet::new(), None, 0)?;
    Ok(at
        .state
        .refs(at.src)?
        .replace_all(UNSETTLED_STORES, Some(id)))
}
