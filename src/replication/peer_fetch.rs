//! Fetches git objects from one peer: asks, receives, and admits the heads.
//!
//! A peer sends only the heads that it has, because no single peer may have every concurrent head.
//! An interrupted fetch is finished first, even if newer heads are wanted by now.
//!
//! Invariant: all slices of a fetch belong to the same heads, because only the check of those heads shows that the slices
//! have no purged content. Threads: one that may block.

use std::io::{self, Read};
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_base::io_error::is_disk_full;
use cellfs_commits::chain::CommitStorage;
use cellfs_network::replicator::exchange::{HaveSet, VerifiedHeads, oid_to_bytes};
use cellfs_network::replicator::stream::spool::{self, FetchSpool, SpooledFetch};
use cellfs_network::replicator::stream::{ReceivedObjects, ResumePoint, StreamHeader};
use cellfs_network::replicator::{HeadAnnouncement, exchange, stream};
use cellfs_storage::git::incoming::{IncomingError, QuarantinedPack, QuarantinedSlices};
use cellfs_storage::git::objects::{ObjectError, ObjectStore};
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use tokio::runtime::Handle;
use tokio_util::io::SyncIoBridge;

use super::ReplicationService;
use super::fetch::{FetchError, FetchPurpose};
use super::fetch_handle::{FetchHandle, FetchReader};
use super::room::RoomCheckingReader;
use super::segments::SegmentInbox;
use super::wire::{SliceHeader, SliceRequest, StreamTerms, read_ids};

/// A response that has named the heads which the peer has.
struct OfferedHeads {
    ids: Vec<Oid>,
    rest: Box<dyn Read>,
}

/// A response whose records come next.
struct OpenedStream {
    slice: SliceHeader,
    header: StreamHeader,
    records: Box<dyn Read>,
}

impl OfferedHeads {
    fn open_stream(mut self) -> io::Result<OpenedStream> {
        Ok(OpenedStream {
            slice: SliceHeader::read(&mut self.rest)?,
            header: StreamHeader::read(&mut self.rest)?,
            records: self.rest,
        })
    }
}

/// A fetch from one peer. Its methods block.
pub(super) struct PeerFetch {
    pub(super) purpose: FetchPurpose,
    pub(super) service: Arc<ReplicationService>,
    pub(super) volume: Arc<Volume>,
    pub(super) under_way: Arc<FetchHandle>,
}

impl PeerFetch {
    /// Fetches the closure of the wanted heads and admits the heads.
    pub(super) fn run(&self, mut want: Vec<HeadAnnouncement>) -> Result<(), FetchError> {
        let repo = &self.volume.repo;
        for path in spool::list(&repo.unfinished_dir()) {
            let _lease = repo.lease();
            let Some(spool) = FetchSpool::open(&path) else {
                continue;
            };
            let heads = spool.fetch.heads.clone();
            // The heads of a member that was forgotten meanwhile may no longer count. Those of a proposal have no
            // signature, and must never be admitted as announced ones.
            let is_valid = |announcement: &HeadAnnouncement| {
                let is_signed = !announcement.signature.is_empty();
                is_signed && self.service.members.may_write(announcement.node)
                    || want.contains(announcement)
            };
            if !heads.iter().all(is_valid)
                || heads.iter().all(|head| repo.has(&head.id).unwrap_or(false))
            {
                spool.discard();
            } else {
                match self.resume(spool) {
                    Ok(()) => want.retain(|head| !heads.contains(head)),
                    Err(error) if error.is_interruption() => return Err(error),
                    Err(error) => tracing::debug!(%error, "cannot finish an earlier fetch"),
                }
                self.under_way.reset();
            }
            if want.is_empty() {
                return Ok(());
            }
        }
        let view = self.volume.view();
        let have = HaveSet::new(view.heads.iter().map(|h| h.id), view.seen());
        // Sequence numbers mislead the peer if two commits share a dot. Heads mislead the peer if it
        // has not received the same cuts. A request that names less gets more.
        let nothing = (!self.volume.remover.removals()?.is_empty()).then(HaveSet::default);
        // Even a new node repeats its request, because the base of a delta may be purged or cut off.
        let by_heads = have.without_seen().unwrap_or_else(|| have.clone());
        let nothing = nothing.filter(|nothing| *nothing != by_heads);
        let mut fallbacks = std::iter::once(by_heads).chain(nothing);

        let mut terms = StreamTerms {
            uses_held_bases: true,
            resume: None,
            segments: None,
        };
        let mut done = self.begin(&want, have, terms);
        while let Some(error) = done
            .as_ref()
            .err()
            .filter(|error| error.is_incomplete_response())
            && let Some(have) = fallbacks.next()
        {
            tracing::debug!(%error, "incomplete response; asking for more");
            self.under_way.reset();
            terms.uses_held_bases = false;
            done = self.begin(&want, have, terms);
        }
        done
    }

    /// Sends a request. `received` has the commits at which the latest slice ends.
    fn ask(
        &self,
        want: &[HeadAnnouncement],
        have: HaveSet,
        terms: StreamTerms,
        received: &[[u8; 20]],
    ) -> Result<OfferedHeads, FetchError> {
        let peers = self.service.members.peers();
        let peers = peers.ok_or_else(|| FetchError::Node("no peers yet".to_owned()))?;
        let peer = self.under_way.from;
        let (inbox, read_from) = SegmentInbox::open();
        let is_wide = peers.may_outgrow_a_stream(peer);
        let segments = is_wide.then_some(inbox.token);
        self.under_way.expect_segments(is_wide.then_some(inbox));
        let request = SliceRequest {
            volume: self.volume.name().clone(),
            want: want.iter().map(|head| oid_to_bytes(&head.id)).collect(),
            have,
            terms: StreamTerms { segments, ..terms },
            received: received.to_vec(),
        };
        let opened = Handle::current().block_on(async {
            tokio::select! {
                opened = peers.open(peer, &request) => Ok(opened),
                () = self.under_way.cancelled() => Err(FetchError::GivenUp),
            }
        })?;
        let mut streams = opened?;
        streams.to.finish();
        let answer = read_from(streams.from);
        let mut answer = RoomCheckingReader::new(
            SyncIoBridge::new(FetchReader::new(answer, self.under_way.clone())),
            self.service.volumes.reserve.clone(),
            self.service
                .state
                .without_room
                .brings_purge(self.volume.name()),
            if received.is_empty() {
                0
            } else {
                self.under_way.bytes()
            },
        );
        match read_ids(&mut answer, want.len())? {
            ids if ids.is_empty() => Err(FetchError::NotHere),
            ids => Ok(OfferedHeads {
                ids,
                rest: Box::new(answer),
            }),
        }
    }

    /// Fetches from the beginning.
    pub(super) fn begin(
        &self,
        want: &[HeadAnnouncement],
        have: HaveSet,
        terms: StreamTerms,
    ) -> Result<(), FetchError> {
        let offered = self.ask(want, have.clone(), terms, &[])?;
        let repo = &*self.volume.repo;
        let _lease = repo.lease();
        let exchange::MatchedHeads { heads, is_missing } =
            exchange::match_offered_heads(repo, &offered.ids, want)?;
        if !is_missing {
            return self.admit(exchange::verify_heads(repo, self.volume.cache(), &heads)?);
        }
        self.under_way.mark_heads_confirmed();
        let opened = offered.open_stream()?;
        let fetch = SpooledFetch {
            peer: self.under_way.from,
            heads: heads.into_iter().cloned().collect(),
            have,
            uses_held_bases: terms.uses_held_bases,
            plan: opened.header.plan,
        };
        let mut spool = FetchSpool::new(&repo.unfinished_dir(), fetch);
        let slices = spool.open_slices().map_err(IncomingError::from)?;
        let done = self.receive(&mut spool, slices, opened);
        self.close_spool(spool, &done);
        done
    }

    /// Repeats the request of a spool, and receives what the spool lacks. Needs a lease.
    fn resume(&self, mut spool: FetchSpool) -> Result<(), FetchError> {
        let mut go_on = || {
            let slices = spool.open_slices().map_err(IncomingError::from)?;
            let point = spool.resume_point().ok();
            let opened = self.ask_again(&mut spool, &slices, point)?;
            self.receive(&mut spool, slices, opened)
        };
        let done = go_on();
        self.close_spool(spool, &done);
        done
    }

    /// Removes a spool, unless a later fetch can go on with it.
    fn close_spool(&self, spool: FetchSpool, done: &Result<(), FetchError>) {
        let can_go_on = match done {
            Ok(()) => false,
            // Another member may still have the plan, unless its author has lost it.
            Err(FetchError::NotHere) => spool.fetch.peer != self.under_way.from,
            Err(FetchError::Io(error)) if is_disk_full(error) => false,
            Err(error) => error.is_interruption(),
        };
        if !can_go_on || self.purpose == FetchPurpose::Store {
            spool.discard();
        }
    }

    /// Asks for what follows the slices and the records of a spool.
    fn ask_again(
        &self,
        spool: &mut FetchSpool,
        slices: &QuarantinedSlices,
        resume: Option<ResumePoint>,
    ) -> Result<OpenedStream, FetchError> {
        let fetch = &spool.fetch;
        let terms = StreamTerms {
            uses_held_bases: fetch.uses_held_bases,
            resume,
            segments: None,
        };
        let offered = self.ask(&fetch.heads, fetch.have.clone(), terms, slices.ends())?;
        let has_all_heads = fetch
            .heads
            .iter()
            .all(|head| offered.ids.contains(&head.id));
        if !slices.is_empty() && !has_all_heads {
            return Err(FetchError::NotHere);
        }

        self.under_way.mark_heads_confirmed();
        let opened = offered.open_stream()?;
        if opened.header.plan != fetch.plan {
            if slices.is_empty() {
                return Err(FetchError::NotHere);
            }
            let plan = opened.header.plan;
            spool.begin_plan(plan).map_err(IncomingError::from)?;
        }
        Ok(opened)
    }

    /// Receives a stream and the slices that follow it, and admits the heads of the spool.
    fn receive(
        &self,
        spool: &mut FetchSpool,
        mut slices: QuarantinedSlices,
        mut opened: OpenedStream,
    ) -> Result<(), FetchError> {
        let repo = &*self.volume.repo;
        let under_way = &self.under_way;
        loop {
            let OpenedStream {
                slice,
                header,
                records,
            } = opened;
            under_way.begin_stream(&header, slices.count_objects(), slice.slices_left);
            let held = slices.layered_over(repo);
            let received = stream::receive(repo, &held, &header, records, spool, &under_way.pack)?;
            drop(held);
            if slice.ends.is_empty() {
                let heads = Vec::from_iter(&spool.fetch.heads);
                // A voter confirms a proposal once it is stored, and the journal is not synced here.
                if slices.is_empty() && self.purpose == FetchPurpose::Admit {
                    return self.hold_or_store(received, &heads);
                }
                return self.store(received.into_pack(repo)?, slices, &heads);
            }

            under_way.mark_received();
            // Slices are found through the file of their spool, and must not outlast what they build on.
            spool.begin_plan(header.plan).map_err(IncomingError::from)?;
            self.sync_held().map_err(IncomingError::from)?;
            let ends = slice.ends.iter().map(oid_to_bytes).collect();
            slices.add(repo, received.into_pack(repo)?, ends)?;
            under_way.finish_slice();
            opened = self.ask_again(spool, &slices, None)?;
        }
    }

    /// Makes the objects durable that only the journal has.
    fn sync_held(&self) -> io::Result<()> {
        let store = &self.volume.store;
        store.sync(store.last()).map_err(io::Error::other)
    }

    /// Like [`Self::store`], but a few objects go into the journal, where a wide tree stays a delta.
    fn hold_or_store(
        &self,
        received: ReceivedObjects,
        heads: &[&HeadAnnouncement],
    ) -> Result<(), FetchError> {
        let volume = &self.volume;
        let repo = &*volume.repo;
        let ReceivedObjects::InMemory(objects, count) = received else {
            return self.store(
                received.into_pack(repo)?,
                QuarantinedSlices::default(),
                heads,
            );
        };
        self.under_way.mark_received();
        let arrived = objects.layered_over(repo);
        let judged = exchange::verify_heads(&arrived, volume.cache(), heads)?;
        self.purpose.screen(volume, &arrived, &judged.valid)?;
        // Only a pack may lack what a cut or a purge has removed.
        if objects.verify(repo, &judged.roots).is_err() {
            return self.store(
                ReceivedObjects::InMemory(objects, count).into_pack(repo)?,
                QuarantinedSlices::default(),
                heads,
            );
        }
        let mut batch = objects.into_batch();
        volume
            .store
            .hold(batch.encode().map_err(VolumeError::from)?, batch)?;
        self.admit(judged)
    }

    /// Stores slices and a pack that complete the closure of `heads`, and admits the heads.
    fn store(
        &self,
        pack: QuarantinedPack,
        slices: QuarantinedSlices,
        heads: &[&HeadAnnouncement],
    ) -> Result<(), FetchError> {
        let volume = &self.volume;
        let repo = &self.volume.repo;
        self.under_way.mark_received();
        let held = slices.layered_over(repo);
        let arrived = pack.layered_over(&held);
        let judged = exchange::verify_heads(&arrived, volume.cache(), heads)?;
        let removals = self.purpose.screen(volume, &arrived, &judged.valid)?;
        drop(held);

        let removed = &removals.objects;
        match pack.admit_around(repo, slices, &judged.roots, removed, || self.sync_held()) {
            // Asking for more would make the peer send the history that the cut has removed.
            Err(IncomingError::Objects(ObjectError::Missing(_))) if removals.predates_cut => {
                Err(FetchError::Outdated)
            }
            stored => self.admit(stored.map(|()| judged)?),
        }
    }

    fn admit(&self, judged: VerifiedHeads) -> Result<(), FetchError> {
        self.under_way.mark_received();
        self.under_way.record_false_announcements(judged.refuted);
        if self.purpose == FetchPurpose::Admit {
            self.volume.admit(judged.valid)?;
        }
        Ok(())
    }
}
