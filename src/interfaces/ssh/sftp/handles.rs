//! The open files and directories of an SFTP session.
//!
//! A file that is open for writing is a draft, which only this session sees. All handles to the path share the draft,
//! because sshfs closes a file only some time after the program's close. A close or an `fsync` saves the draft.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cellfs_base::precondition::RequestConditions;
use cellfs_services::files::{FileDraft, StoredContent};
use cellfs_volume::fs::by_path::WriteAttributes;
use tokio::sync::Semaphore;

use super::base::DraftBase;
use super::open_file::{AfterSave, OpenSftpFile, set_saved_attributes, to_write_attributes};
use super::tree::{SftpPath, SftpTree, UMASK, require_absence};
use super::wire::{SftpAttributes, SftpFailure, SftpResult, open_flag};

/// The most handles of one session.
pub(super) const HANDLES_MAX: usize = 256;

enum SftpHandle {
    /// The key of an [`OpenSftpFile`], and the flags of the open.
    File(u32, u32),
    /// The last name that the client has got, or `None` after the end.
    Directory(SftpPath, Option<Vec<u8>>),
}

fn unknown_handle() -> SftpFailure {
    SftpFailure::failed("the handle is not open for this")
}

fn parse_handle(handle: &[u8]) -> SftpResult<u32> {
    handle
        .try_into()
        .map(u32::from_be_bytes)
        .map_err(|_| unknown_handle())
}

/// The handles of a session.
pub(super) struct HandleTable {
    handles: HashMap<u32, SftpHandle>,
    files: HashMap<u32, OpenSftpFile>,
    last_number: u32,
    /// The open files of all sessions.
    slots: Arc<Semaphore>,
}

impl HandleTable {
    pub(super) fn new(slots: Arc<Semaphore>) -> Self {
        Self {
            handles: HashMap::new(),
            files: HashMap::new(),
            last_number: 0,
            slots,
        }
    }

    fn take_number(&mut self) -> SftpResult<u32> {
        let next = self
            .last_number
            .checked_add(1)
            .filter(|_| self.handles.len() < HANDLES_MAX);
        self.last_number =
            next.ok_or_else(|| SftpFailure::failed("the session has too many open files"))?;
        Ok(self.last_number)
    }

    fn find_shared(&self, path: &SftpPath) -> Option<u32> {
        let mut files = self.files.iter();
        files
            .find(|(_, file)| file.is_shared && file.path.as_ref() == Some(path))
            .map(|(key, _)| *key)
    }

    /// Returns a handle's file and flags.
    fn file(&mut self, handle: &[u8]) -> SftpResult<(&mut OpenSftpFile, u32)> {
        let Some(SftpHandle::File(key, flags)) = self.handles.get(&parse_handle(handle)?) else {
            return Err(unknown_handle());
        };
        Ok((self.files.get_mut(key).ok_or_else(unknown_handle)?, *flags))
    }

    fn list_unsaved(&self) -> impl Iterator<Item = (&SftpPath, &OpenSftpFile)> {
        let unsaved = self.files.values().filter(|file| file.is_unsaved);
        unsaved.filter_map(|file| Some((file.path.as_ref()?, file)))
    }

    /// Describes the draft at a path, if the draft has unsaved changes.
    pub(super) fn describe_unsaved(&self, path: &SftpPath) -> Option<SftpAttributes> {
        self.list_unsaved()
            .find(|(unsaved, _)| *unsaved == path)
            .map(|(_, file)| file.describe())
    }

    pub(super) fn has_unsaved_below(&self, dir: &SftpPath) -> bool {
        self.list_unsaved()
            .any(|(path, _)| path.0.starts_with(&dir.0))
    }

    pub(super) fn open_directory(&mut self, path: SftpPath) -> SftpResult<u32> {
        let handle = self.take_number()?;
        self.handles
            .insert(handle, SftpHandle::Directory(path, Some(Vec::new())));
        Ok(handle)
    }

    /// Opens a path at which the client sees `found`.
    pub(super) async fn open_file(
        &mut self,
        tree: &SftpTree<'_>,
        path: SftpPath,
        found: Option<SftpAttributes>,
        flags: u32,
        asked: &SftpAttributes,
    ) -> SftpResult<u32> {
        let has = |flag| flags & flag != 0;
        let handle = self.take_number()?;
        match found {
            None if !has(open_flag::CREATE) => return Err(SftpFailure::not_found()),
            Some(_) if has(open_flag::CREATE) && has(open_flag::EXCLUSIVE) => {
                return Err(SftpFailure::failed("the name exists"));
            }
            Some(attributes) if attributes.is_directory() => {
                return Err(SftpFailure::failed("this is a directory"));
            }
            _ => {}
        }

        let key = self.find_shared(&path).unwrap_or(handle);
        if !self.files.get(&key).is_some_and(|file| file.is_unsaved) {
            let (content, tag) = match found {
                Some(_) if !has(open_flag::TRUNCATE) => tree
                    .open(&path)
                    .await
                    .map(|(content, tag)| (content, Some(tag)))?,
                _ => (StoredContent::default(), None),
            };
            let may_append =
                has(open_flag::APPEND) && !has(open_flag::TRUNCATE | open_flag::EXCLUSIVE);
            let is_full = |_| SftpFailure::failed("the node has too many open files");
            let mut file = OpenSftpFile {
                path: Some(path.clone()),
                opened_at: path,
                base: DraftBase::new(tag, may_append.then_some(content.size())),
                draft: Arc::new(Mutex::new(FileDraft::new(content))),
                found: found.unwrap_or_default(),
                attributes: WriteAttributes {
                    mode: asked
                        .mode
                        .filter(|_| found.is_none())
                        .map(|mode| mode & 0o777 & !UMASK),
                    ..WriteAttributes::default()
                },
                conditions: if has(open_flag::EXCLUSIVE) && found.is_none() {
                    require_absence()
                } else {
                    RequestConditions::default()
                },
                is_shared: key != handle
                    || found.is_none()
                    || has(open_flag::WRITE | open_flag::TRUNCATE),
                is_unsaved: found.is_none() || has(open_flag::TRUNCATE),
                failure: None,
                _slot: self.slots.clone().try_acquire_owned().map_err(is_full)?,
            };
            if file.is_shared {
                // A client that may not write is refused before sending anything.
                tree.check_draft(&file.opened_at)?;
            }
            if found.is_some() && has(open_flag::WRITE | open_flag::TRUNCATE) {
                tree.check_overwrite(&file.opened_at).await?;
            }
            if has(open_flag::EXCLUSIVE) && found.is_none() && tree.is_ordered(&file.opened_at) {
                // The name is a lock there, so the open itself must decide which client gets the name.
                file.save(tree, AfterSave::StayOpen).await?;
            }
            self.files.insert(key, file);
        } else if let Some(file) = self
            .files
            .get_mut(&key)
            .filter(|_| has(open_flag::TRUNCATE))
        {
            file.set_size(tree, 0).await?;
        }
        let creates = found.is_none() || has(open_flag::TRUNCATE);
        let flags = flags | if creates { open_flag::WRITE } else { 0 };
        self.handles.insert(handle, SftpHandle::File(key, flags));
        Ok(handle)
    }

    pub(super) async fn read(&mut self, handle: &[u8], at: u64, len: usize) -> SftpResult<Bytes> {
        let bytes = self
            .file(handle)?
            .0
            .on_disk(move |draft| draft.read(at, len))
            .await?;
        if bytes.is_empty() && len > 0 {
            Err(SftpFailure::end_of_file())
        } else {
            Ok(bytes)
        }
    }

    pub(super) async fn write(
        &mut self,
        tree: &SftpTree<'_>,
        handle: &[u8],
        at: u64,
        bytes: Bytes,
    ) -> SftpResult<()> {
        let (file, flags) = self.file(handle)?;
        if flags & open_flag::WRITE == 0 {
            return Err(unknown_handle());
        }
        match flags & open_flag::APPEND {
            0 => file.write(tree, at, bytes).await,
            _ => file.append(tree, StoredContent::Buffered(bytes)).await,
        }
    }

    pub(super) async fn sync(&mut self, tree: &SftpTree<'_>, handle: &[u8]) -> SftpResult<()> {
        self.file(handle)?.0.save(tree, AfterSave::StayOpen).await
    }

    pub(super) async fn save_path(
        &mut self,
        tree: &SftpTree<'_>,
        path: &SftpPath,
    ) -> SftpResult<()> {
        match self
            .find_shared(path)
            .and_then(|key| self.files.get_mut(&key))
        {
            Some(file) => file.save(tree, AfterSave::StayOpen).await,
            None => Ok(()),
        }
    }

    pub(super) async fn close(&mut self, tree: &SftpTree<'_>, handle: &[u8]) -> SftpResult<()> {
        let closed = self
            .handles
            .remove(&parse_handle(handle)?)
            .ok_or_else(unknown_handle)?;
        let SftpHandle::File(key, flags) = closed else {
            return Ok(());
        };
        let mut others = self.handles.values();
        let stays_open =
            others.any(|handle| matches!(handle, SftpHandle::File(other, _) if *other == key));
        let saved = match self.files.get_mut(&key) {
            Some(file) if flags & open_flag::WRITE != 0 || !stays_open => {
                let after = if stays_open {
                    AfterSave::StayOpen
                } else {
                    AfterSave::Close
                };
                file.save(tree, after).await
            }
            _ => Ok(()),
        };
        if !stays_open {
            self.files.remove(&key);
        }
        saved
    }

    pub(super) async fn describe(
        &mut self,
        tree: &SftpTree<'_>,
        handle: &[u8],
    ) -> SftpResult<SftpAttributes> {
        match self.handles.get(&parse_handle(handle)?) {
            Some(SftpHandle::Directory(path, _)) => {
                tree.find(path).await?.ok_or_else(SftpFailure::not_found)
            }
            _ => Ok(self.file(handle)?.0.describe()),
        }
    }

    pub(super) async fn set_attributes(
        &mut self,
        tree: &SftpTree<'_>,
        handle: &[u8],
        asked: SftpAttributes,
    ) -> SftpResult<()> {
        let (file, flags) = self.file(handle)?;
        if asked.size.is_some() && flags & open_flag::WRITE == 0 {
            return Err(unknown_handle());
        }
        file.set_attributes(tree, asked).await
    }

    pub(super) async fn set_attributes_by_path(
        &mut self,
        tree: &SftpTree<'_>,
        path: SftpPath,
        found: SftpAttributes,
        asked: SftpAttributes,
    ) -> SftpResult<()> {
        let unsaved = self
            .find_shared(&path)
            .and_then(|key| self.files.get_mut(&key));
        if let Some(file) = unsaved.filter(|file| file.is_unsaved) {
            return file.set_attributes(tree, asked).await;
        }
        if asked.size.is_none() {
            return set_saved_attributes(tree, &path, to_write_attributes(&asked)?).await;
        }

        // A new size is new content.
        let opened = self
            .open_file(tree, path, Some(found), open_flag::WRITE, &asked)
            .await;
        let handle = opened?.to_be_bytes();
        let changed = self.set_attributes(tree, &handle, asked).await;
        changed.and(self.close(tree, &handle).await)
    }

    /// Returns the next entries of a directory, including the drafts.
    pub(super) async fn list(
        &mut self,
        tree: &SftpTree<'_>,
        handle: &[u8],
    ) -> SftpResult<Vec<(Vec<u8>, SftpAttributes)>> {
        let handle = parse_handle(handle)?;
        let Some(SftpHandle::Directory(dir, after)) = self.handles.get(&handle) else {
            return Err(unknown_handle());
        };
        let dir = dir.clone();
        let after = after.clone().ok_or_else(SftpFailure::end_of_file)?;
        let mut entries = std::collections::BTreeMap::from_iter(tree.list(&dir, &after).await?);
        let last = entries.last_key_value().map(|(name, _)| name.clone());
        for (path, file) in self.list_unsaved() {
            if let Some([name]) = path.0.strip_prefix(dir.0.as_slice())
                && name.as_bytes() > after.as_slice()
                && last
                    .as_ref()
                    .is_none_or(|last| name.as_bytes() <= last.as_slice())
            {
                entries.insert(name.as_bytes().to_vec(), file.describe());
            }
        }
        self.handles
            .insert(handle, SftpHandle::Directory(dir, last));
        if entries.is_empty() {
            Err(SftpFailure::end_of_file())
        } else {
            Ok(entries.into_iter().collect())
        }
    }

    /// Takes the name from the open files at a path. The files stay usable, and are never saved.
    pub(super) fn detach(&mut self, path: &SftpPath) {
        for file in self.files.values_mut() {
            file.path.take_if(|old_path| old_path == path);
        }
    }

    pub(super) fn follow_rename(&mut self, from: &SftpPath, to: &SftpPath) {
        self.detach(to);
        for path in self
            .files
            .values_mut()
            .filter_map(|file| file.path.as_mut())
        {
            if let Some(rest) = path.0.strip_prefix(from.0.as_slice()) {
                path.0 = [to.0.as_slice(), rest].concat();
            }
        }
    }
}
