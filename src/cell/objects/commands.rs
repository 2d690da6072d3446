//! Declares and serves `cellfs object add`, `get` and `object`, and the reads of `cellfs volume export`.

use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::cid::Cid;
use cellfs_base::content::ContentReader;
use cellfs_base::id::VolumeName;
use cellfs_base::tasks;
use cellfs_base::thresholds::Thresholds;
use cellfs_base::volume_limits::LimitRefusal;
use cellfs_control::byte_stream::ByteStream;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_control::table::CommandTable;
use cellfs_control::{Command, WithDownload, WithUpload, command};
use cellfs_storage::chunk::Sha256;
use cellfs_storage::chunk::manifest::ManifestHead;
use cellfs_volume::Volume;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;

use super::catalog::ObjectFate;
use super::find::FoundGitObject;
use super::{ObjectService, SharedObjectBytes, while_adding};
use crate::blocking::Blocking;
use crate::volumes::incoming_room::IncomingRoom;

/// The chunks in one answer, which fit one line of the control socket.
const LISTED_CHUNKS_MAX: usize = 2048;
/// Bytes per read.
const STEP_BYTES: usize = 256 << 10;

/// Asks for the bytes of a large file from an offset on. The answer is base64, and ends at the end
/// of the chunk or earlier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkReadCommand {
    /// The volume.
    pub volume: VolumeName,
    /// The id of the file's manifest head.
    pub manifest: String,
    /// The offset in the file.
    pub offset: u64,
    /// Whether a node without connections first waits for one.
    pub waits_for_peers: bool,
}
command!(ChunkReadCommand, "chunk" => String);

/// Stores the content following the request, framed by [`cellfs_control::byte_stream`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddCommand {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
}

impl Command for AddCommand {
    const NAME: &'static str = "add";
    const NO_TIMEOUT: bool = true;
    type Answer = AddResponse;
    type Stream = WithUpload;
}

/// Identifies content by volume and id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectQuery {
    /// The volume. Defaults to the node's volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeName>,
    /// The content id.
    pub id: Cid,
}

/// Confirms durably stored content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddResponse {
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
}

/// The metadata of a file or git object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectStat {
    /// The content id.
    pub id: Cid,
    /// `file`, or a git object type: `blob`, `tree`, `commit` or `tag`.
    pub kind: String,
    /// The length in bytes.
    pub length: u64,
    /// The bytes stored on the node.
    pub length_here: u64,
    /// A file's chunk count. Null for a git object.
    pub pieces: Option<u64>,
    /// Number of chunks stored on the node.
    pub pieces_here: Option<u64>,
}

/// A part of the list of objects, sorted by id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// The objects.
    pub objects: Vec<CatalogObject>,
    /// Whether another page follows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub more: bool,
    /// On the first page, the members that could not be asked for their latest changes.
    pub silent: Vec<String>,
}

/// An object in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogObject {
    /// The content id.
    pub id: Cid,
    /// The length in bytes.
    pub length: u64,
    /// The time of the latest addition, in Unix seconds.
    pub time: i64,
}

/// Downloads content by its id.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetCommand(pub ObjectQuery);

impl Command for GetCommand {
    const NAME: &'static str = "get";
    const NO_TIMEOUT: bool = true;
    type Answer = u64;
    type Stream = WithDownload;
}

/// Returns the metadata of content, which the node may have to fetch or hash first.
#[derive(Debug, Serialize, Deserialize)]
pub struct StatObjectCommand(pub ObjectQuery);
command!(StatObjectCommand, "object" => ObjectStat, NO_TIMEOUT);

/// Returns the next chunks of a file. The answer is empty at the end, and for a git object.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListChunksCommand {
    /// The file.
    pub object: ObjectQuery,
    /// The offset of the first chunk.
    pub offset: u64,
}
command!(ListChunksCommand, "object-chunks" => Vec<ObjectChunk>, NO_TIMEOUT);

/// One chunk of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChunk {
    /// The offset in the file.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// The chunk's id, which is the BLAKE3 hash of its bytes.
    pub blake3: String,
    /// Whether the node stores the chunk.
    pub here: bool,
}

/// Returns a page of the list of objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListObjectsCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The last id of the previous page.
    pub after: Option<Cid>,
}
command!(ListObjectsCommand, "placement list-objects" => ObjectPage, NO_TIMEOUT);

/// Streams the content of a file.
struct FileContentStream {
    /// `None` while a blocking thread reads from the source.
    source: Option<Box<dyn ContentReader>>,
    at: u64,
}

impl ByteStream for FileContentStream {
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
        Box::pin(async move {
            let Some(mut source) = self.source.take() else {
                return Ok(None);
            };
            let at = self.at;
            let work = tasks::spawn_blocking(move || {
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
        })
    }
}

/// Streams a single in-memory buffer.
struct BufferStream(Option<Bytes>);

impl ByteStream for BufferStream {
    fn next(&mut self) -> BoxFuture<'_, CommandResult<Option<Bytes>>> {
        Box::pin(async move { Ok(self.0.take().filter(|b| !b.is_empty())) })
    }
}

impl ObjectService {
    pub(crate) fn serve_commands(self: &Arc<Self>, table: &mut CommandTable) {
        table.add_upload(self, |this, command: AddCommand, content| {
            Box::pin(async move {
                this.members.refuse_if_read_only()?;
                this.add(command, content).await
            })
        });
        table.add_download(self, |this, GetCommand(query)| async move {
            this.get(query).await
        });
        table.add_blocking(self, Self::read_chunk);
        table.add(self, |this, StatObjectCommand(query)| async move {
            this.object(query).await
        });
        table.add(self, Self::list);
        table.add(self, Self::list_chunks);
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
        let mut len = 0;
        let room = self.blocking_with(&volume, |_, volume| {
            if volume.limits.current().quota.is_some() {
                volume.settle(&[cellfs_base::path::VolumePath::ROOT])?;
            }
            Ok(volume.limits.measure_room()?)
        });
        let room = room.await?;
        let disk = IncomingRoom::for_content(&self.volumes, volume.name());
        while let Some(part) = bytes.next().await? {
            len += part.len() as u64;
            if let Some(room) = room
                && len > room.free
            {
                return Err(LimitRefusal::OverQuota(room.quota).into());
            }
            disk.claim(part.len() as u64).await.map_err(while_adding)?;
            file.write_all(&part).await.map_err(while_adding)?;
            // The next claim may measure the disk, and must find this part there.
            file.flush().await.map_err(while_adding)?;
        }
        drop(file);
        // Only a large file is stored without a copy.
        if len <= Thresholds::current().large_file_bytes {
            disk.claim(len).await.map_err(while_adding)?;
        }
        let _room = self.reserve_room(&volume, len).await?;
        let (sha256, length) = self.blocking(move |_| Ok(index.add(path)?)).await?;
        self.record_object(&volume, sha256, length, ObjectFate::Replicated)
            .await?;
        let id = Cid::File(sha256.0);
        Ok(AddResponse { id, length })
    }

    /// Looks up content by id. Returns the length and a stream.
    pub(crate) async fn get(
        self: &Arc<Self>,
        what: ObjectQuery,
    ) -> CommandResult<(u64, Box<dyn ByteStream>)> {
        let volume = self.volumes.require(what.volume)?;
        self.settle_unless_known(&volume, what.id).await?;
        match what.id {
            Cid::File(sha256) => {
                let source = self.open_by_sha256(&volume, Sha256(sha256)).await?;
                let length = source.len();
                let source = Some(source);
                Ok((length, Box::new(FileContentStream { source, at: 0 })))
            }
            Cid::Git(id) => {
                let found = self.find_git_object(&volume, id).await?.object;
                let bytes = Bytes::from_owner(SharedObjectBytes(found.data));
                Ok((bytes.len() as u64, Box::new(BufferStream(Some(bytes)))))
            }
        }
    }

    /// Returns the metadata of stored content.
    pub async fn object(self: &Arc<Self>, what: ObjectQuery) -> CommandResult<ObjectStat> {
        let volume = self.volumes.require(what.volume)?;
        let id = what.id;
        self.settle_unless_known(&volume, id).await?;
        let sha256 = match id {
            Cid::File(sha256) => Sha256(sha256),
            Cid::Git(git) => {
                let FoundGitObject { object, is_here } = self.find_git_object(&volume, git).await?;
                let length = object.data.len() as u64;
                return Ok(ObjectStat {
                    id,
                    kind: object.kind.to_string(),
                    length,
                    length_here: if is_here { length } else { 0 },
                    pieces: None,
                    pieces_here: None,
                });
            }
        };
        let head = self.find_head(&volume, sha256).await?;
        let index = self.open_large_file_index(&volume).await?;
        let part = self.blocking(move |_| Ok(index.count_local_chunks(&head)?));
        let part = part.await?;
        Ok(ObjectStat {
            id,
            kind: "file".to_owned(),
            length: head.len,
            length_here: part.local_bytes,
            pieces: Some(part.chunks),
            pieces_here: Some(part.local_chunks),
        })
    }

    async fn find_head(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        sha256: Sha256,
    ) -> CommandResult<ManifestHead> {
        self.check_not_deleted(volume, sha256)?;
        match self.open_large_file_index(volume).await?.head(&sha256) {
            Some(head) => Ok(head),
            None => self.fetch_manifest(volume, sha256, Ok).await,
        }
    }

    async fn list_chunks(
        self: Arc<Self>,
        command: ListChunksCommand,
    ) -> CommandResult<Vec<ObjectChunk>> {
        let volume = self.volumes.require(command.object.volume)?;
        let Cid::File(sha256) = command.object.id else {
            return Ok(Vec::new());
        };
        let head = self.find_head(&volume, Sha256(sha256)).await?;
        self.blocking_with(&volume, move |_, volume| {
            let store = volume.chunks()?;
            let mut page = Vec::new();
            for place in volume
                .large
                .chunks_from(&head, command.offset)
                .take(LISTED_CHUNKS_MAX)
            {
                let place = place?;
                page.push(ObjectChunk {
                    offset: place.at,
                    length: place.chunk.len.into(),
                    blake3: place.chunk.id.to_string(),
                    here: store.has(&place.chunk.id),
                });
            }
            Ok(page)
        })
        .await
    }

    async fn list(self: Arc<Self>, command: ListObjectsCommand) -> CommandResult<ObjectPage> {
        let volume = self.volumes.require_received(command.volume)?;
        let (after, silent) = match command.after {
            Some(Cid::File(sha256)) => (Some(sha256), Vec::new()),
            _ => (None, self.catch_up_with_catalogs().await),
        };
        let batch =
            self.blocking(move |this| Ok(this.catalog.batch_after(volume.name(), after)?));
        let objects: Vec<_> = batch
            .await?
            .iter()
            .map(|entry| CatalogObject {
                id: Cid::File(entry.sha256),
                length: entry.len,
                time: i64::try_from(entry.time_ms / 1000).unwrap_or(i64::MAX),
            })
            .collect();
        Ok(ObjectPage {
            more: !objects.is_empty(),
            objects,
            silent,
        })
    }
}
