//! Finds the volume of a command, and the path from that volume's root for a path on the command line.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_cell::volumes::commands::{ListVolumesCommand, PathRequest, StoredPathCommand};
use cellfs_cell::volumes::reports::MountStatus;
use cellfs_control::client::ControlClient;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_health::commands::StatusCommand;
use cellfs_health::reports::NodeStatus;
use clap::Args;

use super::args::{OutputArgs, StateArgs, VolumeArgs};
use super::cells::folders::{self, VisibleFolders};
use super::cells::hints;
use super::paths::{lexical, quoted};
use super::volume_choice::{VolumeClues, VolumeFallback, choose_volume};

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
    let real = follow_directory_links(path);
    let original = VisibleFolders::read().find_original(&real, mounts);
    for candidate in original.into_iter().chain([real, lexical(path)]) {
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

/// Returns whether a path lies in a mounted folder of any node.
pub(super) fn lies_in_folder(path: &Path) -> bool {
    let visible = VisibleFolders::read();
    visible.find_around(&follow_directory_links(path)).is_some()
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

/// Where the working directory lies for one node.
#[derive(Debug, Default)]
struct WorkingPlace {
    /// The volume of the node's folder around the directory, also if that folder is not mounted now.
    volume: Option<VolumeName>,
    /// The path from the root of that volume.
    path: VolumePath,
    /// Whether the directory lies in a mounted folder of another node.
    is_foreign: bool,
}

impl WorkingPlace {
    fn find(state: &Path, mounts: &[MountStatus]) -> CommandResult<Self> {
        let Ok(here) = std::env::current_dir() else {
            return Ok(Self::default());
        };
        let visible = VisibleFolders::read();
        let folder = visible.find_around(&here);
        if folder.is_some_and(|folder| !visible.is_among(folder, mounts)) {
            return Ok(Self {
                is_foreign: true,
                ..Self::default()
            });
        }

        let (volume, path) = if let Ok(found) = in_volume(&here, mounts) {
            found
        } else if let Some(folder) = folders::find_remembered(state, &here)? {
            let rest = here.strip_prefix(folder.dir()).unwrap_or(&here);
            let path = to_volume_path(rest).unwrap_or_default();
            (Some(folder.volume), path)
        } else {
            return Ok(Self::default());
        };
        Ok(Self {
            volume,
            path,
            is_foreign: false,
        })
    }

    /// Makes the messages name the volume, unless a path from its root already leads there from this place.
    fn address_hints(&self, volume: Option<&VolumeName>, status: &NodeStatus) {
        let is_implied = match &self.volume {
            Some(own) => Some(own) == volume && self.path.is_root(),
            None => !self.is_foreign && status.volumes.len() + status.unopened.len() < 2,
        };
        hints::set_volume(volume.filter(|_| !is_implied));
    }
}

/// Resolves a command-line path. With `--volume`, or outside every folder, a relative path starts at the volume's root.
pub(super) fn resolve_path(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    let mut request = locate_path(client, path, volume)?;
    if request.volume.is_none() {
        request.volume = select_volume(client, volume)?;
    }
    Ok(request)
}

/// Returns whether a path is spelled from the working directory, as `.` and `./notes` are, and that lies in a folder of
/// the named volume. Such a path never starts at the volume's root.
fn starts_here(
    client: &mut ControlClient,
    path: &Path,
    named: Option<&VolumeName>,
) -> CommandResult<bool> {
    let first = path.components().next();
    if !matches!(first, Some(Component::CurDir | Component::ParentDir)) {
        return Ok(false);
    }
    let status = client.call(&StatusCommand)?;
    let here = WorkingPlace::find(&status.state, &status.mounts)?.volume;
    Ok(here.is_some_and(|here| named.is_none_or(|named| *named == here)))
}

/// Like [`resolve_path`], but gives a relative path outside every mounted folder no volume.
fn locate_path(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<PathRequest> {
    if let Some(named) = volume.name()?.filter(|_| path.is_relative())
        && !starts_here(client, path, Some(&named))?
    {
        hints::set_volume(Some(&named));
        return Ok(PathRequest {
            volume: Some(named),
            path: to_volume_path(path)?,
        });
    }

    let status = client.call(&StatusCommand)?;
    refuse_other_node(path, &status.mounts)?;
    let (volume, path) = in_volume(path, &status.mounts)?;
    let mut request = PathRequest { volume, path };
    if request.volume.is_none() {
        return Ok(request);
    }

    WorkingPlace::find(&status.state, &status.mounts)?
        .address_hints(request.volume.as_ref(), &status);
    if request.path.as_bytes().starts_with(b".Trash") {
        request.path = client.call(&StoredPathCommand(request.clone()))?;
    }
    Ok(request)
}

/// For an argument that starts at the volume's root, finds what it names as a path in a mounted folder instead.
/// If the argument also names something from the root, an absolute one keeps that meaning, and a relative one is refused.
pub(super) fn resolve_in_folder(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
) -> CommandResult<Option<PathRequest>> {
    if starts_here(client, path, volume.name()?.as_ref())? {
        let found = locate_path(client, path, volume)?;
        if found.volume.is_none() {
            let what = format!("{} is in no mounted folder", quoted(&lexical(path)));
            return Err(CommandError::failed(what));
        }
        return Ok(Some(found));
    }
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
        .filter(|mount| path.is_absolute() || mount.volume == mounted.as_str())
        .any(|mount| mount.dir.join(from_root).symlink_metadata().is_ok());
    let is_meant = path.is_absolute() || path.symlink_metadata().is_ok();
    let is_other_volume = volume.name()?.is_some_and(|named| named != mounted);
    let has_two_readings = path.is_relative() && is_meant && exists_from_root;
    if has_two_readings
        && volume.name()?.is_none()
        && to_volume_path(path).is_ok_and(|other| other != found)
    {
        let given = path.display();
        let what = format!("{given} could mean /{found} or /{given} in the volume");
        return Err(CommandError::usage(what).hint("give the one that you mean, with its first /"));
    }
    let request = PathRequest {
        volume: Some(mounted),
        path: found,
    };
    Ok((is_meant && !exists_from_root && !is_other_volume).then_some(request))
}

/// Returns the volumes for a command without a path, as [`choose_volume`] does.
pub(super) fn select_volumes(
    client: &mut ControlClient,
    volume: &VolumeArgs,
    fallback: VolumeFallback,
) -> CommandResult<Vec<VolumeName>> {
    let mut clues = VolumeClues {
        named: volume.name()?,
        ..VolumeClues::default()
    };
    if clues.named.is_some() {
        hints::set_volume(clues.named.as_ref());
        return choose_volume(clues, fallback);
    }

    let status = client.call(&StatusCommand)?;
    let place = WorkingPlace::find(&status.state, &status.mounts)?;
    place.address_hints(place.volume.as_ref(), &status);
    clues.folder = place.volume;
    if clues.folder.is_none() && fallback != VolumeFallback::Default {
        let mut stored = client.call(&ListVolumesCommand)?;
        stored.retain(|volume| volume.is_stored() && !volume.removed);
        let names = stored
            .iter()
            .filter_map(|volume| volume.shown_name().parse().ok());
        clues.stored = names.collect();
    }
    choose_volume(clues, fallback)
}

/// Like [`select_volumes`], for a command that acts on one volume. `None` stands for the node's default volume.
pub(super) fn select_volume_or(
    client: &mut ControlClient,
    volume: &VolumeArgs,
    fallback: VolumeFallback,
) -> CommandResult<Option<VolumeName>> {
    debug_assert_ne!(fallback, VolumeFallback::All);
    Ok(select_volumes(client, volume, fallback)?.pop())
}

/// Like [`select_volume_or`], for a command that can neither destroy, restrict nor export.
pub(super) fn select_volume(
    client: &mut ControlClient,
    volume: &VolumeArgs,
) -> CommandResult<Option<VolumeName>> {
    select_volume_or(client, volume, VolumeFallback::Default)
}

/// Returns the volume for an export, which must also work if the node is stopped or hangs.
pub(super) fn select_volume_on_disk(
    state: &Path,
    stored: Vec<VolumeName>,
    volume: &VolumeArgs,
) -> CommandResult<Option<VolumeName>> {
    let mut clues = VolumeClues {
        named: volume.name()?,
        folder: None,
        stored,
    };
    if clues.named.is_none()
        && let Ok(here) = std::env::current_dir()
    {
        // Only the node knows whether a mounted folder is its own.
        let is_mounted = VisibleFolders::read().find_around(&here).is_some();
        let ask = || ControlClient::connect(state)?.call(&StatusCommand);
        let status = is_mounted.then(ask).and_then(Result::ok);
        let mounts = status.map(|status| status.mounts).unwrap_or_default();
        clues.folder = WorkingPlace::find(state, &mounts)?.volume;
    }
    Ok(choose_volume(clues, VolumeFallback::OnlyVolume)?.pop())
}

/// Like [`resolve_path`], for a command that changes, removes or shares content.
///
/// Outside every mounted folder, the volume's path of the same name is probably another file than the user means. A
/// relative path is therefore refused there, unless the user has chosen a node with a single volume, and nothing
/// has that path on the disk.
pub(super) fn resolve_target(
    client: &mut ControlClient,
    path: &Path,
    volume: &VolumeArgs,
    state: &StateArgs,
) -> CommandResult<PathRequest> {
    let mut of = locate_path(client, path, volume)?;
    if of.volume.is_some() {
        return Ok(of);
    }

    let place = lexical(path);
    let is_in_unmounted_folder = folders::find_enclosing(&place)?.is_some()
        || folders::find_remembered(&state.dir(), &place)?.is_some();
    if !state.is_chosen() || is_in_unmounted_folder || path.symlink_metadata().is_ok() {
        let what = format!("{} is in no mounted folder", quoted(&place));
        return Err(CommandError::failed(what).hint(
            "name a path in a folder, or add --volume NAME for the path from that volume's root",
        ));
    }
    of.volume = select_volume_or(client, volume, VolumeFallback::OnlyVolume)?;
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
