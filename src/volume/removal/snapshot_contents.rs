//! The large content of the snapshots that a cut has kept.
//!
//! No head reaches a snapshot through record commits, so the walk of [`super::versions`] misses
//! them. Only the differences between successive snapshots are read. Threads: any that may block.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{FileId, Oid};
use cellfs_base::stamp::Stamp;
use cellfs_model::evidence::SnapshotSpan;
use cellfs_model::record::removal::KeptSnapshot;
use cellfs_model::record::state::RecordState;
use cellfs_model::record::{RecordResult, RecordStore, commit};
use cellfs_storage::chunk::Sha256;

use super::versions::large_contents;
use crate::Volume;
use crate::history::paths::{own_copy_number, path_in_state};

/// A version of a large file in a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotVersion {
    pub(crate) file: FileId,
    /// The SHA-256, and the manifest head unless the file is a pointer.
    pub(crate) content: (Sha256, Option<Oid>),
    /// The first commit of a snapshot that has the version.
    pub(crate) stamp: Stamp,
    /// The path and the file's own number of copies in that commit.
    pub(crate) place: Option<(Vec<u8>, Option<CopyNumber>)>,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct SnapshotContents {
    /// The snapshots that `spans` describes, latest first.
    snapshots: Vec<KeptSnapshot>,
    spans: HashMap<Sha256, Vec<SnapshotSpan>>,
}

impl SnapshotContents {
    pub(super) fn spans(&self, sha256: &Sha256) -> &[SnapshotSpan] {
        self.spans.get(sha256).map_or(&[], Vec::as_slice)
    }

    /// Reads the snapshots, given latest first, and returns their versions. Returns nothing if the
    /// snapshots have not changed.
    pub(crate) fn update(
        &mut self,
        volume: &Volume,
        src: RecordStore<'_>,
        snapshots: &[&KeptSnapshot],
    ) -> RecordResult<Vec<SnapshotVersion>> {
        let mut versions = Vec::new();
        if self.snapshots.iter().eq(snapshots.iter().copied()) {
            return Ok(versions);
        }
        let mut spans = HashMap::<_, Vec<_>>::new();
        let mut open = BTreeMap::new();
        let mut before = RecordState::empty(src)?;
        let mut until_ms = 0;
        for snapshot in snapshots.iter().rev() {
            for id in &snapshot.commits {
                // A concurrent cut may have dropped the snapshot.
                if !src.objs.has(id)? {
                    continue;
                }
                let commit = commit::decode(src.objs, id)?;
                src.visit_changed([before.ids, commit.state.ids], |file, old, record| {
                    let had = large_contents(volume, src.objs, old)?;
                    let has = large_contents(volume, src.objs, record)?;
                    for content in had.difference(&has) {
                        let span = open
                            .remove(&(file, *content))
                            .map(|from_ms| SnapshotSpan { from_ms, until_ms });
                        spans.entry(content.0).or_default().extend(span);
                    }
                    for content in has.difference(&had) {
                        open.insert((file, *content), snapshot.from_ms);
                        let path = path_in_state(src, &commit.state, file)?;
                        versions.push(SnapshotVersion {
                            file,
                            content: *content,
                            stamp: commit.head.stamp,
                            place: path.map(|path| (path, record.and_then(own_copy_number))),
                        });
                    }
                    Ok(())
                })?;
                before = commit.state;
                until_ms = snapshot.until_ms.max(until_ms);
            }
        }
        for ((_, (sha256, _)), from_ms) in open {
            spans
                .entry(sha256)
                .or_default()
                .push(SnapshotSpan { from_ms, until_ms });
        }
        self.snapshots = snapshots
            .iter()
            .map(|snapshot| (*snapshot).clone())
            .collect();
        self.spans = spans;
        Ok(versions)
    }
}
