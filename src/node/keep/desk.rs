//! The large files wanted on the local node, per volume, as of the last scan.
//!
//! Invariants: a wanted file is never marked as cached, and missing content is fetched. An unwanted
//! file is dropped only if [`crate::copies`] allows the drop, or if the local copy was never
//! complete. Threads: the current scan, and command handlers.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::rules::{Reason, Rules};
use crate::base::id::{FileId, Oid, VolumeName};
use crate::config::Keep;
use crate::node::NodeInner;
use crate::volume::large::Meeting;
use crate::volume::place::Places;
use crate::volume::{Volume, VolumeResult};

/// The retention rules and decisions for a volume.
#[derive(Debug, Default)]
pub(in crate::node) struct Desk {
    pub(in crate::node) rules: Rules,
    /// For every large file in the view: the versions, and whether the file is wanted.
    files: BTreeMap<FileId, (Vec<Oid>, bool)>,
    /// The rules or tags have changed.
    is_stale: bool,
    /// Files that could not be dropped, with the next retry time and the number of attempts.
    pub(super) tried: HashMap<Oid, (Instant, u32)>,
}

impl Desk {
    /// Returns the versions of the wanted files in the view.
    pub(in crate::node) fn wanted(&self) -> HashSet<Oid> {
        let all = self.files.values().filter(|(_, wanted)| *wanted);
        all.flat_map(|(heads, _)| heads.iter().copied()).collect()
    }

    /// Returns whether the next attempt to drop a file is not due yet.
    pub(super) fn waits(&self, head: &Oid) -> bool {
        let until = self.tried.get(head);
        until.is_some_and(|(until, _)| *until > Instant::now())
    }

    /// Returns the versions of every tracked file in the view.
    pub(super) fn shown(&self) -> HashSet<Oid> {
        let all = self.files.values();
        all.flat_map(|(heads, _)| heads.iter().copied()).collect()
    }
}

/// The retention state per volume.
#[derive(Debug, Default)]
pub(in crate::node) struct Desks(Mutex<BTreeMap<VolumeName, Arc<Mutex<Desk>>>>);

pub(in crate::node) fn lock(desk: &Mutex<Desk>) -> MutexGuard<'_, Desk> {
    desk.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The file versions to retain and to drop after a scan.
#[derive(Debug, Default)]
pub(super) struct Wishes {
    /// Wanted versions, paired with the previous version.
    pub(super) wanted: Vec<(Oid, Option<Oid>)>,
    /// Not wanted.
    pub(super) unwanted: Vec<Oid>,
}

impl NodeInner {
    /// Returns a volume's retention state. The first call reads from disk.
    pub(in crate::node) fn desk_of(&self, v: &Volume) -> VolumeResult<Arc<Mutex<Desk>>> {
        let mut all = self.desks.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(d) = all.get(v.name()) {
            return Ok(d.clone());
        }
        let rules = Rules::open(&v.dir().join("pins"))?;
        let desk = Desk {
            rules,
            ..Desk::default()
        };
        let desk = Arc::new(Mutex::new(desk));
        all.insert(v.name().clone(), desk.clone());
        Ok(desk)
    }

    /// Returns whether every large file of the volume is wanted, regardless of path.
    pub(in crate::node) fn wants_all(&self, desk: &Desk) -> bool {
        self.options.keep == Keep::All && desk.rules.is_empty()
    }

    /// Pins a path (`Some(true)`), excludes the path (`Some(false)`) or removes the rule (`None`).
    /// Blocking.
    pub(in crate::node) fn say(
        &self,
        v: &Arc<Volume>,
        path: &[u8],
        kept: Option<bool>,
    ) -> VolumeResult<()> {
        let desk = self.desk_of(v)?;
        {
            let mut desk = lock(&desk);
            desk.rules.say(path, kept)?;
            desk.is_stale = true;
            if desk.files.is_empty() {
                v.meet_anew();
            }
        }
        self.look_now(v)
    }

    /// Re-evaluates every volume after the node's tags have changed. Blocking.
    pub(in crate::node) fn looks_anew(&self) -> VolumeResult<()> {
        for v in self.all_volumes() {
            lock(&*self.desk_of(&v)?).is_stale = true;
            self.look_now(&v)?;
        }
        Ok(())
    }

    /// Updates the retention state with the view's changes and returns the resulting plan.
    pub(super) fn wishes(&self, v: &Volume, m: &Meeting) -> VolumeResult<Wishes> {
        let desk = self.desk_of(v)?;
        let mut desk = lock(&desk);
        let mut out = Wishes::default();
        // Without rules every file is wanted, so paths need no tracking.
        if self.wants_all(&desk) && desk.files.is_empty() {
            out.wanted = m.met.iter().map(|m| (m.head, m.over)).collect();
            return Ok(out);
        }
        let over: HashMap<Oid, Option<Oid>> = m.met.iter().map(|m| (m.head, m.over)).collect();
        let mut news: BTreeSet<Oid> = over.keys().copied().collect();
        let tags = self.tags.own();
        let view = v.view();
        let mut places = Places::new(v, &view);
        let mut ids: BTreeSet<FileId> = BTreeSet::new();
        for (id, heads) in &m.files {
            // The file no longer holds on to deleted or replaced versions.
            if let Some((before, _)) = desk.files.remove(id) {
                news.extend(before);
            }
            if !heads.is_empty() {
                desk.files.insert(*id, (heads.clone(), false));
                ids.insert(*id);
            }
        }
        // Changed rules, tags or directory paths can affect any file.
        if std::mem::take(&mut desk.is_stale) || m.is_moved {
            ids.extend(desk.files.keys());
        }
        let keep = self.options.keep;
        for id in ids {
            let wants = match places.path(id)? {
                Some(path) => desk.rules.judge(keep, &tags, &path, &mut places)?.0,
                None => false,
            };
            if let Some((heads, wanted)) = desk.files.get_mut(&id) {
                news.extend(heads.iter().copied());
                *wanted = wants;
            }
        }
        let wanted = desk.wanted();
        let shown = desk.shown();
        for head in news {
            if wanted.contains(&head) {
                let over = over.get(&head).copied().flatten();
                out.wanted.push((head, over));
            } else if keep != Keep::All || shown.contains(&head) {
                out.unwanted.push(head);
            }
        }
        Ok(out)
    }

    /// Returns whether the file at `path` is to be retained locally, and the reason.
    pub(in crate::node) fn judge(
        &self,
        v: &Volume,
        path: &[u8],
        places: &mut Places<'_>,
    ) -> VolumeResult<(bool, Reason)> {
        let desk = self.desk_of(v)?;
        let tags = self.tags.own();
        let desk = lock(&desk);
        desk.rules.judge(self.options.keep, &tags, path, places)
    }
}
