//! The entries of `cellfs gossip kv`: each node's own keys and values, gossiped to all members.
//!
//! Invariant: an entry is durable in `kv.json` before it is gossiped. The file is the only copy of
//! the entries beside the gossiped state.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use cellfs_base::id::NodeId;
use cellfs_base::state_text;
use cellfs_base::sync::lock;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_gossip::limits;
use cellfs_network::peers::{MemberState, PeerNetwork};

use super::commands::MemberEntries;
use super::{MessageService, current_members};
use crate::members::state_keys::ENTRY_PREFIX;

const _: () = assert!(
    ENTRY_PREFIX.len() + limits::KEY_BYTES_MAX <= cellfs_network::peers::STATE_KEY_BYTES_MAX
        && limits::VALUE_BYTES_MAX <= cellfs_network::peers::STATE_VALUE_BYTES_MAX
);

impl MessageService {
    fn entry_file(&self) -> PathBuf {
        self.options.state.join("kv.json")
    }

    fn load_entries(&self) -> CommandResult<BTreeMap<String, String>> {
        let entries = state_text::read(&self.entry_file()).and_then(|text| match text {
            Some(text) => Ok(serde_json::from_str(&text)?),
            None => Ok(BTreeMap::new()),
        });
        let entries = entries.and_then(|e| check_limits(&e).map_err(io::Error::other).map(|()| e));
        entries.map_err(|error| {
            CommandError::failed(format!(
                "cannot read {}: {error}",
                self.entry_file().display()
            ))
            .hint("restore the file from a backup, or remove it to drop this node's entries")
        })
    }

    /// Gossips the stored entries, at the node's start. A damaged file does not stop the node.
    pub(crate) fn publish_entries(&self, peers: &PeerNetwork) {
        let _one_at_a_time = lock(&self.state.entry_file_lock);
        let published = self.load_entries().and_then(|entries| {
            let set = |(key, value): (_, String)| {
                peers.set_state(&format!("{ENTRY_PREFIX}{key}"), &value)
            };
            Ok(entries.into_iter().try_for_each(set)?)
        });
        if let Err(error) = published {
            tracing::warn!(
                why = error.what,
                "this node's `cellfs gossip kv` entries are not gossiped"
            );
        }
    }

    /// Sets or deletes an entry, and returns whether the entry changed. Blocking.
    pub(crate) fn write_entry(&self, key: &str, value: Option<String>) -> CommandResult<bool> {
        let peers = self.members.require_peers()?;
        limits::check_key(key).map_err(CommandError::usage)?;
        let _one_at_a_time = lock(&self.state.entry_file_lock);
        let mut entries = self.load_entries()?;
        let old = match &value {
            Some(value) => entries.insert(key.to_owned(), value.clone()),
            None => entries.remove(key),
        };
        check_limits(&entries).map_err(|error| {
            CommandError::usage(error).hint("put large content in a file of the folder")
        })?;
        if old != value {
            let json = serde_json::to_string_pretty(&entries).map_err(CommandError::bug)?;
            state_text::write(&self.entry_file(), &json).map_err(|error| {
                CommandError::failed(format!("cannot store the entry: {error}"))
            })?;
        }

        let key = format!("{ENTRY_PREFIX}{key}");
        match &value {
            Some(value) => peers.set_state(&key, value)?,
            None => peers.delete_state(&key)?,
        }
        self.events.mark_members();
        Ok(old != value)
    }

    /// Returns the last known entries of a member.
    pub(crate) fn read_entries_of(&self, node: NodeId) -> CommandResult<MemberEntries> {
        let peers = self.members.require_peers()?;
        let member = current_members(peers).into_iter().find(|m| m.node == node);
        let member =
            member.ok_or_else(|| CommandError::failed("the node is no longer a member"))?;
        let state = peers.state_of(node).into_iter();
        let entries =
            state.filter_map(|(k, v)| Some((k.strip_prefix(ENTRY_PREFIX)?.to_owned(), v)));
        Ok(MemberEntries {
            node: node.to_string(),
            name: member.name,
            alive: member.state != MemberState::Unreachable,
            entries: entries.collect(),
        })
    }
}

fn check_limits(entries: &BTreeMap<String, String>) -> Result<(), cellfs_gossip::GossipError> {
    limits::check_state(entries.iter().map(|(k, v)| (k.as_str(), v.as_str())))
}
