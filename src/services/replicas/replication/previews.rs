//! Floods previews of large files to the peers, and passes received previews to their volumes.
//!
//! A preview has its own first byte. A node that does not know the byte forwards the message and
//! ignores it. The flood proves that a member signed the message. Threads: any; nothing blocks.

use cellfs_base::encoding::encode_after;
use cellfs_base::id::{NodeId, VolumeName};
use cellfs_network::peers::ANNOUNCE_BYTES_MAX;
use cellfs_storage::chunk::patch::PATCHES_BYTES_MAX;
use cellfs_volume::inodes::preview_table::FilePreview;

use super::ReplicationService;

/// The first byte of the payload. Head announcements start with 1.
const KIND_PREVIEW: u8 = 2;

const _: () = assert!(PATCHES_BYTES_MAX + 1024 <= ANNOUNCE_BYTES_MAX);

impl ReplicationService {
    /// Sends the preview of an uncommitted large file to the members.
    pub fn flood_preview(&self, volume: &VolumeName, preview: FilePreview) {
        if let Some(peers) = self.members.peers()
            && let Ok(payload) = encode_after(vec![KIND_PREVIEW], &(volume, preview))
            && let Err(error) = peers.announce(payload)
        {
            tracing::debug!(%volume, %error, "cannot send a preview");
        }
    }

    /// Offers a preview to its volume. Ignores other payloads, and read-only members.
    pub(crate) fn receive_preview(&self, author: NodeId, payload: &[u8]) {
        if let [KIND_PREVIEW, body @ ..] = payload
            && self
                .members
                .peers()
                .is_some_and(|peers| peers.may_write(author))
            && let Ok((name, preview)) = postcard::from_bytes::<(VolumeName, FilePreview)>(body)
            && let Some(volume) = self.volumes.get(&name)
        {
            volume.offer_preview(preview);
        }
    }
}
