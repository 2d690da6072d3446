//! The checks of `cellfs doctor` for FUSE, git, the disk and the clock.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use cellfs_base::commit_time::CLOCK_WARNING_PREFIX;
use cellfs_base::fusermount::FusermountFault;
use cellfs_base::readable::format_bytes;
use cellfs_base::{clock, container, git_program};
use cellfs_handover::reports::HealthColor;
use cellfs_health::reports::NodeStatus;
use rustix::fs::{Access, access, statvfs};
use rustix::thread::{CapabilitySet, capabilities};

use super::Finding;

const GIT_VERSION_MIN: (u32, u32) = (2, 39);
/// With less free space, the finding about the disk is red.
const FULL_BYTES: u64 = 16 << 20;
/// With less, it is yellow.
const LOW_BYTES: u64 = 512 << 20;
/// The start of 2026, before which this program did not exist.
const EARLIEST_TIME_MS: u64 = 1_767_225_600_000;

/// A node without FUSE still serves, so no finding here is red.
pub(super) fn check_fuse(node: Option<&NodeStatus>) -> Finding {
    if node.is_some_and(|node| !node.mounts.is_empty()) {
        return Finding::green("fuse", "the node has mounted its folder");
    }
    let is_root = rustix::process::geteuid().is_root();
    let may_mount =
        || capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN));
    let (trouble, fix) = match File::options().read(true).write(true).open("/dev/fuse") {
        Err(error) => (
            format!("/dev/fuse: {error}"),
            "run as root: modprobe fuse; chmod 666 /dev/fuse",
        ),
        Ok(_) if is_root && !may_mount() => (
            "root lacks CAP_SYS_ADMIN".to_owned(),
            "grant that capability",
        ),
        Ok(_) => match FusermountFault::probe() {
            Some(fault) if !is_root => (fault.to_string(), fault.hint()),
            _ => {
                let message = "this user can open /dev/fuse, and has the means to mount";
                return Finding::green("fuse", message);
            }
        },
    };
    if node.is_some_and(|node| node.checkout.is_some()) {
        return Finding::green("fuse", "the node keeps a checkout, and needs no FUSE");
    }

    let fix = if container::is_inside() {
        "start the container with --device /dev/fuse --cap-add SYS_ADMIN"
    } else {
        fix
    };
    let fix = format!("{fix}; or do without a mount: cellfs serve --checkout DIR");
    Finding::yellow("fuse", format!("no folder can be mounted: {trouble}"), fix)
}

/// Returns the major and minor version in the output of `git --version`.
fn parse_git_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text
        .strip_prefix("git version ")?
        .trim()
        .split('.')
        .map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

pub(super) fn check_git() -> Finding {
    let output = Command::new(git_program::git_program())
        .arg("--version")
        .output();
    let version = output
        .ok()
        .and_then(|output| parse_git_version(&String::from_utf8_lossy(&output.stdout)));
    let (major, minor) = GIT_VERSION_MIN;
    match version {
        Some(found) if found >= GIT_VERSION_MIN => {
            Finding::green("git", format!("git {}.{}", found.0, found.1))
        }
        Some(found) => {
            let message = format!("git {}.{} is too old", found.0, found.1);
            Finding::yellow(
                "git",
                message,
                format!("install git {major}.{minor} or later"),
            )
        }
        None => Finding::yellow("git", "no git program runs", git_program::install_hint()),
    }
}

pub(super) fn check_disk(state: &Path) -> Finding {
    // A node makes its state directory when it starts.
    let existing = state.ancestors().find(|dir| dir.exists()).unwrap_or(state);
    let writable = access(existing.join("."), Access::WRITE_OK | Access::EXEC_OK);
    let disk = match writable.and_then(|()| statvfs(existing)) {
        Ok(disk) => disk,
        Err(error) => {
            let message = format!("cannot write to {}: {error}", existing.display());
            return Finding::red("disk", message, container::state_hint());
        }
    };
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let message = format!("{} free for {}", format_bytes(free), state.display());
    let fix = "make room, for example with `cellfs node gc` or `cellfs copies drop PATH`";
    match free {
        _ if disk.f_files > 0 && disk.f_favail == 0 => {
            Finding::red("disk", message + ", but no inode", fix)
        }
        ..FULL_BYTES => Finding::red("disk", message, fix),
        FULL_BYTES..LOW_BYTES => Finding::yellow("disk", message, fix),
        _ => Finding::green("disk", message),
    }
}

pub(super) fn check_clock(node: Option<&NodeStatus>) -> Vec<Finding> {
    let warnings = node
        .iter()
        .flat_map(|node| &node.warnings)
        .filter(|warning| warning.starts_with(CLOCK_WARNING_PREFIX));
    let mut findings: Vec<_> = warnings
        .map(|warning| Finding::of_node("clock", HealthColor::Yellow, warning))
        .collect();
    if clock::now_ms() < EARLIEST_TIME_MS {
        let fix = "set it by NTP, for example: timedatectl set-ntp true";
        findings.push(Finding::yellow(
            "clock",
            "the clock shows a time before 2026",
            fix,
        ));
    }
    if findings.is_empty() {
        let message =
            if node.is_some_and(|node| node.peers.iter().any(|peer| peer.rtt_ms.is_some())) {
                "within five minutes of the members' clocks"
            } else {
                "the date is plausible; no member is connected to compare with"
            };
        findings.push(Finding::green("clock", message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_git_compare_as_numbers() {
        assert_eq!(
            parse_git_version("git version 2.100.1.windows.1\n"),
            Some((2, 100))
        );
        assert!(
            parse_git_version("git version 2.9\n").is_some_and(|version| version < GIT_VERSION_MIN)
        );
        assert_eq!(parse_git_version("git version two"), None);
    }
}
