//! The note of the unsettled stores, which the marker [`UNSETTLED_STORES`] names.
//!
//! The first commit on concurrent heads writes the note, so no query has to search the history for meetings. The note
//! only names the commits of the sides. Until a cut they are its ancestors, and a cut keeps them as snapshots.

use std::collections::BTreeSet;

use cellfs_base::id::{FileId, NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Dot, Stamp};
use serde::{Deserialize, Serialize};

use super::contents::{StoreContents, StoreFingerprint};
use super::finder::{StorePlace, directory_ids};
use super::formats::{DECLARED_DIRECTORY, StoreFormat};
use crate::merge::intent::IntentContext;
use crate::record::change::RecordChange;
use crate::record::model::oid_bytes;
use crate::record::ref_markers::UNSETTLED_STORES;
use crate::record::removal::{put_note, read_notes};
use crate::record::state::RecordState;
use crate::record::{RecordResult, RecordStore, commit};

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
    /// Set if a program had this state open while a later one arrived. The program wrote on in that commit.
    pub overtaken_in: Option<Dot>,
}

impl StoreSide {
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

/// Lists the stores in the notes of a state, at their paths in that state.
pub(super) fn read_noted(at: IntentContext<'_>) -> RecordResult<Vec<UnsettledStore>> {
    let mut stores = read_stored(at.src, at.state)?.concat();
    for store in &mut stores {
        store.identity = store.identity.follow(at)?;
    }
    Ok(stores)
}

fn read_stored(
    src: RecordStore<'_>,
    state: &RecordState,
) -> RecordResult<Vec<Vec<UnsettledStore>>> {
    let refs = state.refs(src)?;
    let values = refs.values(UNSETTLED_STORES).iter().copied().collect();
    let notes = read_notes(src.objs, values)?;
    Ok(notes.into_iter().map(|(_, stores)| stores).collect())
}

/// Returns whether a state has exactly `stores` in its note.
///
/// # Errors
/// Fails if the state or a note cannot be read.
pub fn has_noted(at: IntentContext<'_>, stores: &[UnsettledStore]) -> RecordResult<bool> {
    Ok(match read_stored(at.src, at.state)?.as_slice() {
        [] => stores.is_empty(),
        [only] => only == stores,
        _ => false,
    })
}

/// Stores a note, and returns the change that makes it the only one.
///
/// # Errors
/// Fails if the state cannot be read, or if the object store fails.
pub fn note_stores(at: IntentContext<'_>, stores: &[UnsettledStore]) -> RecordResult<RecordChange> {
    let sides = stores.iter().flat_map(|store| &store.sides);
    let time_ms = sides.map(|side| side.changed.hlc.wall_ms()).max();
    let note = put_note(
        at.src.objs,
        &stores,
        BTreeSet::new(),
        None,
        time_ms.unwrap_or(0),
    )?;
    let refs = at.state.refs(at.src)?;
    Ok(refs.replace_all(UNSETTLED_STORES, Some(note)))
}
