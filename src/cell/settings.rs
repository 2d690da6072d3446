//! Stores the cell's settings and sends them to the members.
//!
//! The settings are a replicated set, which a node only pushes. An offer begins with the sender's digest,
//! so that a receiver with the same settings need not list their ids.
//!
//! Invariant: a change is on disk before it is acknowledged. Readers take a snapshot and never wait
//! for the disk.

pub mod map;
mod rights;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::fan_out::FanOut;
use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, durable, jobs, tasks, timeouts};
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_network::peers::{MemberInfo, MemberState, PeerEvent, limit_silence};
use cellfs_network::replicated_set::{
    OfferFormat, OfferOutcome, OfferPace, ReplicatedSet, SetReplica,
};
use cellfs_network::request::{PeerRequest, RequestKind, RequestStreams, RequestTable};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use self::map::{CellSettings, SettingEntry, SettingsMerge, TOTAL_BYTES_MAX};
use self::rights::{SettingAuthors, SettingKind, is_open_to_writer};
use crate::blocking::Blocking;
use crate::members::MemberService;
use crate::members::state_keys::SETTINGS_KEY;

const OFFER: OfferFormat = OfferFormat {
    items_prefix: &[],
    frame_bytes_max: TOTAL_BYTES_MAX,
};

/// Begins an offer with the sender's digest.
#[derive(Debug, Serialize, Deserialize)]
struct SettingsOffer(u128);

impl PeerRequest for SettingsOffer {
    type Answer = RequestStreams;
    const KIND: RequestKind = RequestKind::Settings;
    const BYTES_MAX: usize = 19;
    const TIMEOUT: Duration = timeouts::SETTINGS_EXCHANGE;
    const SERVED_MAX: usize = 8;
}

/// Stores and spreads the cell's settings.
pub struct SettingsService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) store: SettingsStore,
}

cellfs_base::opaque_debug!(SettingsService);

/// The node's copy of the settings.
#[derive(Debug)]
pub(crate) struct SettingsStore {
    path: PathBuf,
    current: watch::Sender<Arc<CellSettings>>,
    /// The digest of the file's content. Held while the settings are changed and saved.
    saved: Mutex<u128>,
    /// The members whose offers this run has received.
    senders: Mutex<BTreeSet<NodeId>>,
    changed: Notify,
    membership_changed: Notify,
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
                .hint("restore the file from a backup, or remove it so that other members send the settings again; \
                     without them, all tokens, protections, quotas, policies, mirrors and ordered directories are gone")
        })?;
        Ok(Self {
            path,
            saved: Mutex::new(settings.digest()),
            current: watch::Sender::new(Arc::new(settings)),
            changed: Notify::new(),
            membership_changed: Notify::new(),
            senders: Mutex::default(),
        })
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
                self.changed.notify_one();
            }
            is_changed
        });
    }
}

impl SettingsService {
    /// Returns a snapshot of the cell's settings. Does not block.
    pub fn current(&self) -> Arc<CellSettings> {
        self.store.current.borrow().clone()
    }

    /// Returns a receiver that sees every later state of the settings.
    pub fn watch(&self) -> watch::Receiver<Arc<CellSettings>> {
        self.store.current.subscribe()
    }

    /// Returns whether this node has got the settings of a member  in this run.
    pub fn has_arrived_from(&self, member: NodeId) -> bool {
        let peers = self.members.peers();
        let theirs = peers.and_then(|peers| peers.state_value(member, SETTINGS_KEY));
        let is_equal = theirs.is_some_and(|digest| digest == self.current().gossiped_digest());
        // The settings stay different if one of the two refuses an entry.
        is_equal || lock(&self.store.senders).contains(&member)
    }

    /// Waits until this node has the settings of a connected member.
    pub async fn await_arrival(&self, limit: Duration) {
        let has_arrived = |member| self.has_arrived_from(member);
        let is_in_step = || self.members.connected().into_iter().any(has_arrived);
        let mut own = self.watch();
        let arrival = async {
            loop {
                tokio::select! {
                    () = self.members.until(is_in_step) => break,
                    Ok(()) = own.changed() => {}
                }
            }
        };
        let _perhaps_late = tokio::time::timeout(limit, arrival).await;
    }

    /// Sets or deletes a key durably, and sends the change to the connected members. Returns the
    /// members that have not confirmed the change; they get it later.
    ///
    /// # Errors
    /// Fails if this node may not change the key, a limit is exceeded, or the disk fails.
    pub async fn set(
        self: &Arc<Self>,
        key: &str,
        value: Option<Vec<u8>>,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.update(key, |_| Ok(value)).await
    }

    /// Like [`Self::set`], with a value that depends on the current value. No other change
    /// on this node comes between reading and writing.
    pub async fn update(
        self: &Arc<Self>,
        key: &str,
        update: impl FnOnce(Option<&[u8]>) -> CommandResult<Option<Vec<u8>>> + Send + 'static,
    ) -> CommandResult<Vec<MemberInfo>> {
        self.update_here(key, update).await?;
        self.spread().await
    }

    /// Like [`Self::update`], without waiting for the members. Gossip tells them of the change.
    pub(crate) async fn update_here(
        self: &Arc<Self>,
        key: &str,
        update: impl FnOnce(Option<&[u8]>) -> CommandResult<Option<Vec<u8>>> + Send + 'static,
    ) -> CommandResult<()> {
        self.members.require_writer()?;
        if SettingKind::split(key).is_none() {
            return Err(CommandError::bug(format!("the setting {key} has no kind")));
        }
        let key = key.to_owned();
        self.blocking(move |this| {
            let mut saved = lock(&this.store.saved);
            let mut next = CellSettings::clone(&this.current());
            let value = update(next.get(&key))?;
            if !is_open_to_writer(&key, value.as_deref(), this.members.id()) {
                this.members.require_administrator()?;
            }
            next.set(&key, value, &this.members.key, clock::now_ms())
                .map_err(CommandError::failed)?;
            this.store.save(&mut saved, &next)?;
            this.store.publish(next);
            Ok(())
        })
        .await
    }

    /// Gives a key a value that loses against every change that any member makes or has made.
    pub(crate) async fn set_default(
        self: &Arc<Self>,
        key: String,
        value: Vec<u8>,
    ) -> CommandResult<()> {
        self.blocking(move |this| {
            let mut saved = lock(&this.store.saved);
            let mut next = CellSettings::clone(&this.current());
            if !next.has_entry(&key) {
                let oldest_ms = 0;
                next.set(&key, Some(value), &this.members.key, oldest_ms)
                    .map_err(CommandError::failed)?;
                this.store.save(&mut saved, &next)?;
                this.store.publish(next);
            }
            Ok(())
        })
        .await
    }

    /// Offers the settings to all connected members. Returns the members that did not confirm.
    pub async fn spread(&self) -> CommandResult<Vec<MemberInfo>> {
        let mut others = self.members.require_peers()?.members();
        others.retain(|m| matches!(m.state, MemberState::Alive | MemberState::Unreachable));
        let offers = FanOut::new(others, |member| async move {
            let offered = limit_silence(timeouts::CONFIRMATION, self.send_to(member.node)).await;
            offered.unwrap_or(false)
        });
        let mut unconfirmed = offers.all().await;
        unconfirmed.retain(|(_, has_confirmed)| !has_confirmed);
        Ok(unconfirmed.into_iter().map(|(member, _)| member).collect())
    }

    /// Sends a member the entries that it lacks. Returns whether the member has stored all of them.
    pub async fn send_to(&self, peer: NodeId) -> bool {
        let exchange = async {
            let peers = self.members.peers()?;
            let settings = self.current();
            let streams = peers
                .open(peer, &SettingsOffer(settings.digest()))
                .await
                .ok()?;
            let select = |ids: &_| {
                let mut missing = settings.missing_from(ids);
                missing.retain(|entry| !entry.is_secret() || peers.may_administer(peer));
                missing
            };
            OFFER.send(streams.to, streams.from, select).await.ok()
        };
        limit_silence(SettingsOffer::TIMEOUT, exchange).await == Ok(Some(true))
    }

    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve_streams(self, Self::receive_offer);
    }

    async fn receive_offer(
        self: Arc<Self>,
        peer: NodeId,
        SettingsOffer(digest): SettingsOffer,
        streams: RequestStreams,
    ) -> io::Result<()> {
        let settings = self.current();
        // Equal settings that are not on the disk yet must not be confirmed.
        let is_saved = self
            .store
            .saved
            .try_lock()
            .is_ok_and(|saved| *saved == digest);
        let ids = (!is_saved || settings.digest() != digest).then(|| settings.ids());
        let service = self.clone();
        let store = |entries| async move {
            let merged = service
                .blocking(move |this| this.merge(entries, peer))
                .await;
            let Ok(merged) = merged.inspect_err(|error| tracing::warn!("{error}")) else {
                return false;
            };
            if !merged.void.is_empty() {
                // The member may have passed over the earlier values before it heard of the revocation.
                tasks::spawn(async move { service.send_to(peer).await });
                return false;
            }
            merged.refused == 0
        };
        let exchange = OFFER.receive(streams.to, streams.from, ids, store);
        limit_silence(SettingsOffer::TIMEOUT, exchange).await??;
        lock(&self.store.senders).insert(peer);
        Ok(())
    }

    /// Merges a member's entries. Blocking.
    fn merge(&self, entries: Vec<SettingEntry>, sender: NodeId) -> CommandResult<SettingsMerge> {
        let peers = self.members.require_peers()?;
        let mut saved = lock(&self.store.saved);
        let mut next = CellSettings::clone(&self.current());
        let merged = next.merge(entries, sender, &SettingAuthors::new(peers.standings()));
        // During a dispute, the void entries may be those of the side that is right.
        if self.members.require_administrator().is_ok() && peers.list_disputes().is_empty() {
            for void in &merged.void {
                if let Err(error) = next.overrule(void, &self.members.key, clock::now_ms()) {
                    tracing::warn!(key = void.key, %error, "cannot sign an earlier value anew");
                }
            }
        }
        let stored = self.store.save(&mut saved, &next);
        // A revocation must take effect even on a full disk. The sender repeats its offer.
        self.store.publish(next);
        stored.map(|()| merged)
    }

    /// Takes note of a change in the cell.
    pub fn observe(&self, event: &PeerEvent) {
        if matches!(
            event,
            PeerEvent::MembershipChanged | PeerEvent::Lagged { .. }
        ) {
            self.store.membership_changed.notify_one();
        }
    }

    /// Removes the entries that a revocation has made void. Blocking.
    fn drop_void(&self) -> CommandResult<()> {
        let peers = self.members.require_peers()?;
        let mut saved = lock(&self.store.saved);
        let mut next = CellSettings::clone(&self.current());
        next.drop_void(&SettingAuthors::new(peers.standings()));
        let stored = self.store.save(&mut saved, &next);
        self.store.publish(next);
        stored
    }
}

impl SetReplica for SettingsService {
    const GOSSIP_KEY: &'static str = SETTINGS_KEY;
    // A revoked token must stop working everywhere at once.
    const PACE: OfferPace = OfferPace {
        settle: Duration::ZERO,
        retry: Duration::from_secs(5),
        fan_out: usize::MAX,
    };

    fn digest(&self) -> String {
        self.current().gossiped_digest()
    }

    fn offers_to_new_links(&self) -> bool {
        self.current().digest() != 0
    }

    async fn offer(&self, peer: NodeId) -> OfferOutcome {
        if self.send_to(peer).await {
            OfferOutcome::Stored
        } else {
            OfferOutcome::Failed
        }
    }

    async fn changed(&self) {
        self.store.changed.notified().await;
    }
}

/// Removes void entries after each change of the membership, until the node stops.
pub(crate) async fn drop_void_entries(service: Arc<SettingsService>) {
    loop {
        let dropped = service.blocking(|this| this.drop_void());
        jobs::try_round("cannot store the settings", dropped).await;
        service.store.membership_changed.notified().await;
        tokio::time::sleep(service.members.gathering_time()).await;
    }
}

/// Keeps the members' settings in step with this node's, until the node stops.
pub(crate) async fn run(service: Arc<SettingsService>) {
    if let Some(peers) = service.members.peers() {
        peers.replicate_set(&*service).await;
    }
}

#[cfg(test)]
mod tests {
    use cellfs_network::replicated_set::assert_offer_bytes;
    use cellfs_network::request::assert_request_bytes;

    use super::*;

    #[test]
    fn released_requests_keep_their_bytes() {
        assert_request_bytes(&SettingsOffer(300), &[b"\x07\xac\x02"]);
        assert_request_bytes(&SettingsOffer(u128::MAX), &[&[7], &[0xff; 18], &[3]]);
        let ids = [&b"\x01\x01"[..], &[8; 16]].concat();
        let entries = [&b"\x01\x01k\x01\x01v"[..], &[9; 32], b"\x05\x02\xaa\xbb"].concat();
        assert_offer_bytes::<[u8; 16], SettingEntry>(OFFER, [8; 16], &ids, &entries);
    }
}
