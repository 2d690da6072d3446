//! Walks record commits from newest to oldest.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashSet, VecDeque};
use std::sync::Arc;

use super::{History, Result, Step};
use crate::base::id::{NodeId, Oid};
use crate::base::stamp::{Dot, Stamp};
use crate::merge::view::{MERGE_HEADER, dot_of};
use crate::record::commit;
use crate::record::draft::Dots;
use crate::record::git_commit;

/// Yields commits in descending stamp order, without duplicates.
pub(super) struct Walk<'a> {
    history: &'a History,
    heap: BinaryHeap<(Stamp, Oid)>,
    met: HashSet<Oid>,
}

impl Walk<'_> {
    pub(super) fn push(&mut self, id: Oid) -> Result<()> {
        if self.met.insert(id) {
            let step = self.history.step(&id)?;
            self.heap.push((step.stamp, id));
        }
        Ok(())
    }

    /// Returns the next commit. The parents are visited only after [`Self::push_parents`].
    pub(super) fn pop(&mut self) -> Result<Option<Arc<Step>>> {
        let Some((_, id)) = self.heap.pop() else {
            return Ok(None);
        };
        self.history.step(&id).map(Some)
    }

    pub(super) fn below(&mut self, step: &Step) -> Result<()> {
        for p in &step.frontier {
            self.push(*p)?;
        }
        Ok(())
    }

    /// Returns the next commit and queues the parents.
    pub(super) fn next(&mut self) -> Result<Option<Arc<Step>>> {
        let step = self.pop()?;
        if let Some(s) = &step {
            self.below(s)?;
        }
        Ok(step)
    }
}

/// The author and time of a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The node.
    pub node: NodeId,
    /// The node's name at the time, if recorded.
    pub name: Option<String>,
    /// Milliseconds since 1970, by the node's clock.
    pub time_ms: u64,
}

impl History {
    pub(super) fn walk(&self, heads: &[Oid]) -> Result<Walk<'_>> {
        let mut walk = Walk {
            history: self,
            heap: BinaryHeap::new(),
            met: HashSet::new(),
        };
        for h in heads {
            walk.push(*h)?;
        }
        Ok(walk)
    }

    /// Returns a commit's author and time.
    pub(super) fn origin(&self, step: &Step) -> Origin {
        let name = step.content.and_then(|c| {
            let c = git_commit::read(&*self.repo, &c).ok()?;
            // The author of a pushed commit is a person, not a node.
            dot_of(&c).filter(|d| *d == step.stamp.dot())?;
            let name = c.author.split(|b| *b == b'<').next()?.trim_ascii();
            Some(String::from_utf8_lossy(name).into_owned())
        });
        Origin {
            node: step.node,
            name,
            time_ms: step.stamp.hlc.wall_ms(),
        }
    }

    /// Returns the author and subject of a content commit pushed by a git client.
    pub(super) fn pushed(&self, content: Oid) -> Option<(String, String)> {
        let c = git_commit::read(&*self.repo, &content).ok()?;
        let ours = dot_of(&c).is_some() || c.header(MERGE_HEADER).is_some();
        if ours || self.step(&content).is_ok() {
            return None;
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes.trim_ascii()).into_owned();
        let author = c.author.split(|b| *b == b'<').next()?;
        Some((text(author), text(c.message.split(|b| *b == b'\n').next()?)))
    }

    /// Returns the id shown to users: the content commit, or the record commit if a parent has the
    /// same content, as after a metadata change.
    pub(super) fn name_of(&self, step: &Step) -> Result<Oid> {
        let Some(content) = step.content else {
            return Ok(step.id);
        };
        for p in &step.frontier {
            if self.step(p)?.content == Some(content) {
                return Ok(step.id);
            }
        }
        Ok(content)
    }

    /// Finds the commits with the given stamps in the history of `heads`. Walks back to the
    /// earliest stamp.
    pub(super) fn steps_of(
        &self,
        heads: &[Oid],
        stamps: &BTreeSet<Stamp>,
    ) -> Result<BTreeMap<Dot, Arc<Step>>> {
        let mut out = BTreeMap::new();
        let Some(first) = stamps.first() else {
            return Ok(out);
        };
        let mut walk = self.walk(heads)?;
        while out.len() < stamps.len()
            && let Some(step) = walk.pop()?
        {
            if step.stamp < *first {
                break;
            }
            if stamps.contains(&step.stamp) {
                out.insert(step.stamp.dot(), step.clone());
            }
            walk.below(&step)?;
        }
        Ok(out)
    }
}

/// Resolves dots in the history of a set of heads.
#[derive(Debug)]
pub(super) struct Ancestry<'a> {
    history: &'a History,
    heads: Vec<Oid>,
}

impl<'a> Ancestry<'a> {
    pub(super) fn new(history: &'a History, heads: Vec<Oid>) -> Self {
        Self { history, heads }
    }
}

impl Dots for Ancestry<'_> {
    fn record_commit(&self, dot: Dot) -> crate::record::Result<Option<Oid>> {
        let mut queue: VecDeque<Oid> = self.heads.iter().copied().collect();
        let mut met: HashSet<Oid> = queue.iter().copied().collect();
        while let Some(id) = queue.pop_front() {
            let c = commit::decode(&*self.history.repo, &id)?;
            if c.head.stamp.dot() == dot {
                return Ok(Some(id));
            }
            // If a commit has not seen the dot, neither have the commit's ancestors.
            if c.head.has_seen(dot) {
                queue.extend(c.frontier.iter().copied().filter(|p| met.insert(*p)));
            }
        }
        Ok(None)
    }
}
