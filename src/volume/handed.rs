//! Hands the inode table to the next process on a restart. The new process takes over the FUSE
//! connection, and so must know every inode number that the kernel holds.
//!
//! [`Volume::freeze`] commits everything, writes the table to a file and pauses the worker until
//! [`FrozenVolume`] is dropped. The new process calls [`Volume::open_after_handover`]. Overlay
//! files in use stay in place, and passthrough writes during the handover are detected by timestamp
//! as usual. If the new process dies midway, normal recovery from the journal still works.
//!
//! The file consists of length-prefixed frames: a header, then the inodes. The reader must have the
//! same [`crate::base::format::HANDED`] version; increase the version when [`Inode`] or a type in
//! this module changes. The file is never synced, since the file is not read after a reboot.
//!
//! Invariant: the caller ensures that no mount operation runs between writing and restoring the
//! table. Threads: any thread that may block, and the worker.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::VolumeError;
use super::inode::{Data, Ino, Inode};
use super::live::{Forgotten, Live};
use super::recover::restore_objects;
use super::spill::{Spill, Times};
use super::worker::Worker;
use super::{Volume, VolumeResult, derive};
use crate::base::id::{FileId, Oid};
use crate::base::name::EntryName;
use crate::journal::{Entry, JournalError, Recovered};
use crate::record::model::{Kind, oid_bytes};
use crate::store::objects::{ObjectKind, id_of};

/// Name of the handover file in the volume's directory.
const FILE: &str = "handed";
/// Maximum frame size. Must fit an inode with in-memory content.
const FRAME_BYTES_MAX: u32 = 1 << 30;

/// The first frame of the handover file.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    /// The frontier that the table reflects.
    heads: Vec<[u8; 20]>,
    by_id: Vec<(FileId, Ino)>,
    stale: Vec<(Ino, EntryName)>,
    forgotten: Vec<(FileId, Forgotten)>,
    next_ino: Ino,
    next_spill: u64,
    inodes: usize,
}

/// The serialized location of an inode's content.
#[derive(Debug, Serialize, Deserialize)]
enum Bytes {
    None,
    Blob {
        #[serde(with = "oid_bytes")]
        id: Oid,
        len: u64,
        chunked: bool,
    },
    /// Content that exists only in memory.
    Here(Vec<u8>),
    Overlay {
        number: u64,
        derived: bool,
        /// For a writable passthrough file, the timestamps at the last check for writes.
        watched: Option<Option<Times>>,
    },
    /// A large file whose container is open for passthrough.
    Container(#[serde(with = "oid_bytes")] Oid),
}

/// Guard that keeps the volume's worker paused until dropped.
#[derive(Debug)]
pub struct Frozen {
    _thaws: SyncSender<()>,
}

fn put(to: &mut impl Write, what: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_stdvec(what).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&len.to_le_bytes())?;
    to.write_all(&bytes)
}

fn take<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    let mut len = [0; 4];
    from.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len);
    if len > FRAME_BYTES_MAX {
        return Err(io::Error::other("a frame is too long"));
    }
    let mut bytes = Vec::new();
    from.take(len.into()).read_to_end(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(io::Error::other)
}

impl Volume {
    /// Commits everything, writes the handover file, and pauses the worker until the guard is
    /// dropped.
    ///
    /// # Errors
    /// Fails if the commit or the write fails. The volume then keeps running.
    pub fn freeze(&self) -> VolumeResult<Frozen> {
        let (tell, told) = sync_channel(1);
        let (thaws, frozen) = sync_channel::<()>(0);
        self.begin(move |w| w.freeze(&tell, &frozen))?;
        told.recv().map_err(|_| VolumeError::Stopped)??;
        Ok(Frozen { _thaws: thaws })
    }

    /// Returns where the next process finds an inode's content.
    fn bytes_of(&self, i: &Inode) -> VolumeResult<Bytes> {
        let (id, chunked) = (i.shown.blob, i.shown.kind == Kind::Large);
        // A merge result may exist only in the memory of the current process.
        let is_stored = || Ok::<_, VolumeError>(!i.removed && self.is_stored(&id)?);
        Ok(match &i.data {
            Data::None => Bytes::None,
            Data::Blob { id, len, chunked } => Bytes::Blob {
                id: *id,
                len: *len,
                chunked: *chunked,
            },
            Data::Memory(m) => match !chunked && id_of(ObjectKind::Blob, m) == id && is_stored()? {
                true => Bytes::Blob {
                    id,
                    len: m.len() as u64,
                    chunked,
                },
                false => Bytes::Here(m.as_ref().clone()),
            },
            Data::Spilled(s) => match s.contained() {
                Some((_, head)) if i.direct.is_some() => Bytes::Container(head),
                Some((_, head)) => Bytes::Blob {
                    id: head,
                    len: s.len(),
                    chunked: true,
                },
                None if i.opens == 0 && i.direct.is_none() && is_stored()? => Bytes::Blob {
                    id,
                    len: s.len(),
                    chunked,
                },
                None => Bytes::Overlay {
                    number: s.number,
                    derived: s.is_derived(),
                    // Omit the timestamps of a dirty file, so the next process detects the writes
                    // again.
                    watched: s
                        .is_watched()
                        .then(|| s.noted().filter(|_| i.dirty.is_none())),
                },
            },
        })
    }

    fn data_of(&self, i: &Inode, bytes: Bytes) -> VolumeResult<Data> {
        Ok(match bytes {
            Bytes::None => Data::None,
            Bytes::Blob { id, len, chunked } => Data::Blob { id, len, chunked },
            Bytes::Here(bytes) => Data::Memory(Arc::new(bytes)),
            Bytes::Overlay {
                number,
                derived,
                watched,
            } => {
                let s = Arc::new(Spill::open(&self.overlay_dir(), number)?);
                if derived {
                    s.set_derived();
                }
                if let Some(noted) = watched {
                    s.detector.resume(&*s.file()?, noted);
                }
                self.list_overlay(&s);
                Data::Spilled(s)
            }
            Bytes::Container(head) => match self.hand_container(&head)? {
                Some(s) => Data::Spilled(s),
                None => {
                    tracing::error!(ino = i.ino, %head, "a container that was open for passthrough is missing after the restart");
                    let (len, chunked) = (self.large_head(&head)?.len, true);
                    let id = head;
                    Data::Blob { id, len, chunked }
                }
            },
        })
    }

    /// Restores the view and the inode table from the handover file.
    pub(super) fn take_over(&self, found: &Recovered) -> VolumeResult<()> {
        restore_objects(self, found)?;
        let mut from = BufReader::new(File::open(self.dir.join(FILE))?);
        let head: Head = take(&mut from)?;
        let desk = self.desk();
        let mut heads = Vec::new();
        for id in &head.heads {
            let src = desk.source(&*desk.objects);
            heads.push(derive::read_head(src, Oid::from(*id))?);
        }
        let view = derive::derive(desk.objects.clone(), desk.cache, heads)?;
        self.spills.store(head.next_spill, Ordering::Relaxed);
        let mut inodes = Vec::new();
        let mut overlays = HashSet::new();
        for _ in 0..head.inodes {
            let (i, bytes): (Inode, Bytes) = take(&mut from)?;
            if let Bytes::Overlay { number, .. } = &bytes {
                overlays.insert(number.to_string());
            }
            let data = self.data_of(&i, bytes)?;
            inodes.push(Inode { data, ..i });
        }
        let committed = found.entries.iter().rev().find_map(|(_, e)| match e {
            Entry::Committed(c) => Some(c.clone()),
            _ => None,
        });
        let mut live = self.lock();
        live.numbers.saw(&view.heads);
        self.journal()
            .append(&Entry::Started(live.numbers.branch))?;
        live.view = view;
        live.last_committed = committed;
        live.taken = self.journal().last();
        live.take_over(inodes, head);
        drop(live);
        // Delete the overlay files that no restored inode references.
        for e in fs::read_dir(self.overlay_dir())? {
            let e = e?;
            if !overlays.contains(&*e.file_name().to_string_lossy()) {
                fs::remove_file(e.path())?;
            }
        }
        self.forget_handed();
        Ok(())
    }

    /// Deletes the handover file, if present.
    pub(super) fn forget_handed(&self) {
        match fs::remove_file(self.dir.join(FILE)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(error = %e, "cannot delete the old handover file");
            }
            _ => {}
        }
    }
}

impl Worker<'_> {
    fn freeze(&mut self, tell: &SyncSender<VolumeResult<()>>, frozen: &Receiver<()>) {
        self.looking.end();
        let done = self.commit(true).and_then(|()| self.settle());
        self.looking.end();
        let done = done.and_then(|()| self.write_table());
        let stays = done.is_ok();
        if tell.try_send(done).is_ok() && stays {
            // Blocks until the `FrozenVolume` guard is dropped.
            let _thawed = frozen.recv();
        }
    }

    fn write_table(&self) -> VolumeResult<()> {
        let v = self.volume;
        if v.waits_for_room() {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        // The next process would continue the same journal. After a failed fsync, entries may exist
        // only in the page cache, so only a regular start with a new journal is safe.
        if let Some(why) = v.journal().poisoned() {
            return Err(JournalError::Poisoned(why).into());
        }
        let mut to = BufWriter::new(File::create(v.dir.join(FILE))?);
        let live = v.lock();
        let heads = live.view.heads.iter();
        let heads = heads.map(|h| <[u8; 20]>::try_from(h.id.as_slice()).unwrap_or([0; 20]));
        let head = Head {
            heads: heads.collect(),
            by_id: live.by_id.iter().map(|(id, ino)| (*id, *ino)).collect(),
            stale: live.stale.iter().cloned().collect(),
            forgotten: live
                .forgotten
                .iter()
                .rev()
                .map(|(id, f)| (*id, *f))
                .collect(),
            next_ino: live.next_ino,
            next_spill: v.spills.load(Ordering::Relaxed),
            inodes: live.inodes.values().count(),
        };
        put(&mut to, &head)?;
        for i in live.inodes.values() {
            let waits = i.dirty.is_some() && !i.is_shared();
            if waits || !live.is_settled(i.ino) {
                return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
            }
            put(&mut to, &(i, v.bytes_of(i)?))?;
        }
        Ok(to.flush()?)
    }
}

impl Live {
    fn take_over(&mut self, inodes: Vec<Inode>, head: Head) {
        for i in inodes {
            if i.is_shared() {
                self.directs.insert(i.ino);
            }
            self.inodes.insert(i.ino, i);
        }
        self.by_id = head.by_id.into_iter().collect();
        self.stale = head.stale.into_iter().collect();
        for (id, f) in head.forgotten {
            self.forgotten.put(id, f);
        }
        self.next_ino = head.next_ino;
    }
}
