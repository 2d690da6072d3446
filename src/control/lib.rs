//! The control socket between commands and the node, and the lock on the state directory.
//!
//! A running node holds `<state>/lock` and listens on `<state>/control.sock` (mode 0600). Requests
//! and responses are JSON lines carrying the protocol version. File content travels between the
//! lines, framed by [`byte_stream`]. Each service declares its [`Command`]s and adds their handlers
//! to a [`table::CommandTable`], which [`server`] serves. The command line uses [`client`].
//! [`readiness`] reports startup progress to the starting command.
//!
//! Invariants: line length and connection count are bounded, and malformed input yields an error
//! response, never a panic. The server runs on the caller's tokio runtime. The client blocks.

pub mod byte_stream;
pub mod client;
mod command;
pub mod failure;
mod lines;
pub mod lock;
pub mod readiness;
pub mod restart;
pub mod server;
pub mod socket;
pub mod table;
mod watched_stream;

pub use command::{Command, WithDownload, WithProgress, WithUpload};
pub use lines::PROTOCOL_VERSION;

/// Maximum number of concurrent connections. Further connections wait in the listen backlog.
pub const CONNECTIONS_MAX: usize = 64;
