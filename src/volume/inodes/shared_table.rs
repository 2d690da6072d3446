//! The lock around the inode table, which the parts of a volume share.
//!
//! A panic under the lock may leave half a change in the table. From then on the volume serves reads,
//! but accepts and commits no write, and a restart recovers from the journal. Threads: any.

use std::sync::{Arc, Mutex, MutexGuard};

use cellfs_commits::journal::Journal;
use cellfs_commits::store::ViewSource;
use cellfs_commits::view::View;

use super::inode_table::InodeTable;

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct SharedInodeTable {
    table: Mutex<InodeTable>,
    journal: Arc<Journal>,
}

impl SharedInodeTable {
    pub(crate) fn new(table: InodeTable, journal: Arc<Journal>) -> Self {
        let table = Mutex::new(table);
        Self { table, journal }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, InodeTable> {
        self.table.lock().unwrap_or_else(|poisoned| {
            if self.journal.poisoned().is_none() {
                self.journal
                    .poison("a bug has interrupted a change of the folder");
            }
            poisoned.into_inner()
        })
    }

    /// Returns the table only if that needs no wait.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, InodeTable>> {
        self.table.try_lock().ok()
    }
}

impl ViewSource for SharedInodeTable {
    fn current_view(&self) -> View {
        self.lock().shared_view().clone()
    }
}
