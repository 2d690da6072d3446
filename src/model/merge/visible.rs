//! Resolves records to visible directory entries (merge rules 9 to 11).
//!
//! Several files may share a name. Directories win over files, and directories of the same name
//! unify. Among files, the latest version not marked as a copy keeps the name. The remaining
//! versions appear as `stem.conflict-<hash of type and content>.ext`. Versions with equal content
//! form a single entry.
//!
//! A conflict name has 8 hex digits, or more if a real file occupies the name. A copy of a file
//! already named like a copy gets no second suffix, but 16 digits of a hash including the file's
//! name. A lookup can therefore derive the original name from a short conflict name. Only truncated
//! names and names with 16 or more digits require listing the directory.

use std::collections::{BTreeMap, BTreeSet};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::name::EntryName;
use cellfs_base::stamp::{Dot, Stamp};
use serde::{Deserialize, Serialize};

use crate::merge::join::join_fields;
use crate::record::merged_time::default_mtime;
use crate::record::model::{
    FileKind, FileMetadata, FileVersion, NO_BLOB, Record, TypedBlob, XattrName, oid_bytes,
};
use crate::record::state::{RecordState, link_list, read_list};
use crate::record::{RecordResult, RecordStore, conflict};

/// Distinguishes main entries from conflict copies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EntryRole {
    /// The entry has the name chosen by the user.
    Main,
    /// A conflict copy: a different version holds the original name, or the name was removed.
    Copy {
        /// The original name.
        of: EntryName,
    },
}

/// Identifies a file version behind a visible entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionRef {
    /// The file.
    pub id: FileId,
    /// The dot of the version.
    pub content: Dot,
    /// The dot of the location.
    pub location: Dot,
    /// Whether the version is the file's latest.
    pub is_latest: bool,
}

/// The place of a version among the concurrent versions of its file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VersionAge {
    Latest,
    Earlier,
}

impl VersionAge {
    /// Returns the age of a record's visible version, given that the latest is listed first.
    fn at_index(index: usize) -> Self {
        if index == 0 {
            Self::Latest
        } else {
            Self::Earlier
        }
    }
}

impl VersionRef {
    fn new(id: FileId, version: &FileVersion, location: Dot, age: VersionAge) -> Self {
        Self {
            id,
            content: version.stamp.dot(),
            location,
            is_latest: age == VersionAge::Latest,
        }
    }
}

/// A directory entry as seen by users, after conflict resolution.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VisibleEntry {
    /// The visible name.
    pub name: EntryName,
    /// Whether the entry is a conflict copy.
    pub role: EntryRole,
    /// The sorted ids of the unified parent directory.
    pub parents: Vec<FileId>,
    /// For a directory, the sorted unified ids. The first id is canonical.
    pub dirs: Vec<FileId>,
    /// The file type.
    pub kind: FileKind,
    /// The content, or the null id for a directory.
    #[serde(with = "oid_bytes")]
    pub blob: Oid,
    /// Permission bits.
    pub mode: u32,
    /// Modification time, nanoseconds since 1970.
    pub mtime: i64,
    /// Owner, if set.
    pub uid: Option<u32>,
    /// Group, if set.
    pub gid: Option<u32>,
    /// The versions behind the entry, latest first.
    pub versions: Vec<VersionRef>,
    /// Whether the content is a merge of several versions.
    pub merged: bool,
    /// For a hard link, the link records. Content and metadata fields describe the target file.
    pub link_records: Vec<VersionRef>,
    /// Number of additional names of the file.
    pub links: u32,
    /// Extended attributes.
    pub xattrs: BTreeMap<XattrName, Vec<u8>>,
}

impl VisibleEntry {
    /// Returns the canonical file id: the primary target of operations on the entry.
    #[must_use]
    pub fn id(&self) -> FileId {
        let first = self.versions.first().map(|v| v.id);
        let dir = self.dirs.first().copied();
        dir.or(first).unwrap_or_default()
    }

    /// Returns the type and the blob.
    pub fn content(&self) -> TypedBlob {
        (self.kind, self.blob)
    }

    /// Returns whether the entry is a hard link, or a file that has hard links.
    pub fn has_other_names(&self) -> bool {
        self.links > 0 || !self.link_records.is_empty()
    }
}

/// Looks up `name` in the unified directory `dirs`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn lookup(
    src: RecordStore<'_>,
    state: &RecordState,
    dirs: &[FileId],
    name: &EntryName,
) -> RecordResult<Option<VisibleEntry>> {
    let group = NameGroup::read(src, state, dirs, name)?;
    if let Some(main) = group.main() {
        return Ok(Some(main));
    }
    let Some((plain, hex)) = conflict::parse(name) else {
        return Ok(None);
    };
    if hex.len() < NESTED_HEX_DIGITS && !conflict::may_be_truncated(name) {
        let Ok(plain) = EntryName::new(plain) else {
            return Ok(None);
        };
        let group = NameGroup::read(src, state, dirs, &plain)?;
        let copies = group.copies(&mut |n| is_name_taken(src, state, dirs, n))?;
        return Ok(copies.into_iter().find(|s| s.name == *name));
    }
    // A long or truncated conflict name does not reveal the original name.
    let all = list(src, state, dirs)?;
    Ok(all.into_iter().find(|s| s.name == *name))
}

/// Lists the unified directory `dirs`, sorted by name.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn list(
    src: RecordStore<'_>,
    state: &RecordState,
    dirs: &[FileId],
) -> RecordResult<Vec<VisibleEntry>> {
    let mut placed: BTreeMap<EntryName, Vec<FileId>> = BTreeMap::new();
    for dir in dirs {
        for (name, id) in state.children(src, *dir)? {
            placed.entry(name).or_default().push(id);
        }
    }

    let mut out: BTreeMap<EntryName, VisibleEntry> = BTreeMap::new();
    let mut beside = Vec::new();
    for (name, ids) in &placed {
        let group = NameGroup::from_ids(src, state, dirs, name, ids)?;
        if let Some(main) = group.main() {
            out.insert(name.clone(), main);
        }
        beside.extend(group.copies(&mut |n| Ok(placed.contains_key(n)))?);
    }
    for copy in beside {
        out.entry(copy.name.clone()).or_insert(copy);
    }
    Ok(out.into_values().collect())
}

/// Returns the main entry, if any, and the conflict copies for the files located at `name`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn entries_for_name(
    src: RecordStore<'_>,
    state: &RecordState,
    dirs: &[FileId],
    name: &EntryName,
) -> RecordResult<Vec<VisibleEntry>> {
    let group = NameGroup::read(src, state, dirs, name)?;
    let mut out: Vec<VisibleEntry> = group.main().into_iter().collect();
    out.extend(group.copies(&mut |n| is_name_taken(src, state, dirs, n))?);
    Ok(out)
}

/// Returns the entry of a file at its primary name, or else at its first hard link.
pub fn find_file(
    src: RecordStore<'_>,
    state: &RecordState,
    id: FileId,
) -> RecordResult<Option<VisibleEntry>> {
    let Some(record) = state.record(src, id)? else {
        return Ok(None);
    };
    let place = match record.name_entry() {
        None => state.name_entries(src, &record)?.into_iter().next(),
        primary => primary,
    };
    let Some(place) = place else {
        return Ok(None);
    };
    let dirs = unified_dir_ids(src, state, place.parent)?;
    let mut all = entries_for_name(src, state, &dirs, &place.name)?.into_iter();
    Ok(all.find(|entry| entry.id() == id))
}

/// Returns the ids of the directories unified with `dir`, including `dir`.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn unified_dir_ids(
    src: RecordStore<'_>,
    state: &RecordState,
    dir: FileId,
) -> RecordResult<Vec<FileId>> {
    UnifiedDirCache::default().ids(src, state, dir)
}

/// Remembers the unified directories of one state, so that the directories along a path together
/// cost one walk.
#[derive(Debug, Default)]
pub struct UnifiedDirCache(BTreeMap<FileId, Vec<FileId>>);

impl UnifiedDirCache {
    /// Like [`unified_dir_ids`]. Every call must pass the same state.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn ids(
        &mut self,
        src: RecordStore<'_>,
        state: &RecordState,
        dir: FileId,
    ) -> RecordResult<Vec<FileId>> {
        // Walk up to the root or a known directory, then resolve the path from there.
        let mut steps = Vec::new();
        let mut at = dir;
        let mut climbed = BTreeSet::new();
        while at != FileId::ROOT && !self.0.contains_key(&at) && climbed.insert(at) {
            let Some(place) = state.name_entry(src, at)? else {
                return Ok(vec![dir]);
            };
            steps.push((at, place.name));
            at = place.parent;
        }

        let known = self.0.get(&at).cloned();
        let mut dirs = known.unwrap_or_else(|| vec![FileId::ROOT]);
        for (id, name) in steps.iter().rev() {
            dirs = dirs_at(src, state, &dirs, name)?;
            self.0.insert(*id, dirs.clone());
        }
        Ok(if dirs.contains(&dir) { dirs } else { vec![dir] })
    }
}

/// Returns the sorted ids of the directories at `name`.
pub fn dirs_at(
    src: RecordStore<'_>,
    state: &RecordState,
    parents: &[FileId],
    name: &EntryName,
) -> RecordResult<Vec<FileId>> {
    let mut out = BTreeSet::new();
    for parent in parents {
        for id in state.files_at(src, *parent, name)? {
            if state.record(src, id)?.is_some_and(|r| r.is_dir()) {
                out.insert(id);
            }
        }
    }
    Ok(out.into_iter().collect())
}

fn is_name_taken(
    src: RecordStore<'_>,
    state: &RecordState,
    dirs: &[FileId],
    name: &EntryName,
) -> RecordResult<bool> {
    for dir in dirs {
        if !state.files_at(src, *dir, name)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Number of hex digits for a conflict copy of a file already named like a copy.
const NESTED_HEX_DIGITS: usize = 16;

/// Orders versions competing for a name: by the later of content and location stamp, then content
/// stamp, then file id.
type CandidateRank = (Stamp, Stamp, FileId);

/// A file version competing for a name.
#[derive(Clone, Debug)]
struct NameCandidate {
    rank: CandidateRank,
    version: VersionRef,
    marked: bool,
    merged: bool,
}

impl NameCandidate {
    fn new(id: FileId, version: &FileVersion, placed: Stamp, age: VersionAge) -> Self {
        Self {
            rank: (version.stamp.max(placed), version.stamp, id),
            version: VersionRef::new(id, version, placed.dot(), age),
            marked: version.copy_at.contains(&placed.dot()),
            merged: false,
        }
    }
}

/// The files located at the same name.
struct NameGroup<'a> {
    src: RecordStore<'a>,
    state: &'a RecordState,
    parents: &'a [FileId],
    name: &'a EntryName,
    records: Vec<Record>,
    dirs: Vec<FileId>,
    /// Candidates by type and content, latest first. Hard links are keyed by target.
    candidates: BTreeMap<(FileKind, Oid), Vec<NameCandidate>>,
    /// Target records of the hard links in the group.
    targets: BTreeMap<FileId, Record>,
    winner: Option<(FileKind, Oid)>,
}

impl<'a> NameGroup<'a> {
    fn read(
        src: RecordStore<'a>,
        state: &'a RecordState,
        parents: &'a [FileId],
        name: &'a EntryName,
    ) -> RecordResult<Self> {
        let mut ids = Vec::new();
        for dir in parents {
            ids.extend(state.files_at(src, *dir, name)?);
        }
        Self::from_ids(src, state, parents, name, &ids)
    }

    fn from_ids(
        src: RecordStore<'a>,
        state: &'a RecordState,
        parents: &'a [FileId],
        name: &'a EntryName,
        ids: &[FileId],
    ) -> RecordResult<Self> {
        let mut group = Self {
            src,
            state,
            parents,
            name,
            records: Vec::with_capacity(ids.len()),
            dirs: Vec::new(),
            candidates: BTreeMap::new(),
            targets: BTreeMap::new(),
            winner: None,
        };
        for id in ids {
            let Some(record) = state.record(src, *id)? else {
                continue;
            };
            match record.kind() {
                Some(FileKind::Dir) => group.dirs.push(*id),
                Some(FileKind::Link(target)) => group.add_link(&record, target)?,
                _ => group.add(&record),
            }
            group.records.push(record);
        }
        group.dirs.sort_unstable();
        for list in group.candidates.values_mut() {
            list.sort_by_key(|p| std::cmp::Reverse(p.rank));
        }
        if group.dirs.is_empty() {
            let free = group.candidates.iter().filter_map(|(key, list)| {
                let best = list.iter().find(|p| !p.marked)?;
                Some((best.rank, *key))
            });
            group.winner = free.max().map(|(_, key)| key);
        }
        Ok(group)
    }

    fn add(&mut self, record: &Record) {
        let Some(place) = record.visible_location() else {
            return;
        };
        for (i, c) in record.visible_versions().iter().enumerate() {
            let merged = record.merged_blob(c);
            let mut candidate =
                NameCandidate::new(record.id, c, place.stamp, VersionAge::at_index(i));
            candidate.merged = merged.is_some();
            let key = (c.kind, merged.unwrap_or(c.blob));
            self.candidates.entry(key).or_default().push(candidate);
        }
    }

    /// Adds a hard link. If the target has no primary name, the target's conflict copies appear at
    /// the first link.
    fn add_link(&mut self, record: &Record, target: FileId) -> RecordResult<()> {
        let file = self.state.record(self.src, target)?;
        let (Some(file), Some(place)) = (file, record.visible_location()) else {
            return Ok(());
        };
        let versions = file.visible_versions();
        let own = record.visible_versions();
        let ([first, ..], [own, ..]) = (versions, own) else {
            return Ok(());
        };
        if matches!(first.kind, FileKind::Dir | FileKind::Link(_)) {
            return Ok(());
        }

        let link = NameCandidate::new(record.id, own, place.stamp, VersionAge::Latest);
        let key = (FileKind::Link(target), NO_BLOB);
        self.candidates.entry(key).or_default().push(link);
        let is_beside = |c: &FileVersion| c.blob != first.blob && file.merged_blob(c).is_none();
        if versions.iter().any(is_beside)
            && file.visible_location().is_none()
            && read_list(self.src, self.state, link_list(target))?.first() == Some(&record.id)
        {
            for c in versions.iter().filter(|c| is_beside(c)) {
                let copy = NameCandidate {
                    rank: (c.stamp, c.stamp, target),
                    marked: true,
                    ..NameCandidate::new(target, c, place.stamp, VersionAge::Earlier)
                };
                let key = (c.kind, c.blob);
                self.candidates.entry(key).or_default().push(copy);
            }
        }
        self.targets.insert(target, file);
        Ok(())
    }

    fn main(&self) -> Option<VisibleEntry> {
        if self.dirs.is_empty() {
            let key = self.winner?;
            return Some(self.file_entry(key, self.candidates.get(&key)?));
        }
        let of_dirs = self.records.iter().filter(|r| self.dirs.contains(&r.id));
        let mut versions: Vec<VersionRef> = Vec::new();
        let mut latest = Stamp::default();
        for record in of_dirs {
            if let ([c, ..], Some(location)) = (record.visible_versions(), record.location_dot()) {
                latest = latest.max(c.stamp);
                versions.push(VersionRef::new(record.id, c, location, VersionAge::Latest));
            }
        }
        versions.sort_unstable();
        let mut entry = self.entry((FileKind::Dir, NO_BLOB), versions, latest);
        entry.dirs.clone_from(&self.dirs);
        Some(entry)
    }

    /// Returns the conflict copies, ordered by type and content.
    fn copies(
        &self,
        taken: &mut dyn FnMut(&EntryName) -> RecordResult<bool>,
    ) -> RecordResult<Vec<VisibleEntry>> {
        let mut out: Vec<VisibleEntry> = Vec::new();
        for (key, candidates) in &self.candidates {
            if Some(*key) == self.winner {
                continue;
            }
            let (kind, blob) = *key;
            let (hash, shortest) = self.hash(kind, blob);
            let mut digits = shortest;
            let mut name = conflict::name(self.name, &hash[..digits]);
            while digits < hash.len() && (out.iter().any(|s| s.name == name) || taken(&name)?) {
                digits += 4;
                name = conflict::name(self.name, &hash[..digits.min(hash.len())]);
            }
            let mut copy = self.file_entry(*key, candidates);
            let of = std::mem::replace(&mut copy.name, name);
            copy.role = EntryRole::Copy { of };
            out.push(copy);
        }
        Ok(out)
    }

    fn hash(&self, kind: FileKind, blob: Oid) -> (String, usize) {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&[match kind {
            FileKind::Dir => 0,
            FileKind::File => 1,
            FileKind::Symlink => 2,
            FileKind::Gitlink => 3,
            FileKind::Fifo => 4,
            FileKind::Socket => 5,
            FileKind::CharDevice(_) => 6,
            FileKind::BlockDevice(_) => 7,
            FileKind::Link(_) => 8,
            FileKind::Large => 9,
        }]);
        match kind {
            FileKind::CharDevice(n) | FileKind::BlockDevice(n) => hasher.update(&n.to_be_bytes()),
            FileKind::Link(id) => hasher.update(&id.as_u128().to_be_bytes()),
            _ => &mut hasher,
        };
        hasher.update(blob.as_slice());
        let mut shortest = conflict::HEX_DIGITS;
        if conflict::parse(self.name).is_some() {
            hasher.update(self.name.as_bytes());
            shortest = NESTED_HEX_DIGITS;
        }
        (hasher.finalize().to_hex().to_string(), shortest)
    }

    fn file_entry(&self, key: TypedBlob, candidates: &[NameCandidate]) -> VisibleEntry {
        let versions = candidates.iter().map(|p| p.version).collect();
        if let Some(file) = key.0.link_target().and_then(|t| self.targets.get(&t))
            && let Some(first) = file.visible_versions().first()
        {
            return self.link_entry(file, first, versions);
        }
        let latest = candidates.iter().map(|p| p.rank.1).max();
        let mut entry = self.entry(key, versions, latest.unwrap_or_default());
        entry.merged = candidates.iter().any(|p| p.merged);
        entry
    }

    /// Builds the entry of a hard link from the target file and its latest version.
    fn link_entry(
        &self,
        file: &Record,
        first: &FileVersion,
        links: Vec<VersionRef>,
    ) -> VisibleEntry {
        let blob_of = |c: &FileVersion| file.merged_blob(c).unwrap_or(c.blob);
        let blob = blob_of(first);
        let location = file.location_dot().unwrap_or_default();
        let all = file.visible_versions().iter().enumerate();
        let same = all.filter(|(_, c)| blob_of(c) == blob);
        let versions =
            same.map(|(i, c)| VersionRef::new(file.id, c, location, VersionAge::at_index(i)));
        let mut entry = self.entry((first.kind, blob), versions.collect(), first.stamp);
        entry.merged = file.derived.text.as_ref().is_some_and(|t| t.blob == blob);
        let here = u32::try_from(links.len()).unwrap_or(u32::MAX);
        entry.links = entry.links.saturating_sub(here - 1);
        entry.link_records = links;
        entry
    }

    /// Builds a main entry with the merged metadata of the files behind `versions`.
    fn entry(&self, content: TypedBlob, versions: Vec<VersionRef>, latest: Stamp) -> VisibleEntry {
        let (kind, blob) = content;
        let ids: BTreeSet<FileId> = versions.iter().map(|v| v.id).collect();
        let all = self.records.iter().chain(self.targets.values());
        let files = all.filter(|r| ids.contains(&r.id));
        // Count the names besides the current name. Without a primary name, the current name is
        // among the links.
        let is_link = |r: &Record| u32::from(r.name_entry().is_none());
        let others = files
            .clone()
            .map(|r| r.derived.links.saturating_sub(is_link(r)));
        let links = others.max().unwrap_or(0);
        let merged_mtime = files.clone().filter_map(|r| r.merged_mtime(blob)).max();
        let fields = join_fields(files);
        let mtime = merged_mtime.or_else(|| fields.mtime.map(|f| f.value));
        VisibleEntry {
            name: self.name.clone(),
            role: EntryRole::Main,
            parents: self.parents.to_vec(),
            dirs: Vec::new(),
            kind,
            blob,
            mode: fields
                .mode
                .map_or_else(|| default_mode(kind), |f| f.value & 0o7777),
            mtime: mtime.unwrap_or_else(|| default_mtime(latest)),
            uid: fields.owner(),
            gid: fields.group(),
            versions,
            merged: false,
            link_records: Vec::new(),
            links,
            xattrs: fields.into_xattrs(),
        }
    }
}

/// Returns the permission bits used when no mode was set.
#[must_use]
pub fn default_mode(kind: FileKind) -> u32 {
    match kind {
        FileKind::Dir => 0o755,
        FileKind::Symlink => 0o777,
        _ => 0o644,
    }
}

/// Returns the metadata of the root directory.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn root_fields(src: RecordStore<'_>, state: &RecordState) -> RecordResult<FileMetadata> {
    let record = state.record(src, FileId::ROOT)?;
    Ok(record.map(|r| r.fields).unwrap_or_default())
}
