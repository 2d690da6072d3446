//! Lists a directory or a tree, one page at a time, in the byte order of the paths.
//!
//! A queue holds the next steps by path. `a.txt` sorts between `a` and `a/x`, so entering a
//! directory is a step of its own. Invariant: the queue has at most a page of names for each
//! directory on the current path.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use cellfs_base::interrupt;
use cellfs_base::listing::{ListingPage, ListingQuery, PageEntry};
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_export::CloneFilter;
use cellfs_past::snapshot::SnapshotDirId;

use super::read::PathReader;
use super::{PathResult, is_reserved};
use crate::error::VolumeError;

/// The fewest names per scan of a directory, so that hidden names cause few scans.
const BATCH_MIN: usize = 1000;

struct ListedDirectory {
    id: SnapshotDirId,
    /// The directory's own name, which is empty for the root.
    name: Vec<u8>,
    /// The path from the listed directory with a trailing slash, or empty.
    prefix: Vec<u8>,
    filter: Option<CloneFilter>,
}

enum ListingStep {
    /// Queue the directory's next names after the given name.
    Scan(Rc<ListedDirectory>, Vec<u8>),
    /// Emit or enter an entry.
    Visit(Rc<ListedDirectory>, EntryName),
}

impl PathReader {
    /// Returns a page of the directory `dir` at `path`.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if the client has gone.
    pub fn list(
        &self,
        path: &VolumePath,
        dir: SnapshotDirId,
        query: &ListingQuery,
    ) -> PathResult<ListingPage> {
        let own_name = path.names().pop();
        let top = ListedDirectory {
            id: dir,
            name: own_name
                .map(|name| name.as_bytes().to_vec())
                .unwrap_or_default(),
            prefix: Vec::new(),
            filter: self
                .filter
                .as_ref()
                .map(|filter| filter.at(path))
                .transpose()?,
        };
        let mut page = ListingPage {
            version: self.version()?,
            ..ListingPage::default()
        };
        let mut steps = BTreeMap::from([(Vec::new(), ListingStep::Scan(Rc::new(top), Vec::new()))]);
        while let Some((key, step)) = steps.pop_first() {
            if interrupt::is_requested() {
                let interrupted = io::Error::from(io::ErrorKind::Interrupted);
                return Err(VolumeError::from(interrupted).into());
            }
            let (dir, name) = match step {
                ListingStep::Scan(dir, last) => {
                    steps.extend(self.scan(&dir, &last, query)?);
                    continue;
                }
                ListingStep::Visit(dir, name) => (dir, name),
            };
            let Some(entry) = self.snapshot.lookup(&dir.id, &name)? else {
                continue;
            };
            let relative = VolumePath::new(&key).unwrap_or_default();
            let hides = |filter: &CloneFilter| filter.hides(name.as_bytes(), entry.dir.is_some());
            if dir.filter.as_ref().is_some_and(hides) || path.is_root() && is_reserved(&relative) {
                continue;
            }
            if self.hides_entry_as_past(&entry, &dir.name)? {
                continue;
            }
            let prefix = [key.as_slice(), b"/"].concat();
            if let Some(id) = entry.dir.clone()
                && (query.is_recursive || query.prefix.starts_with(&prefix))
            {
                let filter = dir
                    .filter
                    .as_ref()
                    .map(|filter| filter.enter(name.as_bytes()));
                let inner = ListedDirectory {
                    id,
                    name: name.as_bytes().to_vec(),
                    prefix: prefix.clone(),
                    filter: filter.transpose()?,
                };
                steps.insert(prefix, ListingStep::Scan(Rc::new(inner), Vec::new()));
            } else if key > query.after && key.starts_with(&query.prefix) {
                page.has_more = page.entries.len() == query.limit;
                if page.has_more {
                    break;
                }
                page.entries.push(PageEntry {
                    name: relative,
                    description: self.describe(&entry)?,
                    mode: entry.mode,
                });
            }
        }
        Ok(page)
    }

    /// Returns the steps for the next names of a directory that can lead to the page.
    fn scan(
        &self,
        dir: &Rc<ListedDirectory>,
        last: &[u8],
        query: &ListingQuery,
    ) -> PathResult<Vec<(Vec<u8>, ListingStep)>> {
        // A bound that does not reach into this directory admits all of it or none.
        let after = query.after.strip_prefix(dir.prefix.as_slice());
        let prefix = query.prefix.strip_prefix(dir.prefix.as_slice());
        if after.is_none() && dir.prefix < query.after
            || prefix.is_none() && !dir.prefix.starts_with(&query.prefix)
        {
            return Ok(Vec::new());
        }

        let after = after.unwrap_or_default();
        let prefix = prefix.unwrap_or_default();
        // A name in front of a bound can be a directory that the bound reaches into.
        let accept = |name: &[u8]| {
            name > last
                && (name > after || after.starts_with(name))
                && (name.starts_with(prefix) || prefix.starts_with(name))
        };
        let batch = BATCH_MIN.max(query.limit + 2);
        let names = self
            .history
            .first_names(&self.snapshot, &dir.id, accept, batch)?;
        let key = |name: &EntryName| [&dir.prefix, name.as_bytes()].concat();
        let next_scan = names.last().filter(|_| names.len() == batch).map(|last| {
            // No name contains a zero byte, so this key directly follows the last name.
            let step = ListingStep::Scan(dir.clone(), last.as_bytes().to_vec());
            ([key(last), vec![0]].concat(), step)
        });
        let visit = |name: EntryName| (key(&name), ListingStep::Visit(dir.clone(), name));
        Ok(names.into_iter().map(visit).chain(next_scan).collect())
    }
}
