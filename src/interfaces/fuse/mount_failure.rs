//! Explains why a mount has failed, and names the fix.
//!
//! [`MountFacts::gather`] looks at the machine, and [`explain`] is a pure function of those facts and the error.
//! Threads: any that may block.

use std::io;
use std::path::Path;

use cellfs_base::container;
use cellfs_base::fusermount::FusermountFault;
use cellfs_base::kernel::KernelVersion;
use cellfs_base::mount_options::MountOptions;
use cellfs_control::failure::CommandError;
use rustix::fs::{Access, access};

pub(super) const CONTAINER_HINT: &str = "start the container with --device /dev/fuse --cap-add SYS_ADMIN, and under \
    AppArmor with --security-opt apparmor=unconfined; or do without a mount: cellfs serve --checkout DIR";

/// What decides about the explanation, beside the error.
#[derive(Clone, Copy, Debug)]
struct MountFacts {
    is_root: bool,
    is_in_container: bool,
    may_open_device: bool,
    /// Always `None` for root, which mounts without `fusermount3`.
    fusermount_fault: Option<FusermountFault>,
    /// Whether the mount has the option `nosymfollow`, and the kernel is too old for it.
    lacks_no_sym_follow: bool,
}

impl MountFacts {
    fn gather(options: MountOptions) -> Self {
        let is_root = rustix::process::geteuid().is_root();
        Self {
            is_root,
            is_in_container: container::is_inside(),
            may_open_device: access("/dev/fuse", Access::READ_OK | Access::WRITE_OK).is_ok(),
            fusermount_fault: if is_root {
                None
            } else {
                FusermountFault::probe()
            },
            lacks_no_sym_follow: options.no_sym_follow
                && KernelVersion::current() < KernelVersion::NO_SYM_FOLLOW,
        }
    }
}

/// Turns the error of a mount on `dir` into a message with a fix.
pub(super) fn describe_failure(
    dir: &Path,
    options: MountOptions,
    error: &io::Error,
) -> CommandError {
    explain(dir, error, MountFacts::gather(options))
}

fn explain(dir: &Path, error: &io::Error, facts: MountFacts) -> CommandError {
    let failed =
        |cause: &str| CommandError::failed(format!("cannot mount on {}: {cause}", dir.display()));
    // fuser passes on the standard error of `fusermount3` as an error without a number.
    let is_system_error = error.raw_os_error().is_some();
    let cause = match error.to_string().trim() {
        "" => "fusermount3 has failed without a message".to_owned(),
        text => text.replace('\n', "; "),
    };

    if facts.is_root {
        return failed(&cause).hint(advise_root(error, facts));
    }
    if !facts.may_open_device {
        return failed(&cause).hint(if facts.is_in_container {
            CONTAINER_HINT
        } else {
            "this user may not open /dev/fuse; as root, run: modprobe fuse; chmod 666 /dev/fuse"
        });
    }
    match facts.fusermount_fault {
        // The error of starting a program does not name that program.
        Some(fault) if is_system_error => failed(&fault.to_string()).hint(fault.hint()),
        _ => failed(&cause).hint(advise_user(dir, &cause, facts.is_in_container)),
    }
}

fn advise_root(error: &io::Error, facts: MountFacts) -> String {
    if facts.lacks_no_sym_follow && error.kind() == io::ErrorKind::InvalidInput {
        format!(
            "the option nosymfollow needs {}; mount without it",
            KernelVersion::NO_SYM_FOLLOW
        )
    } else if facts.is_in_container {
        CONTAINER_HINT.to_owned()
    } else {
        "mounting needs the capability CAP_SYS_ADMIN and access to /dev/fuse".to_owned()
    }
}

/// Chooses the fix by the words of `fusermount3`, which does not translate its messages.
fn advise_user(dir: &Path, said: &str, is_in_container: bool) -> String {
    // A security module refuses a mount with EACCES. A missing capability gives EPERM.
    if said.contains("mount failed: Permission denied") {
        let advice = advise_on_apparmor(dir);
        if is_in_container {
            return format!("{advice} on the host; also {CONTAINER_HINT}");
        }
        return advice;
    }

    let advice = if said.contains("user_allow_other") {
        "as root, add the line user_allow_other to /etc/fuse.conf; or mount without allow_other"
    } else if said.contains("unknown option") {
        "this fusermount3 is too old for that option; mount without it"
    } else if said.contains("mountpoint") {
        "choose a directory that belongs to this user"
    } else if said.contains("could not determine username") {
        "fusermount3 needs a name for this user id; as root, add one with useradd"
    } else if is_in_container {
        CONTAINER_HINT
    } else if said.contains("Operation not permitted") {
        "fusermount3 must be setuid root, and the node must not run with NoNewPrivileges"
    } else {
        "cellfs doctor checks FUSE; or do without a mount: cellfs serve --checkout DIR"
    };
    advice.to_owned()
}

fn advise_on_apparmor(dir: &Path) -> String {
    // AppArmor writes a directory with a slash at the end.
    let place = format!("\"{}/\"", dir.display());
    format!(
        "AppArmor may forbid this mount point. Since Ubuntu 25.04, its profile for fusermount3 allows only a few \
         places, such as those below your home directory, /mnt, /media and /tmp. Choose one of these; or as root, add \
         the line `mount fstype=fuse.cellfs -> {place}, umount {place},` to /etc/apparmor.d/local/fusermount3, and run \
         `apparmor_parser -r /etc/apparmor.d/fusermount3`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: MountFacts = MountFacts {
        is_root: false,
        is_in_container: false,
        may_open_device: true,
        fusermount_fault: None,
        lacks_no_sym_follow: false,
    };

    /// Returns the message and the hint, on a line each.
    fn explain_as_text(error: &io::Error, facts: MountFacts) -> String {
        let failure = explain(Path::new("/srv/cell"), error, facts);
        format!("{}\n{}", failure.what, failure.hint.unwrap())
    }

    fn explain_errno(errno: i32, facts: MountFacts) -> String {
        explain_as_text(&io::Error::from_raw_os_error(errno), facts)
    }

    #[test]
    fn only_a_missing_fusermount_is_to_be_installed() {
        let with_fault = |fault| MountFacts {
            fusermount_fault: Some(fault),
            ..USER
        };
        let missing = explain_errno(libc::ENOENT, with_fault(FusermountFault::Missing));
        assert!(missing.contains("fusermount3 is missing") && missing.contains("install fuse3"));

        let fault = FusermountFault::CannotStart(io::ErrorKind::PermissionDenied);
        let closed = explain_errno(libc::EACCES, with_fault(fault));
        assert!(closed.contains("cannot be started") && !closed.contains("install"));
        assert!(!explain_errno(libc::ENOENT, USER).contains("install"));
    }

    #[test]
    fn the_words_of_fusermount_are_passed_on_and_choose_the_fix() {
        for (said, fix) in [
            (
                "mount failed: Permission denied",
                "/etc/apparmor.d/local/fusermount3",
            ),
            ("mount failed: Operation not permitted", "setuid root"),
            ("could not determine username", "useradd"),
            (
                "failed to access mountpoint /srv/cell: Permission denied",
                "belongs to this user",
            ),
            (
                "user has no write access to mountpoint /srv/cell",
                "belongs to this user",
            ),
            (
                "option allow_other only allowed if 'user_allow_other' is set",
                "/etc/fuse.conf",
            ),
            ("unknown option 'nosymfollow'", "mount without it"),
            ("too many FUSE filesystems mounted", "cellfs doctor"),
        ] {
            let error = io::Error::other(format!("fusermount3: {said}\n"));
            let text = explain_as_text(&error, USER);
            let (what, hint) = text.split_once('\n').unwrap();
            assert_eq!(
                what,
                format!("cannot mount on /srv/cell: fusermount3: {said}")
            );
            assert!(hint.contains(fix) && !hint.contains("install"), "{hint}");
            assert_eq!(
                hint.contains("AppArmor"),
                fix.contains("apparmor"),
                "{hint}"
            );
        }
        assert!(explain_as_text(&io::Error::other(""), USER).contains("without a message"));
    }

    #[test]
    fn a_denial_in_a_container_names_both_profiles() {
        let facts = MountFacts {
            is_in_container: true,
            ..USER
        };
        let error = io::Error::other("fusermount3: mount failed: Permission denied");
        let text = explain_as_text(&error, facts);
        assert!(text.contains("umount \"/srv/cell/\",") && text.contains("apparmor=unconfined"));
    }

    #[test]
    fn a_closed_device_is_not_taken_for_a_denial() {
        let facts = MountFacts {
            may_open_device: false,
            ..USER
        };
        assert!(explain_errno(libc::EACCES, facts).contains("chmod 666 /dev/fuse"));
    }

    #[test]
    fn root_learns_of_an_option_that_the_kernel_lacks() {
        let facts = MountFacts {
            is_root: true,
            lacks_no_sym_follow: true,
            ..USER
        };
        assert!(explain_errno(libc::EINVAL, facts).contains("needs Linux 5.14"));
        assert!(explain_errno(libc::EPERM, facts).contains("CAP_SYS_ADMIN"));
    }
}
