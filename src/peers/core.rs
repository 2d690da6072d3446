//! State shared by the peer tasks: the membership log, the links and the address book.
//!
//! Invariants: the synchronous locks guard plain data and are never held across an await. Where two
//! locks nest, the gossip or flood lock comes before the log's lock.
//! [`PeerContext::add_statements`] is the only place where a log change is reported, forwarded,
//! enforced on links and scheduled for saving.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::cell::{self, Book, Cell, Paths};
use super::config::Config;
use super::error::{PeersError, Refusal};
use super::events::{Event, Events};
use super::files;
use super::flood::{self, Flood};
use super::gossip::Gossip;
use super::handler::Handler;
use super::hello::{Greeter, Hello, judge};
use super::invites::Invites;
use super::key::NodeKey;
use super::lanes::Badge;
use super::link::{Control, Link};
use super::locks::lock;
use super::pending::Pending;
use super::roll::{Roll, Standing};
use super::statement::{Statement, StatementId};
use super::ticket::ADDRS_MAX;
use super::transport::{Close, Transport};
use super::verifier::VerifierSet;
use crate::base::clock;
use crate::base::id::NodeId;

/// Clock skew above this many seconds is reported.
const SKEW_REPORT_S: i64 = 300;
/// Delay before saving the log, to coalesce bursts of changes.
const KEEP_PAUSE: Duration = Duration::from_millis(50);

/// State shared by the peer tasks.
pub(crate) struct Core {
    pub(crate) config: Config,
    pub(crate) me: NodeId,
    pub(crate) cell: NodeId,
    pub(crate) generation: u64,
    pub(crate) transport: Transport,
    pub(crate) gossip: Gossip,
    pub(crate) invites: tokio::sync::Mutex<Invites>,
    pub(crate) verifiers: Mutex<VerifierSet>,
    /// Why each member last refused this node; cleared when a link to that member comes up.
    pub(crate) refusals: Mutex<BTreeMap<NodeId, Refusal>>,
    pub(crate) pending: Mutex<Pending>,
    pub(crate) events: Events,
    /// The identity for bulk connections. `None` disables bulk connections.
    pub(crate) badge: Option<Badge>,
    handler: Arc<dyn Handler>,
    paths: Paths,
    roll: Mutex<Roll>,
    book: Mutex<Book>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    flood: Mutex<Flood>,
    announced: AtomicU64,
    /// Nodes deliberately neither dialled nor accepted.
    cut: Mutex<HashSet<NodeId>>,
    /// Counts changes of links, members and addresses. Watched by the diallers.
    pub(crate) changes: watch::Sender<u64>,
    unsaved: Notify,
    disk: tokio::sync::Mutex<()>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Core {
    pub(crate) fn new(
        config: Config,
        cell: Cell,
        transport: Transport,
        handler: Arc<dyn Handler>,
        events: Events,
    ) -> Result<Self, PeersError> {
        let generation = cell::next_generation(&cell.paths)?;
        let verifiers = cell::read_checked(&cell.paths.verifiers())
            .inspect_err(|error| tracing::warn!(%error, "peers will resend the ticket verifiers"));
        let badge = Badge::new(&config.key);
        let badge = badge.inspect_err(|error| tracing::error!(%error, "no key for TLS"));
        Ok(Self {
            me: cell.me,
            cell: cell.id(),
            generation,
            transport,
            gossip: Gossip::default(),
            invites: tokio::sync::Mutex::new(Invites::load(cell.paths.invites())?),
            verifiers: Mutex::new(verifiers.ok().flatten().unwrap_or_default()),
            refusals: Mutex::default(),
            pending: Mutex::default(),
            events,
            badge: badge.ok(),
            handler,
            paths: cell.paths,
            roll: Mutex::new(cell.roll),
            book: Mutex::new(cell.book),
            links: Mutex::default(),
            flood: Mutex::default(),
            announced: AtomicU64::new(0),
            cut: Mutex::default(),
            changes: watch::channel(0).0,
            unsaved: Notify::new(),
            disk: tokio::sync::Mutex::new(()),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            config,
        })
    }

    // Tasks.

    /// Spawns a task tracked by [`PeerContext::shutdown`].
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.start(task).abort_handle()
    }

    fn start(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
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

    /// Returns whether shutdown has begun.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Signals the tasks to stop.
    pub(crate) fn cancel(&self) {
        self.stop.cancel();
    }

    /// Stops the tasks, saves the state and closes the port.
    pub(crate) async fn shut(&self) {
        self.stop.cancel();
        self.tasks.close();
        let _ = tokio::time::timeout(Duration::from_secs(3), self.tasks.wait()).await;
        if let Err(error) = self.save().await {
            tracing::error!(%error, "could not store the membership");
        }
        self.transport.close().await;
    }

    pub(crate) fn handler(&self) -> &Arc<dyn Handler> {
        &self.handler
    }

    pub(crate) fn key(&self) -> &NodeKey {
        &self.config.key
    }

    /// Wakes the tasks watching links, members, addresses or pending joiners.
    pub(crate) fn changed(&self) {
        self.changes.send_modify(|n| *n += 1);
    }

    // The log.

    /// Calls `read` with the locked membership log.
    pub(crate) fn with_roll<T>(&self, read: impl FnOnce(&Roll) -> T) -> T {
        read(&lock(&self.roll))
    }

    /// Whether a node is a member.
    pub(crate) fn is_member(&self, node: NodeId) -> bool {
        lock(&self.roll).is_member(node)
    }

    /// Adds statements to the log, forwards the new statements, emits events and closes links to
    /// non-members.
    pub(crate) fn learn(&self, statements: Vec<Statement>, from: Option<NodeId>) {
        let (added, before, after) = {
            let mut roll = lock(&self.roll);
            let before = roll.standings().clone();
            let added = roll.add(statements).unwrap_or_else(|error| {
                tracing::error!(%error, "statements were dropped");
                Vec::new()
            });
            (added, before, roll.standings().clone())
        };
        if added.is_empty() {
            return;
        }
        for link in self.links() {
            if Some(link.node) != from {
                link.send_statements(added.clone());
            }
        }
        self.unsaved.notify_one();
        self.tell_standings(&before, &after);
        lock(&self.flood).retain(|n| matches!(after.get(&n), Some(Standing::Member { .. })));
        for link in self.links() {
            match after.get(&link.node) {
                Some(Standing::Member { .. }) => {}
                Some(Standing::Forgotten { .. }) => link.conn.refuse(&Refusal::Forgotten),
                Some(Standing::Left { .. }) => link.conn.close(Close::NotMember),
                None => link.conn.refuse(&Refusal::VoidCertificate),
            }
        }
        self.gossip.know(after.keys().copied());
        self.changed();
    }

    fn tell_standings(
        &self,
        before: &BTreeMap<NodeId, Standing>,
        after: &BTreeMap<NodeId, Standing>,
    ) {
        let was = |n: &NodeId| matches!(before.get(n), Some(Standing::Member { .. }));
        for (&node, standing) in after {
            let (graceful, reason) = match standing {
                Standing::Member { name, .. } => {
                    if !was(&node) {
                        let name = name.clone();
                        self.events.tell(Event::Joined { node, name });
                    }
                    continue;
                }
                Standing::Left { .. } => (true, "it left the cell"),
                Standing::Forgotten { .. } => (false, "it was forgotten"),
            };
            if was(&node) {
                let reason = reason.to_owned();
                self.events.tell(Event::Left {
                    node,
                    graceful,
                    reason,
                });
            }
        }
        for &node in before.keys().filter(|n| was(n) && !after.contains_key(n)) {
            self.events.tell(Event::Left {
                node,
                graceful: false,
                reason: "it was admitted by a forgotten node".to_owned(),
            });
        }
    }

    /// Writes log and addresses.
    pub(crate) async fn save(&self) -> Result<(), PeersError> {
        let _one_at_a_time = self.disk.lock().await;
        let log = cell::log_bytes(&lock(&self.roll));
        let book = cell::book_bytes(&lock(&self.book));
        files::replace_soon(self.paths.log(), log).await?;
        files::replace_soon(self.paths.book(), book).await
    }

    /// Writes the ticket verifiers.
    pub(crate) async fn save_verifiers(&self) -> Result<(), PeersError> {
        let _one_at_a_time = self.disk.lock().await;
        let bytes = cell::checked_bytes(&*lock(&self.verifiers));
        files::replace_soon(self.paths.verifiers(), bytes).await
    }

    /// Records and reports that a member refuses this node.
    pub(crate) fn note_refusal(&self, node: NodeId, reason: Refusal) {
        lock(&self.refusals).insert(node, reason.clone());
        self.events.tell(Event::Refused { node, reason });
    }

    /// Saves the log and the address book after every change, until shutdown.
    pub(crate) async fn keep(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.unsaved.notified() => {}
                () = self.stopped() => return,
            }
            tokio::time::sleep(KEEP_PAUSE).await;
            if let Err(error) = self.save().await {
                tracing::error!(%error, "could not store the membership");
            }
        }
    }

    /// Asks a peer for the statements missing locally.
    pub(crate) fn ask_log(&self, link: &Link, ask: bool) {
        let ids = self.with_roll(|r| r.statements().map(|(id, _)| half(id)).collect());
        link.send_control(Control::Have { ids, ask });
    }

    /// Answers [`Self::request_log`].
    pub(crate) fn answer_have(&self, link: &Link, theirs: &[[u8; 16]], ask: bool) {
        let theirs: HashSet<_> = theirs.iter().collect();
        let (missing, common, all) = self.with_roll(|r| {
            let missing: Vec<_> = r
                .statements()
                .filter(|(id, _)| !theirs.contains(&half(id)))
                .map(|(_, s)| s.clone())
                .collect();
            let all = r.statements().count();
            let common = all - missing.len();
            (missing, common, all)
        });
        tracing::debug!(peer = ?link.node, lacks = missing.len(), has = all, "compared logs");
        link.send_statements(missing);
        if ask && theirs.len() > common {
            self.ask_log(link, false);
        }
    }

    // Links.

    /// Returns the current links.
    pub(crate) fn links(&self) -> Vec<Arc<Link>> {
        lock(&self.links).values().cloned().collect()
    }

    /// The link to a node.
    pub(crate) fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        lock(&self.links).get(&node).cloned()
    }

    /// Returns the link to a node, if the node is a member and not blocked.
    pub(crate) fn linked(&self, node: NodeId) -> Option<Arc<Link>> {
        let may = self.is_member(node) && !self.is_cut(node);
        self.link(node).filter(|_| may)
    }

    /// Registers an authenticated connection as the node's link. Returns false if an existing link
    /// takes precedence.
    pub(crate) fn raise(&self, link: &Arc<Link>, hello: &Hello) -> bool {
        let old = {
            let mut links = lock(&self.links);
            if let Some(old) = links.get(&link.node)
                && !link.beats(old, self.me)
            {
                return false;
            }
            links.insert(link.node, Arc::clone(link))
        };
        link.conn.trust();
        lock(&self.refusals).remove(&link.node);
        if let Some(old) = &old {
            old.conn.close(Close::Duplicate);
        }
        let (node, addr) = (link.node, link.conn.addr());
        self.note_addrs(node, addr, &hello.addrs);
        // Replacing a duplicate connection to the same process emits no events.
        if old.as_ref().is_none_or(|o| o.boot != link.boot) {
            if old.is_some() {
                self.events.tell(Event::Down { node });
            }
            self.events.tell(Event::Up { node, addr });
            let seconds = link.skew_ms / 1000;
            if seconds.abs() > SKEW_REPORT_S {
                tracing::warn!(peer = ?node, seconds, "clocks differ");
                self.events.tell(Event::Skew { node, seconds });
            }
        }
        self.learn(hello.chain.clone(), Some(node));
        if !self.is_member(node) {
            // The node was forgotten after the handshake.
            link.conn.refuse(&Refusal::Forgotten);
        }
        if hello.digest != self.with_roll(Roll::digest) {
            self.ask_log(link, true);
        }
        self.changed();
        true
    }

    /// Unregisters a link after the connection has ended.
    pub(crate) fn drop_link(&self, link: &Arc<Link>) {
        let gone = {
            let mut links = lock(&self.links);
            let current = links.get(&link.node).is_some_and(|l| Arc::ptr_eq(l, link));
            current && links.remove(&link.node).is_some()
        };
        if gone {
            let node = link.node;
            self.events.tell(Event::Down { node });
            self.changed();
        }
    }

    /// Blocks or unblocks connections to a node.
    pub(crate) fn set_cut(&self, node: NodeId, on: bool) {
        let mut cut = lock(&self.cut);
        if on {
            cut.insert(node);
        } else {
            cut.remove(&node);
        }
        drop(cut);
        if on && let Some(link) = self.link(node) {
            link.conn.close(Close::Shutdown);
        }
        self.changed();
    }

    /// Returns whether the node is blocked.
    pub(crate) fn is_cut(&self, node: NodeId) -> bool {
        lock(&self.cut).contains(&node)
    }

    /// Runs the membership handshake on a new connection.
    pub(crate) async fn greet(
        &self,
        conn: &super::transport::Conn,
        dialled: bool,
    ) -> Result<super::hello::Met, super::hello::Unmet> {
        let hello = {
            let roll = lock(&self.roll);
            Hello {
                cell: self.cell,
                chain: roll.chain(self.me),
                addrs: self.own_addrs(),
                boot: self.generation,
                digest: roll.digest(),
                release: env!("CARGO_PKG_VERSION").to_owned(),
                wall_ms: clock::now_ms(),
            }
        };
        let greeter = Greeter {
            version: self.config.protocol,
            hello,
            judge: &|node, hello| {
                if self.is_cut(node) {
                    return Err(Refusal::Busy);
                }
                self.with_roll(|r| judge(r, node, hello))
            },
        };
        if dialled {
            greeter.dialled(conn).await
        } else {
            greeter.accepted(conn).await
        }
    }

    // Addresses.

    /// Returns the addresses advertised to peers.
    pub(crate) fn own_addrs(&self) -> Vec<SocketAddr> {
        if self.config.advertise.is_empty() {
            return self.transport.addrs();
        }
        let mut addrs = self.config.advertise.clone();
        addrs.truncate(ADDRS_MAX);
        addrs
    }

    /// Returns the known addresses of a node.
    pub(crate) fn addrs_of(&self, node: NodeId) -> Vec<SocketAddr> {
        lock(&self.book).get(&node).cloned().unwrap_or_default()
    }

    /// Records a node's observed address, followed by the advertised addresses.
    pub(crate) fn note_addrs(&self, node: NodeId, seen: Option<SocketAddr>, said: &[SocketAddr]) {
        let mut addrs: Vec<SocketAddr> = Vec::new();
        for addr in seen.iter().chain(said) {
            if addrs.len() < ADDRS_MAX && !addrs.contains(addr) && addr.port() != 0 {
                addrs.push(*addr);
            }
        }
        if addrs.is_empty() {
            return;
        }
        let old = lock(&self.book).insert(node, addrs.clone());
        if old.as_ref() != Some(&addrs) {
            self.unsaved.notify_one();
            self.changed();
        }
    }

    // Announcements.

    /// Signs and sends an announcement.
    pub(crate) fn announce(&self, payload: Vec<u8>) {
        let number = self.announced.fetch_add(1, Ordering::AcqRel);
        let bytes = flood::sign(self.key(), self.cell, self.generation, number, payload);
        // Mark the announcement as seen, so an echo is ignored.
        let _ = lock(&self.flood).hear(&bytes, self.cell, |_| true);
        self.spread(Bytes::from(bytes), None, None);
    }

    /// Verifies, forwards and delivers an announcement from a peer.
    pub(crate) fn hear(&self, bytes: &[u8], from: Option<NodeId>) {
        let heard = lock(&self.flood).hear(bytes, self.cell, |n| self.is_member(n));
        let Some(heard) = heard else {
            return;
        };
        self.spread(Bytes::copy_from_slice(bytes), from, Some(heard.author));
        self.events.tell(Event::Announce {
            author: heard.author,
            payload: heard.payload,
        });
    }

    fn spread(&self, bytes: Bytes, from: Option<NodeId>, author: Option<NodeId>) {
        // The links are sorted by id. Skip the sender and the author only after choosing, to keep
        // the ring intact.
        let peers: Vec<_> = self
            .links()
            .into_iter()
            .map(|l| (l.conn.rtt().map_or(u128::MAX, |d| d.as_micros()), l))
            .collect();
        let place = peers.partition_point(|(_, l)| l.node < self.me);
        for link in flood::choose(&peers, place, peers.len() + 1) {
            if Some(link.node) == from || Some(link.node) == author {
                continue;
            }
            link.send_announce(bytes.clone());
        }
    }
}

fn half(id: &StatementId) -> [u8; 16] {
    id.first_chunk().copied().unwrap_or_default()
}
