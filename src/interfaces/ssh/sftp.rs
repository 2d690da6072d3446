//! SFTP version 3 with the extensions of OpenSSH, as an adapter over the services `Files` and `uploads`.
//!
//! `wire` encodes the packets. `tree` shows the volumes as the directories of `/`, and resolves a `path`. `names` has the
//! requests that change names, and `handles` the handles.
//!
//! Invariant: a session answers its requests one after the other, so each sees the effects of all earlier ones.
//! The server of `russh-sftp` is not used, because it stops at the first answer that it cannot send.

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
use cellfs_files::ClientCredentials;
use cellfs_files::uploads::{OpenFileRequest, UploadClient, UploadError, UploadPlace};
use cellfs_volume::fs::by_path::{PathEdit, WriteAttributes};
use russh_sftp::extensions;
use russh_sftp::protocol::{
    Extended, FileAttributes, Open, OpenFlags, Packet, Read, SftpHandle, SftpString,
};
use tokio::io::{AsyncBufReadExt, AsyncReadExt};

use self::handles::{HandleTable, OpenEntry, unknown_handle};
use self::names::ExistingTarget;
use self::path::PathEnding;
use self::tree::{FinalLink, SftpTree, UMASK};
use self::wire::{DATA_BYTES_MAX, PACKET_BYTES_MAX, SftpAnswer, SftpFailure, SftpResult};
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
        // Even a malformed request gets an answer with its id, which follows the type.
        let Some(&[_, id @ ..]) = packet.first_chunk::<5>() else {
            return Err(io::Error::other("the input is not SFTP"));
        };
        let answer = session.answer(packet).await;
        let explanation = answer.as_ref().err().and_then(SftpFailure::explain);
        // Many writes are under way when the first one fails.
        if let Some(line) =
            explanation.filter(|explanation| explained.as_ref() != Some(explanation))
        {
            let _ = output.send_error(line.clone().into()).await;
            explained = Some(line);
        }
        let answer = wire::encode(u32::from_be_bytes(id), answer)?;
        // sshfs does not wait for the answer to a close, so requests count even after the client has gone.
        let _ = output.send(answer).await;
    }
    Ok(())
}

impl SftpSession<'_> {
    async fn answer(&mut self, packet: Bytes) -> SftpResult<SftpAnswer> {
        let request = wire::decode_request(packet)?;
        if let Packet::Init(_) = request {
            return Ok(SftpAnswer::Version);
        }

        // Open files ask the service nothing, and must not outlast a revocation.
        self.tree.authorize()?;
        match request {
            Packet::Open(open) => return self.open_file(&open).await,
            Packet::OpenDir(open) => return self.open_directory(&open.path).await,
            Packet::Read(read) => return self.read(&read).await,
            Packet::ReadDir(read) => return self.list(&read.handle).await,
            Packet::Fstat(stat) => return self.describe_handle(&stat.handle).await,
            Packet::Stat(stat) => return self.describe_path(&stat.path, FinalLink::Follow).await,
            Packet::Lstat(stat) => return self.describe_path(&stat.path, FinalLink::Keep).await,
            Packet::RealPath(asked) => {
                let resolved = self.tree.resolve(&asked.path, FinalLink::Follow).await?;
                let entry = (resolved.path.to_bytes(), resolved.found.unwrap_or_default());
                return Ok(SftpAnswer::Names(vec![entry]));
            }
            Packet::ReadLink(read) => return self.read_link(&read.path).await,
            Packet::Extended(extended) => return self.answer_extension(extended).await,
            Packet::Write(write) => {
                let file = self.handles.file(&write.handle)?;
                file.write(write.offset, write.data.into()).await?;
            }
            Packet::Close(close) => self.handles.close(&close.handle).await?,
            Packet::FSetStat(change) => self.change_handle(&change.handle, &change.attrs).await?,
            Packet::SetStat(change) => self.change_path(&change.path, &change.attrs).await?,
            Packet::Remove(remove) => self.remove_file(&remove.filename).await?,
            Packet::RmDir(remove) => self.remove_directory(&remove.path).await?,
            Packet::Rename(rename) => {
                self.rename(&rename.oldpath, &rename.newpath, ExistingTarget::Refuse)
                    .await?;
            }
            Packet::MkDir(make) => self.make_directory(&make.path, &make.attrs).await?,
            // OpenSSH swaps the two fields, against the specification, and other clients follow it.
            Packet::Symlink(link) => self.make_link(&link.targetpath, &link.linkpath).await?,
            _ => return Err(SftpFailure::unsupported()),
        }
        Ok(SftpAnswer::Done)
    }

    async fn answer_extension(&mut self, extended: Extended) -> SftpResult<SftpAnswer> {
        match &*extended.request {
            extensions::POSIX_RENAME => {
                let (from, to): (SftpString, SftpString) = wire::decode_fields(extended.data)?;
                self.rename(&from, &to, ExistingTarget::Overwrite).await?;
            }
            extensions::FSYNC => {
                let handle = wire::decode_fields(extended.data)?;
                self.handles.file(&handle)?.sync().await?;
            }
            extensions::LIMITS => {
                let limits = [
                    PACKET_BYTES_MAX,
                    DATA_BYTES_MAX,
                    DATA_BYTES_MAX,
                    handles::HANDLES_MAX,
                ];
                return Ok(SftpAnswer::Numbers(limits.map(|limit| limit as u64).into()));
            }
            extensions::STATVFS => {
                let path: SftpString = wire::decode_fields(extended.data)?;
                let resolved = self.tree.resolve(&path, FinalLink::Follow).await?;
                resolved.require()?;
                return self
                    .describe_disk(self.tree.locate(&resolved.path).ok())
                    .await;
            }
            "fstatvfs@openssh.com" => {
                let place = match self.handles.get(&wire::decode_fields(extended.data)?)? {
                    OpenEntry::File { file, .. } => Some(file.place()),
                    OpenEntry::Directory(path, _) => self.tree.locate(path).ok(),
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

    async fn open_file(&mut self, open: &Open) -> SftpResult<SftpAnswer> {
        let has = |flag| open.pflags.contains(flag);
        let request = OpenFileRequest {
            reads: has(OpenFlags::READ),
            writes: has(OpenFlags::WRITE),
            appends: has(OpenFlags::APPEND),
            creates: has(OpenFlags::CREATE),
            is_exclusive: has(OpenFlags::EXCLUDE),
            truncates: has(OpenFlags::TRUNCATE),
            mode: open.attrs.permissions.map(|mode| mode & 0o777 & !UMASK),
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
        let resolved = self.tree.resolve(&open.filename, final_link).await?;
        let refusal = match &resolved.found {
            None if !request.creates => Some(UploadError::NotFound),
            Some(_) if is_exclusive => Some(UploadError::Exists),
            Some(found) if found.is_dir() => Some(UploadError::IsDirectory),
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
            .insert(number, OpenEntry::File { file, _slot: slot });
        Ok(SftpAnswer::Handle(number))
    }

    async fn open_directory(&mut self, text: &[u8]) -> SftpResult<SftpAnswer> {
        let resolved = self.tree.resolve(text, FinalLink::Follow).await?;
        if !resolved.require()?.is_dir() {
            return Err(SftpFailure::missing("not a directory"));
        }
        let number = self.handles.take_number()?;
        self.handles.insert(
            number,
            OpenEntry::Directory(resolved.path, Some(Vec::new())),
        );
        Ok(SftpAnswer::Handle(number))
    }

    async fn read(&mut self, read: &Read) -> SftpResult<SftpAnswer> {
        let len = DATA_BYTES_MAX.min(read.len as usize);
        let file = self.handles.file(&read.handle)?;
        let bytes = file.read(read.offset, len).await?;
        if bytes.is_empty() && len > 0 {
            return Err(SftpFailure::end_of_file());
        }
        Ok(SftpAnswer::Data(bytes))
    }

    async fn list(&mut self, handle: &SftpHandle) -> SftpResult<SftpAnswer> {
        let OpenEntry::Directory(dir, after) = self.handles.get(handle)? else {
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
        if !resolved.require()?.is_symlink() {
            return Err(SftpFailure::malformed("not a symbolic link"));
        }
        let target = self.tree.read_link(&resolved.path).await?;
        Ok(SftpAnswer::Names(vec![(target, FileAttributes::default())]))
    }

    async fn describe_path(&self, text: &[u8], final_link: FinalLink) -> SftpResult<SftpAnswer> {
        let resolved = self.tree.resolve(text, final_link).await?;
        resolved.require().cloned().map(SftpAnswer::Attributes)
    }

    async fn describe_handle(&mut self, handle: &SftpHandle) -> SftpResult<SftpAnswer> {
        let found = match self.handles.get(handle)? {
            OpenEntry::File { file, .. } => Some(wire::describe_open_file(file.describe().await)),
            OpenEntry::Directory(path, _) => self.tree.find(path).await?,
        };
        found
            .map(SftpAnswer::Attributes)
            .ok_or_else(SftpFailure::not_found)
    }

    async fn change_handle(
        &mut self,
        handle: &SftpHandle,
        asked: &FileAttributes,
    ) -> SftpResult<()> {
        let attributes = wire::to_write_attributes(asked)?;
        let file = self.handles.file(handle)?;
        if let Some(size) = asked.size {
            file.set_size(size).await.map_err(|error| match error {
                UploadError::NotWritable => SftpFailure::malformed(error),
                other => other.into(),
            })?;
        }
        Ok(file.set_attributes(attributes).await?)
    }

    async fn change_path(&self, text: &[u8], asked: &FileAttributes) -> SftpResult<()> {
        let tree = &self.tree;
        let resolved = tree.resolve(text, FinalLink::Follow).await?;
        let found = resolved.require()?;
        let attributes = wire::to_write_attributes(asked)?;
        if found.is_dir() && asked.size.is_some() {
            return Err(UploadError::IsDirectory.into());
        }
        if !found.is_dir() {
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
