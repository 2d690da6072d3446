//! Ends the writes of a folder that a command replaces by plain files. Threads: any that may block.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_volume::Volume;
use cellfs_volume::committing::mapped_stores::report_lost_stores;
use cellfs_volume::rules::write_stops::find_written_file;

use super::FuseMount;
use super::folders::FolderTable;

/// The kernel reports a close late, and a program may be in the middle of a save.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(20);
/// How long the requests that began before a stop may take.
const REQUEST_PATIENCE: Duration = Duration::from_secs(30);
const REQUEST_POLL: Duration = Duration::from_millis(1);

fn await_closes(volume: &Volume) -> CommandResult<()> {
    let began = Instant::now();
    while let Some(file) = find_written_file(volume) {
        if began.elapsed() > CLOSE_PATIENCE {
            let what = format!("a program has {file} open, and may still write it");
            return Err(CommandError::failed(what).hint(
                "end that program, and repeat the command; `fuser -vm FOLDER` lists programs",
            ));
        }
        std::thread::sleep(CLOSE_POLL);
    }
    Ok(())
}

impl FolderTable {
    /// Commits every change of a volume. With `stopped_folder`, that folder first stops taking writes.
    pub fn finish_writes(
        &self,
        volume: &Volume,
        stopped_folder: Option<&Path>,
    ) -> CommandResult<()> {
        // A program that is writing must not get errors from a stop that cannot last.
        await_closes(volume)?;
        if let Some(dir) = stopped_folder {
            let locked = File::open(volume.dir())?;
            self.with_mount(dir, |mount| volume.write_stops.begin(mount.id(), locked))?;
            self.await_requests(dir)?;
            await_closes(volume)?;
        }

        // Only the flush of a path waits for the voters of ordered directories.
        volume
            .flush_all()
            .and_then(|()| volume.flush_path(VolumePath::ROOT))
            .and_then(|()| report_lost_stores(volume, VolumePath::ROOT))
            .map_err(|error| {
                CommandError::failed(format!("a change cannot be committed: {error}"))
                    .hint("remove the cause, which `cellfs status` shows, and repeat the command")
            })
    }

    /// Unmounts a folder that has refused all writes since [`Self::finish_writes`].
    pub fn unmount_stopped(&self, dir: &Path) -> CommandResult<()> {
        let keep_stopped =
            |mount: &FuseMount| mount.volume().write_stops.make_permanent(mount.id());
        if !self.with_mount(dir, keep_stopped)? {
            let what = "the node has restarted during the export, so the folder may have changed";
            return Err(CommandError::failed(what).hint("repeat the command"));
        }
        self.unmount(dir)
    }

    fn await_requests(&self, dir: &Path) -> CommandResult<()> {
        let began = Instant::now();
        while !self.with_mount(dir, FuseMount::is_idle)? {
            if began.elapsed() > REQUEST_PATIENCE {
                let hint = format!(
                    "end the programs that `fuser -vm {}` lists, and repeat the command",
                    quote_for_shell(dir)
                );
                return Err(CommandError::failed("programs keep the folder busy").hint(hint));
            }
            std::thread::sleep(REQUEST_POLL);
        }
        Ok(())
    }

    fn with_mount<T>(&self, dir: &Path, work: impl FnOnce(&FuseMount) -> T) -> CommandResult<T> {
        let mounts = lock(&self.mounts);
        let found = mounts.iter().rfind(|mount| mount.dir() == dir);
        found.map(work).ok_or_else(|| {
            CommandError::failed("the folder was unmounted meanwhile").hint("repeat the command")
        })
    }
}
