//! Remembers which originals a volume has taken in, so that a repeated adoption brings nothing back.
//!
//! The file is a version byte and a list of 16-byte fingerprints of facts. It only grows. A torn or damaged
//! fingerprint matches no fact, and the original is then compared with the folder again.

use std::collections::HashSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cellfs_base::path::VolumePath;
use cellfs_base::{durable, format};

use super::originals::{EntryDigest, OriginalStat};

const FINGERPRINT_BYTES: usize = 16;
type FactFingerprint = [u8; FINGERPRINT_BYTES];

/// What the ledger can know of a path.
#[derive(Clone, Copy, Debug)]
pub enum AdoptionFact<'a> {
    /// An adoption has created the entry in the folder, and may have been killed before it was complete.
    Begun,
    /// The directory was taken in.
    Directory,
    /// Some file was taken in.
    File,
    /// A file with this content was taken in.
    Content(EntryDigest),
    /// The original with this status was taken in or skipped, so its content need not be read.
    Unchanged(&'a OriginalStat),
    /// The original with this status was skipped, although the cell may not have its content any more.
    LastCopy(&'a OriginalStat),
}

impl AdoptionFact<'_> {
    fn fingerprint(self, path: &VolumePath) -> FactFingerprint {
        let mut hasher = blake3::Hasher::new();
        hasher.update(path.as_bytes()).update(&[0]);
        match self {
            Self::Begun => hasher.update(b"b"),
            Self::Directory => hasher.update(b"d"),
            Self::File => hasher.update(b"f"),
            Self::Content(digest) => hasher.update(b"c").update(&digest.0),
            Self::Unchanged(stat) => hasher.update(b"u").update(&stat.change_marker()),
            Self::LastCopy(stat) => hasher.update(b"l").update(&stat.change_marker()),
        };
        let mut fingerprint = [0; FINGERPRINT_BYTES];
        hasher.finalize_xof().fill(&mut fingerprint);
        fingerprint
    }
}

/// The facts of all earlier adoptions into one volume.
#[derive(Debug, Default)]
pub struct AdoptedFacts(HashSet<FactFingerprint>);

impl AdoptedFacts {
    /// Returns the place of the ledger in the directory of a volume.
    #[must_use]
    pub fn path_in(volume_dir: &Path) -> PathBuf {
        volume_dir.join("adopted")
    }

    /// Reads a ledger. A missing file has no facts.
    ///
    /// # Errors
    /// Fails on an I/O error, or on a format of a later release.
    pub fn read(path: &Path) -> io::Result<Self> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        match bytes.split_first() {
            None => Ok(Self::default()),
            Some((&format::ADOPTED, facts)) => {
                Ok(Self(facts.as_chunks().0.iter().copied().collect()))
            }
            Some((version, _)) => Err(io::Error::other(format!(
                "{} has the unknown format {version}",
                path.display()
            ))),
        }
    }

    /// Returns whether a fact is known.
    #[must_use]
    pub fn has(&self, path: &VolumePath, fact: AdoptionFact<'_>) -> bool {
        self.0.contains(&fact.fingerprint(path))
    }

    /// Returns whether a file with this path and content was taken in. Calls `read` only if the status has changed, as
    /// it does when the originals are touched or restored from a backup.
    ///
    /// # Errors
    /// Fails if `read` does.
    pub fn has_file(
        &self,
        path: &VolumePath,
        stat: &OriginalStat,
        read: impl FnOnce() -> io::Result<EntryDigest>,
    ) -> io::Result<bool> {
        Ok(self.has(path, AdoptionFact::Unchanged(stat))
            || self.has(path, AdoptionFact::File) && self.has(path, AdoptionFact::Content(read()?)))
    }
}

/// Extends a ledger, and keeps other adoptions out meanwhile.
#[derive(Debug)]
pub struct AdoptionLedger {
    file: File,
    /// The facts from before this adoption.
    pub earlier: AdoptedFacts,
    unsaved: Vec<u8>,
}

impl AdoptionLedger {
    /// Opens or creates a ledger.
    ///
    /// # Errors
    /// Fails if another adoption has the ledger, and like [`AdoptedFacts::read`].
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let mut file = options.append(true).create(true).mode(0o600).open(path)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => {
                io::Error::other("another command is adopting files into this volume")
            }
            TryLockError::Error(error) => error,
        })?;
        let earlier = AdoptedFacts::read(path)?;

        if let Some(facts_len) = file.metadata()?.len().checked_sub(1) {
            file.set_len(1 + facts_len - facts_len % FINGERPRINT_BYTES as u64)?;
        } else {
            file.write_all(&[format::ADOPTED])?;
            file.sync_all()?;
            path.parent().map_or(Ok(()), durable::sync_dir)?;
        }
        Ok(Self {
            file,
            earlier,
            unsaved: Vec::new(),
        })
    }

    /// Records at once that an entry is about to be created.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn begin(&mut self, path: &VolumePath) -> io::Result<()> {
        self.file.write_all(&AdoptionFact::Begun.fingerprint(path))
    }

    /// Notes a fact for the next [`Self::save`].
    pub fn note(&mut self, path: &VolumePath, fact: AdoptionFact<'_>) {
        self.unsaved.extend(fact.fingerprint(path));
    }

    /// Notes that a file is in the folder.
    pub fn note_file(&mut self, path: &VolumePath, stat: &OriginalStat, digest: EntryDigest) {
        self.note(path, AdoptionFact::File);
        self.note(path, AdoptionFact::Content(digest));
        self.note(path, AdoptionFact::Unchanged(stat));
    }

    /// Stores the noted facts. Their files must be durable in the folder.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn save(&mut self) -> io::Result<()> {
        self.file.write_all(&std::mem::take(&mut self.unsaved))?;
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_saved_facts_last_and_a_torn_end_harms_no_later_fact() {
        let dir = tempfile::tempdir().unwrap();
        let file = AdoptedFacts::path_in(dir.path());
        let [a, b, c] = [b"a", b"b", b"c"].map(|name| VolumePath::new(name).unwrap());
        let mut ledger = AdoptionLedger::open(&file).unwrap();
        assert!(AdoptionLedger::open(&file).is_err(), "one at a time");
        ledger.note(&a, AdoptionFact::Directory);
        ledger.save().unwrap();
        ledger.note(&b, AdoptionFact::Directory);
        ledger.begin(&b).unwrap();
        ledger.file.write_all(b"torn").unwrap();
        drop(ledger);

        let mut ledger = AdoptionLedger::open(&file).unwrap();
        ledger.note(&c, AdoptionFact::Directory);
        ledger.save().unwrap();
        let facts = AdoptedFacts::read(&file).unwrap();
        let known = [&a, &b, &c].map(|path| facts.has(path, AdoptionFact::Directory));
        assert_eq!(known, [true, false, true]);
        assert!(facts.has(&b, AdoptionFact::Begun) && !facts.has(&a, AdoptionFact::File));

        fs::write(&file, [format::ADOPTED + 1]).unwrap();
        assert!(AdoptedFacts::read(&file).is_err());
    }
}
