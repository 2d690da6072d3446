//! Refuses a purge that a member of release 0.1.0 would apply to commits which this node lacks.
//!
//! That release then deletes other files with the same content, and names no later version. The file
//! `upgraded-members` lists the members that were last seen with a later release, one id a line.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use crate::base::durable;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{MemberInfo, MemberState};
use crate::services::blocking::Blocking;
use crate::services::members::state_keys::VERSION_KEY;
use crate::services::retention::RetentionService;
use crate::volume::Volume;

/// Both earlier releases report this version.
const EARLIER_VERSION: &str = "0.1.0";

fn file_of(service: &RetentionService) -> PathBuf {
    service.options.state.join("upgraded-members")
}

fn load(service: &RetentionService) -> BTreeSet<String> {
    let text = std::fs::read_to_string(file_of(service)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

fn is_upgraded(service: &RetentionService, member: &MemberInfo, stored: &BTreeSet<String>) -> bool {
    let gossiped = || {
        service
            .members
            .peers()?
            .state_value(member.node, VERSION_KEY)
    };
    match member.version.clone().or_else(gossiped) {
        Some(version) => version != EARLIER_VERSION,
        None => stored.contains(&member.node.to_string()),
    }
}

/// Stores which members are upgraded, for the times when they are away. Blocking.
pub(in crate::services::retention) fn remember(service: &RetentionService) {
    let (stored, members) = (load(service), service.members.others());
    let upgraded = members
        .iter()
        .filter(|it| is_upgraded(service, it, &stored));
    let upgraded: BTreeSet<String> = upgraded.map(|it| it.node.to_string()).collect();
    if upgraded != stored {
        let text: String = upgraded.iter().map(|id| format!("{id}\n")).collect();
        if let Err(error) = durable::replace(&file_of(service), text.as_bytes(), 0o600) {
            tracing::warn!(%error, "cannot store the releases of the members");
        }
    }
}

/// Fails if a member that is not upgraded may have commits that this node lacks.
pub(crate) async fn check_members(
    service: &Arc<RetentionService>,
    volume: &Volume,
) -> CommandResult<()> {
    let stored = service.blocking(|service| Ok(load(service))).await?;
    let is_behind = service.replication.behind(volume.name()) > 0;
    let mut members = service.members.others();
    members.retain(|it| {
        !it.read_only
            && (is_behind || it.state != MemberState::Alive)
            && !is_upgraded(service, it, &stored)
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
