//! The log file: frames, segments, group fsync, recovery.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use cellfs_base::durable;
use cellfs_base::encoding::encode_after;
use cellfs_base::io_error::is_disk_full;
use cellfs_base::sync::lock;

use super::entry::JournalEntry;
use super::segment::{self, FRAME_BYTES_MAX, MAGIC, SegmentRemainder};

/// A sync that extends the file also appends this many zeros. Later syncs then overwrite allocated
/// blocks, which is much cheaper than extending the file.
const PREALLOCATE_BYTES: usize = 256 << 10;
/// Subdirectory for damaged segments.
const DAMAGED_DIR: &str = "damaged";

/// A failed journal operation.
#[derive(Debug, Clone, thiserror::Error)]
pub enum JournalError {
    /// An earlier write or fsync failed; see [`crate::journal`].
    #[error("the journal is poisoned since {0}; repair the disk, then restart the node")]
    Poisoned(String),
    /// The disk is full. The entry was not appended, and the log is intact.
    #[error("no space left on the disk that holds the journal")]
    Full,
    /// The entry cannot be encoded.
    #[error("entry cannot be written: {0}")]
    Encode(String),
}

/// The contents of the journal at startup.
#[derive(Debug, Default)]
pub struct RecoveredJournal {
    /// The numbered entries, in order.
    pub entries: Vec<(u64, JournalEntry)>,
    /// Size of the incomplete entry left at the end by a crash.
    pub torn_bytes: u64,
    /// The first corruption found. After the damage, `entries` has only the self-contained entries:
    /// objects and heads.
    pub damage: Option<JournalDamage>,
}

/// The first place where the journal is damaged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalDamage {
    /// The segment.
    pub file: PathBuf,
    /// Offset of the first invalid byte.
    pub offset: u64,
    /// Number of readable operations after the damage, in any segment. The operations may depend on
    /// lost entries, and are not replayed.
    pub skipped_ops: u64,
    /// The directory that receives the damaged and later segments after recovery.
    pub kept_in: PathBuf,
}

impl std::fmt::Display for JournalDamage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} is damaged at byte {}; {} later operations are not replayed; the file is kept \
             in {}",
            self.file.display(),
            self.offset,
            self.skipped_ops,
            self.kept_in.display()
        )
    }
}

#[derive(Debug)]
struct JournalWriter {
    /// Shared with the thread that syncs, so that a sync never needs a free descriptor.
    file: Arc<File>,
    /// Offset of the end of the last complete frame.
    len: u64,
    /// End of the preallocated zeros. May be less than `len`.
    preallocated: u64,
    /// Number of the next entry.
    next: u64,
    /// First entry numbers of the segments, oldest first. The last segment is active.
    segments: Vec<u64>,
    /// A durable preamble summarizes the entries below this number.
    summarized: u64,
    /// Segments to move to `damaged/` instead of deleting.
    damaged: Vec<u64>,
    poison: Option<String>,
    buf: Vec<u8>,
}

impl JournalWriter {
    fn check_poison(&self) -> Result<(), JournalError> {
        self.poison
            .clone()
            .map_or(Ok(()), |why| Err(JournalError::Poisoned(why)))
    }
}

#[derive(Debug, Default)]
struct JournalSyncState {
    /// Entries below this number are durable.
    upto: u64,
    /// An fsync is in progress.
    busy: bool,
}

/// See [`crate::journal`].
#[derive(Debug)]
pub struct Journal {
    dir: PathBuf,
    tail: Mutex<JournalWriter>,
    durable: Mutex<JournalSyncState>,
    synced: Condvar,
}

fn segment_path(dir: &Path, first: u64) -> PathBuf {
    dir.join(format!("{first:016x}.log"))
}

/// Adds the frame of an entry to `bytes`.
fn append_frame(mut bytes: Vec<u8>, entry: &JournalEntry) -> Result<Vec<u8>, JournalError> {
    let start = bytes.len();
    bytes.extend_from_slice(&[0; 8]);
    let mut bytes = encode_after(bytes, entry).map_err(|e| JournalError::Encode(e.to_string()))?;
    let (head, payload) = bytes[start..].split_at_mut(8);
    let len = u32::try_from(payload.len())
        .ok()
        .filter(|l| *l <= FRAME_BYTES_MAX)
        .ok_or_else(|| JournalError::Encode(format!("{} bytes", payload.len())))?;
    let crc = crc32fast::hash(payload);
    head.copy_from_slice([len, crc].map(u32::to_le_bytes).as_flattened());
    Ok(bytes)
}

fn create_segment(dir: &Path, first: u64) -> io::Result<File> {
    let mut f = OpenOptions::new()
        .create(true)
        .truncate(true)
        .read(true)
        .write(true)
        .open(segment_path(dir, first))?;
    let done = f
        .write_all(MAGIC)
        .and_then(|()| f.sync_all())
        .and_then(|()| durable::sync_dir(dir));
    if let Err(e) = done {
        // Appends continue in the previous segment.
        if let Err(e) = fs::remove_file(segment_path(dir, first)) {
            tracing::debug!(error = %e, first, "cannot delete an empty journal segment");
        }
        return Err(e);
    }
    Ok(f)
}

/// The combined result of reading the segments.
#[derive(Debug, Default)]
struct SegmentScan {
    found: RecoveredJournal,
    /// Number of the next entry.
    next: u64,
    /// The segments still on disk.
    kept: Vec<u64>,
    /// Length of the valid part of the last segment.
    valid_len: u64,
    damaged: Vec<u64>,
    /// Empty segments that a failed rotation has left behind.
    unused: Vec<PathBuf>,
}

/// Reads all segments, and changes nothing.
fn scan_segments(dir: &Path) -> io::Result<SegmentScan> {
    let mut segments: Vec<u64> = fs::read_dir(dir)?
        .filter_map(|e| {
            let n = e.ok()?.file_name().into_string().ok()?;
            u64::from_str_radix(n.strip_suffix(".log")?, 16).ok()
        })
        // Entries are numbered from 1. A file with the number 0 has only a line of text.
        .filter(|first| *first > 0)
        .collect();
    segments.sort_unstable();
    let mut r = SegmentScan {
        next: 1,
        ..SegmentScan::default()
    };
    let last = segments.last().copied();
    let mut upto = 0;
    for first in segments {
        let path = segment_path(dir, first);
        let s = segment::read(&fs::read(&path)?);
        if s.rest == SegmentRemainder::UnknownVersion {
            let why = format!("{} was written by another version", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let is_next = r.kept.is_empty() || first == r.next;
        let is_last = Some(first) == last;
        if s.entries.is_empty() && s.rest == SegmentRemainder::Empty && !(is_next && is_last) {
            // Left over from a failed rotation, after which the previous segment stayed active.
            r.unused.push(path);
            continue;
        }
        let (after_damage, damaged) = match s.rest {
            SegmentRemainder::Damaged(entries) => (entries, true),
            // A segment is synced before rotation, so a torn end in an older segment is damage.
            SegmentRemainder::Torn(n) => {
                r.found.torn_bytes += n;
                (Vec::new(), !is_last)
            }
            SegmentRemainder::Empty | SegmentRemainder::UnknownVersion => (Vec::new(), false),
        };
        // If earlier entries are missing, the whole segment counts as following the damage.
        let sound = if is_next && r.found.damage.is_none() {
            s.entries.len()
        } else {
            0
        };
        if !is_next || damaged {
            r.found.damage.get_or_insert_with(|| JournalDamage {
                file: path,
                offset: if is_next { s.valid_len } else { 0 },
                skipped_ops: 0,
                kept_in: dir.join(DAMAGED_DIR),
            });
        }
        let mut number = first.max(r.next);
        for (n, e) in s.entries.into_iter().chain(after_damage).enumerate() {
            if let Some(c) = e.head_record() {
                upto = upto.max(c.upto);
            }
            match (&e, &mut r.found.damage) {
                (JournalEntry::Op(_), Some(d)) if n >= sound => d.skipped_ops += 1,
                _ => r.found.entries.push((number, e)),
            }
            number += 1;
        }
        r.next = r.next.max(number);
        if r.found.damage.is_some() {
            r.damaged.push(first);
        }
        r.valid_len = s.valid_len;
        r.kept.push(first);
    }
    if r.found.damage.is_some() {
        // The number of lost entries is unknown. New entries must not get numbers that a head
        // record covers.
        r.next = r.next.max(upto + 1);
        // The new segment must not take the name of a damaged one that has no valid entry.
        r.next = r.next.max(r.damaged.last().map_or(0, |first| first + 1));
    }
    Ok(r)
}

impl Journal {
    /// Reads the entries of the journal in `dir` without changing the journal.
    ///
    /// # Errors
    /// See [`Journal::open`].
    pub fn read(dir: &Path) -> io::Result<RecoveredJournal> {
        Ok(scan_segments(dir)?.found)
    }

    /// Opens the journal in `dir` and reads the entries.
    ///
    /// # Errors
    /// Fails on an I/O error or an unsupported format version. A torn end is not an error, since
    /// the entry was never acknowledged. Damage is reported in [`RecoveredJournal`].
    pub fn open(dir: &Path) -> io::Result<(Self, RecoveredJournal)> {
        durable::create_dirs(dir)?;
        let SegmentScan {
            found,
            next,
            kept: mut segments,
            mut valid_len,
            damaged,
            unused,
        } = scan_segments(dir)?;
        // A crash during `rewrite_before` can leave the copy of a segment.
        let copies = segments
            .iter()
            .map(|first| segment_path(dir, *first).with_extension("log.new"));
        for path in unused
            .into_iter()
            .chain(copies.filter(|copy| copy.exists()))
        {
            fs::remove_file(path)?;
            durable::sync_dir(dir)?;
        }

        let file = match segments.last() {
            Some(first) if valid_len > 0 && found.damage.is_none() => {
                let path = segment_path(dir, *first);
                let mut f = OpenOptions::new().read(true).write(true).open(path)?;
                f.set_len(valid_len)?;
                f.seek(SeekFrom::End(0))?;
                f.sync_all()?;
                f
            }
            _ => {
                segments.retain(|k| *k != next);
                segments.push(next);
                valid_len = MAGIC.len() as u64;
                create_segment(dir, next)?
            }
        };
        let tail = JournalWriter {
            file: Arc::new(file),
            len: valid_len,
            preallocated: valid_len,
            next,
            segments,
            summarized: 0,
            damaged,
            poison: None,
            buf: Vec::new(),
        };
        let journal = Self {
            dir: dir.to_owned(),
            tail: Mutex::new(tail),
            durable: Mutex::new(JournalSyncState {
                upto: next,
                busy: false,
            }),
            synced: Condvar::new(),
        };
        Ok((journal, found))
    }

    fn tail(&self) -> MutexGuard<'_, JournalWriter> {
        // A panic during an append leaves at most a torn frame beyond `len`.
        lock(&self.tail)
    }

    /// Appends an entry and returns the entry number. The entry survives a process crash, but needs
    /// a sync to survive a power loss.
    ///
    /// # Errors
    /// See [`JournalError`]. The entry is not appended.
    pub fn append(&self, entry: &JournalEntry) -> Result<u64, JournalError> {
        let mut t = self.tail();
        t.check_poison()?;
        let mut buf = std::mem::take(&mut t.buf);
        buf.clear();
        let buf = append_frame(buf, entry)?;
        let len = buf.len() as u64;
        let done = t.file.write_all(&buf);
        t.buf = buf;
        done.map_err(|e| undo_failed_append(&mut t, &e))?;
        t.len += len;
        t.next += 1;
        Ok(t.next - 1)
    }

    /// Number of the last entry appended.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.tail().next - 1
    }

    /// Returns whether an entry is durable.
    #[must_use]
    pub fn is_durable(&self, number: u64) -> bool {
        lock(&self.durable).upto > number
    }

    /// Returns the directory that keeps damaged segments. The directory exists only after damage.
    #[must_use]
    pub fn damaged_dir(&self) -> PathBuf {
        self.dir.join(DAMAGED_DIR)
    }

    /// Returns the reason if the journal is poisoned.
    #[must_use]
    pub fn poisoned(&self) -> Option<String> {
        self.tail().poison.clone()
    }

    /// Waits until the entries up to `number` are durable.
    ///
    /// # Errors
    /// Fails if the fsync fails or the journal is poisoned.
    pub fn sync(&self, number: u64) -> Result<(), JournalError> {
        let mut d = lock(&self.durable);
        // Group sync: an fsync in progress may cover `number`, so wait for the result first.
        loop {
            self.tail().check_poison()?;
            if d.upto > number {
                return Ok(());
            }
            if !d.busy {
                break;
            }
            d = self.synced.wait(d).unwrap_or_else(PoisonError::into_inner);
        }
        d.busy = true;
        drop(d);
        let (file, next) = {
            let mut t = self.tail();
            preallocate(&mut t);
            (t.file.clone(), t.next)
        };
        let done = file.sync_data();
        if let Err(e) = &done {
            self.poison(&format!("an fsync failed: {e}"));
        }

        let mut d = lock(&self.durable);
        debug_assert!(d.busy, "one thread syncs at a time");
        d.busy = false;
        if done.is_ok() {
            d.upto = d.upto.max(next);
        }
        drop(d);
        self.synced.notify_all();
        self.tail().check_poison()
    }

    /// Stops all further appends.
    pub fn poison(&self, why: &str) {
        tracing::error!(why, "journal poisoned");
        let mut t = self.tail();
        t.poison.get_or_insert_with(|| why.to_owned());
    }

    /// Returns the length of the active segment.
    #[must_use]
    pub fn active_bytes(&self) -> u64 {
        self.tail().len
    }

    /// Returns whether the last rotation has had to keep an earlier segment.
    #[must_use]
    pub fn has_spare_segments(&self) -> bool {
        let t = self.tail();
        t.segments
            .first()
            .is_some_and(|first| *first < t.summarized)
    }

    /// Drops the segments entirely below `first_needed`, as far as a preamble summarizes them.
    pub fn trim(&self, first_needed: u64) {
        let summarized = self.tail().summarized;
        self.drop_before(first_needed.min(summarized));
    }

    /// Starts a new segment with `preamble`, which must summarize the earlier segments, and [trims](Self::trim) the
    /// journal. Returns the new segment's first number.
    ///
    /// # Errors
    /// See [`Journal::append`].
    pub fn rotate(
        &self,
        first_needed: u64,
        preamble: Vec<JournalEntry>,
    ) -> Result<u64, JournalError> {
        let first = self.begin_segment()?;
        let mut last = first;
        for e in preamble {
            last = self.append(&e)?;
        }
        self.sync(last)?;
        self.tail().summarized = first;
        self.trim(first_needed);
        Ok(first)
    }

    /// Lets `edit` change each entry of the closed segments below the entry `end`. The entries keep their numbers, and
    /// each segment is replaced atomically. No segment may be dropped meanwhile.
    pub fn rewrite_before(
        &self,
        end: u64,
        mut edit: impl FnMut(u64, &mut JournalEntry),
    ) -> io::Result<()> {
        let segments = self.tail().segments.clone();
        for pair in segments.windows(2).filter(|pair| pair[1] <= end) {
            let path = segment_path(&self.dir, pair[0]);
            let old = segment::read(&fs::read(&path)?);
            if old.rest != SegmentRemainder::Empty {
                let why = format!("{} is damaged", path.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            let mut bytes = MAGIC.to_vec();
            for (number, mut entry) in (pair[0]..).zip(old.entries) {
                edit(number, &mut entry);
                bytes = append_frame(bytes, &entry).map_err(io::Error::other)?;
            }
            durable::replace(&path, &bytes, 0o600)?;
        }
        Ok(())
    }

    /// Returns the number of the oldest entry on the disk.
    #[must_use]
    pub fn first(&self) -> u64 {
        self.tail().segments.first().copied().unwrap_or(1)
    }

    /// Replaces the whole journal with a new segment holding `preamble`, so nothing depends on
    /// pages left unwritten by a failed fsync. Damaged segments move to `damaged/`.
    ///
    /// # Errors
    /// See [`Journal::append`]. The old segments remain.
    pub fn restart(&self, preamble: Vec<JournalEntry>) -> Result<(), JournalError> {
        self.rotate(u64::MAX, preamble).map(drop)
    }

    /// Switches to a new segment and returns the segment's first entry number.
    pub(super) fn begin_segment(&self) -> Result<u64, JournalError> {
        let mut t = self.tail();
        let first = t.next;
        if t.segments.last() == Some(&first) {
            // The active segment is still empty.
            return Ok(first);
        }

        let file = create_segment(&self.dir, first).map_err(|e| {
            if is_disk_full(&e) {
                JournalError::Full
            } else {
                JournalError::Poisoned(e.to_string())
            }
        })?;
        // Sync the old segment before using the new segment.
        if let Err(e) = t.file.set_len(t.len).and_then(|()| t.file.sync_data()) {
            t.poison = Some(format!("an fsync failed: {e}"));
            return Err(JournalError::Poisoned(e.to_string()));
        }
        t.file = Arc::new(file);
        t.len = MAGIC.len() as u64;
        t.preallocated = t.len;
        t.segments.push(first);
        Ok(first)
    }

    fn move_to_damaged(&self, old: u64) -> io::Result<()> {
        let dir = self.damaged_dir();
        durable::create_dirs(&dir)?;
        fs::rename(segment_path(&self.dir, old), segment_path(&dir, old))?;
        durable::sync_dir(&dir)
    }

    fn drop_before(&self, needed: u64) {
        loop {
            let old = match *self.tail().segments {
                [old, next, ..] if next <= needed => old,
                _ => return,
            };
            // Sync after every removal: removals reordered by a crash would leave a gap.
            let gone = if self.tail().damaged.contains(&old) {
                self.move_to_damaged(old)
            } else {
                fs::remove_file(segment_path(&self.dir, old))
            };
            let gone = gone.and_then(|()| durable::sync_dir(&self.dir));
            if let Err(e) = gone {
                tracing::warn!(error = %e, "cannot remove an old journal segment");
                return;
            }
            self.tail().segments.retain(|s| *s != old);
        }
    }
}

/// Appends zeros once the preallocated space is used up. A full disk is ignored; any different
/// error poisons the journal.
fn preallocate(t: &mut JournalWriter) {
    if t.len <= t.preallocated {
        return;
    }
    t.preallocated = match t.file.write_all_at(&[0; PREALLOCATE_BYTES], t.len) {
        Ok(()) => t.len + PREALLOCATE_BYTES as u64,
        Err(e) => {
            tracing::debug!(error = %e, "cannot preallocate journal space");
            if !is_disk_full(&e) {
                t.poison
                    .get_or_insert_with(|| format!("a write failed: {e}"));
            }
            t.len
        }
    };
}

/// Truncates the partial frame after a failed write. Poisons the journal unless the disk was merely
/// full.
fn undo_failed_append(t: &mut JournalWriter, e: &io::Error) -> JournalError {
    t.preallocated = t.len;
    let cut = t.file.set_len(t.len);
    let cut = cut.and_then(|()| t.file.seek(SeekFrom::Start(t.len)));
    if cut.is_ok() && is_disk_full(e) {
        return JournalError::Full;
    }
    let why = format!("a write failed: {e}");
    t.poison = Some(why.clone());
    JournalError::Poisoned(why)
}

#[cfg(test)]
mod tests {
    use cellfs_base::id::FileId;
    use proptest::prelude::{ProptestConfig, any, proptest};

    use super::*;
    use crate::journal::JournalPatch;

    fn bytes(n: u64) -> JournalEntry {
        JournalEntry::Op(vec![JournalPatch::Bytes {
            id: FileId { branch: 1, n },
            at: n,
            data: vec![u8::try_from(n % 251).unwrap(); 10],
            mtime: 0,
        }])
    }

    #[test]
    fn entries_are_recovered_and_numbering_continues() {
        let dir = tempfile::tempdir().unwrap();
        let (j, r) = Journal::open(dir.path()).unwrap();
        assert!(r.entries.is_empty());
        for n in 1..=20 {
            assert_eq!(j.append(&bytes(n)).unwrap(), n);
        }
        j.sync(20).unwrap();
        drop(j);
        let (j, r) = Journal::open(dir.path()).unwrap();
        let want: Vec<_> = (1..=20).map(|n| (n, bytes(n))).collect();
        assert_eq!(r.entries, want);
        assert_eq!(j.append(&bytes(21)).unwrap(), 21);
    }

    #[test]
    fn a_segment_goes_once_it_is_summarized_and_no_longer_needed() {
        let dir = tempfile::tempdir().unwrap();
        let (j, _) = Journal::open(dir.path()).unwrap();
        j.append(&bytes(1)).unwrap();
        j.append(&bytes(2)).unwrap();
        j.begin_segment().unwrap();
        j.trim(3);
        assert_eq!((j.first(), j.has_spare_segments()), (1, false));
        j.rotate(2, vec![bytes(7)]).unwrap();
        assert_eq!((j.first(), j.has_spare_segments()), (1, true));
        j.trim(3);
        assert_eq!((j.first(), j.has_spare_segments()), (3, false));
        assert_eq!(j.append(&bytes(8)).unwrap(), 4);
        drop(j);
        let (_, r) = Journal::open(dir.path()).unwrap();
        assert_eq!(r.entries, vec![(3, bytes(7)), (4, bytes(8))]);
    }

    #[test]
    fn preallocated_zeros_are_not_a_torn_end() {
        let dir = tempfile::tempdir().unwrap();
        let (j, _) = Journal::open(dir.path()).unwrap();
        for n in 1..=3 {
            assert_eq!(j.append(&bytes(n)).unwrap(), n);
            j.sync(n).unwrap();
        }

        let path = segment_path(dir.path(), 1);
        assert!(fs::metadata(&path).unwrap().len() > PREALLOCATE_BYTES as u64);
        drop(j);
        let (j, r) = Journal::open(dir.path()).unwrap();
        let want: Vec<_> = (1..=3).map(|n| (n, bytes(n))).collect();
        assert_eq!((r.entries, r.torn_bytes), (want, 0));
        assert_eq!(j.append(&bytes(4)).unwrap(), 4);
        j.sync(4).unwrap();
        drop(j);
        // Stray bytes after a gap of zeros count as a torn end.
        let mut all = fs::read(&path).unwrap();
        let at = all.len() - 100;
        all[at] = 7;
        fs::write(&path, &all).unwrap();
        let (_, r) = Journal::open(dir.path()).unwrap();
        assert_eq!(r.entries.len(), 4);
        assert!(r.torn_bytes > 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn truncation_or_corruption_leaves_a_prefix(at in any::<proptest::sample::Index>(), flip in 0u8..=255) {
            let dir = tempfile::tempdir().unwrap();
            let (j, _) = Journal::open(dir.path()).unwrap();
            for n in 1..=8 { j.append(&bytes(n)).unwrap(); }
            drop(j);
            let path = segment_path(dir.path(), 1);
            let mut b = fs::read(&path).unwrap();
            let i = at.index(b.len());
            if flip == 0 { b.truncate(i); } else { b[i] ^= flip; }
            fs::write(&path, &b).unwrap();
            let Ok((j, r)) = Journal::open(dir.path()) else {
                // The corruption hit the format version.
                assert_eq!(i, 7);
                return Ok(());
            };
            for (k, (n, e)) in r.entries.iter().enumerate() {
                assert_eq!(*n, k as u64 + 1);
                assert_eq!(*e, bytes(*n));
            }
            let n = j.append(&bytes(99)).unwrap();
            drop(j);
            let (_, again) = Journal::open(dir.path()).unwrap();
            if r.damage.is_none() {
                assert_eq!(again.entries.len(), r.entries.len() + 1);
                assert_eq!(again.entries.last().unwrap().0, n);
            }
        }
    }
}
