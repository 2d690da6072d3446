//! Stores the retention policy of each volume in the cell's settings, below `retention/`.
//!
//! Invariant: a missing or unreadable setting keeps everything. Threads: any.

use cellfs_base::encoding::encode_after;
use cellfs_base::format;
use cellfs_base::id::VolumeName;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::MemberInfo;
use cellfs_removal::HistoryRule;
use cellfs_volume::removal::versions::VersionIndex;
use serde::{Deserialize, Serialize};

use super::InventoryService;

/// The value of a volume's setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySetting {
    /// Which old versions stay.
    pub policy: RetentionPolicy,
    /// The founder of the cell set the policy on its own. Such a policy does not apply to a volume
    /// that begins with a git push.
    pub is_default: bool,
}

impl PolicySetting {
    /// Returns the policy, unless the policy is the default and the volume began as a git repository.
    pub fn policy_for(self, index: &VersionIndex) -> Option<RetentionPolicy> {
        (!(self.is_default && index.began_with_push())).then_some(self.policy)
    }
}

fn setting_key(volume: &VolumeName) -> String {
    format!("retention/{volume}")
}

impl InventoryService {
    /// Returns the volume's setting, or `None` if the volume keeps everything.
    pub fn stored_policy(&self, volume: &VolumeName) -> Option<PolicySetting> {
        self.read_setting(volume).map(|(setting, _)| setting)
    }

    /// Returns the policy of a volume if the policy includes the history.
    pub fn stored_history_rule(&self, volume: &VolumeName) -> Option<HistoryRule> {
        let (setting, ref_patterns) = self.read_setting(volume)?;
        Some(HistoryRule {
            policy: setting.policy,
            ref_patterns: ref_patterns?,
        })
    }

    /// The patterns of `--history-of` follow the policy, if the policy includes the history.
    fn read_setting(&self, volume: &VolumeName) -> Option<(PolicySetting, Option<Vec<String>>)> {
        let settings = self.settings.current();
        let value = settings.get(&setting_key(volume))?;
        let (setting, rest) =
            postcard::take_from_bytes(value.strip_prefix(&[format::RETENTION])?).ok()?;
        Some((setting, postcard::from_bytes(rest).ok().flatten()))
    }

    /// Sets or removes a policy. Returns the members that have not confirmed the change.
    pub async fn store_policy(
        &self,
        volume: &VolumeName,
        setting: Option<PolicySetting>,
        history: Option<&[String]>,
    ) -> CommandResult<Vec<MemberInfo>> {
        let value = setting
            .map(|setting| encode_setting(setting, history))
            .transpose()?;
        self.settings.set(&setting_key(volume), value).await
    }

    /// Gives a volume the policy of a new cell, unless any member has chosen a policy for it.
    pub async fn store_default_policy(&self, volume: &VolumeName) -> CommandResult<()> {
        let setting = PolicySetting {
            policy: RetentionPolicy::NEW_CELL,
            is_default: true,
        };
        let value = encode_setting(setting, None)?;
        self.settings.set_default(setting_key(volume), value).await
    }
}

fn encode_setting(setting: PolicySetting, history: Option<&[String]>) -> CommandResult<Vec<u8>> {
    encode_after(vec![format::RETENTION], &(setting, history)).map_err(CommandError::bug)
}
