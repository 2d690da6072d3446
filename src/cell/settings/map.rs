//! The settings of a cell: a replicated map from keys to bytes, without I/O.
//!
//! Each key has one signed entry. Of two entries the higher version wins, so nodes that have seen
//! the same entries agree. `src/cell/settings.rs` stores the map and sends it to the members.
//!
//! Invariants: a change gets a higher version than the entry that it replaces, whatever the clock
//! says. A deletion is an entry too and is never dropped, so a stale node cannot revive a value.
//! Only the void entries of a forgotten node are exempt from both rules.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::id::NodeId;
use cellfs_base::state_file::StateFormat;
use cellfs_network::peers::{NodeKey, verify};
use cellfs_network::replicated_set::ReplicatedSet;
use serde::{Deserialize, Serialize};

use super::rights::{self, SettingAuthors};

const FILE_FORMAT: StateFormat = StateFormat::new(format::SETTINGS);
/// Longest key.
pub(crate) const KEY_BYTES_MAX: usize = 512;
/// Longest value.
pub(crate) const VALUE_BYTES_MAX: usize = 64 << 10;
/// A node refuses a local change that grows the map beyond this size.
pub(crate) const LOCAL_BYTES_MAX: usize = 8 << 20;
/// Largest map. The margin over [`LOCAL_BYTES_MAX`] holds changes made during partitions.
pub(crate) const TOTAL_BYTES_MAX: usize = 32 << 20;
/// Keys whose values hold credentials. With those, a reader or a writer could write elsewhere.
const SECRET_PREFIXES: [&str; 1] = ["mirror/"];
/// Upper bound of an entry's encoded size without key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// How far the version of an entry can be ahead of a clock that is merely wrong: a thousand years.
const VERSION_LEAD_MAX_MS: u64 = 1000 * 365 * 86_400_000;

/// A hash of an entry.
pub(crate) type SettingId = [u8; 16];

/// Why a setting cannot be changed or loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The key or the value exceeds its limit.
    #[error(
        "a setting needs a key of 1 to {KEY_BYTES_MAX} bytes and a value of at most \
         {VALUE_BYTES_MAX} bytes"
    )]
    TooLong,
    /// The map has no room.
    #[error("the cell's settings have reached the limit of {LOCAL_BYTES_MAX} bytes")]
    Full,
    /// The key has the highest possible version.
    #[error("this setting cannot be changed again; use another name")]
    LastVersion,
    /// The stored map cannot be decoded.
    #[error("the file is damaged or from a newer release")]
    Damaged,
}

/// The value or the deletion of one key, signed by the node that made the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingEntry {
    /// The key.
    pub key: String,
    /// The value, or `None` after a deletion.
    pub value: Option<Vec<u8>>,
    /// The node that made the change.
    pub author: NodeId,
    /// The author's clock in milliseconds, raised above the version of the replaced entry.
    pub(crate) version: u64,
    signature: Vec<u8>,
}

impl SettingEntry {
    /// Whether only administrators may get the entry.
    #[must_use]
    pub fn is_secret(&self) -> bool {
        SECRET_PREFIXES
            .iter()
            .any(|prefix| self.key.starts_with(prefix))
    }

    /// Returns the short form by which a revocation lists the entry.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        u64::from_le_bytes(self.id().first_chunk().copied().unwrap_or_default())
    }

    fn signed_bytes(&self, cell: NodeId) -> Vec<u8> {
        let fields = (cell, &self.key, &self.value, self.author, self.version);
        encode_after(b"cellfs setting 1\0".to_vec(), &fields).unwrap_or_default()
    }

    fn id(&self) -> SettingId {
        // The signature covers all other fields.
        let hash = blake3::hash(&self.signature);
        hash.as_bytes().first_chunk().copied().unwrap_or_default()
    }

    /// Orders the entries of a key. A deletion wins a tie, so even the last version can be deleted.
    fn rank(&self) -> (u64, bool, &[u8]) {
        (self.version, self.value.is_none(), &self.signature)
    }

    fn size(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Vec::len)
    }

    fn is_bounded(&self) -> bool {
        (1..=KEY_BYTES_MAX).contains(&self.key.len())
            && self.value.as_ref().map_or(0, Vec::len) <= VALUE_BYTES_MAX
    }

    fn is_authentic(&self, cell: NodeId) -> bool {
        self.is_bounded()
            && <&[u8; 64]>::try_from(self.signature.as_slice())
                .is_ok_and(|signature| verify(self.author, &self.signed_bytes(cell), signature))
    }
}

/// The entries that a merge has not stored, although they outrank the node's own.
#[derive(Debug, Default)]
pub struct SettingsMerge {
    /// The number of entries without a valid signature, the right to their key, or room.
    pub refused: usize,
    /// The entries that a forgotten node has signed later than its revocation.
    pub void: Vec<SettingEntry>,
}

/// The settings that a node knows. Clones share their entries.
#[derive(Debug, Clone)]
pub struct CellSettings {
    cell: NodeId,
    entries: BTreeMap<String, Arc<SettingEntry>>,
    /// The sum of the entries' sizes.
    bytes: usize,
    /// The XOR of the entries' ids.
    digest: u128,
}

impl CellSettings {
    /// Creates an empty map.
    #[must_use]
    pub fn new(cell: NodeId) -> Self {
        Self {
            cell,
            entries: BTreeMap::new(),
            bytes: 0,
            digest: 0,
        }
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.entries.get(key)?.value.as_deref()
    }

    /// Returns whether a key has a value or has been deleted.
    #[must_use]
    pub fn has_entry(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Lists the keys that start with `prefix`, in order and without the prefix, with their values.
    pub fn list<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a [u8])> {
        self.entries(prefix)
            .filter_map(move |e| Some((e.key.strip_prefix(prefix)?, e.value.as_deref()?)))
    }

    /// Lists the entries whose keys start with `prefix`, including deletions.
    pub fn entries<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a SettingEntry> {
        self.entries
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .map(|(_, entry)| &**entry)
            .take_while(move |entry| entry.key.starts_with(prefix))
    }

    /// Returns a number that is equal for equal maps.
    #[must_use]
    pub fn digest(&self) -> u128 {
        self.digest
    }

    /// Sets or deletes a key on behalf of the node that owns `signer`.
    ///
    /// # Errors
    /// Fails if a limit is exceeded. Deleting an existing key always succeeds.
    pub fn set(
        &mut self,
        key: &str,
        value: Option<Vec<u8>>,
        signer: &NodeKey,
        now_ms: u64,
    ) -> Result<(), SettingsError> {
        let replaced = self.entries.get(key).map(|entry| entry.version);
        if replaced == Some(u64::MAX) && (value.is_some() || self.get(key).is_none()) {
            return value.map_or(Ok(()), |_| Err(SettingsError::LastVersion));
        }
        let mut entry = SettingEntry {
            key: key.to_owned(),
            value,
            author: signer.node(),
            version: replaced.map_or(0, |v| v.saturating_add(1)).max(now_ms),
            signature: Vec::new(),
        };
        if !entry.is_bounded() {
            return Err(SettingsError::TooLong);
        }
        if !self.has_room(&entry, LOCAL_BYTES_MAX) {
            return Err(SettingsError::Full);
        }
        debug_assert!(
            Some(entry.version) > replaced || replaced == Some(u64::MAX),
            "a change outranks what it replaces"
        );
        entry.signature = signer.sign(&entry.signed_bytes(self.cell)).to_vec();
        self.insert(entry);
        Ok(())
    }

    /// Merges entries that the member `sender` sent. A void entry loses against every other, whatever its version.
    pub fn merge(
        &mut self,
        entries: Vec<SettingEntry>,
        sender: NodeId,
        authors: &SettingAuthors,
    ) -> SettingsMerge {
        let mut outcome = SettingsMerge::default();
        for entry in entries {
            let known = self.entries.get(&entry.key);
            let is_void = authors.is_void(&entry);
            let holds_void = known.is_some_and(|known| authors.is_void(known));
            let is_outranked = known.is_some_and(|known| known.rank() >= entry.rank());
            if is_outranked && (is_void || !holds_void) {
                continue;
            }

            if !(authors.permits(&entry, sender)
                && self.has_room(&entry, TOTAL_BYTES_MAX)
                && entry.is_authentic(self.cell))
            {
                outcome.refused += 1;
            } else if is_void && !holds_void {
                outcome.void.push(entry);
            } else {
                self.insert(entry);
            }
        }
        outcome
    }

    /// Signs this map's value for the key of a void entry anew, so that it wins on nodes that have yet to hear of the
    /// revocation.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn overrule(
        &mut self,
        void: &SettingEntry,
        signer: &NodeKey,
        now_ms: u64,
    ) -> Result<(), SettingsError> {
        // Outranking an absurd version would use up the versions of the key.
        let is_absurd = void.version > now_ms.saturating_add(VERSION_LEAD_MAX_MS);
        if is_absurd && self.has_entry(&void.key) {
            return Ok(());
        }
        let version = if is_absurd { now_ms } else { void.version + 1 };
        // The signer would otherwise vouch for a token that the forgotten node has made.
        let value = self
            .get(&void.key)
            .filter(|_| !rights::is_credential(&void.key));
        self.set(&void.key, value.map(<[u8]>::to_vec), signer, version)
    }

    /// Removes the void entries, so that the members send the earlier values again.
    pub fn drop_void(&mut self, authors: &SettingAuthors) {
        let is_doomed = |key: &String, entry: &mut Arc<SettingEntry>| {
            authors.is_void(entry) && !rights::needs_some_value(key)
        };
        for (_, entry) in self.entries.extract_if(.., is_doomed) {
            self.bytes -= entry.size();
            self.digest ^= u128::from_le_bytes(entry.id());
        }
    }

    /// Encodes the map for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        FILE_FORMAT.encode(&(self.cell, self.entries("").collect::<Vec<_>>()))
    }

    /// Decodes the output of [`Self::encode`]. The settings of another cell give an empty map.
    ///
    /// # Errors
    /// Fails if the checksum or the version is wrong.
    pub fn decode(bytes: &[u8], cell: NodeId) -> Result<Self, SettingsError> {
        let (stored_cell, entries): (NodeId, Vec<SettingEntry>) = FILE_FORMAT
            .decode(bytes)
            .map_err(|_| SettingsError::Damaged)?;
        let mut settings = Self::new(cell);
        if stored_cell == cell {
            entries.into_iter().for_each(|entry| settings.insert(entry));
        }
        Ok(settings)
    }

    fn has_room(&self, entry: &SettingEntry, limit: usize) -> bool {
        let freed = self.entries.get(&entry.key).map_or(0, |old| old.size());
        entry.size() <= freed || self.bytes - freed + entry.size() <= limit
    }

    fn insert(&mut self, entry: SettingEntry) {
        self.bytes += entry.size();
        self.digest ^= u128::from_le_bytes(entry.id());
        if let Some(old) = self.entries.insert(entry.key.clone(), Arc::new(entry)) {
            self.bytes -= old.size();
            self.digest ^= u128::from_le_bytes(old.id());
        }
    }
}

impl ReplicatedSet for CellSettings {
    type Id = SettingId;
    type Item = SettingEntry;

    fn items(&self) -> impl Iterator<Item = (SettingId, &SettingEntry)> {
        self.entries.values().map(|entry| (entry.id(), &**entry))
    }

    fn gossiped_digest(&self) -> String {
        format!("{:032x}", self.digest)
    }
}
