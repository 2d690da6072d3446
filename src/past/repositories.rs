//! Lists the git repositories in the folder that keep one side's work on saved refs.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cellfs_base::id::{FileId, Oid};
use cellfs_base::path::{VolumePath, quote_for_shell};
use cellfs_model::merge::intent::IntentContext;
use cellfs_programs::git::directory::StoredContentReader;
use cellfs_programs::git::saved_refs::{self, UnsettledRepository};
use serde::{Deserialize, Serialize};

use super::HistoryResult;
use super::conflicts::{PathConflict, PathConflictVersion};

/// The git commands that settle the conflict of a repository.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryCommands {
    /// The directory in which to run them.
    pub directory: VolumePath,
    /// The arguments of each command, in order.
    pub commands: Vec<Vec<String>>,
}

impl RepositoryCommands {
    /// Returns one line for a shell. `top` is a folder that shows the volume, or empty. `git_dir` is the path of the conflict.
    #[must_use]
    pub fn command_line(&self, top: &Path, git_dir: &VolumePath) -> String {
        // With `safe.bareRepository=explicit`, git does not look for a repository that has no working tree.
        let option = if self.directory == *git_dir {
            "--git-dir"
        } else {
            "-C"
        };
        let inner = Path::new(OsStr::from_bytes(self.directory.as_bytes()));
        let directory = quote_for_shell(&Path::new(".").join(top).join(inner));
        let quote = |word: &String| {
            let is_flag = word
                .bytes()
                .all(|byte| byte == b'-' || byte.is_ascii_lowercase());
            if is_flag {
                word.clone()
            } else {
                quote_for_shell(Path::new(word))
            }
        };
        let lines = self.commands.iter().map(|words| {
            let words = Vec::from_iter(words.iter().map(quote));
            format!("git {option} {directory} {}", words.join(" "))
        });
        Vec::from_iter(lines).join(" && ")
    }
}

/// The history has no chunks. Only a repository with very many refs keeps them in a large file.
struct WithoutLargeFiles;

impl StoredContentReader for WithoutLargeFiles {
    fn len(&self, _: &Oid) -> Option<u64> {
        None
    }

    fn read(&self, _: &Oid, _: u64, _: u32) -> Option<Vec<u8>> {
        None
    }
}

/// Returns a conflict for each of `dirs` that is a git directory with saved refs.
pub(super) fn list_conflicts(
    at: IntentContext<'_>,
    dirs: BTreeSet<FileId>,
) -> HistoryResult<Vec<PathConflict>> {
    let mut conflicts = Vec::new();
    for dir in dirs {
        let unsettled = saved_refs::find_unsettled(at, &WithoutLargeFiles, dir)?;
        conflicts.extend(unsettled.and_then(describe));
    }
    // Directories of one name unify, and each may have a `HEAD`.
    conflicts.sort_by(|a, b| a.path.cmp(&b.path));
    conflicts.dedup();
    Ok(conflicts)
}

fn describe(repository: UnsettledRepository) -> Option<PathConflict> {
    let version = |path: &[u8], kind: &str, name| {
        Some(PathConflictVersion {
            path: VolumePath::new(path).ok()?,
            kind: kind.to_owned(),
            node: String::new(),
            name,
            time: repository.seconds,
            size: 0,
        })
    };
    let mut copies = Vec::new();
    let mut commands = Vec::new();
    for saved in &repository.refs {
        copies.extend(version(&saved.path, "ref", saved.node.clone()));
        commands.extend_from_slice(&saved.commands);
    }

    let directory = VolumePath::new(&repository.directory).ok()?;
    Some(PathConflict {
        path: VolumePath::new(&repository.git_dir).ok()?,
        main: version(&repository.git_dir, "repository", String::new()),
        copies,
        repository: Some(RepositoryCommands {
            directory,
            commands,
        }),
        store: None,
    })
}
