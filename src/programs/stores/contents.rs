//! Lists the members of a store in one state, and compares the stores of two states.

use std::collections::HashSet;

use cellfs_base::id::{BranchId, FileId};
use cellfs_base::name::{EntryName, SNAPSHOT_DIR_NAME};
use cellfs_base::path::join_paths;
use cellfs_base::stamp::Dot;
use cellfs_model::merge::intent::IntentContext;
use cellfs_model::merge::visible::{self, EntryRole, VisibleEntry};
use cellfs_model::record::RecordResult;
use cellfs_model::record::commit::has_seen;
use cellfs_model::record::model::FileKind;

use super::finder::{StorePlace, directory_ids};
use super::formats::MemberPart;

/// A hash of the names and contents that count in a store.
pub type StoreFingerprint = [u8; 32];

/// A file or directory of a store.
#[derive(Clone, Debug)]
pub struct StoreMember {
    /// The path below the store's directory, or the ending of a log. A conflict copy has the key of its original.
    pub key: Vec<u8>,
    /// The entry.
    pub entry: VisibleEntry,
    /// Whether a change of the member counts.
    pub part: MemberPart,
}

impl StoreMember {
    /// Lists the commits that wrote or placed the member, each with its file.
    pub(super) fn dots(&self) -> impl Iterator<Item = (FileId, Dot)> {
        let versions = self.entry.versions.iter().chain(&self.entry.link_records);
        versions.flat_map(|version| {
            [
                (version.id, version.content),
                (version.id, version.location),
            ]
        })
    }
}

/// The members of a store, sorted by key.
#[derive(Clone, Debug, Default)]
pub struct StoreContents(pub Vec<StoreMember>);

impl StoreContents {
    /// Reads the store at `place`. A state that lacks the store has no members.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn read(at: IntentContext<'_>, place: &StorePlace) -> RecordResult<Self> {
        let dirs = directory_ids(at, place.directory().as_bytes())?;
        let mut contents = Self::default();
        if place.format.is_directory() {
            contents.add_directory(at, place, dirs)?;
        } else {
            contents.add_file(at, place, &dirs)?;
        }
        contents.0.sort_by(|a, b| {
            let rank = |member: &StoreMember| {
                (member.entry.role != EntryRole::Main, member.entry.content())
            };
            a.key.cmp(&b.key).then_with(|| rank(a).cmp(&rank(b)))
        });
        Ok(contents)
    }

    fn add_directory(
        &mut self,
        at: IntentContext<'_>,
        place: &StorePlace,
        dirs: Vec<FileId>,
    ) -> RecordResult<()> {
        let mut pending = vec![(Vec::new(), dirs)];
        while let Some((above, dirs)) = pending.pop() {
            for entry in at.list(&dirs)? {
                let name = match &entry.role {
                    EntryRole::Main => &entry.name,
                    EntryRole::Copy { of } => of,
                };
                let key = join_paths(&above, name.as_bytes());
                let is_hidden = entry.kind == FileKind::Gitlink
                    || place.path.is_root() && key == SNAPSHOT_DIR_NAME;
                let Some(part) = place.format.part_of(&key).filter(|_| !is_hidden) else {
                    continue;
                };
                if entry.kind == FileKind::Dir {
                    pending.push((key.clone(), entry.dirs.clone()));
                }
                self.0.push(StoreMember { key, entry, part });
            }
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        at: IntentContext<'_>,
        place: &StorePlace,
        dirs: &[FileId],
    ) -> RecordResult<()> {
        let Some(stem) = place.path.names().pop() else {
            return Ok(());
        };
        for key in place.format.endings().map(str::as_bytes) {
            let name = EntryName::new([stem.as_bytes(), key].concat());
            let (Ok(name), Some(part)) = (name, place.format.part_of(key)) else {
                continue;
            };
            let mut entries = visible::entries_for_name(at.src, at.state, dirs, &name)?;
            if entries.is_empty() && key.is_empty() {
                // Under its own name, a conflict copy is a whole state.
                let copy = visible::lookup(at.src, at.state, dirs, &name)?;
                let role = EntryRole::Main;
                entries.extend(copy.map(|copy| VisibleEntry { role, ..copy }));
            }
            for entry in entries {
                if entry.kind != FileKind::Dir {
                    let key = key.to_vec();
                    self.0.push(StoreMember { key, entry, part });
                }
            }
        }
        Ok(())
    }

    /// Lists the members whose changes count.
    pub fn data(&self) -> impl Iterator<Item = &StoreMember> {
        self.0
            .iter()
            .filter(|member| member.part == MemberPart::Data)
    }

    /// Returns a hash that is equal for stores with the same data. Times and permissions do not count.
    #[must_use]
    pub fn fingerprint(&self) -> StoreFingerprint {
        let mut hasher = blake3::Hasher::new();
        for StoreMember { key, entry, .. } in self.data() {
            let is_copy = entry.role != EntryRole::Main;
            let is_link = entry.kind == FileKind::Symlink;
            hasher.update(key);
            hasher.update(&[0, u8::from(is_copy), u8::from(is_link)]);
            hasher.update(entry.blob.as_slice());
        }
        *hasher.finalize().as_bytes()
    }

    /// Returns whether this state, which has seen `seen`, has written or removed data without the knowledge of `other`.
    pub(super) fn has_change_unknown_to(
        &self,
        seen: &[(BranchId, u64)],
        other: &Self,
        other_seen: &[(BranchId, u64)],
    ) -> bool {
        let own: HashSet<_> = self.data().flat_map(StoreMember::dots).collect();
        let has_written = own.iter().any(|(_, dot)| !has_seen(other_seen, *dot));
        let mut theirs = other.data().flat_map(StoreMember::dots);
        has_written || theirs.any(|part| has_seen(seen, part.1) && !own.contains(&part))
    }
}
