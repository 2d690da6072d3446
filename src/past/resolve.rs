//! Resolves a conflict by choosing a version.
//!
//! The chosen content is written on top of every visible version, and the remaining files at the
//! name are deleted. A resolution is therefore an ordinary change, which replicates and merges with
//! concurrent writes. Two concurrent, different resolutions produce a single new conflict.

use cellfs_base::clock;
use cellfs_base::id::Oid;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::merge::{intent, visible};
use cellfs_model::record::change::{MetadataUpdate, RecordChange};
use cellfs_model::record::model::FileKind;
use cellfs_programs::sqlite::copies::DatabaseCopies;
use cellfs_storage::git::objects::{MemoryStore, ObjectKind, ObjectStore};

use super::conflicts::{ContestedName, PathConflict, PathConflictVersion};
use super::{HistoryError, HistoryResult, HistoryTip, VolumeHistory};

/// The version to keep when resolving a conflict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConflictChoice {
    /// The version shown at the path.
    Main,
    /// The conflict copy with the given name.
    Copy(EntryName),
    /// The version written by a node, given by name or id prefix.
    Node(String),
    /// New content.
    Bytes(Oid),
}

impl std::fmt::Display for ConflictChoice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Main => f.write_str("main"),
            Self::Copy(name) => name.fmt(f),
            Self::Node(node) => write!(f, "node:{node}"),
            Self::Bytes(_) => f.write_str("other bytes"),
        }
    }
}

impl VolumeHistory {
    /// Describes the conflict at a path.
    ///
    /// # Errors
    /// Fails if the path has no conflict.
    pub fn conflict(&self, now: &HistoryTip, path: &VolumePath) -> HistoryResult<PathConflict> {
        let claimed = self.contested_name(now, path)?;
        let mut described = self.describe_conflicts(now, vec![claimed])?;
        described
            .pop()
            .ok_or_else(|| HistoryError::NoConflict(path.clone()))
    }

    /// Returns a hash of the versions at a path, for detecting later changes.
    ///
    /// # Errors
    /// See [`Self::conflict`].
    pub fn conflict_fingerprint(
        &self,
        now: &HistoryTip,
        path: &VolumePath,
    ) -> HistoryResult<String> {
        let claimed = self.contested_name(now, path)?;
        let mut all: Vec<_> = claimed.shown.iter().flat_map(|s| &s.versions).collect();
        all.sort_unstable();
        let mut h = blake3::Hasher::new();
        for v in all {
            h.update(&v.id.as_u128().to_le_bytes());
            h.update(&v.content.branch.0.to_le_bytes());
            h.update(&v.content.seq.to_le_bytes());
        }
        Ok(h.finalize().to_hex().to_string())
    }

    fn contested_name(&self, now: &HistoryTip, path: &VolumePath) -> HistoryResult<ContestedName> {
        let src = self.source(&*now.stage);
        let mut names = path.names();
        let no = || HistoryError::NoConflict(path.clone());
        let name = names.pop().ok_or_else(no)?;
        let state = &now.state;
        let dirs = IntentContext { src, state }.directory_ids(&names)?;
        if dirs.is_empty() {
            return Err(HistoryError::NotNow(path.clone()));
        }
        let at = (dirs, name);
        let mut claimed = ContestedName::read(src, &now.state, &at)?;
        claimed.add_database_copies(DatabaseCopies::find(
            IntentContext { src, state },
            &at.0,
            &at.1,
        )?);
        if claimed.has_copies() {
            return Ok(claimed);
        }
        let stores = self.unsettled_stores(now)?;
        let mut places = stores.iter().filter_map(|store| store.identity.place());
        if let Some(store) =
            places.find(|store| store.part_of(path).is_some() || store.path.starts_with(path))
        {
            return Err(HistoryError::UnsettledStore(store.path));
        }
        match visible::lookup(src, &now.state, &at.0, &at.1)?.map(|s| s.role) {
            Some(EntryRole::Copy { of }) => Err(HistoryError::IsCopy {
                copy: path.clone(),
                of: VolumePath::from_names(&names).join(&of),
            }),
            Some(EntryRole::Main) => Err(no()),
            None => Err(HistoryError::NotNow(path.clone())),
        }
    }

    fn find_chosen(
        &self,
        now: &HistoryTip,
        claimed: &ContestedName,
        take: &ConflictChoice,
    ) -> HistoryResult<Option<VisibleEntry>> {
        let path = &claimed.path;
        let mut shown = claimed.shown.iter();
        let found = match take {
            ConflictChoice::Bytes(_) => return Ok(None),
            ConflictChoice::Main => shown.find(|s| s.role == EntryRole::Main),
            ConflictChoice::Copy(name) => {
                shown.find(|s| s.role != EntryRole::Main && s.name == *name)
            }
            ConflictChoice::Node(node) => {
                let c = self.conflict(now, path)?;
                let of = |v: &&PathConflictVersion| {
                    v.name == *node || (node.len() >= 4 && v.node.starts_with(node.as_str()))
                };
                let hits: Vec<_> = c.main.iter().chain(&c.copies).filter(of).collect();
                if hits.len() > 1 {
                    return Err(HistoryError::ManyVersions {
                        path: path.clone(),
                        take: take.to_string(),
                        have: hits.iter().map(|v| v.path.to_string()).collect(),
                    });
                }
                let name = hits.first().and_then(|v| v.path.names().pop());
                shown.find(|s| name.as_ref() == Some(&s.name))
            }
        };
        if found.is_some() {
            return Ok(found.cloned());
        }

        let conflict = self.conflict(now, path)?;
        let main = conflict.main.iter().map(|_| "main".to_owned());
        let copies = conflict.copies.iter().map(|v| v.path.to_string());
        Err(HistoryError::NoVersion {
            path: path.clone(),
            take: take.to_string(),
            have: main.chain(copies).collect(),
        })
    }

    /// Returns the changes that put the chosen version at `path` and remove the conflict copies.
    /// `stage` takes the blobs for the commit.
    ///
    /// # Errors
    /// Fails if there is no conflict, no matching version, or a directory in the way.
    pub fn resolve(
        &self,
        now: &HistoryTip,
        path: &VolumePath,
        take: &ConflictChoice,
        stage: &MemoryStore,
    ) -> HistoryResult<Vec<RecordChange>> {
        let claimed = self.contested_name(now, path)?;
        let src = self.source(&*now.stage);
        let chosen = self.find_chosen(now, &claimed, take)?;
        let main = claimed.shown.iter().find(|s| s.role == EntryRole::Main);
        let is_dir = main.is_some_and(|m| m.kind == FileKind::Dir);
        if is_dir
            && chosen
                .as_ref()
                .is_none_or(|entry| entry.role != EntryRole::Main)
        {
            return Err(HistoryError::IsDirectory(path.clone()));
        }

        // Pick the file id that survives. If a directory keeps the name, every file is dropped.
        let kept = main.or(chosen.as_ref()).or_else(|| claimed.shown.first());
        let keeper = kept
            .filter(|_| !is_dir)
            .and_then(|s| Some(s.versions.first()?.id));
        let files = claimed.shown.iter().filter(|s| s.kind != FileKind::Dir);
        let DatabaseCopies { logs, orphans, .. } = &claimed.database_copies;
        let files = files.chain(logs).chain(orphans);
        let versions: Vec<visible::VersionRef> = files.flat_map(|s| s.versions.clone()).collect();
        let mut out = Vec::new();
        if let Some(id) = keeper {
            let (kind, blob) = match (take, &chosen) {
                (ConflictChoice::Bytes(blob), _) => (FileKind::File, *blob),
                (_, Some(s)) => (s.kind, s.blob),
                (_, None) => return Err(HistoryError::NoConflict(path.clone())),
            };
            if let Some(o) = now.stage.staged(&blob)
                && o.kind == ObjectKind::Blob
            {
                stage.put(ObjectKind::Blob, o.data.to_vec())?;
            }
            out.push(intent::write_versions(id, &versions, (kind, blob)));
            let mut set = |field| out.push(RecordChange::Field { id, field });
            if let Some(s) = &chosen {
                set(MetadataUpdate::SetMode(s.mode));
            }
            set(MetadataUpdate::SetMtime(clock::now_ns()));
        }
        for id in intent::files_of(&versions).filter(|id| Some(*id) != keeper) {
            out.extend(
                now.state
                    .record(src, id)?
                    .as_ref()
                    .map(RecordChange::drop_all),
            );
        }
        Ok(out)
    }
}
