//! Checks the program `fusermount3`, through which ordinary users mount and unmount. Threads: any that may block.

use std::io::ErrorKind;
use std::process::{Command, Stdio};

const PROGRAM: &str = "fusermount3";

/// Why `fusermount3` does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FusermountFault {
    /// No directory of `PATH` has the program.
    #[error("the program fusermount3 is missing")]
    Missing,
    /// The program is installed, but the kernel does not start it.
    #[error("the program fusermount3 cannot be started: {0}")]
    CannotStart(ErrorKind),
}

impl FusermountFault {
    /// Starts the program, and returns the fault if that fails.
    #[must_use]
    pub fn probe() -> Option<Self> {
        let mut command = Command::new(PROGRAM);
        let error = command.arg("-V").stdin(Stdio::null()).output().err()?;

        // The error cannot tell: with a closed directory in `PATH`, a missing program gives "Permission denied".
        let path = std::env::var_os("PATH").unwrap_or_default();
        if std::env::split_paths(&path).any(|dir| dir.join(PROGRAM).exists()) {
            Some(Self::CannotStart(error.kind()))
        } else {
            Some(Self::Missing)
        }
    }

    /// Returns the fix.
    #[must_use]
    pub fn hint(self) -> &'static str {
        match self {
            Self::Missing => "ordinary users need fusermount3: apt-get install fuse3",
            Self::CannotStart(_) => {
                "let this user run fusermount3, which usually belongs to root and has the mode 4755"
            }
        }
    }
}
