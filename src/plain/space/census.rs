//! Lists every file that a volume's history has had, with its last name and its small versions.
//!
//! Invariant: an update reads only the commits since the last update. Threads: any that may block.

use std::collections::{BTreeMap, HashMap};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::metrics::OperationTimer;
use cellfs_base::stamp::Stamp;
use cellfs_commits::view::View;
use cellfs_model::record::ancestry::Ancestry;
use cellfs_model::record::cache::TrieCache;
use cellfs_model::record::model::{FileKind, Record};
use cellfs_model::record::{RecordResult, RecordStore, commit, trie};
use cellfs_past::VolumeHistory;
use cellfs_volume::fs::history_tip;
use cellfs_volume::{Volume, VolumeResult};

use super::cache::{FILE_STEP, visit_changes};
use super::tally::KnownPlace;

/// A walk through the history has its own cache of trie nodes, so that it does not evict the present.
const NODES_BYTES_MAX: usize = 4 << 20;

/// See the module documentation.
#[derive(Default)]
pub(super) struct VersionCensus {
    view: Option<View>,
    pub(super) places: BTreeMap<FileId, KnownPlace>,
    /// The blobs of the view's files. A blob of a large file is its manifest head.
    pub(super) current: BTreeMap<FileId, Vec<Oid>>,
    /// Each blob of the history, with the latest commit that has changed a file with it, and that file.
    pub(super) blobs: HashMap<Oid, (Stamp, FileId)>,
}

fn list_blobs(record: &Record) -> impl Iterator<Item = Oid> {
    let versions = record
        .all_versions()
        .filter(|version| version.kind.has_bytes());
    let merged = record.derived.text.as_ref().map(|text| text.blob);
    versions.map(|version| version.blob).chain(merged)
}

fn read_place(record: &Record) -> Option<KnownPlace> {
    let entry = record.name_entry()?;
    Some(KnownPlace {
        parent: entry.parent,
        name: entry.name,
        kind: record.kind().unwrap_or(FileKind::File),
        is_present: false,
        noted: None,
    })
}

impl VersionCensus {
    pub(super) fn update(
        &mut self,
        volume: &Volume,
        history: &VolumeHistory,
        view: &View,
    ) -> VolumeResult<()> {
        let before = self.view.replace(view.clone());
        visit_changes(volume, before.as_ref(), view, |id, _, record| {
            self.note_present(id, record);
        })?;

        let cache = TrieCache::new(NODES_BYTES_MAX);
        let src = RecordStore::new(&*view.stage, &cache);
        let empty = trie::empty::<Record>(src)?;
        if before.is_none() {
            let mut previous = empty;
            for snapshot in history.kept_snapshots(&history_tip(view))? {
                self.note_changes(src, [previous, snapshot.state.ids], snapshot.stamp)?;
                previous = snapshot.state.ids;
            }
        }

        let known = before.as_ref().map(View::seen).unwrap_or_default();
        for commit in Ancestry::beyond(src.objs, view.head_ids(), &known) {
            let commit = commit?;
            // What the commit takes from its other parents is noted at those.
            let earlier = match commit.frontier.first() {
                Some(parent) => commit::state_of(src.objs, parent)?.ids,
                None => empty,
            };
            self.note_changes(src, [earlier, commit.state.ids], commit.head.stamp)?;
        }
        Ok(())
    }

    fn note_present(&mut self, id: FileId, record: Option<&Record>) {
        match record.filter(|record| record.is_visible()) {
            Some(record) => self.current.insert(id, list_blobs(record).collect()),
            None => self.current.remove(&id),
        };
        if let Some(mut place) = record.and_then(read_place) {
            place.is_present = true;
            place.noted = self.places.get(&id).and_then(|known| known.noted);
            self.places.insert(id, place);
        } else if let Some(known) = self.places.get_mut(&id) {
            known.is_present = false;
        }
    }

    fn note_changes(
        &mut self,
        src: RecordStore<'_>,
        states: [Oid; 2],
        stamp: Stamp,
    ) -> RecordResult<()> {
        src.visit_changed(states, |id, _, record| {
            let _timer = OperationTimer::start(FILE_STEP);
            if let Some(record) = record {
                self.note_past(id, record, stamp);
            }
            Ok(())
        })
    }

    /// Commits arrive here in any order, so the stamps decide which name is the last.
    fn note_past(&mut self, id: FileId, record: &Record, stamp: Stamp) {
        for blob in list_blobs(record) {
            let latest = self.blobs.entry(blob).or_insert((stamp, id));
            *latest = (*latest).max((stamp, id));
        }

        let Some(mut place) = read_place(record) else {
            return;
        };
        place.noted = Some(stamp);
        match self.places.get_mut(&id) {
            Some(known) if known.noted > place.noted => {}
            Some(known) if known.is_present => known.noted = place.noted,
            _ => drop(self.places.insert(id, place)),
        }
    }
}
