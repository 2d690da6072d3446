//! The cell's mirrors: their settings, their state, and a task for each.
//!
//! A mirror is a replicated setting. Each node gossips the outcome of its last round, from which
//! all nodes derive the worker and the state. A node that receives a webhook gossips that too, so
//! the worker alone pulls. No lock is held.

pub mod address;
pub mod commands;
pub(crate) mod consent;
pub mod cut;
pub(crate) mod positions;
pub mod remote;
pub(crate) mod round;
pub mod schedule;
pub(crate) mod task;
pub(crate) mod trial;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::address::MirrorAddress;
use self::commands::{AddMirrorCommand, MirrorChange, MirrorStatus, SecretText};
use self::schedule::choose_workers;
use crate::base::config::NodeOptions;
use crate::base::id::{NodeId, VolumeName};
use crate::base::ref_name::BRANCHES;
use crate::base::{clock, ref_name};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{MemberInfo, MemberState};
use crate::services::approval::ApprovalService;
use crate::services::events::EventService;
use crate::services::members::MemberService;
use crate::services::members::state_keys::{ABLE_KEY, HOOK_PREFIX, MIRROR_PREFIX};
use crate::services::replication::ReplicationService;
use crate::services::settings::SettingsService;
use crate::services::volumes::VolumeService;

pub(crate) use self::task::run;

/// Mirrors in a cell. Each takes up to two gossip keys.
const MIRRORS_MAX: usize = 64;
const SECRET_BYTES_MAX: usize = 1024;
/// The value of [`ABLE_KEY`] on nodes whose cuts stop at mirrors. Release 0.1.0 gossips `1`.
const STOPS_CUTS: &str = "2";

/// Keeps the cell's mirrors, and works on those whose turn it is.
pub(crate) struct MirrorService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) events: Arc<EventService>,
    pub(crate) approval: Arc<ApprovalService>,
    pub(crate) replication: Arc<ReplicationService>,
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
    /// Tells the reports on this setting from those on an earlier one.
    revision: u64,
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
}

impl ConfiguredMirror {
    /// Checks a setting, whether it comes from a command or from another member.
    fn check(setting: MirrorSetting) -> Result<Self, &'static str> {
        let address = MirrorAddress::parse(&setting.url.0)?;
        let is_valid = |name: &String| ref_name::check(&format!("{BRANCHES}{name}")).is_ok();
        if !setting
            .branch
            .iter()
            .all(|it| is_valid(it) && it.len() < 256)
        {
            return Err("--branch is not a valid branch name");
        }
        if !(1..=SECRET_BYTES_MAX).contains(&setting.secret.0.len()) {
            return Err("the secret must have 1 to 1024 bytes");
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
    /// Returns the id and the secret of each mirror that a volume pulls from.
    pub(crate) fn webhook_secrets(&self, volume: &VolumeName) -> Vec<(String, SecretText)> {
        let mirrors = self.configured_mirrors().into_iter();
        let pulled = mirrors.filter(|it| it.setting.pull && it.setting.volume == *volume);
        pulled.map(|it| (it.id, it.setting.secret)).collect()
    }

    /// Makes the mirror's worker pull, after a webhook.
    pub(crate) fn request_pull(&self, mirror: &str) -> CommandResult<()> {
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

    pub(crate) fn has_mirror(&self, volume: &VolumeName) -> bool {
        self.configured_mirrors()
            .iter()
            .any(|it| it.setting.volume == *volume)
    }

    fn gossiped(&self, node: NodeId, key: &str) -> Option<String> {
        match node == self.members.id() {
            true => self.members.peers()?.own_state(key),
            false => self.members.peers()?.state_value(node, key),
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

    fn mirror_workers(&self, mirror: &ConfiguredMirror, members: &[MemberInfo]) -> Vec<NodeId> {
        let is_able = |node: &NodeId| {
            self.members
                .peers()
                .is_some_and(|peers| peers.may_write(*node))
                && self.gossiped(*node, ABLE_KEY).is_some()
        };
        let able = members.iter().map(|member| member.node).filter(is_able);
        let is_failing = |node| (self.mirror_report(node, mirror)).is_some_and(|it| it.is_failing);
        choose_workers(&mirror.id, able.collect(), is_failing)
    }

    fn mirror_status(&self, mirror: &ConfiguredMirror) -> MirrorStatus {
        let members = self.reachable_members();
        let worker = self.mirror_workers(mirror, &members).first().copied();
        let report = worker.and_then(|node| self.mirror_report(node, mirror));
        let state = match &report {
            None => "waiting",
            Some(report) if report.is_failing => "failing",
            Some(_) => "ok",
        };
        let report = report.unwrap_or_default();
        let worker = members.into_iter().find(|it| Some(it.node) == worker);
        MirrorStatus {
            id: mirror.id.clone(),
            volume: mirror.setting.volume.to_string(),
            url: mirror.address.to_string(),
            pull: mirror.setting.pull,
            push: mirror.setting.push,
            branch: mirror.setting.branch.clone(),
            state: state.to_owned(),
            node: worker.map(|member| member.name),
            commit: report.commit,
            message: report.message,
        }
    }

    /// Returns the state of all mirrors.
    pub(crate) fn mirror_statuses(&self) -> Vec<MirrorStatus> {
        let mirrors = self.configured_mirrors();
        mirrors.iter().map(|it| self.mirror_status(it)).collect()
    }

    pub(crate) async fn add_mirror(
        self: &Arc<Self>,
        request: AddMirrorCommand,
    ) -> CommandResult<MirrorChange> {
        let volume = request
            .volume
            .unwrap_or_else(|| self.options.volume.clone());
        let is_secret_given = request.secret.is_some();
        let setting = MirrorSetting {
            volume,
            url: request.url,
            pull: request.pull,
            push: request.push,
            branch: request.branch,
            secret: request.secret.unwrap_or(SecretText(random_hex()?)),
            revision: clock::now_ms(),
        };
        let mut mirror = ConfiguredMirror::check(setting).map_err(|why| {
            CommandError::usage(why)
                .hint("for example: cellfs mirror add https://USER:TOKEN@HOST/REPO.git --push")
        })?;
        if !request.pull {
            // A pull creates the volume, as a push does.
            self.volumes.require(Some(mirror.setting.volume.clone()))?;
        }
        let existing = self.configured_mirrors();
        match existing.iter().find(|old| old.id == mirror.id) {
            Some(old) if !is_secret_given => mirror.setting.secret = old.setting.secret.clone(),
            None if existing.len() >= MIRRORS_MAX => {
                let what = format!("a cell has at most {MIRRORS_MAX} mirrors");
                return Err(CommandError::failed(what).hint("cellfs mirror remove ID"));
            }
            _ => {}
        }
        let value = serde_json::to_vec(&mirror.setting).map_err(CommandError::bug)?;
        let mut change = self.store_mirror(&mirror, Some(value)).await?;
        let is_new = existing.iter().all(|old| old.id != mirror.id);
        trial::check_against_cut(self, &mirror, is_new, &mut change).await?;
        change.secret = request.pull.then_some(mirror.setting.secret);
        Ok(change)
    }

    /// Removes the mirror with an id or URL.
    pub(crate) async fn remove_mirror(&self, name: SecretText) -> CommandResult<MirrorChange> {
        let url = MirrorAddress::parse(&name.0).map(|address| address.to_string());
        let mut mirrors = self.configured_mirrors();
        mirrors.retain(|mirror| mirror.id == name.0 || Ok(mirror.address.to_string()) == url);
        let what = match mirrors.as_slice() {
            [mirror] => return self.store_mirror(mirror, None).await,
            [] => "no mirror has this id or URL",
            _ => "several volumes have a mirror with this URL",
        };
        Err(CommandError::failed(what).hint("take the id from: cellfs mirror list"))
    }

    async fn store_mirror(
        &self,
        mirror: &ConfiguredMirror,
        value: Option<Vec<u8>>,
    ) -> CommandResult<MirrorChange> {
        let unconfirmed = self.settings.set(&mirror.key(), value).await?;
        Ok(MirrorChange {
            mirror: self.mirror_status(mirror),
            secret: None,
            note: None,
            unconfirmed: unconfirmed.into_iter().map(|member| member.name).collect(),
        })
    }
}
