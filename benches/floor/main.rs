//! The floor of FUSE: a server that keeps files in memory, and takes each shortcut that keeps the semantics of a mount.
//!
//! `floor serve DIR` mounts it. `floor create DIR COUNT` creates files of 4 KiB, on any file system.
//!
//! One thread reads the device, and polls for 200 µs after each reply. New files bypass the page cache, listings carry
//! attributes, and directories are not opened.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, Mode, MountOption, Notifier, OpenFlags, Owner, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyWrite,
    ReplyXattr, Request, SecurityContext, Session, SetAttr, WriteFlags, XattrFlags,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

const FOREVER: Duration = Duration::from_secs(3600);
const POLL_DURATION: Duration = Duration::from_micros(200);
const PREFILLED_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
struct FloorNode {
    attr: FileAttr,
    bytes: Vec<u8>,
    children: BTreeMap<OsString, INodeNo>,
    is_cached: bool,
}

#[derive(Debug, Default)]
struct FloorTree {
    nodes: HashMap<INodeNo, FloorNode>,
    last_number: u64,
}

impl FloorTree {
    fn add(&mut self, place: Option<(INodeNo, &OsStr)>, kind: FileType, mode: Mode) -> FileAttr {
        self.last_number += 1;
        let attr = FileAttr {
            ino: INodeNo(self.last_number),
            size: 0,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: mode.bits(),
            nlink: 1,
            uid: rustix::process::getuid().as_raw(),
            gid: rustix::process::getgid().as_raw(),
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        let node = FloorNode {
            attr,
            bytes: Vec::new(),
            children: BTreeMap::new(),
            is_cached: false,
        };
        self.nodes.insert(attr.ino, node);
        if let Some((parent, name)) = place {
            self.node(parent).children.insert(name.to_owned(), attr.ino);
        }
        attr
    }

    fn node(&mut self, ino: INodeNo) -> &mut FloorNode {
        self.nodes.get_mut(&ino).expect("no node is ever removed")
    }
}

#[derive(Debug, Default, Clone)]
struct FloorServer {
    tree: Arc<Mutex<FloorTree>>,
    kernel: Arc<OnceLock<(OwnedFd, Notifier)>>,
}

/// Polls for the next request when dropped.
struct ServedRequest<'a> {
    tree: MutexGuard<'a, FloorTree>,
    device: Option<&'a OwnedFd>,
}

impl Drop for ServedRequest<'_> {
    fn drop(&mut self) {
        let began = Instant::now();
        let is_idle = |device: &OwnedFd| {
            poll(
                &mut [PollFd::new(device, PollFlags::IN)],
                Some(&Timespec::default()),
            ) == Ok(0)
        };
        while self.device.is_some_and(is_idle) && began.elapsed() < POLL_DURATION {}
    }
}

impl FloorServer {
    fn serve(&self) -> ServedRequest<'_> {
        ServedRequest {
            tree: self.tree.lock().unwrap_or_else(PoisonError::into_inner),
            device: self.kernel.get().map(|(device, _)| device),
        }
    }
}

fn to_index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

impl Filesystem for FloorServer {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_PARALLEL_DIROPS;
        let refused = |flags| io::Error::other(format!("the kernel lacks {flags:?}"));
        config.add_capabilities(wanted).map_err(refused)
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut request = self.serve();
        let directory = request.tree.node(parent);
        // The number 0 makes the kernel remember that the name is free.
        let absent = FileAttr {
            ino: INodeNo(0),
            ..directory.attr
        };
        let found = directory.children.get(name).copied();
        let attr = found.map_or(absent, |ino| request.tree.node(ino).attr);
        reply.entry(&FOREVER, &attr, Generation(0));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&FOREVER, &self.serve().tree.node(ino).attr);
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        _: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        reply.attr(&FOREVER, &self.serve().tree.node(ino).attr);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let mut request = self.serve();
        let attr = request
            .tree
            .add(Some((parent, name)), FileType::Directory, mode);
        reply.entry(&FOREVER, &attr, Generation(0));
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let mut request = self.serve();
        let attr = request
            .tree
            .add(Some((parent, name)), FileType::RegularFile, mode);
        let flags = FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH;
        reply.created(&FOREVER, &attr, Generation(0), FileHandle(0), flags);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let mut request = self.serve();
        request.tree.node(parent).children.remove(name);
        reply.ok();
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        let mut request = self.serve();
        let node = request.tree.node(ino);
        if !std::mem::replace(&mut node.is_cached, true)
            && node.bytes.len() <= PREFILLED_BYTES_MAX
            && let Some((_, kernel)) = self.kernel.get()
        {
            let _a_read_follows_otherwise = kernel.store(ino, 0, &node.bytes);
        }
        reply.opened(
            FileHandle(0),
            FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_NOFLUSH,
        );
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut request = self.serve();
        let rest = request
            .tree
            .node(ino)
            .bytes
            .get(to_index(offset)..)
            .unwrap_or_default();
        reply.data(&rest[..rest.len().min(size as usize)]);
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mut request = self.serve();
        let node = request.tree.node(ino);
        let end = to_index(offset) + data.len();
        node.bytes.resize(node.bytes.len().max(end), 0);
        node.bytes[to_index(offset)..end].copy_from_slice(data);
        node.attr.size = node.bytes.len() as u64;
        node.attr.blocks = node.attr.size.div_ceil(512);
        reply.written(u32::try_from(data.len()).unwrap_or(0));
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let _request = self.serve();
        reply.ok();
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn readdirplus(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let request = self.serve();
        let nodes = &request.tree.nodes;
        for (next, (name, child)) in (1..).zip(&nodes[&ino].children).skip(to_index(offset)) {
            if reply.add(next, name, &FOREVER, &nodes[child].attr, Generation(0)) {
                break;
            }
        }
        reply.ok();
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        let _request = self.serve();
        reply.error(Errno::from_i32(libc::ENODATA));
    }

    fn setxattr(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: &[u8],
        _: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let _request = self.serve();
        reply.ok();
    }

    fn removexattr(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEmpty) {
        let _request = self.serve();
        reply.ok();
    }
}

fn serve(dir: &Path) -> io::Result<()> {
    let server = FloorServer::default();
    server
        .serve()
        .tree
        .add(None, FileType::Directory, Mode::from_bits_retain(0o755));
    let mut config = Config::default();
    config.mount_options = vec![MountOption::DefaultPermissions, MountOption::NoAtime];
    let session = Session::new(server.clone(), dir, &config)?;
    let device = session.as_fd().try_clone_to_owned()?;
    server.kernel.get_or_init(|| (device, session.notifier()));
    session.spawn()?.join()
}

fn create_files(dir: &Path, count: u32) -> io::Result<()> {
    std::fs::create_dir(dir)?;
    std::env::set_current_dir(dir)?;
    for number in 0..count {
        let content = format!("{number:07}\n").repeat(512);
        std::fs::File::create(format!("file{number}"))?.write_all(content.as_bytes())?;
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["serve", dir] => serve(Path::new(dir)),
        ["create", dir, count] => {
            create_files(Path::new(dir), count.parse().map_err(io::Error::other)?)
        }
        _ => Err(io::Error::other(
            "usage: floor serve DIR | floor create DIR COUNT",
        )),
    }
}
