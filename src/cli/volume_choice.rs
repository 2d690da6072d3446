//! Chooses the volume of a command: the one that is named, or else that of the folder in which the command runs.
//!
//! Invariant: every command without a path gets its volume from [`choose_volume`], which is pure. `volume_paths` gathers
//! the clues for it.

use cellfs_base::id::VolumeName;
use cellfs_base::readable::format_names;
use cellfs_control::failure::{CommandError, CommandResult};

/// What a command does if nothing names a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeFallback {
    /// The command takes the node's default volume.
    Default,
    /// The command can destroy, restrict or export, so it takes a volume only if the node has no other.
    OnlyVolume,
    /// The command covers each volume.
    All,
}

impl VolumeFallback {
    /// Returns the fallback of a command that either changes a volume or only shows something.
    pub(super) fn for_change(is_change: bool) -> Self {
        if is_change {
            Self::OnlyVolume
        } else {
            Self::Default
        }
    }
}

/// What can decide the volume of a command.
#[derive(Clone, Debug, Default)]
pub(super) struct VolumeClues {
    /// The value of `--volume`.
    pub(super) named: Option<VolumeName>,
    /// The volume of the node's folder in which the command runs.
    pub(super) folder: Option<VolumeName>,
    /// The volumes that the node stores.
    pub(super) stored: Vec<VolumeName>,
}

/// Returns the volumes on which a command acts. An empty list stands for the node's default volume, and only
/// [`VolumeFallback::All`] gives more than one.
pub(super) fn choose_volume(
    clues: VolumeClues,
    fallback: VolumeFallback,
) -> CommandResult<Vec<VolumeName>> {
    if let Some(volume) = clues.named.or(clues.folder) {
        return Ok(vec![volume]);
    }
    match fallback {
        VolumeFallback::Default => Ok(Vec::new()),
        VolumeFallback::OnlyVolume if clues.stored.len() > 1 => {
            let names = format_names(clues.stored.iter().map(VolumeName::as_str));
            let what = format!(
                "the command does not say which volume it means, and this node has {names}"
            );
            Err(CommandError::usage(what)
                .hint("run it in that volume's folder, or add --volume NAME"))
        }
        VolumeFallback::OnlyVolume | VolumeFallback::All => Ok(clues.stored),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_outranks_the_folder_and_only_harmless_commands_guess() {
        use VolumeFallback::{All, Default, OnlyVolume};

        let parse = |names: &str| -> Vec<VolumeName> {
            let names = names.split_whitespace();
            names.map(|name| name.parse().unwrap()).collect()
        };
        for (named, folder, stored, fallbacks, expected) in [
            (
                "a",
                "b",
                "a b c",
                &[Default, OnlyVolume, All][..],
                Some("a"),
            ),
            ("", "b", "a b c", &[Default, OnlyVolume, All], Some("b")),
            ("", "", "a b", &[Default], Some("")),
            ("", "", "a b", &[OnlyVolume], None),
            ("", "", "a b", &[All], Some("a b")),
            ("", "", "b", &[OnlyVolume, All], Some("b")),
            ("", "", "", &[Default, OnlyVolume, All], Some("")),
        ] {
            let clues = VolumeClues {
                named: parse(named).pop(),
                folder: parse(folder).pop(),
                stored: parse(stored),
            };
            for fallback in fallbacks {
                let chosen = choose_volume(clues.clone(), *fallback).ok();
                assert_eq!(chosen, expected.map(parse), "{clues:?} {fallback:?}");
            }
        }
    }
}
