//! A folder without a kernel: each call runs on a thread of the node, and asks the volume what the FUSE adapter would.

use std::cell::RefCell;
use std::io;
use std::mem::ManuallyDrop;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant};

use cellfs_base::interrupt;
use cellfs_base::sync::lock;
use cellfs_model::lease::LeaseRefusal;
use cellfs_model::record::model::FileKind;
use cellfs_volume::error::VolumeError;
use cellfs_volume::fs::{
    CallerCredentials, FsResult, InodeStat, LockAttempt, LockProgress, OpenAccess, OpenMode,
    RawFolderName, RenameMode, SetAttr, VolumeFs,
};
use cellfs_volume::inodes::inode::{InodeNumber, ROOT_INO};
use cellfs_volume::inodes::locks::{FileLock, LockFamily};
use cellfs_volume::ordered::FlushScope;
use cellfs_wiring::Services;
use harness::SOON;
use harness::whole_cell::cell::Reply;
use harness::whole_cell::disks::FileLengths;
use harness::whole_cell::lab::{FileWriter, Folder};
use scheduler::Process;

const ROOT_USER: CallerCredentials = CallerCredentials {
    uid: 0,
    gid: 0,
    umask: 0o022,
};
/// The most that the kernel reads or writes in one request.
const REQUEST_BYTES: u32 = 128 << 10;

/// The services of the node's latest start. Earlier ones are leaked, because their destructors could wait for dead threads.
pub(super) type StartedServices = Mutex<Option<&'static Services>>;

/// The way into a running node.
#[derive(Debug)]
pub(super) struct NodeAccess {
    pub(super) process: Process,
    services: Arc<StartedServices>,
    /// Each call holds this for reading. A restart holds it for writing, as it pauses a mount.
    pub(super) gate: RwLock<()>,
    /// Whether the kernel drops its inodes after each call, as it may under pressure.
    forgets: bool,
}

impl NodeAccess {
    pub(super) fn new(process: Process, services: Arc<StartedServices>, forgets: bool) -> Self {
        let gate = RwLock::default();
        Self {
            process,
            services,
            gate,
            forgets,
        }
    }

    pub(super) fn note_start(slot: &StartedServices, services: &Arc<Services>) {
        *lock(slot) = Some(Box::leak(Box::new(services.clone())));
    }

    pub(super) fn has_started(&self) -> bool {
        lock(&self.services).is_some()
    }

    pub(super) fn expect_new_start(&self) {
        *lock(&self.services) = None;
    }
}

/// The folder of a node, which may not be running.
#[derive(Clone, Debug)]
pub(super) struct SimulatedFolder(pub(super) Option<Arc<NodeAccess>>);

impl SimulatedFolder {
    /// Runs a program that uses the folder. A signal ends its waits after `limit`.
    pub(super) fn call<T: Send + 'static>(
        &self,
        limit: Duration,
        program: impl Fn(&FolderUser) -> FsResult<T> + Send + 'static,
    ) -> io::Result<T> {
        let node = self.0.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        let _open = node.gate.read();
        let services = (*lock(&node.services)).ok_or(io::ErrorKind::NotConnected)?;
        let forgets = node.forgets;
        let deadline = Instant::now() + limit;
        let work = move || {
            let volumes = &services.cell.volumes;
            let volume = volumes
                .get(&volumes.default_id())
                .ok_or(VolumeError::Stopped)?;
            let user = FolderUser {
                fs: VolumeFs::new(volume, 1, ROOT_USER),
                looked_up: RefCell::default(),
                deadline,
                pid: getrandom::u32().expect("random bytes") >> 2 | 1 << 30,
            };
            let mut result = Err(VolumeError::Stopped);
            interrupt::with_check(
                move || Instant::now() >= deadline,
                || {
                    // The kernel looks a path up again if the answer is `ESTALE`.
                    result = match program(&user) {
                        Err(VolumeError::Stale) => program(&user),
                        result => result,
                    }
                },
            );
            for ino in user.looked_up.take().into_iter().filter(|_| forgets) {
                user.fs.forget(ino, 1);
            }
            result
        };
        let result = node
            .process
            .run(limit + SOON, work)
            .ok_or(io::ErrorKind::TimedOut)?;
        result.map_err(io::Error::other)
    }

    /// Durably changes a part of a file, or appends to it.
    pub(super) fn write_part(&self, path: &str, at: usize, bytes: &[u8]) -> io::Result<()> {
        let path = path.to_owned();
        let bytes = bytes.to_vec();
        self.call(SOON, move |user| {
            let file = user.open_or_create(&path)?;
            file.write_all_at(&bytes, at)?;
            file.sync()
        })
    }

    pub(super) fn link(&self, from: &str, to: &str) -> io::Result<()> {
        let from = from.to_owned();
        let to = to.to_owned();
        self.call(SOON, move |user| {
            let file = user.find(&from)?.ino;
            let at = user.make_parents(&to)?;
            let link = user.change_names(at.dir, || user.fs.link(file, at.dir, at.name))?;
            user.note_lookup(link);
            Ok(())
        })
    }
}

impl Folder for SimulatedFolder {
    fn exists(&self, path: &str) -> bool {
        let path = path.to_owned();
        self.call(SOON, move |user| user.find(&path)).is_ok()
    }

    fn read(&self, path: &str, limit: Duration) -> Reply {
        let path = path.to_owned();
        let read = move |user: &FolderUser| user.open(user.find(&path)?.ino, false)?.read_all();
        self.call(limit, read).into()
    }

    fn write_durably(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let path = path.to_owned();
        let bytes = bytes.to_vec();
        self.call(SOON, move |user| {
            let file = user.open_or_create(&path)?;
            file.set_len(0)?;
            file.write_all(&bytes)?;
            file.sync()
        })
    }

    fn create(&self, path: &str) -> io::Result<Box<dyn FileWriter>> {
        let path = path.to_owned();
        let (ino, looked_up) = self.call(SOON, move |user| {
            let file = ManuallyDrop::new(user.open_or_create(&path)?);
            Ok((file.ino, user.looked_up.take()))
        })?;
        let folder = self.clone();
        Ok(Box::new(SimulatedWriter {
            folder,
            ino,
            looked_up,
        }))
    }

    fn set_len(&self, path: &str, len: u64) -> io::Result<()> {
        let path = path.to_owned();
        self.call(SOON, move |user| {
            user.open(user.find(&path)?.ino, true)?.set_len(len)
        })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let path = path.to_owned();
        self.call(SOON, move |user| {
            user.find(&path)?;
            let at = user.make_parents(&path)?;
            user.change_names(at.dir, || user.fs.unlink(at.dir, at.name))
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = from.to_owned();
        let to = to.to_owned();
        self.call(SOON, move |user| user.rename(&from, &to))
    }

    fn list_lengths(&self, top: &str) -> FileLengths {
        let top = top.to_owned();
        self.call(SOON, move |user| user.list_lengths(&top))
            .unwrap_or_default()
    }
}

/// A descriptor that outlasts the call which has opened it.
struct SimulatedWriter {
    folder: SimulatedFolder,
    ino: InodeNumber,
    /// The kernel forgets neither an open file nor the directories above it.
    looked_up: Vec<InodeNumber>,
}

impl SimulatedWriter {
    fn call(
        &self,
        request: impl Fn(&OpenFile<'_>) -> FsResult<()> + Send + 'static,
    ) -> io::Result<()> {
        let ino = self.ino;
        self.folder.call(SOON, move |user| {
            request(&ManuallyDrop::new(OpenFile::new(user, ino, 0, true)))
        })
    }
}

impl FileWriter for SimulatedWriter {
    fn overwrite(&self, bytes: &[u8]) -> io::Result<()> {
        let bytes = bytes.to_vec();
        self.call(move |file| file.write_all(&bytes))
    }

    fn sync(&self) -> io::Result<()> {
        self.call(|file| file.sync())
    }
}

impl Drop for SimulatedWriter {
    fn drop(&mut self) {
        let ino = self.ino;
        let looked_up = std::mem::take(&mut self.looked_up);
        let close = move |user: &FolderUser| {
            drop(OpenFile::new(user, ino, 0, true));
            user.looked_up.borrow_mut().extend(&looked_up);
            Ok(())
        };
        // A killed node has nothing to close.
        self.folder.call(SOON, close).ok();
    }
}

/// A name in a directory.
#[derive(Clone, Copy)]
struct EntryPlace<'a> {
    dir: InodeNumber,
    name: &'a [u8],
}

/// A program on the node's machine.
#[derive(Debug)]
pub(super) struct FolderUser {
    fs: VolumeFs,
    looked_up: RefCell<Vec<InodeNumber>>,
    deadline: Instant,
    /// No real process has this id.
    pid: u32,
}

impl FolderUser {
    fn note_lookup(&self, stat: InodeStat) -> InodeStat {
        self.looked_up.borrow_mut().push(stat.ino);
        stat
    }

    fn look_up(&self, dir: InodeNumber, name: &[u8]) -> FsResult<Option<InodeStat>> {
        Ok(self
            .fs
            .lookup(dir, name)?
            .map(|stat| self.note_lookup(stat)))
    }

    fn find(&self, path: &str) -> FsResult<InodeStat> {
        let mut stat = self.fs.getattr(ROOT_INO)?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            stat = self
                .look_up(stat.ino, name.as_bytes())?
                .ok_or(VolumeError::NotFound)?;
        }
        Ok(stat)
    }

    fn list_lengths(&self, top: &str) -> FsResult<FileLengths> {
        let mut files = FileLengths::new();
        let mut pending = vec![(String::new(), self.find(top)?.ino)];
        while let Some((directory, ino)) = pending.pop() {
            for entry in self.fs.list(ino).unwrap_or_default() {
                let path = format!("{directory}{}", entry.name);
                match self.look_up(ino, entry.name.as_bytes()) {
                    _ if path.starts_with('.') => {}
                    Ok(Some(stat)) if stat.kind == FileKind::Dir => {
                        pending.push((format!("{path}/"), stat.ino));
                    }
                    Ok(Some(stat)) => files.push((path, stat.size)),
                    Ok(None) | Err(_) => {}
                }
            }
        }
        Ok(files)
    }

    /// Runs a change of an inode under its lease.
    fn change<T>(&self, ino: InodeNumber, change: impl FnOnce() -> FsResult<T>) -> FsResult<T> {
        let _lease = self.fs.use_lease(ino)?;
        self.fs.check_current(ino)?;
        change()
    }

    /// Like [`Self::change`], and waits for the voters.
    fn change_names<T>(
        &self,
        dir: InodeNumber,
        change: impl FnOnce() -> FsResult<T>,
    ) -> FsResult<T> {
        let (withdrawals, result) =
            self.change(dir, || Ok((self.fs.withdrawal_count(), change()?)))?;
        if self.fs.is_ordered(dir) {
            self.fs
                .await_voters(dir, withdrawals, FlushScope::ClosedFiles)?;
        }
        Ok(result)
    }

    fn make_parents<'a>(&self, path: &'a str) -> FsResult<EntryPlace<'a>> {
        let (parents, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut dir = ROOT_INO;
        for name in parents.split('/').filter(|name| !name.is_empty()) {
            let make = || self.fs.mkdir(dir, name.as_bytes(), 0o755, ROOT_USER);
            dir = match self.look_up(dir, name.as_bytes())? {
                Some(stat) => stat.ino,
                None => match self.change_names(dir, make) {
                    Err(VolumeError::Exists) => {
                        let found = self.look_up(dir, name.as_bytes())?;
                        found.ok_or(VolumeError::NotFound)?.ino
                    }
                    made => self.note_lookup(made?).ino,
                },
            };
        }
        let name = name.as_bytes();
        Ok(EntryPlace { dir, name })
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> FsResult<()> {
        self.find(from)?;
        let from = self.make_parents(from)?;
        let to = self.make_parents(to)?;
        let [old, new] = [from, to].map(|at| RawFolderName::new(at.dir, at.name));
        self.change_names(from.dir, || self.fs.rename(old, new, RenameMode::Replace))
    }

    fn open(&self, ino: InodeNumber, write: bool) -> FsResult<OpenFile<'_>> {
        let access = OpenAccess {
            write,
            ..OpenAccess::default()
        };
        let handle = match self.fs.open_with_access(ino, access)? {
            OpenMode::Generated(handle) => handle,
            _ => 0,
        };
        Ok(OpenFile::new(self, ino, handle, write))
    }

    pub(super) fn open_or_create(&self, path: &str) -> FsResult<OpenFile<'_>> {
        let at = self.make_parents(path)?;
        if let Some(stat) = self.look_up(at.dir, at.name)? {
            return self.open(stat.ino, true);
        }
        match self.change(at.dir, || self.fs.create(at.dir, at.name, 0o644, ROOT_USER)) {
            Ok(stat) => Ok(OpenFile::new(self, self.note_lookup(stat).ino, 0, true)),
            Err(VolumeError::Exists) => self.open(self.find(path)?.ino, true),
            Err(error) => Err(error),
        }
    }
}

/// A descriptor, which is closed when it is dropped.
#[derive(Debug)]
pub(super) struct OpenFile<'a> {
    user: &'a FolderUser,
    ino: InodeNumber,
    handle: u64,
    is_writer: bool,
    /// A `flock` on the whole file.
    lock: FileLock,
}

impl<'a> OpenFile<'a> {
    fn new(user: &'a FolderUser, ino: InodeNumber, handle: u64, is_writer: bool) -> Self {
        let owner = getrandom::u64().expect("random bytes");
        let lock = FileLock {
            family: LockFamily::Flock,
            owner,
            start: 0,
            end: i64::MAX.cast_unsigned(),
            is_exclusive: true,
            pid: user.pid,
            handle: user.fs.lock_handle(owner),
        };
        Self {
            user,
            ino,
            handle,
            is_writer,
            lock,
        }
    }

    pub(super) fn read_all(&self) -> FsResult<Vec<u8>> {
        let fs = &self.user.fs;
        let mut bytes = Vec::new();
        loop {
            let read = || fs.read_handle(self.ino, self.handle, bytes.len() as u64, REQUEST_BYTES);
            let part = if fs.reads_under_lock(self.ino, self.lock.owner, None) {
                self.user.change(self.ino, read)?
            } else {
                read()?
            };
            bytes.extend(&part);
            if part.len() < REQUEST_BYTES as usize {
                return Ok(bytes);
            }
        }
    }

    fn set_len(&self, len: u64) -> FsResult<()> {
        let fs = &self.user.fs;
        let size = SetAttr {
            size: Some(len),
            ..SetAttr::default()
        };
        // In an ordered directory, the size may be out of date until this node has the lease.
        if fs.is_ordered(self.ino) || fs.getattr(self.ino)?.size != len {
            self.user.change(self.ino, || fs.setattr(self.ino, size))?;
        }
        Ok(())
    }

    pub(super) fn write_all(&self, bytes: &[u8]) -> FsResult<()> {
        self.write_all_at(bytes, 0)
    }

    fn write_all_at(&self, bytes: &[u8], at: usize) -> FsResult<()> {
        let mut offset = 0;
        while offset < bytes.len() {
            let part = &bytes[offset..bytes.len().min(offset + REQUEST_BYTES as usize)];
            let write = || self.user.fs.write(self.ino, (at + offset) as u64, part);
            // A disk that fills up takes only a part.
            offset += self.user.change(self.ino, write)? as usize;
        }
        Ok(())
    }

    fn sync(&self) -> FsResult<()> {
        let fs = &self.user.fs;
        fs.fsync(self.ino)?;
        let withdrawals = fs.withdrawal_count();
        if fs.is_ordered(self.ino) {
            fs.await_voters(self.ino, withdrawals, FlushScope::ClosedFiles)?;
        }
        Ok(())
    }

    /// Waits for the lock.
    pub(super) fn lock(&self) -> FsResult<()> {
        let fs = &self.user.fs;
        let board = fs.volume().ordered.board();
        let mut attempt = LockAttempt::new(self.ino, self.lock, false);
        while Instant::now() < self.user.deadline {
            let seen = board.change_count();
            if matches!(fs.try_lock(&mut attempt)?, LockProgress::Granted(_)) {
                return Ok(());
            }
            board.await_change(seen, Duration::from_millis(200));
        }
        Err(io::Error::from(io::ErrorKind::Interrupted).into())
    }

    /// Succeeds once the voters have the writes that were made under the lock.
    pub(super) fn unlock(&self) -> FsResult<()> {
        let fs = &self.user.fs;
        let withdrawals = fs.withdrawal_count();
        if fs.unlock(self.ino, &self.lock).was_lost {
            return Err(LeaseRefusal::LockLost.into());
        }
        fs.await_voters(self.ino, withdrawals, FlushScope::AllFiles)
    }
}

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        self.user.fs.unlock_handle(self.ino, self.lock.owner);
        self.user
            .fs
            .release_handle(self.ino, self.handle, self.is_writer);
    }
}
