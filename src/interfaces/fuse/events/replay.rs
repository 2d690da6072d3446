//! Raises the planned events that some program watches, one helper call at a time.
//!
//! A new version of a file gets a new inode, but a watch stays on the inode that it was set on.
//! The replayer remembers such inodes by name and keeps raising the file's events on them.
//! Threads: `fuse-events`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;

use cellfs_base::event_helper::{HelperCall, HelperPath, HelperRequest};
use cellfs_base::name::EntryName;
use cellfs_model::record::model::FileKind;
use cellfs_volume::fs::VolumeFs;
use cellfs_volume::inodes::inode::{InodeNumber, ROOT_INO};
use cellfs_volume::inodes::name_change::NameChange;
use fuser::{INodeNo, Notifier};

use super::plan::{WatchEvent, has_kind, plan_events};
use super::{ChangeBatch, WatchEvents};
use crate::fuse::script::{NameKey, ScriptedEntry};

/// A call fails if another program's lookup puts the real entry in its way.
const ATTEMPTS: usize = 4;
const DEPTH_MAX: usize = 4096;

type ScriptedNames = Vec<(NameKey, ScriptedEntry)>;

/// The state of a mount's event thread.
pub(super) struct EventReplayer<'a> {
    events: &'a WatchEvents,
    fs: VolumeFs,
    kernel: Notifier,
    /// The watched inodes that have or had each name.
    watched_at: BTreeMap<NameKey, BTreeSet<InodeNumber>>,
    /// The names that inodes had before the current batch.
    former_names: HashMap<InodeNumber, NameKey>,
}

impl<'a> EventReplayer<'a> {
    pub(super) fn new(events: &'a WatchEvents, fs: VolumeFs, kernel: Notifier) -> Self {
        Self {
            events,
            fs,
            kernel,
            watched_at: BTreeMap::new(),
            former_names: HashMap::new(),
        }
    }

    /// Repeats the changes of a batch for the kernel, and for the programs that watch the inodes `watched`.
    pub(super) fn replay(&mut self, batch: &ChangeBatch, watched: &HashSet<InodeNumber>) {
        self.watched_at.retain(|_, inodes| {
            inodes.retain(|ino| watched.contains(ino));
            !inodes.is_empty()
        });
        let raised = if watched.is_empty() {
            Ok(())
        } else {
            self.raise_events(batch, watched)
        };
        if let Err(error) = raised.and_then(|()| self.look_up_moved_directories(batch))
            && error.kind() != io::ErrorKind::Interrupted
        {
            tracing::warn!(%error, mount = %self.events.mount_point().display(), "cannot raise inotify events: the helper process failed");
        }
        if watched.is_empty() {
            self.events.helper.stop(&self.events.script);
        }
    }

    /// Until the new name of a directory is looked up, `getcwd` in it fails, or gives the old path.
    fn look_up_moved_directories(&self, batch: &ChangeBatch) -> io::Result<()> {
        let vacated = batch
            .values()
            .filter(|change| change.before != change.after)
            .filter(|change| has_kind(change.before, FileKind::Dir));
        for ino in vacated.filter_map(|change| change.old_ino) {
            self.look_up_directory(ino)?;
        }
        Ok(())
    }

    /// The directory can move again before the helper has found it.
    fn look_up_directory(&self, ino: InodeNumber) -> io::Result<()> {
        for _ in 0..ATTEMPTS {
            let mut dirs = self.fs.find_current_path(ino);
            let Some(name) = dirs.pop() else {
                break;
            };
            let request = HelperRequest {
                mount: self.events.mount_point().as_os_str().as_bytes().to_vec(),
                path: HelperPath { dirs, name },
                call: HelperCall::LookUp,
            };
            let _calling = self.events.calling.read();
            if self.events.helper.call(&self.events.script, &request)? == 0 {
                break;
            }
        }
        Ok(())
    }

    fn raise_events(
        &mut self,
        batch: &ChangeBatch,
        watched: &HashSet<InodeNumber>,
    ) -> io::Result<()> {
        let former = |(key, c): (&NameKey, &NameChange)| Some((c.old_ino?, key.clone()));
        self.former_names = batch.iter().filter_map(former).collect();
        for (ino, key) in &self.former_names {
            if watched.contains(ino) {
                self.watched_at.entry(key.clone()).or_default().insert(*ino);
            }
        }

        let depth = |c: &NameChange| {
            let path = self.path_to(c, &mut Vec::new());
            path.map_or(0, |path| path.dirs.len())
        };
        for (change, event) in plan_events(batch, depth) {
            self.raise(change, event, watched)?;
        }
        Ok(())
    }

    fn raise(
        &mut self,
        change: &NameChange,
        event: WatchEvent<'_>,
        watched: &HashSet<InodeNumber>,
    ) -> io::Result<()> {
        let inodes = match event {
            WatchEvent::Removed | WatchEvent::MovedTo(_) => self.watched_at.remove(&key_of(change)),
            _ => self.watched_at.get(&key_of(change)).cloned(),
        };
        let inodes = inodes.unwrap_or_default();
        let is_watched = watched.contains(&change.dir) || !inodes.is_empty();
        match event {
            WatchEvent::MovedTo(to) => {
                // Changes below a moved directory are found by the directory's new name.
                self.fs.peek(to.dir, &to.name);
                if is_watched || watched.contains(&to.dir) {
                    self.raise_move(change, to, &inodes)?;
                    let watchers = self.watched_at.entry(key_of(to)).or_default();
                    watchers.extend(inodes);
                }
                Ok(())
            }
            _ if !is_watched => Ok(()),
            WatchEvent::Removed => self.raise_removal(change, inodes),
            WatchEvent::Created => {
                let call = if has_kind(change.after, FileKind::Dir) {
                    HelperCall::CreateDir
                } else {
                    HelperCall::CreateFile
                };
                self.call_on(change, &call, ScriptedEntry::Absent).map(drop)
            }
            WatchEvent::Written => {
                let calls = [HelperCall::Modify, HelperCall::CloseWrite];
                self.raise_in_place(change, &inodes, &calls)
            }
            WatchEvent::Retouched => self.raise_in_place(change, &inodes, &[HelperCall::Retouch]),
        }
    }

    fn raise_move(
        &self,
        from: &NameChange,
        to: &NameChange,
        inodes: &BTreeSet<InodeNumber>,
    ) -> io::Result<()> {
        let former = inodes.first().copied().map(ScriptedEntry::Former);
        let source = former.unwrap_or_else(|| placeholder_for(from));
        let mut names = vec![(key_of(from), source), (key_of(to), ScriptedEntry::Absent)];
        match self.path_to(to, &mut names) {
            Some(target) => self.call(from, HelperCall::MoveTo(target), names).map(drop),
            None => self.raise_removal(from, BTreeSet::new()),
        }
    }

    fn raise_removal(&self, change: &NameChange, inodes: BTreeSet<InodeNumber>) -> io::Result<()> {
        let call = if has_kind(change.before, FileKind::Dir) {
            HelperCall::RemoveDir
        } else {
            HelperCall::RemoveFile
        };
        let mut is_raised = false;
        // The kernel marks a removed inode as dead, so only an inode that is gone for good will do.
        for ino in inodes.into_iter().filter(|ino| self.fs.retire_inode(*ino)) {
            is_raised |= self.call_on(change, &call, ScriptedEntry::Former(ino))?;
        }
        if !is_raised {
            self.call_on(change, &call, placeholder_for(change))?;
        }
        Ok(())
    }

    fn raise_in_place(
        &self,
        change: &NameChange,
        inodes: &BTreeSet<InodeNumber>,
        calls: &[HelperCall],
    ) -> io::Result<()> {
        let current = self.fs.peek(change.dir, &change.name);
        let is_current = |ino: InodeNumber| current.is_some_and(|stat| stat.ino == ino);
        // An event on a former inode reaches the watchers of the directory as well.
        let mut targets: Vec<_> = inodes
            .iter()
            .map(|ino| (!is_current(*ino)).then_some(ScriptedEntry::Former(*ino)))
            .collect();
        let placeholder = ScriptedEntry::Placeholder(FileKind::File);
        if targets.is_empty() {
            // Opening a program for writing would make its start fail with ETXTBSY.
            let is_program = |stat: cellfs_volume::fs::InodeStat| {
                stat.kind == FileKind::File && stat.attr.mode & 0o111 != 0
            };
            targets.push(current.is_some_and(is_program).then_some(placeholder));
        }
        for target in targets {
            for call in calls {
                let names = Vec::from_iter(target.map(|entry| (key_of(change), entry)));
                let is_raised = self.call(change, call.clone(), names)?;
                // The real file refuses the call if it is read-only or open in passthrough mode.
                if !is_raised && has_kind(change.after, FileKind::File) {
                    self.call_on(change, call, placeholder)?;
                }
            }
        }
        Ok(())
    }

    /// Like [`Self::call`], while the helper finds `entry` at the name of the change.
    fn call_on(
        &self,
        change: &NameChange,
        call: &HelperCall,
        entry: ScriptedEntry,
    ) -> io::Result<bool> {
        self.call(change, call.clone(), vec![(key_of(change), entry)])
    }

    /// Has the helper make a call while `names` are scripted. Returns whether the call succeeded.
    fn call(
        &self,
        change: &NameChange,
        call: HelperCall,
        mut names: ScriptedNames,
    ) -> io::Result<bool> {
        let Some(path) = self.path_to(change, &mut names) else {
            return Ok(false);
        };
        let mount = self.events.mount_point().as_os_str().as_bytes().to_vec();
        let request = HelperRequest { mount, path, call };
        let WatchEvents { script, helper, .. } = self.events;
        script.set_entries(names.clone());
        let mut answer = Ok(0);
        // The kernel checks a name again before creating it, and has forgotten a removed name.
        let may_be_cached = match request.call {
            HelperCall::CreateFile | HelperCall::CreateDir => names.len() > 1,
            HelperCall::RemoveFile => {
                names.len() > 1 || self.fs.peek(change.dir, &change.name).is_some()
            }
            _ => true,
        };
        for attempt in 0..ATTEMPTS {
            if may_be_cached || attempt > 0 {
                self.forget_entries(&names);
            }
            let _calling = self.events.calling.read();
            answer = helper.call(script, &request);
            if matches!(answer, Ok(0)) {
                break;
            }
            tracing::debug!(?request.call, name = %change.name, ?answer, "an inotify event was not raised");
        }

        // If a program has just created the old name, the kernel moved that file's entry instead.
        if matches!(request.call, HelperCall::MoveTo(_)) && !has_kind(change.before, FileKind::Dir)
        {
            self.forget_entries(&names);
        }
        script.set_entries(Vec::new());
        answer.map(|errno| errno == 0)
    }

    fn forget_entries(&self, names: &ScriptedNames) {
        for ((dir, name), _) in names {
            let name = OsStr::from_bytes(name.as_bytes());
            // The kernel refuses if it has no such entry, which is just as good.
            let _ = self.kernel.inval_entry(INodeNo(*dir), name);
        }
    }

    /// Returns the path of a change, and scripts the directories on it that the batch removed.
    fn path_to(&self, change: &NameChange, names: &mut ScriptedNames) -> Option<HelperPath> {
        let mut dirs = Vec::new();
        let mut dir = change.dir;
        while dir != ROOT_INO && dirs.len() < DEPTH_MAX {
            let (parent, name) = self.fs.place_of(dir).or_else(|| {
                // The directory's removal or move may still wait for the next batch.
                let name = EntryName::new(format!(".cellfs-unnamed-{dir}")).ok()?;
                let unnamed = (ROOT_INO, name);
                let former = self.former_names.get(&dir).unwrap_or(&unnamed);
                names.push((former.clone(), ScriptedEntry::Former(dir)));
                Some(former.clone())
            })?;
            dirs.push(name);
            dir = parent;
        }
        dirs.reverse();
        (dir == ROOT_INO).then(|| HelperPath {
            dirs,
            name: change.name.clone(),
        })
    }
}

fn key_of(change: &NameChange) -> NameKey {
    (change.dir, change.name.clone())
}

fn placeholder_for(change: &NameChange) -> ScriptedEntry {
    if has_kind(change.before, FileKind::Dir) {
        ScriptedEntry::Placeholder(FileKind::Dir)
    } else {
        ScriptedEntry::Placeholder(FileKind::File)
    }
}
