//! Gives git the merge drivers of cellfs, for the merges of a mirror.
//!
//! git runs `cellfs hook merge DRIVER OURS BASE THEIRS` for each file that both sides have changed.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use cellfs_cell::volumes::git_setup;
use cellfs_export::merge_attribute_files;
use cellfs_model::merge_drivers::MergeDriver;

/// The variable with the path of the program, which thus needs no quoting.
const ENV_PROGRAM: &str = "CELLFS_HOOK_PROGRAM";
/// The driver for `.gitattributes`, to which the export adds lines.
const ATTRIBUTES_DRIVER: &str = "cellfs-attributes";
/// The drivers that git lacks. `lww` is missing, because pushed commits have no reliable order.
const DRIVERS: [&str; 4] = ["json", "toml", "yaml", ATTRIBUTES_DRIVER];

/// Adds the settings to a git command that has no arguments yet. Creates a file in `scratch`.
pub(super) fn configure(git: &mut Command, scratch: &Path) -> io::Result<()> {
    let file = scratch.join("attributes");
    std::fs::write(&file, format!(".gitattributes merge={ATTRIBUTES_DRIVER}\n"))?;
    let mut setting = std::ffi::OsString::from("core.attributesFile=");
    setting.push(file);
    git.arg("-c").arg(setting);
    for name in DRIVERS {
        let hook = format!("\"${ENV_PROGRAM}\" hook merge {name} %A %O %B");
        git.args(["-c", &format!("merge.{name}.driver={hook}")]);
    }
    let program = git_setup::running_program(&std::env::current_exe()?);
    git.env(ENV_PROGRAM, program);
    Ok(())
}

/// Replaces the file `ours` by the merge of the three files. Returns false on a conflict.
pub fn merge_files(driver: &str, [ours, base, theirs]: &[PathBuf; 3]) -> io::Result<bool> {
    let read = std::fs::read;
    let a = read(ours)?;
    let base = read(base)?;
    let b = read(theirs)?;
    let merged = match driver {
        ATTRIBUTES_DRIVER => merge_attribute_files(&a, &base, &b),
        name => MergeDriver::from_name(name).merge(&a, &base, &b),
    };
    merged.map_or(Ok(false), |merged| {
        std::fs::write(ours, merged).map(|()| true)
    })
}
