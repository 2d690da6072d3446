//! Mount points: what a directory must be like to mount on it, dead mounts, and remounting.
//!
//! The functions avoid entering a mounted folder, because its node may be hung or dead.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::mount_options::MountOptions;
use cellfs_base::mount_table::FS_TYPE;
use cellfs_base::{dead_mount, mount_table};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_plain::adoption::originals::UNMOUNTED_NOTE;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount_remount, unmount};

use super::output::print_note;
use super::paths::{lexical, quoted};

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

/// Returns whether `dir` has entries that a mount would hide, other than its note. A dead mount has none.
pub(super) fn has_files(dir: &Path) -> bool {
    let mut entries = dir.read_dir().into_iter().flatten().map_while(Result::ok);
    entries.any(|entry| entry.file_name() != "lost+found" && entry.file_name() != UNMOUNTED_NOTE)
}

/// Creates a missing mount point, and returns its canonical path.
fn create(dir: &Path) -> CommandResult<PathBuf> {
    let created = std::fs::create_dir_all(dir).and_then(|()| dir.canonicalize());
    let dir = created.map_err(|error| {
        CommandError::failed(format!("cannot create {}: {error}", dir.display()))
            .hint("choose a directory that you may write, such as ~/cell")
    })?;
    if rustix::process::geteuid().is_root() && io::stderr().is_terminal() {
        let name = quoted(&dir);
        print_note(format!(
            "Created {name}. If a user cannot write in the folder, run: chown USER {name}"
        ));
    }
    Ok(dir)
}

/// Whether the option lists ask for a remount.
pub(super) fn is_remount(lists: &[String]) -> bool {
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .any(|word| word == "remount")
}

/// Replaces the options of the folder on `dir`. The node reads them from the mount table.
pub(super) fn remount(dir: &Path, options: MountOptions) -> CommandResult<()> {
    let failure =
        |why: &str| CommandError::failed(format!("cannot remount {}: {why}", dir.display()));
    let name = quoted(dir);
    if !is_cellfs_mount(dir) {
        let hint = format!("cellfs mount {name}");
        return Err(failure("no cellfs folder is mounted there").hint(hint));
    }

    let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::RDONLY, options.read_only);
    flags.set(MountFlags::NOEXEC, options.no_exec);
    flags.set(MountFlags::NOATIME, options.no_atime);
    flags.set(MountFlags::RELATIME, !options.no_atime);
    flags.set(MountFlags::NODIRATIME, options.no_dir_atime);
    flags.set(MountFlags::NOSYMFOLLOW, options.no_sym_follow);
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

/// Validates or creates a mount point, and returns the canonical path. Leaves a dead cellfs mount in place
/// until replaced, so applications cannot write to the underlying directory.
pub(super) fn prepare(dir: &Path) -> CommandResult<PathBuf> {
    let dir = canonical_mount_point(dir);
    while is_dead(&dir) {
        if !matches!(&mounts_on(&dir)[..], [.., below, _] if below == FS_TYPE) {
            return Ok(dir);
        }
        detach_dead_mount(&dir)?;
    }

    let shown = dir.display();
    let name = quoted(&dir);
    if is_cellfs_mount(&dir) {
        // A second mount would hide the first, and an unmount could hit the wrong mount.
        let failure = CommandError::failed(format!("{shown} is mounted already"));
        return Err(failure.hint(format!("cellfs umount {name}")));
    }

    let (what, hint) = match std::fs::metadata(&dir) {
        Ok(m) if m.is_dir() => return Ok(dir),
        Ok(_) => (
            format!("{shown} is not a directory"),
            "choose a directory to mount on".to_owned(),
        ),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return create(&dir),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => (
            format!("a dead mount of another file system is on {shown}"),
            format!("umount -l {name}"),
        ),
        Err(e) => return Err(CommandError::failed(format!("{shown}: {e}"))),
    };
    Err(CommandError::failed(what).hint(hint))
}

/// Canonicalizes a mount point, if possible without accessing the mounted file system.
pub(super) fn canonical_mount_point(dir: &Path) -> PathBuf {
    let dir = lexical(dir);
    let by_parent = match (dir.parent(), dir.file_name()) {
        (Some(parent), Some(name)) => parent.canonicalize().map(|p| p.join(name)).ok(),
        _ => None,
    };
    match by_parent {
        Some(p) if !mounts_on(&p).is_empty() => p,
        other => dir.canonicalize().ok().or(other).unwrap_or(dir),
    }
}

/// Returns whether the topmost mount on `dir` is a cellfs mount.
pub(super) fn is_cellfs_mount(dir: &Path) -> bool {
    mount_table::folder_on(dir).is_some()
}

/// Returns whether `dir` has a cellfs mount whose node has died.
pub(super) fn is_dead(dir: &Path) -> bool {
    is_cellfs_mount(dir) && dead_mount::is_dead(dir)
}

/// File system types of the mounts on a folder, the topmost last.
fn mounts_on(dir: &Path) -> Vec<String> {
    let mounts = mount_table::mounts_on(dir).into_iter();
    mounts.map(|mount| mount.fs_type).collect()
}

/// Lazily unmounts the topmost mount, even if busy.
pub(super) fn detach_dead_mount(dir: &Path) -> CommandResult<()> {
    let cannot = |why: &dyn std::fmt::Display| {
        let shown = dir.display();
        let what = format!("the dead mount on {shown} cannot be detached: {why}");
        CommandError::failed(what).hint(format!("sudo umount -l {}", quoted(dir)))
    };
    match unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) => return Ok(()),
        Err(Errno::PERM) => {}
        Err(e) => return Err(cannot(&e)),
    }

    let done = Command::new("fusermount3")
        .args(["-u", "-z", "--"])
        .arg(dir)
        .stdin(Stdio::null())
        .output()
        .map_err(|e| cannot(&format_args!("fusermount3: {e}")))?;
    if done.status.success() {
        return Ok(());
    }
    Err(cannot(&String::from_utf8_lossy(&done.stderr).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_is_created_and_a_file_is_refused() {
        let dir = tempfile::tempdir().expect("tempdir");
        let missing = dir.path().canonicalize().expect("there").join("x y/z");
        assert_eq!(prepare(&missing).as_ref(), Ok(&missing));
        assert!(missing.is_dir() && !has_files(&missing));
        let file = missing.join("file");
        std::fs::write(&file, "").expect("written");
        assert!(prepare(&file).is_err_and(|f| f.what.ends_with("is not a directory")));
        assert!(has_files(&missing));
    }
}
