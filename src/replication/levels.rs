//! Consistency levels on a running node: asks members to confirm writes and to name versions.
//!
//! `confirm` waits until a write is durable on enough nodes, `versions` brings newer versions
//! here before a read, `sync` serves the command, and `answer` is the side of the asked member.
//! `counting` does the counting, `all_files` sums up a whole view, and `creation` waits for a new volume.
//! `by_attribute` waits for the levels of the paths that HTTP, SFTP or a push has written. `damage` names what this node has lost.
//!
//! Invariants: no wait outlasts its deadline, and giving up changes nothing. Threads: the runtime,
//! with disk access on blocking threads.

pub mod all_files;
mod answer;
pub mod by_attribute;
pub mod commands;
pub(crate) mod confirm;
pub mod counting;
mod creation;
mod damage;
mod objects;
pub mod reports;
mod stat;
mod sync;
mod versions;
pub mod wire;

use std::sync::Arc;
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_cell::inventory::InventoryService;
use cellfs_cell::members::MemberService;
use cellfs_cell::objects::ObjectService;
use cellfs_cell::roles::RoleService;
use cellfs_cell::volumes::{MountedFolders, VolumeService};
use cellfs_content::holds::HoldReviewer;
use cellfs_content::keep::KeepService;
use cellfs_content::pass_trigger::PassTrigger;
use cellfs_content::placement::PlacementService;
use cellfs_network::peers::MemberInfo;
use cellfs_network::request::RequestError;
use tokio_util::sync::CancellationToken;

use self::reports::LackingNode;

/// Pause before a member is asked again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The most nodes that a report names.
const NAMED_MAX: usize = 32;

const REASON_SILENT: &str = "no answer yet";
const REASON_BEHIND: &str = "still receiving";
const REASON_FULL: &str = "its disk is full";
/// The name of the content and the remedy follow.
const REASON_DAMAGED: &str = "it has a damaged copy of";

/// Waits until writes have reached their level, and answers the members that wait.
pub struct LevelService {
    pub(crate) stop: CancellationToken,
    pub(crate) members: Arc<MemberService>,
    pub(crate) roles: Arc<RoleService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) objects: Arc<ObjectService>,
    pub(crate) inventory: Arc<InventoryService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) placement: Arc<PlacementService>,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) holds: Arc<HoldReviewer>,
    pub(crate) folders: Arc<dyn MountedFolders>,
}

cellfs_base::opaque_debug!(LevelService);

/// Words a failed request for the report of a level.
fn describe_failure(error: &RequestError) -> String {
    match error {
        RequestError::Unreachable => "not connected".to_owned(),
        RequestError::Silent => REASON_SILENT.to_owned(),
        other => other.to_string(),
    }
}

/// Lists the members for which `reason` gives one.
fn name_lacking<T: ToString>(
    members: &[MemberInfo],
    reason: impl Fn(NodeId) -> Option<T>,
) -> Vec<LackingNode> {
    let describe = |member: &MemberInfo| {
        Some(LackingNode {
            reason: reason(member.node)?.to_string(),
            node: member.node.to_string(),
            name: member.name.clone(),
        })
    };
    let lacking = members.iter().filter_map(describe);
    lacking.take(NAMED_MAX).collect()
}
