//! Small files that clients have read, so that a repeated read needs no blocking thread.
//!
//! Invariant: an entry answers only while the volume has the very view that the entry was read from.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use cellfs_base::bytes_lru::BytesLru;
use cellfs_base::id::VolumeName;
use cellfs_base::limit::SMALL_FILE_BYTES_MAX;
use cellfs_base::listing::EntryDescription;
use cellfs_base::memory_budget::HOT_FILES;
use cellfs_base::path::VolumePath;
use cellfs_base::sync::lock;
use cellfs_commits::view::{HeadInfo, View};

use super::operation::{PathContents, StoredContent};
use super::sight::ClientSight;

/// An estimate of an entry's memory besides its content and path.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// Identifies a file as one kind of client sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct HotFileKey {
    pub(super) volume: VolumeName,
    pub(super) path: VolumePath,
    pub(super) sight: ClientSight,
}

#[derive(Debug)]
struct HotFile {
    /// Identifies the view. The weak reference keeps the address from being used again.
    heads: Weak<Vec<HeadInfo>>,
    description: EntryDescription,
    version: Option<String>,
    bytes: Bytes,
}

#[derive(Debug)]
pub(crate) struct HotFileCache(Mutex<BytesLru<HotFileKey, HotFile>>);

impl Default for HotFileCache {
    fn default() -> Self {
        Self(Mutex::new(BytesLru::in_pool(&HOT_FILES, usize::MAX)))
    }
}

impl HotFileCache {
    pub(super) fn get(&self, key: &HotFileKey, view: &View) -> Option<PathContents> {
        let mut files = lock(&self.0);
        let file = files
            .get(key)
            .filter(|file| file.heads.as_ptr() == Arc::as_ptr(&view.heads))?;
        Some(PathContents::File {
            description: file.description.clone(),
            version: file.version.clone(),
            content: StoredContent::Buffered(file.bytes.clone()),
        })
    }

    pub(super) fn put(&self, key: HotFileKey, view: &View, contents: &PathContents) {
        if let PathContents::File {
            description,
            version,
            content: StoredContent::Buffered(bytes),
        } = contents
            && description.size <= SMALL_FILE_BYTES_MAX
        {
            let weight = bytes.len() + key.path.as_bytes().len() + ENTRY_OVERHEAD_BYTES;
            let file = HotFile {
                heads: Arc::downgrade(&view.heads),
                description: description.clone(),
                version: version.clone(),
                bytes: bytes.clone(),
            };
            lock(&self.0).put(key, file, weight);
        }
    }
}
