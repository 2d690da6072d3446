//! Keeps the [files that belong together](cellfs_programs::groups) in a state that their program could have made.
//!
//! Every kind of group takes the same three steps, and supplies only its own rules for each:
//!
//! 1. A commit waits until the program is at rest: [`super::plan`].
//! 2. A merge is corrected before the folder shows it: [`Volume::correct_groups`].
//! 3. The folder keeps the old state until the content of the new one has arrived: [`super::holds`].
//!
//! The kinds are [SQLite databases](super::databases) and [git repositories](super::repositories).
//! Threads: the volume's, without the lock.

use std::collections::BTreeSet;

use cellfs_base::id::FileId;
use cellfs_model::merge::visible::UnifiedDirCache;
use cellfs_model::record::change::RecordChange;
use cellfs_programs::git::REPAIR_MESSAGE;
use cellfs_programs::idle::YieldChanges;
use cellfs_programs::sqlite::PairingPlan;

use super::repositories::MeetingSides;
use crate::history::lease_scope::LeaseResolver;
use crate::history::paths::ParentAndName;
use crate::history::view::View;
use crate::{Volume, VolumeResult};

const PAIRING_MESSAGE: &str = "keep each database with its own journal\n";

/// The groups that a merge or a commit may have torn apart.
#[derive(Debug, Default)]
pub(super) struct TornGroups {
    pub(super) databases: BTreeSet<ParentAndName>,
    /// The states whose repositories have met.
    pub(super) repositories: Option<MeetingSides>,
}

/// The commit that corrects a merge, while it is being planned.
#[derive(Debug)]
pub(super) struct MergeCorrection {
    pub(super) changes: Vec<RecordChange>,
    /// The files on which the commit does no work.
    pub(super) idle_files: Vec<FileId>,
    pub(super) message: &'static str,
}

impl Volume {
    /// Adds the changes that make the groups of `view` whole. `planned` is the view without the versions that yield.
    pub(super) fn correct_groups(
        &self,
        view: &View,
        planned: &View,
        torn: TornGroups,
        correction: &mut MergeCorrection,
    ) -> VolumeResult<()> {
        if !torn.databases.is_empty() {
            if correction.changes.is_empty() {
                correction.message = PAIRING_MESSAGE;
            }
            let paired = self.pair_databases(planned, torn.databases)?;
            correction.changes.extend(paired.changes);
            correction.idle_files.extend(paired.idle_files);
        }

        if let Some(meeting) = &torn.repositories {
            let repairs =
                self.plan_repositories(meeting, view, &correction.changes, &planned.stage)?;
            if !repairs.is_empty() {
                correction.message = REPAIR_MESSAGE;
            }
            correction.changes.extend(repairs);
        }
        Ok(())
    }

    /// Plans the moves of the sidecars that stand beside another version of one of `databases`.
    fn pair_databases(
        &self,
        view: &View,
        databases: BTreeSet<ParentAndName>,
    ) -> VolumeResult<YieldChanges> {
        let (at, evidence) = self.gather_evidence(view);
        let mut plan = PairingPlan::new(at, evidence);
        let mut unified = UnifiedDirCache::default();
        let mut seen = BTreeSet::new();
        let mut leases = LeaseResolver::new(at, &self.ordered().directories())?;
        for (dir, name) in databases {
            let dirs = unified.ids(at.src, at.state, dir)?;
            if leases.lease_of_directory(dir)?.is_none()
                && seen.insert((dirs.clone(), name.clone()))
            {
                plan.add(&dirs, &name)?;
            }
        }
        Ok(plan.into_changes())
    }
}
