//! What cellfs knows about the files of other programs, with one module for each.
//!
//! The join decides for every file separately, and a volume provides only mechanisms: it delays commits, corrects
//! merges and holds files back. The items at the root of this crate answer the questions that those mechanisms have.
//! [`saves`] answers whether a rename continues a file, and [`trash`] whether it deletes one.
//! `cellfs-volume` imports nothing from the other modules.
//! A new kind of store is a row in [`stores::formats`].
//!
//! No module here starts a thread, writes a file or talks to another node.

pub mod git;
pub mod groups;
mod idle;
mod random_writes;
pub mod saves;
pub mod sqlite;
pub mod stores;
pub mod syncthing;
pub mod trash;

// Which files belong together?
pub use git::directory::StoredContentReader;
pub use git::layout::{directory_above_objects, is_control_directory, may_be_object};
pub use groups::{FileGroup, GroupFinder};
pub use sqlite::format::{main_database_of, split_journal};
pub use sqlite::{
    DATABASE_MAGIC, JOURNAL, database_name, is_shared_memory, related_names, sidecar_names,
};
pub use stores::find_changed_in_use;
pub use stores::formats::{LogOwner, is_log_directory, owner_of_log};

// Are they busy?
pub use git::gate::{
    COMMAND_PATIENCE, COMMAND_POLL_INTERVAL, ClosedCommandGate, CommandGate, OvertakenLock,
};
pub use git::layout::{has_locks_below, is_lock_name, name_under_lock};
pub use sqlite::open::{
    CHECKPOINT_BYTE, DatabaseActivity, DatabaseTable, EXCLUSIVE_BYTE, HandedDatabase, LOCK_BYTES,
    OpenDatabase, RESERVED_BYTE,
};
pub use sqlite::{JOURNAL_HEADER_BYTES, JOURNAL_MAGIC, has_journal_ended};

// How is a merge corrected, and what remains for a person to settle?
pub use git::changed_paths::differ_in_control_directory;
pub use git::{JoinedStates, REPAIR_MESSAGE, RepairPlanner};
pub use git::{find_unseen_refresh, is_refresh_of_index};
pub use idle::{YieldChanges, YieldPlan, find_last_work, mark_idle};
pub use sqlite::copies::DatabaseCopies;
pub use sqlite::{PAIRING_MESSAGE, PairingPlan};
pub use stores::evidence::{GroupEvidence, NotingCommit, OvertakenGroup};
pub use stores::unsettled_files::UnsettledFiles;
pub use stores::{StoreMeeting as GroupMeeting, note::UnsettledStore as UnsettledGroup};

// May an open file follow a remote version?
pub use git::layout::needs_new_inode;
pub use sqlite::format::DatabaseHeader;
pub use sqlite::open::{CachedVersions, CatchUpStage, CounterMask, DatabaseProgress};
pub use stores::finder::find_owner_of_lock;

// Which files have other bytes on each node, and which are written at random places?
pub use git::index_stat::{INDEX_NAME, IndexBytes};
pub use git::local_index::{
    AcceptedVersions, IndexProof, IndexedCheckout, NEXT_INDEX_NAME, WorkingFile, fits_in_memory,
};
pub use random_writes::{SIGNATURE_BYTES, is_written_at_random};
