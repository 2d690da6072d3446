//! The single mapping from volume errors to errno values.

use cellfs_base::name::InvalidName;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_commits::journal::JournalError;
use cellfs_model::lease::LeaseRefusal;

use crate::error::VolumeError;

/// Returns the errno for an error.
#[must_use]
pub fn errno(e: &VolumeError) -> i32 {
    match e {
        VolumeError::NotFound => libc::ENOENT,
        VolumeError::Exists => libc::EEXIST,
        VolumeError::NotDir => libc::ENOTDIR,
        VolumeError::IsDir => libc::EISDIR,
        VolumeError::NotEmpty => libc::ENOTEMPTY,
        VolumeError::NoData | VolumeError::Expired | VolumeError::Purged => libc::ENODATA,
        VolumeError::XattrLimit => libc::ENOSPC,
        VolumeError::CrossesLocalBorder | VolumeError::CrossesOrderedBorder => libc::EXDEV,
        VolumeError::Lease(LeaseRefusal::Unavailable(_)) => libc::EROFS,
        VolumeError::Lease(LeaseRefusal::InUse(_) | LeaseRefusal::FileLocked)
        | VolumeError::BreaksOrder(_)
        | VolumeError::Unsettled => libc::EBUSY,
        VolumeError::TooManyLocks => libc::ENOLCK,
        VolumeError::Deadlock => libc::EDEADLK,
        VolumeError::Limit(LimitRefusal::OverQuota(_)) => libc::EDQUOT,
        VolumeError::Limit(LimitRefusal::Protected(_)) => libc::EPERM,
        VolumeError::Local(io) => io.raw_os_error().unwrap_or(libc::EIO),
        // SQLite takes `EIO` from a read for a corrupt database.
        VolumeError::Stale
        | VolumeError::Lease(LeaseRefusal::LockLost | LeaseRefusal::SetAside) => libc::ESTALE,
        VolumeError::Invalid(_) => libc::EINVAL,
        VolumeError::TooLarge(_) => libc::EFBIG,
        VolumeError::Interrupted => libc::EINTR,
        VolumeError::PastEnd => libc::ENXIO,
        VolumeError::Denied => libc::EACCES,
        VolumeError::ReadOnly => libc::EROFS,
        VolumeError::Unsupported(_) => libc::EOPNOTSUPP,
        VolumeError::Name(InvalidName::TooLong(_)) => libc::ENAMETOOLONG,
        VolumeError::Name(InvalidName::Forbidden(_)) => libc::EINVAL,
        VolumeError::Journal(JournalError::Full) | VolumeError::PruneLacksRoom(_) => libc::ENOSPC,
        VolumeError::Io(io) => match io.raw_os_error() {
            Some(libc::ENOSPC | libc::EDQUOT) => libc::ENOSPC,
            Some(libc::EMFILE | libc::ENFILE) => libc::EMFILE,
            Some(libc::EFBIG) => libc::EFBIG,
            _ if io.kind() == std::io::ErrorKind::ResourceBusy => libc::EBUSY,
            _ => libc::EIO,
        },
        VolumeError::Chunks(_) if e.is_full() => libc::ENOSPC,
        VolumeError::Chunks(_)
        | VolumeError::ContentMissing { .. }
        | VolumeError::FetchFailed(_)
        | VolumeError::LevelNotReached(_)
        | VolumeError::TooManyWaiters
        | VolumeError::Journal(_)
        | VolumeError::Objects(_)
        | VolumeError::Record(_)
        | VolumeError::Uncommitted(_)
        | VolumeError::ChangingTooFast(_)
        | VolumeError::Records(_)
        | VolumeError::PredatesPurge
        | VolumeError::UndoesRescue
        | VolumeError::PushedName(_)
        | VolumeError::Busy(_)
        | VolumeError::Lease(_)
        | VolumeError::NeedsLeases(_)
        | VolumeError::Stopped => libc::EIO,
    }
}

/// Returns the error for an operation that concurrent changes keep from completing.
pub(super) fn busy() -> VolumeError {
    std::io::Error::from(std::io::ErrorKind::ResourceBusy).into()
}
