//! What a command is: a type with a name on the wire and a typed answer.
//!
//! A service declares its commands with `command!` and adds their handlers to the
//! [`CommandTable`](crate::table::CommandTable). Invariant: a release that changes a name or a field raises
//! [`PROTOCOL_VERSION`](crate::PROTOCOL_VERSION).

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A request to the local node. Its fields stand in the request line beside `v`, `op` and `action`.
pub trait Command: Serialize + DeserializeOwned + Send + 'static {
    /// The line's `op`. A second word, as in `token revoke`, is the line's `action`.
    const NAME: &'static str;
    /// Whether the client waits without a limit, because the work grows with the data.
    const NO_TIMEOUT: bool = false;
    /// Whether the node drops the handler when the client disconnects, as after Ctrl-C. Any other
    /// handler runs to its end, so that a change is never left half done.
    const ENDS_WITH_CLIENT: bool = false;
    /// Whether the command ends or replaces the process. The node then first waits for the answer
    /// to be sent.
    const ENDS_NODE: bool = false;

    /// The result of a successful command.
    type Answer: Serialize + DeserializeOwned + Send + 'static;
    /// What travels between the request and the answer: `()` for nothing, [`WithUpload`],
    /// [`WithDownload`] or [`WithProgress`].
    type Stream;
}

/// File content follows the request line.
#[derive(Debug)]
pub enum WithUpload {}

/// The answer is a length. File content follows, and then a line with the outcome.
#[derive(Debug)]
pub enum WithDownload {}

/// Until it answers, the node sends its latest `P` every second.
#[derive(Debug)]
pub struct WithProgress<P>(PhantomData<P>);

/// Implements [`Command`] for a type without a stream. Constants after the answer become true:
/// `command!(GcCommand, "gc" => Vec<VolumeGcReport>, NO_TIMEOUT)`.
#[macro_export]
macro_rules! command {
    ($command:ty, $name:literal => $answer:ty $(, $constant:ident)*) => {
        impl $crate::Command for $command {
            const NAME: &'static str = $name;
            $(const $constant: bool = true;)*
            type Answer = $answer;
            type Stream = ();
        }
    };
}
