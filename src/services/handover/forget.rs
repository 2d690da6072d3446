//! Serves `cellfs node forget`, which removes a member without a handover.

use cellfs_base::id::NodeId;
use cellfs_control::failure::{CommandError, CommandResult};

use super::HandoverService;
use crate::members::commands::{MemberEntry, member_info};
use crate::members::find_member;

impl HandoverService {
    /// Removes a node from the cell, and returns its entry.
    pub(crate) async fn forget(&self, node: &str, force: bool) -> CommandResult<MemberEntry> {
        let p = self.members.require_peers()?;
        let id = find_member(p, node)?;
        self.volumes.make_room().await?;
        if id != self.members.id()
            && let Err(error) = self.ordering.replace_voter(id).await
            && !force
        {
            let what = format!(
                "{} is a voter, and cannot be replaced now: {}",
                self.members.name_of(id),
                error.what
            );
            let hint = "start the other voters. If a majority is lost for good, add --force, and then run: cellfs order --recover";
            return Err(CommandError::failed(what).hint(hint));
        }
        let heads = self.heads_of(id);
        p.forget(id, heads).await?;
        let found = p.members().into_iter().find(|m| m.node == id);
        Ok(found.map(member_info).unwrap_or_default())
    }

    /// Encodes the latest locally accepted heads of a node, as an opaque note for the membership
    /// log.
    pub(crate) fn heads_of(&self, id: NodeId) -> Vec<u8> {
        let mut heads = Vec::new();
        for v in self.volumes.all() {
            for h in v.view().heads.iter().filter(|h| h.node == id) {
                heads.push((v.name().clone(), h.id.to_string()));
            }
        }
        postcard::to_stdvec(&heads).unwrap_or_default()
    }
}
