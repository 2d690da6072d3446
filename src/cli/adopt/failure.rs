//! Tells the failures that concern one entry from those that end an adoption.

use std::io;

use cellfs_control::failure::{CommandError, CommandExitCode};
use rustix::io::Errno;

/// Why an entry was not adopted.
#[derive(Debug)]
pub(super) enum EntryFailure {
    /// The adoption goes on with the next entry.
    LeftOut(String),
    /// The disk is full, or the node has gone.
    Fatal(CommandError),
}

pub(super) type EntryResult<T> = Result<T, EntryFailure>;

impl EntryFailure {
    pub(super) fn left_out(why: &str) -> Self {
        Self::LeftOut(why.to_owned())
    }
}

impl From<io::Error> for EntryFailure {
    fn from(error: io::Error) -> Self {
        match Errno::from_io_error(&error) {
            Some(Errno::NOSPC | Errno::DQUOT | Errno::NOTCONN | Errno::CONNABORTED) => {
                Self::Fatal(error.into())
            }
            _ => Self::LeftOut(error.to_string()),
        }
    }
}

impl From<Errno> for EntryFailure {
    fn from(errno: Errno) -> Self {
        io::Error::from(errno).into()
    }
}

impl From<CommandError> for EntryFailure {
    fn from(failure: CommandError) -> Self {
        if failure.code == CommandExitCode::Unreachable {
            Self::Fatal(failure)
        } else {
            Self::LeftOut(failure.what)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_gone_ends_the_adoption_with_its_hint() {
        let gone = CommandError::unreachable("no node runs").hint("start one");
        assert!(matches!(
            EntryFailure::from(gone),
            EntryFailure::Fatal(CommandError { hint: Some(_), .. })
        ));
        let of_entry = CommandError::failed("its copy has disappeared");
        assert!(matches!(
            EntryFailure::from(of_entry),
            EntryFailure::LeftOut(_)
        ));
    }
}
