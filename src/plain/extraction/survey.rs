//! Measures an extraction before it is written, and fetches the large files that the node lacks.
//!
//! The fetched files go to the extraction's disk, and not only into the node's cache, which may be smaller.
//! Invariant: a fetched file gets its name when it is complete. Threads: one.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_base::path::VolumePath;
use cellfs_control::failure::{CommandError, CommandResult};

use super::content::ContentFailure;
use super::plan::{ItemContent, ItemSource};
use super::{
    ExtractionOptions, ExtractionPhase, ExtractionProgress, PlannedExtraction, plan_extraction,
};

/// The unit in which the common file systems allocate room.
const BLOCK_BYTES: u64 = 4096;
const UNFINISHED_NAME: &str = "unfinished";

/// Returns the place of the fetched file whose manifest has the head `head`.
pub(super) fn locate_fetched(dir: &Path, head: &Oid) -> PathBuf {
    dir.join(head.to_string())
}

/// What an extraction would need at this moment.
pub struct ExtractionSurvey {
    plan: PlannedExtraction,
    fetched: PathBuf,
    needed_bytes: u64,
    /// One path for each large file that has yet to be fetched, by the head of its manifest.
    absent: BTreeMap<Oid, VolumePath>,
}

cellfs_base::opaque_debug!(ExtractionSurvey);

impl ExtractionSurvey {
    /// Lists a volume. The directory `fetched` takes the fetched files, and may have some from an earlier attempt.
    ///
    /// # Errors
    /// Fails if an extraction could not start.
    pub fn take(options: &ExtractionOptions<'_>, fetched: &Path) -> CommandResult<Self> {
        let plan = plan_extraction(options)?;
        let mut needed_bytes: u64 = 0;
        let mut absent = BTreeMap::new();
        let mut linked = HashSet::new();
        let mut taken = HashSet::new();
        for item in &plan.items {
            if item
                .identity
                .is_some_and(|identity| !linked.insert(identity))
            {
                continue;
            }
            let bytes = match &item.content {
                ItemContent::File(ItemSource::Large(id)) => {
                    let is_fetched = locate_fetched(fetched, id).exists();
                    if is_fetched && taken.insert(*id) {
                        continue;
                    }
                    // The extraction reports a file that cannot be read.
                    let Ok(head) = plan.reader.read_head(id) else {
                        continue;
                    };
                    if !is_fetched && plan.reader.needs_fetch(&head) {
                        absent.insert(*id, item.path.clone());
                    }
                    plan.reader.count_data_bytes(&head)
                }
                ItemContent::File(source) => measure_small_or_plain(&plan, source),
                ItemContent::Directory => BLOCK_BYTES,
                ItemContent::Symlink(_) | ItemContent::Special(..) => 0,
            };
            let blocks = bytes.div_ceil(BLOCK_BYTES);
            needed_bytes = needed_bytes.saturating_add(blocks.saturating_mul(BLOCK_BYTES));
        }
        Ok(Self {
            plan,
            fetched: fetched.to_owned(),
            needed_bytes,
            absent,
        })
    }

    /// Returns the room that the extraction needs, besides the files that are fetched already.
    #[must_use]
    pub fn needed_bytes(&self) -> u64 {
        self.needed_bytes
    }

    /// Fetches the large files that the node lacks, and calls `show` after each step.
    ///
    /// # Errors
    /// Fails at the first file that cannot be had or written.
    pub fn fetch_absent(self, show: &mut dyn FnMut(ExtractionProgress)) -> CommandResult<()> {
        let mut progress = ExtractionProgress {
            phase: ExtractionPhase::Fetching,
            entries: 0,
            total: self.absent.len(),
            bytes: 0,
        };
        let unfinished = self.fetched.join(UNFINISHED_NAME);
        for (head, path) in &self.absent {
            // The first byte can take long if no member with the file is connected.
            show(progress);
            let fetched = self.fetch(head, &unfinished, &mut |bytes| {
                progress.bytes += bytes;
                show(progress);
            });
            if let Err(failure) = fetched {
                let _may_not_exist = fs::remove_file(&unfinished);
                return Err(describe_failure(path, &failure));
            }
            progress.entries += 1;
        }
        Ok(())
    }

    fn fetch(
        &self,
        head: &Oid,
        unfinished: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), ContentFailure> {
        if_present(fs::remove_file(unfinished))?;
        let mut options = File::options();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(unfinished)?;
        self.plan
            .reader
            .copy(&ItemSource::Large(*head), &file, progress)?;
        file.sync_all()?;
        Ok(fs::rename(unfinished, locate_fetched(&self.fetched, head))?)
    }
}

/// Returns 0 for content that cannot be read, which the extraction reports.
fn measure_small_or_plain(plan: &PlannedExtraction, source: &ItemSource) -> u64 {
    let allocated = |metadata: io::Result<fs::Metadata>| {
        metadata.map_or(0, |metadata| metadata.len().min(metadata.blocks() * 512))
    };
    match source {
        ItemSource::Blob(id) | ItemSource::GitBlob(id) | ItemSource::Large(id) => {
            match plan.volume.view.stage.staged(id) {
                Some(object) => object.data.len() as u64,
                None => plan.volume.repo.size_of_needed(id).unwrap_or(0),
            }
        }
        ItemSource::Memory(bytes) => bytes.len() as u64,
        ItemSource::OpenFile(file) => allocated(file.metadata()),
        ItemSource::Path(path) => allocated(fs::symlink_metadata(path)),
    }
}

fn describe_failure(path: &VolumePath, failure: &ContentFailure) -> CommandError {
    let path = path.for_shell();
    CommandError::failed(format!("{path}: {failure}")).hint(match failure {
        ContentFailure::Write(_) => "make room beside the folder, and repeat the command",
        _ => {
            "start a machine that has this file, which `cellfs info FILE` names, and repeat the \
             command; if the file is lost, delete it or restore an earlier version"
        }
    })
}
