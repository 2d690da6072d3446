//! Stores the cell's settings and sends them to the members.
//!
//! A node only pushes. It offers its settings after a change, when a link comes up, and when a peer
//! gossips a different digest. An exchange has four frames: the sender's digest, the receiver's
//! entry ids unless the digests are equal, the missing entries, and whether all were stored.
//!
//! Invariant: a change is on disk before it is acknowledged. Readers take a snapshot and never wait
//! for the disk.

pub mod map;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use self::map::{CellSettings, SettingEntry, SettingId, TOTAL_BYTES_MAX};
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::{clock, durable, jobs, timeouts};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::{
    MemberInfo, MemberState, PeerEvent, PeerNetwork, RecvStream, SendStream, limit_silence,
};
use crate::services::blocking::Blocking;
use crate::services::members::MemberService;
use crate::services::members::state_keys::SETTINGS_KEY;

/// The kind byte of an offer of settings.
pub(crate) const KIND_SETTINGS: u8 = 7;

/// Pause before a failed offer is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Interval for comparing digests, in case an event was lost.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of concurrent offers in the background, and of offers being received.
const EXCHANGES_MAX: usize = 8;

/// Stores and spreads the cell's settings.
pub(crate) struct SettingsService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) store: SettingsStore,
}

/// The node's copy of the settings.
#[derive(Debug)]
pub(crate) struct SettingsStore {
    path: PathBuf,
    current: watch::Sender<Arc<CellSettings>>,
    /// The digest of the file's content. Held while the settings are changed and saved.
    saved: Mutex<u128>,
    /// The last offer to each peer since its link came up.
    offers: Mutex<BTreeMap<NodeId, SettingsOffer>>,
    wake: Notify,
    receiving: Semaphore,
}

#[derive(Debug, Clone, Copy)]
enum SettingsOffer {
    Running,
    /// The peer has stored all entries of the settings with this digest.
    Confirmed(u128),
    Failed(Instant),
}

impl SettingsStore {
    /// Loads the settings of `cell` from the state directory.
    pub(crate) fn open(state_dir: &Path, cell: NodeId) -> CommandResult<Self> {
        let path = state_dir.join("cell/settings");
        let loaded = match std::fs::read(&path) {
            Ok(bytes) => CellSettings::decode(&bytes, cell).map_err(io::Error::other),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(CellSettings::new(cell)),
            Err(e) => Err(e),
        };
        let settings = loaded.map_err(|e| {
            CommandError::failed(format!("cannot read {}: {e}", path.display()))
                .hint("remove the file; the other members send the cell's settings again")
        })?;
        Ok(Self {
            path,
            saved: Mutex::new(settings.digest()),
            current: watch::Sender::new(Arc::new(settings)),
            offers: Mutex::default(),
            wake: Notify::new(),
            receiving: Semaphore::new(EXCHANGES_MAX),
        })
    }

    /// Schedules offers after a change in the cell.
    pub(crate) fn observe(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Up { node, .. } | PeerEvent::Down { node } => {
                lock(&self.offers).remove(node);
            }
            PeerEvent::Lagged { .. } => lock(&self.offers).clear(),
            PeerEvent::State { key, .. } if key == SETTINGS_KEY => {}
            _ => return,
        }
        self.wake.notify_one();
    }

    fn save(&self, saved: &mut u128, settings: &CellSettings) -> CommandResult<()> {
        if *saved != settings.digest() {
            durable::replace(&self.path, &settings.encode(), 0o600).map_err(|e| {
                CommandError::failed(format!("cannot write {}: {e}", self.path.display()))
            })?;
            *saved = settings.digest();
        }
        Ok(())
    }

    fn publish(&self, settings: CellSettings) {
        self.current.send_if_modified(|current| {
            let is_changed = current.digest() != settings.digest();
            if is_changed {
                *current = Arc::new(settings);
            }
            is_changed
        });
    }
}

impl SettingsService {
    /// Returns a snapshot of the cell's settings. Does not block.
    pub(crate) fn current(&self) -> Arc<CellSettings> {
        self.store.current.borrow().clone()
    }

    /// Returns a receiver that sees every later state of the settings.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<CellSettings>> {
        self.store.current.subscribe()
    }

    /// Sets or deletes a key durably, and sends the change to the connected members. Returns the
    /// members that have not confirmed the change; they get it later.
    ///
    /// # Errors
    /// Fails if this node may not write, a limit is exceeded, or the disk fails.
    pub(crate) async fn set(
        self: &Arc<Self>,
        key: &str,
        value: Option<Vec<u8>>,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.update(key, |_| Ok(value)).await
    }

    /// Like [`Self::set_setting`], with a value that depends on the current value. No other change
    /// on this node comes between reading and writing.
    pub(crate) async fn update(
        self: &Arc<Self>,
        key: &str,
        update: impl FnOnce(Option<&[u8]>) -> CommandResult<Option<Vec<u8>>> + Send + 'static,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.members.require_writer()?;
        let key = key.to_owned();
        self.blocking(move |this| {
            let mut saved = lock(&this.store.saved);
            let mut next = CellSettings::clone(&this.current());
            let value = update(next.get(&key))?;
            next.set(&key, value, &this.members.key, clock::now_ms())
                .map_err(CommandError::failed)?;
            this.store.save(&mut saved, &next)?;
            this.store.publish(next);
            Ok(())
        })
        .await?;
        self.spread().await
    }

    /// Offers the settings to all connected members. Returns the members that did not confirm.
    pub(crate) async fn spread(&self) -> CommandResult<Vec<MemberInfo>> {
        let (peers, settings) = (self.members.require_peers()?, &self.current());
        let mut others = peers.members();
        others.retain(|m| matches!(m.state, MemberState::Alive | MemberState::Unreachable));
        let offers = others.into_iter().map(|member| async move {
            let offered =
                limit_silence(timeouts::CONFIRMATION, offer(peers, member.node, settings)).await;
            (!matches!(offered, Ok(Ok(true)))).then_some(member)
        });
        let unconfirmed = futures::future::join_all(offers).await;
        Ok(unconfirmed.into_iter().flatten().collect())
    }

    /// Merges a member's entries. Returns whether all entries are stored now. Blocking.
    fn merge(&self, entries: Vec<SettingEntry>, sender: NodeId) -> CommandResult<bool> {
        let peers = self.members.require_peers()?;
        let mut saved = lock(&self.store.saved);
        let mut next = CellSettings::clone(&self.current());
        let refused = next.merge(entries, sender, |node| peers.may_write(node));
        let stored = self.store.save(&mut saved, &next);
        // A revocation must take effect even on a full disk. The sender repeats its offer.
        self.store.publish(next);
        stored.map(|()| refused == 0)
    }
}

/// Gossips the digest and offers the settings to peers that differ, until the node stops.
pub(crate) async fn run(service: Arc<SettingsService>) {
    let Some(peers) = service.members.peers() else {
        return;
    };
    // An offer of an earlier run of this job never reports its end.
    lock(&service.store.offers).clear();
    let store = &service.store;
    let mut changes = service.watch();
    let mut running = tokio::task::JoinSet::new();
    loop {
        let settings = service.current();
        let digest = format!("{:032x}", settings.digest());
        if let Err(error) = peers.set_state(SETTINGS_KEY, &digest) {
            jobs::note_error("cannot gossip the digest of the settings", error);
        }
        let mut pause = IDLE_PAUSE;
        for (peer, _) in peers.connected() {
            let gossiped = peers.state_value(peer, SETTINGS_KEY);
            let mut offers = lock(&store.offers);
            let is_due = match offers.get(&peer) {
                // The gossiped digest may be from before the peer's restart.
                None => settings.digest() != 0,
                Some(SettingsOffer::Running) => false,
                Some(SettingsOffer::Confirmed(confirmed)) => {
                    *confirmed != settings.digest() && gossiped.as_ref() != Some(&digest)
                }
                Some(SettingsOffer::Failed(_)) if gossiped.is_none() => false,
                Some(SettingsOffer::Failed(at)) => {
                    pause = RETRY_PAUSE;
                    at.elapsed() >= RETRY_PAUSE
                }
            };
            if is_due && running.len() < EXCHANGES_MAX {
                offers.insert(peer, SettingsOffer::Running);
                let (peers, settings) = (peers.clone(), settings.clone());
                running.spawn(async move {
                    match limit_silence(timeouts::SETTINGS_EXCHANGE, offer(&peers, peer, &settings))
                        .await
                    {
                        Ok(Ok(true)) => (peer, SettingsOffer::Confirmed(settings.digest())),
                        _ => (peer, SettingsOffer::Failed(Instant::now())),
                    }
                });
            }
        }
        jobs::note_run();
        tokio::select! {
            _ = changes.changed() => {}
            () = store.wake.notified() => {}
            () = tokio::time::sleep(pause) => {}
            Some(Ok((peer, outcome))) = running.join_next() => {
                // The entry is gone if the link has changed since.
                lock(&store.offers).entry(peer).and_modify(|offer| *offer = outcome);
            }
        }
    }
}

/// Sends a peer the entries that it lacks. Returns whether the peer has stored all of them.
pub(crate) async fn offer(
    peers: &PeerNetwork,
    peer: NodeId,
    settings: &CellSettings,
) -> io::Result<bool> {
    let (mut send, mut receive) = peers.request(peer).await.map_err(io::Error::other)?;
    write_frame(&mut send, &(KIND_SETTINGS, settings.digest())).await?;
    let known: Option<HashSet<SettingId>> = read_frame(&mut receive).await?;
    let Some(known) = known else {
        send.finish();
        return Ok(true);
    };
    let mut missing = settings.missing_from(&known);
    missing.retain(|entry| !entry.is_secret() || peers.may_write(peer));
    write_frame(&mut send, &missing).await?;
    send.finish();
    read_frame(&mut receive).await
}

/// Serves the other end of [`offer`]. The caller has read the length and the kind.
pub(crate) async fn serve(
    service: Arc<SettingsService>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let digest: u128 = read_body(&mut request, len.saturating_sub(1)).await?;
        let permit = service.store.receiving.acquire().await;
        let _permit = permit.map_err(io::Error::other)?;
        let settings = service.current();
        let is_stored = |saved: &u128| *saved == digest && settings.digest() == digest;
        if service.store.saved.try_lock().is_ok_and(|s| is_stored(&s)) {
            return write_frame(&mut reply, &None::<Vec<SettingId>>).await;
        }
        write_frame(&mut reply, &Some(settings.ids())).await?;
        let entries = read_frame(&mut request).await?;
        let merged = service.blocking(move |service| service.merge(entries, peer));
        let merged = merged.await.inspect_err(|error| tracing::warn!("{error}"));
        write_frame(&mut reply, &merged.unwrap_or(false)).await
    };
    limit_silence(timeouts::SETTINGS_EXCHANGE, exchange).await??;
    reply.finish();
    Ok(())
}

pub(crate) async fn write_frame(
    to: &mut SendStream,
    value: &(impl Serialize + Sync),
) -> io::Result<()> {
    let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
    let len = u32::try_from(body.len()).map_err(io::Error::other)?;
    to.write_all(&[&len.to_le_bytes(), &body[..]].concat())
        .await?;
    to.flush().await
}

pub(crate) async fn read_frame<T: DeserializeOwned>(from: &mut RecvStream) -> io::Result<T> {
    let len = from.read_u32_le().await?;
    read_body(from, len).await
}

pub(crate) async fn read_body<T: DeserializeOwned>(
    from: &mut RecvStream,
    len: u32,
) -> io::Result<T> {
    if len as usize > TOTAL_BYTES_MAX {
        return Err(io::Error::other("invalid frame length"));
    }
    let mut body = Vec::new();
    from.take(len.into()).read_to_end(&mut body).await?;
    postcard::from_bytes(&body).map_err(io::Error::other)
}
