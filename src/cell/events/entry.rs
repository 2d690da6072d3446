//! The entries of the event log, their summary, and cursors. The types are stored with postcard,
//! so variants may only be appended.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use cellfs_base::id::{NodeId, Oid, VolumeName};
use serde::{Deserialize, Serialize};

/// Record commits in stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedHeads(Vec<[u8; 20]>);

impl LoggedHeads {
    /// Converts commit ids.
    #[must_use]
    pub fn new(ids: &[Oid]) -> Self {
        let bytes = ids.iter().filter_map(|id| id.as_slice().try_into().ok());
        Self(bytes.collect())
    }

    /// Returns the commit ids.
    #[must_use]
    pub fn ids(&self) -> Vec<Oid> {
        self.0.iter().map(|bytes| Oid::from(*bytes)).collect()
    }
}

/// Two states of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeTransition {
    /// The volume.
    pub volume: VolumeName,
    /// The heads of the earlier state.
    pub old: LoggedHeads,
    /// The heads of the later state.
    pub new: LoggedHeads,
}

/// An entry of the log, which becomes at most one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventLogEntry {
    /// A commit and its parents, or a whole run of commits that is too long to list.
    Version(VolumeTransition),
    /// The view after the preceding versions. The source of conflict events.
    View(VolumeTransition),
    /// A change of a member.
    Member {
        /// The member.
        node: NodeId,
        /// The member's name at the time.
        name: String,
        /// What changed.
        change: MemberChange,
    },
}

/// What happened to a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// The node became a member.
    Joined,
    /// The node is no longer a member, for the given reason.
    Left(String),
    /// The member became unreachable.
    Lost,
    /// The member is reachable again.
    Back,
    /// The member's whole new state.
    State(BTreeMap<String, String>),
    /// The member's disk has only this many free bytes.
    DiskLow(u64),
    /// The member's disk has this many free bytes again.
    DiskOk(u64),
}

/// What the log has said about a member so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedMember {
    /// The latest name.
    pub name: String,
    /// Whether the node is no longer a member.
    pub has_left: bool,
    /// Whether the member is unreachable.
    pub is_lost: bool,
    /// Whether the member's disk is nearly full.
    pub is_disk_low: bool,
    /// The latest state.
    pub state: BTreeMap<String, String>,
}

/// The combined effect of all entries, including those that the log no longer retains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// The last logged view of each volume.
    pub views: BTreeMap<VolumeName, LoggedHeads>,
    /// Current and former members.
    pub members: BTreeMap<NodeId, LoggedMember>,
}

impl LogSummary {
    /// Adds the effect of an entry.
    pub fn apply(&mut self, entry: &EventLogEntry) {
        match entry {
            EventLogEntry::Version(_) => {}
            EventLogEntry::View(view) => {
                self.views.insert(view.volume.clone(), view.new.clone());
            }
            EventLogEntry::Member { node, name, change } => {
                let member = self.members.entry(*node).or_default();
                match change {
                    MemberChange::Joined => *member = LoggedMember::default(),
                    MemberChange::Left(_) => member.has_left = true,
                    MemberChange::Lost => member.is_lost = true,
                    MemberChange::Back => member.is_lost = false,
                    MemberChange::State(state) => member.state.clone_from(state),
                    MemberChange::DiskLow(_) => member.is_disk_low = true,
                    MemberChange::DiskOk(_) => member.is_disk_low = false,
                }
                member.name.clone_from(name);
            }
        }
    }
}

/// A place between two entries of one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventCursor {
    /// The random id of the run that logged the entry before the cursor.
    pub run: u32,
    /// The number of entries before the cursor.
    pub position: u64,
}

impl fmt::Display for EventCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.run, self.position)
    }
}

impl FromStr for EventCursor {
    type Err = CursorError;

    fn from_str(text: &str) -> Result<Self, CursorError> {
        let parse = || {
            let (run, position) = text.split_once('-')?;
            Some(Self {
                run: u32::from_str_radix(run, 16).ok()?,
                position: position.parse().ok()?,
            })
        };
        let cursor = parse().filter(|cursor| cursor.to_string() == text);
        cursor.ok_or(CursorError::Malformed)
    }
}

/// Why a reader cannot continue at a cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CursorError {
    /// The text is not a cursor.
    #[error("the cursor is malformed; a cursor looks like 5f0c19ab-42")]
    Malformed,
    /// The log never issued the cursor.
    #[error(
        "the cursor is from another node, from a removed event log, or from after the backup that \
         this node was restored from"
    )]
    Foreign,
    /// The log issued the cursor, and has lost the entries before the cursor since.
    #[error(
        "the node went back in time, as after a restore from a backup: it no longer has the \
         events before the cursor"
    )]
    Rewound,
    /// The entries after the cursor were trimmed.
    #[error("the cursor is too old: the node no longer has the events that follow it")]
    Expired,
}
