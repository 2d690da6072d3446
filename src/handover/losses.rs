//! Lists what the cell loses if a node goes without a handover, for `cellfs node forget` and
//! `cellfs node leave --force`. Moves nothing. Threads: the runtime, with disk access on blocking threads.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::{FileId, NodeId, Oid, VolumeName};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_base::stamp::Dot;
use cellfs_base::timeouts;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::inventory::InventoryItem;
use cellfs_cell::inventory::kinds::{ContentKind, CopyHolding};
use cellfs_cell::members::MemberService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::VolumeService;
use cellfs_content::scrub::ScrubService;
use cellfs_control::failure::CommandResult;
use cellfs_network::peers::limit_silence;
use cellfs_network::replicator::HeadAnnouncement;
use cellfs_replication::levels::counting::ReplicaState;
use cellfs_replication::levels::wire::{ReplicaClaim, ReplicaItem};
use cellfs_replication::{GOSSIP_KEY, decode_gossiped_heads};
use cellfs_volume::Volume;

use super::holdings::{self, HoldingCheck, HoldingFinder};
use super::reports::LossReport;
use super::survivors::{FileSelection, SurvivorFinder};
use super::whole_versions::WholeVersionSearch;
use super::wire::{ContentName, LossesRequest};

/// The most pieces of content in a volume that are named for having one copy left.
const SOLE_COPIES_NAMED_MAX: usize = 20;

/// Lists what only one member has.
pub struct LossFinder {
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) scrub: Arc<ScrubService>,
    pub(crate) holdings: Arc<HoldingFinder>,
    pub(crate) survivors: Arc<SurvivorFinder>,
}

cellfs_base::opaque_debug!(LossFinder);

/// Names what never leaves a node. Blocking.
fn describe_own_files(volume: &Volume, name: &VolumeName) -> Vec<String> {
    let mut lines = Vec::new();
    let entries = volume.local_rules.entries();
    let count = entries.map_or(0, |entries| entries.len());
    if count > 0 {
        let paths = format_count(count as u64, "local path", "local paths");
        lines.push(format!(
            "volume {name}: no other member gets its {paths}; `cellfs volume export DIR --volume {name}` copies them out"
        ));
    }

    let mut dirs = volume.list_unsearched_dirs();
    dirs.extend(cellfs_volume::ordered::set_aside::list(volume.dir()));
    for dir in dirs {
        lines.push(format!(
            "volume {name}: no other member gets the files that were set aside in {}; copy what you need",
            dir.display()
        ));
    }
    lines
}

impl LossFinder {
    /// Lists what only `subject` has, in all volumes of the cell.
    pub(crate) async fn list_losses(
        self: &Arc<Self>,
        subject: NodeId,
    ) -> CommandResult<LossReport> {
        // This comes first, because it fetches what a reachable subject can still supply.
        let lost_history = self.list_lost_history(subject).await;
        let own_list = if subject == self.members.id() {
            Some(self.list_in_own_volumes(subject, None).await?)
        } else {
            self.ask_for_losses(subject, LossesRequest(subject, None))
                .await
        };
        let name = self.members.name_of(subject);
        let mut report = match own_list {
            Some(report) => report,
            None => {
                let mut report = self.list_in_own_volumes(subject, None).await?;
                self.add_foreign_volumes(subject, &mut report).await;
                self.add_unsent_commits(subject, &mut report);
                report.doubts.push(format!(
                    "{name} cannot be asked for changes that it has not sent"
                ));
                report
            }
        };
        for line in lost_history
            .into_iter()
            .chain(self.list_unreceived(subject))
        {
            report.add(|| line);
        }
        let mut away = self.members.others();
        away.retain(|member| !member.connected && member.node != subject);
        if !away.is_empty() && !report.lost.is_empty() {
            let names: Vec<_> = away.into_iter().map(|member| member.name).collect();
            report.doubts.push(format!(
                "these unreachable members may have copies: {}",
                names.join(", ")
            ));
        }
        if subject != self.members.id() {
            for volume in self.volumes.all() {
                // The search for losses has reported a volume that cannot be listed.
                let lines = self.list_last_copies(&volume, subject).await;
                report.left_with_one_copy.extend(lines.unwrap_or_default());
            }
        }
        report.node = subject.to_string();
        report.name = name;
        Ok(report)
    }

    /// Names the volumes of which this node has lost git objects that `subject` may have.
    async fn list_lost_history(self: &Arc<Self>, subject: NodeId) -> Vec<String> {
        if subject == self.members.id() {
            return Vec::new();
        }
        let is_shared = |id: &VolumeName| self.roles.hosts_volume(subject, id);
        let mut damaged = self.volumes.list_damaged();
        damaged.retain(is_shared);
        for volume in self.volumes.all() {
            if is_shared(volume.name()) {
                let walk =
                    self.blocking_with(&volume, |this, own| Ok(this.scrub.lacks_history(own)?));
                // A history that cannot be walked is not known to be whole.
                if walk.await.unwrap_or(true) {
                    damaged.push(volume.name().clone());
                }
            }
        }

        let holder = self.members.name_of(subject);
        let describe = |id: &VolumeName| {
            format!(
                "volume {}: small files and history that this node has lost. To save them, start {holder} first, and run \
                 `cellfs node scrub` here",
                self.volumes.name_of(id)
            )
        };
        damaged.iter().map(describe).collect()
    }

    /// Names the volumes that this node has not received, and that only `subject` could still send.
    fn list_unreceived(&self, subject: NodeId) -> Vec<String> {
        if subject == self.members.id() {
            return Vec::new();
        }
        let connected = self.members.connected();
        let is_only_source = |id: &VolumeName| {
            let mut others = connected.iter().filter(|other| **other != subject);
            self.roles.hosts_volume(subject, id)
                && !others.any(|other| self.roles.hosts_volume(*other, id))
        };
        let mut awaited = self.volumes.list_expected();
        awaited.retain(|id| self.volumes.is_awaited(id) && is_only_source(id));

        let holder = self.members.name_of(subject);
        let describe = |id: &VolumeName| {
            format!(
                "volume {}: all its files and history, which this node has not received yet. To save them, let {holder} \
                 run until `cellfs status` here no longer calls the volume incomplete",
                self.volumes.name_of(id)
            )
        };
        awaited.iter().map(describe).collect()
    }

    /// Names the content of a volume that survives `subject`, but on only one reachable member.
    async fn list_last_copies(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        subject: NodeId,
    ) -> CommandResult<Vec<String>> {
        if !self.roles.hosts_volume(subject, volume.name()) {
            return Ok(Vec::new());
        }
        let mut others = self.members.connected();
        others.retain(|other| *other != subject);
        let files = self.holdings.select_files(volume, &others, 2).await;
        let listed = self.blocking_with(volume, move |this, own| {
            let mut items = this.survivors.list_survivors(own, files)?;
            items.retain(|item| item.kind.rules().is_synced);
            items.sort_by_key(|item| item.kind);
            Ok(items)
        });
        let items = listed.await?;
        let names: Vec<_> = items.iter().map(ContentName::of).collect();
        let asking = self
            .holdings
            .ask_members(volume, &names, HoldingCheck::LookUp, &others);
        let answers = asking.await;

        let describe = move |this: &Arc<Self>, own: &Arc<Volume>| {
            let mut last = Vec::new();
            for (item, mut answers) in items.into_iter().zip(answers) {
                answers.push((this.members.id(), Some(item.own_holding(own))));
                if holdings::is_held(&answers) && holdings::count_keepers(&answers) < 2 {
                    last.push(item);
                }
            }
            let name = this.volumes.name_of(own.name());
            let named = last.iter().take(SOLE_COPIES_NAMED_MAX);
            let mut lines = Vec::from_iter(named.map(|item| item.describe(own, &name)));
            if last.len() > lines.len() {
                let more = last.len() - lines.len();
                lines.push(format!("volume {name}: {more} more"));
            }
            Ok(lines)
        };
        self.blocking_with(volume, describe).await
    }

    async fn ask_for_losses(&self, peer: NodeId, query: LossesRequest) -> Option<LossReport> {
        Some(self.members.call(peer, &query).await.ok()?.0)
    }

    /// Names the volumes in which the last gossip of `subject` has commits that this node lacks.
    fn add_unsent_commits(&self, subject: NodeId, report: &mut LossReport) {
        let gossip = self.members.peers().map(|peers| peers.state_of(subject));
        for (key, text) in gossip.unwrap_or_default() {
            let heads = key
                .starts_with(GOSSIP_KEY)
                .then(|| decode_gossiped_heads(&text));
            let is_lacking = |head: &&HeadAnnouncement| match self.volumes.get(&head.volume) {
                Some(volume) => !volume.view().contains(&[Dot {
                    branch: head.branch,
                    seq: head.seq,
                }]),
                None => self.roles.hosts_volume(self.members.id(), &head.volume),
            };
            if let Some(head) = heads.iter().flatten().find(is_lacking)
                && !self.roles.is_removed(&head.volume)
            {
                let name = self.volumes.name_of(&head.volume);
                report.add(|| format!("volume {name}: commits that have not arrived here"));
            }
        }
    }

    /// Asks the hosts of the volumes that this node does not store.
    async fn add_foreign_volumes(&self, subject: NodeId, report: &mut LossReport) {
        for name in self.roles.restricted_volumes() {
            if self.volumes.get(&name).is_some() || !self.roles.hosts_volume(subject, &name) {
                continue;
            }
            let mut found = None;
            for host in self
                .roles
                .hosts_of(&name)
                .iter()
                .filter(|host| host.node != subject)
            {
                if found.is_none() && host.connected {
                    let query = LossesRequest(subject, Some(name.clone()));
                    found = self.ask_for_losses(host.node, query).await;
                }
            }
            let Some(found) = found else {
                report.add(|| format!("volume {}: all of it", self.volumes.name_of(&name)));
                continue;
            };
            found.lost.into_iter().for_each(|line| report.add(|| line));
            report.more = report.more.saturating_add(found.more);
            report.restore_commands.extend(found.restore_commands);
        }
    }

    /// Lists what only `subject` can have, in one or all of this node's volumes.
    pub(crate) async fn list_in_own_volumes(
        self: &Arc<Self>,
        subject: NodeId,
        only: Option<VolumeName>,
    ) -> CommandResult<LossReport> {
        let commits_writes = true;
        self.list_lost_items(subject, only, commits_writes).await
    }

    /// Lists what only this node has, apart from uncommitted writes. Disturbs no writer.
    pub async fn list_sole_copies(self: &Arc<Self>) -> CommandResult<LossReport> {
        let commits_writes = false;
        self.list_lost_items(self.members.id(), None, commits_writes)
            .await
    }

    async fn list_lost_items(
        self: &Arc<Self>,
        subject: NodeId,
        only: Option<VolumeName>,
        commits_writes: bool,
    ) -> CommandResult<LossReport> {
        let mut report = LossReport::default();
        let is_own = subject == self.members.id();
        let mut others = self.members.connected();
        others.retain(|other| *other != subject);
        let volumes = match only {
            Some(name) => vec![self.volumes.require(Some(name))?],
            None => self.volumes.all(),
        };
        report
            .doubts
            .extend(self.volumes.open_failures().values().cloned());
        for volume in volumes {
            let name = self.volumes.name_of(volume.name());
            if self.roles.is_removed(volume.name()) {
                if is_own {
                    report.doubts.push(format!(
                        "{} still keeps a copy of the removed volume {name}, which no other member gets",
                        self.members.name_of(subject)
                    ));
                }
                continue;
            }
            if is_own && commits_writes {
                let commit =
                    self.blocking_with(&volume, |_, own| Ok(own.flush_path(VolumePath::ROOT)?));
                if let Err(error) = commit.await {
                    let why = error.what;
                    report
                        .add(|| format!("volume {name}: changes that cannot be committed: {why}"));
                }
            }
            // A node that is about to go looks at every file.
            let mut files = FileSelection::With;
            if !commits_writes {
                files = self.holdings.select_files(&volume, &others, 1).await;
            }
            let listed = self.blocking_with(&volume, move |this, own| {
                let mut items = this.survivors.list_survivors(own, files)?;
                items.retain(|item| (item.own_holding(own) != CopyHolding::Incomplete) == is_own);
                items.sort_by_key(|item| item.kind);
                Ok(items)
            });
            // A broken volume must not keep anybody from removing a node.
            let items = listed.await.unwrap_or_else(|error| {
                report.doubts.push(format!(
                    "volume {name}: its large files and objects cannot be listed, and may be lost: {}",
                    error.what
                ));
                Vec::new()
            });
            if is_own && !self.are_commits_safe(&volume, &others).await {
                let has_reader = others.iter().any(|other| !self.members.may_write(*other));
                let reason = if has_reader {
                    " (a copy on a read-only member does not count)"
                } else {
                    ""
                };
                report.add(|| format!("volume {name}: commits and small files{reason}"));
            }
            let names: Vec<_> = items.iter().map(ContentName::of).collect();
            let answers = self
                .holdings
                .ask_members(&volume, &names, HoldingCheck::LookUp, &others)
                .await;
            let lost = items
                .into_iter()
                .zip(answers)
                .filter(|(_, answers)| !holdings::is_held(answers));
            let lost: Vec<InventoryItem> = lost.map(|(item, _)| item).collect();
            let others = others.clone();
            let describe = move |this: &Arc<Self>| {
                if let Some(line) = this
                    .survivors
                    .describe_local_history(&volume, &name)
                    .filter(|_| is_own)
                {
                    report.add(|| line);
                }
                let lost = this.with_equal_files(&volume, lost);
                // The health check only counts what a departure would lose.
                if commits_writes {
                    let search = WholeVersionSearch {
                        volume: &volume,
                        history: &this.volumes.history(&volume),
                        holdings: &this.holdings,
                        others: &others,
                        counts_own_copies: !is_own,
                    };
                    this.add_remedies(&search, &lost, &mut report);
                }
                for item in lost {
                    report.add(|| item.describe(&volume, &name));
                }
                if is_own {
                    report.doubts.extend(describe_own_files(&volume, &name));
                }
                Ok(report)
            };
            report = self.blocking(describe).await?;
        }
        Ok(report)
    }

    /// Says how the current files among the `lost` content become readable again, as far as the report has room to name
    /// those files. Blocking.
    fn add_remedies(
        &self,
        search: &WholeVersionSearch<'_>,
        lost: &[InventoryItem],
        report: &mut LossReport,
    ) {
        let current = lost.iter().filter(|item| item.kind == ContentKind::File);
        let files = current.filter_map(|item| Some(item.file?.0));
        let room = LossReport::LINES_MAX.saturating_sub(report.lost.len());
        let name = self.volumes.name_of(search.volume.name());
        let versions = match search.run(&Vec::from_iter(files.take(room))) {
            Ok(versions) => versions,
            Err(error) => {
                return report.doubts.push(format!(
                    "volume {name}: cannot look for whole versions of the lost files: {}; `cellfs log FILE` lists the versions",
                    error.what
                ));
            }
        };

        let mut hopeless = Vec::new();
        for (path, commit) in versions {
            let path = if path.is_root() {
                ".".to_owned()
            } else {
                path.for_shell()
            };
            match commit {
                Some(commit) => report.restore_commands.push(format!(
                    "cellfs restore {path} --at {:.12} --volume {name}",
                    commit.to_string()
                )),
                None => hopeless.push(path),
            }
        }
        if !hopeless.is_empty() {
            report.doubts.push(format!(
                "volume {name}: no earlier whole version was found of {}. Delete or replace the lost files there, or \
                 every export of the volume fails for them",
                hopeless.join(", ")
            ));
        }
    }

    /// Adds an item for each further file of the folder that has the content of an item. Blocking.
    fn with_equal_files(&self, volume: &Volume, items: Vec<InventoryItem>) -> Vec<InventoryItem> {
        let mut files: HashMap<Oid, Vec<FileId>> = HashMap::new();
        let lost: HashSet<Oid> = items.iter().filter_map(|item| item.head).collect();
        let _else_each_content_is_named_once = volume.large.with_file_list(|list| {
            if lost.iter().any(|head| list.has(head)) {
                for (id, head) in list.heads().filter(|(_, head)| lost.contains(head)) {
                    files.entry(head).or_default().push(id);
                }
            }
        });

        let mut all = Vec::new();
        for item in items {
            match item.head.and_then(|head| files.remove(&head)) {
                Some(ids) => all.extend(ids.into_iter().map(|id| InventoryItem {
                    file: Some((id, None)),
                    ..item.clone()
                })),
                None => all.push(item),
            }
        }
        all
    }

    /// Returns whether a member that may write has the commits of the view on its disk.
    async fn are_commits_safe(&self, volume: &Arc<Volume>, members: &[NodeId]) -> bool {
        let heads = volume.view().head_dots();
        if heads.is_empty() {
            return true;
        }
        let query = &ReplicaClaim {
            volume: volume.name().clone(),
            heads,
            items: vec![ReplicaItem::Commits],
        };
        let writers = members
            .iter()
            .filter(|member| self.members.may_write(**member));
        let asked = FanOut::new(writers, |peer| async move {
            let answer = self.members.call(*peer, query);
            limit_silence(timeouts::REQUEST, answer).await == Ok(Ok(vec![ReplicaState::Durable]))
        });
        asked.any(|is_durable| is_durable).await
    }
}
