//! The control socket between commands and the node, and the lock on the state directory.
//!
//! A running node holds `<state>/lock` and listens on `<state>/control.sock` (mode 0600). Requests
//! and responses are JSON lines carrying the protocol version. File content travels between the
//! lines, framed by [`byte_stream`]. The daemon implements [`node::ControlApi`], [`server`] serves
//! the API, and commands use [`client`]. [`readiness`] reports startup progress to the starting
//! command.
//!
//! Invariants: line length and connection count are bounded, and malformed input yields an error
//! response, never a panic. The server runs on the caller's tokio runtime. The client blocks.

pub mod byte_stream;
pub mod client;
pub mod failure;
pub mod lock;
pub mod node;
pub mod readiness;
pub mod restart;
pub mod server;
pub(crate) mod socket;
pub mod wire;

/// Version of the request and answer lines.
pub const PROTOCOL_VERSION: u32 = 1;
/// Longest request or answer, in bytes.
pub const LINE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of concurrent connections. Further connections wait in the listen backlog.
pub const CONNECTIONS_MAX: usize = 64;
/// Name of the socket in a state directory.
pub const SOCKET_NAME: &str = "control.sock";
