//! Lets the model read the parts of large files that are on this node's disk. Threads: any.

use cellfs_base::id::Oid;
use cellfs_programs::StoredContentReader;
use cellfs_storage::chunk::Sha256;

use super::LargeFiles;

impl StoredContentReader for LargeFiles {
    fn len(&self, head: &Oid) -> Option<u64> {
        Some(self.manifest_head(head).ok()?.len)
    }

    fn sha256(&self, head: &Oid) -> Option<Sha256> {
        Some(self.manifest_head(head).ok()?.sha256)
    }

    fn read(&self, head: &Oid, offset: u64, len: u32) -> Option<Vec<u8>> {
        self.read_large(head, offset, len).ok()
    }
}
