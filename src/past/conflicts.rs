//! Lists conflicts, with the versions and authors.
//!
//! A pass over the two tries finds the candidate names: files with several versions, versions
//! marked as copies, and names with several files. Only the candidates are looked up, plus the
//! contents of merged directories, where names can clash across directory ids. The result is cached
//! until the state changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::stamp::{Dot, Stamp};
use cellfs_base::sync::lock;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{EntryRole, VisibleEntry};
use cellfs_model::merge::{intent, visible};
use cellfs_model::record::model::{FileKind, FileVersion, Record};
use cellfs_model::record::state::{NameEntry, RecordState};
use cellfs_model::record::{RecordStore, trie};
use cellfs_programs::sqlite::copies::{DatabaseCopies, original_database};
use cellfs_programs::stores::finder::StoreFinder;
use cellfs_programs::stores::formats::MemberPart;
use cellfs_programs::stores::note::UnsettledStore;
use serde::{Deserialize, Serialize};

use super::repositories::RepositoryCommands;
use super::stores::StoreDetails;
use super::{HistoryResult, HistoryTip, VolumeHistory, repositories};

/// A name that several versions claim.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathConflict {
    /// The contested path.
    pub path: VolumePath,
    /// The version shown at the path, or `None` if the main version was removed.
    pub main: Option<PathConflictVersion>,
    /// The versions shown as conflict copies.
    pub copies: Vec<PathConflictVersion>,
    /// For a git repository, whose copies are refs, the commands that settle them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<RepositoryCommands>,
    /// For a store, whose copies are its states below `.cellfs/at`, what else is known of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreDetails>,
}

impl PathConflict {
    /// Returns whether a node has appended to the file without knowing that an upload over it had broken off.
    #[must_use]
    pub fn is_mixed_upload(&self) -> bool {
        self.copies.is_empty()
            && self.repository.is_none()
            && self.main.as_ref().is_some_and(|main| main.kind == "file")
    }
}

/// The conflicts of one state with its unsettled stores.
#[derive(Debug)]
pub(super) struct CachedConflicts {
    state: RecordState,
    stores: Arc<Vec<UnsettledStore>>,
    conflicts: Arc<Vec<PathConflict>>,
}

/// A version involved in a conflict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathConflictVersion {
    /// The path where the version is shown.
    pub path: VolumePath,
    /// `file`, `link` or `directory`; for a git repository, `repository` or `ref`; for a side that has
    /// removed a store, `deleted`.
    pub kind: String,
    /// The id of the authoring node, or empty if unknown.
    pub node: String,
    /// The node's name at the time, or empty if unknown.
    pub name: String,
    /// Time of the write, in seconds since 1970.
    pub time: i64,
    /// Size in bytes.
    pub size: u64,
}

/// Returns a kind's label in command output.
#[must_use]
pub fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Dir => "directory",
        FileKind::File | FileKind::Large => "file",
        FileKind::Symlink => "link",
        FileKind::Gitlink => "submodule",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice(_) => "character device",
        FileKind::BlockDevice(_) => "block device",
        FileKind::Link(_) => "hard link",
    }
}

/// The ids of a directory and a name in the directory.
type NameInDirs = (Vec<FileId>, EntryName);

/// The places that may have a conflict.
struct ConflictCandidates {
    /// The names that may have conflict copies.
    names: BTreeSet<NameInDirs>,
    /// The directories that have a `HEAD`, and so may be git directories.
    git_dirs: BTreeSet<FileId>,
    /// The ordinary files that may be copies of a database, by the database's name.
    database_copies: BTreeMap<NameInDirs, Vec<EntryName>>,
}

fn candidates(src: RecordStore<'_>, state: &RecordState) -> HistoryResult<ConflictCandidates> {
    let mut found: BTreeSet<(FileId, EntryName)> = BTreeSet::new();
    trie::visit_all::<Record>(src, state.ids, &mut |r| {
        let Some(place) = r.visible_location() else {
            return;
        };
        let at = place.stamp.dot();
        let marked = |c: &FileVersion| c.copy_at.contains(&at);
        let content = r.visible_versions();
        if !r.is_dir() && (content.len() > 1 || content.iter().any(marked)) {
            found.insert((place.parent, place.name.clone()));
        }
    })?;
    let mut last: Option<NameEntry> = None;
    let mut git_dirs = BTreeSet::new();
    let mut copies = BTreeSet::new();
    trie::visit_all::<NameEntry>(src, state.names, &mut |p| {
        if p.name.as_bytes() == b"HEAD" {
            git_dirs.insert(p.parent);
        }
        if let Some(database) = original_database(&p.name) {
            copies.insert((p.parent, database, p.name.clone()));
        }
        let same = |l: &NameEntry| l.parent == p.parent && l.name == p.name;
        if last.as_ref().is_some_and(same) {
            found.insert((p.parent, p.name.clone()));
        }
        last = Some(p.clone());
    })?;
    let mut out = BTreeSet::new();
    let mut unified = Vec::new();
    for (parent, name) in found {
        let dirs = visible::unified_dir_ids(src, state, parent)?;
        let here = visible::dirs_at(src, state, &dirs, &name)?;
        if here.len() > 1 {
            unified.push(here);
        }
        out.insert((dirs, name));
    }

    // The entries of a merged directory are not adjacent in the trie, so list the directory.
    while let Some(dirs) = unified.pop() {
        for s in visible::list(src, state, &dirs)? {
            if s.dirs.len() > 1 {
                unified.push(s.dirs);
            } else if let EntryRole::Copy { of } = s.role {
                out.insert((dirs.clone(), of));
            }
        }
    }

    let mut database_copies = BTreeMap::<_, Vec<_>>::new();
    for (parent, database, copy) in copies {
        let place = (visible::unified_dir_ids(src, state, parent)?, database);
        out.insert(place.clone());
        let names = database_copies.entry(place).or_default();
        if !names.contains(&copy) {
            names.push(copy);
        }
    }
    Ok(ConflictCandidates {
        names: out,
        database_copies,
        git_dirs,
    })
}

/// Returns the stamp of an entry's latest version.
pub(super) fn stamp_of(
    src: RecordStore<'_>,
    state: &RecordState,
    s: &VisibleEntry,
) -> HistoryResult<Option<Stamp>> {
    let Some(v) = s.versions.first() else {
        return Ok(None);
    };
    let record = state.record(src, v.id)?;
    let all = record.iter().flat_map(Record::visible_versions);
    Ok(all.map(|c| c.stamp).find(|at| at.dot() == v.content))
}

/// A name and the entries competing for the name.
pub(super) struct ContestedName {
    dir: VolumePath,
    pub(super) path: VolumePath,
    pub(super) shown: Vec<VisibleEntry>,
    stamps: Vec<Option<Stamp>>,
    /// The ordinary files that belong to the conflict of a database. Its copies are in `shown` too.
    pub(super) database_copies: DatabaseCopies,
}

impl ContestedName {
    pub(super) fn read(
        src: RecordStore<'_>,
        state: &RecordState,
        place: &NameInDirs,
    ) -> HistoryResult<Self> {
        let (dirs, name) = place;
        let mut shown = visible::entries_for_name(src, state, dirs, name)?;
        // A submodule's link beside its own directory is no conflict.
        if shown.iter().any(|s| s.kind == FileKind::Dir) {
            shown.retain(|s| s.kind != FileKind::Gitlink);
        }

        let dir = dirs.first().copied().unwrap_or(FileId::ROOT);
        let mut stamps = Vec::with_capacity(shown.len());
        for s in &shown {
            stamps.push(stamp_of(src, state, s)?);
        }

        let dir = state.directory_path(src, dir)?;
        Ok(Self {
            path: dir.join(name),
            dir,
            shown,
            stamps,
            database_copies: DatabaseCopies::default(),
        })
    }

    /// Lets the ordinary copies of a database compete for its name too.
    pub(super) fn add_database_copies(&mut self, found: DatabaseCopies) {
        let Some(main) = self
            .shown
            .first()
            .filter(|main| intent::is_plain_file(main))
        else {
            return;
        };
        let role = EntryRole::Copy {
            of: main.name.clone(),
        };
        for copy in &found.databases {
            let role = role.clone();
            self.shown.push(VisibleEntry {
                role,
                ..copy.clone()
            });
            // The node that has made the copy need not be the one that wrote its rows.
            self.stamps.push(None);
        }
        self.database_copies = found;
    }

    pub(super) fn has_copies(&self) -> bool {
        self.shown.iter().any(|s| s.role != EntryRole::Main)
            || !self.database_copies.orphans.is_empty()
    }

    fn into_conflict(
        self,
        history: &VolumeHistory,
        now: &HistoryTip,
        authors: &BTreeMap<Dot, (String, String)>,
    ) -> HistoryResult<PathConflict> {
        let mut main = None;
        let mut copies = Vec::new();
        let orphans = self
            .database_copies
            .orphans
            .into_iter()
            .map(|log| (log, None));
        for (s, stamp) in self.shown.into_iter().zip(self.stamps).chain(orphans) {
            let author = stamp.and_then(|at| authors.get(&at.dot()).cloned());
            let (node, name) = author.unwrap_or_default();
            let modified = s.mtime.div_euclid(1_000_000_000);
            let version = PathConflictVersion {
                path: self.dir.join(&s.name),
                kind: kind_name(s.kind).to_owned(),
                node,
                name,
                time: stamp.map_or(modified, |at| history.time_of(at).seconds()),
                size: history.content_size(&now.stage, s.content())?,
            };
            if s.role == EntryRole::Main && version.path == self.path {
                main = Some(version);
            } else {
                copies.push(version);
            }
        }
        copies.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(PathConflict {
            path: self.path,
            main,
            copies,
            repository: None,
            store: None,
        })
    }
}

impl VolumeHistory {
    /// Returns the current conflicts, sorted by path.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn conflicts(&self, now: &HistoryTip) -> HistoryResult<Arc<Vec<PathConflict>>> {
        let stores = self.unsettled_stores(now)?;
        if let Some(cached) = &*lock(&self.caches.conflicts)
            && (cached.state, &cached.stores) == (now.state, &stores)
        {
            return Ok(cached.conflicts.clone());
        }

        let src = self.source(&*now.stage);
        let places = Vec::from_iter(stores.iter().filter_map(|store| store.identity.place()));
        let mut finder = StoreFinder::new(self.present(now));
        let mut claimed = Vec::new();
        let found = candidates(src, &now.state)?;
        for name in found.names {
            let mut c = ContestedName::read(src, &now.state, &name)?;
            if let Some(copies) = found.database_copies.get(&name) {
                let at = IntentContext {
                    src,
                    state: &now.state,
                };
                c.add_database_copies(DatabaseCopies::among(at, &name.0, &name.1, copies)?);
            }
            // The entry of a store stands for all its files, and any version of a lock or a cache will do.
            if !c.has_copies() || places.iter().any(|place| place.part_of(&c.path).is_some()) {
                continue;
            }
            let part = finder
                .store_of(&c.path)?
                .and_then(|store| store.part_of(&c.path));
            if part != Some(MemberPart::Uncounted) {
                claimed.push(c);
            }
        }
        let mut all = self.describe_conflicts(now, claimed)?;
        let state = &now.state;
        all.extend(repositories::list_conflicts(
            IntentContext { src, state },
            found.git_dirs,
        )?);
        // The outermost store also stands for the git repositories in it.
        all.retain(|conflict| {
            places
                .iter()
                .all(|place| place.part_of(&conflict.path).is_none())
        });
        for store in stores.iter() {
            all.push(self.describe_store(now, &self.offer_copies(now, store)?)?);
        }
        all.sort_by(|a, b| a.path.cmp(&b.path));
        let all = Arc::new(all);
        *lock(&self.caches.conflicts) = Some(CachedConflicts {
            state: now.state,
            stores,
            conflicts: all.clone(),
        });
        Ok(all)
    }

    /// Adds authors, times and sizes to contested names.
    pub(super) fn describe_conflicts(
        &self,
        now: &HistoryTip,
        claimed: Vec<ContestedName>,
    ) -> HistoryResult<Vec<PathConflict>> {
        let stamps = claimed.iter().flat_map(|c| c.stamps.iter().flatten());
        let steps = self.commits_by_stamp(&now.heads, &stamps.copied().collect())?;
        let mut authors = BTreeMap::new();
        for (dot, step) in steps {
            authors.insert(dot, (step.node.to_string(), self.node_name(&step)));
        }
        let mut out = Vec::with_capacity(claimed.len());
        for c in claimed {
            out.push(c.into_conflict(self, now, &authors)?);
        }
        out.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(out)
    }
}
