//! Reads the refs and the index of an original git directory, and has the volume keep their work.
//! Threads: any that may block.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::os::fd::OwnedFd;

use cellfs_base::clock;
use cellfs_base::directory_trail::open_directory;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::CommandResult;
use cellfs_programs::git::adopted::{AdoptedRepository, is_state_entry};
use rustix::fs::FileType;

use super::AdoptionService;
use super::commands::AddRepositoryCommand;
use super::originals::{DEPTH_MAX, OriginalStat, list_names, open_callers_directory, open_file};

/// The node holds the files in memory. The index of a million files has about 100 MiB.
const STATE_BYTES_MAX: u64 = 256 << 20;

/// The files of a git directory that have been read so far.
#[derive(Default)]
struct StateFiles {
    files: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: u64,
}

impl StateFiles {
    fn read_entry(&mut self, dir: &OwnedFd, name: &EntryName, path: &VolumePath) -> io::Result<()> {
        let stat = OriginalStat::read(dir, name.as_bytes())?;
        self.bytes += stat.0.stx_size;
        if self.bytes > STATE_BYTES_MAX || path.names().len() > DEPTH_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        match stat.kind() {
            FileType::Directory => {
                let below = open_directory(dir, name.as_bytes())?;
                for name in list_names(&below, path)? {
                    self.read_entry(&below, &name, &path.join(&name))?;
                }
            }
            FileType::RegularFile => {
                let mut content = Vec::new();
                let file = open_file(dir, name)?;
                file.take(stat.0.stx_size).read_to_end(&mut content)?;
                self.files.insert(path.as_bytes().to_vec(), content);
            }
            _ => return Err(io::ErrorKind::Unsupported.into()),
        }
        Ok(())
    }
}

fn read_state_files(command: &AddRepositoryCommand) -> io::Result<StateFiles> {
    let dir = open_callers_directory(command.pid, command.descriptor)?;
    let mut state = StateFiles::default();
    for name in list_names(&dir, &command.git_dir)? {
        if is_state_entry(name.as_bytes()) {
            state.read_entry(&dir, &name, &VolumePath::ROOT.join(&name))?;
        }
    }
    Ok(state)
}

impl AdoptionService {
    pub(super) fn add_repository(
        &self,
        command: &AddRepositoryCommand,
    ) -> CommandResult<Option<bool>> {
        let volume = self.volume_of(&command.folder)?;
        let log = |error| tracing::debug!(%error, "cannot read an original git directory");
        let Ok(state) = read_state_files(command).map_err(log) else {
            return Ok(None);
        };

        // The plan reads the objects that the adoption has just written.
        volume.flush_for_command(&command.git_dir)?;
        let adopted = AdoptedRepository {
            git_dir: command.git_dir.as_bytes().to_vec(),
            files: state.files,
            node: self.members.name_of(self.members.id()),
            mtime: clock::now_ns(),
        };
        let message = "adopt the work in a git repository";
        let has_changed = volume.repair_at(&command.git_dir, message, move |planner, state| {
            planner.plan_adoption(state, &adopted)
        })?;
        Ok(has_changed)
    }
}
