//! Declares and serves `cellfs volume retention`, `purge` and `gc`.
//!
//! Threads: the runtime, with disk access on blocking threads.

mod loss;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::retention_policy::RetentionPolicy;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::policy::PolicySetting;
use cellfs_control::command;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_model::lifetime::KeepReason;
use cellfs_removal::HistoryRule;
use cellfs_volume::{Volume, VolumeResult};
use serde::{Deserialize, Serialize};

use super::RetentionService;
use super::reports::{
    ContentAmount, KeptContent, PolicyLoss, PurgeReport, RetentionReport, VolumeGcReport,
};
use super::survey::{ContentSurvey, SurveyScope, SurveyedContent};

/// Limits of `--history-of`, which keep the setting small.
const PATTERNS_MAX: usize = 16;
const PATTERN_BYTES_MAX: usize = 100;

/// A request to purge content, or to list the purges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PurgeCommand {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The file or directory. If absent, the node lists the earlier purges.
    pub path: Option<VolumePath>,
    /// Selects the versions that were written before this time and are no longer current.
    pub before: Option<String>,
    /// Selects the one version of this revision.
    pub at: Option<String>,
    /// Lists the content without removing it.
    pub dry_run: bool,
    /// The fingerprint of the dry run that the user has confirmed.
    pub fingerprint: Option<String>,
    /// Accepts the versions that hold the purges of `path`, and removes nothing.
    pub accept: bool,
}
command!(PurgeCommand, "purge" => PurgeReport, NO_TIMEOUT);

/// A request to show or change the retention policy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionCommand {
    /// The volume, or the node's own volume if absent.
    pub volume: Option<VolumeName>,
    /// The new policy. If absent, nothing changes.
    pub change: Option<PolicyChange>,
    /// With a new policy: the policy also cuts the history, of the default branch and of the
    /// branches and tags that match these patterns.
    pub history: Option<Vec<String>>,
    /// Reports on the new policy without setting the policy. Without a change, asks for the policy that a change
    /// would replace.
    pub dry_run: bool,
}
command!(RetentionCommand, "retention" => RetentionReport, NO_TIMEOUT);

/// A new retention policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyChange {
    /// Nothing expires.
    KeepAll,
    /// Content expires unless the policy keeps the content.
    Set(RetentionPolicy),
}

/// Deletes expired content and compacts the volumes' repositories.
#[derive(Debug, Serialize, Deserialize)]
pub struct GcCommand;
command!(GcCommand, "gc" => Vec<VolumeGcReport>, NO_TIMEOUT);

/// The words for a reason to keep content.
struct ReasonWording {
    /// The name in JSON.
    name: &'static str,
    /// The description for people.
    description: &'static str,
}

fn describe(reason: KeepReason) -> ReasonWording {
    let (name, description) = match reason {
        KeepReason::Current => ("current", "current versions"),
        KeepReason::Object => ("object", "content stored by id"),
        KeepReason::Ref => ("ref", "other branches and tags"),
        KeepReason::NoPolicy => ("keep-all", "old versions, by --keep-all"),
        KeepReason::Recent => ("within", "old versions, by --keep-within"),
        KeepReason::Daily => ("daily", "old versions, by --keep-daily"),
        KeepReason::Monthly => ("monthly", "old versions, by --keep-monthly"),
        KeepReason::FormerRef => ("former-ref", "deleted or overwritten branches and tags"),
        KeepReason::UnsettledStore => (
            "unsettled-store",
            "the sides of stores that are in conflict",
        ),
        KeepReason::Upload => ("upload", "uploads that no commit names yet"),
        KeepReason::InUse => ("in-use", "open files"),
        KeepReason::SuccessorMissing => (
            "successor-missing",
            "files whose current version has not arrived",
        ),
        KeepReason::UnknownOrigin => ("unknown-origin", "content that no commit names"),
        KeepReason::AbsentMember(_) => ("absent-member", "versions last seen by the absent node"),
    };
    ReasonWording { name, description }
}

fn check_history(policy: &RetentionPolicy, patterns: Option<&[String]>) -> CommandResult<()> {
    let why = match patterns {
        Some(_) if policy.keep_within == 0 => {
            "--history needs a period in which every commit stays"
        }
        Some(all)
            if all.len() > PATTERNS_MAX
                || all
                    .iter()
                    .any(|pattern| !(1..=PATTERN_BYTES_MAX).contains(&pattern.len())) =>
        {
            "a policy has at most 16 patterns, each of 1 to 100 bytes"
        }
        _ => return Ok(()),
    };
    Err(CommandError::usage(why)
        .hint("for example: cellfs volume retention --keep-within 30d --history; --no-history ends the pruning"))
}

impl RetentionService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, command: RetentionCommand| async move {
            if command.change.is_some() {
                this.volumes.make_room().await?;
            }
            this.retention(command).await
        });
        table.add(self, |this, command: PurgeCommand| async move {
            if command.path.is_some() {
                this.volumes.make_room().await?;
            }
            this.purges.purge(command).await
        });
        table.add(self, |this, GcCommand| async move {
            this.volumes.make_room().await?;
            this.collect_garbage().await
        });
    }

    /// Shows or changes the retention policy of a volume.
    pub(crate) async fn retention(
        self: &Arc<Self>,
        request: RetentionCommand,
    ) -> CommandResult<RetentionReport> {
        let volume = self.volumes.require(request.volume)?;
        // Without the history, the node cannot tell what the policy would expire. Nor may it know the current policy.
        if matches!(request.change, Some(PolicyChange::Set(_))) || request.dry_run {
            self.volumes.await_receipt(volume.name()).await?;
        }
        let setting = match request.change {
            None => self.inventory.stored_policy(volume.name()),
            Some(PolicyChange::KeepAll) => None,
            Some(PolicyChange::Set(policy)) => {
                policy.check().map_err(|why| {
                    CommandError::usage(why)
                        .hint("for example: cellfs volume retention --keep-within 30d")
                })?;
                check_history(&policy, request.history.as_deref())?;
                Some(PolicySetting {
                    policy,
                    is_default: false,
                })
            }
        };
        let rule = match request.change {
            None => self.inventory.stored_history_rule(volume.name()),
            Some(_) => setting
                .zip(request.history.clone())
                .map(|(setting, ref_patterns)| HistoryRule {
                    policy: setting.policy,
                    ref_patterns,
                }),
        };
        let loss = match (request.change, setting) {
            (None, _) => None,
            (Some(_), None) => Some(PolicyLoss::default()),
            (Some(_), Some(setting)) => {
                let volume = volume.clone();
                let rule = rule.clone();
                let measure =
                    move |this: &Arc<Self>| this.measure_loss(&volume, setting, rule.as_ref());
                Some(self.blocking(measure).await?)
            }
        };
        let mut unreached = Vec::new();
        if request.change.is_some() && !request.dry_run {
            self.members.require_administrator()?;
            unreached = self
                .inventory
                .store_policy(volume.name(), setting, request.history.as_deref())
                .await?;
        }
        self.blocking(move |this| {
            this.presence.observe_members();
            let connected = this.members.connected();
            let survey = if request.dry_run {
                this.surveyor.survey(&volume, setting, &connected)?
            } else {
                this.surveyor
                    .survey_stored_policy(&volume, &connected, SurveyScope::All)?
            };
            let mut report = RetentionReport {
                volume: volume.name().to_string(),
                policy: survey.policy,
                dry_run: request.dry_run,
                unreached: unreached.into_iter().map(|member| member.name).collect(),
                loss,
                ..RetentionReport::default()
            };
            this.measure(&volume, &survey, &mut report)?;
            let history = rule.map(|rule| this.cutter.report_history(&volume, &rule));
            report.history = history.transpose()?;
            Ok(report)
        })
        .await
    }

    /// Adds the stored amounts to a report. A shared chunk counts for the first reason to keep it.
    fn measure(
        &self,
        volume: &Volume,
        survey: &ContentSurvey,
        report: &mut RetentionReport,
    ) -> VolumeResult<()> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for content in survey.contents.values().filter(|content| content.is_stored) {
            groups.entry(content.reason).or_default().push(content);
        }
        let mut counted = HashSet::new();
        let mut measure = |contents: &[&SurveyedContent]| -> VolumeResult<ContentAmount> {
            let heads = contents.iter().flat_map(|content| &content.heads);
            let sizes = heads.map(|head| volume.large.count_stored_bytes(head, &mut counted));
            Ok(ContentAmount {
                versions: contents.len() as u64,
                bytes: sizes.sum::<VolumeResult<u64>>()?,
            })
        };
        for (reason, contents) in &groups {
            let Some(reason) = *reason else { continue };
            let ReasonWording { name, description } = describe(reason);
            report.kept.push(KeptContent {
                reason: name.to_owned(),
                description: description.to_owned(),
                node: match reason {
                    KeepReason::AbsentMember(node) => Some(self.members.name_of(node)),
                    _ => None,
                },
                amount: measure(contents)?,
            });
        }
        report.expired = measure(groups.get(&None).map_or(&[], Vec::as_slice))?;
        Ok(())
    }
}
