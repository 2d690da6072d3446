//! Persistent git-lfs locks of a volume.
//!
//! Invariants: a path has at most a single lock. Ids increase and are never reused. A change
//! becomes visible only after an atomic, durable rewrite of the file, and is rolled back on
//! failure. A damaged file causes an error and is left untouched. The whole table, at most
//! [`LOCKS_MAX`] locks, is held in memory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use cellfs_base::{calendar, format, state_text};
use cellfs_model::lease::LeaseRefusal;
use serde::{Deserialize, Serialize};

use super::{LOCK_PATH_BYTES_MAX, LOCKS_MAX};

/// A lock on a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LfsLock {
    /// The path relative to the volume root.
    pub(super) path: String,
    /// Creation time in seconds since 1970.
    pub(super) since: i64,
    /// The owner's display name.
    pub(super) owner: String,
}

impl LfsLock {
    /// Returns the lock in the JSON format of the git-lfs API.
    pub(super) fn to_api_json(&self, id: u64) -> serde_json::Value {
        serde_json::json!({
            "id": id.to_string(),
            "path": self.path,
            "locked_at": calendar::format_utc(self.since).replacen(' ', "T", 1),
            "owner": { "name": self.owner },
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct LfsLocksFile {
    v: u8,
    next: u64,
    locks: BTreeMap<u64, LfsLock>,
}

/// Error from locking or unlocking.
#[derive(Debug, thiserror::Error)]
pub(super) enum LfsLockError {
    #[error("{} is locked already", .1.path)]
    AlreadyLocked(u64, LfsLock),
    #[error("{0:?} is not a valid file path")]
    Path(String),
    #[error(
        "the volume has reached the limit of {LOCKS_MAX} locks; release some with `git lfs \
         unlock`"
    )]
    TooMany,
    #[error("there is no lock {0}")]
    Absent(u64),
    #[error("the lock is held by {0}; use `git lfs unlock --force` to remove it")]
    NotOwner(String),
    #[error("breaking the lock of {0} needs a token with --rights admin")]
    NotAdmin(String),
    #[error("could not {0}")]
    Io(&'static str, #[source] io::Error),
    #[error(transparent)]
    Voters(#[from] LeaseRefusal),
}

/// A page of a lock listing.
#[derive(Debug, Default)]
pub(super) struct LfsLockPage {
    pub(super) locks: Vec<(u64, LfsLock)>,
    /// The first id of the next page, if any.
    pub(super) next: Option<u64>,
}

impl LfsLockPage {
    /// Fills the page up to `limit` with locks whose ids ascend and follow all of its own.
    pub(super) fn fill(&mut self, mut locks: impl Iterator<Item = (u64, LfsLock)>, limit: usize) {
        if self.next.is_none() {
            let room = limit.saturating_sub(self.locks.len());
            self.locks.extend(locks.by_ref().take(room));
            self.next = locks.next().map(|(id, _)| id);
        }
    }
}

/// The locks of a volume, backed by a file.
#[derive(Debug)]
pub(super) struct LfsLockTable {
    path: PathBuf,
    stored: LfsLocksFile,
}

impl LfsLockTable {
    /// Loads the locks. A missing file means no locks.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let stored = match state_text::read(path) {
            Ok(Some(text)) => serde_json::from_str(&text).map_err(io::Error::from),
            Ok(None) => Ok(LfsLocksFile {
                v: format::LFS_LOCKS,
                next: 1,
                locks: BTreeMap::new(),
            }),
            Err(e) => Err(e),
        };
        let stored = stored.and_then(|k| match k.v {
            format::LFS_LOCKS => Ok(k),
            v => Err(io::Error::other(format!("unsupported format version {v}"))),
        });
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        Ok(Self {
            path: path.to_owned(),
            stored: stored.map_err(named)?,
        })
    }

    fn write(&self) -> Result<(), LfsLockError> {
        let text = serde_json::to_string(&self.stored).map_err(io::Error::from);
        text.and_then(|text| state_text::write(&self.path, &text))
            .map_err(|e| LfsLockError::Io("write the locks", e))
    }

    /// Fails unless `path` is valid and has no lock in this table.
    pub(super) fn require_free(&self, path: &str) -> Result<(), LfsLockError> {
        if !is_path(path) {
            return Err(LfsLockError::Path(path.chars().take(200).collect()));
        }
        match self.stored.locks.iter().find(|(_, l)| l.path == path) {
            Some((id, lock)) => Err(LfsLockError::AlreadyLocked(*id, lock.clone())),
            None => Ok(()),
        }
    }

    /// Takes a lock.
    pub(super) fn lock(
        &mut self,
        path: &str,
        owner: &str,
        now: i64,
    ) -> Result<(u64, LfsLock), LfsLockError> {
        self.require_free(path)?;
        if self.stored.locks.len() >= LOCKS_MAX {
            return Err(LfsLockError::TooMany);
        }
        let id = self.stored.next;
        let lock = LfsLock {
            path: path.to_owned(),
            since: now,
            owner: owner.to_owned(),
        };
        self.stored.locks.insert(id, lock.clone());
        self.stored.next += 1;
        if let Err(e) = self.write() {
            self.stored.locks.remove(&id);
            return Err(e);
        }
        Ok((id, lock))
    }

    /// Releases a lock. Releasing the lock of a different owner requires `force`.
    pub(super) fn unlock(
        &mut self,
        id: u64,
        owner: &str,
        force: bool,
    ) -> Result<LfsLock, LfsLockError> {
        let lock = self.stored.locks.get(&id).ok_or(LfsLockError::Absent(id))?;
        if lock.owner != owner && !force {
            return Err(LfsLockError::NotOwner(lock.owner.clone()));
        }
        let lock = lock.clone();
        self.stored.locks.remove(&id);
        if let Err(e) = self.write() {
            self.stored.locks.insert(id, lock);
            return Err(e);
        }
        Ok(lock)
    }

    /// Returns up to `limit` matching locks in id order, starting at the id `from`.
    pub(super) fn list(
        &self,
        from: u64,
        limit: usize,
        is_wanted: impl Fn(u64, &LfsLock) -> bool,
    ) -> LfsLockPage {
        let all = self.stored.locks.range(from..);
        let wanted = all.filter(|(id, l)| is_wanted(**id, l));
        let mut page = LfsLockPage::default();
        page.fill(wanted.map(|(id, lock)| (*id, lock.clone())), limit);
        page
    }
}

/// Returns whether `path` is a normalized path relative to the volume root.
fn is_path(path: &str) -> bool {
    let is_name = |n: &str| !n.is_empty() && n != "." && n != "..";
    path.len() <= LOCK_PATH_BYTES_MAX && !path.contains('\0') && path.split('/').all(is_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &tempfile::TempDir) -> LfsLockTable {
        LfsLockTable::open(&dir.path().join("locks")).unwrap()
    }

    #[test]
    fn locks_are_exclusive_and_persistent() {
        let dir = tempfile::tempdir().unwrap();
        let mut locks = open(&dir);
        let (id, lock) = locks.lock("a/b", "anna", 7).unwrap();
        assert_eq!(
            lock.to_api_json(id),
            serde_json::json!({
                "id": "1", "path": "a/b", "locked_at": "1970-01-01T00:00:07Z",
                "owner": { "name": "anna" },
            })
        );
        let mut locks = open(&dir);
        let again = locks.lock("a/b", "ben", 8);
        assert!(matches!(again, Err(LfsLockError::AlreadyLocked(1, l)) if l == lock));
        assert!(
            matches!(locks.unlock(1, "ben", false), Err(LfsLockError::NotOwner(o)) if o == "anna")
        );
        assert!(matches!(
            locks.unlock(2, "ben", true),
            Err(LfsLockError::Absent(2))
        ));
        assert_eq!(locks.unlock(1, "ben", true).unwrap(), lock);
        // Ids are never reused.
        let mut locks = open(&dir);
        assert_eq!(locks.lock("a/b", "ben", 8).unwrap().0, 2);
        assert_eq!(locks.unlock(2, "ben", false).unwrap().owner, "ben");
    }

    #[test]
    fn pagination_is_stable_under_concurrent_unlocks() {
        let dir = tempfile::tempdir().unwrap();
        let mut locks = open(&dir);
        for n in 0..10 {
            locks.lock(&format!("f{n}"), "anna", n).unwrap();
        }
        let mut seen = Vec::new();
        let mut from = 0;
        loop {
            let page = locks.list(from, 3, |_, l| l.path != "f4");
            seen.extend(page.locks.iter().map(|(id, _)| *id));
            let Some(next) = page.next else { break };
            from = next;
            // Remove the first lock of the next page.
            let _ = locks.unlock(next, "anna", false);
        }
        assert_eq!(seen, [1, 2, 3, 6, 7, 8, 10]);
        assert_eq!(locks.list(0, 3, |id, _| id == 4).locks.len(), 0);
        assert_eq!(locks.list(0, 3, |id, _| id == 8).next, None);
    }

    #[test]
    fn invalid_paths_cannot_be_locked() {
        let dir = tempfile::tempdir().unwrap();
        let mut locks = open(&dir);
        let long = "a".repeat(LOCK_PATH_BYTES_MAX + 1);
        for bad in ["", "/a", "a/", "a//b", "../a", "a/./b", "a\0b", &long] {
            let done = locks.lock(bad, "anna", 0);
            assert!(matches!(done, Err(LfsLockError::Path(_))), "{bad}");
        }
    }

    #[test]
    fn damaged_file_fails_and_failed_writes_roll_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("locks");
        for bad in ["{", "[]", "{\"v\":2,\"next\":1,\"locks\":{}}"] {
            state_text::write(&path, bad).unwrap();
            let said = LfsLockTable::open(&path).unwrap_err().to_string();
            assert!(said.contains("locks"), "{said}");
            assert_eq!(state_text::read_or_empty(&path), bad);
        }
        std::fs::remove_file(&path).unwrap();
        let mut locks = open(&dir);
        locks.lock("a", "anna", 0).unwrap();
        std::fs::create_dir(dir.path().join("locks.new")).unwrap();
        assert!(matches!(
            locks.lock("b", "anna", 0),
            Err(LfsLockError::Io(_, _))
        ));
        assert!(matches!(
            locks.unlock(1, "anna", false),
            Err(LfsLockError::Io(_, _))
        ));
        let paths = |l: &LfsLockTable| -> Vec<String> {
            let page = l.list(0, 9, |_, _| true);
            page.locks.into_iter().map(|(_, l)| l.path).collect()
        };
        assert_eq!(paths(&locks), ["a"]);
        assert_eq!(paths(&open(&dir)), ["a"]);
    }
}
