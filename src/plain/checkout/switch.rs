//! Ends the work on a view: switches its links, and then removes what the view no longer has.
//!
//! Invariant: the old target of a link that waits stays, except for purged content. All methods block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use cellfs_base::directory_trail::OpenDirectoryTrail;
use cellfs_base::path::VolumePath;
use cellfs_model::record::model::FileKind;
use cellfs_model::record::removal::HistoryRemovals;
use tokio_util::sync::CancellationToken;

use super::directory::CheckoutDirectory;
use super::links::{list_overlaps, schedule_links, trace_link};
use super::tree::{VolumeCheckout, is_missing_directory};

impl VolumeCheckout {
    /// Applies the postponed changes, as far as no outdated path holds them back.
    pub(super) fn apply_postponed(&mut self, out: &mut CheckoutDirectory) {
        let mut routes = BTreeMap::new();
        let mut removals = Vec::new();
        for path in &self.postponed {
            if self.read_wanted_link(path).is_some() {
                let route = trace_link(path, |path| self.read_wanted_link(path));
                routes.insert(path.clone(), route);
            } else {
                removals.push(path.clone());
            }
        }
        let outdated = self.failed.keys().chain(&self.waiting_logs);
        let schedule = schedule_links(&routes, outdated.cloned().collect());
        // After a power cut, a link must not lead to files that never reached the disk.
        if !schedule.ready.is_empty()
            && let Err(error) = out.sync()
        {
            self.failed.insert(VolumePath::default(), error.to_string());
            return;
        }

        let mut unswitched = schedule.held;
        for link in schedule.ready {
            if !self.apply_change(out, &link) {
                unswitched.insert(link);
            }
        }

        let read_link = |path: &VolumePath| {
            let mut trail = OpenDirectoryTrail::default();
            self.locate(&out.root, &mut trail, path).ok()?.read_link()
        };
        let old_targets: BTreeSet<VolumePath> = unswitched
            .iter()
            .flat_map(|link| trace_link(link, read_link))
            .collect();
        for path in removals {
            if list_overlaps(&old_targets, &path).next().is_none() {
                self.apply_change(out, &path);
            }
        }
    }

    fn read_wanted_link(&self, path: &VolumePath) -> Option<Vec<u8>> {
        let entry = self.find(path).ok()??;
        let is_link = entry.kind == FileKind::Symlink;
        let target = is_link.then(|| self.read_bytes(&entry).ok())??;
        Some(target.to_vec())
    }

    /// Switches a link or removes a path. Returns whether that has succeeded.
    fn apply_change(&mut self, out: &mut CheckoutDirectory, path: &VolumePath) -> bool {
        let root = out.root.clone();
        let mut trail = OpenDirectoryTrail::default();
        let applied = self.find(path).and_then(|wanted| {
            match (self.locate(&root, &mut trail, path), wanted) {
                (Err(error), None) if is_missing_directory(&error) => Ok(()),
                (found, None) => found?.remove(out),
                (found, Some(entry)) => {
                    let link = out.create_link(&self.read_bytes(&entry)?)?;
                    found?.replace(out, link.path(), &entry, entry.blob)
                }
            }
        });
        // A failed path is visited, and postponed, again.
        self.postponed.remove(path);
        applied
            .map_err(|error| self.failed.insert(path.clone(), error.to_string()))
            .is_ok()
    }

    /// Removes purged content from the paths that still show an earlier view.
    pub(super) fn remove_purged(
        &self,
        out: &mut CheckoutDirectory,
        removals: &HistoryRemovals,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        let root = out.root.clone();
        let mut trail = OpenDirectoryTrail::default();
        let mut due = self.list_outdated();
        while let Some(path) = due.pop_first() {
            let mut found = match self.locate(&root, &mut trail, &path) {
                Err(error) if is_missing_directory(&error) => continue,
                found => found?,
            };
            if found.has_type(FileKind::Dir) {
                due.extend(found.list_names()?.iter().map(|name| path.join(name)));
            } else if let Some(sha256) = found.hash_content(stop)?
                && removals.by_sha256.contains_key(&sha256)
            {
                found.remove(out)?;
            }
        }
        Ok(())
    }
}
