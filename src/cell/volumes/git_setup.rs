//! Creates bare repositories with the settings and hooks required by the git gateway.
//!
//! User and system git configuration is ignored.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cellfs_base::git_program::git_program;
use cellfs_base::io_error::ignore_not_found;
use cellfs_storage::git::repo::BareRepo;
use rustix::process::{DumpableBehavior, dumpable_behavior};
use walkdir::WalkDir;

/// The hooks that git runs during a push.
pub const HOOK_NAMES: [&str; 2] = ["pre-receive", "proc-receive"];

/// File of our settings, included by the repository's `config`.
const SETTINGS_NAME: &str = "cellfs.config";

/// Settings of every served repository.
///
/// Only the node moves refs (`procReceiveRefs`), and git syncs the objects first (`fsync`;
/// `unpackLimit` avoids unsynced loose objects). Pushed objects get the checks of `fsck --strict`,
/// except for harmless defects common in old histories. `git fsck` is configured with the same
/// exceptions.
const SETTINGS: &str = "\
# Written by cellfs at each start; changes here are lost.
[core]
	fsync = all
	fsyncMethod = fsync
	useReplaceRefs = false
[gc]
	auto = 0
[maintenance]
	auto = false
[http]
	receivepack = true
[transfer]
	hideRefs = refs/cellfs
	unpackLimit = 1
	fsckObjects = true
[uploadpack]
	allowAnySHA1InWant = true
	allowFilter = true
[receive]
	procReceiveRefs = refs
	unpackLimit = 1
	autogc = false
	denyDeletes = false
	denyNonFastForwards = false
	advertiseAtomic = true
	advertisePushOptions = true
";

/// Defects common in old repositories, downgraded to warnings.
const TOLERATED_FSCK_ERRORS: [&str; 8] = [
    "badTimezone",
    "badEmail",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "zeroPaddedDate",
    "zeroPaddedFilemode",
];

/// Error from setting up a repository.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepoError {
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}

/// Builds a git command with a clean environment.
pub fn git() -> Command {
    let mut command = Command::new(git_program());
    command
        .env_clear()
        .env(
            "PATH",
            std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into()),
        )
        .env("LC_ALL", "C")
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        // Trust the state directory regardless of file ownership.
        .env("GIT_CONFIG_COUNT", "1")
        .env("GIT_CONFIG_KEY_0", "safe.directory")
        .env("GIT_CONFIG_VALUE_0", "*")
        .stdin(Stdio::null());
    command
}

/// Returns a path to the hooks' program that stays valid when an upgrade replaces or removes the
/// file. Hooks then also keep the version of the running node.
pub fn running_program(cellfs: &Path) -> PathBuf {
    let is_this_process = std::env::current_exe().is_ok_and(|own| own == cellfs);
    // Children may not follow the link of a process that has got privileges from its file.
    let is_open = matches!(dumpable_behavior(), Ok(DumpableBehavior::Dumpable));
    match std::fs::canonicalize("/proc/self") {
        Ok(process) if is_this_process && is_open => process.join("exe"),
        _ => cellfs.to_owned(),
    }
}

/// Fills `dir` with the hooks of the gateway's pushes. They are links to the running program, so git
/// can run them even if `dir` is on a `noexec` mount.
pub fn link_hooks(dir: &Path, cellfs: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    HOOK_NAMES.into_iter().try_for_each(|name| {
        ignore_not_found(std::fs::remove_file(dir.join(name)))?;
        std::os::unix::fs::symlink(running_program(cellfs), dir.join(name))
    })
}

/// Atomically and durably creates a configured bare repository with the branch `main`. Only
/// reconfigures an existing repository.
///
/// # Errors
/// Fails on I/O errors.
pub fn create(path: &Path, cellfs: &Path) -> Result<(), RepoError> {
    if path.join("HEAD").exists() {
        return configure(path, cellfs);
    }
    let parent = path.parent().unwrap_or_else(|| Path::new("."));
    let stage = tempfile::Builder::new()
        .prefix(".new-")
        .tempdir_in(parent)
        .map_err(io(parent))?;
    let made = stage.path().join("git");
    BareRepo::create(&made).map_err(io(&made))?;
    configure(&made, cellfs)?;
    sync_tree(&made).map_err(io(&made))?;
    match std::fs::rename(&made, path) {
        // A concurrent call created the repository first.
        Err(_) if path.join("HEAD").exists() => Ok(()),
        done => done.and_then(|()| sync(parent)).map_err(io(path)),
    }
}

/// Returns whether the files that [`configure`] does not renew are those of a new repository.
fn is_as_created(path: &Path) -> bool {
    let core = "[core]\n\trepositoryformatversion = 0\n\tfilemode = true\n\tbare = true\n";
    let config = format!("{core}[include]\n\tpath = {SETTINGS_NAME}\n");
    let has =
        |name, text: &str| std::fs::read(path.join(name)).is_ok_and(|old| old == text.as_bytes());
    has("HEAD", "ref: refs/heads/main\n") && has("config", &config)
}

/// Like [`create`], for a repository that always stays empty. A damaged one is made anew.
///
/// # Errors
/// Fails on I/O errors.
pub fn create_empty(path: &Path, cellfs: &Path) -> Result<(), RepoError> {
    if !is_as_created(path) {
        ignore_not_found(std::fs::remove_dir_all(path)).map_err(io(path))?;
    }
    create(path, cellfs)
}

/// Durably installs the settings and hooks, skipping up-to-date files. `cellfs` is the executable
/// run by the hooks.
///
/// # Errors
/// Fails on I/O errors.
pub fn configure(path: &Path, cellfs: &Path) -> Result<(), RepoError> {
    let mut settings = SETTINGS.to_owned();
    for section in ["receive \"fsck\"", "fetch \"fsck\"", "fsck"] {
        settings += &format!("[{section}]\n");
        for fault in TOLERATED_FSCK_ERRORS {
            settings += &format!("\t{fault} = warn\n");
        }
    }

    let mut changed = write_if_changed(&path.join(SETTINGS_NAME), settings.as_bytes(), 0o644)?;
    let config = path.join("config");
    let text = std::fs::read_to_string(&config).map_err(io(&config))?;
    if !text.contains(SETTINGS_NAME) {
        // `git config` renames the file without an fsync, so write the file directly.
        let with = format!("{}\n[include]\n\tpath = {SETTINGS_NAME}\n", text.trim_end());
        changed |= write_if_changed(&config, with.as_bytes(), 0o644)?;
    }

    let hooks = path.join("hooks");
    std::fs::create_dir_all(&hooks).map_err(io(&hooks))?;
    // These hooks refuse a push that bypasses the gateway.
    for name in HOOK_NAMES {
        let program = cellfs.display().to_string();
        let program = program
            .trim_end_matches(" (deleted)")
            .replace('\'', r"'\''");
        let script = format!("#!/bin/sh\nexec '{program}' hook {name}\n");
        changed |= write_if_changed(&hooks.join(name), script.as_bytes(), 0o755)?;
    }
    if changed {
        for file in [&config, &hooks, path] {
            sync(file).map_err(io(file))?;
        }
    }
    Ok(())
}

/// Removes quarantines and partial packs left by dead git processes. Must not run concurrently with
/// a push.
///
/// # Errors
/// Fails on I/O errors.
pub fn sweep(path: &Path) -> Result<(), RepoError> {
    let objects = path.join("objects");
    for (dir, prefix) in [
        (objects.clone(), "tmp_objdir-"),
        (objects.join("pack"), "tmp_"),
    ] {
        let entries = match std::fs::read_dir(&dir) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            other => other.map_err(io(&dir))?,
        };
        for entry in entries {
            let entry = entry.map_err(io(&dir))?;
            if !entry.file_name().to_string_lossy().starts_with(prefix) {
                continue;
            }
            let file = entry.path();
            let removed = entry.file_type().and_then(|t| {
                if t.is_dir() {
                    std::fs::remove_dir_all(&file)
                } else {
                    std::fs::remove_file(&file)
                }
            });
            match removed {
                // An orphaned git process may be cleaning up concurrently.
                Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                removed => removed.map_err(io(&file))?,
            }
        }
    }
    Ok(())
}

/// Atomically writes a file if the content differs. On `true`, the caller must sync the directory.
fn write_if_changed(path: &Path, bytes: &[u8], mode: u32) -> Result<bool, RepoError> {
    if std::fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(false);
    }
    let write = || -> std::io::Result<bool> {
        let dir = path.parent().unwrap_or_else(|| Path::new("."));
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(bytes)?;
        file.as_file()
            .set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(true)
    };
    match write() {
        Err(e) if e.kind() == std::io::ErrorKind::StorageFull && path.exists() => {
            // The old file still works, and the next start retries the update.
            tracing::warn!(path = %path.display(), error = %e, "cannot bring the file up to date; keeping the old version");
            Ok(false)
        }
        done => done.map_err(io(path)),
    }
}

fn sync(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}

/// Recursively syncs a small directory tree.
fn sync_tree(dir: &Path) -> std::io::Result<()> {
    let mut entries = WalkDir::new(dir).contents_first(true).into_iter();
    entries.try_for_each(|entry| sync(entry?.path()))
}

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> RepoError {
    let path = path.to_owned();
    move |source| RepoError::Io { path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(repo: &Path, key: &str) -> String {
        let mut c = git();
        c.args(["config", "--get", key]).env("GIT_DIR", repo);
        String::from_utf8(c.output().expect("git").stdout).expect("text")
    }

    #[test]
    fn an_empty_repository_is_made_anew_after_a_loss() {
        let dir = tempfile::tempdir().expect("tempdir");
        let repo = dir.path().join("empty.git");
        create_empty(&repo, Path::new("/cellfs")).expect("made");
        for name in ["HEAD", "config"] {
            std::fs::remove_file(repo.join(name)).expect("removed");
            create_empty(&repo, Path::new("/cellfs")).expect("made anew");
            assert!(is_as_created(&repo));
        }
    }

    #[test]
    fn create_is_idempotent() {
        let dir = tempfile::tempdir().expect("tempdir");
        let repo = dir.path().join("v.git");
        create(&repo, Path::new("/it's/cellfs")).expect("made");
        let config = std::fs::read(repo.join("config")).expect("there");
        create(&repo, Path::new("/it's/cellfs")).expect("made");
        assert_eq!(std::fs::read(repo.join("config")).expect("there"), config);
        assert_eq!(setting(&repo, "receive.procReceiveRefs"), "refs\n");
        assert_eq!(setting(&repo, "receive.fsck.zeroPaddedFilemode"), "warn\n");
        assert_eq!(setting(&repo, "fsck.badTimezone"), "warn\n");
        let hook = std::fs::read_to_string(repo.join("hooks/proc-receive")).expect("there");
        assert!(
            hook.ends_with("\nexec '/it'\\''s/cellfs' hook proc-receive\n"),
            "{hook}"
        );
    }

    #[test]
    fn gix_opens_the_created_repository() {
        let dir = tempfile::tempdir().expect("tempdir");
        let repo = dir.path().join("v.git");
        create(&repo, Path::new("/cellfs")).expect("made");
        let opened = gix::open_opts(&repo, gix::open::Options::isolated()).expect("opened");
        assert!(opened.is_bare());
        let head = opened.head_name().expect("read").expect("symbolic");
        assert_eq!(head.as_bstr(), "refs/heads/main");
    }

    #[test]
    fn leftovers_of_dead_pushes_are_swept() {
        let dir = tempfile::tempdir().expect("tempdir");
        let repo = dir.path().join("v.git");
        create(&repo, Path::new("/cellfs")).expect("made");
        let stale = repo.join("objects/tmp_objdir-incoming-abc/pack");
        std::fs::create_dir_all(&stale).expect("made");
        std::fs::write(repo.join("objects/pack/tmp_pack_x"), "").expect("made");
        std::fs::write(repo.join("objects/pack/pack-x.keep"), "").expect("made");
        sweep(&repo).expect("swept");
        assert!(!stale.exists() && !repo.join("objects/pack/tmp_pack_x").exists());
        assert!(repo.join("objects/pack/pack-x.keep").exists());
    }
}
