//! The record of what the cell has acknowledged, and of what it may lose by right.
//!
//! The ledger is pure and uses nothing of the program. It never predicts timing. If an event may
//! have ended a duty, such as a write that may have replaced a version, the ledger ends the duty.
//! A duty that remains therefore holds on a machine of any speed.

use std::collections::{BTreeMap, BTreeSet};

use super::content::{ContentId, Contents};

/// The number of a machine, from 1.
pub type Node = usize;

/// Where a version was stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A path of the folder.
    Folder(String),
    /// A path in a side branch.
    Branch { name: String, path: String },
    /// An object with this id.
    Object(String),
    /// A path of the volume that only some nodes store.
    Restricted(String),
    /// The ignored file on the author's node.
    Local,
}

impl Place {
    /// Returns the path by which a purge can name the place.
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::Folder(path) | Self::Branch { path, .. } => Some(path),
            _ => None,
        }
    }

    fn is_below(&self, top: &str) -> bool {
        self.path().is_some_and(|path| is_below(path, top))
    }
}

/// Returns whether `path` is `top`, is inside `top`, or is a conflict copy of `top`.
pub fn is_below(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    rest.is_some_and(|rest| {
        rest.is_empty() || rest.starts_with('/') || rest.starts_with(".conflict")
    })
}

/// What the cell owes for a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// The version must be readable.
    Keep,
    /// The last copy may be gone by right. The duty returns if a settled cell still has a copy.
    Doubtful,
    /// The version was never acknowledged, or may be gone by right.
    Released,
}

/// One content at one place.
#[derive(Clone, Debug)]
pub struct Version {
    pub content: ContentId,
    pub place: Place,
    pub author: Node,
    pub duty: Duty,
    /// The members that certainly have the commit. Other members may have it too.
    pub known_by: BTreeSet<Node>,
    /// Whether a later step may have replaced or deleted the version.
    pub is_replaced: bool,
    /// Whether the version was committed at once, under a right clock.
    pub has_true_time: bool,
    /// Whether the commit has failed so far. The author's next change of the path then leaves no old version.
    pub lacks_commit: bool,
    /// Whether the version may have been replaced more than a month ago.
    is_aged: bool,
    /// Whether the folder showed the version at the end of a day.
    is_in_daily_state: bool,
    /// The purges that the author had seen. They spare this version.
    purges_seen: BTreeSet<usize>,
}

/// How long a policy keeps a replaced version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Period {
    Second,
    /// 30 days, and then the daily and monthly states.
    Month,
    Forever,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Policy {
    pub period: Period,
    pub cuts_history: bool,
}

impl Policy {
    fn may_expire(self, version: &Version, is_large: bool, is_clock_ahead: bool) -> bool {
        let is_due = match self.period {
            Period::Second => true,
            Period::Month => is_clock_ahead || version.is_aged && !version.is_in_daily_state,
            Period::Forever => false,
        };
        version.is_replaced && is_due && (is_large || self.cuts_history)
    }
}

/// A purge that a node may have recorded.
#[derive(Debug)]
pub struct Purge {
    pub path: String,
    /// Whether the purge takes all versions, and not only those of `--before` or `--at`.
    is_whole: bool,
    listed: BTreeSet<ContentId>,
    pub known_by: BTreeSet<Node>,
    /// The contents whose markers must be on no disk once all nodes are done.
    pub must_vanish: BTreeSet<ContentId>,
}

#[derive(Debug)]
pub struct Ledger {
    pub contents: Contents,
    pub versions: Vec<Version>,
    pub purges: Vec<Purge>,
    /// The large contents that were first stored as git blobs.
    pub blobs: BTreeSet<ContentId>,
    /// The blobs that no node has tried to convert.
    pub unconverted: BTreeSet<ContentId>,
    pub members: BTreeSet<Node>,
    /// The members that have joined or gone back in time since the cell last settled.
    pub newcomers: BTreeSet<Node>,
    /// The paths that each node has changed since the cell last settled.
    changes: Vec<(Node, String)>,
    /// The policies of which one is the cell's newest.
    newest_policies: BTreeSet<Policy>,
    /// The policies of the last settled cell and all that were set since.
    recent_policies: BTreeSet<Policy>,
    /// The policies that each node may hold for the newest.
    beliefs: BTreeMap<Node, BTreeSet<Policy>>,
    /// The days by which each wrong clock is ahead.
    clock_errors: BTreeMap<Node, i64>,
    /// The index of the first version since the cell has settled with right clocks. `None` while a clock may be wrong.
    dated_from: Option<usize>,
    /// Whether a clock has ever been wrong, so that the times of commits may be out of order.
    pub had_wrong_clock: bool,
    pub has_lost_disk: bool,
    /// Whether the cell has had only one member since it last settled. That member was then a majority.
    had_sole_member: bool,
}

impl Ledger {
    /// Returns the ledger of a cell that node 1 has just founded.
    pub fn new(large_file_bytes: usize) -> Self {
        let period = Period::Month;
        let cuts_history = false;
        let policies = BTreeSet::from([Policy {
            period,
            cuts_history,
        }]);
        Self {
            contents: Contents::new(large_file_bytes),
            versions: Vec::new(),
            purges: Vec::new(),
            blobs: BTreeSet::new(),
            unconverted: BTreeSet::new(),
            members: [1].into(),
            newcomers: BTreeSet::new(),
            changes: Vec::new(),
            beliefs: [(1, policies.clone())].into(),
            newest_policies: policies.clone(),
            recent_policies: policies,
            clock_errors: BTreeMap::new(),
            dated_from: Some(0),
            had_wrong_clock: false,
            has_lost_disk: false,
            had_sole_member: false,
        }
    }

    /// Returns the versions that must be readable.
    pub fn kept(&self) -> impl Iterator<Item = &Version> {
        self.versions
            .iter()
            .filter(|version| version.duty == Duty::Keep)
    }

    /// Returns whether a node can know a version without having its content.
    pub fn travels_apart(&self, version: &Version) -> bool {
        self.contents.is_large(version.content) || matches!(version.place, Place::Object(_))
    }

    /// Names the sort of a version, for the kind of a violation.
    pub fn classify(&self, version: &Version) -> &'static str {
        match (&version.place, self.contents.is_large(version.content)) {
            (Place::Folder(_), _) if version.is_aged && version.is_in_daily_state => {
                "a daily state"
            }
            (Place::Folder(_), true) if version.is_replaced => "an old version of a large file",
            (Place::Folder(_), false) if version.is_replaced => "an old version of a small file",
            (Place::Folder(_), true) => "a current large file",
            (Place::Folder(_), false) => "a current small file",
            (Place::Branch { .. }, _) => "a file of a side branch",
            (Place::Object(_), _) => "an object",
            (Place::Restricted(_), _) => "a file of a restricted volume",
            (Place::Local, _) => "a local file",
        }
    }

    /// Records an attempt to store content, and returns the index for [`Self::acknowledge`].
    pub fn attempt(&mut self, author: Node, place: Place, content: ContentId) -> usize {
        if let Place::Folder(path) = &place {
            self.replace(author, path);
        }
        let mut purges_seen = BTreeSet::new();
        for (index, purge) in self.purges.iter_mut().enumerate() {
            // Writing purged content again is allowed.
            let contents = &self.contents;
            purge
                .must_vanish
                .retain(|vanishing| !contents.includes(content, *vanishing));
            purges_seen.extend(purge.known_by.contains(&author).then_some(index));
        }
        self.versions.push(Version {
            content,
            place,
            author,
            duty: Duty::Released,
            known_by: [author].into(),
            is_replaced: false,
            has_true_time: self.clock_error(author) == 0,
            lacks_commit: false,
            is_aged: false,
            is_in_daily_state: false,
            purges_seen,
        });
        self.versions.len() - 1
    }

    pub fn acknowledge(&mut self, index: usize) {
        self.versions[index].duty = Duty::Keep;
    }

    /// Records that the other nodes may lack a change at a path of the folder.
    pub fn note_change(&mut self, node: Node, path: &str) {
        self.changes.push((node, path.to_owned()));
    }

    /// Records that a node may have replaced or deleted everything at a path of the folder.
    pub fn replace(&mut self, node: Node, path: &str) {
        let path = path.split(".conflict").next().unwrap_or(path);
        self.note_change(node, path);
        for version in &mut self.versions {
            let is_in_folder = matches!(version.place, Place::Folder(_));
            let is_affected = is_in_folder && version.place.is_below(path);
            version.is_replaced |= is_affected;
            if is_affected && version.lacks_commit && version.author == node {
                version.duty = Duty::Released;
            }
        }
    }

    /// Records that a node has committed all its writes.
    pub fn note_committed(&mut self, node: Node) {
        for version in &mut self.versions {
            version.lacks_commit &= version.author != node;
        }
    }

    pub fn release(&mut self, is_released: impl Fn(&Version) -> bool) {
        for version in self
            .versions
            .iter_mut()
            .filter(|version| is_released(version))
        {
            version.duty = Duty::Released;
        }
    }

    /// Returns whether no change of `path` can be on its way to `node`.
    pub fn is_quiet(&self, node: Node, path: &str) -> bool {
        let overlaps = |other: &str| is_below(other, path) || is_below(path, other);
        let mut changes = self.changes.iter();
        !self.newcomers.contains(&node)
            && changes.all(|(author, other)| *author == node || !overlaps(other))
            && self
                .purges
                .iter()
                .all(|purge| purge.known_by.contains(&node))
    }

    pub fn clock_error(&self, node: Node) -> i64 {
        self.clock_errors.get(&node).copied().unwrap_or(0)
    }

    pub fn set_clock_error(&mut self, node: Node, days: i64) {
        self.clock_errors.insert(node, days);
        if days != 0 {
            self.dated_from = None;
            self.had_wrong_clock = true;
        }
    }

    /// Records that more than a month passes for a settled cell.
    pub fn pass_month(&mut self) {
        // After a wrong clock, the cell cannot date its state until it has a commit with a true time.
        let is_commit = |version: &Version| {
            matches!(version.place, Place::Folder(_)) && version.duty == Duty::Keep
        };
        let is_dated = self
            .dated_from
            .is_some_and(|first| self.versions[first..].iter().any(is_commit));
        for version in &mut self.versions {
            version.is_aged = version.is_replaced;
            version.is_in_daily_state |= !version.is_replaced && is_dated;
        }
    }

    /// Records an attempt to set a policy. Returns whether a success makes it the newest for certain.
    pub fn attempt_policy(&mut self, node: Node, policy: Policy) -> bool {
        let is_only_change = self.recent_policies.len() == 1 && !self.newcomers.contains(&node);
        self.newest_policies.insert(policy);
        self.recent_policies.insert(policy);
        for beliefs in self.beliefs.values_mut() {
            beliefs.insert(policy);
        }
        is_only_change
    }

    /// Records that `policy` is the newest, and that the `informed` nodes show it.
    pub fn confirm_policy(&mut self, policy: Policy, informed: &[Node]) {
        self.newest_policies = [policy].into();
        for node in informed {
            self.beliefs.insert(*node, [policy].into());
        }
    }

    pub fn beliefs_of(&self, node: Node) -> BTreeSet<Policy> {
        self.beliefs.get(&node).cloned().unwrap_or_default()
    }

    /// Ends the duties that policies and purges may end while the given nodes run.
    pub fn apply_expiry(&mut self, running: &[Node]) {
        for index in 0..self.versions.len() {
            let version = &self.versions[index];
            let is_large = self.contents.is_large(version.content);
            let may_expire = |policies: &BTreeSet<Policy>, is_clock_ahead| {
                let mut policies = policies.iter();
                policies.any(|policy| policy.may_expire(version, is_large, is_clock_ahead))
            };
            // A node with a wrong clock or an outdated policy may delete its own chunks. Only a
            // majority of such nodes may take a version from the others.
            let is_misled =
                |member: &&Node| may_expire(&self.beliefs[*member], self.clock_error(**member) > 0);
            let misled = running.iter().filter(is_misled).count();
            let majority = 2 - usize::from(self.had_sole_member || self.members.len() == 1);
            let is_gone = may_expire(&self.newest_policies, false)
                || misled >= majority
                || self.may_be_purged(version);
            if is_gone {
                self.versions[index].duty = Duty::Released;
            } else if misled > 0 && is_large && version.duty == Duty::Keep {
                self.versions[index].duty = Duty::Doubtful;
            }
        }
    }

    /// Returns whether a purge that has not reached all members may still take a version.
    fn may_be_purged(&self, version: &Version) -> bool {
        self.purges.iter().enumerate().any(|(index, purge)| {
            !purge.known_by.is_superset(&self.members) && self.covers(index, purge, version)
        })
    }

    /// Returns whether a version is certainly no edit of a file that a purge has listed: its path has had no listed
    /// content, and no content that can have been moved there.
    fn is_new_document(&self, purge: &Purge, version: &Version) -> bool {
        let path = version.place.path();
        let is_unrelated = |own: &Version| {
            let mut twins = self
                .versions
                .iter()
                .filter(|other| other.content == own.content);
            !purge.listed.contains(&own.content) && twins.all(|twin| twin.place.path() == path)
        };
        let mut at_path = self.versions.iter().filter(|own| own.place.path() == path);
        // The list of a purge that has failed is unknown.
        !purge.listed.is_empty() && at_path.all(is_unrelated)
    }

    fn covers(&self, index: usize, purge: &Purge, version: &Version) -> bool {
        let is_in_folder = matches!(version.place, Place::Folder(_));
        let is_spared = is_in_folder && !version.is_replaced && !purge.is_whole;
        version.place.is_below(&purge.path)
            && !version.purges_seen.contains(&index)
            && (!is_spared || purge.listed.contains(&version.content))
            && !self.is_new_document(purge, version)
    }

    /// Records a purge of `path`, whose output has `listed` the contents and `named` the paths.
    /// `may_have_seen` says which contents may have reached the node.
    pub fn record_purge(
        &mut self,
        node: Node,
        path: &str,
        is_whole: bool,
        listed: BTreeSet<ContentId>,
        named: impl Fn(&str) -> bool,
        may_have_seen: impl Fn(ContentId) -> bool,
    ) {
        // Listed text may stay in a later version that the node saw and did not list, and in a copy
        // at another place that the node could not know.
        let may_stay_in = |version: &Version| {
            if listed.contains(&version.content) {
                !version.place.is_below(path) && !version.known_by.contains(&node)
            } else {
                let is_unseen =
                    !version.known_by.contains(&node) && !may_have_seen(version.content);
                !(version.place.is_below(path) && version.duty == Duty::Keep && is_unseen)
            }
        };
        let mut must_vanish = listed.clone();
        must_vanish.retain(|content| {
            let mut versions = self.versions.iter();
            !versions.any(|version| {
                self.contents.includes(version.content, *content) && may_stay_in(version)
            })
        });
        let purge = Purge {
            path: path.to_owned(),
            is_whole,
            listed,
            known_by: [node].into(),
            must_vanish,
        };
        let index = self.purges.len();
        for at in 0..self.versions.len() {
            let version = &self.versions[at];
            let is_named =
                purge.listed.contains(&version.content) && version.place.path().is_some_and(&named);
            if is_named || self.covers(index, &purge, version) {
                self.versions[at].duty = Duty::Released;
            }
        }
        self.purges.push(purge);
    }

    /// Records that a node joins, returns with an old disk, or has gone back to a backup.
    pub fn admit(&mut self, node: Node, old_beliefs: BTreeSet<Policy>) {
        let mut beliefs = old_beliefs;
        beliefs.extend(
            self.members
                .iter()
                .flat_map(|member| self.beliefs_of(*member)),
        );
        self.beliefs.insert(node, beliefs);
        self.members.insert(node);
        self.newcomers.insert(node);
    }

    /// Records that a node is no longer a member. Its duties pass to the others.
    pub fn dismiss(&mut self, node: Node) {
        self.members.remove(&node);
        self.had_sole_member |= self.members.len() == 1;
        self.release(|version| version.place == Place::Local && version.author == node);
        self.clear_knowledge(node, |_| false);
    }

    fn clear_knowledge(&mut self, node: Node, survives: impl Fn(usize) -> bool) {
        for (index, version) in self.versions.iter_mut().enumerate() {
            version
                .known_by
                .retain(|member| *member != node || survives(index));
        }
        for purge in &mut self.purges {
            purge.known_by.remove(&node);
        }
    }

    /// Records the loss of a disk that had the contents of `was_on_disk`. A backup has the versions
    /// of `survives`, by index.
    pub fn lose_disk(
        &mut self,
        node: Node,
        was_on_disk: impl Fn(ContentId) -> bool,
        survives: impl Fn(usize) -> bool,
    ) {
        self.has_lost_disk = true;
        self.clear_knowledge(node, &survives);
        for index in (0..self.versions.len()).filter(|index| !survives(*index)) {
            let version = &self.versions[index];
            let had_copy = was_on_disk(version.content);
            let is_restricted = matches!(version.place, Place::Restricted(_));
            if version.known_by.is_empty() || had_copy && is_restricted {
                self.versions[index].duty = Duty::Released;
            } else if had_copy && self.travels_apart(version) && version.duty == Duty::Keep {
                self.versions[index].duty = Duty::Doubtful;
            }
        }
        for purge in self
            .purges
            .iter_mut()
            .filter(|purge| purge.known_by.is_empty())
        {
            purge.must_vanish.clear();
        }
        // The newest policy may have been on this disk alone.
        self.newest_policies.clone_from(&self.recent_policies);
    }

    /// Ends the doubt about the current files that were on a lost disk, and that the cell has declared lost.
    ///
    /// A node that has given its copy away can still read the file for a while, which must not renew the duty.
    pub fn release_lost_files(&mut self, is_declared: impl Fn(&str) -> bool) {
        for version in &mut self.versions {
            if let Place::Folder(name) = &version.place
                && version.duty == Duty::Doubtful
                && !version.is_replaced
                && is_declared(name)
            {
                version.duty = Duty::Released;
            }
        }
    }

    /// Records that all members run, are connected, and show the same commit and policy.
    pub fn settle(&mut self, policy: Policy) {
        let members: Vec<_> = self.members.iter().copied().collect();
        self.confirm_policy(policy, &members);
        self.recent_policies = [policy].into();
        self.apply_expiry(&members);
        if members.iter().all(|member| self.clock_error(*member) == 0) {
            self.dated_from.get_or_insert(self.versions.len());
        }
        self.had_sole_member = members.len() == 1;
        self.newcomers.clear();
        self.changes.clear();
        for member in &members {
            self.note_committed(*member);
        }
        for version in self
            .versions
            .iter_mut()
            .filter(|version| version.duty != Duty::Released)
        {
            if !matches!(version.place, Place::Restricted(_) | Place::Local) {
                version.known_by.clone_from(&self.members);
            }
        }
        for purge in &mut self.purges {
            purge.known_by.clone_from(&self.members);
        }
    }
}
