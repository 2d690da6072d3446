//! The settings and the command for quotas and protected volumes. `cellfs_volume::rules::limits` enforces the limits.
//!
//! A volume reads the settings at each change, so a limit holds on a node as soon as the setting arrives.

use std::sync::{Arc, Weak};

use cellfs_base::id::VolumeName;
use cellfs_base::readable::format_bytes;
use cellfs_base::volume_limits::{LimitRefusal, VolumeLimits};
use cellfs_control::command;
use cellfs_control::failure::CommandResult;
use cellfs_control::table::CommandTable;
use cellfs_volume::rules::limits::LimitSource;
use cellfs_volume::{Volume, VolumeResult};
use serde::{Deserialize, Serialize};

use crate::blocking::Blocking;
use crate::objects::ObjectService;
use crate::settings::SettingsService;
use crate::volumes::VolumeService;

/// The settings are `volume-limits/ID/quota`, a number of bytes, and `volume-limits/ID/protected`.
pub const SETTING_PREFIX: &str = "volume-limits/";

fn setting_keys(volume: &VolumeName) -> [String; 2] {
    ["quota", "protected"].map(|name| format!("{SETTING_PREFIX}{volume}/{name}"))
}

/// What [`LimitsCommand`] changes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LimitChange {
    /// Sets or removes the quota.
    Quota(Option<u64>),
    /// Sets or lifts the protection.
    Protected(bool),
}

/// Changes or shows the limits of a volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct LimitsCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The change, if any.
    pub change: Option<LimitChange>,
}
command!(LimitsCommand, "limits" => LimitsReport, NO_TIMEOUT);

/// The limits of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsStatus {
    /// The quota in bytes.
    pub quota: Option<u64>,
    /// The bytes that count for the quota. `cellfs status` counts the bytes only if there is a quota.
    pub used: Option<u64>,
    /// Whether the volume is protected.
    pub protected: bool,
}

impl LimitsStatus {
    /// Returns the status of a volume that has a limit. Blocking.
    pub fn of(volume: &Volume) -> Option<Self> {
        let VolumeLimits {
            quota,
            is_protected,
        } = volume.limits.current();
        let used = quota.and_then(|_| volume.limits.count_usage().ok());
        (quota.is_some() || is_protected).then_some(Self {
            quota,
            used,
            protected: is_protected,
        })
    }

    /// Describes the use of the quota, such as `3.0 MiB of 1.0 GiB`.
    #[must_use]
    pub fn describe_use(&self) -> String {
        match (self.used.map(format_bytes), self.quota.map(format_bytes)) {
            (Some(used), Some(quota)) => format!("{used} of {quota}"),
            (Some(used), None) => format!("{used}, no quota"),
            (None, quota) => quota.unwrap_or_else(|| "no quota".to_owned()),
        }
    }

    /// Warns of a volume that takes no more content.
    #[must_use]
    pub fn describe_excess(&self, name: &VolumeName) -> Option<String> {
        let quota = self.quota.filter(|quota| self.used >= Some(*quota))?;
        let hint = LimitRefusal::OverQuota(quota).hint();
        Some(format!(
            "volume {name} is full, with {}; {hint}",
            self.describe_use()
        ))
    }
}

/// The answer to [`LimitsCommand`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LimitsReport {
    /// The name of the volume.
    pub volume: String,
    /// The state after the change.
    #[serde(flatten)]
    pub status: LimitsStatus,
    /// The members that have not confirmed. The change holds on such a member only after its return.
    pub unconfirmed: Vec<String>,
}

/// Gives a volume its limits.
struct SettingLimits {
    settings: Arc<SettingsService>,
    /// The service holds the volume.
    objects: Weak<ObjectService>,
    volume: VolumeName,
    keys: [String; 2],
}

impl LimitSource for SettingLimits {
    fn limits(&self) -> VolumeLimits {
        let settings = self.settings.current();
        let [quota, protected] = self.keys.each_ref().map(|key| settings.get(key));
        VolumeLimits {
            quota: quota.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()),
            is_protected: protected.is_some(),
        }
    }

    fn object_bytes(&self) -> u64 {
        self.objects
            .upgrade()
            .map_or(0, |objects| objects.catalog.total_bytes(&self.volume))
    }
}

/// See the module documentation.
pub struct LimitService {
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
}

cellfs_base::opaque_debug!(LimitService);

impl LimitService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, Self::change);
    }

    /// Gives a volume the source of its limits. The call precedes every other use of the volume.
    pub fn attach(&self, volume: &Volume) {
        volume.limits.set_source(Box::new(SettingLimits {
            settings: self.settings.clone(),
            objects: Arc::downgrade(&self.objects),
            volume: volume.name().clone(),
            keys: setting_keys(volume.name()),
        }));
    }

    async fn change(self: Arc<Self>, command: LimitsCommand) -> CommandResult<LimitsReport> {
        let volume = self.volumes.require(command.volume)?;
        let [quota_key, protected_key] = setting_keys(volume.name());
        let mut unconfirmed = Vec::new();
        if let Some(change) = command.change {
            let (key, value) = match change {
                LimitChange::Quota(bytes) => (quota_key, bytes.map(|bytes| bytes.to_string())),
                LimitChange::Protected(is_on) => (protected_key, is_on.then(|| "yes".to_owned())),
            };
            if value.is_some() {
                self.volumes.refuse_if_removed(volume.name())?;
            }
            unconfirmed = self
                .settings
                .set(&key, value.map(String::into_bytes))
                .await?;
        }

        let count = |volume: &Volume| -> VolumeResult<u64> {
            // A deletion counts from its commit on.
            volume.settle(&[cellfs_base::path::VolumePath::ROOT])?;
            volume.limits.count_usage()
        };
        let used = self
            .blocking_with(&volume, move |_, volume| Ok(count(volume)?))
            .await?;
        let VolumeLimits {
            quota,
            is_protected,
        } = volume.limits.current();
        Ok(LimitsReport {
            volume: self.volumes.name_of(volume.name()).to_string(),
            status: LimitsStatus {
                quota,
                used: Some(used),
                protected: is_protected,
            },
            unconfirmed: unconfirmed.into_iter().map(|member| member.name).collect(),
        })
    }
}
