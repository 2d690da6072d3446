//! The directory of a checkout: its claim, its temporary files, and the index of verified files.
//!
//! All three live in `.cellfs-checkout`, which no volume can be called. Invariants: a directory with
//! other content is never taken, because the checkout removes what the volumes lack. The saved index
//! names only files that are durable. All functions block.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cellfs_base::directory_trail::open_directory;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::state_file::StateFormat;
use cellfs_base::{durable, format, mount_table};
use cellfs_control::failure::{CommandError, CommandResult};
use rustix::fs::{Mode, Stat};
use tempfile::{NamedTempFile, TempPath};

const OWN_DIR: &str = ".cellfs-checkout";
/// Names the cell that has claimed the directory.
const CLAIM_FILE: &str = "cell";
/// Exists from the claim until the first complete checkout.
const INCOMPLETE_FILE: &str = "incomplete";
/// For more files, one sync of the file system is quicker than one of each.
const SINGLE_SYNCS_MAX: usize = 16;
const INDEX_FORMAT: StateFormat = StateFormat::new(format::CHECKOUT);

/// A directory that this node has claimed.
pub(super) struct CheckoutDirectory {
    pub(super) root: Arc<OwnedFd>,
    own_dir: PathBuf,
    cell: NodeId,
    /// For each inode, a hash of its attributes and of the content that it had with them.
    index: HashMap<u64, u64>,
    is_saved: bool,
    lock: File,
}

/// Returns whether the checkout in `dir` has ever been complete.
pub(super) fn has_been_complete(dir: &Path) -> bool {
    let own_dir = dir.join(OWN_DIR);
    own_dir.join(CLAIM_FILE).exists() && !own_dir.join(INCOMPLETE_FILE).exists()
}

/// Returns whether a checkout has nothing but the empty directories of volumes.
fn is_empty_checkout(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let is_empty = || fs::read_dir(entry.path()).is_ok_and(|mut below| below.next().is_none());
        if entry.file_name() != OWN_DIR && entry.file_name() != "lost+found" && !is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_same_file(path: &Path, open: impl AsFd) -> io::Result<bool> {
    let open = rustix::fs::fstat(open)?;
    let named = rustix::fs::stat(path);
    Ok(named.is_ok_and(|named| (named.st_dev, named.st_ino) == (open.st_dev, open.st_ino)))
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
        let claim = own_dir.join(CLAIM_FILE);
        match fs::read_to_string(&claim) {
            Ok(owner) if owner == cell.to_string() => {}
            Ok(_) if !is_empty_checkout(&dir)? => {
                return Err(io::Error::other(
                    "the directory has the files of another cell",
                ));
            }
            _ => {
                durable::replace(&own_dir.join(INCOMPLETE_FILE), b"", 0o600)?;
                durable::replace(&claim, cell.to_string().as_bytes(), 0o600)?;
            }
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
            cell,
            is_saved: true,
            lock,
        })
    }

    /// Claims the directory again if it, or the claim in it, has vanished. Returns whether that was so.
    pub(super) fn renew_claim(&mut self) -> io::Result<bool> {
        if is_same_file(&self.own_dir, &self.lock)? && self.own_dir.join(CLAIM_FILE).exists() {
            return Ok(false);
        }
        let dir = self.own_dir.parent().unwrap_or(&self.own_dir).to_owned();
        // The remaining files are this node's only if the directory is still the same.
        if is_same_file(&dir, &self.root)? {
            durable::create_dirs_with_mode(&self.own_dir, 0o700)?;
        }
        self.lock.unlock()?;
        *self = Self::claim(&dir, self.cell)?;
        Ok(true)
    }

    /// Records that the checkout has been complete.
    pub(super) fn mark_complete(&mut self) -> io::Result<()> {
        self.sync()?;
        fs::remove_file(self.own_dir.join(INCOMPLETE_FILE))?;
        durable::sync_dir(&self.own_dir)
    }

    /// Makes all files and names durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.root)?)
    }

    /// Makes the content of temporary files durable.
    pub(super) fn sync_files(&self, files: &[&Path]) -> io::Result<()> {
        if files.len() > SINGLE_SYNCS_MAX {
            return self.sync();
        }
        files
            .iter()
            .try_for_each(|path| File::open(path)?.sync_all())
    }

    /// Returns a temporary file with these bytes.
    pub(super) fn write_file(&self, bytes: &[u8]) -> io::Result<TempPath> {
        let mut file = self.create_file()?;
        file.as_file_mut().write_all(bytes)?;
        Ok(file.into_temp_path())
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

    pub(super) fn save_index(&mut self) -> io::Result<()> {
        if !self.is_saved {
            self.sync()?;
            INDEX_FORMAT.write(&self.own_dir.join("index"), &self.index)?;
            self.is_saved = true;
        }
        Ok(())
    }
}
