//! What large files are to this node: whether what is here of one counts as a copy.
//!
//! A file *counts* when all of it was here once, written, added or kept: its bytes stay until others
//! have promised to keep theirs ([`crate::copies`]), also if some of them were damaged since. It is
//! *away* when they have, or when never all of it was here and it is not wanted: what is here of it
//! is a cache, and may go at any time. Of all others nothing is known: they are on their way, or
//! were whole before this was noted.
//!
//! Invariant: what is committed or added here counts, durable, before anybody is told that it lasts.
//! That a file went away may be forgotten by a crash: it counts then as it did. Threads: any.
//!
//! The file `away` is `cellfsA1`, then records of 25 bytes: 1 if the file is away, 2 if it counts, 0
//! if nothing is known any more, the head of its manifest, and the CRC-32 of both. What follows the
//! last sound record is cut off by the next write.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Volume, VolumeResult};
use crate::base::format;
use crate::base::id::Oid;
use crate::base::record_file::RecordFile;

const MAGIC: &[u8; 8] = b"cellfsA1";
const _: () = assert!(MAGIC[7] == b'0' + format::AWAY);
const BODY_BYTES: usize = 21;
/// The log is compacted when records outnumber files by more than this number.
const SLACK: u64 = 4096;

/// Whether the local content of a large file is evictable or counts as a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Is {
    Away,
    Counted,
}

fn record(head: &Oid, is: Option<Is>) -> [u8; BODY_BYTES] {
    let mut out = [0; BODY_BYTES];
    let [first, id @ ..] = &mut out;
    *first = match is {
        None => 0,
        Some(Is::Away) => 1,
        Some(Is::Counted) => 2,
    };
    id.copy_from_slice(head.as_slice());
    out
}

fn parse(body: &[u8; BODY_BYTES]) -> Option<(Oid, Option<Is>)> {
    let [first, id @ ..] = *body;
    let is = match first {
        0 => None,
        1 => Some(Is::Away),
        2 => Some(Is::Counted),
        _ => return None,
    };
    Some((Oid::from(id), is))
}

#[derive(Debug)]
struct List {
    heads: HashMap<Oid, Is>,
    file: RecordFile<BODY_BYTES>,
}

impl List {
    fn set(&mut self, head: Oid, is: Option<Is>) {
        match is {
            Some(is) => drop(self.heads.insert(head, is)),
            None => drop(self.heads.remove(&head)),
        }
    }
}

/// Persistent map from manifest head to `CopyState`. See the module documentation.
#[derive(Debug)]
pub(super) struct Away {
    list: Mutex<List>,
}

impl Away {
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let mut records = Vec::new();
        let file = RecordFile::open(path, *MAGIC, |body| parse(body).map(|r| records.push(r)))?;
        let heads = HashMap::new();
        let mut list = List { heads, file };
        for (head, is) in records {
            list.set(head, is);
        }
        let list = Mutex::new(list);
        Ok(Self { list })
    }

    fn list(&self) -> MutexGuard<'_, List> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is(&self, head: &Oid) -> Option<Is> {
        self.list().heads.get(head).copied()
    }

    /// Sets the state of every file in `heads` whose current state satisfies the predicate.
    fn set(&self, heads: &[Oid], is: Option<Is>, of: fn(Option<Is>) -> bool) -> io::Result<()> {
        let mut list = self.list();
        let mut new: Vec<Oid> = heads.to_vec();
        new.sort_unstable();
        new.dedup();
        new.retain(|h| {
            let was = list.heads.get(h).copied();
            was != is && of(was)
        });
        if new.is_empty() {
            return Ok(());
        }
        // Update memory even if the write fails: a released copy must stop counting as a replica.
        if is == Some(Is::Away) {
            new.iter().for_each(|h| list.set(*h, is));
        }
        write(&mut list, &new, is)?;
        new.iter().for_each(|h| list.set(*h, is));
        Ok(())
    }
}

fn write(list: &mut List, new: &[Oid], is: Option<Is>) -> io::Result<()> {
    let mut records: Vec<_> = new.iter().map(|head| record(head, is)).collect();
    let is_long = list.file.records() > list.heads.len() as u64 + SLACK;
    // After a failed write, memory may hold changes that the file lacks.
    if !list.file.is_torn() && !is_long {
        return list.file.append(&records);
    }
    if is.is_none() {
        records.clear();
    }
    let unchanged = (list.heads.iter()).filter(|(head, _)| new.binary_search(head).is_err());
    records.extend(unchanged.map(|(head, was)| record(head, Some(*was))));
    list.file.replace(&records)
}

impl Volume {
    /// Returns whether the local content of a large file is only cached and may be evicted.
    #[must_use]
    pub fn is_away(&self, head: &Oid) -> bool {
        self.away.is(head) == Some(Is::Away)
    }

    /// Returns whether a large file counts as a replica and must stay until peers promise to keep a
    /// copy.
    #[must_use]
    pub fn is_counted(&self, head: &Oid) -> bool {
        self.away.is(head) == Some(Is::Counted)
    }

    /// Returns the manifest heads of the retained files.
    #[must_use]
    pub fn all_counted(&self) -> Vec<Oid> {
        let list = self.away.list();
        let counted = list.heads.iter().filter(|(_, is)| **is == Is::Counted);
        counted.map(|(head, _)| *head).collect()
    }

    /// Returns the manifest heads of the cached-only files.
    #[must_use]
    pub fn all_away(&self) -> Vec<Oid> {
        let list = self.away.list();
        let away = list.heads.iter().filter(|(_, is)| **is == Is::Away);
        away.map(|(head, _)| *head).collect()
    }

    /// Marks large files that the caller found incomplete as cached. Skips files retained since,
    /// for example by a local write.
    ///
    /// # Errors
    /// Fails on an I/O error. The files then have no state after a restart.
    pub fn forgo(&self, heads: &[Oid]) -> VolumeResult<()> {
        let unknown = |was: Option<Is>| was.is_none();
        Ok(self.away.set(heads, Some(Is::Away), unknown)?)
    }

    /// Marks large files as cached. The caller must hold promises from peers to keep the files.
    ///
    /// # Errors
    /// Fails on an I/O error. The files are then retained again after a restart.
    pub fn give_away(&self, heads: &[Oid]) -> VolumeResult<()> {
        Ok(self.away.set(heads, Some(Is::Away), |_| true)?)
    }

    /// Clears the cached state of large files, so fetched content is no longer evicted.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the states unchanged.
    pub fn take_back(&self, heads: &[Oid]) -> VolumeResult<()> {
        let away = |was| was == Some(Is::Away);
        Ok(self.away.set(heads, None, away)?)
    }

    /// Durably marks complete large files as retained. Skips cached-only files.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the states unchanged.
    pub fn count_in(&self, heads: &[Oid]) -> VolumeResult<()> {
        let unknown = |was: Option<Is>| was.is_none();
        Ok(self.away.set(heads, Some(Is::Counted), unknown)?)
    }

    /// Durably marks a locally written or added large file as retained, regardless of the previous
    /// state.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving the state unchanged.
    pub fn has_written(&self, head: &Oid) -> VolumeResult<()> {
        Ok(self.away.set(&[*head], Some(Is::Counted), |_| true)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_BYTES: usize = 25;

    fn head(n: u8) -> Oid {
        Oid::from([n; 20])
    }

    fn all(a: &Away, is: Is) -> Vec<Oid> {
        let list = a.list();
        let of = list.heads.iter().filter(|(_, i)| **i == is);
        let mut all: Vec<Oid> = of.map(|(h, _)| *h).collect();
        all.sort();
        all
    }

    fn any(_: Option<Is>) -> bool {
        true
    }

    const AWAY: Option<Is> = Some(Is::Away);
    const COUNTED: Option<Is> = Some(Is::Counted);

    #[test]
    fn what_files_are_is_known_after_a_restart_and_a_damaged_end_is_cut_off() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("away");
        let a = Away::open(path.clone()).unwrap();
        assert!(a.list().heads.is_empty() && !path.exists());
        a.set(&[head(1), head(2)], AWAY, any).unwrap();
        a.set(&[head(4), head(2)], COUNTED, any).unwrap();
        a.set(&[head(3), head(2)], AWAY, any).unwrap();
        a.set(&[head(1)], None, any).unwrap();
        let again = Away::open(path.clone()).unwrap();
        assert_eq!(all(&again, Is::Away), [head(2), head(3)]);
        assert_eq!(all(&again, Is::Counted), [head(4)]);
        let whole = std::fs::read(&path).unwrap();
        for cut in 1..RECORD_BYTES {
            std::fs::write(&path, &whole[..whole.len() - cut]).unwrap();
            let cut = Away::open(path.clone()).unwrap();
            assert_eq!(all(&cut, Is::Away), [head(1), head(2), head(3)]);
            // New records must not be appended after the torn record.
            cut.set(&[head(9)], COUNTED, any).unwrap();
            cut.set(&[head(3)], None, any).unwrap();
            let again = Away::open(path.clone()).unwrap();
            assert_eq!(all(&again, Is::Away), [head(1), head(2)]);
            assert_eq!(all(&again, Is::Counted), [head(4), head(9)]);
        }
        let mut other = whole;
        other[7] = b'9';
        std::fs::write(&path, other).unwrap();
        assert!(Away::open(path).is_err());
    }

    #[test]
    fn the_list_does_not_grow_with_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("away");
        let a = Away::open(path.clone()).unwrap();
        a.set(&[head(7)], AWAY, any).unwrap();
        let many: Vec<Oid> = (0..200).map(head).filter(|h| *h != head(7)).collect();
        for _ in 0..50 {
            a.set(&many, AWAY, any).unwrap();
            a.set(&many, None, any).unwrap();
        }
        let most = (SLACK + 600) * RECORD_BYTES as u64;
        assert!(std::fs::metadata(&path).unwrap().len() < most);
        assert_eq!(all(&Away::open(path).unwrap(), Is::Away), [head(7)]);
    }

    #[test]
    fn what_the_disk_did_not_take_does_not_count() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("none/away");
        let a = Away::open(path.clone()).unwrap();
        assert!(a.set(&[head(1)], AWAY, any).is_err());
        assert_eq!(a.is(&head(1)), AWAY, "it does not count any more");
        for is in [None, COUNTED] {
            assert!(a.set(&[head(1), head(3)], is, any).is_err());
            assert_eq!(a.is(&head(1)), AWAY, "nothing says that it lasts");
            assert_eq!(a.is(&head(3)), None);
        }
        std::fs::create_dir(dir.path().join("none")).unwrap();
        a.set(&[head(1)], COUNTED, any).unwrap();
        a.set(&[head(2)], AWAY, any).unwrap();
        let again = Away::open(path).unwrap();
        assert_eq!((again.is(&head(1)), again.is(&head(2))), (COUNTED, AWAY));
    }
}
