//! The second disk of `--content-dir`: finds it at the start, and gives each volume its place there.
//!
//! The link `content` in the state directory remembers the node's own subdirectory on that disk. The
//! node never creates that subdirectory a second time, so an empty mount point counts as a missing disk.
//! Threads: any that may block.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use cellfs_base::durable;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::readable::format_bytes;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::VolumeResult;
use cellfs_volume::large::content_dir::{self, LINK};
use serde::{Deserialize, Serialize};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

/// The second disk, as `cellfs status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentDiskStatus {
    /// The value of `--content-dir`.
    pub dir: PathBuf,
    /// The node's own directory in it.
    pub place: PathBuf,
    /// Whether the node runs without the disk.
    pub missing: bool,
    /// The free bytes, unless the disk is missing.
    pub free_bytes: Option<u64>,
}

impl ContentDiskStatus {
    /// Says what follows from a missing disk.
    #[must_use]
    pub fn describe_absence(&self) -> Option<String> {
        self.missing.then(|| {
            format!(
                "the content in {} is missing, so this node claims no copies and keeps no large files; \
                 attach the disk, then stop the node and start it again. If the disk is permanently lost, create the \
                 empty directory {} in a DIR on a new one, and start with --content-dir DIR",
                self.dir.display(), self.place.file_name().unwrap_or_default().display()
            )
        })
    }
}

fn require_writable(dir: &Path) -> CommandResult<()> {
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).map_err(|error| {
        CommandError::failed(format!(
            "--content-dir: cannot write to {}: {error}",
            dir.display()
        ))
        .hint("make that disk writable, or unmount it to start without its content")
    })
}

/// The second disk of the node with this state directory.
#[derive(Clone, Copy, Debug)]
pub struct ContentDisk<'a>(pub &'a Path);

impl ContentDisk<'_> {
    fn link(self) -> PathBuf {
        self.0.join(LINK)
    }

    fn list_volumes(self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.0.join("volumes"))
            .into_iter()
            .flatten()
            .flatten();
        let is_volume = |entry: &fs::DirEntry| {
            entry
                .file_name()
                .to_str()
                .is_some_and(|name| name.parse::<VolumeName>().is_ok())
        };
        entries
            .filter(is_volume)
            .map(|entry| entry.path())
            .collect()
    }

    /// Returns `None` for a node without a second disk.
    pub fn status(self) -> Option<ContentDiskStatus> {
        let place = fs::read_link(self.link()).ok()?;
        let dir = place.parent()?.to_owned();
        let missing = !self.link().is_dir()
            || self
                .list_volumes()
                .iter()
                .any(|dir| content_dir::is_displaced(dir));
        let free_bytes = cellfs_base::disk_space::measure(&self.link())
            .ok()
            .filter(|_| !missing)
            .map(|disk| disk.free_bytes);
        Some(ContentDiskStatus {
            dir,
            place,
            missing,
            free_bytes,
        })
    }

    /// Fails while the disk is missing, for work that must see all content.
    pub fn require_presence(self) -> CommandResult<()> {
        let absence = self.status().and_then(|status| status.describe_absence());
        absence.map_or(Ok(()), |why| Err(CommandError::failed(why)))
    }

    fn point_to(self, target: &Path) -> io::Result<()> {
        let new = self.link().with_extension("new");
        let _usually_absent = fs::remove_file(&new);
        symlink(target, &new)?;
        fs::rename(new, self.link())?;
        durable::sync_dir(self.0)
    }

    /// Fails if the content of the volumes does not fit on a disk.
    fn require_room(self, dir: &Path) -> CommandResult<()> {
        let volumes = self.list_volumes();
        let needed: u64 = volumes
            .iter()
            .map(|volume| content_dir::measure_unmoved(volume))
            .sum();
        let free = cellfs_base::disk_space::measure(dir)?.free_bytes;
        if needed <= free {
            return Ok(());
        }
        let what = format!(
            "--content-dir: the content needs {}, and {} has only {} free",
            format_bytes(needed),
            dir.display(),
            format_bytes(free)
        );
        Err(CommandError::failed(what)
            .hint("nothing was changed; use a larger disk, or start without the flag"))
    }

    /// Makes the link follow the flag.
    fn choose(self, dir: &Path, node: NodeId) -> CommandResult<()> {
        let Ok(old) = fs::read_link(self.link()) else {
            if !dir.is_dir() {
                let what = format!("--content-dir: {} is no directory", dir.display());
                return Err(
                    CommandError::usage(what).hint("attach the disk, and create the directory")
                );
            }
            require_writable(dir)?;
            self.require_room(dir)?;
            let place = dir.join(format!("cellfs-{}", node.short()));
            durable::create_dirs_with_mode(&place, 0o700)?;
            return Ok(self.point_to(&place)?);
        };
        match dir.join(old.file_name().unwrap_or_default()) {
            new if new == old => Ok(()),
            new if new.is_dir() => Ok(self.point_to(&new)?),
            _ if old.is_dir() => {
                let what = format!(
                    "--content-dir: this node has its content in {}",
                    old.display()
                );
                Err(CommandError::usage(what).hint(format!(
                    "move that directory into {}, and start again",
                    dir.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Applies the flag before any volume is open, and moves their content to the disk if it is there.
    pub fn prepare(
        self,
        flag: Option<&Path>,
        node: NodeId,
        note: &dyn Fn(String),
    ) -> CommandResult<()> {
        flag.map_or(Ok(()), |dir| self.choose(dir, node))?;
        if self.link().is_dir() {
            require_writable(&fs::read_link(self.link())?)?;
        }
        let mut noted_at = Instant::now();
        for dir in self.list_volumes() {
            let name = dir.file_name().unwrap_or_default().display();
            let mut progress = |bytes| {
                if noted_at.elapsed() >= PROGRESS_INTERVAL {
                    noted_at = Instant::now();
                    note(format!(
                        "volume {name}: moved {} to the second disk",
                        format_bytes(bytes)
                    ));
                }
            };
            if let Err(error) = self.place_volume(&dir, &mut progress) {
                let what =
                    format!("cannot move the content of volume {name} to --content-dir: {error}");
                if flag.is_some() {
                    let hint = "nothing is lost; remove the cause and start again, or start without the flag";
                    return Err(CommandError::failed(what).hint(hint));
                }
                note(format!("{what}; the next start tries again"));
            }
        }
        Ok(())
    }

    /// Gives a closed or new volume its place on the disk.
    pub fn place_volume(self, dir: &Path, progress: &mut dyn FnMut(u64)) -> VolumeResult<()> {
        let Some(name) = dir.file_name().filter(|_| self.link().is_symlink()) else {
            return Ok(());
        };
        let is_present = self.link().is_dir();
        if is_present {
            durable::create_dirs(&self.link().join(name))?;
        }
        if !dir.join(LINK).is_symlink() {
            durable::create_dirs(dir)?;
            symlink(Path::new("../..").join(LINK).join(name), dir.join(LINK))?;
            durable::sync_dir(dir)?;
        }
        if is_present {
            content_dir::move_content(dir, progress)
        } else {
            Ok(())
        }
    }

    /// Like [`Self::place_volume`], but leaves a volume alone whose content [`Self::prepare`] could not move.
    pub fn place_new_volume(self, dir: &Path) -> VolumeResult<()> {
        if self.link().is_dir()
            && content_dir::is_displaced(dir)
            && content_dir::measure_unmoved(dir) > 0
        {
            return Ok(());
        }
        self.place_volume(dir, &mut drop)
    }

    /// Deletes what a deleted volume has on the disk.
    pub(crate) fn remove_volume(self, id: &VolumeName) -> io::Result<()> {
        cellfs_base::io_error::ignore_not_found(fs::remove_dir_all(self.link().join(id.as_str())))
    }
}
