//! The kernel's table of mounts, parsed from `/proc/self/mountinfo`.
//!
//! Reading the table never touches a mounted file system, so it works on dead mounts. No threads.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::mount_options::MountOptions;

/// Where the kernel shows the table.
pub const PATH: &str = "/proc/self/mountinfo";
/// The file system type of a cellfs folder.
pub const FS_TYPE: &str = "fuse.cellfs";
/// The source of a cellfs folder is this prefix and the name of the volume.
pub const SOURCE_PREFIX: &str = "cellfs:";

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The number of the mount, which stays when the mount point gets another path. The kernel reuses it.
    pub id: String,
    /// The device number as `major:minor`. Bind mounts of one folder share it.
    pub device: String,
    /// The directory of the file system that is shown. Only a bind mount has another one than `/`.
    pub root: PathBuf,
    /// The mount point.
    pub dir: PathBuf,
    /// The file system type.
    pub fs_type: String,
    /// What is mounted, such as a device or `cellfs:VOLUME`.
    pub source: String,
    /// The options of the mount point, and `sync`, `dirsync` and `allow_other` of the superblock.
    pub options: MountOptions,
}

/// Returns all mounts, or `None` if the table cannot be read.
#[must_use]
pub fn read() -> Option<Vec<MountEntry>> {
    std::fs::read(PATH).ok().map(|table| parse(&table))
}

/// Returns the mounts on a directory, the topmost last.
#[must_use]
pub fn mounts_on(dir: &Path) -> Vec<MountEntry> {
    let mut all = read().unwrap_or_default();
    all.retain(|entry| entry.dir == dir);
    all
}

/// Returns the topmost mount on a directory, if that mount is a cellfs folder.
#[must_use]
pub fn folder_on(dir: &Path) -> Option<MountEntry> {
    mounts_on(dir)
        .pop()
        .filter(|mount| mount.fs_type == FS_TYPE)
}

/// Parses the table of any process.
#[must_use]
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    let text = |field| String::from_utf8_lossy(field).into_owned();
    let lines = table.split(|byte| *byte == b'\n');
    let entries = lines.filter_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ');
        let id = text(fields.next()?);
        let device = text(fields.nth(1)?);
        let root = unescape(fields.next()?).into();
        let dir = unescape(fields.next()?).into();
        let mut options = MountOptions::default();
        for word in text(fields.next()?).split(',') {
            let _other_options_do_not_matter = options.set(word);
        }
        let mut fields = fields.skip_while(|field| *field != b"-").skip(1);
        let fs_type = text(fields.next()?);
        let source = text(fields.next()?);
        for word in fields.next()?.split(|byte| *byte == b',') {
            options.sync |= word == b"sync";
            options.dir_sync |= word == b"dirsync";
            options.allow_other |= word == b"allow_other";
        }
        Some(MountEntry {
            id,
            device,
            root,
            dir,
            fs_type,
            source,
            options,
        })
    });
    entries.collect()
}

/// mountinfo writes space, tab, newline and backslash as `\` and three octal digits.
fn unescape(text: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((first, tail)) = rest.split_first() {
        let escaped = tail.split_at_checked(3).filter(|_| *first == b'\\');
        let escaped = escaped.and_then(|(digits, after)| {
            let digits = str::from_utf8(digits).ok()?;
            Some((u8::from_str_radix(digits, 8).ok()?, after))
        });
        let (byte, after) = escaped.unwrap_or((*first, tail));
        out.push(byte);
        rest = after;
    }
    OsString::from_vec(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_parse_with_and_without_optional_fields() {
        let all = parse(
            b"22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
              90 22 0:40 / /mnt/a\\040b ro,nosuid,noatime - fuse.cellfs cellfs:v ro,dirsync,user_id=0\n",
        );
        assert_eq!(all.len(), 2);
        assert_eq!((&*all[0].fs_type, &*all[0].device), ("ext4", "8:1"));
        assert_eq!(all[1].dir, Path::new("/mnt/a b"));
        assert_eq!(all[1].fs_type, FS_TYPE);
        assert!(all[1].options.read_only && all[1].options.no_atime);
        assert!(all[1].options.dir_sync && !all[1].options.sync);
        assert_eq!(all[1].source, "cellfs:v");
    }

    #[test]
    fn escapes_are_undone_and_nothing_else() {
        assert_eq!(unescape(br"a\040b\134c\9"), OsString::from(r"a b\c\9"));
        assert_eq!(unescape("é\\777".as_bytes()), OsString::from("é\\777"));
    }
}
