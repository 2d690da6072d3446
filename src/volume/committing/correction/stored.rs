//! Carries failed corrections over a restart, in the file `uncorrected` of the volume's directory.
//!
//! The file exists only while a correction is due. Threads: the volume's.

use std::fs;

use cellfs_base::format;
use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::state_file::StateFormat;
use cellfs_model::record::commit;
use cellfs_model::record::model::oid_bytes;
use serde::{Deserialize, Serialize};

use super::{MergeCause, UncorrectedMerge};
use crate::{Volume, VolumeResult};

const FILE: &str = "uncorrected";
const FILE_FORMAT: StateFormat = StateFormat::new(format::UNCORRECTED);

#[derive(Serialize, Deserialize)]
struct MergedHead(#[serde(with = "oid_bytes")] Oid);

/// The heads before a merge, and those that have met in it.
#[derive(Serialize, Deserialize)]
struct StoredMerge {
    base: Vec<MergedHead>,
    heads: Vec<MergedHead>,
}

pub(super) fn read(volume: &Volume) -> VolumeResult<Vec<UncorrectedMerge>> {
    let stored: Option<Vec<StoredMerge>> = FILE_FORMAT.read(&volume.dir().join(FILE))?;
    let view_of = |heads: &[MergedHead]| {
        let ids = Vec::from_iter(heads.iter().map(|head| head.0));
        volume.store.view_of(&ids)
    };
    let mut merges = Vec::new();
    for merge in stored.unwrap_or_default() {
        let base = view_of(&merge.base)?;
        let view = view_of(&merge.heads)?;
        merges.push(UncorrectedMerge::of_heads(base, view.heads.clone(), view));
    }
    Ok(merges)
}

/// Stores the list. Each further attempt at a correction stores it again, so a failure is only logged.
pub(super) fn write(volume: &Volume, merges: &[UncorrectedMerge]) {
    if let Err(error) = try_write(volume, merges) {
        tracing::warn!(%error, "cannot store the list of incomplete merges");
    }
}

fn try_write(volume: &Volume, merges: &[UncorrectedMerge]) -> VolumeResult<()> {
    let path = volume.dir().join(FILE);
    if merges.is_empty() {
        if_present(fs::remove_file(path))?;
        return Ok(());
    }

    let mut stored = Vec::new();
    for merge in merges {
        let (base, heads) = match &merge.cause {
            MergeCause::Heads { base, heads } => (base.head_ids(), heads),
            // The next process examines the commit as a node would that receives it.
            MergeCause::Writes(_) => {
                let mut parents = Vec::new();
                for head in merge.view.heads.iter() {
                    parents.extend(commit::decode(&*volume.repo, &head.id)?.frontier);
                }
                (parents, &merge.view.heads)
            }
        };
        stored.push(StoredMerge {
            base: base.into_iter().map(MergedHead).collect(),
            heads: heads.iter().map(|head| MergedHead(head.id)).collect(),
        });
    }
    Ok(FILE_FORMAT.write(&path, &stored)?)
}
