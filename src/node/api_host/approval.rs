//! Describes an HTTP write to the command of `--before-accept`.

use std::sync::Arc;

use super::files::spool;
use crate::base::access::AccessGrant;
use crate::base::id::VolumeName;
use crate::interfaces::api::{ApiError, ApiResult, FileChange, ProposedWrite, ReceivedBody};
use crate::node::NodeInner;
use crate::services::approval::WriteProposal;

impl NodeInner {
    pub(super) async fn approve(
        self: &Arc<Self>,
        grant: &AccessGrant,
        volume: &VolumeName,
        write: ProposedWrite<'_>,
    ) -> ApiResult<()> {
        if self.options.before_accept.is_none() {
            return Ok(());
        }
        let (action, body) = match write {
            ProposedWrite::File(_, FileChange::Write(body)) => ("put", Some(body)),
            ProposedWrite::File(_, FileChange::MakeDirectory) => ("mkdir", None),
            ProposedWrite::File(_, FileChange::Delete { .. }) => ("delete", None),
            ProposedWrite::File(_, FileChange::Transfer { is_copy: true, .. }) => ("copy", None),
            ProposedWrite::File(_, FileChange::Transfer { .. }) => ("rename", None),
            ProposedWrite::Object(_, Some(body)) => ("put-object", Some(body)),
            ProposedWrite::Object(_, None) => ("delete-object", None),
        };
        let mut proposal = WriteProposal::new(action, volume, &grant.name);
        match write {
            ProposedWrite::File(path, change) => {
                proposal.path = Some(path.clone());
                if let FileChange::Transfer { to, .. } = change {
                    proposal.to = Some(to.clone());
                }
            }
            ProposedWrite::Object(id, _) => proposal.id = id.map(|id| id.to_string()),
        }
        // A short body gets a file of its own, which must outlive the command.
        let copy;
        (proposal.content, proposal.size) = match body {
            None => (None, None),
            Some(ReceivedBody::Spooled(path, len)) => (Some(path.to_path_buf()), Some(*len)),
            Some(ReceivedBody::Buffered(bytes)) => {
                let (volume, body) = (
                    self.api_volume(volume)?,
                    ReceivedBody::Buffered(bytes.clone()),
                );
                let write =
                    move |node: &Arc<Self>| spool(&*node.volumes.large_file_index(&volume)?, body);
                copy = self.api_blocking(write).await?;
                (Some(copy.to_path_buf()), Some(bytes.len() as u64))
            }
        };
        let verdict = self.approval.before_accept(&proposal).await;
        verdict.map_err(|message| {
            ApiError::forbidden(
                message,
                "the node's --before-accept command refused the write",
            )
        })
    }
}
