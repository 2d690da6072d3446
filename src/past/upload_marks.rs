//! The mark that an unfinished upload leaves on the version which it replaces, and the files that have grown beside one.
//!
//! A client that resumes asks for the length of the file. If it gets the length of the old version, it appends the end
//! of the new one. A node that knows the mark refuses that, but a node that was cut off cannot.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_base::stamp::Stamp;
use cellfs_base::sync::lock;
use cellfs_model::record::commit::{self, has_seen};
use cellfs_model::record::draft::DotResolver;
use cellfs_model::record::model::Record;
use cellfs_model::record::trie;
use cellfs_storage::git::objects::LayeredStore;

use super::conflicts::{PathConflict, PathConflictVersion};
use super::timeline::HistoryAncestry;
use super::{HistoryResult, HistoryTip, VolumeHistory};

/// The extended attribute that holds the mark.
pub const UPLOAD_MARK_XATTR: &[u8] = b"user.cellfs.unfinished-upload";

/// Names the version that an upload replaces. The mark says nothing about a later version of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UploadMark {
    /// The length of that version.
    pub size: u64,
    /// The tag of that version.
    pub tag: String,
    /// Tells the upload from other ones over the same version.
    pub upload_id: u64,
}

impl UploadMark {
    /// Returns the value of the attribute.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        format!("{} {} {}", self.size, self.tag, self.upload_id).into()
    }

    /// Parses the value of the attribute.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let (size, rest) = std::str::from_utf8(value).ok()?.split_once(' ')?;
        let (tag, upload_id) = rest.rsplit_once(' ')?;
        Some(Self {
            size: size.parse().ok()?,
            tag: tag.to_owned(),
            upload_id: upload_id.parse().ok()?,
        })
    }

    /// Returns the mark of a file, and when it was set.
    fn of(record: &Record) -> Option<(Self, Stamp)> {
        let attribute = record.fields.xattrs.get(UPLOAD_MARK_XATTR)?;
        Some((Self::parse(attribute.value.as_ref()?)?, attribute.stamp))
    }
}

impl VolumeHistory {
    /// Returns the files with a mark. Only the first call reads all records.
    fn list_marked(&self, now: &HistoryTip) -> HistoryResult<BTreeSet<FileId>> {
        let update = |before: Option<&HistoryTip>, mut marked: BTreeSet<FileId>| {
            let both = LayeredStore::new(before.unwrap_or(now).stage.clone(), now.stage.clone());
            let src = self.source(&both);
            let old = before.map_or_else(|| trie::empty::<Record>(src), |tip| Ok(tip.state.ids))?;
            src.visit_changed([old, now.state.ids], |id, _, record| {
                if record.and_then(UploadMark::of).is_some() {
                    marked.insert(id);
                } else {
                    marked.remove(&id);
                }
                Ok(())
            })?;
            HistoryResult::Ok(marked)
        };
        let known = lock(&self.caches.upload_marks).take();
        // A cut may have removed the earlier state.
        let marked = match known.and_then(|(before, marked)| update(Some(&before), marked).ok()) {
            Some(marked) => marked,
            None => update(None, BTreeSet::new())?,
        };
        *lock(&self.caches.upload_marks) = Some((now.clone(), marked.clone()));
        Ok(marked)
    }

    /// Lists the files that a node has made longer without knowing their mark. Each is a conflict without a copy.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub fn list_mixed_uploads(&self, now: &HistoryTip) -> HistoryResult<Vec<PathConflict>> {
        let src = self.source(&*now.stage);
        let ancestry = HistoryAncestry::new(self, self.all_tips(now));
        let mut mixed = Vec::new();
        for id in self.list_marked(now)? {
            let Some(record) = now.state.record(src, id)? else {
                continue;
            };
            let (Some((mark, marked_at)), [version], Some(place)) = (
                UploadMark::of(&record),
                &record.content[..],
                record.name_entry(),
            ) else {
                continue;
            };
            let dir = now.state.directory_path(src, place.parent)?;
            let path = dir.join(&place.name);
            let snapshot = self.current_snapshot(now);
            let Some(entry) = snapshot.find(&path)? else {
                continue;
            };
            let size = snapshot.size(&entry)?;
            let Some(written_in) = ancestry.record_commit(version.stamp.dot())? else {
                continue;
            };
            let writer = commit::decode(src.objs, &written_in)?.head;
            if size > mark.size && !has_seen(&writer.seen, marked_at.dot()) {
                let main = PathConflictVersion {
                    path: path.clone(),
                    kind: "file".to_owned(),
                    node: writer.node.to_string(),
                    name: String::new(),
                    time: entry.mtime.div_euclid(1_000_000_000),
                    size,
                };
                mixed.push(PathConflict {
                    path,
                    main: Some(main),
                    copies: Vec::new(),
                    repository: None,
                    store: None,
                });
            }
        }
        mixed.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(mixed)
    }
}
