//! The cell's mirrors: the settings, the state, and one task per mirror.
//!
//! A mirror is a replicated setting. Each node gossips the outcome of its last round. From the outcomes, all nodes
//! derive the worker and the state. A node that receives a webhook gossips the webhook too, so the worker alone pulls.
//! No lock is held.

pub mod address;
pub mod commands;
pub mod consent;
pub mod cut;
pub mod drivers;
mod forced;
mod http_trace;
mod lfs;
pub mod positions;
pub mod remote;
mod round;
pub mod schedule;
mod tags;
mod task;
mod tracking;
mod trial;

#[cfg(any(test, feature = "fuzzing"))]
pub use self::lfs::fuzzing;

use std::fmt;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::config::NodeOptions;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::ref_name;
use cellfs_base::ref_name::BRANCHES;
use cellfs_base::secret_text::SecretText;
use cellfs_cell::approval::ApprovalService;
use cellfs_cell::events::EventService;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::members::state_keys::{ABLE_KEY, HOOK_PREFIX, MIRROR_PREFIX};
use cellfs_cell::objects::ObjectService;
use cellfs_cell::service;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState};
use cellfs_replication::ReplicationService;
use cellfs_replication::wiring::ReplicaServices;
use serde::{Deserialize, Serialize};

use self::address::MirrorAddress;
use self::forced::ForcedPushDecision;
use self::schedule::choose_workers;
use self::tracking::ServerRecord;

pub use self::task::run;

/// The most mirrors in a cell. A mirror takes up to two gossip keys.
const MIRRORS_MAX: usize = 64;
const SECRET_BYTES_MAX: usize = 1024;
const INTERVAL_S_MAX: u64 = 30 * 86_400;

/// Keeps the cell's mirrors, and runs the mirrors for which this node is the worker.
pub struct MirrorService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) approval: Arc<ApprovalService>,
    pub(crate) replication: Arc<ReplicationService>,
}

impl fmt::Debug for MirrorService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MirrorService").finish_non_exhaustive()
    }
}

/// A mirror as the settings store it, in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MirrorSetting {
    volume: VolumeName,
    url: SecretText,
    pull: bool,
    push: bool,
    branch: Option<String>,
    secret: SecretText,
    /// Tells the reports on this setting from the reports on an earlier setting.
    revision: u64,
    /// The revision of the first setting with this branch, if the first setting is an earlier revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    since: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    interval_s: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    decision: Option<ForcedPushDecision>,
}

impl MirrorSetting {
    fn since(&self) -> u64 {
        self.since.unwrap_or(self.revision)
    }
}

/// A mirror without its credentials and the secret of its webhook.
#[derive(Debug)]
pub struct MirrorTerms {
    /// The mirrored volume.
    pub volume: VolumeName,
    /// The server's address.
    pub url: String,
    /// Whether the cell pulls from the server.
    pub pull: bool,
    /// Whether the cell pushes to the server.
    pub push: bool,
    /// The server's branch, if the setting names one.
    pub branch: Option<String>,
    /// The seconds between two rounds, if the setting names them.
    pub interval_s: Option<u64>,
}

/// A setting that passed the checks.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ConfiguredMirror {
    id: String,
    address: MirrorAddress,
    setting: MirrorSetting,
}

/// The outcome of a node's last round, gossiped as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct MirrorReport {
    revision: u64,
    is_failing: bool,
    commit: Option<String>,
    message: Option<String>,
    /// Whether changes of the volume wait for their push.
    #[serde(default)]
    is_behind: bool,
    /// Whether the round left something out that one side should have.
    #[serde(default)]
    is_incomplete: bool,
    /// Names the forced push that needs a decision.
    dispute: Option<String>,
    server: Option<ServerRecord>,
}

impl MirrorReport {
    /// Returns whether the round failed with a `Retry-After` that is still in force.
    fn is_paused(&self) -> bool {
        let is_in_force = |server: &ServerRecord| server.retry_at_ms > clock::now_ms();
        self.is_failing && self.server.as_ref().is_some_and(is_in_force)
    }
}

impl ConfiguredMirror {
    /// Checks a setting from a command or from another member.
    fn check(setting: MirrorSetting) -> Result<Self, &'static str> {
        let address = MirrorAddress::parse(&setting.url.0)?;
        let is_valid = |name: &String| ref_name::check(&format!("{BRANCHES}{name}")).is_ok();
        if !setting
            .branch
            .iter()
            .all(|branch| is_valid(branch) && branch.len() < 256)
        {
            return Err("--branch is not a valid branch name");
        }
        if !(1..=SECRET_BYTES_MAX).contains(&setting.secret.0.len()) {
            return Err("the secret must have 1 to 1024 bytes");
        }
        if setting
            .interval_s
            .is_some_and(|seconds| !(1..=INTERVAL_S_MAX).contains(&seconds))
        {
            return Err("--interval must be between 1 second and 30 days");
        }

        let hash = blake3::hash(format!("{} {address}", setting.volume).as_bytes());
        Ok(Self {
            id: hash.to_hex().chars().take(10).collect(),
            address,
            setting,
        })
    }

    fn key(&self) -> String {
        format!("{MIRROR_PREFIX}{}", self.id)
    }

    fn hook_key(&self) -> String {
        format!("{HOOK_PREFIX}{}", self.id)
    }
}

fn random_hex() -> CommandResult<String> {
    let mut bytes = [0; 20];
    getrandom::fill(&mut bytes).map_err(CommandError::failed)?;
    Ok(data_encoding::HEXLOWER.encode(&bytes))
}

impl MirrorService {
    /// Builds the service, without starting any job.
    pub fn new(cell: &CellServices, replicas: &ReplicaServices) -> Arc<Self> {
        service!(Self
            cell[options, members, settings, volumes, events, approval, objects, inventory]
            replicas[replication]
        )
    }

    /// Returns the id and the secret of each mirror that a volume pulls from.
    pub fn webhook_secrets(&self, volume: &VolumeName) -> Vec<(String, SecretText)> {
        let mirrors = self.configured_mirrors().into_iter();
        let id = self.volumes.id_of(volume.clone());
        let pulled = mirrors.filter(|mirror| mirror.setting.pull && mirror.setting.volume == id);
        pulled
            .map(|mirror| (mirror.id, mirror.setting.secret))
            .collect()
    }

    /// Makes the mirror's worker pull, after a webhook.
    pub fn request_pull(&self, mirror: &str) -> CommandResult<()> {
        let key = format!("{HOOK_PREFIX}{mirror}");
        self.members
            .require_peers()?
            .set_state(&key, &random_hex()?)?;
        self.events.mark_members();
        Ok(())
    }

    fn configured_mirrors(&self) -> Vec<ConfiguredMirror> {
        let settings = self.settings.current();
        let valid = settings.list(MIRROR_PREFIX).filter_map(|(id, value)| {
            let mirror = ConfiguredMirror::check(serde_json::from_slice(value).ok()?).ok();
            mirror.filter(|mirror| mirror.id == id)
        });
        valid.take(MIRRORS_MAX).collect()
    }

    /// Lists the mirrors by their id and their URL without credentials, each with whether `node` has last changed it.
    pub fn list_with_author(&self, node: NodeId) -> Vec<(String, String, bool)> {
        let settings = self.settings.current();
        let describe = |mirror: ConfiguredMirror| {
            let key = mirror.key();
            let is_author = settings
                .entries(&key)
                .any(|entry| entry.key == key && entry.author == node);
            (mirror.id, mirror.address.to_string(), is_author)
        };
        self.configured_mirrors()
            .into_iter()
            .map(describe)
            .collect()
    }

    /// Lists the mirrors without any secret.
    pub fn list_terms(&self) -> Vec<MirrorTerms> {
        let describe = |mirror: ConfiguredMirror| MirrorTerms {
            volume: mirror.setting.volume,
            url: mirror.address.to_string(),
            pull: mirror.setting.pull,
            push: mirror.setting.push,
            branch: mirror.setting.branch,
            interval_s: mirror.setting.interval_s,
        };
        self.configured_mirrors()
            .into_iter()
            .map(describe)
            .collect()
    }

    /// Returns whether a volume has a mirror.
    pub fn has_mirror(&self, volume: &VolumeName) -> bool {
        self.configured_mirrors()
            .iter()
            .any(|mirror| mirror.setting.volume == *volume)
    }

    fn gossiped(&self, node: NodeId, key: &str) -> Option<String> {
        if node == self.members.id() {
            self.members.peers()?.own_state(key)
        } else {
            self.members.peers()?.state_value(node, key)
        }
    }

    fn mirror_report(&self, node: NodeId, mirror: &ConfiguredMirror) -> Option<MirrorReport> {
        let report: MirrorReport =
            serde_json::from_str(&self.gossiped(node, &mirror.key())?).ok()?;
        (report.revision == mirror.setting.revision).then_some(report)
    }

    fn reachable_members(&self) -> Vec<MemberInfo> {
        let mut members = self
            .members
            .peers()
            .map(|p| p.members())
            .unwrap_or_default();
        members.retain(|member| matches!(member.state, MemberState::Us | MemberState::Alive));
        members
    }

    fn hosts_volume(&self, node: NodeId, mirror: &ConfiguredMirror) -> bool {
        self.volumes
            .roles
            .hosts_volume(node, &mirror.setting.volume)
    }

    /// Returns whether only some nodes store the mirror's volume.
    fn is_restricted(&self, mirror: &ConfiguredMirror) -> bool {
        let hosts = self.volumes.roles.volume_hosts(&mirror.setting.volume);
        hosts.is_some()
    }

    fn mirror_workers(&self, mirror: &ConfiguredMirror, members: &[MemberInfo]) -> Vec<NodeId> {
        let is_able = |node: &NodeId| {
            self.members
                .peers()
                .is_some_and(|peers| peers.may_administer(*node))
                && self.gossiped(*node, ABLE_KEY).is_some()
                && self.hosts_volume(*node, mirror)
        };
        let able = members.iter().map(|member| member.node).filter(is_able);
        let is_failing = |node| {
            self.mirror_report(node, mirror)
                .is_some_and(|report| report.is_failing)
        };
        choose_workers(&mirror.id, able.collect(), is_failing)
    }
}
