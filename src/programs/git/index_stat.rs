//! Separates what git's index says about one machine from what holds on every node.
//!
//! The *shared form* of an index has zeros for the change time, device, inode and owners of each entry, and lacks the
//! extensions that describe one machine. It is a valid index, in which git compares every file by its content.
//!
//! Invariant: an index that is damaged or split, or that has an unknown extension, is not parsed, and so is never
//! changed. Pure. Threads: any.

use std::ops::Range;

use super::index::{IndexCursor, SIGNATURE, STAT_BYTES, stat_field};
use super::object_ids::{GitObjectFormat, OBJECT_FORMATS};

/// The name of the index in its checkout.
pub const INDEX_NAME: &[u8] = b"index";

/// The signature, the version and the number of entries.
const HEADER_BYTES: usize = 12;
const SECOND_NS: i64 = 1_000_000_000;

// The positions of the numbers in the `stat` data of an entry.
const CTIME_SECONDS: usize = 0;
const CTIME_NANOSECONDS: usize = 1;
const MTIME_SECONDS: usize = 2;
const DEVICE: usize = 4;
const INODE: usize = 5;
const USER: usize = 7;
const GROUP: usize = 8;
const SIZE: usize = 9;

/// The trees, the resolved conflicts, and the mark of a sparse index.
const SHARED_EXTENSIONS: [&[u8]; 3] = [b"TREE", b"REUC", b"sdir"];
/// The untracked files, the token of a file monitor, and two tables whose presence depends on git's configuration.
const LOCAL_EXTENSIONS: [&[u8]; 4] = [b"UNTR", b"FSMN", b"EOIE", b"IEOT"];

/// Returns the lower 32 bits, which are all that git stores.
fn truncate(number: impl Into<i128>) -> u32 {
    u32::try_from(number.into() & i128::from(u32::MAX)).unwrap_or(0)
}

/// The part of a file's `stat` data that differs between nodes, as git stores it. git does not compare the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStat {
    ctime: [u32; 2],
    inode: u32,
    owner: [u32; 2],
}

impl NodeStat {
    /// Takes the change time in nanoseconds since 1970, the inode number, and the user and the group.
    #[must_use]
    pub fn new(ctime: i64, inode: u64, owner: [u32; 2]) -> Self {
        Self {
            ctime: [ctime.div_euclid(SECOND_NS), ctime.rem_euclid(SECOND_NS)].map(truncate),
            inode: truncate(inode),
            owner,
        }
    }

    fn read(stat: &[u8; STAT_BYTES]) -> Self {
        Self {
            ctime: [CTIME_SECONDS, CTIME_NANOSECONDS].map(|field| stat_field(stat, field)),
            inode: stat_field(stat, INODE),
            owner: [USER, GROUP].map(|field| stat_field(stat, field)),
        }
    }

    /// Overwrites the numbers of the entry that `entry` begins with.
    fn write(self, entry: &mut [u8]) {
        let fields = [
            (CTIME_SECONDS, self.ctime[0]),
            (CTIME_NANOSECONDS, self.ctime[1]),
            (DEVICE, 0),
            (INODE, self.inode),
            (USER, self.owner[0]),
            (GROUP, self.owner[1]),
        ];
        for (position, value) in fields {
            entry.as_chunks_mut::<4>().0[position] = value.to_be_bytes();
        }
    }
}

/// What an entry says about its working file.
#[derive(Clone, Copy, Debug)]
pub struct IndexedFile<'a> {
    /// The path from the top of the working tree.
    pub path: &'a [u8],
    /// The id of the staged object.
    pub id: &'a [u8],
    /// The lower 32 bits of the file's size. git writes 0 for a file that it distrusts.
    pub size: u32,
    /// What git last saw on the node that wrote the entry.
    pub node_stat: NodeStat,
    mtime_seconds: u32,
}

impl IndexedFile<'_> {
    /// Returns whether git compares the content despite equal `stat` data, because the file is as young as an index
    /// with this modification time.
    pub(crate) fn is_as_young_as(&self, index_mtime: i64) -> bool {
        i64::from(self.mtime_seconds) >= index_mtime.div_euclid(SECOND_NS)
    }
}

/// The bytes of an index whose format is known in every part.
#[derive(Clone, Debug)]
pub struct IndexBytes {
    bytes: Vec<u8>,
    layout: IndexLayout,
}

#[derive(Clone, Debug)]
struct IndexLayout {
    format: GitObjectFormat,
    version: u32,
    entries_end: usize,
    shared_extensions: Vec<Range<usize>>,
    /// Whether nothing in the index describes one machine.
    is_shared: bool,
}

fn compute_checksum(format: GitObjectFormat, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut hasher = format.hasher();
    hasher.update(bytes);
    Some(hasher.finish()?.as_slice().to_vec())
}

impl IndexLayout {
    fn parse(bytes: &[u8], format: GitObjectFormat) -> Option<Self> {
        let (body, checksum) = bytes.split_at(bytes.len().checked_sub(format.id_len())?);
        let mut cursor = IndexCursor(body.strip_prefix(SIGNATURE)?);
        let version = cursor.u32().filter(|version| (2..=4).contains(version))?;

        let mut is_shared = true;
        let mut path = Vec::new();
        for _ in 0..cursor.u32()? {
            let entry = cursor.entry(version, format.id_len(), &mut path)?;
            is_shared &= NodeStat::read(&entry.stat) == NodeStat::default();
        }
        let entries_end = body.len() - cursor.0.len();

        let mut shared_extensions = Vec::new();
        while !cursor.0.is_empty() {
            let start = body.len() - cursor.0.len();
            let name = cursor.bytes(4)?;
            let len = usize::try_from(cursor.u32()?).ok()?;
            cursor.bytes(len)?;
            if SHARED_EXTENSIONS.contains(&name) {
                shared_extensions.push(start..body.len() - cursor.0.len());
            } else if LOCAL_EXTENSIONS.contains(&name) {
                is_shared = false;
            } else {
                return None;
            }
        }

        // With `index.skipHash`, git writes zeros in place of the checksum.
        if checksum.iter().all(|byte| *byte == 0) {
            is_shared = false;
        } else if compute_checksum(format, body)? != checksum {
            return None;
        }
        Some(Self {
            format,
            version,
            entries_end,
            shared_extensions,
            is_shared,
        })
    }
}

impl IndexBytes {
    /// Returns `None` for an index that must stay as it is.
    #[must_use]
    pub fn parse(bytes: Vec<u8>) -> Option<Self> {
        // The file does not name its hash function, but only one length of ids fits.
        let mut formats = OBJECT_FORMATS.into_iter();
        let layout = formats.find_map(|format| IndexLayout::parse(&bytes, format))?;
        Some(Self { bytes, layout })
    }

    /// Returns whether the index is in its shared form.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.layout.is_shared
    }

    /// Returns the whole file.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Calls `visit` with the offset and the content of each entry.
    fn visit_entries<E>(
        &self,
        mut visit: impl FnMut(usize, &IndexedFile<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let layout = &self.layout;
        let mut cursor = IndexCursor(&self.bytes[HEADER_BYTES..layout.entries_end]);
        let mut path = Vec::new();
        loop {
            let offset = layout.entries_end - cursor.0.len();
            let Some(entry) = cursor.entry(layout.version, layout.format.id_len(), &mut path)
            else {
                return Ok(());
            };
            let file = IndexedFile {
                path: &path,
                id: entry.object.id.as_slice(),
                size: stat_field(&entry.stat, SIZE),
                node_stat: NodeStat::read(&entry.stat),
                mtime_seconds: stat_field(&entry.stat, MTIME_SECONDS),
            };
            visit(offset, &file)?;
        }
    }

    /// Calls `visit` for each entry, in the order of the paths.
    ///
    /// # Errors
    /// Passes on the first error of `visit`.
    pub fn visit_files<E>(
        &self,
        mut visit: impl FnMut(&IndexedFile<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.visit_entries(|_, file| visit(file))
    }

    /// Returns whether git trusts more entries once the modification time of the index has moved from `old` to `new`.
    #[must_use]
    pub fn gains_trust(&self, old: i64, new: i64) -> bool {
        let stop_at_gain = |file: &IndexedFile<'_>| {
            if file.is_as_young_as(old) && !file.is_as_young_as(new) {
                return Err(());
            }
            Ok(())
        };
        self.visit_files(stop_at_gain).is_err()
    }

    /// Returns the shared form, unless its checksum is one that git would refuse.
    #[must_use]
    pub fn to_shared(&self) -> Option<Vec<u8>> {
        let Ok(shared) = self.fill(|_| Ok::<_, std::convert::Infallible>(None));
        shared
    }

    /// Returns the shared form with the `stat` data that `find` knows. The other entries keep their zeros.
    ///
    /// # Errors
    /// Passes on the first error of `find`.
    pub fn fill<E>(
        &self,
        mut find: impl FnMut(&IndexedFile<'_>) -> Result<Option<NodeStat>, E>,
    ) -> Result<Option<Vec<u8>>, E> {
        let mut out = Vec::with_capacity(self.bytes.len());
        out.extend_from_slice(&self.bytes[..self.layout.entries_end]);
        self.visit_entries(|offset, file| {
            find(file)?.unwrap_or_default().write(&mut out[offset..]);
            Ok(())
        })?;
        for extension in &self.layout.shared_extensions {
            out.extend_from_slice(&self.bytes[extension.clone()]);
        }

        let Some(checksum) = compute_checksum(self.layout.format, &out) else {
            return Ok(None);
        };
        out.extend(checksum);
        Ok(Some(out))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    fn git(dir: &Path, arguments: &str) -> String {
        let mut command = Command::new("git");
        command.current_dir(dir).args(arguments.split(' '));
        command.env("GIT_CONFIG_GLOBAL", "/dev/null");
        let output = command.output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        assert!(output.stderr.is_empty(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn create_repository(dir: &Path, format: &str, settings: &[&str]) -> Vec<u8> {
        git(dir, &format!("init -q -b main --object-format={format}"));
        for setting in settings {
            git(dir, &format!("config {setting}"));
        }
        fs::create_dir(dir.join("src")).unwrap();
        for name in ["a", "src/long name", "src/longer name", "z"] {
            fs::write(dir.join(name), name).unwrap();
            let file = fs::File::open(dir.join(name)).unwrap();
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1000);
            file.set_modified(time).unwrap();
        }
        git(dir, "add .");
        git(dir, "write-tree");
        git(dir, "status");
        fs::read(dir.join(".git/index")).unwrap()
    }

    const SETTINGS: [&[&str]; 4] = [
        &[],
        &["index.version 4", "index.threads 2"],
        &[
            "core.untrackedCache true",
            "index.recordEndOfIndexEntries true",
        ],
        &["feature.manyFiles true"],
    ];

    #[test]
    fn git_distrusts_the_shared_form_and_trusts_the_filled_one() {
        for (format, settings) in ["sha1", "sha256"]
            .into_iter()
            .flat_map(|format| SETTINGS.map(|settings| (format, settings)))
        {
            let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let [own, other] = [0, 1].map(|n| create_repository(dirs[n].path(), format, settings));
            assert_ne!(own, other);
            let [own, other] = [own, other].map(|bytes| IndexBytes::parse(bytes).unwrap());
            assert!(!own.is_shared());
            let shared = other.to_shared().unwrap();
            assert_eq!(own.to_shared().unwrap(), shared, "{settings:?}");

            // `diff-files` compares only the `stat` data.
            let dir = dirs[0].path();
            let staged = git(dir, "ls-files --stage");
            fs::write(dir.join(".git/index"), &shared).unwrap();
            assert_eq!(git(dir, "diff-files --name-only").lines().count(), 4);

            let shared = IndexBytes::parse(shared).unwrap();
            assert!(shared.is_shared());
            let filled = shared.fill(|file| {
                let path = std::str::from_utf8(file.path).unwrap();
                let found = fs::metadata(dir.join(path))?;
                let ctime = found.ctime() * SECOND_NS + found.ctime_nsec();
                let stat = NodeStat::new(ctime, found.ino(), [found.uid(), found.gid()]);
                Ok::<_, std::io::Error>((path != "z").then_some(stat))
            });
            fs::write(dir.join(".git/index"), filled.unwrap().unwrap()).unwrap();
            assert_eq!(git(dir, "diff-files --name-only"), "z\n");
            assert_eq!(git(dir, "ls-files --stage"), staged);
        }
    }

    #[test]
    fn a_split_or_damaged_index_is_not_parsed() {
        let dir = tempfile::tempdir().unwrap();
        let split = create_repository(dir.path(), "sha1", &["core.splitIndex true"]);
        assert!(IndexBytes::parse(split).is_none());

        let dir = tempfile::tempdir().unwrap();
        let intact = create_repository(dir.path(), "sha1", &[]);
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            assert!(IndexBytes::parse(flipped).is_none());
            assert!(IndexBytes::parse(intact[..at].to_vec()).is_none());
        }
    }

    #[test]
    fn a_later_index_gains_trust_only_by_passing_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let index = IndexBytes::parse(create_repository(dir.path(), "sha1", &[])).unwrap();
        let gains = |old: i64, new: i64| index.gains_trust(old * SECOND_NS, new * SECOND_NS);
        assert!(gains(1000, 1001));
        assert!(!gains(999, 1000));
        assert!(!gains(1001, 2000));
    }
}
