//! Finds the git-lfs pointers in the commits of a volume's repository.
//!
//! A pointer is recognized by its text and not by `.gitattributes`, as git-lfs and GitHub do.

use std::collections::HashSet;
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::process::Stdio;
use std::sync::Arc;

use cellfs_base::id::Oid;
use cellfs_cell::blocking::Blocking;
use cellfs_cell::volumes::git_setup;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::pointer::parse_loose_pointer;
use cellfs_storage::git::objects::{ObjectError, ObjectKind, ObjectStore};
use cellfs_volume::Volume;

/// Selects the blobs that are short enough for a pointer.
const SHORT_BLOBS: &str = "--filter=combine:object:type=blob+blob:limit=1024";

/// The content that a pointer names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct LfsPointer {
    pub(super) sha256: Sha256,
    pub(super) len: u64,
}

/// Returns the pointers that the history of `tips` adds to the history of `known`.
pub(super) async fn in_history(
    volume: &Arc<Volume>,
    tips: Vec<Oid>,
    known: Vec<Oid>,
) -> CommandResult<HashSet<LfsPointer>> {
    let known: HashSet<Oid> = known.into_iter().collect();
    let new = tips.iter().filter(|id| !known.contains(*id));
    let mut revisions: Vec<String> = new.map(Oid::to_string).collect();
    if revisions.is_empty() {
        return Ok(HashSet::new());
    }

    let list = move |volume: &Arc<Volume>| {
        // A cut or a purge may have removed a known commit.
        let stored = known
            .iter()
            .filter(|id| volume.repo.has(id).unwrap_or(false));
        revisions.extend(stored.map(|id| format!("^{id}")));
        list_pointers(volume, &revisions)
    };
    volume.blocking(list).await
}

/// Returns the pointers in the tree of a commit.
pub(super) async fn in_commit(
    volume: &Arc<Volume>,
    commit: Option<Oid>,
) -> CommandResult<HashSet<LfsPointer>> {
    let trees = Vec::from_iter(commit.map(|id| format!("{id}^{{tree}}")));
    volume
        .blocking(move |volume| list_pointers(volume, &trees))
        .await
}

/// Returns the pointers that the folder shows as text.
pub(super) async fn in_folder(volume: &Arc<Volume>) -> CommandResult<HashSet<LfsPointer>> {
    let read = |volume: &Arc<Volume>| {
        read_pointers(volume, volume.pointers_in_folder()?.into_iter().map(Ok))
    };
    volume.blocking(read).await
}

fn list_pointers(volume: &Volume, revisions: &[String]) -> CommandResult<HashSet<LfsPointer>> {
    let repo = &volume.repo;
    let _lease = repo.lease();
    repo.refresh();
    // git reads only packs. With files for input and errors, no pipe but the output can fill up.
    volume.flush_held()?;
    let mut input = tempfile::tempfile_in(volume.dir())?;
    let mut errors = tempfile::tempfile_in(volume.dir())?;
    input.write_all(revisions.join("\n").as_bytes())?;
    input.rewind()?;
    let mut child = git_setup::git()
        .env("GIT_DIR", repo.path())
        .args(["rev-list", "--objects", "--no-object-names", SHORT_BLOBS])
        .args([
            "--filter-provided-objects",
            "--missing=allow-any",
            "--stdin",
        ])
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(errors.try_clone()?)
        .spawn()?;
    let output = child.stdout.take().expect("the output is piped");
    let parse = |line: io::Result<String>| -> CommandResult<Oid> {
        Oid::from_hex(line?.as_bytes()).map_err(CommandError::failed)
    };
    let found = read_pointers(volume, BufReader::new(output).lines().map(parse));
    let status = child.wait()?;
    let found = found?;
    if status.success() {
        return Ok(found);
    }
    errors.rewind()?;
    let why = io::read_to_string(errors)?;
    Err(CommandError::failed(format!(
        "cannot search the history for large files: {}",
        why.trim()
    )))
}

fn read_pointers(
    volume: &Volume,
    blobs: impl Iterator<Item = CommandResult<Oid>>,
) -> CommandResult<HashSet<LfsPointer>> {
    let mut found = HashSet::new();
    for blob in blobs {
        match volume.repo.get(&blob?, ObjectKind::Blob) {
            Ok(text) => {
                found.extend(
                    parse_loose_pointer(&text).map(|(sha256, len)| LfsPointer { sha256, len }),
                );
            }
            Err(ObjectError::Purged(_)) => {}
            Err(error) => return Err(CommandError::failed(error)),
        }
    }
    Ok(found)
}
