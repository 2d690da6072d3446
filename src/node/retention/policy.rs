//! Stores the retention policy of each volume in the cell's settings, below `retention/`.
//!
//! Invariant: a missing or unreadable setting keeps everything. Threads: any.

use serde::{Deserialize, Serialize};

use crate::base::format;
use crate::base::id::VolumeName;
use crate::base::retention_policy::RetentionPolicy;
use crate::control::failure::{CommandError, CommandResult};
use crate::node::NodeInner;
use crate::peers::MemberInfo;

/// The value of a volume's setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PolicySetting {
    pub(super) policy: RetentionPolicy,
    /// The founder of the cell set the policy on its own. Such a policy does not apply to a volume
    /// that begins with a git push.
    pub(super) is_default: bool,
}

fn setting_key(volume: &VolumeName) -> String {
    format!("retention/{volume}")
}

impl NodeInner {
    pub(super) fn stored_policy(&self, volume: &VolumeName) -> Option<PolicySetting> {
        let settings = self.settings();
        let value = settings.get(&setting_key(volume))?;
        postcard::from_bytes(value.strip_prefix(&[format::RETENTION])?).ok()
    }

    /// Sets or removes a policy. Returns the members that have not confirmed the change.
    pub(super) async fn store_policy(
        &self,
        volume: &VolumeName,
        setting: Option<PolicySetting>,
    ) -> CommandResult<Vec<MemberInfo>> {
        let value = setting.map(|it| postcard::to_extend(&it, vec![format::RETENTION]));
        let value = value.transpose().map_err(CommandError::bug)?;
        self.set_setting(&setting_key(volume), value).await
    }

    /// Gives the node's volume the policy of a new cell.
    pub(in crate::node) async fn store_default_policy(&self) -> CommandResult<()> {
        let setting = PolicySetting {
            policy: RetentionPolicy::NEW_CELL,
            is_default: true,
        };
        let stored = self.store_policy(&self.options.volume, Some(setting));
        stored.await.map(drop)
    }
}
