//! Refuses a purge that a member of release 0.1.0 would apply to commits which this node lacks.
//!
//! That release then deletes other files with the same content, and names no later version. The file
//! `upgraded-members` lists the members that were last seen with a later release, one id a line.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::base::durable;
use crate::base::sync::lock;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{MemberInfo, MemberState};
use crate::node::NodeInner;
use crate::node::member_state::VERSION_KEY;
use crate::volume::Volume;

/// Both earlier releases report this version.
const EARLIER_VERSION: &str = "0.1.0";

fn file_of(node: &NodeInner) -> PathBuf {
    node.state_dir().join("upgraded-members")
}

fn load(node: &NodeInner) -> BTreeSet<String> {
    let text = std::fs::read_to_string(file_of(node)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

fn is_upgraded(node: &NodeInner, member: &MemberInfo, stored: &BTreeSet<String>) -> bool {
    let gossiped = || node.peers()?.state_value(member.node, VERSION_KEY);
    match member.version.clone().or_else(gossiped) {
        Some(version) => version != EARLIER_VERSION,
        None => stored.contains(&member.node.to_string()),
    }
}

/// Stores which members are upgraded, for the times when they are away. Blocking.
pub(in crate::node::retention) fn remember(node: &NodeInner) {
    let (stored, members) = (load(node), node.other_members());
    let upgraded = members.iter().filter(|it| is_upgraded(node, it, &stored));
    let upgraded: BTreeSet<String> = upgraded.map(|it| it.node.to_string()).collect();
    if upgraded != stored {
        let text: String = upgraded.iter().map(|id| format!("{id}\n")).collect();
        if let Err(error) = durable::replace(&file_of(node), text.as_bytes(), 0o600) {
            tracing::warn!(%error, "cannot store the releases of the members");
        }
    }
}

/// Fails if a member that is not upgraded may have commits that this node lacks.
pub(super) async fn check_members(node: &NodeInner, volume: &Volume) -> CommandResult<()> {
    let stored = node.blocking(|node| Ok(load(node))).await?;
    let is_behind = lock(&node.behind)
        .get(volume.name())
        .is_some_and(|it| *it > 0);
    let mut members = node.other_members();
    members.retain(|it| {
        !it.read_only
            && (is_behind || it.state != MemberState::Alive)
            && !is_upgraded(node, it, &stored)
    });
    if members.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = members.into_iter().map(|member| member.name).collect();
    let what = format!(
        "nothing was purged: these members were last seen with release {EARLIER_VERSION} and may \
         have unsent work, of which that release would delete too much: {}",
        names.join(", ")
    );
    Err(CommandError::failed(what).hint(
        "start them and let them sync, upgrade them, or remove them with: cellfs forget NODE",
    ))
}
