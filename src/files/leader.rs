//! Step 7 at both ends: finds the leader and hands it an operation, and serves such an operation.
//!
//! Invariants: a write leaves this node only after all of it has arrived and is approved. The leader
//! runs the steps again, and never forwards what was forwarded.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::LeaseId;
use cellfs_base::id::NodeId;
use cellfs_base::path::VolumePath;
use cellfs_base::timeouts;
use cellfs_network::peers::limit_silence;
use cellfs_network::request::{RequestStreams, RequestTable};
use cellfs_replication::levels::counting::rank_owners;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::Files;
use super::call::{ClientCredentials, FilesCall, VouchedGrant};
use super::error::{FilesError, FilesResult};
use super::link::{
    ACCEPTED, ForwardOperation, ForwardOutcome, ForwardedGrant, ForwardedOperation, LeaderLink,
};
use super::operation::{FilesSubject, PathContents, ReadTarget};
use super::upload::ReceivedBody;

/// The timeout grows by a second for each this many bytes that the leader has to receive and store.
const SLOWEST_BYTES_PER_SECOND: u64 = 256 << 10;

fn leader_timeout(demand: ConsistencyDemand, bodies: &[ReceivedBody]) -> Duration {
    let bytes: u64 = bodies.iter().map(ReceivedBody::size).sum();
    // The leader has the client's timeout for itself, and its refusal says more than silence.
    demand.timeout + timeouts::PROMPT_ANSWER + Duration::from_secs(bytes / SLOWEST_BYTES_PER_SECOND)
}

fn leader_lost(error: io::Error) -> FilesError {
    FilesError::LeaderLost(error.to_string())
}

fn forward_grant(call: &FilesCall, grant: &AccessGrant) -> ForwardedGrant {
    ForwardedGrant {
        name: grant.name.clone(),
        may_write: grant.rights >= AccessRights::Write,
        volume: call.volume.clone(),
        path: grant.path.as_bytes().to_vec(),
    }
}

/// A leader that has accepted, and waits for the operation.
pub(super) struct AcceptedLeader(NodeId, LeaderLink);

impl AcceptedLeader {
    /// Sends the operation with the content of its writes, and returns the leader's result.
    pub(super) async fn ask<T: DeserializeOwned>(
        &mut self,
        call: &mut FilesCall,
        operation: ForwardedOperation,
        bodies: &[ReceivedBody],
    ) -> FilesResult<T> {
        let Self(leader, link) = self;
        let demand = call.demand;
        let awaits_path_levels = call.awaits_path_levels;
        let exchange = async {
            link.send_json((demand, awaits_path_levels, operation))
                .await?;
            // A leader that refuses early stops reading, and its answer says why.
            if link.send_bodies(bodies).await.is_err() {
                let _perhaps_closed = link.finish().await;
            }
            link.receive_json().await
        };
        let answer = timeout(leader_timeout(demand, bodies), exchange).await;
        let answer = answer
            .map_err(|_| FilesError::LeaderSilent)?
            .map_err(leader_lost)?;
        call.leader = Some(*leader);
        answer
    }

    pub(super) async fn read(
        mut self,
        call: &mut FilesCall,
        grant: &AccessGrant,
        target: ReadTarget,
    ) -> FilesResult<PathContents> {
        let operation = ForwardedOperation::Read(target).within(grant);
        let mut contents = self.ask(call, operation, &[]).await?;
        if let PathContents::File {
            description,
            content,
            ..
        } = &mut contents
        {
            let received = self.1.receive_content(description.size).await;
            *content = received.map_err(leader_lost)?;
        }
        Ok(contents)
    }
}

impl Files {
    /// Connects to the first owner that accepts. Returns `None` if this node is to answer, which it
    /// also does if no owner accepts.
    pub(super) async fn find_leader(
        &self,
        call: &FilesCall,
        grant: &AccessGrant,
        subjects: &[FilesSubject<'_>],
    ) -> FilesResult<Option<AcceptedLeader>> {
        let is_forwarded = matches!(call.credentials, ClientCredentials::Forwarded(_));
        if call.demand.level != ConsistencyLevel::Leader || is_forwarded {
            return Ok(None);
        }
        let grant = forward_grant(call, grant);
        // Any node can judge safely, so the first path alone chooses the leader of a batch.
        let key = subjects
            .first()
            .map(|subject| subject.key())
            .unwrap_or_default();
        for owner in rank_owners(&call.volume, &key, self.backend.hosts(&call.volume)) {
            match self.backend.offer(owner, &grant).await {
                ForwardOutcome::LeadsHere => break,
                ForwardOutcome::Accepted(link) => return Ok(Some(AcceptedLeader(owner, link))),
                ForwardOutcome::Declined => {}
            }
        }
        Ok(None)
    }

    /// Connects to the holder of a lease. Returns `None` if this node is to get the lease and answer.
    pub(super) async fn find_holder(
        &self,
        call: &mut FilesCall,
        grant: &AccessGrant,
        lease: LeaseId,
    ) -> FilesResult<Option<AcceptedLeader>> {
        if matches!(call.credentials, ClientCredentials::Forwarded(_)) {
            return Ok(None);
        }
        for node in self.backend.list_writers(&call.volume, lease).await? {
            if let ForwardOutcome::Accepted(link) =
                self.backend.offer(node, &forward_grant(call, grant)).await
            {
                // The holder may have to sit out an election.
                call.demand.timeout = call.demand.timeout.max(timeouts::TRANSFER);
                return Ok(Some(AcceptedLeader(node, link)));
            }
        }
        Ok(None)
    }

    /// Adds the handlers of the members' requests.
    pub fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve_streams(self, Self::serve_operation);
    }

    /// Lets this node lead. The volumes must be open by then.
    pub fn begin_leading(&self) {
        self.may_lead.store(true, Ordering::Release);
    }

    async fn serve_operation(
        self: Arc<Self>,
        sender: NodeId,
        ForwardOperation(grant): ForwardOperation,
        RequestStreams { to, from }: RequestStreams,
    ) -> io::Result<()> {
        let link = LeaderLink(Box::new(tokio::io::join(from, to)));
        self.lead(sender, grant, link).await
    }

    /// Returns the credentials of a sender's client, or fails if this node cannot lead.
    fn accept_lead(&self, sender: NodeId, grant: &ForwardedGrant) -> io::Result<ClientCredentials> {
        if !self.may_lead.load(Ordering::Acquire) {
            return Err(io::Error::other("the node is starting"));
        }
        self.backend
            .check_write(ConsistencyLevel::Leader)
            .map_err(io::Error::other)?;
        if !self.backend.is_fit_to_lead(&grant.volume) {
            return Err(io::Error::other("the node is stopping, or behind"));
        }

        // A read-only member must not gain the right to write by vouching for a client.
        let rights = if grant.may_write && self.backend.may_write(sender) {
            AccessRights::Write
        } else {
            AccessRights::Read
        };
        Ok(ClientCredentials::Forwarded(VouchedGrant(AccessGrant {
            volume: Some(grant.volume.clone()),
            path: VolumePath::new(&grant.path).map_err(io::Error::other)?,
            ..AccessGrant::unscoped(&grant.name, rights)
        })))
    }

    /// Accepts an offer, and answers its operation.
    pub(super) async fn lead(
        &self,
        sender: NodeId,
        grant: ForwardedGrant,
        mut link: LeaderLink,
    ) -> io::Result<()> {
        let mut credentials = self.accept_lead(sender, &grant)?;
        link.0.write_u8(ACCEPTED).await?;
        let (demand, awaits_path_levels, mut operation) =
            limit_silence(timeouts::TRANSFER, link.receive_json()).await??;
        if let ClientCredentials::Forwarded(vouched) = &mut credentials {
            operation = ForwardedOperation::restrict(operation, &mut vouched.0);
        }
        let call = &mut FilesCall::new(credentials, grant.volume, demand);
        call.awaits_path_levels = awaits_path_levels;
        match operation {
            ForwardedOperation::InPresent(_) | ForwardedOperation::OfLink(..) => {
                return Err(io::ErrorKind::InvalidData.into());
            }
            ForwardedOperation::Stat(path, at) => {
                link.send_json(self.stat(call, path, at).await).await?;
            }
            ForwardedOperation::Write(operation) => {
                let result = self.write(call, operation, &mut link).await;
                link.send_json(result).await?;
            }
            ForwardedOperation::WriteOnce(operation, id) => {
                call.request_id = Some(id);
                let result = self.write(call, operation, &mut link).await;
                link.send_json(result).await?;
            }
            ForwardedOperation::Read(target) => {
                let mut result = self.read(call, target).await;
                let content = match &mut result {
                    Ok(PathContents::File { content, .. }) => Some(std::mem::take(content)),
                    _ => None,
                };
                link.send_json(result).await?;
                if let Some(content) = content {
                    link.serve_content(content).await?;
                }
            }
        }
        link.finish().await
    }
}
