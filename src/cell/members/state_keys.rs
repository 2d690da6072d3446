//! The keys of a member's gossiped state that more than one service reads.

use std::collections::BTreeMap;

use cellfs_base::disk_space::DiskSpace;

/// The digest of the settings.
pub(crate) const SETTINGS_KEY: &str = "settings";

/// The prefix of the gossip keys that hold a volume's heads.
pub const HEADS_PREFIX: &str = "h/";

/// The gossip key of nodes that work on mirrors.
pub const ABLE_KEY: &str = "mirrors";
/// The prefix of the gossip key that changes with each webhook.
pub const HOOK_PREFIX: &str = "mirror-hook/";
/// The prefix of a mirror's key in the settings, and of a node's report in the gossip.
pub const MIRROR_PREFIX: &str = "mirror/";
/// Separates users' keys from the node's own keys in the gossiped state.
pub(crate) const ENTRY_PREFIX: &str = "kv/";
/// Gossip key for a node's release, for members without a direct connection.
pub const VERSION_KEY: &str = "version";
/// Gossip key for a node's [`DiskSpace`].
pub const DISK_KEY: &str = "disk";
/// The seconds for which the node keeps backups, if it does.
pub const BACKUPS_KEY: &str = "backups";

/// Returns the disk space in a member's gossiped state.
pub fn gossiped_disk(state: &BTreeMap<String, String>) -> Option<DiskSpace> {
    state.get(DISK_KEY)?.parse().ok()
}

/// Returns whether a gossip key concerns mirrors.
pub(crate) fn is_mirror_key(key: &str) -> bool {
    key == ABLE_KEY || key.starts_with(MIRROR_PREFIX) || key.starts_with(HOOK_PREFIX)
}
