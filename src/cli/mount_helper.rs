//! The `mount.cellfs` helper, run by mount(8) for `/etc/fstab` entries. The helper is the same
//! binary under a different name, and translates `mount.cellfs VOLUME DIR [-sfnvrw] [-o LIST]` to
//! `cellfs mount DIR …`.
//!
//! The list holds mount options, and long flags of `cellfs mount` as `key=value`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use cellfs_base::dead_mount;
use cellfs_base::mount_options::MountOptions;
use cellfs_base::mount_table::{self, SOURCE_PREFIX};
use cellfs_control::failure::{CommandError, CommandResult};
use clap::{Arg, Args};

use super::config::keys::has_name;
use super::mount_point;
use super::output::print_note;
use super::start::MountArgs;

/// The program names used by mount(8).
const NAMES: [&str; 2] = ["mount.cellfs", "mount.fuse.cellfs"];
/// Placeholder sources selecting the node's default volume.
const NO_VOLUME: [&str; 3] = ["none", "cellfs", "-"];

/// Returns the flag of `cellfs mount` that takes a value and has this long name.
fn mount_flag(name: &str) -> Option<Arg> {
    let command = MountArgs::augment_args(clap::Command::new("mount"));
    let mut flags = command.get_arguments();
    let flag = flags.find(|flag| has_name(flag, name))?;
    flag.get_action().takes_values().then(|| flag.clone())
}

/// Returns whether the binary was invoked as the mount helper.
pub(super) fn is_mount_helper(words: &[OsString]) -> bool {
    let name = words.first().and_then(|w| Path::new(w).file_name());
    name.is_some_and(|n| NAMES.iter().any(|m| n == OsStr::new(m)))
}

/// Returns the `cellfs` command line for the helper's arguments, or `None` if nothing is to be done.
pub(super) fn command_line(words: &[OsString]) -> CommandResult<Option<Vec<OsString>>> {
    Ok(translate_args(words)?.filter(|line| !skip_if_mounted(line)))
}

/// Returns whether a live folder shows the volume of a translated line already, and warns if the
/// folder lacks a safeguard of the line.
///
/// `mount -a` skips a mounted line only if its first word equals the source in the mount table.
/// That source is `cellfs:VOLUME`, so mount(8) calls the helper again for every other spelling.
fn skip_if_mounted(line: &[OsString]) -> bool {
    let [_, _, dir, flags @ ..] = line else {
        return false;
    };
    let values_of = |flag: &str| -> Vec<String> {
        let pairs = flags.windows(2).filter(|pair| pair[0] == flag);
        pairs.map(|pair| pair[1].display().to_string()).collect()
    };
    let dir = mount_point::canonical_mount_point(Path::new(dir));
    let words = values_of("-o");
    let Some(folder) = mount_table::folder_on(&dir) else {
        return false;
    };
    let is_shown =
        |volume: &String| folder.source.strip_prefix(SOURCE_PREFIX) == Some(volume.as_str());
    if mount_point::is_remount(&words)
        || !values_of("--volume").iter().all(is_shown)
        || dead_mount::is_dead(&dir)
    {
        return false;
    }

    let mut wanted = MountOptions::default();
    for word in &words {
        let _checked_by_the_translation = wanted.set(word);
    }
    let missing = wanted.safeguards_missing_from(folder.options).join(",");
    if !missing.is_empty() {
        print_note(format!(
            "Warning: {} is mounted already, without {missing}. Unmount it and mount it again.",
            dir.display()
        ));
    }
    true
}

/// Translates the helper's arguments to a `cellfs` command line. Returns `None` for a dry run
/// (`-f`).
fn translate_args(words: &[OsString]) -> CommandResult<Option<Vec<OsString>>> {
    let mut positional = Vec::new();
    let mut lists = Vec::new();
    let mut fake = false;
    let mut sloppy = false;
    let mut rest = words.iter().skip(1);
    while let Some(word) = rest.next() {
        match word.as_bytes() {
            b"-o" | b"-t" | b"-N" => {
                let Some(value) = rest.next() else {
                    return Err(usage(format!("{} needs a value", word.display())));
                };
                if word == "-o" {
                    lists.push(value.clone());
                }
            }
            [b'-', letters @ ..] if !letters.is_empty() => {
                for letter in letters {
                    match letter {
                        b'f' => fake = true,
                        b's' => sloppy = true,
                        b'r' => lists.push("ro".into()),
                        b'w' => lists.push("rw".into()),
                        b'n' | b'v' => {}
                        _ => return Err(usage(format!("there is no flag {}", word.display()))),
                    }
                }
            }
            _ => positional.push(word.clone()),
        }
    }

    let [volume, dir] = positional.as_slice() else {
        return Err(usage("a volume and a folder are needed".to_owned()));
    };
    let mut out: Vec<OsString> = vec!["cellfs".into(), "mount".into(), dir.clone()];
    // For a remount, mount(8) passes the source that the kernel shows: `cellfs:VOLUME`.
    let volume = volume.as_bytes();
    let volume = OsStr::from_bytes(
        volume
            .strip_prefix(SOURCE_PREFIX.as_bytes())
            .unwrap_or(volume),
    );
    if !NO_VOLUME.iter().any(|n| volume == OsStr::new(n)) {
        out.extend(["--volume".into(), volume.to_owned()]);
    }
    for list in &lists {
        for word in list.as_bytes().split(|b| *b == b',') {
            out.extend(translate_option(word, sloppy)?);
        }
    }
    Ok((!fake).then_some(out))
}

/// Translates an item of the option list.
fn translate_option(word: &[u8], sloppy: bool) -> CommandResult<Vec<OsString>> {
    let text = String::from_utf8_lossy(word);
    let key = text.split('=').next().unwrap_or_default().replace('_', "-");
    if let Some(flag) = mount_flag(&key) {
        // A switch, whose value is optional.
        if flag.is_require_equals_set() {
            return Ok(vec![format!("--{}", text.replace('_', "-")).into()]);
        }
        let value = word.get(key.len() + 1..).unwrap_or_default();
        if value.is_empty() {
            return Err(usage(format!("{key} needs a value: {key}=…")));
        }
        let value = OsString::from_vec(value.to_vec());
        return Ok(vec![format!("--{key}").into(), value]);
    }
    if text.is_empty() {
        return Ok(Vec::new());
    }
    match MountOptions::default().set(&text) {
        Ok(true) => Ok(vec!["-o".into(), text.into_owned().into()]),
        Ok(false) if sloppy => Ok(Vec::new()),
        // The value of a mistyped option can be a secret.
        Ok(false) => Err(usage(format!(
            "there is no option {}",
            text.split(['=', ':', ' ']).next().unwrap_or_default()
        ))),
        Err(why) => Err(usage(why)),
    }
}

fn usage(why: String) -> CommandError {
    CommandError::usage(format!("mount.cellfs: {why}"))
        .hint("in /etc/fstab: cell /mnt/cell cellfs config=/etc/cellfs.toml,_netdev,nofail 0 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(line: &str) -> CommandResult<Option<String>> {
        let all: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        assert!(is_mount_helper(&all));
        let out = translate_args(&all)?;
        Ok(out.map(|o| {
            let each: Vec<_> = o.iter().map(|w| w.to_string_lossy().into_owned()).collect();
            each.join(" ")
        }))
    }

    #[test]
    fn helper_arguments_are_translated() {
        let line = "/sbin/mount.cellfs cell /mnt/cell -n -o rw,_netdev,join=a:1,state=/s,plain-http=false,noexec";
        assert_eq!(
            of(line).unwrap().unwrap(),
            "cellfs mount /mnt/cell --volume cell -o rw -o _netdev --join a:1 --state /s --plain-http=false -o noexec"
        );
        let own = of("mount.cellfs none /mnt -t fuse.cellfs -r").unwrap();
        assert_eq!(own.unwrap(), "cellfs mount /mnt -o ro");
        let former = of("mount.cellfs none /mnt -o copies=2").unwrap();
        assert_eq!(former.unwrap(), "cellfs mount /mnt --copies 2");
        assert_eq!(of("mount.cellfs none /mnt -f").unwrap(), None);
        assert!(!is_mount_helper(&["/usr/bin/cellfs".into()]));
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in [
            "mount.cellfs cell",
            "mount.cellfs cell /mnt -o",
            "mount.cellfs cell /mnt -q",
            "mount.cellfs cell /mnt -o nonsense",
            "mount.cellfs cell /mnt -o suid",
            "mount.cellfs cell /mnt -o join=",
        ] {
            let failure = of(line).expect_err(line);
            assert!(failure.what.starts_with("mount.cellfs: "), "{line}");
            assert!(failure.hint.is_some());
        }
        for option in ["secrt=hush", "secret:hush", "Secret=hush"] {
            let failure = of(&format!("mount.cellfs cell /mnt -o {option}")).expect_err(option);
            assert!(!failure.what.contains("hush"), "{option}");
        }
        // As documented by mount(8), `-s` tolerates unknown options.
        assert!(of("mount.cellfs cell /mnt -s -o nonsense").is_ok());
    }
}
