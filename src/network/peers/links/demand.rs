//! Keeps few links in a large cell, and dials the other members on demand.
//!
//! A member is *available* if the gossiped links lead to the member and no dial has failed since the last link to the
//! member. To the rest of the node, an available member is connected.
//!
//! Invariant: no request is cut off. The dialler of an idle link stops using the link and tells the peer. The peer also
//! stops, and closes the link after the last request. Lock order: the plan before the links. Task: one job.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cellfs_base::id::NodeId;
use cellfs_base::sync::lock;
use cellfs_base::{clock, jobs, timeouts};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::link::PeerLink;
use crate::peers::connections::transport::CloseReason;
use crate::peers::core::PeerContext;
use crate::peers::events::PeerEvent;
use crate::peers::membership::key::take_random;
use crate::peers::routing::forwarding::{carries_routes, read_link_lists};
use crate::peers::routing::mesh::{self, LinkList};
use crate::peers::routing::route::HopId;

/// Gathers the changes for one plan.
const PLAN_DELAY: Duration = Duration::from_millis(200);
/// Work that grows with the cell waits this long per member, so that the work's share of the time does not grow.
const GATHERING_PER_MEMBER: Duration = Duration::from_millis(5);
/// The longest time between two plans.
const PLAN_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces [`PLAN_INTERVAL`] while all members are up and all links are wanted.
const SETTLED_PLAN_INTERVAL: Duration = Duration::from_secs(120);
/// A request keeps a member's dialler busy for this long.
const DEMAND_TIME: Duration = Duration::from_secs(8);
/// A link closes after this much quiet, because a request or the end of an answer may be on its way.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// The most members that are dialled for good because their links broke.
const LOST_MAX: usize = 8;
/// The most members with a failed dial that are dialled again at a time. More would overload a network or a
/// machine that is busy already, and so make further dials fail.
const RETRIED_MAX: usize = 4;
/// The members that reach each other make one dial to the rest in this time, all together.
const PROBE_PAUSE: Duration = Duration::from_secs(2);

/// The members that a node of a large cell dials, and the members that the node could dial.
#[derive(Default)]
struct LinkPlan {
    is_large: bool,
    gathering_time: Duration,
    wanted: BTreeSet<NodeId>,
    available: BTreeSet<NodeId>,
    /// The members whose last link has broken, or whose last dial has failed.
    failed: BTreeSet<NodeId>,
    /// The latest members whose links broke. Such a member may have been the only way to another site.
    lost: VecDeque<NodeId>,
    /// When each member was last needed.
    demanded: BTreeMap<NodeId, Instant>,
}

/// The plan of a node's links.
#[derive(Default)]
pub(crate) struct DemandState {
    plan: Mutex<LinkPlan>,
    /// Signals that a member's gossiped links have changed.
    pub(crate) lists_changed: Notify,
}

impl DemandState {
    pub(crate) fn is_large(&self) -> bool {
        lock(&self.plan).is_large
    }

    /// Returns how long to gather changes before a pass over all members. The time is zero in a small cell.
    pub(crate) fn gathering_time(&self) -> Duration {
        lock(&self.plan).gathering_time
    }

    /// Returns whether a member is to be dialled when no link exists.
    pub(super) fn wants(&self, node: NodeId) -> bool {
        let plan = lock(&self.plan);
        !plan.is_large || plan.wanted.contains(&node) || plan.demanded.contains_key(&node)
    }

    /// Returns whether a request waits for a link to a member.
    pub(crate) fn is_awaited(&self, node: NodeId) -> bool {
        let plan = lock(&self.plan);
        plan.demanded.contains_key(&node) && plan.available.contains(&node)
    }

    pub(crate) fn is_available(&self, node: NodeId) -> bool {
        lock(&self.plan).available.contains(&node)
    }

    pub(crate) fn list_available(&self) -> BTreeSet<NodeId> {
        lock(&self.plan).available.clone()
    }

    /// Records a new link. If no other link exists, the failed dials were due to this node's own outage.
    pub(crate) fn note_link(&self, node: NodeId, is_only_link: bool) {
        let mut plan = lock(&self.plan);
        if is_only_link {
            plan.failed.clear();
        }
        plan.failed.remove(&node);
        plan.demanded.remove(&node);
        plan.lost.retain(|other| *other != node);
    }

    pub(crate) fn note_broken_link(&self, node: NodeId) {
        let mut plan = lock(&self.plan);
        plan.available.remove(&node);
        plan.failed.insert(node);
        plan.lost.truncate(LOST_MAX - 1);
        plan.lost.push_front(node);
    }
}

/// Takes a member for absent until there is a link again.
pub(super) fn note_failed_dial(core: &PeerContext, node: NodeId) {
    lock(&core.tried).insert(node);
    let mut plan = lock(&core.demand.plan);
    if core.link(node).is_none() && plan.failed.insert(node) && plan.is_large {
        if plan.available.remove(&node) {
            core.report_down(node);
        }
        core.notify_changed();
    }
}

/// Returns the link to a member, after a dial if the member is available.
pub(crate) async fn reach(core: &PeerContext, node: NodeId) -> Option<Arc<PeerLink>> {
    let mut changes = core.changes.subscribe();
    loop {
        {
            let mut plan = lock(&core.demand.plan);
            if let Some(link) = core.link(node) {
                link.usage.touch();
                return Some(link);
            }
            plan.available.get(&node)?;
            if plan.demanded.insert(node, Instant::now()).is_none() {
                core.notify_changed();
            }
        }
        core.until_stopped(changes.changed()).await?.ok()?;
    }
}

/// Stops using a link that the peer no longer needs, and closes the link after the last request.
pub(super) fn finish_link(core: &PeerContext, link: &Arc<PeerLink>) {
    set_aside(core, &mut lock(&core.demand.plan), link);
    close_when_quiet(link, CloseReason::Done);
}

/// Ends a second connection to the same process, which is not the member's link. Returns whether the connection stays
/// open for its last requests.
pub(crate) fn finish_duplicate(core: &PeerContext, link: &Arc<PeerLink>) -> bool {
    let is_large = core.demand.is_large();
    let lingers = core.link(link.node).is_some_and(|current| {
        // In a small cell, a node dials a second time only after it has given up the first connection.
        let have_both_dialled = current.conn.is_dialler() != link.conn.is_dialler();
        current.boot == link.boot && (have_both_dialled || is_large)
    });
    if lingers {
        close_when_quiet(link, CloseReason::Duplicate);
    } else {
        link.conn.close(CloseReason::Duplicate);
    }
    lingers
}

fn close_when_quiet(link: &Arc<PeerLink>, why: CloseReason) {
    let link = Arc::clone(link);
    Arc::clone(&link).spawn_on(async move {
        let quiet = timeouts::with_round_trips(QUIET_TIME, link.conn.rtt().unwrap_or_default());
        link.usage.touch();
        while !link.usage.is_idle_for(quiet) {
            sleep(quiet).await;
        }
        link.conn.close(why);
    });
}

fn set_aside(core: &PeerContext, plan: &mut LinkPlan, link: &Arc<PeerLink>) {
    if core.unregister_link(link) {
        plan.available.insert(link.node);
        core.notify_changed();
    }
}

/// Plans the links after every change, until shutdown.
pub(crate) async fn keep_planning(core: Arc<PeerContext>) {
    let mut changes = core.changes.subscribe();
    let mut last_probe = Instant::now();
    loop {
        let interval = if update_plan(&core, &mut last_probe) {
            SETTLED_PLAN_INTERVAL
        } else {
            PLAN_INTERVAL.min(core.config.link_idle_max)
        };
        jobs::note_run();
        tokio::select! {
            () = core.stopped() => return,
            _ = changes.changed() => {}
            () = core.demand.lists_changed.notified() => {}
            () = sleep(interval), if core.demand.is_large() => {}
        }
        core.until_stopped(sleep(PLAN_DELAY.max(core.demand.gathering_time())))
            .await;
    }
}

/// Makes a plan, and acts on the plan. `last_probe` is when the node last tried a member that no link leads to. Returns
/// whether the plan is settled, so that time alone changes nothing.
pub(crate) fn update_plan(core: &PeerContext, last_probe: &mut Instant) -> bool {
    let mut others: Vec<NodeId> = core.with_log(|log| log.members().collect());
    let is_large = others.len() > core.config.small_cell_members_max;
    if !is_large && !core.demand.is_large() {
        return true;
    }
    others.retain(|other| *other != core.me);
    let lists = read_link_lists(core);
    let links = core.links();
    let mut unreached: BTreeSet<HopId> = others.iter().copied().map(HopId::of).collect();
    for link in &links {
        mesh::follow_links(HopId::of(link.node), &lists, &mut unreached);
    }
    let is_reached = |node: &NodeId| !unreached.contains(&HopId::of(*node));
    let mut dialable = others.clone();
    dialable.retain(|other| !core.addrs_of(*other).is_empty());

    let plan = &mut *lock(&core.demand.plan);
    plan.failed
        .retain(|member| others.binary_search(member).is_ok());
    let demands = plan.demanded.len();
    plan.demanded.retain(|_, at| at.elapsed() < DEMAND_TIME);
    let (failed, answering): (Vec<_>, Vec<_>) = dialable
        .iter()
        .partition(|member| plan.failed.contains(member));
    let mut wanted = mesh::choose_neighbours(core.me, &answering);
    wanted.extend(&plan.lost);
    let mut retried: Vec<NodeId> = failed;
    retried.retain(|member| links.is_empty() || is_reached(member));
    let turn = clock::now_ms() / 1000 / PLAN_INTERVAL.as_secs();
    wanted.extend(mesh::take_turn(&retried, RETRIED_MAX, turn));
    let reached_count = u32::try_from(others.len() - unreached.len() + 1).unwrap_or(u32::MAX);
    let mut is_changed =
        plan.demanded.len() != demands || plan.is_large != is_large || plan.wanted != wanted;
    if last_probe.elapsed() >= PROBE_PAUSE * reached_count {
        *last_probe = Instant::now();
        dialable.retain(|member| !is_reached(member) && !wanted.contains(member));
        if let Some(node) = take_random(&mut dialable) {
            plan.demanded.insert(node, *last_probe);
            is_changed = true;
        }
    }
    plan.is_large = is_large;
    plan.wanted = wanted;
    let weight = u32::try_from(others.len()).unwrap_or(u32::MAX) * u32::from(is_large);
    plan.gathering_time = GATHERING_PER_MEMBER * weight;

    // A cell that has just become small dials every member, and reports each link separately.
    let is_available = |node: &NodeId| is_large && is_reached(node) && !core.is_blocked(*node);
    let available: BTreeSet<NodeId> = answering.into_iter().filter(is_available).collect();
    for &node in available.symmetric_difference(&plan.available) {
        core.gossip.wake.notify_one();
        match (core.link(node), available.contains(&node)) {
            (Some(_), _) => continue,
            (None, true) => core.events.emit(PeerEvent::Up { node, addr: None }),
            (None, false) => core.report_down(node),
        }
        is_changed |= plan.demanded.contains_key(&node);
    }
    plan.available = available;
    let is_settled = plan.available.len() == others.len()
        && plan.demanded.is_empty()
        && links.iter().all(|link| plan.wanted.contains(&link.node));
    if is_large {
        give_up_idle_links(core, plan, &others, &lists, links);
    }
    if is_changed {
        core.notify_changed();
    }
    is_settled
}

/// Gives up the unwanted idle links that this node has dialled. A link stays if no other way leads to its member.
fn give_up_idle_links(
    core: &PeerContext,
    plan: &mut LinkPlan,
    others: &[NodeId],
    lists: &BTreeMap<HopId, LinkList>,
    links: Vec<Arc<PeerLink>>,
) {
    let (idle, kept): (Vec<_>, Vec<_>) = links.into_iter().partition(|link| {
        let is_surplus = link.conn.is_dialler() && !plan.wanted.contains(&link.node);
        is_surplus && link.usage.is_idle_for(core.config.link_idle_max)
    });
    if idle.is_empty() {
        return;
    }

    let mut unreached: BTreeSet<HopId> = others.iter().copied().map(HopId::of).collect();
    for link in kept.iter().filter(|link| carries_routes(link)) {
        mesh::follow_links(HopId::of(link.node), lists, &mut unreached);
    }
    for link in idle {
        let hop = HopId::of(link.node);
        if unreached.contains(&hop) {
            mesh::follow_links(hop, lists, &mut unreached);
        } else if link.send_farewell() {
            set_aside(core, plan, &link);
        }
    }
}
