//! The node's volumes behind the git gateway.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::ref_update::{FetchReport, PushAdvertisement, RequestedRefUpdate};
use cellfs_cell::approval::{ApprovalService, WriteProposal};
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::tokens::TokenService;
use cellfs_cell::volumes::VolumeService;
use cellfs_cell::volumes::incoming_room::IncomingRoom;
use cellfs_pushes::check_object_sizes;
use cellfs_replication::levels::LevelService;
use cellfs_retention::purge::progress::wait_until_purged;
use cellfs_volume::{Volume, VolumeResult};
use futures::future::BoxFuture;

use super::{
    FetchVerdict, GitHost, GitRefusal, GitResult, MissingVolume, PushAdmission, PushOutcome,
    UploadPackRequest,
};

/// How long a request waits for a purge on this node.
const PURGE_WAIT: Duration = Duration::from_secs(20);

/// The services that the git gateway needs.
pub struct GitBackend {
    /// Decides what a token permits.
    pub tokens: Arc<TokenService>,
    /// This node's rights, and the other members.
    pub members: Arc<MemberService>,
    /// The open volumes.
    pub volumes: Arc<VolumeService>,
    /// Runs the command of `--before-accept`.
    pub approval: Arc<ApprovalService>,
    /// Waits for the levels of pushed files.
    pub levels: Arc<LevelService>,
}

cellfs_base::opaque_debug!(GitBackend);

impl GitBackend {
    fn volume(&self, name: &VolumeName) -> GitResult<Arc<Volume>> {
        self.volumes
            .get(name)
            .ok_or_else(|| GitRefusal::NotFound(name.clone()))
    }

    /// Runs `work` with a volume on a blocking thread.
    async fn with_volume<T: Send + 'static>(
        &self,
        name: &VolumeName,
        work: impl FnOnce(&Arc<Volume>) -> VolumeResult<T> + Send + 'static,
    ) -> GitResult<T> {
        let done = self.volume(name)?.blocking(|volume| Ok(work(volume))).await;
        done.map_err(failed)?.map_err(failed)
    }

    /// Applies a push, and waits for the levels of its files. An error refuses all updates.
    async fn apply_push(
        &self,
        name: &VolumeName,
        grant: &AccessGrant,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> GitResult<PushOutcome> {
        if self.members.is_leaving() {
            return Err(failed("this node is leaving the cell"));
        }

        let volume = self.volume(name)?;
        let before = volume.view();
        let is_admin = grant.rights >= AccessRights::Admin;
        let asked = updates.clone();
        let pushing = self.with_volume(name, move |volume| {
            if !is_admin && volume.pushes.rewrites_default_branch(&asked)? {
                let why = "a forced push of the default branch needs a token with --rights admin";
                return Ok(vec![Err(why.to_owned()); asked.len()]);
            }
            volume.push(asked, atomic)
        });
        let verdicts = pushing.await?;

        // The refs have moved, so nothing that follows may fail the push.
        let decided = updates.into_iter().zip(&verdicts);
        let accepted = decided.filter_map(|(update, verdict)| verdict.is_ok().then_some(update));
        let waiting = self
            .levels
            .await_push_levels(&volume, before, accepted.collect());
        let warnings = waiting.await.unwrap_or_else(|error| {
            let why = error.what;
            vec![format!(
                "the push stays, but its level cannot be checked: {why}"
            )]
        });
        Ok(PushOutcome { verdicts, warnings })
    }
}

fn failed(e: impl std::fmt::Display) -> GitRefusal {
    GitRefusal::Failed(e.to_string())
}

fn screen_fetch(volume: &Volume, fetch: &UploadPackRequest) -> VolumeResult<FetchVerdict> {
    let named = [fetch.wants.as_slice(), &fetch.haves].concat();
    let mut unexported = HashSet::from_iter(volume.export.unexported_objects(named.clone())?);
    let is_allowed =
        |unexported: &HashSet<_>| !fetch.wants.iter().any(|id| unexported.contains(id));
    if !is_allowed(&unexported) {
        // The client may have the id from another node, ahead of this node's refs.
        volume.publish_main()?;
        unexported = HashSet::from_iter(volume.export.unexported_objects(named)?);
    }

    let mut verdict = FetchVerdict::default();
    if is_allowed(&unexported) {
        let mut haves = fetch.haves.clone();
        haves.retain(|id| !unexported.contains(id));
        verdict.brings_pointers = volume
            .export
            .brings_pointers(&fetch.wants, haves.first().copied())?;
        let cut_ms = volume.remover.fetch_reaches_cut(&fetch.wants, &haves)?;
        verdict.history_from = cut_ms.map(|ms| i64::try_from(ms / 1000).unwrap_or(i64::MAX));
    }
    verdict.unexported = unexported;
    Ok(verdict)
}

impl GitHost for GitBackend {
    fn access(&self, token: &str) -> Option<AccessGrant> {
        self.tokens.authorize(token)
    }

    fn volume_id(&self, name: VolumeName) -> VolumeName {
        self.volumes.live_id_of(name)
    }

    fn repo<'a>(
        &'a self,
        name: &'a VolumeName,
        missing: MissingVolume,
    ) -> BoxFuture<'a, GitResult<PathBuf>> {
        Box::pin(async move {
            let create = missing == MissingVolume::Create;
            let receipt = self.volumes.await_receipt(name).await;
            receipt.map_err(|error| GitRefusal::Busy(error.to_string()))?;
            if let Some(volume) = self.volumes.get(name) {
                let purged = wait_until_purged(&volume, PURGE_WAIT).await;
                purged.map_err(GitRefusal::Busy)?;
                return Ok(volume.repo.path().to_owned());
            }
            if let Some(why) = self.volumes.open_failures().get(name) {
                return Err(failed(why));
            }

            let name = name.clone();
            let roles = &self.volumes.roles;
            if roles.is_removed(&name) {
                return Err(GitRefusal::NotFound(name));
            }
            if let Some(choice) = roles.volume_hosts(&name)
                && !self.volumes.stores(&name)
                && (choice.private || !create)
            {
                return Err(GitRefusal::Elsewhere {
                    hosts: roles.host_names(&name).unwrap_or_default(),
                    volume: name,
                    is_private: choice.private,
                });
            }
            if !create {
                return Err(GitRefusal::NotFound(name));
            }
            let volume = self
                .volumes
                .blocking(move |volumes| volumes.open_or_create(&name))
                .await
                .map_err(failed)?;
            // A push makes this node a guest of a volume that other nodes store.
            let receipt = self.volumes.await_receipt(volume.name()).await;
            receipt.map_err(|error| GitRefusal::Busy(error.to_string()))?;
            Ok(volume.repo.path().to_owned())
        })
    }

    fn publish_main<'a>(&'a self, name: &'a VolumeName) -> BoxFuture<'a, GitResult<()>> {
        Box::pin(async move {
            let volume = self.volume(name)?;
            self.volumes.publish_main(&volume).await.map_err(failed)
        })
    }

    fn screen_fetch<'a>(
        &'a self,
        name: &'a VolumeName,
        fetch: UploadPackRequest,
    ) -> BoxFuture<'a, GitResult<FetchVerdict>> {
        Box::pin(async move {
            self.with_volume(name, move |volume| screen_fetch(volume, &fetch))
                .await
        })
    }

    fn advertise_for_push<'a>(
        &'a self,
        name: &'a VolumeName,
    ) -> BoxFuture<'a, GitResult<Option<PushAdvertisement>>> {
        Box::pin(async move {
            match self
                .with_volume(name, |volume| volume.advertise_for_push())
                .await
            {
                Err(GitRefusal::NotFound(_)) => Ok(None),
                shown => shown.map(Some),
            }
        })
    }

    fn note_fetch<'a>(&'a self, name: &'a VolumeName, fetch: FetchReport) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Err(error) = self
                .with_volume(name, |volume| volume.note_fetch(fetch))
                .await
            {
                tracing::warn!(volume = %name, %error, "cannot note the position of a git client");
            }
        })
    }

    fn begin_push<'a>(
        &'a self,
        name: &'a VolumeName,
        shallow: Vec<Oid>,
    ) -> BoxFuture<'a, GitResult<PushAdmission>> {
        Box::pin(async move {
            let room = IncomingRoom::for_objects(&self.volumes, name);
            let admit = move |volume: &Arc<Volume>| {
                let lease = volume.repo.lease();
                let accepts_shallow = !volume.remover.removals()?.points.is_empty();
                if accepts_shallow {
                    volume.remover.expect_shallow_commits(shallow)?;
                }
                Ok(PushAdmission {
                    guard: Some(Arc::new(lease)),
                    accepts_shallow,
                    room: Some(room),
                })
            };
            self.with_volume(name, admit).await
        })
    }

    fn precheck_push<'a>(
        &'a self,
        name: &'a VolumeName,
        grant: &'a AccessGrant,
        updates: &'a [RequestedRefUpdate],
        quarantine: Option<&'a Path>,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let repo = self
                .repo(name, MissingVolume::Refuse)
                .await
                .map_err(|e| e.to_string())?;
            if let Some(dir) = quarantine.map(Path::to_owned) {
                // git has added an index, and the bases of a thin pack.
                let room = IncomingRoom::for_objects(&self.volumes, name);
                room.check().await.map_err(|error| error.to_string())?;

                let objects = dir.clone();
                let sizes = self.with_volume(name, move |_| Ok(check_object_sizes(&objects)));
                sizes.await.map_err(|e| e.to_string())??;

                let found =
                    self.with_volume(name, move |volume| volume.remover.find_purged_in(&dir));
                if let Some(blob) = found.await.map_err(|e| e.to_string())? {
                    return Err(format!(
                        "this push would bring back content that was purged (blob {blob}). \
                     Clone again, and cherry-pick your own commits into the new clone"
                    ));
                }
            }
            let proposal = WriteProposal::new("push", name, &grant.name);
            let proposal = proposal.with_refs(updates, &repo, quarantine);
            self.approval.before_accept(&proposal).await
        })
    }

    fn push<'a>(
        &'a self,
        name: &'a VolumeName,
        grant: &'a AccessGrant,
        updates: Vec<RequestedRefUpdate>,
        atomic: bool,
    ) -> BoxFuture<'a, PushOutcome> {
        Box::pin(async move {
            let count = updates.len();
            let pushed = self.apply_push(name, grant, updates, atomic).await;
            pushed.unwrap_or_else(|error| PushOutcome {
                verdicts: vec![Err(error.to_string()); count],
                warnings: Vec::new(),
            })
        })
    }
}
