//! The table of the stores that cellfs recognizes.
//!
//! No merge depends on the table, so a row may change in any release. A note names its row by `id`.

use gix_glob::wildmatch;

/// One sign of a directory that is a store.
#[derive(Debug)]
pub(super) enum DirectoryMarker {
    /// The directory has this name.
    Named(&'static str),
    /// The directory has an entry at this path.
    Entry(&'static str),
    /// The file at this path begins with these bytes.
    Starting(&'static str, &'static [u8]),
    /// A file whose name matches the pattern begins with these bytes.
    AnyStarting(&'static str, &'static [u8]),
    /// The file `config` names a format of git that cellfs does not know, or its versions name different hash functions.
    UnknownGitFormat,
}

/// One sign of a file that is a store.
#[derive(Debug)]
pub(super) enum FileMarker {
    /// The name matches one of these patterns.
    Named(&'static [&'static str]),
    /// The file exists, and so does a file of the same name with this ending.
    Beside(&'static str),
}

/// How to recognize a store, and which files it has.
#[derive(Debug)]
pub(super) enum StoreShape {
    Directory {
        /// All of these must be there. The cheap ones come first.
        markers: &'static [DirectoryMarker],
        /// Patterns of the entries that belong to the store, with all below them.
        members: &'static [&'static str],
        /// Patterns of the paths whose changes do not count, with all below them.
        uncounted: &'static [&'static str],
    },
    File {
        /// All markers of one of these lists must be there.
        markers: &'static [&'static [FileMarker]],
        /// The endings that the logs add to the name.
        logs: &'static [&'static str],
        /// The endings of the members whose changes do not count.
        uncounted: &'static [&'static str],
    },
}

/// A row of the table.
#[derive(Debug)]
pub struct StoreFormat {
    /// The name in notes and in JSON.
    pub id: &'static str,
    /// The name for people.
    pub noun: &'static str,
    pub(super) shape: StoreShape,
}

/// The attribute of `.gitattributes` that declares a store, or exempts one.
pub const ATTRIBUTE: &str = "store";

/// A directory with the [`ATTRIBUTE`].
pub(super) static DECLARED_DIRECTORY: StoreFormat = StoreFormat {
    id: "declared-directory",
    noun: "store",
    shape: StoreShape::Directory {
        markers: &[],
        members: &["*"],
        uncounted: &[],
    },
};

/// A file with the [`ATTRIBUTE`].
pub(super) static DECLARED_FILE: StoreFormat = StoreFormat {
    id: "declared-file",
    noun: "store",
    shape: StoreShape::File {
        markers: &[],
        logs: &["-wal", "-journal", "-log", ".wal", ".journal", ".log"],
        uncounted: &["-shm", "-lock", ".lock"],
    },
};

/// The formats that need no attribute. The first row that fits a file wins.
pub(super) static FORMATS: [StoreFormat; 11] = [
    StoreFormat {
        id: "leveldb",
        noun: "LevelDB or RocksDB database",
        shape: StoreShape::Directory {
            markers: &[DirectoryMarker::Starting("CURRENT", b"MANIFEST-")],
            members: &[
                "CURRENT",
                "CURRENT.*",
                "MANIFEST-[0-9]*",
                "OPTIONS-[0-9]*",
                "IDENTITY",
                "[0-9][0-9][0-9][0-9][0-9]*[0-9].log",
                "[0-9]*[0-9].ldb",
                "[0-9]*[0-9].sst",
                "[0-9]*[0-9].blob",
                "[0-9]*[0-9].dbtmp",
                "LOCK",
                "LOG",
                "LOG.old*",
            ],
            uncounted: &["LOCK", "LOG", "LOG.old*"],
        },
    },
    StoreFormat {
        id: "lmdb",
        noun: "LMDB database",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Entry("data.mdb"),
                DirectoryMarker::Entry("lock.mdb"),
            ],
            members: &["data.mdb", "lock.mdb"],
            uncounted: &["lock.mdb"],
        },
    },
    StoreFormat {
        id: "postgresql",
        noun: "PostgreSQL data directory",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Entry("PG_VERSION"),
                DirectoryMarker::Entry("global/pg_control"),
            ],
            members: &[
                "PG_VERSION",
                "base",
                "global",
                "pg_commit_ts",
                "pg_dynshmem",
                "pg_logical",
                "pg_multixact",
                "pg_notify",
                "pg_replslot",
                "pg_serial",
                "pg_snapshots",
                "pg_stat",
                "pg_stat_tmp",
                "pg_subtrans",
                "pg_tblspc",
                "pg_twophase",
                "pg_wal",
                "pg_xact",
                "backup_label*",
                "tablespace_map*",
                "*.signal",
                "postmaster.opts",
                "postmaster.pid",
            ],
            uncounted: &[
                "pg_stat/*",
                "pg_stat_tmp/*",
                "**/pg_internal.init*",
                "postmaster.*",
            ],
        },
    },
    StoreFormat {
        id: "mercurial",
        noun: "Mercurial repository",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Named(".hg"),
                DirectoryMarker::Entry("requires"),
            ],
            members: &["*"],
            uncounted: &[
                "cache",
                "wcache",
                "lock",
                "wlock",
                "store/lock",
                "blackbox.log*",
            ],
        },
    },
    StoreFormat {
        id: "subversion",
        noun: "Subversion repository",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Entry("format"),
                DirectoryMarker::Entry("db/fs-type"),
                DirectoryMarker::Entry("db/uuid"),
            ],
            members: &["format", "db", "locks"],
            uncounted: &["locks", "db/*-lock"],
        },
    },
    StoreFormat {
        id: "subversion-working-copy",
        noun: "Subversion working copy",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Named(".svn"),
                DirectoryMarker::Entry("wc.db"),
            ],
            members: &["*"],
            uncounted: &["tmp/*"],
        },
    },
    StoreFormat {
        id: "borg",
        noun: "borg repository",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Entry("data"),
                DirectoryMarker::Starting("config", b"[repository]"),
            ],
            members: &[
                "config",
                "config.old",
                "data",
                "nonce",
                "transactions",
                "hints.[0-9]*",
                "index.[0-9]*",
                "integrity.[0-9]*",
                "lock.exclusive*",
                "lock.roster",
            ],
            uncounted: &["lock.*"],
        },
    },
    StoreFormat {
        id: "lucene",
        noun: "Lucene index",
        shape: StoreShape::Directory {
            markers: &[DirectoryMarker::AnyStarting(
                "segments_*",
                b"\x3f\xd7\x6c\x17",
            )],
            members: &[
                "segments_*",
                "pending_segments_*",
                "segments.gen",
                "_[0-9a-z]*.*",
                "write.lock",
            ],
            uncounted: &["write.lock"],
        },
    },
    StoreFormat {
        id: "git",
        noun: "git repository",
        shape: StoreShape::Directory {
            markers: &[
                DirectoryMarker::Entry("HEAD"),
                DirectoryMarker::Entry("objects"),
                DirectoryMarker::UnknownGitFormat,
            ],
            members: &["*"],
            uncounted: &["**/*.lock", "**/FETCH_HEAD", "gc.pid", "gc.log"],
        },
    },
    StoreFormat {
        id: "duckdb",
        noun: "DuckDB database",
        shape: StoreShape::File {
            markers: &[
                &[FileMarker::Named(&["*.duckdb", "*.ddb"])],
                &[FileMarker::Beside(".wal")],
            ],
            logs: &[".wal", ".wal.checkpoint", ".wal.recovery"],
            uncounted: &[],
        },
    },
    StoreFormat {
        id: "lmdb-file",
        noun: "LMDB database",
        shape: StoreShape::File {
            markers: &[&[
                FileMarker::Named(&["*.mdb", "*.lmdb"]),
                FileMarker::Beside("-lock"),
            ]],
            logs: &[],
            uncounted: &["-lock"],
        },
    },
];

pub(super) fn matches(pattern: &str, text: &[u8]) -> bool {
    let mode = wildmatch::Mode::NO_MATCH_SLASH_LITERAL;
    wildmatch(pattern.into(), text.into(), mode)
}

pub(super) fn matches_any(patterns: &[&str], text: &[u8]) -> bool {
    patterns.iter().any(|pattern| matches(pattern, text))
}

impl StoreFormat {
    /// Returns the row with this id. A later release may have written an id that this one lacks.
    #[must_use]
    pub fn find(id: &str) -> Option<&'static Self> {
        let declared = [&DECLARED_DIRECTORY, &DECLARED_FILE];
        FORMATS.iter().chain(declared).find(|row| row.id == id)
    }

    /// Returns whether a store of this format is a directory, rather than a file with its logs.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        matches!(self.shape, StoreShape::Directory { .. })
    }

    /// Lists the endings that the members of a file add to its name. The empty ending comes last.
    pub(super) fn endings(&self) -> impl Iterator<Item = &'static str> {
        let (logs, uncounted): (&[_], &[_]) = match self.shape {
            StoreShape::Directory { .. } => (&[], &[]),
            StoreShape::File {
                logs, uncounted, ..
            } => (logs, uncounted),
        };
        logs.iter().chain(uncounted).copied().chain([""])
    }

    /// Returns the part of a file in a store, or `None` if the file is no member. `key` is the path below the
    /// store's directory, or the ending after the name of the store's file.
    pub(super) fn part_of(&self, key: &[u8]) -> Option<MemberPart> {
        let is_uncounted = match self.shape {
            StoreShape::Directory {
                members, uncounted, ..
            } => {
                let top = key.split(|byte| *byte == b'/').next()?;
                if top.is_empty() || !matches_any(members, top) {
                    return None;
                }
                let slashes = (0..key.len()).filter(|at| key[*at] == b'/');
                let mut ancestors = slashes.chain([key.len()]).map(|end| &key[..end]);
                ancestors.any(|path| matches_any(uncounted, path))
            }
            StoreShape::File { uncounted, .. } => {
                let ending = self.endings().find(|ending| ending.as_bytes() == key)?;
                uncounted.contains(&ending)
            }
        };
        Some(if is_uncounted {
            MemberPart::Uncounted
        } else {
            MemberPart::Data
        })
    }
}

/// What a member means to its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberPart {
    /// A change of the file is a change of the store.
    Data,
    /// A lock or a cache, whose changes do not count.
    Uncounted,
}
