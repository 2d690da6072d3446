//! SFTP version 3 with the extensions of OpenSSH, as an adapter over the services `Files` and `uploads`.
//!
//! `wire` has the packets. `tree` shows the volumes as the directories of `/`, and resolves a `path`. `names` has the
//! requests that change names, and `handles` the handles.
//!
//! Invariant: a session answers its requests one after the other, so each sees the effects of all earlier ones.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod handles;
mod names;
mod path;
mod tree;
mod wire;

use std::io;

use bytes::Bytes;
use cellfs_base::tasks;
use cellfs_services::files::ClientCredentials;
use cellfs_services::uploads::{OpenFileRequest, UploadClient, UploadError, UploadPlace};
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use tokio::io::{AsyncBufReadExt, AsyncReadExt};

use self::handles::{HandleTable, SftpHandle, unknown_handle};
use self::names::ExistingTarget;
use self::path::PathEnding;
use self::tree::{FinalLink, SftpTree, UMASK};
use self::wire::{
    DATA_BYTES_MAX, PACKET_BYTES_MAX, SftpAnswer, SftpAttributes, SftpFailure, SftpReader,
    SftpResult, open_flag, request,
};
use super::{SessionInput, SessionOutput, SshGateway};

/// One client's session.
struct SftpSession<'a> {
    gateway: &'a SshGateway,
    tree: SftpTree<'a>,
    handles: HandleTable,
}

/// Reads a packet without its length. Returns `None` at the end of the input.
async fn read_packet(input: &mut SessionInput) -> io::Result<Option<Bytes>> {
    if input.fill_buf().await?.is_empty() {
        return Ok(None);
    }
    let length = input.read_u32().await? as usize;
    if length > PACKET_BYTES_MAX {
        return Err(io::Error::other(format!(
            "an SFTP packet has at most {PACKET_BYTES_MAX} bytes"
        )));
    }
    let mut packet = vec![0; length];
    input.read_exact(&mut packet).await?;
    Ok(Some(packet.into()))
}

/// Serves requests until the input ends. An upload that is still open then stays unfinished.
pub(super) async fn serve(
    gateway: &SshGateway,
    credential: String,
    client: UploadClient,
    mut input: SessionInput,
    output: &mut dyn SessionOutput,
) -> io::Result<()> {
    let mut session = SftpSession {
        gateway,
        tree: SftpTree {
            files: &gateway.files,
            uploads: &gateway.uploads,
            credentials: ClientCredentials::Token(credential),
            client,
        },
        handles: HandleTable::new(gateway.open_files.clone()),
    };
    let mut explained = None;
    while let Some(packet) = read_packet(&mut input).await? {
        let mut packet = SftpReader(packet);
        let (Ok(kind), Ok(id)) = (packet.byte(), packet.u32()) else {
            return Err(io::Error::other("the input is not SFTP"));
        };
        let answer = session.answer(kind, packet).await;
        let explanation = answer.as_ref().err().and_then(SftpFailure::explain);
        // Many writes are under way when the first one fails.
        if let Some(line) =
            explanation.filter(|explanation| explained.as_ref() != Some(explanation))
        {
            let _ = output.send_error(line.clone().into()).await;
            explained = Some(line);
        }
        // sshfs does not wait for the answer to a close, so requests count even after the client has gone.
        let _ = output.send(wire::encode(id, answer)).await;
    }
    Ok(())
}

impl SftpSession<'_> {
    async fn answer(&mut self, kind: u8, mut packet: SftpReader) -> SftpResult<SftpAnswer> {
        if kind == request::INIT {
            return Ok(SftpAnswer::Version);
        }

        // Open files ask the service nothing, and must not outlast a revocation.
        self.tree.authorize()?;
        let first = packet.string()?;
        match kind {
            request::OPEN => {
                let flags = packet.u32()?;
                return self.open_file(&first, flags, packet.attributes()?).await;
            }
            request::OPENDIR => return self.open_directory(&first).await,
            request::READ => return self.read(&first, packet.u64()?, packet.u32()?).await,
            request::READDIR => return self.list(&first).await,
            request::FSTAT => return self.describe_handle(&first).await,
            request::STAT => return self.describe_path(&first, FinalLink::Follow).await,
            request::LSTAT => return self.describe_path(&first, FinalLink::Keep).await,
            request::REALPATH => {
                let resolved = self.tree.resolve(&first, FinalLink::Follow).await?;
                let entry = (resolved.path.to_bytes(), resolved.found.unwrap_or_default());
                return Ok(SftpAnswer::Names(vec![entry]));
            }
            request::READLINK => return self.read_link(&first).await,
            request::EXTENDED => return self.answer_extension(&first, packet).await,
            request::WRITE => {
                let file = self.handles.file(&first)?;
                file.write(packet.u64()?, packet.string()?).await?;
            }
            request::CLOSE => self.handles.close(&first).await?,
            request::FSETSTAT => self.change_handle(&first, packet.attributes()?).await?,
            request::SETSTAT => self.change_path(&first, packet.attributes()?).await?,
            request::REMOVE => self.remove_file(&first).await?,
            request::RMDIR => self.remove_directory(&first).await?,
            request::RENAME => {
                self.rename(&first, &packet.string()?, ExistingTarget::Refuse)
                    .await?;
            }
            request::MKDIR => self.make_directory(&first, &packet.attributes()?).await?,
            // OpenSSH sends the target first, against the specification, and other clients follow it.
            request::SYMLINK => self.make_link(&packet.string()?, &first).await?,
            _ => return Err(SftpFailure::unsupported()),
        }
        Ok(SftpAnswer::Done)
    }

    async fn answer_extension(
        &mut self,
        name: &[u8],
        mut packet: SftpReader,
    ) -> SftpResult<SftpAnswer> {
        match name {
            b"posix-rename@openssh.com" => {
                let from = packet.string()?;
                self.rename(&from, &packet.string()?, ExistingTarget::Overwrite)
                    .await?;
            }
            b"fsync@openssh.com" => self.handles.file(&packet.string()?)?.sync().await?,
            b"limits@openssh.com" => {
                let limits = [
                    PACKET_BYTES_MAX,
                    DATA_BYTES_MAX,
                    DATA_BYTES_MAX,
                    handles::HANDLES_MAX,
                ];
                return Ok(SftpAnswer::Numbers(limits.map(|limit| limit as u64).into()));
            }
            b"statvfs@openssh.com" => {
                let resolved = self
                    .tree
                    .resolve(&packet.string()?, FinalLink::Follow)
                    .await?;
                resolved.require()?;
                return self
                    .describe_disk(self.tree.locate(&resolved.path).ok())
                    .await;
            }
            b"fstatvfs@openssh.com" => {
                let place = match self.handles.get(&packet.string()?)? {
                    SftpHandle::File { file, .. } => Some(file.place()),
                    SftpHandle::Directory(path, _) => self.tree.locate(path).ok(),
                };
                return self.describe_disk(place).await;
            }
            _ => return Err(SftpFailure::unsupported()),
        }
        Ok(SftpAnswer::Done)
    }

    /// Describes the quota of a volume, or else the node's disk.
    async fn describe_disk(&self, place: Option<UploadPlace>) -> SftpResult<SftpAnswer> {
        let members = self.gateway.members.clone();
        let measured = tasks::spawn_blocking(move || members.measure_disk()).await;
        let disk = measured
            .map_err(SftpFailure::failed)?
            .map_err(SftpFailure::failed)?;
        let room = match place {
            Some(place) => self.tree.uploads.measure_room(&place.volume).await?,
            None => None,
        };
        Ok(match room {
            Some(room) => SftpAnswer::describe_disk(room.free.min(disk.free_bytes), room.quota),
            None => SftpAnswer::describe_disk(disk.free_bytes, disk.total_bytes),
        })
    }

    async fn open_file(
        &mut self,
        text: &[u8],
        flags: u32,
        asked: SftpAttributes,
    ) -> SftpResult<SftpAnswer> {
        let has = |flag| flags & flag != 0;
        let request = OpenFileRequest {
            reads: has(open_flag::READ),
            writes: has(open_flag::WRITE),
            appends: has(open_flag::APPEND),
            creates: has(open_flag::CREATE),
            is_exclusive: has(open_flag::EXCLUSIVE),
            truncates: has(open_flag::TRUNCATE),
            mode: asked.mode.map(|mode| mode & 0o777 & !UMASK),
        };
        let number = self.handles.take_number()?;
        let slot = self.handles.take_slot()?;
        let is_exclusive = request.creates && request.is_exclusive;
        let final_link = if is_exclusive {
            FinalLink::Name
        } else if request.creates {
            FinalLink::Create
        } else {
            FinalLink::Follow
        };
        let resolved = self.tree.resolve(text, final_link).await?;
        let refusal = match resolved.found {
            None if !request.creates => Some(UploadError::NotFound),
            Some(_) if is_exclusive => Some(UploadError::Exists),
            Some(found) if found.is_directory() => Some(UploadError::IsDirectory),
            _ => (resolved.ending != PathEnding::Name).then_some(UploadError::IsDirectory),
        };
        if let Some(refusal) = refusal {
            return Err(refusal.into());
        }
        if resolved.path.0.len() < 2 {
            return Err(SftpFailure::denied(
                "a file must be in a volume, such as /cell",
            ));
        }

        let place = self.tree.locate(&resolved.path)?;
        let opening = self.tree.uploads.open(&self.tree.client, &place, request);
        let file = Box::new(Box::pin(opening).await?);
        self.handles
            .insert(number, SftpHandle::File { file, _slot: slot });
        Ok(SftpAnswer::Handle(number))
    }

    async fn open_directory(&mut self, text: &[u8]) -> SftpResult<SftpAnswer> {
        let resolved = self.tree.resolve(text, FinalLink::Follow).await?;
        if !resolved.require()?.is_directory() {
            return Err(SftpFailure::missing("not a directory"));
        }
        let number = self.handles.take_number()?;
        self.handles.insert(
            number,
            SftpHandle::Directory(resolved.path, Some(Vec::new())),
        );
        Ok(SftpAnswer::Handle(number))
    }

    async fn read(&mut self, handle: &[u8], at: u64, len: u32) -> SftpResult<SftpAnswer> {
        let len = DATA_BYTES_MAX.min(len as usize);
        let bytes = self.handles.file(handle)?.read(at, len).await?;
        if bytes.is_empty() && len > 0 {
            return Err(SftpFailure::end_of_file());
        }
        Ok(SftpAnswer::Data(bytes))
    }

    async fn list(&mut self, handle: &[u8]) -> SftpResult<SftpAnswer> {
        let SftpHandle::Directory(dir, after) = self.handles.get(handle)? else {
            return Err(unknown_handle());
        };
        let start = after.as_ref().ok_or_else(SftpFailure::end_of_file)?;
        let entries = self.tree.list(dir, start).await?;
        *after = entries.last().map(|(name, _)| name.clone());
        if entries.is_empty() {
            return Err(SftpFailure::end_of_file());
        }
        Ok(SftpAnswer::Names(entries))
    }

    async fn read_link(&self, text: &[u8]) -> SftpResult<SftpAnswer> {
        let resolved = self.tree.resolve(text, FinalLink::Keep).await?;
        if !resolved.require()?.is_link() {
            return Err(SftpFailure::malformed("not a symbolic link"));
        }
        let target = self.tree.read_link(&resolved.path).await?;
        Ok(SftpAnswer::Names(vec![(target, SftpAttributes::default())]))
    }

    async fn describe_path(&self, text: &[u8], final_link: FinalLink) -> SftpResult<SftpAnswer> {
        let resolved = self.tree.resolve(text, final_link).await?;
        resolved.require().map(SftpAnswer::Attributes)
    }

    async fn describe_handle(&mut self, handle: &[u8]) -> SftpResult<SftpAnswer> {
        let found = match self.handles.get(handle)? {
            SftpHandle::File { file, .. } => Some(file.describe().await.into()),
            SftpHandle::Directory(path, _) => self.tree.find(path).await?,
        };
        found
            .map(SftpAnswer::Attributes)
            .ok_or_else(SftpFailure::not_found)
    }

    async fn change_handle(&mut self, handle: &[u8], asked: SftpAttributes) -> SftpResult<()> {
        let attributes = asked.to_write_attributes()?;
        let file = self.handles.file(handle)?;
        if let Some(size) = asked.size {
            file.set_size(size).await.map_err(|error| match error {
                UploadError::NotWritable => SftpFailure::malformed(error),
                other => other.into(),
            })?;
        }
        Ok(file.set_attributes(attributes).await?)
    }

    async fn change_path(&self, text: &[u8], asked: SftpAttributes) -> SftpResult<()> {
        let tree = &self.tree;
        let resolved = tree.resolve(text, FinalLink::Follow).await?;
        let found = resolved.require()?;
        let attributes = asked.to_write_attributes()?;
        if found.is_directory() && asked.size.is_some() {
            return Err(UploadError::IsDirectory.into());
        }
        if !found.is_directory() {
            let place = tree.locate(&resolved.path)?;
            let changing =
                tree.uploads
                    .set_attributes(&tree.client, &place, asked.size, attributes.clone());
            if Box::pin(changing).await? {
                return Ok(());
            }
        }
        if attributes == WriteAttributes::default() {
            return Ok(());
        }
        tree.edit(&resolved.path, PathEdit::SetAttributes(attributes))
            .await
    }
}
