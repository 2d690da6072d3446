//! The parts into which a report divides the disk space, with their words and the ways to free them. Pure.

use std::collections::BTreeMap;

use super::reports::{SpaceAdvice, SpacePartSize};

/// The parts, in the order of a report. A file with several names counts for the first part that has one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SpacePart {
    Current,
    OldVersions,
    Deleted,
    History,
    OtherContent,
    Local,
    SetAside,
    Caches,
    RecentWrites,
    Backups,
    Other,
}

const PARTS: [SpacePart; 11] = [
    SpacePart::Current,
    SpacePart::OldVersions,
    SpacePart::Deleted,
    SpacePart::History,
    SpacePart::OtherContent,
    SpacePart::Local,
    SpacePart::SetAside,
    SpacePart::Caches,
    SpacePart::RecentWrites,
    SpacePart::Backups,
    SpacePart::Other,
];

/// Indexes and empty directories give some parts a few bytes that no command frees.
const OVERHEAD_BYTES_MAX: u64 = 1 << 20;

/// The words for a part.
pub(super) struct PartWording {
    /// The name in JSON.
    pub(super) name: &'static str,
    title: &'static str,
    description: &'static str,
}

fn here(effect: &str, command: &str) -> SpaceAdvice {
    SpaceAdvice {
        effect: effect.to_owned(),
        command: command.to_owned(),
        affects_all_machines: false,
    }
}

fn everywhere(effect: &str, command: &str) -> SpaceAdvice {
    SpaceAdvice {
        affects_all_machines: true,
        ..here(effect, command)
    }
}

impl SpacePart {
    pub(super) fn wording(self) -> PartWording {
        let (name, title, description) = match self {
            Self::Current => (
                "current",
                "Current files",
                "what this node stores of the files in the folders",
            ),
            Self::OldVersions => (
                "old-versions",
                "Old versions",
                "earlier content of files that still exist",
            ),
            Self::Deleted => (
                "deleted",
                "Deleted files",
                "all versions of files that were deleted",
            ),
            Self::History => (
                "history",
                "History records",
                "commits, names, indexes, and what only git has pushed",
            ),
            Self::OtherContent => (
                "other-content",
                "Other large content",
                "objects, git-lfs files of branches, and unused room in packs",
            ),
            Self::Local => ("local", "Local paths", "files that stay on this machine"),
            Self::SetAside => (
                "set-aside",
                "Set aside",
                "what may exist nowhere else, and waits for your decision",
            ),
            Self::Caches => ("caches", "Caches", "copies that make reading faster"),
            Self::RecentWrites => (
                "recent-writes",
                "Recent writes",
                "the journal, open files and uploads; they go by themselves",
            ),
            Self::Backups => (
                "backups",
                "Backups",
                "what only the dated backups still have",
            ),
            Self::Other => (
                "other",
                "Other",
                "settings, logs, events, and a reserve for a full disk",
            ),
        };
        PartWording {
            name,
            title,
            description,
        }
    }

    /// Backups get no advice: they exist to outlast what people do to free space.
    fn advise(self, bytes: u64) -> Vec<SpaceAdvice> {
        let has_overhead = matches!(self, Self::History | Self::OtherContent | Self::Caches);
        if bytes == 0 || (has_overhead && bytes <= OVERHEAD_BYTES_MAX) {
            return Vec::new();
        }

        let shorten = everywhere(
            "Erase all history that is older than 7 days, now and from now on",
            "cellfs volume retention --keep-within 7d --keep-daily 0 --keep-monthly 0 --history",
        );
        match self {
            Self::Current => vec![here(
                "Leave large files to the other machines, and fetch them when needed",
                "cellfs copies drop PATH",
            )],
            Self::OldVersions | Self::Deleted => vec![
                everywhere(
                    "Erase the past of one path permanently",
                    "cellfs volume purge PATH --before now",
                ),
                shorten,
            ],
            Self::History => vec![here("Compact the history", "cellfs node gc"), shorten],
            Self::OtherContent => vec![
                here("Delete what has expired", "cellfs node gc"),
                everywhere("Delete an object", "cellfs object remove ID"),
            ],
            Self::Local => vec![here(
                "Delete a local path in the folder; no other machine has a copy",
                "rm -r PATH",
            )],
            Self::SetAside => vec![here(
                "Copy what you need, and delete the rest permanently",
                "cellfs space remove NAME",
            )],
            Self::Caches => vec![
                here("Empty the cache of small files", "cellfs node gc"),
                here(
                    "Give up large files that were only fetched for reading",
                    "cellfs copies drop PATH",
                ),
            ],
            Self::RecentWrites | Self::Backups | Self::Other => Vec::new(),
        }
    }
}

/// Bytes by part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PartSizes(BTreeMap<SpacePart, u64>);

impl PartSizes {
    pub(super) fn add(&mut self, part: SpacePart, bytes: u64) {
        *self.0.entry(part).or_default() += bytes;
    }

    /// Adds exactly `measured` bytes: the `counted` ones for their parts, and all others for `rest`. The counts shrink in
    /// proportion if they exceed the measurement, as on a file system that compresses.
    pub(super) fn divide(&mut self, measured: u64, counted: &Self, rest: SpacePart) {
        let whole = counted.0.values().sum::<u64>().max(measured).max(1);
        let mut left = measured;
        for (part, bytes) in &counted.0 {
            let share = u128::from(*bytes) * u128::from(measured) / u128::from(whole);
            let share = u64::try_from(share).expect("a share is at most the whole");
            self.add(*part, share);
            left -= share;
        }
        self.add(rest, left);
    }

    /// Returns a row for every part.
    pub(super) fn describe(&self) -> Vec<SpacePartSize> {
        let describe = |part: SpacePart| {
            let wording = part.wording();
            let bytes = self.0.get(&part).copied().unwrap_or(0);
            SpacePartSize {
                part: wording.name.to_owned(),
                title: wording.title.to_owned(),
                description: wording.description.to_owned(),
                bytes,
                advice: part.advise(bytes),
            }
        };
        PARTS.map(describe).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_add_up_to_the_measurement_whatever_was_counted() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut counted = PartSizes::default();
            for part in PARTS {
                let bits = rng.u8(..50);
                counted.add(part, rng.u64(..1 << bits));
            }
            let measured = rng.u64(..1 << 48) * rng.u64(..4);
            let mut sizes = PartSizes::default();
            sizes.divide(measured, &counted, SpacePart::History);

            let sum: u64 = sizes.describe().iter().map(|row| row.bytes).sum();
            assert_eq!(sum, measured, "seed {seed}");
            if counted.0.values().sum::<u64>() <= measured {
                let part = &SpacePart::Deleted;
                assert_eq!(sizes.0[part], counted.0[part], "seed {seed}");
            }
        }
    }
}
