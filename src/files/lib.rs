//! Files by path and objects by id, for the gateways whose clients have no mount.
//!
//! [`Files`] takes the client's credentials with every operation, and runs these steps in order:
//!
//! | Step | What happens | Reads too |
//! |---|---|---|
//! | 1. Scope | The token is valid, has the rights, and covers every path. A joining node then waits for the volume. | yes |
//! | 2. Write check | The node takes writes, the cell can reach the level, and no new path is too long. | |
//! | 3. Catch-up | The versions of as many members as the level names come here. | yes |
//! | 4. Conditions | They are judged before a long upload, and for good in the commit. | |
//! | 5. Approval | The `--before-accept` command sees each change with its content. | |
//! | 6. Second authorization | Step 1 again, because the upload and the approval take time. | |
//! | 7. Forwarding | At the level `leader`, the leader of the path catches up and does the rest. | yes |
//!
//! In an ordered directory, the voters take the place of the members in step 3, and a write goes to the
//! holder of the lease in step 7.
//!
//! Invariants: step 1 precedes every lookup, so a refusal tells nothing about what exists. The
//! `backend` is private, so no gateway can skip a step. Threads: the runtime, with disk access on
//! blocking threads.

mod backend;
mod call;
pub mod conversion;
mod error;
mod free_names;
mod guest;
mod hot_files;
mod leader;
mod link;
pub mod link_targets;
mod objects;
mod operation;
mod ordered;
mod path_length;
mod path_levels;
mod paths;
mod sight;
mod store;
#[cfg(test)]
mod tests;
mod upload;
pub mod uploads;
pub mod wiring;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cellfs_base::access::{AccessGrant, AccessRights};
use cellfs_base::cid::Cid;
use cellfs_base::consistency::{ConsistencyDemand, ConsistencyLevel};
use cellfs_base::id::VolumeName;
use cellfs_base::path::VolumePath;
use cellfs_base::thresholds::Thresholds;
use cellfs_control::failure::CommandError;
use cellfs_programs::trash::past::names_past;
use cellfs_replication::levels::reports::LocateReport;
use cellfs_volume::fs::by_path::PathStatus;
use tempfile::NamedTempFile;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::backend::FilesBackend;
pub use self::call::{ClientCredentials, FilesCall};
pub use self::error::{BATCH_CHANGES_MAX, CONTENT_BYTES_MAX, FilesError, FilesResult};
pub use self::guest::{GuestEntry, GuestUploads};
use self::link::ForwardedOperation;
use self::operation::{FilesSubject, WritePart};
pub use self::operation::{PathContents, ReadTarget, StoredContent, WriteOperation, WriteReceipt};
pub use self::path_levels::LevelWatch;
pub(crate) use self::store::FilesStore;
use self::upload::UploadRoom;
pub(crate) use self::upload::WRITEBACK_BYTES;
pub use self::upload::{ReceivedBody, UploadSource};

/// The longest that a write waits for the versions of other members before it is applied.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// The files and objects of a node, as far as a client may use them.
pub struct Files {
    backend: Box<dyn FilesBackend>,
    upload_slots: Semaphore,
    /// Set when the gateways start. Until then, this node does not lead.
    may_lead: AtomicBool,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    pub(crate) fn new(store: Arc<FilesStore>) -> Self {
        Self::with_backend(store)
    }

    fn with_backend(backend: impl FilesBackend + 'static) -> Self {
        Self {
            backend: Box::new(backend),
            upload_slots: Semaphore::new(error::uploads_max()),
            may_lead: AtomicBool::new(false),
        }
    }

    /// Returns what the credentials permit now, if that includes `rights`. No operation accepts the
    /// result in place of the credentials.
    pub fn authorize(
        &self,
        credentials: &ClientCredentials,
        rights: AccessRights,
    ) -> FilesResult<AccessGrant> {
        let grant = match credentials {
            ClientCredentials::Missing => return Err(FilesError::NoToken),
            ClientCredentials::Token(token) => self.backend.authorize(token),
            ClientCredentials::Forwarded(vouched) => Some(vouched.0.clone()),
            ClientCredentials::Guest(guest) => self
                .backend
                .authorize(&guest.0)
                .map(guest::lend_write_rights),
        };
        match grant.ok_or(FilesError::InvalidToken)? {
            grant if grant.rights >= rights => Ok(grant),
            grant => Err(FilesError::ReadOnlyToken(grant.write_hint().to_owned())),
        }
    }

    /// Fails if the credentials show only the present files. Step 1 of whatever shows more.
    pub fn check_history(&self, credentials: &ClientCredentials) -> FilesResult<()> {
        let grant = self.authorize(credentials, AccessRights::Read)?;
        grant.require_history().map_err(|why| {
            let hint = "ask for a token from `cellfs token create NAME --history`";
            CommandError::refused(why).hint(hint).into()
        })
    }

    /// Step 1: like [`Self::authorize`], and the grant must cover each of the paths.
    pub fn check_scope<'a>(
        &self,
        credentials: &ClientCredentials,
        rights: AccessRights,
        volume: &VolumeName,
        paths: impl IntoIterator<Item = &'a VolumePath>,
    ) -> FilesResult<AccessGrant> {
        let grant = self.authorize(credentials, rights)?;
        let is_past = |path| {
            grant
                .depth_of_present()
                .is_some_and(|depth| names_past(path, depth))
        };
        let is_permitted = |path| grant.covers(volume, path) && !is_past(path);
        if paths.into_iter().all(is_permitted) {
            Ok(grant)
        } else {
            Err(FilesError::OutOfScope(grant.volume, grant.path))
        }
    }

    /// Returns the id of the volume for requests that name none. `started_with` is the volume of the node's start.
    pub fn default_volume_id(&self, started_with: &VolumeName) -> VolumeName {
        let chosen = self.backend.default_volume_id();
        chosen.unwrap_or_else(|| self.volume_id(started_with.clone()))
    }

    /// Returns the id of the volume that a client has named. All other methods take ids.
    pub fn volume_id(&self, name: VolumeName) -> VolumeName {
        self.backend.volume_id(name)
    }

    /// Returns the name that clients know a volume by.
    pub fn volume_name(&self, id: &VolumeName) -> VolumeName {
        self.backend.volume_name(id)
    }

    /// Lists the volumes on this node that the credentials cover, at least in part.
    pub fn list_volumes(&self, credentials: &ClientCredentials) -> FilesResult<Vec<VolumeName>> {
        let grant = self.authorize(credentials, AccessRights::Read)?;
        let mut names = self.backend.list_volumes();
        names.retain(|name| grant.covers(name, &grant.path));
        Ok(names)
    }

    /// Waits briefly until the node has received a volume, or with `None` the list of volumes. The operations do that
    /// themselves, so only a gateway that shows more needs to.
    pub async fn await_receipt(&self, volume: Option<&VolumeName>) -> FilesResult<()> {
        self.backend.await_receipt(volume).await
    }

    /// Steps 1 and 2 of a write whose content a draft collects. [`Self::write`] repeats them.
    pub fn check_draft(&self, call: &FilesCall, path: &VolumePath) -> FilesResult<()> {
        self.check_scope(&call.credentials, AccessRights::Write, &call.volume, [path])?;
        self.backend.check_write(call.demand.level)
    }

    /// Fails if a file is protected. Only for a path that the client may write.
    pub async fn check_overwrite(&self, call: &mut FilesCall, path: VolumePath) -> FilesResult<()> {
        let edit = cellfs_volume::fs::by_path::PathEdit::Write(Default::default());
        let conditions = Default::default();
        let change = cellfs_volume::fs::by_path::PathChange {
            path,
            edit,
            conditions,
        };
        // Opening a file for an upload empties the file.
        self.backend
            .measure_room(&call.volume, &[change], Some(0))
            .await
            .map(drop)
    }

    /// Returns whether a path lies in an ordered directory. Only for a path that the client may write.
    pub fn is_ordered(&self, call: &FilesCall, path: &VolumePath) -> bool {
        self.backend.lease_at(&call.volume, path).is_some()
    }

    /// Like [`Self::check_draft`], and returns a temporary file for a long draft.
    pub async fn create_spool(
        &self,
        call: &mut FilesCall,
        path: &VolumePath,
    ) -> FilesResult<NamedTempFile> {
        self.check_draft(call, path)?;
        self.backend.create_upload(&call.volume).await
    }

    /// Returns the attributes of a file or directory, in the present or at the revision `at`.
    pub async fn stat(
        &self,
        call: &mut FilesCall,
        path: VolumePath,
        at: Option<String>,
    ) -> FilesResult<PathStatus> {
        if at.is_some() {
            self.check_history(&call.credentials)?;
        }
        let subject = FilesSubject::Path(&path);
        let grant = self.admit_read(call, subject).await?;
        match self.find_leader(call, &grant, &[subject]).await? {
            Some(mut leader) => {
                let operation = ForwardedOperation::Stat(path, at).within(&grant);
                leader.ask(call, operation, &[]).await
            }
            None => {
                self.prepare_to_lead(&call.volume, call.demand, subject)
                    .await?;
                self.backend.stat(&grant, &call.volume, path, at).await
            }
        }
    }

    /// Opens a file or an object, or lists a directory or the objects.
    pub async fn read(
        &self,
        call: &mut FilesCall,
        target: ReadTarget,
    ) -> FilesResult<PathContents> {
        if !matches!(target, ReadTarget::Path { at: None, .. }) {
            self.check_history(&call.credentials)?;
        }
        let grant = self.admit_read(call, target.subject()).await?;
        let mut contents = self.read_admitted(call, &grant, target).await?;
        if grant.terms.present_only {
            // The next request would ask for this version, which is the past by then.
            match &mut contents {
                PathContents::File { version, .. } => *version = None,
                PathContents::Directory(page) => page.version = None,
            }
        }
        Ok(contents)
    }

    /// Step 7 of a read, and the read itself.
    async fn read_admitted(
        &self,
        call: &mut FilesCall,
        grant: &AccessGrant,
        target: ReadTarget,
    ) -> FilesResult<PathContents> {
        let subject = target.subject();
        match self.find_leader(call, grant, &[subject]).await? {
            Some(leader) => Box::pin(leader.read(call, grant, target)).await,
            None => {
                self.prepare_to_lead(&call.volume, call.demand, subject)
                    .await?;
                self.backend.read(grant, &call.volume, target).await
            }
        }
    }

    /// Returns the owner of a path and the version on each member. Every member is asked, so the
    /// call's level does not matter.
    pub async fn locate(
        &self,
        call: &mut FilesCall,
        path: VolumePath,
    ) -> FilesResult<LocateReport> {
        let grant =
            self.check_scope(&call.credentials, AccessRights::Read, &call.volume, [&path])?;
        self.check_history(&call.credentials)?;
        self.await_receipt(Some(&call.volume)).await?;
        self.backend.locate(&grant, &call.volume, path).await
    }

    /// Lets a gateway wait for the levels of the paths that a command is about to change.
    pub fn watch_levels(&self, volume: &VolumeName) -> Option<LevelWatch> {
        self.backend.watch_levels(volume)
    }

    /// Applies an operation durably, and waits for the levels of the call and of its paths, or for the timeout. The
    /// receipt tells whether they are reached. `source` is read only
    /// after steps 1 to 4, so a client can be refused before it sends the content.
    pub async fn write(
        &self,
        call: &mut FilesCall,
        operation: WriteOperation,
        source: &mut dyn UploadSource,
    ) -> FilesResult<WriteReceipt> {
        let parts = operation.parts()?;
        let grant = self.check_write_scope(call, &parts)?;
        self.await_receipt(Some(&call.volume)).await?;
        self.backend.check_write(call.demand.level)?;
        if let WriteOperation::Paths(changes) = &operation {
            changes.iter().try_for_each(path_length::check_new_path)?;
        }
        let subjects: Vec<_> = parts.iter().map(|part| part.subject).collect();
        let paths = Vec::from_iter(parts.iter().flat_map(WritePart::paths));
        let is_by_path = matches!(operation, WriteOperation::Paths(_));
        if !is_by_path {
            self.check_history(&call.credentials)?;
        }
        let lease = paths
            .iter()
            .find_map(|path| self.backend.lease_at(&call.volume, path))
            .filter(|_| is_by_path);
        if lease.is_some() {
            call.forgo_leader();
        } else {
            self.catch_up_for_write(call, &subjects).await?;
        }

        // Only the leader, or the holder of a lease, can tell whether a condition holds.
        if let WriteOperation::Paths(changes) = &operation
            && call.demand.level != ConsistencyLevel::Leader
            && lease.is_none()
            && parts.iter().any(|part| part.has_content)
            && source.is_long()
        {
            self.backend.check_conditions(&call.volume, changes).await?;
        }

        let room = match &operation {
            // A repeated request must get its first answer.
            _ if !source.is_long() || call.request_id.is_some() && lease.is_some() => {
                UploadRoom::default()
            }
            _ if !parts.iter().any(|part| part.has_content) => UploadRoom::default(),
            WriteOperation::Paths(changes) => {
                self.backend
                    .measure_room(&call.volume, changes, source.stated_len())
                    .await?
            }
            _ => self.backend.measure_room(&call.volume, &[], None).await?,
        };
        room.take(source.stated_len().unwrap_or(0))?;
        let bodies = self.receive_all(&call.volume, room, &parts, source).await?;
        for (part, body) in parts.iter().zip(&bodies).filter(|_| call.needs_approval) {
            let proposal = part.proposal(&call.volume, &grant.name);
            let body = part.has_content.then_some(body);
            self.backend.approve(proposal, body).await?;
        }

        let grant = self.check_write_scope(call, &parts)?;
        let leader = match lease {
            Some(lease) => self.find_holder(call, &grant, lease).await?,
            None => self.find_leader(call, &grant, &subjects).await?,
        };
        if let Some(mut leader) = leader {
            let sent = parts.iter().zip(bodies);
            let sent = sent.filter_map(|(part, body)| part.has_content.then_some(body));
            let sent: Vec<_> = sent.collect();
            let forwarded = match call.request_id.clone().filter(|_| lease.is_some()) {
                Some(id) => ForwardedOperation::WriteOnce(operation, id),
                None => ForwardedOperation::Write(operation),
            };
            let answer: FilesResult<WriteReceipt> = leader.ask(call, forwarded, &sent).await;
            if let Some(lease) =
                lease.filter(|_| answer.as_ref().is_err_and(FilesError::is_fault_of_node))
            {
                self.backend.doubt_holder(lease);
            }
            return answer;
        }

        // A write by path catches up as part of its turn.
        if let [object @ FilesSubject::Object(_)] = subjects[..] {
            self.prepare_to_lead(&call.volume, call.demand, object)
                .await?;
        }
        self.backend.write(&grant, call, operation, bodies).await
    }

    /// The rest of step 7, on the node that answers.
    async fn prepare_to_lead(
        &self,
        volume: &VolumeName,
        demand: ConsistencyDemand,
        subject: FilesSubject<'_>,
    ) -> FilesResult<()> {
        if demand.level != ConsistencyLevel::Leader {
            return Ok(());
        }
        self.backend
            .catch_up_as_leader(volume, subject, demand.timeout)
            .await
    }

    /// Returns a body for each change, which is empty unless the change has content.
    async fn receive_all(
        &self,
        volume: &VolumeName,
        mut room: UploadRoom,
        parts: &[WritePart<'_>],
        source: &mut dyn UploadSource,
    ) -> FilesResult<Vec<ReceivedBody>> {
        let mut bodies = Vec::new();
        let mut small_bytes = 0;
        for part in parts {
            let create_file = async {
                let slot = self.upload_slots.try_acquire();
                let slot = slot.map_err(|_| FilesError::TooManyUploads)?;
                Ok((self.backend.create_upload(volume).await?, slot))
            };
            let body = match part.has_content.then(|| source.take_whole()) {
                Some(Some(whole)) => whole,
                Some(None) => {
                    let disk = self.backend.find_disk_room(volume);
                    ReceivedBody::receive(source, room, disk, create_file).await?
                }
                None => ReceivedBody::default(),
            };
            if body.size() <= Thresholds::current().large_file_bytes {
                small_bytes += body.size();
            }
            if small_bytes > error::BATCH_BYTES_MAX {
                return Err(FilesError::BatchTooLarge);
            }
            room = room.take(body.size())?;
            bodies.push(body);
        }
        Ok(bodies)
    }

    fn check_write_scope(
        &self,
        call: &FilesCall,
        parts: &[WritePart<'_>],
    ) -> FilesResult<AccessGrant> {
        self.check_scope(
            &call.credentials,
            AccessRights::Write,
            &call.volume,
            parts.iter().flat_map(WritePart::paths),
        )
    }

    /// Steps 1 and 3 of a read, which fails if too few members answer.
    async fn admit_read(
        &self,
        call: &mut FilesCall,
        subject: FilesSubject<'_>,
    ) -> FilesResult<AccessGrant> {
        let grant = self.check_scope(
            &call.credentials,
            AccessRights::Read,
            &call.volume,
            [subject.scope()],
        )?;
        if grant.terms.upload_only {
            let refusal = CommandError::refused("this link takes uploads, and shows nothing");
            return Err(refusal.hint("`curl -T FILE LINK` adds a file").into());
        }
        self.await_receipt(Some(&call.volume)).await?;
        if let FilesSubject::Path(path) = subject
            && let Some(lease) = self
                .backend
                .lease_at(&call.volume, path)
                .filter(|_| !call.is_plain_read)
            && self
                .backend
                .prepare_ordered_read(&call.volume, lease)
                .await?
        {
            call.forgo_leader();
            return Ok(grant);
        }
        if call.demand.level.waits() {
            let report = self.backend.catch_up(&call.volume, subject, call.demand);
            let report = call.consulted.insert(report.await?);
            if !report.reached {
                return Err(FilesError::TooFewAnswers(report.clone()));
            }
            if let FilesSubject::Object(Some(Cid::File(sha256))) = subject {
                let copies = self
                    .backend
                    .count_object_copies(&call.volume, sha256, report.durable);
                report.durable = copies.await;
            }
        }
        Ok(grant)
    }

    /// Step 3 of a write, which then replaces the versions of other members instead of conflicting
    /// with them. The write goes ahead even if too few answer.
    async fn catch_up_for_write(
        &self,
        call: &mut FilesCall,
        subjects: &[FilesSubject<'_>],
    ) -> FilesResult<()> {
        if call.demand.level.waits() {
            // One question about the root covers all paths of a batch.
            let subject = match subjects {
                [only] => *only,
                _ => FilesSubject::Path(VolumePath::ROOT),
            };
            let started = Instant::now();
            let level = call.demand.level;
            let timeout = CATCH_UP_MAX.min(call.demand.timeout / 4);
            let demand = ConsistencyDemand { level, timeout };
            self.backend.catch_up(&call.volume, subject, demand).await?;
            call.demand.timeout -= started.elapsed().min(timeout);
        }
        Ok(())
    }
}
