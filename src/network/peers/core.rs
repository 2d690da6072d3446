//! State shared by the peer tasks: the membership log, the links and the address book.
//!
//! Invariants: the synchronous locks guard plain data and are never held across an await. Where two
//! locks nest, the gossip or flood lock comes before the log's lock.
//! [`PeerContext::update_log`] is the only place where a log change is reported, forwarded,
//! enforced on links and scheduled for saving.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::tasks;
use cellfs_base::{clock, jobs};
use futures::FutureExt;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::config::PeerConfig;
use super::connections::throttle::NodeThrottle;
use super::connections::transport::{CloseReason, PeerTraffic, QuicTransport};
use super::error::{PeerRefusal, PeersError};
use super::events::{PeerEvent, PeerEventSender};
use super::handler::PeerRequestHandler;
use super::joining::invites::InviteLedger;
use super::joining::pending::PendingJoiners;
use super::joining::ticket::{ADDRS_MAX, NodeAddr, distinct_addrs};
use super::joining::verifier::VerifierSet;
use super::links::demand::{self, DemandState};
use super::links::hello::HelloMessage;
use super::links::link::{LinkControlFrame, PeerLink};
use super::membership::cell::{self, AddressBook, CellMembership, CellPaths};
use super::membership::clones::CloneWatch;
use super::membership::files;
use super::membership::key::NodeKey;
use super::membership::membership_log::disputes::DisputeLedger;
use super::membership::membership_log::{MemberStatus, MembershipLog};
use super::membership::statement::{CHAIN_MAX, SignedStatement};
use super::membership::statement_relay::StatementRelay;
use super::routing::forwarding::ForwardingState;
use super::routing::route::HopId;
use super::spreading::flood::FloodFilter;
use super::spreading::gossip::GossipState;
use crate::replicated_set::ReplicatedSet;

/// Clock skew above this many seconds is reported.
const SKEW_REPORT_S: i64 = 300;
/// Delay before saving the log, to coalesce bursts of changes.
const SAVE_DELAY: Duration = Duration::from_millis(50);

/// State shared by the peer tasks.
pub(crate) struct PeerContext {
    pub(crate) config: PeerConfig,
    pub(crate) me: NodeId,
    pub(crate) cell: NodeId,
    pub(crate) generation: u64,
    pub(crate) transport: QuicTransport,
    pub(crate) gossip: GossipState,
    pub(crate) invites: tokio::sync::Mutex<InviteLedger>,
    pub(crate) verifiers: Mutex<VerifierSet>,
    /// Why each member last refused this node; cleared when a link to that member comes up.
    pub(crate) refusals: Mutex<BTreeMap<NodeId, PeerRefusal>>,
    /// The members that refuse this node because of a revocation that is void here.
    pub(super) misled: Mutex<HashSet<NodeId>>,
    pub(super) clones: Mutex<CloneWatch>,
    pub(crate) pending: Mutex<PendingJoiners>,
    pub(crate) events: PeerEventSender,
    pub(super) handler: Arc<dyn PeerRequestHandler>,
    paths: CellPaths,
    log: Mutex<MembershipLog>,
    book: Mutex<AddressBook>,
    links: Mutex<BTreeMap<NodeId, Arc<PeerLink>>>,
    /// The connections that have lost against a member's link, until they end. Locked after `links`.
    duplicates: Mutex<Vec<Arc<PeerLink>>>,
    /// The bytes that each member's former links received and sent. Locked after `links`.
    former_traffic: Mutex<BTreeMap<NodeId, PeerTraffic>>,
    pub(super) flood: Mutex<FloodFilter>,
    pub(super) announced: AtomicU64,
    pub(super) relay: StatementRelay,
    pub(super) demand: DemandState,
    /// The addresses at which members announce themselves on the local network.
    pub(super) nearby: Mutex<BTreeMap<NodeId, Vec<SocketAddr>>>,
    /// The address that the router leads to this node, or why it has refused.
    pub(super) mapping: Mutex<Option<Result<SocketAddr, String>>>,
    pub(super) forwarding: ForwardingState,
    /// When the last link to each member ended, in Unix milliseconds.
    pub(super) last_seen_ms: Mutex<BTreeMap<NodeId, u64>>,
    /// Nodes that are neither dialled nor accepted, with which tests make a partition.
    pub(super) blocked: Mutex<HashSet<NodeId>>,
    /// The members to which a link or a dial has ended since this node started.
    pub(super) tried: Mutex<HashSet<NodeId>>,
    /// While set, all nodes are blocked.
    is_paused: AtomicBool,
    pub(super) throttle: Arc<NodeThrottle>,
    /// Counts changes of links, members and addresses. Watched by the diallers.
    pub(crate) changes: watch::Sender<u64>,
    unsaved: Notify,
    /// Held while a file is written. Holds the ledger of disputes as it is on the disk.
    disk: tokio::sync::Mutex<DisputeLedger>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl PeerContext {
    pub(crate) fn new(
        config: PeerConfig,
        cell: CellMembership,
        transport: QuicTransport,
        handler: Arc<dyn PeerRequestHandler>,
        events: PeerEventSender,
    ) -> Result<Self, PeersError> {
        let generation = cell::next_generation(&cell.paths)?;
        let verifiers = cell::read_checked(&cell.paths.verifiers())
            .inspect_err(|error| tracing::warn!(%error, "peers will resend the ticket verifiers"));
        Ok(Self {
            me: cell.me,
            cell: cell.id(),
            generation,
            transport,
            gossip: GossipState::new(cell.me, generation),
            invites: tokio::sync::Mutex::new(InviteLedger::load(cell.paths.invites())?),
            verifiers: Mutex::new(verifiers.ok().flatten().unwrap_or_default()),
            refusals: Mutex::default(),
            misled: Mutex::default(),
            clones: Mutex::default(),
            pending: Mutex::default(),
            events,
            handler,
            paths: cell.paths,
            disk: tokio::sync::Mutex::new(cell.log.dispute_ledger().clone()),
            log: Mutex::new(cell.log),
            book: Mutex::new(cell.book),
            links: Mutex::default(),
            duplicates: Mutex::default(),
            former_traffic: Mutex::default(),
            flood: Mutex::default(),
            announced: AtomicU64::new(0),
            relay: StatementRelay::default(),
            demand: DemandState::default(),
            nearby: Mutex::default(),
            mapping: Mutex::default(),
            forwarding: ForwardingState::new(&config),
            last_seen_ms: Mutex::default(),
            blocked: Mutex::default(),
            tried: Mutex::default(),
            is_paused: AtomicBool::new(config.is_paused),
            throttle: Arc::new(NodeThrottle::new(config.rate_limits)),
            changes: watch::channel(0).0,
            unsaved: Notify::new(),

            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            config,
        })
    }

    // Tasks.

    /// Spawns a task that [`Self::shutdown`] waits for.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn(self.track(task.boxed()));
    }

    /// Like [`Self::spawn`], for a task that lives as long as the network and restarts after a panic.
    pub(crate) fn spawn_job<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        run: impl Fn(Arc<Self>) -> F + Send + 'static,
    ) {
        let core = Arc::clone(self);
        let start = move || core.track(run(Arc::clone(&core)).boxed());
        self.config.jobs.spawn(name, start);
    }

    /// Makes [`Self::shutdown`] wait for a task, and end it if necessary.
    pub(super) fn track<F: Future<Output = ()>>(
        &self,
        task: F,
    ) -> impl Future<Output = ()> + use<F> {
        let stop = self.stop.clone();
        self.tasks.track_future(async move {
            tokio::select! {
                () = task => {}
                // The grace period lets links close cleanly. Remaining tasks are then dropped.
                () = async { stop.cancelled().await; tokio::time::sleep(Duration::from_secs(2)).await } => {}
            }
        })
    }

    /// Waits until shutdown begins.
    pub(crate) async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Runs `work`, unless shutdown begins first.
    pub(crate) async fn until_stopped<F: Future>(&self, work: F) -> Option<F::Output> {
        self.stop.run_until_cancelled(work).await
    }

    /// Returns whether shutdown has begun.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Signals the tasks to stop.
    pub(crate) fn cancel(&self) {
        self.stop.cancel();
    }

    /// Stops the tasks, saves the state and closes the port.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        let _ = tokio::time::timeout(Duration::from_secs(3), self.tasks.wait()).await;
        if let Err(error) = self.save().await {
            tracing::error!(%error, "could not store the membership");
        }
        self.transport.close().await;
    }

    pub(crate) fn key(&self) -> &NodeKey {
        &self.config.key
    }

    /// Wakes the tasks watching links, members, addresses or pending joiners.
    pub(crate) fn notify_changed(&self) {
        self.changes.send_modify(|n| *n += 1);
    }

    // The log.

    /// Calls `read` with the locked membership log.
    pub(crate) fn with_log<T>(&self, read: impl FnOnce(&MembershipLog) -> T) -> T {
        read(&lock(&self.log))
    }

    /// Whether a node is a member.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        lock(&self.log).is_member(node)
    }

    /// Whether a node is a member whose changes count.
    pub(crate) fn may_write(&self, node: NodeId) -> bool {
        lock(&self.log).may_write(node)
    }

    /// Whether a node is a member whose changes to the membership and the settings count.
    pub(crate) fn may_administer(&self, node: NodeId) -> bool {
        lock(&self.log).may_administer(node)
    }

    pub(super) fn is_suspended(&self, node: NodeId) -> bool {
        lock(&self.log).is_suspended(node)
    }

    /// Fails if a certificate from this node would make the chain from the founder too long.
    pub(crate) fn check_chain_length(&self) -> Result<(), PeerRefusal> {
        match self.with_log(|log| log.depth(self.me)) {
            Some(depth) if depth < CHAIN_MAX => Ok(()),
            _ => Err(PeerRefusal::ChainTooLong),
        }
    }

    /// Stores a statement of this node, and then adds it to the log. A failure changes nothing.
    pub(crate) async fn record(&self, statement: SignedStatement) -> Result<(), PeersError> {
        // No other save may come between the two steps, because it would lack the statement.
        let _one_at_a_time = self.disk.lock().await;
        let book = cell::book_bytes(&lock(&self.book));
        files::replace_async(self.paths.book(), book).await?;
        let log = cell::log_bytes_with(&lock(&self.log), &statement);
        files::replace_async(self.paths.log(), log).await?;
        self.add_statements(vec![statement], None);
        Ok(())
    }

    /// Adds statements of this node or of a member to the log.
    pub(crate) fn add_statements(
        &self,
        mut statements: Vec<SignedStatement>,
        from: Option<NodeId>,
    ) {
        self.update_log(from, |log| {
            // Every link brings each statement.
            statements.retain(|statement| !log.contains(statement));
            if statements.is_empty() {
                return Vec::new();
            }
            log.receive(self.me, statements, clock::now_ms())
                .unwrap_or_else(|error| {
                    tracing::error!(%error, "statements were dropped");
                    Vec::new()
                })
        });
    }

    /// Decides the disputes of a node against it, and stores the decision.
    pub(crate) async fn settle_against(&self, loser: NodeId) -> Result<(), PeersError> {
        let mut saved = self.disk.lock().await;
        self.update_log(None, |log| log.settle_against(self.me, loser));
        // After a crash between the two writes, the dispute is still open.
        let log = cell::log_bytes(&lock(&self.log));
        files::replace_async(self.paths.log(), log).await?;
        self.save_disputes(&mut saved).await
    }

    /// Changes the log with a function that returns the new statements. Forwards those, emits events and closes links
    /// to non-members.
    pub(crate) fn update_log(
        &self,
        from: Option<NodeId>,
        change: impl FnOnce(&mut MembershipLog) -> Vec<SignedStatement>,
    ) {
        let mut log = lock(&self.log);
        let before = log.statuses().clone();
        let disputes = log.dispute_ledger().clone();
        let mut added = change(&mut log);
        if disputes != *log.dispute_ledger() {
            added.extend(log.list_evidence());
        } else if added.is_empty() {
            return;
        }
        let after = log.statuses().clone();
        drop(log);

        self.relay.pass_on(self, added, from);
        self.unsaved.notify_one();
        self.emit_membership_changes(&before, &after);
        lock(&self.flood).retain(|n| matches!(after.get(&n), Some(MemberStatus::Member { .. })));
        for link in self.links_with_duplicates() {
            match after.get(&link.node) {
                Some(MemberStatus::Member { .. }) if self.is_suspended(link.node) => {
                    link.conn.refuse(&PeerRefusal::Disputed);
                }
                Some(MemberStatus::Member { .. }) => {}
                Some(MemberStatus::Forgotten { .. }) => link.conn.refuse(&PeerRefusal::Forgotten),
                Some(MemberStatus::Left { .. }) => link.conn.close(CloseReason::NotMember),
                None => link.conn.refuse(&PeerRefusal::VoidCertificate),
            }
        }
        self.events.emit(PeerEvent::MembershipChanged);
        self.notify_changed();
    }

    fn emit_membership_changes(
        &self,
        before: &BTreeMap<NodeId, MemberStatus>,
        after: &BTreeMap<NodeId, MemberStatus>,
    ) {
        let was_member =
            |node: &NodeId| matches!(before.get(node), Some(MemberStatus::Member { .. }));

        for (node, status) in after {
            match (status, was_member(node)) {
                (MemberStatus::Member { name, .. }, false) => {
                    let node = *node;
                    let name = name.clone();
                    self.events.emit(PeerEvent::Joined { node, name });
                }
                (MemberStatus::Left { .. }, true) => {
                    self.events.emit(PeerEvent::Left {
                        node: *node,
                        graceful: true,
                        reason: "it left the cell".to_owned(),
                    });
                }
                (MemberStatus::Forgotten { .. }, true) => {
                    self.events.emit(PeerEvent::Left {
                        node: *node,
                        graceful: false,
                        reason: "it was forgotten".to_owned(),
                    });
                }
                _ => {}
            }
        }
        for node in before.keys().filter(|node| !after.contains_key(node)) {
            if was_member(node) {
                self.events.emit(PeerEvent::Left {
                    node: *node,
                    graceful: false,
                    reason: "it was admitted by a forgotten node".to_owned(),
                });
            }
        }
    }

    /// Writes log and addresses.
    pub(crate) async fn save(&self) -> Result<(), PeersError> {
        let mut saved = self.disk.lock().await;
        let log = cell::log_bytes(&lock(&self.log));
        // Without its entry in the ledger, a revocation in the log would count as final.
        self.save_disputes(&mut saved).await?;
        let book = cell::book_bytes(&lock(&self.book));
        files::replace_async(self.paths.log(), log).await?;
        files::replace_async(self.paths.book(), book).await
    }

    async fn save_disputes(&self, saved: &mut DisputeLedger) -> Result<(), PeersError> {
        let ledger = lock(&self.log).dispute_ledger().clone();
        if ledger != *saved {
            files::replace_async(self.paths.disputes(), cell::checked_bytes(&ledger)).await?;
            *saved = ledger;
        }
        Ok(())
    }

    /// Writes the ticket verifiers.
    pub(crate) async fn save_verifiers(&self) -> Result<(), PeersError> {
        let _one_at_a_time = self.disk.lock().await;
        let bytes = cell::checked_bytes(&*lock(&self.verifiers));
        files::replace_async(self.paths.verifiers(), bytes).await
    }

    /// Records and reports that a member refuses this node.
    pub(crate) fn note_refusal(&self, node: NodeId, reason: PeerRefusal) {
        lock(&self.refusals).insert(node, reason.clone());
        self.events.emit(PeerEvent::Refused { node, reason });
        self.notify_changed();
    }

    /// Saves the log and the address book after every change, until shutdown.
    pub(crate) async fn save_on_change(self: Arc<Self>) {
        while self.until_stopped(self.unsaved.notified()).await.is_some() {
            self.until_stopped(tokio::time::sleep(
                SAVE_DELAY.max(5 * self.demand.gathering_time()),
            ))
            .await;
            jobs::try_round("could not store the membership", self.save()).await;
        }
    }

    /// Sends a peer the ids of the log, so that the peer sends the other statements.
    fn list_statements(&self, link: &PeerLink) {
        let ids = self.with_log(ReplicatedSet::ids);
        link.send_control(LinkControlFrame::Have { ids, ask: false });
    }

    /// Like [`Self::list_statements`], and a peer that lacks statements does the same in return.
    pub(crate) fn exchange_statements(&self, link: &PeerLink) {
        let ids = self.with_log(ReplicatedSet::ids);
        link.send_control(LinkControlFrame::Have { ids, ask: true });
    }

    /// Answers [`Self::list_statements`].
    pub(crate) fn answer_listing(&self, link: &PeerLink, ids: Vec<[u8; 16]>, ask: bool) {
        let ids = HashSet::from_iter(ids);
        let (missing, has) = self.with_log(|log| (log.missing_from(&ids), log.items().count()));
        tracing::debug!(peer = ?link.node, lacks = missing.len(), has, "compared logs");
        let peer_has_more = ids.len() > has - missing.len();
        link.send_statements(missing);
        if ask && peer_has_more {
            self.list_statements(link);
        }
    }

    // Links.

    /// Returns the current links.
    pub(crate) fn links(&self) -> Vec<Arc<PeerLink>> {
        lock(&self.links).values().cloned().collect()
    }

    /// Also returns the duplicates that finish their requests. One can outlive its node's link.
    fn links_with_duplicates(&self) -> Vec<Arc<PeerLink>> {
        let links = lock(&self.links);
        let duplicates = lock(&self.duplicates);
        links.values().chain(&*duplicates).cloned().collect()
    }

    /// The link to a node.
    pub(crate) fn link(&self, node: NodeId) -> Option<Arc<PeerLink>> {
        lock(&self.links).get(&node).cloned()
    }

    /// The link to a step of a route.
    pub(super) fn link_at(&self, hop: HopId) -> Option<Arc<PeerLink>> {
        hop.find_in(&lock(&self.links))
            .map(|(_, link)| link.clone())
    }

    /// Returns the link to a node, if the node is a member and not blocked.
    pub(crate) fn member_link(&self, node: NodeId) -> Option<Arc<PeerLink>> {
        let may = self.is_member(node) && !self.is_blocked(node);
        self.link(node).filter(|_| may)
    }

    /// Returns the bytes received from and sent to a member over all links so far, if there was one.
    pub(crate) fn traffic_bytes(&self, node: NodeId) -> Option<PeerTraffic> {
        let links = lock(&self.links);
        let duplicates = self.list_duplicates(node);
        let open = duplicates.iter().chain(links.get(&node));
        let former = lock(&self.former_traffic).get(&node).copied();
        open.map(|link| link.traffic_bytes())
            .chain(former)
            .reduce(PeerTraffic::plus)
    }

    fn list_duplicates(&self, node: NodeId) -> Vec<Arc<PeerLink>> {
        let mut duplicates = lock(&self.duplicates).clone();
        duplicates.retain(|link| link.node == node);
        duplicates
    }

    /// Forgets a duplicate that has ended, and keeps the count of its traffic.
    fn unregister_duplicate(&self, link: &PeerLink) {
        // The traffic must not be read while it moves.
        let _links = lock(&self.links);
        let mut duplicates = lock(&self.duplicates);
        if let Some(index) = duplicates
            .iter()
            .position(|other| other.serial == link.serial)
        {
            duplicates.swap_remove(index);
            self.add_former_traffic(link);
        }
    }

    fn add_former_traffic(&self, link: &PeerLink) {
        let traffic = link.traffic_bytes();
        let mut former = lock(&self.former_traffic);
        let total = former.entry(link.node).or_default();
        *total = total.plus(traffic);
    }

    /// Registers an authenticated connection as the node's link. Returns false if an existing link
    /// takes precedence.
    pub(crate) fn register_link(&self, link: &Arc<PeerLink>, hello: &HelloMessage) -> bool {
        let old = {
            let mut links = lock(&self.links);
            if let Some(old) = links.get(&link.node)
                && !link.supersedes(old, self.me)
            {
                lock(&self.duplicates).push(Arc::clone(link));
                return false;
            }
            let old = links.insert(link.node, Arc::clone(link));
            old.inspect(|old| lock(&self.duplicates).push(Arc::clone(old)))
        };
        self.demand.note_link(link.node, self.links().len() == 1);
        link.conn.trust();
        lock(&self.refusals).remove(&link.node);
        lock(&self.misled).remove(&link.node);
        if let Some(old) = &old {
            demand::finish_duplicate(self, old);
        }

        let node = link.node;
        let addr = link.conn.addr();
        self.record_addrs(node, addr, &hello.addrs);
        // Replacing a duplicate connection to the same process emits no events.
        if old.as_ref().is_none_or(|o| o.boot != link.boot) {
            if old.is_some() {
                self.events.emit(PeerEvent::Down { node });
            }
            self.events.emit(PeerEvent::Up { node, addr });
            let seconds = link.skew_ms / 1000;
            if seconds.abs() > SKEW_REPORT_S {
                tracing::warn!(peer = ?node, seconds, "clocks differ");
                self.events.emit(PeerEvent::Skew { node, seconds });
            }
        }
        self.add_statements(hello.chain.clone(), Some(node));
        if self.is_blocked(node) {
            // The pause or the block began after the handshake.
            link.conn.close(CloseReason::Shutdown);
        }
        if !self.is_member(node) {
            // The node was forgotten after the handshake.
            link.conn.refuse(&PeerRefusal::Forgotten);
        }
        link.send_statements(self.with_log(MembershipLog::list_evidence));
        if hello.digest != self.with_log(MembershipLog::digest) {
            self.exchange_statements(link);
        }
        self.notify_changed();
        true
    }

    /// Stops using a link. Returns false if it is not the member's current link.
    pub(super) fn unregister_link(&self, link: &Arc<PeerLink>) -> bool {
        let mut links = lock(&self.links);
        let is_current = links
            .get(&link.node)
            .is_some_and(|current| Arc::ptr_eq(current, link));
        if is_current {
            lock(&self.tried).insert(link.node);
            links.remove(&link.node);
            self.add_former_traffic(link);
        }
        is_current
    }

    /// Unregisters a link after the connection has ended.
    pub(crate) fn drop_link(&self, link: &Arc<PeerLink>) {
        if self.unregister_link(link) {
            // A duplicate must not outlast a pause or a revocation. A member that takes a duplicate
            // for its link must also learn that it has to dial again.
            for duplicate in self.list_duplicates(link.node) {
                duplicate.conn.close(CloseReason::Done);
            }
            self.demand.note_broken_link(link.node);
            self.report_down(link.node);
            self.notify_changed();
        } else {
            self.unregister_duplicate(link);
        }
    }

    /// Reports that a member is no longer connected.
    pub(super) fn report_down(&self, node: NodeId) {
        lock(&self.last_seen_ms).insert(node, clock::now_ms());
        self.events.emit(PeerEvent::Down { node });
    }

    /// Returns whether a member has a link, or gets one when a request needs it.
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.link(node).is_some() || self.demand.is_available(node)
    }

    /// Returns whether the node gets no link for now, although it may be a member.
    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.is_paused() || self.is_suspended(node) || lock(&self.blocked).contains(&node)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::SeqCst)
    }

    /// Ends all links and makes no new ones, or makes them again.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::SeqCst);
        for link in self.links_with_duplicates().iter().filter(|_| is_paused) {
            link.conn.close(CloseReason::Shutdown);
        }
        self.notify_changed();
    }

    // Addresses.

    /// Returns the addresses advertised to peers.
    pub(crate) fn own_addrs(&self) -> Vec<SocketAddr> {
        let listed = if self.config.reach.advertise.is_empty() {
            self.transport.addrs()
        } else {
            self.config.reach.advertise.clone()
        };
        distinct_addrs(self.mapped_addr().iter().chain(&listed), ADDRS_MAX)
    }

    pub(super) fn mapped_addr(&self) -> Option<SocketAddr> {
        lock(&self.mapping).clone()?.ok()
    }

    /// Returns the known addresses of a node.
    pub(crate) fn addrs_of(&self, node: NodeId) -> Vec<SocketAddr> {
        lock(&self.book).get(&node).cloned().unwrap_or_default()
    }

    /// Lists this node and then `others`, as far as their addresses are known, up to `most` nodes.
    pub(crate) fn contacts(&self, others: Vec<NodeId>, most: usize) -> Vec<NodeAddr> {
        let node = self.me;
        let addrs = self.own_addrs();
        let mut nodes = vec![NodeAddr { node, addrs }];
        for node in others {
            let addrs = self.addrs_of(node);
            if nodes.len() < most
                && !addrs.is_empty()
                && nodes.iter().all(|other| other.node != node)
            {
                nodes.push(NodeAddr { node, addrs });
            }
        }
        nodes
    }

    /// Records a node's observed address, followed by the advertised addresses.
    pub(crate) fn record_addrs(
        &self,
        node: NodeId,
        seen: Option<SocketAddr>,
        advertised: &[SocketAddr],
    ) {
        let usable = seen
            .iter()
            .chain(advertised)
            .filter(|addr| addr.port() != 0);
        let addrs = distinct_addrs(usable, ADDRS_MAX);
        if addrs.is_empty() {
            return;
        }
        let old = lock(&self.book).insert(node, addrs.clone());
        if old.as_ref() != Some(&addrs) {
            self.unsaved.notify_one();
            self.notify_changed();
        }
    }
}
