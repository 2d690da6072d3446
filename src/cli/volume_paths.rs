//! Finds the volume and the path from its root for a path on the command line.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_services::health::commands::StatusCommand;
use cellfs_services::volumes::commands::{PathRequest, StoredPathCommand};
use cellfs_services::volumes::reports::MountStatus;
use clap::Args;

use super::args::{OutputArgs, VolumeArgs};
use super::cells::folders::VisibleFolders;
use super::paths::{lexical, quoted};

#[derive(Debug, Args)]
pub(super) struct PathArgs {
    /// File or directory: a path in a mounted folder, or relative to the root of --volume
    pub(super) path: PathBuf,
    #[command(flatten)]
    pub(super) volume: VolumeArgs,
    #[command(flatten)]
    pub(super) show: OutputArgs,
}

/// Converts a path to a volume path.
pub(super) fn to_volume_path(path: &Path) -> CommandResult<VolumePath> {
    VolumePath::new(path.as_os_str().as_bytes())
        .map_err(|e| CommandError::usage(format!("{}: {e}", path.display())))
}

/// Makes a path absolute, and follows the symbolic links in its existing directories. Like the
/// kernel, follows a link at the last name only if a slash comes after it.
pub(super) fn follow_directory_links(path: &Path) -> PathBuf {
    let words = lexical(path);
    let names_directory = path.as_os_str().as_bytes().ends_with(b"/");
    let resolve = |dir: &Path| {
        let mut real = dir.canonicalize().ok()?;
        let rest = words.strip_prefix(dir).ok()?;
        real.is_dir().then(|| {
            real.extend(rest);
            real
        })
    };
    let mut dirs = words.ancestors().skip(usize::from(!names_directory));
    dirs.find_map(resolve).unwrap_or_else(|| words.clone())
}

/// Like [`follow_directory_links`], for an argument that means a whole folder, and so never the link itself.
pub(super) fn follow_folder_link(path: &Path) -> PathBuf {
    follow_directory_links(&path.join(""))
}

/// Maps a path in a mounted folder to the volume and the path from the volume's root. A relative
/// path outside any mount is taken as relative to the root.
fn in_volume(
    path: &Path,
    mounts: &[MountStatus],
) -> CommandResult<(Option<VolumeName>, VolumePath)> {
    let words = lexical(path);
    for candidate in [follow_directory_links(path), words] {
        let inside = mounts
            .iter()
            .filter_map(|m| Some((m, candidate.strip_prefix(&m.dir).ok()?)))
            .max_by_key(|(m, _)| m.dir.as_os_str().len());
        if let Some((mount, rest)) = inside {
            return Ok((mount.volume.parse().ok(), to_volume_path(rest)?));
        }
    }
    if path.is_absolute() {
        let what = format!("{} is in no mounted folder", path.display());
        return Err(CommandError::failed(what).hint("cellfs status lists the mounted folders; with --volume NAME, give the path without its first /"));
    }
    Ok((None, to_volume_path(path)?))
}

/// Fails if a path lies in a folder that is none of `mounts`. The volume's path of that name would be another file.
fn refuse_other_node(path: &Path, mounts: &[MountStatus]) -> CommandResult<()> {
    let visible = VisibleFolders::read();
    match visible.find_around(&follow_directory_links(path)) {
        Some(folder) if !visible.is_among(folder, mounts) => {
            let what = format!(
                "{} is a folder of another node than the chosen one",
                quoted(&folder.dir)
            );
            Err(CommandError::failed(what).hint(
                "leave out --state, --cell and CELLFS_STATE, or add --volume NAME for a path from that volume's root",
            ))
        }
        _ => Ok(()),
    }
}

/// Fails unless a path lies in a folder of the node. Returns its volume, and the path from the root.
pub(super) fn require_folder(
    client: &mut ControlClient,
    path: &Path,
) -> CommandResult<(Option<VolumeName>, VolumePath)> {
    let mounts = client.call(&StatusCommand)?.mounts;
    let real = follow_folder_link(path);
    refuse_other_node(&real, &mounts)?;
    if let Ok(found) = in_volume(&real, &mounts) {
        return Ok(found);
    }
    let what = format!("{} is in no mounted folder", quoted(&lexical(path)));
    Err(CommandError::failed(what).hint(
        "cellfs status lists the mounted folders; to share a new one: cellfs mount DIR --cell NAME",
    ))
}

/// Resolves a command-line path. With `--volume`, a relative path starts at the volume's root.
pub(super) fn resolve_path(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    let named = volume.name()?;
    let (mounted, path) = if named.is_some() && path.is_relative() {
        (None, to_volume_path(path)?)
    } else {
        let mounts = client.call(&StatusCommand)?.mounts;
        refuse_other_node(path, &mounts)?;
        in_volume(path, &mounts)?
    };
    let is_in_folder = mounted.is_some();
    let volume = mounted.or(named);
    let mut request = PathRequest { volume, path };
    if is_in_folder && request.path.as_bytes().starts_with(b".Trash") {
        request.path = client.call(&StoredPathCommand(request.clone()))?;
    }
    Ok(request)
}

/// For an argument that starts at the volume's root, finds what it names as a path in a mounted folder instead.
/// Returns nothing if the argument also names something from the root, which keeps its meaning.
pub(super) fn resolve_in_folder(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<Option<PathRequest>> {
    let mounts = client.call(&StatusCommand)?.mounts;
    if path.is_absolute() {
        refuse_other_node(path, &mounts)?;
    }
    let Ok((Some(mounted), found)) = in_volume(path, &mounts) else {
        return Ok(None);
    };
    let from_root = path.strip_prefix("/").unwrap_or(path);
    let exists_from_root = mounts
        .iter()
        .any(|mount| mount.dir.join(from_root).symlink_metadata().is_ok());
    let is_meant = path.is_absolute() || path.symlink_metadata().is_ok();
    let is_other_volume = volume.name()?.is_some_and(|named| named != mounted);
    let request = PathRequest {
        volume: Some(mounted),
        path: found,
    };
    Ok((is_meant && !exists_from_root && !is_other_volume).then_some(request))
}

/// Returns the volume for a command without a path: that of `--volume`, or else of the current directory.
pub(super) fn select_volume(
    client: &mut ControlClient,
    volume: &VolumeArgs,
) -> CommandResult<Option<VolumeName>> {
    if let Some(named) = volume.name()? {
        return Ok(Some(named));
    }
    Ok(in_volume(Path::new("."), &client.call(&StatusCommand)?.mounts)?.0)
}

/// Like [`resolve_path`], for a command that changes or removes content. Refuses a relative path
/// that names something outside every folder, because the volume's path of that name is another one.
pub(super) fn resolve_target(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    let of = resolve_path(client, path, volume)?;
    if of.volume.is_none() && path.symlink_metadata().is_ok() {
        let what = format!("{} is in no mounted folder", quoted(&lexical(path)));
        return Err(CommandError::failed(what).hint(
            "name a path in a folder, or add --volume NAME for the path from that volume's root",
        ));
    }
    Ok(of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_in_mounts_are_named_from_the_volumes_root() {
        let mount = |dir: &str, volume: &str| MountStatus {
            dir: dir.into(),
            volume: volume.to_owned(),
            ..MountStatus::default()
        };
        let mounts = [mount("/mnt/cell", "cell"), mount("/mnt/cell/x", "inner")];
        let find = |p: &str| {
            let (volume, path) = in_volume(Path::new(p), &mounts)?;
            Ok::<_, CommandError>((volume.map(String::from), path.to_string()))
        };
        let cell = Some("cell".to_owned());
        let inner = Some("inner".to_owned());
        assert_eq!(
            find("/mnt/cell/a/../b").expect("inside"),
            (cell.clone(), "b".to_owned())
        );
        assert_eq!(find("/mnt/cell").expect("itself"), (cell, String::new()));
        assert_eq!(
            find("/mnt/cell/x/y").expect("inside"),
            (inner, "y".to_owned())
        );
        assert_eq!(find("src/a").expect("relative"), (None, "src/a".to_owned()));
        assert!(find("/etc/passwd").is_err());
        assert!(find("../x/../../y").is_err());
    }

    #[test]
    fn symbolic_links_to_directories_are_followed_within_mounts() {
        let dir = tempfile::tempdir().expect("a directory");
        let top = dir.path().canonicalize().expect("a real path");
        std::fs::create_dir(top.join("real")).expect("a directory");
        for (target, name) in [("real", "cur"), ("/", "out")] {
            std::os::unix::fs::symlink(target, top.join(name)).expect("a link");
        }

        let mounts = [MountStatus {
            dir: top.clone(),
            volume: "cell".to_owned(),
            ..MountStatus::default()
        }];
        for (given, expected) in [
            ("cur", "cur"),
            ("cur/", "real"),
            ("cur/gone/file", "real/gone/file"),
            ("out/gone", "out/gone"),
        ] {
            let (_, path) = in_volume(&top.join(given), &mounts).expect("inside");
            assert_eq!(path.to_string(), expected);
        }
    }
}
