//! Declares and serves `cellfs copies`, `node tags` and `node scrub`, and the questions of `cellfs info` about copies.

use std::sync::Arc;

use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::objects::commands::ObjectQuery;
use cellfs_cell::volumes::commands::PathRequest;
use cellfs_control::command;
use cellfs_control::table::CommandTable;
use serde::{Deserialize, Serialize};

use super::placement::PlacementService;
use super::reports::{
    LayoutReport, MemberTags, PinReport, PlacementReport, SlotReport, VolumeScrubReport,
};
use super::scrub::ScrubService;

/// Sets or removes the pin rule for a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// A file or a directory.
    pub path: VolumePath,
    /// Whether to retain the path's large files. Absent removes the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<bool>,
}
command!(PinCommand, "pin" => PinReport, NO_TIMEOUT);

/// The parameters of `cellfs node tags`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagsCommand {
    /// The node's new tags. Absent leaves the tags unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<Vec<String>>,
}
command!(TagsCommand, "tags" => Vec<MemberTags>);

/// A change of the layout. Absent fields stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutChange {
    /// The cell's number of copies.
    pub copies: Option<CopyNumber>,
    /// The seconds of absence after which a node's copies are made anew.
    pub heal_after: Option<u64>,
    /// The node that the following fields change, by name or id. Defaults to the answering node.
    pub node: Option<String>,
    /// The node's weight in bytes.
    pub weight: Option<u64>,
    /// The node's zone.
    pub zone: Option<String>,
    /// Return to the weight and zone that the node has by its own options.
    pub reset: bool,
    /// Whether the node drains.
    pub draining: Option<bool>,
    /// Nodes that a plan is to assume.
    pub add: Vec<PlannedNode>,
}

/// A node that has not joined yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedNode {
    /// The weight in bytes.
    pub weight: u64,
    /// The zone.
    pub zone: Option<String>,
}

/// Lists the large files at a path, and the nodes that hold them.
#[derive(Debug, Serialize, Deserialize)]
pub struct WhereCommand(pub PathRequest);
command!(WhereCommand, "where" => PlacementReport);

/// Changes the layout, and reports on it. The report visits every large file.
#[derive(Debug, Serialize, Deserialize)]
pub struct LayoutCommand {
    /// The change, which may be empty.
    pub change: LayoutChange,
    /// Whether to only report the layout that the change would give.
    pub plan: bool,
}
command!(LayoutCommand, "placement layout" => LayoutReport, NO_TIMEOUT);

/// Returns the owners of an object, or of a large file by its content.
#[derive(Debug, Serialize, Deserialize)]
pub struct ContentSlotCommand(pub ObjectQuery);
command!(ContentSlotCommand, "placement slot-of-id" => SlotReport, NO_TIMEOUT);

/// Verifies the stored content, and fetches damaged parts again.
#[derive(Debug, Serialize, Deserialize)]
pub struct ScrubCommand;
command!(ScrubCommand, "scrub" => Vec<VolumeScrubReport>, NO_TIMEOUT);

impl PlacementService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add(self, |this, WhereCommand(path)| async move {
            this.whereabouts(path).await
        });
        table.add(self, |this, command| async move { this.pin(command).await });
        table.add(self, |this, tags| async move { this.tags(tags).await });
        table.add(self, |this, command| async move {
            this.change_layout(command).await
        });
        table.add(self, |this, ContentSlotCommand(query)| async move {
            this.refresh_claims().await;
            this.blocking(move |this| this.slot_of_id(&query)).await
        });
    }
}

impl ScrubService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_blocking(self, |this, ScrubCommand| this.scrub_all());
    }
}
