//! The tree that an SFTP client sees, in calls of the `Files` service.
//!
//! `/` has a directory for each volume. The directories above a token's path show only the way down. The
//! service follows no link, so the tree does, and the service checks the token at every step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::listing::ListingQuery;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_files::uploads::{OpenFileFacts, UploadClient, UploadPlace, UploadService};
use cellfs_files::{
    ClientCredentials, Files, FilesCall, FilesError, PathContents, ReadTarget, ReceivedBody,
    StoredContent, WriteOperation,
};
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal, WriteAttributes};
use russh_sftp::protocol::FileAttributes;

use super::path::{PathEnding, PathStep, SftpPath, parse_steps};
use super::wire::{self, SftpFailure, SftpResult};

/// What to do with a symbolic link at the end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FinalLink {
    Follow,
    /// Follow it only if a slash comes after it.
    Keep,
    /// Follow it unless a slash comes after it. Such a path cannot name a new file, whatever is there.
    Create,
    /// The request is about the name itself, whatever comes after it.
    Name,
}

/// The most links in one path, as on Linux.
const LINKS_MAX: usize = 40;
/// Entries per answer. Each takes at most 620 bytes, and sshfs refuses an answer above 128 KiB.
const PAGE_ENTRIES: usize = 200;
/// The permissions that a new entry does not get, as under OpenSSH.
pub(super) const UMASK: u32 = 0o022;

/// Entries of a directory, sorted by name.
pub(super) type SftpPage = Vec<(Vec<u8>, FileAttributes)>;

/// Where the text of a path leads.
#[derive(Debug)]
pub(super) struct ResolvedPath {
    /// The path without links. Its directory exists.
    pub(super) path: SftpPath,
    pub(super) found: Option<FileAttributes>,
    pub(super) ending: PathEnding,
}

impl ResolvedPath {
    pub(super) fn require(&self) -> SftpResult<&FileAttributes> {
        self.found.as_ref().ok_or_else(SftpFailure::not_found)
    }

    pub(super) fn is_link(&self) -> bool {
        self.found.as_ref().is_some_and(FileAttributes::is_symlink)
    }
}

/// The files of a node, as far as one client may use them.
pub(super) struct SftpTree<'a> {
    pub(super) files: &'a Files,
    pub(super) uploads: &'a Arc<UploadService>,
    pub(super) credentials: ClientCredentials,
    pub(super) client: UploadClient,
}

impl SftpTree<'_> {
    pub(super) fn authorize(&self) -> SftpResult<AccessGrant> {
        Ok(self
            .files
            .authorize(&self.credentials, AccessRights::Read)?)
    }

    /// Returns the time of the directories that have none. The token's own time reveals nothing.
    fn token_time(&self) -> SftpResult<i64> {
        Ok(self.authorize()?.created.unwrap_or_default())
    }

    /// Describes a directory that only leads to the client's files.
    fn describe_passage(&self) -> SftpResult<FileAttributes> {
        let mode = libc::S_IFDIR | 0o755;
        Ok(wire::build_attributes(mode, 0, self.token_time()?))
    }

    fn begin_call(&self, path: &SftpPath) -> SftpResult<(FilesCall, VolumePath)> {
        let outside = "/ has only volumes, whose names have letters, digits, '.', '_' and '-'";
        let (volume, path) = path.split().ok_or_else(|| SftpFailure::denied(outside))?;
        let demand = ConsistencyDemand {
            level: ConsistencyLevel::Lazy,
            timeout: Duration::from_secs(60),
        };
        let volume = self.files.volume_id(volume);
        let mut call = FilesCall::new(self.credentials.clone(), volume, demand);
        call.awaits_path_levels = false;
        Ok((call, path))
    }

    /// Returns the volume's id, and the path in the volume.
    pub(super) fn locate(&self, path: &SftpPath) -> SftpResult<UploadPlace> {
        let (call, path) = self.begin_call(path)?;
        let volume = call.volume;
        Ok(UploadPlace { volume, path })
    }

    /// Returns the next name on the way to the token's path, if `path` lies above that path.
    fn find_way_down(&self, path: &SftpPath) -> SftpResult<Option<EntryName>> {
        let grant = self.authorize()?;
        let above = path.split().filter(|(volume, inner)| {
            grant.covers(&self.files.volume_id(volume.clone()), &grant.path)
                && grant.path.starts_with(inner)
        });
        Ok(above.and_then(|_| grant.path.names().get(path.0.len() - 1).cloned()))
    }

    /// Returns what the client sees at a path that has no links.
    pub(super) async fn find(&self, path: &SftpPath) -> SftpResult<Option<FileAttributes>> {
        // A draft that another connection publishes in between must be in one of the two answers.
        let draft = match self.locate(path) {
            Ok(place) => self.uploads.describe_draft(&self.client, &place).await,
            Err(_) => Ok(None),
        };
        // This checks the client's rights too.
        let published = self.find_published(path).await?;
        Ok(draft?.map(wire::describe_open_file).or(published))
    }

    /// Like [`Self::find`], without the drafts of the client's token.
    pub(super) async fn find_published(
        &self,
        path: &SftpPath,
    ) -> SftpResult<Option<FileAttributes>> {
        if path.0.is_empty() || self.find_way_down(path)?.is_some() {
            return Ok(Some(self.describe_passage()?));
        }
        let Ok((mut call, path)) = self.begin_call(path) else {
            return Ok(None);
        };
        let is_volume = path.is_root();
        match self.files.stat(&mut call, path, None).await {
            Ok(mut status) => {
                // The top of a volume gets a time with its first entry.
                if is_volume && status.modified_ns == 0 {
                    status.description.modified = self.token_time()?;
                }
                Ok(Some(wire::describe_entry(&status.description, status.mode)))
            }
            Err(FilesError::Path(PathRefusal::NotFound(_)) | FilesError::NoVolume(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Resolves a path as POSIX does. Fails unless the directory of the last name exists.
    pub(super) async fn resolve(
        &self,
        text: &[u8],
        final_link: FinalLink,
    ) -> SftpResult<ResolvedPath> {
        let (mut steps, mut ending) = parse_steps(text)?;
        let mut path = SftpPath::default();
        let mut links = 0;
        loop {
            // One lookup usually settles a whole run of names.
            while let Some(PathStep::Name(name)) =
                steps.pop_if(|step| matches!(step, PathStep::Name(_)))
            {
                path.0.push(name);
            }
            path.check_length()?;
            let (mut present, found) = self.find_deepest(&path).await?;
            let missing = path.0.split_off(present.0.len());
            let is_last = missing.is_empty() && steps.is_empty();
            let follows_last = match final_link {
                FinalLink::Follow => true,
                FinalLink::Keep => ending != PathEnding::Name,
                FinalLink::Create => ending == PathEnding::Name,
                FinalLink::Name => false,
            };
            if found.is_symlink() && (follows_last || !is_last) {
                links += 1;
                if links > LINKS_MAX {
                    return Err(SftpFailure::missing("too many symbolic links"));
                }
                let target = self.read_link(&present).await?;
                let (target_steps, target_ending) = parse_steps(&target)?;
                if is_last && target_ending != PathEnding::Name {
                    ending = target_ending;
                }
                steps.extend(missing.into_iter().rev().map(PathStep::Name));
                steps.extend(target_steps);
                present.0.pop();
                path = if target.starts_with(b"/") {
                    SftpPath::default()
                } else {
                    present
                };
                continue;
            }

            let is_lookup = matches!(final_link, FinalLink::Follow | FinalLink::Keep);
            let needs_directory = !is_last || ending != PathEnding::Name && is_lookup;
            if needs_directory && !found.is_dir() {
                return Err(SftpFailure::missing("not a directory"));
            }
            match (missing.len(), steps.pop()) {
                (0, Some(PathStep::Up)) => _ = path.0.pop(),
                (0, Some(_)) => {}
                (0 | 1, None) => {
                    let found = missing.is_empty().then_some(found);
                    path.0.extend(missing);
                    return Ok(ResolvedPath {
                        path,
                        found,
                        ending,
                    });
                }
                _ => return Err(SftpFailure::not_found()),
            }
        }
    }

    /// Returns the longest start of a path that exists, and what is there.
    async fn find_deepest(&self, path: &SftpPath) -> SftpResult<(SftpPath, FileAttributes)> {
        let mut present = path.clone();
        loop {
            if let Some(found) = self.find(&present).await? {
                return Ok((present, found));
            }
            present.0.pop();
        }
    }

    async fn read(&self, path: &SftpPath, after: Vec<u8>) -> SftpResult<PathContents> {
        let (mut call, path) = self.begin_call(path)?;
        let page = ListingQuery {
            after,
            limit: PAGE_ENTRIES,
            ..ListingQuery::default()
        };
        let target = ReadTarget::Path {
            path,
            at: None,
            page,
        };
        Ok(self.files.read(&mut call, target).await?)
    }

    pub(super) async fn read_link(&self, path: &SftpPath) -> SftpResult<Vec<u8>> {
        match self.read(path, Vec::new()).await? {
            PathContents::File {
                content: StoredContent::Buffered(target),
                ..
            } if target.len() <= PATH_BYTES_MAX => Ok(target.into()),
            _ => Err(SftpFailure::malformed("not a symbolic link")),
        }
    }

    /// Lists the drafts that the client sees in a directory.
    pub(super) async fn list_drafts(
        &self,
        dir: &SftpPath,
    ) -> SftpResult<Vec<(EntryName, OpenFileFacts)>> {
        match self.locate(dir) {
            Ok(place) => Ok(self.uploads.list_drafts(&self.client, &place).await?),
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Returns the entries after the name `after`, with the drafts. There are none at the end.
    pub(super) async fn list(&self, dir: &SftpPath, after: &[u8]) -> SftpResult<SftpPage> {
        // A draft that is published in between must be in one of the two lists.
        let drafts = self.list_drafts(dir).await?;
        let mut entries = BTreeMap::from_iter(self.list_published(dir, after).await?);
        let last = entries.last_key_value().map(|(name, _)| name.clone());
        for (name, facts) in drafts {
            let name = name.as_bytes();
            if name > after && last.as_deref().is_none_or(|last| name <= last) {
                entries.insert(name.to_vec(), wire::describe_open_file(facts));
            }
        }
        Ok(entries.into_iter().take(PAGE_ENTRIES).collect())
    }

    async fn list_published(&self, dir: &SftpPath, after: &[u8]) -> SftpResult<SftpPage> {
        let mut names = Vec::from_iter(
            self.find_way_down(dir)?
                .map(|name| name.as_bytes().to_vec()),
        );
        if dir.0.is_empty() {
            self.files.await_receipt(None).await?;
            let volumes = self.files.list_volumes(&self.credentials)?;
            names = volumes
                .into_iter()
                .map(|volume| String::from(self.files.volume_name(&volume)).into())
                .collect();
        } else if names.is_empty() {
            let PathContents::Directory(page) = self.read(dir, after.to_vec()).await? else {
                return Err(SftpFailure::not_found());
            };
            let entries = page.entries.iter();
            return Ok(entries
                .map(|entry| {
                    (
                        entry.name.as_bytes().to_vec(),
                        wire::describe_entry(&entry.description, entry.mode),
                    )
                })
                .collect());
        }

        let mut entries = Vec::new();
        for name in names
            .into_iter()
            .filter(|name| name.as_slice() > after)
            .take(PAGE_ENTRIES)
        {
            // A volume that cannot be read just now must not hide the others.
            let mut path = dir.clone();
            path.0
                .push(EntryName::new(name.as_slice()).map_err(SftpFailure::malformed)?);
            let found = match self.find(&path).await {
                Ok(found) => found,
                Err(_) => Some(self.describe_passage()?),
            };
            entries.extend(found.map(|attributes| (name, attributes)));
        }
        Ok(entries)
    }

    /// Commits one change durably.
    async fn change(
        &self,
        path: &SftpPath,
        edit: PathEdit,
        conditions: RequestConditions,
    ) -> SftpResult<()> {
        let (mut call, path) = self.begin_call(path)?;
        let operation = WriteOperation::Paths(vec![PathChange {
            path,
            edit,
            conditions,
        }]);
        let mut body = ReceivedBody::default();
        Box::pin(self.files.write(&mut call, operation, &mut body)).await?;
        Ok(())
    }

    pub(super) async fn edit(&self, path: &SftpPath, edit: PathEdit) -> SftpResult<()> {
        self.change(path, edit, RequestConditions::default()).await
    }

    pub(super) async fn make_directory(
        &self,
        path: &SftpPath,
        asked: &FileAttributes,
    ) -> SftpResult<()> {
        if path.0.len() == 1 {
            // The service creates a volume for this change, which can have no attributes.
            return self
                .edit(path, PathEdit::MakeDirectory(WriteAttributes::default()))
                .await;
        }
        let edit = PathEdit::MakeDirectory(WriteAttributes {
            mode: asked.permissions.map(|mode| mode & 0o777 & !UMASK),
            ..WriteAttributes::default()
        });
        // Programs use a new directory as a lock.
        let absence = RequestConditions {
            if_none_match: Some(vec!["*".to_owned()]),
            ..RequestConditions::default()
        };
        self.change(path, edit, absence).await
    }

    pub(super) async fn make_link(&self, path: &SftpPath, target: &[u8]) -> SftpResult<()> {
        self.edit(path, PathEdit::MakeLink(target.to_vec())).await
    }

    pub(super) async fn remove(&self, path: &SftpPath) -> SftpResult<()> {
        self.edit(
            path,
            PathEdit::Delete {
                is_recursive: false,
            },
        )
        .await
    }

    pub(super) async fn rename(
        &self,
        from: &SftpPath,
        to: &SftpPath,
        overwrites: bool,
    ) -> SftpResult<()> {
        let to = self.begin_call(to)?.1;
        let edit = if overwrites {
            PathEdit::Rename(to)
        } else {
            PathEdit::Transfer {
                to,
                is_copy: false,
                overwrites,
            }
        };
        self.edit(from, edit).await
    }
}
