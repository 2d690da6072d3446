//! Cuts a commit down to the part for which the disk has room.
//!
//! A file goes into a part together with all files that it depends on, so every part is a valid commit. The commit of a
//! part frees its overlay files, and so makes room for the next one. Pure.

use std::collections::{BTreeMap, HashSet};
use std::time::Instant;

use cellfs_base::disk_reserve::DiskBytes;
use cellfs_base::id::FileId;

use super::dependencies::CommitDependencies;
use super::{CommitBranch, CommitFacts, CommitPlan, PlannedDemand, StayReason, plan_commit};
use crate::inodes::inode::InodeNumber;
use crate::inodes::uncommitted::UncommittedWrites;

/// The room on the disks, and what each content would take of it.
pub(crate) struct RoomFacts<'a> {
    pub(crate) measure_free: &'a dyn Fn() -> DiskBytes,
    pub(crate) needed_by: &'a dyn Fn(InodeNumber) -> DiskBytes,
}

/// Like [`plan_commit`], but gives the contents that do not fit a reason to stay.
pub(crate) fn plan_fitting_commit(
    writes: &UncommittedWrites,
    mut facts: CommitFacts,
    room: &RoomFacts<'_>,
    branch: CommitBranch,
    demand: &PlannedDemand,
    now: Instant,
) -> CommitPlan {
    let whole = plan_commit(writes, &facts, branch, demand, now);
    if whole.contents.is_empty() {
        return whole;
    }

    let free = (room.measure_free)();
    let taken: HashSet<InodeNumber> = whole.contents.iter().map(|content| content.ino).collect();
    let mut needs = BTreeMap::new();
    for content in facts
        .contents
        .iter()
        .filter(|content| taken.contains(&content.ino))
    {
        needs.insert(content.id, (room.needed_by)(content.ino));
    }
    if needs.values().copied().sum::<DiskBytes>().fits_in(free) {
        return whole;
    }

    let dependencies = CommitDependencies::find(writes, &facts.groups);
    let prerequisites = |file| dependencies.with_prerequisites([file]);
    let left_out = choose_part(&needs, free, prerequisites);
    facts.file_reasons.extend(left_out);
    plan_commit(writes, &facts, branch, demand, now)
}

/// Returns the files of `needs` that stay out of a commit in the room `free`, each with its reason.
fn choose_part(
    needs: &BTreeMap<FileId, DiskBytes>,
    free: DiskBytes,
    with_prerequisites: impl Fn(FileId) -> HashSet<FileId>,
) -> Vec<(FileId, StayReason)> {
    let need_of = |file: &FileId| needs.get(file).copied().unwrap_or_default();
    let mut part = HashSet::new();
    let mut used = DiskBytes::default();
    let mut left_out = Vec::new();
    for file in needs.keys() {
        if part.contains(file) {
            continue;
        }
        let together = with_prerequisites(*file);
        let total = used + together.difference(&part).map(need_of).sum();
        if total.fits_in(free) {
            used = total;
            part.extend(together);
        } else if together
            .iter()
            .map(need_of)
            .sum::<DiskBytes>()
            .fits_in(free)
        {
            left_out.push((*file, StayReason::LaterPart));
        } else {
            left_out.push((*file, StayReason::NoRoom));
        }
    }
    left_out
}

#[cfg(test)]
mod tests {
    use super::*;
    use StayReason::{LaterPart, NoRoom};

    /// Chooses among files with these needs in a room of 10. Each pair names a file and one that it depends on.
    fn leave_out(needs: &[u64], dependencies: &[(u64, u64)]) -> Vec<(u64, StayReason)> {
        let id = |n| FileId { branch: 1, n };
        let bytes = |state| DiskBytes { state, content: 0 };
        let needs = (0..).zip(needs).map(|(n, need)| (id(n), bytes(*need)));
        let prerequisites = |file: FileId| {
            let own = dependencies.iter().filter(|(n, _)| *n == file.n);
            own.map(|(_, n)| id(*n)).chain([file]).collect()
        };
        let left_out = choose_part(&needs.collect(), bytes(10), prerequisites);
        Vec::from_iter(left_out.into_iter().map(|(file, why)| (file.n, why)))
    }

    #[test]
    fn a_file_that_does_not_fit_holds_no_other_back() {
        let left_out = leave_out(&[11, 6, 6, 4], &[]);
        assert_eq!(left_out, [(0, NoRoom), (2, LaterPart)]);
    }

    #[test]
    fn files_that_depend_on_each_other_share_a_part() {
        assert_eq!(leave_out(&[4, 4, 4], &[(0, 2), (2, 0)]), [(1, LaterPart)]);
        assert_eq!(leave_out(&[6, 6], &[(0, 1)]), [(0, NoRoom)]);
    }
}
