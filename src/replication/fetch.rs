//! Gets the git objects of announced heads, from the announcements or from a peer, and reports a failure.
//!
//! Invariant: received objects stay in quarantine until the closure is complete and every head
//! matches its signed announcement.

use std::io;
use std::sync::Arc;

use cellfs_base::disk_reserve::RoomUse;
use cellfs_base::id::NodeId;
use cellfs_base::id::{Oid, VolumeName};
use cellfs_base::io_error::is_disk_full;
use cellfs_base::stamp::Dot;
use cellfs_base::tasks;
use cellfs_cell::blocking::Blocking;
use cellfs_commits::chain::CommitStorage;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::lease::OrderedHead;
use cellfs_network::replicator::exchange::{ExchangeError, HaveSet, VerifiedHeads};
use cellfs_network::replicator::machine::WantedHead;
use cellfs_network::replicator::stream::spool::FetchSpool;
use cellfs_network::replicator::stream::{StreamError, spool};
use cellfs_network::replicator::{HeadAnnouncement, exchange};
use cellfs_network::request::RequestError;
use cellfs_removal::ReceivedRemovals;
use cellfs_storage::git::incoming::IncomingError;
use cellfs_storage::git::objects::{MemoryStore, ObjectStore};
use cellfs_volume::Volume;
use cellfs_volume::error::VolumeError;
use tokio::runtime::Handle;

use super::ReplicationService;
use super::fetch_handle::FetchHandle;
use super::peer_fetch::PeerFetch;
use super::wire::StreamTerms;

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("connection: {0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    NoRoom(io::Error),
    #[error("peer: {0}")]
    Peer(#[from] RequestError),
    #[error("the fetch was given up")]
    GivenUp,
    #[error("the peer has none of the wanted heads")]
    NotHere,
    #[error("the other node has yet to merge a pruning or a purge of the history")]
    Outdated,
    #[error("{0}")]
    Incoming(IncomingError),
    #[error("{0}")]
    Exchange(#[from] ExchangeError),
    #[error("{0}")]
    Volume(#[from] VolumeError),
    #[error("{0}")]
    Node(String),
}

impl From<StreamError> for FetchError {
    fn from(error: StreamError) -> Self {
        match error {
            // The spool of a fetch that does not fit would only keep the disk full.
            StreamError::Interrupted(error) if is_disk_full(&error) => Self::NoRoom(error),
            StreamError::Interrupted(error) => Self::Io(error),
            StreamError::Invalid(error) => error.into(),
        }
    }
}

impl From<IncomingError> for FetchError {
    fn from(error: IncomingError) -> Self {
        match error {
            IncomingError::Io(error) if is_disk_full(&error) => Self::NoRoom(error),
            other => Self::Incoming(other),
        }
    }
}

impl FetchError {
    /// Returns whether the connection has failed, so that a later fetch can go on from here.
    pub(super) fn is_interruption(&self) -> bool {
        matches!(self, Self::Io(_) | Self::Peer(_) | Self::GivenUp)
    }

    /// Returns whether the response lacked required objects.
    pub(super) fn is_incomplete_response(&self) -> bool {
        let incomplete = matches!(self, Self::Incoming(IncomingError::Objects(_)));
        // The note of a cut is read before the closure is checked.
        let lacks_note = matches!(self, Self::Volume(VolumeError::Records(_)));
        incomplete || lacks_note || matches!(self, Self::Exchange(_))
    }
}

/// Adds the wanted heads to the view. Uses the announced packs where sufficient, and otherwise
/// fetches the closure from a peer.
pub(crate) async fn fetch(
    service: &Arc<ReplicationService>,
    name: &VolumeName,
    want: Vec<WantedHead>,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let opened = match service.volumes.get(name) {
        Some(v) => Ok(v),
        None => {
            let name = name.clone();
            service
                .blocking(move |service| service.volumes.open(&name))
                .await
        }
    };
    let volume = opened.map_err(|f| FetchError::Node(f.to_string()))?;
    let done = fetch_into(service, &volume, want, under_way).await;
    match &done {
        Ok(()) => volume.warnings().set("receive", None),
        Err(FetchError::Incoming(IncomingError::Objects(cause))) => {
            let peer = under_way.from.short();
            volume.warnings().set(
                "receive",
                Some(format!("cannot accept changes from node {peer}: {cause}")),
            );
        }
        Err(FetchError::NoRoom(cause)) => {
            let warning = format!("cannot receive changes: {cause}");
            volume.warnings().set("receive", Some(warning));
        }
        Err(_) => {}
    }

    // A spool of a member that had yet to purge may have purged content, so none is left lying.
    if done.is_ok() && !spool::list(&volume.repo.unfinished_dir()).is_empty() {
        let own = volume.clone();
        let _next_time = tasks::spawn_blocking(move || discard_overtaken_spools(&own)).await;
    }

    let lacks_room = match &done {
        Ok(()) => false,
        Err(FetchError::NoRoom(_)) => true,
        Err(_) => {
            let is_full =
                service.blocking(|service| Ok(!service.volumes.reserve.claim(RoomUse::Fetch, 0)));
            is_full.await.unwrap_or(false)
        }
    };
    service.state.without_room.note(name, lacks_room);

    let is_stalled =
        |error: &&FetchError| !(error.is_interruption() && under_way.pack.has_advanced());
    let failure = done.as_ref().err().filter(is_stalled);
    let failure = failure.map(|error| (under_way.from, error.to_string()));
    service
        .state
        .fetch_stalls
        .note(name, failure, std::time::Instant::now());
    // Even a failed fetch may have admitted some heads.
    service.scans.request(name);
    service.volumes.note_arrival();
    done
}

/// Removes the spools whose heads have arrived in another way. Blocking.
fn discard_overtaken_spools(volume: &Volume) {
    let _lease = volume.repo.lease();
    let view = volume.view();
    for path in spool::list(&volume.repo.unfinished_dir()) {
        let is_known = |head: &HeadAnnouncement| {
            view.contains(&[Dot {
                branch: head.branch,
                seq: head.seq,
            }])
        };
        if let Some(spool) =
            FetchSpool::open(&path).filter(|spool| spool.fetch.heads.iter().all(is_known))
        {
            spool.discard();
        }
    }
}

async fn fetch_into(
    service: &Arc<ReplicationService>,
    volume: &Arc<Volume>,
    want: Vec<WantedHead>,
    under_way: &Arc<FetchHandle>,
) -> Result<(), FetchError> {
    let v = Arc::clone(volume);
    let noted = Arc::clone(under_way);
    let rest = tasks::spawn_blocking(move || admit_inline_packs(&v, want, &noted))
        .await
        .map_err(|e| FetchError::Node(e.to_string()))??;
    if rest.is_empty() {
        return Ok(());
    }

    let fetch = PeerFetch {
        service: service.clone(),
        volume: volume.clone(),
        under_way: under_way.clone(),
        purpose: FetchPurpose::Admit,
    };
    let work = tasks::spawn_blocking(move || fetch.run(rest));
    work.await.map_err(|e| FetchError::Node(e.to_string()))?
}

/// Admits the heads announced with a usable pack. Returns the remaining heads.
fn admit_inline_packs(
    volume: &Volume,
    want: Vec<WantedHead>,
    under_way: &FetchHandle,
) -> Result<Vec<HeadAnnouncement>, FetchError> {
    let _lease = volume.repo.lease();
    let mut here = Vec::new();
    let mut rest = Vec::new();
    for WantedHead { head, pack } in want {
        let Some(pack) = pack else {
            rest.push(head);
            continue;
        };
        match store_inline_pack(volume, pack, &head, FetchPurpose::Admit) {
            Ok(judged) => {
                here.extend(judged.valid);
                under_way.record_false_announcements(judged.refuted);
            }
            Err(e) => {
                // Usually the parents have not arrived yet.
                tracing::debug!(head = %head.id, error = %e, "cannot use the announced pack");
                rest.push(head);
            }
        }
    }
    if !here.is_empty() {
        volume.admit(here)?;
    }
    Ok(rest)
}

/// Stores a small pack that completes the closure of `head`.
fn store_inline_pack(
    volume: &Volume,
    pack: Vec<u8>,
    head: &HeadAnnouncement,
    purpose: FetchPurpose,
) -> Result<VerifiedHeads, FetchError> {
    let repo = &*volume.repo;
    if repo.has(&head.id).unwrap_or(false) {
        return Ok(exchange::verify_heads(repo, volume.cache(), &[head])?);
    }
    let (objects, judged) = exchange::verify_pack(&pack, repo, volume.cache(), &[head])?;
    let arrived = MemoryStore::over(volume.repo.clone());
    for each in &objects.0 {
        arrived.insert(each.id, each.object.clone());
    }
    purpose.screen(volume, &arrived, &judged.valid)?;
    volume.store.hold(pack, objects)?;
    Ok(judged)
}

/// What becomes of fetched heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchPurpose {
    Admit,
    /// The heads are commits of an ordered directory, which count only once the voters have accepted them.
    Store,
}

impl FetchPurpose {
    pub(super) fn screen(
        self,
        volume: &Volume,
        objects: &dyn ObjectStore,
        heads: &[Oid],
    ) -> Result<ReceivedRemovals, VolumeError> {
        match volume.remover.screen_heads(objects, heads) {
            // The author can apply a purge only to an accepted commit. Whoever admits it does so too.
            Err(VolumeError::PredatesPurge) if self == Self::Store => Ok(ReceivedRemovals {
                objects: volume.remover.removals()?.objects.clone(),
                predates_cut: false,
            }),
            screened => screened,
        }
    }
}

fn describe_unsigned(volume: &Volume, head: &OrderedHead) -> HeadAnnouncement {
    HeadAnnouncement {
        volume: volume.name().clone(),
        node: head.node,
        branch: head.dot.branch,
        seq: head.dot.seq,
        id: head.id,
        signature: Vec::new(),
    }
}

impl ReplicationService {
    /// Stores the packs of commits that nobody has announced, as far as their parents are here. Blocking.
    pub fn store_unannounced_packs(volume: &Volume, packs: &[(OrderedHead, bytes::Bytes)]) {
        for (head, pack) in packs {
            let head = describe_unsigned(volume, head);
            if let Err(error) = store_inline_pack(volume, pack.to_vec(), &head, FetchPurpose::Store)
            {
                return tracing::debug!(%error, "cannot use the pack of a proposal");
            }
        }
    }

    /// Fetches commits that nobody has announced, without admitting them. Blocking.
    pub fn fetch_unannounced(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        from: NodeId,
        heads: &[OrderedHead],
    ) -> CommandResult<()> {
        let describe = |head| describe_unsigned(volume, head);
        let is_missing = |head: &&OrderedHead| !volume.repo.has(&head.id).unwrap_or(false);
        let want = Vec::from_iter(heads.iter().filter(is_missing).map(describe));
        if want.is_empty() {
            return Ok(());
        }

        let service = self.clone();
        let under_way = Arc::new(FetchHandle::new(from));
        let watch = Handle::current().spawn(under_way.clone().cancel_if_silent());
        let fetch = PeerFetch {
            service,
            volume: volume.clone(),
            under_way,
            purpose: FetchPurpose::Store,
        };
        let view = volume.view();
        let have = HaveSet::new(view.head_ids(), view.seen());
        let done = fetch.begin(&want, have, StreamTerms::default());
        watch.abort();
        done.map_err(CommandError::failed)?;
        if heads.iter().any(|head| is_missing(&head)) {
            Err(CommandError::failed(FetchError::NotHere))
        } else {
            Ok(())
        }
    }
}
