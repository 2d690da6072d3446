//! Feeds the queue of downloads with the old versions that this node keeps, but has never seen as current ones.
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
use cellfs_cell::blocking::Blocking;
use cellfs_cell::members::MemberService;
use cellfs_cell::volumes::VolumeService;
use cellfs_control::failure::CommandResult;
use cellfs_model::record::model::FileKind;
use cellfs_network::transfer::TransferService;
use cellfs_storage::chunk::Sha256;
use cellfs_volume::{Volume, VolumeResult};
use futures::StreamExt;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::keep::KeepService;
use super::keep::contents::StoredItem;
use super::keep::downloads::{MissingCopy, QueueFeeder, is_running};
use super::pass_trigger::PassTrigger;
use super::promises::PromiseService;
use super::rules::claims::ContentKey;

/// The pause after a round is this many times as long as its list took, and at least `PAUSE_MIN`.
const PAUSE_PER_LIST: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often the downloads of current content are looked at.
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
    /// By content and manifest head. Without a head, none of the members knows the content that pointers name.
    is_obtainable: HashMap<(ContentKey, Option<Oid>), bool>,
}

impl SourceAnswers {
    fn get(&self, copy: &MissingCopy) -> Option<bool> {
        self.is_obtainable.get(&(copy.key, copy.item.head)).copied()
    }
}

impl OldVersionFetcher {
    fn connected(&self) -> Vec<NodeId> {
        let mut members = self.members.connected();
        members.sort_unstable();
        members
    }

    /// Returns the wanted versions that this node has not retained, or whose copy is damaged. Blocking.
    fn list_missing(&self, volume: &Arc<Volume>) -> VolumeResult<Vec<MissingCopy>> {
        let large = &volume.large;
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

        let volume_hash: [u8; 32] = blake3::hash(volume.name().as_str().as_bytes()).into();
        let describe = |item: StoredItem| MissingCopy {
            volume: volume.clone(),
            key: ContentKey::new(&volume_hash, &item.sha256),
            item,
            copies: 1,
            is_new: false,
        };
        Ok(items.into_iter().map(describe).collect())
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
                let is_current = answers.members == members;
                let is_lost = |copy: &MissingCopy| is_current && answers.get(copy) == Some(false);
                count += missing.iter().filter(|copy| !is_lost(copy)).count() as u64;
            }
            Ok(count)
        });
        timeout(REPORT_PATIENCE, count).await.ok()?.ok()
    }

    /// The job. It runs a round after each change of a view, of the rules or of the connections, and
    /// after a git-lfs upload to any member.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut retry_delay = RETRIES.first;
        let mut retry_at = Instant::now() + retry_delay;
        loop {
            let is_retry = retry_at <= Instant::now();
            let has_new_uploads = self.passes.sources.take_new_uploads();
            let round = self.run_round(is_retry || has_new_uploads);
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
            let _due_anyway = timeout_at(retry_at, due).await;
        }
    }

    /// Renews the downloads, and pauses. Returns whether the next round can wait for a change.
    /// With `asks_again`, earlier answers of the members do not count.
    async fn run_round(self: &Arc<Self>, asks_again: bool) -> CommandResult<bool> {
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
            self.ask_for_sources(volume, &mut missing, &members, asks_again)
                .await;
            let answers = lock(&self.state.answers);
            missing.retain(|copy| answers.get(copy) == Some(true));
            copies.extend(missing);
        }
        if is_complete {
            *lock(&self.state.answers) = SourceAnswers::default();
        }
        if !copies.is_empty() {
            self.yield_to_current_content().await?;
        }

        let replace = move |this: &Arc<Self>| {
            let mut queue = lock(&this.keep.state.downloads);
            // A purge may have come while the members were asked.
            copies.retain(|copy: &MissingCopy| {
                let check = |head| copy.volume.check_readable(FileKind::Large, head);
                copy.item.head.is_some_and(|head| check(head).is_ok())
            });
            Ok(this
                .keep
                .replace_downloads(&mut queue, QueueFeeder::OwnRules, copies)?)
        };
        self.blocking(replace).await?;
        self.passes.wake.notify_one();

        sleep((listing * PAUSE_PER_LIST).clamp(PAUSE_MIN, PAUSE_MAX)).await;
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

    /// Finds out which of the missing versions one of `members` has. Gives a head to the content that only pointers
    /// name, as far as a connected member knows the content.
    async fn ask_for_sources(
        &self,
        volume: &Arc<Volume>,
        missing: &mut [MissingCopy],
        members: &[NodeId],
        asks_again: bool,
    ) {
        let mut unknown = Vec::new();
        let mut headless = Vec::new();
        for (at, copy) in missing.iter().enumerate() {
            if asks_again || lock(&self.state.answers).get(copy).is_none() {
                unknown.push(at);
                headless.extend(copy.item.head.is_none().then_some((at, copy.item.sha256)));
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
        let lookups = futures::stream::iter(headless).map(learn);
        let learned: Vec<_> = lookups.buffer_unordered(LOOKUPS_AT_ONCE).collect().await;
        for (at, head) in learned {
            missing[at].item.head = head;
        }

        let heads = HashSet::from_iter(unknown.iter().filter_map(|at| missing[*at].item.head));
        let found = self.promises.find_obtainable(volume, &heads, members).await;
        let mut answers = lock(&self.state.answers);
        for at in unknown {
            let head = missing[at].item.head;
            let is_found = head.is_some_and(|head| found.contains(&head));
            answers
                .is_obtainable
                .insert((missing[at].key, head), is_found);
        }
    }

    /// People wait for current content, and an old version then needs only the chunks that differ.
    async fn yield_to_current_content(self: &Arc<Self>) -> CommandResult<()> {
        let has_begun = self.blocking(|this| {
            Ok(lock(&this.keep.state.downloads).has_work_of(QueueFeeder::OwnRules))
        });
        if has_begun.await? {
            return Ok(());
        }

        let until = Instant::now() + YIELD_MAX;
        let is_busy = || {
            let status = self.transfers.status();
            status.bytes_left > 0 && status.downloads.iter().any(is_running)
        };
        while is_busy() && Instant::now() < until {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
