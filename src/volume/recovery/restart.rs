//! Passes the inode table to the next process on a restart. The new process takes over the FUSE
//! connection, and so must know every inode number that the kernel holds.
//!
//! [`Volume::freeze`] commits everything, writes the table to a file and pauses the worker until
//! [`FrozenVolume`] is dropped. The new process calls [`Volume::open`] with `TakeOver`. Overlay
//! files in use stay in place, and passthrough writes during the restart are detected by timestamp
//! as usual. If the new process dies midway, normal recovery from the journal still works.
//!
//! The file consists of length-prefixed frames: a header, the inodes, and any number of supplements.
//! The reader must have the
//! same [`cellfs_base::format::RESTART_STATE`] version; increase the version when [`VolumeInode`] or a
//! type in this module changes. The file is never synced, since the file is not read after a
//! reboot.
//!
//! Invariant: the caller ensures that no mount operation runs between writing and restoring the
//! table. Threads: any thread that may block, and the worker.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use cellfs_base::id::{FileId, Oid};
use cellfs_base::io_error::if_present;
use cellfs_base::name::EntryName;
use cellfs_commits::journal::{JournalEntry, JournalError, RecoveredJournal};
use cellfs_model::record::model::{FileKind, oid_bytes};
use cellfs_programs::HandedDatabase;
use cellfs_storage::git::objects::{ObjectKind, ObjectStore, id_of};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::recover::restore_objects;
use crate::committing::worker::VolumeWorker;
use crate::error::VolumeError;
use crate::inodes::arrivals::ArrivalMarks;
use crate::inodes::forgotten::ForgottenInode;
use crate::inodes::index_form::{IndexForm, LocalIndex};
use crate::inodes::inode::{InodeContent, InodeNumber, VolumeInode};
use crate::inodes::inode_table::{CacheInvalidation, InodeTable};
use crate::inodes::ordering::proposal::PendingProposal;
use crate::inodes::overlay_file::{OverlayFile, OverlayTimes};
use crate::inodes::own_commits::EarlierCommits;
use crate::{Volume, VolumeResult, WorkerRequest};

/// Name of the restart file in the volume's directory.
const FILE: &str = "handed";
/// Maximum frame size. Must fit an inode with in-memory content.
const FRAME_BYTES_MAX: u32 = 1 << 30;

/// The first frame of the restart file.
#[derive(Debug, Serialize, Deserialize)]
struct InodeTableHeader {
    /// The frontier that the table reflects.
    heads: Vec<[u8; 20]>,
    by_id: Vec<(FileId, InodeNumber)>,
    stale: Vec<(InodeNumber, EntryName)>,
    forgotten: Vec<(FileId, ForgottenInode)>,
    next_ino: InodeNumber,
    next_overlay_number: u64,
    arrivals: ArrivalMarks,
    earlier_commits: EarlierCommits,
    databases: Vec<HandedDatabase>,
    kept_locks: HashSet<InodeNumber>,
    unsent: Vec<CacheInvalidation>,
    inodes: usize,
}

/// The serialized location of an inode's content.
#[derive(Debug, Serialize, Deserialize)]
enum RestartContent {
    None,
    Blob {
        #[serde(with = "oid_bytes")]
        id: Oid,
        len: u64,
        chunked: bool,
    },
    /// Content that exists only in memory.
    Inline(Vec<u8>),
    Overlay {
        number: u64,
        derived: bool,
        /// For a writable passthrough file, the timestamps at the last check for writes.
        watched: Option<Option<OverlayTimes>>,
    },
    /// A large file whose container is open for passthrough.
    Container(#[serde(with = "oid_bytes")] Oid),
}

/// A frame after the inodes.
#[derive(Debug, Serialize, Deserialize)]
enum RestartSupplement {
    Index(RestartIndex),
    /// Forgotten inodes that were not in memory.
    Forgotten(Vec<(FileId, ForgottenInode)>),
}

/// The serialized [`IndexForm`] of an inode.
#[derive(Debug, Serialize, Deserialize)]
struct RestartIndex {
    ino: InodeNumber,
    /// The bytes and the modification time of a local index. `None` stands for an undecided one.
    local: Option<(Vec<u8>, Option<i64>)>,
}

/// Guard that keeps the volume's worker paused until dropped.
#[derive(Debug)]
pub struct FrozenVolume {
    _thaws: SyncSender<()>,
}

fn write_frame(to: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&len.to_le_bytes())?;
    to.write_all(&bytes)
}

fn read_frame<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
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
    /// Commits everything, writes the restart file, and pauses the worker until the guard is
    /// dropped.
    ///
    /// # Errors
    /// Fails if the commit or the write fails. The volume then keeps running.
    pub fn freeze(&self) -> VolumeResult<FrozenVolume> {
        // The files of a restart may use the room that the node holds back.
        self.make_room();
        self.local_indexes().record_accepted_versions();
        self.local.save_for_restart()?;
        let (thaws, frozen) = sync_channel::<()>(0);
        self.work
            .call(|reply| WorkerRequest::run(move |w| w.freeze(&reply, &frozen)))??;
        Ok(FrozenVolume { _thaws: thaws })
    }

    /// Returns where the next process finds an inode's content.
    fn save_content(&self, table: &InodeTable, i: &VolumeInode) -> VolumeResult<RestartContent> {
        let id = i.shown.blob;
        let chunked = i.shown.kind == FileKind::Large;
        // A merge result may exist only in the memory of the current process.
        let is_stored = || Ok::<_, VolumeError>(!i.removed && self.repo.has(&id)?);
        let blob = |id, len, chunked| RestartContent::Blob { id, len, chunked };
        Ok(match &i.data {
            InodeContent::None => RestartContent::None,
            InodeContent::Blob { id, len, chunked } => blob(*id, *len, *chunked),
            InodeContent::Memory(m) => {
                if !chunked && id_of(ObjectKind::Blob, m) == id && is_stored()? {
                    blob(id, m.len() as u64, chunked)
                } else {
                    RestartContent::Inline(m.as_ref().clone())
                }
            }
            InodeContent::Overlay(s) => match s.container_id() {
                Some((_, head)) if i.passthrough.is_some() => RestartContent::Container(head),
                Some((_, head)) => RestartContent::Blob {
                    id: head,
                    len: s.len(),
                    chunked: true,
                },
                None if i.opens == 0 && i.passthrough.is_none() && is_stored()? => {
                    blob(id, s.len(), chunked)
                }
                None if s.loan().is_some() => {
                    return Err(io::Error::from(io::ErrorKind::ResourceBusy).into());
                }
                None => RestartContent::Overlay {
                    number: s.number,
                    derived: s.is_derived(),
                    // Omit the timestamps of a dirty file, so the next process detects the writes
                    // again.
                    watched: s
                        .is_watched()
                        .then(|| s.baseline().filter(|_| !table.is_dirty(i.ino))),
                },
            },
        })
    }

    fn restore_content(
        &self,
        i: &VolumeInode,
        bytes: RestartContent,
    ) -> VolumeResult<InodeContent> {
        Ok(match bytes {
            RestartContent::None => InodeContent::None,
            RestartContent::Blob { id, len, chunked } => InodeContent::Blob { id, len, chunked },
            RestartContent::Inline(bytes) => InodeContent::Memory(Arc::new(bytes)),
            RestartContent::Overlay {
                number,
                derived,
                watched,
            } => {
                let s = Arc::new(OverlayFile::open(&self.contents.overlay_dir, number)?);
                if derived {
                    s.set_derived();
                }
                if let Some(noted) = watched {
                    s.detector.resume(&*s.file()?, noted);
                }
                self.contents.register_overlay(&s);
                InodeContent::Overlay(s)
            }
            RestartContent::Container(head) => match self.contents.claim_container(&head)? {
                Some(s) => InodeContent::Overlay(s),
                None => {
                    tracing::error!(ino = i.ino, %head, "a container that was open for passthrough is missing after the restart");
                    InodeContent::stored(
                        FileKind::Large,
                        head,
                        self.large.manifest_head(&head)?.len,
                    )
                }
            },
        })
    }

    /// Restores the view and the inode table from the restart file.
    pub(crate) fn take_over(&self, found: &RecoveredJournal) -> VolumeResult<()> {
        restore_objects(self, found)?;
        let mut from = BufReader::new(File::open(self.dir().join(FILE))?);
        let mut head: InodeTableHeader = read_frame(&mut from)?;
        self.mounts.begin_backlog(std::mem::take(&mut head.unsent));
        let heads: Vec<Oid> = head.heads.iter().copied().map(Oid::from).collect();
        let view = self.store.view_of(&heads)?;
        self.contents
            .overlay_counter
            .store(head.next_overlay_number, Ordering::Relaxed);
        let mut inodes = Vec::new();
        let mut overlays = HashSet::new();
        for _ in 0..head.inodes {
            let (i, bytes): (VolumeInode, RestartContent) = read_frame(&mut from)?;
            if let RestartContent::Overlay { number, .. } = &bytes {
                overlays.insert(number.to_string());
            }
            let data = self.restore_content(&i, bytes)?;
            inodes.push(VolumeInode { data, ..i });
        }

        let committed = found.entries.iter().rev().find_map(|(_, e)| match e {
            JournalEntry::Committed(c) => Some(c.clone()),
            _ => None,
        });
        let context = self.store.commit_context();
        let proposal = PendingProposal::recover(&context, &found.entries, &view)?;
        let view = proposal.as_ref().map_or_else(
            || Ok(view.clone()),
            |proposal| proposal.shown_view(&context, &view),
        )?;
        let mut table = self.lock();
        table.counters.observe_heads(&view.heads);
        table.inherit_proposal(proposal);
        self.journal
            .append(&JournalEntry::Started(table.counters.branch))?;
        table.view = view;
        table.last_committed = committed;
        table.uncommitted.resume_after(self.journal.last());
        table.take_over(inodes, head);
        drop(table);
        // Delete the overlay files that no restored inode references.
        for e in fs::read_dir(&self.contents.overlay_dir)? {
            let e = e?;
            if !overlays.contains(&*e.file_name().to_string_lossy()) {
                fs::remove_file(e.path())?;
            }
        }
        while !from.fill_buf()?.is_empty() {
            match read_frame(&mut from)? {
                RestartSupplement::Index(index) => self.restore_index(index)?,
                RestartSupplement::Forgotten(inodes) => self.lock().take_over_forgotten(inodes),
            }
        }
        self.remove_restart_file();
        Ok(())
    }

    /// Notes that this process serves all mounts of the previous one.
    pub fn end_take_over(&self) {
        self.mounts.end_backlog();
    }

    fn save_index(&self, inode: &VolumeInode) -> VolumeResult<Option<RestartIndex>> {
        let local = match &inode.index_form {
            IndexForm::Stored => return Ok(None),
            IndexForm::Undecided => None,
            IndexForm::Local(index) => Some((
                self.contents.read(&index.content, 0, u32::MAX)?,
                index.mtime,
            )),
        };
        let ino = inode.ino;
        Ok(Some(RestartIndex { ino, local }))
    }

    fn restore_index(&self, index: RestartIndex) -> VolumeResult<()> {
        let form = match index.local {
            Some((bytes, mtime)) => {
                let content = self
                    .local_indexes()
                    .hold_index_bytes(bytes, mtime.unwrap_or(0))?;
                IndexForm::Local(Box::new(LocalIndex { content, mtime }))
            }
            None => IndexForm::Undecided,
        };
        self.lock().inode_mut(index.ino)?.index_form = form;
        Ok(())
    }

    /// Deletes the restart file, if present.
    pub(crate) fn remove_restart_file(&self) {
        if let Err(e) = if_present(fs::remove_file(self.dir().join(FILE))) {
            tracing::warn!(error = %e, "cannot delete the old handover file");
        }
    }
}

impl VolumeWorker<'_> {
    fn freeze(&mut self, result_tx: &SyncSender<VolumeResult<()>>, frozen: &Receiver<()>) {
        let done = self
            .commit_overtaken_groups()
            .and_then(|()| self.commit_for_exit())
            .and_then(|()| self.end_loans_of_open_files())
            .and_then(|()| self.write_table());
        let stays = done.is_ok();
        if result_tx.try_send(done).is_ok() && stays {
            // Blocks until the `FrozenVolume` guard is dropped.
            let _thawed = frozen.recv();
        }
    }

    /// The next process would write to these files without releasing their chunks.
    fn end_loans_of_open_files(&self) -> VolumeResult<()> {
        let table = self.volume.lock();
        let stays = |i: &&VolumeInode| i.opens > 0 || i.passthrough.is_some() || i.removed;
        let files = table.inodes.values().filter(stays);
        let files =
            files.filter_map(|i| i.data.overlay().filter(|overlay| overlay.loan().is_some()));
        let files: Vec<_> = files.cloned().collect();
        drop(table);
        files
            .iter()
            .try_for_each(|ino| self.volume.contents.thaw_overlay(ino))
    }

    fn write_table(&self) -> VolumeResult<()> {
        let v = self.volume;
        if v.is_waiting_for_space() {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        // The next process would continue the same journal. After a failed fsync, entries may exist
        // only in the page cache, so only a regular start with a new journal is safe.
        if let Some(why) = v.journal.poisoned() {
            return Err(JournalError::Poisoned(why).into());
        }

        let mut to = BufWriter::new(File::create(v.dir().join(FILE))?);
        let unsent = v.mounts.list_unsent();
        let table = v.lock();
        // The next process would take these files and locks for sound ones.
        if !table
            .ordered
            .revoked
            .iter()
            .all(|ino| table.inodes.get(ino).is_none_or(|inode| inode.opens == 0))
            || table.locks.all().any(|(ino, _)| table.locks.are_lost(ino))
        {
            return Err(VolumeError::Busy(
                "a program still uses a file whose lease this node has lost",
            ));
        }

        let heads = table.shared_view().heads.iter();
        let heads = heads.map(|h| <[u8; 20]>::try_from(h.id.as_slice()).unwrap_or([0; 20]));
        let head = InodeTableHeader {
            heads: heads.collect(),
            by_id: table.by_id.iter().map(|(id, ino)| (*id, *ino)).collect(),
            stale: table.stale.iter().cloned().collect(),
            forgotten: table.forgotten.list_latest(),
            next_ino: table.next_ino,
            next_overlay_number: v.contents.overlay_counter.load(Ordering::Relaxed),
            arrivals: table.hand_over_arrivals(),
            earlier_commits: table.hand_over_commits(),
            databases: table
                .databases
                .hand_over(|ino| table.locks.on(ino).iter().any(|lock| lock.is_on_database())),
            kept_locks: table.open_writers.kept_locks.clone(),
            unsent,
            inodes: table.inodes.values().count(),
        };
        write_frame(&mut to, &head)?;
        for i in table.inodes.values() {
            let waits = table.is_dirty(i.ino) && !i.is_write_passthrough();
            if waits || !table.is_metadata_committed(i.ino) {
                let file = table.describe_file(i.id());
                return Err(VolumeError::Uncommitted(format!(
                    "the change of {file} cannot be committed yet, and `cellfs status` says why. \
                     A stop and a new start keep the change"
                )));
            }
            write_frame(&mut to, &(i, v.save_content(&table, i)?))?;
        }
        for inode in table.inodes.values() {
            if let Some(index) = v.save_index(inode)? {
                write_frame(&mut to, &RestartSupplement::Index(index))?;
            }
        }
        let write_forgotten = |inodes| write_frame(&mut to, &RestartSupplement::Forgotten(inodes));
        table.forgotten.visit_spilled(write_forgotten)?;
        Ok(to.flush()?)
    }
}

impl InodeTable {
    fn take_over(&mut self, inodes: Vec<VolumeInode>, head: InodeTableHeader) {
        for i in inodes {
            if i.is_write_passthrough() {
                self.uncommitted.begin_passthrough(i.ino);
            }
            if i.writers > 0 {
                self.open_writers.note_open(i.ino);
            }
            self.inodes.insert(i.ino, i);
        }
        self.by_id = head.by_id.into_iter().collect();
        self.stale = head.stale.into_iter().collect();
        self.take_over_forgotten(head.forgotten);
        self.take_over_arrivals(head.arrivals);
        self.earlier_commits = head.earlier_commits;
        self.databases.take_over(head.databases);
        self.open_writers.kept_locks = head.kept_locks;
        self.next_ino = head.next_ino;
    }

    fn take_over_forgotten(&mut self, inodes: Vec<(FileId, ForgottenInode)>) {
        for (id, inode) in inodes {
            self.forgotten.insert(id, inode);
        }
    }
}
