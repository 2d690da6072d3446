//! Gossips member state with chitchat, over the peer links.
//!
//! Invariant: `own` is the source of truth for the local state. chitchat is fed from `own`, and so
//! can be restarted with a higher generation whenever its loop dies. Remote state is copied into
//! `seen`, keeping only the newest incarnation per node. Events are derived from `seen`, because
//! chitchat does not report deletions.
//!
//! chitchat's addresses are synthesized from node keys, so a node stays the same member after an
//! address change. The transport's `send` only queues on a link, and `recv` never fails. Tasks:
//! chitchat and an observer.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_gossip::state::KeyChange;
use chitchat::{ChitchatHandle, ChitchatMessage};
use tokio::sync::{Notify, mpsc};

use crate::peers::error::PeersError;

/// Longest key of a state: 256 bytes after a short prefix. Only the owner of a key checks this.
pub const STATE_KEY_BYTES_MAX: usize = 256 + 8;
/// Longest value of a state.
pub const STATE_VALUE_BYTES_MAX: usize = 4 << 10;
/// Maximum number of keys per node.
pub const STATE_KEYS_MAX: usize = 2048;
/// Prefix of the keys reserved for the `peers` module.
pub(crate) const RESERVED_PREFIX: &str = "peers/";
/// Addresses of the node, separated by commas.
pub(crate) const KEY_ADDRS: &str = "peers/addr";
/// The direct links of the node. Older releases lack the key.
pub(crate) const KEY_LINKS: &str = "peers/links";
/// Digest of the node's log.
pub(crate) const KEY_LOG: &str = "peers/log";
/// The members that the node sees on two machines.
pub(crate) const KEY_CLONES: &str = "peers/clones";
/// Digest of the node's ticket verifiers.
pub(crate) const KEY_VERIFIERS: &str = "peers/verifiers";
/// The node's full name, if the name is too long for its certificate.
pub(crate) const KEY_NAME: &str = "peers/name";
/// Present when the node is leaving or stopping.
pub(crate) const KEY_LEAVING: &str = "peers/leaving";
/// Prefix of the keys listing the node's pending joiners.
pub(crate) const KEY_PENDING: &str = "peers/pending/";

/// The last known state of a remote node.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemoteGossipState {
    pub(crate) generation: u64,
    pub(crate) version: u64,
    pub(crate) values: BTreeMap<String, String>,
}

impl RemoteGossipState {
    /// Takes a state if its generation and version are newer, and returns the changed keys.
    pub(crate) fn advance<'a>(
        &mut self,
        generation: u64,
        version: u64,
        values: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Vec<KeyChange> {
        if version == 0 || (generation, version) <= (self.generation, self.version) {
            return Vec::new();
        }
        self.generation = generation;
        self.version = version;
        let values: BTreeMap<&str, &str> = values.collect();
        let mut changes = Vec::new();
        for (&key, &value) in &values {
            if self.values.get(key).is_none_or(|old| old != value) {
                self.values.insert(key.to_owned(), value.to_owned());
                changes.push((key.to_owned(), Some(value.to_owned())));
            }
        }
        if self.values.len() > values.len() {
            let gone = self
                .values
                .extract_if(.., |key, _| !values.contains_key(key.as_str()));
            changes.extend(gone.map(|(key, _)| (key, None)));
        }
        changes
    }
}

/// The local and remote gossip state.
#[derive(Default)]
pub(crate) struct GossipState {
    pub(crate) own: Mutex<BTreeMap<String, String>>,
    pub(crate) seen: Mutex<BTreeMap<NodeId, RemoteGossipState>>,
    pub(crate) alive: Mutex<BTreeSet<NodeId>>,
    pub(crate) directory: Mutex<HashMap<SocketAddr, NodeId>>,
    pub(crate) inbox: Mutex<Option<mpsc::Sender<(SocketAddr, ChitchatMessage)>>>,
    pub(crate) handle: Mutex<Option<Arc<ChitchatHandle>>>,
    /// How often chitchat has been started.
    pub(crate) starts: AtomicU64,
    /// Wakes the observer after a local or remote change.
    pub(crate) wake: Arc<Notify>,
    /// Set when a peer may have more changes than its last message could carry.
    pub(super) has_partial_delta: AtomicBool,
}

/// Returns the synthetic address identifying a node to chitchat.
pub(super) fn synthetic_addr(node: NodeId) -> SocketAddr {
    let hash = blake3::derive_key("cellfs 2026 gossip address", &node.0);
    let mut ip = [0xfd; 16];
    ip[1..].copy_from_slice(&hash[..15]);
    SocketAddr::new(Ipv6Addr::from(ip).into(), 1)
}

/// Returns the wanted keys that are not reserved.
fn public(
    values: &BTreeMap<String, String>,
    is_wanted: &dyn Fn(&str) -> bool,
) -> BTreeMap<String, String> {
    let values = values
        .iter()
        .filter(|(key, _)| is_wanted(key) && !key.starts_with(RESERVED_PREFIX));
    values.map(|(k, v)| (k.clone(), v.clone())).collect()
}

impl GossipState {
    /// Replaces the set of known nodes with the nodes of the membership log.
    pub(crate) fn set_known_nodes(&self, nodes: impl Iterator<Item = NodeId>) {
        *lock(&self.directory) = nodes.map(|n| (synthetic_addr(n), n)).collect();
        self.wake.notify_one();
    }

    /// Sets or deletes a local key. The observer passes the change to chitchat.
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

    /// Sets or deletes an application key, enforcing the limits.
    pub(crate) fn set(&self, key: &str, value: Option<String>) -> Result<(), PeersError> {
        let too_large = |what, bytes, max| Err(PeersError::TooLarge { what, bytes, max });
        if key.is_empty() || key.len() > STATE_KEY_BYTES_MAX || key.starts_with(RESERVED_PREFIX) {
            return too_large("a key of the state", key.len(), STATE_KEY_BYTES_MAX);
        }
        let bytes = value.as_ref().map_or(0, String::len);
        PeersError::check_size("a value of the state", bytes, STATE_VALUE_BYTES_MAX)?;
        let keys = lock(&self.own).len();
        if value.is_some() && keys >= STATE_KEYS_MAX && !lock(&self.own).contains_key(key) {
            return too_large("the state in keys", keys, STATE_KEYS_MAX);
        }
        self.set_own(key, value);
        Ok(())
    }

    /// Returns the wanted keys of the local and remote states, without reserved keys.
    pub(crate) fn states(
        &self,
        me: NodeId,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> BTreeMap<NodeId, BTreeMap<String, String>> {
        let mut all: BTreeMap<_, _> = lock(&self.seen)
            .iter()
            .map(|(n, s)| (*n, public(&s.values, is_wanted)))
            .collect();
        all.insert(me, public(&lock(&self.own), is_wanted));
        all
    }

    /// Returns the state of one node, without reserved keys.
    pub(crate) fn state_of(&self, node: NodeId, me: NodeId) -> BTreeMap<String, String> {
        if node == me {
            return public(&lock(&self.own), &|_| true);
        }
        let seen = lock(&self.seen);
        seen.get(&node)
            .map(|s| public(&s.values, &|_| true))
            .unwrap_or_default()
    }

    /// Returns a value from a remote node's state.
    pub(crate) fn value(&self, node: NodeId, key: &str) -> Option<String> {
        lock(&self.seen).get(&node)?.values.get(key).cloned()
    }

    /// Lists the values of all remote nodes whose keys start with `prefix`.
    pub(crate) fn values_below(&self, prefix: &str) -> Vec<(NodeId, String)> {
        let mut found = Vec::new();
        for (node, state) in &*lock(&self.seen) {
            let from = (Bound::Included(prefix), Bound::Unbounded);
            let below = state
                .values
                .range::<str, _>(from)
                .take_while(|(key, _)| key.starts_with(prefix));
            found.extend(below.map(|(_, value)| (*node, value.clone())));
        }
        found
    }

    /// Returns the values of the live remote nodes' keys starting with `prefix`.
    pub(crate) fn with_prefix(&self, prefix: &str) -> Vec<PrefixedValue> {
        let seen = lock(&self.seen);
        let alive = lock(&self.alive);
        let values = seen
            .iter()
            .filter(|(n, _)| alive.contains(n))
            .flat_map(|(n, s)| s.values.iter().map(|(k, v)| (*n, k, v)));
        values
            .filter_map(|(node, key, value)| {
                Some(PrefixedValue {
                    node,
                    key_suffix: key.strip_prefix(prefix)?.to_owned(),
                    value: value.clone(),
                })
            })
            .collect()
    }

    /// Returns whether the node is alive, according to a link or to gossip.
    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        lock(&self.alive).contains(&node)
    }
}

/// A gossiped value, found by the prefix of its key.
#[derive(Debug)]
pub(crate) struct PrefixedValue {
    pub(crate) node: NodeId,
    pub(crate) key_suffix: String,
    pub(crate) value: String,
}
