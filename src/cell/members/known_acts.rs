//! The note of a revocation: the acts of the forgotten node that the revoking node knew.
//!
//! Any other purge, setting or deletion of an object by that node is *later*, whatever a clock says, and does not count. All functions are pure.

use std::collections::BTreeSet;

use cellfs_base::encoding::encode_after;
use cellfs_network::peers::SignerStanding;
use serde::{Deserialize, Serialize};

/// The start of the note. A note that starts otherwise lists no acts.
const NOTE_PREFIX: &[u8] = b"\0known acts\0";
/// The most fingerprints of each kind, so that the note stays within its limit.
const FINGERPRINTS_MAX: usize = 3000;

/// The acts that count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownActs {
    /// The settings that the node had signed.
    pub settings: BTreeSet<u64>,
    /// The purges of all volumes.
    pub purges: BTreeSet<u64>,
    /// The time of the node's last deletion of an object. These times only grow, whatever the node's clock says.
    pub object_deletion_ms: u64,
}

impl KnownActs {
    /// Takes the first fingerprints of each list.
    pub fn new(
        settings: impl Iterator<Item = u64>,
        purges: impl Iterator<Item = u64>,
        object_deletion_ms: u64,
    ) -> Self {
        Self {
            settings: settings.take(FINGERPRINTS_MAX).collect(),
            purges: purges.take(FINGERPRINTS_MAX).collect(),
            object_deletion_ms,
        }
    }

    /// Encodes the note.
    #[must_use]
    pub fn to_note(&self) -> Vec<u8> {
        encode_after(NOTE_PREFIX.to_vec(), self).unwrap_or_default()
    }

    /// Returns the acts of a signer that count, or `None` if all of them do. An act must be known to every node that
    /// has forgotten the signer. A note without a list voids none.
    #[must_use]
    pub fn of(standing: &SignerStanding) -> Option<Self> {
        let notes = match standing {
            SignerStanding::Member(_) | SignerStanding::Left(_) => return None,
            SignerStanding::Void => return Some(Self::default()),
            SignerStanding::Forgotten { notes, .. } => notes,
        };
        let decode =
            |note: &Vec<u8>| postcard::from_bytes::<Self>(note.strip_prefix(NOTE_PREFIX)?).ok();
        notes.iter().filter_map(decode).reduce(|a, b| Self {
            settings: &a.settings & &b.settings,
            purges: &a.purges & &b.purges,
            object_deletion_ms: a.object_deletion_ms.min(b.object_deletion_ms),
        })
    }
}
