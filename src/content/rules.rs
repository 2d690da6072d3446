//! Decides which nodes keep a large file or an object. No I/O and no clocks.
//!
//! [`layout`] ranks the nodes for each slot and picks the owners. [`claims`] is what the nodes tell
//! each other about their copies. `plan` applies both to an item, `verdict` says what one node is to do
//! about the item, and [`tally`] sums the items up for reports.
//!
//! Invariant: claims only steer. A copy goes only after the promise machine has collected the
//! promises that a verdict names, so a stale layout or a false claim loses nothing.

pub mod claims;
pub mod layout;
pub(crate) mod plan;
pub mod tally;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;

use std::collections::BTreeMap;

use cellfs_base::id::NodeId;

/// The number of slots. All content of a slot with the same rule has the same owners.
pub const SLOTS: u16 = 4096;

/// A large file version or an object that has a number of copies.
#[derive(Clone, Copy, Debug)]
pub struct PlacedContent<'a> {
    /// See [`slot_of`].
    pub slot: u16,
    /// The length in bytes.
    pub len: u64,
    /// The number of copies to keep.
    pub copies: u8,
    /// The tags of the `keep` attribute. Nodes with one of the tags rank first.
    pub tags: &'a [String],
}

/// What one node knows of another node at the moment. Unlike the layout, this is not replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeCondition {
    /// Requests can reach the node. Never changes the owners.
    pub is_connected: bool,
    /// The node has been absent for longer than `heal-after`.
    pub is_lost: bool,
    /// The node is under its disk reserve, so it owns only the copies that it holds.
    pub is_full: bool,
    /// The node is read-only, or does not host the volume.
    pub is_excluded: bool,
}

/// Scrambles a number. Part of the format: all releases must compute the same owners.
fn mix(mut value: u64) -> u64 {
    value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Returns the slot of a file's id, or of the first 16 bytes of an object's SHA-256.
#[must_use]
pub fn slot_of(high: u64, low: u64) -> u16 {
    u16::try_from(mix(mix(high) ^ low) % u64::from(SLOTS)).unwrap_or(0)
}

/// Returns the slot of an object.
#[must_use]
pub fn object_slot(sha256: &[u8; 32]) -> u16 {
    slot_of(leading_word(sha256), leading_word(&sha256[8..]))
}

fn leading_word(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_default())
}

/// Measures how long members have been absent, on one node's monotonic clock.
#[derive(Debug, Default)]
pub struct AbsenceTimer {
    since_ms: BTreeMap<NodeId, u64>,
}

impl AbsenceTimer {
    /// Records whether a member is present. Returns the milliseconds of its current absence.
    pub fn observe(&mut self, node: NodeId, is_present: bool, now_ms: u64) -> Option<u64> {
        if is_present {
            self.since_ms.remove(&node);
            return None;
        }
        Some(now_ms.saturating_sub(*self.since_ms.entry(node).or_insert(now_ms)))
    }
}
