//! Searches a tree for names and texts. There is no index, so one request lists files for a limited time, and
//! tells where the next request continues.
//!
//! Invariant: each text is read with the session's token, like a download.

mod terms;

use std::time::{Duration, Instant};

use cellfs_base::listing::{EntryDescription, ListingQuery, PageEntry};
use cellfs_base::path::VolumePath;
use cellfs_base::tasks;
use cellfs_control::failure::CommandError;
use cellfs_files::{FilesError, PathContents, StoredContent};
use cellfs_volume::fs::by_path::PathRefusal;

use self::terms::{SearchTerms, has_words};
use super::{FolderRows, PAGE_ENTRIES};
use crate::web::error::{PageError, PageResult};
use crate::web::request::VolumePlace;

/// No further batch begins, and no further text is read, after this time.
const SEARCH_TIME: Duration = Duration::from_secs(3);
const BATCH_ENTRIES: usize = 10_000;
/// The search does not look into a longer file.
const TEXT_BYTES_MAX: u64 = 256 << 10;

/// What a search looks at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchDepth {
    Names,
    NamesAndTexts,
}

/// Returns the ends of the parts of `path` whose last name matches. The directories that `previous` lies in have been
/// reported already.
fn matching_ends(path: &[u8], previous: &[u8], terms: &SearchTerms) -> Vec<usize> {
    let mut ends = Vec::new();
    let mut start = 0;
    for name in path.split(|byte| *byte == b'/') {
        let end = start + name.len();
        let is_known = path
            .get(..=end)
            .is_some_and(|directory| previous.starts_with(directory));
        if !is_known && terms.matches_name(name) {
            ends.push(end);
        }
        start = end + 1;
    }
    ends
}

/// Returns whether a small file has those words in its text that its name lacks.
async fn matches_text(
    folder: &VolumePlace<'_>,
    at: Option<&str>,
    file: &PageEntry,
    terms: &SearchTerms,
) -> PageResult<bool> {
    let is_small = file.description.kind == "file" && file.description.size <= TEXT_BYTES_MAX;
    let names = file.name.names();
    let missing = names
        .last()
        .and_then(|name| terms.list_missing(name.as_bytes()));
    let Some(missing) = missing.filter(|_| is_small) else {
        return Ok(false);
    };

    let path = names
        .iter()
        .fold(folder.path.clone(), |path, name| path.join(name));
    let bytes = match folder
        .with_path(path)
        .read(at, ListingQuery::default())
        .await
    {
        Ok(PathContents::File {
            content: StoredContent::Buffered(bytes),
            ..
        }) if bytes.len() as u64 <= TEXT_BYTES_MAX => bytes,
        // The file has changed since it was listed, or its content would have to come from another node.
        Ok(_) | Err(FilesError::Path(PathRefusal::NotFound(_) | PathRefusal::NotDirectory(_))) => {
            return Ok(false);
        }
        Err(error) => return Err(error.into()),
    };
    let search = tasks::spawn_blocking(move || has_words(&bytes, &missing));
    Ok(search.await.map_err(CommandError::bug)?)
}

/// Finds the matching files after the path `after`, and the matching directories that have files.
pub(super) async fn find_entries(
    place: &VolumePlace<'_>,
    at: Option<&str>,
    wanted: &str,
    depth: SearchDepth,
    mut after: Vec<u8>,
) -> PageResult<FolderRows> {
    let terms = SearchTerms::parse(wanted)?;
    let reads_texts = depth == SearchDepth::NamesAndTexts;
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
            return Err(PageError::invalid("only a directory can be searched"));
        };
        for (index, file) in batch.entries.into_iter().enumerate() {
            // Each request must advance, however long its listing has taken.
            let is_late = reads_texts && index > 0 && started.elapsed() > SEARCH_TIME;
            if entries.len() >= PAGE_ENTRIES || is_late {
                return Ok(FolderRows {
                    entries,
                    next: Some(after),
                });
            }
            let path = file.name.as_bytes();
            let mut ends = matching_ends(path, &after, &terms);
            if reads_texts
                && !ends.contains(&path.len())
                && matches_text(place, at, &file, &terms).await?
            {
                ends.push(path.len());
            }
            for end in ends {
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
        let terms = SearchTerms::parse("tax").ok().unwrap();
        assert_eq!(
            matching_ends("Tax/2026/TAXÉ".as_bytes(), b"", &terms),
            [3, 14]
        );
        assert_eq!(matching_ends(b"tax/b", b"tax/a", &terms), [0; 0]);
        assert_eq!(matching_ends(b"tax/b", b"tax.txt", &terms), [3]);
    }
}
