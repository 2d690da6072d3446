//! Searches a tree for names. There is no index, so one request lists files for a limited time, and
//! tells where the next request continues.

use std::time::{Duration, Instant};

use cellfs_base::listing::{EntryDescription, ListingQuery, PageEntry};
use cellfs_base::path::VolumePath;
use cellfs_services::files::PathContents;

use super::{FolderRows, PAGE_ENTRIES};
use crate::web::error::{PageError, PageResult};
use crate::web::request::VolumePlace;

/// No further batch begins after this time.
const SEARCH_TIME: Duration = Duration::from_secs(3);
const BATCH_ENTRIES: usize = 10_000;

/// Returns the ends of the parts of `path` whose last name contains `wanted`, which is in lower
/// case. The directories that `previous` lies in have been reported already.
fn matching_ends(path: &[u8], previous: &[u8], wanted: &str) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut start = 0;
    for name in path.split(|byte| *byte == b'/') {
        let end = start + name.len();
        let is_known = path
            .get(..=end)
            .is_some_and(|directory| previous.starts_with(directory));
        if !is_known
            && String::from_utf8_lossy(name)
                .to_lowercase()
                .contains(wanted)
        {
            ends.push(end);
        }
        start = end + 1;
    }
    ends
}

/// Finds the files after the path `after` whose names contain a text, and such directories with files.
pub(super) async fn find_names(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    wanted: &str,
    mut after: Vec<u8>,
) -> PageResult<FolderRows> {
    let wanted = wanted.to_lowercase();
    let started = Instant::now();
    let mut entries = Vec::new();
    loop {
        let query = ListingQuery {
            after: after.clone(),
            limit: BATCH_ENTRIES,
            is_recursive: true,
            ..ListingQuery::default()
        };
        let PathContents::Directory(batch) = place.read(at, query).await? else {
            return Err(PageError::invalid("only a folder can be searched"));
        };
        for file in batch.entries {
            if entries.len() >= PAGE_ENTRIES {
                return Ok(FolderRows {
                    entries,
                    next: Some(after),
                });
            }
            let path = file.name.as_bytes();
            for end in matching_ends(path, &after, &wanted) {
                let mut found: PageEntry = file.clone();
                if end < path.len() {
                    found.name = VolumePath::new(&path[..end]).unwrap_or_default();
                    found.description = EntryDescription {
                        kind: "directory".into(),
                        modified: 0,
                        ..found.description
                    };
                }
                entries.push(found);
            }
            after = path.to_vec();
        }
        if !batch.has_more || started.elapsed() > SEARCH_TIME {
            return Ok(FolderRows {
                entries,
                next: batch.has_more.then_some(after),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_matching_name_is_reported_once() {
        assert_eq!(
            matching_ends("Tax/2026/TAXÉ".as_bytes(), b"", "tax"),
            [3, 14]
        );
        assert_eq!(matching_ends(b"tax/b", b"tax/a", "tax"), [0; 0]);
        assert_eq!(matching_ends(b"tax/b", b"tax.txt", "tax"), [3]);
    }
}
