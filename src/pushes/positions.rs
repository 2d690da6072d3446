//! Tracks the commits at which the clones of a volume stand.
//!
//! The positions are local hints in the file `git-clients`, which is not synced. Without the
//! file, the node advertises the last pushed commit, which every acceptable push contains.

use cellfs_base::id::Oid;
use cellfs_base::ref_update::FetchReport;
use cellfs_commits::VolumeResult;
use cellfs_commits::store::VolumeStore;
use cellfs_model::record::commit_graph::CommitGraph;
use cellfs_storage::git::objects::ObjectStore;

const FILE_NAME: &str = "git-clients";
/// Most clones that are tracked, and most served commits that are remembered.
const TRACKED_MAX: usize = 64;

/// Where the clones stand that could push to the default branch.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct ClientPositions {
    /// Identifies the pushes that the positions follow. Empty before the first push.
    pub(super) epoch: String,
    /// One commit for each clone, oldest first.
    pub(super) positions: Vec<Oid>,
    /// Commits that clients recently fetched or pushed, on any branch.
    pub(super) served: Vec<Oid>,
    /// Some clones were not counted, so the advertised value must not advance.
    pub(super) uncounted: bool,
    /// A shallow clone lacks the oldest position, so no value suits all clones.
    pub(super) shallow: bool,
    /// The next advertisement ignores `shallow`, to let a refused forced push succeed.
    pub(super) reveal: bool,
}

impl ClientPositions {
    pub(super) fn load(store: &VolumeStore) -> Self {
        let text = std::fs::read_to_string(store.dir.join(FILE_NAME)).unwrap_or_default();
        Self::parse(&text, &*store.repo).unwrap_or_else(|| {
            let was_served = store.shown_commit(&store.view()).ok().flatten();
            Self {
                served: was_served.into_iter().collect(),
                uncounted: was_served.is_some(),
                ..Self::default()
            }
        })
    }

    fn parse(text: &str, objs: &dyn ObjectStore) -> Option<Self> {
        let is_stored = |id: &Oid| objs.has(id).unwrap_or(false);
        let id = |hex: &str| Oid::from_hex(hex.as_bytes()).ok().filter(is_stored);
        let ids = |line: &str| line.split_whitespace().map(id).collect::<Option<_>>();
        let mut lines = text.lines();
        Some(Self {
            epoch: lines.next()?.to_owned(),
            positions: ids(lines.next()?)?,
            served: ids(lines.next()?)?,
            uncounted: lines.next()?.parse().ok()?,
            shallow: lines.next()?.parse().ok()?,
            reveal: false,
        })
    }

    pub(super) fn save(&self, store: &VolumeStore) {
        let positions = join_ids(&self.positions);
        let served = join_ids(&self.served);
        let text = format!(
            "{}\n{positions}\n{served}\n{}\n{}\n",
            self.epoch, self.uncounted, self.shallow
        );
        if let Err(error) = std::fs::write(store.dir.join(FILE_NAME), text) {
            tracing::debug!(%error, "cannot save the positions of git clients");
        }
    }

    /// Returns whether a clone stands at this commit.
    pub(super) fn holds(&self, commit: Oid) -> bool {
        self.positions.contains(&commit)
    }

    pub(super) fn reveal_once(&mut self) {
        self.reveal = self.shallow;
    }

    pub(super) fn remember_served(&mut self, commits: &[Oid]) {
        self.served.retain(|id| !commits.contains(id));
        self.served.splice(..0, commits.iter().copied());
        self.served.truncate(TRACKED_MAX);
    }

    /// Starts over after a push. Only the pusher has the commit, unless the node served it before.
    pub(super) fn start_epoch(
        &mut self,
        graph: CommitGraph<'_>,
        epoch: String,
        tips: &[Oid],
    ) -> VolumeResult<()> {
        self.epoch = epoch;
        let is_single = tips.len() == 1;
        self.uncounted = is_single && graph.range(tips, &self.served)?.is_empty();
        self.shallow = false;
        self.positions = if is_single { tips.to_vec() } else { Vec::new() };
        self.remember_served(tips);
        Ok(())
    }

    /// Moves the clone that reported one of the positions to `commit`, or counts a new clone.
    pub(super) fn advance(
        &mut self,
        graph: CommitGraph<'_>,
        commit: Oid,
        fetch: &FetchReport,
    ) -> VolumeResult<()> {
        self.uncounted |= self.positions.len() >= TRACKED_MAX;
        if !self.uncounted {
            let was_reported = |id: &Oid| fetch.haves.contains(id);
            if let Some(at) = self.positions.iter().rposition(was_reported) {
                self.positions.remove(at);
            }
            let generation = graph.node(commit)?.generation;
            let is_older = |id: &Oid| {
                graph
                    .node(*id)
                    .is_ok_and(|node| node.generation <= generation)
            };
            let at = self.positions.partition_point(is_older);
            self.positions.insert(at, commit);
        }
        let is_ahead = self.positions.first() != Some(&commit);
        self.shallow = is_ahead && (self.shallow || fetch.deepens);
        Ok(())
    }
}

pub(super) fn join_ids(ids: &[Oid]) -> String {
    ids.iter().map(Oid::to_string).collect::<Vec<_>>().join(" ")
}
