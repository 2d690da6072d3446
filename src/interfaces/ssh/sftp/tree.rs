//! The tree that an SFTP client sees, in calls of the `Files` service.
//!
//! `/` has a directory for each volume. The directories above a token's path show only the way down. The
//! service follows no link, so the tree does, and the service checks the token at every step.

use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::VolumeName;
use cellfs_base::limit::PATH_BYTES_MAX;
use cellfs_base::listing::ListingQuery;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_services::files::{
    ClientCredentials, Files, FilesCall, FilesError, PathContents, ReadTarget, ReceivedBody,
    StoredContent, WriteOperation,
};
use cellfs_volume::fs::by_path::{PathChange, PathEdit, PathRefusal, WriteAttributes};

use super::wire::{SftpAttributes, SftpFailure, SftpResult};

/// What to do with a symbolic link at the end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FinalLink {
    Follow,
    Keep,
}

/// The most links in one path, as on Linux.
const LINKS_MAX: usize = 40;
/// Entries per answer. Each takes at most 620 bytes, and sshfs refuses an answer above 128 KiB.
const PAGE_ENTRIES: usize = 200;
/// The permissions that a new entry does not get, as under OpenSSH.
pub(super) const UMASK: u32 = 0o022;

/// An absolute path, whose first name is a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SftpPath(pub(super) Vec<EntryName>);

impl SftpPath {
    /// Appends a path, or replaces this one by an absolute path. `..` removes a name.
    pub(super) fn join(mut self, text: &[u8]) -> SftpResult<Self> {
        if text.starts_with(b"/") {
            self.0.clear();
        }
        for part in text.split(|byte| *byte == b'/') {
            match part {
                b"" | b"." => {}
                b".." => _ = self.0.pop(),
                name => self
                    .0
                    .push(EntryName::new(name).map_err(SftpFailure::malformed)?),
            }
        }
        if self.to_bytes().len() > PATH_BYTES_MAX {
            Err(SftpFailure::malformed("the path is too long"))
        } else {
            Ok(self)
        }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        [b"/", VolumePath::from_names(&self.0).as_bytes()].concat()
    }

    /// Returns the volume and the path in it.
    fn split(&self) -> Option<(VolumeName, VolumePath)> {
        let (volume, names) = self.0.split_first()?;
        let volume = std::str::from_utf8(volume.as_bytes()).ok()?.parse().ok()?;
        Some((volume, VolumePath::from_names(names)))
    }
}

fn describe_passage() -> SftpAttributes {
    SftpAttributes::new(libc::S_IFDIR | 0o755, 0, 0)
}

/// Returns the condition that nothing has a name yet.
pub(super) fn require_absence() -> RequestConditions {
    RequestConditions {
        if_none_match: Some(vec!["*".to_owned()]),
        ..RequestConditions::default()
    }
}

/// The files of a node, as far as one client may use them.
pub(super) struct SftpTree<'a> {
    files: &'a Files,
    credentials: ClientCredentials,
}

impl<'a> SftpTree<'a> {
    pub(super) fn new(files: &'a Files, credentials: ClientCredentials) -> Self {
        Self { files, credentials }
    }

    pub(super) fn authorize(&self) -> SftpResult<AccessGrant> {
        Ok(self
            .files
            .authorize(&self.credentials, AccessRights::Read)?)
    }

    fn begin_call(&self, path: &SftpPath) -> SftpResult<(FilesCall, VolumePath)> {
        let outside = "/ has only volumes, whose names have letters, digits, '.', '_' and '-'";
        let (volume, path) = path.split().ok_or_else(|| SftpFailure::denied(outside))?;
        let demand = ConsistencyDemand {
            level: ConsistencyLevel::Lazy,
            timeout: Duration::from_secs(60),
        };
        Ok((
            FilesCall::new(
                self.credentials.clone(),
                self.files.volume_id(volume),
                demand,
            ),
            path,
        ))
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

    /// Returns what is at a path that has no links.
    pub(super) async fn find(&self, path: &SftpPath) -> SftpResult<Option<SftpAttributes>> {
        if path.0.is_empty() || self.find_way_down(path)?.is_some() {
            return Ok(Some(describe_passage()));
        }
        let Ok((mut call, path)) = self.begin_call(path) else {
            return Ok(None);
        };
        match self.files.stat(&mut call, path, None).await {
            Ok(status) => Ok(Some(SftpAttributes::of(&status.description, status.mode))),
            Err(FilesError::Path(PathRefusal::NotFound(_)) | FilesError::NoVolume(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Follows the links in a path. `final_link` decides on a link at its end. Returns the path
    /// and what is there. Fails unless the directory of the last name exists.
    pub(super) async fn resolve(
        &self,
        mut path: SftpPath,
        final_link: FinalLink,
    ) -> SftpResult<(SftpPath, Option<SftpAttributes>)> {
        for _ in 0..=LINKS_MAX {
            let mut present = path.clone();
            let mut rest = Vec::new();
            let found = loop {
                match self.find(&present).await? {
                    Some(found) => break found,
                    None => rest.extend(present.0.pop()),
                }
            };
            match rest.len() {
                _ if found.is_link() && (final_link == FinalLink::Follow || !rest.is_empty()) => {}
                0 => return Ok((path, Some(found))),
                1 if found.is_directory() => return Ok((path, None)),
                _ => return Err(SftpFailure::not_found()),
            }
            let target = self.read_link(&present).await?;
            present.0.pop();
            path = present.join(&target)?;
            path.0.extend(rest.into_iter().rev());
        }
        Err(SftpFailure::missing("too many symbolic links"))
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

    /// Returns the content of a file, and the tag of that version.
    pub(super) async fn open(&self, path: &SftpPath) -> SftpResult<(StoredContent, String)> {
        match self.read(path, Vec::new()).await? {
            PathContents::File {
                content,
                description,
                ..
            } => Ok((content, description.etag)),
            PathContents::Directory(_) => Err(SftpFailure::failed("this is a directory")),
        }
    }

    pub(super) async fn read_link(&self, path: &SftpPath) -> SftpResult<Vec<u8>> {
        match self.open(path).await?.0 {
            StoredContent::Buffered(target) if target.len() <= PATH_BYTES_MAX => Ok(target.into()),
            _ => Err(SftpFailure::malformed("not a symbolic link")),
        }
    }

    /// Returns the next entries of a directory after the name `after`. There are none at the end.
    pub(super) async fn list(
        &self,
        dir: &SftpPath,
        after: &[u8],
    ) -> SftpResult<Vec<(Vec<u8>, SftpAttributes)>> {
        let mut names = Vec::from_iter(
            self.find_way_down(dir)?
                .map(|name| name.as_bytes().to_vec()),
        );
        if dir.0.is_empty() {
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
                        SftpAttributes::of(&entry.description, entry.mode),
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
            let found = self.find(&dir.clone().join(&name)?).await;
            entries.extend(
                found
                    .unwrap_or_else(|_| Some(describe_passage()))
                    .map(|attributes| (name, attributes)),
            );
        }
        Ok(entries)
    }

    /// Fails if the client may not write a file at the path.
    pub(super) fn check_draft(&self, path: &SftpPath) -> SftpResult<()> {
        if path.0.len() < 2 {
            return Err(SftpFailure::denied(
                "a file must be in a volume, such as /cell",
            ));
        }
        let (call, path) = self.begin_call(path)?;
        Ok(self.files.check_draft(&call, &path)?)
    }

    pub(super) async fn check_overwrite(&self, path: &SftpPath) -> SftpResult<()> {
        let (mut call, path) = self.begin_call(path)?;
        Ok(self.files.check_overwrite(&mut call, path).await?)
    }

    pub(super) fn is_ordered(&self, path: &SftpPath) -> bool {
        self.begin_call(path)
            .is_ok_and(|(call, path)| self.files.is_ordered(&call, &path))
    }

    pub(super) async fn create_spool(
        &self,
        path: &SftpPath,
    ) -> SftpResult<tempfile::NamedTempFile> {
        let (mut call, path) = self.begin_call(path)?;
        Ok(self.files.create_spool(&mut call, &path).await?)
    }

    /// Commits one change durably.
    pub(super) async fn change(
        &self,
        path: &SftpPath,
        edit: PathEdit,
        conditions: RequestConditions,
        mut body: ReceivedBody,
    ) -> SftpResult<()> {
        let (mut call, path) = self.begin_call(path)?;
        let operation = WriteOperation::Paths(vec![PathChange {
            path,
            edit,
            conditions,
        }]);
        self.files.write(&mut call, operation, &mut body).await?;
        Ok(())
    }

    pub(super) async fn edit(&self, path: &SftpPath, edit: PathEdit) -> SftpResult<()> {
        self.change(
            path,
            edit,
            RequestConditions::default(),
            ReceivedBody::default(),
        )
        .await
    }

    pub(super) async fn make_directory(
        &self,
        path: &SftpPath,
        asked: &SftpAttributes,
    ) -> SftpResult<()> {
        if path.0.len() == 1 {
            // The service creates a volume for this change, which can have no attributes.
            return self
                .edit(path, PathEdit::MakeDirectory(WriteAttributes::default()))
                .await;
        }
        let edit = PathEdit::MakeDirectory(WriteAttributes {
            mode: asked.mode.map(|mode| mode & 0o777 & !UMASK),
            ..WriteAttributes::default()
        });
        // Programs use a new directory as a lock.
        self.change(path, edit, require_absence(), ReceivedBody::default())
            .await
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
        if from.0.first() != to.0.first() {
            return Err(SftpFailure::failed(
                "nothing can be renamed into another volume: copy it",
            ));
        }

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
