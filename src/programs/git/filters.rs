//! Proves that git can give back the bytes of a working file, and makes those bytes from an object.
//!
//! Invariant: only the content proves anything. A file that a program filters, or whose content is
//! not on this node, counts as edited. Threads: any.

use std::sync::Arc;

use bstr::ByteSlice;
use cellfs_model::merge::visible::VisibleEntry;
use cellfs_model::record::RecordResult;
use cellfs_model::record::git_tree::{EXECUTABLE, FILE};
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::{Sha256, pointer};
use cellfs_storage::git::objects::ObjectKind;

use super::directory::{RepositoryError, RepositoryResult, StateDirectory, if_here};
use super::index::{GitIndexEntry, StagedObject};
use super::object_ids::{GitObjectFormat, RepositoryObjectId};
use super::objects::RepositoryObjects;
use super::patch::TreePatch;

/// A merge waits while a file is hashed, so a longer file counts as edited.
const HASHED_BYTES_MAX: u64 = 1 << 30;
const HASHED_PART_BYTES: u32 = 4 << 20;
/// A longer file is not searched for line ends.
const TEXT_BYTES_MAX: u64 = 32 << 20;

/// How git makes a working file from its object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckoutFilter {
    Unchanged,
    /// Each line ends with CR and LF.
    LineEnds,
    /// The object is a pointer to a file in `lfs/objects`.
    Lfs,
}

pub(super) const CHECKOUT_FILTERS: [CheckoutFilter; 3] = [
    CheckoutFilter::Unchanged,
    CheckoutFilter::LineEnds,
    CheckoutFilter::Lfs,
];

/// Returns the filter that makes exactly this file from the staged object, if there is one.
pub(super) fn find_filter(
    git_dir: &StateDirectory<'_>,
    file: &VisibleEntry,
    staged: &GitIndexEntry,
) -> RecordResult<Option<CheckoutFilter>> {
    if file.kind != FileKind::Large && staged.object.id.as_slice() == file.blob.as_slice() {
        return Ok(Some(CheckoutFilter::Unchanged));
    }
    Ok(if_here(compare_content(git_dir, file, staged))?.flatten())
}

fn compare_content(
    git_dir: &StateDirectory<'_>,
    file: &VisibleEntry,
    staged: &GitIndexEntry,
) -> RepositoryResult<Option<CheckoutFilter>> {
    let id = staged.object.id;
    let is_object = |bytes: &[u8]| id.format.id_of(ObjectKind::Blob, bytes) == Some(id);
    let len = git_dir.len_of(file)?;
    // The user's own configuration can turn filters on. If none is on, a person has changed the line
    // ends, and the index then has another length.
    let may_be_filtered = staged.has_len(len);

    if may_be_filtered && git_dir.entry(b"lfs")?.is_some() {
        let sha256 = sha256_of(git_dir, file)?;
        if is_object(&pointer::text(&sha256, len)) {
            let is_stored = find_lfs_file(git_dir, &sha256, len)?.is_some();
            return Ok(is_stored.then_some(CheckoutFilter::Lfs));
        }
    }
    if len > TEXT_BYTES_MAX {
        let is_same = hash_large(git_dir, file, id.format, len)? == Some(id);
        return Ok(is_same.then_some(CheckoutFilter::Unchanged));
    }

    let bytes = git_dir.content_of(file)?;
    if is_object(&bytes) {
        return Ok(Some(CheckoutFilter::Unchanged));
    }
    let stored = bytes.replace("\r\n", "\n");
    let is_text = may_be_filtered && with_crlf(&stored) == *bytes && is_object(&stored);
    Ok(is_text.then_some(CheckoutFilter::LineEnds))
}

fn with_crlf(text: &[u8]) -> Vec<u8> {
    text.replace("\n", "\r\n")
}

fn sha256_of(dir: &StateDirectory<'_>, file: &VisibleEntry) -> RepositoryResult<Sha256> {
    if file.kind == FileKind::Large {
        return dir.large.sha256(&file.blob).ok_or(RepositoryError::NotHere);
    }
    let mut hasher = cellfs_base::sha256::Sha256Hasher::default();
    hasher.update(dir.content_of(file)?.as_slice());
    Ok(Sha256(hasher.finish()))
}

/// Returns the id that git gives a large file, unless the file is too long.
fn hash_large(
    dir: &StateDirectory<'_>,
    file: &VisibleEntry,
    format: GitObjectFormat,
    len: u64,
) -> RepositoryResult<Option<RepositoryObjectId>> {
    if len > HASHED_BYTES_MAX {
        return Ok(None);
    }
    let mut hasher = format.object_hasher(ObjectKind::Blob, len);
    for offset in (0..len).step_by(HASHED_PART_BYTES as usize) {
        let part = dir.large.read(&file.blob, offset, HASHED_PART_BYTES);
        hasher.update(&part.ok_or(RepositoryError::NotHere)?);
    }
    Ok(hasher.finish())
}

fn find_lfs_file(
    git_dir: &StateDirectory<'_>,
    sha256: &Sha256,
    len: u64,
) -> RepositoryResult<Option<VisibleEntry>> {
    let name = sha256.to_string();
    let path = format!("lfs/objects/{}/{}/{name}", &name[..2], &name[2..4]);
    let Some(file) = git_dir.file(path.as_bytes())? else {
        return Ok(None);
    };
    Ok((git_dir.len_of(&file)? == len).then_some(file))
}

/// The content of a regular file as git checks it out.
pub(super) struct CheckedOutFile {
    content: CheckedOutContent,
    pub(super) len: u64,
    is_executable: bool,
}

enum CheckedOutContent {
    Bytes(Vec<u8>),
    LfsFile(Box<VisibleEntry>),
}

impl CheckedOutFile {
    /// Returns `None` if the object is no regular file, cannot be read, or does not suit the filter.
    pub(super) fn read(
        git_dir: &StateDirectory<'_>,
        objects: &RepositoryObjects<'_>,
        object: &StagedObject,
        filter: CheckoutFilter,
    ) -> RecordResult<Option<Self>> {
        let is_regular = matches!(object.mode, FILE | EXECUTABLE);
        if !is_regular || object.stage() != 0 || object.is_intent_to_add() {
            return Ok(None);
        }
        let Some(stored) = objects.find(object.id) else {
            return Ok(None);
        };

        let of_bytes = |bytes: Vec<u8>| Some((bytes.len() as u64, CheckedOutContent::Bytes(bytes)));
        let made = match (filter, pointer::parse_pointer(&stored.data)) {
            (CheckoutFilter::Unchanged, _) => of_bytes(Arc::unwrap_or_clone(stored.data)),
            (CheckoutFilter::LineEnds, _) if !stored.data.contains(&b'\r') => {
                of_bytes(with_crlf(&stored.data))
            }
            (CheckoutFilter::Lfs, Some((sha256, len))) => {
                let file = if_here(find_lfs_file(git_dir, &sha256, len))?.flatten();
                file.map(|file| (len, CheckedOutContent::LfsFile(Box::new(file))))
            }
            _ => None,
        };
        Ok(made.map(|(len, content)| Self {
            content,
            len,
            is_executable: object.mode == EXECUTABLE,
        }))
    }

    pub(super) fn write(self, path: Vec<u8>, mtime: i64, patch: &mut TreePatch) {
        match self.content {
            CheckedOutContent::Bytes(bytes) => {
                patch.set_file(path, bytes, mtime, self.is_executable);
            }
            CheckedOutContent::LfsFile(mut file) => {
                let readers = file.mode & 0o444;
                let runners = if self.is_executable { readers >> 2 } else { 0 };
                file.mode = file.mode & 0o666 | 0o200 | runners;
                file.mtime = mtime;
                patch.check_out(path, Some(*file));
            }
        }
    }
}
