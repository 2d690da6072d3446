//! Declares and serves the requests of `cellfs mount --adopt`.

use std::os::fd::RawFd;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_control::byte_stream::ByteStream;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_control::{Command, WithDownload, WithProgress, command};
use cellfs_programs::stores::note::StoreIdentity;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use super::AdoptionService;
use super::originals::{EntryDigest, HiddenFiles};

/// Asks what a folder hides. The module `node` answers, with `None` if the node cannot look below the folder.
#[derive(Debug, Serialize, Deserialize)]
pub struct CoveredCommand {
    /// The mounted folder.
    pub folder: PathBuf,
}
command!(CoveredCommand, "adopt covered" => Option<CoveredReport>);

/// The directory that a folder covers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CoveredReport {
    /// What the directory holds.
    pub hidden: HiddenFiles,
    /// The node's process.
    pub pid: u32,
    /// The node's descriptor of the directory.
    pub descriptor: RawFd,
    /// The device and the inode number of the directory.
    pub identity: (u64, u64),
    /// The ledger of the folder's volume.
    pub ledger: PathBuf,
    /// The node's short id.
    pub node: String,
    /// Whether the folder refuses writes.
    pub read_only: bool,
}

/// A folder, and a descriptor of the directory that it covers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OriginalsPlace {
    /// The mounted folder.
    pub folder: PathBuf,
    /// The process that has the descriptor.
    pub pid: u32,
    /// The descriptor.
    pub descriptor: RawFd,
}

/// Waits until the folder shows what the reachable members have. Answers false if none could be asked.
#[derive(Debug, Serialize, Deserialize)]
pub struct CatchUpCommand {
    /// The mounted folder.
    pub folder: PathBuf,
}

impl Command for CatchUpCommand {
    const NAME: &'static str = "adopt catch-up";
    type Answer = bool;
    type Stream = WithProgress<()>;
}

/// Stores the large content that the node lacks and the originals have. Answers with the number of bytes.
#[derive(Debug, Serialize, Deserialize)]
pub struct SupplyCommand {
    /// The originals.
    pub originals: OriginalsPlace,
}

impl Command for SupplyCommand {
    const NAME: &'static str = "adopt supply";
    type Answer = u64;
    type Stream = WithProgress<SupplyProgress>;
}

/// How many of the originals that may have missing content were read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SupplyProgress {
    /// The files that were read.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The files to read in all.
    pub files_total: u64,
    /// Their bytes.
    pub bytes_total: u64,
}

/// Lists the originals that the cell has outlived. The content is a JSON array of [`OutdatedOriginal`].
#[derive(Debug, Serialize, Deserialize)]
pub struct OutdatedCommand {
    /// The originals.
    pub originals: OriginalsPlace,
}

impl Command for OutdatedCommand {
    const NAME: &'static str = "adopt outdated";
    const NO_TIMEOUT: bool = true;
    type Answer = u64;
    type Stream = WithDownload;
}

/// An original that an adoption skips.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OutdatedOriginal {
    /// The file or directory.
    pub path: VolumePath,
    /// Its [change marker](super::originals::OriginalStat::change_marker) before the comparison.
    pub marker: Vec<u8>,
    /// What has become of it in the cell.
    pub fate: OriginalFate,
    /// Whether the cell still has the content.
    pub other_copy: OtherCopy,
}

/// What has become of the version that an original has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OriginalFate {
    /// The path has something else now.
    Replaced,
    /// The file has another path now.
    Moved,
    /// The file has no path any more.
    Deleted,
    /// The version is current, but belongs to a store or a database that is outdated.
    Equal,
}

/// The cell's copy of the content of an outdated original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OtherCopy {
    /// A file or the history has the content.
    Kept,
    /// The history has the content until it expires.
    Expiring,
    /// No connected node has the content.
    Unreachable,
    /// The content has expired.
    Expired,
    /// The content was purged.
    Purged,
}

impl OtherCopy {
    /// Returns whether the original may be the last copy.
    #[must_use]
    pub fn is_missing(self) -> bool {
        matches!(self, Self::Unreachable | Self::Expired | Self::Purged)
    }
}

/// An answer that may be too long for a line.
struct LongAnswer(Option<Bytes>);

impl ByteStream for LongAnswer {
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
        Box::pin(async move { Ok(self.0.take()) })
    }
}

/// Asks about names for files in one directory of a folder.
#[derive(Debug, Serialize, Deserialize)]
pub struct InspectNamesCommand {
    /// The mounted folder.
    pub folder: PathBuf,
    /// The directory.
    pub dir: VolumePath,
    /// The inode number of the directory, which the caller keeps open.
    pub inode: u64,
    /// The names.
    pub names: Vec<EntryName>,
    /// Whether to list the versions, which first commits the directory.
    pub lists_versions: bool,
}
command!(InspectNamesCommand, "adopt inspect" => Vec<InspectedName>, NO_TIMEOUT);

/// What a volume has at a name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct InspectedName {
    /// Whether the entry of this name is local, or a new file of this name would be.
    pub is_ignored: bool,
    /// The file and its conflict copies, each with the name that shows it.
    pub versions: Vec<(EntryName, EntryDigest)>,
}

/// Moves an entry to a name in its directory, and replaces nothing there. Answers with the name that shows the entry.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddVersionCommand {
    /// The mounted folder.
    pub folder: PathBuf,
    /// The directory.
    pub dir: VolumePath,
    /// The entry to move.
    pub staged: EntryName,
    /// The name.
    pub name: EntryName,
    /// Whether a file takes the name from an older one. Otherwise the file becomes a conflict copy.
    pub may_take_name: bool,
}
command!(AddVersionCommand, "adopt add-version" => EntryName, NO_TIMEOUT);

/// Commits the files that were written to a folder, so that no later change takes their place in the history.
#[derive(Debug, Serialize, Deserialize)]
pub struct CommitAdoptedCommand {
    /// The mounted folder.
    pub folder: PathBuf,
}
command!(CommitAdoptedCommand, "adopt commit" => (), NO_TIMEOUT);

/// Adds the refs and the staged changes of an original git directory to the folder's, which has the objects already.
/// Answers whether the folder's has changed, or with `None` if the node cannot read one of the two.
#[derive(Debug, Serialize, Deserialize)]
pub struct AddRepositoryCommand {
    /// The mounted folder.
    pub folder: PathBuf,
    /// The git directory.
    pub git_dir: VolumePath,
    /// The caller's process.
    pub pid: u32,
    /// The caller's descriptor of the original.
    pub descriptor: RawFd,
}
command!(AddRepositoryCommand, "adopt add-repository" => Option<bool>, NO_TIMEOUT);

/// Lists the stores in one directory of a folder with which the originals of that directory would form a mixture.
#[derive(Debug, Serialize, Deserialize)]
pub struct RivalStoresCommand {
    /// The mounted folder.
    pub folder: PathBuf,
    /// The directory.
    pub dir: VolumePath,
    /// The caller's process.
    pub pid: u32,
    /// The caller's descriptor of the original directory.
    pub descriptor: RawFd,
}
command!(RivalStoresCommand, "adopt rival-stores" => Vec<StoreIdentity>, NO_TIMEOUT);

impl AdoptionService {
    /// Adds the handlers of the commands.
    pub fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_with_progress(self, |this, command: CatchUpCommand, _| async move {
            this.catch_up(&command.folder).await
        });
        table.add_with_progress(self, |this, command: SupplyCommand, progress| {
            this.supply(command.originals, progress)
        });
        table.add_download(self, |this, command: OutdatedCommand| async move {
            let outdated = this.list_outdated(command.originals).await?;
            let json = serde_json::to_vec(&outdated).map_err(CommandError::bug)?;
            let len = json.len() as u64;
            let content: Box<dyn ByteStream> = Box::new(LongAnswer(Some(json.into())));
            Ok((len, content))
        });
        table.add_blocking(self, |this, mut command: InspectNamesCommand| {
            this.use_stored_path(&command.folder, &mut command.dir)?;
            this.inspect_names(&command)
        });
        table.add_blocking(self, |this, mut command: AddVersionCommand| {
            this.use_stored_path(&command.folder, &mut command.dir)?;
            this.add_version(command)
        });
        table.add_blocking(self, |this, command: CommitAdoptedCommand| {
            let volume = this.volume_of(&command.folder)?;
            Ok(volume.settle(&[VolumePath::ROOT])?)
        });
        table.add_blocking(self, |this, mut command: RivalStoresCommand| {
            this.use_stored_path(&command.folder, &mut command.dir)?;
            this.list_rival_stores(&command)
        });
        table.add_blocking(self, |this, mut command: AddRepositoryCommand| {
            this.use_stored_path(&command.folder, &mut command.git_dir)?;
            this.add_repository(&command)
        });
    }
}
