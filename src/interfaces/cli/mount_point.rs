//! What a new mount would hide, and `-o remount` of an existing one.
//!
//! Invariant: no folder is mounted on the path to the node's own files, because the node would wait
//! for itself. No threads.

use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use super::paths::quoted;
use crate::base::mount_options::MountOptions;
use crate::base::mount_table::{self, FS_TYPE};
use crate::control::failure::{CommandError, CommandResult};

/// The kernel follows at most this many symbolic links in one path.
const LINKS_MAX: usize = 40;
/// The subdirectories of the state directory that the node uses.
const STATE_SUBDIRS: [&str; 3] = ["volumes", "cell", "git-door"];

/// Whether resolving `path` visits the canonical directory `dir`. `path` need not exist.
fn passes_through(path: &Path, dir: &Path) -> bool {
    let mut paths = vec![path.to_owned()];
    for _ in 0..=LINKS_MAX {
        let Some(path) = paths.pop() else { break };
        for step in path.ancestors() {
            if step == dir || step.canonicalize().is_ok_and(|real| real.starts_with(dir)) {
                return true;
            }
            if let Ok(target) = step.read_link() {
                paths.push(step.with_file_name(target));
            }
        }
    }
    false
}

/// Refuses a mount on `dir` that would hide the state directory or a part of it.
pub(super) fn check_state_stays_visible(dir: &Path, state: &Path) -> CommandResult<()> {
    let covers = |name: &&str| {
        let part = state.join(name);
        passes_through(&part, dir) || part.canonicalize().is_ok_and(|real| dir.starts_with(real))
    };
    if !STATE_SUBDIRS.iter().any(covers) {
        return Ok(());
    }
    Err(CommandError::failed(format!(
        "cannot mount on {}: the folder would hide the node's state directory {}",
        dir.display(),
        state.display()
    ))
    .hint("mount on another directory, or give a path outside the folder: --state DIR"))
}

/// Returns a warning if `dir` holds files, with the command that moves them into the folder.
pub(super) fn hidden_files_warning(
    dir: &Path,
    state: &Path,
    volume: Option<&str>,
) -> Option<String> {
    let mut entries = dir.read_dir().ok()?.map_while(Result::ok);
    entries.find(|entry| entry.file_name() != "lost+found")?;
    let mut aside = dir.as_os_str().to_owned();
    aside.push(".local");
    let (dir, state, aside) = (quoted(dir), quoted(state), quoted(&PathBuf::from(aside)));
    let volume = volume.map_or_else(String::new, |name| format!(" --volume {name}"));
    Some(format!(
        "Warning: {dir} is not empty. Its files are hidden while the folder is mounted, and are not \
         replicated.\nTo move them into the folder (the originals stay in {aside}):\n  \
         cellfs umount {dir} --state {state} && mv -T {dir} {aside} && mkdir {dir} && \
         cellfs mount {dir} --state {state}{volume} && cp -a --backup=numbered {aside}/. {dir}"
    ))
}

/// Whether the option lists ask for a remount.
pub(super) fn is_remount(lists: &[String]) -> bool {
    (lists.iter().flat_map(|list| list.split(','))).any(|word| word == "remount")
}

/// Replaces the options of the folder on `dir`. The node reads them from the mount table.
pub(super) fn remount(dir: &Path, options: MountOptions) -> CommandResult<()> {
    let failure =
        |why: &str| CommandError::failed(format!("cannot remount {}: {why}", dir.display()));
    let name = quoted(dir);
    let top = mount_table::mounts_on(dir).pop();
    if top.is_none_or(|mount| mount.fs_type != FS_TYPE) {
        return Err(
            failure("no cellfs folder is mounted there").hint(format!("cellfs mount {name}"))
        );
    }
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, options.read_only);
    flags.set(MountFlags::NOEXEC, options.no_exec);
    flags.set(MountFlags::NOATIME, options.no_atime);
    flags.set(MountFlags::RELATIME, !options.no_atime);
    flags.set(MountFlags::NODIRATIME, options.no_dir_atime);
    flags.set(MountFlags::SYNCHRONOUS, options.sync);
    mount_remount(dir, flags, "").map_err(|errno| match errno {
        Errno::BUSY => failure("a program has a file open for writing")
            .hint(format!("fuser -vm {name} lists the programs")),
        Errno::PERM => failure("only root may remount").hint(format!(
            "run cellfs umount {name}, then mount with the new options"
        )),
        other => failure(&other.to_string()),
    })
}
