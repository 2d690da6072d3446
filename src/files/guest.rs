//! Uploads through a link: new files and directories under free names, up to the link's size.
//!
//! A link has the rights to read, so every other write refuses it. An upload that passes the checks
//! here takes the usual steps of a write, with rights that are lent for that one change.
//!
//! Invariants: no answer depends on a file that the link does not show, unless the upload would change that file's
//! meaning. The uploads that a node is
//! receiving, and those that it has counted, together fit the link's size.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::id::VolumeName;
use cellfs_base::name::EntryName;
use cellfs_base::path::VolumePath;
use cellfs_base::precondition::RequestConditions;
use cellfs_base::sync::lock;
use cellfs_control::failure::CommandError;
use cellfs_programs::sqlite::{database_name, sidecar_names};
use cellfs_volume::Volume;
use cellfs_volume::fs::by_path::{
    PathChange, PathEdit, PathError, PathReader, PathRefusal, WriteAttributes,
};
use futures::future::BoxFuture;

use super::call::AdmittedGuest;
use super::free_names::{ArrivingPaths, list_alternatives};
use super::sight::ClientSight;
use super::store::FilesStore;
use super::{
    ClientCredentials, Files, FilesCall, FilesError, FilesResult, ReceivedBody, UploadSource,
    WriteOperation,
};

/// The least that a file or a directory counts, so that empty ones cannot fill the disk.
const ENTRY_BYTES: u64 = 1024;

/// The endings that DuckDB, LMDB and programs with lock files add to the name of a file. SQLite has its own.
const OTHER_SIDECAR_SUFFIXES: [&[u8]; 3] = [b".wal", b"-lock", b".lock"];
const CHANGES_MEANING: &str = "a link takes no name that programs read as a part of another file, such as the log of a database";

/// What a guest adds.
pub enum GuestEntry<'a> {
    /// A regular file with this content.
    File(&'a mut dyn UploadSource),
    /// An empty directory.
    Directory,
}

impl std::fmt::Debug for GuestEntry<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GuestEntry").finish_non_exhaustive()
    }
}

/// Returns the grant under which an admitted upload is written.
pub(super) fn lend_write_rights(mut grant: AccessGrant) -> AccessGrant {
    if grant.terms.upload_bytes.is_some() && !grant.is_node_read_only {
        grant.rights = AccessRights::Write;
    }
    grant
}

/// Receives the uploads of guests.
pub struct GuestUploads {
    pub(crate) files: Arc<Files>,
    pub(crate) store: Arc<FilesStore>,
    /// By the name of the link, the bytes of the uploads that are not counted yet.
    pub(crate) arriving: Mutex<HashMap<String, u64>>,
    pub(crate) paths: ArrivingPaths,
}

cellfs_base::opaque_debug!(GuestUploads);

impl GuestUploads {
    /// Creates a file or directory, and the directories above it.
    pub async fn add(
        &self,
        mut call: FilesCall,
        mut path: VolumePath,
        entry: GuestEntry<'_>,
    ) -> FilesResult<()> {
        let grant =
            self.files
                .check_scope(&call.credentials, AccessRights::Read, &call.volume, [&path])?;
        let (ClientCredentials::Token(secret), Some(_)) =
            (call.credentials.clone(), grant.terms.upload_bytes)
        else {
            let refusal = CommandError::refused("this link takes no uploads");
            return Err(refusal
                .hint("ask for a link from `cellfs share --upload SIZE`")
                .into());
        };
        self.store.check_takes_writes()?;
        self.files.await_receipt(Some(&call.volume)).await?;
        check_names(&path.names()[grant.path.names().len()..])?;
        let is_directory = matches!(entry, GuestEntry::Directory);
        let reuses_directory = is_directory && grant.terms.upload_only;
        let mut reservation = None;
        let new_directories = if grant.terms.upload_only {
            let choose =
                |arriving| self.find_free_path(&call.volume, &grant, &path, is_directory, arriving);
            let reserved = self.paths.reserve(&call.volume, choose).await?;
            path = reservation.insert(reserved).path().clone();
            // The room that is left must not tell which directories exist.
            (path.names().len() - grant.path.names().len()).saturating_sub(1) as u64
        } else {
            self.check_place(&call.volume, &grant, &path).await?
        };

        let mut claim = RoomClaim {
            uploads: self,
            name: &grant.name,
            secret: &secret,
            overhead: new_directories * ENTRY_BYTES,
            bytes: 0,
            counted: 0,
        };
        call.credentials = ClientCredentials::Guest(AdmittedGuest(secret.clone()));
        // A wait would tell that the directory is new.
        call.awaits_path_levels = !reuses_directory;
        let attributes = WriteAttributes::default();
        let outcome = match entry {
            GuestEntry::Directory => {
                claim.grow_to(0)?;
                claim.count().await?;
                let operation = create(path, PathEdit::MakeDirectory(attributes));
                self.files
                    .write(&mut call, operation, &mut ReceivedBody::default())
                    .await
            }
            GuestEntry::File(source) => {
                claim.grow_to(source.stated_len().unwrap_or(0))?;
                let mut metered = MeteredUpload {
                    source,
                    claim: &mut claim,
                    received: 0,
                    refusal: None,
                };
                let operation = create(path, PathEdit::Write(attributes));
                let written = self.files.write(&mut call, operation, &mut metered).await;
                written.map_err(|error| metered.refusal.take().unwrap_or(error))
            }
        };
        // After a fault of a node, the file may exist.
        if !reuses_directory
            && outcome
                .as_ref()
                .is_err_and(|error| !error.is_fault_of_node())
        {
            claim.give_back().await;
        }
        match outcome {
            Ok(receipt) => receipt.require_level(),
            Err(FilesError::Path(PathRefusal::ConditionFailed(..))) if reuses_directory => Ok(()),
            Err(FilesError::Path(PathRefusal::ConditionFailed(path, _))) => {
                Err(PathRefusal::Exists(path).into())
            }
            Err(other) => Err(other),
        }
    }

    /// Returns the path for an upload through a link that shows nothing. Each name that is taken gives way to a free one,
    /// but an ordinary directory is used again. `arriving` has the paths of other uploads.
    async fn find_free_path(
        &self,
        volume: &VolumeName,
        grant: &AccessGrant,
        wanted: &VolumePath,
        is_directory: bool,
        arriving: HashSet<VolumePath>,
    ) -> FilesResult<VolumePath> {
        let volume = self.store.volume(volume)?;
        let wanted = wanted.clone();
        let grant = grant.clone();
        let find = move |store: &FilesStore| {
            let reader = open_for_upload(store, &volume, &grant, &grant.path)?;
            refuse_ignored(&reader, &wanted)?;
            let names = wanted.names();
            let mut path = grant.path.clone();
            for (index, name) in names.iter().enumerate().skip(grant.path.names().len()) {
                let needs_directory = is_directory || index + 1 < names.len();
                for candidate in list_alternatives(name) {
                    let free = path.join(&candidate);
                    let is_usable = match reader.snapshot.find(&free).map_err(PathError::from)? {
                        Some(found) => {
                            needs_directory
                                && found.dir.is_some()
                                && !reader.hides(&free, needs_directory)?
                        }
                        None => {
                            (needs_directory || !arriving.contains(&free))
                                && !has_partner(&reader, &path, &candidate)?
                        }
                    };
                    if is_usable {
                        path = free;
                        break;
                    }
                }
            }
            refuse_ignored(&reader, &path)?;
            Ok(path)
        };
        self.store.on_disk(find).await
    }

    /// Fails unless the guest may add an entry at a path. Returns how many directories above it are missing.
    async fn check_place(
        &self,
        volume: &VolumeName,
        grant: &AccessGrant,
        path: &VolumePath,
    ) -> FilesResult<u64> {
        let names = path.names();
        let depth = grant.path.names().len();
        let volume = self.store.volume(volume)?;
        let path = path.clone();
        let grant = grant.clone();
        let check = move |store: &FilesStore| {
            let reader = open_for_upload(store, &volume, &grant, &path)?;
            refuse_ignored(&reader, &path)?;
            if reader.find(&path)?.is_some() {
                return Err(PathRefusal::Exists(path).into());
            }
            let mut present = depth;
            while present + 1 < names.len()
                && reader
                    .find(&VolumePath::from_names(&names[..=present]))?
                    .is_some()
            {
                present += 1;
            }
            // Only the first new name has neighbours that the guest has not made.
            let dir = VolumePath::from_names(&names[..present]);
            if has_partner(&reader, &dir, &names[present])? {
                return Err(refuse(CHANGES_MEANING));
            }
            Ok((names.len() - present - 1) as u64)
        };
        self.store.on_disk(check).await
    }
}

fn refuse(why: &str) -> FilesError {
    CommandError::refused(why)
        .hint("choose another name")
        .into()
}

/// Fails unless a guest may use these names, whatever the directory has.
fn check_names(names: &[EntryName]) -> FilesResult<()> {
    // Such files can set rules for the volume, or run commands in a shell or an editor.
    if names.iter().any(|name| name.as_bytes().starts_with(b".")) {
        return Err(refuse("a link takes no name that begins with a dot"));
    }
    if names.iter().any(is_reserved_by_programs) {
        return Err(refuse(CHANGES_MEANING));
    }
    Ok(())
}

/// Opens the present as the link has it, with all finished writes to `path`. Blocking.
fn open_for_upload(
    store: &FilesStore,
    volume: &Volume,
    grant: &AccessGrant,
    path: &VolumePath,
) -> FilesResult<PathReader> {
    let reader = ClientSight::of(grant).open(store, volume, path, None)?;
    // An upload must not bring back a directory that its owner has moved or deleted.
    reader.require(&grant.path)?;
    Ok(reader)
}

fn refuse_ignored(reader: &PathReader, path: &VolumePath) -> FilesResult<()> {
    if reader.hides_file_or_directory(path)? {
        return Err(refuse("the directory ignores this name"));
    }
    Ok(())
}

/// Returns whether a file of a directory would change its meaning beside a new file of this name.
fn has_partner(reader: &PathReader, dir: &VolumePath, name: &EntryName) -> FilesResult<bool> {
    for partner in list_partners(name) {
        let found = reader.snapshot.find(&dir.join(&partner));
        if found.map_err(PathError::from)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether programs would obey a file of this name, whatever the directory has now. With `HEAD`, git takes the
/// directory for a repository. A database that comes later would take the log that waits for it.
fn is_reserved_by_programs(name: &EntryName) -> bool {
    let has_extension = |owner: EntryName| owner.as_bytes().contains(&b'.');
    name.as_bytes() == b"HEAD" || find_owner(name).is_some_and(has_extension)
}

/// Returns the name of the file whose log or lock has this name.
fn find_owner(name: &EntryName) -> Option<EntryName> {
    let stem = || {
        let mut suffixes = OTHER_SIDECAR_SUFFIXES.iter();
        suffixes.find_map(|suffix| name.as_bytes().strip_suffix(*suffix))
    };
    database_name(name).or_else(|| EntryName::new(stem()?).ok())
}

/// Lists the names whose files would change their meaning beside a new file of this name.
fn list_partners(name: &EntryName) -> impl Iterator<Item = EntryName> {
    find_owner(name).into_iter().chain(sidecar_names(name))
}

/// Returns a change that fails if the name is taken.
fn create(path: VolumePath, edit: PathEdit) -> WriteOperation {
    let conditions = RequestConditions {
        if_none_match: Some(vec!["*".to_owned()]),
        ..RequestConditions::default()
    };
    WriteOperation::Paths(vec![PathChange {
        path,
        edit,
        conditions,
    }])
}

/// The part of a link's room that one upload has taken.
struct RoomClaim<'a> {
    uploads: &'a GuestUploads,
    name: &'a str,
    secret: &'a str,
    /// What the new directories above the entry count.
    overhead: u64,
    /// This upload's share of [`GuestUploads::arriving`].
    bytes: u64,
    /// What this upload has added to the stored count.
    counted: i64,
}

impl RoomClaim<'_> {
    /// Takes the room for content of this length.
    fn grow_to(&mut self, len: u64) -> FilesResult<()> {
        let wanted = len.max(ENTRY_BYTES).saturating_add(self.overhead);
        if wanted <= self.bytes {
            return Ok(());
        }
        let mut arriving = lock(&self.uploads.arriving);
        let others = arriving.get(self.name).map_or(0, |all| all - self.bytes);
        let room = self
            .uploads
            .store
            .tokens
            .upload_room(self.secret)
            .saturating_sub(others);
        if wanted > room {
            return Err(FilesError::LinkFull(room));
        }
        arriving.insert(self.name.to_owned(), others + wanted);
        self.bytes = wanted;
        Ok(())
    }

    /// Moves the claim into the stored count.
    async fn count(&mut self) -> FilesResult<()> {
        let bytes = i64::try_from(self.bytes).map_err(|_| FilesError::ContentTooLong)?;
        self.uploads
            .store
            .tokens
            .count_upload(self.secret, bytes)
            .await?;
        self.counted = bytes;
        self.release();
        Ok(())
    }

    async fn give_back(&self) {
        if self.counted > 0
            && let Err(error) = self
                .uploads
                .store
                .tokens
                .count_upload(self.secret, -self.counted)
                .await
        {
            tracing::debug!(%error, "a refused upload still counts for its link");
        }
    }

    fn release(&mut self) {
        let mut arriving = lock(&self.uploads.arriving);
        let others = arriving.remove(self.name).unwrap_or(0) - std::mem::take(&mut self.bytes);
        if others > 0 {
            arriving.insert(self.name.to_owned(), others);
        }
    }
}

impl Drop for RoomClaim<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

/// Content that takes room as it arrives, and is counted at its end.
struct MeteredUpload<'a, 'b> {
    source: &'a mut dyn UploadSource,
    claim: &'a mut RoomClaim<'b>,
    received: u64,
    /// The cause behind the error that ended the content.
    refusal: Option<FilesError>,
}

impl UploadSource for MeteredUpload<'_, '_> {
    fn stated_len(&self) -> Option<u64> {
        self.source.stated_len()
    }

    fn next_buffer(&mut self) -> BoxFuture<'_, io::Result<Option<Bytes>>> {
        Box::pin(async move {
            let buffer = self.source.next_buffer().await?;
            let metered = match &buffer {
                Some(bytes) => {
                    self.received += bytes.len() as u64;
                    self.claim.grow_to(self.received)
                }
                None => self.claim.count().await,
            };
            self.refusal = metered.err();
            match &self.refusal {
                Some(refusal) => Err(io::Error::other(refusal.to_string())),
                None => Ok(buffer),
            }
        })
    }
}
