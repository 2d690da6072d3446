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
    /// The file at this path has conflict copies.
    Contested(&'static str),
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

/// A SQLite database that one side has renamed while another wrote its log. SQLite has rules of its own for all else.
pub(super) static RENAMED_SQLITE: StoreFormat = StoreFormat {
    id: "sqlite",
    noun: "SQLite database",
    shape: StoreShape::File {
        markers: &[],
        logs: &["-wal"],
        uncounted: &["-shm"],
    },
};

/// The pattern of LevelDB's logs.
const NUMBERED_LOG: &str = "[0-9][0-9][0-9][0-9][0-9]*[0-9].log";

/// The patterns of the subdirectories in which RocksDB may keep those logs.
const LOG_DIRECTORIES: [&str; 2] = ["[wW][aA][lL]", "wal_dir"];

/// The formats that need no attribute. The first row that fits a file wins.
pub(super) static FORMATS: [StoreFormat; 12] = [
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
                NUMBERED_LOG,
                "[0-9]*[0-9].ldb",
                "[0-9]*[0-9].sst",
                "[0-9]*[0-9].blob",
                "[0-9]*[0-9].dbtmp",
                "LOCK",
                "LOG",
                "LOG.old*",
                LOG_DIRECTORIES[0],
                LOG_DIRECTORIES[1],
                "blob_dir",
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
                DirectoryMarker::AnyStarting("hints.[0-9]*", b""),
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
    // The files of a vault are independent, and merge well. Only a directory that two nodes have created has names
    // that are encrypted in two ways.
    StoreFormat {
        id: "gocryptfs",
        noun: "directory of a gocryptfs vault",
        shape: StoreShape::Directory {
            markers: &[DirectoryMarker::Contested("gocryptfs.diriv")],
            members: &["*"],
            uncounted: &[],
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
                FileMarker::Named(&["*.mdb", "*.lmdb", "*.db"]),
                FileMarker::Beside("-lock"),
            ]],
            logs: &[],
            uncounted: &["-lock"],
        },
    },
];

/// The locks that programs remove when they end, each with the id of its format.
const SESSION_LOCKS: [(&str, &str); 5] = [
    ("postgresql", "postmaster.pid"),
    ("mercurial", "wlock"),
    ("mercurial", "store/lock"),
    ("borg", "lock.exclusive"),
    ("git", "**/*.lock"),
];

/// Returns the file that a store has beside a log of this name. Rules for local paths often match such logs.
#[must_use]
pub fn owner_of_log(name: &[u8]) -> Option<LogOwner<'_>> {
    if matches(NUMBERED_LOG, name) {
        return Some(LogOwner::Marker(b"CURRENT"));
    }
    name.strip_suffix(b".wal").map(LogOwner::OpenFile)
}

/// Returns whether the logs in a directory of this name may have their [`LogOwner::Marker`] in the directory above.
#[must_use]
pub fn is_log_directory(name: &[u8]) -> bool {
    matches_any(&LOG_DIRECTORIES, name)
}

/// The file that shows a name in the same directory to be the log of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogOwner<'a> {
    /// The file only has to exist.
    Marker(&'static [u8]),
    /// The program has the file open for writing.
    OpenFile(&'a [u8]),
}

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
        let others = [&DECLARED_DIRECTORY, &DECLARED_FILE, &RENAMED_SQLITE];
        FORMATS.iter().chain(others).find(|row| row.id == id)
    }

    /// Lists the formats of which a file of any name is a store while it has a log.
    pub(super) fn marked_by_a_log() -> impl Iterator<Item = &'static Self> {
        let is_log = |list: &&[FileMarker]| matches!(list, [FileMarker::Beside(_)]);
        FORMATS.iter().filter(move |format| {
            matches!(format.shape, StoreShape::File { markers, .. } if markers.iter().any(is_log))
        })
    }

    /// Returns whether a store of this format is a directory, rather than a file with its logs.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        matches!(self.shape, StoreShape::Directory { .. })
    }

    /// Returns whether a member with this key exists only while a program uses the store. Such a program need not have a
    /// file open.
    #[must_use]
    pub fn is_session_lock(&self, key: &[u8]) -> bool {
        let mut locks = SESSION_LOCKS.iter();
        locks.any(|(id, pattern)| *id == self.id && matches(pattern, key))
    }

    /// Returns what a person has to do outside the store after settling it.
    #[must_use]
    pub fn advice_after_settling(&self) -> Option<&'static str> {
        (self.id == "borg").then_some(
            "borg refuses a repository that is older than its cache. On each machine whose side you have not taken, \
             remove the directories that have the repository's id as their name from ~/.cache/borg and \
             ~/.config/borg/security. If the repository is encrypted, make a new one for further backups, because the \
             sides may have encrypted different data with the same counters",
        )
    }

    /// Returns whether a symbolic link among the data stands for data of the store that lies elsewhere.
    #[must_use]
    pub fn follows_links(&self) -> bool {
        !matches!(self.shape, StoreShape::Directory { members: ["*"], .. })
    }

    /// Lists the endings that the members of a file add to its name. The empty ending comes last.
    pub fn endings(&self) -> impl Iterator<Item = &'static str> {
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
    pub fn part_of(&self, key: &[u8]) -> Option<MemberPart> {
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
