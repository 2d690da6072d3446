//! The node's backend for the git gateway.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;

use super::NodeInner;
use super::before_accept::WriteProposal;
use crate::base::access::{AccessGrant, AccessRights};
use crate::base::id::VolumeName;
use crate::base::ref_update::{FetchReport, PushAdvertisement};
use crate::gateways::git::{
    FetchVerdict, GitHost, GitRefusal, RequestedRefUpdate, UploadPackRequest,
};
use crate::volume::{Volume, VolumeResult};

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
    Ok(FetchVerdict {
        unexported,
        brings_pointers,
    })
}

#[async_trait]
impl GitHost for GatewayBackend {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.0.authorize(token)
    }

    async fn repo(&self, name: &VolumeName, create: bool) -> Result<PathBuf, GitRefusal> {
        if let Some(v) = self.0.volume(name) {
            return Ok(v.repo().path().to_owned());
        }
        if let Some(why) = self.0.open_failures().get(name) {
            return Err(failed(why));
        }
        if !create {
            return Err(GitRefusal::NotFound(name.clone()));
        }
        let n = name.clone();
        let v = self
            .0
            .blocking(move |node| node.open_volume(&n))
            .await
            .map_err(failed)?;
        Ok(v.repo().path().to_owned())
    }

    async fn publish_main(&self, name: &VolumeName) -> Result<(), GitRefusal> {
        let v = self
            .0
            .volume(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))?;
        self.0.publish_main(&v).await.map_err(failed)
    }

    async fn screen_fetch(
        &self,
        name: &VolumeName,
        fetch: UploadPackRequest,
    ) -> Result<FetchVerdict, GitRefusal> {
        let volume = self
            .0
            .volume(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))?;
        let screened = tokio::task::spawn_blocking(move || screen_fetch(&volume, &fetch));
        screened.await.map_err(failed)?.map_err(failed)
    }

    async fn advertise_for_push(
        &self,
        name: &VolumeName,
    ) -> Result<Option<PushAdvertisement>, GitRefusal> {
        let Some(volume) = self.0.volume(name) else {
            return Ok(None);
        };
        let shown = tokio::task::spawn_blocking(move || volume.advertise_for_push());
        shown.await.map_err(failed)?.map(Some).map_err(failed)
    }

    async fn note_fetch(&self, name: &VolumeName, fetch: FetchReport) {
        if let Some(volume) = self.0.volume(name)
            && let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || volume.note_fetch(fetch)).await
        {
            tracing::warn!(volume = %name, %error, "cannot note the position of a git client");
        }
    }

    async fn precheck_push(
        &self,
        name: &VolumeName,
        grant: &AccessGrant,
        updates: &[RequestedRefUpdate],
        quarantine: Option<&Path>,
    ) -> Result<(), String> {
        let repo = self.repo(name, false).await.map_err(|e| e.to_string())?;
        let proposal = WriteProposal::new("push", name, &grant.name);
        let proposal = proposal.with_refs(updates, &repo, quarantine);
        self.0.before_accept(&proposal).await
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
        if self.0.leaving.load(Ordering::SeqCst) {
            return all("this node is leaving the cell".to_owned());
        }
        let Some(v) = self.0.volume(name) else {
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
