//! Finds the inodes of a mount that programs watch. FUSE is not told about watches, but `/proc`
//! lists them for each inotify descriptor. Nothing here makes a request to a mount. Threads: any.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use cellfs_base::mount_table;
use cellfs_volume::inodes::inode::InodeNumber;
use rustix::fs::{Dir, Mode, OFlags};

/// Returns the kernel's internal device number of the topmost mount at `dir`.
pub(super) fn device_of(dir: &Path) -> Option<u64> {
    let mount = mount_table::mounts_on(dir).pop()?;
    let (major, minor) = mount.device.split_once(':')?;
    Some(major.parse::<u64>().ok()? << 20 | minor.parse::<u64>().ok()?)
}

/// Returns the inodes of a device that the processes visible to this user watch.
pub(super) fn watched_inodes(device: u64) -> HashSet<InodeNumber> {
    let mut watched = HashSet::new();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let own_program = fs::read_link("/proc/self/exe").ok();
    // Nodes watch nothing. On a machine with many, each would otherwise read the descriptors of all others.
    let may_watch = |pid: &u32| {
        fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|program| Some(program) != own_program)
    };
    for pid in pids
        .filter(|pid| *pid != std::process::id())
        .filter(may_watch)
    {
        // A process may exit at any moment, or belong to another user.
        for fd in inotify_descriptors(pid).unwrap_or_default() {
            let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")).unwrap_or_default();
            watched.extend(info.lines().filter_map(|line| parse_watch(line, device)));
        }
    }
    watched
}

fn inotify_descriptors(pid: u32) -> rustix::io::Result<Vec<u32>> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let fds = rustix::fs::open(format!("/proc/{pid}/fd"), flags, Mode::empty())?;
    let mut dir = Dir::new(fds)?;
    let mut found = Vec::new();
    while let Some(Ok(entry)) = dir.read() {
        if let Ok(fd) = entry.file_name().to_string_lossy().parse()
            && let Ok(target) = rustix::fs::readlinkat(dir.fd()?, entry.file_name(), Vec::new())
            && target.as_bytes() == b"anon_inode:inotify"
        {
            found.push(fd);
        }
    }
    Ok(found)
}

fn parse_watch(line: &str, device: u64) -> Option<InodeNumber> {
    let field = |key| {
        let hex = line.split(' ').find_map(|word| word.strip_prefix(key))?;
        u64::from_str_radix(hex, 16).ok()
    };
    field("ino:").filter(|_| field("sdev:") == Some(device))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_are_matched_by_device() {
        let watch = "inotify wd:1 ino:8000000000000002 sdev:12c mask:fff ignored_mask:0";
        assert_eq!(parse_watch(watch, 300), Some((1 << 63) + 2));
        assert_eq!(parse_watch(watch, 301), None);
    }
}
