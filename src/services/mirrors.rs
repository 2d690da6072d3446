//! Mirrors: git repositories on other servers that a volume pulls from or pushes to.
//!
//! [`address`] checks URLs, [`schedule`] decides which node works on a mirror and when, and
//! [`remote`] runs git. [`cut`] explains the failures after a cut of the history. The node connects
//! them to the volumes.
//!
//! Invariants: credentials appear in no message, log or command line. Any member can define a
//! mirror, so a URL can name only a server, never a local path, an option or a program.

pub mod address;
pub mod cut;
pub mod remote;
pub mod schedule;
