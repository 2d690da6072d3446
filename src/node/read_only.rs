//! Refuses changes on a node that may not write.

use super::NodeInner;
use crate::control::failure::{CommandError, CommandResult};

impl NodeInner {
    /// Fails unless the other members accept changes from this node.
    pub(super) fn require_writer(&self) -> CommandResult<()> {
        if self.require_peers()?.may_write(self.id()) {
            return Ok(());
        }
        Err(
            CommandError::refused("this node is no longer a member of the cell")
                .hint("run the command on a member"),
        )
    }
}
