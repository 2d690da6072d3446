//! The open files and directories of an SFTP session.
//!
//! The files themselves belong to the `uploads` service, which shares them between the sessions of a token.

use std::collections::HashMap;
use std::sync::Arc;

use cellfs_files::uploads::OpenFileHandle;
use russh_sftp::protocol::SftpHandle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::path::SftpPath;
use super::wire::{SftpFailure, SftpResult};

/// The most handles of one session.
pub(super) const HANDLES_MAX: usize = 256;

/// What a handle stands for.
pub(super) enum OpenEntry {
    /// A file, with its place among the open files of all sessions.
    File {
        file: Box<OpenFileHandle>,
        _slot: OwnedSemaphorePermit,
    },
    /// The last name that the client has got, or `None` after the end.
    Directory(SftpPath, Option<Vec<u8>>),
}

pub(super) fn unknown_handle() -> SftpFailure {
    SftpFailure::failed("the handle is not open for this")
}

fn parse_handle(handle: &SftpHandle) -> SftpResult<u32> {
    let bytes = handle.as_bytes().try_into();
    bytes.map(u32::from_be_bytes).map_err(|_| unknown_handle())
}

/// The handles of a session.
pub(super) struct HandleTable {
    handles: HashMap<u32, OpenEntry>,
    last_number: u32,
    /// The open files of all sessions.
    slots: Arc<Semaphore>,
}

impl HandleTable {
    pub(super) fn new(slots: Arc<Semaphore>) -> Self {
        Self {
            handles: HashMap::new(),
            last_number: 0,
            slots,
        }
    }

    /// Returns the number of the next handle. An open asks first, so that a refused one has changed nothing.
    pub(super) fn take_number(&mut self) -> SftpResult<u32> {
        let next = self
            .last_number
            .checked_add(1)
            .filter(|_| self.handles.len() < HANDLES_MAX);
        self.last_number =
            next.ok_or_else(|| SftpFailure::failed("the session has too many open files"))?;
        Ok(self.last_number)
    }

    pub(super) fn take_slot(&self) -> SftpResult<OwnedSemaphorePermit> {
        let slot = self.slots.clone().try_acquire_owned();
        slot.map_err(|_| SftpFailure::failed("the node has too many open files"))
    }

    pub(super) fn insert(&mut self, number: u32, handle: OpenEntry) {
        self.handles.insert(number, handle);
    }

    pub(super) fn get(&mut self, handle: &SftpHandle) -> SftpResult<&mut OpenEntry> {
        let found = self.handles.get_mut(&parse_handle(handle)?);
        found.ok_or_else(unknown_handle)
    }

    pub(super) fn file(&mut self, handle: &SftpHandle) -> SftpResult<&mut OpenFileHandle> {
        match self.get(handle)? {
            OpenEntry::File { file, .. } => Ok(file),
            OpenEntry::Directory(..) => Err(unknown_handle()),
        }
    }

    pub(super) async fn close(&mut self, handle: &SftpHandle) -> SftpResult<()> {
        match self.handles.remove(&parse_handle(handle)?) {
            Some(OpenEntry::File { file, _slot }) => Ok(file.close().await?),
            Some(OpenEntry::Directory(..)) => Ok(()),
            None => Err(unknown_handle()),
        }
    }
}
