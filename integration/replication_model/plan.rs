//! Derives a run's node count, faults and write rate from a seed. The generator (splitmix64) is
//! platform independent.

use cellfs_base::id::NodeId;
use testkit::SeededRng;

/// Milliseconds of virtual time.
pub(super) type Ms = u64;

/// Returns the generator for a seed of the simulator. Recorded seeds depend on these constants.
pub(super) fn scrambled_rng(seed: u64) -> SeededRng {
    SeededRng::new(seed.wrapping_mul(0xD134_2543_DE82_EF95) ^ 0x5851_F42D_4C95_7F2D)
}

/// The parameters of a run. A seed enables only some faults, so no fault is always masked.
#[derive(Debug, Clone)]
pub(super) struct SimPlan {
    pub(super) seed: u64,
    /// Machines at the start.
    pub(super) nodes: usize,
    /// Duration of the phase with writes and faults.
    pub(super) busy: Ms,
    /// Time allowed for convergence. Long, because an unresponsive peer is avoided for a minute.
    pub(super) converge_within: Ms,
    /// How long the nodes must stay converged without new commits.
    pub(super) quiet: Ms,
    /// Mean interval between user actions, across the cell.
    pub(super) act_every: Ms,
    /// Mean one-way latency.
    pub(super) latency: Ms,
    /// Rates of message loss and duplication, in thousandths.
    pub(super) loss: u64,
    pub(super) doubled: u64,
    /// Rate of entirely lost announcements, in thousandths. Gossip must compensate.
    pub(super) announcement_loss: u64,
    /// Mean intervals between faults. 0 disables the fault.
    pub(super) partition_every: Ms,
    pub(super) cut_every: Ms,
    pub(super) crash_every: Ms,
    /// Share of crashes that roll the disk back, in thousandths.
    pub(super) rollback: u64,
    /// Maximum clock skew.
    pub(super) skew: Ms,
    /// Number of machines cloned with disk and key.
    pub(super) twins: usize,
    /// Number of dishonest members.
    pub(super) liars: usize,
    /// Whether the last liar finally forges a commit in a peer's name.
    pub(super) forges: bool,
    /// Number of nodes that leave and are replaced by new nodes.
    pub(super) leavers: usize,
    /// Mean interval between git clones. 0 disables clones.
    pub(super) clone_every: Ms,
    /// Intervals between gossip rounds and between rescans of the gossiped state.
    pub(super) gossip_every: Ms,
    pub(super) sweep_every: Ms,
    /// Share of the nodes crashing per minute, in thousandths. An alternative to `crash_every`.
    pub(super) churn: u64,
}

impl SimPlan {
    /// The plan of a seed.
    pub(super) fn of(seed: u64) -> Self {
        let mut r = scrambled_rng(seed);
        let nodes = match r.below(100) {
            0..70 => r.between(3, 6),
            70..92 => r.between(7, 14),
            _ => r.between(15, 30),
        };
        let n = usize::try_from(nodes).expect("small");
        let forges = scrambled_rng(seed ^ 0xF0_63E5).permille(400);
        let mut on = |often: u64, from: u64, to: u64| {
            let value = r.between(from, to);
            if r.permille(often) { value } else { 0 }
        };
        let busy = 12_000;
        let acts = 12 + 2 * nodes;
        Self {
            seed,
            nodes: n,
            busy,
            converge_within: 240_000,
            quiet: 20_000,
            act_every: busy / acts,
            latency: 1 + on(800, 5, 150),
            loss: on(600, 10, 300),
            doubled: on(500, 10, 300),
            announcement_loss: on(250, 300, 1000),
            partition_every: on(500, 1_500, 6_000),
            cut_every: on(400, 500, 4_000),
            crash_every: on(600, 700, 6_000),
            rollback: on(400, 200, 600),
            skew: on(400, 1_000, 3_600_000),
            twins: usize::try_from(on(200, 1, 2)).expect("small"),
            liars: usize::try_from(on(350, 1, 2)).expect("small").min(n - 2),
            forges,
            leavers: usize::try_from(on(250, 1, 2)).expect("small").min(n - 2),
            clone_every: on(300, 400, 3_000),
            gossip_every: 1_000,
            sweep_every: 2_000,
            churn: 0,
        }
    }

    /// Returns a plan with many nodes and constant churn.
    pub(super) fn large(seed: u64, nodes: usize, churn: u64, busy: Ms) -> Self {
        Self {
            seed,
            nodes,
            busy,
            converge_within: 240_000,
            quiet: 20_000,
            act_every: 2_000,
            latency: 50,
            loss: 20,
            doubled: 10,
            announcement_loss: 0,
            partition_every: 60_000,
            cut_every: 0,
            crash_every: 0,
            rollback: 0,
            skew: 10_000,
            twins: 0,
            liars: 0,
            forges: false,
            leavers: 0,
            clone_every: 0,
            gossip_every: 2_000,
            sweep_every: 20_000,
            churn,
        }
    }
}

/// Returns the id of simulated node `n`. The last byte is `n`, for readability.
pub(super) fn node_id(n: usize) -> NodeId {
    let mut id = *blake3::hash(&n.to_le_bytes()).as_bytes();
    id[31] = u8::try_from(n % 256).expect("a byte");
    NodeId(id)
}
