//! Version numbers of the wire protocols and storage formats, as printed by `cellfs version`.
//! Increment the number here when changing a format.

/// The peer protocol. Sent in the first frame of a connection; nodes with different numbers refuse each other.
pub const PEER_PROTOCOL: u16 = 3;
/// The journal. Stored in the magic number.
pub const JOURNAL: u8 = 1;
/// Record commits. Stored as the first byte of the `head` blob, which also names the commit's
/// [`MergeRules`].
pub const RECORDS: u8 = MERGE;
/// Leaves of the record and name tries. Stored as the first byte.
pub const TRIES: u8 = 2;
/// Branches and tags of a volume. Stored as the first byte of the blob.
pub const REFS: u8 = 1;
/// The latest [`MergeRules`]. Stored in a header of derived commits.
pub const MERGE: u8 = MergeRules::LATEST.number();
/// Peer frames and membership files. Stored as the first byte.
pub const CELL: u8 = 1;
/// Chunk packs, indexes and containers. Stored in the magic numbers.
pub const CHUNKS: u8 = 1;
/// Large-file manifests. Stored as the first byte of every manifest node.
pub const MANIFESTS: u8 = 1;
/// git-lfs locks. Stored in the lock file.
pub const LFS_LOCKS: u8 = 1;
/// The large-file index (SHA-256 to manifest). Stored in the magic number.
pub const LFS_HEADS: u8 = 1;

/// The `away` file, listing large files as cached or retained. Stored in the magic number.
pub const COPY_STATES: u8 = 1;
/// The catalog of objects. Stored in the magic number.
pub const OBJECTS: u8 = 1;
/// Pinned and unpinned paths. Stored as the first byte of the file.
pub const PINS: u8 = 2;
/// Promises made to nodes dropping a copy. Stored as the first byte of the file. The number also stands for the whole
/// state directory, and rises by two when any local file needs a conversion.
pub const PROMISES: u8 = 6;
/// Saved head announcements. Stored as the first byte of the file.
pub const NOTICES: u8 = 2;
/// The cell's settings. Stored as the first byte of the file.
pub const SETTINGS: u8 = 1;
/// Retention policies. Stored as the first byte of a setting's value.
pub const RETENTION: u8 = 1;
/// The retention ledger. Stored as the first byte of the file.
pub const RETENTION_LEDGER: u8 = 2;
/// The notes of cuts and purges, and the files that record their local effects.
pub const REMOVALS: u8 = 1;
/// What an interrupted fetch has received. Stored as the first byte of the file.
pub const UNFINISHED: u8 = 1;
/// Named tokens. Stored as the first byte of a setting's value.
pub const TOKENS: u8 = 3;
/// The targets of links. Stored as the first byte of a setting's value.
pub const LINK_TARGETS: u8 = 1;
/// The SSH keys of tokens. Stored as the first byte of a setting's value.
pub const SSH_KEYS: u8 = 1;
/// The earlier versions that a folder shows while content arrives. Stored as the first byte of the file.
pub const HOLDS: u8 = 1;
/// The description of a backup, and the clock by which backups expire.
pub const BACKUPS: u8 = 1;
/// The host names at which a node has found members. Stored as the first byte of the file.
pub const HOST_NAMES: u8 = 1;
/// The record of an unfinished upload. Stored as the first byte of the file.
pub const UPLOADS: u8 = 1;
/// The index of a checkout. Stored as the first byte of the file.
pub const CHECKOUT: u8 = 1;
/// The ledger of adopted files. Stored as the first byte of the file.
pub const ADOPTED: u8 = 1;
/// The list of folders that may have dead mounts. Stored as the first byte of the file.
pub const FOLDERS: u8 = 1;
/// The directories that a node has mounted. Stored as the first byte of the file.
pub const KNOWN_FOLDERS: u8 = 1;
/// The ticket of a named cell. Other tickets begin with [`CELL`].
pub const NAMED_TICKET: u8 = 2;
/// The lengths and checksums of files at a clean stop. Stored as the first byte of the file.
pub const STOP_RECORD: u8 = 1;
/// The settings of a node's last start. Stored as the first byte of the file.
pub const LAST_START: u8 = 1;
/// The note by which a node recognizes a copy of its state. Stored as the first byte of the file.
pub const ORIGIN: u8 = 1;

/// The list of overlay files that a recovery has moved into packs. Stored as the first byte of the file.
pub const PACKED_OVERLAYS: u8 = 1;
/// The merges whose corrections have failed. Stored as the first byte of the file.
pub const UNCORRECTED: u8 = 1;
/// State files with text. Stored as the first byte of the file.
pub const STATE_TEXT: u8 = 2;
/// The links to a second disk, and the directories there.
pub const CONTENT_DIR: u8 = 1;
/// The log and the snapshot of a voter. Stored as the first byte of each file.
pub const ORDERING: u8 = 1;
/// The inode tables passed from a restarting node to the next process.
pub const RESTART_STATE: u8 = 4;

/// A version of the rules that all nodes must apply alike: to merge concurrent versions of a file, and to
/// export a commit. No result of a released version may ever change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MergeRules {
    /// The first rules.
    #[default]
    V2,
    /// Merged content has a time of its own, and drivers tell the items of a list apart.
    V3,
    /// Merges keep YAML aliases and strict JSON, and have a bounded size. Clones get no trash,
    /// and a record says when a save continues a file at its name.
    V4,
}

impl MergeRules {
    /// The rules of new commits.
    pub const LATEST: Self = Self::V4;
    /// All versions, the earliest first.
    pub const ALL: [Self; 3] = [Self::V2, Self::V3, Self::V4];

    /// Returns the number that commits store.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::V2 => 2,
            Self::V3 => 3,
            Self::V4 => 4,
        }
    }

    /// Returns the rules with a number, if this release knows them.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|rules| rules.number() == number)
    }
}

/// Names and versions of the on-disk formats.
pub const DISK: [(&str, u8); 40] = [
    ("adopted", ADOPTED),
    ("away", COPY_STATES),
    ("backups", BACKUPS),
    ("cell", CELL),
    ("checkout", CHECKOUT),
    ("chunks", CHUNKS),
    ("content-dir", CONTENT_DIR),
    ("folders", FOLDERS),
    ("gaps", REMOVALS),
    ("handed", RESTART_STATE),
    ("holds", HOLDS),
    ("host-names", HOST_NAMES),
    ("journal", JOURNAL),
    ("known-folders", KNOWN_FOLDERS),
    ("last-start", LAST_START),
    ("lfs-heads", LFS_HEADS),
    ("lfs-locks", LFS_LOCKS),
    ("link-targets", LINK_TARGETS),
    ("manifests", MANIFESTS),
    ("merge", MERGE),
    ("notices", NOTICES),
    ("objects", OBJECTS),
    ("ordering", ORDERING),
    ("origin", ORIGIN),
    ("packed-overlays", PACKED_OVERLAYS),
    ("pins", PINS),
    ("promises", PROMISES),
    ("records", RECORDS),
    ("refs", REFS),
    ("retention", RETENTION),
    ("retention-ledger", RETENTION_LEDGER),
    ("settings", SETTINGS),
    ("ssh-keys", SSH_KEYS),
    ("state-text", STATE_TEXT),
    ("stopped", STOP_RECORD),
    ("tokens", TOKENS),
    ("tries", TRIES),
    ("uncorrected", UNCORRECTED),
    ("unfinished", UNFINISHED),
    ("uploads", UPLOADS),
];
