//! Plans the ordinary renames that give each item of a trash a name of its own again, together with its information
//! file, after two nodes have chosen the same name. The join itself is unchanged.
//!
//! Invariant: the new name follows from the item's id, so nodes that commit the same plan agree.
//! Pure except for reading objects. Threads: any.

use std::collections::{BTreeSet, HashMap};

use cellfs_base::id::FileId;
use cellfs_base::name::EntryName;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::trash::hash_to_number;
use cellfs_model::merge::visible;
use cellfs_model::record::change::RecordChange;
use cellfs_model::record::model::Record;
use cellfs_model::record::{RecordError, RecordResult};

use super::{INFO_SUFFIX, is_trash};

/// Leaves room in a name for the mark that makes it unique, and for [`INFO_SUFFIX`].
const STEM_BYTES_MAX: usize = 220;

/// One of the two directories of a trash.
#[derive(Clone, Copy, Debug)]
struct TrashPart {
    trash: FileId,
    holds_info: bool,
}

/// Collects the changed items of all trashes, and plans the renames of those that share a name.
#[derive(Debug)]
pub struct TrashNamePlan<'a> {
    at: IntentContext<'a>,
    /// What the directories met so far are.
    parts: HashMap<FileId, Option<TrashPart>>,
    /// A trash and the name of an item.
    items: BTreeSet<(FileId, EntryName)>,
    failure: Option<RecordError>,
}

impl<'a> TrashNamePlan<'a> {
    /// Starts an empty plan on a state.
    #[must_use]
    pub fn new(at: IntentContext<'a>) -> Self {
        Self {
            at,
            parts: HashMap::new(),
            items: BTreeSet::new(),
            failure: None,
        }
    }

    /// Notes a record that a merge has changed. [`Self::into_changes`] reports any error.
    pub fn note(&mut self, record: Option<&Record>) {
        let Some(place) = record.and_then(Record::visible_location) else {
            return;
        };
        let part = match self.parts.get(&place.parent) {
            Some(known) => *known,
            None => self.find_part(place.parent).unwrap_or_else(|error| {
                self.failure = Some(error);
                None
            }),
        };
        self.parts.insert(place.parent, part);

        let Some(TrashPart { trash, holds_info }) = part else {
            return;
        };
        let suffix: &[u8] = if holds_info { INFO_SUFFIX } else { b"" };
        if let Some(Ok(item)) = place
            .name
            .as_bytes()
            .strip_suffix(suffix)
            .map(EntryName::new)
        {
            self.items.insert((trash, item));
        }
    }

    fn find_part(&self, dir: FileId) -> RecordResult<Option<TrashPart>> {
        let place_of = |id| self.at.state.name_entry(self.at.src, id);
        let part = place_of(dir)?.filter(|part| matches!(part.name.as_bytes(), b"files" | b"info"));
        let Some(part) = part else {
            return Ok(None);
        };
        let Some(trash) = place_of(part.parent)? else {
            return Ok(None);
        };
        let above = place_of(trash.parent)?;
        let above = above
            .as_ref()
            .map_or(&[][..], |above| above.name.as_bytes());
        Ok(is_trash(trash.name.as_bytes(), above).then_some(TrashPart {
            trash: part.parent,
            holds_info: part.name.as_bytes() == b"info",
        }))
    }

    /// Returns the planned changes.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn into_changes(mut self) -> RecordResult<Vec<RecordChange>> {
        if let Some(error) = self.failure.take() {
            return Err(error);
        }
        let mut unified = visible::UnifiedDirCache::default();
        let mut examined = BTreeSet::new();
        let mut changes = Vec::new();
        for (trash, name) in &self.items {
            let trash = unified.ids(self.at.src, self.at.state, *trash)?;
            if examined.insert((trash.clone(), name)) {
                changes.extend(self.separate_items(&trash, name.as_bytes())?);
            }
        }
        Ok(changes)
    }

    /// Renames the items that share a name. An item and its information file come from one branch. If
    /// only one of the two has arrived, it keeps the name, under which the other will arrive.
    fn separate_items(&self, trash: &[FileId], name: &[u8]) -> RecordResult<Vec<RecordChange>> {
        let items = self.records_at(trash, "files", name)?;
        let infos = self.records_at(trash, "info", &[name, INFO_SUFFIX].concat())?;
        let mut changes = Vec::new();
        if items.len() <= 1 && infos.len() <= 1 {
            return Ok(changes);
        }

        let author = |record: &Record| record.location_dot().map(|dot| dot.branch);
        for item in &items {
            if let Some(info) = infos.iter().find(|info| author(info) == author(item)) {
                let unique = unique_name(name, item.id);
                changes.extend(rename(info, [&unique, INFO_SUFFIX].concat()));
                changes.extend(rename(item, unique));
            }
        }
        Ok(changes)
    }

    fn records_at(&self, trash: &[FileId], part: &str, name: &[u8]) -> RecordResult<Vec<Record>> {
        let IntentContext { src, state } = self.at;
        let mut records = Vec::new();
        let (Ok(part), Ok(name)) = (EntryName::new(part), EntryName::new(name)) else {
            return Ok(records);
        };
        for dir in visible::dirs_at(src, state, trash, &part)? {
            for id in state.files_at(src, dir, &name)? {
                records.extend(state.record(src, id)?);
            }
        }
        Ok(records)
    }
}

fn unique_name(name: &[u8], id: FileId) -> Vec<u8> {
    let is_boundary = |at: &usize| name.get(*at).is_none_or(|byte| byte & 0xC0 != 0x80);
    let end = (0..=name.len().min(STEM_BYTES_MAX)).rfind(is_boundary);
    let mark = hash_to_number(&id.as_u128().to_le_bytes()) >> 16;
    [
        &name[..end.unwrap_or(0)],
        format!(".{mark:012x}").as_bytes(),
    ]
    .concat()
}

/// Returns the change that renames a file within its directory.
fn rename(record: &Record, name: Vec<u8>) -> Option<RecordChange> {
    let place = record.visible_location()?;
    let mut base = record.location_dots();
    base.push(place.stamp.dot());
    Some(RecordChange::Move {
        id: record.id,
        base,
        parent: place.parent,
        name: EntryName::new(name).ok()?,
        prev: Some((place.parent, place.name.clone())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_name_leaves_room_for_its_information_file() {
        let name = unique_name("é".repeat(122).as_bytes(), FileId::ROOT);
        assert!(str::from_utf8(&name).is_ok());
        assert!(EntryName::new([&name, INFO_SUFFIX].concat()).is_ok());
    }
}
