//! Finds the store to which a path belongs in one state.
//!
//! A name is compared with the members of a format before any marker is looked up, so most files cost one lookup.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::path::{components, join_paths, strip_directory};
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, VisibleEntry};
use cellfs_model::merge_drivers::attributes::{self, GitAttributesFile};
use cellfs_model::record::RecordResult;
use cellfs_model::record::model::FileKind;
use cellfs_storage::git::objects::{ObjectError, ObjectKind};

use super::contents::StoreContents;
use super::formats::{
    ATTRIBUTE, DECLARED_DIRECTORY, DECLARED_FILE, DirectoryMarker, FORMATS, FileMarker, MemberPart,
    StoreFormat, StoreShape, matches, matches_any,
};
use crate::git::directory::ids_below;
use crate::git::format::{name_different_hashes, names_unknown_format};

/// Only a pattern for everything below a directory, such as `data/**`, matches this path in it.
const ANY_PATH: &[u8] = b"\x01/\x01";

/// A store at its path in one state.
#[derive(Clone, Debug)]
pub struct StorePlace {
    /// The row of the table.
    pub format: &'static StoreFormat,
    /// The directory, or the file that the logs stand beside.
    pub path: VolumePath,
}

impl StorePlace {
    /// Returns the directory that has the members.
    #[must_use]
    pub fn directory(&self) -> VolumePath {
        let mut names = self.path.names();
        if !self.format.is_directory() {
            names.pop();
        }
        VolumePath::from_names(&names)
    }

    /// Returns what follows the store's path in `path`: a path below the directory, or the ending of a log.
    pub fn key_of<'p>(&self, path: &'p VolumePath) -> Option<&'p [u8]> {
        if self.format.is_directory() {
            strip_directory(path.as_bytes(), self.path.as_bytes())
        } else {
            path.as_bytes().strip_prefix(self.path.as_bytes())
        }
    }

    /// Returns the path of a member with the given [key](super::contents::StoreMember::key).
    #[must_use]
    pub fn path_of(&self, key: &[u8]) -> Option<VolumePath> {
        let path = if self.format.is_directory() {
            join_paths(self.path.as_bytes(), key)
        } else {
            [self.path.as_bytes(), key].concat()
        };
        VolumePath::new(&path).ok()
    }

    /// Returns the part of the file at `path`, or `None` if the file is no member.
    #[must_use]
    pub fn part_of(&self, path: &VolumePath) -> Option<MemberPart> {
        self.format.part_of(self.key_of(path)?)
    }

    /// Returns whether the file at `path` is data of the store.
    #[must_use]
    pub fn has_data_at(&self, path: &VolumePath) -> bool {
        self.part_of(path) == Some(MemberPart::Data)
    }
}

/// Returns the ids of the directory at a path, or none if the state lacks the directory.
pub fn directory_ids(at: IntentContext<'_>, path: &[u8]) -> RecordResult<Vec<FileId>> {
    ids_below(at, vec![FileId::ROOT], path)
}

/// What the finder knows of one directory.
struct ExaminedDirectory {
    path: VolumePath,
    dirs: Vec<FileId>,
    /// The store of which the directory is a member.
    outer: Option<StorePlace>,
    /// The `.gitattributes` files from the root down to this directory.
    attributes: Rc<Vec<GitAttributesFile>>,
    names_attribute: bool,
}

impl ExaminedDirectory {
    /// Returns whether the attribute is set or unset for a path, if either.
    fn flag(&self, path: &[u8], is_dir: bool) -> Option<bool> {
        if !self.names_attribute {
            return None;
        }
        attributes::flag(&self.attributes, path, is_dir, ATTRIBUTE)
    }

    fn own_flag(&self) -> Option<bool> {
        let path = self.path.as_bytes();
        let named = (!path.is_empty()).then(|| self.flag(path, true)).flatten();
        named.or_else(|| self.flag(&join_paths(path, ANY_PATH), false))
    }
}

/// See the module documentation. Questions about many files share their work.
pub struct StoreFinder<'a> {
    pub(super) at: IntentContext<'a>,
    directories: HashMap<VolumePath, Rc<ExaminedDirectory>>,
    flags: HashMap<VolumePath, Option<bool>>,
    /// Whether a directory, named by its first id, has the markers of a format.
    verdicts: HashMap<(FileId, &'static str), bool>,
    paths: HashMap<FileId, Option<VolumePath>>,
    has_several_files: HashMap<VolumePath, bool>,
}

impl std::fmt::Debug for StoreFinder<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreFinder").finish_non_exhaustive()
    }
}

impl<'a> StoreFinder<'a> {
    /// Starts on a state.
    #[must_use]
    pub fn new(at: IntentContext<'a>) -> Self {
        Self {
            at,
            directories: HashMap::new(),
            flags: HashMap::new(),
            verdicts: HashMap::new(),
            paths: HashMap::new(),
            has_several_files: HashMap::new(),
        }
    }

    /// Returns the outermost store of which `path` is a member. The state need not have the file itself.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn store_of(&mut self, path: &VolumePath) -> RecordResult<Option<StorePlace>> {
        let mut names = path.names();
        let Some(name) = names.pop() else {
            return Ok(None);
        };
        let dir = self.examine(&names)?;
        match self.directory_store(&dir, &name)? {
            Some(store) => Ok(Some(store)),
            None => self.file_store(&dir, &name),
        }
    }

    /// Returns whether a file is data of a store that has further data, which another version of the file would not match.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn needs_matching_files(&mut self, id: FileId) -> RecordResult<bool> {
        let Some(path) = self.at.path_of(id)? else {
            return Ok(false);
        };
        let store = self.store_of(&path)?;
        let Some(store) = store.filter(|store| store.has_data_at(&path)) else {
            return Ok(false);
        };
        if let Some(known) = self.has_several_files.get(&store.path) {
            return Ok(*known);
        }
        let contents = StoreContents::read(self.at, &store)?;
        let has_several = contents
            .data()
            .any(|member| Some(&member.key[..]) != store.key_of(&path));
        self.has_several_files.insert(store.path, has_several);
        Ok(has_several)
    }

    /// Returns whether the state has the directory or the file of a store.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn has_data(&self, store: &StorePlace) -> RecordResult<bool> {
        Ok(store.path.is_root() || self.at.lookup_path(&store.path.names())?.is_some())
    }

    /// Returns the path of a name in a directory, if the state shows the directory.
    pub(super) fn path_in(
        &mut self,
        dir: FileId,
        name: &EntryName,
    ) -> RecordResult<Option<VolumePath>> {
        if !self.paths.contains_key(&dir) {
            self.paths.insert(dir, self.at.path_of(dir)?);
        }
        Ok(self.paths[&dir].as_ref().map(|path| path.join(name)))
    }

    fn examine(&mut self, names: &[EntryName]) -> RecordResult<Rc<ExaminedDirectory>> {
        if let Some(known) = self.directories.get(&VolumePath::from_names(names)) {
            return Ok(known.clone());
        }
        let mut dir = self.examine_root()?;
        for name in names {
            let path = dir.path.join(name);
            if let Some(known) = self.directories.get(&path) {
                dir = known.clone();
                continue;
            }
            let inner = ExaminedDirectory {
                path,
                dirs: visible::dirs_at(self.at.src, self.at.state, &dir.dirs, name)?,
                outer: self.directory_store(&dir, name)?,
                attributes: dir.attributes.clone(),
                names_attribute: dir.names_attribute,
            };
            dir = self.remember(inner)?;
        }
        Ok(dir)
    }

    fn examine_root(&mut self) -> RecordResult<Rc<ExaminedDirectory>> {
        if let Some(known) = self.directories.get(VolumePath::ROOT) {
            return Ok(known.clone());
        }
        self.remember(ExaminedDirectory {
            path: VolumePath::ROOT.clone(),
            dirs: vec![FileId::ROOT],
            outer: None,
            attributes: Rc::default(),
            names_attribute: false,
        })
    }

    /// Adds the directory's own `.gitattributes`, and keeps the result.
    fn remember(&mut self, mut dir: ExaminedDirectory) -> RecordResult<Rc<ExaminedDirectory>> {
        if dir.outer.is_none() {
            let own = self.entries_at(&dir.dirs, attributes::FILE_NAME.as_bytes())?;
            let main = own
                .iter()
                .find(|entry| entry.role == visible::EntryRole::Main);
            if let Some(entry) = main {
                let bytes = self.read(entry)?.to_vec();
                dir.names_attribute |= bytes.contains_str(ATTRIBUTE);
                Rc::make_mut(&mut dir.attributes).push(GitAttributesFile {
                    dir: dir.path.as_bytes().to_vec(),
                    bytes,
                });
            }
        }
        let dir = Rc::new(dir);
        self.directories.insert(dir.path.clone(), dir.clone());
        Ok(dir)
    }

    /// Returns the store at or above `dir` of which the entry `name` is a member.
    fn directory_store(
        &mut self,
        dir: &ExaminedDirectory,
        name: &EntryName,
    ) -> RecordResult<Option<StorePlace>> {
        if dir.outer.is_some() {
            return Ok(dir.outer.clone());
        }
        let place = |format| StorePlace {
            format,
            path: dir.path.clone(),
        };
        if dir.names_attribute {
            let flag = self.flags.entry(dir.path.clone());
            if let Some(is_declared) = *flag.or_insert_with(|| dir.own_flag()) {
                return Ok(is_declared.then(|| place(&DECLARED_DIRECTORY)));
            }
        }

        let Some(&first_id) = dir.dirs.first() else {
            return Ok(None);
        };
        for format in &FORMATS {
            let StoreShape::Directory {
                markers, members, ..
            } = format.shape
            else {
                continue;
            };
            let known = self.verdicts.get(&(first_id, format.id)).copied();
            if known == Some(false) || !matches_any(members, name.as_bytes()) {
                continue;
            }
            let has_markers = known.map_or_else(|| self.has_markers(dir, markers), Ok)?;
            self.verdicts.insert((first_id, format.id), has_markers);
            if has_markers {
                return Ok(Some(place(format)));
            }
        }
        Ok(None)
    }

    fn has_markers(
        &self,
        dir: &ExaminedDirectory,
        markers: &[DirectoryMarker],
    ) -> RecordResult<bool> {
        for marker in markers {
            if !self.has_marker(dir, marker)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_marker(&self, dir: &ExaminedDirectory, marker: &DirectoryMarker) -> RecordResult<bool> {
        match marker {
            DirectoryMarker::Named(name) => {
                Ok(components(dir.path.as_bytes()).next_back() == Some(name.as_bytes()))
            }
            DirectoryMarker::Entry(path) => {
                Ok(!self.entries_at(&dir.dirs, path.as_bytes())?.is_empty())
            }
            DirectoryMarker::Contested(path) => {
                Ok(self.entries_at(&dir.dirs, path.as_bytes())?.len() > 1)
            }
            DirectoryMarker::Starting(path, start) => {
                let entries = self.entries_at(&dir.dirs, path.as_bytes())?;
                // With the attribute `large=0`, the name has to do.
                let is_large = entries.iter().any(|entry| entry.kind == FileKind::Large);
                Ok(is_large || self.any_content(&entries, |bytes| bytes.starts_with(start))?)
            }
            DirectoryMarker::AnyStarting(pattern, start) => {
                let mut entries = self.at.list(&dir.dirs)?;
                entries.retain(|entry| matches(pattern, entry.name.as_bytes()));
                // A large document has an ending, which such a file lacks.
                let may_fit = |entry: &VisibleEntry| {
                    entry.kind == FileKind::Large && !entry.name.as_bytes().contains(&b'.')
                };
                Ok(entries.iter().any(may_fit)
                    || self.any_content(&entries, |bytes| bytes.starts_with(start))?)
            }
            DirectoryMarker::UnknownGitFormat => {
                let entries = self.entries_at(&dir.dirs, b"config")?;
                let configs = entries.iter().map(|entry| self.read(entry));
                let configs = configs.collect::<RecordResult<Vec<_>>>()?;
                let mut texts = configs
                    .iter()
                    .map(|config| config.as_slice())
                    .filter(|text| !text.is_empty());
                Ok(name_different_hashes(texts.clone()) || texts.any(names_unknown_format))
            }
        }
    }

    /// Returns the store of a file with its logs, if `name` is one of those.
    fn file_store(
        &self,
        dir: &ExaminedDirectory,
        name: &EntryName,
    ) -> RecordResult<Option<StorePlace>> {
        let declared = dir.names_attribute.then_some(&DECLARED_FILE);
        for format in declared.into_iter().chain(&FORMATS) {
            let StoreShape::File { markers, .. } = format.shape else {
                continue;
            };
            for ending in format.endings() {
                let stem = name.as_bytes().strip_suffix(ending.as_bytes());
                let Some(stem) = stem.and_then(|stem| EntryName::new(stem).ok()) else {
                    continue;
                };
                let path = dir.path.join(&stem);
                let is_store = match dir.flag(path.as_bytes(), false) {
                    Some(is_declared) => is_declared && markers.is_empty(),
                    None => self.has_file_markers(dir, &stem, markers)?,
                };
                if is_store && ids_below(self.at, dir.dirs.clone(), stem.as_bytes())?.is_empty() {
                    return Ok(Some(StorePlace { format, path }));
                }
            }
        }
        Ok(None)
    }

    fn has_file_markers(
        &self,
        dir: &ExaminedDirectory,
        name: &EntryName,
        alternatives: &[&[FileMarker]],
    ) -> RecordResult<bool> {
        let exists = |name: &[u8]| RecordResult::Ok(!self.entries_at(&dir.dirs, name)?.is_empty());
        for markers in alternatives {
            let mut has_all = true;
            for marker in *markers {
                has_all = has_all
                    && match marker {
                        FileMarker::Named(patterns) => matches_any(patterns, name.as_bytes()),
                        FileMarker::Beside(ending) => {
                            exists(&[name.as_bytes(), ending.as_bytes()].concat())?
                                && exists(name.as_bytes())?
                        }
                    };
            }
            if has_all {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists the entry at a relative path, with its conflict copies.
    fn entries_at(&self, dirs: &[FileId], path: &[u8]) -> RecordResult<Vec<VisibleEntry>> {
        let (parent, name) = path.rsplit_once_str("/").unwrap_or((&[], path));
        let Ok(name) = EntryName::new(name) else {
            return Ok(Vec::new());
        };
        let dirs = ids_below(self.at, dirs.to_vec(), parent)?;
        visible::entries_for_name(self.at.src, self.at.state, &dirs, &name)
    }

    fn any_content(
        &self,
        entries: &[VisibleEntry],
        fits: impl Fn(&[u8]) -> bool,
    ) -> RecordResult<bool> {
        for entry in entries {
            if fits(&self.read(entry)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the content of a small file. Large files read as empty, because not every node has them.
    fn read(&self, entry: &VisibleEntry) -> RecordResult<Arc<Vec<u8>>> {
        if entry.kind != FileKind::File {
            return Ok(Arc::default());
        }
        match self.at.src.objs.get(&entry.blob, ObjectKind::Blob) {
            Err(ObjectError::Purged(_) | ObjectError::Missing(_)) => Ok(Arc::default()),
            bytes => Ok(bytes?),
        }
    }
}

/// Returns the store of which `path` is a lock or a cache.
pub fn find_owner_of_lock(
    at: IntentContext<'_>,
    path: &VolumePath,
) -> RecordResult<Option<StorePlace>> {
    let store = StoreFinder::new(at).store_of(path)?;
    Ok(store.filter(|store| store.part_of(path) == Some(MemberPart::Uncounted)))
}
