//! SFTP version 3 with the extensions of OpenSSH, as an adapter over the `Files` service.
//!
//! `wire` has the packets. `tree` shows the volumes as the directories of `/`, and changes names. `handles`
//! has the handles. Each `open_file` becomes one write of the service when it is closed.
//!
//! Invariant: a session answers its requests one after the other, so each sees the effects of all earlier ones.

mod base;
mod handles;
mod open_file;
mod tree;
mod wire;

use std::io;

use bytes::Bytes;
use cellfs_base::tasks;
use cellfs_services::files::ClientCredentials;
use tokio::io::{AsyncBufReadExt, AsyncReadExt};

use self::handles::HandleTable;
use self::tree::{FinalLink, SftpPath, SftpTree};
use self::wire::{
    DATA_BYTES_MAX, PACKET_BYTES_MAX, SftpAnswer, SftpAttributes, SftpFailure, SftpReader,
    SftpResult, request,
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

/// Serves requests until the input ends. Files that are still open then leave nothing behind.
pub(super) async fn serve(
    gateway: &SshGateway,
    credential: String,
    mut input: SessionInput,
    output: &mut dyn SessionOutput,
) -> io::Result<()> {
    let mut session = SftpSession {
        gateway,
        tree: SftpTree::new(&gateway.files, ClientCredentials::Token(credential)),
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

/// What a rename does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExistingTarget {
    Refuse,
    Overwrite,
}

impl SftpSession<'_> {
    async fn answer(&mut self, kind: u8, mut packet: SftpReader) -> SftpResult<SftpAnswer> {
        let tree = &self.tree;
        let handles = &mut self.handles;
        if kind == request::INIT {
            return Ok(SftpAnswer::Version);
        }

        // Open files ask the service nothing, and must not outlast a revocation.
        tree.authorize()?;
        let first = packet.string()?;
        match kind {
            request::OPEN => {
                let flags = packet.u32()?;
                let attributes = packet.attributes()?;
                let (path, found) = self.resolve(&first, FinalLink::Follow).await?;
                let opened = self
                    .handles
                    .open_file(&self.tree, path, found, flags, &attributes);
                return opened.await.map(SftpAnswer::Handle);
            }
            request::OPENDIR => {
                let (path, found) = self.require(&first, FinalLink::Follow).await?;
                if !found.is_directory() {
                    return Err(SftpFailure::missing("not a directory"));
                }
                return self.handles.open_directory(path).map(SftpAnswer::Handle);
            }
            request::READ => {
                let at = packet.u64()?;
                let len = packet.u32()? as usize;
                return handles
                    .read(&first, at, len.min(DATA_BYTES_MAX))
                    .await
                    .map(SftpAnswer::Data);
            }
            request::READDIR => return handles.list(tree, &first).await.map(SftpAnswer::Names),
            request::FSTAT => {
                return handles
                    .describe(tree, &first)
                    .await
                    .map(SftpAnswer::Attributes);
            }
            request::STAT | request::LSTAT => {
                let final_link = if kind == request::STAT {
                    FinalLink::Follow
                } else {
                    FinalLink::Keep
                };
                let (_, found) = self.require(&first, final_link).await?;
                return Ok(SftpAnswer::Attributes(found));
            }
            request::REALPATH => {
                let (path, found) = self.resolve(&first, FinalLink::Follow).await?;
                return Ok(SftpAnswer::Names(vec![(
                    path.to_bytes(),
                    found.unwrap_or_default(),
                )]));
            }
            request::READLINK => {
                let (path, found) = self.require(&first, FinalLink::Keep).await?;
                if !found.is_link() {
                    return Err(SftpFailure::malformed("not a symbolic link"));
                }
                let target = self.tree.read_link(&path).await?;
                return Ok(SftpAnswer::Names(vec![(target, SftpAttributes::default())]));
            }
            request::EXTENDED => return self.answer_extension(&first, packet).await,
            request::WRITE => {
                handles
                    .write(tree, &first, packet.u64()?, packet.string()?)
                    .await?;
            }
            request::CLOSE => handles.close(tree, &first).await?,
            request::FSETSTAT => {
                handles
                    .set_attributes(tree, &first, packet.attributes()?)
                    .await?;
            }
            request::SETSTAT => {
                let attributes = packet.attributes()?;
                let (path, found) = self.require(&first, FinalLink::Follow).await?;
                self.handles
                    .set_attributes_by_path(&self.tree, path, found, attributes)
                    .await?;
            }
            request::REMOVE | request::RMDIR => self.remove(&first, kind == request::RMDIR).await?,
            request::RENAME => {
                self.rename(&first, &packet.string()?, ExistingTarget::Refuse)
                    .await?;
            }
            request::MKDIR => {
                let attributes = packet.attributes()?;
                let path = self.require_free(&first).await?;
                self.tree.make_directory(&path, &attributes).await?;
            }
            // OpenSSH sends the target first, against the specification, and other clients follow it.
            request::SYMLINK => {
                let path = self.require_free(&packet.string()?).await?;
                self.tree.make_link(&path, &first).await?;
            }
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
                self.rename(
                    &packet.string()?,
                    &packet.string()?,
                    ExistingTarget::Overwrite,
                )
                .await?;
            }
            b"fsync@openssh.com" => self.handles.sync(&self.tree, &packet.string()?).await?,
            b"limits@openssh.com" => {
                let limits = [
                    PACKET_BYTES_MAX,
                    DATA_BYTES_MAX,
                    DATA_BYTES_MAX,
                    handles::HANDLES_MAX,
                ];
                return Ok(SftpAnswer::Numbers(limits.map(|limit| limit as u64).into()));
            }
            b"statvfs@openssh.com" | b"fstatvfs@openssh.com" => {
                let members = self.gateway.members.clone();
                let measured = tasks::spawn_blocking(move || members.measure_disk()).await;
                let disk = measured
                    .map_err(SftpFailure::failed)?
                    .map_err(SftpFailure::failed)?;
                return Ok(SftpAnswer::describe_disk(disk.free_bytes, disk.total_bytes));
            }
            _ => return Err(SftpFailure::unsupported()),
        }
        Ok(SftpAnswer::Done)
    }

    /// Returns the path without links, and what is there. Fails unless its directory exists.
    async fn resolve(
        &self,
        text: &[u8],
        final_link: FinalLink,
    ) -> SftpResult<(SftpPath, Option<SftpAttributes>)> {
        let (path, found) = self
            .tree
            .resolve(SftpPath::default().join(text)?, final_link)
            .await?;
        let found = self.handles.describe_unsaved(&path).or(found);
        Ok((path, found))
    }

    async fn require(
        &self,
        text: &[u8],
        final_link: FinalLink,
    ) -> SftpResult<(SftpPath, SftpAttributes)> {
        let (path, found) = self.resolve(text, final_link).await?;
        Ok((path, found.ok_or_else(SftpFailure::not_found)?))
    }

    async fn require_free(&self, text: &[u8]) -> SftpResult<SftpPath> {
        match self.resolve(text, FinalLink::Keep).await? {
            (path, None) => Ok(path),
            (_, Some(_)) => Err(SftpFailure::failed("the name exists")),
        }
    }

    async fn remove(&mut self, text: &[u8], is_directory: bool) -> SftpResult<()> {
        let (path, found) = self.require(text, FinalLink::Keep).await?;
        match (found.is_directory(), is_directory) {
            (true, false) => return Err(SftpFailure::failed("this is a directory")),
            (false, true) => return Err(SftpFailure::failed("this is not a directory")),
            (true, true) if self.handles.has_unsaved_below(&path) => {
                return Err(SftpFailure::failed("the directory is not empty"));
            }
            _ => {}
        }
        // A file that is being uploaded may be in no volume yet.
        if self.tree.find(&path).await?.is_some() {
            self.tree.remove(&path).await?;
        }
        self.handles.detach(&path);
        Ok(())
    }

    async fn rename(&mut self, from: &[u8], to: &[u8], existing: ExistingTarget) -> SftpResult<()> {
        let (from, _) = self.require(from, FinalLink::Keep).await?;
        let (to, taken) = self.resolve(to, FinalLink::Keep).await?;
        if from == to {
            return Ok(());
        }

        let overwrites = existing == ExistingTarget::Overwrite;
        if taken.is_some() && !overwrites {
            return Err(SftpFailure::failed("the new name exists"));
        }
        if taken.is_some_and(|attributes| attributes.is_directory())
            && self.handles.has_unsaved_below(&to)
        {
            return Err(SftpFailure::failed("the directory is not empty"));
        }
        self.handles.save_path(&self.tree, &from).await?;
        self.tree.rename(&from, &to, overwrites).await?;
        self.handles.follow_rename(&from, &to);
        Ok(())
    }
}
