//! Limits on received and stored data. Constant names include the unit.

/// Longest name of a directory entry, as on Linux.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest path in a request, as on Linux.
pub const PATH_BYTES_MAX: usize = 4095;
/// Longest target of a symbolic link.
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// Longest volume name.
pub const VOLUME_NAME_BYTES_MAX: usize = 100;
/// Maximum number of records in a trie leaf.
pub const TRIE_LEAF_ENTRIES_MAX: usize = 64;
/// Largest object accepted from a peer outside a large-file transfer.
pub const OBJECT_BYTES_MAX: u64 = 4 << 30;
/// Largest file stored as a single git blob. Blobs are built in memory.
pub const FILE_BYTES_MAX: u64 = 2 << 30;
/// Files above this size in bytes are split into chunks, and the chunks are transferred separately.
pub const LARGE_FILE_THRESHOLD: u64 = 4 << 20;
/// Largest dirty file held in memory and in the journal.
pub const SMALL_FILE_BYTES_MAX: u64 = 128 << 10;
/// Largest commit (uncompressed object size) written to the journal instead of a separate pack.
pub const JOURNALED_COMMIT_BYTES_MAX: usize = 64 << 10;
/// Like [`JOURNALED_COMMIT_BYTES_MAX`], with the trees or their deltas. Recovery finds no entry of more than 256 KiB
/// behind a damaged one.
pub const JOURNALED_BYTES_WITH_TREES_MAX: usize = 192 << 10;
/// Largest pack sent inline with a head announcement.
pub const INLINE_PACK_BYTES_MAX: usize = 16 << 10;
/// Maximum number of unrecorded commits (known by content only) listed in a head. The latest are
/// kept.
pub const UNRECORDED_COMMITS_MAX: usize = 256;
/// Maximum number of file ids listed in a content commit. For a larger commit, a node without the
/// records assigns new ids.
pub const NAMED_IDS_MAX: usize = 4096;
/// Maximum number of parents of a commit created by cellfs.
pub const PARENTS_MAX: usize = 64;
