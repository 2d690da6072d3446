//! Declares and serves `cellfs mirror`.

use std::fmt;
use std::sync::Arc;

use cellfs_base::clock;
use cellfs_base::id::VolumeName;
use cellfs_base::secret_text::SecretText;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::address::MirrorAddress;
use super::forced::ForcedPushDecision;
use super::trial;
use super::{
    ConfiguredMirror, MIRRORS_MAX, MirrorReport, MirrorService, MirrorSetting, random_hex,
};

/// Adds a mirror, or replaces the mirror with the same volume and URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddMirrorCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The URL, possibly with credentials.
    pub url: SecretText,
    /// Whether the volume takes the server's commits.
    pub pull: bool,
    /// Whether the server gets the volume's commits.
    pub push: bool,
    /// The branch on the server, if its name differs from the default branch.
    pub branch: Option<String>,
    /// The secret of webhooks. Without one, the mirror keeps its secret or gets a random one.
    pub secret: Option<SecretText>,
    /// The seconds between pushes, or between pulls if the mirror does not push.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_s: Option<u64>,
}
command!(AddMirrorCommand, "add-mirror" => MirrorChange);

/// The result of adding or removing a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorChange {
    /// The mirror.
    #[serde(flatten)]
    pub mirror: MirrorStatus,
    /// The secret of webhooks, after adding a mirror that pulls.
    pub secret: Option<SecretText>,
    /// The names of the members that get the change later.
    pub unconfirmed: Vec<String>,
    /// Why a cut of the history stops the added mirror, or may stop it.
    pub note: Option<String>,
}

cellfs_base::state_enum! {
    /// The result of a mirror's latest round.
    #[derive(Default)]
    pub enum MirrorState {
        /// The mirror waits for its first round, or for the next push.
        #[default]
        Waiting = "waiting",
        /// The round has succeeded.
        Ok = "ok",
        /// The round has succeeded, but has left something out.
        Incomplete = "incomplete",
        /// The round has failed.
        Failing = "failing",
    }
}

impl MirrorState {
    /// Returns whether the latest round has succeeded.
    pub fn is_working(&self) -> bool {
        matches!(self, Self::Ok | Self::Incomplete)
    }
}

/// A mirror and its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// A short id, equal on all nodes.
    pub id: String,
    /// The volume's name.
    pub volume: String,
    /// The URL without credentials.
    pub url: String,
    /// Whether the volume takes the server's commits.
    pub pull: bool,
    /// Whether the server gets the volume's commits.
    pub push: bool,
    /// The branch on the server, if one was given.
    pub branch: Option<String>,
    /// The result of the latest round.
    pub state: MirrorState,
    /// The name of the node that works on the mirror.
    pub node: Option<String>,
    /// The server's branch after the last successful round.
    pub commit: Option<String>,
    /// Why the last round failed, or what a successful round left out.
    pub message: Option<String>,
}

/// A mirror that holds a cut back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorHold {
    /// The mirror's id.
    pub id: String,
    /// The URL without credentials.
    pub url: String,
    /// The commit that the server has, or null if the node knows of none.
    pub commit: Option<String>,
}

impl fmt::Display for MirrorHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, url, commit } = self;
        write!(f, "mirror {id} ({url}) delays the pruning of the history: ")?;
        match commit {
            Some(commit) => write!(f, "its server is at commit {commit:.10}")?,
            None => write!(f, "no round has found a commit on its server yet")?,
        }
        write!(f, ". To prune anyway: cellfs mirror remove {id}")
    }
}

/// Removes a mirror.
#[derive(Debug, Serialize, Deserialize)]
pub struct RemoveMirrorCommand {
    /// The mirror's id or URL.
    pub mirror: SecretText,
}
command!(RemoveMirrorCommand, "remove-mirror" => MirrorChange);

/// Decides on the forced push that has stopped a mirror.
#[derive(Debug, Serialize, Deserialize)]
pub struct ResolveMirrorCommand {
    /// The mirror's id or URL.
    pub mirror: SecretText,
    /// Whether the volume drops the commits that the server has dropped.
    pub accepts: bool,
}
command!(ResolveMirrorCommand, "resolve-mirror" => MirrorChange);

impl MirrorService {
    pub(super) fn mirror_status(&self, mirror: &ConfiguredMirror) -> MirrorStatus {
        let members = self.reachable_members();
        let worker = self.mirror_workers(mirror, &members).first().copied();
        let report = worker.and_then(|node| self.mirror_report(node, mirror));
        // A node that takes over during a pause has no round of its own to report.
        let mut others = members
            .iter()
            .filter_map(|member| self.mirror_report(member.node, mirror));
        let paused = others.find(MirrorReport::is_paused);
        let report = paused.or(report);
        let state = match &report {
            None => MirrorState::Waiting,
            Some(report) if report.is_failing => MirrorState::Failing,
            Some(report) if report.is_behind => MirrorState::Waiting,
            Some(report) if report.is_incomplete => MirrorState::Incomplete,
            Some(_) => MirrorState::Ok,
        };
        let mut report = report.unwrap_or_default();
        if worker.is_none() && self.is_restricted(mirror) {
            let why = "no reachable member that may write stores the volume; start one";
            report.message = Some(why.to_owned());
        }

        let worker = members
            .into_iter()
            .find(|member| Some(member.node) == worker);
        MirrorStatus {
            id: mirror.id.clone(),
            volume: mirror.setting.volume.to_string(),
            url: mirror.address.to_string(),
            pull: mirror.setting.pull,
            push: mirror.setting.push,
            branch: mirror.setting.branch.clone(),
            state,
            node: worker.map(|member| member.name),
            commit: report.commit,
            message: report.message,
        }
    }

    /// Returns the state of all mirrors.
    pub fn mirror_statuses(&self) -> Vec<MirrorStatus> {
        let mirrors = self.configured_mirrors();
        mirrors
            .iter()
            .map(|mirror| self.mirror_status(mirror))
            .collect()
    }

    pub(crate) async fn add_mirror(
        self: &Arc<Self>,
        request: AddMirrorCommand,
    ) -> CommandResult<MirrorChange> {
        cellfs_base::git_program::require_git()?;
        let volume = request.volume.unwrap_or_else(|| self.volumes.default_id());
        let is_secret_given = request.secret.is_some();
        let setting = MirrorSetting {
            volume,
            url: request.url,
            pull: request.pull,
            push: request.push,
            branch: request.branch,
            secret: request.secret.unwrap_or(SecretText(random_hex()?)),
            revision: clock::now_ms(),
            since: None,
            interval_s: request.interval_s,
            decision: None,
        };
        let mut mirror = ConfiguredMirror::check(setting).map_err(|why| {
            CommandError::usage(why)
                .hint("for example: cellfs mirror add https://USER:TOKEN@HOST/REPO.git --push")
        })?;
        if !request.pull && !self.is_restricted(&mirror) {
            // A pull creates the volume, as a push does.
            self.volumes.require(Some(mirror.setting.volume.clone()))?;
        }

        let existing = self.configured_mirrors();
        match existing.iter().find(|old| old.id == mirror.id) {
            Some(ConfiguredMirror { setting: old, .. }) => {
                let new = &mut mirror.setting;
                new.since = (new.branch == old.branch).then(|| old.since());
                if !is_secret_given {
                    new.secret = old.secret.clone();
                }
            }
            None if existing.len() >= MIRRORS_MAX => {
                let what = format!("a cell has at most {MIRRORS_MAX} mirrors");
                return Err(CommandError::failed(what).hint("cellfs mirror remove ID"));
            }
            None => {}
        }

        let value = serde_json::to_vec(&mirror.setting).map_err(CommandError::bug)?;
        let mut change = self.store_mirror(&mirror, Some(value)).await?;
        let is_new = existing.iter().all(|old| old.id != mirror.id);
        trial::check_against_cut(self, &mirror, is_new, &mut change).await?;
        change.secret = request.pull.then_some(mirror.setting.secret);
        Ok(change)
    }

    /// Removes the mirror with an id or URL.
    pub async fn remove_mirror(&self, name: SecretText) -> CommandResult<MirrorChange> {
        self.store_mirror(&self.find_mirror(&name)?, None).await
    }

    /// Stores a decision for the worker. It holds only for the forced push that is reported now.
    async fn resolve_mirror(&self, request: ResolveMirrorCommand) -> CommandResult<MirrorChange> {
        let mut mirror = self.find_mirror(&request.mirror)?;
        let mut members = self.reachable_members();
        let workers = self.mirror_workers(&mirror, &members);
        // While another candidate tries its first round, only the previous worker has a report.
        members.sort_by_key(|member| workers.first() != Some(&member.node));
        let is_working = self.mirror_status(&mirror).state.is_working();
        let dispute = members
            .iter()
            .find_map(|member| self.mirror_report(member.node, &mirror)?.dispute);
        let Some(dispute) = dispute.filter(|_| !is_working) else {
            let what = format!("no forced push has stopped mirror {}", mirror.id);
            return Err(CommandError::failed(what).hint("see its state: cellfs mirror list"));
        };
        let setting = &mut mirror.setting;
        let accepts = request.accepts;
        setting.since = Some(setting.since());
        setting.revision = clock::now_ms().max(setting.revision.saturating_add(1));
        setting.decision = Some(ForcedPushDecision { dispute, accepts });
        let value = serde_json::to_vec(setting).map_err(CommandError::bug)?;
        self.store_mirror(&mirror, Some(value)).await
    }

    fn find_mirror(&self, name: &SecretText) -> CommandResult<ConfiguredMirror> {
        let url = MirrorAddress::parse(&name.0).map(|address| address.to_string());
        let mut mirrors = self.configured_mirrors();
        mirrors.retain(|mirror| mirror.id == name.0 || Ok(mirror.address.to_string()) == url);
        let what = match mirrors.as_slice() {
            [mirror] => return Ok(mirror.clone()),
            [] => "no mirror has this id or URL",
            _ => "several volumes have a mirror with this URL",
        };
        Err(CommandError::failed(what).hint("take the id from: cellfs mirror list"))
    }

    pub(super) async fn store_mirror(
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

    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, command| async move {
            this.add_mirror(command).await
        });
        table.add(self, |this, command| async move {
            this.resolve_mirror(command).await
        });
        table.add(self, |this, RemoveMirrorCommand { mirror }| async move {
            this.remove_mirror(mirror).await
        });
    }
}
