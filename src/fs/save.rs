//! Recognizes editor saves: renaming a temporary file over the original, or renaming or removing
//! the original and then creating a new file under the same name.
//!
//! A saved file keeps the original id, so concurrent remote edits merge as with an in-place write.
//! The new inode takes over the id, and later writes through the inode go to the original file. A
//! backup becomes a separate file. The result does not depend on commits between the steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Fs, Result};
use crate::base::clock;
use crate::base::id::{FileId, Oid};
use crate::base::limit::SMALL_FILE_BYTES_MAX;
use crate::base::name::EntryName;
use crate::base::stamp::Dot;
use crate::journal::Patch;
use crate::merge::shown::{Role, Shown, Version};
use crate::merge::similarity::is_text;
use crate::record::change::{Change, OWN, SetField as Field};
use crate::record::model::Kind;
use crate::volume::Volume;
use crate::volume::inode::{Attr, Data, Dirty, Ino, Inode};
use crate::volume::live::{Left, Live, null_oid};
use crate::volume::spill::Spill;

/// Maximum age of a file that counts as an editor's temporary file.
const YOUNG_MS: u64 = 60_000;
/// How long a vacated name waits for an editor's new file. The time alone decides nothing: see
/// [`is_backup_name`], [`Fs::is_mergeable`] and [`crate::merge::separate`].
const RESUME_MS: u64 = 10_000;

/// A removed file above this length is not merged, so continuing its identity gains nothing.
const MERGEABLE_BYTES_MAX: u64 = 1 << 20;
/// Words that editors and tools add to the name of a backup.
const BACKUP_WORDS: [&str; 8] = ["bak", "backup", "old", "orig", "save", "swp", "temp", "tmp"];

/// Returns whether `to` is `name` with the mark of a backup. The same name in another directory, a
/// rotated log and a name with a date are all the document's new name.
fn is_backup_name(name: &[u8], to: &[u8]) -> bool {
    let Some(start) = to.windows(name.len()).position(|part| part == name) else {
        return false;
    };
    let (prefix, rest) = to.split_at(start);
    let suffix = rest.strip_prefix(name).unwrap_or(rest);
    let is_backup_word = |word: &[u8]| {
        BACKUP_WORDS
            .iter()
            .any(|w| word.eq_ignore_ascii_case(w.as_bytes()))
    };
    matches!(prefix.first(), Some(b'.' | b'#' | b'~'))
        || suffix.contains(&b'~')
        || suffix
            .split(|byte| !byte.is_ascii_alphabetic())
            .any(is_backup_word)
}

fn is_plain(i: &Inode) -> bool {
    i.kind == Kind::File
        && i.shown.role == Role::Main
        && i.shown.link.is_empty()
        && i.shown.links == 0
        && !i.has_other_names()
        && !i.removed
}

/// Returns whether renaming `new` over `old` is an editor save.
pub(super) fn saves(live: &Live, new: Ino, old: Ino) -> bool {
    let (Some(n), Some(o)) = (live.inodes.get(&new), live.inodes.get(&old)) else {
        return false;
    };
    let young = n.made_ms > 0 && clock::now_ms().saturating_sub(n.made_ms) <= YOUNG_MS;
    // An uncommitted new file cannot have remote edits, so the id is not worth keeping.
    let known = !o.born && o.shown.versions.iter().all(|v| v.content != OWN);
    let large =
        matches!(n.data, Data::Blob { len, chunked, .. } if chunked || len > SMALL_FILE_BYTES_MAX);
    is_plain(n) && is_plain(o) && young && known && !(large && o.dirty.is_some())
}

/// Returns the manifest head of a frozen overlay file, if known.
fn head_of(live: &Live, i: &Inode, s: &Spill) -> Option<Oid> {
    let is_clean = i.dirty.is_none() && !i.born && !live.committing.contains(&i.ino);
    if s.is_sealed() && is_clean && i.shown.kind == Kind::Large {
        return Some(i.shown.blob);
    }
    s.contained().map(|(_, head)| head)
}

impl Fs {
    /// Returns the patches that delete `new` and write the content and attributes of `new` to
    /// `old`, on top of `base`.
    pub(super) fn save_patches(
        &self,
        live: &Live,
        new: Ino,
        (old, over): (Ino, &Shown),
    ) -> Result<Vec<Patch>> {
        let (n, o) = (live.inode(new)?, live.inode(old)?);
        let id = o.id();
        let ended = self.drop_changes(live, new)?;
        let mut patches: Vec<Patch> = ended.into_iter().map(Patch::Meta).collect();
        let mtime = n.attr.mtime;
        let open = |kind, blob| Patch::Open {
            id,
            base: over.versions.iter().map(|v| v.content).collect(),
            kind,
            blob,
        };
        // The journal has writes to the old content. Supersede the writes with the actual bytes
        // rather than a blob id.
        let data = match &n.data {
            Data::Blob { .. } if o.dirty.is_some() => {
                let bytes = self.volume.read(&n.data, 0, u32::MAX)?;
                Data::Memory(Arc::new(bytes))
            }
            other => other.clone(),
        };
        match &data {
            Data::None => {}
            Data::Blob { id, chunked, .. } => {
                let kind = if *chunked { Kind::Large } else { o.kind };
                patches.push(open(kind, *id));
            }
            Data::Spilled(s) => match head_of(live, n, s) {
                // A container may have no path in the overlay directory, so use the manifest.
                Some(head) if self.volume.is_stored(&head)? => {
                    patches.push(open(Kind::Large, head));
                }
                _ => {
                    patches.push(open(o.kind, null_oid()));
                    patches.push(Patch::Spill { id, file: s.number });
                }
            },
            Data::Memory(bytes) => {
                patches.push(open(o.kind, null_oid()));
                patches.push(Patch::Size { id, len: 0, mtime });
                let data = bytes.as_ref().clone();
                let at = 0;
                patches.push(Patch::Bytes {
                    id,
                    at,
                    data,
                    mtime,
                });
            }
        }
        let mut fields = self.fields_of(o.attr, n.attr);
        fields.extend(Field::xattrs(&o.shown.xattrs, &n.shown.xattrs));
        patches.extend(fields.into_iter().map(|field| {
            let field = Change::Field { id, field };
            Patch::Meta(field)
        }));
        Ok(patches)
    }

    /// Returns the field changes that turn the attributes `old` into `new`.
    fn fields_of(&self, old: Attr, new: Attr) -> Vec<Field> {
        let mut out = vec![Field::SetMode(new.mode), Field::SetMtime(new.mtime)];
        if old.uid.unwrap_or(self.owner.uid) != new.uid.unwrap_or(self.owner.uid) {
            out.push(Field::SetUid(new.uid.unwrap_or(self.owner.uid)));
        }
        if old.gid.unwrap_or(self.owner.gid) != new.gid.unwrap_or(self.owner.gid) {
            out.push(Field::SetGid(new.gid.unwrap_or(self.owner.gid)));
        }
        out
    }
}

/// Gives inode `new` the file id and name of `old`, with `shown` as the base versions.
pub(super) fn take_over(
    live: &mut Live,
    new: Ino,
    (old, shown): (Ino, Shown),
    now: i64,
) -> Result<()> {
    let o = live.inode(old)?;
    let (place, id) = (o.place.clone(), o.id());
    let before = o.before.clone();
    live.mark_removed(old, now);
    let taken = live.taken;
    let i = live.inode_mut(new)?;
    let was = i.id();
    let dirty = i.dirty;
    i.before = before;
    let xattrs = std::mem::take(&mut i.shown.xattrs);
    i.shown = shown;
    i.shown.xattrs = xattrs;
    i.place = place;
    i.born = false;
    i.attr.ctime = now;
    i.dirty = Some(Dirty {
        settled: i.writers == 0 || dirty.is_some_and(|d| d.settled),
        ..dirty.unwrap_or_else(|| Dirty::new(taken)).more()
    });
    live.dirty.insert(new);
    live.touched.insert(new);
    live.by_id.remove(&was);
    live.by_id.insert(id, new);
    live.writing.insert(id, new);
    Ok(())
}

/// A plan to continue a file that recently vacated a name, instead of creating a new file.
#[derive(Debug, Clone)]
pub(super) struct Resumed {
    /// The file.
    pub(super) id: FileId,
    /// The file's last view entry.
    pub(super) shown: Shown,
    /// The backup's inode and new file id, if the original was renamed.
    backup: Option<(Ino, FileId)>,
    /// The patches to journal.
    pub(super) patches: Vec<Patch>,
}

/// Remembers that a file is vacating a name, by an unlink or a rename to `to`.
pub(super) fn leave(
    volume: &Volume,
    live: &mut Live,
    ino: Ino,
    at: (Ino, &EntryName),
    to: Option<(Ino, &EntryName)>,
) {
    let Some(i) = live.inodes.get(&ino) else {
        return;
    };
    let known = !i.born && !live.touched.contains(&ino);
    // A rename counts as a backup only if the new name contains the old name, as in `name~`.
    let is_backup = to.is_none_or(|(_, to)| is_backup_name(at.1.as_bytes(), to.as_bytes()));
    let key = (at.0, at.1.clone());
    if known && is_backup && is_plain(i) && i.dirty.is_none() {
        let record = live.view.state.record(volume.source(&live.view), i.id());
        let changed = record.ok().flatten().and_then(|r| r.fields.last_change());
        let left = Left {
            shown: i.shown.clone(),
            moved: to.map(|(dir, name)| (dir, name.clone())),
            at_ms: clock::now_ms(),
            attributes_set: changed.map(|stamp| stamp.dot()),
            len: i.data.len(),
        };
        live.left.put(key, left);
    } else {
        live.left.pop(&key);
    }
}

impl Fs {
    /// Returns the file to continue if the name was vacated recently, as happens when an editor
    /// saves.
    pub(super) fn resumes(
        &self,
        live: &mut Live,
        dir: Ino,
        name: &EntryName,
    ) -> Result<Option<Resumed>> {
        let Some(left) = live.left.pop(&(dir, name.clone())) else {
            return Ok(None);
        };
        let id = left.shown.id();
        if clock::now_ms().saturating_sub(left.at_ms) > RESUME_MS {
            return Ok(None);
        }
        if left.moved.is_none() && !self.is_mergeable(&left) {
            return Ok(None);
        }
        // The old file is still being written, or now has a different name.
        if live.writer_of(id).is_some() || self.lives_elsewhere(live, &left)? {
            return Ok(None);
        }
        // Content dots come first: if the file must be revived, the content's commit provides the
        // record.
        let mut base: Vec<Dot> = left.shown.versions.iter().map(|v| v.content).collect();
        base.extend(left.shown.versions.iter().map(|v| v.location));
        base.extend(left.attributes_set);
        base.push(OWN);
        let mut patches = Vec::new();
        let mut backup = None;
        // The backup gets a new id, which frees the original id for the recreated file.
        if let Some((to, to_name)) = &left.moved {
            let Some(ino) = live.child(self.volume.cx(), *to, to_name)? else {
                return Ok(None);
            };
            let i = live.inode(ino)?;
            let stored = !i.shown.blob.is_null() && self.volume.is_stored(&i.shown.blob)?;
            let same = i.id() == id && i.shown.blob == left.shown.blob;
            if !is_plain(i) || i.dirty.is_some() || i.writers > 0 || !stored || !same {
                return Ok(None);
            }
            base.extend(i.shown.versions.iter().map(|v| v.location));
            let (shown, attr) = (i.shown.clone(), i.attr);
            let copy = live.mint();
            patches.push(Patch::Meta(Change::Born {
                id: copy,
                parent: shown.parents.first().copied().unwrap_or(FileId::ROOT),
                name: shown.name.clone(),
                kind: shown.kind,
                blob: shown.blob,
            }));
            let mut fields = vec![Field::SetMode(attr.mode), Field::SetMtime(attr.mtime)];
            fields.extend(attr.uid.map(Field::SetUid));
            fields.extend(attr.gid.map(Field::SetGid));
            fields.extend(Field::xattrs(&BTreeMap::new(), &shown.xattrs));
            patches.extend(
                fields
                    .into_iter()
                    .map(|field| Patch::Meta(Change::Field { id: copy, field })),
            );
            backup = Some((ino, copy));
        }
        patches.push(Patch::Meta(Change::Move {
            id,
            base,
            parent: live.inode(dir)?.id(),
            name: name.clone(),
            prev: None,
        }));
        patches.push(Patch::Open {
            id,
            base: left.shown.versions.iter().map(|v| v.content).collect(),
            kind: Kind::File,
            blob: null_oid(),
        });
        // A newly created file has no extended attributes.
        let ended = Field::xattrs(&left.shown.xattrs, &BTreeMap::new());
        let ended = ended.into_iter().map(|field| Change::Field { id, field });
        patches.extend(ended.map(Patch::Meta));
        Ok(Some(Resumed {
            id,
            shown: left.shown,
            backup,
            patches,
        }))
    }
}

impl Fs {
    /// Returns whether a removed file was text. A photo at a removed photo's name is another photo.
    fn is_mergeable(&self, left: &Left) -> bool {
        let data = Data::Blob {
            id: left.shown.blob,
            len: left.len,
            chunked: false,
        };
        left.shown.kind == Kind::File
            && left.len <= MERGEABLE_BYTES_MAX
            // Merged text and the content of a running commit are not in the store yet.
            && self.volume.read(&data, 0, u32::MAX).ok().is_none_or(|bytes| is_text(&bytes))
    }

    /// Returns whether the file was renamed remotely or has hard links. A file created under the
    /// old name is then unrelated.
    fn lives_elsewhere(&self, live: &Live, left: &Left) -> Result<bool> {
        let (src, state) = (self.volume.source(&live.view), &live.view.state);
        let Some(record) = state.record(src, left.shown.id())? else {
            return Ok(false);
        };
        let Some(now) = record.place() else {
            return Ok(record.is_shown());
        };
        let was = left.shown.parents.contains(&now.parent) && left.shown.name == now.name;
        let is_moved = |(dir, name): &(Ino, EntryName)| {
            let dir = live.inodes.get(dir);
            dir.is_some_and(|d| d.shown.dirs.contains(&now.parent)) && *name == now.name
        };
        let known = was || left.moved.as_ref().is_some_and(is_moved);
        Ok(!known || record.filled.links > 0)
    }
}

/// Turns an inode into a new, separate file with the current content.
pub(super) fn part(live: &mut Live, ino: Ino, id: FileId) -> Result<()> {
    let i = live.inode_mut(ino)?;
    let was = i.id();
    i.shown.versions = vec![Version {
        id,
        content: OWN,
        location: OWN,
        first: true,
    }];
    i.shown.role = Role::Main;
    i.shown.merged = false;
    i.before.clear();
    i.born = true;
    live.touched.insert(ino);
    if live.by_id.get(&was) == Some(&ino) {
        live.by_id.remove(&was);
    }
    live.by_id.insert(id, ino);
    Ok(())
}

/// Gives a new inode the resumed file's identity, and splits off the backup.
pub(super) fn resume(live: &mut Live, ino: Ino, r: Resumed) -> Result<()> {
    if let Some((aside, id)) = r.backup {
        part(live, aside, id)?;
    }
    let i = live.inode_mut(ino)?;
    let (name, parents) = (i.shown.name.clone(), i.shown.parents.clone());
    i.shown = Shown {
        name,
        parents,
        xattrs: BTreeMap::new(),
        ..r.shown
    };
    for v in &mut i.shown.versions {
        v.location = OWN;
    }
    i.born = false;
    live.by_id.insert(r.id, ino);
    Ok(())
}
