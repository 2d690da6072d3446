//! Verifies the git objects that have a file of their own, and replaces damaged ones from other nodes.
//!
//! The node writes only packs, but git may leave loose objects. Invariant: a damaged file goes only once an intact copy
//! is durable. Threads: any that may block.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use cellfs_base::id::Oid;
use cellfs_base::io_error::if_present;
use cellfs_storage::git::completion::HistoryCheck;
use cellfs_storage::git::object_files::decode_loose;
use cellfs_storage::git::objects::id_of;
use cellfs_volume::{Volume, VolumeResult};

use super::ScrubService;

/// Lists the loose objects of a repository that do not have the content of their id. A repack may remove any meanwhile.
fn list_damaged(repo: &Path) -> io::Result<Vec<(Oid, PathBuf)>> {
    let mut damaged = Vec::new();
    for first in 0..=u8::MAX {
        let dir = repo.join(format!("objects/{first:02x}"));
        for entry in if_present(fs::read_dir(dir))?.into_iter().flatten() {
            let entry = entry?;
            let hex = format!("{first:02x}{}", entry.file_name().to_string_lossy());
            let Ok(id) = hex.parse::<Oid>() else {
                continue;
            };
            let Some(file) = if_present(File::open(entry.path()))? else {
                continue;
            };
            let object = decode_loose(BufReader::new(file), u64::MAX);
            if object.is_none_or(|object| id_of(object.kind, &object.data) != id) {
                damaged.push((id, entry.path()));
            }
        }
    }
    Ok(damaged)
}

impl ScrubService {
    /// Replaces the damaged loose objects that the walked history needs, and adds them to its counts.
    pub(super) fn repair_loose_objects(
        &self,
        volume: &Volume,
        history: &mut HistoryCheck,
    ) -> VolumeResult<()> {
        let repo = &volume.repo;
        let _no_prune = repo.lease();
        let mut damaged = list_damaged(repo.path())?;
        damaged.retain(|(id, _)| !history.can_spare(id));
        for (id, path) in damaged {
            match self.fetch_object(volume, &id) {
                Ok(object) if id_of(object.kind, &object.data) == id => {
                    repo.add_spares(&[object])?;
                    if_present(fs::remove_file(path))?;
                    repo.notice_lost_packs()?;
                    history.fetched += 1;
                }
                _ => {
                    history.missing += 1;
                    history
                        .failure
                        .get_or_insert_with(|| format!("object {id} is damaged"));
                }
            }
        }
        Ok(())
    }
}
