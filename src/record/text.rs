//! Merges the content of concurrent file versions (merge rule 10).
//!
//! Versions are folded in stamp order, using the driver selected by the merged tree's
//! `.gitattributes`. The base of a step is the recursive merge of the latest common ancestor
//! versions. If any step has no base or conflicts, the versions stay unmerged.

use std::collections::{BTreeMap, HashMap};

use crate::base::id::{FileId, Oid};
use crate::base::stamp::{Dot, Stamp};
use crate::driver::Driver;
use crate::record::Result;
use crate::record::draft::Draft;
use crate::record::model::{Content, Kind, MergedText, Record};
use crate::store::objects::ObjectKind;

/// Maximum number of versions visited in the search for a merge base.
const STEPS_MAX: usize = 10_000;
/// Maximum number of recursively computed bases per merge.
const BASES_MAX: usize = 64;

/// Caches a driver's merge results by version set.
struct Memo {
    driver: Driver,
    made: HashMap<Vec<Dot>, Option<Oid>>,
}

impl Draft<'_> {
    /// Updates the derived merged content of a file.
    pub(crate) fn merge_text(&mut self, id: FileId) -> Result<()> {
        let Some(mut record) = self.record(id)? else {
            return Ok(());
        };
        if !record.is_contested() {
            return Ok(());
        }
        let was = record.filled.text.take();
        let free = unmarked(&record);
        let differ = free.windows(2).any(|w| match w {
            [a, b] => a.blob != b.blob,
            _ => false,
        });
        if differ {
            let versions = free.iter().map(|c| c.stamp.dot()).collect();
            let blob = self.together(&record, free)?;
            record.filled.text = blob.map(|blob| Box::new(MergedText { blob, versions }));
        }
        if record.filled.text == was {
            return Ok(());
        }
        self.set(id, Some(record))
    }

    /// Merges `versions` with the file's driver. Returns `None` on conflict.
    fn together(&mut self, record: &Record, versions: Vec<Content>) -> Result<Option<Oid>> {
        let driver = self.driver_of(record)?;
        match &driver {
            Driver::Lww => return Ok(versions.first().map(|v| v.blob)),
            Driver::Binary => return Ok(None),
            Driver::Unknown(name) => {
                tracing::warn!(driver = name, id = %record.id, "no such merge driver: all versions are kept");
                return Ok(None);
            }
            _ => {}
        }
        let mut memo = Memo {
            driver,
            made: HashMap::new(),
        };
        self.fold(record.id, versions, &mut memo)
    }

    /// Merges `versions` pairwise. The list must be sorted latest first.
    fn fold(&mut self, id: FileId, versions: Vec<Content>, memo: &mut Memo) -> Result<Option<Oid>> {
        if versions.iter().any(|v| v.kind != Kind::File) {
            return Ok(None);
        }
        let key: Vec<Dot> = versions.iter().map(|v| v.stamp.dot()).collect();
        if let Some(known) = memo.made.get(&key) {
            return Ok(*known);
        }
        // Peers can send an overly complex or cyclic history, so bound the recursion.
        if memo.made.len() >= BASES_MAX {
            return Ok(None);
        }
        memo.made.insert(key.clone(), None);
        let mut folded: Vec<Content> = Vec::new();
        let mut made: Option<Oid> = None;
        for next in versions.into_iter().rev() {
            made = match made {
                None => Some(next.blob),
                Some(sum) => {
                    let base = self.common(id, &folded, &next)?;
                    if base.is_empty() {
                        return Ok(None);
                    }
                    let Some(base) = self.fold(id, base, memo)? else {
                        return Ok(None);
                    };
                    let Some(blob) = self.merge_bytes(&memo.driver, [sum, base, next.blob])? else {
                        return Ok(None);
                    };
                    Some(blob)
                }
            };
            folded.push(next);
        }
        memo.made.insert(key, made);
        Ok(made)
    }

    /// Returns the latest common ancestors of `next` and any of `others`, latest first.
    fn common(&mut self, id: FileId, others: &[Content], next: &Content) -> Result<Vec<Content>> {
        let mut todo: BTreeMap<Stamp, (Content, Seen)> = BTreeMap::new();
        for (content, mark) in others.iter().map(|c| (c, OTHER)).chain([(next, NEXT)]) {
            todo.entry(content.stamp)
                .or_insert_with(|| (content.clone(), 0))
                .1 |= mark;
        }
        let mut found = Vec::new();
        for _ in 0..STEPS_MAX {
            if todo.values().all(|(_, seen)| seen & BEHIND != 0) {
                return Ok(found);
            }
            // Stamp order respects causality, so descendants are popped before ancestors.
            let Some((_, (content, mut seen))) = todo.pop_last() else {
                return Ok(found);
            };
            if seen == OTHER | NEXT {
                found.push(content.clone());
                seen |= BEHIND;
            }
            for dot in &content.over {
                if let Some(before) = self.version_at(id, *dot)? {
                    todo.entry(before.stamp).or_insert((before, 0)).1 |= seen;
                }
            }
        }
        Ok(Vec::new())
    }

    fn version_at(&mut self, id: FileId, dot: Dot) -> Result<Option<Content>> {
        let stamp = Stamp {
            branch: dot.branch,
            seq: dot.seq,
            ..Stamp::default()
        };
        let then = self.record_at(stamp, id)?;
        Ok(then.and_then(|r| r.content.into_iter().find(|c| c.stamp.dot() == dot)))
    }

    fn merge_bytes(&self, driver: &Driver, [a, base, b]: [Oid; 3]) -> Result<Option<Oid>> {
        let objs = self.src.objs;
        let get = |id| objs.get(&id, ObjectKind::Blob);
        let Some(merged) = driver.merge(&get(a)?, &get(base)?, &get(b)?) else {
            return Ok(None);
        };
        Ok(Some(objs.put(ObjectKind::Blob, merged)?))
    }
}

type Seen = u8;
const OTHER: Seen = 1;
const NEXT: Seen = 2;
const BEHIND: Seen = 4;

/// Returns the versions not marked as conflict copies at the visible location. Returns every
/// version for a file with only hard links.
fn unmarked(record: &Record) -> Vec<Content> {
    let at = record.shown_location().map(|l| l.stamp.dot());
    let is_free = |c: &&Content| at.is_none_or(|at| !c.copy_at.contains(&at));
    let shown = record.shown_content();
    shown.iter().filter(is_free).cloned().collect()
}
