//! Founds a cell from the copy of a backup, and finds the volumes of a joining node that would undo such a rescue.
//!
//! Invariant: a rescued cell sets none of the former rules by itself, and names each until it is set again or a person
//! removes the list. Threads: the runtime, with disk access on blocking threads.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::config::{self, NodeOptions};
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_base::{clock, io_error};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::service;
use cellfs_cell::settings::SettingsService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::awaited::AwaitedMarks;
use cellfs_cell::wiring::CellServices;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::readiness::ReadinessReporter;
use cellfs_removal::FORMER_COPY_WARNING;
use cellfs_replication::receipt::ReceiptService;
use cellfs_replication::wiring::ReplicaServices;
use cellfs_volume::Volume;

use super::former_copies::describe_former_copies;
use super::rules::{CellRule, RULES_FILE, RuleFinder, SavedRules};
use super::store::{claim_restored_copy, is_restored_copy, list_renamed_volumes, read_record};
use crate::BackupService;

/// The most former rules that are named one by one.
const NAMED_RULES_MAX: usize = 50;
/// How long a joining node waits for the members' heads. A later finding gets a warning with its remedy.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);

/// Brings a cell back from a backup.
pub struct RescueService {
    pub(crate) options: Arc<NodeOptions>,
    pub(crate) members: Arc<MemberService>,
    pub(crate) settings: Arc<SettingsService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) receipt: Arc<ReceiptService>,
    pub(crate) rules: Arc<RuleFinder>,
}

cellfs_base::opaque_debug!(RescueService);

/// Fails if the copy of a backup is started with the secret of `cell`, and the backup is from that cell.
///
/// # Errors
/// The error asks for another secret.
pub fn refuse_former_secret(state: &Path, cell: NodeId) -> CommandResult<()> {
    let saved = SavedRules::read(state).ok().flatten();
    if !is_restored_copy(state) || saved.is_none_or(|saved| saved.cell != Some(cell)) {
        return Ok(());
    }
    let what = "this is the secret of the cell that the backup is from, whose members would bring its later purges, \
                policies, tokens and mirrors back";
    Err(CommandError::refused(what).hint(
        "start with a new secret. To be a member of the former cell instead, use an empty state directory",
    ))
}

/// Prepares the state directory, if it is the copy of a backup, once its node has a membership. A node that `has_joined`
/// a cell rescues nothing, and follows that cell's rules.
///
/// # Errors
/// Fails on an I/O error.
pub fn prepare_restored_copy(state: &Path, has_joined: bool) -> CommandResult<()> {
    if !is_restored_copy(state) {
        return Ok(());
    }
    if has_joined {
        io_error::ignore_not_found(fs::remove_file(state.join(RULES_FILE)))?;
        Ok(claim_restored_copy(state)?)
    } else {
        Ok(AwaitedMarks(state).clear()?)
    }
}

/// Gives the copy of a backup without readable rules those that its description has.
fn complete_rules(state: &Path) -> CommandResult<()> {
    if matches!(SavedRules::read(state), Ok(Some(_))) {
        return Ok(());
    }
    let mut rules = Vec::new();
    for saved in read_record(state).volumes.values() {
        let policy = saved.policy;
        rules.extend(policy.map(|policy| CellRule::of_retention(&saved.name, policy, "")));
    }
    rules.extend(CellRule::list_unrecorded());
    Ok(SavedRules { cell: None, rules }.write(state)?)
}

impl RescueService {
    /// Builds the service, without starting any job.
    pub fn new(
        cell: &CellServices,
        replicas: &ReplicaServices,
        backups: &BackupService,
    ) -> Arc<Self> {
        service!(Self
            cell[options, members, settings, roles, volumes, objects, inventory] replicas[receipt]
            backups[rules]
        )
    }

    /// Returns whether the node runs on the copy of a backup, and has yet to finish the rescue.
    #[must_use]
    pub fn is_due(&self) -> bool {
        is_restored_copy(&self.options.state)
    }

    /// Opens the volumes on the disk. The status reports those that do not open.
    async fn open_stored_volumes(self: &Arc<Self>) -> CommandResult<Vec<Arc<Volume>>> {
        self.blocking(|this| {
            let entries = fs::read_dir(this.volumes.dir()).into_iter().flatten();
            let names = entries.flatten().map(|entry| entry.file_name());
            let ids = names.filter_map(|name| name.to_str()?.parse::<VolumeName>().ok());
            Ok(ids.filter_map(|id| this.volumes.open(&id).ok()).collect())
        })
        .await
    }

    /// Makes the volumes of a backup those of this node's new cell. A crash repeats all steps.
    ///
    /// # Errors
    /// Fails if the disk does.
    pub async fn found_cell(self: &Arc<Self>, readiness: &ReadinessReporter) -> CommandResult<()> {
        let state = &self.options.state;
        for (id, name) in list_renamed_volumes(state) {
            if let Err(failure) = self.volumes.restore_name(&id, &name).await {
                readiness.note(format!(
                    "volume {name} is now called {id}: {}",
                    failure.what
                ));
            }
        }
        // A node that starts with the cell's secret offers the policy of a new cell, which loses against any choice.
        if let Ok(first_volume) = config::VOLUME.parse::<VolumeName>()
            && self.members.takes_writes()
        {
            self.inventory
                .store_policy(&first_volume, None, None)
                .await?;
        }
        // Each volume commits the rescue when it opens.
        for volume in self.open_stored_volumes().await? {
            self.renew_objects(volume.name()).await?;
        }
        complete_rules(state)?;
        claim_restored_copy(state)?;

        readiness.note("this node has the volumes of a backup, and keeps all their old versions");
        for line in self.describe_missing_rules() {
            readiness.note(line);
        }
        Ok(())
    }

    /// Adds the objects of a volume anew, so that they outrank the deletions that the former cell has made since.
    async fn renew_objects(&self, id: &VolumeName) -> CommandResult<()> {
        let now_ms = clock::now_ms();
        let mut after = None;
        loop {
            let id = id.clone();
            let read =
                move |objects: &Arc<ObjectService>| Ok(objects.catalog.batch_after(&id, after)?);
            let mut entries = self.objects.blocking(read).await?;
            let Some(last) = entries.last() else {
                return Ok(());
            };
            after = Some(last.sha256);
            for entry in &mut entries {
                entry.time_ms = entry.time_ms.max(now_ms);
            }
            self.objects.merge_catalog(entries).await?;
        }
    }

    /// Names the rules of the former cell that this cell has not set.
    fn describe_missing_rules(&self) -> Vec<String> {
        let state = &self.options.state;
        let file = state.join(RULES_FILE);
        let mut missing = match SavedRules::read(state) {
            Ok(Some(saved)) => saved.rules,
            Ok(None) => return Vec::new(),
            Err(error) => {
                return vec![format!(
                    "{} cannot be read: {error}; volumes.txt beside it also lists the rules of the former cell",
                    file.display()
                )];
            }
        };
        let current = self.rules.list_current().rules.into_iter();
        let subjects: HashSet<String> = current.map(|rule| rule.subject).collect();
        missing.retain(|rule| !subjects.contains(&rule.subject));
        if missing.is_empty() {
            return Vec::new();
        }

        let members = self.members.current().into_iter();
        let present = Vec::from_iter(members.map(|member| member.name));
        let named = missing.iter().take(NAMED_RULES_MAX);
        let mut lines = Vec::from_iter(named.map(|rule| rule.describe_absence(&present)));
        if let more @ 1.. = missing.len() - lines.len() {
            let list = state.join("volumes.txt");
            lines.push(format!(
                "{} has {more} further rules of the former cell",
                list.display()
            ));
        }
        lines.push(format!(
            "to do without the rules that are not restored, remove {}",
            file.display()
        ));
        lines
    }

    /// Returns the warnings of `cellfs status` about a rescue.
    pub fn list_warnings(&self) -> Vec<String> {
        let mut warnings = self.describe_missing_rules();
        warnings.extend(describe_former_copies(&self.options.state));
        warnings
    }

    /// Lists the volumes of a node that has just joined which have a purge or a cut that its rescued cell refuses.
    /// `connect` must bring about a connection to a member, and says whether one can be expected.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub async fn find_former_copies(
        self: &Arc<Self>,
        connect: impl Future<Output = bool>,
    ) -> CommandResult<Vec<VolumeName>> {
        let mut volumes = self.open_stored_volumes().await?;
        volumes.retain(|volume| {
            let removals = volume.remover.removals();
            removals.is_ok_and(|removals| removals.notes().next().is_some())
        });
        if volumes.is_empty() || !connect.await {
            return Ok(Vec::new());
        }

        let began = Instant::now();
        // The settings say which volumes this node is to store.
        self.settings.await_arrival(COMPARISON_TIMEOUT).await;
        let is_former = |volume: &Arc<Volume>| volume.warnings().has(FORMER_COPY_WARNING);
        for volume in &volumes {
            if !self.roles.hosts_volume(self.members.id(), volume.name()) {
                continue;
            }
            // The fetch of these heads either admits them, or leaves the warning.
            let heads = self.receipt.ask_for_heads(volume.name()).await;
            while began.elapsed() < COMPARISON_TIMEOUT
                && !is_former(volume)
                && !volume.view().contains(&heads)
            {
                tokio::time::sleep(POLL).await;
            }
        }
        volumes.retain(is_former);
        Ok(volumes.iter().map(|volume| volume.name().clone()).collect())
    }
}
