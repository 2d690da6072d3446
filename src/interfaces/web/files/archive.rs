//! Sends a directory as a ZIP archive while it is being packed.
//!
//! Invariants: every file is read with the session's token. An archive that lacks content breaks off,
//! and an entry that is left out is named in a note. Threads: one blocking thread for each archive.

mod deflaters;
mod names;
mod slots;

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use bytes::Bytes;
use cellfs_base::listing::{ListingQuery, PageEntry};
use cellfs_base::path::VolumePath;
use cellfs_base::tasks;
use cellfs_files::{Files, FilesCall, FilesError, PathContents, ReadTarget, StoredContent};
use cellfs_volume::fs::by_path::PathRefusal;
use hyper::{Response, StatusCode};
use rawzip::extra_fields::ExtraFieldId;
use rawzip::time::UtcDateTime;
use rawzip::{CompressionMethod, Header, ZipArchiveWriter};
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Sender, channel};

use self::deflaters::ArchiveDeflaters;
use self::names::{escape_name, is_harmless_target, name_entries};
pub(crate) use self::slots::ArchiveSlots;
use super::streams::mark_as_attachment;
use crate::http::{self, QUEUED_BUFFERS, ResponseBody, STALL_TIMEOUT, build_response};
use crate::web::error::{PageError, PageResult};
use crate::web::request::{PageRequest, VolumePlace};

const BUFFER_BYTES: usize = 256 << 10;
const LISTED_AT_ONCE: usize = 10_000;
/// More than the headers of the blocks add to 4 GiB.
const DEFLATE_OVERHEAD_BYTES_MAX: u64 = 8 << 20;
const EMPTY_DEFLATE_BLOCK: [u8; 5] = [0, 0, 0, 0xff, 0xff];

const REGULAR_FILE: u32 = 0o100_000;
const SYMBOLIC_LINK: u32 = 0o120_000;
const DIRECTORY: u32 = 0o040_000;

pub(crate) async fn download(request: &PageRequest) -> PageResult<Response<ResponseBody>> {
    send(&request.place()?, request.fields.text("at"), None).await
}

/// Answers with the archive of a directory, or of its entries with the names `only`.
pub(crate) async fn send(
    folder: &VolumePlace<'_>,
    at: Option<String>,
    only: Option<BTreeSet<Vec<u8>>>,
) -> PageResult<Response<ResponseBody>> {
    if folder.stat(at.as_deref()).await?.kind != "directory" {
        return Err(PageError::invalid(
            "only a directory can be downloaded as an archive",
        ));
    }
    let gateway = &folder.request.gateway;
    let slot = gateway.archive_slots.take(&folder.request.grant.name)?;

    let (sender, mut buffers) = channel(QUEUED_BUFFERS);
    let client = ArchiveClient {
        runtime: Handle::current(),
        sender,
    };
    let packer = ArchivePacker {
        source: ArchiveSource {
            runtime: Handle::current(),
            files: gateway.files.clone(),
            call: folder.call(),
            at,
        },
        archive: ZipArchiveWriter::new(BufWriter::with_capacity(BUFFER_BYTES, client.clone())),
        client: client.clone(),
        deflaters: ArchiveDeflaters::new(),
        left_out: String::new(),
    };
    let path = folder.path.clone();
    let top = escape_name(&folder.name());
    tasks::spawn_blocking(move || {
        if let Err(error) = packer.pack(path, &top, only) {
            tracing::debug!(%error, "an archive broke off");
            let _gone = client.deliver(Err(error));
        }
        drop(slot);
    });

    let body = http::stream(futures::stream::poll_fn(move |context| {
        buffers.poll_recv(context)
    }));
    let mut response = build_response(StatusCode::OK, "application/zip", "").map(|_| body);
    mark_as_attachment(&mut response, &[&folder.name()[..], b".zip"].concat());
    Ok(folder.request.guard_stream(response))
}

/// Passes bytes to the connection.
#[derive(Clone)]
struct ArchiveClient {
    runtime: Handle,
    sender: Sender<io::Result<Bytes>>,
}

impl ArchiveClient {
    fn deliver(&self, buffer: io::Result<Bytes>) -> io::Result<()> {
        let sending = async { tokio::time::timeout(STALL_TIMEOUT, self.sender.send(buffer)).await };
        let sent = self.runtime.block_on(sending)?;
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ArchiveClient {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.deliver(Ok(Bytes::copy_from_slice(bytes)))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads the volume from a blocking thread.
struct ArchiveSource {
    runtime: Handle,
    files: Arc<Files>,
    call: FilesCall,
    at: Option<String>,
}

impl ArchiveSource {
    /// Returns `None` for an entry that has gone since it was listed.
    fn read(&mut self, path: &VolumePath, after: Vec<u8>) -> io::Result<Option<PathContents>> {
        let target = ReadTarget::Path {
            path: path.clone(),
            at: self.at.clone(),
            page: ListingQuery {
                after,
                limit: LISTED_AT_ONCE,
                ..ListingQuery::default()
            },
        };
        match self
            .runtime
            .block_on(self.files.read(&mut self.call, target))
        {
            Ok(contents) => Ok(Some(contents)),
            Err(FilesError::Path(PathRefusal::NotFound(_) | PathRefusal::NotDirectory(_))) => {
                Ok(None)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn list(&mut self, path: &VolumePath) -> io::Result<Option<Vec<PageEntry>>> {
        let mut entries: Vec<PageEntry> = Vec::new();
        loop {
            let after = entries.last().map(|last| last.name.as_bytes().to_vec());
            let Some(PathContents::Directory(page)) = self.read(path, after.unwrap_or_default())?
            else {
                return Ok(None);
            };
            entries.extend(page.entries);
            if !page.has_more {
                return Ok(Some(entries));
            }
        }
    }
}

struct ArchivePacker {
    source: ArchiveSource,
    archive: ZipArchiveWriter<BufWriter<ArchiveClient>>,
    client: ArchiveClient,
    deflaters: ArchiveDeflaters,
    /// A line for each entry that the archive lacks.
    left_out: String,
}

impl ArchivePacker {
    fn pack(
        mut self,
        path: VolumePath,
        top: &str,
        mut only: Option<BTreeSet<Vec<u8>>>,
    ) -> io::Result<()> {
        let now = cellfs_base::clock::now_ns() / 1_000_000_000;
        let mut pending = vec![(path, format!("{top}/"), now)];
        while let Some((path, prefix, modified)) = pending.pop() {
            let directory = self
                .archive
                .new_dir(&prefix)
                .unix_permissions(DIRECTORY | 0o755);
            directory
                .last_modified(UtcDateTime::from_unix(modified))
                .create()
                .map_err(io::Error::other)?;
            let Some(mut entries) = self.source.list(&path)? else {
                self.note(&prefix, "moved or deleted during the download");
                continue;
            };
            if let Some(mut wanted) = only.take() {
                entries.retain(|entry| wanted.remove(entry.name.as_bytes()));
                for missing in wanted {
                    self.note(
                        &(prefix.clone() + &escape_name(&missing)),
                        "moved or deleted",
                    );
                }
            }

            let names = name_entries(entries.iter().map(|entry| entry.name.as_bytes()));
            for (entry, name) in entries.iter().zip(names) {
                // Many small files fit into the buffer, so a failed write would tell too late.
                if self.client.sender.is_closed() {
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
                let inner = VolumePath::new(&[path.as_bytes(), entry.name.as_bytes()].join(&b'/'));
                let inner = inner.map_err(io::Error::other)?;
                let name = prefix.clone() + &name;
                match &*entry.description.kind {
                    "directory" => pending.push((inner, name + "/", entry.description.modified)),
                    "file" | "link" => self.add_entry(&inner, &name, entry)?,
                    _ => self.note(&name, "a special file"),
                }
            }
        }

        if !self.left_out.is_empty() {
            let note = StoredContent::Buffered(std::mem::take(&mut self.left_out).into());
            self.add_content(
                &format!("{top} - left out.txt"),
                REGULAR_FILE | 0o644,
                now,
                note,
            )?;
        }
        self.archive.finish().map_err(io::Error::other)?.flush()
    }

    fn note(&mut self, name: &str, reason: &str) {
        self.left_out += &format!("{name}: {reason}\n");
    }

    fn add_entry(&mut self, path: &VolumePath, name: &str, entry: &PageEntry) -> io::Result<()> {
        let Some(PathContents::File {
            description,
            content,
            ..
        }) = self.source.read(path, Vec::new())?
        else {
            self.note(name, "moved or deleted during the download");
            return Ok(());
        };
        let mode = match (&*description.kind, &content) {
            ("link", StoredContent::Buffered(target)) if is_harmless_target(target) => {
                SYMBOLIC_LINK | 0o777
            }
            ("link", _) => {
                self.note(name, "a symbolic link that may lead out of the archive");
                return Ok(());
            }
            _ if entry.mode & 0o111 != 0 => REGULAR_FILE | 0o755,
            _ => REGULAR_FILE | 0o644,
        };
        self.add_content(name, mode, entry.description.modified, content)
    }

    fn add_content(
        &mut self,
        name: &str,
        mode: u32,
        modified: i64,
        content: StoredContent,
    ) -> io::Result<()> {
        // Some readers cannot find the end of a streamed entry that is merely stored.
        let file = self
            .archive
            .new_file(name)
            .compression_method(CompressionMethod::DEFLATE);
        let mut file = file
            .unix_permissions(mode)
            .last_modified(UtcDateTime::from_unix(modified));
        let padding = match &content {
            StoredContent::Buffered(_) => None,
            StoredContent::Streamed(reader) => count_zip64_padding(reader.len()),
        };
        if padding.is_some() {
            // Only this field tells a reader of a pipe that the sizes after the content have 64 bits.
            let field = file.extra_field(ExtraFieldId::ZIP64, &[0; 16], Header::LOCAL);
            file = field.map_err(io::Error::other)?;
        }
        let (mut entry, settings) = file.start().map_err(io::Error::other)?;
        for _ in 0..padding.unwrap_or(0) {
            entry.write_all(&EMPTY_DEFLATE_BLOCK)?;
        }
        // Most large files are compressed already.
        let compresses = matches!(content, StoredContent::Buffered(_));
        let mut writer = settings.wrap(self.deflaters.begin(&mut entry, compresses));
        copy_content(content, &mut writer)?;
        let (encoder, descriptor) = writer.finish().map_err(io::Error::other)?;
        encoder.finish()?;
        entry.finish(descriptor).map(drop).map_err(io::Error::other)
    }
}

/// Returns `None` if an uncompressed entry of this length is certain to fit sizes of 32 bits. Otherwise returns the number
/// of empty blocks with which the entry is certain not to fit, because its header must say so in advance.
fn count_zip64_padding(len: u64) -> Option<u64> {
    let missing = u64::from(u32::MAX).saturating_sub(len);
    (missing < DEFLATE_OVERHEAD_BYTES_MAX)
        .then(|| missing.div_ceil(EMPTY_DEFLATE_BLOCK.len() as u64))
}

/// Writes all of the content. Blocking.
pub(super) fn copy_content(content: StoredContent, to: &mut impl Write) -> io::Result<()> {
    let mut reader = match content {
        StoredContent::Buffered(bytes) => return to.write_all(&bytes),
        StoredContent::Streamed(reader) => reader,
    };
    let mut done = 0;
    while done < reader.len() {
        let left = usize::try_from(reader.len() - done).unwrap_or(usize::MAX);
        let bytes = reader.read(done, left.min(BUFFER_BYTES))?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        to.write_all(&bytes)?;
        done += bytes.len() as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_near_the_limit_of_32_bits_is_padded_beyond_it() {
        let limit = u64::from(u32::MAX);
        let lengths = [limit / 2, limit - 11, limit, 2 * limit];
        assert_eq!(
            lengths.map(count_zip64_padding),
            [None, Some(3), Some(0), Some(0)]
        );
    }
}
