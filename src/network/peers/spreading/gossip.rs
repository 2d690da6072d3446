//! The gossiped state of all members, this node included.
//!
//! Invariant: one table holds each state with its versions, and every read and write goes to that table. chitchat and the
//! partial digests of a large cell only carry states between the tables of the nodes. The table keeps the last state of a
//! member for as long as that member is absent.
//!
//! Lock order: the table < the unreported changes. No other lock is taken under them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_gossip::state::{KeyChange, VersionedState};
use cellfs_gossip::table::{DeltaEffect, MemberDelta, RecordIdentity, StateTable};
use chitchat::{ChitchatHandle, ChitchatMessage};
use serde::{Deserialize, Serialize};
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
/// The direct links of the node.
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

/// A member in the table.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct TableMember {
    pub(crate) node: NodeId,
}

impl RecordIdentity for TableMember {
    fn key(&self) -> u64 {
        // An id is a public key, so its bits are evenly spread.
        u64::from_be_bytes(std::array::from_fn(|at| self.node.0[at]))
    }

    fn size(&self) -> usize {
        // The serialized form is hexadecimal at most.
        2 * self.node.0.len() + 1
    }
}

/// The states of all members, and what the gossip tasks share.
pub(crate) struct GossipState {
    me: NodeId,
    pub(crate) table: Mutex<StateTable<TableMember>>,
    /// The changes of other members for which no event was emitted yet, oldest first.
    pub(super) unreported: Mutex<Vec<(NodeId, KeyChange)>>,
    pub(super) alive: Mutex<BTreeSet<NodeId>>,
    pub(super) inbox: Mutex<Option<mpsc::Sender<(SocketAddr, ChitchatMessage)>>>,
    pub(crate) handle: Mutex<Option<Arc<ChitchatHandle>>>,
    /// Wakes the observer after a local or remote change.
    pub(crate) wake: Notify,
    /// Set when a peer may have more changes than its last message could carry.
    pub(super) has_partial_delta: AtomicBool,
}

/// Returns the wanted keys that are not reserved.
fn public(state: &VersionedState, is_wanted: &dyn Fn(&str) -> bool) -> BTreeMap<String, String> {
    state
        .iter()
        .filter(|(key, _)| is_wanted(key) && !key.starts_with(RESERVED_PREFIX))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

impl GossipState {
    pub(crate) fn new(me: NodeId, generation: u64) -> Self {
        Self {
            me,
            table: Mutex::new(StateTable::new(TableMember { node: me }, generation)),
            unreported: Mutex::default(),
            alive: Mutex::default(),
            inbox: Mutex::default(),
            handle: Mutex::default(),
            wake: Notify::new(),
            has_partial_delta: AtomicBool::new(false),
        }
    }

    /// Applies news about `node`, and notes the changed keys. Returns whether the state has advanced.
    pub(crate) fn apply(&self, node: NodeId, delta: &MemberDelta<TableMember>) -> bool {
        let mut table = lock(&self.table);
        let changes = match (table.apply(delta), table.get(TableMember { node }.key())) {
            (DeltaEffect::Changed { keys, .. }, _) => keys,
            (DeltaEffect::Added, Some(added)) => {
                added.state.changes_from(&VersionedState::default())
            }
            _ => return false,
        };
        lock(&self.unreported).extend(changes.into_iter().map(|change| (node, change)));
        true
    }

    /// Sets or deletes a local key. The observer passes the change on.
    pub(crate) fn set_own(&self, key: &str, value: Option<String>) {
        let mut table = lock(&self.table);
        if table.own().state.get(key) != value.as_deref() {
            let own_key = table.own_key();
            table.update(own_key, |own| own.state.write(key, value.as_deref()));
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
        if value.is_some() && self.own_value(key).is_none() {
            let keys = lock(&self.table).own().state.iter().count();
            if keys >= STATE_KEYS_MAX {
                return too_large("the state in keys", keys, STATE_KEYS_MAX);
            }
        }
        self.set_own(key, value);
        Ok(())
    }

    /// Returns the wanted keys of the local and remote states, without reserved keys.
    pub(crate) fn states(
        &self,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> BTreeMap<NodeId, BTreeMap<String, String>> {
        lock(&self.table)
            .records()
            .map(|(_, record)| (record.identity.node, public(&record.state, is_wanted)))
            .collect()
    }

    /// Returns the state of one node, without reserved keys.
    pub(crate) fn state_of(&self, node: NodeId) -> BTreeMap<String, String> {
        lock(&self.table)
            .get(TableMember { node }.key())
            .map(|record| public(&record.state, &|_| true))
            .unwrap_or_default()
    }

    /// Returns a value from the local state.
    pub(crate) fn own_value(&self, key: &str) -> Option<String> {
        lock(&self.table).own().state.get(key).map(str::to_owned)
    }

    /// Returns a value from a remote node's state.
    pub(crate) fn value(&self, node: NodeId, key: &str) -> Option<String> {
        let table = lock(&self.table);
        let record = table.get(TableMember { node }.key());
        let remote = record.filter(|_| node != self.me)?;
        remote.state.get(key).map(str::to_owned)
    }

    /// Lists the values of all remote nodes whose keys start with `prefix`, in the order of the nodes.
    pub(crate) fn values_below(&self, prefix: &str) -> Vec<PrefixedValue> {
        let mut found = Vec::new();
        for (_, record) in lock(&self.table).records() {
            let node = record.identity.node;
            let below = record.state.below(prefix).filter(|_| node != self.me);
            found.extend(below.map(|(key, value)| PrefixedValue {
                node,
                key_suffix: key[prefix.len()..].to_owned(),
                value: value.to_owned(),
            }));
        }
        found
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
