//! The directory of a checkout: its claim, its temporary files, and the index of verified files.
//!
//! All three live in `.cellfs-checkout`, which no volume can be called. Invariants: a directory with
//! other content is never taken, because the checkout removes what the volumes lack. The saved index
//! names only files that are durable. All functions block.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::state_file::StateFormat;
use cellfs_base::{durable, format, mount_table};
use cellfs_control::failure::{CommandError, CommandResult};
use rustix::fs::{Mode, Stat};
use tempfile::NamedTempFile;

const OWN_DIR: &str = ".cellfs-checkout";
const INDEX_FORMAT: StateFormat = StateFormat::new(format::CHECKOUT);

/// A directory that this node has claimed.
pub(super) struct CheckoutDirectory {
    pub(super) root: Arc<OwnedFd>,
    own_dir: PathBuf,
    /// For each inode, a hash of its attributes and of the content that it had with them.
    index: HashMap<u64, u64>,
    is_saved: bool,
    _lock: File,
}

/// Any write to a file changes its `ctime`, which no program can set.
fn hash_state(stat: &Stat, content: &Oid) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(content.as_slice())
        .update(&stat.st_size.to_le_bytes());
    hasher
        .update(&stat.st_ctime.to_le_bytes())
        .update(&stat.st_ctime_nsec.to_le_bytes());
    u64::from_le_bytes(
        *hasher
            .finalize()
            .as_bytes()
            .first_chunk()
            .unwrap_or(&[0; 8]),
    )
}

impl CheckoutDirectory {
    /// Claims `dir` for a cell. `others` are the directories that the checkout must stay out of.
    pub(super) fn open<'a>(
        dir: &Path,
        cell: NodeId,
        others: impl Iterator<Item = &'a PathBuf>,
    ) -> CommandResult<Self> {
        let refuse = |why: &dyn std::fmt::Display| {
            CommandError::usage(format!("--checkout {}: {why}", dir.display()))
                .hint("name a new or empty directory that the node's user may write")
        };
        // A checkout inside a folder would copy its own files without end.
        let folders = mount_table::read().into_iter().flatten();
        let folders = folders
            .filter(|mount| mount.fs_type == mount_table::FS_TYPE)
            .map(|mount| mount.dir);
        let mut forbidden = folders.chain(others.cloned());
        if let Some(other) =
            forbidden.find(|other| dir.starts_with(other) || other.starts_with(dir))
        {
            return Err(refuse(&format_args!("it overlaps {}", other.display())));
        }
        Self::claim(dir, cell).map_err(|error| refuse(&error))
    }

    fn claim(dir: &Path, cell: NodeId) -> io::Result<Self> {
        let is_new = !dir.exists();
        durable::create_dirs(dir)?;
        let dir = dir.canonicalize()?;
        let own_dir = dir.join(OWN_DIR);
        let mut names = fs::read_dir(&dir)?.map(|entry| entry.map(|entry| entry.file_name()));
        if !own_dir.exists() && names.any(|name| !name.is_ok_and(|name| name == "lost+found")) {
            return Err(io::Error::other("the directory has other files"));
        }
        durable::create_dirs_with_mode(&own_dir, 0o700)?;
        let lock = File::open(&own_dir)?;
        lock.try_lock()
            .map_err(|_| io::Error::other("another node uses the directory"))?;
        let claim = own_dir.join("cell");
        match fs::read_to_string(&claim) {
            Ok(owner) if owner == cell.to_string() => {}
            Ok(_) => {
                return Err(io::Error::other(
                    "the directory has the files of another cell",
                ));
            }
            Err(_) => durable::replace(&claim, cell.to_string().as_bytes(), 0o600)?,
        }
        for entry in fs::read_dir(&own_dir)? {
            let entry = entry?;
            if entry.file_name().as_bytes().starts_with(b".tmp") {
                fs::remove_file(entry.path())?;
            }
        }

        let root = open_directory(rustix::fs::CWD, dir.as_os_str().as_bytes())?;
        if is_new {
            // A service's umask would hide the files from the programs that they are for.
            rustix::fs::fchmod(&root, Mode::from_raw_mode(0o755))?;
        }
        Ok(Self {
            root: Arc::new(root),
            index: INDEX_FORMAT.read_or_default(&own_dir.join("index")),
            own_dir,
            is_saved: true,
            _lock: lock,
        })
    }

    pub(super) fn create_file(&self) -> io::Result<NamedTempFile> {
        NamedTempFile::new_in(&self.own_dir)
    }

    pub(super) fn create_link(&self, target: &[u8]) -> io::Result<NamedTempFile<()>> {
        let link = |path: &Path| Ok(rustix::fs::symlink(target, path)?);
        tempfile::Builder::new().make_in(&self.own_dir, link)
    }

    /// Returns whether a file is known to have the content with this id.
    pub(super) fn is_verified(&self, stat: &Stat, content: &Oid) -> bool {
        self.index.get(&stat.st_ino) == Some(&hash_state(stat, content))
    }

    pub(super) fn mark_verified(&mut self, stat: &Stat, content: &Oid) {
        self.index.insert(stat.st_ino, hash_state(stat, content));
        self.is_saved = false;
    }

    pub(super) fn forget_file(&mut self, stat: &Stat) {
        self.is_saved &= self.index.remove(&stat.st_ino).is_none();
    }

    pub(super) fn is_saved(&self) -> bool {
        self.is_saved
    }

    pub(super) fn save_index(&mut self) -> io::Result<()> {
        if !self.is_saved {
            rustix::fs::syncfs(&self.root)?;
            INDEX_FORMAT.write(&self.own_dir.join("index"), &self.index)?;
            self.is_saved = true;
        }
        Ok(())
    }
}
