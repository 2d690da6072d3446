//! Serves single chunks of large files to `cellfs volume export`, and fetches them if necessary.
//!
//! Invariant: a served chunk is verified, even if a container has it. All functions block.

use std::time::{Duration, Instant};

use cellfs_base::id::Oid;
use cellfs_control::failure::{CommandError, CommandResult};
use cellfs_model::record::model::FileKind;
use cellfs_storage::chunk::manifest;
use cellfs_storage::chunk::manifest::PositionedChunk;
use cellfs_storage::chunk::store::ChunkError;
use cellfs_storage::git::objects::{ObjectError, ObjectStore};
use cellfs_volume::error::VolumeError;
use cellfs_volume::{Volume, VolumeResult};
use data_encoding::BASE64;

use super::ObjectService;
use super::commands::ChunkReadCommand;

/// In base64, this many bytes fit into one line of the control socket.
const ANSWER_BYTES_MAX: usize = 700 << 10;
/// The bytes of one fetch. The requests for the following chunks then need no round trip.
const FETCH_BYTES: u64 = 4 << 20;
/// How long a node without connections waits for one, because it may have just started.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// Eviction can remove a fetched chunk before the read.
const FETCHES_MAX: usize = 3;

impl ObjectService {
    /// Answers a [`ChunkReadCommand`].
    pub(super) fn read_chunk(&self, request: ChunkReadCommand) -> CommandResult<String> {
        let volume = self.volumes.require(Some(request.volume))?;
        let head = Oid::from_hex(request.manifest.as_bytes()).map_err(CommandError::usage)?;
        volume.check_readable(FileKind::Large, head)?;
        let _hold = volume.expiry.hold_content(head);
        let place = find_chunk(&volume, head, request.offset)?;
        let place = place.ok_or_else(|| CommandError::usage("the offset is beyond the file"))?;
        let chunks = volume.chunks()?;
        let mut fetches = 0;
        let bytes = loop {
            match chunks.read(&place.chunk.id) {
                Ok(Some(bytes)) => break bytes,
                Ok(None) | Err(ChunkError::Damaged(_)) if fetches < FETCHES_MAX => fetches += 1,
                Ok(None) => {
                    return Err(CommandError::failed("the cache drops the fetched content"));
                }
                Err(error) => return Err(CommandError::failed(error)),
            }
            require_connection(self, request.waits_for_peers)?;
            let len = volume.large.manifest_head(&head)?.len;
            let range = place.at..len.min(place.at + FETCH_BYTES);
            volume.large.fetch_range(&head, range)?;
        };
        let skipped = usize::try_from(request.offset - place.at).map_err(CommandError::bug)?;
        let rest = bytes.get(skipped..).unwrap_or_default();
        Ok(BASE64.encode(rest.get(..ANSWER_BYTES_MAX).unwrap_or(rest)))
    }
}

fn find_chunk(volume: &Volume, head: Oid, offset: u64) -> VolumeResult<Option<PositionedChunk>> {
    let mut load = |id: &Oid, _| {
        let object = volume.repo.find(id)?;
        object
            .map(|object| object.data)
            .ok_or(ObjectError::Missing(*id))
    };
    manifest::chunk_at(&volume.large.manifest_head(&head)?, offset, &mut load)
        .map_err(VolumeError::from)
}

/// Spares an extraction the timeout of a fetch for each file while the node is alone.
fn require_connection(service: &ObjectService, waits: bool) -> CommandResult<()> {
    let peers = service.members.require_peers()?;
    let began = Instant::now();
    while peers.connected().is_empty() {
        if !waits || began.elapsed() > CONNECT_WAIT || service.members.current().len() < 2 {
            return Err(CommandError::failed("no other node is connected"));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
