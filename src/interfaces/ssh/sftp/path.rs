//! The paths of SFTP, and the steps by which POSIX resolves one. Pure.

use cellfs_base::id::VolumeName;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;

use super::wire::{SftpFailure, SftpResult};

/// An absolute path, whose first name is a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SftpPath(pub(super) Vec<EntryName>);

impl SftpPath {
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [b"/", VolumePath::from_names(&self.0).as_bytes()].concat()
    }

    /// Returns the volume and the path in it.
    pub(super) fn split(&self) -> Option<(VolumeName, VolumePath)> {
        let (volume, names) = self.0.split_first()?;
        let volume = std::str::from_utf8(volume.as_bytes()).ok()?.parse().ok()?;
        Some((volume, VolumePath::from_names(names)))
    }

    pub(super) fn check_length(&self) -> SftpResult<()> {
        check_length(&self.to_bytes())
    }
}

fn check_length(text: &[u8]) -> SftpResult<()> {
    if text.len() > PATH_BYTES_MAX {
        return Err(SftpFailure::malformed("the path is too long"));
    }
    Ok(())
}

/// One part of the text of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PathStep {
    Name(EntryName),
    /// `.`
    Stay,
    /// `..`
    Up,
}

/// How the text of a path ends. Every ending but a name stands for a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PathEnding {
    Name,
    Slash,
    Dot,
    TwoDots,
}

/// Returns the steps of a path with the first one last, and how the path ends.
pub(super) fn parse_steps(text: &[u8]) -> SftpResult<(Vec<PathStep>, PathEnding)> {
    check_length(text)?;
    let parts = text.rsplit(|byte| *byte == b'/');
    let parse = |part: &[u8]| match part {
        b"." => Ok(PathStep::Stay),
        b".." => Ok(PathStep::Up),
        name => EntryName::new(name).map(PathStep::Name),
    };
    let steps: Result<Vec<_>, _> = parts.filter(|part| !part.is_empty()).map(parse).collect();
    let steps = steps.map_err(SftpFailure::malformed)?;
    let ending = match steps.first() {
        Some(PathStep::Stay) => PathEnding::Dot,
        Some(PathStep::Up) => PathEnding::TwoDots,
        _ if text.ends_with(b"/") => PathEnding::Slash,
        _ => PathEnding::Name,
    };
    Ok((steps, ending))
}
