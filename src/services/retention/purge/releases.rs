//! Refuses a purge that a member of release 0.1.0 would apply to commits which this node lacks.
//!
//! That release then deletes other files with the same content, and names no later version. The file
//! `upgraded-members` lists the members that were last seen with a later release, one id a line.

use std::collections::BTreeSet;
use std::path::PathBuf;

use cellfs_base::state_text;
use cellfs_network::peers::MemberInfo;

use crate::members::state_keys::VERSION_KEY;
use crate::retention::presence::PresenceTracker;

/// Both earlier releases report this version.
pub(super) const EARLIER_VERSION: &str = "0.1.0";

impl PresenceTracker {
    fn releases_file(&self) -> PathBuf {
        self.options.state.join("upgraded-members")
    }

    pub(super) fn load_releases(&self) -> BTreeSet<String> {
        let text = state_text::read_or_empty(&self.releases_file());
        text.lines().map(str::to_owned).collect()
    }

    pub(super) fn is_upgraded(&self, member: &MemberInfo, stored: &BTreeSet<String>) -> bool {
        let gossiped = || self.members.peers()?.state_value(member.node, VERSION_KEY);
        match member.version.clone().or_else(gossiped) {
            Some(version) => version != EARLIER_VERSION,
            None => stored.contains(&member.node.to_string()),
        }
    }

    /// Stores which members are upgraded, for the times when they are away. Blocking.
    pub(in crate::retention) fn remember_releases(&self) {
        let stored = self.load_releases();
        let members = self.members.others();
        let upgraded = members
            .iter()
            .filter(|member| self.is_upgraded(member, &stored));
        let upgraded: BTreeSet<String> = upgraded.map(|member| member.node.to_string()).collect();
        if upgraded != stored {
            let text: String = upgraded.iter().map(|id| format!("{id}\n")).collect();
            if let Err(error) = state_text::write(&self.releases_file(), &text) {
                tracing::warn!(%error, "cannot store the releases of the members");
            }
        }
    }
}
