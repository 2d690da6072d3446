//! Reads and changes files for HTTP clients, and waits for the level of a change.
//!
//! Invariant: a large body is durable in the chunk store before the commit that names it. Threads:
//! the runtime, with disk access on blocking threads.

use std::io;
use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use tempfile::TempPath;
use tokio::time::Instant;

use crate::base::access::{AccessGrant, AccessRights};
use crate::base::consistency::{ConsistencyDemand, ConsistencyLevel};
use crate::base::listing::ListingQuery;
use crate::base::path::VolumePath;
use crate::base::precondition::{ConditionVerdict, RequestConditions};
use crate::control::wire::LocateReport;
use crate::fs::by_path::{
    EditRequest, NewContent, PathEdit, PathError, PathReader, PathResult, PathVisibility,
};
use crate::fs::{by_path, history_tip};
use crate::interfaces::api::{
    ApiError, ApiResult, FileAddress, FileChange, PathContents, ReceivedBody, StoredContent,
    WriteReceipt,
};
use crate::interfaces::http::ContentReader;
use crate::model::record::model::FileKind;
use crate::node::NodeInner;
use crate::services::levels::wire::ReplicaClaim;
use crate::services::objects::SharedObjectBytes;
use crate::services::volumes::large_file_index::{LargeFileIndex, head_id};
use crate::volume::Volume;
use crate::volume::inode::InodeContent;

/// Reads a large file, and fetches missing chunks from other nodes.
struct LargeFileReader {
    volume: Arc<Volume>,
    content: InodeContent,
}

impl ContentReader for LargeFileReader {
    fn len(&self) -> u64 {
        self.content.len()
    }

    fn read(&mut self, at: u64, max_len: usize) -> io::Result<Bytes> {
        let len = u32::try_from(max_len).unwrap_or(u32::MAX);
        let read = || self.volume.read(&self.content, at, len);
        (self.volume.retry_with_fetch(read).map(Bytes::from)).map_err(io::Error::other)
    }
}

/// A change that is durable on this node.
struct LocalChange {
    is_created: bool,
    etag: Option<String>,
    version: Option<String>,
    claim: ReplicaClaim,
    /// The source of the change was missing, perhaps because an earlier attempt has succeeded.
    missing: Option<PathError>,
}

fn visibility_of(grant: &AccessGrant) -> PathVisibility {
    match grant.rights {
        AccessRights::Read => PathVisibility::Clone,
        _ => PathVisibility::Folder,
    }
}

/// Returns a body as a file in the index's directory for uploads.
pub(super) fn spool(index: &LargeFileIndex, body: ReceivedBody) -> ApiResult<TempPath> {
    match body {
        ReceivedBody::Spooled(path, _) => Ok(path),
        ReceivedBody::Buffered(bytes) => {
            let mut file = index.create_temp_file()?;
            file.as_file_mut().write_all(&bytes)?;
            Ok(file.into_temp_path())
        }
    }
}

impl NodeInner {
    fn open_reader(
        &self,
        volume: &Volume,
        path: &VolumePath,
        visibility: PathVisibility,
    ) -> PathResult<PathReader> {
        PathReader::open(
            (volume, self.volumes.history(volume)),
            path,
            None,
            visibility,
        )
    }

    pub(super) async fn read_path(
        self: &Arc<Self>,
        grant: &AccessGrant,
        address: &FileAddress,
        at: Option<String>,
        query: &ListingQuery,
    ) -> ApiResult<PathContents> {
        let volume = self.api_volume(&address.volume)?;
        let key = (address.clone(), visibility_of(grant));
        if at.is_none()
            && let Some(view) = volume.view_if_settled()
            && let Some(contents) = self.hot_files.get(&key, &view)
        {
            return Ok(contents);
        }
        let query = query.clone();
        self.api_blocking(move |node| {
            let (source, path) = ((&*volume, node.volumes.history(&volume)), &key.0.path);
            let reader = PathReader::open(source, path, at.as_deref(), key.1)?;
            let contents = read_contents(&volume, &reader, path, &query)?;
            if at.is_none() {
                node.hot_files.put(key, &reader.view, &contents);
            }
            Ok(contents)
        })
        .await
    }

    pub(super) async fn check_conditions(
        self: &Arc<Self>,
        address: &FileAddress,
        conditions: RequestConditions,
    ) -> ApiResult<()> {
        let (volume, path) = (self.api_volume(&address.volume)?, address.path.clone());
        self.api_blocking(move |node| {
            let reader = node.open_reader(&volume, &path, PathVisibility::Folder)?;
            let entry = reader.find(&path)?;
            if entry.as_ref().is_some_and(|it| it.dir.is_some()) {
                return Err(PathError::IsDirectory(path).into());
            }
            let current = entry.map(|it| reader.describe(&it)).transpose()?;
            match conditions.evaluate(current.as_ref().map(|it| (&*it.etag, Some(it.modified)))) {
                ConditionVerdict::Proceed => Ok(()),
                _ => Err(PathError::ConditionFailed(path, current.map(|it| it.etag)).into()),
            }
        })
        .await
    }

    pub(super) async fn change_path(
        self: &Arc<Self>,
        grant: &AccessGrant,
        address: &FileAddress,
        change: (FileChange, RequestConditions),
        demand: ConsistencyDemand,
    ) -> ApiResult<WriteReceipt> {
        let (grant, address) = (grant.clone(), address.clone());
        let commit = move |n: &Arc<Self>| n.commit_change(&grant, address, change, demand.level);
        let done = self.api_blocking(commit).await?;
        let started = Instant::now();
        let replicas = self
            .levels
            .confirm(&done.claim, demand.level, started + demand.timeout, None)
            .await;
        // A repeated deletion answers 404 only once the absence has reached the level.
        if let Some(missing) = done.missing.filter(|_| replicas.reached) {
            return Err(missing.into());
        }
        Ok(WriteReceipt {
            is_created: done.is_created,
            etag: done.etag,
            version: done.version,
            replicas,
            waited: started.elapsed(),
        })
    }

    fn commit_change(
        &self,
        grant: &AccessGrant,
        FileAddress { volume, path }: FileAddress,
        (change, conditions): (FileChange, RequestConditions),
        level: ConsistencyLevel,
    ) -> ApiResult<LocalChange> {
        self.check_takes_writes()?;
        let creates_volume = path.is_root() && matches!(change, FileChange::MakeDirectory);
        let volume = match self.api_volume(&volume) {
            Err(_) if creates_volume => self.volumes.open(&volume)?,
            found => found?,
        };
        let (edit, result_path) = match change {
            FileChange::Write(body) => (
                PathEdit::Write(self.store_body(&volume, &path, body)?),
                None,
            ),
            FileChange::MakeDirectory => (PathEdit::MakeDirectory, None),
            FileChange::Delete { is_recursive } => (PathEdit::Delete { is_recursive }, None),
            FileChange::Transfer {
                to,
                is_copy,
                overwrites,
            } => {
                let result_path = Some(to.clone());
                (
                    PathEdit::Transfer {
                        to,
                        is_copy,
                        overwrites,
                    },
                    result_path,
                )
            }
        };
        // A lazy rename or copy does not examine the large files that it concerns.
        let counts_content =
            matches!(edit, PathEdit::Write(_)) || level.waits() && result_path.is_some();
        let removes_source = matches!(
            edit,
            PathEdit::Delete { .. } | PathEdit::Transfer { is_copy: false, .. }
        );
        let result_path = result_path.unwrap_or_else(|| path.clone());
        let request = EditRequest {
            path,
            edit,
            conditions,
            author: grant.name.clone(),
            is_confined: !grant.path.is_root(),
        };
        let (is_created, view, missing) = match by_path::edit(&volume, request) {
            Ok(done) => (done.is_created, done.view, None),
            Err(missing @ PathError::NotFound(_)) if removes_source => {
                (false, volume.view(), Some(missing))
            }
            Err(error) => return Err(error.into()),
        };
        let history = self.volumes.history(&volume);
        let snapshot = history.current_snapshot(&history_tip(&view));
        Ok(LocalChange {
            is_created,
            etag: snapshot.find(&result_path)?.map(|entry| entry.tag()),
            version: history.version_of(&snapshot)?,
            claim: self
                .levels
                .claim_for((&volume, &view), counts_content.then_some(&result_path))?,
            missing,
        })
    }

    /// Stores a body in chunks if the path's threshold calls for that.
    fn store_body(
        &self,
        volume: &Arc<Volume>,
        path: &VolumePath,
        body: ReceivedBody,
    ) -> ApiResult<NewContent> {
        let threshold = volume.large_threshold(path)?;
        match body {
            ReceivedBody::Buffered(bytes) if bytes.len() as u64 <= threshold => {
                Ok(NewContent::Bytes(bytes))
            }
            ReceivedBody::Spooled(file, len) if len <= threshold => {
                Ok(NewContent::Bytes(std::fs::read(file)?))
            }
            body => {
                let index = self.volumes.large_file_index(volume)?;
                let head = index.add_expecting(spool(&index, body)?, None)?;
                Ok(NewContent::Large(head_id(&head)))
            }
        }
    }

    pub(super) async fn locate_for_client(
        self: &Arc<Self>,
        grant: &AccessGrant,
        address: &FileAddress,
    ) -> ApiResult<LocateReport> {
        let volume = self.api_volume(&address.volume)?;
        let mut report = self.levels.locate(&address.volume, &address.path).await?;
        let (path, visibility) = (address.path.clone(), visibility_of(grant));
        let is_hidden = self.api_blocking(move |node| {
            let reader = node.open_reader(&volume, &path, visibility)?;
            // Another member may have a file or a directory where this node has nothing.
            Ok(reader.find(&path)?.is_none()
                && (reader.hides(&path, false)? || reader.hides(&path, true)?))
        });
        if is_hidden.await? {
            report.holders.clear();
            report.nodes.iter_mut().for_each(|node| node.version = None);
        }
        Ok(report)
    }
}

fn read_contents(
    volume: &Arc<Volume>,
    reader: &PathReader,
    path: &VolumePath,
    query: &ListingQuery,
) -> ApiResult<PathContents> {
    let entry = (reader.find(path)?).ok_or_else(|| PathError::NotFound(path.clone()))?;
    if let Some(dir) = entry.dir {
        return Ok(PathContents::Directory(reader.list((path, dir), query)?));
    }
    let description = reader.describe(&entry)?;
    volume.check_readable(entry.kind, entry.blob)?;
    let content = match entry.kind {
        FileKind::Large => StoredContent::Streamed(Box::new(LargeFileReader {
            volume: volume.clone(),
            content: InodeContent::Blob {
                id: entry.blob,
                len: description.size,
                chunked: true,
            },
        })),
        kind if kind.has_bytes() => {
            let bytes = SharedObjectBytes(reader.snapshot.bytes(&entry.blob)?);
            StoredContent::Buffered(Bytes::from_owner(bytes))
        }
        _ => {
            let error = format!("/{path} is a {}, which has no content", description.kind);
            return Err(ApiError::new(
                StatusCode::CONFLICT,
                error,
                "use it through a mounted folder",
            ));
        }
    };
    Ok(PathContents::File {
        description,
        version: reader.version()?,
        content,
    })
}
