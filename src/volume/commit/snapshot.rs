//! The first step of a commit: takes the finished changes out of the inode table as a batch.
//!
//! Invariant: a batch holds at most one version of each file. Threads: the volume's, under the
//! table's lock.

use std::collections::{BTreeSet, HashSet};

use super::{Batch, Over, Reach, Written, is_due};
use crate::base::clock;
use crate::base::id::FileId;
use crate::base::stamp::Dot;
use crate::merge::intent::{self, Sight};
use crate::merge::shown::{self, Role};
use crate::record::change::Change;
use crate::volume::Volume;
use crate::volume::inode::{Data, Ino, Inode};
use crate::volume::live::{Live, Pending};

/// Returns the dirty inodes that can be committed now.
fn ready(volume: &Volume, live: &Live, what: Reach) -> BTreeSet<Ino> {
    let (all, len_max) = (what == Reach::All, volume.file_bytes_max());
    let now = clock::now_ms();
    let mut ids = HashSet::new();
    let fit = |ino: &Ino| {
        let i = live.inodes.get(ino)?;
        // A pending change already sets the file's content. Passthrough writes made since go into
        // the following commit.
        let next = i.is_shared() && live.rewritten.contains(&i.id());
        let is_read = what != Reach::Read || volume.to_be_read(i).is_none();
        if next || i.data.len() > len_max || !is_read {
            return None;
        }
        (all || is_due(i, now)).then_some(*ino)
    };
    live.dirty
        .iter()
        .filter_map(fit)
        // A commit holds at most one version per file, because a dot identifies a single operation
        // on an id.
        .filter(|ino| live.inodes.get(ino).is_some_and(|i| ids.insert(i.id())))
        .collect()
}

/// Removes and returns the pending changes, except for changes to held files. Also returns the
/// numbers of the journal entries held back.
fn split(live: &mut Live, held: &mut BTreeSet<FileId>) -> (Vec<Change>, BTreeSet<u64>) {
    let is_field = |c: &Change| matches!(c, Change::Field { .. });
    let mut entries: BTreeSet<u64> = BTreeSet::new();
    // A journal entry is atomic: holding back a file holds back every file in the same entry,
    // transitively.
    let mut known = 0;
    while !held.is_empty() && known != held.len() + entries.len() {
        known = held.len() + entries.len();
        let links: Vec<FileId> = held.iter().flat_map(|id| links_of(live, *id)).collect();
        held.extend(links);
        for p in &live.pending {
            if p.change.id().is_some_and(|id| held.contains(&id)) && !is_field(&p.change) {
                entries.insert(p.entry);
            }
            // A new hard link is held back with the target file.
            if let Change::Born { kind, .. } = &p.change
                && kind.target().is_some_and(|file| held.contains(&file))
            {
                entries.insert(p.entry);
            }
            let bound = entries.contains(&p.entry) && !is_field(&p.change);
            held.extend(p.change.id().filter(|_| bound));
        }
    }
    let stays = |p: &Pending| p.change.id().is_some_and(|id| held.contains(&id));
    let (keep, go): (Vec<_>, Vec<_>) = live.pending.drain(..).partition(stays);
    let held_entries = keep.iter().map(|p| p.entry).collect();
    live.pending = keep;
    let waits = live.pending.iter().filter_map(|p| match &p.change {
        Change::Write { id, .. } => Some(*id),
        _ => None,
    });
    live.rewritten = waits.collect();
    (go.into_iter().map(|p| p.change).collect(), held_entries)
}

/// Returns the ids of a file's hard-link records, whose changes are held back with the file.
fn links_of(live: &Live, file: FileId) -> Vec<FileId> {
    let ino = live.by_id.get(&file);
    let Some(i) = ino.and_then(|ino| live.inodes.get(ino)) else {
        return Vec::new();
    };
    let others = i.others.iter().flat_map(|o| &o.link);
    i.shown.link.iter().chain(others).map(|l| l.id).collect()
}

/// Takes a snapshot of the changes that are ready to commit.
pub(in crate::volume) fn take(volume: &Volume, live: &mut Live, what: Reach) -> Batch {
    let ready = ready(volume, live, what);
    let mut held = files_held_back(live, &ready);
    let (changes, held_entries) = split(live, &mut held);
    let stamp = live.numbers.next(clock::now_ms());
    live.taken = volume.journal().last();
    let mut batch = Batch {
        stamp,
        births: 0,
        upto: live.taken,
        held,
        held_entries,
        changes,
        written: Vec::new(),
        detached: false,
    };
    let view = live.view.clone();
    let sight = Sight {
        src: volume.source(&view),
        state: &view.state,
    };
    for ino in ready {
        take_content(volume, live, sight, ino, what, &mut batch);
    }
    if !batch.is_empty() {
        batch.births = live.numbers.births;
        live.numbers.took(stamp);
        take_touched_inodes(live, &batch);
    }
    batch
}

/// Returns the files that are still being written, whose changes wait for a later commit.
fn files_held_back(live: &Live, ready: &BTreeSet<Ino>) -> BTreeSet<FileId> {
    let ids: HashSet<FileId> = ready
        .iter()
        .filter_map(|i| live.inodes.get(i).map(Inode::id))
        .collect();
    let waits = live.dirty.iter().filter(|i| !ready.contains(*i));
    // If the commit already has content for a file, passthrough writes to the file go into the next
    // commit and do not hold the file back.
    let is_next = |id: FileId| ids.contains(&id) || live.rewritten.contains(&id);
    waits
        .filter_map(|i| live.inodes.get(i))
        .filter(|i| !(i.is_shared() && is_next(i.id())))
        .map(Inode::id)
        .collect()
}

/// Adds the content of a dirty inode to the batch, unless its file is held back.
fn take_content(
    volume: &Volume,
    live: &mut Live,
    sight: Sight<'_>,
    ino: Ino,
    what: Reach,
    batch: &mut Batch,
) {
    let fresh = live.mint();
    if live.inodes.get(&ino).is_some_and(|i| i.is_shared()) {
        // Passthrough writes made after the prehash go into the next commit.
        live.observe(ino);
    }
    let Some(i) = live.inodes.get_mut(&ino) else {
        return;
    };
    if batch.held.contains(&i.id()) {
        return;
    }
    let wrote = i.dirty;
    i.dirty = None;
    live.dirty.remove(&ino);
    live.committing.insert(ino);
    live.sealing.insert(ino, None);
    batch.detached |= i.place.is_none();
    let mut look = None;
    if let Data::Spilled(s) = &i.data {
        let is_idle = i.writers == 0 && volume.is_for_container(i.kind, &i.data);
        // A file in use cannot be frozen, and is chunked into packs instead.
        if !(is_idle && s.seal()) {
            look = s.take_look();
        }
    }
    let is_copy = !i.born && i.shown.role != Role::Main && i.shown.link.is_empty();
    // An error here recurs, and is reported, when the batch is written.
    let apart = is_copy && intent::goes_apart(sight, &i.shown).unwrap_or(false);
    // If the conflict copy is still shown, the copy's name becomes the file's real name.
    let is_there = || {
        let now = shown::lookup(sight.src, sight.state, &i.shown.parents, &i.shown.name);
        now.is_ok_and(|now| now.is_some_and(|n| n.versions == i.shown.versions))
    };
    let named = apart || (is_copy && is_there());
    batch.written.push(Written {
        ino,
        id: i.id(),
        fresh,
        apart,
        over: if i.born {
            Over::Nothing
        } else {
            Over::Shown(Box::new(i.shown.clone()))
        },
        kind: i.kind,
        data: i.data.clone(),
        made_of: None,
        mtime: i.attr.mtime,
    });
    let was = i.id();
    show_new_version(i, batch.stamp.dot(), named, apart.then_some(fresh));
    if apart {
        if live.by_id.get(&was) == Some(&ino) {
            live.by_id.remove(&was);
        }
        live.by_id.insert(fresh, ino);
        live.writing.insert(fresh, ino);
    }
    if let (Some((survey, went_on)), Some(wrote)) = (look, wrote)
        && (!went_on || (what == Reach::Read && volume.goes_on(live, ino, wrote)))
        && let Some(w) = batch.written.last_mut()
    {
        w.made_of = Some(survey);
    }
}

/// Makes an inode show the version that the commit `dot` writes. An edited conflict copy takes its
/// name for good if `keeps_name`, and may become the file `new_id`.
fn show_new_version(inode: &mut Inode, dot: Dot, keeps_name: bool, new_id: Option<FileId>) {
    inode.born = false;
    inode.remember();
    inode.shown.versions.truncate(1);
    for version in &mut inode.shown.versions {
        version.content = dot;
        if keeps_name {
            version.location = dot;
        }
        if let Some(id) = new_id {
            (version.id, version.first) = (id, true);
        }
    }
    if keeps_name {
        inode.shown.role = Role::Main;
        inode.shown.merged = false;
    }
}

/// Marks the inodes whose names or attributes are in the batch as being committed.
fn take_touched_inodes(live: &mut Live, batch: &Batch) {
    // Held files keep placeholder dots until a later commit.
    let touched: Vec<Ino> = live.touched.iter().copied().collect();
    let (stay, go): (HashSet<Ino>, HashSet<Ino>) = touched.into_iter().partition(|i| {
        live.inodes
            .get(i)
            .is_some_and(|i| batch.held.contains(&i.id()))
    });
    live.committing.extend(&go);
    for ino in &go {
        if let Some(i) = live.inodes.get_mut(ino) {
            i.born = false;
        }
    }
    live.touched = go;
    live.settle_dots(batch.stamp.dot());
    live.touched = stay;
}
