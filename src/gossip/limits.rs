//! The sizes that a node accepts from its application. Larger input is refused at once.

use crate::error::GossipError;

/// The longest name of a node.
pub const NAME_BYTES_MAX: usize = 256;
/// The longest key of a state, and the longest tag of a broadcast.
pub const KEY_BYTES_MAX: usize = 256;
/// The longest value of a state, and the longest reason for leaving.
pub const VALUE_BYTES_MAX: usize = 4 << 10;
/// The number of keys in one node's state.
pub const KEYS_MAX: usize = 512;
/// All keys and values of one node together. A whole state then fits in one frame.
pub const STATE_BYTES_MAX: usize = 32 << 10;
/// The largest body of a broadcast or a reply.
pub const BODY_BYTES_MAX: usize = 60 << 10;

pub(crate) fn check_size(what: &'static str, size: usize, max: usize) -> Result<(), GossipError> {
    if size > max {
        return Err(GossipError::TooLarge { what, size, max });
    }
    Ok(())
}

/// Checks that a text, which errors call `what`, has 1 to `max` bytes.
pub fn check_text(what: &'static str, text: &str, max: usize) -> Result<(), GossipError> {
    if text.is_empty() {
        return Err(GossipError::Empty { what });
    }
    check_size(what, text.len(), max)
}

/// Checks that a state key is neither empty nor too long.
pub fn check_key(key: &str) -> Result<(), GossipError> {
    check_text("the key", key, KEY_BYTES_MAX)
}

/// Checks the lengths of a message's tag and body.
pub fn check_message(tag: &str, body_bytes: usize) -> Result<(), GossipError> {
    check_text("the tag", tag, KEY_BYTES_MAX)?;
    check_size("the body", body_bytes, BODY_BYTES_MAX)
}

/// Checks a whole state.
pub fn check_state<'a>(
    entries: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<(), GossipError> {
    let mut keys = 0;
    let mut bytes = 0;
    for (key, value) in entries {
        check_key(key)?;
        check_size("the value", value.len(), VALUE_BYTES_MAX)?;
        keys += 1;
        bytes += key.len() + value.len();
    }
    if keys > KEYS_MAX {
        return Err(GossipError::TooManyKeys);
    }
    check_size("the node's state", bytes, STATE_BYTES_MAX)
}
