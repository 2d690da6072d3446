//! Stores the cell's settings and sends them to the members.
//!
//! A node only pushes. It offers its settings after a change, when a link comes up, and when a peer
//! gossips a different digest. An exchange has four frames: the sender's digest, the receiver's
//! entry ids unless the digests are equal, the missing entries, and whether all were stored.
//!
//! Invariant: a change is on disk before it is acknowledged. Readers take a snapshot and never wait
//! for the disk.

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

use super::NodeInner;
use crate::base::id::NodeId;
use crate::base::sync::lock;
use crate::base::timeouts;
use crate::base::{clock, durable};
use crate::control::failure::{CommandError, CommandResult};
use crate::network::peers::limit_silence;
use crate::network::peers::{
    MemberInfo, MemberState, PeerEvent, PeerNetwork, RecvStream, SendStream,
};
use crate::services::settings::map::{CellSettings, SettingEntry, SettingId, TOTAL_BYTES_MAX};

/// The kind byte of an offer of settings.
pub(super) const KIND_SETTINGS: u8 = 7;
/// The gossip key of the digest. Releases without settings lack the key.
pub(super) const GOSSIP_KEY: &str = "settings";
/// Pause before a failed offer is repeated.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Interval for comparing digests, in case an event was lost.
const IDLE_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of concurrent offers in the background, and of offers being received.
const EXCHANGES_MAX: usize = 8;

/// The node's copy of the settings.
#[derive(Debug)]
pub(super) struct SettingsStore {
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
    pub(super) fn open(state_dir: &Path, cell: NodeId) -> CommandResult<Self> {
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
    pub(super) fn handle_peer_event(&self, event: &PeerEvent) {
        match event {
            PeerEvent::Up { node, .. } | PeerEvent::Down { node } => {
                lock(&self.offers).remove(node);
            }
            PeerEvent::Lagged { .. } => lock(&self.offers).clear(),
            PeerEvent::State { key, .. } if key == GOSSIP_KEY => {}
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

impl NodeInner {
    /// Returns a snapshot of the cell's settings. Does not block.
    pub(super) fn settings(&self) -> Arc<CellSettings> {
        self.settings.current.borrow().clone()
    }

    /// Returns a receiver that sees every later state of the settings.
    pub(super) fn watch_settings(&self) -> watch::Receiver<Arc<CellSettings>> {
        self.settings.current.subscribe()
    }

    /// Sets or deletes a key durably, and sends the change to the connected members. Returns the
    /// members that have not confirmed the change; they get it later.
    ///
    /// # Errors
    /// Fails if this node may not write, a limit is exceeded, or the disk fails.
    pub(super) async fn set_setting(
        &self,
        key: &str,
        value: Option<Vec<u8>>,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.update_setting(key, |_| Ok(value)).await
    }

    /// Like [`Self::set_setting`], with a value that depends on the current value. No other change
    /// on this node comes between reading and writing.
    pub(super) async fn update_setting(
        &self,
        key: &str,
        update: impl FnOnce(Option<&[u8]>) -> CommandResult<Option<Vec<u8>>> + Send + 'static,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.require_writer()?;
        let key = key.to_owned();
        self.blocking(move |node| {
            let mut saved = lock(&node.settings.saved);
            let mut next = CellSettings::clone(&node.settings());
            let value = update(next.get(&key))?;
            next.set(&key, value, &node.key, clock::now_ms())
                .map_err(CommandError::failed)?;
            node.settings.save(&mut saved, &next)?;
            node.settings.publish(next);
            Ok(())
        })
        .await?;
        self.spread_settings().await
    }

    /// Offers the settings to all connected members. Returns the members that did not confirm.
    pub(super) async fn spread_settings(&self) -> CommandResult<Vec<MemberInfo>> {
        let (peers, settings) = (self.require_peers()?, &self.settings());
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

    /// Whether a member is known to run a release without settings and read-only members.
    pub(super) fn predates_settings(&self, node: NodeId) -> bool {
        self.peers()
            .is_some_and(|p| p.has_state(node) && p.state_value(node, GOSSIP_KEY).is_none())
    }

    /// Merges a member's entries. Returns whether all entries are stored now. Blocking.
    fn merge_settings(&self, entries: Vec<SettingEntry>, sender: NodeId) -> CommandResult<bool> {
        let peers = self.require_peers()?;
        let mut saved = lock(&self.settings.saved);
        let mut next = CellSettings::clone(&self.settings());
        let refused = next.merge(entries, sender, |node| peers.may_write(node));
        let stored = self.settings.save(&mut saved, &next);
        // A revocation must take effect even on a full disk. The sender repeats its offer.
        self.settings.publish(next);
        stored.map(|()| refused == 0)
    }
}

/// Gossips the digest and offers the settings to peers that differ, until the node stops.
pub(super) async fn run(node: Arc<NodeInner>, peers: Arc<PeerNetwork>) {
    let store = &node.settings;
    let mut changes = node.watch_settings();
    let mut running = tokio::task::JoinSet::new();
    loop {
        let settings = node.settings();
        let digest = format!("{:032x}", settings.digest());
        if let Err(error) = peers.set_state(GOSSIP_KEY, &digest) {
            tracing::warn!(%error, "cannot gossip the digest of the settings");
        }
        let mut pause = IDLE_PAUSE;
        for (peer, _) in peers.connected() {
            let gossiped = peers.state_value(peer, GOSSIP_KEY);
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
        tokio::select! {
            () = node.stop.cancelled() => return,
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
pub(super) async fn offer(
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
pub(super) async fn serve(
    node: Arc<NodeInner>,
    peer: NodeId,
    len: u32,
    mut request: RecvStream,
    mut reply: SendStream,
) -> io::Result<()> {
    let exchange = async {
        let digest: u128 = read_body(&mut request, len.saturating_sub(1)).await?;
        let permit = node.settings.receiving.acquire().await;
        let _permit = permit.map_err(io::Error::other)?;
        let settings = node.settings();
        let is_stored = |saved: &u128| *saved == digest && settings.digest() == digest;
        if node.settings.saved.try_lock().is_ok_and(|s| is_stored(&s)) {
            return write_frame(&mut reply, &None::<Vec<SettingId>>).await;
        }
        write_frame(&mut reply, &Some(settings.ids())).await?;
        let entries = read_frame(&mut request).await?;
        let merged = node.blocking(move |n| n.merge_settings(entries, peer));
        let merged = merged.await.inspect_err(|error| tracing::warn!("{error}"));
        write_frame(&mut reply, &merged.unwrap_or(false)).await
    };
    limit_silence(timeouts::SETTINGS_EXCHANGE, exchange).await??;
    reply.finish();
    Ok(())
}

pub(super) async fn write_frame(
    to: &mut SendStream,
    value: &(impl Serialize + Sync),
) -> io::Result<()> {
    let body = postcard::to_stdvec(value).map_err(io::Error::other)?;
    let len = u32::try_from(body.len()).map_err(io::Error::other)?;
    to.write_all(&[&len.to_le_bytes(), &body[..]].concat())
        .await?;
    to.flush().await
}

pub(super) async fn read_frame<T: DeserializeOwned>(from: &mut RecvStream) -> io::Result<T> {
    let len = from.read_u32_le().await?;
    read_body(from, len).await
}

pub(super) async fn read_body<T: DeserializeOwned>(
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
