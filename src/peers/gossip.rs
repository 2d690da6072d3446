//! State of the members, by chitchat over our own links.
//!
//! Invariant: the truth about our own state is here (`own`); chitchat is fed from it and can
//! be restarted at any time with a higher generation, which is done when its loop dies. What
//! it knows of others is read into `seen`, one incarnation per node (the newest), and changes
//! are told from there; deletions too, which chitchat itself does not tell.
//!
//! chitchat's addresses are synthetic, made of node keys, so that a node which moves stays the
//! same member. Its `send` only queues on a link; its `recv` never fails. One task runs
//! chitchat, one observes it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use chitchat::{ChitchatHandle, ChitchatMessage};
use tokio::sync::{Notify, mpsc};

use super::error::PeersError;
use super::locks::lock;
use crate::base::id::NodeId;

/// Longest key of a state.
pub const STATE_KEY_BYTES_MAX: usize = 256;
/// Longest value of a state.
pub const STATE_VALUE_BYTES_MAX: usize = 4 << 10;
/// Most keys of one node.
pub const STATE_KEYS_MAX: usize = 1536;
/// Keys with this prefix are the room's own.
pub(crate) const KEY_OWN: &str = "peers/";
/// Addresses of the node, separated by commas.
pub(crate) const KEY_ADDRS: &str = "peers/addr";
/// Digest of the node's log.
pub(crate) const KEY_LOG: &str = "peers/log";
/// Digest of the node's ticket verifiers.
pub(crate) const KEY_VERIFIERS: &str = "peers/verifiers";
/// The node's full name, if the name is too long for its certificate.
pub(crate) const KEY_NAME: &str = "peers/name";
/// Present when the node is leaving or stopping.
pub(crate) const KEY_LEAVING: &str = "peers/leaving";
/// Prefix of nodes that wait for admission at the node.
pub(crate) const KEY_PENDING: &str = "peers/pending/";

/// What is known of one node's state.
#[derive(Debug, Clone, Default)]
pub(super) struct Seen {
    pub(super) generation: u64,
    pub(super) version: u64,
    pub(super) values: BTreeMap<String, String>,
}

/// The gossip of this node.
#[derive(Default)]
pub(crate) struct Gossip {
    pub(super) own: Mutex<BTreeMap<String, String>>,
    pub(super) seen: Mutex<BTreeMap<NodeId, Seen>>,
    pub(super) alive: Mutex<BTreeSet<NodeId>>,
    pub(super) directory: Mutex<HashMap<SocketAddr, NodeId>>,
    pub(super) inbox: Mutex<Option<mpsc::Sender<(SocketAddr, ChitchatMessage)>>>,
    pub(super) handle: Mutex<Option<Arc<ChitchatHandle>>>,
    /// Own state or others' changed.
    pub(super) wake: Arc<Notify>,
}

/// The address by which chitchat knows a node.
pub(super) fn synthetic(node: NodeId) -> SocketAddr {
    let hash = blake3::derive_key("cellfs 2026 gossip address", &node.0);
    let mut ip = [0xfd; 16];
    for (to, from) in ip.iter_mut().skip(1).zip(hash) {
        *to = from;
    }
    SocketAddr::new(Ipv6Addr::from(ip).into(), 1)
}

impl Gossip {
    /// Takes note of the nodes of the log.
    pub(crate) fn know(&self, nodes: impl Iterator<Item = NodeId>) {
        *lock(&self.directory) = nodes.map(|n| (synthetic(n), n)).collect();
        self.wake.notify_one();
    }

    /// Sets or deletes a key of our own state; the observer feeds it to chitchat.
    pub(crate) fn set_own(&self, key: &str, value: Option<String>) {
        let mut own = lock(&self.own);
        let changed = match value {
            Some(value) if own.get(key) == Some(&value) => false,
            Some(value) => own.insert(key.to_owned(), value).is_none_or(|_| true),
            None => own.remove(key).is_some(),
        };
        if changed {
            self.wake.notify_one();
        }
    }

    /// Sets a key for the owner, within bounds.
    pub(crate) fn set(&self, key: &str, value: Option<String>) -> Result<(), PeersError> {
        let too_large = |what, bytes, max| Err(PeersError::TooLarge { what, bytes, max });
        if key.is_empty() || key.len() > STATE_KEY_BYTES_MAX || key.starts_with(KEY_OWN) {
            return too_large("a key of the state", key.len(), STATE_KEY_BYTES_MAX);
        }
        let bytes = value.as_ref().map_or(0, String::len);
        if bytes > STATE_VALUE_BYTES_MAX {
            return too_large("a value of the state", bytes, STATE_VALUE_BYTES_MAX);
        }
        let keys = lock(&self.own).len();
        if value.is_some() && keys >= STATE_KEYS_MAX && !lock(&self.own).contains_key(key) {
            return too_large("the state in keys", keys, STATE_KEYS_MAX);
        }
        self.set_own(key, value);
        Ok(())
    }

    /// The states of all nodes, our own among them, without the room's own keys.
    pub(crate) fn states(&self, me: NodeId) -> BTreeMap<NodeId, BTreeMap<String, String>> {
        let public = |values: &BTreeMap<String, String>| {
            let own = values.iter().filter(|(k, _)| !k.starts_with(KEY_OWN));
            own.map(|(k, v)| (k.clone(), v.clone())).collect()
        };
        let mut all: BTreeMap<_, _> = lock(&self.seen)
            .iter()
            .map(|(n, s)| (*n, public(&s.values)))
            .collect();
        all.insert(me, public(&lock(&self.own)));
        all
    }

    /// One value of a node's state.
    pub(crate) fn value(&self, node: NodeId, key: &str) -> Option<String> {
        lock(&self.seen).get(&node)?.values.get(key).cloned()
    }

    /// All values of other nodes under a prefix: node, rest of the key, value.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Vec<(NodeId, String, String)> {
        let seen = lock(&self.seen);
        let alive = lock(&self.alive);
        let values = seen
            .iter()
            .filter(|(n, _)| alive.contains(n))
            .flat_map(|(n, s)| s.values.iter().map(|(k, v)| (*n, k, v)));
        values
            .filter_map(|(n, k, v)| Some((n, k.strip_prefix(prefix)?.to_owned(), v.clone())))
            .collect()
    }

    /// Whether the node has been heard of lately, directly or through others.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        lock(&self.alive).contains(&node)
    }

    /// Starts a round with a peer that has just been connected.
    pub(crate) fn meet(&self, node: NodeId) {
        self.push(&[node]);
        self.wake.notify_one();
    }

    /// Ends chitchat as a panic in it would.
    #[cfg(test)]
    pub(crate) fn kill(&self) {
        if let Some(handle) = &*lock(&self.handle) {
            handle.abort();
        }
    }

    pub(super) fn push(&self, nodes: &[NodeId]) {
        let handle = lock(&self.handle).clone();
        for node in nodes {
            if let Some(handle) = &handle {
                let _ = handle.gossip(synthetic(*node));
            }
        }
    }
}
