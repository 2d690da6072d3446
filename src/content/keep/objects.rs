//! Fetches the content of the objects that this node is to keep while they have no number of copies.
//!
//! Tasks: one job, which also copies the catalogs and sleeps while nothing changes.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cellfs_base::config::KeepPolicy;
use cellfs_base::copy_number::CopyNumber;
use cellfs_base::id::VolumeName;
use cellfs_base::jobs;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::objects::GOSSIP_KEY;
use cellfs_cell::objects::catalog::{CatalogEntry, ObjectFate};
use cellfs_network::feed::FeedCursor;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::VolumeResult;
use futures::StreamExt;
use tokio::time::sleep;

use super::KeepService;

/// Prefix of a gossip key for each volume with objects. A volume without commits is not announced
/// in any other way.
const VOLUME_KEY_PREFIX: &str = "objects/";
/// The objects that are looked up at once.
const CONCURRENCY: usize = 8;
/// Pause before failed work is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

impl KeepService {
    /// Runs until the node stops.
    pub(crate) async fn fetch_objects(self: Arc<Self>) {
        // Only the bounds of the pages with unfinished work are kept, so memory does not follow the catalog.
        let mut examined = FeedCursor::default();
        let mut wanted = Vec::<Range<FeedCursor>>::new();
        // Without a number of copies, this job fetches the objects. With one, the placement does.
        let fetches_objects =
            || self.roles.cell_copies() == CopyNumber::All && !self.roles.is_going();
        let mut is_fetching = fetches_objects();
        loop {
            let is_complete =
                self.objects.copy_changed_catalogs().await & self.share_volume_names().await;
            if !std::mem::replace(&mut is_fetching, fetches_objects()) && is_fetching {
                examined = FeedCursor::default();
            }
            while examined != self.objects.catalog.end() {
                self.passes.request_pass();
                let next = self.objects.catalog.end_of_page(examined);
                if is_fetching && self.roles.shown_keep_policy() == KeepPolicy::All {
                    wanted.push(examined..next);
                }
                examined = next;
            }
            if let Some(peers) = self.members.peers().filter(|_| !examined.is_at_start())
                && let Err(error) = peers.set_state(GOSSIP_KEY, &examined.to_string())
            {
                jobs::note_error("cannot gossip the object catalog", error);
            }
            let began = Instant::now();
            for page in std::mem::take(&mut wanted) {
                if !self.request_page(&page).await {
                    wanted.push(page);
                }
            }
            // Many objects that no connected node has must not keep the node busy.
            let pause = RETRY_INTERVAL.max(4 * began.elapsed());
            jobs::note_run();
            tokio::select! {
                () = self.objects.sync.changed.notified() => {}
                () = sleep(pause), if !is_complete || !wanted.is_empty() => {}
            }
            // Each round is a pass over all members, and each member that comes up asks for one.
            let gathering_time = self.members.gathering_time();
            if !gathering_time.is_zero() {
                sleep(gathering_time).await;
            }
        }
    }

    /// Gossips the names of the volumes that have only objects, and opens those of other members.
    /// Returns false if a volume has to be tried again.
    async fn share_volume_names(&self) -> bool {
        let Some(peers) = self.members.peers() else {
            return false;
        };
        let mut is_complete = true;
        for volume in self.volumes.all() {
            let name = volume.name();
            let catalog = &self.objects.catalog;
            let key = format!("{VOLUME_KEY_PREFIX}{name}");
            if volume.view().heads.is_empty()
                && peers.own_state(&key).is_none()
                && catalog.has_objects(name)
            {
                is_complete &= peers.set_state(&key, "").is_ok();
            }
        }
        for (peer, state) in peers.states_with_keys(|key| key.starts_with(VOLUME_KEY_PREFIX)) {
            let parse = |key: &String| key.strip_prefix(VOLUME_KEY_PREFIX)?.parse().ok();
            let names: Vec<VolumeName> = state.keys().filter_map(parse).collect();
            for name in names {
                if self.volumes.get(&name).is_none()
                    && self.members.may_write(peer)
                    && self.roles.hosts_volume(self.members.id(), &name)
                {
                    is_complete &= self.volumes.follows(&name, peer)
                        && self
                            .volumes
                            .blocking(move |volumes| volumes.open(&name))
                            .await
                            .is_ok();
                    self.passes.request_pass();
                }
            }
        }
        is_complete
    }

    /// Starts the downloads of a page's objects. Returns false if no connected member knows one of them.
    async fn request_page(self: &Arc<Self>, page: &Range<FeedCursor>) -> bool {
        if !self.members.has_connected_peers() {
            return false;
        }
        let page = page.clone();
        let read = self
            .objects
            .blocking(move |objects| Ok(objects.catalog.read_page(page)?));
        let Some(mut entries) = jobs::try_round("cannot read the object catalog", read).await
        else {
            return false;
        };
        entries.retain(|entry| entry.fate != ObjectFate::Deleted);
        let volumes = &self.volumes.all();
        let request = |entry: CatalogEntry| async move {
            let volume = volumes
                .iter()
                .find(|volume| entry.is_in(volume.name()))?
                .clone();
            if self
                .objects
                .catalog
                .entry(volume.name(), &entry.sha256)
                .ok()?
                != Some(entry)
                || !self.keeps_all_objects(&volume)
            {
                return Some(());
            }
            let learned = self.objects.learn_manifest(&volume, Sha256(entry.sha256));
            learned.await.ok()?;
            let start = move |this: &Arc<Self>| -> VolumeResult<()> {
                let head = this.objects.object_head(&volume, entry.sha256)?;
                if let Some(head) = head.filter(|head| !volume.large.is_retained(head)) {
                    // An earlier deletion of the object has left the mark.
                    volume.large.unmark_cached(&[head])?;
                    this.transfers.keep(volume.name(), vec![(head, None)]);
                }
                Ok(())
            };
            self.blocking(move |this| Ok(start(this))).await.ok()?.ok()
        };
        let attempts = futures::stream::iter(entries)
            .map(request)
            .buffer_unordered(CONCURRENCY);
        attempts
            .fold(true, |all, outcome| {
                std::future::ready(all && outcome.is_some())
            })
            .await
    }
}
