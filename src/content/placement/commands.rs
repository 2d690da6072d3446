//! Handlers for `cellfs copies`, `copies layout` and `node drain`, and for the owners of an object.

use std::sync::Arc;

use cellfs_base::cid::Cid;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::{NodeId, Oid};
use cellfs_base::path::VolumePath;
use cellfs_base::readable::format_count;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::find_member;
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_cell::roles::{COPIES_SETTING, HEAL_AFTER_SETTING, NodeFacts, node_setting};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_volume::Volume;
use cellfs_volume::fs::history_tip;

use super::PlacementService;
use super::facts::{CellSnapshot, MemberSnapshot, SettingChanges};
use crate::commands::{LayoutChange, LayoutCommand, PlannedNode};
use crate::reports::{LayoutReport, SlotReport};
use crate::rules::NodeCondition;
use crate::rules::layout::{CellLayout, LayoutNode, StorageRole};

/// Translates a change into settings.
fn settings_of(change: &LayoutChange, node: NodeId, drain_mark: Option<String>) -> SettingChanges {
    let mut settings = SettingChanges::new();
    if change.reset {
        settings.extend(["weight", "zone"].map(|field| (node_setting(field, node), None)));
    }
    if let Some(is_draining) = change.draining {
        let mark = drain_mark.filter(|_| is_draining);
        settings.insert(node_setting("draining", node), mark);
    }
    let text = |number: Option<u64>| number.map(|number| number.to_string());
    let copies = change.copies.map(|number| number.to_string());
    let values = [
        (COPIES_SETTING.to_owned(), copies),
        (HEAL_AFTER_SETTING.to_owned(), text(change.heal_after)),
        (node_setting("weight", node), text(change.weight)),
        (node_setting("zone", node), change.zone.clone()),
    ];
    settings.extend(values.into_iter().filter(|(_, value)| value.is_some()));
    settings
}

/// Adds nodes that have not joined yet. Their real ids will give other slots, but the same amounts.
fn add_planned_nodes(cell: &mut CellSnapshot, planned: &[PlannedNode]) {
    let mut nodes = cell.layout.nodes().to_vec();
    // Several nodes that are all on one machine are a trial, which the new node will join there.
    let is_trial = nodes.len() > 1 && nodes.iter().all(|node| node.machine == nodes[0].machine);
    for (number, node) in (1..).zip(planned) {
        let name = format!("(new {number})");
        let machine = if is_trial { &nodes[0].machine } else { &name }.clone();
        nodes.push(LayoutNode {
            id: NodeId(blake3::hash(name.as_bytes()).into()),
            role: StorageRole::Share,
            weight: node.weight,
            zone: node.zone.clone(),
            machine,
            tags: Vec::new(),
            is_draining: false,
        });
        cell.conditions.push(NodeCondition {
            is_connected: true,
            ..NodeCondition::default()
        });
        cell.members.push(MemberSnapshot {
            name,
            facts: Some(NodeFacts::of_planned_node()),
            keeps: String::new(),
            is_read_only: false,
            absent_s: None,
            claims: Some(Arc::default()),
        });
    }
    if !planned.is_empty() {
        cell.layout = Arc::new(CellLayout::new(nodes));
    }
}

impl PlacementService {
    /// Ends the drain that this node has left behind when it left the cell.
    pub async fn end_former_drain(self: &Arc<Self>) -> CommandResult<()> {
        if self.roles.is_draining(self.members.id()) && !self.members.is_read_only {
            self.set_own_drain(false).await
        } else {
            Ok(())
        }
    }

    /// Starts or ends a drain of this node. Refuses a drain if too few nodes would remain.
    pub async fn set_own_drain(self: &Arc<Self>, is_draining: bool) -> CommandResult<()> {
        let change = LayoutChange {
            draining: Some(is_draining),
            ..LayoutChange::default()
        };
        self.change_layout(LayoutCommand {
            change,
            plan: false,
        })
        .await
        .map(drop)
    }

    pub(crate) async fn change_layout(
        self: &Arc<Self>,
        command: LayoutCommand,
    ) -> CommandResult<LayoutReport> {
        let change = command.change;
        let is_plan = command.plan;
        let peers = self.members.require_peers()?;
        let subject = match &change.node {
            Some(name) => find_member(peers, name)?,
            None => self.members.id(),
        };
        let name = self.members.name_of(subject);
        let refuse =
            |why, hint: &str| Err(CommandError::failed(format!("{name} {why}")).hint(hint));
        if !peers.is_member(subject) {
            return refuse("is not a member of the cell", "cellfs node list");
        }

        let is_about_node =
            change.weight.is_some() || change.zone.is_some() || change.draining == Some(true);
        if is_about_node && !peers.may_write(subject) {
            return refuse("is a read-only member, which has no share", "cellfs copies");
        }
        // A plan would leave out the files of a volume that has not arrived.
        if is_plan {
            for volume in self.volumes.all() {
                self.volumes.await_receipt(volume.name()).await?;
            }
        }
        self.refresh_claims().await;
        let settings = settings_of(&change, subject, self.roles.drain_mark(subject));
        let mut unreached = Vec::new();
        if !is_plan && !settings.is_empty() {
            self.members.refuse_if_read_only()?;
            if change.draining == Some(true) {
                let settings = settings.clone();
                self.blocking(move |this| this.check_drain(&settings, subject))
                    .await?;
            }
            for (key, value) in &settings {
                let value = value.clone().map(String::into_bytes);
                unreached = self.settings.set(key, value).await?;
            }
            if change
                .copies
                .is_some_and(|number| number != CopyNumber::All)
            {
                self.passes.activate();
            }
            self.refresh_claims().await;
        }
        self.blocking(move |this| {
            let mut cell = this.cell_snapshot_after(&settings)?;
            add_planned_nodes(&mut cell, if is_plan { &change.add } else { &[] });
            let tally = this.tally_content(&cell)?;
            let mut status = cell.summarize(&tally);
            if !is_plan {
                this.describe_progress(&mut status, &tally.nodes[cell.own]);
            }
            Ok(LayoutReport {
                status,
                heal_after: cell.heal_after_s,
                nodes: cell.list_nodes(&tally),
                subject: subject.to_string(),
                plan: is_plan.then(|| cell.estimate(&tally)),
                unreached: unreached.into_iter().map(|member| member.name).collect(),
            })
        })
        .await
    }

    /// Refuses a drain that could not finish. Blocking.
    fn check_drain(&self, settings: &SettingChanges, node: NodeId) -> CommandResult<()> {
        let cell = self.cell_snapshot_after(settings)?;
        let after = self.tally_content(&cell)?;
        let mut loads = cell.layout.nodes().iter().zip(&after.nodes);
        let holds_copies = loads.any(|(member, load)| member.id == node && load.held.files > 0);
        let files = match (after.current.unplaceable.files, after.old.unplaceable.files) {
            _ if !holds_copies => return Ok(()),
            (0, 0) => return Ok(()),
            (0, count) => format_count(count, "old version", "old versions"),
            (count, _) => format_count(count, "file", "files"),
        };
        let name = self.members.name_of(node);
        let what = format!("without {name}, too few nodes remain for the copies of {files}");
        let hint = "add a node first, or lower the replication factor with `cellfs copies N`";
        Err(CommandError::failed(what).hint(hint))
    }

    /// Returns the manifest head of the large file at a path. Blocking.
    pub fn large_file_at(&self, volume: &Volume, path: &VolumePath) -> Option<Oid> {
        let view = volume.view();
        let tip = history_tip(&view);
        let snapshot = self.volumes.history(volume).current_snapshot(&tip);
        let entry = snapshot.find(path).ok()??;
        (entry.kind == FileKind::Large).then_some(entry.blob)
    }

    pub(crate) fn slot_of_id(&self, query: &ObjectQuery) -> CommandResult<SlotReport> {
        let volume = self.volumes.require(query.volume.clone())?;
        let Cid::File(sha256) = query.id else {
            let what = "a git object has no slot: it is on every node of its volume";
            return Err(CommandError::failed(what));
        };
        self.keep.scan_with_items(&volume)?;
        let item = self.keep.item_by_sha256(&volume, sha256)?.ok_or_else(|| {
            let name = volume.name();
            let id = query.id;
            let what = format!("volume {name} has no object or current large file {id}");
            CommandError::failed(what).hint("cellfs object list")
        })?;
        self.slot_report(&volume, &item)
    }
}
