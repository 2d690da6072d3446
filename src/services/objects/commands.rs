//! Declares and serves `cellfs add`, `get` and `object`, and the reads of `cellfs export`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ObjectService;
use crate::base::cid::Cid;
use crate::base::id::VolumeName;
use crate::base::timeouts;
use crate::control::failure::CommandResult;
use crate::control::table::CommandTable;
use crate::control::{Command, WithDownload, WithUpload, command};
use crate::network::peers::limit_silence;
use crate::services::blocking::Blocking;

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

/// Stores the content following the request, framed by [`crate::control::byte_stream`].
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

/// Returns a page of the list of objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListObjectsCommand {
    /// The volume. Defaults to the node's volume.
    pub volume: Option<VolumeName>,
    /// The last id of the previous page.
    pub after: Option<Cid>,
}
command!(ListObjectsCommand, "placement list-objects" => ObjectPage, NO_TIMEOUT);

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
        table.add(
            self,
            |this, ListObjectsCommand { volume, after }| async move {
                this.page_of_objects(volume, after).await
            },
        );
    }

    /// Copies the catalogs of the members. Returns the names of the members that did not answer.
    pub(crate) async fn catch_up_with_catalogs(self: &Arc<Self>) -> Vec<String> {
        let others = self
            .members
            .current()
            .into_iter()
            .filter(|it| it.node != self.members.id());
        let copies = others.map(|member| async move {
            let copy = limit_silence(timeouts::INQUIRY, self.copy_catalog(member.node));
            let has_answered = member.connected && matches!(copy.await, Ok(Ok(())));
            (!has_answered).then_some(member.name)
        });
        futures::future::join_all(copies)
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    pub(crate) async fn page_of_objects(
        self: &Arc<Self>,
        volume: Option<VolumeName>,
        after: Option<Cid>,
    ) -> CommandResult<ObjectPage> {
        let volume = self.volumes.require(volume)?;
        let (after, silent) = match after {
            Some(Cid::File(sha256)) => (Some(sha256), Vec::new()),
            _ => (None, self.catch_up_with_catalogs().await),
        };
        let batch = self
            .blocking(move |this| Ok(this.catalog.batch_after(volume.name(), after)))
            .await?;
        let objects: Vec<_> = (batch.iter())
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
