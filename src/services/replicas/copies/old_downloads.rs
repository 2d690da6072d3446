//! Fetches the old versions that this node keeps, but has never seen as current ones.
//!
//! A scan finds only the versions of a view. The versions that a node wrote while it was apart arrive
//! together with their successors, and no view here ever has them. Neither has any view the git-lfs content
//! of other branches and tags, whose manifests must first be asked for. Versions with a number of copies
//! are the placement's.
//!
//! Invariant: a download starts only after a connected member has said that it has the version, so a
//! lost version keeps no node waiting. The job also cancels the downloads of replaced versions that no
//! connected member has. Threads: the runtime, with disk access on blocking threads.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::backoff::Backoff;
use cellfs_base::id::{NodeId, Oid, VolumeName};
use cellfs_base::jobs;
use cellfs_base::sync::lock;
use cellfs_control::failure::CommandResult;
use cellfs_model::record::model::FileKind;
use cellfs_network::transfer::TransferService;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::{Volume, VolumeResult};
use futures::StreamExt;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::keep::KeepService;
use super::keep::contents::StoredItem;
use super::keep::downloads::{DownloadQueue, MissingCopy, is_running};
use super::pass_trigger::PassTrigger;
use super::promises::PromiseService;
use super::rules::claims::ContentKey;
use crate::blocking::Blocking;
use crate::members::MemberService;
use crate::volumes::VolumeService;

/// The pause after a round is this many times as long as its list took, and at least `PAUSE_MIN`.
const PAUSE_PER_LIST: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often running downloads are looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Old versions wait at most this long for the downloads of current content.
const YIELD_MAX: Duration = Duration::from_secs(60);
/// The times until the members are asked again, while versions stay missing.
const RETRIES: Backoff = Backoff::from_secs(5, 600);
/// The most manifests that are asked for at once.
const LOOKUPS_AT_ONCE: usize = 16;
/// How long a report waits for a list.
const REPORT_PATIENCE: Duration = Duration::from_secs(2);

/// Fetches the old versions that this node lacks.
pub struct OldVersionFetcher {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    pub(crate) keep: Arc<KeepService>,
    pub(crate) promises: Arc<PromiseService>,
    pub(crate) transfers: TransferService,
    pub(crate) passes: Arc<PassTrigger>,
    pub(crate) state: OldVersionTables,
}

cellfs_base::opaque_debug!(OldVersionFetcher);

/// The heads of a view, and the versions that were missing then.
type ItemsAtHeads = (Vec<Oid>, Vec<StoredItem>);

/// What the job has found.
#[derive(Debug, Default)]
pub(crate) struct OldVersionTables {
    lists: Mutex<BTreeMap<VolumeName, ItemsAtHeads>>,
    answers: Mutex<SourceAnswers>,
}

/// Which versions some members have.
#[derive(Debug, Default)]
struct SourceAnswers {
    members: Vec<NodeId>,
    is_obtainable: HashMap<Oid, bool>,
    /// The content that pointers name, and that none of the members knows.
    never_uploaded: HashSet<(VolumeName, [u8; 32])>,
}

impl OldVersionFetcher {
    fn connected(&self) -> Vec<NodeId> {
        let mut members = self.members.connected();
        members.sort_unstable();
        members
    }

    /// Returns the wanted versions that this node has not retained, or whose copy is damaged. Blocking.
    fn list_missing(&self, volume: &Arc<Volume>) -> VolumeResult<Vec<StoredItem>> {
        let large = volume.large_files();
        let mut damaged = lock(&*self.keep.keep_state(volume)?).damaged.clone();
        damaged.retain(|head| super::scrub::is_damaged(volume, head));
        let is_missing = |item: &StoredItem| {
            let head = item.head.as_ref();
            head.is_none_or(|head| !large.is_retained(head) || damaged.contains(head))
        };
        let heads = volume.view().head_ids();
        let known = lock(&self.state.lists).get(volume.name()).cloned();
        let mut items = match known {
            Some((listed_at, items)) if listed_at == heads => items,
            _ => self.keep.list_wanted_old_versions(volume)?,
        };
        for item in items.iter_mut().filter(|item| item.head.is_none()) {
            item.head = self.keep.objects.object_head(volume, item.sha256)?;
        }
        items.retain(is_missing);
        lock(&self.state.lists).insert(volume.name().clone(), (heads, items.clone()));
        Ok(items)
    }

    /// Returns how many old versions this node has yet to get from the connected members, or `None` if
    /// the list takes too long.
    pub async fn count_awaited(self: &Arc<Self>) -> Option<u64> {
        let members = self.connected();
        if members.is_empty() {
            return Some(0);
        }
        let count = self.blocking(move |this| {
            let mut count = 0;
            for volume in this.volumes.all() {
                // The job reports a history that cannot be read.
                let missing = this.list_missing(&volume).unwrap_or_default();
                let answers = lock(&this.state.answers);
                let is_lost = |item: &StoredItem| match &item.head {
                    _ if answers.members != members => false,
                    Some(head) => answers.is_obtainable.get(head) == Some(&false),
                    None => answers
                        .never_uploaded
                        .contains(&(volume.name().clone(), item.sha256)),
                };
                count += missing.iter().filter(|item| !is_lost(item)).count() as u64;
            }
            Ok(count)
        });
        timeout(REPORT_PATIENCE, count).await.ok()?.ok()
    }

    /// The job. It runs a round after each change of a view, of the rules or of the connections, and
    /// after a git-lfs upload to any member.
    pub(crate) async fn run(self: Arc<Self>) {
        let queue = Arc::new(Mutex::new(DownloadQueue::default()));
        let mut retry_delay = RETRIES.first;
        let mut retry_at = Instant::now() + retry_delay;
        loop {
            let is_retry = retry_at <= Instant::now();
            let has_new_uploads = self.passes.sources.take_new_uploads();
            let round = self.run_round(&queue, is_retry || has_new_uploads);
            let is_complete = jobs::try_round("cannot fetch old versions", round).await;
            if is_complete == Some(true) {
                self.passes.sources.old_versions_due.notified().await;
                retry_delay = RETRIES.first;
                retry_at = Instant::now() + retry_delay;
                continue;
            }

            if is_retry {
                retry_delay = RETRIES.next(retry_delay);
                retry_at = Instant::now() + retry_delay;
            }
            let due = self.passes.sources.old_versions_due.notified();
            let mut due = std::pin::pin!(timeout_at(retry_at, due));
            while timeout(POLL_INTERVAL, &mut due).await.is_err() {
                if !self.advance(&queue).await {
                    let _due_anyway = due.await;
                    break;
                }
            }
        }
    }

    /// Renews the queue, and serves it during the pause that follows. Returns whether the next round can
    /// wait for a change. With `asks_again`, earlier answers of the members do not count.
    async fn run_round(
        self: &Arc<Self>,
        queue: &Arc<Mutex<DownloadQueue>>,
        asks_again: bool,
    ) -> CommandResult<bool> {
        let members = self.connected();
        let mut listing = Duration::ZERO;
        let mut is_complete = true;
        let mut copies = Vec::new();
        self.forget_answers_of_others(&members);
        // The rules or the policy may have changed, even if the views have not.
        lock(&self.state.lists).clear();
        let mut volumes = self.volumes.all();
        // A node that is cut off keeps its downloads. The last member of a cell has nobody to wait for.
        let is_last_member = self.members.others().is_empty();
        volumes.retain(|_| !members.is_empty() || is_last_member);
        for volume in &volumes {
            let failure = format!("volume {}: cannot cancel downloads", volume.name());
            let review = self.cancel_lost_downloads(volume, &members);
            is_complete &= jobs::try_round(&failure, review).await == Some(true);
            if members.is_empty() {
                continue;
            }

            let began = Instant::now();
            let list = self.blocking_with(volume, |this, volume| Ok(this.list_missing(volume)?));
            let failure = format!("volume {}: cannot list the old versions", volume.name());
            let missing = jobs::try_round(&failure, list).await;
            listing += began.elapsed();
            is_complete &= missing.as_ref().is_some_and(Vec::is_empty);
            let mut missing = missing.unwrap_or_default();
            self.learn_manifests(volume, &mut missing, asks_again).await;
            copies.extend(
                self.find_copies(volume, missing, &members, asks_again)
                    .await,
            );
        }
        if is_complete {
            *lock(&self.state.answers) = SourceAnswers::default();
        }
        if !copies.is_empty() && lock(queue).is_empty() {
            self.yield_to_current_content().await;
        }

        let replace = move |this: &Arc<Self>, queue: &Arc<Mutex<DownloadQueue>>| {
            // A purge may have come while the members were asked.
            copies.retain(|copy: &MissingCopy| {
                let check = |head| copy.volume.check_readable(FileKind::Large, head);
                copy.item.head.is_some_and(|head| check(head).is_ok())
            });
            Ok(this.keep.replace_downloads(&mut lock(queue), copies)?)
        };
        self.blocking_with(queue, replace).await?;

        let rested_at = Instant::now() + (listing * PAUSE_PER_LIST).clamp(PAUSE_MIN, PAUSE_MAX);
        while self.advance(queue).await && Instant::now() < rested_at {
            sleep(POLL_INTERVAL).await;
        }
        tokio::time::sleep_until(rested_at).await;
        Ok(is_complete)
    }

    /// Cancels the downloads of replaced versions that none of `members` has. Returns whether no replaced version was
    /// still on its way.
    async fn cancel_lost_downloads(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        members: &[NodeId],
    ) -> CommandResult<bool> {
        let list = |this: &Arc<Self>, volume: &Arc<Volume>| {
            Ok(this.keep.list_replaced_downloads(volume)?)
        };
        let replaced = self.blocking_with(volume, list).await?;
        let found = self
            .promises
            .find_obtainable(volume, &replaced, members)
            .await;
        let lost = &replaced - &found;
        if !lost.is_empty() {
            let cancel = move |this: &Arc<Self>, volume: &Arc<Volume>| {
                Ok(this.keep.cancel_replaced_downloads(volume, &lost)?)
            };
            self.blocking_with(volume, cancel).await?;
        }
        Ok(replaced.is_empty())
    }

    /// Drops the answers unless they come from `members`.
    fn forget_answers_of_others(&self, members: &[NodeId]) {
        let mut answers = lock(&self.state.answers);
        if answers.members != members {
            *answers = SourceAnswers {
                members: members.to_vec(),
                ..SourceAnswers::default()
            };
        }
    }

    /// Gives a head to the content that only pointers name, as far as a connected member knows the content.
    async fn learn_manifests(
        &self,
        volume: &Arc<Volume>,
        missing: &mut [StoredItem],
        asks_again: bool,
    ) {
        let key = |sha256| (volume.name().clone(), sha256);
        let mut unknown = Vec::new();
        for (at, item) in missing
            .iter()
            .enumerate()
            .filter(|(_, item)| item.head.is_none())
        {
            if asks_again
                || !lock(&self.state.answers)
                    .never_uploaded
                    .contains(&key(item.sha256))
            {
                unknown.push((at, item.sha256));
            }
        }

        let objects = &self.keep.objects;
        let learn = |(at, sha256): (usize, [u8; 32])| async move {
            // A failure shows below, as a manifest that is still unknown.
            let _ = objects.learn_manifest(volume, Sha256(sha256)).await;
            let head = objects.blocking_with(volume, move |objects, volume| {
                Ok(objects.object_head(volume, sha256)?)
            });
            (at, head.await.ok().flatten())
        };
        let lookups = futures::stream::iter(unknown).map(learn);
        let heads: Vec<_> = lookups.buffer_unordered(LOOKUPS_AT_ONCE).collect().await;
        for (at, head) in heads {
            missing[at].head = head;
            if head.is_none() {
                lock(&self.state.answers)
                    .never_uploaded
                    .insert(key(missing[at].sha256));
            }
        }
    }

    /// Returns those of the missing versions that one of `members` has.
    async fn find_copies(
        &self,
        volume: &Arc<Volume>,
        missing: Vec<StoredItem>,
        members: &[NodeId],
        asks_again: bool,
    ) -> Vec<MissingCopy> {
        let unknown: HashSet<Oid> = {
            let answers = lock(&self.state.answers);
            let heads = missing.iter().filter_map(|item| item.head);
            let is_unknown = |head: &Oid| asks_again || !answers.is_obtainable.contains_key(head);
            heads.filter(is_unknown).collect()
        };
        let found = self
            .promises
            .find_obtainable(volume, &unknown, members)
            .await;

        let mut answers = lock(&self.state.answers);
        let news = unknown.iter().map(|head| (*head, found.contains(head)));
        answers.is_obtainable.extend(news);
        let is_obtainable = |item: &StoredItem| {
            let answer = item.head.and_then(|head| answers.is_obtainable.get(&head));
            answer == Some(&true)
        };
        let volume_hash = *blake3::hash(volume.name().as_str().as_bytes()).as_bytes();
        let describe = |item: StoredItem| MissingCopy {
            volume: volume.clone(),
            key: ContentKey::new(&volume_hash, &item.sha256),
            item,
            copies: 1,
            is_new: false,
        };
        missing
            .into_iter()
            .filter(is_obtainable)
            .map(describe)
            .collect()
    }

    /// People wait for current content, and an old version then needs only the chunks that differ.
    async fn yield_to_current_content(&self) {
        let until = Instant::now() + YIELD_MAX;
        let is_busy = || {
            let status = self.transfers.status();
            status.bytes_left > 0 && status.downloads.iter().any(is_running)
        };
        while is_busy() && Instant::now() < until {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends and starts downloads. Returns whether any is left.
    async fn advance(self: &Arc<Self>, queue: &Arc<Mutex<DownloadQueue>>) -> bool {
        if lock(queue).is_empty() {
            return false;
        }
        let advance = self.blocking_with(queue, |this, queue| {
            let mut queue = lock(queue);
            this.keep.advance_queue(&mut queue)?;
            Ok(!queue.is_empty())
        });
        let is_busy = jobs::try_round("cannot fetch old versions", advance).await;
        is_busy.unwrap_or(false)
    }
}
