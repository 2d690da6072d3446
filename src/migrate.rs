//! Converts the local files of earlier releases, once, before the node starts. All other code reads only the latest formats.
//!
//! The version of the file `promises` is that of the whole state directory. Every release reads that file before it opens a
//! volume or speaks to a member, and refuses a later version. So a migration first gives the file the version
//! [`CONVERTING`], then converts the other [`formats`], and ends by giving it the latest version.
//!
//! Invariants: a file is replaced as a whole, because dated backups may have links to it. A conversion leaves alone what
//! is damaged or converted already, so an interrupted migration simply runs again. Nothing below `backups` changes.
//! Replicated data can arrive at any time, and is not converted. Threads: one, which holds the lock of the directory.

mod formats;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::{fs, io};

use cellfs_base::disk_reserve::DiskReserve;
use cellfs_base::io_error::{if_present, ignore_not_found, is_disk_full};
use cellfs_base::state_file::{StateFileError, StateFormat};
use cellfs_base::stop_record::StopRecord;
use cellfs_base::{durable, format};
use cellfs_commits::state_files::expected;
use cellfs_commits::state_files::expected::NodeActivity;
use cellfs_control::failure::{CommandError, CommandResult};

use self::formats::Promises;

const MARK_FILE: &str = "promises";
/// The version of `promises` during a migration. Release 0.4.0 reads the versions up to 4.
const CONVERTING: u8 = format::PROMISES - 1;
/// The files that releases up to 0.4.0 kept for the sake of their predecessors, or for the ticket that `mount` printed.
const OBSOLETE_FILES: [&str; 3] = ["merge-rules", "upgraded-members", "cell/shown"];

/// One change of a state directory.
#[derive(Debug, PartialEq, Eq)]
enum MigrationStep {
    Replace {
        path: PathBuf,
        content: Vec<u8>,
    },
    Remove(PathBuf),
    /// The record has the checksums of files that are about to change.
    RemoveStopRecord,
}

impl MigrationStep {
    fn apply(&self, state: &Path) -> io::Result<()> {
        match self {
            Self::Replace { path, content } => durable::replace(&state.join(path), content, 0o600),
            Self::Remove(path) => ignore_not_found(fs::remove_file(state.join(path))),
            Self::RemoveStopRecord => StopRecord::remove(state),
        }
    }
}

fn read_file(state: &Path, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let name =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
    if_present(fs::read(state.join(path))).map_err(name)
}

/// Returns the version of `promises`, if the file is intact and has a checksum.
fn read_version(state: &Path) -> Option<u8> {
    let bytes = fs::read(state.join(MARK_FILE)).ok()?;
    // No file has the version 0, so the content stays undecoded.
    match StateFormat::new(0).decode::<()>(&bytes) {
        Err(StateFileError::Version(version)) => Some(version),
        _ => None,
    }
}

/// Fails if a later release has converted the state directory. Changes nothing.
pub(crate) fn refuse_later_release(state: &Path) -> CommandResult<()> {
    let Some(version) = read_version(state).filter(|version| *version > format::PROMISES) else {
        return Ok(());
    };
    let what = format!(
        "a later release of cellfs has converted {} to format {version}, and this one reads format {}",
        state.display(),
        format::PROMISES
    );
    Err(CommandError::failed(what).hint("install the later release again; there is no way back"))
}

/// Returns `None` if the promises are damaged or lost. The start reports both, and a new file would hide the cause.
fn read_promises(state: &Path) -> io::Result<Option<Promises>> {
    if let Some(bytes) = read_file(state, Path::new(MARK_FILE))? {
        return Ok(formats::decode_promises(&bytes));
    }
    let lost = expected::list_lost(state, NodeActivity::Running);
    let is_lost = lost.iter().any(|file| file.path == Path::new(MARK_FILE));
    Ok((!is_lost).then(Promises::new))
}

/// Lists the steps that the state directory still needs, in their order.
fn plan_migration(state: &Path) -> io::Result<Vec<MigrationStep>> {
    if read_version(state) >= Some(format::PROMISES) {
        return Ok(Vec::new());
    }

    let mut changes = Vec::new();
    for (path, convert) in formats::list_conversions(state) {
        let bytes = read_file(state, &path)?.unwrap_or_default();
        if let Some(content) = convert(&bytes) {
            changes.push(MigrationStep::Replace { path, content });
        }
    }
    if !changes.is_empty() {
        changes.insert(0, MigrationStep::RemoveStopRecord);
    }
    for name in OBSOLETE_FILES {
        if state.join(name).exists() {
            changes.push(MigrationStep::Remove(name.into()));
        }
    }

    let promises = read_promises(state)?;
    let mark = |version| {
        promises.as_ref().map(|promises| MigrationStep::Replace {
            path: MARK_FILE.into(),
            content: StateFormat::new(version).encode(promises),
        })
    };
    let mut steps = Vec::new();
    if !changes.is_empty() {
        steps.extend(mark(CONVERTING));
    }
    steps.extend(changes);
    steps.extend(mark(format::PROMISES));
    Ok(steps)
}

fn apply_steps(state: &Path) -> io::Result<()> {
    let reserve = DiskReserve::new(state, state.to_owned(), None);
    for step in plan_migration(state)? {
        match step.apply(state) {
            Err(error) if is_disk_full(&error) && reserve.release() => step.apply(state)?,
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Brings a locked state directory to the latest formats. Writes nothing if the directory has them. Blocking.
pub(crate) fn convert_state(state: &Path) -> CommandResult<()> {
    apply_steps(state).map_err(|error| {
        let what = format!(
            "cannot bring {} to the formats of this release: {error}",
            state.display()
        );
        let remedy = if is_disk_full(&error) {
            "free 1 MiB on that disk"
        } else {
            "remove the cause"
        };
        CommandError::failed(what).hint(format!("nothing is lost; {remedy}, and start again"))
    })
}
