//! The node's backend for the git gateway.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::NodeInner;
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::id::{Oid, VolumeName};
use crate::base::ref_update::{FetchReport, PushAdvertisement};
use crate::interfaces::git::{
    FetchVerdict, GitHost, GitRefusal, PushAdmission, RequestedRefUpdate, UploadPackRequest,
};
use crate::services::approval::WriteProposal;
use crate::services::blocking::Blocking;
use crate::volume::{Volume, VolumeResult};

/// How long a request waits for a purge on this node.
const PURGE_WAIT: Duration = Duration::from_secs(20);

/// Gives the git and git-lfs gateways access to the node's volumes.
#[derive(Debug)]
pub(super) struct GatewayBackend(pub(super) Arc<NodeInner>);

fn failed(e: impl std::fmt::Display) -> GitRefusal {
    GitRefusal::Failed(e.to_string())
}

fn screen_fetch(volume: &Volume, fetch: &UploadPackRequest) -> VolumeResult<FetchVerdict> {
    let named = [fetch.wants.as_slice(), &fetch.haves].concat();
    let mut unexported = HashSet::from_iter(volume.unexported_objects(named.clone())?);
    let is_allowed =
        |unexported: &HashSet<_>| !fetch.wants.iter().any(|id| unexported.contains(id));
    if !is_allowed(&unexported) {
        // The client may have the id from another node, ahead of this node's refs.
        volume.publish_main()?;
        unexported = HashSet::from_iter(volume.unexported_objects(named)?);
    }
    let have = fetch.haves.iter().find(|id| !unexported.contains(*id));
    let brings_pointers =
        is_allowed(&unexported) && volume.brings_pointers(&fetch.wants, have.copied())?;
    let haves: Vec<_> = fetch
        .haves
        .iter()
        .filter(|id| !unexported.contains(*id))
        .copied()
        .collect();
    let cut_ms = is_allowed(&unexported).then(|| volume.fetch_reaches_cut(&fetch.wants, &haves));
    Ok(FetchVerdict {
        history_from: cut_ms
            .transpose()?
            .flatten()
            .map(|ms| i64::try_from(ms / 1000).unwrap_or(i64::MAX)),
        unexported,
        brings_pointers,
    })
}

#[async_trait]
impl GitHost for GatewayBackend {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.0.tokens.authorize(token)
    }

    async fn repo(&self, name: &VolumeName, create: bool) -> Result<PathBuf, GitRefusal> {
        if let Some(v) = self.0.volumes.get(name) {
            self.0
                .retention
                .wait_until_purged(&v, PURGE_WAIT)
                .await
                .map_err(GitRefusal::Busy)?;
            return Ok(v.repo().path().to_owned());
        }
        if let Some(why) = self.0.volumes.open_failures().get(name) {
            return Err(failed(why));
        }
        if !create {
            return Err(GitRefusal::NotFound(name.clone()));
        }
        let n = name.clone();
        let v = self
            .0
            .blocking(move |node| node.volumes.open(&n))
            .await
            .map_err(failed)?;
        Ok(v.repo().path().to_owned())
    }

    async fn publish_main(&self, name: &VolumeName) -> Result<(), GitRefusal> {
        let v = self
            .0
            .volumes
            .get(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))?;
        self.0.volumes.publish_main(&v).await.map_err(failed)
    }

    async fn screen_fetch(
        &self,
        name: &VolumeName,
        fetch: UploadPackRequest,
    ) -> Result<FetchVerdict, GitRefusal> {
        let volume = self
            .0
            .volumes
            .get(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))?;
        let screened = tokio::task::spawn_blocking(move || screen_fetch(&volume, &fetch));
        screened.await.map_err(failed)?.map_err(failed)
    }

    async fn advertise_for_push(
        &self,
        name: &VolumeName,
    ) -> Result<Option<PushAdvertisement>, GitRefusal> {
        let Some(volume) = self.0.volumes.get(name) else {
            return Ok(None);
        };
        let shown = tokio::task::spawn_blocking(move || volume.advertise_for_push());
        shown.await.map_err(failed)?.map(Some).map_err(failed)
    }

    async fn note_fetch(&self, name: &VolumeName, fetch: FetchReport) {
        if let Some(volume) = self.0.volumes.get(name)
            && let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || volume.note_fetch(fetch)).await
        {
            tracing::warn!(volume = %name, %error, "cannot note the position of a git client");
        }
    }

    async fn begin_push(
        &self,
        name: &VolumeName,
        shallow: Vec<Oid>,
    ) -> Result<PushAdmission, GitRefusal> {
        let volume = self
            .0
            .volumes
            .get(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))?;
        let admit = move || -> VolumeResult<_> {
            let lease = volume.repo().lease();
            let accepts_shallow = !volume.gaps()?.points.is_empty();
            if accepts_shallow {
                volume.expect_shallow_commits(shallow)?;
            }
            Ok(PushAdmission {
                guard: Some(Arc::new(lease)),
                accepts_shallow,
            })
        };
        tokio::task::spawn_blocking(admit)
            .await
            .map_err(failed)?
            .map_err(failed)
    }

    async fn precheck_push(
        &self,
        name: &VolumeName,
        grant: &AccessGrant,
        updates: &[RequestedRefUpdate],
        quarantine: Option<&Path>,
    ) -> Result<(), String> {
        let repo = self.repo(name, false).await.map_err(|e| e.to_string())?;
        if let Some((volume, dir)) = self.0.volumes.get(name).zip(quarantine.map(Path::to_owned)) {
            let found = tokio::task::spawn_blocking(move || volume.find_purged_in(&dir)).await;
            if let Some(blob) = found
                .map_err(|e| e.to_string())?
                .map_err(|e| e.to_string())?
            {
                return Err(format!(
                    "this push would bring back content that was purged (blob {blob}). \
                     Clone again, and cherry-pick your own commits into the new clone"
                ));
            }
        }
        let proposal = WriteProposal::new("push", name, &grant.name);
        let proposal = proposal.with_refs(updates, &repo, quarantine);
        self.0.approval.before_accept(&proposal).await
    }

    async fn push(
        &self,
        name: &VolumeName,
        grant: &AccessGrant,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> Vec<Result<(), String>> {
        let count = updates.len();
        let all = |why: String| vec![Err(why); count];
        if self.0.members.is_leaving() {
            return all("this node is leaving the cell".to_owned());
        }
        let Some(v) = self.0.volumes.get(name) else {
            return all(format!("there is no volume {name}"));
        };
        let is_admin = grant.rights >= AccessRights::Admin;
        let done = tokio::task::spawn_blocking(move || {
            if !is_admin && v.rewrites_default_branch(&updates)? {
                let why = "a forced push of the default branch needs a token with --rights admin";
                return Ok(vec![Err(why.to_owned()); count]);
            }
            v.push(updates, atomic)
        })
        .await;
        match done {
            Ok(Ok(verdicts)) => verdicts,
            Ok(Err(e)) => all(e.to_string()),
            Err(e) => all(e.to_string()),
        }
    }
}
