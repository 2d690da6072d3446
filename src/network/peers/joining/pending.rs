//! Nodes waiting for admission by pairing code.
//!
//! Invariant: the list is bounded per address and in total, and entries expire, so unauthenticated
//! nodes cannot keep the list full. A full list refuses new joiners.
//!
//! The code is a slow 125-bit hash of the two node keys and the cell tag, so matching codes
//! identify the two ends of the same connection. A man in the middle would need two keys with
//! colliding codes: 2^62 tries of 2^16 hashes. The module runs no tasks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use data_encoding::BASE32_NOPAD;

use crate::peers::error::PeerRefusal;

/// Maximum number of pending joiners per IP address.
const PENDING_PER_ADDR_MAX: usize = 3;
/// Maximum number of pending joiners at a node.
pub(crate) const PENDING_MAX: usize = 64;
/// Lifetime of a pending entry.
pub(crate) const PENDING_TIME: Duration = Duration::from_secs(15 * 60);
/// Rounds of hashing in a code.
const STRETCH_ROUNDS: u32 = 1 << 16;
/// Letters of a code, in groups of five.
const CODE_LETTERS: usize = 25;

/// Returns a hash of the cell id, safe to reveal before admission.
pub(crate) fn cell_tag(cell: NodeId) -> [u8; 32] {
    blake3::derive_key("cellfs 2026 cell tag", &cell.0)
}

/// Computes the pairing code for a joiner and a member.
pub(crate) fn code(joiner: NodeId, member: NodeId, tag: &[u8; 32]) -> String {
    let all = [joiner.0, member.0, *tag].concat();
    let mut hash = blake3::derive_key("cellfs 2026 join code", &all);
    for _ in 0..STRETCH_ROUNDS {
        hash = *blake3::hash(&hash).as_bytes();
    }
    group_letters(&BASE32_NOPAD.encode(&hash).to_lowercase()[..CODE_LETTERS])
}

/// Writes the ASCII letters of a code in groups of five.
fn group_letters(letters: &str) -> String {
    let groups = letters.as_bytes().chunks(5).map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join("-")
}

/// Normalizes user input to the format of [`code`]. Returns `None` for an invalid code.
pub(crate) fn normalize_code(text: &str) -> Option<String> {
    let letters = text
        .to_lowercase()
        .replace(|c: char| c.is_whitespace() || c == '-', "");
    let is_base32 = letters.chars().all(|c| matches!(c, 'a'..='z' | '2'..='7'));
    (is_base32 && letters.len() == CODE_LETTERS).then(|| group_letters(&letters))
}

/// A joiner waiting at the local node.
#[derive(Debug, Clone)]
pub(crate) struct PendingJoiner {
    pub(crate) code: String,
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    since: Instant,
    /// Counts the joiner's connections. Only the newest connection is served.
    pub(crate) visit: u64,
}

/// The joiners waiting at the local node.
#[derive(Debug, Default)]
pub(crate) struct PendingJoiners(BTreeMap<NodeId, PendingJoiner>);

impl PendingJoiners {
    /// Adds or updates a joiner. Calls `code` only for a new joiner.
    pub(crate) fn register(
        &mut self,
        node: NodeId,
        name: String,
        addr: SocketAddr,
        code: impl FnOnce() -> String,
    ) -> Result<PendingJoiner, PeerRefusal> {
        // Only housekeeping removes expired entries, because it also withdraws them from gossip.
        if let Some(known) = self.0.get_mut(&node) {
            if known.since.elapsed() >= PENDING_TIME {
                known.since = Instant::now();
            }
            known.visit += 1;
            known.addr = addr;
            return Ok(known.clone());
        }

        let same = |ip: IpAddr| self.0.values().filter(|w| w.addr.ip() == ip).count();
        if self.0.len() >= PENDING_MAX || same(addr.ip()) >= PENDING_PER_ADDR_MAX {
            return Err(PeerRefusal::PendingFull);
        }
        let waiting = PendingJoiner {
            code: code(),
            name,
            addr,
            since: Instant::now(),
            visit: 1,
        };
        self.0.insert(node, waiting.clone());
        Ok(waiting)
    }

    /// Returns whether `visit` is the joiner's newest connection and has not expired.
    pub(crate) fn is_waiting(&self, node: NodeId, visit: u64) -> bool {
        self.0
            .get(&node)
            .is_some_and(|w| w.visit == visit && w.since.elapsed() < PENDING_TIME)
    }

    /// Removes a joiner. Returns whether the joiner was listed.
    pub(crate) fn remove(&mut self, node: NodeId) -> bool {
        self.0.remove(&node).is_some()
    }

    /// Removes and returns the expired joiners.
    pub(crate) fn expire(&mut self) -> Vec<NodeId> {
        let is_expired =
            |_: &NodeId, joiner: &mut PendingJoiner| joiner.since.elapsed() >= PENDING_TIME;
        self.0
            .extract_if(.., is_expired)
            .map(|(node, _)| node)
            .collect()
    }

    /// Lists the pending joiners.
    pub(crate) fn list(&self) -> Vec<(NodeId, PendingJoiner)> {
        self.0.iter().map(|(n, w)| (*n, w.clone())).collect()
    }
}

/// Formats a joiner for gossip: `code address name`.
pub(crate) fn to_text(waiting: &PendingJoiner) -> String {
    format!("{} {} {}", waiting.code, waiting.addr, waiting.name)
}

/// What a member gossips about a node that waits there.
pub(crate) struct GossipedJoiner {
    pub(crate) code: String,
    pub(crate) addr: SocketAddr,
    pub(crate) name: String,
}

/// Parses the output of [`to_text`].
pub(crate) fn from_text(text: &str) -> Option<GossipedJoiner> {
    let mut parts = text.splitn(3, ' ');
    let code = normalize_code(parts.next()?)?;
    let addr = parts.next()?.parse().ok()?;
    let name = parts.next()?.to_owned();
    Some(GossipedJoiner { code, addr, name })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId([n; 32])
    }

    #[test]
    fn code_depends_on_every_input_and_is_normalized() {
        let tag = cell_tag(node(9));
        let one = code(node(1), node(2), &tag);
        assert_eq!(one, code(node(1), node(2), &tag));
        assert_ne!(one, code(node(2), node(1), &tag));
        assert_ne!(one, code(node(1), node(2), &cell_tag(node(8))));
        let typed = one.replace('-', " ").to_uppercase();
        assert_eq!(normalize_code(&typed), Some(one.clone()));
        assert_eq!(normalize_code(&one[1..]), None);
        assert_eq!(normalize_code("{}"), None);
    }

    #[test]
    fn the_list_is_bounded_per_address_and_in_total() {
        let mut pending = PendingJoiners::default();
        let addr = |n: u8| SocketAddr::from(([10, 0, 0, n], 1));
        let mut offer = |n: u8, a: u8| {
            pending.register(node(n), format!("n {n}"), addr(a), || {
                code(node(n), node(0), &[0; 32])
            })
        };
        for n in 0..3 {
            assert!(offer(n, 1).is_ok());
        }
        assert_eq!(offer(3, 1).unwrap_err(), PeerRefusal::PendingFull);
        assert_eq!(offer(1, 1).unwrap().visit, 2);
        for n in 3..64 {
            assert!(offer(n, n).is_ok());
        }
        assert_eq!(offer(64, 99).unwrap_err(), PeerRefusal::PendingFull);
        assert!(pending.is_waiting(node(1), 2) && !pending.is_waiting(node(1), 1));
        for (_, waiting) in pending.list().iter().take(3) {
            let GossipedJoiner { code, addr, name } = from_text(&to_text(waiting)).unwrap();
            assert_eq!(
                (&code, addr, &name),
                (&waiting.code, waiting.addr, &waiting.name)
            );
        }
        assert!(pending.remove(node(1)) && !pending.remove(node(1)));
    }
}
