//! What the running kernel can do, so that messages advise only what works.
//!
//! The kernel names its FUSE features only to a process that mounts a folder. Every other process goes by the version,
//! which misses the features that a distribution has added or left out. Threads: any.

use std::fmt;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

static DETECTED: OnceLock<FuseFeatures> = OnceLock::new();

/// The major and the minor version of Linux.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelVersion(pub u32, pub u32);

impl KernelVersion {
    /// From this version on, the node can raise inotify events for remote changes.
    pub const REMOTE_EVENTS: Self = Self(5, 8);
    /// The first version in which root can mount a folder with `nosymfollow`.
    pub const NO_SYM_FOLLOW: Self = Self(5, 14);
    /// The first version that can put a new mount beneath a dead mount.
    pub const MOUNT_BENEATH: Self = Self(6, 5);
    /// The first version that can resend FUSE requests to a new program.
    pub const RESTART_IN_PLACE: Self = Self(6, 9);
    /// The first version with FUSE passthrough.
    pub const PASSTHROUGH: Self = Self(6, 9);

    /// Returns the version of the running kernel. A release without a version counts as 0.0.
    #[must_use]
    pub fn current() -> Self {
        let uname = rustix::system::uname();
        Self::parse(&uname.release().to_string_lossy()).unwrap_or(Self(0, 0))
    }

    /// Parses a release such as `6.1.0-28-amd64`.
    fn parse(release: &str) -> Option<Self> {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self(major, minor))
    }
}

impl fmt::Display for KernelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Linux {}.{}", self.0, self.1)
    }
}

/// The optional features of FUSE that users notice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FuseFeatures {
    /// Whether folders can stay mounted during `cellfs node restart`.
    pub restart_in_place: bool,
    /// Whether root's node can let the kernel read and write large files directly.
    pub passthrough: bool,
}

impl FuseFeatures {
    /// Returns the features that a kernel of this version usually has.
    #[must_use]
    pub fn expected_of(version: KernelVersion) -> Self {
        Self {
            restart_in_place: version >= KernelVersion::RESTART_IN_PLACE,
            passthrough: version >= KernelVersion::PASSTHROUGH,
        }
    }

    /// Returns what the kernel has offered to this process, or `None` before the first mount.
    #[must_use]
    pub fn detected() -> Option<Self> {
        DETECTED.get().copied()
    }

    /// Records what the kernel has offered to a mount.
    pub fn note_detected(self) {
        let _every_mount_gets_the_same_offer = DETECTED.set(self);
    }
}

/// The way to give a running node new settings or a new program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartMethod {
    /// `cellfs node restart`.
    InPlace,
    /// `cellfs node stop` and a new start, which works on every kernel.
    StopAndStart,
}

impl RestartMethod {
    /// Returns the best method for a node. What the node has `detected` overrules the version.
    #[must_use]
    pub fn choose(
        has_folders: bool,
        detected: Option<FuseFeatures>,
        version: KernelVersion,
    ) -> Self {
        let features = detected.unwrap_or_else(|| FuseFeatures::expected_of(version));
        if features.restart_in_place || !has_folders {
            Self::InPlace
        } else {
            Self::StopAndStart
        }
    }

    /// Returns a method that works on this machine, whether or not the node has folders.
    #[must_use]
    pub fn of_this_kernel() -> Self {
        let may_have_folders = true;
        Self::choose(
            may_have_folders,
            FuseFeatures::detected(),
            KernelVersion::current(),
        )
    }

    /// Returns the steps, for the end of a hint.
    #[must_use]
    pub fn steps(self) -> &'static str {
        match self {
            Self::InPlace => "cellfs node restart",
            Self::StopAndStart => "cellfs node stop, then start the node again",
        }
    }

    /// Returns the steps with the command in backticks, to follow the word "run" inside a sentence.
    #[must_use]
    pub fn quoted_steps(self) -> &'static str {
        match self {
            Self::InPlace => "`cellfs node restart`",
            Self::StopAndStart => "`cellfs node stop`, then start the node again",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RestartMethod::{InPlace, StopAndStart};
    use super::*;

    #[test]
    fn releases_compare_as_numbers() {
        let parse = KernelVersion::parse;
        assert_eq!(parse("6.1.0-28-amd64"), Some(KernelVersion(6, 1)));
        assert_eq!(parse("6.9-rc1"), Some(KernelVersion(6, 9)));
        assert!(parse("6.12.3") > parse("6.9.12"));
        assert!(parse("7.0") > parse("6.18"));
        assert_eq!(parse("six"), None);
    }

    #[test]
    fn a_restart_in_place_is_advised_only_where_it_works() {
        for (version, expected) in [
            (KernelVersion(6, 1), StopAndStart),
            (KernelVersion(6, 8), StopAndStart),
            (KernelVersion(6, 9), InPlace),
        ] {
            assert_eq!(RestartMethod::choose(true, None, version), expected);
            assert_eq!(RestartMethod::choose(false, None, version), InPlace);
        }
        assert!(!StopAndStart.steps().contains("restart"));
        assert!(!StopAndStart.quoted_steps().contains("restart"));
    }

    #[test]
    fn what_the_node_has_detected_overrules_the_version() {
        let old = KernelVersion(5, 14);
        let new = KernelVersion(6, 12);
        let all = Some(FuseFeatures::expected_of(new));
        let none = Some(FuseFeatures::default());
        assert_eq!(RestartMethod::choose(true, all, old), InPlace);
        assert_eq!(RestartMethod::choose(true, none, new), StopAndStart);
    }
}
