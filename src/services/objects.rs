//! Content-addressed storage: adds files without a path, and reads content by id from disk or from
//! members.
//!
//! Files are looked up by SHA-256 in the large-file index, git objects in the repository. Missing
//! content is requested from every connected member (`find`). A fetched file is stored locally. A
//! fetched git object is not stored, because the objects it references would be missing. The
//! `catalog` lists the added and the deleted ids.
//!
//! Invariants: an id is returned only after the content is durable. Content from a member is
//! indexed only after being hashed completely. Threads: the runtime, with disk access on blocking
//! threads.

pub(crate) mod catalog;
pub(crate) mod chunk_reads;
pub mod commands;
pub(crate) mod find;
pub(crate) mod spread;

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use self::catalog::{CatalogEntry, ObjectCatalog, ObjectFate};
use self::commands::{AddCommand, AddResponse, ObjectQuery, ObjectStat};
use self::spread::CatalogSync;
use crate::base::cid::Cid;
use crate::base::content::ContentReader;
use crate::base::id::Oid;
use crate::control::byte_stream::ByteStream;
use crate::control::failure::{CommandError, CommandResult};
use crate::network::request::RequestTable;
use crate::services::blocking::Blocking;
use crate::services::members::MemberService;
use crate::services::volumes::VolumeService;
use crate::services::volumes::large_file_index::{LargeFileIndex, LargeFileIndexError, head_id};
use crate::storage::chunk::Sha256;
use crate::storage::git::objects;
use crate::storage::git::objects::{ObjectStore, id_of};
use crate::volume::{Volume, VolumeResult};

/// Bytes per read.
const STEP_BYTES: usize = 256 << 10;

/// Stores and finds content by id.
pub(crate) struct ObjectService {
    pub(crate) members: Arc<MemberService>,
    pub(crate) volumes: Arc<VolumeService>,
    /// The ids that were added and deleted, on any node.
    pub(crate) catalog: ObjectCatalog,
    pub(crate) sync: CatalogSync,
}

fn disk_full_error() -> CommandError {
    CommandError::failed("the disk of the node is full")
        .hint("free space on the disk of the state directory: cellfs status names it")
}

impl From<LargeFileIndexError> for CommandError {
    fn from(e: LargeFileIndexError) -> Self {
        if e.is_full() {
            return disk_full_error();
        }
        Self::failed(e)
    }
}

fn while_adding(e: io::Error) -> CommandError {
    LargeFileIndexError::Io("store the incoming file", e).into()
}

/// Streams the content of a file.
struct FileContentStream {
    /// `None` while a blocking thread reads from the source.
    source: Option<Box<dyn ContentReader>>,
    at: u64,
}

#[async_trait]
impl ByteStream for FileContentStream {
    async fn next(&mut self) -> CommandResult<Option<Bytes>> {
        let Some(mut source) = self.source.take() else {
            return Ok(None);
        };
        let at = self.at;
        let work = tokio::task::spawn_blocking(move || {
            let left = usize::try_from(source.len() - at).unwrap_or(usize::MAX);
            let read = match left {
                0 => Ok(Bytes::new()),
                _ => source.read(at, left.min(STEP_BYTES)),
            };
            (source, left, read)
        });
        let (source, left, read) = work.await.map_err(CommandError::bug)?;
        let bytes =
            read.map_err(|e| CommandError::failed(format!("cannot read the content: {e}")))?;
        if bytes.is_empty() && left > 0 {
            return Err(CommandError::failed(
                "the content is shorter than its recorded length",
            ));
        }
        self.source = Some(source);
        self.at += bytes.len() as u64;
        Ok(Some(bytes).filter(|b| !b.is_empty()))
    }
}

/// Streams a single in-memory buffer.
struct BufferStream(Option<Bytes>);

#[async_trait]
impl ByteStream for BufferStream {
    async fn next(&mut self) -> CommandResult<Option<Bytes>> {
        Ok(self.0.take().filter(|b| !b.is_empty()))
    }
}

fn not_found_error(id: &Cid, volume: &Volume, why: &str) -> CommandError {
    let volume = volume.name();
    CommandError::failed(format!(
        "{id} is not in volume {volume} of this node; {why}"
    ))
    .hint("cellfs members shows who is connected")
}

/// Reads and verifies a local git object.
fn git_object(volume: &Volume, id: &Oid) -> CommandResult<Option<objects::GitObject>> {
    volume
        .remover()
        .check_not_purged(crate::model::record::model::FileKind::File, *id)
        .map_err(CommandError::failed)?;
    let found = volume.repo().find(id).map_err(CommandError::failed)?;
    match found {
        Some(o) if id_of(o.kind, &o.data) != *id => {
            let why = format!("git object {id} is damaged on this node");
            Err(CommandError::failed(why).hint("git fsck in the volume's repository tells more"))
        }
        found => Ok(found),
    }
}

impl ObjectService {
    pub(crate) fn serve_requests(self: &Arc<Self>, table: &mut RequestTable) {
        table.serve(self, spread::serve);
        table.serve_streams(self, find::serve);
    }

    pub(crate) async fn open_large_file_index(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
    ) -> CommandResult<Arc<LargeFileIndex>> {
        let v = volume.clone();
        self.blocking(move |this| Ok(this.volumes.large_file_index(&v)?))
            .await
    }

    /// Stores content and waits until the content is durable.
    pub(crate) async fn add(
        self: &Arc<Self>,
        what: AddCommand,
        bytes: &mut dyn ByteStream,
    ) -> CommandResult<AddResponse> {
        let volume = self.volumes.require(what.volume)?;
        if self.members.is_leaving() {
            return Err(CommandError::failed("this node is leaving the cell"));
        }
        let index = self.open_large_file_index(&volume).await?;
        let s = index.clone();
        let upload = self.blocking(move |_| Ok(s.create_temp_file()?)).await?;
        let (file, path) = upload.into_parts();
        let mut file = tokio::fs::File::from_std(file);
        while let Some(part) = bytes.next().await? {
            file.write_all(&part).await.map_err(while_adding)?;
        }
        file.flush().await.map_err(while_adding)?;
        drop(file);
        let (sha256, length) = self.blocking(move |_| Ok(index.add(path)?)).await?;
        self.record_object(&volume, (sha256, length), ObjectFate::Replicated)
            .await?;
        let id = Cid::File(sha256.0);
        Ok(AddResponse { id, length })
    }

    /// Durably enters the addition or deletion of an object into the catalog.
    pub(crate) async fn record_object(
        self: &Arc<Self>,
        volume: &Volume,
        (sha256, len): (Sha256, u64),
        fate: ObjectFate,
    ) -> CommandResult<CatalogEntry> {
        let name = volume.name().clone();
        let record = move |this: &Arc<Self>| {
            this.catalog
                .record(&name, (sha256.0, len), fate)
                .map_err(while_adding)
        };
        let entry = self.blocking(record).await?;
        self.sync.changed.notify_one();
        Ok(entry)
    }

    /// Fails if the object was deleted.
    fn check_not_deleted(&self, volume: &Volume, sha256: Sha256) -> CommandResult<()> {
        let entry = self.catalog.entry(volume.name(), &sha256.0);
        if entry.is_some_and(|entry| entry.fate == ObjectFate::Deleted) {
            let what = format!(
                "{} was deleted from volume {}",
                Cid::File(sha256.0),
                volume.name()
            );
            return Err(CommandError::failed(what).hint("store the content again: cellfs add FILE"));
        }
        Ok(())
    }

    /// Looks up content by id. Returns the length and a stream.
    pub(crate) async fn get(
        self: &Arc<Self>,
        what: ObjectQuery,
    ) -> CommandResult<(u64, Box<dyn ByteStream>)> {
        let volume = self.volumes.require(what.volume)?;
        match what.id {
            Cid::File(sha256) => {
                let source = self.open_by_sha256(&volume, Sha256(sha256)).await?;
                let length = source.len();
                let source = Some(source);
                Ok((length, Box::new(FileContentStream { source, at: 0 })))
            }
            Cid::Git(id) => {
                let found = self.find_git_object(&volume, id).await?.0;
                let bytes = Bytes::from_owner(SharedObjectBytes(found.data));
                Ok((bytes.len() as u64, Box::new(BufferStream(Some(bytes)))))
            }
        }
    }

    /// Opens a file by SHA-256, fetching from members if necessary.
    pub(crate) async fn open_by_sha256(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        sha256: Sha256,
    ) -> CommandResult<Box<dyn ContentReader>> {
        self.check_not_deleted(volume, sha256)?;
        let index = self.open_large_file_index(volume).await?;
        let s = index.clone();
        let here = self.blocking(move |_| Ok(open_indexed(&s, &sha256)?));
        let before = match here.await? {
            Some(Ok(source)) => return Ok(source),
            Some(Err(e)) => format!("{e}; "),
            None => String::new(),
        };
        let v = volume.clone();
        let take = move |response| {
            let head = find::receive_manifest(&v, sha256, response)?;
            index.fetch_and_verify(&head).map_err(|e| e.to_string())?;
            Ok(index.open_chunked(&head))
        };
        let id = Cid::File(sha256.0);
        let fetched = self.ask_members(volume, id, take).await;
        fetched.map_err(|why| not_found_error(&id, volume, &format!("{before}{why}")))
    }

    /// Gets the manifest of a file from the connected members unless it is known here, so that the
    /// file's chunks can be fetched. The content is checked against the SHA-256 when it is read.
    pub(crate) async fn learn_manifest(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        sha256: Sha256,
    ) -> CommandResult<()> {
        let index = self.open_large_file_index(volume).await?;
        if index.head(&sha256).is_some() {
            return Ok(());
        }
        let (id, v) = (Cid::File(sha256.0), volume.clone());
        let take = move |response| {
            let head = find::receive_manifest(&v, sha256, response)?;
            let head = id_of(objects::ObjectKind::Blob, &head.encode());
            index
                .insert_heads(std::iter::once(head))
                .map_err(|e| e.to_string())
        };
        let learned = self.ask_members(volume, id, take).await;
        learned.map_err(|why| not_found_error(&id, volume, &why))
    }

    /// Gets a git object from any connected member, and checks it against its id.
    pub(crate) async fn fetch_git_object(
        &self,
        volume: &Volume,
        id: Oid,
    ) -> Result<objects::GitObject, String> {
        let take = move |response| find::receive_object(&id, response);
        self.ask_members(volume, Cid::Git(id), take).await
    }

    /// Returns a git object, and whether the object is stored locally.
    pub(crate) async fn find_git_object(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        id: Oid,
    ) -> CommandResult<(objects::GitObject, bool)> {
        let v = volume.clone();
        let here = self.blocking(move |_| git_object(&v, &id));
        if let Some(o) = here.await? {
            return Ok((o, true));
        }
        let fetched = self.fetch_git_object(volume, id).await;
        let object = fetched.map_err(|why| not_found_error(&Cid::Git(id), volume, &why))?;
        Ok((object, false))
    }

    /// Returns the metadata of stored content.
    pub(crate) async fn object(self: &Arc<Self>, what: ObjectQuery) -> CommandResult<ObjectStat> {
        let volume = self.volumes.require(what.volume)?;
        let id = what.id;
        let sha256 = match id {
            Cid::File(sha256) => Sha256(sha256),
            Cid::Git(git) => {
                let (o, is_here) = self.find_git_object(&volume, git).await?;
                let length = o.data.len() as u64;
                return Ok(ObjectStat {
                    id,
                    kind: o.kind.to_string(),
                    length,
                    length_here: if is_here { length } else { 0 },
                    pieces: None,
                    pieces_here: None,
                });
            }
        };
        self.check_not_deleted(&volume, sha256)?;
        let index = self.open_large_file_index(&volume).await?;
        let head = match index.head(&sha256) {
            Some(head) => head,
            None => {
                let v = volume.clone();
                let take = move |response| find::receive_manifest(&v, sha256, response);
                let reply = self.ask_members(&volume, id, take).await;
                reply.map_err(|why| not_found_error(&id, &volume, &why))?
            }
        };
        let part = self
            .blocking(move |_| Ok(index.count_local_chunks(&head)?))
            .await?;
        Ok(ObjectStat {
            id,
            kind: "file".to_owned(),
            length: head.len,
            length_here: part.local_bytes,
            pieces: Some(part.chunks),
            pieces_here: Some(part.local_chunks),
        })
    }

    /// Returns the manifest head of an object, if this node knows one. Blocking.
    pub(crate) fn object_head(
        &self,
        volume: &Arc<Volume>,
        sha256: [u8; 32],
    ) -> VolumeResult<Option<Oid>> {
        let index = self
            .volumes
            .large_file_index(volume)
            .map_err(io::Error::other)?;
        Ok(index.head(&Sha256(sha256)).map(|head| head_id(&head)))
    }
}

/// Opens an indexed file. Returns `None` if no manifest is known, and an inner error if the content
/// is unavailable.
fn open_indexed(
    index: &Arc<LargeFileIndex>,
    sha256: &Sha256,
) -> Result<Option<IndexedOpenResult>, LargeFileIndexError> {
    if let Some(source) = index.source(sha256, false)? {
        return Ok(Some(Ok(source)));
    }
    let Some(head) = index.select_manifest(sha256)? else {
        return Ok(None);
    };
    let begun = index.probe_peers(&head);
    Ok(Some(begun.map(|()| index.open_chunked(&head))))
}

type IndexedOpenResult = Result<Box<dyn ContentReader>, LargeFileIndexError>;

/// Adapts a shared buffer for `Bytes::from_owner`.
pub(crate) struct SharedObjectBytes(pub(crate) Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedObjectBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
