//! Fetches the content of the objects that this node is to keep while they have no number of copies.
//!
//! Tasks: one job, which also copies the catalogs and sleeps while nothing changes.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::sleep;

use super::PlacementService;
use crate::base::config::KeepPolicy;
use crate::base::copy_number::CopyNumber;
use crate::base::id::VolumeName;
use crate::base::jobs;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::feed::FeedCursor;
use crate::services::blocking::Blocking;
use crate::services::objects::catalog::{CatalogEntry, ObjectFate};
use crate::services::objects::spread::GOSSIP_KEY;
use crate::storage::chunk::Sha256;
use crate::volume::{Volume, VolumeResult};

/// Prefix of a gossip key for each volume with objects. A volume without commits is not announced
/// in any other way.
pub(crate) const VOLUME_KEY_PREFIX: &str = "objects/";
/// The objects that are looked up at once.
const CONCURRENCY: usize = 8;
/// Pause before failed work is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub(crate) async fn run(service: Arc<PlacementService>) {
    let (mut examined, mut wanted) = (FeedCursor::default(), Vec::new());
    let fetches_objects =
        || service.roles.cell_copies() == CopyNumber::All && !service.roles.is_going();
    let mut is_fetching = fetches_objects();
    loop {
        let is_complete =
            service.objects.copy_changed_catalogs().await & share_volume_names(&service).await;
        // Without a number of copies, this task fetches the objects. With one, the placement does.
        if !std::mem::replace(&mut is_fetching, fetches_objects()) && is_fetching {
            examined = FeedCursor::default();
        }
        while examined != service.objects.catalog.end() {
            service.passes.request_pass();
            let page = service.objects.catalog.page_after(examined);
            examined = page.next;
            let is_wanted = |it: &CatalogEntry| {
                it.fate != ObjectFate::Deleted
                    && is_fetching
                    && service.roles.shown_keep_policy() == KeepPolicy::All
            };
            wanted.extend(page.entries.into_iter().filter(is_wanted));
        }
        if let Some(peers) = service.members.peers().filter(|_| !examined.is_at_start())
            && let Err(error) = peers.set_state(GOSSIP_KEY, &examined.to_string())
        {
            jobs::note_error("cannot gossip the object catalog", error);
        }
        wanted = service.request_objects(wanted).await;
        jobs::note_run();
        tokio::select! {
        () = service.objects.sync.changed.notified() => {}
                        () = sleep(RETRY_INTERVAL), if !is_complete || !wanted.is_empty() => {}
                    }
    }
}

/// Gossips the names of the volumes that have only objects, and opens those of other members.
/// Returns false if a volume has to be tried again.
pub(crate) async fn share_volume_names(service: &Arc<PlacementService>) -> bool {
    let Some(peers) = service.members.peers() else {
        return false;
    };
    let mut is_complete = true;
    for volume in service
        .volumes
        .all()
        .iter()
        .filter(|it| it.view().heads.is_empty())
    {
        let key = format!("{VOLUME_KEY_PREFIX}{}", volume.name());
        if peers.own_state(&key).is_none()
            && !service
                .objects
                .catalog
                .batch_after(volume.name(), None)
                .is_empty()
        {
            is_complete &= peers.set_state(&key, "").is_ok();
        }
    }
    for (peer, state) in peers.states() {
        let names = state
            .keys()
            .filter_map(|key| key.strip_prefix(VOLUME_KEY_PREFIX));
        let names: Vec<VolumeName> = names.filter_map(|name| name.parse().ok()).collect();
        for name in names {
            if service.volumes.get(&name).is_none()
                && service.members.may_write(peer)
                && service.roles.hosts_volume(service.members.id(), &name)
            {
                is_complete &= service.volumes.follows(&name, peer)
                    && service
                        .blocking(move |service| service.volumes.open(&name))
                        .await
                        .is_ok();
                service.passes.request_pass();
            }
        }
    }
    is_complete
}

impl PlacementService {
    /// Takes an entry that a member wants confirmed, and requests its content if needed.
    pub(crate) async fn adopt_object(
        self: &Arc<Self>,
        name: &VolumeName,
        entry: CatalogEntry,
    ) -> CommandResult<()> {
        if !entry.is_in(name) {
            return Err(CommandError::failed("the object is in another volume"));
        }
        let owned = name.clone();
        let volume = self.blocking(move |this| this.volumes.open(&owned)).await?;
        self.objects.merge_catalog(vec![entry]).await?;
        let v = volume.clone();
        let is_kept =
            self.blocking(move |this| this.keeps_object(&v, &entry).map_err(CommandError::failed));
        match entry.fate != ObjectFate::Deleted && is_kept.await? {
            true => {
                self.objects
                    .learn_manifest(&volume, Sha256(entry.sha256))
                    .await
            }
            false => Ok(()),
        }
    }

    /// Starts the downloads of objects. Returns the objects that no connected member knows.
    pub(crate) async fn request_objects(
        self: &Arc<Self>,
        entries: Vec<CatalogEntry>,
    ) -> Vec<CatalogEntry> {
        let volumes = &self.volumes.all();
        let request = |entry: CatalogEntry| async move {
            let volume = volumes.iter().find(|it| entry.is_in(it.name()))?.clone();
            if self.objects.catalog.entry(volume.name(), &entry.sha256) != Some(entry)
                || !self.keep.keeps_all_objects(&volume)
            {
                return Some(());
            }
            self.objects
                .learn_manifest(&volume, Sha256(entry.sha256))
                .await
                .ok()?;
            let start = move |this: &Arc<Self>| -> VolumeResult<()> {
                let head = this.objects.object_head(&volume, entry.sha256)?;
                if let Some(head) = head.filter(|head| !volume.is_retained(head)) {
                    // An earlier deletion of the object has left the mark.
                    volume.unmark_cached(&[head])?;
                    this.transfers.keep(volume.name(), vec![(head, None)]);
                }
                Ok(())
            };
            self.blocking(move |this| Ok(start(this))).await.ok()?.ok()
        };
        let attempt = |entry| async move { request(entry).await.is_none().then_some(entry) };
        let attempts = futures::stream::iter(entries).map(attempt);
        let failed: Vec<_> = attempts.buffer_unordered(CONCURRENCY).collect().await;
        failed.into_iter().flatten().collect()
    }

    /// Returns whether this node is to keep the content of an object. Blocking.
    pub(crate) fn keeps_object(
        &self,
        volume: &Arc<Volume>,
        entry: &CatalogEntry,
    ) -> VolumeResult<bool> {
        let item = self.keep.item_by_sha256(volume, entry.sha256)?;
        Ok(self
            .owns_item(volume, item.as_ref())
            .unwrap_or_else(|| self.keep.keeps_all_objects(volume)))
    }
}
